//! Reads the log: finds the segments between two moments, and turns them into writes.
//!
//! A *run* is a sequence of segments with no changes missing between them. A *reload* is a full copy of a key range,
//! which a watch sends when it cannot list the changes.
//!
//! Changes of raw keys and of tenants are passed on in log order. Commits may be out of order or repeated, so the
//! newest version of each key is collected first. If these versions exceed the memory limit, the highest keys are left
//! for a further *pass* over the same segments. A long replay is divided into *steps* that end at checkpoints, so
//! several passes are needed only where the checkpoint has stalled for a long time.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use skerry_proto::backuppb::{Record, Space};
use skerry_proto::region::KeyBounds;

use super::segment::{DeletedRange, SegmentEntry, SegmentHeader, TenantEntry};
use crate::error::{Error, Result};
use crate::manifest::{Manifest, is_raw};
use crate::meter::ProgressMeter;
use crate::repository::{Repository, size_of_record};

/// The default memory limit for the versions that one pass collects.
pub const REPLAY_MEMORY_BYTES: usize = 256 << 20;
/// The memory that a version uses besides its key and value, in a map whose nodes are half full.
const VERSION_OVERHEAD_BYTES: usize = 320;
/// The most new segments that a standby applies in one step.
const STEP_SEGMENTS_MAX: u64 = 256;
/// A step ends once its entries exceed the memory limit divided by this number.
const STEP_MEMORY_DIVISOR: usize = 4;

/// A change that a replay passes to its caller to apply.
pub enum ReplayWrite {
    /// Puts and deletes, sorted by key, with at most one for each key.
    Records(Space, Vec<Record>),
    DeleteRange(Space, DeletedRange),
    Tenant(TenantEntry),
}

/// The point in the log that a copy of the data has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    /// The copy's transactional keys are as of this timestamp.
    pub ts: u64,
    /// The first segment that may have a later commit.
    pub first: u64,
    /// The last segment that was read.
    pub last: u64,
    /// The timestamp at which segment `last` was closed. The next segment must have been opened at it.
    pub closed_ts: u64,
}

/// The part of the log that takes a copy from one moment to a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replay {
    pub from: LogPosition,
    /// The timestamp to which transactional keys are brought.
    pub ts: u64,
    /// The last segment to read.
    pub last: u64,
    /// Raw keys have no timestamps, so they are brought to the end of this segment. 0 leaves them unchanged.
    pub raw_last: u64,
    /// etcd tenants are brought to the end of this segment. 0 leaves them unchanged.
    pub etcd_last: u64,
}

/// The result of a completed replay.
#[derive(Debug, Default)]
pub struct ReplayOutput {
    pub position: LogPosition,
    /// The ranges whose contents are unknown at the replay's timestamp. The replay has deleted them in the copy.
    pub gaps: Vec<DeletedRange>,
}

impl LogPosition {
    /// Returns a replay of the segments after this position, limited to one step. Returns `None` if there are none.
    pub async fn next_replay(
        self,
        repository: &Repository,
        memory_limit: usize,
    ) -> Result<Option<Replay>> {
        let mut ts = self.ts;
        let mut last = self.last;
        let mut closed_ts = self.closed_ts;
        let mut bytes = 0;

        while last - self.last < STEP_SEGMENTS_MAX && bytes <= memory_limit / STEP_MEMORY_DIVISOR {
            let segment = repository.segment(last + 1).await.and_then(|segment| {
                if let Some((header, _)) = &segment {
                    repository.check_follows(header, Some(closed_ts))?;
                }
                Ok(segment)
            });
            let (header, entries) = match segment {
                Ok(Some(segment)) => segment,
                Err(error) if last == self.last => return Err(error),
                // The segments before an error can still be applied. The next call will report the error.
                Ok(None) | Err(_) => break,
            };

            bytes += entries.iter().map(SegmentEntry::memory_bytes).sum::<usize>();
            ts = ts.max(header.ts);
            last = header.number;
            closed_ts = header.closed_ts;
        }

        if last == self.last {
            return Ok(None);
        }
        Ok(Some(self.replay_to(last, ts)))
    }

    /// Returns the replay of all kinds of changes up to the end of segment `last`, whose checkpoint is `ts`.
    pub(crate) fn replay_to(self, last: u64, ts: u64) -> Replay {
        Replay { from: self, ts, last, raw_last: last, etcd_last: last }
    }

