//! Stores, finds, verifies and deletes the segments of the log in a repository.
//!
//! A *run* is a sequence of segments with no changes missing between them.
//!
//! `log/000012/345` is segment 12,345. Each file is compressed, and *sealed* like a manifest: checksummed, and
//! encrypted if there is a key. A year of log has ten million segments, so they are found by binary search, and no
//! listing covers more than one directory.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use prost::Message as _;
use skerry_proto::types::Ts;

use super::segment::{
    FORMAT_WITHOUT_PAGES, SEGMENT_FORMATS, SegmentEntry, SegmentHeader, StoredSegment, TenantChange,
};
use crate::error::{Error, Result};
use crate::etcd::{LoadChecker, parse_parts};
use crate::history::Origin;
use crate::meter::ProgressMeter;
use crate::repository::{FileMeta, Repository, decompress};

const LOG_DIRECTORY: &str = "log";
/// The file that records the number of the last segment when the cluster switches to a schedule without this log.
const ABANDONED_FILE: &str = "abandoned";
/// An object store lists this many files in one response.
const SEGMENTS_PER_DIRECTORY: u64 = 1_000;
/// The number of segments that are read at once.
const READ_CONCURRENCY: usize = 4;
/// The number of segments that are deleted at once.
const DELETE_CONCURRENCY: usize = 16;
/// Verification of the log stops once it has this many errors.
const CORRUPTED_MAX: usize = 100;

/// A decoded segment file.
pub(crate) type Segment = (SegmentHeader, Vec<SegmentEntry>);

/// The two intact segments between which [`Repository::search_log`] has ended.
#[derive(Default)]
pub struct SearchResult {
    pub last_early: Option<SegmentHeader>,
    pub first_late: Option<SegmentHeader>,
}

/// Returns how much log is kept from before the oldest backup, for a standby: one hour, as a difference of timestamps.
pub(super) fn retention_margin() -> u64 {
    Ts::compose(3_600_000, 0).get()
}

impl Repository {
    /// Writes a new segment. Fails if a segment with its number exists already.
    pub(super) async fn append_segment(
        &self,
        header: &SegmentHeader,
        entries: Vec<SegmentEntry>,
    ) -> Result<()> {
        // Version 0.2.0 can read every segment that has no pages, which matters during an upgrade.
        let mut tenants = entries.iter().flat_map(|entry| &entry.tenant);
        let has_pages = tenants.any(|tenant| matches!(tenant.change, Some(TenantChange::Pages(_))));
        let format = if has_pages { *SEGMENT_FORMATS.end() } else { FORMAT_WITHOUT_PAGES };
        let stored = StoredSegment { format, head: serde_json::json!(header).to_string(), entries };
        let encode = move |repository: &Repository| {
            repository.seal(lz4_flex::block::compress_prepend_size(&stored.encode_to_vec()))
        };
        let content = self.run_blocking(encode).await?;

        if !self.create(&segment_path(header.number), content).await? {
            return Err(self.segment_taken_error(header.number));
        }
        Ok(())
    }

    fn segment_taken_error(&self, number: u64) -> Error {
        Error::Refused(format!(
            "another scheduler has written segment {number} to {}",
            self.location()
        ))
    }

    /// Checks, before a segment is written, that the previous segment still exists and has not been replaced.
    ///
    /// The previous segment is not read if the metadata of its file still equals `previous_file`.
    pub(super) async fn check_predecessor(
        &self,
        header: &SegmentHeader,
        previous_file: Option<FileMeta>,
    ) -> Result<()> {
        let begins_run = header.opened_ts == header.since;
        let previous = header.number - 1;

        if begins_run {
            // If a failing gateway has hidden the log, the run would reuse the numbers of expired segments.
            if self.last_segment().await? > header.number {
                return Err(self.segment_taken_error(header.number));
            }
            return Ok(());
        }

        if previous_file.is_some() && self.stat(&segment_path(previous)).await? == previous_file {
            return Ok(());
        }
        self.check_follows(header, Some(self.segment_header(previous).await?.closed_ts))
    }

    /// Returns the file metadata of a segment that was just written.
    ///
    /// If all earlier files have vanished, deletes the segment and fails. A directory that has just been unmounted
    /// accepts new files without an error, and the log would have a gap once it is mounted again.
    pub(super) async fn check_appended(&self, number: u64) -> Result<Option<FileMeta>> {
        let path = segment_path(number);
        let file = self.stat(&path).await?;

        // A standby may have read the segment, so one response of a failing gateway is not enough to delete it.
        if number > 1
            && self.stat(&segment_path(number - 1)).await?.is_none()
            && self.intact_owner().await?.is_none()
            && self.next_listed_segment(0).await? == Some(number)
        {
            self.delete(&path).await?;
            return Err(self.missing_segment_error(number - 1));
        }
        Ok(file)
    }

