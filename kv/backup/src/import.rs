//! Copies pairs into a cluster: from a running TiKV or Skerry, or from a [JSON Lines](crate::json_lines) file.
//!
//! The source is read only through the public protocol. Its transactional pairs come from one snapshot. Raw pairs have
//! no snapshot, so raw writes to the source must be stopped. At the end, the source is read again and compared with the
//! target, pair by pair, which also detects raw writes during the import.
//!
//! An import that resumes reads its source from the start, but does not write the pairs before its checkpoint.

use std::cell::Cell;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _, TryStreamExt as _};
use skerry_client::{Client, Transaction};
use skerry_proto::backuppb::Space;

use crate::error::{Error, Result};
use crate::manifest::is_raw;
use crate::meter::ProgressMeter;
use crate::range::KeySelection;
use crate::restore::RestoreTracker;
use crate::target::{Checkpoint, Pair, REGION_BYTES, Target, WallClock, batch_bytes};

/// How many batches are written or compared concurrently.
const BATCH_CONCURRENCY: usize = 4;
/// How many TTL requests are in flight. The protocol needs one request per key.
const TTL_CONCURRENCY: usize = 64;
/// A pair that expires within this time may be gone on one side only.
const EXPIRY_MARGIN_SECONDS: u64 = 60;

/// A source of pairs that can be read more than once.
pub trait PairSource {
    /// Returns the pairs in the range of `keys`, with their original prefix.
    fn pairs<'a>(&'a self, keys: &'a KeySelection) -> LocalBoxStream<'a, Result<Pair>>;
}

/// One keyspace of a running cluster.
pub struct ClusterSource {
    pub client: Client,
    /// The transaction whose snapshot is read, if transactional pairs are wanted.
    pub snapshot: Option<Transaction>,
    /// Whether to read raw pairs.
    pub with_raw: bool,
    /// Whether to read the TTL of each raw pair. Otherwise the copies never expire.
    pub with_ttls: bool,
    pub now_seconds: WallClock,
}

impl PairSource for ClusterSource {
    fn pairs<'a>(&'a self, keys: &'a KeySelection) -> LocalBoxStream<'a, Result<Pair>> {
        let transactional =
            stream::iter(&self.snapshot).flat_map(|snapshot| snapshot.stream(keys.scan()));
        let transactional = transactional.map(|entry| {
            let (key, value) = entry?;
            Ok(Pair { space: Space::Transactional, key, value: value.into(), expires_at: 0 })
        });

        let raw =
            stream::iter(self.with_raw.then(|| self.client.raw().stream(keys.scan()))).flatten();
        let raw = raw.map(|entry| self.raw_pair(entry)).buffered(TTL_CONCURRENCY);
        transactional.chain(raw).boxed_local()
    }
}

impl ClusterSource {
    /// Converts an entry of a raw scan to a pair with its expiry time.
    async fn raw_pair(&self, entry: skerry_client::Result<skerry_client::Pair>) -> Result<Pair> {
        let (key, value) = entry?;
        let ttl = if self.with_ttls {
            self.client.raw().ttl(&key).await.map_err(|error| match error {
                skerry_client::Error::Invalid(reason) => Error::Refused(format!(
                    "cannot read TTLs from the source ({reason}); if it has none, add --no-ttl"
                )),
                other => other.into(),
            })?
        } else {
            Some(0)
        };

        let expires_at = match ttl {
            // In both a TTL and an expiry time, 0 means that the pair never expires.
            Some(0) => 0,
            Some(seconds) => (self.now_seconds)() + seconds,
            // The pair has expired or was deleted since the scan.
            None => (self.now_seconds)(),
        };
        Ok(Pair { space: Space::Raw, key, value: value.into(), expires_at })
    }
}

/// Copies the source's pairs to the target, and compares them. Returns how many it wrote.
pub fn import<'a>(
    source: &'a dyn PairSource,
    target: &'a Target<'_>,
    tracker: &'a RestoreTracker<'_>,
    meter: &'a ProgressMeter<'_>,
) -> LocalBoxFuture<'a, Result<u64>> {
    Box::pin(async move {
        let checkpoint = copy(source, target, tracker, meter).await?;

        let compared = Cell::new(0);
        meter.begin_stage("comparing keys", 0);
        let comparisons = chunks(source, target.keys, meter).map_ok(|pairs| {
            compared.set(compared.get() + count_without_ttl(&pairs));
            compare(target, pairs, meter)
        });
        comparisons.try_buffer_unordered(BATCH_CONCURRENCY).try_collect::<()>().await?;

        // The comparison cannot see keys that were copied and then deleted from the source, but the counts do.
        let copied = checkpoint.done;
        let compared = compared.get();
        if copied != compared {
            return Err(mismatch_error(&format!(
                "{copied} keys were copied, and the source has {compared}"
            )));
        }
        Ok(checkpoint.pairs)
    })
}

