//! Rejects compressed idioms, untyped errors, and modules that are laid out in another way than the rest.

use super::{SourceFile, assert_no_violations, rust_files};

/// Returns whether a line of code, without its strings, breaks a rule.
type Detector = fn(&str) -> bool;

/// The rules for all Rust code. Clippy rejects a `match` on a boolean.
const IDIOMS: [(&str, Detector); 5] = [
    ("write one `let` for each binding", is_tuple_let),
    ("name the variable after what it holds, not `it`", |code| has_word(code, "it")),
    ("use `collect`", |code| code.contains("::from_iter(")),
    ("use a `for` loop", |code| code.contains(".for_each(")),
    ("move the item to an internal crate", |code| code.contains("doc(hidden)")),
];

/// Words that this project once used, each with the usual one.
const REPLACED_WORDS: [(&str, &str); 3] =
    [("patience", "timeout"), ("mishap", "fault"), ("anew", "again")];

#[test]
fn code_uses_ordinary_idioms() {
    let mut violations = Vec::new();

    for file in rust_files() {
        for (index, code) in without_comments_and_strings(&file.text).lines().enumerate() {
            let mut report =
                |advice: &str| violations.push(format!("{}:{}: {advice}", file.path, index + 1));

            for (advice, is_violated) in IDIOMS {
                if is_violated(code) {
                    report(advice);
                }
            }

            let lowercase = code.to_lowercase();
            for (word, replacement) in REPLACED_WORDS {
                if lowercase.contains(word) {
                    report(&format!("say {replacement}, not {word}"));
                }
            }
        }
    }

    assert_no_violations("code follows docs/internals/style.md", violations);
}

#[test]
fn libraries_return_typed_errors() {
    let mut violations = Vec::new();

    for file in rust_files().iter().filter(|file| file.path.contains("/src/") && !file.is_test()) {
        for (number, line) in file.code_lines() {
            if has_string_error(line) {
                violations.push(format!("{}:{number}", file.path));
            }
        }
    }

    assert_no_violations("the error of a `Result` is not a string", violations);
}

#[test]
fn only_one_file_touches_the_election_timer() {
    let mut violations = Vec::new();

    for file in rust_files().iter().filter(|file| file.path.starts_with("raftstore/src/peer/")) {
        let touches_timer = ["election_elapsed", "set_randomized_election_timeout"]
            .iter()
            .any(|name| file.text.contains(name));
        if touches_timer != file.path.ends_with("/election_timer.rs") {
            violations.push(file.path.clone());
        }
    }

    assert_no_violations("raft's election timer is changed through `ElectionTimer`", violations);
}

#[test]
fn modules_and_unit_tests_have_one_layout() {
    assert_no_violations(
        "modules follow docs/internals/style.md",
        layout_violations(&rust_files()),
    );
}

fn layout_violations(files: &[SourceFile]) -> Vec<String> {
    let mut violations = Vec::new();

    for file in files.iter().filter(|file| file.path.contains("/src/")) {
        let directory = file.path.replace(".rs", "/");
        if files.iter().any(|other| other.path.starts_with(&directory)) {
            violations.push(format!("{} has children: move it to {directory}mod.rs", file.path));
        }

        let is_directory_module = file.path.ends_with("/mod.rs") || file.path.ends_with("/lib.rs");
        if is_directory_module && file.text.contains("\nmod tests {") {
            violations.push(format!("{}: move its tests to tests.rs", file.path));
        }
    }

    violations
}

/// Detects `let (a, b) = (x, y)`. Destructuring the result of a call is fine.
fn is_tuple_let(code: &str) -> bool {
    if !code.trim_start().starts_with("let (") || code.contains("Some(") || code.contains("Ok(") {
        return false;
    }

    let Some((_, value)) = code.split_once(" = (") else { return false };
    // A tuple that does not fit on one line begins on the next.
    value.is_empty() || second_element(value).is_some()
}

fn has_string_error(code: &str) -> bool {
    let mut errors = code.split("Result<").skip(1).filter_map(second_element);
    errors.any(|error| {
        ["String>", "&str>", "&'static str>"].iter().any(|name| error.starts_with(name))
    })
}

/// Given the text after an opening bracket, returns what follows the first comma of that list.
fn second_element(list: &str) -> Option<&str> {
    let mut depth = 0;

    for (position, character) in list.char_indices() {
        match character {
            '(' | '[' | '<' => depth += 1,
            ')' | ']' | '>' if depth == 0 => return None,
            ')' | ']' | '>' => depth -= 1,
            ',' if depth == 0 => return Some(list[position + 1..].trim_start()),
            _ => {}
        }
    }

    None
}

fn has_word(code: &str, word: &str) -> bool {
    let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
    code.split(is_separator).any(|candidate| candidate == word)
}

/// Removes line comments and string literals, but keeps every line break.
fn without_comments_and_strings(source: &str) -> String {
    let mut code = String::new();
    let mut rest = source;

    while let Some(start) = rest.find(['"', '/']) {
        let (before, token) = rest.split_at(start);
        let length = if token.starts_with("//") {
            token.find('\n').unwrap_or(token.len())
        } else if token.starts_with('/') || before.ends_with('\'') {
            // A division, or a quote in a character literal.
            1
        } else {
            string_length(before, token)
        };

        code.push_str(before);
        code.extend(token[..length].matches('\n'));
        rest = &token[length..];
    }

    code + rest
}

/// Returns the length of the string literal at the start of `text`. The code `before` it shows whether it is raw.
fn string_length(before: &str, text: &str) -> usize {
    let prefix = before.trim_end_matches('#');
    if prefix.ends_with('r') {
        let terminator = format!("\"{}", &before[prefix.len()..]);
        return text[1..].find(&terminator).map_or(text.len(), |end| end + 2);
    }

    let mut is_escaped = false;
    for (position, byte) in text.bytes().enumerate().skip(1) {
        if byte == b'"' && !is_escaped {
            return position + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }

    text.len()
}

#[test]
fn the_style_rules_detect_violations() {
    let is_rejected = |source: &str| {
        let code = without_comments_and_strings(source);
        IDIOMS.iter().any(|(_, is_violated)| is_violated(&code))
    };
    assert!(is_rejected("let (a, b) = (f(1, 2), 3);"));
    assert!(is_rejected(r#"f('"', "\\", |it| 1)"#));
    assert!(is_rejected("Vec::from_iter(keys)"));
    assert!(!is_rejected("let (a, b) = (self.split)(1, 2);"));
    assert!(!is_rejected(r##"f("\" it", r#"" it"#, limit) // it"##));

    assert!(has_string_error("fn parse() -> Result<(u8, u8), String> {"));
    assert!(!has_string_error("fn names() -> Result<BTreeMap<u8, String>> {"));

    let file = |path: &str| SourceFile { path: path.into(), text: "\nmod tests {".into() };
    assert_eq!(layout_violations(&[file("kv/src/a.rs"), file("kv/src/a/b/mod.rs")]).len(), 2);
}
