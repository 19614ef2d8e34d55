//! Finds the *recovery point* of a location: the newest moment that can be restored from its current files.
//!
//! A *location* is the directory or bucket that holds the backups. The [log](crate::log) holds the changes between
//! backups, in numbered files called *segments*.
//!
//! 1. Take the newest backup whose manifest and files are all there.
//! 2. Follow the log from that backup to its end, or to the first segment that is lost, corrupted or foreign.
//!
//! A schedule does this twice a minute, so it relies on listings. It reads each segment once, and a data file only if
//! the file is newer than its manifest or segment. Both are read again when their size, time or entity tag changes.
//!
//! **Invariant.** The recovery point could be restored at some time during the inspection. Checked by
//! `disaster_seeds_hold`.
//!
//! An inspection does not notice bytes that change without a trace in the listing. Backups verify the old
//! data files in turn, and `verify` reads everything.

use std::collections::BTreeMap;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::{RecoveryPoint, VerifiedObjects};

use crate::cluster::CallFuture;
use crate::error::{Error, Result};
use crate::log::{Replay, SegmentHeader, referenced_files};
use crate::manifest::{ClusterMetadata, DataFile, Manifest};
use crate::planted::planted_bug;
use crate::repository::{FileMeta, Listing, Repository};

/// How many files are read concurrently.
const READ_CONCURRENCY: usize = 4;
/// How many backups are tried, newest first. Backups share their files, so a lost file usually damages all of them.
const BACKUPS_TRIED_MAX: usize = 10;
/// The files of a new segment are read if they are no larger than this together. Larger ones could keep an inspection
/// from ending in time.
const SEGMENT_FILES_READ_BYTES_MAX: u64 = 16 << 20;

/// The result of [`inspect`].
#[derive(Debug, Default)]
pub struct Inspection {
    pub recovery_point: Option<RecoveryPoint>,
    /// The timestamp of the recovery point's backup, or 0 if there is no recovery point.
    pub backup_ts: u64,
    /// Why the newest backup cannot be restored.
    pub backup_damage: Option<Error>,
    /// Why the log cannot be replayed to its end.
    pub log_damage: Option<Error>,
    /// The objects that the next inspection need not read again, unless they change.
    pub verified: VerifiedObjects,
}

/// Finds the recovery point of `repository`. `already_verified` comes from the previous inspection, or is empty.
pub fn inspect<'a>(
    repository: &'a Repository,
    already_verified: &'a VerifiedObjects,
) -> CallFuture<'a, Inspection> {
    Box::pin(async move {
        let mut inspector =
            Inspector { repository, already_verified, inspection: Inspection::default() };
        inspector.run().await?;
        Ok(inspector.inspection)
    })
}

struct Inspector<'a> {
    repository: &'a Repository,
    already_verified: &'a VerifiedObjects,
    inspection: Inspection,
}

