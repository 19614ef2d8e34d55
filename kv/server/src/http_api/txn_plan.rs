//! Parses and executes the body of `POST /kv/txn`: conditions, two branches, and what the caller has read before.
//!
//! A transaction can span requests without any state on the node. The caller reads a snapshot, and then posts its
//! writes with the keys and ranges that it has read. The node begins a new transaction, which continues only if those
//! reads still return the same data, and which validates them again when it commits. So the caller's whole transaction
//! takes effect at the commit timestamp.
//!
//! **Invariant.** A caller's snapshot is never the start timestamp of a write, because other callers may name the same
//! one. Checked by `callers_that_share_a_snapshot_commit_separately`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::value::RawValue;
use skerry_client::{Client, Scan, Transaction, Ts};
use skerry_client_core::{CONCURRENT_READS_MAX, TransactionExt as _};
use skerry_storage::account::PAIR_BYTES;

use super::reply::{JsonBytes, Refusal, Reply, Result, quote_truncated};

/// How many entries the lists of a request may have together. It bounds the memory and the locks of one request.
const ENTRIES_MAX: usize = 10_000;
/// The limit on opening brackets and commas in a body. A valid entry has at most six.
const TOKENS_MAX: usize = 7 * ENTRIES_MAX;
/// The memory of an entry besides its strings: in the plan, in the transaction, and in the requests to stores.
const ENTRY_BYTES: usize = 1_536;
/// From this read limit on, values that are too large to be read together are read in smaller groups. Below it, another
/// attempt with a higher limit is cheaper.
const GROUPED_READS_LIMIT: usize = 1 << 20;
/// The read limit with which ranges or many keys are first validated. With less, each response would have few pairs.
const VALIDATION_BYTES: usize = 128 << 10;

/// A transaction that runs `then` if all conditions hold, and `otherwise` if not. Each entry begins with its key.
#[derive(Default)]
pub(super) struct TxnPlan {
    /// The snapshot that the caller has read, from the parameter `at`.
    pub(super) snapshot: Option<Ts>,
    /// The keys and ranges that must be unchanged since the snapshot.
    read_keys: Vec<Vec<u8>>,
    pub(super) read_ranges: Vec<Scan>,
    conditions: Vec<(Vec<u8>, Condition)>,
    then: Vec<(Vec<u8>, TxnOp)>,
    otherwise: Vec<(Vec<u8>, TxnOp)>,
}

/// An entry of the list `read`.
enum Read {
    Key(Vec<u8>),
    Range(Scan),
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
    Add(i64),
}

/// The JSON response to a transaction.
#[derive(serde::Serialize)]
struct TxnOutcome {
    /// Whether all conditions held.
    succeeded: bool,
    /// The result of each get and add in the branch that ran.
    values: Vec<Option<JsonBytes>>,
}

impl TxnPlan {
    /// Returns a plan without entries, for [`TxnPlan::parse_body`] to fill.
    pub(super) fn new(snapshot: Option<Ts>) -> TxnPlan {
        TxnPlan { snapshot, ..TxnPlan::default() }
    }

    pub(super) fn parse_body(&mut self, body: &[u8]) -> Result<()> {
        let body = serde_json::from_slice(body)
            .map_err(|error| Refusal::malformed(format!("the body is not JSON: {error}")))?;

        JsonObject::read("the body".to_string(), Json::parse(body), |body| {
            for read in body.take_list("read", JsonObject::take_read)? {
                match read {
                    Read::Key(key) => self.read_keys.push(key),
                    Read::Range(range) => self.read_ranges.push(range),
                }
            }
            self.conditions = body.take_list("if", JsonObject::take_condition)?;
            self.then = body.take_list("then", JsonObject::take_op)?;
            self.otherwise = body.take_list("else", JsonObject::take_op)?;
            Ok(())
        })?;

        if self.keys().count() + self.read_ranges.len() > ENTRIES_MAX {
            return Err(too_many_entries());
        }

        let has_reads = !self.read_keys.is_empty() || !self.read_ranges.is_empty();
        if has_reads && self.snapshot.is_none() {
            let message = "'read' needs the parameter at, with the Skerry-Timestamp of those reads";
            return Err(Refusal::malformed(message));
        }
        Ok(())
    }

