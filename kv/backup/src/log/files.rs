//! The segments in a repository: `log/000012/345` is segment 12,345. It is compressed, and sealed like a manifest.
//!
//! A year has ten million. So they are found by binary search, and no listing covers more than one folder.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use prost::Message as _;
use skerry_proto::types::Ts;

use super::segment::{FORMAT, SegmentEntry, SegmentHeader, StoredSegment, referenced_files};
use crate::error::{Error, Result};
use crate::history::Origin;
use crate::meter::ProgressMeter;
use crate::repository::{FileMeta, Repository, decompress};

const LOG_DIRECTORY: &str = "log";
/// Has the number of the last segment at the time when the cluster was given a schedule without this log.
const ABANDONED_FILE: &str = "abandoned";
/// An object store lists this many in one response.
const SEGMENTS_PER_DIRECTORY: u64 = 1_000;
/// Segments that are read, and deleted, at once.
const READ_CONCURRENCY: usize = 4;
const DELETE_CONCURRENCY: usize = 16;
/// A check names no further corrupted segments.
const CORRUPTED_MAX: usize = 100;

pub(crate) type Segment = (SegmentHeader, Vec<SegmentEntry>);

/// An hour, as a difference of timestamps. Segments stay for that long before the oldest backup, for a standby.
pub(super) fn retention_margin() -> u64 {
    Ts::compose(3_600_000, 0).get()
}

impl Repository {
    /// Fails if another segment has taken its number.
    pub(super) async fn append_segment(
        &self,
        head: &SegmentHeader,
        entries: Vec<SegmentEntry>,
    ) -> Result<()> {
        let stored =
            StoredSegment { format: FORMAT, head: serde_json::json!(head).to_string(), entries };
        let encode = move |it: &Repository| {
            it.seal(lz4_flex::block::compress_prepend_size(&stored.encode_to_vec()))
        };
        if self.create(&segment_path(head.number), self.run_blocking(encode).await?).await? {
            Ok(())
        } else {
            Err(self.segment_taken_error(head.number))
        }
    }

    fn segment_taken_error(&self, number: u64) -> Error {
        Error::Refused(format!(
            "another scheduler has written segment {number} to {}",
            self.location()
        ))
    }

    /// Fails unless the segment before `head` is in its place. If its file is as `known`, it need not be read.
    pub(super) async fn check_predecessor(
        &self,
        head: &SegmentHeader,
        known: Option<FileMeta>,
    ) -> Result<()> {
        let begins_run = head.opened_ts == head.since;
        let before = head.number - 1;

        // If a failing gateway has hidden the log, the run would take the numbers of expired segments.
        if begins_run && self.last_segment().await? > head.number {
            return Err(self.segment_taken_error(head.number));
        }
        if begins_run || known.is_some() && self.stat(&segment_path(before)).await? == known {
            return Ok(());
        }
        self.check_follows(head, Some(self.segment_header(before).await?.closed_ts))
    }

    /// Takes a new segment back, and fails, if it has landed in an empty location. A folder that was unmounted a moment
    /// ago takes new files without an error, and the log would have a gap once it is back. Otherwise returns its file.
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

    pub(super) async fn segment(&self, number: u64) -> Result<Option<Segment>> {
        let path = segment_path(number);
        let Some(content) = self.get(&path).await? else { return Ok(None) };
        let decode = move |it: &Repository| {
            let corrupted = |reason: &dyn ToString| it.corruption_error(&path, &reason.to_string());
            let plain = decompress(&it.unseal(&path, &content)?).map_err(|it| corrupted(&it))?;
            let stored = StoredSegment::decode(Bytes::from(plain)).map_err(|it| corrupted(&it))?;
            it.check_format(&path, stored.format, FORMAT)?;
            let head: SegmentHeader =
                serde_json::from_str(&stored.head).map_err(|it| corrupted(&it))?;
            if head.number == number {
                Ok(Some((head, stored.entries)))
            } else {
                Err(corrupted(&format!("it is segment {}", head.number)))
            }
        };
        self.run_blocking(decode).await
    }

    pub(crate) async fn require_segment(&self, number: u64) -> Result<Segment> {
        self.segment(number).await?.ok_or_else(|| self.missing_segment_error(number))
    }

    pub async fn segment_header(&self, number: u64) -> Result<SegmentHeader> {
        Ok(self.require_segment(number).await?.0)
    }

    pub(crate) fn segments(
        &self,
        numbers: RangeInclusive<u64>,
    ) -> impl Stream<Item = Result<Segment>> {
        stream::iter(numbers).map(|number| self.require_segment(number)).buffered(READ_CONCURRENCY)
    }

