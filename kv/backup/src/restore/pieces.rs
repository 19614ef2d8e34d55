//! Writes one moment of a backup to a cluster.
//!
//! A *piece* is a key range of a backup, with the files that hold its data. A *gap* is a key range that cannot be
//! restored for some period, because of a range deletion.
//!
//! 1. Read all pairs without writing, so that a corrupted backup changes nothing.
//! 2. Take the pieces for one *round* of regions. Split off these regions, and scatter them while they are empty.
//! 3. Write these pieces, alternating between the regions so that all stores are busy. Go back to step 2.
//!
//! The writing is not atomic. The order of the pieces depends only on the moment and the selected keys, so a restore
//! that was interrupted resumes from a count.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use skerry_base::time::MonotonicTime;
use skerry_client::Client;
use skerry_client_core::ClientExt as _;
use skerry_proto::backuppb::{Record, Space};
use skerry_proto::region::KeyBounds;

use super::tracker::RestoreTracker;
use crate::cursor::RECORD_OVERHEAD_BYTES;
use crate::error::{Error, Result};
use crate::jobs::{Job, JobTarget, PieceJob, StoreWorkers, interleave_by};
use crate::log::ReplayWrite;
use crate::manifest::{ClusterMetadata, Gap, Manifest, Piece};
use crate::meter::ProgressMeter;
use crate::moment::Moment;
use crate::range::{
    KeySelection, Keyspace, boundaries, keyspace_from_id, keyspace_to_id, split_keyspace_prefix,
};
use crate::repository::Repository;
use crate::target::{Checkpoint, Pair, REGION_BYTES, Target, batch_bytes};

/// The number of regions that are split off and filled together. If all were split off at the start, the empty ones
/// would be merged again.
const REGIONS_PER_ROUND: usize = 32;
/// The number of keyspaces to which changes of the log are written at once.
const KEYSPACE_CONCURRENCY: usize = 8;
/// The largest piece that is given to a store as a job. A store has neither the memory nor the time for more.
const JOB_BYTES_MAX: u64 = 32 << 20;

/// The part of a moment that is to be restored.
pub(crate) struct PieceRestore<'a> {
    moment: &'a Moment<'a>,
    /// The selected keyspaces, or `None` for all.
    keyspaces: Option<&'a [Keyspace]>,
    keys: &'a KeySelection,
    /// The selected pieces, in the order in which they are written.
    steps: Vec<Step<'a>>,
    /// The index of the first step with a corrupted piece, or `u64::MAX`. No saved checkpoint passes it, so that a
    /// resumed restore reports the piece again, or writes it.
    first_corrupted: u64,
}

/// One piece to write.
struct Step<'a> {
    piece: &'a Piece,
    /// The index of the piece's region among those that the restore will fill.
    region: usize,
    /// Whether a region is split off at the piece's first key.
    starts_region: bool,
    /// The result of the check. Empty if the piece is unchecked or corrupted, or has no selected pairs.
    summaries: Vec<BatchSummary>,
}

/// Describes a batch of selected pairs of one piece, all in the same keyspace.
#[derive(Serialize, Deserialize)]
struct BatchSummary {
    keyspace: Option<u32>,
    first_key: Vec<u8>,
    key_bytes_max: usize,
    pair_bytes_max: usize,
}

/// The destination of each keyspace, by its id in the backup.
pub(crate) type Targets<'a> = BTreeMap<Keyspace, Target<'a>>;

/// What a restore would write to one keyspace.
#[derive(Debug, Default)]
pub(crate) struct KeyspaceSummary {
    pub(crate) spaces: BTreeSet<Space>,
    /// The size of the longest key.
    pub(crate) key_bytes_max: usize,
    /// The size of the largest key together with its value.
    pub(crate) pair_bytes_max: usize,
}

impl KeyspaceSummary {
    pub(crate) fn add(&mut self, space: Space, key_bytes: usize, pair_bytes: usize) {
        self.spaces.insert(space);
        self.key_bytes_max = self.key_bytes_max.max(key_bytes);
        self.pair_bytes_max = self.pair_bytes_max.max(pair_bytes);
    }
}

/// The result of reading the selected pieces without writing.
#[derive(Debug, Default)]
pub(crate) struct CheckReport<'a> {
    pub(crate) contents: BTreeMap<Keyspace, KeyspaceSummary>,
    /// These pieces will be left out.
    pub(crate) corrupted: Vec<(&'a Piece, Error)>,
}

