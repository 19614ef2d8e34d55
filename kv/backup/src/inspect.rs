//! Finds the *recovery point* of a location: the newest moment that can be restored from what is there now.
//!
//! 1. Take the newest backup whose manifest and files are all there.
//! 2. Follow the log from that backup to its end, or to the first segment that is lost, corrupted or foreign.
//!
//! A schedule does this twice a minute, so it relies on listings. It reads each segment once, and a data file only if
//! that is newer than its manifest or segment. Both are read again when their size, time or entity tag changes.
//!
//! **Invariant.** The recovery point could be restored at some time during the inspection. Checked by
//! `disaster_seeds_hold`.
//!
//! What it does not do: it does not notice bytes that change without a trace in the listing. Backups verify the old
//! data files in turn, and `verify` reads everything.

use std::collections::BTreeMap;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::{RecoveryPoint, VerifiedObjects};

use crate::cluster::CallFuture;
use crate::error::{Error, Result};
use crate::log::{Replay, SegmentHeader};
use crate::manifest::{ClusterMetadata, DataFile, Manifest};
use crate::planted::planted;
use crate::repository::{FileMeta, Listing, Repository};

/// Files that are read at once.
const READ_CONCURRENCY: usize = 4;
/// Backups share their files, so one that is lost usually takes all with it.
const BACKUPS_TRIED_MAX: usize = 10;

#[derive(Debug, Default)]
pub struct Inspection {
    pub recovery_point: Option<RecoveryPoint>,
    /// The timestamp of the recovery point's backup.
    pub backup_ts: u64,
    /// Why the newest backup cannot be restored.
    pub backup_damage: Option<Error>,
    /// Why the log cannot be replayed to its end.
    pub log_damage: Option<Error>,
    pub verified: VerifiedObjects,
}

/// `already_verified` is from the last inspection, or empty.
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
        // In this order, the listing has the files of every backup that is found.
        let numbers = self.repository.backup_numbers().await?;
        let files = self.repository.data_files().await?;

        // A restore begins with the last backup before its moment, so a damaged one hides the log after it.
        let mut ts_max = u64::MAX;
        for number in numbers.into_iter().rev().take(BACKUPS_TRIED_MAX) {
            let read = self.repository.manifest(number).await;
            let Some(Some(manifest)) = record_damage(read, &mut self.inspection.backup_damage)?
            else {
                continue;
            };
            let checked = self.check_backup(&manifest, &files).await;
            if record_damage(checked, &mut self.inspection.backup_damage)?.is_none() {
                ts_max = manifest.ts.saturating_sub(1);
                continue;
            }

            self.inspection.backup_ts = manifest.ts;
            self.set_recovery_point(&manifest, manifest.ts, &manifest.cluster);
            let checked = self.check_log(&manifest, &files, ts_max).await;
            record_damage(checked, &mut self.inspection.log_damage)?;
            break;
        }
        Ok(())
    }

    /// Step 1.
    async fn check_backup(&mut self, manifest: &Manifest, listing: &Listing) -> Result<()> {
        let repository = self.repository;
        repository.check_matches_owner(&manifest.origin()).await?;
        repository.check_present(manifest.files().collect(), listing).await?;

        let changed = repository.changed_files(manifest, listing).await?;
        let digest = listing_digest(changed.iter().map(|file| &listing[&file.name]));
        if digest != self.already_verified.files_digest {
            let reads = stream::iter(changed)
                .map(async |file| repository.read_verified(file).await.map(drop));
            reads.buffer_unordered(READ_CONCURRENCY).try_collect::<()>().await?;
        }
        self.inspection.verified.files_digest = digest;
        Ok(())
    }

    /// Step 2.
    async fn check_log(&mut self, manifest: &Manifest, files: &Listing, ts_max: u64) -> Result<()> {
        let repository = self.repository;
        let Some(replay) = Replay::find(repository, manifest.ts, None).await? else {
            return Ok(());
        };
        let listing = repository.list_segments(replay.from.first..=replay.last).await?;
        let first = self.skip_verified(replay.from.first, &listing, files).await?;
        planted!(GapOverlooked, let first = replay.last);

        let mut segments = repository.segments(first..=replay.last);
        let mut previous: Option<SegmentHeader> = None;
        while let Some((head, entries)) = segments.try_next().await? {
            repository
                .check_follows(&head, previous.as_ref().map(|previous| previous.closed_ts))?;
            head.origin().check_same_history(&manifest.origin())?;
            let named = crate::log::referenced_files(&entries)?;
            let written_ms = listing.get(&head.number).map_or(0, |segment| segment.modified_ms);
            self.check_files(&named, files, written_ms).await?;
            if head.ts > ts_max {
                return Ok(());
            }

            self.set_recovery_point(manifest, head.checkpoint().max(manifest.ts), &head.cluster);
            let with_files = &mut self.inspection.verified.segments_with_files;
            if !named.is_empty() && !with_files.contains(&head.number) {
                with_files.push(head.number);
            }
            previous = Some(head);
        }

        // A listing may be late, and the loss of a segment that it lacks would not change it.
        let listed =
            (replay.from.first..=replay.last).take_while(|number| listing.contains_key(number));
        let verified = &mut self.inspection.verified;
        verified.last_segment = listed.last().unwrap_or(0);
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
        let known = self.already_verified;
        let is_unchanged = listing.contains_key(&first)
            && known.last_segment >= first
            && known.segments_digest == digest_up_to(listing, known.last_segment);
        if !is_unchanged {
            return Ok(first);
        }

        for number in &known.segments_with_files {
            let named =
                crate::log::referenced_files(&self.repository.require_segment(*number).await?.1)?;
            // The files that have the segment's own time were read with it.
            let later_ms = listing.get(number).map_or(0, |segment| segment.modified_ms + 1);
            if self.check_files(&named, files, later_ms).await.is_err() {
                return Ok(first);
            }
        }
        self.inspection.verified.segments_with_files = known.segments_with_files.clone();
        Ok(known.last_segment)
    }

    /// Checks that the files of a segment are there, and reads those that were written from `since_ms` on.
    async fn check_files(&self, named: &[DataFile], files: &Listing, since_ms: i64) -> Result<()> {
        self.repository.check_present(named.iter().collect(), files).await?;
        for file in named {
            if files.get(&file.name).is_some_and(|listed| listed.modified_ms >= since_ms) {
                self.repository.read_verified(file).await?;
            }
        }
        Ok(())
    }

    fn set_recovery_point(&mut self, manifest: &Manifest, ts: u64, cluster: &ClusterMetadata) {
        let time_ms = Ts::from(ts).physical_ms().saturating_sub(cluster.clock_lead_ms);
        self.inspection.recovery_point =
            Some(RecoveryPoint { ts, time_ms, backup: manifest.number });
    }
}

/// Keeps the first error that means damage, and returns any other.
fn record_damage<T>(result: Result<T>, damage: &mut Option<Error>) -> Result<Option<T>> {
    match result {
        Err(error @ (Error::Corrupted { .. } | Error::MixedHistories { .. })) => {
            damage.get_or_insert(error);
            Ok(None)
        }
        other => other.map(Some),
    }
}

fn digest_up_to(listing: &BTreeMap<u64, FileMeta>, last: u64) -> u64 {
    listing_digest(listing.range(..=last).map(|(_, listed)| listed))
}

fn listing_digest<'a>(objects: impl Iterator<Item = &'a FileMeta>) -> u64 {
    objects.fold(0, |digest, listed| skerry_base::time::splitmix64(digest ^ listed.fingerprint))
}
