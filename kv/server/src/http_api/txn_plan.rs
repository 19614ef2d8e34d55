//! Parses and executes a transaction that is sent to the HTTP API as one JSON request.
//!
//! It runs as a serializable transaction of the client.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};
use skerry_client::Transaction;

use super::reply::{JsonBytes, Refusal, Reply, Result, quote_truncated};

/// The maximum length of each of the lists `if`, `then` and `else`, as in etcd.
const ENTRIES_MAX: usize = 128;
/// The limit on opening brackets and commas in a body. It allows three full lists, with a margin.
const TOKENS_MAX: usize = 3 * ENTRIES_MAX * 8;
/// The memory that the parsed JSON may take for each opening bracket or comma.
const TOKEN_BYTES: usize = 1 << 10;

/// A transaction that runs `then` if all conditions hold, and `otherwise` if not. Each entry begins with its key.
#[derive(Default)]
pub(super) struct TxnPlan {
    conditions: Vec<(Vec<u8>, Condition)>,
    then: Vec<(Vec<u8>, TxnOp)>,
    otherwise: Vec<(Vec<u8>, TxnOp)>,
}

/// A test of a key's current value.
enum Condition {
    Equals(Vec<u8>),
    Exists(bool),
}

/// An operation on one key in a branch of the transaction.
enum TxnOp {
    Get,
    Put(Vec<u8>),
    Delete,
}

/// The JSON response to a transaction.
#[derive(serde::Serialize)]
struct TxnOutcome {
    /// Whether all conditions held.
    succeeded: bool,
    /// The result of each get in the branch that ran.
    values: Vec<Option<JsonBytes>>,
}

impl TxnPlan {
    pub(super) fn parse(body: &[u8]) -> Result<TxnPlan> {
        let tree = serde_json::from_slice(body);
        let tree =
            tree.map_err(|error| Refusal::malformed(format!("the body is not JSON: {error}")))?;

        JsonObject::read("the body".to_string(), tree, |body| {
            Ok(TxnPlan {
                conditions: body.take_list("if", JsonObject::take_condition)?,
                then: body.take_list("then", JsonObject::take_op)?,
                otherwise: body.take_list("else", JsonObject::take_op)?,
            })
        })
    }

    /// Returns the keys of the conditions and of both branches.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Vec<u8>> {
        let operations = self.then.iter().chain(&self.otherwise);
        self.conditions.iter().map(|(key, _)| key).chain(operations.map(|(key, _)| key))
    }

    /// Executes the plan in `txn` without committing it. Fails if the values read exceed `limit` bytes.
    pub(super) async fn run(&self, txn: &mut Transaction, limit: usize) -> Result<Reply> {
        let mut bytes_left = limit;
        let mut charge_read = |value: Option<Vec<u8>>| {
            let value_bytes = value.as_ref().map_or(0, Vec::len);
            bytes_left = bytes_left.checked_sub(value_bytes).ok_or(Refusal::ReadLimitExceeded)?;
            Ok::<_, Refusal>(value)
        };

        let mut succeeded = true;
        for (key, condition) in &self.conditions {
            let value = charge_read(txn.get(key).await?)?;
            succeeded &= match condition {
                Condition::Equals(expected) => value.as_ref() == Some(expected),
                Condition::Exists(expected) => value.is_some() == *expected,
            };
        }

        let branch = if succeeded { &self.then } else { &self.otherwise };
        let mut values = Vec::new();
        for (key, operation) in branch {
            match operation {
                TxnOp::Get => values.push(charge_read(txn.get(key).await?)?.map(JsonBytes)),
                TxnOp::Put(value) => txn.put(key, value.clone())?,
                TxnOp::Delete => txn.delete(key)?,
            }
        }
        Ok(Reply::serialize(&TxnOutcome { succeeded, values }))
    }
}

