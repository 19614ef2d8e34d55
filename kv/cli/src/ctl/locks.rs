//! `skerry ctl txn locks`: lists the transactions that hold locks, and aborts one. Also finds the key of the lock that
//! `ctl health` warns about.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use serde_json::{Value, json};
use skerry_client::{Client, KeyspaceId, Ts};
use skerry_client_core::{ClientExt as _, LocksExt as _};
use skerry_proto::codec::{keyspace_of, next_prefix};
use skerry_proto::kvrpcpb::{LockInfo, Op};

use super::connection::{Connection, REGIONS_MAX};
use super::notation::Notation;
use super::output::{CommandOutput, text_row};
use crate::error::{Error, Result};
use crate::output::text::{bytes_to_json, escape, escape_truncated, table};

/// How long `ctl health` searches for the key of a lock.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// With API version 2, only this keyspace; default: all, or DEFAULT with --prefix
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Only the locks on keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// List at most this many transactions; those with the same start timestamp count as one
    #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// List the transactions that began after this timestamp, for the next page
    #[arg(long, value_name = "START_TS")]
    after: Option<u64>,
    /// Roll back this transaction and remove its locks; if it has committed already, complete the commit
    #[arg(long, value_name = "START_TS", conflicts_with = "after")]
    abort: Option<u64>,
    /// The primary key of the transaction to abort, if several have its start timestamp
    #[arg(long, value_name = "KEY", requires = "abort")]
    primary: Option<String>,
    #[command(flatten)]
    notation: Notation,
}

/// A summary of one transaction's locks, which all have the same start timestamp and primary key.
struct TransactionLocks {
    /// The lowest locked key, with its keyspace prefix.
    first_key: Vec<u8>,
    /// The number of locks, including the pessimistic ones.
    locks: u64,
    pessimistic_locks: u64,
}

/// The transactions that hold locks, by start timestamp and then by primary key.
type Transactions = BTreeMap<u64, BTreeMap<Vec<u8>, TransactionLocks>>;

/// Scans the locks in a key range. `start` and `end` include the keyspace prefix.
struct LockScanner {
    client: Client,
    start: Bytes,
    end: Bytes,
}

pub(super) async fn run(
    arguments: Arguments,
    Connection { client, scheduler, .. }: &Connection,
) -> Result<CommandOutput> {
    let mut scanner =
        LockScanner { client: client.clone(), start: Bytes::new(), end: Bytes::new() };
    if let Some(name) = &arguments.keyspace {
        if client.keyspace().is_none() {
            return Err(Error("only a cluster of API version 2 has keyspaces".into()));
        }

        // The keyspace may be in any state, because the locks of a disabled keyspace still matter.
        let id = scheduler.keyspace(name).await?.id.and_then(|id| KeyspaceId::try_from(id).ok());
        let id = id.ok_or_else(|| Error(format!("there is no keyspace {name}")))?;
        scanner.client = client.in_keyspace(Some(id));
    }

    if arguments.keyspace.is_some() || arguments.prefix.is_some() {
        let prefix = arguments.notation.parse(arguments.prefix.as_deref().unwrap_or_default());
        scanner.start = scanner.client.txn_codec().to_wire(&prefix);
        scanner.end = scanner.client.txn_codec().to_wire_end(&next_prefix(&prefix));
    }

    match arguments.abort {
        Some(start_ts) => {
            let primary = arguments.primary.map(|key| arguments.notation.parse(key));
            scanner.abort(start_ts, primary).await
        }
        None => scanner.list(arguments.after, arguments.limit as usize).await,
    }
}

