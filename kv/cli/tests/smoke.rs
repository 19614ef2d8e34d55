//! Smoke tests of the real program, a few seconds each: the only process tests of `make test`.
//!
//! They need nothing but the program. `tests/tests/processes/` has each subject in depth.

use std::net::SocketAddr;

use serde_json::Value;
use skerry_proto::types::Ts;
use skerry_tests::process::{Addresses, Launcher, TestEnv, binary, ctl};
use skerry_tests::wait::until;

/// Runs a `ctl` command that must succeed, and returns its output.
#[track_caller]
fn run_ctl(scheduler: SocketAddr, words: &str) -> String {
    let output = ctl(scheduler, words);
    output.assert_success();
    output.stdout
}

#[test]
fn a_playground_is_healthy_and_keeps_raw_and_transactional_keys_apart() {
    let env = TestEnv::new();
    let playground = env.replicated_playground().start();
    let scheduler = playground.addresses().scheduler;
    run_ctl(scheduler, "raw put hello raw");
    run_ctl(scheduler, "txn put hello committed");
    assert_eq!(run_ctl(scheduler, "raw get hello"), "raw");
    assert_eq!(run_ctl(scheduler, "txn get hello"), "committed");
    run_ctl(scheduler, "health");
    playground.stop().assert_success();
}

#[test]
fn acknowledged_writes_survive_a_kill() {
    let env = TestEnv::new();
    let launch = env.replicated_playground();
    let playground = launch.start();
    let scheduler = launch.addresses().scheduler;
    run_ctl(scheduler, "raw put raw 1");
    run_ctl(scheduler, "txn put alice 70 bob 30");
    playground.kill();
    let _playground = launch.start();
    assert_eq!(run_ctl(scheduler, "raw get raw"), "1");
    assert_eq!(run_ctl(scheduler, "txn scan"), "alice\t70\nbob\t30");
}

#[test]
fn three_nodes_with_tls_keep_serving_when_one_is_killed() {
    let env = TestEnv::new();
    let certs = env.path("certs");
    Launcher::new("cert").arg("create").flag("--dir", &certs).run_to_end().assert_success();
    let all = [(); 3].map(|()| Addresses::free());
    let quick = env.write_file("quick.toml", "[server]\nstore-heartbeat-interval = '200ms'\n");

    let start = |ports: Addresses| {
        Launcher::new("node")
            .flag("--join", all.map(|node| node.scheduler.to_string()).join(","))
            .flag("--addr", ports.scheduler.to_string())
            .flag("--store-addr", ports.store.to_string())
            .flag("--status-addr", ports.status.to_string())
            .flag("--data-dir", env.path(&ports.store.port().to_string()))
            .flag("--config", &quick)
            .flag("--certs", &certs)
            .start_until_logged("")
    };
    let [first, _second, _third] = all.map(start);
    let secure = |node: usize, words: &str| {
        ctl(all[node].scheduler, &format!("--certs {} {words}", certs.display()))
    };

    secure(0, "ready --replicas 3 --wait 50").assert_success();
    until("all three schedulers vote", || {
        let members = secure(0, "scheduler members").stdout;
        (members.matches("voter").count() == 2).then_some(())
    });

    secure(0, "txn put before 1").assert_success();
    assert!(!ctl(all[0].scheduler, "raw get before").status.success(), "it needs a certificate");

    first.kill();
    until("the others take a write", || {
        secure(1, "txn put after 2").status.success().then_some(())
    });

    assert_eq!(secure(2, "txn scan").stdout, "after\t2\nbefore\t1");
}

#[test]
fn a_backup_is_restored_into_an_empty_cluster() {
    let env = TestEnv::new();
    let start = |name| env.playground().flag("--data-dir", env.path(name)).start();
    let old = start("old");
    let new = start("new");
    let location = env.path("backups");
    let from = old.addresses().scheduler;
    let to = new.addresses().scheduler;

    run_ctl(from, "raw put raw 1");
    run_ctl(from, "txn put alice 70 bob 30");
    run_ctl(from, &format!("backup create {}", location.display()));

    // A restore to a moment before this timestamp must not take the backup's etcd tenants.
    let manifest = std::fs::read_to_string(location.join("backups/000001")).unwrap();
    let manifest: Value = serde_json::from_str(manifest.lines().next().unwrap()).unwrap();
    let [ts, end_ts] =
        ["ts", "progress_ts"].map(|field| Ts::from(manifest[field].as_u64().unwrap()));
    assert!(end_ts.physical_ms() + 1_000 > ts.physical_ms(), "{manifest}");

    run_ctl(from, "txn put alice 0");
    run_ctl(to, &format!("backup restore {}", location.display()));

    assert_eq!(run_ctl(to, "raw get raw"), "1");
    assert_eq!(run_ctl(to, "txn scan"), "alice\t70\nbob\t30");
}

#[test]
fn a_scheduler_and_a_store_in_their_own_processes_form_a_cluster() {
    let env = TestEnv::new();
    let scheduler = env.scheduler().start();
    let address = scheduler.addresses().scheduler;
    let store = env.server(address).start();
    run_ctl(address, "raw put hello world");
    let (status, metrics) = skerry_tests::client::http(store.addresses().status, "GET", "/metrics");
    assert!(status == 200 && metrics.contains("RawPut"), "{metrics}");
    store.stop().assert_success();
    scheduler.stop().assert_success();
}

#[test]
fn a_data_directory_in_use_is_refused() {
    let env = TestEnv::new();
    let _first = env.playground().start();
    env.playground().run_to_end().assert_refused(&["in use"]);
}

#[test]
fn a_benchmark_starts_its_own_cluster() {
    let launch = Launcher::new("bench").arg("put").arg("get").arg("--json");
    let output = launch.flag("--keys", "100").flag("--operations", "200").run_to_end();
    output.assert_success();
    let report: serde_json::Value = serde_json::from_str(&output.stdout).expect("JSON");
    let done = |workload: usize| report["results"][workload]["operations"].as_u64();
    assert_eq!([done(0), done(1)], [Some(200); 2], "{report}");
}

/// A workspace build has planted bugs, so this also shows that the check detects them.
#[test]
fn a_program_with_planted_bugs_is_not_released() {
    let mut dist =
        std::process::Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/dist"));
    let refused = dist.arg("--program").env("SKERRY_PROGRAM", binary()).output().expect("it runs");
    let reason = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && reason.contains("has planted bugs"), "{refused:?}");
}
