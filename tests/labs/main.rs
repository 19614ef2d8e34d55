//! The labs: every test of the TinyKV course by its name, each asserting at least what the course asserts.
//!
//! | projects | run against | feature |
//! | --- | --- | --- |
//! | 2A, 3A, half of 2C | the crate `raft` | none |
//! | 1, 4 | raw and transaction commands on one engine | `storage` |
//! | 2B, 2C, 3B, the unnumbered tests | stores in the simulator | `stores` |
//! | 3C | the scheduler | `scheduler` |
//!
//! `tests/lab-tests.tsv` maps the names. `tests/course/src/main.rs` builds and scores a single project.

#[cfg(feature = "stores")]
mod generic;
#[cfg(feature = "stores")]
mod kv;
#[cfg(feature = "stores")]
mod kv_disk;
#[cfg(feature = "storage")]
mod kv_txn;
mod raft_2aa;
mod raft_2ab_group;
mod raft_2ab_member;
mod raft_2ac;
mod raft_2c;
mod raft_3a;
mod raft_network;
#[cfg(feature = "storage")]
mod raw_1;
#[cfg(feature = "scheduler")]
mod scheduler_3c;
#[cfg(feature = "scheduler")]
mod scheduler_3c_balance;
#[cfg(feature = "scheduler")]
mod scheduler_3c_served;
#[cfg(feature = "stores")]
mod store_2b;
#[cfg(feature = "stores")]
mod store_2c;
#[cfg(feature = "stores")]
mod store_3b;
#[cfg(feature = "all")]
mod threads;
#[cfg(feature = "storage")]
mod txn;
#[cfg(feature = "storage")]
mod txn_4a;
#[cfg(feature = "storage")]
mod txn_4b;
#[cfg(feature = "storage")]
mod txn_4c;

use std::collections::BTreeSet;
use std::process::Command;

/// The names of all labs, with the course's.
const LAB_TESTS: &str = include_str!("../lab-tests.tsv");

/// The names of all labs in the table.
fn due() -> BTreeSet<&'static str> {
    let rows = LAB_TESTS.lines().filter(|line| !line.starts_with('#'));
    let columns = rows.map(|row| row.split('\t').collect::<Vec<_>>());
    columns.map(|row| row[2]).collect()
}

/// Returns the tests that this program lists with these arguments, without their modules.
fn listed(arguments: &[&str]) -> BTreeSet<String> {
    let this = std::env::current_exe().expect("a running test knows its own path");
    let run = Command::new(this).args(arguments).output().expect("a test binary runs");
    let text = String::from_utf8(run.stdout).expect("names are UTF-8");
    let paths = text.lines().filter_map(|line| line.strip_suffix(": test"));
    paths.filter_map(|path| path.rsplit("::").next()).map(String::from).collect()
}

#[test]
fn every_lab_is_named_as_in_the_table() {
    let here = listed(&["--list"]);
    let known: BTreeSet<&str> =
        LAB_TESTS.lines().filter_map(|row| row.split('\t').nth(2)).collect();
    let strangers: Vec<_> = here
        .iter()
        .filter(|name| name.starts_with("test_") && !known.contains(name.as_str()))
        .collect();
    assert!(strangers.is_empty(), "named like a lab but not in the table: {strangers:?}");
}

/// A lab that is there and not ignored runs with all others, and a failure is theirs to report.
#[test]
#[cfg_attr(not(feature = "all"), ignore = "needs all projects")]
fn every_listed_lab_exists_and_is_not_ignored() {
    let due = due();
    assert!(due.len() >= 221, "the table of labs was not understood: {due:?}");
    let all = listed(&["--list"]);
    let ignored = listed(&["--list", "--ignored"]);
    let wrong: Vec<_> =
        due.iter().filter(|name| !all.contains(**name) || ignored.contains(**name)).collect();
    assert!(wrong.is_empty(), "labs that are missing or ignored: {wrong:?}");
}
