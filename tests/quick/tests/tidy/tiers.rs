//! Checks that every test is in a tier (docs/internals/testing.md), and that the gate covers every subject.

use std::fs;

use super::{assert_no_violations, root, rust_files};

/// Splits the text of a file where its module `slow` begins. By convention, that module comes last.
fn split_at_slow_module(text: &str) -> (&str, &str) {
    text.split_once("mod slow {").unwrap_or((text, ""))
}

#[test]
fn every_ignored_test_is_in_a_tier() {
    let mut violations = Vec::new();

    for file in rust_files() {
        let mut is_in_slow_module = false;

        for (index, line) in file.text.lines().enumerate() {
            let line = line.trim_start();
            is_in_slow_module |= line == "mod slow {";

            let Some(reason) = line.strip_prefix("#[ignore") else { continue };
            let is_run = match reason {
                r#" = "nightly"]"# => file.path.starts_with("tests/"),
                r#" = "slow"]"# => is_in_slow_module,
                // Another test runs it in a process of its own.
                _ => reason.starts_with(r#" = "ends its process"#),
            };
            if !is_run {
                violations.push(format!("{}:{}", file.path, index + 1));
            }
        }
    }

    assert_no_violations("an ignored test is nightly, or in a module named `slow`", violations);
}

#[test]
fn the_gate_covers_every_subject() {
    let files = rust_files();
    let main =
        fs::read_to_string(root().join("tests/tests/processes/main.rs")).expect("the file exists");
    let subjects = main.lines().filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));

    let has_a_short_test = |subject: &str| {
        let module = format!("tests/tests/processes/{subject}");
        files.iter().any(|file| {
            let rest = file.path.strip_prefix(&module);
            let is_of_subject = rest.is_some_and(|rest| rest.starts_with(['.', '/']));
            let (short_tests, _) = split_at_slow_module(&file.text);
            is_of_subject
                && (short_tests.contains("#[test]") || short_tests.contains("#[tokio::test"))
        })
    };

    let missing = subjects.filter(|subject| !has_a_short_test(subject));
    assert_no_violations(
        "each subject of the process tests has a test outside its module `slow`",
        missing.map(String::from).collect(),
    );
}

/// cargo-nextest accepts a filter that matches nothing, so a renamed test would otherwise drop out unnoticed.
#[test]
fn the_fault_benchmark_names_only_tests_that_exist() {
    let config = fs::read_to_string(root().join(".config/nextest.toml")).expect("the file exists");
    let (_, filter) = config.split_once("[profile.faults]").expect("the profile exists");
    let patterns = filter.split("test(").skip(1).filter_map(|rest| rest.split(')').next());

    let files = rust_files();
    let exists = |pattern: &str| {
        let (module, name) = pattern.rsplit_once("::").unwrap_or(("", pattern));
        let file_module = module.strip_suffix("::slow").unwrap_or(module);
        let path = file_module.replace("::", "/");
        let signature = format!("fn {name}");

        files.iter().filter(|file| file.path.contains(&path)).any(|file| {
            let (short_tests, slow_tests) = split_at_slow_module(&file.text);
            if module.ends_with("::slow") {
                slow_tests.contains(&signature)
            } else if module.is_empty() || name.is_empty() {
                file.text.contains(&signature)
            } else {
                short_tests.contains(&signature)
            }
        })
    };

    let missing = patterns.filter(|pattern| !exists(pattern));
    assert_no_violations(
        "a test in .config/nextest.toml exists",
        missing.map(String::from).collect(),
    );
}
