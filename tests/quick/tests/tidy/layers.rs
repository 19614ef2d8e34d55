//! Checks each crate against the table of layers in its `lib.rs`: every root module has a row, and uses only the
//! modules of earlier rows. Tests may use all.

use std::collections::BTreeMap;

use super::{SourceFile, assert_no_violations, rust_files};

#[test]
fn modules_keep_to_the_layers_of_their_crate() {
    let files = rust_files();
    let libraries = files.iter().filter(|it| it.path.ends_with("/src/lib.rs") && !it.is_test());
    let broken = libraries.flat_map(|library| violations(library, &files));
    assert_no_violations(
        "a module uses only those before it in the table of its lib.rs",
        broken.collect(),
    );
}

fn violations(library: &SourceFile, files: &[SourceFile]) -> Vec<String> {
    let folder = library.path.trim_end_matches("lib.rs");
    let layers = layers(library);
    // An item that the root exports again belongs to the module that defines it.
    let mut homes: BTreeMap<_, _> = layers.keys().map(|module| (*module, *module)).collect();
    for export in library.code().split("use ").skip(1).filter_map(|it| it.split(';').next()) {
        let mut names = words(export).skip_while(|it| ["self", "crate"].contains(it));
        if let Some(module) = names.next().filter(|it| layers.contains_key(it)) {
            homes.extend(names.filter(|it| !layers.contains_key(it)).map(|name| (name, module)));
        }
    }
    let absent = layers.keys().filter(|it| !library.text.contains(&format!("mod {it}")));
    let mut broken: Vec<_> =
        absent.map(|it| format!("{} has no {it}", library.path)).into_iter().collect();
    for file in files.iter().filter(|file| !file.is_test()) {
        let Some(path) = file.path.strip_prefix(folder) else { continue };
        let path: Vec<_> =
            words(path).filter(|it| !["mod", "rs"].contains(it)).into_iter().collect();
        let Some(own) = layers.get(path[0]) else {
            if !["lib", "main"].contains(&path[0]) {
                broken.push(format!("{} is in no layer", file.path));
            }
            continue;
        };
        let code: String = file.code_lines().flat_map(|(_, line)| [line, "\n"]).collect();
        let code = code.replace(&"super::".repeat(path.len()), "crate::");
        for used in root_names(&code).into_iter().filter_map(|name| homes.get(name)) {
            if *used != path[0] && layers[used] >= *own {
                broken.push(format!("{} uses {used}", file.path));
            }
        }
    }
    broken
}

/// Returns the row of each module in the table.
fn layers(library: &SourceFile) -> BTreeMap<&str, usize> {
    let table = library.text.lines().skip_while(|line| !line.contains("| module |"));
    let cells = table.map_while(|line| line.split('|').nth(1)).enumerate();
    cells
        .flat_map(|(row, cell)| cell.split('`').skip(1).step_by(2).map(move |it| (it, row)))
        .collect()
}

/// Returns the first segment of each path from the root: `a` and `c` for `crate::{a::b, c}`.
fn root_names(code: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for path in code.split("crate::").skip(1) {
        names.extend(words(path).next());
        let mut depth = 0;
        for (at, character) in path.char_indices() {
            match character {
                '{' => depth += 1,
                '}' => depth -= 1,
                ',' if depth == 1 => names.extend(words(&path[at..]).next()),
                _ if depth == 0 => break,
                _ => {}
            }
        }
    }
    names
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|it: char| !it.is_alphanumeric() && it != '_').filter(|word| !word.is_empty())
}

#[test]
fn a_use_of_a_higher_layer_is_found_however_it_is_spelled() {
    let source =
        |path: &str, text: &str| SourceFile { path: format!("a/src/{path}"), text: text.into() };
    let library = source(
        "lib.rs",
        "//! | module |\n//! | `low`, `beside` |\n//! | `high` |\nmod low; mod beside; mod high;\npub use high::Item;",
    );
    for (path, text, expected) in [
        ("high.rs", "use crate::low::Item;", 0),
        ("low/inner.rs", "use super::high;", 0),
        ("low.rs", "use crate::{low::{a, high}};", 0),
        ("low.rs", "crate::high::run();", 1),
        ("low.rs", "use crate::beside;", 1),
        ("low.rs", "use crate::{\n low::{a, b},\n Item,\n};", 1),
        ("low/mod.rs", "use super::high;", 1),
        ("low/inner.rs", "use super::super::high;", 1),
        ("new.rs", "", 1),
    ] {
        assert_eq!(violations(&library, &[source(path, text)]).len(), expected, "{path}: {text}");
    }
}
