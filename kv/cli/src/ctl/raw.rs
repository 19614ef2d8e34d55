//! `skerry ctl raw`: gets, puts, deletes and scans pairs the way a client library does, one region at a time.

use std::cell::Cell;
use std::io::{Read, Write};

use bytes::Bytes;
use clap::Subcommand;
use serde_json::{Value, json};
use skerry_kv::net::SchedulerClient;
use skerry_proto::codec::next_prefix;
use skerry_proto::kvrpcpb::{
    RawCasRequest, RawDeleteRangeRequest, RawDeleteRequest, RawGetKeyTtlRequest, RawGetRequest,
    RawPutRequest, RawScanRequest,
};
use skerry_scheduler::durations::parse_duration;

use super::leaders::{Attempt, Leaders, Range, Target, checked};
use super::load;
use super::{Answer, escape, in_json, unescape};
use crate::error::{Error, Result};
use crate::raw_space::RawSpace;

/// Pairs that a scan prints unless it is told a number.
const PAIRS: usize = 20;
/// Pairs that are asked for at a time: a store refuses an answer that is too long.
const PAGE: usize = 200;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print the value of KEY, and fail if there is none; of several keys, print those that are there as `scan` does
    Get {
        /// The keys. \xNN is a byte; any other backslash is one
        #[arg(allow_negative_numbers = true, required = true, value_name = "KEY")]
        keys: Vec<String>,
        /// Print the value as it is, byte for byte, without an end of line
        #[arg(long)]
        bytes: bool,
        /// Print every pair whose key begins with KEY
        #[arg(long, conflicts_with = "bytes")]
        prefix: bool,
    },
    /// Set KEY to VALUE
    #[command(visible_alias = "set")]
    Put {
        /// The key
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// Its new value. \xNN is a byte, in keys too; any other backslash is one
        #[arg(allow_negative_numbers = true, required_unless_present = "file")]
        value: Option<String>,
        /// Take the value from FILE as it is; - is the standard input
        #[arg(long, value_name = "FILE", conflicts_with = "value")]
        file: Option<String>,
        /// Remove it after so many seconds, or after a time such as 10m or 1h30m
        #[arg(long, default_value_t = 0, value_name = "SECONDS", value_parser = seconds)]
        ttl: u64,
    },
    /// Set KEY to VALUE if it has the value that --old names; without --old, if KEY is not there yet
    Cas {
        /// The key
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// Its new value
        #[arg(allow_negative_numbers = true)]
        value: String,
        /// The value that it must have
        #[arg(long, allow_negative_numbers = true, value_name = "VALUE")]
        old: Option<String>,
        /// Remove it after so many seconds; without this it is there for ever, whatever it was before
        #[arg(long, default_value_t = 0, value_name = "SECONDS", value_parser = seconds)]
        ttl: u64,
    },
    /// Set many pairs, each on a line as `scan` prints it: KEY, a tab, VALUE
    Load {
        /// Where the lines are; - is the standard input
        #[arg(value_name = "FILE")]
        file: String,
    },
    /// Print for how many seconds KEY will be there yet; 0 is for ever
    Ttl {
        /// The key
        #[arg(allow_negative_numbers = true)]
        key: String,
    },
    /// Remove each KEY; removing what is not there is no failure
    #[command(visible_alias = "del")]
    Delete {
        /// The keys
        #[arg(allow_negative_numbers = true, required = true, value_name = "KEY")]
        keys: Vec<String>,
        /// Remove every key that begins with KEY, however many there are
        #[arg(long)]
        prefix: bool,
    },
    /// Print pairs in the order of their keys
    Scan {
        /// The first key; default: from the beginning
        start: Option<String>,
        /// The same as --end
        #[arg(value_name = "END", conflicts_with_all = ["end", "prefix"])]
        until: Option<String>,
        /// The first key that is not printed any more; default: to the end
        #[arg(long, value_name = "KEY")]
        end: Option<String>,
        /// Only keys that begin with START
        #[arg(long, requires = "start", conflicts_with = "end")]
        prefix: bool,
        /// How many pairs at most; 0 is all, default 20
        #[arg(long, value_name = "COUNT")]
        limit: Option<usize>,
        /// From the end backwards; START stays the lower bound
        #[arg(long)]
        reverse: bool,
    },
}