    /// Returns the single keys of all lists.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Vec<u8>> {
        let tested_keys = self.conditions.iter().map(|(key, _)| key);
        let branch_keys = self.then.iter().chain(&self.otherwise).map(|(key, _)| key);
        self.read_keys.iter().chain(tested_keys).chain(branch_keys)
    }

    /// Returns whether either branch has a write.
    pub(super) fn can_write(&self) -> bool {
        let mut operations = self.then.iter().chain(&self.otherwise);
        operations.any(|(_, operation)| !matches!(operation, TxnOp::Get))
    }

    /// Returns the lowest read limit that is worth an attempt.
    pub(super) fn read_bytes_min(&self) -> usize {
        let validated_bytes =
            self.read_keys.len() * PAIR_BYTES + self.read_ranges.len() * VALIDATION_BYTES;
        validated_bytes.min(VALIDATION_BYTES).max(self.fetches_max() * PAIR_BYTES)
    }

    /// Returns how many responses the validation may hold at the same time, each as large as the read limit.
    pub(super) fn concurrent_validations(&self) -> usize {
        let reads = self.read_keys.len() + self.read_ranges.len() + self.fetches_max();
        if self.can_write() { reads.min(CONCURRENT_READS_MAX) } else { 0 }
    }

    /// Returns how many values the conditions and branches fetch at most.
    fn fetches_max(&self) -> usize {
        let operations = self.then.iter().chain(&self.otherwise);
        self.conditions.len() + operations.filter(|(_, operation)| operation.reads()).count()
    }

    /// Executes the plan in a new transaction and commits it, again after each conflict.
    pub(super) async fn commit(&self, client: &Client, limit: usize) -> Result<Reply> {
        let attempt = async move |txn: &mut Transaction| {
            // Only the caller can repeat its reads, so a conflict here ends the retries. If the commit finds a change
            // in them, the next attempt finds it here.
            if let Some(snapshot) = self.snapshot {
                txn.continue_from(snapshot, &self.read_keys, &self.read_ranges).await?;
            }
            self.run(txn, limit).await
        };

        let (reply, commit_ts) = Transaction::run_with_timestamp(client, attempt).await?;
        Ok(reply.with_timestamp(commit_ts))
    }

    /// Tests the conditions and runs a branch in `txn`, without committing. Fails if the values that it reads, or those
    /// that it returns, exceed `limit` bytes.
    pub(super) async fn run(&self, txn: &mut Transaction, limit: usize) -> Result<Reply> {
        let mut known = KnownValues { values: BTreeMap::new(), fetched_bytes: 0, limit };

        known.fetch(txn, self.conditions.iter().map(|(key, _)| &key[..]).collect()).await?;
        let succeeded = self.conditions.iter().all(|(key, condition)| match condition {
            Condition::Equals(expected) => known.get(key) == Some(&expected[..]),
            Condition::Exists(expected) => known.get(key).is_some() == *expected,
        });

        let branch = if succeeded { &self.then } else { &self.otherwise };
        known.fetch(txn, keys_to_fetch(branch)).await?;

        let mut values = Vec::new();
        let mut returned_bytes = 0;
        for (key, operation) in branch {
            match operation {
                TxnOp::Get => {}
                TxnOp::Put(value) => known.write(txn, key, Some(Cow::Borrowed(value)))?,
                TxnOp::Delete => known.write(txn, key, None)?,
                TxnOp::Add(delta) => {
                    let sum = add(key, known.get(key), *delta)?;
                    known.write(txn, key, Some(Cow::Owned(sum.to_string().into_bytes())))?;
                }
            }

            if operation.reads() {
                // A value is fetched once, but may be returned many times.
                let value = known.get(key);
                returned_bytes += value.map_or(0, <[u8]>::len);
                if returned_bytes > limit {
                    return Err(Refusal::ReadLimitExceeded);
                }
                values.push(value.map(|value| JsonBytes(value.to_vec())));
            }
        }
        Ok(Reply::serialize(&TxnOutcome { succeeded, values }))
    }
}

impl TxnOp {
    /// Returns whether the operation needs the key's value, and adds an entry to the response.
    fn reads(&self) -> bool {
        matches!(self, TxnOp::Get | TxnOp::Add(_))
    }
}

