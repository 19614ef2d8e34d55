//! Parses the method, path, parameters and headers of a request into an [`Operation`].

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use skerry_base::hex::from_hex;
use skerry_client::{Scan, Start, WatchOptions};
use skerry_proto::codec::KeyMode::{self, Raw, Transactional};
use skerry_proto::region::compare_ends;

use super::operations::{Get, Operation, Preconditions, Write, is_entity_tag};
use super::reply::{KEY_HINT, Refusal, Result, quote_truncated};

const DEFAULT_TIMEOUT_S: u64 = 10;
/// Stores end every call after a minute.
const TIMEOUT_S_MAX: u64 = 60;
const DEFAULT_LIMIT: u64 = 100;
const LIMIT_MAX: u64 = 1_000;
/// More than any request takes.
const PARAMETERS_MAX: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Get(KeyMode),
    Put(KeyMode),
    Delete(KeyMode),
    Scan(KeyMode),
    Watch(KeyMode),
    Transaction,
    OpenApi,
}

impl Route {
    pub(super) fn parse(method: &Method, path: &str) -> Result<Route> {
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
            ("openapi.json", false, "GET" | "HEAD") => Ok(Route::OpenApi),
            ("raw" | "openapi.json", false, _) => Err(Refusal::MethodNotAllowed("GET, HEAD")),
            _ => {
                let sentence =
                    "keys are at /kv/raw/KEY and /kv/txn/KEY, as /kv/openapi.json describes";
                Err(Refusal::new(StatusCode::NOT_FOUND, sentence))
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
            Route::Transaction => "transaction",
            Route::OpenApi => "openapi",
        }
    }
}

pub(super) struct ParsedRequest {
    pub(super) keyspace: Option<String>,
    pub(super) timeout: Duration,
    /// Still without the body.
    pub(super) operation: Operation,
    /// Then `operation` is a scan of the same range, which is checked but not run.
    pub(super) watch: Option<WatchOptions>,
}

impl ParsedRequest {
    pub(super) fn parse(route: Route, head: &Parts) -> Result<ParsedRequest> {
        let mut query = Query::parse(head.uri.query().unwrap_or_default())?;
        let conditions = Preconditions {
            if_match: parse_entity_tags(&head.headers, "If-Match")?,
            if_none_match: parse_entity_tags(&head.headers, "If-None-Match")?,
        };
        let mut watch = None;
        let operation = match route {
            Route::Get(mode) => {
                let with_ttl = mode == Raw && query.flag("with_ttl")?;
                Operation::Get(mode, Get { key: query.key(head.uri.path())?, conditions, with_ttl })
            }
            // The tail of a resumed upload would replace the whole value.
            Route::Put(_) if head.headers.contains_key("content-range") => {
                return Err(Refusal::malformed("a value is put whole, without Content-Range"));
            }
            Route::Put(mode) | Route::Delete(mode) => {
                let ttl_s = match route {
                    Route::Put(Raw) => query.number("ttl", 0..=u32::MAX.into())?,
                    _ => None,
                };
                let value = (route == Route::Put(mode)).then(Bytes::new);
                Operation::Write(
                    mode,
                    Write { key: query.key(head.uri.path())?, value, conditions, ttl_s },
                )
            }
            _ if !conditions.is_empty() => {
                return Err(Refusal::malformed(
                    "If-Match and If-None-Match are only for a single key",
                ));
            }
            Route::Scan(_) if query.remaining.contains_key("key") => {
                return Err(Refusal::malformed(format!("this path scans; {KEY_HINT}")));
            }
            Route::Scan(mode) => Operation::Scan(mode, query.scan()?),
            Route::Watch(mode) => {
                let options = watch.insert(query.watch(mode, &head.headers));
                Operation::Scan(mode, Scan::range(options.start.clone(), options.end.clone()))
            }
            Route::Transaction | Route::OpenApi => Operation::Transaction(Default::default()),
        };
        let timeout = Duration::from_secs(
            query.number("timeout", 1..=TIMEOUT_S_MAX)?.unwrap_or(DEFAULT_TIMEOUT_S),
        );
        let keyspace = query.text("keyspace");
        query.finish().map(|()| ParsedRequest { keyspace, timeout, operation, watch })
    }
}

