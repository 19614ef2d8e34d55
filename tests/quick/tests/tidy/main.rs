//! The project's conventions that can be checked automatically: layers, sizes, headers, and paths in documents.
//!
//! Each rule is one test that lists all its violations. `docs/internals/style.md` gives the reasons. Change a rule and
//! its description there together, and never add an exception for a single case.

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
/// The maximum line width. rustfmt keeps code narrower, so this mainly catches comments.
const COLUMNS_MAX: usize = 120;

/// A tracked or new file of the repository, relative to its root, with its text.
struct SourceFile {
    path: String,
    text: String,
}

impl SourceFile {
    fn is_test(&self) -> bool {
        ["tests/", "benches/"].iter().any(|directory| self.path.starts_with(directory))
            || self.path.contains("/tests/")
            || self.path.ends_with("tests.rs")
            || self.path.contains("/fixtures")
    }

    /// Returns the text before the inline unit tests. A `mod tests;` has its body elsewhere, and code may follow it.
    fn code(&self) -> &str {
        match self.text.find("\n#[cfg(test)]\nmod tests {") {
            Some(end) if !self.is_test() => &self.text[..end],
            _ => &self.text,
        }
    }

    /// Returns the lines of [`Self::code`] that are not comments, each with its line number.
    fn code_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.code().lines().enumerate().map(|(index, line)| (index + 1, line));
        lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
    }
}

/// Returns the root directory of the repository.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Lists the files that git tracks or would track: none without git, or outside a checkout.
fn git_files() -> Vec<String> {
    let stdout = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard"])
        .current_dir(root())
        .output()
        .map_or(Vec::new(), |output| output.stdout);
    String::from_utf8(stdout).expect("paths are UTF-8").lines().map(String::from).collect()
}

/// Lists the files below `directory`, which is empty or ends in a slash. Skips the directories in `.gitignore`.
fn files_on_disk(directory: &str) -> Vec<String> {
    let ignored: Vec<_> = include_str!("../../../../.gitignore").lines().chain([".git/"]).collect();
    let mut paths = Vec::new();
    for entry in fs::read_dir(root().join(directory)).expect("a readable directory").flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            paths.push(format!("{directory}{name}"));
            continue;
        }

        let patterns = [format!("{name}/"), format!("/{directory}{name}/")];
        if !patterns.iter().any(|pattern| ignored.contains(&pattern.as_str())) {
            paths.extend(files_on_disk(&format!("{directory}{name}/")));
        }
    }
    paths
}

/// Reads every text file of the project whose path ends with `suffix`.
fn files(suffix: &str) -> Vec<SourceFile> {
    // `make test` must pass in a source archive too. Git comes first, because it knows a developer's own ignore rules.
    let mut paths = git_files();
    if paths.is_empty() {
        paths = files_on_disk("");
    }

    let mut sources = Vec::new();
    for path in paths.into_iter().filter(|path| path.ends_with(suffix)) {
        // Git still lists a deleted file until the deletion is staged.
        if let Ok(text) = fs::read_to_string(root().join(&path)) {
            sources.push(SourceFile { path, text });
        }
    }
    assert!(!sources.is_empty(), "no {suffix} file was found");
    sources
}

fn rust_files() -> Vec<SourceFile> {
    files(".rs")
}

/// Fails if there are any violations of `rule`, and lists them all.
fn assert_no_violations(rule: &str, violations: Vec<String>) {
    assert!(violations.is_empty(), "{rule}:\n  {}", violations.join("\n  "));
}

#[test]
fn the_same_files_are_found_without_git() {
    let on_disk: BTreeSet<_> = files_on_disk("").into_iter().collect();
    let missed = git_files()
        .into_iter()
        .filter(|path| root().join(path).is_file() && !on_disk.contains(path));
    assert_no_violations("a file that git knows is found on disk", missed.collect());

    let generated =
        on_disk.into_iter().filter(|path| path.starts_with("target/") || path.starts_with(".git/"));
    assert_no_violations("target/ and .git/ are skipped", generated.collect());
}

#[test]
fn every_file_has_a_header() {
    let without_header = rust_files().into_iter().filter(|file| !file.text.starts_with("//!"));
    assert_no_violations(
        "a Rust file starts with a //! header",
        without_header.map(|file| file.path).collect(),
    );
}