impl<'a> PieceRestore<'a> {
    /// Selects `keys` in each of `keyspaces`, or in all keyspaces for `None`.
    pub(crate) fn new(
        moment: &'a Moment<'a>,
        keyspaces: Option<&'a [Keyspace]>,
        keys: &'a KeySelection,
    ) -> PieceRestore<'a> {
        let unplanned =
            PieceRestore { moment, keyspaces, keys, steps: Vec::new(), first_corrupted: u64::MAX };
        let is_needed = |piece: &&Piece| {
            piece.files().next().is_some() && unplanned.overlaps(piece.space, piece.bounds())
        };
        PieceRestore {
            steps: plan_steps(moment.pieces.iter().copied().filter(is_needed)),
            ..unplanned
        }
    }

    /// Returns the gaps in the selected keys at `ts`.
    pub(crate) fn gaps_at(&self, ts: u64) -> impl Iterator<Item = &'a Gap> {
        let gaps = self.moment.manifest.gaps.iter();
        gaps.filter(move |gap| {
            gap.contains(ts) && self.overlaps(Space::Transactional, gap.bounds())
        })
    }

    /// Returns the nearest timestamps before and after the moment at which the selected keys have no gap.
    pub(crate) fn nearest_restorable_ts(&self) -> [u64; 2] {
        let mut earlier = self.moment.ts;
        let mut later = self.moment.ts;
        while let Some(ts) = self.gaps_at(earlier).map(|gap| gap.after).min() {
            earlier = ts;
        }
        while let Some(ts) = self.gaps_at(later).map(|gap| gap.before).max() {
            later = ts;
        }
        [earlier, later]
    }

    /// Reads and verifies the pieces after the checkpoint `from`, without writing. [`PieceRestore::run`] writes only
    /// the pieces that have passed this check.
    pub(crate) async fn check(
        &mut self,
        from: Checkpoint,
        workers: &StoreWorkers,
        meter: &ProgressMeter<'_>,
    ) -> Result<CheckReport<'a>> {
        let indexes = from.done as usize..self.steps.len();
        meter.begin_stage("checking files", indexes.len());

        let check = async |index: usize| {
            let piece = self.steps[index].piece;
            let by_store = match workers.round_robin_store(index).filter(|_| fits_in_job(piece)) {
                Some(store) => workers.run(store, || self.job(piece, Vec::new()), meter).await,
                None => None,
            };
            // If no store has done the job, this process reads the piece itself.
            let result = match by_store {
                Some(summaries) => Ok(summaries),
                None => self.check_piece(piece).await,
            };

            meter.add_bytes(piece.files().map(|file| file.stored_bytes).sum());
            meter.step();
            match result {
                Ok(_) | Err(Error::Corrupted { .. }) => Ok((index, result)),
                Err(error) => Err(error),
            }
        };
        let results: Vec<_> = stream::iter(indexes)
            .map(&check)
            .buffer_unordered(workers.concurrency())
            .try_collect()
            .await?;

        let mut report = CheckReport::default();
        for (index, result) in results {
            let step = &mut self.steps[index];
            match result {
                Ok(summaries) => step.summaries = summaries,
                Err(error) => {
                    report.corrupted.push((step.piece, error));
                    self.first_corrupted = self.first_corrupted.min(index as u64);
                }
            }

            for batch in &step.summaries {
                let summary = report.contents.entry(keyspace_from_id(batch.keyspace)).or_default();
                summary.add(step.piece.space, batch.key_bytes_max, batch.pair_bytes_max);
            }
        }

        report.corrupted.sort_by_key(|(piece, _)| (piece.space, piece.start.clone()));
        Ok(report)
    }

    /// Writes the pieces after the tracker's checkpoint, for each keyspace that has a target. Returns the number of
    /// pairs written, including those that the checkpoint counts.
    pub(crate) fn run<'run>(
        &'run self,
        targets: &'run Targets<'_>,
        tracker: &'run RestoreTracker<'_>,
        workers: &'run StoreWorkers,
        meter: &'run ProgressMeter<'_>,
    ) -> LocalBoxFuture<'run, Result<u64>> {
        Box::pin(async move {
            let mut checkpoint = tracker.checkpoint();
            let steps = self.steps.get(checkpoint.done as usize..).unwrap_or_default();
            meter.begin_stage("writing keys", steps.len());

            for round in steps.chunk_by(|one, other| one.round() == other.round()) {
                let starts = round.iter().filter(|step| step.starts_region);
                tracker.split_near(starts.filter_map(|step| step.boundary(targets))).await;

                // The results arrive in order, so a count of finished steps is enough to resume from.
                let has_failed = Cell::new(false);
                let mut writes = stream::iter(round.iter().take_while(|_| !has_failed.get()))
                    .map(|step| self.write(step, targets, workers, meter))
                    .buffered(workers.concurrency());
                while let Some(result) = writes.next().await {
                    let Ok(pairs) = result else {
                        // Start no further writes, and wait for those in flight: they could overwrite what the next
                        // command writes.
                        has_failed.set(true);
                        writes.count().await;
                        workers.wait_for_lost_jobs().await;
                        return result;
                    };

                    checkpoint =
                        Checkpoint { done: checkpoint.done + 1, pairs: checkpoint.pairs + pairs };
                    meter.step();
                    if checkpoint.done <= self.first_corrupted {
                        tracker.set_checkpoint(checkpoint);
                    }
                }
            }

            workers.wait_for_lost_jobs().await;
            Ok(checkpoint.pairs)
        })
    }

    /// Writes one piece, if possible as a job on the store that leads its region. Returns the number of pairs written.
    async fn write(
        &self,
        step: &Step<'_>,
        targets: &Targets<'_>,
        workers: &StoreWorkers,
        meter: &ProgressMeter<'_>,
    ) -> Result<u64> {
        let Some(boundary) = step.boundary(targets) else { return Ok(0) };
        let target_of = |batch: &BatchSummary| {
            let target = targets.get(&keyspace_from_id(batch.keyspace))?;
            Some(JobTarget {
                from: batch.keyspace,
                into: keyspace_to_id(target.client.keyspace()),
                now_seconds: (target.now_seconds)(),
                batch_bytes_max: batch_bytes(meter),
            })
        };
        let job = || self.job(step.piece, step.summaries.iter().filter_map(target_of).collect());

        if fits_in_job(step.piece)
            && let Some(store) = workers.leader_at(&boundary).await
            && let Some(pairs) = workers.run(store, job, meter).await
        {
            return Ok(pairs);
        }
        self.write_piece(step.piece, targets, meter).await
    }

    /// Builds the job with which a store writes `piece`, or only checks it if `targets` is empty. The job carries only
    /// the parts of the manifest that it needs.
    fn job(&self, piece: &Piece, targets: Vec<JobTarget>) -> Job {
        let Manifest { number, ts, since, ref cluster, .. } = *self.moment.manifest;
        let gaps = self
            .moment
            .gaps()
            .filter(|gap| gap.bounds().overlaps(&piece.bounds()))
            .cloned()
            .collect();

        // One keyspace is enough to show that keys have prefixes.
        let keyspaces =
            cluster.keyspaces.iter().take(1).map(|(name, id)| (name.clone(), *id)).collect();
        let cluster = ClusterMetadata { keyspaces, ..ClusterMetadata::default() };

        Job::ReadPiece(Box::new(PieceJob {
            manifest: Manifest { number, ts, since, gaps, cluster, ..Manifest::default() },
            piece: piece.clone(),
            ts: self.moment.ts,
            keyspaces: self
                .keyspaces
                .map(|selected| selected.iter().copied().map(keyspace_to_id).collect()),
            keys: self.keys.clone(),
            targets,
        }))
    }

    /// Reads a piece in this process, and summarizes its selected pairs.
    async fn check_piece(&self, piece: &Piece) -> Result<Vec<BatchSummary>> {
        let summaries = RefCell::new(Vec::new());
        let summarize = async |keyspace, pairs: Vec<Pair>| {
            let key_bytes = |pair: &Pair| {
                pair.key.len() + self.keys.new_prefix.len() - self.keys.old_prefix.len()
            };
            summaries.borrow_mut().push(BatchSummary {
                keyspace: keyspace_to_id(keyspace),
                first_key: pairs[0].key.clone(),
                key_bytes_max: pairs.iter().map(key_bytes).fold(0, usize::max),
                pair_bytes_max: pairs
                    .iter()
                    .map(|pair| key_bytes(pair) + pair.value.len())
                    .fold(0, usize::max),
            });
            Ok(())
        };

        self.read(piece, summarize).await?;
        Ok(summaries.into_inner())
    }

    /// Writes a piece from this process. Returns the number of pairs written.
    async fn write_piece(
        &self,
        piece: &Piece,
        targets: &Targets<'_>,
        meter: &ProgressMeter<'_>,
    ) -> Result<u64> {
        let written = Cell::new(0);
        let write = async |keyspace, pairs| {
            let Some(target) = targets.get(&keyspace) else { return Ok(()) };
            let count = target.write(pairs, meter).await?;
            written.set(written.get() + count);
            Ok(())
        };
        self.read(piece, write).await?;
        Ok(written.get())
    }

    /// Passes the selected pairs of a piece to `consume`, in batches that are never empty.
    async fn read(
        &self,
        piece: &Piece,
        consume: impl AsyncFn(Keyspace, Vec<Pair>) -> Result<()>,
    ) -> Result<()> {
        let select = async |records| {
            for (keyspace, mut pairs) in self.group_by_keyspace(piece, records) {
                pairs.retain(|pair| self.keys.contains(&pair.key));
                if !pairs.is_empty()
                    && self.keyspaces.is_none_or(|selected| selected.contains(&keyspace))
                {
                    consume(keyspace, pairs).await?;
                }
            }
            Ok(())
        };
        self.moment.read(piece, select).await
    }

    /// Whether a range of region boundaries may contain selected keys.
    fn overlaps(&self, space: Space, range: KeyBounds<'_>) -> bool {
        let touches = |keyspace: &Keyspace| {
            let [start, end] = boundaries(space, *keyspace, self.keys);
            range.overlaps(&KeyBounds::new(&start, &end))
        };
        self.keyspaces.is_none_or(|selected| selected.iter().any(touches))
    }

    /// Groups records by keyspace, and strips the keyspace prefix from their keys.
    fn group_by_keyspace(
        &self,
        piece: &Piece,
        records: Vec<Record>,
    ) -> BTreeMap<Keyspace, Vec<Pair>> {
        let mut pairs: BTreeMap<Keyspace, Vec<Pair>> = BTreeMap::new();
        for Record { key, value, expires_at, .. } in records {
            let (keyspace, key) = split_keyspace_prefix(&key, self.moment.manifest.has_keyspaces());
            let pair = Pair { space: piece.space, key: key.to_vec(), value, expires_at };
            pairs.entry(keyspace).or_default().push(pair);
        }
        pairs
    }
}

