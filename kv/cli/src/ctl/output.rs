//! The output of a `ctl` command, as text and as JSON.

use std::io::{ErrorKind, Write as _};

use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::process::print_stdout;

/// A command's output in both formats. `--json` chooses which to print.
pub(super) struct CommandOutput {
    pub(super) text: String,
    pub(super) json: Value,
}

impl CommandOutput {
    /// The output of a command that has nothing to print, or has printed it already.
    pub(super) const NONE: CommandOutput = CommandOutput { text: String::new(), json: Value::Null };

    pub(super) fn print(&self, is_json: bool) {
        let is_none = self.text.is_empty() && self.json.is_null();
        if is_json && !is_none {
            print_stdout(&format!("{}\n", self.json));
        } else {
            print_stdout(&self.text);
        }
    }
}

/// Prints keys or values, which need not be valid UTF-8. Returns `false` if the reader has had enough, as `head` does.
/// Any other failure, such as a full disk, is an error.
pub(super) fn print_bytes(bytes: &[u8]) -> Result<bool> {
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Error(format!("cannot print the output: {error}"))),
    }
}

pub(super) fn ok_output() -> CommandOutput {
    CommandOutput { text: "ok\n".to_string(), json: json!({ "ok": true }) }
}

/// Uses one JSON value, such as the scheduler's response or a message, as the output in both formats.
pub(super) fn output_from_json(json: Value) -> CommandOutput {
    CommandOutput { text: format_value(&json) + "\n", json }
}

/// Formats a table cell: strings without quotes, null as empty.
pub(super) fn format_value(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Builds a table row from string slices.
pub(super) fn text_row(cells: &[&str]) -> Vec<String> {
    cells.iter().map(ToString::to_string).collect()
}