impl Inspector<'_> {
    async fn run(&mut self) -> Result<()> {
        // List the files after the backups, so that the listing has the files of every backup that is found.
        let numbers = self.repository.backup_numbers().await?;
        let files = self.repository.data_files().await?;

        // A restore begins with the last backup before its moment, so a damaged one hides the log after it.
        let mut ts_max = u64::MAX;
        for number in numbers.into_iter().rev().take(BACKUPS_TRIED_MAX) {
            let result = self.repository.manifest(number).await;
            let Some(Some(manifest)) = record_damage(result, &mut self.inspection.backup_damage)?
            else {
                continue;
            };

            let result = self.check_backup(&manifest, &files).await;
            if record_damage(result, &mut self.inspection.backup_damage)?.is_none() {
                ts_max = manifest.ts.saturating_sub(1);
                continue;
            }

            self.inspection.backup_ts = manifest.ts;
            let unread_count = manifest.unread_tenants.0.len();
            self.set_recovery_point(&manifest, manifest.ts, &manifest.cluster, unread_count);
            let result = self.check_log(&manifest, &files, ts_max).await;
            record_damage(result, &mut self.inspection.log_damage)?;
            break;
        }
        Ok(())
    }

    /// Checks that a backup belongs to the location's owner and has all its files. Files that were modified after the
    /// manifest are also read, unless the previous inspection has verified them.
    async fn check_backup(&mut self, manifest: &Manifest, listing: &Listing) -> Result<()> {
        let repository = self.repository;
        repository.check_matches_owner(&manifest.origin()).await?;
        repository.check_present(manifest.files().collect(), listing).await?;

        let changed = repository.changed_files(manifest, listing).await?;
        let digest = listing_digest(changed.iter().map(|file| &listing[&file.name]));
        if digest != self.already_verified.files_digest {
            let mut reads = stream::iter(changed)
                .map(|file| repository.read_verified(file))
                .buffer_unordered(READ_CONCURRENCY);
            while let Some(result) = reads.next().await {
                result?;
            }
        }
        self.inspection.verified.files_digest = digest;
        Ok(())
    }

    /// Follows the log from a backup up to `ts_max`, and advances the recovery point past each intact segment. Fails at
    /// the first damaged one.
    async fn check_log(&mut self, manifest: &Manifest, files: &Listing, ts_max: u64) -> Result<()> {
        let repository = self.repository;
        let Some(replay) = Replay::find(repository, manifest.ts, None).await? else {
            return Ok(());
        };
        let listing = repository.list_segments(replay.from.first..=replay.last).await?;
        let first = self.skip_verified(replay.from.first, &listing, files).await?;
        planted_bug!(GapOverlooked, let first = replay.last);

        let mut segments = repository.segments(first..=replay.last);
        let mut previous: Option<SegmentHeader> = None;
        while let Some((header, entries)) = segments.try_next().await? {
            repository
                .check_follows(&header, previous.as_ref().map(|previous| previous.closed_ts))?;
            header.origin().check_same_history(&manifest.origin())?;

            let segment_files = referenced_files(&entries)?;
            let written_ms = listing.get(&header.number).map_or(0, |segment| segment.modified_ms);

            // A file may have been overwritten before its segment was written, which only a read reveals.
            let file_bytes: u64 = segment_files.iter().map(|file| file.stored_bytes).sum();
            let since_ms = if file_bytes <= SEGMENT_FILES_READ_BYTES_MAX { 0 } else { written_ms };
            self.check_files(&segment_files, files, since_ms).await?;
            if header.ts > ts_max {
                return Ok(());
            }

            self.set_recovery_point(
                manifest,
                header.checkpoint().max(manifest.ts),
                &header.cluster,
                header.lagging_tenants().len(),
            );
            let segments_with_files = &mut self.inspection.verified.segments_with_files;
            if !segment_files.is_empty() && !segments_with_files.contains(&header.number) {
                segments_with_files.push(header.number);
            }
            previous = Some(header);
        }

        // Only listed segments count as verified. If a stale listing lacks a segment, the loss of that segment would
        // not change the digest.
        let listed_numbers =
            (replay.from.first..=replay.last).take_while(|number| listing.contains_key(number));
        let verified = &mut self.inspection.verified;
        verified.last_segment = listed_numbers.last().unwrap_or(0);
        verified.segments_digest = digest_up_to(&listing, verified.last_segment);
        Ok(())
    }

    /// Returns the first segment to read: the last one that is verified, if nothing up to it has changed.
    async fn skip_verified(
        &mut self,
        first: u64,
        listing: &BTreeMap<u64, FileMeta>,
        files: &Listing,
    ) -> Result<u64> {
        let verified = self.already_verified;
        let is_unchanged = listing.contains_key(&first)
            && verified.last_segment >= first
            && verified.segments_digest == digest_up_to(listing, verified.last_segment);
        if !is_unchanged {
            return Ok(first);
        }

        // The segments are unchanged, but the data files that they refer to may not be.
        for number in &verified.segments_with_files {
            let (_, entries) = self.repository.require_segment(*number).await?;
            let segment_files = referenced_files(&entries)?;
            // Files with the same modification time as the segment were verified together with it.
            let later_ms = listing.get(number).map_or(0, |segment| segment.modified_ms + 1);
            if self.check_files(&segment_files, files, later_ms).await.is_err() {
                return Ok(first);
            }
        }

        self.inspection.verified.segments_with_files = verified.segments_with_files.clone();
        Ok(verified.last_segment)
    }

    /// Checks that the files of a segment are there, and reads those that were written from `since_ms` on.
    async fn check_files(
        &self,
        segment_files: &[DataFile],
        files: &Listing,
        since_ms: i64,
    ) -> Result<()> {
        self.repository.check_present(segment_files.iter().collect(), files).await?;
        for file in segment_files {
            if files.get(&file.name).is_some_and(|meta| meta.modified_ms >= since_ms) {
                self.repository.read_verified(file).await?;
            }
        }
        Ok(())
    }

    fn set_recovery_point(
        &mut self,
        manifest: &Manifest,
        ts: u64,
        cluster: &ClusterMetadata,
        lagging_tenant_count: usize,
    ) {
        let time_ms = Ts::from(ts).physical_ms().saturating_sub(cluster.clock_lead_ms);
        self.inspection.recovery_point =
            Some(RecoveryPoint { ts, time_ms, backup: manifest.number, lagging_tenant_count });
    }
}

/// Stores the first error that indicates damage in `damage`, and returns `None` for it. Other errors are passed on.
fn record_damage<T>(result: Result<T>, damage: &mut Option<Error>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_damage() => {
            damage.get_or_insert(error);
            Ok(None)
        }
        other => other.map(Some),
    }
}

fn digest_up_to(listing: &BTreeMap<u64, FileMeta>, last: u64) -> u64 {
    listing_digest(listing.range(..=last).map(|(_, meta)| meta))
}

/// Returns a digest that changes if any of the objects is added, removed or rewritten.
fn listing_digest<'a>(objects: impl Iterator<Item = &'a FileMeta>) -> u64 {
    objects.fold(0, |digest, meta| skerry_base::time::splitmix64(digest ^ meta.fingerprint))
}
