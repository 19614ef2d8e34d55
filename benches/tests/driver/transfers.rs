//! The scenario `transfers`: every load reports its costs, and a wrong total or a missing metric fails it.

use std::ffi::OsString;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use skerry_tests::process::{TestEnv, binary_named, install_lock, target_directory};
use skerry_tests::{go, report_skipped};

fn write_script(env: &TestEnv, name: &str, body: &str) -> PathBuf {
    let path = env.write_file(name, &format!("#!/bin/sh\n{body}\n"));
    std::fs::set_permissions(&path, Permissions::from_mode(0o755)).expect("the path is writable");
    path
}

/// Builds the load generator in Go, and returns a `PATH` that has it behind the shell's `filter` of its requests.
/// Reports the test as skipped if Go is missing.
fn path_with_go_load(env: &TestEnv, filter: &str) -> Option<OsString> {
    let _alone = install_lock("go-load");
    let program = target_directory().join("go-load/skerry-go-load");
    match go::build(Path::new("./bench"), &program) {
        Err(reason) if reason == go::NOT_INSTALLED => {
            report_skipped("transfers", &reason);
            return None;
        }
        built => built.expect("it compiles"),
    }

    write_script(env, "skerry-go-load", &format!("{filter} | '{}' \"$@\"", program.display()));
    let mut path = env.path("").into_os_string();
    path.push(":");
    path.push(std::env::var_os("PATH").unwrap_or_default());
    Some(path)
}

fn has_etcd() -> bool {
    let is_installed = Command::new("etcd").arg("--version").output().is_ok();
    if !is_installed {
        report_skipped("transfers beside etcd", "etcd is not installed");
    }
    is_installed
}

/// Returns a command of the driver. A run of all loads takes longer than a `Launcher` waits.
fn driver(env: &TestEnv, arguments: &str, path: OsString) -> Command {
    let mut command = Command::new(super::DRIVER);
    command.args(arguments.split(' ')).arg("--scratch").arg(env.path("")).env("PATH", path);
    command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the root"));
    command
}

/// Runs a command, checks its exit code and a part of its stderr, and returns its stdout.
fn expect_exit(command: &mut Command, code: i32, words: &str) -> Vec<u8> {
    let output = command.output().expect("it can be executed");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(stderr.contains(words), "{stderr}");
    output.stdout
}

const SMALL: &str =
    "scenario transfers --regions 4 --accounts 400 --clients 4 --trials 1 --seconds 1 --json";

#[test]
fn every_load_reports_its_costs_beside_etcd() {
    let env = TestEnv::new();
    let Some(path) = path_with_go_load(&env, "cat").filter(|_| has_etcd()) else { return };

    let stdout = expect_exit(driver(&env, SMALL, path).arg("--compare-etcd"), 0, "measuring");
    let report: Value = serde_json::from_slice(&stdout).expect("JSON");
    assert_eq!(super::figure(&report, "accounts whose balances add up"), 400.0);

    let loads = report["loads"].as_array().expect("a list");
    assert_eq!(loads.len(), 29, "{report}");
    for load in loads.iter().filter(|load| !load["regions"].is_null()) {
        assert_eq!(load["failed"], 0, "{load}");
        for value in [&load["cpu_over_etcd"][0], &load["raft_entries"], &load["raft_messages"]] {
            assert!(value.as_f64().is_some_and(|value| value > 0.0), "{load}");
        }
    }

    // One-phase commit needs one entry, so this shows that the accounts share a region. Across regions, each needs one.
    let entries = |name: &str| {
        let load = loads.iter().find(|load| load["name"] == name).expect("it was measured");
        load["raft_entries"].as_f64().expect("a number")
    };
    assert!(entries("Go, uniform, within a region, optimistic, async") < 1.5, "{report}");
    assert!(entries("Go, uniform, across regions, optimistic, two phases") > 1.5, "{report}");
}

#[test]
fn a_wrong_total_fails_the_comparison() {
    let env = TestEnv::new();
    // The accounts are opened with less money than the driver has asked for.
    let filter = r#"sed -u 's/"balance":1000/"balance":999/'"#;
    let Some(path) = path_with_go_load(&env, filter).filter(|_| has_etcd()) else { return };

    let mut command = driver(&env, "compare --force --rounds 1 --seconds 1", path);
    command.arg("--only=Go client, one region").arg("--results").arg(env.path("results.json"));
    expect_exit(&mut command, 1, "wrong total in skerry: 50000 accounts hold 49950000");
    assert!(!env.path("results.json").exists(), "the run is not complete");
}

#[test]
fn a_missing_metric_fails_the_scenario() {
    let env = TestEnv::new();
    let Some(path) = path_with_go_load(&env, "cat") else { return };

    // These stores serve their metrics on another port than the driver has chosen.
    let arguments = r#"$(echo "$@" | sed 's/--status-addr [^ ]*/--status-addr 127.0.0.1:0/')"#;
    let skerry = binary_named("skerry");
    let program = write_script(&env, "silent", &format!("exec '{}' {arguments}", skerry.display()));

    let mut command = driver(&env, SMALL, path);
    command.arg("--program").arg(program);
    let stdout = expect_exit(&mut command, 1, "does not report skerry_raft_commit_seconds_count");
    let report: Value = serde_json::from_slice(&stdout).expect("JSON");
    assert_eq!(report["complete"], false, "{report}");
    assert_eq!(report["loads"], Value::Array(Vec::new()), "{report}");
}