/// Estimates the memory of the parsed `body`, excluding its strings. Rejects a body with too many entries, whose tree
/// could take a hundred times its size.
pub(super) fn json_tree_bytes(body: &[u8]) -> Result<usize> {
    let mut bytes = body.iter();
    let mut is_in_string = false;
    let mut tokens = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => {
                // Skip the escaped character, which may be a quote.
                bytes.next();
            }
            b'"' => is_in_string = !is_in_string,
            b'{' | b'[' | b',' if !is_in_string => tokens += 1,
            _ => {}
        }
    }

    if tokens > TOKENS_MAX {
        let message = format!("the body has too many entries: each list may have {ENTRIES_MAX}");
        return Err(Refusal::malformed(message));
    }
    Ok(tokens * TOKEN_BYTES)
}

/// A JSON object whose fields are removed as they are parsed. Unlike serde's errors, its errors give the path of the
/// object and never quote a value.
struct JsonObject {
    /// The location of the object for error messages, such as `then[2].key`.
    path: String,
    fields: Map<String, Value>,
}

impl JsonObject {
    /// Parses the object `value` with `take`, and rejects any field that `take` leaves behind.
    fn read<T>(
        path: String,
        value: Value,
        take: impl FnOnce(&mut JsonObject) -> Result<T>,
    ) -> Result<T> {
        let Value::Object(fields) = value else {
            return Err(Refusal::malformed(format!("{path} must be an object")));
        };

        let mut object = JsonObject { path, fields };
        let parsed = take(&mut object)?;
        match object.fields.keys().next() {
            Some(name) => Err(Refusal::malformed(format!(
                "{} cannot have the field {}",
                object.path,
                quote_truncated(name)
            ))),
            None => Ok(parsed),
        }
    }

    fn field_error(&self, expectation: &str) -> Refusal {
        Refusal::malformed(format!("{} needs {expectation}", self.path))
    }

    /// Parses the optional list `name`. Each entry has a key, and `take` parses its other fields.
    fn take_list<T>(
        &mut self,
        name: &str,
        take: fn(&mut JsonObject) -> Result<T>,
    ) -> Result<Vec<(Vec<u8>, T)>> {
        let entries = match self.fields.remove(name) {
            None => Vec::new(),
            Some(Value::Array(entries)) if entries.len() <= ENTRIES_MAX => entries,
            Some(_) => {
                let expectation = format!("'{name}' as a list of at most {ENTRIES_MAX} entries");
                return Err(self.field_error(&expectation));
            }
        };

        let read = |(index, entry)| {
            JsonObject::read(format!("{name}[{index}]"), entry, |object| {
                Ok((object.take_bytes("key")?, take(object)?))
            })
        };
        entries.into_iter().enumerate().map(read).collect()
    }

    /// Parses a key or value, which is either a string or `{"base64": ...}`.
    fn take_bytes(&mut self, name: &str) -> Result<Vec<u8>> {
        match self.fields.remove(name) {
            Some(Value::String(text)) => Ok(text.into_bytes()),
            Some(binary @ Value::Object(_)) => {
                JsonObject::read(format!("{}.{name}", self.path), binary, JsonObject::take_base64)
            }
            _ => {
                let expectation = format!("'{name}' as a string, or as an object with 'base64'");
                Err(self.field_error(&expectation))
            }
        }
    }

    fn take_base64(&mut self) -> Result<Vec<u8>> {
        let field = self.fields.remove("base64");
        let decoded = field.and_then(|text| STANDARD.decode(text.as_str()?).ok());
        decoded.ok_or_else(|| self.field_error("'base64' as standard base64 with padding"))
    }

    fn take_condition(&mut self) -> Result<Condition> {
        match (self.fields.remove("exists"), self.fields.contains_key("value")) {
            (Some(Value::Bool(exists)), false) => Ok(Condition::Exists(exists)),
            (None, true) => self.take_bytes("value").map(Condition::Equals),
            _ => Err(self.field_error("either 'value', or 'exists' as true or false")),
        }
    }

    fn take_op(&mut self) -> Result<TxnOp> {
        match self.fields.remove("op").as_ref().and_then(Value::as_str) {
            Some("get") => Ok(TxnOp::Get),
            Some("put") => self.take_bytes("value").map(TxnOp::Put),
            Some("delete") => Ok(TxnOp::Delete),
            _ => Err(self.field_error("'op' as get, put or delete")),
        }
    }
}
