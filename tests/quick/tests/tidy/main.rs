//! The rules of the house that a machine can check: layers, sizes, headers, paths in documents.
//!
//! Each rule is one test that names every place where it is broken. `docs/internals/style.md` says why the rules
//! are there; change the rule and its sentence together, never a single exception.

mod documents;
mod invariants;
mod layers;
mod scripts;
mod style;
mod tiers;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The most lines of code in a file, not counting its tests. A longer file probably holds two concepts.
const FILE_LINES_MAX: usize = 700;
/// The most lines of code in a function.
const FUNCTION_LINES_MAX: usize = 70;
/// Columns of a line of code (rustfmt keeps code below; this catches comments and strings).
const COLUMNS_MAX: usize = 120;

/// A tracked or new file of the repository, relative to its root, with its text.
struct SourceFile {
    path: String,
    text: String,
}

impl SourceFile {
    fn is_test(&self) -> bool {
        ["tests/", "benches/"].iter().any(|folder| self.path.starts_with(folder))
            || self.path.contains("/tests/")
            || self.path.ends_with("tests.rs")
            || self.path.contains("/fixtures")
    }

    /// Returns the text before the inline unit tests. A `mod tests;` has its body elsewhere, and code may follow it.
    fn code(&self) -> &str {
        match self.text.find(
            "
#[cfg(test)]
mod tests {",
        ) {
            Some(end) if !self.is_test() => &self.text[..end],
            _ => &self.text,
        }
    }

    /// Code without comment lines, for rules about what is named.
    fn code_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.code().lines().enumerate().map(|(index, line)| (index + 1, line));
        lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Lists the files that git tracks or would track: none without git, or outside a checkout.
fn git_files() -> Vec<String> {
    let listed = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard"])
        .current_dir(root())
        .output()
        .map_or(Vec::new(), |output| output.stdout);
    String::from_utf8(listed).expect("paths are UTF-8").lines().map(String::from).collect()
}

/// Lists the files below `folder`, which is empty or ends in a slash, without the folders that `.gitignore` names.
fn files_on_disk(folder: &str) -> Vec<String> {
    let ignored: Vec<_> = include_str!("../../../../.gitignore").lines().chain([".git/"]).collect();
    let mut paths = Vec::new();
    for entry in fs::read_dir(root().join(folder)).expect("a readable folder").flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            paths.push(format!("{folder}{name}"));
            continue;
        }
        let patterns = [format!("{name}/"), format!("/{folder}{name}/")];
        if !patterns.iter().any(|pattern| ignored.contains(&pattern.as_str())) {
            paths.extend(files_on_disk(&format!("{folder}{name}/")));
        }
    }
    paths
}

/// Every file of the project with this ending.
fn files(ending: &str) -> Vec<SourceFile> {
    // `make test` must pass in a source archive too. Git comes first, because it knows a developer's own ignore rules.
    let mut listed = git_files();
    if listed.is_empty() {
        listed = files_on_disk("");
    }
    let mut sources = Vec::new();
    for path in listed.into_iter().filter(|path| path.ends_with(ending)) {
        // A file deleted but not yet committed is listed and not there.
        if let Ok(text) = fs::read_to_string(root().join(&path)) {
            sources.push(SourceFile { path, text });
        }
    }
    assert!(!sources.is_empty(), "no {ending} file was found");
    sources
}

fn rust_files() -> Vec<SourceFile> {
    files(".rs")
}

/// Fails with all `broken` places at once.
fn assert_no_violations(rule: &str, broken: Vec<String>) {
    assert!(broken.is_empty(), "{rule}:\n  {}", broken.join("\n  "));
}

#[test]
fn the_same_files_are_found_without_git() {
    let found: BTreeSet<_> = files_on_disk("").into_iter().collect();
    let missed =
        git_files().into_iter().filter(|path| root().join(path).is_file() && !found.contains(path));
    assert_no_violations("a file that git knows is found on disk", missed.collect());
    let made =
        found.into_iter().filter(|path| path.starts_with("target/") || path.starts_with(".git/"));
    assert_no_violations("what cargo and git made is left out", made.collect());
}

