//! Parses the method, path, parameters and headers of a request into an [`Operation`].

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use skerry_base::hex::from_hex;
use skerry_base::key_scope::KeyScope;
use skerry_client::{Scan, Start, Ts, WatchOptions};
use skerry_proto::codec::KeyMode::{self, Raw, Transactional};
use skerry_proto::region::compare_ends;

use super::inspect::Inspect;
use super::operations::{Get, Operation, Preconditions, ReadFrom, Snapshot, Write, is_entity_tag};
use super::reply::{KEY_HINT, Refusal, Result, quote_truncated};
use super::txn_plan::TxnPlan;

const DEFAULT_TIMEOUT_S: u64 = 10;
/// The longest timeout that a request may set. Stores end every call after a minute.
const TIMEOUT_S_MAX: u64 = 60;
/// The oldest snapshot that a stale read may request, in seconds.
const STALE_S_MAX: u64 = 60;
/// The number of pairs in a scan page if the request sets no limit.
const DEFAULT_LIMIT: u64 = 100;
const LIMIT_MAX: u64 = 1_000;
/// How many query parameters are parsed. No valid request has this many.
const PARAMETERS_MAX: usize = 16;

/// The endpoint that a request's method and path select.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Get(KeyMode),
    Put(KeyMode),
    Delete(KeyMode),
    Scan(KeyMode),
    Watch(KeyMode),
    Inspect(KeyMode),
    Ranges(KeyMode),
    Transaction,
    OpenApi,
}

impl Route {
    pub(super) fn parse(method: &Method, path: &str) -> Result<Route> {
        // Skip the empty segment before the first slash, and `kv`.
        let mut segments = path.split('/').skip(2);
        let name = segments.next().unwrap_or_default();
        let has_key = segments.next().is_some();
        let mode = if name == "raw" { Raw } else { Transactional };

        match (name, has_key, method.as_str()) {
            ("raw" | "txn", true, "GET" | "HEAD") => Ok(Route::Get(mode)),
            ("raw" | "txn", true, "PUT") => Ok(Route::Put(mode)),
            ("raw" | "txn", true, "DELETE") => Ok(Route::Delete(mode)),
            ("raw" | "txn", true, _) => Err(Refusal::MethodNotAllowed("GET, HEAD, PUT, DELETE")),
            ("raw" | "txn", false, "GET" | "HEAD") => Ok(Route::Scan(mode)),
            ("txn", false, "POST") => Ok(Route::Transaction),
            ("raw", false, "PUT" | "DELETE") => Err(Refusal::MissingKey("GET, HEAD")),
            ("txn", false, "PUT" | "DELETE") => Err(Refusal::MissingKey("GET, HEAD, POST")),
            ("txn", false, _) => Err(Refusal::MethodNotAllowed("GET, HEAD, POST")),
            ("watch", _, "GET") if path == "/kv/watch/raw" => Ok(Route::Watch(Raw)),
            ("watch", _, "GET") if path == "/kv/watch/txn" => Ok(Route::Watch(Transactional)),
            ("watch", _, "GET") => Err(Refusal::new(
                StatusCode::NOT_FOUND,
                "watches are at /kv/watch/raw and /kv/watch/txn",
            )),
            ("watch", _, _) => Err(Refusal::MethodNotAllowed("GET")),
            ("inspect" | "ranges", _, "GET" | "HEAD") => match path {
                "/kv/inspect/raw" => Ok(Route::Inspect(Raw)),
                "/kv/inspect/txn" => Ok(Route::Inspect(Transactional)),
                "/kv/ranges/raw" => Ok(Route::Ranges(Raw)),
                "/kv/ranges/txn" => Ok(Route::Ranges(Transactional)),
                _ => Err(Refusal::new(
                    StatusCode::NOT_FOUND,
                    format!("use /kv/{name}/raw or /kv/{name}/txn"),
                )),
            },
            ("inspect" | "ranges", _, _) => Err(Refusal::MethodNotAllowed("GET, HEAD")),
            ("openapi.json", false, "GET" | "HEAD") => Ok(Route::OpenApi),
            ("raw" | "openapi.json", false, _) => Err(Refusal::MethodNotAllowed("GET, HEAD")),
            _ => {
                let message =
                    "keys are at /kv/raw/KEY and /kv/txn/KEY, as /kv/openapi.json describes";
                Err(Refusal::new(StatusCode::NOT_FOUND, message))
            }
        }
    }

