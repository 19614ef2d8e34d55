//! Checks backups without a cluster: every manifest, and every data file against its checksum.

use std::collections::BTreeSet;

use futures_util::stream::{self, StreamExt as _};

use crate::error::{Error, Result};
use crate::manifest::File;
use crate::meter::Meter;
use crate::moment::Moment;
use crate::repository::Repository;

/// Files that are read at once.
const PARALLEL: usize = 8;

#[derive(Debug, Default)]
pub struct Verified {
    pub backups: usize,
    pub files: usize,
    pub stored_bytes: u64,
    /// One [`Error::Damaged`] for each file that is.
    pub damaged: Vec<Error>,
}

/// Checks backup `number`, or all. A file that several backups share is read once.
pub async fn verify(
    repository: &Repository,
    number: Option<u64>,
    meter: &Meter<'_>,
) -> Result<Verified> {
    let numbers = match number {
        Some(number) => vec![number],
        None => repository.numbers().await?,
    };
    let (mut verified, mut files) = (Verified::default(), BTreeSet::new());
    for number in numbers {
        let checked = async {
            let Some(manifest) = repository.manifest(number).await? else { return Ok(0) };
            files.extend(manifest.files().cloned());
            Moment::new(repository, &manifest, manifest.earliest())?;
            Moment::new(repository, &manifest, manifest.ts).map(|_| 1)
        };
        match checked.await {
            Ok(count) => verified.backups += count,
            Err(error @ Error::Damaged { .. }) => verified.damaged.push(error),
            Err(error) => return Err(error),
        }
    }
    if verified.backups == 0 && verified.damaged.is_empty() {
        // Nothing to check is no success. This has the words for it.
        repository.find(number).await?;
    }
    verified.files = files.len();
    verified.stored_bytes = files.iter().map(|file| file.stored_bytes).sum();
    verified.damaged.extend(damaged_among(repository, files.iter().collect(), meter).await?);
    Ok(verified)
}

/// Returns an error for each of `files` that is missing or changed.
pub(crate) async fn damaged_among(
    repository: &Repository,
    files: Vec<&File>,
    meter: &Meter<'_>,
) -> Result<Vec<Error>> {
    meter.begin("checking files", files.len());
    let mut checks = stream::iter(files).map(|file| repository.checked(file)).buffered(PARALLEL);
    let mut damaged = Vec::new();
    while let Some(checked) = checks.next().await {
        match checked {
            Ok(content) => meter.count(content.len() as u64),
            Err(error @ Error::Damaged { .. }) => damaged.push(error),
            Err(error) => return Err(error),
        }
        meter.step();
    }
    Ok(damaged)
}
