//! Runs the demos unattended, with unusual store counts and seeds, and compares the last frame with the scheduler's
//! state. Also runs them in a terminal, which they must restore.

use std::time::Duration;

use serde_json::{Value, json};
use skerry_tests::cluster::get_pd_json;
use skerry_tests::process::{Launcher, TestEnv};
use skerry_tests::terminal::{ENTER_ALTERNATE_SCREEN, LEAVE_ALTERNATE_SCREEN, Terminal};
use skerry_tests::wait;

/// How long a demo may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(240);

/// Runs a demo to its end and compares its last frame with the scheduler's state. Returns the demo's notes.
fn watch(demo: &str, stores: u16, seed: u64) -> Value {
    let env = TestEnv::new();
    let temporary = env.path("tmp");
    std::fs::create_dir(&temporary).expect("it is not there");
    let mut process = Launcher::new("demo")
        .arg(demo)
        .flag("--stores", stores.to_string())
        .flag("--seed", seed.to_string())
        .arg("--json")
        .arg("--hold")
        .environment([("TMPDIR", &temporary)])
        .start_until_logged("start, with");
    let over = wait::poll(TIMEOUT, || {
        (!process.is_running() || process.stderr().contains("finished; the cluster runs"))
            .then_some(())
    });
    assert!(over.is_some() && process.is_running(), "{}", process.stderr());
    let report: Value = serde_json::from_str(&process.next_line()).expect("JSON");
    assert_eq!((&report["demo"], &report["seed"]), (&json!(demo), &json!(seed)), "{report}");

    let scheduler = report["scheduler"].as_str().expect("it has an address");
    let regions = get_pd_json(scheduler.parse().expect("an address"), "/regions");
    assert_was_true(&report["view"]["regions"], &as_drawn(&regions));
    let listed = get_pd_json(scheduler.parse().expect("an address"), "/stores");
    let state = |store: &Value| json!([store["store"]["id"], store["store"]["state_name"]]);
    let states: Vec<Value> = listed["stores"].as_array().into_iter().flatten().map(state).collect();
    let drawn = report["view"]["stores"].as_array().into_iter().flatten();
    let drawn: Vec<Value> = drawn.map(|store| json!([store["id"], store["state"]])).collect();
    assert_eq!(drawn, states);

    process.stop().assert_success();
    assert_nothing_left(&temporary);
    report["facts"].clone()
}

/// Compares the regions of the last frame with those that the scheduler lists a moment later. The cluster still runs,
/// so a balancer may have moved a few in between.
fn assert_was_true(drawn: &Value, listed: &Value) {
    let [drawn, listed] =
        [drawn, listed].map(|regions| regions.as_array().expect("a list of regions"));
    let bounds = |name: &str| drawn.iter().map(|region| region[name].clone()).collect::<Vec<_>>();
    let mut starts = bounds("start_key");
    let ends = bounds("end_key");
    starts.rotate_left(1);
    assert_eq!(starts, ends, "the frame leaves out a region");

    let changed: Vec<&Value> = drawn.iter().filter(|region| !listed.contains(region)).collect();
    assert!(changed.len() <= drawn.len() / 4, "the frame is out of date: {changed:?}");
    for then in changed {
        let now = listed.iter().find(|now| now["id"] == then["id"]).expect("no region is merged");
        let has_grown = |name: &str| now[name].as_u64() > then[name].as_u64();
        let mut led_elsewhere = then.clone();
        led_elsewhere["leader_store"] = now["leader_store"].clone();
        let is_later = has_grown("conf_ver") || has_grown("version") || led_elsewhere == *now;
        assert!(is_later, "{then} cannot have become {now}");
    }
}

/// Converts the scheduler's regions to the form that frames use.
fn as_drawn(regions: &Value) -> Value {
    let region = |region: &Value| {
        let peers = region["peers"].as_array().into_iter().flatten();
        let mut stores: Vec<u64> = peers.filter_map(|peer| peer["store_id"].as_u64()).collect();
        stores.sort_unstable();
        json!({
            "id": region["id"], "start_key": region["start_key"], "end_key": region["end_key"],
            "conf_ver": region["epoch"]["conf_ver"], "version": region["epoch"]["version"],
            "leader_store": region["leader"]["store_id"], "stores": stores,
        })
    };
    regions["regions"].as_array().into_iter().flatten().map(region).collect()
}