/// Counts the lines that are neither blank nor comments, so that no limit discourages either.
fn count_code_lines<'a>(lines: impl Iterator<Item = &'a str>) -> usize {
    lines.map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("//")).count()
}

#[test]
fn no_file_is_too_long() {
    let mut violations = Vec::new();
    for file in rust_files() {
        let lines = count_code_lines(file.code().lines());
        if lines > FILE_LINES_MAX {
            violations.push(format!("{} has {lines} lines", file.path));
        }
    }
    assert_no_violations(
        &format!("a file has at most {FILE_LINES_MAX} lines without its tests"),
        violations,
    );
}

#[test]
fn no_function_is_too_long() {
    let mut violations = Vec::new();
    for file in rust_files() {
        for Function { name, first_line, length } in functions(&file.text) {
            if length <= FUNCTION_LINES_MAX {
                continue;
            }

            let length = count_code_lines(file.text.lines().skip(first_line - 1).take(length));
            if length > FUNCTION_LINES_MAX {
                violations.push(format!("{}:{first_line} {name} has {length} lines", file.path));
            }
        }
    }
    assert_no_violations(&format!("a function has at most {FUNCTION_LINES_MAX} lines"), violations);
}

/// The position of a function in a source file.
#[derive(Debug, PartialEq)]
struct Function<'a> {
    name: &'a str,
    /// The number of the line with `fn`, counted from 1.
    first_line: usize,
    /// The number of lines up to the closing brace, including comments and blank lines.
    length: usize,
}

/// Finds the functions that have a body. Each ends at the next closing brace with the same indentation as its `fn`,
/// which is where rustfmt puts it.
fn functions(text: &str) -> Vec<Function<'_>> {
    let lines: Vec<&str> = text.lines().collect();
    let mut functions = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let indent = line.len() - line.trim_start().len();
        let Some(name) = function_name(line) else { continue };

        // A signature may take several lines, and in a trait have no body.
        let signature_end = lines[index..].iter().find(|later| later.ends_with([';', '{', '}']));
        if signature_end.is_none_or(|signature_end| !signature_end.ends_with('{')) {
            continue;
        }

        let closing_line = format!("{}}}", " ".repeat(indent));
        let end = lines[index..].iter().position(|later| **later == closing_line);
        let length = end.map_or(1, |offset| offset + 1);
        functions.push(Function { name, first_line: index + 1, length });
    }
    functions
}

/// Returns the name of the function whose signature begins on this line, if any.
fn function_name(line: &str) -> Option<&str> {
    let code = line.trim_start();
    if code.starts_with("//") {
        return None;
    }

    let (before, after) = code.split_once("fn ")?;
    // A restricted visibility, such as `pub(in crate::peer)`, ends at its parenthesis.
    let before = before
        .strip_prefix("pub(")
        .and_then(|rest| rest.split_once(')'))
        .map_or(before, |(_, rest)| rest);
    let qualifiers = ["pub", "const", "async", "unsafe", "extern", "\"C\""];
    let is_definition = before.split_whitespace().all(|word| qualifiers.contains(&word));
    is_definition.then(|| after.split(['(', '<']).next().unwrap_or(after))
}

#[test]
fn no_line_is_too_long() {
    let mut violations = Vec::new();
    for file in rust_files() {
        for (index, line) in file.text.lines().enumerate() {
            // A string that must stay whole (a golden sentence, an address) may be longer.
            if line.chars().count() > COLUMNS_MAX && !line.contains('"') {
                violations.push(format!("{}:{}", file.path, index + 1));
            }
        }
    }
    assert_no_violations(&format!("a line has at most {COLUMNS_MAX} columns"), violations);
}

#[test]
fn code_has_no_notes_about_unfinished_work() {
    // Split so that this file does not find itself.
    let words =
        [concat!("FIX", "ME"), concat!("TO", "DO"), concat!("dbg", "!("), concat!("XX", "X")];
    let mut violations = Vec::new();
    for file in rust_files() {
        for (index, line) in file.text.lines().enumerate() {
            if words.iter().any(|word| line.contains(word)) {
                violations.push(format!("{}:{}", file.path, index + 1));
            }
        }
    }
    assert_no_violations("code has no debug macros or markers of unfinished work", violations);
}