    pub(crate) fn missing_segment_error(&self, number: u64) -> Error {
        self.corruption_error(&segment_path(number), "it is missing")
    }

    /// Fails unless `head` is the successor of the segment with this `closed_ts`, if one is given.
    pub(crate) fn check_follows(&self, head: &SegmentHeader, closed_ts: Option<u64>) -> Result<()> {
        match closed_ts {
            Some(ts) if ts < head.since => Err(Error::Refused(format!(
                "the log in {} lacks the changes before segment {}",
                self.location(),
                head.number
            ))),
            Some(ts) if ts != head.opened_ts => Err(self.corruption_error(
                &segment_path(head.number),
                "it does not follow the segment before",
            )),
            _ => Ok(()),
        }
    }

    /// Returns the number of the newest segment, or 0.
    pub async fn last_segment(&self) -> Result<u64> {
        let mut folders = self.log_directories().await?;
        let mut last = 0;
        while let Some(folder) = folders.pop().filter(|_| last == 0) {
            last = self.segment_numbers_in(folder).await?.pop().unwrap_or(0);
        }
        // A listing may be late.
        while self.get(&segment_path(last + 1)).await?.is_some() {
            last += 1;
        }
        Ok(last)
    }

    /// Notes that the log ends here although its cluster lives on.
    pub(crate) async fn abandon_log(&self) -> Result<()> {
        match self.last_segment().await? {
            0 => Ok(()),
            last => self.put(&ABANDONED_FILE.into(), self.encode_marker(&last)?).await,
        }
    }

    pub(crate) async fn is_log_abandoned(&self) -> Result<bool> {
        let Some(noted) = self.read_marker::<u64>(ABANDONED_FILE).await? else { return Ok(false) };
        // One more segment may have been on its way. Any further ones show that the log was taken up again.
        Ok(self.last_segment().await? <= noted + 1)
    }

    /// Returns the head of the newest segment that is not corrupted.
    pub(crate) async fn last_intact_header(&self) -> Result<Option<SegmentHeader>> {
        match self.segment_header(self.last_segment().await?).await {
            Err(Error::Corrupted { .. }) => Ok(self.search_log(|_| false).await?[0].take()),
            head => head.map(Some),
        }
    }

