//! Deletes old backups, and the files and segments that only they need. Safe while another backup is being made.
//!
//! The [log](crate::log) holds the changes between backups, in numbered files called *segments*.
//!
//! A backup reuses files only from the backup before it. So if a file is no newer than the oldest remaining backup, and
//! that backup does not list it, no later backup needs it either, finished or not. This rule also finds the files of
//! interrupted backups. Manifests are deleted first, so an interrupted expiry leaves only unused files behind.
//!
//! Nothing is deleted while the newest backup is damaged, because an older one may then be the only good copy. Nor is
//! anything that a reader has [pinned](crate::pin).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use skerry_proto::types::Ts;

use crate::cluster::CallFuture;
use crate::error::{Error, Result};
use crate::manifest::{DataFile, Manifest};
use crate::meter::ProgressMeter;
use crate::moment::first_backup_since;
use crate::repository::Repository;
use crate::text::ts_before;
use crate::verify::verify;

/// How many files are deleted concurrently.
const DELETE_CONCURRENCY: usize = 16;

/// How many backups and files an expiry has deleted.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExpireReport {
    pub backups: usize,
    pub files: usize,
    /// The number of the oldest remaining backup, or 0 if none was found.
    pub oldest: u64,
    /// Whether backups were kept only because a restore or a standby has pinned them.
    pub has_kept_pinned: bool,
}

/// Deletes the backups before timestamp `keep_from`, but always keeps the newest `count` backups, and at least one.
pub async fn expire(repository: &Repository, keep_from: u64, count: u64) -> Result<ExpireReport> {
    let numbers = repository.backup_numbers().await?;
    let mut nothing_expired =
        ExpireReport { oldest: numbers.first().copied().unwrap_or(0), ..ExpireReport::default() };
    let Some(newest) = repository.newest_intact_manifest(u64::MAX).await? else {
        return Ok(nothing_expired);
    };

    // Each of four rules gives the number of the oldest backup to keep, and the lowest number wins.
    let by_count = numbers.last().map_or(0, |last| last.saturating_sub(count.max(1) - 1));
    let by_time = first_backup_since(repository, keep_from)
        .await?
        .map_or(u64::MAX, |manifest| manifest.number);
    // The log can bring an unread tenant up to date only from the last backup that has read it.
    let by_tenants = newest.last_with_all_tenants.unwrap_or(u64::MAX);
    let by_retention = by_count.min(by_time).min(by_tenants);
    let by_pins = oldest_pinned_backup(repository, &newest).await?;
    nothing_expired.has_kept_pinned =
        by_pins < by_retention && nothing_expired.oldest < by_retention;
    let Some(oldest) = repository.newest_intact_manifest(by_retention.min(by_pins)).await? else {
        return Ok(nothing_expired);
    };

    // If the newest backup is damaged, an older one may be the only good copy.
    let mut files = repository.data_files().await?;
    repository.check_matches_owner(&newest.origin()).await.map_err(with_nothing_deleted_advice)?;
    repository
        .check_present(newest.files().collect(), &files)
        .await
        .map_err(with_nothing_deleted_advice)?;

    // The hint is written first, so that a concurrent `verify` does not report the deleted manifests as lost.
    repository.write_oldest_hint(oldest.number).await?;

    // A reader that has not seen the hint had written its pin by now.
    if oldest_pinned_backup(repository, &newest).await? < oldest.number {
        repository.write_oldest_hint(nothing_expired.oldest).await?;
        return Ok(ExpireReport { has_kept_pinned: true, ..nothing_expired });
    }

    let mut report = ExpireReport { oldest: oldest.number, ..nothing_expired };
    for number in numbers.into_iter().filter(|number| *number < oldest.number) {
        repository.delete_manifest(number).await?;
        report.backups += 1;
    }

    let needed_files: BTreeSet<&str> = oldest.files().map(|file| file.name.as_str()).collect();
    files.retain(|name, _| {
        DataFile::written_at(name).is_some_and(|ts| ts <= oldest.ts)
            && !needed_files.contains(name.as_str())
    });
    report.files = files.len() + repository.expire_log(oldest.ts).await?;
    let deletions = stream::iter(files.keys()).map(|name| repository.delete_data_file(name));
    deletions.buffer_unordered(DELETE_CONCURRENCY).try_collect::<()>().await?;
    Ok(report)
}

/// Returns the number of the oldest backup that a reader needs, or `u64::MAX` if none needs any but the `newest`.
async fn oldest_pinned_backup(repository: &Repository, newest: &Manifest) -> Result<u64> {
    // Pins age by the object store's clock, which has dated both them and the newest manifest.
    let now_ms = repository.published_ms(newest.number).await?.unwrap_or(0);
    let Some(pinned_ts) = repository.oldest_pinned_ts(now_ms).await? else { return Ok(u64::MAX) };

    let later = first_backup_since(repository, pinned_ts.saturating_add(1)).await?;
    Ok(later.map_or(u64::MAX, |later| later.number.saturating_sub(1)))
}

/// Verifies all files of the newest backup, and then deletes the backups that are more than `keep` older than it. A
/// schedule calls [`expire`] directly, because it has just made the newest backup.
pub fn verify_and_expire<'a>(
    repository: &'a Repository,
    keep: Duration,
    now_ms: u64,
    meter: &'a ProgressMeter<'_>,
) -> CallFuture<'a, ExpireReport> {
    Box::pin(async move {
        let Some(newest) = repository.newest_intact_manifest(u64::MAX).await? else {
            return Ok(ExpireReport::default());
        };
        if let Some(error) = verify(repository, Some(newest.number), meter).await?.corrupted.pop() {
            return Err(with_nothing_deleted_advice(error));
        }

        // Either clock may be wrong, so take the one that deletes less.
        let now_ms = now_ms.min(Ts::from(newest.ts).physical_ms());
        expire(repository, ts_before(now_ms, keep), 1).await
    })
}

fn with_nothing_deleted_advice(error: Error) -> Error {
    error.with_advice("Nothing was deleted, because an older backup may be the only good one; make a new backup first")
}
