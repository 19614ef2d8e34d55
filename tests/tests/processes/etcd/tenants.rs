//! Tests `skerry ctl etcd`: the lifecycle of tenants, their certificates, and schedulers that have lost their records.

use std::net::SocketAddr;
use std::process::Command;

use serde_json::Value;
use skerry_client::Dialer;
use skerry_client_core::grpc::SchedulerClient;
use skerry_proto::etcdserverpb::lease_client::LeaseClient;
use skerry_proto::etcdserverpb::*;
use skerry_tests::client::http;
use skerry_tests::etcd::{EtcdTestClient, all_keys_request, block_on};
use skerry_tests::process::{Launcher, TestEnv, ctl};
use skerry_tests::skewed_clock::SkewedClock;
use skerry_tests::wait::until;
use tonic::Code;

/// Runs a command that must succeed.
#[track_caller]
pub(super) fn json(scheduler: SocketAddr, words: &str) -> Value {
    let output = ctl(scheduler, &format!("--json {words}"));
    output.assert_success();
    serde_json::from_str(&output.stdout).expect("it prints JSON")
}

/// Returns each tenant as `name:id`.
pub(super) fn listed(scheduler: SocketAddr) -> Vec<String> {
    let shown =
        |tenant: &Value| format!("{}:{}", tenant["name"].as_str().expect("a name"), tenant["id"]);
    json(scheduler, "etcd list").as_array().expect("a list").iter().map(shown).collect()
}

#[track_caller]
pub(super) fn until_shown(scheduler: SocketAddr, words: &str, text: &str) {
    until(text, || ctl(scheduler, words).stdout.contains(text).then_some(()));
}

