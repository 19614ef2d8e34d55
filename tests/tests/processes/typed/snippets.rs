//! Collects the commands that users are instructed to type, and where each appears.
//!
//! 1. **Documents.** An indented block has one shell command per line. A fenced block counts if it is tagged `sh`,
//!    `python` or `rust`. An `sh` block, or one with a line that ends in `&`, is a single script. In prose, text in
//!    backticks counts if it begins like a command.
//! 2. **The program.** Backticks in its messages and help texts, and the text after `run:` or `try:`. A format argument
//!    such as `{id}` becomes a placeholder, `ID`.
//! 3. **`make help`.** Each verb, alone and with each `NAME=value` of its line.
//!
//! Subcommands of `skerry ctl` often appear without that prefix; it is added here.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A documented command or snippet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Snippet {
    /// Where it appears.
    pub(super) source: String,
    pub(super) kind: Kind,
    pub(super) text: String,
}

/// How the text is interpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Shell,
    /// A command that is mentioned without its required arguments.
    Name,
    /// A flag alone, to be added to a command.
    Flag,
    Python,
    Rust,
}

/// Words with which a command in the middle of a sentence begins. In a block every line is a command.
const PROGRAMS: [&str; 6] = ["skerry", "target/debug/skerry", "make", "curl", "pip", "apt-get"];

/// Its steps depend on each other, so `page/tour.rs` types them.
const TOUR: &str = "docs/start/tour.md";

/// The program's commands and flags.
pub(super) struct Grammar {
    /// All commands, whole: `skerry ctl store list`.
    pub(super) commands: BTreeSet<String>,
    /// All flags of all commands, with both hyphens.
    pub(super) flags: BTreeSet<String>,
    /// Each command with the texts of its `--help`.
    help: Vec<(String, String)>,
}

impl Grammar {
    pub(super) fn of_program() -> Grammar {
        let mut grammar =
            Grammar { commands: BTreeSet::new(), flags: BTreeSet::new(), help: Vec::new() };
        let mut open = vec![("skerry".to_string(), skerry_cli::clap_command())];

        while let Some((name, command)) = open.pop() {
            let mut help: Vec<String> = Vec::new();
            help.extend(
                [command.get_about(), command.get_long_about()]
                    .into_iter()
                    .flatten()
                    .map(ToString::to_string),
            );
            for argument in command.get_arguments() {
                grammar.flags.extend(argument.get_long().map(|flag| format!("--{flag}")));
                let texts = [argument.get_help(), argument.get_long_help()];
                help.extend(texts.into_iter().flatten().map(ToString::to_string));
            }

            grammar.help.push((name.clone(), help.join("\n")));
            let inner = command.get_subcommands();
            open.extend(inner.map(|subcommand| {
                (format!("{name} {}", subcommand.get_name()), subcommand.clone())
            }));
            grammar.commands.insert(name);
        }

        grammar.flags.extend(["--help", "--version"].map(String::from));
        grammar
    }

    /// Classifies text in backticks. Returns `None` if it is not meant to be typed.
    fn classify(&self, words: &str) -> Option<(Kind, String)> {
        if words.starts_with("--") && words.len() > 3 {
            return Some((Kind::Flag, words.to_string()));
        }

        let mut rest = words.split(' ').skip_while(|word| is_setting(word));
        let first = rest.next()?;
        let second = rest.next()?;
        let is_of_ctl = self.commands.contains(&format!("skerry ctl {first} {second}"));

        let whole = match first {
            "ctl" => format!("skerry {words}"),
            _ if PROGRAMS.contains(&first) => words.to_string(),
            _ if is_of_ctl => format!("skerry ctl {words}"),
            _ => return None,
        };
        Some((if self.is_name(&whole) { Kind::Name } else { Kind::Shell }, whole))
    }

