//! How `ctl` and the shell read and print keys and values.
//!
//! | | by default | with `--escaped` |
//! | --- | --- | --- |
//! | an argument, or a line of `load` | its exact bytes | `\xNN` is a byte, and `\\` a backslash |
//! | output to a pipe or a file | the exact bytes | the same escapes |
//! | output to a terminal | text as it is, and `\xNN` for what a terminal cannot show | the same escapes |
//!
//! A pair is one line: the key, a tab and the value. If its exact bytes would not be one such line, the line is a JSON
//! object instead, as `export` writes it ([`json_lines`]). That has no tab, so `load` cannot confuse the two.
//!
//! **Invariant.** With the same flag on both sides, `load` stores exactly the pairs that `scan` has written to a pipe.
//! Checked by `any_pair_is_read_as_it_was_written`.

use std::ffi::OsStr;
use std::io::{IsTerminal as _, stdout};

use clap::Args;
use skerry_backup::json_lines::{self, KeyKind, LineError};
use skerry_client::Pair;

use crate::output::text::{escape, printable, unescape};

/// The flag that turns escapes on.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct Notation {
    /// In keys and values, read and print \xNN as a byte and \\ as a backslash; by default, every byte is literal
    #[arg(long)]
    escaped: bool,
}

impl Notation {
    /// Returns the bytes that an argument stands for.
    pub(super) fn parse(self, argument: impl AsRef<OsStr>) -> Vec<u8> {
        self.parse_bytes(argument.as_ref().as_encoded_bytes())
    }

    pub(super) fn parse_all(self, arguments: &[impl AsRef<OsStr>]) -> Vec<Vec<u8>> {
        arguments.iter().map(|argument| self.parse(argument)).collect()
    }

    /// Parses a line that `scan` or `export` has written, without its line break. `kind` is `None` for etcd keys.
    pub(super) fn parse_pair(self, line: &[u8], kind: Option<KeyKind>) -> Result<Pair, LineError> {
        match line.iter().position(|byte| *byte == b'\t') {
            Some(tab) => Ok((self.parse_bytes(&line[..tab]), self.parse_bytes(&line[tab + 1..]))),
            None => json_lines::decode_pair(line, kind),
        }
    }

    /// Returns the format for standard output.
    pub(super) fn output_format(self) -> OutputFormat {
        if self.escaped {
            OutputFormat::Escaped
        } else if stdout().is_terminal() {
            OutputFormat::Terminal
        } else {
            OutputFormat::Exact
        }
    }

    fn parse_bytes(self, text: &[u8]) -> Vec<u8> {
        if self.escaped { unescape(text) } else { text.to_vec() }
    }
}

/// A column of the table in this module's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutputFormat {
    Exact,
    Escaped,
    Terminal,
}

impl OutputFormat {
    /// Formats named fields as one line, with tabs between them. Only the field `value` may contain a tab, and it must
    /// be the last.
    pub(super) fn line(self, fields: &[(&str, &[u8])]) -> Vec<u8> {
        let breaks_line = |(name, bytes): &(&str, &[u8])| {
            bytes.contains(&b'\n') || (*name != "value" && bytes.contains(&b'\t'))
        };
        if self == OutputFormat::Exact && fields.iter().any(breaks_line) {
            return format!("{{{}}}\n", json_lines::encode_fields(fields)).into();
        }

        let columns: Vec<Vec<u8>> = fields.iter().map(|(_, bytes)| self.field(bytes)).collect();
        [&columns.join(&b'\t')[..], b"\n"].concat()
    }

    /// Formats a value that is printed alone. Only the exact form does not end with a line break of its own.
    pub(super) fn single_value(self, value: &[u8]) -> Vec<u8> {
        match self {
            OutputFormat::Exact => value.to_vec(),
            OutputFormat::Escaped => format!("{}\n", escape(value)).into(),
            OutputFormat::Terminal => {
                let lines = value.strip_suffix(b"\n").unwrap_or(value).split(|byte| *byte == b'\n');
                let with_tabs = |line: &[u8]| {
                    let cells: Vec<_> = line.split(|byte| *byte == b'\t').map(printable).collect();
                    cells.join("\t") + "\n"
                };
                lines.map(with_tabs).collect::<String>().into()
            }
        }
    }

    fn field(self, bytes: &[u8]) -> Vec<u8> {
        match self {
            OutputFormat::Exact => bytes.to_vec(),
            OutputFormat::Escaped => escape(bytes).into(),
            OutputFormat::Terminal => printable(bytes).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    /// Generates short strings of the bytes that some notation treats specially.
    fn tricky_bytes() -> impl Strategy<Value = Vec<u8>> {
        vec(select(&b"\\\\x41\t\n\r\0\xff{\" "[..]), 0..8)
    }

    proptest! {
        #[test]
        fn any_pair_is_read_as_it_was_written(key in tricky_bytes(), value in tricky_bytes()) {
            for (escaped, format) in [(false, OutputFormat::Exact), (true, OutputFormat::Escaped)] {
                let line = format.line(&[("key", &key), ("value", &value)]);
                let line = line.strip_suffix(b"\n").unwrap();

                prop_assert!(!line.contains(&b'\n'));
                let pair = Notation { escaped }.parse_pair(line, None).ok();
                prop_assert_eq!(pair, Some((key.clone(), value.clone())));
            }
        }
    }

    #[test]
    fn a_terminal_shows_backslashes_and_line_breaks_but_takes_no_control_sequence() {
        let shown = OutputFormat::Terminal.single_value(b"{\n\t\"a\": \"\\\\d\"\x1b[2J\xff\n}\n");
        assert_eq!(shown, b"{\n\t\"a\": \"\\\\d\"\\x1b[2J\\xff\n}\n");
    }

    #[test]
    fn an_exported_line_is_read_unless_a_part_of_it_would_be_dropped() {
        let parse =
            |line: &str| Notation::default().parse_pair(line.as_bytes(), Some(KeyKind::Raw));

        let pair = parse(r#"{"kind":"raw","key":"a","value_base64":"/w=="}"#).unwrap();
        assert_eq!(pair, (b"a".to_vec(), vec![0xff]));

        let other_kind = r#"{"kind":"txn","key":"a","value":"1"}"#;
        let expiring = r#"{"kind":"raw","key":"a","value":"1","expires_at":9}"#;
        for line in [other_kind, expiring] {
            assert!(matches!(parse(line), Err(LineError::NotLoadable)), "{line}");
        }
    }
}