    pub(crate) async fn has_segment(&self, number: u64) -> Result<bool> {
        Ok(self.get(&segment_path(number)).await?.is_some())
    }

    /// Reads, verifies and decodes a segment. Returns `None` if its file does not exist.
    pub(super) async fn segment(&self, number: u64) -> Result<Option<Segment>> {
        let path = segment_path(number);
        let Some(content) = self.get(&path).await? else { return Ok(None) };

        let decode = move |repository: &Repository| {
            let corrupted = |reason: &dyn Display| repository.corruption_error(&path, reason);

            let encoded = decompress(&repository.unseal(&path, &content)?)
                .map_err(|error| corrupted(&error))?;
            let stored =
                StoredSegment::decode(Bytes::from(encoded)).map_err(|error| corrupted(&error))?;
            repository.check_format(&path, stored.format, SEGMENT_FORMATS)?;

            let header: SegmentHeader =
                serde_json::from_str(&stored.head).map_err(|error| corrupted(&error))?;
            if header.number != number {
                return Err(corrupted(&format!("it is segment {}", header.number)));
            }
            Ok(Some((header, stored.entries)))
        };
        self.run_blocking(decode).await
    }

    /// Reads a segment, and reports a missing file as corruption.
    pub(crate) async fn require_segment(&self, number: u64) -> Result<Segment> {
        self.segment(number).await?.ok_or_else(|| self.missing_segment_error(number))
    }

    /// Returns the header of a segment that must exist. This reads the whole file.
    pub async fn segment_header(&self, number: u64) -> Result<SegmentHeader> {
        let (header, _entries) = self.require_segment(number).await?;
        Ok(header)
    }

    /// Reads a range of segments in order, with read-ahead. A missing segment yields an error.
    pub(crate) fn segments(
        &self,
        numbers: RangeInclusive<u64>,
    ) -> impl Stream<Item = Result<Segment>> {
        stream::iter(numbers).map(|number| self.require_segment(number)).buffered(READ_CONCURRENCY)
    }

    pub(crate) fn missing_segment_error(&self, number: u64) -> Error {
        self.corruption_error(&segment_path(number), "it is missing")
    }

    /// Checks that `header` directly follows the segment that was closed at `closed_ts`. With `None`, checks nothing.
    pub(crate) fn check_follows(
        &self,
        header: &SegmentHeader,
        closed_ts: Option<u64>,
    ) -> Result<()> {
        match closed_ts {
            Some(ts) if ts < header.since => Err(Error::Refused(format!(
                "the log in {} lacks the changes before segment {}",
                self.location(),
                header.number
            ))),
            Some(ts) if ts != header.opened_ts => Err(self.corruption_error(
                &segment_path(header.number),
                "it does not continue the previous segment",
            )),
            _ => Ok(()),
        }
    }

    /// Returns the number of the newest segment, or 0 if there is none.
    pub async fn last_segment(&self) -> Result<u64> {
        let mut directories = self.log_directories().await?;
        let mut last = 0;
        while last == 0
            && let Some(directory) = directories.pop()
        {
            last = self.segment_numbers_in(directory).await?.pop().unwrap_or(0);
        }

        // A listing may not show the newest files yet.
        while self.get(&segment_path(last + 1)).await?.is_some() {
            last += 1;
        }
        Ok(last)
    }

    /// Records that the log ends at its current segment, although its cluster keeps running.
    pub(crate) async fn abandon_log(&self) -> Result<()> {
        match self.last_segment().await? {
            0 => Ok(()),
            last => self.put(&ABANDONED_FILE.into(), self.encode_marker(&last)?).await,
        }
    }

    /// Whether the cluster has abandoned the log, and has not resumed it since.
    pub(crate) async fn is_log_abandoned(&self) -> Result<bool> {
        let Some(abandoned_at) = self.read_marker::<u64>(ABANDONED_FILE).await? else {
            return Ok(false);
        };

        // One more segment may have been in flight. Any further ones show that the log was resumed.
        Ok(self.last_segment().await? <= abandoned_at + 1)
    }

    /// Returns the header of the newest segment that is not corrupted.
    pub(crate) async fn last_intact_header(&self) -> Result<Option<SegmentHeader>> {
        match self.segment_header(self.last_segment().await?).await {
            Err(Error::Corrupted { .. }) => Ok(self.search_log(|_| false).await?.last_early),
            header => header.map(Some),
        }
    }

