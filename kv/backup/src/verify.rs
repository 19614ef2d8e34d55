//! Checks backups without a cluster: every manifest, and every data file against its checksum.

use std::collections::BTreeSet;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, StreamExt as _};

use crate::error::{Error, Result};
use crate::manifest::File;
use crate::meter::Meter;
use crate::moment::Moment;
use crate::repository::Repository;

/// Files that are read at once.
const PARALLEL: usize = 8;
/// Every backup verifies at least this much of the old files.
const SHARE_BYTES_MIN: u64 = if cfg!(test) { 1 } else { 16 << 20 };

#[derive(Debug, Default)]
pub struct Verified {
    pub backups: usize,
    pub files: usize,
    pub segments: usize,
    pub stored_bytes: u64,
    /// One [`Error::Corrupted`] for each file that is.
    pub corrupted: Vec<Error>,
}

/// Checks backup `number`, or all and the log. A file that several backups share is read once.
pub fn verify<'a>(
    repository: &'a Repository,
    number: Option<u64>,
    meter: &'a Meter<'_>,
) -> LocalBoxFuture<'a, Result<Verified>> {
    Box::pin(async move {
        let numbers = match number {
            Some(number) => vec![number],
            None => repository.numbers().await?,
        };
        let (mut verified, mut files) = (Verified::default(), BTreeSet::new());
        let mut oldest_ts = None;
        for number in numbers {
            let checked = async {
                let Some(manifest) = repository.manifest(number).await? else { return Ok(0) };
                oldest_ts.get_or_insert(manifest.ts);
                files.extend(manifest.files().cloned());
                Moment::new(repository, &manifest, manifest.earliest())?;
                Moment::new(repository, &manifest, manifest.ts).map(|_| 1)
            };
            match checked.await {
                Ok(count) => verified.backups += count,
                Err(error @ Error::Corrupted { .. }) => verified.corrupted.push(error),
                Err(error) => return Err(error),
            }
        }
        if verified.backups == 0 && verified.corrupted.is_empty() {
            // Nothing to check is no success. This has the words for it.
            repository.find(number).await?;
        }
        verified.files = files.len();
        verified.stored_bytes = files.iter().map(|file| file.stored_bytes).sum();
        let corrupted = corrupted_among(repository, files.iter().collect(), meter).await?;
        verified.corrupted.extend(corrupted.into_iter().map(|(_, error)| error));
        if let Some(ts) = oldest_ts.filter(|_| number.is_none()) {
            verified.segments = repository.verify_log(ts, &mut verified.corrupted, meter).await?;
        }
        Ok(verified)
    })
}

/// Checks the files that a backup is about to take over: that all are there, and the checksums of one in `parts`.
/// Those take turns, in the order of their checksums after `verified_to`. Returns the names of the corrupted ones.
pub(crate) async fn verify_in_turn(
    repository: &Repository,
    mut files: Vec<&File>,
    parts: u64,
    verified_to: &mut String,
    meter: &Meter<'_>,
) -> Result<BTreeSet<String>> {
    files.sort_by_key(|file| (file.checksum() <= verified_to.as_str(), file.checksum()));
    let all: u64 = files.iter().map(|file| file.stored_bytes).sum();
    let mut budget = SHARE_BYTES_MIN.max(all.div_ceil(parts.max(1)));
    let (listing, mut share, mut corrupted) =
        (repository.data_files().await?, Vec::new(), BTreeSet::new());
    for file in files {
        if budget > 0 {
            budget = budget.saturating_sub(file.stored_bytes);
            *verified_to = file.checksum().to_string();
            share.push(file);
        } else if !repository.has(file, &listing).await? {
            corrupted.insert(file.name.clone());
        }
    }
    corrupted
        .extend(corrupted_among(repository, share, meter).await?.into_iter().map(|(name, _)| name));
    Ok(corrupted)
}

/// Returns the name and an error for each of `files` that is missing or changed.
async fn corrupted_among(
    repository: &Repository,
    files: Vec<&File>,
    meter: &Meter<'_>,
) -> Result<Vec<(String, Error)>> {
    meter.begin("checking files", files.len());
    let mut checks = stream::iter(files)
        .map(async |file| (file, repository.checked(file).await))
        .buffered(PARALLEL);
    let mut corrupted = Vec::new();
    while let Some((file, checked)) = checks.next().await {
        match checked {
            Ok(content) => meter.count(content.len() as u64),
            Err(error @ Error::Corrupted { .. }) => corrupted.push((file.name.clone(), error)),
            Err(error) => return Err(error),
        }
        meter.step();
    }
    Ok(corrupted)
}