pub(super) async fn run(command: Command, scheduler: &SchedulerClient) -> Result<Answer> {
    let space = RawSpace::of(scheduler).await?;
    let cluster = Cluster { leaders: Leaders { scheduler, space }, space };
    match command {
        Command::Get { keys, prefix: true, .. } => {
            let start = unescape(only(&keys)?);
            let end = next_prefix(&start);
            Ok(listed(&cluster.scan(start, end, usize::MAX, false).await?))
        }
        Command::Get { keys, bytes, .. } => match (&keys[..], bytes) {
            ([key], true) => cluster.get_bytes(key).await,
            ([key], false) => cluster.get(key).await,
            (_, true) => Err(Error("--bytes takes one KEY".to_string())),
            (keys, false) => cluster.get_each(keys).await,
        },
        Command::Put { key, value, file, ttl } => {
            let value = match file {
                Some(file) => content(&file)?,
                None => unescape(&value.unwrap_or_default()),
            };
            cluster.put(&key, value, ttl).await
        }
        Command::Cas { key, value, old, ttl } => cluster.swap(&key, &value, old, ttl).await,
        Command::Load { file } => load::load(&cluster.leaders, &content(&file)?).await,
        Command::Ttl { key } => cluster.ttl(&key).await,
        Command::Delete { keys, prefix: false } => {
            for key in &keys {
                cluster.delete(key).await?;
            }
            Ok(done())
        }
        Command::Delete { keys, prefix: true } => cluster.delete_prefix(only(&keys)?).await,
        Command::Scan { start, until, end, prefix, limit, reverse } => {
            if start.as_ref().is_some_and(|start| start.ends_with('*')) {
                eprintln!(
                    "skerry: * is no pattern here; for keys that begin alike, leave it out and add --prefix"
                );
            }
            let start = unescape(&start.unwrap_or_default());
            let end = match prefix {
                true => next_prefix(&start),
                false => unescape(&end.or(until).unwrap_or_default()),
            };
            let most = match limit {
                // One more tells whether there are more.
                None => PAIRS + 1,
                Some(0) => usize::MAX,
                Some(limit) => limit,
            };
            let mut pairs = cluster.scan(start, end, most, reverse).await?;
            if limit.is_none() && pairs.len() == most {
                pairs.truncate(PAIRS);
                eprintln!(
                    "skerry: only {PAIRS} pairs; --limit COUNT prints more, and --limit 0 all"
                );
            }
            Ok(listed(&pairs))
        }
    }
}

/// The one key of a command with `--prefix`.
fn only(keys: &[String]) -> Result<&str> {
    match keys {
        [key] => Ok(key),
        _ => Err(Error("--prefix takes one KEY".to_string())),
    }
}

/// Seconds, or a time with units. A part of a second counts whole: 0 would mean for ever.
fn seconds(text: &str) -> std::result::Result<u64, &'static str> {
    let with_units = || parse_duration(text)?.as_nanos().div_ceil(1_000_000_000).try_into().ok();
    text.parse().ok().or_else(with_units).ok_or("give seconds, or a time such as 10m or 1h30m")
}

struct Cluster<'a> {
    leaders: Leaders<'a>,
    space: RawSpace,
}