    /// Returns the periods that the log restores, as far as listings show. `backups` are the timestamps of the backups
    /// that can be restored, in order.
    pub async fn log_periods(&self, backups: &[u64]) -> Result<Vec<RangeInclusive<u64>>> {
        let mut periods: Vec<RangeInclusive<u64>> = Vec::new();
        for &backup_ts in backups {
            if periods.last().is_some_and(|period| backup_ts <= *period.end()) {
                continue;
            }
            match self.end_of_log_after(backup_ts).await {
                Ok(Some(end)) if end >= backup_ts => periods.push(backup_ts..=end),
                Ok(_) | Err(Error::Corrupted { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(periods)
    }

    /// Returns the last transactional checkpoint that the log reaches from a backup without a missing segment.
    async fn end_of_log_after(&self, backup_ts: u64) -> Result<Option<u64>> {
        let Some(replay) = super::Replay::find(self, backup_ts, None).await? else {
            return Ok(None);
        };

        let listing = self.list_segments(replay.from.first..=replay.last).await?;
        let mut last = replay.from.first;
        while last < replay.last
            && (listing.contains_key(&(last + 1)) || self.has_segment(last + 1).await?)
        {
            last += 1;
        }
        Ok(Some(self.segment_header(last).await?.ts))
    }

    /// Binary search. Returns the last intact segment for which `is_late` is false, and the first for which it is true.
    ///
    /// Once `is_late` is true for a segment, it must be true for all later ones.
    pub async fn search_log(
        &self,
        is_late: impl Fn(&SegmentHeader) -> bool,
    ) -> Result<SearchResult> {
        let mut low = 1;
        let mut high = self.last_segment().await?;
        let mut found = SearchResult::default();

        while low <= high {
            let middle = low.midpoint(high);
            match self.first_intact_header(middle, high).await? {
                None => high = middle - 1,
                Some(header) if is_late(&header) => {
                    high = middle - 1;
                    found.first_late = Some(header);
                }
                Some(header) => {
                    low = header.number + 1;
                    found.last_early = Some(header);
                }
            }
        }
        Ok(found)
    }

    /// Returns the header of the first segment in `number..=last` that is neither missing nor corrupted.
    async fn first_intact_header(
        &self,
        mut number: u64,
        last: u64,
    ) -> Result<Option<SegmentHeader>> {
        while number <= last {
            number = match self.segment(number).await {
                Ok(Some((header, _))) => return Ok(Some(header)),
                Ok(None) => self.next_listed_segment(number).await?.unwrap_or(u64::MAX),
                Err(Error::Corrupted { .. }) => number + 1,
                Err(error) => return Err(error),
            };
        }
        Ok(None)
    }

    /// Returns the lowest segment number above `number` that appears in a listing.
    async fn next_listed_segment(&self, number: u64) -> Result<Option<u64>> {
        let mut directories = self.log_directories().await?;
        directories.retain(|directory| *directory >= number / SEGMENTS_PER_DIRECTORY);

        for directory in directories {
            let numbers = self.segment_numbers_in(directory).await?;
            if let Some(next) = numbers.into_iter().find(|candidate| *candidate > number) {
                return Ok(Some(next));
            }
        }
        Ok(None)
    }

    /// Deletes the segments that no backup from `ts` on needs, but never the newest. Returns how many it has deleted.
    pub(crate) async fn expire_log(&self, ts: u64) -> Result<usize> {
        let is_needed =
            |header: &SegmentHeader| header.closed_ts.saturating_add(retention_margin()) > ts;
        let Some(oldest_kept) = self.search_log(is_needed).await?.last_early else { return Ok(0) };

        let mut directories = self.log_directories().await?;
        directories.retain(|directory| *directory <= oldest_kept.number / SEGMENTS_PER_DIRECTORY);

        let mut count = 0;
        for directory in directories {
            let mut numbers = self.segment_numbers_in(directory).await?;
            numbers.retain(|number| *number < oldest_kept.number);
            count += numbers.len();

            let deletions =
                stream::iter(numbers).map(async |number| self.delete(&segment_path(number)).await);
            deletions.buffered(DELETE_CONCURRENCY).try_collect::<()>().await?;
        }
        Ok(count)
    }

    /// Verifies the segments after `ts`, the timestamp of the oldest backup, and has `tenants` check their tenants.
    ///
    /// `backups` must be in order. Adds any damage to `corrupted`, and returns the number of segments after `ts`.
    pub(crate) async fn verify_log(
        &self,
        ts: u64,
        backups: &[Origin],
        tenants: &mut LoadChecker,
        corrupted: &mut Vec<Error>,
        meter: &ProgressMeter<'_>,
    ) -> Result<usize> {
        let found = self.search_log(|header| header.closed_ts > ts).await?;
        let first = match (found.last_early, found.first_late) {
            (Some(before), _) => before.number + 1,
            // The run covers `ts`, but the segment that was open at that time is damaged and must be reported.
            (None, Some(header)) if (header.since..header.opened_ts).contains(&ts) => {
                header.number - 1
            }
            (None, _) => self.next_listed_segment(0).await?.unwrap_or(1),
        };
        let last = self.last_segment().await?;
        let mut closed_ts = None;
        let count = (last + 1).saturating_sub(first) as usize;
        meter.begin_stage("checking the log", count);

        let mut segments = self.segments(first..=last);
        while corrupted.len() < CORRUPTED_MAX
            && let Some(segment) = segments.next().await
        {
            let previous_closed_ts = closed_ts.take();
            let check = async {
                let (header, entries) = segment?;
                closed_ts = Some(header.closed_ts);
                for entry in entries.into_iter().filter_map(|entry| entry.tenant) {
                    match entry.change {
                        Some(TenantChange::Revisions(load)) => {
                            tenants.check_changes(&entry.name, load)?
                        }
                        Some(TenantChange::Export(json) | TenantChange::Pages(json)) => {
                            tenants.check_parts(self, &entry.name, &parse_parts(&json)?).await?;
                        }
                        Some(TenantChange::Deleted(())) | None => {}
                    }
                }
                if header.number == last {
                    for tenant in header.tenants.values() {
                        tenants.check_record(&tenant.name, &tenant.settings, tenant.revision)?;
                    }
                }

                // A stamp records only the recent part of its cluster's history, so compare with the backups just
                // before and after.
                let next = backups.partition_point(|backup| backup.ts < header.closed_ts);
                for backup in backups.iter().skip(next.saturating_sub(1)).take(2) {
                    header.origin().check_same_history(backup)?;
                }

                let continues_run = header.opened_ts != header.since;
                self.check_follows(&header, previous_closed_ts.filter(|_| continues_run))
            };

            match check.await {
                Err(error) if error.is_damage() => corrupted.push(error),
                result => result?,
            }
            meter.step();
        }
        Ok(count)
    }

    /// Returns the numbers of the log's directories, in ascending order.
    async fn log_directories(&self) -> Result<Vec<u64>> {
        let path = Path::from(LOG_DIRECTORY);
        let listing = self.store.list_with_delimiter(Some(&path)).await;
        let listing = listing.map_err(|error| self.storage_error("list", &path, error))?;

        let mut directories: Vec<u64> = listing
            .common_prefixes
            .iter()
            .filter_map(|prefix| prefix.filename()?.parse::<u32>().ok())
            .map(u64::from)
            .collect();
        directories.sort_unstable();
        Ok(directories)
    }

    /// Returns the numbers of the segments in one directory, in ascending order.
    async fn segment_numbers_in(&self, directory: u64) -> Result<Vec<u64>> {
        let first = directory * SEGMENTS_PER_DIRECTORY;
        let last = first + SEGMENTS_PER_DIRECTORY - 1;
        Ok(self.list_segments(first..=last).await?.into_keys().collect())
    }

    /// Lists the files of a range of segments, by segment number. Files with other names are ignored.
    pub(crate) async fn list_segments(
        &self,
        numbers: RangeInclusive<u64>,
    ) -> Result<BTreeMap<u64, FileMeta>> {
        let first_directory = numbers.start() / SEGMENTS_PER_DIRECTORY;
        let last_directory = numbers.end() / SEGMENTS_PER_DIRECTORY;

        let mut segments = BTreeMap::new();
        for directory in first_directory..=last_directory {
            for (name, file) in self.list(&format!("{LOG_DIRECTORY}/{directory:06}")).await? {
                if name.len() == 3
                    && let Ok(index) = name.parse::<u64>()
                {
                    segments.insert(directory * SEGMENTS_PER_DIRECTORY + index, file);
                }
            }
        }

        segments.retain(|number, _| numbers.contains(number));
        Ok(segments)
    }
}

pub(super) fn segment_path(number: u64) -> Path {
    let directory = number / SEGMENTS_PER_DIRECTORY;
    let index = number % SEGMENTS_PER_DIRECTORY;
    format!("{LOG_DIRECTORY}/{directory:06}/{index:03}").into()
}
