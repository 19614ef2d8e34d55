//! Process tests of `skerry-benches`. They start servers from the `skerry` binary, which must have been built.

use std::path::Path;
use std::process::Command;

use serde_json::Value;
use skerry_tests::process::{Launcher, TestEnv};
use skerry_tests::report_skipped;

mod compare;
mod transfers;

const DRIVER: &str = env!("CARGO_BIN_EXE_skerry-benches");

/// Runs a subcommand to its end and returns its JSON output.
fn run(subcommand: &str, arguments: &str) -> Value {
    let env = TestEnv::new();
    let result = Launcher::new(subcommand)
        .program(Path::new(DRIVER))
        .args(arguments)
        .flag("--scratch", env.path(""))
        .arg("--json")
        .run_to_end();
    result.assert_success();

    let output: Value = serde_json::from_str(&result.stdout).expect("JSON");
    assert_eq!(output["complete"], true, "{output}");
    output
}

fn short_scenario(arguments: &str) -> Value {
    run("scenario", &format!("{arguments} --trials 1 --seconds 1"))
}

/// Returns the first figure whose label starts with `prefix`.
fn figure(report: &Value, prefix: &str) -> f64 {
    for figure in report["figures"].as_array().expect("a list") {
        if figure["what"].as_str().expect("a label").starts_with(prefix) {
            return figure["value"].as_f64().expect("a number");
        }
    }
    panic!("no figure {prefix:?} in {report}");
}

#[test]
fn the_failover_scenario_sees_every_region_recover() {
    let report = short_scenario("failover --regions 4");

    // An election takes at least an election timeout, unless the killed store led nothing.
    assert!(figure(&report, "until every region takes writes") > 0.5, "{report}");
    assert!(report["rates"].as_array().expect("a list").len() > 10, "{report}");
}

#[test]
fn the_elections_scenario_kills_a_store_in_each_trial() {
    let report = run("scenario", "elections --regions 4 --trials 2");
    assert!(
        figure(&report, "from the kill until all regions are led, median of 2") > 0.0,
        "{report}"
    );
}

#[test]
fn the_gc_scenario_reports_what_its_rounds_read() {
    let report = short_scenario("gc --data 16");

    assert!(figure(&report, "tables") > 8.0, "{report}");
    assert!(figure(&report, "a round without changes: share") < 0.1, "{report}");
    assert!(figure(&report, "a round after 0.02 % changed: share").is_finite(), "{report}");
}

#[test]
fn split_fill_and_growth_scenarios_report_their_figures() {
    for (arguments, label) in [
        ("split", "longest operation around a cut"),
        ("cut --regions 8", "until one region is 8"),
        ("fill --data 4", "into two empty stores"),
        ("lists --length 1200", "1200 entries: the last"),
        ("histories --length 50", "50 versions: a scan"),
    ] {
        let report = short_scenario(arguments);
        assert!(figure(&report, label) > 0.0, "{report}");
    }
}

#[test]
fn the_data_scenario_verifies_its_data_after_a_kill() {
    let report = short_scenario("data --data 3");

    for label in [
        "3 MiB: put, rate",
        "from the kill to the first read",
        "acknowledged puts verified",
        "loaded pairs verified",
    ] {
        assert!(figure(&report, label) > 0.0, "{report}");
    }
}

#[test]
fn request_costs_are_reported_with_and_without_a_dead_store() {
    let report = short_scenario("requests --regions 4 --rate 100");

    for phase in ["all stores up", "one store down"] {
        for label in
            ["idle, raft messages", "paced put, raft messages", "unpaced get, server CPU time"]
        {
            assert!(figure(&report, &format!("{phase}: {label}")) > 0.0, "{report}");
        }
        assert!(figure(&report, &format!("{phase}: paced get, rate")) < 200.0, "{report}");
    }
    assert!(figure(&report, "store killed: until all regions have leaders") > 0.5, "{report}");
    assert!(figure(&report, "store returns: put, slowest") > 0.0, "{report}");
    assert_eq!(figure(&report, "store returns: put, failed"), 0.0, "{report}");
}

#[test]
fn pools_tenants_and_overwrite_scenarios_report_their_figures() {
    let pools = short_scenario("pools --regions 32");
    assert!(figure(&pools, "CPU time per put, relative") > 0.0, "{pools}");
    assert_eq!(figure(&pools, "pools of 64 cores: put, failed"), 0.0, "{pools}");

    let tenants = short_scenario("tenants --tenants 3 --rate 50");
    assert!(figure(&tenants, "3 tenants: put, p99") > 0.0, "{tenants}");
    assert_eq!(figure(&tenants, "3 tenants: put, failed"), 0.0, "{tenants}");

    let overwrite = short_scenario("overwrite --data 8");
    assert!(figure(&overwrite, "the same without split checks").is_finite(), "{overwrite}");
}

#[test]
fn etcd_runs_the_same_workloads() {
    if Command::new("etcd").arg("--version").output().is_err() {
        return report_skipped("the load on etcd", "etcd is not installed");
    }

    // A batch of 200 is more than etcd allows in a transaction by default.
    for workloads in ["put get scan", "put get ycsb-f --batch-size 200"] {
        let arguments = format!("{workloads} --etcd --keys 500 --clients 8 --operations 20");
        let output = run("load", &arguments);
        assert_eq!(output["target"], "etcd");

        let results = output["results"].as_array().expect("a list");
        assert_eq!(results.len(), 3, "{output}");
        for result in results {
            assert_eq!(result["operations"], 20, "{result}");
            assert_eq!(result["failed"], 0, "{result}");
        }
    }
}
