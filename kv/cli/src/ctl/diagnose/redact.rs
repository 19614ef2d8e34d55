//! Replaces keys, values and secrets with question marks in the JSON that goes into a bug report.

use serde_json::{Map, Value};

/// Fields that contain keys, or the parts of requests that the audit log and error messages quote.
const SENSITIVE_FIELDS: [&str; 6] =
    ["start_key", "end_key", "first_unresolved_key", "request", "body", "detail"];
/// Fields about backups, which quote URLs and the responses of object stores.
const BACKUP_FIELDS: [&str; 3] = ["backups", "recovery_point", "standby"];
/// Fields whose values are constants in the source code. The module and line number identify a log message even after
/// its text is removed.
const CONSTANT_FIELDS: [&str; 9] =
    ["level", "module", "method", "check", "origin", "kind", "desc", "phase", "state"];

/// Health checks whose findings and events quote the URLs of backups and imports, or the responses of object stores.
const UNREDACTED_CHECKS: [&str; 2] = ["backups", "alarms"];
/// Modules, with their children, whose log lines quote the same. The raft library quotes messages with their entries.
const UNREDACTED_MODULES: [&str; 4] = [
    "raft",
    "skerry_backup",
    "skerry_admin::service",
    // Logs the alarms that commands raise.
    "skerry_scheduler::api::health",
];

/// What the strings of a document may contain, outside the fields listed above.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sensitivity {
    /// Only names, addresses and settings.
    Harmless,
    /// Keys, but only between the markers that `log.redact` adds. See [`has_unredacted_origin`] for exceptions.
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
    let has_unmarked_data = sensitivity == Sensitivity::Redacted && has_unredacted_origin(&fields);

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

/// Whether an object is a log line, finding or event from a part of the program that `log.redact` does not cover.
fn has_unredacted_origin(fields: &Map<String, Value>) -> bool {
    let field = |name: &str| fields.get(name).and_then(Value::as_str);

    if let Some(module) = field("module") {
        return UNREDACTED_MODULES.iter().any(|parent| is_within_module(module, parent));
    }
    if let Some(check) = field("check").or(field("origin")) {
        return UNREDACTED_CHECKS.contains(&check);
    }

    // An old saved event names no origin, and so may have any.
    fields.contains_key("at_ms") && fields.contains_key("text")
}

fn is_within_module(module: &str, parent: &str) -> bool {
    module.strip_prefix(parent).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_origin_of_a_message_decides_whether_it_is_kept_and_its_words_do_not() {
        let cases = [
            (json!({ "module": "skerry_backup::service" }), false),
            (json!({ "module": "raft::raw_node" }), false),
            (json!({ "module": "raft_engine::purge" }), true),
            (json!({ "check": "backups" }), false),
            (json!({ "check": "locks" }), true),
            (json!({ "at_ms": 1, "origin": "alarms" }), false),
            (json!({ "at_ms": 1, "origin": "cluster" }), true),
            (json!({ "at_ms": 1 }), false),
        ];

        for (mut object, is_kept) in cases {
            for text in ["s3://secret failed", "the host backup-1 is down"] {
                object["text"] = text.into();
                let redacted = redact(object.clone(), Sensitivity::Redacted);
                assert_eq!(redacted["text"], if is_kept { text } else { "?" }, "{object}");
            }
        }
    }
}
