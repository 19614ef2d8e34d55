//! Each invariant in a module's header names the assertion or the test that checks it.
//!
//! An invariant begins at `**Invariant` or `# Invariants`, and includes the lists that follow. It ends with
//! "Asserted in `function`." or "Checked by `test`." Both may name several, and a test may be given by its file.

use super::{SourceFile, assert_no_violations, files, functions};

const ASSERTED: &str = "Asserted in ";
const CHECKED: &str = "Checked by ";

#[test]
fn every_invariant_names_its_check() {
    assert_no_violations(
        "an invariant ends with \"Asserted in `function`.\" or \"Checked by `test`.\"",
        invariant_violations(&files("")),
    );
}

/// Describes each invariant that names no check, and each named check that does not exist.
fn invariant_violations(sources: &[SourceFile]) -> Vec<String> {
    let mut violations = Vec::new();
    for file in sources.iter().filter(|file| is_product(file)) {
        for text in invariants(&file.text) {
            let sentences: Vec<_> = text.split(". ").collect();
            if !sentences.last().is_some_and(|last| is_check(last) && last.contains('`')) {
                violations.push(format!("{} names no check: {text:.60}", file.path));
            }

            for sentence in sentences.into_iter().filter(|sentence| is_check(sentence)) {
                for name in sentence.split('`').skip(1).step_by(2) {
                    let exists = |other: &SourceFile| {
                        if sentence.starts_with(ASSERTED) {
                            has_assertion(other, name, file)
                        } else {
                            has_test(other, name)
                        }
                    };
                    if !sources.iter().any(exists) {
                        violations.push(format!("{}: no assertion or test `{name}`", file.path));
                    }
                }
            }
        }
    }
    violations
}

fn is_product(file: &SourceFile) -> bool {
    file.path.ends_with(".rs") && file.path.contains("/src/") && !file.is_test()
}

fn is_check(sentence: &str) -> bool {
    sentence.starts_with(ASSERTED) || sentence.starts_with(CHECKED)
}

/// Returns the invariants in a file's header, each as one line.
fn invariants(text: &str) -> Vec<String> {
    let header: Vec<_> =
        text.lines().map_while(|line| line.strip_prefix("//!")).map(str::trim).collect();
    let mut paragraphs =
        header.split(|line| line.is_empty()).map(|lines| lines.join(" ")).peekable();
    let continues = |next: &String| {
        is_check(next) || ["1. ", "* ", "- "].iter().any(|marker| next.starts_with(marker))
    };

    let mut invariants = Vec::new();
    while let Some(mut text) = paragraphs.next() {
        if text.starts_with("# Invariant") {
            text = format!("**Invariants.** {}", paragraphs.next().unwrap_or_default());
        }
        while let Some(next) = paragraphs.next_if(continues) {
            text = format!("{text} {next}");
        }
        for rest in text.split("**Invariant").skip(1) {
            invariants.push(format!("**Invariant{}", rest.trim_end()));
        }
    }
    invariants
}

/// Whether `file` has a function `name` that contains an assertion. Unless `name` is qualified by a type or a module,
/// the function must be in the same crate as `header`, the file that states the invariant.
fn has_assertion(file: &SourceFile, name: &str, header: &SourceFile) -> bool {
    let mut parts = name.rsplit("::");
    let name = parts.next().unwrap_or(name);
    let is_in_scope = match parts.next() {
        Some(owner) => file.path.contains(owner) || file.text.contains(owner),
        None => file.path.split("/src/").next() == header.path.split("/src/").next(),
    };
    if !is_in_scope || !is_product(file) || !file.text.contains(&format!("fn {name}")) {
        return false;
    }

    functions(file.code()).iter().filter(|function| function.name == name).any(|function| {
        let body_lines = function.first_line + 1..function.first_line + function.length;
        let mut body = file.code_lines().filter(|(line, _)| body_lines.contains(line));
        body.any(|(_, text)| {
            text.replace("debug_assert", "").contains("assert") || text.contains("panic!")
        })
    })
}

/// Whether `file` is the script or test file `name`, or has a test of that name.
fn has_test(file: &SourceFile, name: &str) -> bool {
    if file.path == name || file.path.ends_with(&format!("/{name}")) {
        return !is_product(file);
    }

    let signature = format!("fn {name}(");
    file.text.contains(&signature)
        && file.text.match_indices(&signature).any(|(position, _)| {
            let preceding_lines = file.text[..=position].lines().rev().skip(1).map(str::trim);
            preceding_lines
                .take_while(|line| line.starts_with("#["))
                .any(|line| line == "#[test]" || line.starts_with("#[tokio::test"))
        })
}

#[test]
fn an_invariant_without_a_check_is_found() {
    let code = "fn strict() {\n    assert!(a);\n}\nfn lax() {\n}\n#[test]\nfn tried() {\n}\n";

    for (header, count) in [
        ("**Invariant.** A. Asserted in `strict`. Checked by\n`tried` and `golden`.", 0),
        ("**Invariants.**\n\n1. A.\n2. B.\n\nChecked by `tried`.\n\nMore text.", 0),
        ("**Invariant.** A.", 1),
        ("**Invariant.** A. Checked by the simulator.", 1),
        ("**Invariant.** A.\n**Invariant.** B. Checked by `tried`.", 1),
        ("# Invariants\n\n1. A. Checked by `tried`.\n2. B.", 1),
        ("**Invariant.** A. Asserted in `lax` and `missing`.", 2),
        ("**Invariant.** A. Checked by `strict` and `missing`.", 2),
    ] {
        let text = format!("//! {}\n{code}", header.replace('\n', "\n//! "));
        let script = SourceFile { path: "kv/src/scripts/golden".to_string(), text: String::new() };
        let violations =
            invariant_violations(&[SourceFile { path: "kv/src/a.rs".to_string(), text }, script]);
        assert_eq!(violations.len(), count, "{header}: {violations:?}");
    }
}