    /// Returns the label for metrics.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Route::Get(Raw) => "raw_get",
            Route::Put(Raw) => "raw_put",
            Route::Delete(Raw) => "raw_delete",
            Route::Scan(Raw) => "raw_scan",
            Route::Watch(Raw) => "raw_watch",
            Route::Get(_) => "txn_get",
            Route::Put(_) => "txn_put",
            Route::Delete(_) => "txn_delete",
            Route::Scan(_) => "txn_scan",
            Route::Watch(_) => "txn_watch",
            Route::Inspect(_) => "inspect",
            Route::Ranges(_) => "ranges",
            Route::Transaction => "transaction",
            Route::OpenApi => "openapi",
        }
    }
}

/// Everything that a request specifies outside its body.
pub(super) struct ParsedRequest {
    pub(super) keyspace: Option<String>,
    pub(super) timeout: Duration,
    /// The operation, which [`Operation::set_body`] must still complete.
    pub(super) operation: Operation,
    /// The options of a watch request. If set, `operation` is a scan of the same range, which is used only for the
    /// access check.
    pub(super) watch: Option<WatchOptions>,
}

impl ParsedRequest {
    /// `scope` has the caller's ranges, if it is a limited client.
    pub(super) fn parse(
        route: Route,
        head: &Parts,
        scope: Option<&KeyScope>,
    ) -> Result<ParsedRequest> {
        let mut query = Query::parse(head.uri.query().unwrap_or_default())?;
        let conditions = Preconditions {
            if_match: parse_entity_tags(&head.headers, "If-Match")?,
            if_none_match: parse_entity_tags(&head.headers, "If-None-Match")?,
        };

        let mut watch = None;
        let operation = match route {
            Route::Get(mode) => {
                let with_ttl = mode == Raw && query.flag("with_ttl")?;
                let from = query.read_from(mode)?;
                Operation::Get(
                    mode,
                    Get { from, key: query.key(head.uri.path())?, conditions, with_ttl },
                )
            }
            // The tail of a resumed upload would replace the whole value.
            Route::Put(_) if head.headers.contains_key("content-range") => {
                return Err(Refusal::malformed(
                    "Content-Range is not supported; put the whole value",
                ));
            }
            Route::Put(mode) | Route::Delete(mode) => {
                let ttl_s = match route {
                    Route::Put(Raw) => query.number("ttl", 0..=u32::MAX.into())?,
                    _ => None,
                };
                let value = if route == Route::Put(mode) { Some(Bytes::new()) } else { None };
                let key = query.key(head.uri.path())?;
                Operation::Write(mode, Write { key, value, conditions, ttl_s })
            }
            _ if !conditions.is_empty() => {
                return Err(Refusal::malformed(
                    "If-Match and If-None-Match are only for a single key",
                ));
            }
            Route::Scan(_) if query.remaining.contains_key("key") => {
                return Err(Refusal::malformed(format!("this path scans; {KEY_HINT}")));
            }
            Route::Scan(mode) => Operation::Scan(mode, query.scan()?, query.read_from(mode)?),
            Route::Watch(mode) => {
                let options = watch.insert(query.watch(mode, &head.headers));
                let range = Scan::range(options.start.clone(), options.end.clone());
                Operation::Scan(mode, range, ReadFrom::default())
            }
            Route::Inspect(mode) => {
                let key = query.bytes("key").unwrap_or_default();
                Operation::Inspect(mode, Inspect { key, scope: scope.cloned() })
            }
            Route::Ranges(mode) => Operation::Ranges(mode, scope.cloned()),
            Route::Transaction | Route::OpenApi => {
                Operation::Transaction(Box::new(TxnPlan::new(query.snapshot()?)))
            }
        };

        let timeout_s = query.number("timeout", 1..=TIMEOUT_S_MAX)?.unwrap_or(DEFAULT_TIMEOUT_S);
        let keyspace = query.text("keyspace");
        query.finish()?;
        Ok(ParsedRequest { keyspace, timeout: Duration::from_secs(timeout_s), operation, watch })
    }
}

