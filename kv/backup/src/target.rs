//! Writes the pairs of a restore or an import to one keyspace of a cluster, optionally under another prefix.
//!
//! A *space* is one kind of keys: transactional keys, or the raw keys of one column family.
//!
//! Pairs are written as any client writes them, and get new timestamps. So the cluster can be in use, and have any
//! number of stores. Writing a pair twice does no harm, so a write with an unknown outcome is repeated.
//!
//! Batches are large and sorted, so that replicas ingest them as SST files (`raftstore/src/apply/ingest.rs`).

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use skerry_client::{Client, CommitMode};
use skerry_client_core::{BackupExt as _, ColumnFamilyExt as _};
use skerry_proto::backuppb::{Record, Space};

use crate::error::{Error, Result};
use crate::manifest::is_raw;
use crate::meter::ProgressMeter;
use crate::range::{KeySelection, key_form};

/// The most that one write adds to a log entry, within the default `storage.entry-size-max`. Within a region, a
/// transaction of this size commits with a single request.
const BATCH_BYTES: usize = 7 << 20;
/// The batch size for a cluster that rejects batches of [`BATCH_BYTES`].
const SMALL_BATCH_BYTES: usize = 512 << 10;
/// The estimated overhead of a pair. It covers the commit record, and keeps a batch below 60,000 pairs.
const PAIR_OVERHEAD_BYTES: usize = 128;
/// A new region is split off after this many bytes: by default too many to be merged, and too few to be split.
pub(crate) const REGION_BYTES: u64 = 64 << 20;
/// How many keys one transaction counts or deletes. Garbage collection could overtake a single transaction for all.
const SCAN_PAGE_KEYS: usize = 10_000;
/// How many times a write is attempted. The client also retries within each attempt.
const WRITE_ATTEMPTS_MAX: usize = 5;

/// A key-value pair. The key is a user key, without a keyspace prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pair {
    pub space: Space,
    pub key: Vec<u8>,
    pub value: Bytes,
    /// The expiry time in Unix seconds, or 0 if the pair never expires.
    pub expires_at: u64,
}

impl Pair {
    /// Estimates the pair's size in a raft log entry. A transaction writes the key twice, encoded as 9 bytes per 8.
    pub(crate) fn entry_bytes(&self) -> usize {
        let encoded_keys_bytes = 2 * self.key.len() * 9 / 8;
        self.value.len() + encoded_keys_bytes + PAIR_OVERHEAD_BYTES
    }
}

/// Returns the size limit of a batch, in [`Pair::entry_bytes`]. With a rate limit, a batch takes about one second.
pub(crate) fn batch_bytes(meter: &ProgressMeter<'_>) -> usize {
    meter.bytes_per_second().clamp(SMALL_BATCH_BYTES, BATCH_BYTES)
}

/// The progress from which an interrupted restore or import resumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// For a restore, the number of leading pieces that are written. For an import, the number of leading pairs without
    /// a TTL that are written.
    pub done: u64,
    /// The total number of pairs up to that point.
    pub pairs: u64,
}

/// Returns the cluster's time in Unix seconds. TTLs follow this clock, because timestamps may be far ahead of it.
pub type WallClock = Rc<dyn Fn() -> u64>;

/// The destination of a restore or an import.
pub struct Target<'a> {
    pub(crate) client: Client,
    /// The source keys to write, and the prefix that they get.
    pub(crate) keys: &'a KeySelection,
    pub(crate) now_seconds: WallClock,
    /// The size limit of a batch. It is lowered once the cluster has rejected a large batch.
    pub(crate) batch_bytes_max: Cell<usize>,
}