    /// Returns a replay up to the end of segment `last` that advances neither transactional nor raw keys.
    pub(crate) fn replay_of_tenants_to(self, last: u64) -> Replay {
        Replay { raw_last: 0, ..self.replay_to(last, self.ts) }
    }

    /// Fails if the log only seems to end at this position because segments are lost. This costs two listings.
    pub async fn check_end(self, repository: &Repository) -> Result<()> {
        let last_stored = repository.last_segment().await?;
        if last_stored < self.last {
            return Err(repository.missing_segment_error(self.last));
        }
        if last_stored > self.last {
            // There are later segments, so the next one must be readable.
            repository.segment_header(self.last + 1).await?;
        }
        Ok(())
    }
}

impl Replay {
    /// Like [`Replay::find`], but fails if the log is of another history than the backup.
    pub(crate) async fn from_backup(
        repository: &Repository,
        backup: &Manifest,
        at: Option<u64>,
    ) -> Result<Option<Replay>> {
        let Some(replay) = Replay::find(repository, backup.ts, at).await? else { return Ok(None) };
        for number in [replay.from.first, replay.last] {
            let header = repository.segment_header(number).await?;
            header.origin().check_same_history(&backup.origin())?;
        }
        Ok(Some(replay))
    }

    /// Returns the replay from the backup at `backup_ts` to the timestamp `at`, or by default to the end of the run in
    /// which the backup was made. Returns `None` if the log does not cover that period.
    pub async fn find(
        repository: &Repository,
        backup_ts: u64,
        at: Option<u64>,
    ) -> Result<Option<Replay>> {
        // The caller may have picked a backup that was completed, or became visible, during its search.
        if at.is_some_and(|at| at < backup_ts) {
            return Ok(None);
        }

        // Begin with the first segment that may have a change which the backup lacks.
        let is_in_run = |header: &SegmentHeader| header.since <= backup_ts;
        let first = repository.search_log(|header| header.newest_ts > backup_ts).await?.first_late;
        let Some(first) = first.filter(is_in_run) else { return Ok(None) };
        if first.opened_ts > backup_ts {
            return Err(repository.missing_segment_error(first.number - 1));
        }

        // Raw keys and tenants stop at the last segment that was closed by `at`. Commits up to `at` may arrive later,
        // so transactional keys need all segments until the checkpoint has reached it.
        let is_later = |header: &SegmentHeader| {
            !is_in_run(header) || at.is_some_and(|at| header.closed_ts > at)
        };
        let last_closed = repository.search_log(is_later).await?.last_early;
        let last = match at {
            None => last_closed.clone(),
            Some(at) => repository.search_log(|header| header.ts >= at).await?.first_late,
        };
        let Some(last) = last.filter(is_in_run) else { return Ok(None) };

        Ok(Some(Replay {
            from: LogPosition {
                ts: backup_ts,
                first: first.number,
                last: first.number - 1,
                closed_ts: first.opened_ts,
            },
            ts: at.unwrap_or(last.ts).max(backup_ts),
            last: last.number,
            // The first raw changes may be older than the backup, and would undo some of its writes. They are safe to
            // apply only together with all changes up to the backup's timestamp.
            raw_last: last_closed
                .as_ref()
                .filter(|header| header.raw_ts >= backup_ts)
                .map_or(0, |header| header.number),
            etcd_last: last_closed.map_or(0, |header| header.number),
        }))
    }

    /// Returns the number of steps that [`Replay::run`] adds to its meter.
    pub fn segment_count(&self) -> usize {
        self.last.saturating_sub(self.from.last) as usize
    }