/// Returns the value of a header that lists entity tags. A mistyped `If-None-Match` would let every write pass.
fn parse_entity_tags(headers: &HeaderMap, name: &str) -> Result<Option<String>> {
    let lines =
        headers.get_all(name).iter().map(|line| line.to_str().unwrap_or_default().to_string());
    match lines.reduce(|list, line| list + "," + &line) {
        Some(list) if !list.split(',').map(str::trim).all(|it| it == "*" || is_entity_tag(it)) => {
            Err(Refusal::malformed(format!("{name} must be *, or the ETag of a response")))
        }
        list => Ok(list),
    }
}

/// Unlike the usual decoders, this refuses a stray `%`, which would otherwise name an unintended key.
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

fn intersect(one: Scan, other: Scan) -> Scan {
    let end = std::cmp::min_by(one.end, other.end, |one, other| compare_ends(one, other));
    Scan::range(one.start.max(other.start), end)
}

struct Query {
    /// The parameters that were not taken yet.
    remaining: BTreeMap<String, Vec<u8>>,
    /// The names that were asked for.
    known_names: Vec<&'static str>,
}

impl Query {
    fn parse(query: &str) -> Result<Query> {
        let mut remaining = BTreeMap::new();
        for pair in
            query.replace('+', " ").split('&').filter(|it| !it.is_empty()).take(PARAMETERS_MAX)
        {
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
        let flag = self.text(name).map_or(Ok(false), |text| text.parse());
        flag.map_err(|_| Refusal::malformed(format!("{name} must be true or false")))
    }

    fn number(&mut self, name: &'static str, range: RangeInclusive<u64>) -> Result<Option<u64>> {
        let low = range.start();
        let high = range.end();
        let wrong =
            || Refusal::malformed(format!("{name} must be a whole number from {low} to {high}"));
        let parse =
            |text: String| text.parse().ok().filter(|it| range.contains(it)).ok_or_else(wrong);
        self.text(name).map(parse).transpose()
    }

    fn key(&mut self, path: &str) -> Result<Vec<u8>> {
        match path.splitn(4, '/').nth(3).unwrap_or_default() {
            "" => Ok(self.bytes("key").unwrap_or_default()),
            key => percent_decode(key),
        }
    }

    /// Returns the intersection of all ranges that the parameters name.
    fn range(&mut self) -> Scan {
        let [prefix, start, end] =
            ["prefix", "start", "end"].map(|it| self.bytes(it).unwrap_or_default());
        intersect(Scan::range(start, end), Scan::prefix(prefix))
    }

    fn watch(&mut self, mode: KeyMode, headers: &HeaderMap) -> WatchOptions {
        let header =
            |name| Some(String::from_utf8_lossy(headers.get(name)?.as_bytes()).into_owned());
        let key = self.bytes("key").map(|key| Scan::range(key.clone(), [&key[..], &[0]].concat()));
        let Scan { start, end, .. } = intersect(self.range(), key.unwrap_or_default());
        // A browser that reconnects repeats its first URL.
        let from = header("last-event-id").filter(|id| !id.is_empty()).or(self.text("from"));
        let mut options =
            WatchOptions::range(start, end).from(from.as_deref().map_or(Start::Now, Start::from));
        // Not a parameter: a name changes the cluster, and any web site can make a browser get a URL.
        options.name = header("skerry-watch-name");
        if mode == Raw { options.raw() } else { options }
    }

    fn scan(&mut self) -> Result<Scan> {
        let range = self.range();
        let reverse = self.flag("reverse")?;
        let keys_only = self.flag("keys_only")?;
        let limit = Some(self.number("limit", 1..=LIMIT_MAX)?.unwrap_or(DEFAULT_LIMIT) as usize);
        // A cursor is the boundary between two pages.
        let rest = match self.text("cursor").map(|text| from_hex(&text)) {
            None => Scan::default(),
            Some(None) => {
                return Err(Refusal::malformed("the cursor is not one that a scan has returned"));
            }
            Some(Some(boundary)) if reverse => Scan::range("", boundary),
            Some(Some(boundary)) => Scan::range(boundary, ""),
        };
        Ok(intersect(range, rest).with_limit(limit).with_reverse(reverse).with_keys_only(keys_only))
    }

    fn finish(self) -> Result<()> {
        Err(Refusal::malformed(match self.remaining.keys().next().map(String::as_str) {
            None => return Ok(()),
            Some("ttl") => "only raw keys can expire, and only a put takes ttl".to_string(),
            Some(name) => format!(
                "this request has no parameter {}, only {}",
                quote_truncated(name),
                self.known_names.join(", ")
            ),
        }))
    }
}
