//! Writes what threads share in production a second time, for `tests/quick/tests/interleavings/main.rs`: the same
//! lines, without their unit tests, over the locks, atomics and threads of the crate `shuttle`.
//!
//! `#[path]` alone would not do: a test target compiles the unit tests of such a file too, and they run without
//! `shuttle`. So production's files name the standard library and `parking_lot`, and know nothing of this.

use std::path::Path;
use std::{env, fs};

/// From the root of the repository, by crate.
const FILES: [&str; 12] = [
    "raftstore/src/shared/disk_space.rs",
    "raftstore/src/shared/local_reader.rs",
    "raftstore/src/store/inbox.rs",
    "raftstore/src/store/run_queue.rs",
    "kv/storage/src/txn/timestamps/safe_points.rs",
    "kv/storage/src/storage/latches.rs",
    "kv/storage/src/storage/permits.rs",
    "kv/storage/src/storage/read_pool.rs",
    "kv/storage/src/storage/future.rs",
    "kv/storage/src/txn/timestamps/concurrency.rs",
    "kv/storage/src/txn/timestamps/horizon.rs",
    "kv/storage/src/txn/lock_waits.rs",
];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let directory = env::var_os("OUT_DIR").expect("cargo sets it for build scripts");
    for file in FILES {
        let source = Path::new("../..").join(file);
        println!("cargo::rerun-if-changed={}", source.display());
        let text = fs::read_to_string(&source).unwrap_or_else(|error| panic!("{file}: {error}"));
        let (name, _) = file.split_once('/').expect("a crate has a directory");
        let copy = Path::new(&directory).join(file);
        fs::create_dir_all(copy.parent().expect("a file has a directory"))
            .and_then(|()| fs::write(&copy, over_shuttle(&text, name)))
            .unwrap_or_else(|error| panic!("{}: {error}", copy.display()));
    }
}

/// The text, line for line, for a module `name` that stands for the crate.
fn over_shuttle(text: &str, name: &str) -> String {
    let code = text.split("\n#[cfg(test)]\nmod ").next().unwrap_or(text);
    let changes = [
        // An included file has no header of its own.
        ("//!", "//"),
        ("pub(super)", "pub"),
        ("std::sync::", "shuttle::sync::"),
        ("std::thread::", "shuttle::thread::"),
        ("crate::", &format!("crate::{name}::")),
        ("parking_lot::", "crate::sync::"),
        ("skerry_base::time", "crate::time"),
        ("skerry_raftstore::", "crate::raftstore::"),
    ];

    changes.iter().fold(code.to_string(), |code, (from, to)| code.replace(from, to))
}