impl Step<'_> {
    fn round(&self) -> usize {
        self.region / REGIONS_PER_ROUND
    }

    /// Returns the region boundary at the lowest key that this step writes, or `None` if it writes nothing.
    fn boundary(&self, targets: &Targets<'_>) -> Option<Bytes> {
        let boundary = |batch: &BatchSummary| {
            let target = targets.get(&keyspace_from_id(batch.keyspace))?;
            Some(target.boundary(self.piece.space, &batch.first_key))
        };
        self.summaries.iter().filter_map(boundary).min()
    }
}

impl PieceJob {
    /// Runs the job on a store. Returns the number of pairs written or, for a job without targets, their summaries.
    ///
    /// `arrived` is the runtime's time when the job was received. The clock for TTLs is the sender's, advanced by the
    /// time since then.
    pub(crate) async fn run(
        self,
        arrived: MonotonicTime,
        client: &Client,
        repository: &Repository,
        meter: &ProgressMeter<'_>,
    ) -> Result<serde_json::Value> {
        let moment =
            Moment { repository, manifest: &self.manifest, ts: self.ts, pieces: Vec::new() };
        let keyspaces = self
            .keyspaces
            .map(|selected| selected.into_iter().map(keyspace_from_id).collect::<Vec<_>>());
        let restore = PieceRestore::new(&moment, keyspaces.as_deref(), &self.keys);
        if self.targets.is_empty() {
            return Ok(serde_json::json!(restore.check_piece(&self.piece).await?));
        }

        let target = |JobTarget { from, into, now_seconds, batch_bytes_max }| {
            let clock = client.clone();
            let now_seconds =
                Rc::new(move || now_seconds + (clock.runtime().now() - arrived).as_secs());
            let target =
                Target::new(&client.in_keyspace(keyspace_from_id(into)), &self.keys, now_seconds);
            target.batch_bytes_max.set(batch_bytes_max);
            (keyspace_from_id(from), target)
        };
        let targets = self.targets.into_iter().map(target).collect();
        Ok(restore.write_piece(&self.piece, &targets, meter).await?.into())
    }
}

