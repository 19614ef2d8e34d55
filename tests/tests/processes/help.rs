//! The help pages and their examples.

use std::collections::BTreeSet;
use std::process::Command;

use skerry_tests::process::{TestEnv, binary, ctl};
use skerry_tests::snippets::read_repository_file;

const EXAMPLES_FILE: &str = "kv/cli/src/help/examples.txt";

/// Returns the lines of `text` that are commands.
fn commands_in(text: &str) -> Vec<String> {
    text.lines()
        .map(str::trim)
        .filter(|line| line.starts_with("skerry "))
        .map(String::from)
        .collect()
}

/// Returns the examples of all help pages, and checks that every command has one.
fn shown_examples() -> BTreeSet<String> {
    let mut examples = BTreeSet::new();
    let mut commands = vec![("skerry".to_string(), skerry_cli::clap_command())];
    while let Some((path, command)) = commands.pop() {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let shown = commands_in(&help);
        assert!(command.has_subcommands() || !shown.is_empty(), "add `{path}` to {EXAMPLES_FILE}");
        examples.extend(shown);

        for subcommand in command.get_subcommands().filter(|command| !command.is_hide_set()) {
            commands.push((format!("{path} {}", subcommand.get_name()), subcommand.clone()));
        }
    }
    examples
}

/// Returns the examples of the file that run in a playground, and those that cannot.
fn listed_examples() -> (Vec<String>, Vec<String>) {
    let text = read_repository_file(EXAMPLES_FILE);
    let (runnable, others) = text.split_once("# Only parsed").expect("the file has two parts");
    (commands_in(runnable), commands_in(others))
}

#[test]
fn every_command_shows_an_example() {
    let shown = shown_examples();
    let (runnable, others) = listed_examples();
    for example in runnable.iter().chain(&others) {
        assert!(shown.contains(example), "no page shows {example}");
    }

    for example in others {
        let parsed = skerry_cli::clap_command().try_get_matches_from(example.split(' '));
        parsed.unwrap_or_else(|error| panic!("{example}: {error}"));
    }
}

#[test]
fn help_is_wrapped_and_groups_its_flags() {
    let output = Command::new(binary()).args(["ctl", "txn", "scan", "--help"]).output().unwrap();
    let help = String::from_utf8_lossy(&output.stdout);
    assert!(help.lines().all(|line| line.len() <= 100), "{help}");
    for heading in ["Options:", "Global options:", "TLS:", "Examples:"] {
        assert!(help.contains(heading), "{help}");
    }
}

#[test]
fn the_examples_run_in_a_playground() {
    let env = TestEnv::new();
    let cluster = env.playground().flag("--api-version", "2").start();
    let address = cluster.addresses().scheduler;
    env.write_file("photo.jpg", "pixels");
    env.write_file("keys.tsv", "a\t1\n");
    env.write_file("script.txt", "count\n");
    for kind in ["raw", "txn", "etcd kv"] {
        ctl(address, &format!("{kind} put user/ann red")).assert_success();
    }

    let (runnable, others) = listed_examples();
    let mut verb_examples = shown_examples();
    verb_examples.retain(|example| !runnable.contains(example) && !others.contains(example));

    for example in verb_examples.iter().chain(&runnable) {
        let output = Command::new("sh")
            .args(["-c", &example.replace("skerry ", &format!("'{}' ", binary().display()))])
            .env("SKERRY_SCHEDULER_ADDR", address.to_string())
            .current_dir(env.path(""))
            .output()
            .unwrap();
        assert!(output.status.success(), "{example}: {output:?}");
    }
}
