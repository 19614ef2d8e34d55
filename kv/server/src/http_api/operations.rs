//! What a request to the HTTP API does with the client.

use std::sync::Arc;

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
use skerry_client::{Client, Pair, Scan, Swapped, Transaction};
use skerry_client_core::ClientExt as _;
use skerry_client_core::keys::KeyCodec;
use skerry_proto::codec::KeyMode::{self, Raw, Transactional};
use skerry_storage::storage::account::PAIR_BYTES;

use super::reply::{JsonBytes, Refusal, Reply, Result};
use super::txn_plan::TxnPlan;

/// A page of a scan is no larger, unless it has a single pair.
pub(super) const PAGE_BYTES: usize = 1 << 20;
/// SHA-256 in base64.
const TAG_CHARS: usize = 43;

pub(super) enum Operation {
    Get(KeyMode, Get),
    Write(KeyMode, Write),
    Scan(KeyMode, Scan),
    Transaction(Arc<TxnPlan>),
}

impl Operation {
    pub(super) fn set_body(&mut self, body: Bytes) -> Result<()> {
        match self {
            Operation::Write(_, Write { value: Some(value), .. }) => *value = body,
            Operation::Transaction(plan) => *plan = Arc::new(TxnPlan::parse(&body)?),
            _ if body.is_empty() => {}
            _ => return Err(Refusal::malformed("only PUT and POST take a body")),
        }
        Ok(())
    }

    pub(super) fn is_within(&self, scope: &KeyScope, client: &Client) -> bool {
        let form = |mode: &KeyMode| KeyCodec::new(*mode, client.keyspace());
        match self {
            Operation::Get(mode, Get { key, .. }) | Operation::Write(mode, Write { key, .. }) => {
                scope.contains_key(&form(mode).to_wire(key))
            }
            Operation::Scan(mode, scan) => scope.contains_range(
                &form(mode).to_wire(&scan.start),
                &form(mode).to_wire_end(&scan.end),
            ),
            Operation::Transaction(plan) => {
                plan.keys().all(|key| scope.contains_key(&client.txn_codec().to_wire(key)))
            }
        }
    }

    /// Makes one attempt, which reads at most `limit` bytes.
    pub(super) async fn run(&self, client: &Client, limit: usize) -> Result<Reply> {
        let client = &client.with_response_limit(limit as u32);
        // Boxed, so that a raw put needs no space for a transaction.
        let attempt: BoxFuture<'_, _> = match self {
            Operation::Get(mode, get) => get.run(client, *mode).boxed(),
            Operation::Write(Raw, write) => write.run_raw(client).boxed(),
            Operation::Write(Transactional, write) => {
                let write = write.clone();
                client.transaction(async move |txn| write.run_in_txn(txn).await).boxed()
            }
            Operation::Scan(mode, scan) => scan_page(client, *mode, scan).boxed(),
            Operation::Transaction(plan) => {
                let plan = plan.clone();
                client.transaction(async move |txn| plan.run(txn, limit).await).boxed()
            }
        };
        attempt.await
    }
}

/// The headers of RFC 9110: each is `*`, or entity tags separated by commas.
#[derive(Clone)]
pub(super) struct Preconditions {
    pub(super) if_match: Option<String>,
    pub(super) if_none_match: Option<String>,
}

impl Preconditions {
    pub(super) fn is_empty(&self) -> bool {
        self.if_match.is_none() && self.if_none_match.is_none()
    }

    fn check_match(&self, tag: Option<&str>) -> Result<()> {
        let sentence = match (&self.if_match, tag) {
            (Some(_), None) => "the key does not exist, and If-Match needs it to",
            (Some(list), Some(tag)) if !is_listed(list, tag) => {
                "the key has another value than If-Match names"
            }
            _ => return Ok(()),
        };
        Err(Refusal::new(StatusCode::PRECONDITION_FAILED, sentence))
    }

    fn excludes(&self, tag: &str) -> bool {
        // Only this header accepts weak tags.
        self.if_none_match.as_ref().is_some_and(|list| is_listed(&list.replace("W/", ""), tag))
    }

    /// Fails unless a key with this value may be written.
    fn check(&self, value: Option<&[u8]>) -> Result<()> {
        let tag = value.map(entity_tag);
        self.check_match(tag.as_deref())?;
        if tag.is_some_and(|tag| self.excludes(&tag)) {
            let sentence = "the key exists, and If-None-Match excludes its value";
            return Err(Refusal::new(StatusCode::PRECONDITION_FAILED, sentence));
        }
        Ok(())
    }
}

