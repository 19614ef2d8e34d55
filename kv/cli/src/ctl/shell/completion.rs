//! Tab completion of commands, flags, file names, and the keys in the cluster.

use std::cell::RefCell;
use std::time::Duration;

use rustyline::completion::{Completer, FilenameCompleter};
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use tokio::runtime::Runtime;

use super::session::{Session, grammar};
use super::words;
use crate::output::text::{escape, printable, unescape};

/// About how many keys are offered.
const KEYS_MAX: usize = 50;
/// How long the lookup of keys may block the keyboard.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Completion<'a> {
    pub(super) session: &'a RefCell<Session>,
    pub(super) runtime: &'a Runtime,
}

/// What can stand at the cursor.
#[derive(Debug, PartialEq, Eq)]
enum Expected {
    OneOf(Vec<String>),
    Key,
    File,
}

impl Completer for Completion<'_> {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        cursor: usize,
        _: &rustyline::Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        let start = line[..cursor].rfind(' ').map_or(0, |space| space + 1);
        let partial = &line[start..cursor];
        let Ok(earlier_words) = words::split(&line[..start]) else {
            return Ok((start, Vec::new()));
        };

        match expected_after(&earlier_words, partial) {
            Expected::OneOf(words) => Ok((start, words)),
            Expected::Key => Ok((start, self.keys(partial, earlier_words.contains(&"--escaped")))),
            Expected::File => {
                let (start, paths) = FilenameCompleter::new().complete_path(line, cursor)?;
                Ok((start, paths.into_iter().map(|path| path.replacement).collect()))
            }
        }
    }
}

impl Completion<'_> {
    /// Returns keys that begin with `partial`, or none if the lookup fails.
    fn keys(&self, partial: &str, is_escaped: bool) -> Vec<String> {
        let mut session = self.session.borrow_mut();
        let context = session.context();
        let prefix =
            if is_escaped { unescape(partial) } else { partial.trim_start_matches('\'').into() };

        let lookup = async {
            tokio::time::timeout(LOOKUP_TIMEOUT, context.keys_to_complete(&prefix, KEYS_MAX)).await
        };
        let Ok(Ok(keys)) = self.runtime.block_on(lookup) else { return Vec::new() };
        if is_escaped {
            keys.iter().map(|key| escaped_word(key)).collect()
        } else {
            keys.iter().filter_map(|key| literal_word(key)).collect()
        }
    }
}

impl Hinter for Completion<'_> {
    type Hint = String;
}

impl Highlighter for Completion<'_> {}

impl Validator for Completion<'_> {}

impl rustyline::Helper for Completion<'_> {}

/// Derives from the grammar what the word that begins with `partial` can be.
fn expected_after(earlier_words: &[&str], partial: &str) -> Expected {
    let grammar = grammar();
    let mut command = &grammar;
    let mut position = 0;
    // The flag whose value comes next.
    let mut open_flag: Option<&clap::Arg> = None;
    for word in earlier_words {
        if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
        } else if let Some(name) = word.strip_prefix("--") {
            open_flag = command
                .get_arguments()
                .find(|flag| flag.get_long() == Some(name) && flag.get_action().takes_values());
        } else if open_flag.take().is_none() {
            position += 1;
        }
    }

    // Words beyond the last positional argument count as more of its values, like the keys of `get`.
    let argument = open_flag.or_else(|| command.get_positionals().take(position + 1).last());
    let words: Vec<String> = if partial.starts_with('-') {
        command
            .get_arguments()
            .filter_map(clap::Arg::get_long)
            .map(|name| format!("--{name} "))
            .collect()
    } else if let Some(argument) = argument {
        match argument.get_id().as_str() {
            "key" | "keys" | "start" | "until" | "end" => return Expected::Key,
            "file" => return Expected::File,
            _ => argument
                .get_possible_values()
                .iter()
                .map(|value| value.get_name().to_string())
                .collect(),
        }
    } else {
        command.get_subcommands().map(|subcommand| format!("{} ", subcommand.get_name())).collect()
    };
    Expected::OneOf(words.into_iter().filter(|word| word.starts_with(partial)).collect())
}

/// Whether `text` is one word and not a flag, without any quotes.
fn is_plain_word(text: &str) -> bool {
    !text.is_empty()
        && !text.contains(char::is_whitespace)
        && !text.contains(';')
        && !text.starts_with(['-', '"', '\''])
}

/// Returns a key as one word, in quotes if necessary. Returns `None` if it cannot be typed without escapes.
fn literal_word(key: &[u8]) -> Option<String> {
    let text = printable(key);
    if text.as_bytes() != key || text.starts_with('-') {
        return None;
    }
    if is_plain_word(&text) {
        return Some(text);
    }
    (!text.contains('\'')).then(|| format!("'{text}'"))
}

/// Escapes a key so that it is exactly one word and not a flag, whatever bytes another client has put into it.
fn escaped_word(key: &[u8]) -> String {
    let text = escape(key);
    if is_plain_word(&text) {
        return text;
    }

    let mut word = String::new();
    for (index, byte) in key.iter().enumerate() {
        let is_special = b"\\;".contains(byte) || (index == 0 && b"-\"'".contains(byte));
        if byte.is_ascii_graphic() && !is_special {
            word.push(char::from(*byte));
        } else {
            word += &format!("\\x{byte:02x}");
        }
    }
    word
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn completion_follows_the_grammar() {
        let only = |word: &str| Expected::OneOf(vec![word.to_string()]);
        assert_eq!(expected_after(&[], "rol"), only("rollback "));
        assert_eq!(expected_after(&["use"], "e"), only("etcd "));
        assert_eq!(expected_after(&["scan", "a"], "--k"), only("--keys-only "));
        assert_eq!(expected_after(&["timing"], "of"), only("off"));
        assert_eq!(expected_after(&["put", "--ttl", "1m"], "a"), Expected::Key);
        assert_eq!(expected_after(&["put", "a"], ""), Expected::OneOf(Vec::new()));
        assert_eq!(expected_after(&["put", "a", "--file"], ""), Expected::File);
    }

    proptest! {
        #[test]
        fn a_completed_key_is_one_word_that_means_that_key(key in r#"[-\\x41; "'\nü]{1,8}"#) {
            let word = escaped_word(key.as_bytes());
            prop_assert_eq!(words::split(&word).unwrap(), [word.as_str()]);
            prop_assert_eq!(unescape(&word), key.as_bytes());
            prop_assert!(!word.starts_with('-'));

            if let Some(word) = literal_word(key.as_bytes()) {
                prop_assert_eq!(words::split(&word).unwrap(), [key.as_str()]);
                prop_assert!(!key.starts_with('-'));
            }
        }
    }
}
