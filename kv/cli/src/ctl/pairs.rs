//! Code that `ctl raw` and `ctl txn` share: the client, the arguments of a scan, and the formatting of key-value pairs.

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

/// The number of keys that a scan prints by default.
const DEFAULT_SCAN_LIMIT: usize = 20;
/// The timeout of a request, including retries. It is longer than an election takes.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of one attempt. It is needed because a leader that has lost its majority never responds.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the lookup for a hint may take. A hint is not worth a long wait for a lock.
const HINT_TIMEOUT: Duration = Duration::from_secs(1);
/// The most regions that a command requests from the scheduler.
pub(super) const REGIONS_MAX: i32 = 100_000;

/// Connects a client and runs `command` with it. If the command fails after retries, the error names the unreachable
/// stores that may be the cause.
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

    let result = command(&client).await;
    if let Err(error) = &result
        && client.retries() > 0
        && let Some(reason) = describe_lost_quorum(&scheduler, &client).await
    {
        return Err(Error(format!("{reason} ({error})")));
    }
    result
}

/// Describes a region that the client has used and that cannot elect a leader.
async fn describe_lost_quorum(scheduler: &SchedulerClient, client: &Client) -> Option<String> {
    let unreachable = unreachable_stores(&scheduler.stores().await.ok()?).await;
    let region_infos = scheduler.scan_regions(b"", REGIONS_MAX).await.ok()?;

    for region in region_infos.into_iter().filter_map(|info| info.region) {
        let Some(cached) = client.region_cache().find(&region.start_key) else { continue };
        let blocking_stores = stores_blocking_quorum(&cached.region, &unreachable);
        if !blocking_stores.is_empty() {
            let reason = describe_unreachable(blocking_stores);
            return Some(format!("region {} has no leader: {reason}", cached.region.id));
        }
    }
    None
}

#[derive(Debug, Args)]
pub(super) struct ScanArguments {
    /// The first key; default: from the beginning
    start: Option<String>,
    /// The same as --end
    #[arg(value_name = "END", conflicts_with_all = ["end", "prefix"])]
    until: Option<String>,
    /// The end of the range, exclusive; default: no upper bound
    #[arg(long, value_name = "KEY")]
    end: Option<String>,
    /// Only keys that begin with START
    #[arg(long, requires = "start", conflicts_with = "end")]
    prefix: bool,
    /// Print at most this many keys; 0 means all; default: 20
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
    /// Scan in descending order; START remains the lower bound
    #[arg(long)]
    reverse: bool,
}

impl ScanArguments {
    /// Builds the scan, reads its pairs through `stream`, and formats them.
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

        let limit = match self.limit {
            // Read one extra pair, to learn whether the default limit truncates the output.
            None => Some(DEFAULT_SCAN_LIMIT + 1),
            Some(0) => None,
            Some(limit) => Some(limit),
        };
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

/// Formats the result of a `get`: only the value for a single key, or the existing pairs in the order of `keys`.
pub(super) fn format_values(
    keys: &[String],
    values: &BTreeMap<Vec<u8>, Vec<u8>>,
) -> Result<CommandOutput> {
    let mut pairs = Vec::new();
    for key in unescape_all(keys) {
        if let Some(value) = values.get(&key) {
            pairs.push((key, value.clone()));
        }
    }

    match pairs.as_slice() {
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
    let to_line = |(key, value): &Pair| format!("{}\t{}\n", escape(key), escape(value));
    let to_json =
        |(key, value): &Pair| json!({ "key": bytes_to_json(key), "value": bytes_to_json(value) });
    CommandOutput {
        text: pairs.iter().map(to_line).collect(),
        json: pairs.iter().map(to_json).collect(),
    }
}

pub(super) fn not_found() -> Error {
    Error("not found".to_string())
}

/// Returns a "not found" error. It includes `hint` if `other_kind_lookup` finds one of the keys among the other kind,
/// raw or transactional.
pub(super) async fn not_found_with_hint(
    other_kind_lookup: impl Future<Output = skerry_client::Result<BTreeMap<Vec<u8>, Vec<u8>>>>,
    hint: &str,
) -> Error {
    match tokio::time::timeout(HINT_TIMEOUT, other_kind_lookup).await {
        Ok(Ok(values)) if !values.is_empty() => Error(format!("{}; {hint}", not_found())),
        _ => not_found(),
    }
}

pub(super) fn ok_output() -> CommandOutput {
    CommandOutput { text: "ok\n".to_string(), json: json!({ "ok": true }) }
}