    /// Returns the first and last timestamp of each period that the log restores, as far as listings show. `backups`
    /// are the timestamps of the backups that can be restored, in order.
    pub async fn log_periods(&self, backups: &[u64]) -> Result<Vec<[u64; 2]>> {
        let mut periods: Vec<[u64; 2]> = Vec::new();
        for &backup_ts in backups {
            if periods.last().is_some_and(|[_, end]| backup_ts <= *end) {
                continue;
            }
            match self.end_of_log_after(backup_ts).await {
                Ok(Some(end)) if end >= backup_ts => periods.push([backup_ts, end]),
                Ok(_) | Err(Error::Corrupted { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(periods)
    }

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

    /// Returns the last whole segment for which `is_late` is false, and the first for which it is true.
    pub async fn search_log(
        &self,
        is_late: impl Fn(&SegmentHeader) -> bool,
    ) -> Result<[Option<SegmentHeader>; 2]> {
        let mut low = 1;
        let mut high = self.last_segment().await?;
        let mut found = [None, None];
        while low <= high {
            let middle = low.midpoint(high);
            match self.first_intact_header(middle, high).await? {
                None => high = middle - 1,
                Some(head) if is_late(&head) => (high, found[1]) = (middle - 1, Some(head)),
                Some(head) => (low, found[0]) = (head.number + 1, Some(head)),
            }
        }
        Ok(found)
    }

    async fn first_intact_header(
        &self,
        mut number: u64,
        last: u64,
    ) -> Result<Option<SegmentHeader>> {
        while number <= last {
            number = match self.segment(number).await {
                Ok(Some((head, _))) => return Ok(Some(head)),
                Ok(None) => self.next_listed_segment(number).await?.unwrap_or(u64::MAX),
                Err(Error::Corrupted { .. }) => number + 1,
                Err(error) => return Err(error),
            };
        }
        Ok(None)
    }

    async fn next_listed_segment(&self, number: u64) -> Result<Option<u64>> {
        let folders = self.log_directories().await?;
        for folder in folders.into_iter().filter(|it| *it >= number / SEGMENTS_PER_DIRECTORY) {
            if let Some(next) =
                self.segment_numbers_in(folder).await?.into_iter().find(|it| *it > number)
            {
                return Ok(Some(next));
            }
        }
        Ok(None)
    }

    /// Deletes the segments that no backup from `ts` on needs, but never the newest. Returns their number.
    pub(crate) async fn expire_log(&self, ts: u64) -> Result<usize> {
        let is_needed =
            |head: &SegmentHeader| head.closed_ts.saturating_add(retention_margin()) > ts;
        let [Some(kept), _] = self.search_log(is_needed).await? else { return Ok(0) };
        let folders = self.log_directories().await?;
        let mut count = 0;
        for folder in folders.into_iter().filter(|it| *it <= kept.number / SEGMENTS_PER_DIRECTORY) {
            let mut numbers = self.segment_numbers_in(folder).await?;
            numbers.retain(|number| *number < kept.number);
            count += numbers.len();
            let deletions =
                stream::iter(numbers).map(async |it| self.delete(&segment_path(it)).await);
            deletions.buffered(DELETE_CONCURRENCY).try_collect::<()>().await?;
        }
        Ok(count)
    }

    /// Reads the segments after the timestamp of the oldest backup, and the files that they name. Returns their number.
    /// `backups` are in order.
    pub(crate) async fn verify_log(
        &self,
        ts: u64,
        backups: &[Origin],
        corrupted: &mut Vec<Error>,
        meter: &ProgressMeter<'_>,
    ) -> Result<usize> {
        let first = match self.search_log(|head| head.closed_ts > ts).await? {
            [Some(before), _] => before.number + 1,
            [None, Some(head)] if (head.since..head.opened_ts).contains(&ts) => head.number - 1,
            [None, _] => self.next_listed_segment(0).await?.unwrap_or(1),
        };
        let last = self.last_segment().await?;
        let mut closed_ts = None;
        let count = (last + 1).saturating_sub(first) as usize;
        meter.begin_stage("checking the log", count);
        let mut segments = self.segments(first..=last);
        while corrupted.len() < CORRUPTED_MAX
            && let Some(segment) = segments.next().await
        {
            let before = closed_ts.take();
            let check = async {
                let (head, entries) = segment?;
                closed_ts = Some(head.closed_ts);
                for file in referenced_files(&entries)? {
                    self.read_verified(&file).await?;
                }
                // Stamps know only the recent timelines, so compare with the backups just before and after.
                let next = backups.partition_point(|backup| backup.ts < head.closed_ts);
                for backup in backups.iter().skip(next.saturating_sub(1)).take(2) {
                    head.origin().check_same_history(backup)?;
                }
                self.check_follows(&head, before.filter(|_| head.opened_ts != head.since))
            };
            match check.await {
                Err(error @ (Error::Corrupted { .. } | Error::MixedHistories { .. })) => {
                    corrupted.push(error)
                }
                checked => checked?,
            }
            meter.step();
        }
        Ok(count)
    }

    async fn log_directories(&self) -> Result<Vec<u64>> {
        let path = Path::from(LOG_DIRECTORY);
        let listed = self.store.list_with_delimiter(Some(&path)).await;
        let listed =
            listed.map_err(|error| self.storage_error("list", &path, error))?.common_prefixes;
        let numbers = listed.iter().filter_map(|it| it.filename()?.parse::<u32>().ok());
        let mut folders: Vec<_> = numbers.map(u64::from).into_iter().collect();
        folders.sort_unstable();
        Ok(folders)
    }

    async fn segment_numbers_in(&self, folder: u64) -> Result<Vec<u64>> {
        let first = folder * SEGMENTS_PER_DIRECTORY;
        Ok(self
            .list_segments(first..=first + SEGMENTS_PER_DIRECTORY - 1)
            .await?
            .into_keys()
            .collect())
    }

    pub(crate) async fn list_segments(
        &self,
        numbers: RangeInclusive<u64>,
    ) -> Result<BTreeMap<u64, FileMeta>> {
        let mut segments = BTreeMap::new();
        for folder in
            numbers.start() / SEGMENTS_PER_DIRECTORY..=numbers.end() / SEGMENTS_PER_DIRECTORY
        {
            for (name, listed) in self.list(&format!("{LOG_DIRECTORY}/{folder:06}")).await? {
                let place = name.parse::<u64>().ok().filter(|_| name.len() == 3);
                segments
                    .extend(place.map(|place| (folder * SEGMENTS_PER_DIRECTORY + place, listed)));
            }
        }
        segments.retain(|number, _| numbers.contains(number));
        Ok(segments)
    }
}

pub(super) fn segment_path(number: u64) -> Path {
    format!(
        "{LOG_DIRECTORY}/{:06}/{:03}",
        number / SEGMENTS_PER_DIRECTORY,
        number % SEGMENTS_PER_DIRECTORY
    )
    .into()
}
