//! One etcd tenant that is damaged, cannot be loaded or writes much does not stop the jobs that serve all.

use skerry_proto::etcdserverpb::lease_client::LeaseClient;
use skerry_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseLeasesRequest,
};
use skerry_tests::etcd::{EtcdTestClient, all_keys_request, block_on};

use super::log::{follow, now, reach};
use super::restorable::files_with;
use super::*;

fn tenant(cluster: &Process, name: &str) -> EtcdTestClient {
    EtcdTestClient::new(cluster.etcd_address()).tenant(name)
}

/// Starts a cluster with the tenants `guest` and `bank`, and with a transactional key.
fn start_source(env: &TestEnv) -> (Process, SocketAddr) {
    let (source, at) = start_cluster(env, "source");
    for name in ["guest", "bank"] {
        ctl_ok(at, &format!("etcd create {name}"));
        tenant(&source, name).put("owner", name).expect("the tenant responds");
    }
    ctl_ok(at, "txn put alice 70");
    (source, at)
}

#[track_caller]
fn assert_only_guest_is_closed(copy: &Process, at: SocketAddr) {
    assert!(ctl_ok(at, "txn get alice").contains("70"));
    assert_eq!(tenant(copy, "bank").get("owner").expect("it is open").as_deref(), Some("bank"));
    assert!(tenant(copy, "guest").get("owner").is_err());
    until_health_reports(at, "The etcd tenant guest is closed");
}

#[test]
fn a_tenant_with_a_lost_file_is_named_and_all_other_data_is_restored() {
    let env = TestEnv::new();
    let (_source, from) = start_source(&env);
    let (copy, to) = start_cluster(&env, "copy");
    let location = path_text(&env, "backups");
    ctl_ok(from, &format!("backup create {location}"));
    std::fs::remove_file(&files_with(&format!("{location}/data"), "guest")[0]).unwrap();

    ctl(from, &format!("backup verify {location}")).assert_failed(&["cannot be restored: guest ("]);
    let advice = format!("backup restore {location} --etcd-tenant NAME --restart");
    ctl(to, &format!("backup restore {location}"))
        .assert_failed(&["stay closed: guest (", &advice]);
    assert_only_guest_is_closed(&copy, to);

    ctl_ok(from, &format!("backup create {location}"));
    ctl_ok(to, &advice.replace("NAME", "guest"));
    assert_eq!(tenant(&copy, "guest").get("owner").unwrap().unwrap(), "guest");
}

mod slow {
    use super::*;

    /// Starts a cluster whose stores refuse a value of 500 kB.
    fn start_small_cluster(env: &TestEnv, name: &str) -> (Process, SocketAddr) {
        let config = env.write_file("small.toml", "[storage]\nentry-size-max = \"1MiB\"\n");
        let launcher = env.playground().flag("--data-dir", env.path(name));
        start_with_address(launcher.flag("--config", config))
    }

    /// Waits until `copy` has the changes up to `revision` of a tenant of the cluster `from`.
    fn reach_revision(from: SocketAddr, name: &str, revision: i64, to: SocketAddr, copy: &str) {
        until("the revision is reported", || {
            (ctl_json(from, &format!("etcd show {name}"))["revision"] == revision).then_some(())
        });
        reach(to, copy, now(from));
    }

    fn data_bytes(location: &str) -> u64 {
        let files = std::fs::read_dir(format!("{location}/data")).expect("it is there");
        files.flatten().flat_map(|file| file.metadata()).map(|metadata| metadata.len()).sum()
    }

    /// Writes `count` values of 1 MB that do not compress.
    fn fill(etcd: &EtcdTestClient, count: u64) {
        for number in 0..count {
            let words = (0..62_500).map(|word| format!("{:016x}", splitmix64(number << 32 | word)));
            etcd.put(&format!("large-{number}"), &words.collect::<String>()).expect("it responds");
        }
    }

    #[test]
    fn a_tenant_that_cannot_be_loaded_stays_closed_until_it_can() {
        let env = TestEnv::new();
        let (source, from) = start_source(&env);
        let [early, late, restored] =
            ["early", "late", "restored"].map(|name| start_small_cluster(&env, name));
        let location = path_text(&env, "backups");
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        reach(from, "log", 0);
        let restore = format!("backup restore {location}");
        let _followers = [early.1, late.1].map(|at| follow(ctl_launcher(at, &restore)));

        let guest = tenant(&source, "guest");
        guest.put("large", &"x".repeat(500_000)).unwrap();
        until_health_reports(late.1, "would leave them closed: guest (");
        ctl(late.1, "health").assert_failed(&[]);
        let revision = tenant(&source, "bank").put("later", "1").unwrap();
        reach_revision(from, "bank", revision, early.1, "standby");

        ctl(early.1, "backup promote --detach").assert_failed(&["stay closed: guest ("]);
        ctl(restored.1, &restore).assert_failed(&["stay closed: guest ("]);
        for (copy, at) in [&early, &restored] {
            assert_only_guest_is_closed(copy, *at);
            assert!(tenant(copy, "bank").get("later").unwrap().is_some());
        }

        // The other standby recovers the tenant from the next backup and the log after it.
        guest.put("large", "no longer").unwrap();
        ctl_ok(from, &format!("backup create {location}"));
        guest.put("after the backup", "").unwrap();
        until("the tenant is reloaded", || {
            ctl_json(late.1, "backup status")["standby"]["failed_tenants"].is_null().then_some(())
        });
        let revision = guest.put("after the reload", "").unwrap();
        reach_revision(from, "guest", revision, late.1, "standby");

        ctl_ok(late.1, "backup promote --detach");
        let kvs = |etcd: &EtcdTestClient| etcd.range(all_keys_request()).unwrap().kvs;
        assert_eq!(kvs(&tenant(&late.0, "guest")), kvs(&guest));
    }

