//! Text for a terminal: escaped keys and values, aligned tables, and quoted shell words.
//!
//! UTF-8 text is printed as is. Control characters and invalid bytes are printed as `\xNN`. [`escape`] also doubles a
//! backslash where it would be ambiguous, so that its output can be pasted into a command with `--escaped`.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
pub(crate) use skerry_base::hex::unescape;
use skerry_proto::etcd::{InvalidTenantName, check_name};

/// How many characters of a key a table shows.
const KEY_CHARS_MAX: usize = 32;

/// Returns `bytes` as printable text, which `unescape` converts back.
pub(crate) fn escape(bytes: &[u8]) -> String {
    to_text(bytes, true)
}

/// Returns `bytes` as text for a person. Unlike [`escape`], this changes no printable character.
pub(crate) fn printable(bytes: &[u8]) -> String {
    to_text(bytes, false)
}

fn to_text(bytes: &[u8], doubles_backslashes: bool) -> String {
    let mut text = String::new();
    let mut push = |fragment: &str| {
        // A literal backslash is ambiguous only if this fragment would make it an escape sequence.
        if doubles_backslashes && text.ends_with('\\') && fragment.starts_with(['\\', 'x']) {
            text.push('\\');
        }
        text.push_str(fragment);
    };

    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if character.is_control() {
                for byte in character.to_string().bytes() {
                    push(&format!("\\x{byte:02x}"));
                }
            } else {
                push(character.encode_utf8(&mut [0; 4]));
            }
        }
        for byte in chunk.invalid() {
            push(&format!("\\x{byte:02x}"));
        }
    }
    text
}

/// Like [`printable`], but truncates to fit a table column.
pub(crate) fn escape_truncated(bytes: &[u8]) -> String {
    let text = printable(bytes);
    let Some((end, _)) = text.char_indices().nth(KEY_CHARS_MAX) else { return text };
    let prefix = &text[..end];

    // Do not truncate inside an escape sequence.
    let prefix = match prefix.rfind("\\x") {
        Some(start) if end - start < r"\xff".len() => &prefix[..start],
        _ => prefix.strip_suffix('\\').unwrap_or(prefix),
    };
    format!("{prefix}...")
}

/// Returns a JSON string if the bytes are UTF-8, and otherwise `{"base64": ...}`, as the HTTP API does.
pub(crate) fn bytes_to_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => Value::from(text),
        Err(_) => json!({ "base64": BASE64_STANDARD.encode(bytes) }),
    }
}

/// No cell is padded beyond this. `format!` panics at a width above 65,535.
const COLUMN_WIDTH_MAX: usize = 1_000;

/// Formats rows with aligned columns. The first row is the heading.
pub fn table(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0).min(COLUMN_WIDTH_MAX)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();

    let mut text = String::new();
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        text.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        text.push('\n');
    }
    text
}

/// Formats a duration such as `1h 30m`.
pub(crate) fn format_seconds(seconds: u64) -> String {
    humantime::format_duration(Duration::from_secs(seconds)).to_string()
}

/// Quotes `word` for a shell, if needed.
pub(crate) fn shell_quote(word: &str) -> String {
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-+:,[]".contains(&byte);
    if word.bytes().all(is_safe) {
        word.to_string()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Checks the name of an etcd tenant on the command line, where it may become part of a path.
pub(crate) fn parse_tenant_name(text: &str) -> Result<String, InvalidTenantName> {
    check_name(text)?;
    Ok(text.to_string())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn escaped_bytes_are_unescaped_to_the_original(bytes: Vec<u8>) {
            prop_assert_eq!(unescape(escape(&bytes)), bytes);
        }

        #[test]
        fn backslashes_are_read_as_they_were_printed(text in r"[\\\\x41\x01]{0,9}") {
            prop_assert_eq!(unescape(escape(text.as_bytes())), text.as_bytes());
        }
    }

    #[test]
    fn tables_show_the_beginning_of_long_keys() {
        assert_eq!(
            escape_truncated("ü".repeat(KEY_CHARS_MAX).as_bytes()),
            "ü".repeat(KEY_CHARS_MAX)
        );
        assert_eq!(escape_truncated(&[0xff; 9]), format!("{}...", r"\xff".repeat(8)));
        for before in ["a", "ab", "abc"] {
            let key = [before.as_bytes(), &[0xff; 9]].concat();
            assert_eq!(escape_truncated(&key), format!("{before}{}...", r"\xff".repeat(7)));
        }
    }

    #[test]
    fn printable_text_is_escaped_and_unescaped_unchanged() {
        for text in ["hello Zürich", r"C:\temp", r#"{"a":"x\ny"}"#, r"\", ""] {
            assert_eq!(unescape(text), text.as_bytes());
            assert_eq!(escape(text.as_bytes()), text);
        }
        assert_eq!(escape(b"a\n\xff\\x41"), r"a\x0a\xff\\x41");
        assert_eq!(bytes_to_json("Zürich\n".as_bytes()), "Zürich\n");
        assert_eq!(bytes_to_json(b"\xff"), json!({ "base64": "/w==" }));
    }

    #[test]
    fn a_path_with_spaces_or_quotes_is_still_one_word_of_a_shell() {
        assert_eq!(shell_quote("/opt/skerry-0.1/skerry"), "/opt/skerry-0.1/skerry");
        assert_eq!(shell_quote("/home/a b/skerry"), "'/home/a b/skerry'");
        assert_eq!(shell_quote("it's"), r"'it'\''s'");
    }

    #[test]
    fn table_columns_are_aligned() {
        let row = |cells: [&str; 2]| cells.map(String::from).to_vec();
        assert_eq!(table(&[row(["id", "name"]), row(["10", ""])]), "id  name\n10\n");
    }

    #[test]
    fn a_huge_cell_is_printed_in_full() {
        let name = "x".repeat(1 << 20);
        assert_eq!(table(&[vec![name.clone(), "7".to_string()]]), format!("{name}  7\n"));
    }
}
