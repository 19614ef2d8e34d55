//! The scheduler's record of a restore or an import. It lives as long as the cluster whose data it describes, and is an
//! alarm once its command stops saving it.
//!
//! Only the user knows whether the written part is still there. A command that finds a record therefore needs
//! `--resume` or `--restart`.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, join};
use serde::{Deserialize, Serialize};
use serde_json::json;
use skerry_client_core::ClientExt as _;
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::state::backup::{RESTORE_HEARTBEAT_INTERVAL, RestoreRecord, STANDBY_RESTORE};

use super::request::Destination;
use crate::cluster::{Admin, sleep};
use crate::encryption::sha256;
use crate::error::{Error, Result};
use crate::log::Replay;
use crate::target::{Checkpoint, RestoreHooks};
use crate::text::format_ts;

/// How often new progress is saved, and how soon the end of the work is noticed.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct RestoreProgress {
    /// The number of the backup, and the timestamp in it. An import has none.
    pub(super) moment: Option<(u64, u64)>,
    /// The part of the log that follows the backup.
    pub(super) replay: Option<Replay>,
    pub(super) checkpoint: Checkpoint,
    /// Whether the destination had no keys before the first run.
    #[serde(default)]
    pub(super) was_empty: bool,
    #[serde(default)]
    pub(super) is_successor: bool,
    /// The timestamp of the backup, whose number is taken again if it is lost.
    pub(super) backup_ts: Option<u64>,
}

/// One restore or import.
pub struct RestoreTracker<'a> {
    cluster: &'a dyn Admin,
    name: String,
    source: String,
    /// The run that this one resumes.
    pub(super) resumed: Option<RestoreProgress>,
    /// `None` before the first write, and without the role admin.
    progress: Cell<Option<RestoreProgress>>,
}

impl<'a> RestoreTracker<'a> {
    /// Looks for an interrupted run with the same source, keys and destination.
    pub async fn find(
        cluster: &'a dyn Admin,
        source: &str,
        destination: &Destination,
    ) -> Result<RestoreTracker<'a>> {
        let identity =
            json!([source, destination.keyspace, destination.keys, destination.into_keyspace]);
        let mut run =
            RestoreTracker::load(cluster, sha256(identity.to_string().as_bytes()), source).await?;

        match run.resumed {
            // The user may have deleted the written part, so no later resume may skip it. The record itself stays:
            // if this run is refused, that part is as incomplete as before.
            Some(saved) if destination.restart => {
                let record =
                    run.to_record(RestoreProgress { checkpoint: Checkpoint::default(), ..saved });
                run.put(RestoreRecord { is_stopped: true, ..record }).await?;
                run.resumed = None;
            }
            Some(saved) if !destination.resume => {
                let what = match saved.moment {
                    Some((number, ts)) => {
                        format!("restore of backup {number}, as of {},", format_ts(ts))
                    }
                    None => "import".to_string(),
                };
                return Err(Error::Refused(format!(
                    "an earlier {what} has not ended; add --resume to go on with it, or --restart"
                )));
            }
            None if destination.resume => {
                return Err(Error::refused(
                    "no command with this source and these keys was interrupted; leave out --resume",
                ));
            }
            _ => {}
        }
        Ok(run)
    }

    /// Returns the restore with which a standby begins.
    pub(crate) async fn for_standby(
        cluster: &'a dyn Admin,
        source: &str,
    ) -> Result<RestoreTracker<'a>> {
        let run = RestoreTracker::load(cluster, STANDBY_RESTORE.to_string(), source).await?;
        run.progress.set(Some(run.resumed.unwrap_or_default()));
        Ok(run)
    }

    async fn load(
        cluster: &'a dyn Admin,
        name: String,
        source: &str,
    ) -> Result<RestoreTracker<'a>> {
        let record = match cluster.backup_state().await {
            Err(Error::Denied(_)) => None,
            state => state?.restores.remove(&name),
        };
        let resumed = serde_json::from_value(json!(record)).map_err(|error| Error::Corrupted {
            file: "the scheduler's record of the restore".to_string(),
            reason: error.to_string(),
        })?;
        Ok(RestoreTracker {
            cluster,
            name,
            source: source.to_string(),
            resumed,
            progress: Cell::new(None),
        })
    }

    pub fn checkpoint(&self) -> Checkpoint {
        self.resumed.unwrap_or_default().checkpoint
    }

    /// Whether it resumes a run whose destination had no keys.
    pub fn was_destination_empty(&self) -> bool {
        self.resumed.is_some_and(|saved| saved.was_empty)
    }

    /// Records an import, before its first write.
    pub async fn begin_import(&self, destination: &Destination) -> Result<()> {
        self.begin(RestoreProgress {
            was_empty: !destination.overwrite,
            ..RestoreProgress::default()
        })
        .await
    }

    /// Records the run, before its first write. One that resumes keeps its record.
    pub(super) async fn begin(&self, first: RestoreProgress) -> Result<()> {
        let saved = self.resumed.unwrap_or(first);
        match self.put(self.to_record(saved)).await {
            Ok(()) => self.progress.set(Some(saved)),
            Err(Error::Denied(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Saves the progress while `work` runs.
    pub async fn track<T>(&self, work: impl Future<Output = T>) -> T {
        let is_done = Cell::new(false);
        let work = async {
            let result = work.await;
            is_done.set(true);
            result
        };
        // A save that was abandoned could arrive after the end, and would bring the record back.
        join(work, self.save_periodically(&is_done)).await.0
    }

    async fn save_periodically(&self, is_done: &Cell<bool>) {
        let clock = self.cluster.client().runtime();
        let mut saved = self.progress.get();
        let mut saved_at = clock.now();
        while let Some(progress) = self.progress.get().filter(|_| !is_done.get()) {
            let interval =
                if saved == Some(progress) { RESTORE_HEARTBEAT_INTERVAL } else { SAVE_INTERVAL };
            if clock.now() >= saved_at + interval {
                // A failure costs only time, and only if the command is interrupted too.
                let _ = self.put(self.to_record(progress)).await;
                saved = Some(progress);
                saved_at = clock.now();
            }
            sleep(self.cluster, POLL_INTERVAL).await;
        }
    }

    /// Adds to the error that has interrupted the run how to go on.
    pub fn with_resume_advice(&self, error: Error, without_record: &str) -> Error {
        let flags = if self.progress.get().is_some() { "--resume" } else { without_record };
        error.with_advice(format!("A part may be written, so run the command again with {flags}"))
    }

    pub async fn finish(&self) -> Result<()> {
        if self.progress.get().is_some() {
            self.cluster
                .change_backups(BackupChange::EndRestore { name: self.name.clone() })
                .await?;
        }
        Ok(())
    }

    fn to_record(&self, saved: RestoreProgress) -> RestoreRecord {
        let record =
            serde_json::from_value(json!(saved)).expect("a record takes any further fields");
        RestoreRecord { source: self.source.clone(), ..record }
    }

    async fn put(&self, record: RestoreRecord) -> Result<()> {
        self.cluster
            .change_backups(BackupChange::SaveRestore { name: self.name.clone(), record })
            .await?;
        Ok(())
    }
}

impl RestoreHooks for RestoreTracker<'_> {
    fn split_and_scatter(&self, boundaries: Vec<Bytes>) -> LocalBoxFuture<'_, ()> {
        self.cluster.split_and_scatter(boundaries)
    }

    fn save_checkpoint(&self, checkpoint: Checkpoint) {
        self.progress.update(|saved| saved.map(|saved| RestoreProgress { checkpoint, ..saved }));
    }
}
