//! What backing up and restoring share: the flags that name a repository, and parts of their reports.

use std::path::PathBuf;

use clap::Args;
use skerry_admin::open_location;
use skerry_backup::jobs::StoreWorkers;
use skerry_backup::manifest::Gap;
use skerry_backup::range::describe_range;
use skerry_backup::repository::{local_directory, parse_url};
use skerry_backup::{Manifest, Repository};
use skerry_proto::backuppb::Space;

use crate::ctl::output::CommandOutput;
use crate::error::Result;

#[derive(Debug, Args)]
pub(crate) struct LocationFlags {
    /// A folder, or s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH
    pub(super) url: String,
    /// The backups are encrypted with the key in this file, from `backup keygen` or `age-keygen`
    #[arg(long, value_name = "FILE", env = "SKERRY_BACKUP_KEY_FILE")]
    pub(super) key_file: Option<PathBuf>,
}

impl LocationFlags {
    /// Returns it for a process that runs in another directory.
    pub(super) fn to_absolute(&self) -> Result<LocationFlags> {
        let url = match local_directory(&self.url) {
            Some(folder) => std::path::absolute(folder)?.display().to_string(),
            None => parse_url(&self.url).map(|_| self.url.clone())?,
        };
        Ok(LocationFlags {
            url,
            key_file: self.key_file.as_ref().map(std::path::absolute).transpose()?,
        })
    }

    pub(super) fn open(&self) -> Result<Repository> {
        Ok(open_location(&self.url, self.key_file.as_deref())?)
    }
}

/// Adds what the stores have done themselves.
pub(super) fn with_job_stats(
    CommandOutput { mut text, mut json }: CommandOutput,
    workers: &StoreWorkers,
) -> CommandOutput {
    text.extend(
        workers
            .fallback_reason()
            .map(|reason| format!("Files went through this machine ({reason}).\n")),
    );
    (json["store_jobs"], json["store_trouble"]) =
        (workers.completed_jobs().into(), workers.fallback_reason().into());
    CommandOutput { text, json }
}

pub(super) fn describe_gap(gap: &Gap, manifest: &Manifest) -> String {
    describe_range(Space::Transactional, gap.bounds(), &manifest.cluster)
}
