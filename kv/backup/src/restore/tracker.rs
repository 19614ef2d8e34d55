//! Tracks the progress of a restore or an import in the scheduler. The record therefore lives as long as the cluster
//! whose data it describes. It raises an alarm once its command stops saving it.
//!
//! Only the user knows whether the written part is still there. A command that finds a record therefore needs
//! `--resume` or `--restart`.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use serde::{Deserialize, Serialize};
use serde_json::json;
use skerry_client_core::ClientExt as _;
use skerry_proto::codec::boundary_near;
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::state::backup::{
    BackupPoint, RESTORE_HEARTBEAT_INTERVAL, RestoreRecord, STANDBY_RESTORE,
};

use super::request::Destination;
use crate::cluster::{Admin, sleep};
use crate::encryption::sha256;
use crate::error::{Error, Result};
use crate::log::Replay;
use crate::target::Checkpoint;
use crate::text::format_ts;

/// How often new progress is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the loop that saves progress checks whether the work has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The state from which an interrupted run resumes. It is stored as additional fields of a [`RestoreRecord`].
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct RestoreProgress {
    /// The backup that is read. `None` for an import.
    pub(super) moment: Option<BackupPoint>,
    /// The part of the log that follows the backup.
    pub(super) replay: Option<Replay>,
    pub(super) checkpoint: Checkpoint,
    /// Whether the destination had no keys before the first run.
    #[serde(default)]
    pub(super) was_empty: bool,
    /// Whether the first run made this cluster the successor of the one that was backed up.
    #[serde(default)]
    pub(super) is_successor: bool,
    /// The backup's own timestamp. Its number does not identify it, because the number of a lost backup is reused.
    pub(super) backup_ts: Option<u64>,
}

/// Maintains the scheduler's record of one restore or import.
pub struct RestoreTracker<'a> {
    cluster: &'a dyn Admin,
    /// The key of the record, which is the same for every run of the same command.
    name: String,
    /// A description of where the data comes from.
    source: String,
    /// The saved progress of the interrupted run that this one resumes.
    pub(super) resumed: Option<RestoreProgress>,
    /// The progress to save next. `None` before the first write, and if the caller lacks the role admin.
    progress: Cell<Option<RestoreProgress>>,
}

impl<'a> RestoreTracker<'a> {
    /// Returns the tracker for a command, with the progress of any interrupted run that had the same source, keys and
    /// destination. Fails if the flags `--resume` and `--restart` do not match what it finds.
    pub async fn find(
        cluster: &'a dyn Admin,
        source: &str,
        destination: &Destination,
    ) -> Result<RestoreTracker<'a>> {
        let identity =
            json!([source, destination.keyspace, destination.keys, destination.into_keyspace]);
        let mut tracker =
            RestoreTracker::load(cluster, sha256(identity.to_string().as_bytes()), source).await?;

