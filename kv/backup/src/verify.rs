//! Checks backups without a cluster: that none is missing, that all come from one [history](crate::history), every
//! file's checksum, and that each etcd tenant passes the checks of a load.
//!
//! The [log](crate::log) holds the changes between backups, in numbered files called *segments*.

use std::collections::BTreeSet;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, StreamExt as _};

use crate::error::{Error, Result};
use crate::etcd::LoadChecker;
use crate::history::Origin;
use crate::manifest::{DataFile, Manifest};
use crate::meter::ProgressMeter;
use crate::moment::Moment;
use crate::repository::Repository;

/// How many files are read concurrently.
const READ_CONCURRENCY: usize = 8;
/// Every backup verifies at least this much of the old files.
const VERIFY_BYTES_MIN: u64 = if cfg!(test) { 1 } else { 16 << 20 };

/// How much [`verify`] has checked, and the damage that it has found.
#[derive(Debug, Default)]
pub struct VerifyReport {
    pub backups: usize,
    pub files: usize,
    pub segments: usize,
    pub stored_bytes: u64,
    /// One error for each file that is missing, corrupted, or of another history, and one for the etcd tenants that
    /// cannot be loaded.
    pub corrupted: Vec<Error>,
}

/// Checks backup `number` or, without a number, all backups and the log. A shared file is read only once.
pub fn verify<'a>(
    repository: &'a Repository,
    number: Option<u64>,
    meter: &'a ProgressMeter<'_>,
) -> LocalBoxFuture<'a, Result<VerifyReport>> {
    Box::pin(async move {
        let mut report = VerifyReport::default();
        let ManifestSummary { files, tenant_files, mut tenants, origins, oldest_ts } =
            read_manifests(repository, number, &mut report, meter).await?;
        if report.backups == 0 && report.corrupted.is_empty() {
            // Finding no backup is a failure. `require_manifest` returns the error for it.
            repository.require_manifest(number).await?;
        }

        report.files = files.len();
        report.stored_bytes = files.iter().map(|file| file.stored_bytes).sum();
        let corrupted =
            find_corrupted(repository, files.difference(&tenant_files).collect(), meter).await?;
        report.corrupted.extend(corrupted.into_iter().map(|(_, error)| error));

        if number.is_none()
            && let Some(ts) = oldest_ts
        {
            report.segments = repository
                .verify_log(ts, &origins, &mut tenants, &mut report.corrupted, meter)
                .await?;
        }

        if !tenants.failures.is_empty() {
            let message = format!("these etcd tenants cannot be restored: {}", tenants.failures);
            report.corrupted.push(Error::Refused(message));
        }
        Ok(report)
    })
}

/// The data that is collected from the manifests in order to check the files and the log.
#[derive(Default)]
struct ManifestSummary {
    files: BTreeSet<DataFile>,
    /// Those of `files` that `tenants` has checked.
    tenant_files: BTreeSet<DataFile>,
    tenants: LoadChecker,
    origins: Vec<Origin>,
    oldest_ts: Option<u64>,
}

impl VerifyReport {
    /// Adds an error that indicates damage to the report, and returns `None` for it. Other errors are passed on.
    fn record_corruption<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if error.is_damage() => {
                self.corrupted.push(error);
                Ok(None)
            }
            other => other.map(Some),
        }
    }
}