/// Our own tags need no quotes, because a shell easily removes them.
pub(super) fn is_entity_tag(text: &str) -> bool {
    let text = text.strip_prefix("W/").unwrap_or(text);
    match text.strip_prefix('"').and_then(|it| it.strip_suffix('"')) {
        Some(tag) => tag.bytes().all(|it| it.is_ascii_graphic() && it != b'"'),
        None => {
            text.len() == TAG_CHARS
                && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
        }
    }
}

fn is_listed(list: &str, tag: &str) -> bool {
    list.split(',')
        .any(|listed| ["*", tag.trim_matches('"')].contains(&listed.trim().trim_matches('"')))
}

fn entity_tag(value: &[u8]) -> String {
    format!("\"{}\"", URL_SAFE_NO_PAD.encode(digest(&SHA256, value)))
}

pub(super) struct Get {
    pub(super) key: Vec<u8>,
    pub(super) conditions: Preconditions,
    pub(super) with_ttl: bool,
}

impl Get {
    async fn run(&self, client: &Client, mode: KeyMode) -> Result<Reply> {
        let (value, kind) = match mode {
            Raw => (client.get(&self.key).await?, "raw"),
            Transactional => (client.begin().await?.get(&self.key).await?, "transactional"),
        };
        let missing = || Refusal::new(StatusCode::NOT_FOUND, format!("no such {kind} key"));
        let value = value.ok_or_else(missing)?;
        let tag = entity_tag(&value);
        self.conditions.check_match(Some(&tag))?;
        let mut reply = if self.conditions.excludes(&tag) {
            Reply::empty(StatusCode::NOT_MODIFIED)
        } else {
            Reply::value(value)
        };
        if self.with_ttl {
            let left_s = client.ttl(&self.key).await?.ok_or_else(missing)?;
            reply = reply.with_header(HeaderName::from_static("skerry-ttl"), &left_s.to_string());
        }
        Ok(reply.with_header(header::ETAG, &tag))
    }
}

#[derive(Clone)]
pub(super) struct Write {
    pub(super) key: Vec<u8>,
    /// `None` deletes the key.
    pub(super) value: Option<Bytes>,
    pub(super) conditions: Preconditions,
    /// 0 for never. Without it, a conditional put keeps the expiry of the key, and a plain put removes it.
    pub(super) ttl_s: Option<u64>,
}

impl Write {
    async fn run_raw(&self, client: &Client) -> Result<Reply> {
        match &self.value {
            _ if !self.conditions.is_empty() => Box::pin(self.compare_and_swap(client)).await?,
            Some(value) => {
                client.put_with_ttl(&self.key, value.to_vec(), self.ttl_s.unwrap_or(0)).await?
            }
            None => Box::pin(client.delete_many([self.key.clone()])).await?,
        }
        Ok(self.success_reply())
    }

    /// Stores compare values, not tags. So this swaps exactly the value that has passed the conditions.
    async fn compare_and_swap(&self, client: &Client) -> Result<()> {
        let mut swapped = Swapped::No(client.get(&self.key).await?);
        while let Swapped::No(found) = swapped {
            self.conditions.check(found.as_deref())?;
            let old = found.as_deref();
            let new = self.value.as_deref();
            swapped = match self.ttl_s {
                Some(ttl_s) => client.compare_and_swap(&self.key, old, new, ttl_s).await?,
                None => client.compare_and_swap_keeping_ttl(&self.key, old, new).await?,
            };
        }
        Ok(())
    }

    async fn run_in_txn(&self, txn: &mut Transaction) -> Result<Reply> {
        if !self.conditions.is_empty() {
            self.conditions.check(txn.get(&self.key).await?.as_deref())?;
        }
        match &self.value {
            Some(value) => txn.put(&self.key, value.to_vec())?,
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

#[derive(Serialize)]
struct ScanPage {
    items: Vec<ScanItem>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

#[derive(Serialize)]
struct ScanItem {
    key: JsonBytes,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<JsonBytes>,
}

async fn scan_page(client: &Client, mode: KeyMode, scan: &Scan) -> Result<Reply> {
    // One more pair shows whether there is another page.
    let longer = scan.clone().with_limit(scan.limit.map(|limit| limit + 1));
    match mode {
        Raw => fill_page(client.stream(&longer), scan).await,
        Transactional => fill_page(client.begin().await?.stream(&longer), scan).await,
    }
}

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
        if Some(items.len()) == scan.limit || bytes > PAGE_BYTES && !items.is_empty() {
            break true;
        }
        items.push(ScanItem {
            key: JsonBytes(key),
            value: (!scan.keys_only).then_some(JsonBytes(value)),
        });
    };
    // The end of the next page in a reverse scan, and otherwise its start. So it is never empty.
    let boundary = |last: &ScanItem| to_hex(&last.key.0) + if scan.reverse { "" } else { "00" };
    let cursor = items.last().filter(|_| has_more).map(boundary);
    Ok(Reply::serialize(&ScanPage { items, cursor }))
}