        match tracker.resumed {
            // The user may have deleted the written part, so no later resume may skip it. The record itself stays:
            // if this run is refused, that part is as incomplete as before.
            Some(saved) if destination.restart => {
                let record = tracker
                    .to_record(RestoreProgress { checkpoint: Checkpoint::default(), ..saved });
                tracker.put(RestoreRecord { is_stopped: true, ..record }).await?;
                tracker.resumed = None;
            }
            Some(saved) if !destination.resume => {
                let operation = match saved.moment {
                    Some(BackupPoint { number, ts }) => {
                        format!("restore of backup {number}, as of {},", format_ts(ts))
                    }
                    None => "import".to_string(),
                };
                return Err(Error::Refused(format!(
                    "an earlier {operation} has not ended; add --resume to continue it, or --restart"
                )));
            }
            None if destination.resume => {
                return Err(Error::refused(
                    "no command with this source and these keys was interrupted; leave out --resume",
                ));
            }
            _ => {}
        }
        Ok(tracker)
    }

    /// Returns the tracker for the initial restore of a standby, which always resumes.
    pub(crate) async fn for_standby(
        cluster: &'a dyn Admin,
        source: &str,
    ) -> Result<RestoreTracker<'a>> {
        let tracker = RestoreTracker::load(cluster, STANDBY_RESTORE.to_string(), source).await?;
        tracker.progress.set(Some(tracker.resumed.unwrap_or_default()));
        Ok(tracker)
    }

    /// Reads the record `name`. A caller without the role admin proceeds as if there were none.
    async fn load(
        cluster: &'a dyn Admin,
        name: String,
        source: &str,
    ) -> Result<RestoreTracker<'a>> {
        let record = match cluster.backup_state().await {
            Err(Error::Denied(_)) => None,
            state => state?.restores.remove(&name),
        };
        let resumed = serde_json::from_value(json!(record))
            .map_err(|error| Error::corrupted("the scheduler's record of the restore", error))?;

        Ok(RestoreTracker {
            cluster,
            name,
            source: source.to_string(),
            resumed,
            progress: Cell::new(None),
        })
    }

    /// Returns the checkpoint from which this run starts.
    pub(crate) fn checkpoint(&self) -> Checkpoint {
        self.resumed.unwrap_or_default().checkpoint
    }

    /// Records the progress, for [`RestoreTracker::track`] to save.
    pub(crate) fn set_checkpoint(&self, checkpoint: Checkpoint) {
        self.progress
            .update(|progress| progress.map(|progress| RestoreProgress { checkpoint, ..progress }));
    }

    /// Splits regions near `keys`, and scatters them. A raw key is not a valid boundary for transactional clients.
    pub(crate) async fn split_near(&self, keys: impl IntoIterator<Item = Bytes>) {
        let boundaries = keys.into_iter().map(|key| boundary_near(&key).into());
        self.cluster.split_and_scatter(boundaries.collect()).await;
    }

    /// Returns a name that is the same for every run of this command in this cluster.
    pub(super) fn reader_name(&self) -> String {
        format!("{}-{}", self.cluster.id(), self.name)
    }

    /// Whether the scheduler has a record from which a later run could resume.
    pub(super) fn is_resumable(&self) -> bool {
        self.resumed.is_some() || self.progress.get().is_some()
    }

    /// Whether this run resumes one whose destination had no keys.
    pub fn was_destination_empty(&self) -> bool {
        self.resumed.is_some_and(|saved| saved.was_empty)
    }

    /// Records an import, before its first write.
    pub async fn begin_import(&self, destination: &Destination) -> Result<()> {
        let progress =
            RestoreProgress { was_empty: !destination.overwrite, ..RestoreProgress::default() };
        self.begin(progress).await
    }

    /// Records the run, before its first write. A resumed run keeps its saved progress, and ignores `initial`.
    pub(super) async fn begin(&self, initial: RestoreProgress) -> Result<()> {
        let progress = self.resumed.unwrap_or(initial);
        match self.put(self.to_record(progress)).await {
            Ok(()) => self.progress.set(Some(progress)),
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

        // A save in flight is awaited, not cancelled: it could arrive after the end, and would recreate the record.
        let (result, ()) = join(work, self.save_periodically(&is_done)).await;
        result
    }

    /// Saves new progress until `is_done` is set. Unchanged progress is saved less often, as a heartbeat.
    async fn save_periodically(&self, is_done: &Cell<bool>) {
        let clock = self.cluster.client().runtime();
        let mut saved = self.progress.get();
        let mut saved_at = clock.now();

        while !is_done.get()
            && let Some(progress) = self.progress.get()
        {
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

    /// Adds advice on how to continue to the error that has interrupted the run. If there is no record to resume from,
    /// it suggests `without_record` in place of `--resume`.
    pub fn with_resume_advice(&self, error: Error, without_record: &str) -> Error {
        let flags = if self.progress.get().is_some() { "--resume" } else { without_record };
        error.with_advice(format!("A part may be written, so run the command again with {flags}"))
    }

    /// Deletes the record after a successful run.
    pub async fn finish(&self) -> Result<()> {
        if self.progress.get().is_some() {
            let name = self.name.clone();
            self.cluster.change_backups(BackupChange::EndRestore { name }).await?;
        }
        Ok(())
    }

    fn to_record(&self, progress: RestoreProgress) -> RestoreRecord {
        let record = serde_json::from_value(json!(progress))
            .expect("a restore record accepts additional fields");
        RestoreRecord { source: self.source.clone(), ..record }
    }

    async fn put(&self, record: RestoreRecord) -> Result<()> {
        let name = self.name.clone();
        self.cluster.change_backups(BackupChange::SaveRestore { name, record }).await?;
        Ok(())
    }
}
