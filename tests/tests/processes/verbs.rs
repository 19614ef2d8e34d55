//! The verbs of `ctl` for raw keys, transactional keys and etcd tenants.

use std::net::SocketAddr;

use serde_json::Value;
use skerry_tests::client::http;
use skerry_tests::process::{TestEnv, ctl};
use skerry_tests::terminal::Terminal;
use skerry_tests::wait::until;

const KINDS: [&str; 3] = ["raw", "txn", "etcd kv"];

#[track_caller]
fn run(address: SocketAddr, words: &str) -> String {
    let output = ctl(address, words);
    output.assert_success();
    output.stdout
}

#[test]
fn every_kind_of_key_has_the_same_verbs_and_output() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let address = cluster.addresses().scheduler;
    // More keys than one page of a scan has.
    let lines: Vec<_> = (0..5_000).map(|index| format!("n{index:04}\t{index}")).collect();
    let reversed: Vec<_> = lines.iter().rev().cloned().collect();
    let file = env.write_file("keys.tsv", &lines.join("\n"));

    for kind in KINDS {
        let check = |words: &str, expected: &str| {
            assert_eq!(run(address, &format!("{kind} {words}")), expected, "{kind} {words}");
        };
        check(r"put --escaped a 1 a\xff \x00 b -2", "ok");
        check("get b missing a", "b\t-2\na\t1");
        check(r"get a\xff --escaped --bytes", "\0");
        check("get a --prefix --keys-only --escaped", "a\na\\xff");
        check("get a --json", r#"{"value":"1"}"#);
        check("scan a b --limit 1 --json", r#"[{"key":"a","value":"1"}]"#);
        check("get a b --keys-only --json", r#"[{"key":"a"},{"key":"b"}]"#);
        check("scan z --json", "[]");
        check("count a b", "2");
        check(r"count --end \x00 --escaped", "0");

        check("cas a 2 --old 1", "ok");
        check("cas c 3", "ok");
        ctl(address, &format!("{kind} cas a 3 --old 1")).assert_failed(&["has the value 2"]);
        ctl(address, &format!("{kind} cas c 4")).assert_failed(&["has the value 3"]);
        check("delete a --prefix", "removed all keys that begin with a: 2");
        check("delete b missing", "ok");
        check("scan", "c\t3");

        check(&format!("load {}", file.display()), "5000 keys");
        check("scan n --limit 0", &lines.join("\n"));
        check("scan n --limit 0 --reverse", &reversed.join("\n"));
    }
}

#[test]
fn a_command_that_matches_no_key_names_the_likely_mistake() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let address = cluster.addresses().scheduler;
    run(address, "raw put user/ann red");

    for (words, hint) in [
        ("txn scan", "a raw key exists in that range"),
        ("txn count", "a raw key exists in that range"),
        ("txn get user/ --prefix", "a raw key exists in that range"),
        ("raw scan z a --reverse", "START must be less than END"),
        ("raw get user/*", "not a wildcard"),
        ("raw delete user/*", "not a wildcard"),
    ] {
        let line = format!("ctl --scheduler-addr {address} {words}");
        let arguments: Vec<&str> = line.split(' ').collect();
        // A hint is left out if its lookup is slow.
        until(words, || {
            let (_, output) = Terminal::run(&arguments, 100, 30, &env.path("")).wait_for_exit();
            output.contains(hint).then_some(())
        });
    }
    assert_eq!(ctl(address, "txn scan").stderr, "", "scripts get no hint");
}

#[test]
fn old_versions_are_inspected_read_and_watched() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let address = cluster.addresses().scheduler;
    let long_value = "x".repeat(1_000);

    for (kind, field) in [("txn", "commit_ts"), ("etcd kv", "revision")] {
        run(address, &format!("{kind} put k {long_value}"));
        run(address, &format!("{kind} put k new other 1"));
        let report = run(address, &format!("{kind} inspect k --json"));
        let report: Value = serde_json::from_str(&report).unwrap();
        assert_eq!(report["leader"], report["stores"][0]);
        assert_eq!(report["versions"][1]["value"], long_value);

        let first = &report["versions"][1][field];
        run(address, &format!("{kind} delete k"));
        assert_eq!(run(address, &format!("{kind} get k --at {first}")), long_value);
        ctl(address, &format!("{kind} get k --at {}", u64::MAX)).assert_failed(&["future"]);

        let events = run(address, &format!("{kind} watch k --from {first} --limit 2"));
        let changes: Vec<_> = events.lines().map(|line| line.split_once('\t').unwrap().1).collect();
        assert_eq!(changes, ["put\tk\tnew", "delete\tk"]);
    }
    ctl(address, "raw get k --at 1s").assert_failed(&["no history"]);
    ctl(address, "txn get k --at 30").assert_failed(&["needs a unit"]);
}

#[test]
fn a_history_that_exceeds_a_response_is_inspected() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let address = cluster.addresses().scheduler;
    let file = env.write_file("value", &"v".repeat(1 << 20));
    for _ in 0..17 {
        run(address, &format!("txn put k --file {}", file.display()));
    }

    let from_ctl = run(address, "txn inspect k --limit 1 --json");
    let (_, from_http) = http(address, "GET", "/kv/inspect/txn?key=k");
    for (report, version_count) in [(from_ctl, 1), (from_http, 4)] {
        let report: Value = serde_json::from_str(&report).unwrap();
        assert_eq!(report["versions"].as_array().map(Vec::len), Some(version_count));
        assert_eq!(report["has_more"], true);
    }
}

#[test]
fn a_new_keyspace_has_its_own_keys() {
    let env = TestEnv::new();
    let cluster = env.playground().flag("--api-version", "2").start();
    let address = cluster.addresses().scheduler;
    run(address, "keyspace create shop");
    assert!(run(address, "keyspace list").contains("shop"));

    for kind in ["raw", "txn"] {
        run(address, &format!("{kind} put k {kind} --keyspace shop"));
        assert_eq!(run(address, &format!("{kind} --keyspace shop get k")), kind);
        assert_eq!(run(address, &format!("{kind} count")), "0");
    }
}
