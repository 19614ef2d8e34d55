//! The verbs that read: `get`, `scan`, `count` and `ttl`.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use serde_json::json;
use skerry_backup::text::ts_before;
use skerry_client::{Client, Pair, Scan, Transaction, Ts};
use skerry_client_core::InspectExt as _;

use super::printer::PairPrinter;
use super::verbs::{GetArguments, ReadPoint, ScanArguments, warn_about_wildcards};
use super::{Context, KeyKind, Tenant, single_key};
use crate::ctl::notation::OutputFormat;
use crate::ctl::output::{CommandOutput, print_bytes};
use crate::error::{Error, Result};
use crate::output::text::bytes_to_json;

/// The number of keys that a scan prints by default.
const DEFAULT_SCAN_LIMIT: usize = 20;
/// Lower timestamps lie in 1970, so such a number was meant as an age or a Unix time.
const PLAUSIBLE_TS_MIN: u64 = 1 << 52;

/// The source from which one command reads.
pub(super) enum Reader<'a> {
    Raw(&'a Client),
    /// The shell's open transaction, with its uncommitted writes.
    OpenTxn(&'a Transaction),
    Snapshot(Box<Transaction>),
    /// A tenant at a revision, or else at its latest one.
    Etcd(&'a Tenant, Option<i64>),
}

impl<'a> Reader<'a> {
    pub(super) async fn open(
        client: &'a Client,
        kind: &'a KeyKind,
        at: Option<ReadPoint>,
    ) -> Result<Reader<'a>> {
        match (kind, at) {
            (KeyKind::Raw, None) => Ok(Reader::Raw(client)),
            (KeyKind::Raw, Some(_)) => {
                Err(Error("--at does not work for raw keys, which have no history".to_string()))
            }
            (KeyKind::Txn, None) => Ok(Reader::Snapshot(Box::new(client.begin().await?))),
            (KeyKind::Txn, Some(point)) => {
                let ts = timestamp_of(point, client).await?;
                Ok(Reader::Snapshot(Box::new(client.snapshot_at(ts).await?)))
            }
            (KeyKind::Etcd(tenant), None) => Ok(Reader::Etcd(tenant, None)),
            (KeyKind::Etcd(tenant), Some(ReadPoint::Version(revision))) => {
                Ok(Reader::Etcd(tenant, Some(i64::try_from(revision).unwrap_or(i64::MAX))))
            }
            (KeyKind::Etcd(_), Some(_)) => {
                Err(Error("for etcd keys, --at takes a revision".to_string()))
            }
        }
    }

    pub(super) async fn get_many(&self, keys: &[Vec<u8>]) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        match self {
            Reader::Raw(client) => Ok(client.raw().get_many(keys).await?),
            Reader::OpenTxn(txn) => Ok(txn.get_many(keys).await?),
            Reader::Snapshot(txn) => Ok(txn.get_many(keys).await?),
            Reader::Etcd(tenant, revision) => tenant.get_many(keys, *revision).await,
        }
    }

    /// Passes each pair of a range to `visit`, until that breaks.
    async fn scan(&self, scan: Scan, mut visit: impl FnMut(Pair) -> ControlFlow<()>) -> Result<()> {
        let mut pairs = match self {
            Reader::Raw(client) => client.raw().stream(scan),
            Reader::OpenTxn(txn) => txn.stream(scan),
            Reader::Snapshot(txn) => txn.stream(scan),
            Reader::Etcd(tenant, revision) => return tenant.scan(&scan, *revision, visit).await,
        };
        while let Some(pair) = pairs.try_next().await? {
            if visit(pair).is_break() {
                break;
            }
        }
        Ok(())
    }

    pub(super) async fn keys(&self, scan: Scan) -> Result<Vec<Vec<u8>>> {
        let mut keys = Vec::new();
        let collect = |(key, _): Pair| {
            keys.push(key);
            ControlFlow::Continue(())
        };
        self.scan(scan.with_keys_only(true), collect).await?;
        Ok(keys)
    }

    pub(super) async fn count(&self, scan: Scan) -> Result<usize> {
        let scan = scan.with_keys_only(true);
        let pairs = match self {
            Reader::Raw(client) => client.raw().stream(scan),
            Reader::OpenTxn(txn) => txn.stream(scan),
            Reader::Snapshot(txn) => txn.stream(scan),
            Reader::Etcd(tenant, revision) => return tenant.count(&scan, *revision).await,
        };
        Ok(pairs.try_fold(0, async |count, _| Ok(count + 1)).await?)
    }
}

async fn timestamp_of(point: ReadPoint, client: &Client) -> Result<Ts> {
    let ts = match point {
        ReadPoint::Version(number) if number < PLAUSIBLE_TS_MIN => {
            return Err(Error(format!(
                "{number} is not a timestamp; an age needs a unit, as in 30s"
            )));
        }
        ReadPoint::Version(ts) => ts,
        ReadPoint::SinceUnixEpoch(time) => {
            ts_before(u64::try_from(time.as_millis())?, Duration::ZERO)
        }
        ReadPoint::Ago(age) => ts_before(client.timestamp().await?.physical_ms(), age),
    };
    Ok(Ts::from(ts))
}

