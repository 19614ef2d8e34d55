//! Executes the operations of the HTTP API through the client: gets, conditional writes, scans and transactions.

use std::time::Duration;

use axum::http::{HeaderName, StatusCode, header};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, StreamExt as _};
use ring::digest::{SHA256, digest};
use serde::Serialize;
use skerry_base::hex::to_hex;
use skerry_base::key_scope::KeyScope;
use skerry_client::{Client, Isolation, Pair, Scan, Swapped, Transaction, Ts};
use skerry_client_core::keys::KeyCodec;
use skerry_client_core::{ClientExt as _, InspectExt as _, TransactionExt as _};
use skerry_proto::codec::KeyMode::{self, Raw, Transactional};
use skerry_storage::account::PAIR_BYTES;

use super::inspect::{Inspect, list_ranges};
use super::reply::{JsonBytes, Refusal, Reply, Result};
use super::txn_plan::TxnPlan;

/// The size limit of a scan page. Only a page with a single pair may exceed it.
pub(super) const PAGE_BYTES: usize = 1 << 20;
/// The length of our entity tags, which are SHA-256 hashes in unpadded base64.
const TAG_CHARS: usize = 43;

/// A parsed request that can be executed, repeatedly if necessary.
pub(super) enum Operation {
    Get(KeyMode, Get),
    Write(KeyMode, Write),
    Scan(KeyMode, Scan, ReadFrom),
    Transaction(Box<TxnPlan>),
    Inspect(KeyMode, Inspect),
    /// Lists the ranges of a caller with this scope.
    Ranges(KeyMode, Option<KeyScope>),
}

impl Operation {
    /// Completes the operation with the request's body: the value of a put, or the JSON of a transaction.
    pub(super) fn set_body(&mut self, body: Bytes) -> Result<()> {
        match self {
            Operation::Write(_, Write { value: Some(value), .. }) => *value = body,
            Operation::Transaction(plan) => plan.parse_body(&body)?,
            _ if body.is_empty() => {}
            _ => return Err(Refusal::malformed("only PUT and POST take a body")),
        }
        Ok(())
    }

    /// Returns whether all keys that the operation may access are inside `scope`.
    pub(super) fn is_within(&self, scope: &KeyScope, client: &Client) -> bool {
        let codec = |mode| KeyCodec::new(mode, client.keyspace());
        let has_key = |mode, key: &[u8]| scope.contains_key(&codec(mode).to_wire(key));
        let has_range = |mode, range: &Scan| {
            let codec = codec(mode);
            scope.contains_range(&codec.to_wire(&range.start), &codec.to_wire_end(&range.end))
        };

        match self {
            Operation::Get(mode, Get { key, .. })
            | Operation::Write(mode, Write { key, .. })
            | Operation::Inspect(mode, Inspect { key, .. }) => has_key(*mode, key),
            Operation::Ranges(..) => true,
            Operation::Scan(mode, scan, _) => has_range(*mode, scan),
            Operation::Transaction(plan) => {
                plan.keys().all(|key| has_key(Transactional, key))
                    && plan.read_ranges.iter().all(|range| has_range(Transactional, range))
            }
        }
    }

    /// Returns the lowest read limit that is worth an attempt.
    pub(super) fn read_bytes_min(&self) -> usize {
        match self {
            Operation::Scan(..) | Operation::Inspect(..) => PAGE_BYTES,
            Operation::Transaction(plan) => plan.read_bytes_min(),
            Operation::Get(..) | Operation::Write(..) | Operation::Ranges(..) => 0,
        }
    }

