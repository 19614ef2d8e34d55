//! Checks backups without a cluster: that none is missing, that all are of one history, and every file's checksum.

use std::collections::BTreeSet;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, StreamExt as _};

use crate::error::{Error, Result};
use crate::history::Origin;
use crate::manifest::{DataFile, Manifest};
use crate::meter::ProgressMeter;
use crate::moment::Moment;
use crate::repository::Repository;

/// Files that are read at once.
const READ_CONCURRENCY: usize = 8;
/// Every backup verifies at least this much of the old files.
const VERIFY_BYTES_MIN: u64 = if cfg!(test) { 1 } else { 16 << 20 };

#[derive(Debug, Default)]
pub struct VerifyReport {
    pub backups: usize,
    pub files: usize,
    pub segments: usize,
    pub stored_bytes: u64,
    /// One error for each file that is missing, corrupted, or of another history.
    pub corrupted: Vec<Error>,
}

/// Checks backup `number`, or all and the log. A file that several backups share is read once.
pub fn verify<'a>(
    repository: &'a Repository,
    number: Option<u64>,
    meter: &'a ProgressMeter<'_>,
) -> LocalBoxFuture<'a, Result<VerifyReport>> {
    Box::pin(async move {
        let mut verified = VerifyReport::default();
        let ManifestSummary { files, origins, oldest_ts } =
            read_manifests(repository, number, &mut verified).await?;
        if verified.backups == 0 && verified.corrupted.is_empty() {
            // Nothing to check is no success. This has the words for it.
            repository.require_manifest(number).await?;
        }
        verified.files = files.len();
        verified.stored_bytes = files.iter().map(|file| file.stored_bytes).sum();
        let corrupted = find_corrupted(repository, files.iter().collect(), meter).await?;
        verified.corrupted.extend(corrupted.into_iter().map(|(_, error)| error));
        if let Some(ts) = oldest_ts.filter(|_| number.is_none()) {
            verified.segments =
                repository.verify_log(ts, &origins, &mut verified.corrupted, meter).await?;
        }
        Ok(verified)
    })
}

/// What the manifests name.
#[derive(Default)]
struct ManifestSummary {
    files: BTreeSet<DataFile>,
    origins: Vec<Origin>,
    oldest_ts: Option<u64>,
}

impl VerifyReport {
    /// Keeps an error that is a finding, and returns any other.
    fn record_corruption<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error @ (Error::Corrupted { .. } | Error::MixedHistories { .. })) => {
                self.corrupted.push(error);
                Ok(None)
            }
            other => other.map(Some),
        }
    }
}

async fn read_manifests(
    repository: &Repository,
    only: Option<u64>,
    verified: &mut VerifyReport,
) -> Result<ManifestSummary> {
    let mut numbers: Vec<u64> = only.into_iter().collect();
    let mut owner = None;
    if only.is_none() {
        owner = verified.record_corruption(repository.owner().await)?.flatten();
        numbers = repository.backup_numbers().await?;
        // The backup before the first must have expired.
        if let Some(&first) = numbers.first() {
            numbers.insert(0, first.saturating_sub(1));
        }
    }

    let mut found = ManifestSummary::default();
    for number in numbers {
        let Some(read) = verified.record_corruption(repository.manifest(number).await)? else {
            continue;
        };
        let Some(manifest) = read else {
            // An expiry leaves its hint before it deletes, so the hint is read afterwards.
            if only.is_none() && number >= repository.read_oldest_hint().await?.unwrap_or(1) {
                verified.corrupted.push(repository.missing_manifest_error(number));
            }
            continue;
        };

        let origin = manifest.origin();
        let checked = (owner.iter().chain(found.origins.last()))
            .try_for_each(|other| origin.check_same_history(other))
            .and_then(|()| Moment::new(repository, &manifest, manifest.earliest_ts()))
            .and_then(|_| Moment::new(repository, &manifest, manifest.ts));
        verified.backups += usize::from(verified.record_corruption(checked)?.is_some());

        found.oldest_ts.get_or_insert(manifest.ts);
        found.files.extend(manifest.files().cloned());
        found.origins.push(origin);
    }
    Ok(found)
}

/// Checks the files that a backup is about to take over: that all are there, and the checksums of one in `parts`.
/// Those take turns, in the order of their checksums after `verified_to`. Those that have changed since the
/// `previous` backup do not wait for their turn. Returns the names of the corrupted ones.
pub(crate) async fn verify_incrementally(
    repository: &Repository,
    mut files: Vec<&DataFile>,
    previous: Option<&Manifest>,
    parts: u64,
    verified_to: &mut String,
    meter: &ProgressMeter<'_>,
) -> Result<BTreeSet<String>> {
    files.sort_by_key(|file| (file.checksum() <= verified_to.as_str(), file.checksum()));
    let all: u64 = files.iter().map(|file| file.stored_bytes).sum();
    let mut budget = VERIFY_BYTES_MIN.max(all.div_ceil(parts.max(1)));
    let listing = repository.data_files().await?;
    let mut share = Vec::new();
    let mut corrupted = BTreeSet::new();
    let changed: BTreeSet<&DataFile> = match previous {
        Some(previous) => repository.changed_files(previous, &listing).await?.into_iter().collect(),
        None => BTreeSet::new(),
    };
    for file in files {
        if budget > 0 {
            budget = budget.saturating_sub(file.stored_bytes);
            *verified_to = file.checksum().to_string();
            share.push(file);
        } else if changed.contains(file) {
            share.push(file);
        } else if !repository.has_data_file(file, &listing).await? {
            corrupted.insert(file.name.clone());
        }
    }
    corrupted
        .extend(find_corrupted(repository, share, meter).await?.into_iter().map(|(name, _)| name));
    Ok(corrupted)
}

/// Returns the name and an error for each of `files` that is missing or changed.
async fn find_corrupted(
    repository: &Repository,
    files: Vec<&DataFile>,
    meter: &ProgressMeter<'_>,
) -> Result<Vec<(String, Error)>> {
    meter.begin_stage("checking files", files.len());
    let mut checks = stream::iter(files)
        .map(async |file| (file, repository.read_verified(file).await))
        .buffered(READ_CONCURRENCY);
    let mut corrupted = Vec::new();
    while let Some((file, checked)) = checks.next().await {
        match checked {
            Ok(content) => meter.add_bytes(content.len() as u64),
            Err(error @ Error::Corrupted { .. }) => corrupted.push((file.name.clone(), error)),
            Err(error) => return Err(error),
        }
        meter.step();
    }
    Ok(corrupted)
}
