//! The users and roles of etcd tenants in backups, in the log and on a standby.

use skerry_proto::etcdserverpb::AuthUserListRequest;
use skerry_proto::etcdserverpb::auth_client::AuthClient;
use skerry_tests::client::http_with_body;
use skerry_tests::etcd::{EtcdTestClient, block_on};
use skerry_tests::wait::until;

use super::log::{follow, now, reach};
use super::*;

const ROOT_LOGIN: &str = r#"{"name": "root", "password": "secret"}"#;

fn call_auth(process: &Process, method: &str, body: &str) {
    let (status, response) =
        http_with_body(process.etcd_address(), "POST", &format!("/v3/auth/{method}"), body);
    assert_eq!(status, 200, "{response}");
}

mod slow {
    use super::*;

    #[test]
    fn every_copy_of_a_tenant_needs_its_password() {
        let env = TestEnv::new();
        let [(source, from), from_backup, from_log, standby] =
            ["source", "from-backup", "from-log", "standby"].map(|name| start_cluster(&env, name));
        let continuous = path_text(&env, "continuous");
        let single = path_text(&env, "single");

        call_auth(&source, "user/add", ROOT_LOGIN);
        call_auth(&source, "user/grant", r#"{"user": "root", "role": "root"}"#);
        ctl_ok(from, &format!("backup create {single}"));
        ctl_ok(from, &format!("backup every 1h {continuous} --log"));
        reach(from, "log", 0);
        let _follower = follow(ctl_launcher(standby.1, &format!("backup restore {continuous}")));
        reach(standby.1, "standby", 1);

        // This raises neither the revision of the keys nor the auth revision.
        let stamp = || ctl_json(from, "etcd show default")["auth_stamp"].as_u64();
        let old_stamp = until("the users are reported", stamp);
        call_auth(&source, "enable", "{}");
        until("the change is reported", || stamp().filter(|stamp| *stamp != old_stamp));
        ctl_ok(from, &format!("backup create {single}"));
        reach(standby.1, "standby", now(from));
        ctl_ok(from, "backup stop");

        ctl_ok(from_backup.1, &format!("backup restore {single}"));
        ctl_ok(from_log.1, &format!("backup restore {continuous}"));
        ctl_ok(standby.1, "backup promote");
        // Only the log shows that this replacement keeps authentication enabled.
        ctl_ok(from, &format!("backup restore {continuous} --etcd-tenant default --replace"));
        for (copy, _) in [&from_backup, &from_log, &standby] {
            let error = EtcdTestClient::new(copy.etcd_address()).get("a").unwrap_err();
            assert_eq!(error.message(), "etcdserver: user name is empty");
            call_auth(copy, "authenticate", ROOT_LOGIN);
        }
    }

    #[test]
    fn a_restore_to_a_revision_has_the_users_from_before_the_next_write() {
        let env = TestEnv::new();
        let (source, at) = start_cluster(&env, "source");
        let location = path_text(&env, "continuous");
        let etcd = EtcdTestClient::new(source.etcd_address());
        etcd.put("a", "0").unwrap();
        ctl_ok(at, &format!("backup every 1h {location} --log"));
        reach(at, "log", 0);

        let add_user = |name: &str| {
            let stamp = || ctl_json(at, "etcd show default")["auth_stamp"].as_u64();
            let old_stamp = stamp();
            call_auth(
                &source,
                "user/add",
                &format!(r#"{{"name": "{name}", "password": "secret"}}"#),
            );
            until("the user is reported", || (stamp() != old_stamp).then_some(()));
            reach(at, "log", now(at));
        };
        let first = etcd.put("a", "1").unwrap();
        add_user("early");
        let second = etcd.put("a", "2").unwrap();
        let third = etcd.put("a", "3").unwrap();
        add_user("late");

        let users_at = |revision: i64| {
            let name = format!("at-{revision}");
            let selection =
                format!("--etcd-tenant default --revision {revision} --into-etcd-tenant {name}");
            ctl_ok(at, &format!("backup restore {location} {selection}"));
            let mut auth = AuthClient::new(etcd.tenant(&name).channel());
            block_on(auth.user_list(AuthUserListRequest {})).unwrap().into_inner().users
        };
        assert_eq!(users_at(first), ["early"]);
        assert_eq!(users_at(second), ["early"]);
        assert_eq!(users_at(third), ["early", "late"]);
    }
}