    /// Makes one attempt, which reads at most `limit` bytes.
    pub(super) async fn run(&self, client: &Client, limit: usize) -> Result<Reply> {
        let client = &client.with_response_limit(limit as u32);

        // Boxed, so that a raw put needs no space for a transaction.
        let attempt: BoxFuture<'_, _> = match self {
            Operation::Ranges(mode, scope) => {
                return Ok(list_ranges(client, *mode, scope.as_ref()));
            }
            Operation::Inspect(mode, inspect) => inspect.run(client, *mode).boxed(),
            Operation::Get(Raw, get) => get.run_raw(client).boxed(),
            Operation::Get(Transactional, get) => get.run_in_snapshot(client).boxed(),
            Operation::Write(Raw, write) => write.run_raw(client).boxed(),
            Operation::Write(Transactional, write) => write.commit(client).boxed(),
            Operation::Scan(mode, scan, from) => scan_page(client, *mode, scan, *from).boxed(),
            Operation::Transaction(plan) if plan.can_write() => plan.commit(client, limit).boxed(),
            Operation::Transaction(plan) => run_read_only(client, plan, limit).boxed(),
        };
        attempt.await
    }
}

/// Runs a plan that cannot write, on the caller's snapshot or else on the latest one.
async fn run_read_only(client: &Client, plan: &TxnPlan, limit: usize) -> Result<Reply> {
    let snapshot = plan.snapshot.map_or(Snapshot::Latest, Snapshot::At);
    let mut txn = ReadFrom { is_nearest: false, snapshot }.begin(client).await?;
    Ok(plan.run(&mut txn, limit).await?.with_timestamp(txn.start_ts()))
}

/// The conditional headers of RFC 9110. Each is `*`, or entity tags separated by commas.
#[derive(Clone)]
pub(super) struct Preconditions {
    pub(super) if_match: Option<String>,
    pub(super) if_none_match: Option<String>,
}

impl Preconditions {
    pub(super) fn is_empty(&self) -> bool {
        self.if_match.is_none() && self.if_none_match.is_none()
    }

    /// Checks `If-Match` against the tag of the current value, which is `None` for a missing key.
    fn check_match(&self, tag: Option<&str>) -> Result<()> {
        let message = match (&self.if_match, tag) {
            (Some(_), None) => "If-Match failed: the key does not exist",
            (Some(list), Some(tag)) if !is_listed(list, tag) => {
                "If-Match failed: the key has a different value"
            }
            _ => return Ok(()),
        };
        Err(Refusal::new(StatusCode::PRECONDITION_FAILED, message))
    }

    /// Returns whether `If-None-Match` lists `tag`.
    fn excludes(&self, tag: &str) -> bool {
        // Only this header accepts weak tags.
        self.if_none_match.as_ref().is_some_and(|list| is_listed(&list.replace("W/", ""), tag))
    }

    /// Fails unless a key with this value may be written.
    fn check(&self, value: Option<&[u8]>) -> Result<()> {
        let tag = value.map(entity_tag);
        self.check_match(tag.as_deref())?;
        if tag.is_some_and(|tag| self.excludes(&tag)) {
            let message = "the key exists, and If-None-Match excludes its value";
            return Err(Refusal::new(StatusCode::PRECONDITION_FAILED, message));
        }
        Ok(())
    }
}

/// Returns whether `text` is a valid entity tag. Our own tags are also accepted without quotes, which are easily lost
/// in a shell.
pub(super) fn is_entity_tag(text: &str) -> bool {
    let text = text.strip_prefix("W/").unwrap_or(text);
    match text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(tag) => tag.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"'),
        None => {
            text.len() == TAG_CHARS
                && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        }
    }
}

/// Returns whether a comma-separated list contains `tag` or `*`, ignoring quotes.
fn is_listed(list: &str, tag: &str) -> bool {
    let tag = tag.trim_matches('"');
    list.split(',')
        .map(|entry| entry.trim().trim_matches('"'))
        .any(|entry| entry == "*" || entry == tag)
}

/// Returns the quoted `ETag` of a value.
fn entity_tag(value: &[u8]) -> String {
    format!("\"{}\"", URL_SAFE_NO_PAD.encode(digest(&SHA256, value)))
}

