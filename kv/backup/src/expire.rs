//! Deletes old backups, and the files and segments that only they need. Safe while another backup is being made.
//!
//! A backup takes over files only from the one before it. So a file that is no newer than the oldest backup that stays,
//! and that this backup does not name, is needed by no later backup either, finished or not. That also finds the files
//! of backups that were interrupted. Manifests go first: an interruption here leaves only spare files.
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

/// Files that are deleted at once.
const DELETE_CONCURRENCY: usize = 16;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExpireReport {
    pub backups: usize,
    pub files: usize,
    /// The number of the oldest backup that stays.
    pub oldest: u64,
}

/// Deletes the backups before timestamp `keep_from`. The newest `count` stay in any case, and at least one.
pub async fn expire(repository: &Repository, keep_from: u64, count: u64) -> Result<ExpireReport> {
    let numbers = repository.backup_numbers().await?;
    let by_count = numbers.last().map_or(0, |last| last.saturating_sub(count.max(1) - 1));
    let Some(newest) = repository.newest_intact_manifest(u64::MAX).await? else {
        return Ok(ExpireReport {
            oldest: numbers.first().copied().unwrap_or(0),
            ..ExpireReport::default()
        });
    };
    // The log brings an unread tenant up to date only from the last backup that has read it.
    let by_tenants = newest.last_with_all_tenants.unwrap_or(u64::MAX);
    let by_time = first_backup_since(repository, keep_from).await?.map_or(u64::MAX, |it| it.number);
    let Some(oldest) =
        repository.newest_intact_manifest(by_count.min(by_time).min(by_tenants)).await?
    else {
        return Ok(ExpireReport {
            oldest: numbers.first().copied().unwrap_or(0),
            ..ExpireReport::default()
        });
    };

    let mut spare = repository.data_files().await?;
    repository.check_matches_owner(&newest.origin()).await.map_err(with_nothing_deleted_advice)?;
    repository
        .check_present(newest.files().collect(), &spare)
        .await
        .map_err(with_nothing_deleted_advice)?;

    let mut expired = ExpireReport { oldest: oldest.number, ..ExpireReport::default() };
    repository.write_oldest_hint(oldest.number).await?;
    for number in numbers.into_iter().filter(|it| *it < oldest.number) {
        repository.delete_manifest(number).await?;
        expired.backups += 1;
    }
    let needed: BTreeSet<&str> = oldest.files().map(|file| file.name.as_str()).collect();
    spare.retain(|name, _| {
        DataFile::written_at(name).is_some_and(|ts| ts <= oldest.ts)
            && !needed.contains(name.as_str())
    });
    expired.files = spare.len() + repository.expire_log(oldest.ts).await?;
    let deletions = stream::iter(spare.keys()).map(|name| repository.delete_data_file(name));
    deletions.buffer_unordered(DELETE_CONCURRENCY).try_collect::<()>().await?;
    Ok(expired)
}

/// Deletes the backups that are more than `keep` older than the newest, once all files of that one have been read. A
/// schedule need not read them, because it has just made that backup.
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