#[test]
fn every_file_is_reached_by_a_mod() {
    let files = rust_files();
    let mut violations = Vec::new();
    for file in &files {
        let path = Path::new(&file.path);
        let stem = path.file_stem().and_then(|stem| stem.to_str()).expect("a file has a name");
        let directory = path.parent().expect("a file has a directory");
        let is_root = ["lib", "main", "build"].contains(&stem)
            || directory.ends_with("tests")
                && root().join(directory).with_file_name("Cargo.toml").exists()
            || directory.ends_with("benches") && directory.components().count() == 2
            || directory.ends_with("examples")
            || directory.ends_with("bin");
        if is_root {
            continue;
        }

        // a/b.rs is declared in a/mod.rs, a.rs, a/lib.rs or a/main.rs; a/b/mod.rs one directory higher.
        let (name, parent) = if stem == "mod" {
            let name = directory
                .file_name()
                .and_then(|name| name.to_str())
                .expect("mod.rs has a directory");
            (name, directory.parent().expect("a module directory has a parent"))
        } else {
            (stem, directory)
        };

        let is_declared = files.iter().any(|other| {
            let other_path = Path::new(&other.path);
            let is_in_parent =
                other_path.parent() == Some(parent) || other_path == parent.with_extension("rs");
            is_in_parent && other.text.contains(&format!("mod {name};"))
        });
        if !is_declared {
            violations.push(file.path.clone());
        }
    }
    assert_no_violations("every Rust file belongs to a crate", violations);
}

/// The path prefixes of the code that may use networking libraries.
const NETWORK_PATHS: &[&str] = &[
    "proto/src/grpc.rs",
    "net/",
    "kv/server/src/server/",
    "kv/server/src/http_api/",
    "kv/server/src/transport/",
    "kv/server/src/scheduler_client/",
    "kv/server/src/tasks/",
    "kv/server/src/fixtures.rs",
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
    // Generates the gRPC code.
    "proto/build.rs",
    // These assemble a node, and pass listeners and queues to its parts.
    "kv/server/src/node",
    "kv/src/embedded",
];

#[test]
fn only_the_network_layer_uses_networking_libraries() {
    let mut violations = Vec::new();

    for file in rust_files() {
        if NETWORK_PATHS.iter().any(|prefix| file.path.starts_with(prefix))
            || file.path.contains("/tests/")
        {
            continue;
        }
        for (line, text) in file.code_lines() {
            for library in ["tokio", "tonic", "axum", "tower", "hyper"] {
                if text.contains(&format!("{library}::")) {
                    violations.push(format!("{}:{line} names {library}", file.path));
                }
            }
        }
    }

    assert_no_violations("only the code in NETWORK_PATHS uses networking libraries", violations);
}

#[test]
fn every_dependency_has_its_reason() {
    let manifest =
        fs::read_to_string(root().join("Cargo.toml")).expect("the workspace has a manifest");
    let reasons = fs::read_to_string(root().join("docs/decisions/dependencies.md"))
        .expect("docs/decisions/dependencies.md lists dependencies");
    let table = manifest.split("[workspace.dependencies]").nth(1).expect("the table exists");
    let table = table.split("\n[").next().expect("a table ends");
    let names: BTreeSet<&str> = table
        .lines()
        .filter_map(|line| line.split_once(" = ").map(|(name, _)| name))
        .filter(|name| !name.starts_with("skerry") && !name.starts_with('#'))
        .collect();
    assert!(names.len() > 10, "failed to parse the table of dependencies: {names:?}");

    let missing = names.iter().filter(|name| !reasons.contains(&format!("| `{name}` |")));
    assert_no_violations(
        "each dependency has a line in docs/decisions/dependencies.md",
        missing.map(|name| name.to_string()).collect(),
    );

    let mut members = files("Cargo.toml");
    members.retain(|file| file.path != "Cargo.toml");
    let unused = names.iter().filter(|name| {
        let spellings = [format!("{name}.workspace"), format!("{name} = {{ workspace")];
        !members.iter().any(|file| spellings.iter().any(|spelling| file.text.contains(spelling)))
    });
    assert_no_violations(
        "each dependency of the workspace is used by a member",
        unused.map(|name| name.to_string()).collect(),
    );
}