/// Checks that no file is left in `temporary`, and no process that uses it.
fn assert_nothing_left(temporary: &std::path::Path) {
    let files = std::fs::read_dir(temporary).expect("it is there").count();
    assert_eq!(files, 0, "files are left in {}", temporary.display());
    let name = temporary.display().to_string();
    for entry in std::fs::read_dir("/proc").expect("processes are listed").flatten() {
        let command = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let command = String::from_utf8_lossy(&command).replace('\0', " ");
        assert!(!command.contains(&name), "still running: {command}");
    }
}

fn number(facts: &Value, name: &str) -> u64 {
    facts[name].as_u64().unwrap_or_else(|| panic!("{name} was not noted: {facts}"))
}

/// Leaves a demo in the middle by `leave`; the terminal, the processes and the disk must be as before.
fn leave_by(leave: impl FnOnce(&mut Terminal)) {
    let env = TestEnv::new();
    let temporary = env.path("tmp");
    std::fs::create_dir(&temporary).expect("it is not there");

    let mut terminal = Terminal::run(&["demo", "split"], 100, 30, &temporary);
    terminal.wait_for_output(ENTER_ALTERNATE_SCREEN);
    terminal.wait_for_output("leads");
    terminal.wait_for_output("regions, in the order of their keys");

    leave(&mut terminal);
    let (status, shown) = terminal.wait_for_exit();

    assert!(status.success(), "{status}: {shown}");
    let (_, after) =
        shown.rsplit_once(LEAVE_ALTERNATE_SCREEN).expect("the terminal was given back");
    assert!(after.contains("quit early"), "{after}");
    assert_nothing_left(&temporary);
}

#[test]
fn the_q_key_restores_the_terminal_and_removes_all_files() {
    leave_by(|terminal| terminal.press(b"q"));
}

mod slow {
    use super::*;

    #[test]
    fn load_splits_one_region_into_many() {
        let facts = watch("split", 4, 11);
        assert!(number(&facts, "regions_at_first") <= 2, "{facts}");
        assert!(number(&facts, "regions") >= 32, "{facts}");
        assert!(number(&facts, "keys_read_back") > 100, "{facts}");
        assert_eq!(number(&facts, "lost"), 0, "{facts}");
    }

    #[test]
    fn regions_move_to_a_new_store_and_away_from_a_dead_one() {
        let facts = watch("balance", 4, 12);
        assert!(number(&facts, "moved_to_newcomer") >= 12, "{facts}");
        assert!(number(&facts, "held_by_killed") > 0, "{facts}");
        assert_eq!(number(&facts, "lost"), 0, "{facts}");
        assert_eq!(number(&facts, "writes_given_up"), 0, "{facts}");
    }

    #[test]
    fn a_store_dies_and_nothing_acknowledged_is_lost() {
        let facts = watch("failover", 5, 13);
        assert!(number(&facts, "regions_led_by_killed") > 0, "{facts}");
        assert!(number(&facts, "acknowledged_before") > 100, "{facts}");
        assert!(number(&facts, "acknowledged_after") > 100, "{facts}");
        assert!(number(&facts, "gap_ms") > 0, "{facts}");
        assert_eq!(number(&facts, "lost"), 0, "{facts}");
    }

    #[test]
    fn the_leader_of_an_etcd_tenant_dies_and_no_watcher_misses_an_event() {
        // One of four stores has no replica, and relays its watches.
        let facts = watch("watch", 4, 14);
        assert!(
            number(&facts, "events") >= 16 * number(&facts, "writes_acknowledged").max(5),
            "{facts}"
        );
        assert!(number(&facts, "watches_resumed") > 0, "{facts}");
        assert_eq!((number(&facts, "missed"), number(&facts, "repeated")), (0, 0), "{facts}");
    }

    #[test]
    fn signals_restore_the_terminal() {
        leave_by(|terminal| terminal.press(b"\x03"));
        leave_by(|terminal| terminal.signal(rustix::process::Signal::TERM));
    }

    #[test]
    fn the_leader_of_three_schedulers_is_killed_and_nothing_is_lost() {
        let _env = TestEnv::new();
        let mut process = Launcher::new("demo")
            .arg("failover")
            .arg("--scheduler")
            .arg("--json")
            .start_until_logged("");
        wait::poll(TIMEOUT, || (!process.is_running()).then_some(()));
        let report: Value = serde_json::from_str(&process.next_line()).expect("JSON");
        assert!(
            report["facts"]["lost"] == 0 && report["facts"]["gap_ms"].as_u64() > Some(0),
            "{report}"
        );
    }
}
