//! Checks each crate against the table of layers in its `lib.rs`: every root module has a row, and uses only the
//! modules of earlier rows. Tests may use any module.

use std::collections::BTreeMap;

use super::{SourceFile, assert_no_violations, rust_files};

#[test]
fn modules_keep_to_the_layers_of_their_crate() {
    let files = rust_files();
    let libraries =
        files.iter().filter(|file| file.path.ends_with("/src/lib.rs") && !file.is_test());
    let violations = libraries.flat_map(|library| layer_violations(library, &files));
    assert_no_violations(
        "a module uses only those before it in the table of its lib.rs",
        violations.collect(),
    );
}

/// Describes every violation in the crate whose `lib.rs` is `library`.
fn layer_violations(library: &SourceFile, files: &[SourceFile]) -> Vec<String> {
    let directory = library.path.trim_end_matches("lib.rs");
    let layers = layers(library);
    let owners = owning_modules(library, &layers);
    let mut violations = Vec::new();

    for module in layers.keys() {
        if !library.text.contains(&format!("mod {module}")) {
            violations.push(format!("{} does not declare {module}", library.path));
        }
    }

    for file in files.iter().filter(|file| !file.is_test()) {
        let Some(path) = file.path.strip_prefix(directory) else { continue };
        let module_path: Vec<_> =
            words(path).filter(|word| !["mod", "rs"].contains(word)).collect();
        let root_module = module_path[0];
        let Some(layer) = layers.get(root_module) else {
            if !["lib", "main"].contains(&root_module) {
                violations.push(format!("{} is in no layer", file.path));
            }
            continue;
        };

        // A chain of `super::` that reaches the crate root is another way to write `crate::`.
        let code: String = file.code_lines().flat_map(|(_, line)| [line, "\n"]).collect();
        let code = code.replace(&"super::".repeat(module_path.len()), "crate::");
        for dependency in root_names(&code).into_iter().filter_map(|name| owners.get(name)) {
            if *dependency != root_module && layers[dependency] >= *layer {
                violations.push(format!("{} uses {dependency}", file.path));
            }
        }
    }
    violations
}

/// Maps each name in the crate root to its module. A re-exported item belongs to the module that defines it.
fn owning_modules<'a>(
    library: &'a SourceFile,
    layers: &BTreeMap<&'a str, usize>,
) -> BTreeMap<&'a str, &'a str> {
    let mut owners: BTreeMap<_, _> = layers.keys().map(|module| (*module, *module)).collect();

    for export in library.code().split("use ").skip(1).filter_map(|rest| rest.split(';').next()) {
        let mut names = words(export).skip_while(|word| ["self", "crate"].contains(word));
        if let Some(module) = names.next().filter(|name| layers.contains_key(name)) {
            for item in names.filter(|name| !layers.contains_key(name)) {
                owners.insert(item, module);
            }
        }
    }

    owners
}

/// Returns the row of each module in the table.
fn layers(library: &SourceFile) -> BTreeMap<&str, usize> {
    let table = library.text.lines().skip_while(|line| !line.contains("| module |"));
    let cells = table.map_while(|line| line.split('|').nth(1)).enumerate();
    cells
        .flat_map(|(row, cell)| cell.split('`').skip(1).step_by(2).map(move |module| (module, row)))
        .collect()
}

/// Returns the first segment of each path from the root: `a` and `c` for `crate::{a::b, c}`.
fn root_names(code: &str) -> Vec<&str> {
    let mut names = Vec::new();

    for path in code.split("crate::").skip(1) {
        names.extend(words(path).next());

        let mut depth = 0;
        for (position, character) in path.char_indices() {
            match character {
                '{' => depth += 1,
                '}' => depth -= 1,
                ',' if depth == 1 => names.extend(words(&path[position..]).next()),
                _ if depth == 0 => break,
                _ => {}
            }
        }
    }

    names
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|character: char| !character.is_alphanumeric() && character != '_')
        .filter(|word| !word.is_empty())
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
        assert_eq!(
            layer_violations(&library, &[source(path, text)]).len(),
            expected,
            "{path}: {text}"
        );
    }
}
