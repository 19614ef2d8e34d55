//! The Makefile and the developers' scripts also run on macOS, which has bash 3.2, make 3.81 and BSD's tools.
//!
//! The rule knows the usual mistakes by their spelling. The job `macos` of the workflow `verify` finds the others.

use super::{SourceFile, assert_no_violations, files};

/// Syntax of bash 4 and make 4, and options that only GNU's tools have.
#[rustfmt::skip]
const SPELLINGS: [&str; 33] = [
    "declare -A", "local -A", "declare -n", "local -n", "declare -g", "wait -n", "[[ -v ", "[-1]}", ",,}", "^^}", "@Q}",
    "|&", "&>>", ";;&", "globstar", "$EPOCH", ".ONESHELL", ".SHELLFLAGS", "::=", "$(file ", "sed -i", "grep -P",
    "grep -oP", "date -d", "%N", "touch -d", "stat -c", "cp -t", "install -D", "head -n -", "xargs -d", " -printf ",
    "/dev/shm",
];
/// Commands that macOS lacks, at least before version 13.
const COMMANDS: [&str; 10] = [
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
/// BSD's forms of these have no long options.
const SHORT_OPTIONS_ONLY: [&str; 10] =
    ["cp", "mv", "rm", "ln", "mkdir", "sed", "cut", "date", "df", "du"];

fn is_portable(line: &str) -> bool {
    let code = line.split("# ").next().unwrap_or_default();
    let words: Vec<&str> = code.split([' ', '\t', '@', '(', ')', ';', '|']).collect();
    let is_long = |pair: &[&str]| {
        SHORT_OPTIONS_ONLY.contains(&pair[0]) && pair[1].starts_with("--") && pair[1] != "--"
    };
    let needs_linux = SPELLINGS.iter().any(|it| code.contains(it))
        || words.iter().any(|word| COMMANDS.contains(word))
        || words.windows(2).any(is_long);
    !needs_linux || line.contains("# Linux only")
}

fn mistakes(SourceFile { path, text }: &SourceFile) -> Vec<String> {
    let is_shell = text.lines().next().is_some_and(|it| it.starts_with("#!") && it.ends_with("sh"));
    let is_for_linux = path.starts_with("packaging/") || text.contains("\n# Linux only");
    if is_for_linux || !(is_shell || path == "Makefile") {
        return Vec::new();
    }
    let lines = (1..).zip(text.lines()).filter(|(_, line)| !is_portable(line));
    let mut found: Vec<_> =
        lines.map(|(number, line)| format!("{path}:{number}: {line}")).collect();
    if text.contains("[@]}") && !text.contains("\n. .ci/common\n") {
        found.push(format!("{path} has arrays, and does not source .ci/common"));
    }
    found
}

#[test]
fn scripts_need_only_what_macos_has() {
    assert_no_violations(
        "a script runs on macOS, unless it or the line has the comment `# Linux only`",
        files("").iter().flat_map(mistakes).collect(),
    );
}

#[test]
fn each_kind_of_mistake_is_found() {
    let count = |body: &str| {
        mistakes(&SourceFile { path: "a".into(), text: format!("#!/bin/bash\n{body}\n") }).len()
    };
    for body in ["a |& b", "a=$(realpath -m b)", "cp --parents a b", "echo \"${a[@]}\""] {
        assert_eq!(count(body), 1, "{body}");
        assert_eq!(count(&format!("# Linux only.\n{body}")), 0, "{body}");
    }
    assert_eq!(count("nproc # Linux only.\nrm -- a # not mapfile\nb --timeout 1"), 0);
}