#[test]
fn actions_are_pinned_by_hash() {
    let is_hash =
        |word: &str| word.len() == 40 && word.chars().all(|digit| digit.is_ascii_hexdigit());
    let mut violations = Vec::new();

    for file in files(".yml") {
        for (_, action) in file.text.lines().filter_map(|line| line.split_once("uses: ")) {
            if !action.starts_with("./") && !action.split(['@', ' ']).nth(1).is_some_and(is_hash) {
                violations.push(format!("{}: {action}", file.path));
            }
        }
    }

    assert_no_violations(
        "a workflow pins each third-party action to a commit, because a tag can be moved",
        violations,
    );
}

#[test]
fn the_fetched_rocksdb_is_the_one_whose_headers_are_compiled() {
    let read = |path: &str| fs::read_to_string(root().join(path)).expect("the file exists");
    let lock = read("Cargo.lock");
    let package = lock.split("name = \"librocksdb-sys\"").nth(1).expect("RocksDB is locked");
    let version = package.split('"').nth(1).expect("a package has a version");
    let (_, rocksdb) = version.split_once('+').expect("RocksDB's version follows a plus sign");

    let checksums = read(".ci/fetched.sha256");
    for jar in ["-linux64", ""].map(|platform| format!("rocksdbjni-{rocksdb}{platform}.jar")) {
        assert!(checksums.contains(&jar), "no {jar}: {checksums}");
    }
}

#[test]
fn every_golden_script_is_reached_by_a_test() {
    let sources = rust_files();
    let all_files: Vec<SourceFile> = files("");
    let mut violations = Vec::new();
    let scripts = all_files.iter().filter(|file| file.path.contains("/scripts/"));
    let directories: BTreeSet<&Path> =
        scripts.filter_map(|script| Path::new(&script.path).parent()).collect();

    for directory in directories {
        let directory = directory.to_str().expect("paths are UTF-8");
        // Tests name the directory from the root of their crate.
        let crate_end = directory.find("/src/").or_else(|| directory.find('/'));
        let relative_path = crate_end.map_or(directory, |slash| &directory[slash + 1..]);
        if !sources.iter().any(|source| source.text.contains(relative_path)) {
            violations.push(directory.to_string());
        }
    }

    assert_no_violations("a golden script is run by a test", violations);
}

#[test]
fn every_planted_bug_is_looked_for() {
    let table =
        ["tests/quick/tests/simulation/planted.rs", "raftstore/src/engine/rocks/tests/blobs.rs"]
            .map(|path| fs::read_to_string(root().join(path)).expect("the file exists"))
            .concat();
    let mut violations = Vec::new();

    for file in rust_files().iter().filter(|file| !file.is_test()) {
        for ((line, text), (_, next)) in file.code_lines().zip(file.code_lines().skip(1)) {
            // The bug's name may be on the line after the macro's.
            let text = [text.trim(), next.trim()].join(" ");
            let site = text.strip_prefix("planted_bug!(").map(str::trim_start);
            let bug = site.and_then(|rest| rest.split([' ', ',']).next());
            if bug.is_some_and(|bug| !table.contains(&format!("({bug}),"))) {
                violations.push(format!("{}:{line}", file.path));
            }
        }
    }

    assert_no_violations(
        "a planted bug has a row in tests/quick/tests/simulation/planted.rs",
        violations,
    );
}

#[test]
fn the_size_rules_count_only_lines_of_code() {
    let text = "\n#[cfg(test)]\nmod tests;\nfn checked() {}".to_string();
    assert!(SourceFile { path: "kv/src/a.rs".to_string(), text }.code().contains("checked"));
    let long = format!("fn scenario() {{\n{}}}\n", "    work();\n".repeat(FUNCTION_LINES_MAX));
    let expected = Function { name: "scenario", first_line: 1, length: FUNCTION_LINES_MAX + 2 };
    assert_eq!(functions(&long), [expected]);
    assert_eq!(count_code_lines(["work();", "", "  // Why."].into_iter()), 1);
    assert_eq!(function_name("    pub(crate) async fn go<T>("), Some("go"));
    assert_eq!(function_name("    // a comment about fn go("), None);
}