/// Returns the keys that a branch reads before it has written them.
fn keys_to_fetch(branch: &[(Vec<u8>, TxnOp)]) -> BTreeSet<&[u8]> {
    let mut seen_keys = BTreeSet::new();
    let first_operations = branch.iter().filter(|(key, _)| seen_keys.insert(key));
    first_operations.filter(|(_, operation)| operation.reads()).map(|(key, _)| &key[..]).collect()
}

/// Adds `delta` to the decimal value of `key`. A missing key counts as 0.
fn add(key: &[u8], value: Option<&[u8]>, delta: i64) -> Result<i64> {
    let refusal = |reason| {
        let key = quote_truncated(&String::from_utf8_lossy(key));
        Refusal::malformed(format!("cannot add to {key}: {reason} a signed 64-bit integer"))
    };

    let text = std::str::from_utf8(value.unwrap_or(b"0")).unwrap_or_default();
    let number: i64 = text.parse().map_err(|_| refusal("its value is not"))?;
    number.checked_add(delta).ok_or_else(|| refusal("the sum does not fit into"))
}

/// The values that one attempt has fetched or written. The transaction itself does not cache what it reads.
struct KnownValues<'a> {
    values: BTreeMap<&'a [u8], Option<Cow<'a, [u8]>>>,
    fetched_bytes: usize,
    /// The most bytes that may be fetched.
    limit: usize,
}

impl<'a> KnownValues<'a> {
    /// Fetches those keys that are not known yet, in one round trip if their values are small enough.
    async fn fetch(&mut self, txn: &Transaction, keys: BTreeSet<&'a [u8]>) -> Result<()> {
        let keys: Vec<_> = keys.into_iter().filter(|key| !self.values.contains_key(key)).collect();

        let mut groups = vec![&keys[..]];
        while let Some(group) = groups.pop() {
            let can_split = group.len() > 1 && self.limit >= GROUPED_READS_LIMIT;
            let mut found = match txn.get_many(group).await {
                // One region may exceed its share of the limit although all values together are within it.
                Err(error) if error.is_response_too_large() && can_split => {
                    groups.extend(group.chunks(group.len().div_ceil(2)));
                    continue;
                }
                found => found?,
            };

            self.fetched_bytes += found.values().map(Vec::len).sum::<usize>();
            if self.fetched_bytes > self.limit {
                return Err(Refusal::ReadLimitExceeded);
            }
            self.values.extend(group.iter().map(|&key| (key, found.remove(key).map(Cow::Owned))));
        }
        Ok(())
    }

    /// Returns the value of a key, which must have been fetched or written.
    fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.values[key].as_deref()
    }

    /// Writes a key in `txn`. `None` deletes it.
    fn write(
        &mut self,
        txn: &mut Transaction,
        key: &'a [u8],
        value: Option<Cow<'a, [u8]>>,
    ) -> Result<()> {
        match &value {
            Some(value) => txn.put(key, value)?,
            None => txn.delete(key)?,
        }
        self.values.insert(key, value);
        Ok(())
    }
}

/// Returns the memory that parsing and executing `body` take, excluding its strings. Rejects a body with far too many
/// entries, before any of them takes memory.
pub(super) fn entries_bytes(body: &[u8]) -> Result<usize> {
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
        return Err(too_many_entries());
    }
    // Each entry has an opening bracket, and follows a comma or the bracket of its list.
    Ok(ENTRIES_MAX.min(tokens / 2) * ENTRY_BYTES)
}

fn too_many_entries() -> Refusal {
    let message =
        format!("a request may have at most {ENTRIES_MAX} entries in all its lists together");
    Refusal::too_large(message)
}

