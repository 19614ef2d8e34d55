//! Splits a line of the shell into words.

use serde::de::IgnoredAny;

use crate::error::{Error, Result};

/// Splits at ASCII white space. A line that begins with `#` is a comment, and has no words.
///
/// A quote is special only at the start of a word, and a JSON object or array is one word, so JSON needs no quoting.
/// Backslashes are left alone. As in SQL, a semicolon may end the line.
pub(super) fn split(line: &str) -> Result<Vec<&str>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii();
    if rest.starts_with('#') {
        return Ok(words);
    }
    rest = rest.strip_suffix(';').unwrap_or(rest);

    while let Some(first) = rest.chars().next() {
        let (word, tail) = if matches!(first, '"' | '\'') {
            split_quoted(&rest[1..], first)?
        } else {
            split_unquoted(rest)?
        };
        words.push(word);
        rest = tail.trim_ascii_start();
    }
    Ok(words)
}

fn is_space(character: char) -> bool {
    character.is_ascii_whitespace()
}

/// Returns the first word, and the text after it.
fn split_unquoted(text: &str) -> Result<(&str, &str)> {
    let json_end = json_length(text);
    let end = text[json_end..].find(is_space).map_or(text.len(), |offset| json_end + offset);
    let (word, tail) = text.split_at(end);

    // Otherwise `delete a; get b` would delete `b`.
    if word.ends_with(';') {
        return Err(Error(
            "write one command on each line, or quote a word that ends in a semicolon".to_string(),
        ));
    }
    Ok((word, tail))
}

/// Returns the length of the JSON object or array with which `text` begins, or 0 if there is none.
fn json_length(text: &str) -> usize {
    if !text.starts_with(['{', '[']) {
        return 0;
    }

    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    match values.next() {
        Some(Ok(_)) => values.byte_offset(),
        _ => 0,
    }
}

/// Returns the text before and after the closing `quote`.
fn split_quoted(text: &str, quote: char) -> Result<(&str, &str)> {
    match text.split_once(quote) {
        Some((word, tail)) if tail.chars().next().is_none_or(is_space) => Ok((word, tail)),
        Some(_) => Err(Error(format!(
            "a space must follow the closing {quote}; inside these quotes, write it as \\x{:02x}, and add --escaped",
            u32::from(quote)
        ))),
        None => Err(Error(format!("the closing {quote} is missing"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_group_words_and_everything_else_is_literal() {
        let words = split(r#" put "it's ü" '' {"a":1} \xff #fff "#).unwrap();
        assert_eq!(words, ["put", "it's ü", "", r#"{"a":1}"#, r"\xff", "#fff"]);
        assert!(split("  # it's a comment").unwrap().is_empty());
        assert!(split("put 'a").is_err());
        assert!(split("put 'a'b").is_err());
    }

    #[test]
    fn a_json_argument_is_one_shell_word() {
        let words = split(r#"put {user}:1 {"a": "ü; b"} [1]x [1, 2, 3]"#).unwrap();
        assert_eq!(words, ["put", "{user}:1", r#"{"a": "ü; b"}"#, "[1]x", "[1, 2, 3]"]);
    }

    #[test]
    fn a_semicolon_ends_the_line_unless_it_is_quoted() {
        assert_eq!(split("put a;b 1; ").unwrap(), ["put", "a;b", "1"]);
        assert_eq!(split("put 'a;' '1;';").unwrap(), ["put", "a;", "1;"]);
        assert!(split("delete a; get b").is_err());
    }
}
