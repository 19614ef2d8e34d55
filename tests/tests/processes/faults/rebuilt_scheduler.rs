//! The scheduler is rebuilt from the stores, and has lost its backup schedule and the names of keyspaces.

use skerry_tests::client::{http, http_with_body};
use skerry_tests::wait::until;

use super::{builder, start_paused, until_health};

const KEY_IN_SHOP: &str = "/kv/txn/k?keyspace=shop";

#[test]
fn a_rebuilt_scheduler_raises_an_alarm_and_its_keyspaces_can_be_renamed() {
    let cluster = builder(1).build();
    cluster.store(0).set_flag("--api-version", "2");
    let cluster = start_paused(cluster);
    let at = cluster.address();
    assert_eq!(http_with_body(at, "POST", "/pd/api/v2/keyspaces", r#"{"name": "shop"}"#).0, 200);
    assert_eq!(http_with_body(at, "PUT", KEY_IN_SHOP, "kept").0, 204);
    cluster.ctl_ok(&format!("backup every 1h {}", cluster.env().path("backups").display()));

    let scheduler = cluster.scheduler(0);
    scheduler.wipe();
    scheduler.set_flag("--recover", &cluster.store(0).addresses().status.to_string());
    scheduler.start();
    let report = until_health(at, false, "has lost any backup schedule");
    assert!(report.contains("NEW location"), "{report}");

    cluster.ctl("keyspace rename recovered-1 DEFAULT").assert_failed(&["already"]);
    cluster.ctl("keyspace rename DEFAULT shop").assert_failed(&["cannot be renamed"]);
    cluster.ctl_ok("quota set keyspace/recovered-1 1GiB");
    cluster.ctl_ok("keyspace rename recovered-1 shop");
    cluster.ctl_ok("keyspace enable shop");
    assert_eq!(cluster.ctl_json("keyspace list")[1]["name"], "shop");
    assert_eq!(cluster.ctl_json("quota list")[0]["quota_bytes"], 1 << 30);
    until("the key is back", || (http(at, "GET", KEY_IN_SHOP).1 == "kept").then_some(()));

    cluster.ctl_ok("etcd create orders");
    cluster.ctl_ok(&format!("backup create {}", cluster.env().path("new").display()));
    cluster.ctl_ok("alarm disarm");
    until_health(at, true, "healthy");
}
