//! The output of a `ctl` command, as text and as JSON.

use serde_json::Value;

/// A command's output in both formats. `--json` chooses which to print.
pub(super) struct CommandOutput {
    pub(super) text: String,
    pub(super) json: Value,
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