/// Fails if the target has more than `pairs` pairs, because an interrupted import may have copied keys that the source
/// has deleted since. `kinds` says which pairs to count: `true` for raw and `false` for transactional ones.
pub async fn check_count(
    target: &Target<'_>,
    kinds: impl Iterator<Item = bool>,
    pairs: u64,
) -> Result<()> {
    let mut count = 0;
    for are_raw in kinds {
        count += target.count(are_raw).await?;
    }

    if count > pairs {
        Err(mismatch_error(&format!("the copy has {count} keys, and the source {pairs}")))
    } else {
        Ok(())
    }
}

/// Writes the source's pairs after the tracker's checkpoint to the target. Returns the final checkpoint.
async fn copy(
    source: &dyn PairSource,
    target: &Target<'_>,
    tracker: &RestoreTracker<'_>,
    meter: &ProgressMeter<'_>,
) -> Result<Checkpoint> {
    let resume_from = tracker.checkpoint();
    // The position in the source counts only pairs without a TTL, because the others may be gone in the next run.
    let position = Cell::new(0);
    let unsplit_bytes = Cell::new(0);

    // Chunks are prepared one at a time, in order. Each yields a write, and the writes run concurrently.
    let prepare = async |mut pairs: Vec<Pair>| {
        let count = pairs.len();
        pairs.retain(|pair| {
            if pair.expires_at != 0 {
                return true;
            }
            let index = position.get();
            position.set(index + 1);
            index >= resume_from.done
        });

        // Split ahead of the writes. The new region is empty, and so cheap to move, only if the source is sorted.
        if unsplit_bytes.get() >= REGION_BYTES
            && let Some(first) = pairs.first()
            && pairs.is_sorted()
        {
            tracker.split_near([target.boundary(first.space, &first.key)]).await;
            unsplit_bytes.set(0);
        }
        unsplit_bytes.update(|bytes| bytes + size_of_pairs(&pairs));

        let done = position.get();
        let skipped = (count - pairs.len()) as u64;
        Ok(async move { Ok((done, skipped + target.write(pairs, meter).await?)) })
    };

    meter.begin_stage("copying keys", 0);
    let writes =
        chunks(source, target.keys, meter).and_then(&prepare).try_buffered(BATCH_CONCURRENCY);

    // The results arrive in the order of the source, so a checkpoint never skips an unfinished write.
    let record_progress = async |previous: Checkpoint, (done, pairs)| {
        let checkpoint = Checkpoint { done, pairs: previous.pairs + pairs };
        if done > resume_from.done {
            tracker.set_checkpoint(checkpoint);
        }
        Ok(checkpoint)
    };
    writes.try_fold(Checkpoint::default(), &record_progress).await
}

/// Counts the pairs that never expire. Only their number is the same on every pass over the source.
fn count_without_ttl(pairs: &[Pair]) -> u64 {
    pairs.iter().filter(|pair| pair.expires_at == 0).count() as u64
}

fn size_of_pairs(pairs: &[Pair]) -> u64 {
    pairs.iter().map(|pair| (pair.key.len() + pair.value.len()) as u64).sum()
}

/// Returns the source's pairs in chunks that each nearly fill a write.
fn chunks<'a>(
    source: &'a dyn PairSource,
    keys: &'a KeySelection,
    meter: &ProgressMeter<'_>,
) -> LocalBoxStream<'a, Result<Vec<Pair>>> {
    // The last eighth of a batch is room for the pair that crosses this threshold.
    let bytes_min = batch_bytes(meter) / 8 * 7;
    let chunks = stream::try_unfold(source.pairs(keys).fuse(), move |mut pairs| async move {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_min
            && let Some(pair) = pairs.try_next().await?
        {
            bytes += pair.entry_bytes();
            chunk.push(pair);
        }
        Ok((bytes > 0).then_some((chunk, pairs)))
    });
    chunks.boxed_local()
}

/// Fails unless the target has all `pairs` with the same values. Pairs that are about to expire may differ.
async fn compare(target: &Target<'_>, pairs: Vec<Pair>, meter: &ProgressMeter<'_>) -> Result<()> {
    let keys = |kind: Space| -> Vec<Vec<u8>> {
        let matching_pairs = pairs.iter().filter(|pair| is_raw(pair.space) == is_raw(kind));
        matching_pairs.map(|pair| target.keys.rewrite_key(&pair.key)).collect()
    };
    let raw_values = target.client.raw().get_many(keys(Space::Raw)).await?;
    let transactional_values =
        target.client.begin().await?.get_many(keys(Space::Transactional)).await?;

    let expiry_horizon = (target.now_seconds)() + EXPIRY_MARGIN_SECONDS;
    for Pair { space, key, value, expires_at } in &pairs {
        let values = if is_raw(*space) { &raw_values } else { &transactional_values };
        let differs = values.get(&target.keys.rewrite_key(key)).is_none_or(|copy| copy != value);
        let may_have_expired = (1..expiry_horizon).contains(expires_at);
        if differs && !may_have_expired {
            return Err(mismatch_error(&format!("key \"{}\" differs", key.escape_ascii())));
        }
    }

    meter.step();
    meter.consume(size_of_pairs(&pairs)).await;
    Ok(())
}

fn mismatch_error(detail: &str) -> Error {
    Error::Refused(format!(
        "the copy is not equal to its source: {detail}. Stop all writes to both, delete the copy, and import again"
    ))
}