impl Context<'_> {
    pub(super) async fn get(&mut self, arguments: GetArguments) -> Result<CommandOutput> {
        let GetArguments { keys, bytes, prefix, keys_only, for_update, notation, past } = arguments;
        warn_about_wildcards(&keys);
        let mut printer = PairPrinter::new(self.is_json, notation, keys_only);
        if prefix {
            let scan = Scan::prefix(notation.parse(single_key(&keys, "--prefix")?))
                .with_keys_only(keys_only);
            self.reader(past.at).await?.scan(scan.clone(), |pair| printer.print(&pair)).await?;
            if printer.count() == 0 {
                self.explain_empty_range(&scan).await;
            }
            return printer.finish();
        }
        if bytes {
            single_key(&keys, "--bytes")?;
        }

        let keys = notation.parse_all(&keys);
        if for_update {
            let Some(txn) = self.txn.as_deref_mut() else {
                return Err(Error(
                    "--for-update works only in the shell, after `begin`".to_string(),
                ));
            };
            for key in &keys {
                txn.get_for_update(key).await?;
            }
        }

        let values = self.reader(past.at).await?.get_many(&keys).await?;
        let pairs: Vec<Pair> =
            keys.iter().filter_map(|key| Some((key.clone(), values.get(key)?.clone()))).collect();
        match pairs.as_slice() {
            [] => Err(self.not_found(&keys).await),
            [(_, value)] if bytes => print_bytes(value).map(|_| CommandOutput::NONE),
            [(_, value)] if keys.len() == 1 && !keys_only => {
                self.print_value(value, notation.output_format())
            }
            pairs => {
                for pair in pairs {
                    if printer.print(pair).is_break() {
                        break;
                    }
                }
                printer.finish()
            }
        }
    }

    fn print_value(&self, value: &[u8], format: OutputFormat) -> Result<CommandOutput> {
        if self.is_json {
            return Ok(CommandOutput {
                text: String::new(),
                json: json!({ "value": bytes_to_json(value) }),
            });
        }

        // The shell's output goes on with the results of later commands.
        let mut output = format.single_value(value);
        if self.is_shell && format == OutputFormat::Exact {
            output.push(b'\n');
        }
        print_bytes(&output).map(|_| CommandOutput::NONE)
    }

    pub(super) async fn scan(&self, arguments: ScanArguments) -> Result<CommandOutput> {
        let ScanArguments { range, limit, reverse, keys_only, past } = arguments;
        let pairs_max = match limit {
            // Read one extra pair, to learn whether the default limit truncates the output.
            None => Some(DEFAULT_SCAN_LIMIT + 1),
            Some(0) => None,
            Some(limit) => Some(limit),
        };
        let mut printer = PairPrinter::new(self.is_json, range.notation, keys_only);
        let scan =
            range.into_scan().with_limit(pairs_max).with_reverse(reverse).with_keys_only(keys_only);

        let mut is_truncated = false;
        let print = |pair: Pair| {
            is_truncated = limit.is_none() && printer.count() == DEFAULT_SCAN_LIMIT;
            if is_truncated { ControlFlow::Break(()) } else { printer.print(&pair) }
        };
        self.reader(past.at).await?.scan(scan.clone(), print).await?;
        if printer.count() == 0 {
            self.explain_empty_range(&scan).await;
        }
        let output = printer.finish()?;

        if is_truncated {
            eprintln!(
                "skerry: only {DEFAULT_SCAN_LIMIT} keys; --limit COUNT prints more, and --limit 0 all"
            );
        }
        Ok(output)
    }

    pub(super) async fn count(&self, scan: Scan, at: Option<ReadPoint>) -> Result<CommandOutput> {
        let count = self.reader(at).await?.count(scan.clone()).await?;
        if count == 0 {
            self.explain_empty_range(&scan).await;
        }
        Ok(CommandOutput { text: format!("{count}\n"), json: json!({ "count": count }) })
    }

    pub(super) async fn ttl(&self, key: Vec<u8>) -> Result<CommandOutput> {
        self.check_ttl_supported()?;
        let Some(ttl) = self.connection.client.raw().ttl(&key).await? else {
            return Err(self.not_found(std::slice::from_ref(&key)).await);
        };
        if ttl == 0 {
            eprintln!("skerry: the key never expires");
        }
        Ok(CommandOutput { text: format!("{ttl}\n"), json: json!({ "ttl": ttl }) })
    }

    /// Returns the first `limit` keys with a prefix, for completion. If there are more, the last one is added, so that
    /// the returned keys have the same common prefix as all of them.
    pub(in crate::ctl) async fn keys_to_complete(
        &self,
        prefix: &[u8],
        limit: usize,
    ) -> Result<Vec<Vec<u8>>> {
        // A scan in the open transaction would count as a read, and could make a later lock fail.
        let reader = Reader::open(&self.connection.client, self.kind, None).await?;
        let scan = Scan::prefix(prefix);

        let mut keys = reader.keys(scan.clone().with_limit(limit)).await?;
        if keys.len() == limit {
            keys.extend(reader.keys(scan.with_limit(1).with_reverse(true)).await?);
            keys.dedup();
        }
        Ok(keys)
    }

    async fn reader(&self, at: Option<ReadPoint>) -> Result<Reader<'_>> {
        match (self.txn.as_deref(), at) {
            (Some(txn), None) => Ok(Reader::OpenTxn(txn)),
            _ => Reader::open(&self.connection.client, self.kind, at).await,
        }
    }
}
