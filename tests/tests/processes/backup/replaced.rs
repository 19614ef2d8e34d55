//! Tests the fencing of a cluster whose standby was promoted, and of both clusters after the loss of a scheduler.

use serde_json::{Value, json};
use skerry_proto::REPLACED_REFUSAL;
use skerry_proto::kvrpcpb::RawPutRequest;
use skerry_tests::client::{ApiVersion, RegionLeader, http_with_body};
use skerry_tests::cluster::Cluster;
use skerry_tests::etcd::{EtcdTestClient, block_on};
use skerry_tests::wait::until;

use super::log::{follow, now, reach};
use super::{ctl_launcher, ctl_ok, path_text, start_cluster};

#[track_caller]
fn change_backups(cluster: &Cluster, change: &Value) {
    let response =
        http_with_body(cluster.address(), "POST", "/pd/api/v1/backup", &change.to_string());
    assert_eq!((response.0, response.1.trim()), (200, "true"));
}

fn rebuild_scheduler(cluster: &Cluster) {
    let scheduler = cluster.scheduler(0);
    scheduler.wipe();
    scheduler.set_flag("--recover", &cluster.store(0).addresses().status.to_string());
    scheduler.start();
    until("the regions have reported", || {
        (!cluster.ctl("txn get a").stderr.contains("not ready")).then_some(())
    });
}

#[test]
fn a_replaced_cluster_refuses_writes_even_after_a_restart_without_a_scheduler() {
    let cluster = Cluster::builder().separate_processes(1, 1).start();
    let store = cluster.store(0);
    cluster.ctl_ok("txn put a kept");
    cluster.ctl_ok("etcd create shop");
    let shop = EtcdTestClient::new(store.etcd_address()).tenant("shop");
    until("the tenant serves", || shop.put("a", "kept").ok());
    cluster.ctl_ok(&format!("backup every 1h {}", path_text(cluster.env(), "backups")));

    let state = http_with_body(cluster.address(), "GET", "/pd/api/v1/backup", "").1;
    let state: Value = serde_json::from_str(&state).unwrap();
    let url = &state["schedule"]["url"];
    change_backups(&cluster, &json!({ "mark_replaced": { "url": url, "by_cluster_id": 1 } }));
    until("the store has saved its fence", || {
        store.directory().join("fence").exists().then_some(())
    });

    for words in ["raw put a 0", "txn put a 0", "etcd create other", "etcd delete shop"] {
        cluster.ctl(words).assert_failed(&[REPLACED_REFUSAL]);
    }
    assert_eq!(shop.put("a", "0").unwrap_err().message(), REPLACED_REFUSAL);
    assert_eq!(http_with_body(cluster.address(), "PUT", "/kv/raw/a", "0").0, 403);

    assert!(cluster.ctl_ok("txn get a").contains("kept"));
    assert_eq!(shop.get("a").unwrap().as_deref(), Some("kept"));
    cluster.ctl_ok(&format!("backup create {}", path_text(cluster.env(), "elsewhere")));

    // A client with a cached route needs no scheduler.
    let mut leader =
        block_on(RegionLeader::for_key(cluster.address(), b"a", ApiVersion::V1)).expect("a leader");
    let put = RawPutRequest {
        context: Some(leader.context.clone()),
        key: "a".into(),
        value: "0".into(),
        ..Default::default()
    };
    cluster.scheduler(0).kill();
    store.kill();
    store.start();
    until("the client has reconnected", || {
        let status = block_on(leader.store.raw_put(put.clone())).expect_err("it is refused");
        (status.message() == REPLACED_REFUSAL).then_some(())
    });

    rebuild_scheduler(&cluster);
    cluster.ctl("txn put a 0").assert_failed(&[REPLACED_REFUSAL]);
    cluster.ctl("etcd delete shop").assert_failed(&[REPLACED_REFUSAL]);

    change_backups(&cluster, &json!("allow_writes"));
    until("writes are accepted", || cluster.ctl("txn put a new").status.success().then_some(()));
    let shop = EtcdTestClient::new(store.etcd_address()).tenant("shop");
    until("the tenant accepts writes", || shop.put("a", "new").ok());
}

mod slow {
    use super::*;

    #[test]
    fn a_standby_stays_closed_when_its_scheduler_is_rebuilt() {
        let standby = Cluster::builder().separate_processes(1, 1).start();
        let (_source, from) = start_cluster(standby.env(), "source");
        let location = path_text(standby.env(), "backups");
        let follow_once = |flags: &str| {
            let _follower = follow(ctl_launcher(
                standby.address(),
                &format!("backup restore {location}{flags}"),
            ));
            reach(standby.address(), "standby", now(from));
        };
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        reach(from, "log", 0);
        follow_once("");

        rebuild_scheduler(&standby);
        standby.ctl("backup promote --as-is").assert_failed(&["no complete copy"]);
        standby.ctl("txn put a 0").assert_failed(&["is a standby"]);
        ctl_ok(from, "txn put a later");
        follow_once(" --restart --force");

        rebuild_scheduler(&standby);
        standby.ctl_ok("backup promote --as-is --force");
        assert!(standby.ctl_ok("txn get a").contains("later"));
    }
}