/// Reads and checks all manifests with their tenants, or only the given one. Damage is recorded in `report`.
async fn read_manifests(
    repository: &Repository,
    only_number: Option<u64>,
    report: &mut VerifyReport,
    meter: &ProgressMeter<'_>,
) -> Result<ManifestSummary> {
    let mut numbers: Vec<u64> = only_number.into_iter().collect();
    let mut owner = None;
    if only_number.is_none() {
        owner = report.record_corruption(repository.owner().await)?.flatten();
        numbers = repository.backup_numbers().await?;
        // Also look at the number before the first, to tell whether that backup has expired or was lost.
        if let Some(&first) = numbers.first() {
            numbers.insert(0, first.saturating_sub(1));
        }
    }

    let mut summary = ManifestSummary::default();
    for number in numbers {
        let Some(manifest) = report.record_corruption(repository.manifest(number).await)? else {
            continue;
        };
        let Some(manifest) = manifest else {
            // An expiry leaves its hint before it deletes, so the hint is read afterwards.
            if only_number.is_none() && number >= repository.read_oldest_hint().await?.unwrap_or(1)
            {
                report.corrupted.push(repository.missing_manifest_error(number));
            }
            continue;
        };

        // The backup must share its history with the owner and the previous backup, and must cover all keys at both
        // ends of its time range.
        let origin = manifest.origin();
        if summary.origins.is_empty()
            && let Some(claim) = &owner
            && repository.is_mistaken_claim(claim, origin.cluster_id).await?
        {
            owner = None;
        }
        let mut other_origins = owner.iter().chain(summary.origins.last());
        let result = other_origins
            .try_for_each(|other| origin.check_same_history(other))
            .and_then(|()| Moment::new(repository, &manifest, manifest.earliest_ts()))
            .and_then(|_| Moment::new(repository, &manifest, manifest.ts));
        if report.record_corruption(result)?.is_some() {
            report.backups += 1;
        }

        meter.begin_stage("checking etcd tenants", manifest.etcd_tenants.len());
        for tenant in &manifest.etcd_tenants {
            summary.tenants.check_record(&tenant.name, &tenant.settings, tenant.revision)?;
            summary.tenants.check_parts(repository, &tenant.name, &tenant.parts).await?;
            summary.tenant_files.extend(tenant.files().cloned());
            meter.step();
        }

        summary.oldest_ts.get_or_insert(manifest.ts);
        summary.files.extend(manifest.files().cloned());
        summary.origins.push(origin);
    }
    Ok(summary)
}

/// Checks the files that a backup is about to reuse, and returns the names of the missing and corrupted ones.
///
/// All files must exist, but only a share of them is read, so that each is read once in `cycle_backups` backups. They
/// take turns in the order of their checksums, starting after `verified_to`, which is advanced. A file that was
/// modified after the `previous` backup is read out of turn.
pub(crate) async fn verify_incrementally(
    repository: &Repository,
    mut files: Vec<&DataFile>,
    previous: Option<&Manifest>,
    cycle_backups: u64,
    verified_to: &mut String,
    meter: &ProgressMeter<'_>,
) -> Result<BTreeSet<String>> {
    // Start after `verified_to`, and wrap around.
    files.sort_by_key(|file| (file.checksum() <= verified_to.as_str(), file.checksum()));
    let total_bytes: u64 = files.iter().map(|file| file.stored_bytes).sum();
    let mut budget_bytes = VERIFY_BYTES_MIN.max(total_bytes.div_ceil(cycle_backups.max(1)));

    let listing = repository.data_files().await?;
    let changed: BTreeSet<&DataFile> = match previous {
        Some(previous) => repository.changed_files(previous, &listing).await?.into_iter().collect(),
        None => BTreeSet::new(),
    };

    let mut files_to_read = Vec::new();
    let mut corrupted = BTreeSet::new();
    for file in files {
        if budget_bytes > 0 {
            budget_bytes = budget_bytes.saturating_sub(file.stored_bytes);
            *verified_to = file.checksum().to_string();
            files_to_read.push(file);
        } else if changed.contains(file) {
            files_to_read.push(file);
        } else if !repository.has_data_file(file, &listing).await? {
            corrupted.insert(file.name.clone());
        }
    }

    for (name, _) in find_corrupted(repository, files_to_read, meter).await? {
        corrupted.insert(name);
    }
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
    while let Some((file, result)) = checks.next().await {
        match result {
            Ok(content) => meter.add_bytes(content.len() as u64),
            Err(error @ Error::Corrupted { .. }) => corrupted.push((file.name.clone(), error)),
            Err(error) => return Err(error),
        }
        meter.step();
    }
    Ok(corrupted)
}
