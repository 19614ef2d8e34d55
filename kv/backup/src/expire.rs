//! Deletes old backups, and the files and segments that only they need. Safe while another backup is being made.
//!
//! The [log](crate::log) holds the changes between backups, in numbered files called *segments*.
//!
//! A backup reuses files only from the backup before it. So if a file is no newer than the oldest remaining backup, and
//! that backup does not list it, no later backup needs it either, finished or not. This rule also finds the files of
//! interrupted backups. Manifests are deleted first, so an interrupted expiry leaves only unused files behind.
//!
//! Nothing is deleted while the newest backup is damaged, because an older one may then be the only good copy.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use skerry_proto::types::Ts;

use crate::cluster::CallFuture;
use crate::error::{Error, Result};
use crate::manifest::DataFile;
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
}

/// Deletes the backups before timestamp `keep_from`, but always keeps the newest `count` backups, and at least one.
pub async fn expire(repository: &Repository, keep_from: u64, count: u64) -> Result<ExpireReport> {
    let numbers = repository.backup_numbers().await?;
    let nothing_expired =
        ExpireReport { oldest: numbers.first().copied().unwrap_or(0), ..ExpireReport::default() };
    let Some(newest) = repository.newest_intact_manifest(u64::MAX).await? else {
        return Ok(nothing_expired);
    };

    // Each of three rules gives the number of the oldest backup to keep, and the lowest number wins.
    let by_count = numbers.last().map_or(0, |last| last.saturating_sub(count.max(1) - 1));
    let by_time = first_backup_since(repository, keep_from)
        .await?
        .map_or(u64::MAX, |manifest| manifest.number);
    // The log can bring an unread tenant up to date only from the last backup that has read it.
    let by_tenants = newest.last_with_all_tenants.unwrap_or(u64::MAX);
    let oldest_number = by_count.min(by_time).min(by_tenants);
    let Some(oldest) = repository.newest_intact_manifest(oldest_number).await? else {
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
    let mut report = ExpireReport { oldest: oldest.number, ..ExpireReport::default() };
    repository.write_oldest_hint(oldest.number).await?;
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
