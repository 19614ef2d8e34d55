//! Region boundaries never break TiKV's transactional clients, and people type and read them as user keys.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use skerry_base::hex::{from_hex, to_hex};
use skerry_proto::codec::{decode_bytes, encode_bytes};
use skerry_tests::process::{Process, TestEnv, ctl};
use skerry_tests::wait::until;
use skerry_tests::{client, go, java, report_skipped};

/// Transactional keys on both sides of the raw prefix `session/`, and with it.
const KEYS: [&str; 6] = ["a", "m", "session.", "session/", "session/7", "t"];
/// Of 1 kB each: ten times the size of a region.
const SESSIONS: usize = 3_000;
const SMALL_REGIONS: &str = r#"
raftstore = { split-size = "200KiB", region-size-max = "300KiB", report-interval = '1s' }
scheduler = { replicas-max = 1 }
"#;

fn start_with_sessions(env: &TestEnv) -> Process {
    let process =
        env.playground().flag("--config", env.write_file("small.toml", SMALL_REGIONS)).start();
    let lines = (0..SESSIONS).map(|number| format!("session/{number}\t{number:01000}\n"));
    let pairs = env.write_file("pairs", &lines.collect::<String>());
    ctl(process.addresses().scheduler, &format!("raw load {}", pairs.display())).assert_success();
    process
}

fn regions(scheduler: SocketAddr, words: &str) -> Vec<Value> {
    let output = ctl(scheduler, &format!("--json region {words}"));
    serde_json::from_str(&output.stdout).unwrap_or_default()
}

fn count_unreadable_boundaries(scheduler: SocketAddr) -> usize {
    let is_unreadable = |region: &&Value| {
        let end = from_hex(region["end_key_hex"].as_str().expect("a key in hexadecimal"))
            .expect("a key in hexadecimal");
        !end.is_empty() && !matches!(decode_bytes(&end), Ok((_, [])))
    };
    let all = regions(scheduler, "list");
    assert!(!all.is_empty());
    all.iter().filter(is_unreadable).count()
}

fn until_health_says(scheduler: SocketAddr, words: &str) {
    until(words, || ctl(scheduler, "health").stdout.contains(words).then_some(()));
}

/// Splits at `key`, which may be followed by flags, and waits until a region starts at `shown`.
fn split(scheduler: SocketAddr, key: &str, shown: &str) {
    until("the region is split", || {
        let region = regions(scheduler, &format!("key --escaped {key}")).pop()?;
        ctl(
            scheduler,
            &format!("operator add split-region {} --escaped --key {key}", region["id"]),
        );
        regions(scheduler, "list").iter().any(|region| region["start_key"] == shown).then_some(())
    });
}

/// Checks all boundaries, writes transactional keys, and scans them with the Go and the Java client.
pub(crate) fn assert_clients_scan(env: &TestEnv, scheduler: SocketAddr) {
    assert_eq!(count_unreadable_boundaries(scheduler), 0);
    let put = format!("txn put {} marked", KEYS.join(" marked "));
    until("the keys are written", || ctl(scheduler, &put).status.success().then_some(()));

    let assert_scans = |mut command: Command| {
        let output = command.arg(scheduler.to_string()).output().expect("the client runs");
        let found = String::from_utf8_lossy(&output.stdout);
        assert_eq!(
            found.lines().collect::<Vec<_>>(),
            KEYS,
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    };
    match go::build_client() {
        Ok(_) => {
            go::build(Path::new("./scan"), &env.path("scan")).expect("the Go program builds");
            assert_scans(Command::new(env.path("scan")));
        }
        Err(reason) => report_skipped("the Go client", &reason),
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/java/Scan.java");
    match java::install_client() {
        Ok(java) => assert_scans(java.command(&source)),
        Err(reason) => report_skipped("the Java client", &reason),
    }
}

#[test]
fn manual_splits_take_user_keys_and_make_only_encoded_boundaries() {
    let env = TestEnv::new();
    let process = env.playground().start();
    let scheduler = process.addresses().scheduler;
    split(scheduler, "account/alice", "account/alice");
    split(scheduler, "m --raw", "m");

    let post = |key: &[u8]| {
        let body = json!({ "split_keys": [to_hex(key)], "retry_limit": 100 }).to_string();
        client::http_with_body(scheduler, "POST", "/pd/api/v1/regions/split", &body).1
    };
    assert!(post(b"session/5").contains("would break"));
    until("the timestamp is dropped", || {
        post(&[&encode_bytes(b"p")[..], &[7; 8]].concat());
        (regions(scheduler, "key p").pop()?["start_key"] == "p").then_some(())
    });
    assert_eq!(count_unreadable_boundaries(scheduler), 0);

    // Regression: Skerry's client took this boundary for proof of API version 2.
    split(scheduler, r"r\x00\x00\x00", r"r\x00\x00\x00");
    ctl(scheduler, "raw put a 1").assert_success();
}

#[test]
fn manual_splits_in_a_keyspace_take_keys_without_its_prefix() {
    let env = TestEnv::new();
    let process = env.playground().flag("--api-version", "2").start();
    let scheduler = process.addresses().scheduler;

    split(scheduler, "session/5 --raw", "session/5 (keyspace 0, raw)");
    split(scheduler, "alice", "alice (keyspace 0, txn)");
    let region = regions(scheduler, "key bob --keyspace DEFAULT").remove(0);
    assert_eq!(region["encoded_key"], "78000000626F6200FE");
}

mod slow {
    use super::*;

    #[test]
    fn go_and_java_scan_keys_that_are_written_after_a_large_raw_prefix() {
        let env = TestEnv::new();
        let process = start_with_sessions(&env);
        let scheduler = process.addresses().scheduler;

        // This warning appears only after the last split that the prefix causes.
        until_health_says(scheduler, "1 region is too large and cannot be split");
        let region = regions(scheduler, "key session/5 --raw").remove(0);
        assert_eq!(region["end_key"], "session/");
        for flags in ["--policy scan", "--raw --key session/5"] {
            let words = format!("operator add split-region {} {flags}", region["id"]);
            ctl(scheduler, &words).assert_failed(&["raw-boundaries"]);
        }

        assert_clients_scan(&env, scheduler);
        assert_eq!(count_unreadable_boundaries(scheduler), 0);
    }

    #[test]
    fn raw_boundaries_are_made_on_request_and_later_reported_and_removed() {
        let env = TestEnv::new();
        let process = start_with_sessions(&env);
        let scheduler = process.addresses().scheduler;

        ctl(scheduler, "config set raw-boundaries allow").assert_success();
        until("the prefix is split", || {
            (count_unreadable_boundaries(scheduler) >= 5).then_some(())
        });
        split(scheduler, "messages/5 --raw", "messages/5 (raw)");
        assert!(!ctl(scheduler, "health").stdout.contains("cannot"));

        ctl(scheduler, "config unset raw-boundaries").assert_success();
        until("the single boundary is gone", || {
            (!ctl(scheduler, "region list").stdout.contains("messages/5")).then_some(())
        });
        until_health_says(scheduler, "clients cannot decode");

        ctl(scheduler, "config set raw-boundaries remove").assert_success();
        until("all are gone", || (count_unreadable_boundaries(scheduler) == 0).then_some(()));
        assert_clients_scan(&env, scheduler);
        assert_eq!(
            ctl(scheduler, "--json raw scan --limit 0").stdout.matches("session/").count(),
            SESSIONS
        );
    }
}
