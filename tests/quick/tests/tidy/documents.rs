//! The rules for documents: the paths, items and links in them exist, and every page is on the site. `.ci/links` checks
//! the anchors.

use std::fs;

use super::{assert_no_violations, files, root};

/// The page that maps the components of TinyKV and TiKV to Skerry's files.
const TINYKV_MAP: &str = "docs/from_tinykv_and_tikv.md";

#[test]
fn documents_name_only_what_exists() {
    let mut violations = Vec::new();
    for document in files(".md") {
        for (index, line) in document.text.lines().enumerate() {
            for name in line.split('`').skip(1).step_by(2) {
                if looks_like_a_path(name) && !root().join(name.trim_end_matches('/')).exists() {
                    violations.push(format!("{}:{} `{name}`", document.path, index + 1));
                }
            }
        }

        let titles =
            outside_code_blocks(&document.text).filter(|line| line.starts_with("# ")).count();
        // In its table of contents, mdBook uses titles as the names of the book's parts.
        if titles != 1 && document.path != "docs/SUMMARY.md" {
            violations.push(format!("{} has {titles} titles", document.path));
        }
    }

    assert_no_violations(
        "a path in backticks in a document exists, and a document has one title",
        violations,
    );
}

/// Whether `name` is a literal path that begins with one of the repository's top-level directories.
fn looks_like_a_path(name: &str) -> bool {
    let directories = [
        "base/",
        "kv/",
        "raftstore/",
        "scheduler/",
        "proto/",
        "net/",
        "tests/",
        "benches/",
        "docs/",
        ".ci/",
        "packaging/",
    ];
    directories.iter().any(|directory| name.starts_with(directory))
        && !name
            .contains(|character: char| character.is_whitespace() || "*{}<>".contains(character))
}

fn outside_code_blocks(text: &str) -> impl Iterator<Item = &str> {
    let mut inside = false;
    text.lines().filter(move |line| {
        if line.starts_with("```") {
            inside = !inside;
        }
        !inside
    })
}

#[test]
fn links_between_documents_have_targets() {
    let mut violations = Vec::new();

    for document in files(".md") {
        let path = root().join(&document.path);
        let directory = path.parent().expect("a file has a parent directory");
        for (index, line) in document.text.lines().enumerate() {
            for rest in line.split("](").skip(1) {
                let target = rest.split([')', '#']).next().unwrap_or_default();
                if target.is_empty() || target.contains("://") {
                    continue;
                }
                if !directory.join(target).exists() {
                    violations.push(format!("{}:{} ({target})", document.path, index + 1));
                }
            }
        }
    }

    assert_no_violations("a link in a document leads to a file", violations);
}

#[test]
fn every_page_is_on_the_site() {
    let summary = fs::read_to_string(root().join("docs/SUMMARY.md")).expect("the file exists");
    let is_missing = |page: &str| page != "SUMMARY.md" && !summary.contains(&format!("]({page})"));
    let paths = files(".md").into_iter().map(|document| document.path);
    let missing = paths.filter(|path| path.strip_prefix("docs/").is_some_and(is_missing));
    assert_no_violations("a page is listed in docs/SUMMARY.md", missing.collect());
}

#[test]
fn items_are_defined_where_documents_say() {
    let mut violations = Vec::new();
    for document in files(".md") {
        for (name, path) in named_items(&document.text) {
            if !defines(&fs::read_to_string(root().join(path)).unwrap_or_default(), name) {
                violations.push(format!("{}: `{name}` in `{path}`", document.path));
            }
        }
    }
    assert_no_violations(
        "an item is defined in the file that a document names with it",
        violations,
    );
}

#[test]
fn the_parts_of_tinykv_are_in_files_of_their_names() {
    let map = fs::read_to_string(root().join(TINYKV_MAP)).expect("the file exists");
    let items = named_items(&map);
    let is_found = |part: &str| {
        // Without underscores, a module's name is the lowercase name of its type.
        let module = part.to_lowercase();
        let suffixes = [format!("/{module}.rs"), format!("/{module}/mod.rs")];
        items.iter().any(|(name, path)| {
            let path = path.replace('_', "");
            *name == part && suffixes.iter().any(|suffix| path.ends_with(suffix))
        })
    };

    let parts =
        ["Router", "RaftWorker", "StoreWorker", "SnapManager", "PeerStorage", "SchedulerClient"];
    let missing = parts.into_iter().filter(|part| !is_found(part));
    assert_no_violations(
        &format!("{TINYKV_MAP} lists each of these types in a module named after it"),
        missing.map(String::from).collect(),
    );
}

/// Returns the name and the Rust file of each "`Name` in `path`". For `Type::method`, the name is that of the method.
fn named_items(text: &str) -> Vec<(&str, &str)> {
    let spans: Vec<&str> = text.split('`').collect();
    let mut items = Vec::new();

    for window in spans.windows(3) {
        if let &[item, separator, path] = window
            && separator.trim() == "in"
            && looks_like_a_path(path)
            && path.ends_with(".rs")
        {
            let name = item.rsplit("::").next().unwrap_or_default();
            items.push((name, path));
        }
    }

    items
}

/// Whether `code` defines an item of this name. An import or a comment does not count.
fn defines(code: &str, name: &str) -> bool {
    let keywords = ["struct", "enum", "trait", "type", "fn", "const"];
    code.lines().any(|line| {
        let statement = line.split("//").next().unwrap_or_default();
        let words: Vec<&str> = statement.split([' ', '(', '<', ':', ';']).collect();
        words.windows(2).any(|pair| keywords.contains(&pair[0]) && pair[1] == name)
    })
}

#[test]
fn the_document_rules_detect_violations() {
    assert_eq!(named_items("`A` in\n`kv/a.rs`, `B` or `kv/b.rs`"), [("A", "kv/a.rs")]);
    assert!(defines("pub(crate) struct Router<T> {", "Router"));
    assert!(!defines("use a::Router;\n// struct Router\nstruct Routers;", "Router"));
    assert!(looks_like_a_path("kv/src/nowhere.rs") && !looks_like_a_path("kv/src/{a,b}"));
    assert_eq!(
        outside_code_blocks("a\n```\n# b\n```\n").filter(|line| line.starts_with("# ")).count(),
        0
    );
}