impl<'a> Target<'a> {
    /// Returns a target that writes to the keyspace of `client`.
    pub fn new(client: &Client, keys: &'a KeySelection, now_seconds: WallClock) -> Target<'a> {
        // A lock also names its primary key, so the largest values fit only into a one-phase commit. Nothing is left to
        // the background, so that a batch has no locks once it counts as written.
        let options =
            client.options().with_repeat_raw_writes(true).with_commit(CommitMode::OnePhase);
        Target {
            client: client.with_options(options),
            keys,
            now_seconds,
            batch_bytes_max: BATCH_BYTES.into(),
        }
    }

    /// Returns the region boundary at which a key is written.
    pub(crate) fn boundary(&self, space: Space, key: &[u8]) -> Bytes {
        let codec = key_form(space, self.client.keyspace());
        codec.to_boundary(&codec.to_wire(&self.keys.rewrite_key(key))).into_owned().into()
    }

    /// Fails if the range to be written has raw or transactional pairs already.
    pub async fn check_empty(&self, are_raw: bool) -> Result<()> {
        let scan = self.keys.rewritten_range().with_limit(1).with_keys_only(true);
        let first = if are_raw {
            self.client.raw().stream(&scan).try_next().await?
        } else {
            self.client.begin().await?.stream(&scan).try_next().await?
        };
        let Some((key, _)) = first else { return Ok(()) };

        Err(Error::Refused(format!(
            "the target range already contains {} keys, such as \"{}\"; choose another range with --into-prefix or \
             --into-keyspace, or add --overwrite",
            if are_raw { "raw" } else { "transactional" },
            key.escape_ascii()
        )))
    }

    /// Counts the raw or transactional pairs in the range to be written.
    pub(crate) async fn count(&self, are_raw: bool) -> Result<u64> {
        let mut scan = self.keys.rewritten_range().with_limit(SCAN_PAGE_KEYS).with_keys_only(true);
        let mut count = 0;
        loop {
            let page: Vec<_> = if are_raw {
                self.client.raw().stream(&scan).try_collect().await?
            } else {
                self.client.begin().await?.stream(&scan).try_collect().await?
            };
            let Some((last_key, _)) = page.last() else { return Ok(count) };

            scan.start = key_after(last_key);
            count += page.len() as u64;
        }
    }

    /// Writes pairs whose keys are in the range, and leaves out those that have expired. Returns how many it wrote.
    pub(crate) async fn write(
        &self,
        mut pairs: Vec<Pair>,
        meter: &ProgressMeter<'_>,
    ) -> Result<u64> {
        let now = (self.now_seconds)();
        pairs.retain(|pair| pair.expires_at == 0 || pair.expires_at > now);
        self.write_all(pairs, Op::Put, meter).await
    }

    /// Applies puts and deletes to distinct keys of the range. An expired put deletes the key's previous value.
    pub(crate) async fn apply_changes(
        &self,
        space: Space,
        records: Vec<Record>,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        let now = (self.now_seconds)();
        let mut puts = Vec::new();
        let mut deletes = Vec::new();
        for Record { key, value, expires_at, is_delete, .. } in records {
            let is_expired = expires_at != 0 && expires_at <= now;
            let pair = Pair { space, key: key.into(), value, expires_at };
            if is_delete || is_expired {
                deletes.push(pair);
            } else {
                puts.push(pair);
            }
        }

        self.write_all(deletes, Op::Delete, meter).await?;
        self.write_all(puts, Op::Put, meter).await?;
        Ok(())
    }

    /// Deletes a part of the range. Transactional keys keep their history, as with any client's delete.
    pub async fn delete_range(&self, space: Space, part: &KeySelection) -> Result<()> {
        let mut scan = part.rewritten_range().with_limit(SCAN_PAGE_KEYS).with_keys_only(true);
        if is_raw(space) {
            self.client.delete_range_in(column_family(space), &scan).await?;
            return Ok(());
        }

        // The scanned keys already have the new prefix, so delete them through a target that does not rewrite keys.
        let all_keys = KeySelection::default();
        let verbatim_target = Target::new(&self.client, &all_keys, self.now_seconds.clone());
        let to_pair = |(key, _)| Pair { space, key, value: Bytes::new(), expires_at: 0 };
        loop {
            let txn = self.client.begin().await?;
            let page: Vec<Pair> = txn.stream(&scan).map_ok(to_pair).try_collect().await?;
            let Some(last) = page.last() else { return Ok(()) };
            scan.start = key_after(&last.key);
            verbatim_target.write_all(page, Op::Delete, &ProgressMeter::silent()).await?;
        }
    }

    /// Sorts the pairs and writes them in batches, which shrink if the cluster rejects them. Returns the number of
    /// pairs.
    async fn write_all(
        &self,
        mut pairs: Vec<Pair>,
        op: Op,
        meter: &ProgressMeter<'_>,
    ) -> Result<u64> {
        pairs.sort_by(|one, other| (one.space, &one.key).cmp(&(other.space, &other.key)));

        for mut remaining in pairs.chunk_by(|one, other| one.space == other.space) {
            let mut pairs_max = usize::MAX;
            while !remaining.is_empty() {
                let bytes_max = self.batch_bytes_max.get().min(batch_bytes(meter));
                let (batch, after_batch) =
                    remaining.split_at(first_batch_len(remaining, bytes_max).min(pairs_max));
                match self.write_batch(batch[0].space, op, batch).await {
                    // The cluster may be configured with a lower entry size limit than the default.
                    Err(Error::Cluster(skerry_client::Error::Invalid(_)))
                        if bytes_max > SMALL_BATCH_BYTES =>
                    {
                        self.batch_bytes_max.set(SMALL_BATCH_BYTES);
                        continue;
                    }
                    // Across regions, each lock repeats the primary key, which may be long. A single pair always fits.
                    Err(Error::Cluster(skerry_client::Error::Invalid(_))) if batch.len() > 1 => {
                        pairs_max = batch.len() / 2;
                        continue;
                    }
                    result => result?,
                }

                // Let the batches grow again after a success.
                pairs_max = pairs_max.saturating_mul(2);
                let bytes =
                    batch.iter().map(|pair| (pair.key.len() + pair.value.len()) as u64).sum();
                meter.consume(bytes).await;
                remaining = after_batch;
            }
        }
        Ok(pairs.len() as u64)
    }

    /// Writes one batch, and retries after temporary errors.
    async fn write_batch(&self, space: Space, op: Op, pairs: &[Pair]) -> Result<()> {
        let mut attempts = 1;
        loop {
            let result = if is_raw(space) {
                match op {
                    Op::Put => self.put_raw(space, pairs).await,
                    Op::Delete => self.delete_raw(space, pairs).await,
                }
            } else {
                self.commit(op, pairs).await
            };
            match result {
                Err(error) if error.is_temporary() && attempts < WRITE_ATTEMPTS_MAX => {
                    attempts += 1
                }
                result => return result,
            }
        }
    }

    async fn commit(&self, op: Op, pairs: &[Pair]) -> Result<()> {
        let mut txn = self.client.with_unlimited_batches().begin().await?;
        for pair in pairs {
            match op {
                Op::Put => txn.put(self.keys.rewrite_key(&pair.key), &pair.value[..])?,
                Op::Delete => txn.delete(self.keys.rewrite_key(&pair.key))?,
            }
        }
        txn.commit().await?;
        Ok(())
    }

    async fn delete_raw(&self, space: Space, pairs: &[Pair]) -> Result<()> {
        let keys = pairs.iter().map(|pair| self.keys.rewrite_key(&pair.key));
        Ok(self.client.delete_many_in(column_family(space), keys).await?)
    }

    async fn put_raw(&self, space: Space, pairs: &[Pair]) -> Result<()> {
        let now = (self.now_seconds)();
        // A TTL of 0 would make a pair that has just expired stay forever.
        let ttl = |expires_at: u64| {
            if expires_at == 0 { 0 } else { expires_at.saturating_sub(now).max(1) }
        };
        let pairs = pairs.iter().map(|pair| {
            (self.keys.rewrite_key(&pair.key), pair.value.to_vec(), ttl(pair.expires_at))
        });

        self.client
            .with_unlimited_batches()
            .put_many_with_ttls(column_family(space), pairs)
            .await?;
        Ok(())
    }
}

/// What to do with the keys of a batch.
#[derive(Clone, Copy)]
enum Op {
    Put,
    Delete,
}

/// Returns the smallest key that is greater than `key`.
fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0][..]].concat()
}

/// Returns the column family of a space as requests name it. The empty name is the default column family.
fn column_family(space: Space) -> &'static str {
    match space {
        Space::RawLock => "lock",
        Space::RawWrite => "write",
        Space::Raw | Space::Transactional => "",
    }
}

/// Divides `pairs` into batches of about equal size, and returns the length of the first, which is at least 1. Filling
/// each batch to `bytes_max` could leave a last batch that is too small to be ingested.
fn first_batch_len(pairs: &[Pair], bytes_max: usize) -> usize {
    assert!(!pairs.is_empty(), "a batch needs at least one pair");
    let total_bytes: usize = pairs.iter().map(Pair::entry_bytes).sum();
    let batch_count = total_bytes.div_ceil(bytes_max);
    let target_bytes = total_bytes.div_ceil(batch_count);

    let mut bytes = 0;
    for (index, pair) in pairs.iter().enumerate() {
        if bytes >= target_bytes || bytes + pair.entry_bytes() > bytes_max {
            return index.max(1);
        }
        bytes += pair.entry_bytes();
    }
    pairs.len()
}