    /// Whether this is a command, perhaps with names of flags, that lacks something to be run: `skerry ctl raw get`.
    fn is_name(&self, command: &str) -> bool {
        let (name, flags) = command.split_once(" --").unwrap_or((command, ""));
        let are_names = flags
            .split(" --")
            .all(|flag| flag.is_empty() || self.flags.contains(&format!("--{flag}")));
        let matched = skerry_cli::clap_command().try_get_matches_from(command.split(' '));
        let is_refused = matched.is_err_and(|error| error.exit_code() != 0);
        self.commands.contains(name) && are_names && is_refused
    }
}

/// Whether a word sets a variable: `SEED=7`.
pub(super) fn is_setting(word: &str) -> bool {
    let name = word.split_once('=').map_or("", |(name, _)| name);
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
}

pub(super) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ lies in the root").to_path_buf()
}

/// Returns all snippets, in reading order.
pub(super) fn find_all(grammar: &Grammar) -> Vec<Snippet> {
    let mut snippets = Vec::new();

    for (path, text) in files(&["README.md", "CONTRIBUTING.md"]).into_iter().chain(pages()) {
        if !path.starts_with("docs/results/") && path != TOUR {
            snippets.extend(find_in_document(&path, &text, grammar));
        }
    }

    for (path, text) in files(&[
        "kv/src/*.rs",
        "kv/storage/*.rs",
        "kv/server/*.rs",
        "kv/cli/*.rs",
        "scheduler/src/*.rs",
        "raftstore/src/*.rs",
    ]) {
        if !path.contains("/tests/") && !path.ends_with("tests.rs") {
            snippets.extend(find_in_messages(&path, &text, grammar));
        }
    }

    for (command, help) in &grammar.help {
        snippets.extend(find_in_text(&format!("{command} --help"), help, grammar));
    }

    snippets.extend(find_in_make_help(&make_help()));
    snippets
}

/// Returns the pages in all directories of `docs/`. Their commands share one cluster, so they are ordered by file name:
/// moving a page does not change the state that it finds.
fn pages() -> Vec<(String, String)> {
    let mut pages = files(&["docs/*.md"]);
    assert!(pages.iter().any(|(path, _)| path == TOUR), "the directories of docs/ were not read");
    pages.sort_by_key(|(path, _)| path.rsplit('/').next().map(String::from));
    pages
}

/// Files that git tracks or would track, with their text.
fn files(patterns: &[&str]) -> Vec<(String, String)> {
    let listed = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard", "--"])
        .args(patterns)
        .current_dir(root())
        .output()
        .expect("git lists the files");
    let listed = String::from_utf8(listed.stdout).expect("paths are UTF-8");

    // A file deleted but not yet committed is listed and not there.
    let read = |path: &str| std::fs::read_to_string(root().join(path)).ok();
    let found: Vec<_> =
        listed.lines().filter_map(|path| Some((path.to_string(), read(path)?))).collect();
    assert!(!found.is_empty(), "no {patterns:?} was found: is this a git checkout?");

    found
}

/// Pieces of `text` in backticks, each with the number of its line, counted from 1.
fn quoted(text: &str) -> Vec<(usize, String)> {
    let mut line = 1;
    let mut found = Vec::new();
    for (index, piece) in text.split('`').enumerate() {
        if index % 2 == 1 {
            found.push((line, piece.split_whitespace().collect::<Vec<_>>().join(" ")));
        }
        line += piece.matches('\n').count();
    }
    found
}

fn find_in_text(source: &str, text: &str, grammar: &Grammar) -> Vec<Snippet> {
    let snippets = quoted(text).into_iter().filter_map(|(_, words)| grammar.classify(&words));
    snippets.map(|(kind, text)| Snippet { source: source.to_string(), kind, text }).collect()
}

