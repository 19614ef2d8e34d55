//! The Makefile and the developers' scripts also run on macOS, which has bash 3.2, make 3.81 and BSD's tools.
//!
//! This check finds the common mistakes by searching the text. The job `macos` of the workflow `verify` finds the rest.

use super::{SourceFile, assert_no_violations, files};

/// Syntax of bash 4 and make 4, and options that only GNU's tools have.
#[rustfmt::skip]
const GNU_SYNTAX: [&str; 33] = [
    "declare -A", "local -A", "declare -n", "local -n", "declare -g", "wait -n", "[[ -v ", "[-1]}", ",,}", "^^}", "@Q}",
    "|&", "&>>", ";;&", "globstar", "$EPOCH", ".ONESHELL", ".SHELLFLAGS", "::=", "$(file ", "sed -i", "grep -P",
    "grep -oP", "date -d", "%N", "touch -d", "stat -c", "cp -t", "install -D", "head -n -", "xargs -d", " -printf ",
    "/dev/shm",
];
/// Commands that macOS lacks, at least before version 13.
const LINUX_COMMANDS: [&str; 10] = [
    "mapfile",
    "readarray",
    "coproc",
    "realpath",
    "nproc",
    "timeout",
    "flock",
    "setsid",
    "tac",
    "shuf",
];
/// Commands whose BSD versions have no long options.
const SHORT_OPTIONS_ONLY: [&str; 10] =
    ["cp", "mv", "rm", "ln", "mkdir", "sed", "cut", "date", "df", "du"];

/// Whether a line of a script runs on macOS, or is marked as Linux only.
fn is_portable(line: &str) -> bool {
    let code = line.split("# ").next().unwrap_or_default();
    let words: Vec<&str> = code.split([' ', '\t', '@', '(', ')', ';', '|']).collect();
    let has_long_option = |pair: &[&str]| {
        SHORT_OPTIONS_ONLY.contains(&pair[0]) && pair[1].starts_with("--") && pair[1] != "--"
    };

    let needs_linux = GNU_SYNTAX.iter().any(|syntax| code.contains(syntax))
        || words.iter().any(|word| LINUX_COMMANDS.contains(word))
        || words.windows(2).any(has_long_option);
    !needs_linux || line.contains("# Linux only")
}

/// Describes the parts of a shell script or the Makefile that would fail on macOS. Ignores all other files.
fn portability_violations(SourceFile { path, text }: &SourceFile) -> Vec<String> {
    let is_shell =
        text.lines().next().is_some_and(|line| line.starts_with("#!") && line.ends_with("sh"));
    let is_for_linux = path.starts_with("packaging/") || text.contains("\n# Linux only");
    if is_for_linux || !(is_shell || path == "Makefile") {
        return Vec::new();
    }

    let lines = (1..).zip(text.lines()).filter(|(_, line)| !is_portable(line));
    let mut violations: Vec<_> =
        lines.map(|(number, line)| format!("{path}:{number}: {line}")).collect();
    if text.contains("[@]}") && !text.contains("\n. .ci/common\n") {
        violations.push(format!("{path} has arrays, and does not source .ci/common"));
    }
    violations
}

#[test]
fn scripts_need_only_what_macos_has() {
    assert_no_violations(
        "a script runs on macOS, unless it or the line has the comment `# Linux only`",
        files("").iter().flat_map(portability_violations).collect(),
    );
}

#[test]
fn each_kind_of_unportable_script_is_detected() {
    let count = |body: &str| {
        portability_violations(&SourceFile {
            path: "a".into(),
            text: format!("#!/bin/bash\n{body}\n"),
        })
        .len()
    };
    for body in ["a |& b", "a=$(realpath -m b)", "cp --parents a b", "echo \"${a[@]}\""] {
        assert_eq!(count(body), 1, "{body}");
        assert_eq!(count(&format!("# Linux only.\n{body}")), 0, "{body}");
    }
    assert_eq!(count("nproc # Linux only.\nrm -- a # not mapfile\nb --timeout 1"), 0);
}