#[test]
fn a_tenant_is_created_filled_enlarged_and_deleted() {
    let env = TestEnv::new();
    let cluster = env.replicated_playground().start();
    let at = cluster.addresses().scheduler;
    let shop = EtcdTestClient::new(cluster.etcd_address()).tenant("shop");
    assert!(shop.get("a").unwrap_err().message().contains("there is no etcd tenant shop"));
    let created = json(at, "etcd create shop --quota 64KiB");
    let ports = created["endpoints"].as_array().unwrap().iter().map(|url| {
        let port = url.as_str().unwrap().strip_prefix("http://shop.localhost:").unwrap();
        EtcdTestClient::new(format!("127.0.0.1:{port}")).tenant("shop")
    });
    let put_at_each = || ports.clone().map(|port| port.put("a", "1").unwrap()).collect::<Vec<_>>();
    assert_eq!(put_at_each(), [2, 3, 4]);
    until_shown(at, "region", "(etcd shop)");

    let large = "x".repeat(70_000);
    assert_eq!(shop.put("b", &large).unwrap_err().code(), Code::ResourceExhausted);
    until_shown(at, "health", "The tenant etcd/shop is over its quota");
    assert_eq!(json(at, "etcd show shop")["state"], "full");
    assert!(http(at, "GET", "/metrics").1.contains(r#"quota_bytes{tenant="etcd/shop"} 65536"#));
    assert!(http(at, "GET", "/page/overview").1.contains("etcd/shop"));
    ctl(at, "etcd quota shop 33GiB").assert_failed(&["at most 32 GiB"]);
    json(at, "etcd quota shop 1MiB");
    until("the quota has arrived", || shop.put("b", &large).ok());
    until_shown(at, "etcd set shop --auto-compaction-retention 1h", " 1h ");
    let without_unit = "etcd set shop --auto-compaction-retention 9";
    ctl(at, without_unit).assert_failed(&["ambiguous", "9h"]);
    until_shown(at, &format!("{without_unit} --auto-compaction-mode periodic"), " 9h ");
    until_shown(at, &format!("{without_unit} --auto-compaction-mode revision"), "9 revisions");
    until_shown(at, "events", "the newest is shop");
    for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
        shop.raise_alarm(alarm).unwrap();
        until_shown(
            at,
            "health",
            &format!("etcd/shop has raised the alarm {}", alarm.as_str_name()),
        );
    }
    assert_eq!(json(at, "etcd show shop")["state"], "alarmed");

    json(at, "etcd delete shop");
    until_shown(at, "etcd list", "no etcd tenants");
    assert_eq!(shop.get("a").unwrap_err().code(), Code::NotFound);
    assert_eq!(json(at, "etcd create shop")["id"], 2);
    assert_eq!(put_at_each(), [2, 3, 4]);
}

#[test]
fn the_limit_of_operations_and_the_metrics_belong_to_one_tenant() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let at = cluster.addresses().scheduler;
    json(at, "etcd create shop --max-txn-ops 200");
    json(at, "etcd create default --quota 1MiB");
    ctl(at, "etcd set shop --max-txn-ops 0").assert_failed(&["from 1 to"]);

    let accepts = |tenant: &str, count: usize| {
        let read =
            RequestOp { request: Some(request_op::Request::RequestRange(all_keys_request())) };
        let txn = TxnRequest { success: vec![read; count], ..Default::default() };
        let mut client = EtcdTestClient::new(cluster.etcd_address()).tenant(tenant).kv();
        block_on(client.txn(txn)).is_ok()
    };
    assert!(accepts("shop", 200) && !accepts("shop", 201));
    assert!(accepts("default", 128) && !accepts("default", 129));

    let (_, page) = http(cluster.etcd_address(), "GET", "/metrics");
    for line in [
        "etcd_server_has_leader 1",
        "etcd_server_quota_backend_bytes 1048576",
        r#""InvalidArgument",grpc_method="Txn",grpc_service="etcdserverpb.KV",grpc_type="unary"} 1"#,
    ] {
        assert!(page.contains(line), "{page}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_wall_clock_that_jumps_moves_neither_leases_nor_compaction() {
        let env = TestEnv::new();
        let Some(clock) = SkewedClock::new(&env) else { return };
        let scheduler = env.scheduler().start();
        let at = scheduler.addresses().scheduler;
        let server = clock.apply_to(env.server(scheduler.addresses().scheduler));
        let mut store = server.start();

        json(at, "etcd create default --auto-compaction-retention 1h");
        let hold = |etcd: &EtcdTestClient, key: &'static str, ttl| {
            let granted = block_on(
                LeaseClient::new(etcd.channel()).lease_grant(LeaseGrantRequest { id: 0, ttl }),
            );
            let put = PutRequest {
                key: key.into(),
                lease: granted.unwrap().get_ref().id,
                ..Default::default()
            };
            block_on(etcd.kv().put(put)).unwrap();
        };

        hold(&EtcdTestClient::new(store.etcd_address()), "long", 3_600);
        let oldest = RangeRequest { revision: 1, ..all_keys_request() };

        for (hours, restarts) in [(48, false), (96, true), (-48, false)] {
            hold(&EtcdTestClient::new(store.etcd_address()), "short", 2);
            clock.set_offset_hours(hours);
            if restarts {
                store.stop();
                store = server.start();
            }

            let etcd = EtcdTestClient::new(store.etcd_address());
            until("the short lease ends", || etcd.get("short").ok().filter(Option::is_none));
            assert!(etcd.get("long").unwrap().is_some() && etcd.range(oldest.clone()).is_ok());
        }

        json(at, "etcd set default --auto-compaction-retention 1s");
        let error = until("it compacts", || {
            EtcdTestClient::new(store.etcd_address()).range(oldest.clone()).err()
        });
        assert!(error.message().contains("compacted"));
    }

    #[test]
    fn a_certificate_is_issued_revoked_alone_and_ends_with_its_tenant() {
        let env = TestEnv::new();
        let certs = env.path("certs");
        let cert = |verb: &str| Launcher::new("cert").flag("--dir", &certs).arg(verb);
        cert("create").run_to_end().assert_success();
        let cluster = env.playground().flag("--certs", &certs).flag("--log-level", "info").start();
        let at = cluster.addresses().scheduler;
        let admin = |words: &str| json(at, &format!("--certs {} {words}", certs.display()));
        let dialer = |issued: &Value| {
            let [ca, cert, key] =
                ["cacert", "cert", "key"].map(|field| issued[field].as_str().unwrap());
            Dialer::with_files(ca, cert, key).unwrap()
        };
        // A later `create` overwrites the files of the first certificate, and a dialer would reload them.
        admin("etcd create shop");
        let issued =
            ["first", "till"].map(|holder| admin(&format!("etcd cert shop --holder {holder}")));
        let [first, till] = issued
            .each_ref()
            .map(|files| EtcdTestClient::with_dialer(cluster.etcd_address(), dialer(files)));
        assert_eq!([&first, &till].map(|client| client.put("a", "1").unwrap()), [2, 3]);
        let refused =
            block_on(SchedulerClient::connect_with(&[at.to_string()], dialer(&issued[0])));
        assert!(refused.err().unwrap().to_string().contains("lacks the role"));

        cert("revoke").arg(issued[1]["cert"].as_str().unwrap()).run_to_end().assert_success();
        until("it is revoked", || till.get("a").err());
        first.get("a").unwrap();

        let location = env.path("backups").display().to_string();
        admin(&format!("backup create {location}"));
        admin("etcd delete shop");
        admin(&format!("backup restore {location} --etcd-tenant shop"));
        // The deletion has closed the connection.
        until("it has connected again", || first.put("a", "a mistake").ok());
        let replace = format!("backup restore {location} --etcd-tenant shop --replace");
        assert!(!admin(&replace)["notes"].to_string().contains("new certificate"));
        assert_eq!(first.get("a").unwrap().unwrap(), "1");
        assert_eq!(admin("etcd show shop")["common_name"], "etcd:shop:1");

        // An unrelated tenant of the same name has its own certificates, and keeps them when it is replaced.
        admin("etcd delete shop");
        let later =
            EtcdTestClient::with_dialer(cluster.etcd_address(), dialer(&admin("etcd create shop")));
        assert!(first.get("a").is_err());
        admin(&replace);
        assert!(first.get("a").is_err());
        assert_eq!(later.get("a").unwrap().unwrap(), "1");

        std::fs::remove_dir_all(env.path("certs-authority")).unwrap();
        let unsigned = admin("etcd create other");
        assert!(unsigned["cert"].is_null() && unsigned["common_name"] == "etcd:other:6");
        until("the audit", || cluster.stderr().find("DELETE /pd/api/v1/etcd/shop"));
    }

    #[test]
    fn tenants_survive_a_scheduler_that_is_down_rolled_back_or_lost() {
        let env = TestEnv::new();
        let launch = env.scheduler();
        let data = env.path("scheduler");
        let copy = env.path("copy");
        let at = launch.addresses().scheduler;
        let scheduler = launch.start();
        let server = env.server(at);
        let store = server.start();
        json(at, "etcd create old");
        scheduler.stop();
        assert!(Command::new("cp").arg("-R").args([&data, &copy]).status().unwrap().success());
        let scheduler = launch.start();
        for words in ["create shop --quota 1MiB", "create last", "delete last", "delete old"] {
            json(at, &format!("etcd {words}"));
        }
        EtcdTestClient::new(store.etcd_address()).tenant("shop").put("a", "1").unwrap();

        scheduler.stop();
        let etcd_address = store.etcd_address();
        store.stop();
        let store = server.start();
        assert_eq!(store.etcd_address(), etcd_address);
        let shop = EtcdTestClient::new(store.etcd_address()).tenant("shop");
        assert_eq!(shop.put("a", "2").unwrap(), 3);

        std::fs::remove_dir_all(&data).unwrap();
        std::fs::rename(&copy, &data).unwrap();
        let scheduler = launch.start();
        assert_eq!(json(at, "etcd create new")["id"], 4);
        json(at, "etcd delete new");
        until("the deletions are known", || (listed(at) == ["shop:2"]).then_some(()));

        scheduler.stop();
        std::fs::remove_dir_all(&data).unwrap();
        let _scheduler = launch.flag("--recover", server.addresses().status.to_string()).start();
        assert_eq!(listed(at), ["shop:2"]);
        assert_eq!(json(at, "etcd show shop")["quota_bytes"], 1 << 20);
        assert_eq!(json(at, "etcd create new")["id"], 5);
        assert_eq!(shop.put("a", "3").unwrap(), 4);
    }
}