fn find_in_document(path: &str, text: &str, grammar: &Grammar) -> Vec<Snippet> {
    // The text without its blocks, with line numbers preserved.
    let mut prose = String::new();
    let mut found: Vec<(usize, Kind, String)> = Vec::new();
    let mut fence: Option<(Option<Kind>, usize, String)> = None;
    let mut indented = String::new();
    let mut is_after_blank = true;

    for (number, line) in (1..).zip(text.lines().chain([""])) {
        let is_indented = is_after_blank && fence.is_none() && line.starts_with("    ");
        if !is_indented && !indented.is_empty() {
            found.extend(find_in_indented_block(number, &std::mem::take(&mut indented)));
        }

        if let Some(tag) = line.strip_prefix("```") {
            fence = match fence.take() {
                None => Some((kind_of(tag), number + 1, String::new())),
                Some((kind, first, block)) => {
                    found.extend(kind.map(|kind| (first, kind, block)));
                    None
                }
            };
        } else if let Some((_, _, block)) = &mut fence {
            block.push_str(line);
            block.push('\n');
        } else if is_indented {
            indented.push_str(line.trim_start());
            indented.push('\n');
        } else {
            prose.push_str(line);
        }

        prose.push('\n');
        is_after_blank = is_indented || line.trim().is_empty();
    }

    let is_closed = fence.is_none() && prose.matches('`').count().is_multiple_of(2);
    assert!(is_closed, "{path}: a block or a piece in backticks has no end");

    let quoted = quoted(&prose).into_iter();
    found.extend(quoted.filter_map(|(line, words)| {
        grammar.classify(&words).map(|(kind, text)| (line, kind, text))
    }));

    // Decisions are about other programs, too.
    found.retain(|(_, kind, _)| *kind != Kind::Flag || !path.starts_with("docs/decisions/"));
    // `languages.rs` runs these, some with TLS.
    found.retain(|(_, kind, _)| *kind != Kind::Python || path != "docs/use/python.md");

    found.sort_by_key(|(line, ..)| *line);
    let snippets = found.into_iter();
    snippets
        .map(|(line, kind, text)| Snippet { source: format!("{path}:{line}"), kind, text })
        .collect()
}

/// Returns the kind of a block with this tag, if it is meant to be typed.
fn kind_of(tag: &str) -> Option<Kind> {
    match tag {
        "sh" | "bash" => Some(Kind::Shell),
        "python" => Some(Kind::Python),
        "rust" => Some(Kind::Rust),
        _ => None,
    }
}

/// The commands of an indented block that ends before line `end`, or the one script that it is.
fn find_in_indented_block(end: usize, block: &str) -> Vec<(usize, Kind, String)> {
    let first = end - block.lines().count();
    if block.lines().any(|line| line.ends_with('&')) {
        return vec![(first, Kind::Shell, block.to_string())];
    }
    let commands = block.lines().map(|line| line.split(" #").next().unwrap_or_default().trim());
    let commands = (first..).zip(commands).filter(|(_, command)| !command.is_empty());
    commands.map(|(number, command)| (number, Kind::Shell, command.to_string())).collect()
}

fn find_in_messages(path: &str, text: &str, grammar: &Grammar) -> Vec<Snippet> {
    let code = text.split("\n#[cfg(test)]\nmod ").next().unwrap_or_default();
    let code: Vec<&str> =
        code.lines().map(str::trim).filter(|line| !line.starts_with("//")).collect();
    // Join string literals that continue on the next line.
    let code = code.join("\n").replace("\\\n", "").replace("\\\"", "\"");

    let mut snippets = Vec::new();
    for line in code.lines() {
        snippets.extend(find_in_text(path, &with_placeholders(line), grammar));
        for follows in ["run: ", "try: "].iter().flat_map(|mark| line.split(mark).skip(1)) {
            let words = follows.split(['"', ';']).next().unwrap_or_default();
            let found = grammar.classify(&with_placeholders(words)).into_iter();
            snippets.extend(found.map(|(kind, text)| Snippet {
                source: path.to_string(),
                kind,
                text,
            }));
        }
    }

    snippets
}

