//! Reads the log: finds the segments between two moments, and turns them into writes.
//!
//! Raw changes and those of tenants are passed on in their order. Commits come in any order and perhaps twice, so the
//! newest version of each key is collected first. If these exceed the memory, the highest keys wait for a further pass
//! over the segments. A long replay is divided at checkpoints, so only a checkpoint that stood for long needs that.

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

/// The usual memory for the versions of one pass.
pub const REPLAY_MEMORY_BYTES: usize = 256 << 20;
/// What a version takes besides its key and value, in a map whose nodes are half full.
const VERSION_OVERHEAD_BYTES: usize = 320;
/// A step has at most this many new segments, and ends when they take this part of the memory.
const STEP_SEGMENTS_MAX: u64 = 256;
const STEP_MEMORY_DIVISOR: usize = 4;

pub enum ReplayWrite {
    /// Puts and deletes, of distinct keys in order.
    Records(Space, Vec<Record>),
    DeleteRange(Space, DeletedRange),
    Tenant(TenantEntry),
}

/// How far a copy has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    /// Its transactional keys are as of this timestamp.
    pub ts: u64,
    /// The first segment that may have a later commit.
    pub first: u64,
    /// The last segment that was read, and its `closed_ts`.
    pub last: u64,
    pub closed_ts: u64,
}

/// The way from one moment to a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replay {
    pub from: LogPosition,
    /// The moment of transactional keys, and the last segment to read.
    pub ts: u64,
    pub last: u64,
    /// Raw keys and tenants have no timestamps, and go to the end of these segments. 0 leaves them as they are.
    pub raw_last: u64,
    pub etcd_last: u64,
}

#[derive(Debug, Default)]
pub struct ReplayOutput {
    pub position: LogPosition,
    /// The ranges that are unknown at the moment. They were erased.
    pub gaps: Vec<DeletedRange>,
}

impl LogPosition {
    /// Returns the way to the end of the log, or of a part of it, unless no segment follows.
    pub async fn next_replay(
        self,
        repository: &Repository,
        memory: usize,
    ) -> Result<Option<Replay>> {
        let mut ts = self.ts;
        let mut last = self.last;
        let mut closed_ts = self.closed_ts;
        let mut bytes = 0;
        while last - self.last < STEP_SEGMENTS_MAX && bytes <= memory / STEP_MEMORY_DIVISOR {
            let read = repository.segment(last + 1).await.and_then(|segment| {
                let Some(segment) = segment else { return Ok(None) };
                repository.check_follows(&segment.0, Some(closed_ts)).map(|()| Some(segment))
            });
            let (head, entries) = match read {
                Ok(Some(segment)) => segment,
                Err(error) if last == self.last => return Err(error),
                // The segments before an error are still of use. The next call meets it again.
                Ok(None) | Err(_) => break,
            };
            bytes += entries.iter().map(SegmentEntry::memory_bytes).sum::<usize>();
            (ts, last, closed_ts) = (ts.max(head.ts), head.number, head.closed_ts);
        }
        let replay = Replay { from: self, ts, last, raw_last: last, etcd_last: last };
        Ok((last > self.last).then_some(replay))
    }