#[test]
fn every_file_says_what_it_is() {
    let without = rust_files().into_iter().filter(|file| !file.text.starts_with("//!"));
    assert_no_violations(
        "a Rust file starts with a //! header",
        without.map(|file| file.path).collect(),
    );
}

/// Counts the lines that are neither blank nor comments, so that no limit discourages either.
fn count_code_lines<'a>(lines: impl Iterator<Item = &'a str>) -> usize {
    lines.map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("//")).count()
}

#[test]
fn files_hold_one_concept() {
    let mut broken = Vec::new();
    for file in rust_files() {
        let lines = count_code_lines(file.code().lines());
        if lines > FILE_LINES_MAX {
            broken.push(format!("{} has {lines} lines", file.path));
        }
    }
    assert_no_violations(
        &format!("a file has at most {FILE_LINES_MAX} lines without its tests"),
        broken,
    );
}

#[test]
fn functions_fit_on_a_screen() {
    let mut broken = Vec::new();
    for file in rust_files() {
        for (line, name, length) in functions(&file.text) {
            if length <= FUNCTION_LINES_MAX {
                continue;
            }

            let length = count_code_lines(file.text.lines().skip(line - 1).take(length));
            if length > FUNCTION_LINES_MAX {
                broken.push(format!("{}:{line} {name} has {length} lines", file.path));
            }
        }
    }
    assert_no_violations(&format!("a function has at most {FUNCTION_LINES_MAX} lines"), broken);
}

/// (line, name, length) of each function: from its `fn` to the closing brace at the same indent, which is
/// where rustfmt puts it.
fn functions(text: &str) -> Vec<(usize, String, usize)> {
    let lines: Vec<&str> = text.lines().collect();
    let mut found = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let indent = line.len() - line.trim_start().len();
        let Some(name) = function_name(line) else { continue };
        // A signature may take several lines, and in a trait have no body.
        let last = lines[index..].iter().find(|later| later.ends_with([';', '{', '}']));
        if last.is_none_or(|last| !last.ends_with('{')) {
            continue;
        }
        let close = format!("{}}}", " ".repeat(indent));
        let end = lines[index..].iter().position(|later| **later == close);
        found.push((index + 1, name.to_string(), end.map_or(1, |length| length + 1)));
    }
    found
}

fn function_name(line: &str) -> Option<&str> {
    let code = line.trim_start();
    if code.starts_with("//") {
        return None;
    }
    let (before, after) = code.split_once("fn ")?;
    let words = ["pub", "pub(crate)", "pub(super)", "const", "async", "unsafe", "extern", "\"C\""];
    let only_words = before.split_whitespace().all(|word| words.contains(&word));
    only_words.then(|| after.split(['(', '<']).next().unwrap_or(after))
}

#[test]
fn lines_are_readable() {
    let mut broken = Vec::new();
    for file in rust_files() {
        for (index, line) in file.text.lines().enumerate() {
            // A string that must stay whole (a golden sentence, an address) may be longer.
            if line.chars().count() > COLUMNS_MAX && !line.contains('"') {
                broken.push(format!("{}:{}", file.path, index + 1));
            }
        }
    }
    assert_no_violations(&format!("a line has at most {COLUMNS_MAX} columns"), broken);
}

#[test]
fn nothing_is_left_for_later_in_code() {
    // Split so that this file does not find itself.
    let words =
        [concat!("FIX", "ME"), concat!("TO", "DO"), concat!("dbg", "!("), concat!("XX", "X")];
    let mut broken = Vec::new();
    for file in rust_files() {
        for (index, line) in file.text.lines().enumerate() {
            if words.iter().any(|word| line.contains(word)) {
                broken.push(format!("{}:{}", file.path, index + 1));
            }
        }
    }
    assert_no_violations("what is not built is in README's \"not yet\", not in a comment", broken);
}