/// The replica and the snapshot that serve a read.
#[derive(Clone, Copy, Default)]
pub(super) struct ReadFrom {
    /// Whether to read from the nearest replica instead of the leader.
    pub(super) is_nearest: bool,
    pub(super) snapshot: Snapshot,
}

/// The point in time that a read of transactional keys sees.
#[derive(Clone, Copy, Default)]
pub(super) enum Snapshot {
    #[default]
    Latest,
    At(Ts),
    /// This long ago. The nearest replica serves such a read.
    Stale(Duration),
}

impl ReadFrom {
    fn client(self, client: &Client) -> Client {
        client.with_options(client.options().with_nearest_reads(self.is_nearest))
    }

    /// Begins a transaction that only reads. It is serializable without recording its reads.
    async fn begin(self, client: &Client) -> skerry_client::Result<Transaction> {
        let options = client.options().with_nearest_reads(self.is_nearest);
        let client = client.with_options(options.with_isolation(Isolation::Snapshot));
        match self.snapshot {
            Snapshot::Latest => client.begin().await,
            Snapshot::At(timestamp) => client.snapshot_at(timestamp).await,
            Snapshot::Stale(staleness) => client.begin_stale(staleness).await,
        }
    }
}

/// A read of one key.
pub(super) struct Get {
    pub(super) from: ReadFrom,
    pub(super) key: Vec<u8>,
    pub(super) conditions: Preconditions,
    /// Whether to return the remaining time to live in the `Skerry-TTL` header.
    pub(super) with_ttl: bool,
}

impl Get {
    async fn run_raw(&self, client: &Client) -> Result<Reply> {
        let not_found = || Refusal::new(StatusCode::NOT_FOUND, "no such raw key");
        let value = self.from.client(client).raw().get(&self.key).await?;
        let mut reply = self.reply(value.ok_or_else(not_found)?)?;

        if self.with_ttl {
            let ttl_s = client.raw().ttl(&self.key).await?.ok_or_else(not_found)?;
            reply = reply.with_header(HeaderName::from_static("skerry-ttl"), &ttl_s.to_string());
        }
        Ok(reply)
    }

    async fn run_in_snapshot(&self, client: &Client) -> Result<Reply> {
        let txn = self.from.begin(client).await?;
        let reply = match txn.get(&self.key).await? {
            Some(value) => self.reply(value)?,
            // A transaction can begin by finding that a key is missing, so this response needs the timestamp too.
            None => Refusal::new(StatusCode::NOT_FOUND, "no such transactional key").into(),
        };
        Ok(reply.with_timestamp(txn.start_ts()))
    }

    /// Checks the conditions against the key's value, and returns the response.
    fn reply(&self, value: Vec<u8>) -> Result<Reply> {
        let tag = entity_tag(&value);
        self.conditions.check_match(Some(&tag))?;
        let reply = if self.conditions.excludes(&tag) {
            Reply::empty(StatusCode::NOT_MODIFIED)
        } else {
            Reply::value(value)
        };
        Ok(reply.with_header(header::ETAG, &tag))
    }
}

/// A put or delete of one key.
#[derive(Clone)]
pub(super) struct Write {
    pub(super) key: Vec<u8>,
    /// `None` deletes the key.
    pub(super) value: Option<Bytes>,
    pub(super) conditions: Preconditions,
    /// The time to live in seconds, where 0 means no expiry. With `None`, a conditional put keeps the key's expiry, and
    /// a plain put removes it.
    pub(super) ttl_s: Option<u64>,
}

impl Write {
    async fn run_raw(&self, client: &Client) -> Result<Reply> {
        match &self.value {
            _ if !self.conditions.is_empty() => Box::pin(self.compare_and_swap(client)).await?,
            Some(value) => {
                client.raw().put_with_ttl(&self.key, value, self.ttl_s.unwrap_or(0)).await?
            }
            None => Box::pin(client.raw().delete(&self.key)).await?,
        }
        Ok(self.success_reply())
    }

