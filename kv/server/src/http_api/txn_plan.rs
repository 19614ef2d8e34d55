//! A transaction in one request to the HTTP API: its JSON, and how it runs.
//!
//! Snapshot isolation alone would let two transactions each test a key that the other writes. So one that writes also
//! prewrites a lock on every key that it has read, which fails if the key has changed. One that only reads needs none.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};
use skerry_client::Transaction;
use skerry_client_core::TransactionExt as _;

use super::reply::{JsonBytes, Refusal, Reply, Result, quote_truncated};

/// The length of each list, as in etcd.
const ENTRIES_MAX: usize = 128;
/// The opening brackets and commas of three full lists, with a margin; and the memory that each may take once parsed.
const TOKENS_MAX: usize = 3 * ENTRIES_MAX * 8;
const TOKEN_BYTES: usize = 1 << 10;

#[derive(Default)]
pub(super) struct TxnPlan {
    conditions: Vec<(Vec<u8>, Condition)>,
    then: Vec<(Vec<u8>, TxnOp)>,
    otherwise: Vec<(Vec<u8>, TxnOp)>,
}

enum Condition {
    Equals(Vec<u8>),
    Exists(bool),
}

enum TxnOp {
    Get,
    Put(Vec<u8>),
    Delete,
}

#[derive(serde::Serialize)]
struct TxnOutcome {
    succeeded: bool,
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

    pub(super) fn keys(&self) -> impl Iterator<Item = &Vec<u8>> {
        let steps = self.then.iter().chain(&self.otherwise);
        self.conditions.iter().map(|(key, _)| key).chain(steps.map(|(key, _)| key))
    }

    /// Does all but the commit, and reads at most `limit` bytes.
    pub(super) async fn run(&self, txn: &mut Transaction, mut limit: usize) -> Result<Reply> {
        let mut counted = |value: Option<Vec<u8>>| {
            limit = limit
                .checked_sub(value.as_ref().map_or(0, Vec::len))
                .ok_or(Refusal::ReadLimitExceeded)?;
            Ok::<_, Refusal>(value)
        };
        let mut succeeded = true;
        let mut values = Vec::new();
        for (key, condition) in &self.conditions {
            let value = counted(txn.get_and_watch(key).await?)?;
            succeeded &= match condition {
                Condition::Equals(expected) => value.as_ref() == Some(expected),
                Condition::Exists(expected) => value.is_some() == *expected,
            };
        }
        for (key, step) in if succeeded { &self.then } else { &self.otherwise } {
            match step {
                TxnOp::Get => values.push(counted(txn.get_and_watch(key).await?)?.map(JsonBytes)),
                TxnOp::Put(value) => txn.put(key, value.clone())?,
                TxnOp::Delete => txn.delete(key)?,
            }
        }
        Ok(Reply::serialize(&TxnOutcome { succeeded, values }))
    }
}

/// Returns the memory that parsing `body` takes besides its strings. Unchecked, it could be a hundred times the body.
pub(super) fn json_tree_bytes(body: &[u8]) -> Result<usize> {
    let mut bytes = body.iter();
    let mut is_in_string = false;
    let mut tokens = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'"' => is_in_string = !is_in_string,
            b'{' | b'[' | b',' if !is_in_string => tokens += 1,
            _ => {}
        }
    }
    let too_many = || {
        Refusal::malformed(format!(
            "the body has too many entries: each list may have {ENTRIES_MAX}"
        ))
    };
    (tokens <= TOKENS_MAX).then_some(tokens * TOKEN_BYTES).ok_or_else(too_many)
}

/// A JSON object whose fields are taken one by one. Unlike serde's errors, its own name the place and quote no value.
struct JsonObject {
    path: String,
    fields: Map<String, Value>,
}

impl JsonObject {
    fn read<T>(
        path: String,
        value: Value,
        take: impl FnOnce(&mut JsonObject) -> Result<T>,
    ) -> Result<T> {
        let Value::Object(fields) = value else {
            return Err(Refusal::malformed(format!("{path} must be an object")));
        };
        let mut object = JsonObject { path, fields };
        let taken = take(&mut object)?;
        match object.fields.keys().next() {
            Some(name) => Err(Refusal::malformed(format!(
                "{} cannot have the field {}",
                object.path,
                quote_truncated(name)
            ))),
            None => Ok(taken),
        }
    }

    fn field_error(&self, what: &str) -> Refusal {
        Refusal::malformed(format!("{} needs {what}", self.path))
    }

    fn take_list<T>(
        &mut self,
        name: &str,
        take: fn(&mut JsonObject) -> Result<T>,
    ) -> Result<Vec<(Vec<u8>, T)>> {
        let entries = match self.fields.remove(name) {
            None => Vec::new(),
            Some(Value::Array(entries)) if entries.len() <= ENTRIES_MAX => entries,
            Some(_) => {
                return Err(self
                    .field_error(&format!("'{name}' as a list of at most {ENTRIES_MAX} entries")));
            }
        };
        let read = |(index, entry)| {
            JsonObject::read(format!("{name}[{index}]"), entry, |it| {
                Ok((it.take_bytes("key")?, take(it)?))
            })
        };
        entries.into_iter().enumerate().map(read).collect()
    }

    fn take_bytes(&mut self, name: &str) -> Result<Vec<u8>> {
        match self.fields.remove(name) {
            Some(Value::String(text)) => Ok(text.into_bytes()),
            Some(binary @ Value::Object(_)) => {
                JsonObject::read(format!("{}.{name}", self.path), binary, |it| {
                    let decoded = it
                        .fields
                        .remove("base64")
                        .and_then(|text| STANDARD.decode(text.as_str()?).ok());
                    decoded
                        .ok_or_else(|| it.field_error("'base64' as standard base64 with padding"))
                })
            }
            _ => {
                Err(self
                    .field_error(&format!("'{name}' as a string, or as an object with 'base64'")))
            }
        }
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
