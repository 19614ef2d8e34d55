//! Where a restore or an import writes: one keyspace of a cluster, perhaps under another prefix.
//!
//! Pairs are written as any client writes them, and get new timestamps. So the cluster can be in use, and have any
//! number of stores. Writing a pair twice does no harm, so a write with an unknown outcome is repeated.
//!
//! Batches are large and sorted, so that replicas ingest them as tables (`raftstore/src/apply/ingest.rs`).

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use skerry_client::{Client, CommitMode, Scan};
use skerry_client_core::{BackupExt as _, ColumnFamilyExt as _};
use skerry_proto::backuppb::{Record, Space};
use skerry_proto::codec::boundary_near;

use crate::error::{Error, Result};
use crate::manifest::is_raw;
use crate::meter::ProgressMeter;
use crate::range::{KeySelection, key_form};

/// The most that one write adds to a log entry, within the default `storage.entry-size-max`. Within a region, a
/// transaction of this size commits with a single request.
const BATCH_BYTES: usize = 7 << 20;
/// The same for a cluster that refuses so much.
const SMALL_BATCH_BYTES: usize = 512 << 10;
/// Covers a pair's commit record, and keeps a batch of tiny pairs below 60,000.
const PAIR_OVERHEAD_BYTES: usize = 128;
/// A new region is split off after this many bytes: by default too many to be merged, and too few to be split.
pub(crate) const REGION_BYTES: u64 = 64 << 20;
/// Keys that one transaction counts or erases. A single one would not outlive garbage collection.
const SCAN_PAGE_KEYS: usize = 10_000;
/// How often a write is tried. The client retries within each try.
const WRITE_ATTEMPTS_MAX: usize = 5;

/// A pair with its key as the application writes it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pair {
    pub space: Space,
    pub key: Vec<u8>,
    pub value: Bytes,
    /// In seconds since 1970; 0 for never.
    pub expires_at: u64,
}

impl Pair {
    /// Estimates its part of a log entry, in which a transaction has the encoded key twice.
    pub(crate) fn entry_bytes(&self) -> usize {
        self.value.len() + self.key.len() * 9 / 4 + PAIR_OVERHEAD_BYTES
    }
}

/// Returns the most [`Pair::entry_bytes`] of one write. Under a limit, that is a second's worth.
pub(crate) fn batch_bytes(meter: &ProgressMeter<'_>) -> usize {
    meter.bytes_per_second().clamp(SMALL_BATCH_BYTES, BATCH_BYTES)
}

/// How far a restore or an import has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The first pieces of a restore that are written; or the first pairs of an import, of those that never expire.
    pub done: u64,
    /// The pairs that these have.
    pub pairs: u64,
}

/// What a restore or an import asks of the scheduler. A failure costs only time, and so is not returned.
pub trait RestoreHooks {
    /// Starts a region at each boundary, and spreads these regions over the stores.
    fn split_and_scatter(&self, boundaries: Vec<Bytes>) -> LocalBoxFuture<'_, ()>;

    /// Called after every step.
    fn save_checkpoint(&self, checkpoint: Checkpoint);
}

/// Splits regions off near these keys, and scatters them. A raw key itself is no boundary for transactional clients.
pub(crate) async fn split_near(
    scheduler: &dyn RestoreHooks,
    keys: impl IntoIterator<Item = Bytes>,
) {
    let boundaries = keys.into_iter().map(|key| boundary_near(&key).into());
    scheduler.split_and_scatter(boundaries.collect()).await;
}

/// Returns the seconds since 1970. Expiry follows the cluster's time, which timestamps may be far ahead of.
pub type WallClock = Rc<dyn Fn() -> u64>;

pub struct Target<'a> {
    pub(crate) client: Client,
    pub(crate) keys: &'a KeySelection,
    pub(crate) now_seconds: WallClock,
    pub(crate) batch_bytes_max: Cell<usize>,
}