    /// Passes the writes to `write`, in the order in which they must be applied.
    pub async fn run(
        &self,
        repository: &Repository,
        memory_limit: usize,
        meter: &ProgressMeter<'_>,
        mut write: impl AsyncFnMut(ReplayWrite) -> Result<()>,
    ) -> Result<ReplayOutput> {
        let mut output = ReplayOutput { position: self.from, gaps: Vec::new() };
        while output.position.last < self.last {
            let from = output.position;
            let header = self.step(from, repository, memory_limit, meter, &mut write).await?;

            // Transactional keys can advance only to the checkpoint, because later commits may be incomplete.
            let ts = header.ts.min(self.ts).max(from.ts);
            let last = header.number;
            output.position = LogPosition { ts, last, closed_ts: header.closed_ts, ..from };
            if ts == from.ts {
                continue;
            }

            // All ranges are known at a checkpoint, so only a replay that stops before one can have gaps.
            let may_have_gaps = ts < header.ts;
            let mut next_start = Some(Bytes::new());
            while let Some(start) = next_start {
                let mut pass =
                    ReplayPass { from, ts, start, memory_limit, ..ReplayPass::default() };
                output.position.first = pass.collect(repository, last).await?;

                // Ranges are deleted first, because the versions that remain in them are newer than the deletion.
                pass.apply_range_deletions(repository, may_have_gaps, &mut output.gaps, &mut write)
                    .await?;
                next_start = pass.end;
                write_all(Space::Transactional, pass.versions, &mut write).await?;
            }
        }

        // If the last segment is lost, the recorder writes it again, perhaps with an earlier checkpoint.
        if output.position.ts < self.ts {
            return Err(Error::Storage(format!(
                "segment {} in {} was replaced, and no longer reaches timestamp {}",
                self.last,
                repository.location(),
                self.ts
            )));
        }
        Ok(output)
    }

    /// Reads one step's worth of segments after `from`, and passes their changes of raw keys and tenants to `write`.
    /// Returns the header of the last segment read.
    async fn step(
        &self,
        from: LogPosition,
        repository: &Repository,
        memory_limit: usize,
        meter: &ProgressMeter<'_>,
        write: &mut impl AsyncFnMut(ReplayWrite) -> Result<()>,
    ) -> Result<SegmentHeader> {
        let mut segments = repository.segments(from.last + 1..=self.last);
        let mut last_header =
            SegmentHeader { closed_ts: from.closed_ts, ..SegmentHeader::default() };
        let mut raw_versions = BTreeMap::<Space, Versions>::new();
        let mut bytes = 0;

        while bytes <= memory_limit / STEP_MEMORY_DIVISOR
            && let Some((header, entries)) = segments.try_next().await?
        {
            repository.check_follows(&header, Some(last_header.closed_ts))?;
            if last_header.number > 0 {
                header.origin().check_same_history(&last_header.origin())?;
            }

            for entry in entries {
                let space = entry.space();
                bytes += entry.memory_bytes();
                if let Some(entry) = entry.tenant.filter(|_| header.number <= self.etcd_last) {
                    write(ReplayWrite::Tenant(*entry)).await?;
                } else if is_raw(space) && header.number <= self.raw_last {
                    let versions = raw_versions.entry(space).or_default();
                    if let Some(range) = entry.erased {
                        remove_range(versions, &range, u64::MAX);
                        write(ReplayWrite::DeleteRange(space, *range)).await?;
                    }
                    for record in entry.records.into_iter().map(deep_copy) {
                        versions.insert(record.key.clone(), Version { record, is_reloaded: false });
                    }
                }
            }

            meter.step();
            last_header = header;
        }

        for (space, versions) in raw_versions {
            write_all(space, versions, write).await?;
        }
        Ok(last_header)
    }
}

/// A put or a delete of one key.
struct Version {
    record: Record,
    /// Whether the record comes from the reload of a range.
    is_reloaded: bool,
}

impl Version {
    /// Returns a value that orders the versions of a key. A reload comes last among the events of its timestamp.
    fn order(&self) -> (u64, bool) {
        (self.record.commit_ts, self.is_reloaded)
    }

    fn memory_bytes(&self) -> usize {
        size_of_record(&self.record) as usize + VERSION_OVERHEAD_BYTES
    }
}

/// The newest version of each key.
type Versions = BTreeMap<Bytes, Version>;

/// Collects the changes of transactional keys after `from` up to `ts`, for as many keys from `start` on as fit in the
/// memory limit.
#[derive(Default)]
struct ReplayPass {
    from: LogPosition,
    ts: u64,
    start: Bytes,
    /// The lowest key that did not fit, at which the next pass starts.
    end: Option<Bytes>,
    memory_limit: usize,
    /// The estimated memory use of the versions collected.
    bytes: usize,
    versions: Versions,
    /// The numbers of the segments that delete ranges of transactional keys.
    deletion_segments: Vec<u64>,
}