#[test]
fn every_file_is_reached_by_a_mod() {
    let files = rust_files();
    let mut broken = Vec::new();
    for file in &files {
        let path = Path::new(&file.path);
        let stem = path.file_stem().and_then(|stem| stem.to_str()).expect("a file has a name");
        let folder = path.parent().expect("a file has a folder");
        let is_root = ["lib", "main", "build"].contains(&stem)
            || folder.ends_with("tests")
                && root().join(folder).with_file_name("Cargo.toml").exists()
            || folder.ends_with("benches") && folder.components().count() == 2
            || folder.ends_with("examples")
            || folder.ends_with("bin");
        if is_root {
            continue;
        }
        // a/b.rs is declared in a/mod.rs, a.rs, a/lib.rs or a/main.rs; a/b/mod.rs one folder higher.
        let (name, home) = if stem == "mod" {
            let name =
                folder.file_name().and_then(|name| name.to_str()).expect("mod.rs has a folder");
            (name, folder.parent().expect("a module folder has a parent"))
        } else {
            (stem, folder)
        };
        let declared = files.iter().any(|other| {
            let other_path = Path::new(&other.path);
            let in_home =
                other_path.parent() == Some(home) || other_path == home.with_extension("rs");
            in_home && other.text.contains(&format!("mod {name};"))
        });
        if !declared {
            broken.push(file.path.clone());
        }
    }
    assert_no_violations("every Rust file belongs to a crate", broken);
}

/// Folders that may speak to the network.
const NETWORK_PATHS: [&str; 19] = [
    "proto/src/grpc.rs",
    "net/",
    "kv/server/src/server/",
    "kv/server/src/http_api/",
    "kv/server/src/transport/",
    "kv/server/src/scheduler_client/",
    "kv/server/src/tasks/",
    "kv/server/src/fixtures.rs",
    "kv/server/src/response_budget.rs",
    "kv/admin/",
    "kv/cli/",
    "kv/client/core/src/grpc/",
    "kv/client/core/src/message.rs",
    "kv/client/core/src/wire.rs",
    "kv/client/core/src/blocking.rs",
    "scheduler/src/server",
    "scheduler/src/api",
    "scheduler/src/leader_state",
    "tests/",
    "benches/",
];

#[test]
fn only_the_edge_knows_the_wire() {
    let mut broken = Vec::new();
    for file in rust_files() {
        if NETWORK_PATHS.iter().any(|edge| file.path.starts_with(edge))
            || file.path.contains("/tests/")
        {
            continue;
        }
        for (line, text) in file.code_lines() {
            for library in ["tokio", "tonic", "axum", "tower", "hyper"] {
                if text.contains(&format!("{library}::")) {
                    // The generated code of proto, and the assembly that hands listeners and queues over.
                    let assembles = ["kv/server/src/node", "kv/src/embedded"]
                        .iter()
                        .any(|path| file.path.starts_with(path));
                    if file.path == "proto/build.rs" || assembles {
                        continue;
                    }
                    broken.push(format!("{}:{line} names {library}", file.path));
                }
            }
        }
    }
    assert_no_violations("tokio, tonic and axum stay at the edge", broken);
}

#[test]
fn every_dependency_has_its_reason() {
    let manifest =
        fs::read_to_string(root().join("Cargo.toml")).expect("the workspace has a manifest");
    let reasons = fs::read_to_string(root().join("docs/decisions/dependencies.md"))
        .expect("docs/decisions/dependencies.md lists dependencies");
    let table = manifest.split("[workspace.dependencies]").nth(1).expect("the table is there");
    let table = table.split("\n[").next().expect("a table ends");
    let names: BTreeSet<&str> = table
        .lines()
        .filter_map(|line| line.split_once(" = ").map(|(name, _)| name))
        .filter(|name| !name.starts_with("skerry") && !name.starts_with('#'))
        .collect();
    assert!(names.len() > 10, "the table of dependencies was not understood: {names:?}");
    let missing = names.iter().filter(|name| !reasons.contains(&format!("| `{name}` |")));
    assert_no_violations(
        "each dependency has a line in docs/decisions/dependencies.md",
        missing.map(|name| name.to_string()).collect(),
    );

    let unused = names.iter().filter(|name| {
        !files("Cargo.toml").iter().any(|file| {
            file.path != "Cargo.toml"
                && [format!("{name}.workspace"), format!("{name} = {{ workspace")]
                    .iter()
                    .any(|use_| file.text.contains(use_))
        })
    });
    assert_no_violations(
        "each dependency of the workspace is used by a member",
        unused.map(|name| name.to_string()).collect(),
    );
}