/// Applies a write of the log to the keyspaces that have a target. Returns the number of keys that it has written.
pub(crate) fn apply_write<'a>(
    write: ReplayWrite,
    targets: &'a Targets<'_>,
    meter: &'a ProgressMeter<'_>,
) -> LocalBoxFuture<'a, Result<u64>> {
    Box::pin(async move {
        let has_keyspaces = !targets.contains_key(&None);
        let mut count = 0;
        match write {
            ReplayWrite::Records(space, records) => {
                let mut by_keyspace = BTreeMap::<Keyspace, Vec<Record>>::new();
                for record in records {
                    let (keyspace, key) = split_keyspace_prefix(&record.key, has_keyspaces);
                    if targets.get(&keyspace).is_some_and(|target| target.keys.contains(key)) {
                        let key = record.key.slice_ref(key);
                        by_keyspace.entry(keyspace).or_default().push(Record { key, ..record });
                        count += 1;
                    }
                }

                let writes = stream::iter(by_keyspace).map(|(keyspace, records)| {
                    targets[&keyspace].apply_changes(space, records, meter)
                });
                // Wait for all writes even if one fails, so that none overwrites what a later attempt writes.
                let results: Vec<_> = writes.buffer_unordered(KEYSPACE_CONCURRENCY).collect().await;
                results.into_iter().collect::<Result<()>>()?;
            }
            ReplayWrite::DeleteRange(space, deleted) => {
                let range = KeyBounds::new(&deleted.start, &deleted.end);
                for (keyspace, target) in targets {
                    if let Some(keys) = target.keys.intersect(space, *keyspace, range) {
                        target.delete_range(space, &keys).await?;
                    }
                }
            }
            ReplayWrite::Tenant(_) => {}
        }
        Ok(count)
    })
}