/// Returns the entity tags in all headers called `name`, joined by commas. Malformed tags are rejected, because a
/// mistyped `If-None-Match` would let every write pass.
fn parse_entity_tags(headers: &HeaderMap, name: &str) -> Result<Option<String>> {
    let lines =
        headers.get_all(name).iter().map(|line| line.to_str().unwrap_or_default().to_string());
    let Some(list) = lines.reduce(|list, line| list + "," + &line) else { return Ok(None) };

    let is_valid = list.split(',').map(str::trim).all(|tag| tag == "*" || is_entity_tag(tag));
    if !is_valid {
        return Err(Refusal::malformed(format!("{name} must be *, or the ETag of a response")));
    }
    Ok(Some(list))
}

/// Decodes percent escapes. Unlike the usual decoders, it rejects a stray `%`, which would name an unintended key.
fn percent_decode(text: &str) -> Result<Vec<u8>> {
    for escape in text.split('%').skip(1) {
        let digits = escape.as_bytes().get(..2);
        if !digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit)) {
            return Err(Refusal::malformed("% needs two hexadecimal digits; % itself is %25"));
        }
    }

    let mut decoded = Vec::with_capacity(text.len());
    decoded.extend(percent_decode_str(text));
    Ok(decoded)
}

/// Returns a scan of the keys that are in both ranges.
fn intersect(first: Scan, second: Scan) -> Scan {
    let end = std::cmp::min_by(first.end, second.end, |first, second| compare_ends(first, second));
    Scan::range(first.start.max(second.start), end)
}

/// The query parameters of a request. Reading a parameter removes it, so that [`Query::finish`] can reject unknown
/// ones.
struct Query {
    /// The decoded parameters that have not been read yet.
    remaining: BTreeMap<String, Vec<u8>>,
    /// The names that have been looked up, which the error for an unknown parameter lists.
    known_names: Vec<&'static str>,
}