/// `offline {id}` as a document would say it: `offline ID`.
fn with_placeholders(text: &str) -> String {
    let mut pieces = text.split('{');
    let mut whole = pieces.next().unwrap_or_default().to_string();
    for piece in pieces {
        let (name, rest) = piece.split_once('}').unwrap_or(("", piece));
        whole.push_str(&name.to_uppercase());
        whole.push_str(rest);
    }
    whole
}

fn make_help() -> String {
    let output = Command::new("make")
        .args(["--no-print-directory", "help"])
        .env_remove("MAKEFLAGS")
        .current_dir(root())
        .output()
        .expect("make can be run");
    String::from_utf8(output.stdout).expect("its help is text")
}

/// The verbs that `make help` lists.
pub(super) fn verbs() -> BTreeSet<String> {
    let help = make_help();
    help.lines().filter_map(|line| line.split_whitespace().nth(1)).map(String::from).collect()
}

fn find_in_make_help(help: &str) -> Vec<Snippet> {
    let mut snippets = Vec::new();
    let mut add = |text| {
        snippets.push(Snippet { source: "make help".to_string(), kind: Kind::Shell, text });
    };
    for line in help.lines().filter_map(|line| line.trim().strip_prefix("make ")) {
        let (verb, about) = line.split_once(' ').unwrap_or((line, ""));
        add(format!("make {verb}"));
        for word in about.split([' ', '(', ')', ',']).filter(|word| is_setting(word)) {
            add(format!("make {verb} {word}"));
        }
    }
    snippets
}

fn texts(snippets: Vec<Snippet>) -> Vec<(String, Kind, String)> {
    snippets.into_iter().map(|snippet| (snippet.source, snippet.kind, snippet.text)).collect()
}

#[test]
fn commands_are_found_in_the_blocks_and_backticks_of_documents() {
    let document = "# Title\n\nSay `SEED=7 make\nsim`, or `store list` of `kv/src`:\n\n    \
                    skerry ctl tso  # now\n\n    make run\n\n```rust\nlet a = 1;\n```\n\n\
                    ```text\nnothing\n```\nAnd `ctl health` with\n`--json`, or `raw get`.\n\n    \
                    sleep 9 &\n    kill $!\n";

    let snippets = find_in_document("a.md", document, &Grammar::of_program());

    let wanted = [
        ("a.md:3", Kind::Shell, "SEED=7 make sim"),
        ("a.md:4", Kind::Shell, "skerry ctl store list"),
        ("a.md:6", Kind::Shell, "skerry ctl tso"),
        ("a.md:8", Kind::Shell, "make run"),
        ("a.md:11", Kind::Rust, "let a = 1;\n"),
        ("a.md:17", Kind::Shell, "skerry ctl health"),
        ("a.md:18", Kind::Flag, "--json"),
        ("a.md:18", Kind::Name, "skerry ctl raw get"),
        ("a.md:20", Kind::Shell, "sleep 9 &\nkill $!\n"),
    ];
    assert_eq!(
        texts(snippets),
        wanted.map(|(source, kind, text)| (source.into(), kind, text.into()))
    );
}

#[test]
fn commands_are_found_in_the_backticks_and_hints_of_messages() {
    let source = "// `make nothing`\nlet a = \"say so with `skerry ctl store offline \\\n    \
                  {id}`\";\nlet b = \"try: make run; or not\";\n#[cfg(test)]\nmod tests {\n\
                  // `make less`\n}";
    let snippets = find_in_messages("a.rs", source, &Grammar::of_program());
    let texts: Vec<_> = snippets.iter().map(|snippet| &snippet.text[..]).collect();
    assert_eq!(texts, ["skerry ctl store offline ID", "make run"]);
}

#[test]
fn targets_and_variables_are_found_in_make_help() {
    let snippets =
        find_in_make_help("  make sim     Run seeds (SEEDS=500), or one (SEED=7)\n  make fmt  F\n");
    let texts: Vec<_> = snippets.iter().map(|snippet| &snippet.text[..]).collect();
    assert_eq!(texts, ["make sim", "make sim SEEDS=500", "make sim SEED=7", "make fmt"]);
}
