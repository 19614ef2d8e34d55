//! What `ctl raw` and `ctl txn` share: the client, the arguments of a scan, and the way pairs are printed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures_util::stream::{BoxStream, TryStreamExt};
use serde_json::json;
use skerry_client::{Client, Options, Pair, Scan};
use skerry_client_core::ClientExt as _;
use skerry_client_core::grpc::{GrpcExt as _, GrpcOptions, SchedulerClient};

use super::output::CommandOutput;
use super::probe::{describe_unreachable, stores_blocking_quorum, unreachable_stores};
use crate::error::{Error, Result};
use crate::output::text::{bytes_to_json, escape, unescape};
use crate::security::dialer;

/// Keys that a scan prints by default.
const DEFAULT_SCAN_LIMIT: usize = 20;
/// Longer than an election takes.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A leader that has lost its majority never responds.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a command. If it times out, names the stores whose absence may be the reason.
pub(super) async fn with_client(
    schedulers: &[String],
    command: impl AsyncFnOnce(&Client) -> Result<CommandOutput>,
) -> Result<CommandOutput> {
    let scheduler = Arc::new(SchedulerClient::connect_with(schedulers, dialer()).await?);
    let options = Options::default()
        .with_timeout(TIMEOUT)
        .with_attempt_timeout(ATTEMPT_TIMEOUT)
        .with_repeat_raw_writes(true);
    let client = Client::from_scheduler(Arc::clone(&scheduler), GrpcOptions::UNARY)
        .await?
        .with_options(options);
    match command(&client).await {
        Err(error) if client.retries() > 0 => match describe_lost_quorum(&scheduler, &client).await
        {
            Some(reason) => Err(Error(format!("{reason} ({error})"))),
            None => Err(error),
        },
        result => result,
    }
}

/// Describes a region that the client has used and that cannot elect a leader.
async fn describe_lost_quorum(scheduler: &SchedulerClient, client: &Client) -> Option<String> {
    let silent = unreachable_stores(&scheduler.stores().await.ok()?).await;
    scheduler.scan_regions(b"", REGIONS_MAX).await.ok()?.into_iter().find_map(|found| {
        let region = client.region_cache().find(&found.region?.start_key)?.region;
        let missing = Some(stores_blocking_quorum(&region, &silent)).filter(|it| !it.is_empty())?;
        Some(format!("region {} has no leader: {}", region.id, describe_unreachable(missing)))
    })
}

#[derive(Debug, Args)]
pub(super) struct ScanArguments {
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
    /// How many keys at most; 0 is all, default 20
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
    /// From the end backwards; START stays the lower bound
    #[arg(long)]
    reverse: bool,
}

impl ScanArguments {
    pub(super) async fn run<'a>(
        self,
        stream: impl FnOnce(&Scan) -> BoxStream<'a, skerry_client::Result<Pair>>,
    ) -> Result<CommandOutput> {
        let start = self.start.unwrap_or_default();
        if start.ends_with('*') {
            eprintln!(
                "skerry: * is not a wildcard here; to match a prefix, leave it out and add --prefix"
            );
        }
        let range = if self.prefix {
            Scan::prefix(unescape(&start))
        } else {
            Scan::range(unescape(&start), unescape(&self.end.or(self.until).unwrap_or_default()))
        };
        // One pair more than is printed shows whether the list is cut short.
        let limit = Some(self.limit.unwrap_or(DEFAULT_SCAN_LIMIT + 1)).filter(|limit| *limit > 0);
        let mut pairs: Vec<Pair> =
            stream(&range.with_limit(limit).with_reverse(self.reverse)).try_collect().await?;
        if self.limit.is_none() && pairs.len() > DEFAULT_SCAN_LIMIT {
            pairs.truncate(DEFAULT_SCAN_LIMIT);
            eprintln!(
                "skerry: only {DEFAULT_SCAN_LIMIT} keys; --limit COUNT prints more, and --limit 0 all"
            );
        }
        Ok(format_pairs(&pairs))
    }
}

pub(super) fn unescape_all(keys: &[String]) -> Vec<Vec<u8>> {
    keys.iter().map(|key| unescape(key)).collect()
}

/// Formats the result of a `get`: the value of a single key, or the pairs of several in the order asked for.
pub(super) fn format_values(
    keys: &[String],
    found: &BTreeMap<Vec<u8>, Vec<u8>>,
) -> Result<CommandOutput> {
    let pair = |key| found.get(&key).map(|value| (key, value.clone()));
    match &unescape_all(keys).into_iter().filter_map(pair).collect::<Vec<_>>()[..] {
        [] => Err(not_found()),
        [(_, value)] if keys.len() == 1 => Ok(CommandOutput {
            text: format!("{}\n", escape(value)),
            json: json!({ "value": bytes_to_json(value) }),
        }),
        pairs => Ok(format_pairs(pairs)),
    }
}

/// Formats one pair per line, as `raw load` reads them.
pub(super) fn format_pairs(pairs: &[Pair]) -> CommandOutput {
    let line = |(key, value): &Pair| format!("{}\t{}\n", escape(key), escape(value));
    let object =
        |(key, value): &Pair| json!({ "key": bytes_to_json(key), "value": bytes_to_json(value) });
    CommandOutput {
        text: pairs.iter().map(line).collect(),
        json: pairs.iter().map(object).collect(),
    }
}

pub(super) fn not_found() -> Error {
    Error("not found".to_string())
}

/// Adds `hint` if `others` finds a key of the other kind. A hint is not worth a long wait for a lock.
pub(super) async fn not_found_with_hint(
    others: impl Future<Output = skerry_client::Result<BTreeMap<Vec<u8>, Vec<u8>>>>,
    hint: &str,
) -> Error {
    match tokio::time::timeout(std::time::Duration::from_secs(1), others).await {
        Ok(Ok(found)) if !found.is_empty() => Error(format!("{}; {hint}", not_found())),
        _ => not_found(),
    }
}

pub(super) fn ok_output() -> CommandOutput {
    CommandOutput { text: "ok\n".to_string(), json: json!({ "ok": true }) }
}

/// Maximum number of regions listed.
pub(super) const REGIONS_MAX: i32 = 100_000;