    /// Fails if the log does not go on from here only because segments are lost. It costs two listings.
    pub async fn check_end(self, repository: &Repository) -> Result<()> {
        match repository.last_segment().await? {
            last if last < self.last => Err(repository.missing_segment_error(self.last)),
            last if last > self.last => repository.segment_header(self.last + 1).await.map(drop),
            _ => Ok(()),
        }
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
            repository
                .segment_header(number)
                .await?
                .origin()
                .check_same_history(&backup.origin())?;
        }
        Ok(Some(replay))
    }

    /// Returns the way from the backup at `backup_ts` to a later moment, or to the end of its run, if the log has one.
    pub async fn find(
        repository: &Repository,
        backup_ts: u64,
        at: Option<u64>,
    ) -> Result<Option<Replay>> {
        // The caller may have picked a backup that was completed, or became visible, during its search.
        if at.is_some_and(|at| at < backup_ts) {
            return Ok(None);
        }

        let is_in_run = |head: &SegmentHeader| head.since <= backup_ts;
        let [_, first] = repository.search_log(|head| head.newest_ts > backup_ts).await?;
        let Some(first) = first.filter(is_in_run) else { return Ok(None) };
        if first.opened_ts > backup_ts {
            return Err(repository.missing_segment_error(first.number - 1));
        }
        let is_later =
            |it: &SegmentHeader| !is_in_run(it) || at.is_some_and(|at| it.closed_ts > at);
        let [before, _] = repository.search_log(is_later).await?;
        let last = match at {
            None => before.clone(),
            Some(at) => repository.search_log(|head| head.ts >= at).await?[1].take(),
        };
        let Some(last) = last.filter(is_in_run) else { return Ok(None) };
        let (first, closed_ts) = (first.number, first.opened_ts);
        Ok(Some(Replay {
            from: LogPosition { ts: backup_ts, first, last: first - 1, closed_ts },
            ts: at.unwrap_or(last.ts).max(backup_ts),
            last: last.number,
            // The first changes may be older than the backup. Only the later ones make up for that.
            raw_last: before.as_ref().filter(|it| it.raw_ts >= backup_ts).map_or(0, |it| it.number),
            etcd_last: before.map_or(0, |it| it.number),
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
        let mut replayed = ReplayOutput { position: self.from, gaps: Vec::new() };
        while replayed.position.last < self.last {
            let from = replayed.position;
            let head = self.step(from, repository, memory_limit, meter, &mut write).await?;
            let ts = head.ts.min(self.ts).max(from.ts);
            let last = head.number;
            replayed.position = LogPosition { ts, last, closed_ts: head.closed_ts, ..from };
            let mut start = (ts > from.ts).then(Bytes::new);
            while let Some(key) = start {
                let mut pass =
                    ReplayPass { from, ts, start: key, memory_limit, ..ReplayPass::default() };
                replayed.position.first = pass.collect(repository, last).await?;
                // At a checkpoint all ranges are known.
                pass.apply_range_deletions(
                    repository,
                    ts < head.ts,
                    &mut replayed.gaps,
                    &mut write,
                )
                .await?;
                start = pass.end;
                write_all(Space::Transactional, pass.versions, &mut write).await?;
            }
        }

        // The recorder writes a lost last segment anew, perhaps with an earlier checkpoint.
        if replayed.position.ts < self.ts {
            return Err(Error::Storage(format!(
                "segment {} in {} was replaced, and no longer reaches timestamp {}",
                self.last,
                repository.location(),
                self.ts
            )));
        }
        Ok(replayed)
    }

    /// Passes on the raw changes and those of tenants in the next segments. Returns the head of the last.
    async fn step(
        &self,
        from: LogPosition,
        repository: &Repository,
        memory: usize,
        meter: &ProgressMeter<'_>,
        write: &mut impl AsyncFnMut(ReplayWrite) -> Result<()>,
    ) -> Result<SegmentHeader> {
        let mut segments = repository.segments(from.last + 1..=self.last);
        let mut last = SegmentHeader { closed_ts: from.closed_ts, ..SegmentHeader::default() };
        let mut raw = BTreeMap::<Space, Versions>::new();
        let mut bytes = 0;
        while bytes <= memory / STEP_MEMORY_DIVISOR
            && let Some((head, entries)) = segments.try_next().await?
        {
            repository.check_follows(&head, Some(last.closed_ts))?;
            if last.number > 0 {
                head.origin().check_same_history(&last.origin())?;
            }
            for entry in entries {
                let space = entry.space();
                bytes += entry.memory_bytes();
                if let Some(entry) = entry.tenant.filter(|_| head.number <= self.etcd_last) {
                    write(ReplayWrite::Tenant(*entry)).await?;
                } else if is_raw(space) && head.number <= self.raw_last {
                    let versions = raw.entry(space).or_default();
                    if let Some(erased) = entry.erased {
                        remove_range(versions, &erased, u64::MAX);
                        write(ReplayWrite::DeleteRange(space, *erased)).await?;
                    }
                    let records = entry.records.into_iter().map(deep_copy);
                    versions.extend(records.map(|it| (it.key.clone(), (it, false))));
                }
            }
            meter.step();
            last = head;
        }
        for (space, versions) in raw {
            write_all(space, versions, write).await?;
        }
        Ok(last)
    }
}

/// The newest version of each key, and whether it is of a reload. That comes last among the events of its timestamp.
type Versions = BTreeMap<Bytes, (Record, bool)>;

/// Finds the changes of transactional keys after `from` up to `ts`, for as many keys from `start` on as fit.
#[derive(Default)]
struct ReplayPass {
    from: LogPosition,
    ts: u64,
    start: Bytes,
    end: Option<Bytes>,
    memory_limit: usize,
    bytes: usize,
    versions: Versions,
    /// The segments that erase ranges.
    deletion_segments: Vec<u64>,
}

impl ReplayPass {
    /// Returns the first segment with a later change.
    async fn collect(&mut self, repository: &Repository, last: u64) -> Result<u64> {
        let mut segments = repository.segments(self.from.first..=last);
        let mut first = last + 1;
        while let Some((head, mut entries)) = segments.try_next().await? {
            entries.retain(|entry| !is_raw(entry.space()));
            if entries.iter().any(|entry| entry.newest_ts() > self.ts) {
                first = first.min(head.number);
            }
            if entries.iter().any(|entry| entry.erased.is_some()) {
                self.deletion_segments.push(head.number);
            }
            for SegmentEntry { records, erased, .. } in entries {
                for record in records {
                    self.add(record, erased.is_some());
                }
            }
        }
        Ok(first)
    }

    fn add(&mut self, record: Record, is_reloaded: bool) {
        let Record { ref key, commit_ts, .. } = record;
        let is_newer = |old: &(Record, bool)| (old.0.commit_ts, old.1) < (commit_ts, is_reloaded);
        let is_wanted = (self.from.ts < commit_ts && commit_ts <= self.ts)
            && (self.start <= *key && self.end.as_ref().is_none_or(|end| key < end))
            && self.versions.get(key).is_none_or(is_newer);
        if !is_wanted {
            return;
        }
        let record = deep_copy(record);
        let size = |it: &Record| size_of_record(it) as usize;
        self.bytes += size(&record) + VERSION_OVERHEAD_BYTES;
        if let Some((old, _)) = self.versions.insert(record.key.clone(), (record, is_reloaded)) {
            self.bytes -= size(&old) + VERSION_OVERHEAD_BYTES;
        }
        while self.bytes > self.memory_limit
            && self.versions.len() > 1
            && let Some((key, (dropped, _))) = self.versions.pop_last()
        {
            self.bytes -= size(&dropped) + VERSION_OVERHEAD_BYTES;
            self.end = Some(key);
        }
    }

    /// Drops the versions that were erased. The first pass also erases the ranges in the copy.
    async fn apply_range_deletions(
        &mut self,
        repository: &Repository,
        may_have_gaps: bool,
        gaps: &mut Vec<DeletedRange>,
        write: &mut impl AsyncFnMut(ReplayWrite) -> Result<()>,
    ) -> Result<()> {
        for number in &self.deletion_segments {
            let entries = repository.require_segment(*number).await?.1.into_iter();
            for erased in entries.filter(|it| !is_raw(it.space())).filter_map(|it| it.erased) {
                let is_gap = may_have_gaps && erased.known_ts < self.ts && self.ts < erased.ts;
                if !is_gap && (erased.ts <= self.from.ts || self.ts < erased.ts) {
                    continue;
                }
                remove_range(&mut self.versions, &erased, erased.ts);
                if self.start.is_empty() {
                    gaps.extend(is_gap.then(|| (*erased).clone()));
                    write(ReplayWrite::DeleteRange(Space::Transactional, *erased)).await?;
                }
            }
        }
        Ok(())
    }
}

/// Removes the versions of a range up to `ts`.
fn remove_range(versions: &mut Versions, DeletedRange { start, end, .. }: &DeletedRange, ts: u64) {
    if KeyBounds::new(start, end).is_empty() {
        return;
    }
    let end = if end.is_empty() { Unbounded } else { Excluded(Bytes::copy_from_slice(end)) };
    let range = (Included(Bytes::copy_from_slice(start)), end);
    versions.extract_if(range, |_, it| (it.0.commit_ts, it.1) <= (ts, false)).for_each(drop);
}

/// A slice of a segment would keep all of it in memory.
fn deep_copy(record: Record) -> Record {
    let [key, value] = [&record.key, &record.value].map(|it| Bytes::copy_from_slice(it));
    Record { key, value, ..record }
}

async fn write_all(
    space: Space,
    versions: Versions,
    write: &mut impl AsyncFnMut(ReplayWrite) -> Result<()>,
) -> Result<()> {
    write(ReplayWrite::Records(space, versions.into_values().map(|(record, _)| record).collect()))
        .await
}