impl ReplayPass {
    /// Collects the versions in the segments up to `last`. Returns the first segment that may have a change after
    /// `self.ts`, which the next step must read again.
    async fn collect(&mut self, repository: &Repository, last: u64) -> Result<u64> {
        let mut segments = repository.segments(self.from.first..=last);
        let mut first = last + 1;
        while let Some((header, mut entries)) = segments.try_next().await? {
            entries.retain(|entry| !is_raw(entry.space()));
            if entries.iter().any(|entry| entry.newest_ts() > self.ts) {
                first = first.min(header.number);
            }
            if entries.iter().any(|entry| entry.erased.is_some()) {
                self.deletion_segments.push(header.number);
            }

            for SegmentEntry { records, erased, .. } in entries {
                for record in records {
                    self.add(record, erased.is_some());
                }
            }
        }
        Ok(first)
    }

    /// Keeps `record` if it belongs to this pass and is the newest version of its key so far.
    fn add(&mut self, record: Record, is_reloaded: bool) {
        let Record { ref key, commit_ts, .. } = record;
        let is_in_period = self.from.ts < commit_ts && commit_ts <= self.ts;
        if !is_in_period || !self.contains_key(key) {
            return;
        }
        if self.versions.get(key).is_some_and(|newest| newest.order() >= (commit_ts, is_reloaded)) {
            return;
        }

        let version = Version { record: deep_copy(record), is_reloaded };
        self.bytes += version.memory_bytes();
        if let Some(replaced) = self.versions.insert(version.record.key.clone(), version) {
            self.bytes -= replaced.memory_bytes();
        }

        // Leave the highest keys to the next pass. One key always stays, so that every pass makes progress.
        while self.bytes > self.memory_limit
            && self.versions.len() > 1
            && let Some((key, evicted)) = self.versions.pop_last()
        {
            self.bytes -= evicted.memory_bytes();
            self.end = Some(key);
        }
    }

    /// Whether `key` is in the range that this pass still covers.
    fn contains_key(&self, key: &Bytes) -> bool {
        self.start <= *key && self.end.as_ref().is_none_or(|end| key < end)
    }

    /// Drops the collected versions that a range deletion has removed. The first pass also deletes the ranges in the
    /// copy; a later pass would delete what the earlier ones have written.
    async fn apply_range_deletions(
        &mut self,
        repository: &Repository,
        may_have_gaps: bool,
        gaps: &mut Vec<DeletedRange>,
        write: &mut impl AsyncFnMut(ReplayWrite) -> Result<()>,
    ) -> Result<()> {
        let is_first_pass = self.start.is_empty();
        for number in &self.deletion_segments {
            let (_, entries) = repository.require_segment(*number).await?;
            for entry in entries.into_iter().filter(|entry| !is_raw(entry.space())) {
                let Some(range) = entry.erased else { continue };
                let is_in_period = self.from.ts < range.ts && range.ts <= self.ts;
                let is_gap = may_have_gaps && range.known_ts < self.ts && self.ts < range.ts;
                if !is_in_period && !is_gap {
                    continue;
                }

                remove_range(&mut self.versions, &range, range.ts);
                if is_first_pass {
                    if is_gap {
                        gaps.push((*range).clone());
                    }
                    write(ReplayWrite::DeleteRange(Space::Transactional, *range)).await?;
                }
            }
        }
        Ok(())
    }
}

/// Removes the versions in a range up to and including `ts`, except for those that a reload at `ts` has delivered.
fn remove_range(versions: &mut Versions, DeletedRange { start, end, .. }: &DeletedRange, ts: u64) {
    if KeyBounds::new(start, end).is_empty() {
        return;
    }

    let end = if end.is_empty() { Unbounded } else { Excluded(Bytes::copy_from_slice(end)) };
    let range = (Included(Bytes::copy_from_slice(start)), end);
    // The iterator removes only the versions that it yields, so it must run to its end.
    for _ in versions.extract_if(range, |_, version| version.order() <= (ts, false)) {}
}

/// Copies a record out of its segment's buffer. A slice would keep the whole buffer in memory.
fn deep_copy(record: Record) -> Record {
    Record {
        key: Bytes::copy_from_slice(&record.key),
        value: Bytes::copy_from_slice(&record.value),
        ..record
    }
}

async fn write_all(
    space: Space,
    versions: Versions,
    write: &mut impl AsyncFnMut(ReplayWrite) -> Result<()>,
) -> Result<()> {
    let records = versions.into_values().map(|version| version.record).collect();
    write(ReplayWrite::Records(space, records)).await
}
