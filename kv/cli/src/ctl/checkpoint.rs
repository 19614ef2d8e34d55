//! The scheduler's part in `ctl backup restore` and `ctl import`: it prepares their regions, and keeps their checkpoint
//! in one of its etcd keys. So a checkpoint lives as long as the cluster whose data it describes.
//!
//! Only the user knows whether the written part is still there. A command that finds a checkpoint therefore needs
//! `--resume` or `--restart`.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::json;
use skerry_backup::encryption::sha256;
use skerry_backup::log::Replay;
use skerry_backup::repository::folder_of;
use skerry_backup::target::{Checkpoint, Scheduler};
use skerry_base::time::{Clock, SystemClock};
use skerry_client::grpc::scheduler_client::Failure;

use super::selection::{Destination, Selection};
use crate::backup::{Connected, time_of};
use crate::error::{Error, Result};

const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for splits and moves, and how often to look. Later ones have data to copy, but do no harm.
const SCATTER_TIMEOUT: Duration = Duration::from_secs(20);
const SCATTER_PAUSE: Duration = Duration::from_millis(100);
/// A region that was just split may not be ready to move. One that has no other store to go to never is.
const SCATTER_TRIES: usize = 5;

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Saved {
    /// The number of the backup, and the timestamp in it. An import has none.
    pub(super) moment: Option<(u64, u64)>,
    /// The part of the log that follows the backup.
    pub(super) replay: Option<Replay>,
    pub(super) checkpoint: Checkpoint,
    /// Whether the destination had no keys before the first run.
    #[serde(default)]
    pub(super) was_empty: bool,
}

/// One restore or import.
pub(super) struct Run<'a> {
    pub(super) cluster: &'a Connected,
    key: String,
    /// The run that this one resumes.
    pub(super) resumed: Option<Saved>,
    /// What was last saved and when. `None` before the first write, and without the role admin.
    saved: Cell<Option<(Saved, Duration)>>,
}

impl<'a> Run<'a> {
    /// Looks for an interrupted run with the same source, keys and destination.
    pub(super) async fn find(
        cluster: &'a Connected,
        source: &str,
        selection: &Selection,
        destination: &Destination,
    ) -> Result<Run<'a>> {
        let path = folder_of(source).and_then(|path| std::fs::canonicalize(path).ok());
        let source = path.map_or(source.to_string(), |path| path.display().to_string());
        let name = json!([
            source,
            selection.keyspace,
            selection.keys_into(destination),
            destination.into_keyspace
        ]);
        let key = format!("/skerry/restore/{}", sha256(name.to_string().as_bytes()));
        let found = match cluster.scheduler.etcd_get(&key).await {
            Err(Failure::Denied(_)) => None,
            // At once: if this run fails before its first write, a resume would skip what the user has deleted.
            Ok(Some(_)) if destination.restart => {
                cluster.scheduler.etcd_delete(&key).await?;
                None
            }
            found => found?,
        };
        let resumed: Option<Saved> = found.map(|it| serde_json::from_slice(&it)).transpose()?;
        match (resumed, destination.resume) {
            (None, true) => Err(Error(
                "no command with this source and these keys was interrupted; leave out --resume"
                    .to_string(),
            )),
            (Some(Saved { moment, .. }), false) => {
                let what = moment.map_or("import".to_string(), |(number, ts)| {
                    format!("restore of backup {number}, as of {},", time_of(ts))
                });
                Err(Error(format!(
                    "an earlier {what} has not ended; add --resume to go on with it, or --restart"
                )))
            }
            _ => Ok(Run { cluster, key, resumed, saved: Cell::new(None) }),
        }
    }

    /// Returns the restore with which a standby begins.
    pub(super) async fn of_standby(cluster: &'a Connected) -> Result<Run<'a>> {
        let key = "/skerry/restore/standby".to_string();
        let found = cluster.scheduler.etcd_get(&key).await?;
        let resumed: Option<Saved> = found.map(|it| serde_json::from_slice(&it)).transpose()?;
        let saved = Cell::new(Some((resumed.unwrap_or_default(), SystemClock.monotonic())));
        Ok(Run { cluster, key, resumed, saved })
    }

    pub(super) fn checkpoint(&self) -> Checkpoint {
        self.resumed.unwrap_or_default().checkpoint
    }

    /// Records the run, before its first write.
    pub(super) async fn begin(
        &self,
        moment: Option<(u64, u64)>,
        replay: Option<Replay>,
        destination: &Destination,
    ) -> Result<()> {
        let saved = self.resumed.unwrap_or(Saved {
            moment,
            replay,
            was_empty: !destination.overwrite,
            ..Saved::default()
        });
        match self.put(saved).await {
            Ok(()) => self.saved.set(Some((saved, SystemClock.monotonic()))),
            Err(Failure::Denied(_)) => {}
            Err(failure) => return Err(failure.into()),
        }
        Ok(())
    }

    /// Adds to the error that has interrupted the run how to go on.
    pub(super) fn interrupted(
        &self,
        error: &skerry_backup::Error,
        without_checkpoint: &str,
    ) -> Error {
        let flags = if self.saved.get().is_some() { "--resume" } else { without_checkpoint };
        Error(format!("{error}; a part may be written, so run the command again with {flags}"))
    }

    pub(super) async fn end(&self) -> Result<()> {
        if self.saved.get().is_some() {
            self.cluster.scheduler.etcd_delete(&self.key).await?;
        }
        Ok(())
    }

    async fn put(&self, saved: Saved) -> std::result::Result<(), Failure> {
        self.cluster.scheduler.etcd_put(&self.key, json!(saved).to_string().into()).await
    }

    async fn prepare_regions(&self, mut boundaries: Vec<Bytes>) -> Result<()> {
        let scheduler = &self.cluster.scheduler;
        boundaries.sort();
        boundaries.dedup();
        while !scheduler.split_regions(boundaries.clone()).await? {
            tokio::time::sleep(SCATTER_PAUSE).await;
        }
        if scheduler.stores().await?.len() == 1 {
            return Ok(());
        }
        let mut regions = Vec::new();
        for boundary in &boundaries {
            regions.push(self.cluster.client.look_up_region(boundary).await?.id);
        }
        let mut unmoved = regions.clone();
        for _ in 0..SCATTER_TRIES {
            unmoved = scheduler.scatter_regions("restore".to_string(), unmoved).await?;
            if unmoved.is_empty() {
                break;
            }
            tokio::time::sleep(SCATTER_PAUSE).await;
        }
        for region in regions {
            while scheduler.has_operator(region).await.unwrap_or(false) {
                tokio::time::sleep(SCATTER_PAUSE).await;
            }
        }
        Ok(())
    }
}

impl Scheduler for Run<'_> {
    fn split_and_scatter(&self, boundaries: Vec<Bytes>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            if !boundaries.is_empty() {
                let _ =
                    tokio::time::timeout(SCATTER_TIMEOUT, self.prepare_regions(boundaries)).await;
            }
        })
    }

    fn save(&self, checkpoint: Checkpoint) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some((saved, at)) = self.saved.get()
                && SystemClock.monotonic() >= at + SAVE_INTERVAL
            {
                let saved = Saved { checkpoint, ..saved };
                let _ = self.put(saved).await;
                self.saved.set(Some((saved, SystemClock.monotonic())));
            }
        })
    }
}