#[test]
fn actions_are_pinned_by_hash() {
    let is_hash = |word: &str| word.len() == 40 && word.chars().all(|it| it.is_ascii_hexdigit());
    let mut broken = Vec::new();
    for file in files(".yml") {
        for (_, action) in file.text.lines().filter_map(|line| line.split_once("uses: ")) {
            if !action.starts_with("./") && !action.split(['@', ' ']).nth(1).is_some_and(is_hash) {
                broken.push(format!("{}: {action}", file.path));
            }
        }
    }
    assert_no_violations(
        "a workflow names another's action by its commit, because a tag can be moved",
        broken,
    );
}

#[test]
fn the_fetched_rocksdb_is_the_one_whose_headers_are_compiled() {
    let read = |path: &str| fs::read_to_string(root().join(path)).expect("it is in the repository");
    let lock = read("Cargo.lock");
    let package = lock.split("name = \"librocksdb-sys\"").nth(1).expect("RocksDB is locked");
    let version = package.split('"').nth(1).expect("a package has a version");
    let (_, rocksdb) = version.split_once('+').expect("0.1.2+ROCKSDB");
    let checksums = read(".ci/fetched.sha256");
    for wanted in ["-linux64", ""].map(|platform| format!("rocksdbjni-{rocksdb}{platform}.jar")) {
        assert!(checksums.contains(&wanted), "no {wanted}: {checksums}");
    }
}

#[test]
fn every_golden_script_is_reached_by_a_test() {
    let sources = rust_files();
    let listed: Vec<SourceFile> = files("");
    let mut broken = Vec::new();
    let scripts = listed.iter().filter(|file| file.path.contains("/scripts/"));
    let folders: BTreeSet<&Path> =
        scripts.filter_map(|script| Path::new(&script.path).parent()).collect();
    for folder in folders {
        let folder = folder.to_str().expect("paths are UTF-8");
        // Tests name the folder from the root of their crate.
        let in_crate = folder.find("/src/").or_else(|| folder.find('/'));
        let from_crate = in_crate.map_or(folder, |slash| &folder[slash + 1..]);
        if !sources.iter().any(|source| source.text.contains(from_crate)) {
            broken.push(folder.to_string());
        }
    }
    assert_no_violations("a golden script is run by a test", broken);
}

#[test]
fn every_planted_bug_is_looked_for() {
    let table =
        ["tests/quick/tests/simulation/planted.rs", "raftstore/src/engine/rocks/tests/blobs.rs"]
            .map(|path| fs::read_to_string(root().join(path)).expect("it is there"))
            .concat();
    let mut broken = Vec::new();
    for file in rust_files().iter().filter(|file| !file.is_test()) {
        for ((line, text), (_, next)) in file.code_lines().zip(file.code_lines().skip(1)) {
            let text = [text.trim(), next.trim()].join(" ");
            let site = text.strip_prefix("planted!(").map(str::trim_start);
            let bug = site.and_then(|rest| rest.split([' ', ',']).next());
            if bug.is_some_and(|bug| !table.contains(&format!("({bug}),"))) {
                broken.push(format!("{}:{line}", file.path));
            }
        }
    }
    assert_no_violations(
        "a planted bug has a row in tests/quick/tests/simulation/planted.rs",
        broken,
    );
}

#[test]
fn the_rules_themselves_can_fail() {
    let text = "\n#[cfg(test)]\nmod tests;\nfn checked() {}".to_string();
    assert!(SourceFile { path: "kv/src/a.rs".to_string(), text }.code().contains("checked"));
    let long = format!("fn scenario() {{\n{}}}\n", "    work();\n".repeat(FUNCTION_LINES_MAX));
    assert_eq!(functions(&long), vec![(1, "scenario".to_string(), FUNCTION_LINES_MAX + 2)]);
    assert_eq!(count_code_lines(["work();", "", "  // Why."].into_iter()), 1);
    assert_eq!(function_name("    pub(crate) async fn go<T>("), Some("go"));
    assert_eq!(function_name("    // a comment about fn go("), None);
}
