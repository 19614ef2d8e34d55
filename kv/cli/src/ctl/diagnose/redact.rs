//! Replaces keys, values and secrets with question marks in the JSON that goes into a bug report.

use serde_json::{Map, Value};

/// Fields that contain keys, or the parts of requests that the audit log and error messages quote.
const SENSITIVE_FIELDS: [&str; 6] =
    ["start_key", "end_key", "first_unresolved_key", "request", "body", "detail"];
/// Fields about backups, which quote URLs and the responses of object stores.
const BACKUP_FIELDS: [&str; 3] = ["backups", "recovery_point", "standby"];
/// Fields whose values are constants in the source code. The module and line number identify a log message even after
/// its text is removed.
const CONSTANT_FIELDS: [&str; 8] =
    ["level", "module", "method", "check", "kind", "desc", "phase", "state"];

/// What the strings of a document may contain, outside the fields listed above.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sensitivity {
    /// Only names, addresses and settings.
    Harmless,
    /// Keys, but only between the markers that `log.redact` adds. [`is_unredacted`] detects the exceptions.
    Redacted,
    /// Anything, so each string is replaced completely.
    Unredacted,
}

/// Redacts all strings in `json`, recursively.
pub(super) fn redact(json: Value, sensitivity: Sensitivity) -> Value {
    match json {
        Value::String(text) if sensitivity == Sensitivity::Unredacted && !text.is_empty() => {
            "?".into()
        }
        Value::String(text) => redact_marked_spans(&text).into(),
        Value::Array(items) => items.into_iter().map(|item| redact(item, sensitivity)).collect(),
        Value::Object(fields) => redact_object(fields, sensitivity),
        other => other,
    }
}

/// Replaces each `‹...›` span with a question mark.
fn redact_marked_spans(text: &str) -> String {
    let mut parts = text.split('‹');
    let mut redacted = parts.next().unwrap_or_default().to_string();
    for part in parts {
        redacted.push('?');
        // A long text may have been truncated before the closing marker. The whole part is then sensitive.
        if let Some((_, after_span)) = part.split_once('›') {
            redacted.push_str(after_span);
        }
    }
    redacted
}

/// Redacts the fields of an object, each with the sensitivity that its name and its sibling fields call for.
fn redact_object(fields: Map<String, Value>, sensitivity: Sensitivity) -> Value {
    let has_unmarked_data = sensitivity == Sensitivity::Redacted
        && fields.values().filter_map(Value::as_str).any(is_unredacted);

    let mut redacted = Map::new();
    for (name, value) in fields {
        let is_constant = CONSTANT_FIELDS.contains(&name.as_str()) && value.is_string();
        let is_sensitive =
            SENSITIVE_FIELDS.contains(&name.as_str()) || BACKUP_FIELDS.contains(&name.as_str());
        let field_sensitivity = if is_constant {
            Sensitivity::Harmless
        } else if is_sensitive || has_unmarked_data {
            Sensitivity::Unredacted
        } else {
            sensitivity
        };
        redacted.insert(name, redact(value, field_sensitivity));
    }
    Value::Object(redacted)
}

/// Whether a string marks a log line, finding or event as one that `log.redact` does not cover. Those about backups
/// quote URLs and the responses of object stores; the modules of the raft library quote messages with their entries.
///
/// This has to search text: the lines come from a library and from nodes that may run 0.1.0, and neither marks them.
fn is_unredacted(text: &str) -> bool {
    let text = text.to_lowercase();
    text.contains("backup") || text.contains("import from") || text.starts_with("raft::")
}