impl Cluster<'_> {
    async fn get(&self, key: &str) -> Result<Answer> {
        let value = self.value(key).await?.ok_or_else(not_found)?;
        let text = format!("{}\n", escape(&value));
        Ok(Answer { text, json: json!({ "value": in_json(&value) }) })
    }

    async fn get_bytes(&self, key: &str) -> Result<Answer> {
        let value = self.value(key).await?.ok_or_else(not_found)?;
        let mut output = std::io::stdout().lock();
        let written = output.write_all(&value).and_then(|()| output.flush());
        written.map_err(|error| Error(format!("the value cannot be printed: {error}")))?;
        Ok(Answer { text: String::new(), json: Value::Null })
    }

    async fn get_each(&self, keys: &[String]) -> Result<Answer> {
        let mut pairs = Vec::new();
        for key in keys {
            let value = self.value(key).await?;
            pairs.extend(value.map(|value| (unescape(key).into(), value)));
        }
        if pairs.is_empty() { Err(not_found()) } else { Ok(listed(&pairs)) }
    }

    async fn value(&self, key: &str) -> Result<Option<Bytes>> {
        let key = self.space.key(&unescape(key));
        let get = async |Target { mut store, context, .. }: Target| -> Attempt<Option<Bytes>> {
            let request = RawGetRequest { context, key: key.clone(), ..Default::default() };
            let answer = store.raw_get(request).await?.into_inner();
            checked(answer.region_error, &answer.error)?;
            Ok((!answer.not_found).then_some(answer.value))
        };
        self.leaders.at(&key, get).await
    }

    async fn put(&self, key: &str, value: Vec<u8>, ttl: u64) -> Result<Answer> {
        let (key, value) = (self.space.key(&unescape(key)), Bytes::from(value));
        let put = async |Target { mut store, context, .. }: Target| -> Attempt<()> {
            let (key, value) = (key.clone(), value.clone());
            let request = RawPutRequest { context, key, value, ttl, ..Default::default() };
            let answer = store.raw_put(request).await?.into_inner();
            checked(answer.region_error, &answer.error)
        };
        self.leaders.at(&key, put).await?;
        Ok(done())
    }

    /// Swaps once. An attempt without an answer may have swapped: if the next one finds another value than the old one,
    /// nobody can say whose it is.
    async fn swap(&self, key: &str, value: &str, old: Option<String>, ttl: u64) -> Result<Answer> {
        let (key, value) = (self.space.key(&unescape(key)), Bytes::from(unescape(value)));
        let is_open = Cell::new(false);
        let swap = async |Target { mut store, context, .. }: Target| -> Attempt<(bool, String)> {
            let was_open = is_open.replace(true);
            let request = RawCasRequest {
                context,
                key: key.clone(),
                value: value.clone(),
                previous_not_exist: old.is_none(),
                previous_value: unescape(old.as_deref().unwrap_or_default()).into(),
                ttl,
                ..Default::default()
            };
            let answer = store.raw_compare_and_swap(request).await?.into_inner();
            is_open.set(was_open);
            checked(answer.region_error, &answer.error)?;
            let found = match answer.previous_not_exist {
                true => "it is not there".to_string(),
                false => format!("it has the value {}", escape(&answer.previous_value)),
            };
            Ok((answer.succeed, found))
        };
        match self.leaders.at(&key, swap).await? {
            (true, _) => Ok(done()),
            (false, found) if is_open.get() => {
                let reason = format!("an attempt had no answer, and may have set it: now {found}");
                Err(Error(reason))
            }
            (false, found) => Err(Error(format!("not set: {found}"))),
        }
    }

    async fn ttl(&self, key: &str) -> Result<Answer> {
        let key = self.space.key(&unescape(key));
        let ttl = async |Target { mut store, context, .. }: Target| -> Attempt<Option<u64>> {
            let request = RawGetKeyTtlRequest { context, key: key.clone(), ..Default::default() };
            let answer = store.raw_get_key_ttl(request).await?.into_inner();
            checked(answer.region_error, &answer.error)?;
            Ok((!answer.not_found).then_some(answer.ttl))
        };
        let ttl = self.leaders.at(&key, ttl).await?.ok_or_else(not_found)?;
        if ttl == 0 {
            eprintln!("skerry: it never expires");
        }
        Ok(Answer { text: format!("{ttl}\n"), json: json!({ "ttl": ttl }) })
    }

    async fn delete(&self, key: &str) -> Result<()> {
        let key = self.space.key(&unescape(key));
        let delete = async |Target { mut store, context, .. }: Target| -> Attempt<()> {
            let request = RawDeleteRequest { context, key: key.clone(), ..Default::default() };
            let answer = store.raw_delete(request).await?.into_inner();
            checked(answer.region_error, &answer.error)
        };
        self.leaders.at(&key, delete).await
    }

    /// Removes a range in each region. That costs the same for one key and for a million, and counts none.
    async fn delete_prefix(&self, prefix: &str) -> Result<Answer> {
        let bytes = unescape(prefix);
        if bytes.is_empty() {
            let reason = "every key begins with nothing, and would be removed";
            return Err(Error(reason.to_string()));
        }
        let start = self.space.key(&bytes);
        let end = Bytes::from(next_prefix(&start));
        let delete = async |target: Target, (start_key, end_key): Range| -> Attempt<bool> {
            let Target { mut store, context, .. } = target;
            let request =
                RawDeleteRangeRequest { context, start_key, end_key, ..Default::default() };
            let answer = store.raw_delete_range(request).await?.into_inner();
            checked(answer.region_error, &answer.error)?;
            Ok(true)
        };
        let regions = self.leaders.over((start, end), false, delete).await?;
        let where_from = if regions == 1 { "region" } else { "regions" };
        let text =
            format!("removed all keys that begin with {prefix}, from {regions} {where_from}\n");
        Ok(Answer { text, json: json!({ "ok": true, "regions": regions }) })
    }

    /// Scans page by page, in the direction that was asked for, until there are enough pairs.
    async fn scan(
        &self,
        mut start: Vec<u8>,
        mut end: Vec<u8>,
        limit: usize,
        reverse: bool,
    ) -> Result<Vec<(Bytes, Bytes)>> {
        let mut pairs = Vec::new();
        while pairs.len() < limit {
            let wanted = PAGE.min(limit - pairs.len());
            let page = self.page(&start, &end, wanted, reverse).await?;
            let (is_last, last) = (page.len() < wanted, page.last().map(|(key, _)| key.to_vec()));
            pairs.extend(page);
            match last.filter(|_| !is_last) {
                None => break,
                Some(last) if reverse => end = last,
                Some(last) => start = [&last[..], &[0]].concat(),
            }
        }
        Ok(pairs)
    }

    /// The first pairs of a range, region by region.
    async fn page(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        reverse: bool,
    ) -> Result<Vec<(Bytes, Bytes)>> {
        let start = self.space.key(start);
        let end = if end.is_empty() { self.space.last() } else { self.space.key(end) };
        let mut pairs = Vec::new();
        let scan = async |target: Target, (low, high): Range| -> Attempt<bool> {
            let Target { mut store, context, .. } = target;
            let left = u32::try_from(limit - pairs.len()).expect("a page is short");
            let (start_key, end_key) = if reverse { (high, low) } else { (low, high) };
            let request = RawScanRequest {
                context,
                start_key,
                end_key,
                limit: left,
                reverse,
                ..Default::default()
            };
            let answer = store.raw_scan(request).await?.into_inner();
            checked(answer.region_error, "")?;
            let found = answer.kvs.into_iter().map(|pair| match pair.error {
                None => Ok((self.without_keyspace(pair.key), pair.value)),
                Some(error) => Err(Error(error.abort)),
            });
            pairs.extend(found.collect::<Result<Vec<_>>>()?);
            Ok(pairs.len() < limit)
        };
        self.leaders.over((start, end), reverse, scan).await?;
        Ok(pairs)
    }

    fn without_keyspace(&self, key: Bytes) -> Bytes {
        let prefix = self.space.key(b"");
        if key.starts_with(&prefix) { key.slice(prefix.len()..) } else { key }
    }
}

/// Pairs, each on a line of its own. [`load`] reads the same.
fn listed(pairs: &[(Bytes, Bytes)]) -> Answer {
    let line = |(key, value): &(Bytes, Bytes)| format!("{}\t{}\n", escape(key), escape(value));
    let object =
        |(key, value): &(Bytes, Bytes)| json!({ "key": in_json(key), "value": in_json(value) });
    Answer { text: pairs.iter().map(line).collect(), json: pairs.iter().map(object).collect() }
}

fn not_found() -> Error {
    Error("not found".to_string())
}

/// Of a file, or of the standard input.
fn content(file: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = match file {
        "-" => std::io::stdin().read_to_end(&mut bytes).map(|_| bytes),
        path => std::fs::read(path),
    };
    read.map_err(|error| Error(format!("{file} cannot be read: {error}")))
}

fn done() -> Answer {
    Answer { text: "ok\n".to_string(), json: json!({ "ok": true }) }
}