/// One level of a JSON value. Its members stay text until they are needed, because the tree of a whole body could take
/// a hundred times its size.
enum Json<'a> {
    Object(BTreeMap<String, &'a RawValue>),
    List(Vec<&'a RawValue>),
    String(String),
    Bool(bool),
    Integer(i64),
    /// A value that no field accepts, such as `null` or a fraction.
    Other,
}

impl<'a> Json<'a> {
    fn parse(value: &'a RawValue) -> Json<'a> {
        let text = value.get();
        let parsed = match text.chars().next() {
            Some('{') => serde_json::from_str(text).map(Json::Object),
            Some('[') => serde_json::from_str(text).map(Json::List),
            Some('"') => serde_json::from_str(text).map(Json::String),
            Some('t' | 'f') => serde_json::from_str(text).map(Json::Bool),
            _ => serde_json::from_str(text).map(Json::Integer),
        };
        parsed.unwrap_or(Json::Other)
    }
}

/// A JSON object whose fields are removed as they are parsed. Unlike serde's errors, its errors give the path of the
/// object and never quote a value.
struct JsonObject<'a> {
    /// The location of the object for error messages, such as `then[2].key`.
    path: String,
    fields: BTreeMap<String, &'a RawValue>,
}

impl<'a> JsonObject<'a> {
    /// Parses the object `value` with `take`, and rejects any field that `take` leaves behind.
    fn read<T>(
        path: String,
        value: Json<'a>,
        take: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let Json::Object(fields) = value else {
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

    fn take(&mut self, name: &str) -> Option<Json<'a>> {
        self.fields.remove(name).map(Json::parse)
    }

    /// Parses the optional list `name`, each of whose entries is an object for `take`.
    fn take_list<T>(&mut self, name: &str, take: fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let entries = match self.take(name) {
            None => Vec::new(),
            Some(Json::List(entries)) => entries,
            Some(_) => return Err(self.field_error(&format!("'{name}' as a list"))),
        };

        let read =
            |(index, entry)| JsonObject::read(format!("{name}[{index}]"), Json::parse(entry), take);
        entries.into_iter().enumerate().map(read).collect()
    }

    /// Parses a key or value, which is either a string or `{"base64": ...}`.
    fn take_bytes(&mut self, name: &str) -> Result<Vec<u8>> {
        match self.take(name) {
            Some(Json::String(text)) => Ok(text.into_bytes()),
            Some(binary @ Json::Object(_)) => {
                JsonObject::read(format!("{}.{name}", self.path), binary, JsonObject::take_base64)
            }
            _ => {
                let expectation = format!("'{name}' as a string, or as an object with 'base64'");
                Err(self.field_error(&expectation))
            }
        }
    }

    fn take_optional_bytes(&mut self, name: &str) -> Result<Option<Vec<u8>>> {
        self.fields.contains_key(name).then(|| self.take_bytes(name)).transpose()
    }

    fn take_base64(&mut self) -> Result<Vec<u8>> {
        let decoded = match self.take("base64") {
            Some(Json::String(text)) => STANDARD.decode(text).ok(),
            _ => None,
        };
        decoded.ok_or_else(|| self.field_error("'base64' as standard base64 with padding"))
    }

    fn take_read(&mut self) -> Result<Read> {
        if let Some(key) = self.take_optional_bytes("key")? {
            return Ok(Read::Key(key));
        }

        let range = match self.take_optional_bytes("prefix")? {
            Some(prefix) => Scan::prefix(prefix),
            None => Scan::range(
                self.take_optional_bytes("start")?.unwrap_or_default(),
                self.take_optional_bytes("end")?.unwrap_or_default(),
            ),
        };
        match self.take("keys_only") {
            None => Ok(Read::Range(range)),
            Some(Json::Bool(keys_only)) => Ok(Read::Range(range.with_keys_only(keys_only))),
            Some(_) => Err(self.field_error("'keys_only' as true or false")),
        }
    }

    fn take_condition(&mut self) -> Result<(Vec<u8>, Condition)> {
        let key = self.take_bytes("key")?;
        let condition = match (self.take("exists"), self.take_optional_bytes("value")?) {
            (Some(Json::Bool(exists)), None) => Condition::Exists(exists),
            (None, Some(value)) => Condition::Equals(value),
            _ => return Err(self.field_error("either 'value', or 'exists' as true or false")),
        };
        Ok((key, condition))
    }

    fn take_op(&mut self) -> Result<(Vec<u8>, TxnOp)> {
        let key = self.take_bytes("key")?;
        let operation = match self.take("op") {
            Some(Json::String(name)) if name == "get" => TxnOp::Get,
            Some(Json::String(name)) if name == "put" => TxnOp::Put(self.take_bytes("value")?),
            Some(Json::String(name)) if name == "delete" => TxnOp::Delete,
            Some(Json::String(name)) if name == "add" => match self.take("delta") {
                Some(Json::Integer(delta)) => TxnOp::Add(delta),
                _ => return Err(self.field_error("'delta' as a signed 64-bit integer")),
            },
            _ => return Err(self.field_error("'op' as get, put, delete or add")),
        };
        Ok((key, operation))
    }
}