impl Query {
    fn parse(query: &str) -> Result<Query> {
        let mut remaining = BTreeMap::new();
        let query = query.replace('+', " ");
        for pair in query.split('&').filter(|pair| !pair.is_empty()).take(PARAMETERS_MAX) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if remaining.insert(name.to_string(), percent_decode(value)?).is_some() {
                return Err(Refusal::malformed(format!(
                    "the parameter {} is given twice",
                    quote_truncated(name)
                )));
            }
        }
        Ok(Query { remaining, known_names: Vec::new() })
    }

    fn bytes(&mut self, name: &'static str) -> Option<Vec<u8>> {
        self.known_names.push(name);
        self.remaining.remove(name)
    }

    fn text(&mut self, name: &'static str) -> Option<String> {
        self.bytes(name).map(|bytes| String::from_utf8_lossy(&bytes).into())
    }

    fn flag(&mut self, name: &'static str) -> Result<bool> {
        let Some(text) = self.text(name) else { return Ok(false) };
        text.parse().map_err(|_| Refusal::malformed(format!("{name} must be true or false")))
    }

    fn number(&mut self, name: &'static str, range: RangeInclusive<u64>) -> Result<Option<u64>> {
        let Some(text) = self.text(name) else { return Ok(None) };
        match text.parse::<u64>() {
            Ok(number) if range.contains(&number) => Ok(Some(number)),
            _ => {
                let (low, high) = range.into_inner();
                Err(Refusal::malformed(format!(
                    "{name} must be a whole number from {low} to {high}"
                )))
            }
        }
    }

    /// Returns the key from a path of the form `/kv/MODE/KEY` or, if the path has no key, from the `key` parameter.
    fn key(&mut self, path: &str) -> Result<Vec<u8>> {
        match path.splitn(4, '/').nth(3).unwrap_or_default() {
            "" => Ok(self.bytes("key").unwrap_or_default()),
            key => percent_decode(key),
        }
    }

    fn snapshot(&mut self) -> Result<Option<Ts>> {
        Ok(self.number("at", 0..=u64::MAX)?.map(Ts::from))
    }

    /// Reads the parameters that select a replica and a snapshot. Raw keys have no old versions, and so no snapshots.
    fn read_from(&mut self, mode: KeyMode) -> Result<ReadFrom> {
        let is_nearest = self.flag("nearest")?;
        if mode == Raw {
            return Ok(ReadFrom { is_nearest, snapshot: Snapshot::Latest });
        }

        let snapshot = match (self.snapshot()?, self.number("stale", 1..=STALE_S_MAX)?) {
            (None, None) => Snapshot::Latest,
            (Some(timestamp), None) => Snapshot::At(timestamp),
            (None, Some(seconds)) => Snapshot::Stale(Duration::from_secs(seconds)),
            (Some(_), Some(_)) => {
                return Err(Refusal::malformed("use either at or stale, not both"));
            }
        };
        Ok(ReadFrom { is_nearest, snapshot })
    }

    /// Returns the intersection of all ranges that the parameters name.
    fn range(&mut self) -> Scan {
        let prefix = self.bytes("prefix").unwrap_or_default();
        let start = self.bytes("start").unwrap_or_default();
        let end = self.bytes("end").unwrap_or_default();
        intersect(Scan::range(start, end), Scan::prefix(prefix))
    }

    /// Reads the range, starting point and name of a watch.
    fn watch(&mut self, mode: KeyMode, headers: &HeaderMap) -> WatchOptions {
        let header =
            |name| Some(String::from_utf8_lossy(headers.get(name)?.as_bytes()).into_owned());
        let key = self.bytes("key").map(|key| Scan::range(key.clone(), [&key[..], &[0]].concat()));
        let Scan { start, end, .. } = intersect(self.range(), key.unwrap_or_default());

        // The header overrides the parameter, because a browser that reconnects repeats its original URL.
        let from = header("last-event-id").filter(|id| !id.is_empty()).or(self.text("from"));
        let mut options =
            WatchOptions::range(start, end).from(from.as_deref().map_or(Start::Now, Start::from));

        // The name is a header and not a parameter: a named watch changes the cluster's state, and any web site can
        // make a browser fetch a URL.
        options.name = header("skerry-watch-name");
        if mode == Raw { options.raw() } else { options }
    }

    /// Reads the range and options of one page of a scan.
    fn scan(&mut self) -> Result<Scan> {
        let range = self.range();
        let reverse = self.flag("reverse")?;
        let keys_only = self.flag("keys_only")?;
        let limit = Some(self.number("limit", 1..=LIMIT_MAX)?.unwrap_or(DEFAULT_LIMIT) as usize);

        // A cursor is the boundary between two pages.
        let unread_range = match self.text("cursor").map(|text| from_hex(&text)) {
            None => Scan::default(),
            Some(None) => {
                return Err(Refusal::malformed("invalid scan cursor"));
            }
            Some(Some(boundary)) if reverse => Scan::range("", boundary),
            Some(Some(boundary)) => Scan::range(boundary, ""),
        };
        Ok(intersect(range, unread_range)
            .with_limit(limit)
            .with_reverse(reverse)
            .with_keys_only(keys_only))
    }

    /// Fails if the request has a parameter that was not read.
    fn finish(self) -> Result<()> {
        let message = match self.remaining.keys().next().map(String::as_str) {
            None => return Ok(()),
            Some("ttl") => "only raw keys can expire, and only a put takes ttl".to_string(),
            Some(name) => format!(
                "this request has no parameter {}, only {}",
                quote_truncated(name),
                self.known_names.join(", ")
            ),
        };
        Err(Refusal::malformed(message))
    }
}