    /// Performs a conditional raw write. Stores compare values and not tags, so this checks the conditions against the
    /// current value and swaps exactly that value. It repeats if the value has changed in between.
    async fn compare_and_swap(&self, client: &Client) -> Result<()> {
        let mut swapped = Swapped::No(client.raw().get(&self.key).await?);
        while let Swapped::No(current_value) = swapped {
            self.conditions.check(current_value.as_deref())?;
            let old = current_value.as_deref();
            let new = self.value.as_deref();
            swapped = match self.ttl_s {
                Some(ttl_s) => client.raw().compare_and_swap(&self.key, old, new, ttl_s).await?,
                None => client.raw().compare_and_swap_keeping_ttl(&self.key, old, new).await?,
            };
        }
        Ok(())
    }

    async fn commit(&self, client: &Client) -> Result<Reply> {
        let attempt = async move |txn: &mut Transaction| self.run_in_txn(txn).await;
        let (reply, commit_ts) = Transaction::run_with_timestamp(client, attempt).await?;
        Ok(reply.with_timestamp(commit_ts))
    }

    async fn run_in_txn(&self, txn: &mut Transaction) -> Result<Reply> {
        if !self.conditions.is_empty() {
            self.conditions.check(txn.get(&self.key).await?.as_deref())?;
        }

        match &self.value {
            Some(value) => txn.put(&self.key, value)?,
            None => txn.delete(&self.key)?,
        }
        Ok(self.success_reply())
    }

    fn success_reply(&self) -> Reply {
        let reply = Reply::empty(StatusCode::NO_CONTENT);
        let Some(value) = &self.value else { return reply };
        reply.with_header(header::ETAG, &entity_tag(value))
    }
}

/// The JSON response to a scan.
#[derive(Serialize)]
struct ScanPage {
    items: Vec<ScanItem>,
    /// The hexadecimal key at which the scan continues. The last page has no cursor.
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

#[derive(Serialize)]
struct ScanItem {
    key: JsonBytes,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<JsonBytes>,
}

async fn scan_page(client: &Client, mode: KeyMode, scan: &Scan, from: ReadFrom) -> Result<Reply> {
    // Read one extra pair to find out whether there is another page.
    let extended_scan = scan.clone().with_limit(scan.limit.map(|limit| limit + 1));
    match mode {
        Raw => fill_page(from.client(client).raw().stream(&extended_scan), scan).await,
        Transactional => {
            let txn = from.begin(client).await?;
            let page = fill_page(txn.stream(&extended_scan), scan).await?;
            Ok(page.with_timestamp(txn.start_ts()))
        }
    }
}

/// Collects pairs into a page until the scan ends, or reaches its limit in pairs or bytes.
async fn fill_page(
    mut pairs: BoxStream<'_, skerry_client::Result<Pair>>,
    scan: &Scan,
) -> Result<Reply> {
    let mut items = Vec::new();
    let mut bytes = 0;
    let has_more = loop {
        let (key, value) = match pairs.next().await.map(|pair| pair.map_err(Refusal::from)) {
            None => break false,
            Some(Err(Refusal::ReadLimitExceeded)) if !items.is_empty() => break true,
            Some(pair) => pair?,
        };

        bytes += PAIR_BYTES + key.len() + value.len();
        let is_too_large = bytes > PAGE_BYTES && !items.is_empty();
        if Some(items.len()) == scan.limit || is_too_large {
            break true;
        }
        items.push(ScanItem {
            key: JsonBytes(key),
            value: (!scan.keys_only).then_some(JsonBytes(value)),
        });
    };

    // In a reverse scan, the last key is the exclusive end of the next page. Otherwise, the next page starts at that
    // key's successor. In both cases, the cursor is never empty.
    let cursor = match items.last() {
        Some(ScanItem { key: JsonBytes(last_key), .. }) if has_more => {
            let suffix = if scan.reverse { "" } else { "00" };
            Some(to_hex(last_key) + suffix)
        }
        _ => None,
    };
    Ok(Reply::serialize(&ScanPage { items, cursor }))
}