/// Adds the key of the oldest lock to a health report that warns about a lock, if this client may read the key. The
/// scheduler does not know the key.
pub(super) async fn add_to_health(report: &mut CommandOutput, schedulers: &[String]) {
    let mut findings = report.json["findings"].as_array().into_iter().flatten();
    let finding = findings.find(|finding| finding["check"] == "locks");
    let Some(region_id) = finding.and_then(|finding| finding["regions"][0].as_u64()) else {
        return;
    };

    let search = tokio::time::timeout(HEALTH_TIMEOUT, oldest_in_region(region_id, schedulers));
    if let Ok(Ok(Some((start_ts, key)))) = search.await {
        report.text += &format!(
            "\nThe oldest lock is on the key \"{}\", of transaction {start_ts}.\n",
            escape(&key)
        );
        report.json["oldest_lock"] = json!({ "start_ts": start_ts, "key": bytes_to_json(&key) });
    }
}

/// Returns the start timestamp and the key of a region's oldest lock that changes data.
async fn oldest_in_region(region_id: u64, schedulers: &[String]) -> Result<Option<(u64, Vec<u8>)>> {
    let Connection { client, scheduler, .. } = Connection::open(schedulers).await?;
    let region_infos = scheduler.scan_regions(b"", REGIONS_MAX).await?;
    let mut regions = region_infos.into_iter().filter_map(|info| info.region);
    let Some(region) = regions.find(|region| region.id == region_id) else { return Ok(None) };

    let start = client.txn_codec().first_key_from(&region.start_key);
    let end = client.txn_codec().first_key_from(&region.end_key);
    let scanner = LockScanner { client, start, end };
    let oldest = scanner.oldest(1, |lock| matches!(lock.lock_type(), Op::Put | Op::Del)).await?;

    let Some((start_ts, by_primary)) = oldest.first_key_value() else { return Ok(None) };
    let Some(transaction) = by_primary.values().next() else { return Ok(None) };
    Ok(Some((*start_ts, scanner.user_key(&transaction.first_key))))
}

impl LockScanner {
    /// Summarizes the locks that pass `filter`, for the `limit` lowest start timestamps. Locks are ordered by key, not
    /// by age, so the whole range is scanned.
    async fn oldest(
        &self,
        limit: usize,
        filter: impl Fn(&LockInfo) -> bool,
    ) -> Result<Transactions> {
        let mut transactions = Transactions::new();
        let mut cursor = Some(self.start.clone());
        while let Some(start) = cursor {
            let (page, next_start) = self.client.scan_locks(start, self.end.clone()).await?;
            for lock in page.into_iter().filter(&filter) {
                let by_primary = transactions.entry(lock.lock_version).or_default();
                let empty_summary = || TransactionLocks {
                    first_key: lock.key.to_vec(),
                    locks: 0,
                    pessimistic_locks: 0,
                };
                let transaction =
                    by_primary.entry(lock.primary_lock.to_vec()).or_insert_with(empty_summary);
                transaction.locks += 1;
                if lock.lock_type() == Op::PessimisticLock {
                    transaction.pessimistic_locks += 1;
                }

                if transactions.len() > limit {
                    transactions.pop_last();
                }
            }
            cursor = next_start;
        }
        Ok(transactions)
    }

