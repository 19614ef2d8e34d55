//! What backing up and restoring share: the flags that name a repository, and parts of their reports.

use std::path::PathBuf;

use clap::Args;
use skerry_admin::open_location;
use skerry_backup::jobs::Workers;
use skerry_backup::manifest::Gap;
use skerry_backup::range::describe;
use skerry_backup::repository::{folder_of, url_of};
use skerry_backup::{Manifest, Repository};
use skerry_proto::backuppb::Space;

use crate::ctl::answer::Answer;
use crate::error::Result;

#[derive(Debug, Args)]
pub(crate) struct Place {
    /// A folder, or s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH
    pub(super) url: String,
    /// The backups are encrypted with the key in this file, from `backup keygen` or `age-keygen`
    #[arg(long, value_name = "FILE", env = "SKERRY_BACKUP_KEY_FILE")]
    pub(super) key_file: Option<PathBuf>,
}

impl Place {
    /// Returns it for a process that runs in another directory.
    pub(super) fn absolute(&self) -> Result<Place> {
        let url = match folder_of(&self.url) {
            Some(folder) => std::path::absolute(folder)?.display().to_string(),
            None => url_of(&self.url).map(|_| self.url.clone())?,
        };
        Ok(Place { url, key_file: self.key_file.as_ref().map(std::path::absolute).transpose()? })
    }

    pub(super) fn open(&self) -> Result<Repository> {
        Ok(open_location(&self.url, self.key_file.as_deref())?)
    }
}

/// Adds what the stores have done themselves.
pub(super) fn with_jobs(Answer { mut text, mut json }: Answer, workers: &Workers) -> Answer {
    text.extend(
        workers.trouble().map(|reason| format!("Files went through this machine ({reason}).\n")),
    );
    (json["store_jobs"], json["store_trouble"]) = (workers.done().into(), workers.trouble().into());
    Answer { text, json }
}

pub(super) fn keys_of(gap: &Gap, manifest: &Manifest) -> String {
    describe(Space::Transactional, gap.bounds(), &manifest.cluster)
}