    #[test]
    fn more_leases_than_one_request_may_have_are_restored() {
        let env = TestEnv::new();
        let small =
            "server = { request-size-max = '16MiB', requests-in-flight-size-max = '16MiB' }";
        let (cluster, at) = start_with_address(
            env.playground().flag("--config", env.write_file("small.toml", small)),
        );
        ctl_ok(at, "etcd create guest");

        let leases = LeaseClient::new(tenant(&cluster, "guest").channel());
        let grant = async |_| {
            let request = LeaseGrantRequest { ttl: 3_600, ..Default::default() };
            leases.clone().lease_grant(request).await.expect("a lease")
        };
        for _ in 0..100 {
            block_on(futures_util::future::join_all((0..200).map(&grant)));
        }

        let location = path_text(&env, "backups");
        ctl_ok(at, &format!("backup create {location}"));
        ctl_ok(
            at,
            &format!("backup restore {location} --etcd-tenant guest --into-etcd-tenant copy"),
        );

        let mut copy = LeaseClient::new(tenant(&cluster, "copy").channel());
        let restored = block_on(copy.lease_leases(LeaseLeasesRequest {})).unwrap();
        assert_eq!(restored.get_ref().leases.len(), 20_000);
    }

    #[test]
    fn a_large_revision_costs_only_its_own_size() {
        let env = TestEnv::new();
        let (source, at) = start_source(&env);
        let guest = tenant(&source, "guest");
        fill(&guest, 20);
        for number in 0..6 {
            guest.put(&number.to_string().repeat(900_000), "").unwrap();
        }
        let location = path_text(&env, "backups");
        ctl_ok(at, &format!("backup every 1h {location} --log"));
        reach(at, "log", 0);
        let bytes_before = data_bytes(&location);

        let digits = DeleteRangeRequest { key: "0".into(), range_end: "9".into(), prev_kv: false };
        block_on(guest.kv().delete_range(digits)).unwrap();
        let revision = guest.put("later", "").unwrap();
        reach_revision(at, "guest", revision, at, "log");
        assert!(data_bytes(&location) - bytes_before < 6_000_000);

        ctl_ok(at, &format!("backup verify {location}"));
        for (name, revision, key_count) in
            [("before", revision - 2, 27), ("after", revision - 1, 21)]
        {
            let selection = format!("--etcd-tenant guest --revision {revision}");
            let restore =
                format!("backup restore {location} {selection} --into-etcd-tenant {name}");
            assert_eq!(ctl_json(at, &restore)["pairs"], key_count);
        }
    }

    #[test]
    fn a_tenant_that_compacts_its_history_away_lags_alone_and_is_reported() {
        let env = TestEnv::new();
        let (source, from) = start_source(&env);
        let guest = tenant(&source, "guest");
        fill(&guest, 90);
        let location = path_text(&env, "backups");
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        reach(from, "log", 0);
        let bytes_before = data_bytes(&location);

        until("the tenant waits for its second export", || {
            guest.put("counter", "").unwrap();
            let revision = guest.put("counter", "").unwrap();
            block_on(guest.kv().compact(CompactionRequest { revision, physical: true })).unwrap();
            let is_exported = data_bytes(&location) > bytes_before * 19 / 10;
            let status = ctl_ok(from, "backup status");
            (is_exported && status.contains("further behind: guest by")).then_some(())
        });
        let revision = tenant(&source, "bank").put("later", "1").unwrap();
        reach_revision(from, "bank", revision, from, "log");
        skerry_tests::wait::sleep_for(std::time::Duration::from_secs(10));
        assert!(data_bytes(&location) < bytes_before * 21 / 10);

        let (standby, to) = start_cluster(&env, "standby");
        let _follower = follow(ctl_launcher(to, &format!("backup restore {location}")));
        reach(to, "standby", now(from));
        let promotion = ctl_ok(to, "backup promote --detach");
        assert!(promotion.contains("last changes: guest by"), "{promotion}");
        assert!(tenant(&standby, "bank").get("later").unwrap().is_some());

        let restore =
            format!("backup restore {location} --etcd-tenant guest --into-etcd-tenant copy");
        assert!(ctl_ok(to, &restore).contains("any changes of the etcd tenant guest after"));
    }
}