    /// Lists one page of transactions, oldest first, beginning after the start timestamp `after`.
    async fn list(&self, after: Option<u64>, limit: usize) -> Result<CommandOutput> {
        // Fetch one more than the limit, to learn whether there is a next page.
        let mut transactions =
            self.oldest(limit + 1, |lock| after.is_none_or(|ts| lock.lock_version > ts)).await?;
        let mut next_after = None;
        if transactions.len() > limit {
            transactions.pop_last();
            next_after = transactions.keys().next_back().copied();
        }

        let now_ms = self.client.timestamp().await?.physical_ms();
        let mut rows = vec![text_row(&[
            "start ts",
            "age",
            "locks",
            "pessimistic",
            "keyspace id",
            "first key",
            "primary key",
        ])];
        let mut entries: Vec<Value> = Vec::new();
        for (start_ts, by_primary) in transactions {
            let age_seconds = now_ms.saturating_sub(Ts::from(start_ts).physical_ms()) / 1_000;
            for (primary, transaction) in by_primary {
                let keyspace_id = self.keyspace(&transaction.first_key).map(|id| id.get());
                let first_key = self.user_key(&transaction.first_key);
                let primary = self.user_key(&primary);
                rows.push(vec![
                    start_ts.to_string(),
                    format!("{age_seconds} s"),
                    transaction.locks.to_string(),
                    transaction.pessimistic_locks.to_string(),
                    keyspace_id.map_or_else(|| "-".to_string(), |id| id.to_string()),
                    escape_truncated(&first_key),
                    escape_truncated(&primary),
                ]);
                entries.push(json!({
                    "start_ts": start_ts,
                    "age_seconds": age_seconds,
                    "locks": transaction.locks,
                    "pessimistic_locks": transaction.pessimistic_locks,
                    "keyspace_id": keyspace_id,
                    "first_key": bytes_to_json(&first_key),
                    "primary_key": bytes_to_json(&primary),
                }));
            }
        }

        let mut text =
            if entries.is_empty() { "there are no locks\n".to_string() } else { table(&rows) };
        if let Some(ts) = next_after {
            text += &format!("There are more: add --after {ts}\n");
        }
        Ok(CommandOutput {
            text,
            json: json!({ "transactions": entries, "next_after": next_after }),
        })
    }

    /// Resolves a transaction's locks: rolls it back, or completes its commit if it has already committed. The first
    /// scan checks that exactly one transaction matches, and the second resolves its locks.
    async fn abort(&self, start_ts: u64, primary: Option<Vec<u8>>) -> Result<CommandOutput> {
        let is_selected = |lock: &LockInfo| {
            lock.lock_version == start_ts
                && primary.as_ref().is_none_or(|key| *key == self.user_key(&lock.primary_lock))
        };
        let mut by_primary =
            self.oldest(1, is_selected).await?.remove(&start_ts).unwrap_or_default();
        let Some((primary, transaction)) = by_primary.pop_first() else {
            return Err(Error(format!(
                "transaction {start_ts} has no locks; `skerry ctl txn locks` lists all"
            )));
        };

        // A start timestamp need not be unique: a client that is restricted to some keys can lock them under the start
        // timestamp of another client's transaction.
        if !by_primary.is_empty() {
            return Err(Error(format!(
                "several transactions began at {start_ts}; choose one with --primary or --keyspace"
            )));
        }

        let mut commit_ts = None;
        let mut resolved_count = 0;
        let mut cursor = Some(self.start.clone());
        while let Some(start) = cursor {
            let (mut page, next_start) = self.client.scan_locks(start, self.end.clone()).await?;
            page.retain(|lock| lock.lock_version == start_ts && lock.primary_lock == primary);
            if !page.is_empty() {
                commit_ts = commit_ts.or(self.client.abort_locks(&page).await?.map(Ts::get));
                resolved_count += page.len();
            }
            cursor = next_start;
        }

        let outcome = match commit_ts {
            Some(commit_ts) => format!("had committed at {commit_ts}"),
            None if resolved_count == 0 => "has ended by itself".to_string(),
            None if transaction.locks == transaction.pessimistic_locks => {
                "has lost its pessimistic locks".to_string()
            }
            None => "is rolled back".to_string(),
        };
        Ok(CommandOutput {
            text: format!("transaction {start_ts} {outcome}; resolved {resolved_count} locks\n"),
            json: json!({ "start_ts": start_ts, "commit_ts": commit_ts, "resolved_locks": resolved_count }),
        })
    }

    /// Returns the keyspace of a key, or `None` if the cluster has no keyspaces.
    fn keyspace(&self, wire_key: &[u8]) -> Option<KeyspaceId> {
        self.client.keyspace().and(keyspace_of(wire_key))
    }

    /// Strips the keyspace prefix from a key.
    fn user_key(&self, wire_key: &[u8]) -> Vec<u8> {
        self.client.in_keyspace(self.keyspace(wire_key)).txn_codec().to_user(wire_key)
    }
}