impl<'a> Target<'a> {
    /// Writes to the keyspace of `client`.
    pub fn new(client: &Client, keys: &'a KeySelection, now_seconds: WallClock) -> Target<'a> {
        // A lock also names its primary key, so the largest values fit only into a one-phase commit.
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
        let form = key_form(space, self.client.keyspace());
        form.to_boundary(&form.to_wire(&self.keys.rewrite_key(key))).into_owned().into()
    }

    /// Fails if the range to be written has raw or transactional pairs already.
    pub async fn check_empty(&self, are_raw: bool) -> Result<()> {
        let scan = self.keys.rewritten_range().with_limit(1).with_keys_only(true);
        let first = if are_raw {
            self.client.stream(&scan).try_next().await?
        } else {
            self.client.begin().await?.stream(&scan).try_next().await?
        };
        let Some((key, _)) = first else { return Ok(()) };
        Err(Error::Refused(format!(
            "the cluster has {} keys there already, such as \"{}\"; choose another place with --into-prefix or \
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
                self.client.stream(&scan).try_collect().await?
            } else {
                self.client.begin().await?.stream(&scan).try_collect().await?
            };
            let Some((last, _)) = page.last() else { return Ok(count) };
            (scan.start, count) = ([last, &[0][..]].concat(), count + page.len() as u64);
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

    /// Puts and deletes distinct keys of the range. A pair that has expired deletes the value before it.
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
            let is_gone = is_delete || (1..=now).contains(&expires_at);
            let pairs = if is_gone { &mut deletes } else { &mut puts };
            pairs.push(Pair { space, key: key.into(), value, expires_at });
        }
        self.write_all(deletes, Op::Delete, meter).await?;
        self.write_all(puts, Op::Put, meter).await.map(drop)
    }

    /// Deletes a part of the range. Transactional keys keep their history, as with any client's delete.
    pub async fn delete_range(&self, space: Space, part: &KeySelection) -> Result<()> {
        let mut scan = part.rewritten_range().with_limit(SCAN_PAGE_KEYS).with_keys_only(true);
        if is_raw(space) {
            self.client.delete_range_in(column_family(space), &scan).await?;
            return Ok(());
        }
        // The scan returns keys that are renamed already.
        let all = KeySelection::default();
        let plain = Target::new(&self.client, &all, self.now_seconds.clone());
        let pair = |(key, _)| Pair { space, key, value: Bytes::new(), expires_at: 0 };
        loop {
            let txn = self.client.begin().await?;
            let page: Vec<Pair> = txn.stream(&scan).map_ok(pair).try_collect().await?;
            let Some(last) = page.last() else { return Ok(()) };
            scan.start = [&last.key, &[0][..]].concat();
            plain.write_all(page, Op::Delete, &ProgressMeter::silent()).await?;
        }
    }

    async fn write_all(
        &self,
        mut pairs: Vec<Pair>,
        op: Op,
        meter: &ProgressMeter<'_>,
    ) -> Result<u64> {
        pairs.sort_by(|one, other| (one.space, &one.key).cmp(&(other.space, &other.key)));
        for mut rest in pairs.chunk_by(|one, other| one.space == other.space) {
            let mut pairs_max = usize::MAX;
            while !rest.is_empty() {
                let bytes_max = self.batch_bytes_max.get().min(batch_bytes(meter));
                let (batch, later) = rest.split_at(first_batch_len(rest, bytes_max).min(pairs_max));
                match self.write_batch(batch[0].space, op, batch).await {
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
                    written => written?,
                }
                pairs_max = pairs_max.saturating_mul(2);
                meter
                    .consume(batch.iter().map(|it| (it.key.len() + it.value.len()) as u64).sum())
                    .await;
                rest = later;
            }
        }
        Ok(pairs.len() as u64)
    }

    async fn write_batch(&self, space: Space, op: Op, pairs: &[Pair]) -> Result<()> {
        let mut tries = 1;
        loop {
            let written = match is_raw(space) {
                true if op == Op::Delete => self.delete(space, pairs).await,
                true => self.put(space, pairs).await,
                false => self.commit(op, pairs).await,
            };
            match written {
                Err(error) if error.is_temporary() && tries < WRITE_ATTEMPTS_MAX => tries += 1,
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
        Ok(txn.commit().await?)
    }

    async fn delete(&self, space: Space, pairs: &[Pair]) -> Result<()> {
        let keys = pairs.iter().map(|pair| self.keys.rewrite_key(&pair.key));
        Ok(self.client.delete_many_in(column_family(space), keys).await?)
    }

    async fn put(&self, space: Space, pairs: &[Pair]) -> Result<()> {
        let now = (self.now_seconds)();
        // A TTL of 0 would make a pair that has just expired stay for ever.
        let ttl = |at: u64| if at == 0 { 0 } else { at.saturating_sub(now).max(1) };
        let pairs = pairs
            .iter()
            .map(|it| (self.keys.rewrite_key(&it.key), it.value.to_vec(), ttl(it.expires_at)));
        Ok(self
            .client
            .with_unlimited_batches()
            .put_many_with_ttls(column_family(space), pairs)
            .await?)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Op {
    Put,
    Delete,
}

fn column_family(space: Space) -> &'static str {
    match space {
        Space::RawLock => "lock",
        Space::RawWrite => "write",
        Space::Raw | Space::Transactional => "",
    }
}

/// Returns the number of pairs in the first of equal batches. A small last one would not be ingested.
fn first_batch_len(pairs: &[Pair], bytes_max: usize) -> usize {
    let all: usize = pairs.iter().map(Pair::entry_bytes).sum();
    let share = all.div_ceil(all.div_ceil(bytes_max));
    let mut bytes = 0;
    let fits = |pair: &&Pair| {
        let is_short = bytes < share;
        bytes += pair.entry_bytes();
        is_short && bytes <= bytes_max
    };
    pairs.iter().take_while(fits).count().max(1)
}
