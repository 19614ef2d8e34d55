//! Removes keys, values and secrets from the JSON that goes into a bug report. A question mark takes their place.

use serde_json::Value;

/// Fields with keys, and the parts of requests that the audit log and refusals quote.
const SENSITIVE_FIELDS: [&str; 6] =
    ["start_key", "end_key", "first_unresolved_key", "request", "body", "detail"];
/// Fields about backups, which quote URLs and the responses of object stores.
const BACKUP_FIELDS: [&str; 3] = ["backups", "recovery_point", "standby"];
/// Fields whose values are constants of the program. With its line, a module identifies a log message.
const CONSTANT_FIELDS: [&str; 8] =
    ["level", "module", "method", "check", "kind", "desc", "phase", "state"];

/// What the other strings of a document may hold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sensitivity {
    /// Only names, addresses and settings.
    Harmless,
    /// Keys only between the markers of `log.redact`, unless [`is_unredacted`].
    Redacted,
    /// Anything.
    Unredacted,
}

pub(super) fn redact(json: Value, texts: Sensitivity) -> Value {
    match json {
        Value::String(text) if texts == Sensitivity::Unredacted && !text.is_empty() => "?".into(),
        Value::String(text) => {
            // The end of a long text may have been cut off, with its marker.
            let mut parts = text.split('‹');
            let first = parts.next().unwrap_or_default().to_string();
            parts
                .fold(first, |text, part| text + "?" + part.split_once('›').map_or("", |it| it.1))
                .into()
        }
        Value::Array(items) => items.into_iter().map(|item| redact(item, texts)).collect(),
        Value::Object(fields) => {
            let is_unsafe = texts == Sensitivity::Redacted
                && fields.values().filter_map(Value::as_str).any(is_unredacted);
            let fields = fields.into_iter().map(|(name, value)| {
                let texts = match name.as_str() {
                    name if CONSTANT_FIELDS.contains(&name) && value.is_string() => {
                        Sensitivity::Harmless
                    }
                    name if SENSITIVE_FIELDS.contains(&name) || is_unsafe => {
                        Sensitivity::Unredacted
                    }
                    name if BACKUP_FIELDS.contains(&name) => Sensitivity::Unredacted,
                    _ => texts,
                };
                (name, redact(value, texts))
            });
            fields.collect()
        }
        other => other,
    }
}

/// Whether a string marks a log line, finding or event as one that `log.redact` does not reach. Those about backups
/// quote URLs and the responses of object stores; the modules of the raft library quote messages with their entries.
///
/// This has to search text: the lines come from a library and from nodes that may run 0.1.0, and neither marks them.
fn is_unredacted(text: &str) -> bool {
    let text = text.to_lowercase();
    text.contains("backup") || text.contains("import from") || text.starts_with("raft::")
}
