//! Splits a line of the shell into words.

use crate::error::{Error, Result};

/// Splits at white space. A line that begins with `#` is a comment, and has no words.
///
/// A quote is special only at the start of a word, so JSON without spaces needs no quoting. Backslashes are left alone,
/// because the verbs interpret them.
pub(super) fn split(line: &str) -> Result<Vec<&str>> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    if rest.starts_with('#') {
        return Ok(words);
    }

    while let Some(first) = rest.chars().next() {
        let (word, tail) = if matches!(first, '"' | '\'') {
            split_quoted(&rest[1..], first)?
        } else {
            rest.split_once(char::is_whitespace).unwrap_or((rest, ""))
        };
        words.push(word);
        rest = tail.trim_start();
    }
    Ok(words)
}

/// Returns the text before and after the closing `quote`.
fn split_quoted(text: &str, quote: char) -> Result<(&str, &str)> {
    match text.split_once(quote) {
        Some((word, tail)) if tail.chars().next().is_none_or(char::is_whitespace) => {
            Ok((word, tail))
        }
        Some(_) => Err(Error(format!(
            "a space must follow the closing {quote}; inside these quotes, write it as \\x{:02x}",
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
}
