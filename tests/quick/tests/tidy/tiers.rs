//! Keeps the tiers of `.config/nextest.toml` complete. cargo-nextest accepts a filter that matches nothing, so a
//! renamed test would otherwise leave its tier unnoticed.

use std::fs;

use super::{assert_no_violations, root, rust_files};

/// Returns the patterns of a profile's filter, such as `gc::a_round` for `test(gc::a_round)`.
fn patterns(profile: &str) -> Vec<String> {
    let config = fs::read_to_string(root().join(".config/nextest.toml")).expect("the file exists");
    let (_, section) = config.split_once(&format!("[profile.{profile}]")).expect("a profile");
    let filter = section.split(r#"""""#).nth(1).expect("the profile has a filter");
    let arguments = filter.split("test(").skip(1).filter_map(|rest| rest.split(')').next());
    arguments.map(String::from).collect()
}

#[test]
fn every_test_is_in_a_tier() {
    let slow = patterns("slow");
    let mut violations = Vec::new();

    // `make test-all` runs all tests that are not ignored.
    for file in rust_files() {
        for (line, next_line) in file.text.lines().zip(file.text.lines().skip(1)) {
            let Some(reason) = line.trim_start().strip_prefix("#[ignore") else { continue };
            let is_run = match reason {
                r#" = "nightly"]"# => file.path.starts_with("tests/"),
                r#" = "slow"]"# => slow.iter().any(|name| next_line.contains(name)),
                // Another test runs it in a process of its own.
                _ => reason.starts_with(r#" = "ends its process"#),
            };
            if !is_run {
                violations.push(format!("{}: {}", file.path, next_line.trim()));
            }
        }
    }

    assert_no_violations(
        "an ignored test is nightly, or in the profile `slow` of .config/nextest.toml",
        violations,
    );
}

#[test]
fn the_tiers_name_only_tests_that_exist() {
    let files = rust_files();
    let exists = |pattern: &str| {
        let (module, name) = pattern.rsplit_once("::").unwrap_or(("", pattern));
        let path = module.replace("::", "/");
        let signature = format!("fn {name}");
        files.iter().any(|file| file.path.contains(&path) && file.text.contains(&signature))
    };

    let all_patterns = ["gate", "slow", "faults"].into_iter().flat_map(patterns);
    let missing = all_patterns.filter(|pattern| !exists(pattern));
    assert_no_violations("a test in .config/nextest.toml exists", missing.collect());
}

#[test]
fn the_gate_covers_every_subject() {
    let gate = patterns("gate");
    let main =
        fs::read_to_string(root().join("tests/tests/processes/main.rs")).expect("the file exists");
    let subjects = main.lines().filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));

    let missing = subjects
        .map(|subject| format!("{subject}::"))
        .filter(|prefix| !gate.iter().any(|pattern| pattern.starts_with(prefix)));
    assert_no_violations(
        "the profile `gate` of .config/nextest.toml has a test of each subject",
        missing.collect(),
    );
}
