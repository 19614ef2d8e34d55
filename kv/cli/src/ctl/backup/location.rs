//! Code that the backup and restore commands share: the flags that name a backup location, and parts of the output.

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
    /// A directory, or s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH
    pub(super) url: String,
    /// The file with the encryption key of the backups, from `backup keygen` or `age-keygen`
    #[arg(long, value_name = "FILE", env = "SKERRY_BACKUP_KEY_FILE")]
    pub(super) key_file: Option<PathBuf>,
}

impl LocationFlags {
    /// Returns the flags with absolute paths, for use by a process with another working directory.
    pub(super) fn to_absolute(&self) -> Result<LocationFlags> {
        let url = match local_directory(&self.url) {
            Some(directory) => std::path::absolute(directory)?.display().to_string(),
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

/// Adds to the output how many jobs the stores ran, and the reason if this process had to copy files itself.
pub(super) fn with_job_stats(mut output: CommandOutput, workers: &StoreWorkers) -> CommandOutput {
    if let Some(reason) = workers.fallback_reason() {
        output.text += &format!("Files went through this machine ({reason}).\n");
    }
    output.json["store_jobs"] = workers.completed_jobs().into();
    output.json["store_trouble"] = workers.fallback_reason().into();
    output
}

/// Describes the key range for which a backup lacks part of the history.
pub(super) fn describe_gap(gap: &Gap, manifest: &Manifest) -> String {
    describe_range(Space::Transactional, gap.bounds(), &manifest.cluster)
}
