//! Deletes old backups, and the files and segments that only they need. Safe while another backup is being made.
//!
//! A backup takes over files only from the one before it. So a file that is no newer than the oldest backup that stays,
//! and that this backup does not name, is needed by no later backup either, finished or not. That also finds the files
//! of backups that were interrupted. Manifests go first: an interruption here leaves only spare files.

use std::collections::BTreeSet;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::error::Result;
use crate::manifest::File;
use crate::moment::backup_for;
use crate::repository::Repository;

/// Files that are deleted at once.
const PARALLEL: usize = 16;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Expired {
    pub backups: usize,
    pub files: usize,
    /// The number of the oldest backup that stays.
    pub oldest: u64,
}

/// Deletes the backups before timestamp `keep_from`. The newest `count` stay in any case, and at least one.
pub async fn expire(repository: &Repository, keep_from: u64, count: u64) -> Result<Expired> {
    let numbers = repository.numbers().await?;
    let by_count = numbers.last().map_or(0, |last| last.saturating_sub(count.max(1) - 1));
    let by_time = backup_for(repository, keep_from).await?.map_or(u64::MAX, |it| it.number);
    let Some(oldest) = repository.newest_whole(by_count.min(by_time)).await? else {
        return Ok(Expired { oldest: numbers.first().copied().unwrap_or(0), ..Expired::default() });
    };
    let mut expired = Expired { oldest: oldest.number, ..Expired::default() };
    repository.note_oldest(oldest.number).await?;
    for number in numbers.into_iter().filter(|it| *it < oldest.number) {
        repository.delete_manifest(number).await?;
        expired.backups += 1;
    }
    let needed: BTreeSet<&str> = oldest.files().map(|file| file.name.as_str()).collect();
    let mut spare = repository.data_files().await?;
    spare.retain(|name, _| {
        File::written_at(name).is_some_and(|ts| ts <= oldest.ts) && !needed.contains(name.as_str())
    });
    expired.files = spare.len() + repository.expire_log(oldest.ts).await?;
    let deletions = stream::iter(spare.keys()).map(|name| repository.delete_data_file(name));
    deletions.buffer_unordered(PARALLEL).try_collect::<()>().await?;
    Ok(expired)
}
