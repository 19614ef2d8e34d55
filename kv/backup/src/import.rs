//! Copies pairs into a cluster: from a running TiKV or Skerry, or from a [plain](crate::plain) file.
//!
//! The source is read only with the public protocol. Its transactional pairs are those of one snapshot. Its raw pairs
//! have no snapshot, so writes to them must stop. At the end the source is read a second time and compared with the
//! target, pair by pair, which also notices if they did not.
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
use crate::target::{
    Checkpoint, Pair, REGION_BYTES, RestoreHooks, Target, WallClock, batch_bytes, split_near,
};

/// Batches in flight.
const BATCH_CONCURRENCY: usize = 4;
/// The protocol returns one TTL per request. This many are in flight.
const TTL_CONCURRENCY: usize = 64;
/// A pair that expires within this time may be gone on one side only.
const EXPIRY_MARGIN_SECONDS: u64 = 60;

/// Pairs that can be read more than once.
pub trait PairSource {
    fn pairs<'a>(&'a self, keys: &'a KeySelection) -> LocalBoxStream<'a, Result<Pair>>;
}

/// One keyspace of a running cluster.
pub struct ClusterSource {
    pub client: Client,
    /// The transaction whose snapshot is read, if transactional pairs are wanted.
    pub snapshot: Option<Transaction>,
    pub with_raw: bool,
    pub with_ttls: bool,
    pub now_seconds: WallClock,
}

impl PairSource for ClusterSource {
    fn pairs<'a>(&'a self, keys: &'a KeySelection) -> LocalBoxStream<'a, Result<Pair>> {
        let transactional = stream::iter(&self.snapshot).flat_map(|it| it.stream(&keys.scan()));
        let transactional = transactional.map(|found| {
            let (key, value) = found?;
            Ok(Pair { space: Space::Transactional, key, value: value.into(), expires_at: 0 })
        });
        let raw = stream::iter(self.with_raw.then(|| self.client.stream(&keys.scan()))).flatten();
        let raw = raw.map(|found| self.raw_pair(found)).buffered(TTL_CONCURRENCY);
        transactional.chain(raw).boxed_local()
    }
}

impl ClusterSource {
    async fn raw_pair(&self, found: skerry_client::Result<skerry_client::Pair>) -> Result<Pair> {
        let (key, value) = found?;
        let ttl = if self.with_ttls {
            self.client.ttl(&key).await.map_err(|error| match error {
                skerry_client::Error::Invalid(reason) => Error::Refused(format!(
                    "the source does not tell TTLs ({reason}); if it has none, add --no-ttl"
                )),
                other => other.into(),
            })?
        } else {
            Some(0)
        };
        let expires_at = match ttl {
            Some(0) => 0,
            // Without a TTL, the pair has expired or was deleted since the scan.
            left => (self.now_seconds)() + left.unwrap_or(0),
        };
        Ok(Pair { space: Space::Raw, key, value: value.into(), expires_at })
    }
}

/// Copies the source's pairs to the target, and compares them. Returns how many it wrote.
pub fn import<'a>(
    source: &'a dyn PairSource,
    target: &'a Target<'_>,
    scheduler: &'a dyn RestoreHooks,
    from: Checkpoint,
    meter: &'a ProgressMeter<'_>,
) -> LocalBoxFuture<'a, Result<u64>> {
    Box::pin(async move {
        let copied = copy(source, target, scheduler, from, meter).await?;
        let compared = Cell::new(0);
        meter.begin_stage("comparing keys", 0);
        let comparisons = chunks(source, target.keys, meter).map_ok(|pairs| {
            compared.set(compared.get() + count_without_ttl(&pairs));
            compare(target, pairs, meter)
        });
        comparisons.try_buffer_unordered(BATCH_CONCURRENCY).try_collect::<()>().await?;
        let Checkpoint { done: copied, pairs } = copied;
        let compared = compared.get();
        if copied == compared {
            Ok(pairs)
        } else {
            Err(mismatch_error(&format!(
                "{copied} keys were copied, and the source has {compared}"
            )))
        }
    })
}

/// Fails if the target has more than `pairs`. An interrupted import may have copied keys that its source has lost.
pub async fn check_count(
    target: &Target<'_>,
    kinds: impl Iterator<Item = bool>,
    pairs: u64,
) -> Result<()> {
    let mut found = 0;
    for are_raw in kinds {
        found += target.count(are_raw).await?;
    }
    if found > pairs {
        Err(mismatch_error(&format!("the copy has {found} keys, and the source {pairs}")))
    } else {
        Ok(())
    }
}

async fn copy(
    source: &dyn PairSource,
    target: &Target<'_>,
    scheduler: &dyn RestoreHooks,
    from: Checkpoint,
    meter: &ProgressMeter<'_>,
) -> Result<Checkpoint> {
    let read = Cell::new(0);
    let unsplit_bytes = Cell::new(0);
    let prepare = async |mut pairs: Vec<Pair>| {
        let count = pairs.len();
        pairs.retain(|pair| pair.expires_at != 0 || read.replace(read.get() + 1) >= from.done);
        // Only a sorted source leaves the keys after this one empty, and so cheap to move.
        if let Some(first) = pairs.first().filter(|_| unsplit_bytes.get() >= REGION_BYTES)
            && pairs.is_sorted()
        {
            split_near(scheduler, [target.boundary(first.space, &first.key)]).await;
            unsplit_bytes.set(0);
        }
        unsplit_bytes.update(|bytes| bytes + size_of_pairs(&pairs));
        let done = read.get();
        let skipped = (count - pairs.len()) as u64;
        Ok(async move { Ok((done, skipped + target.write(pairs, meter).await?)) })
    };
    meter.begin_stage("copying keys", 0);
    let writes =
        chunks(source, target.keys, meter).and_then(&prepare).try_buffered(BATCH_CONCURRENCY);
    let note = async |before: Checkpoint, (done, pairs)| {
        let reached = Checkpoint { done, pairs: before.pairs + pairs };
        if done > from.done {
            scheduler.save_checkpoint(reached);
        }
        Ok(reached)
    };
    writes.try_fold(Checkpoint::default(), &note).await
}

/// Only pairs that never expire can be counted on every pass.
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

async fn compare(target: &Target<'_>, pairs: Vec<Pair>, meter: &ProgressMeter<'_>) -> Result<()> {
    let keys = |are_raw: bool| -> Vec<Vec<u8>> {
        let of_kind = pairs.iter().filter(|pair| is_raw(pair.space) == are_raw);
        of_kind.map(|pair| target.keys.rewrite_key(&pair.key)).collect()
    };
    let raw = target.client.get_many(keys(true)).await?;
    let transactional = target.client.begin().await?.get_many(keys(false)).await?;
    let expired = 1..(target.now_seconds)() + EXPIRY_MARGIN_SECONDS;
    for Pair { space, key, value, expires_at } in &pairs {
        let found = if is_raw(*space) { &raw } else { &transactional };
        if found.get(&target.keys.rewrite_key(key)).is_none_or(|it| it != value)
            && !expired.contains(expires_at)
        {
            return Err(mismatch_error(&format!("key \"{}\" differs", key.escape_ascii())));
        }
    }
    meter.step();
    meter.consume(size_of_pairs(&pairs)).await;
    Ok(())
}

fn mismatch_error(how: &str) -> Error {
    Error::Refused(format!(
        "the copy is not equal to its source: {how}. Stop all writes to both, delete the copy, and import again"
    ))
}
