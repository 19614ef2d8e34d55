//! The controls of a playground, and what happens to a corrupted store that shares its process.

use std::fs;
use std::net::SocketAddr;

use serde_json::Value;
use skerry_kv::embedded::Db;
use skerry_tests::client::{http, http_with_body};
use skerry_tests::process::{TestEnv, ctl, free_port};
use skerry_tests::wait::until;

use crate::shell::run_script;

const PATH: &str = "/page/playground";

fn status(scheduler: SocketAddr) -> Value {
    serde_json::from_str(&http(scheduler, "GET", PATH).1).expect("the status is JSON")
}

/// Waits until the sample load has committed more transactions.
fn wait_for_commits(scheduler: SocketAddr) {
    let committed = || status(scheduler)["load"]["committed"].as_u64().expect("the load is on");
    let before = committed();
    until("transfers commit", || (committed() > before + 20).then_some(()));
}

#[test]
fn a_node_refuses_the_playground_controls() {
    let env = TestEnv::new();
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let _node = env
        .launch("node")
        .flag("--addr", address.to_string())
        .flag("--join", address.to_string())
        .flag("--store-addr", "127.0.0.1:0")
        .flag("--data-dir", env.path("data"))
        .start();

    assert_eq!(status(address), Value::Null);
    assert_eq!(http_with_body(address, "POST", PATH, r#"{"action":"add"}"#).0, 403);
    run_script(&env, address, "playground stop 1").assert_failed(&["not a playground"]);
}

#[test]
fn a_store_that_has_lost_entries_does_not_start_in_a_shared_process() {
    let env = TestEnv::new();
    let launcher = env.playground();
    let process = launcher.start();
    let post = |body| http_with_body(launcher.addresses().scheduler, "POST", PATH, body);
    assert_eq!(post(r#"{"action":"stop","store":1}"#).0, 200);

    let marker = env.path("data/store-1/DAMAGED");
    let corruption = r#"{"kind":"lost-entries","region_id":2,"message":"text"}"#;
    fs::write(&marker, format!("corrupted\t{corruption}")).expect("the directory exists");
    let (code, message) = post(r#"{"action":"start","store":1}"#);
    assert!(code == 409 && message.contains("DAMAGED"), "{code}: {message}");
    process.stop().assert_success();

    launcher.run_to_end().assert_refused(&["DAMAGED"]);
    let error = Db::open(env.path("data")).err().map(|error| error.to_string());
    assert!(error.as_ref().is_some_and(|error| error.contains("DAMAGED")), "{error:?}");
}

mod slow {
    use super::*;

    #[test]
    fn the_sample_load_survives_each_control() {
        let env = TestEnv::new();
        let scheduler = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let launcher = env
            .launch("playground")
            .arg("--any-port")
            .flag("--scheduler-addr", scheduler.to_string())
            .flag("--data-dir", env.path("data"));
        let process = launcher.start();
        let shell = |script: &str| run_script(&env, scheduler, script);

        shell("playground load on").assert_success();
        wait_for_commits(scheduler);
        shell("playground stop 1").assert_success();
        shell("playground isolate 1").assert_failed(&["start it first"]);
        shell("playground stop 99").assert_failed(&["no store 99"]);
        wait_for_commits(scheduler);

        // From here on, each majority needs the store that has just returned.
        shell("playground start 1\nplayground isolate 2").assert_success();
        until("the scheduler misses store 2", || {
            http(scheduler, "GET", "/pd/api/v1/verdict")
                .1
                .to_lowercase()
                .contains("store 2 is not responding")
                .then_some(())
        });
        wait_for_commits(scheduler);
        shell("playground reconnect 2\nplayground stop 3").assert_success();
        wait_for_commits(scheduler);

        shell("playground start 3\nplayground add\nplayground load off").assert_success();
        process.stop().assert_success();
        let _process = launcher.start();
        assert_eq!(status(scheduler)["stores"][3]["state"], "running");

        let mut total = 0;
        for line in ctl(scheduler, "txn scan sample/ --prefix --limit 2000").stdout.lines() {
            let (_, value) = line.split_once('\t').expect("a key and a value");
            let account: Value = serde_json::from_str(value).expect("an account");
            total += account["balance"].as_i64().expect("a balance");
        }
        assert_eq!(total, 1_024 * 100);
    }

    #[test]
    fn the_event_of_an_added_store_has_its_start_time() {
        let env = TestEnv::new();
        let scheduler = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let _process = env
            .launch("playground")
            .arg("--any-port")
            .flag("--scheduler-addr", scheduler.to_string())
            .flag("--data-dir", env.path("data"))
            .start();
        let second_of = |text: &str| {
            until(text, || {
                let events: Vec<Value> =
                    serde_json::from_str(&ctl(scheduler, "events --json").stdout).ok()?;
                let event = events.iter().find(|event| event["text"].to_string().contains(text))?;
                Some(event["at_ms"].as_u64()? / 1_000)
            })
        };

        ctl(scheduler, "config set max-store-down-time 20m").assert_success();
        let changed_at = second_of("max-store-down-time was changed");
        run_script(&env, scheduler, "playground add").assert_success();
        let added = format!("Store {} started", status(scheduler)["stores"][3]["id"]);
        assert!(second_of(&added) >= changed_at);
    }
}