/// Divides pieces among regions, and orders them for writing. The order must never change, because a checkpoint that
/// another release has saved counts steps in it.
fn plan_steps<'a>(pieces: impl Iterator<Item = &'a Piece>) -> Vec<Step<'a>> {
    let mut region = 0;
    let mut bytes = 0;
    let mut steps = Vec::new();
    for piece in pieces {
        let starts_region = bytes >= REGION_BYTES;
        if starts_region {
            region += 1;
            bytes = 0;
        }
        bytes += piece_bytes(piece);
        steps.push(Step { piece, region, starts_region, summaries: Vec::new() });
    }

    // The sort is stable, so the regions still alternate within each round.
    let mut steps = interleave_by(steps, |step| step.region);
    steps.sort_by_key(Step::round);
    steps
}

fn piece_bytes(piece: &Piece) -> u64 {
    piece.files().map(|file| file.bytes).sum()
}

fn fits_in_job(piece: &Piece) -> bool {
    piece_bytes(piece) + RECORD_OVERHEAD_BYTES * piece.pairs <= JOB_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::DataFile;

    #[test]
    fn a_piece_is_too_large_for_a_job_by_its_bytes_or_by_its_pairs() {
        let fits = |bytes, pairs| {
            let layers = vec![vec![DataFile { name: String::new(), bytes, stored_bytes: 0 }]];
            fits_in_job(&Piece { pairs, layers, ..Piece::default() })
        };
        assert!(fits(8 << 20, 1_000) && !fits(33 << 20, 1) && !fits(8 << 20, 1_000_000));
    }

    /// With another order, a restore would skip the wrong pieces when it resumes after an upgrade.
    #[test]
    fn the_order_in_which_a_restore_writes_pieces_never_changes() {
        let layers = vec![vec![DataFile { name: String::new(), bytes: 32 << 20, stored_bytes: 0 }]];
        let pieces: Vec<_> = (0..68)
            .map(|pairs| Piece { pairs, layers: layers.clone(), ..Piece::default() })
            .collect();
        let expected = (0..64).step_by(2).chain((1..64).step_by(2)).chain([64, 66, 65, 67]);
        assert!(plan_steps(pieces.iter()).iter().map(|step| step.piece.pairs).eq(expected));
    }
}
