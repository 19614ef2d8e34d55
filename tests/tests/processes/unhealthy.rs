//! Stores stop, die and are removed, and `skerry ctl` reports the problem at once: in a message that names the stores,
//! and by its exit code.

use std::net::SocketAddr;

use serde_json::Value;
use skerry_tests::process::{Launcher, Process, TestEnv, ctl};
use skerry_tests::wait;

/// Stores send five heartbeats a second.
const QUICK: &str = "[server]\nstore-heartbeat-interval = '200ms'\n";

fn json(address: SocketAddr, words: &str) -> Value {
    let output = ctl(address, &format!("--json {words}"));
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:#?}"))
}

/// The number of the store that a process serves.
fn store_id(process: &Process) -> u64 {
    let mut words = process.ready_line().split(' ');
    let id = words.find_map(|word| word.parse().ok());
    id.expect("`Ready: store 4 at ...`")
}

/// Whether `store list` shows a store as responding.
fn answers(address: SocketAddr, id: u64) -> bool {
    let listed = json(address, "store list");
    let store = listed.as_array().into_iter().flatten().find(|store| store["id"] == id);
    store.expect("it is listed")["answers"] == true
}

#[test]
fn a_store_that_was_removed_does_not_come_back() {
    let env = TestEnv::new();
    let settings = env.write_file("scheduler.toml", "[scheduler]\nreplicas-max = 1\n");
    let launch = env.scheduler().flag("--config", settings);
    let scheduler = launch.start();
    let address = scheduler.addresses().scheduler;

    let quick = env.write_file("quick.toml", QUICK);
    let [stays, leaves] = ["stays", "leaves"]
        .map(|name| env.named_server(address, name).flag("--config", quick.clone()));
    let stays = stays.start();
    let leaving = leaves.start();

    let id = store_id(&leaving);
    ctl(address, &format!("store offline {id}")).assert_success();
    leaving.stop().assert_success();

    ctl(address, "store remove-tombstones").assert_success();
    assert!(!ctl(address, "store list").stdout.contains("Tombstone"));

    let refused =
        ["removed from the cluster for good", "with an empty one it joins as a new store"];
    leaves.run_to_end().assert_refused(&refused);

    // Nor after a restart of the scheduler.
    scheduler.stop().assert_success();
    let scheduler = launch.start();
    leaves.run_to_end().assert_refused(&refused);

    stays.stop().assert_success();
    scheduler.stop().assert_success();
}

mod slow {
    use super::*;

    #[test]
    fn missing_stores_are_named() {
        let env = TestEnv::new();
        let settings = "[scheduler]\nstore-disconnect-timeout = '2s'\nleader-schedule-limit = 0\n";
        let settings = env.write_file("scheduler.toml", &format!("{QUICK}{settings}"));
        let scheduler = env.scheduler().flag("--config", settings);
        let scheduler = scheduler.start();
        let address = scheduler.addresses().scheduler;
        let quick = env.write_file("quick.toml", QUICK);
        let launches = ["one", "two", "three"]
            .map(|name| env.named_server(address, name).flag("--config", quick.clone()));
        let [one, two, three] = launches.each_ref().map(Launcher::start);
        let healthy = wait::until("the cluster is whole", || {
            let health = ctl(address, "health");
            health.status.success().then_some(health)
        });
        assert!(healthy.stdout.starts_with("healthy\n"), "{healthy:?}");
        ctl(address, "raw put apple red").assert_success();
        let ids = [&one, &two, &three].map(store_id);
        let region = json(address, "region list")[0]["id"].as_u64().expect("there is one");

        // One store stops cleanly: it reports that itself, and its data is still served.
        three.stop().assert_success();
        let listed = json(address, "store list");
        let states: Vec<&Value> = listed.as_array().into_iter().flatten().collect();
        let state = states.iter().find(|store| store["id"] == ids[2]).expect("it is listed");
        assert_eq!(state["state"], "Disconnected", "{listed}");
        assert!(state["data_dir"].as_str().is_some_and(|path| path.ends_with("three")), "{listed}");
        assert_eq!(ctl(address, "raw get apple").stdout, "red");
        let first =
            format!("NOT healthy: store {} has stopped; 2 regions lack a replica\n", ids[2]);
        let degraded = wait::until("all regions have leaders again", || {
            let health = ctl(address, "health");
            health.stdout.starts_with(&first).then_some(health)
        });
        degraded.assert_failed(&["not healthy"]);
        let waited = ctl(address, "health --wait 5s");
        waited.assert_failed(&["not healthy"]);
        assert!(waited.stderr.starts_with("waiting, NOT healthy: "), "{waited:?}");
        ctl(address, "ready --replicas 3").assert_failed(&["not ready"]);
        let explained = ctl(address, &format!("operator explain {region}")).stdout;
        assert!(explained.contains(&format!("store {} stopped ", ids[2])), "{explained}");
        assert!(explained.contains("replaced after 10m"), "{explained}");

        // Another dies: no region has a leader any more, which is reported at once.
        two.kill();
        let low = ids[1].min(ids[2]);
        let high = ids[1].max(ids[2]);
        let missing = format!("stores {low} and {high} are not responding");
        assert_eq!(ids.map(|id| answers(address, id)), [true, false, false]);
        let silent = format!("store {} is not responding", ids[1]);
        let sick = ctl(address, "health");
        sick.assert_failed(&["not healthy"]);
        let first = "NOT healthy: 2 regions have no leader; ";
        assert!(sick.stdout.starts_with(first) && sick.stdout.contains(&silent), "{sick:?}");
        let health = json(address, "health");
        assert_eq!(health["healthy"], false, "{health}");
        assert_eq!(health["regions"]["no-leader"], 2, "{health}");
        // A leader that is left serves reads until its lease ends.
        let refused = wait::until("no lease is left", || {
            let read = ctl(address, "raw get apple");
            (!read.status.success()).then_some(read)
        });
        refused.assert_failed(&["has no leader", &missing]);
        wait::until("the scheduler misses both", || {
            let explained = ctl(address, &format!("operator explain {region}")).stdout;
            explained.contains("no leader: s").then_some(())
        });

        // They come back, and all is as it was.
        let back = [launches[1].start(), launches[2].start()];
        wait::until("all is well again", || ctl(address, "health").status.success().then_some(()));
        assert_eq!(ctl(address, "raw get apple").stdout, "red");
        for store in back.into_iter().chain([one]) {
            store.stop().assert_success();
        }
        scheduler.stop().assert_success();
    }
}
