//! Tests the host-specific properties of a store: its labels, its name, and its status port as a Prometheus target.

use std::net::SocketAddr;

use serde_json::Value;
use skerry_tests::client;
use skerry_tests::process::{Launcher, TestEnv, ctl, free_port};

fn get(scheduler: SocketAddr, path: &str) -> Value {
    serde_json::from_str(&client::http(scheduler, "GET", &format!("/pd/api/v1/{path}")).1)
        .expect("JSON")
}

#[test]
fn configured_labels_win_at_each_start_and_others_stay() {
    let env = TestEnv::new();
    let scheduler = env.scheduler().start();
    let at = scheduler.addresses().scheduler;
    let file = env.write_file("labels.toml", "[server]\nlabels = { zone = 'file', disk = 'ssd' }");
    let launch = env.server(at).flag("--config", file);
    let assert_has = |labels: &str| {
        let list = ctl(at, "store list").stdout;
        assert!(list.contains(labels), "{list}");
    };
    let store = launch.clone().environment([("SKERRY_LABELS", "zone=env,row=,")]).start();
    assert_has("disk=ssd,zone=env ");
    ctl(at, "store label 127.0.0.1 zone=ctl rack=r").assert_success();
    assert_has("zone=ctl");
    store.kill();
    let _store = launch.clone().flag("--labels", "zone=flag").start();
    assert_has("disk=ssd,zone=flag,rack=r ");

    for (labels, reason) in
        [("zone", "KEY=VALUE"), ("a b=c", "not a valid label"), ("skerry.x=1", "reserved")]
    {
        launch.clone().flag("--labels", labels).run_to_end().assert_refused(&[reason]);
    }
    let empty = env.write_file("empty.toml", "[server.labels]\nzone = ''");
    launch.flag("--config", empty).run_to_end().assert_refused(&["zone has no value"]);
}

#[test]
fn stores_are_known_by_their_hosts_and_are_targets_until_they_are_removed() {
    let env = TestEnv::new();
    let single = env.write_file("single.toml", "[scheduler]\nreplicas-max = 1");
    let scheduler = env.scheduler().flag("--config", single).start();
    let at = scheduler.addresses().scheduler;

    let names = || {
        let groups = get(at, "prometheus/targets");
        let groups = groups.as_array().expect("a list").iter();
        groups
            .filter_map(|group| group["labels"]["__meta_skerry_name"].as_str())
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(names(), "scheduler-1");

    let register = |address: &str, status: &str| {
        let launch = env.named_server(at, address).flag("--advertise-addr", address);
        launch.flag("--status-addr", status).arg("--insecure").start()
    };
    let _first = register("db1.invalid:1", "0.0.0.0:0");
    register("db2.invalid:1", "127.0.0.1:0").kill();
    let _last = register("db2.invalid:2", "0.0.0.0:0");

    assert_eq!(names(), "scheduler-1 db1 db2");
    assert_eq!(get(at, "stores")["stores"][0]["store"]["name"], "db1");

    ctl(at, "store label db1 a=b").assert_success();
    ctl(at, "store label db2 a=b").assert_failed(&["several stores", "db2.invalid:2"]);

    ctl(at, "store offline db2.invalid:2").assert_success();
    ctl(at, "store label db2 a=b").assert_success();
    assert_eq!(names(), "scheduler-1 db1");
}

#[test]
fn a_node_whose_port_is_taken_is_not_advised_to_become_a_store() {
    let taken = format!("127.0.0.1:{}", free_port());
    let _listener = std::net::TcpListener::bind(&taken).expect("it is free");
    let node = Launcher::new("node").flag("--join", &taken);
    node.run_to_end().assert_refused(&["cannot listen on any entry", &taken, "in use"]);
}

#[test]
fn a_node_missing_from_its_join_list_gets_advice() {
    let node = Launcher::new("node").flag("--join", "198.51.100.1").arg("--insecure");
    node.run_to_end().assert_refused(&["belongs to another machine", "skerry server"]);
}
