//! The one command that may change a standby. It takes the standby from one [`Stage`] to the next.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use skerry_base::runtime::timeout;
use skerry_base::size::format_size;
use skerry_client_core::{BackupExt as _, ClientExt as _};
use skerry_proto::backuppb::cut_request::Step as CutStep;
use skerry_proto::types::{StoreId, Ts};
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::state::backup::{LogStatus, STANDBY_RESTORE, StandbyRecord};

use super::journal::JournalStore;
use super::mirror::Mirror;
use super::progress::{Marker, PendingStep, Stage, StandbyProgress};
use super::step::{StartPoint, StepReader, next_segments};
use crate::cluster::{Admin, sleep};
use crate::error::{Error, Result};
use crate::etcd::live_tenants;
use crate::meter::ProgressMeter;
use crate::planted::planted;
use crate::repository::Repository;
use crate::restore::prepare::is_cluster_empty;
use crate::text::format_ts;

/// How long a store has to hear of the writer, and how often it is asked.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);
const STORE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// For the estimate of a restart's disk space.
const DEFAULT_REPLICAS: usize = 3;

pub(super) const NOT_EMPTY_MESSAGE: &str =
    "a cluster cannot become a standby while it has keys or etcd tenants";

/// Returns the state for a new writer to go on from, given the standby's record if the cluster is one.
type InitialStateFn<'a> =
    &'a dyn Fn(Option<&StandbyRecord>) -> Result<(LogStatus, StandbyProgress)>;

pub(super) struct StandbyWriter {
    /// Its requests name this writer.
    pub(super) cluster: Box<dyn Admin>,
    id: u64,
    version: u64,
    pub(super) log: LogStatus,
    pub(super) progress: StandbyProgress,
    /// Whether the scheduler has acknowledged `progress`. Until it has, the writer must not act on it.
    is_saved: bool,
    /// Whether chunks of a journal may be left from a step that has failed.
    has_stale_journals: bool,
}

impl StandbyWriter {
    pub(super) async fn take_over(
        cluster: &dyn Admin,
        choose: InitialStateFn<'_>,
    ) -> Result<StandbyWriter> {
        loop {
            let found = cluster.backup_state().await?.standby;
            let (log, progress) = choose(found.as_ref())?;
            let id = cluster.random().max(1);
            let version = found.as_ref().map_or(0, |standby| standby.version) + 1;
            let cluster = cluster.as_standby_writer(id);
            let writer = StandbyWriter {
                cluster,
                id,
                version,
                log,
                progress,
                is_saved: true,
                has_stale_journals: true,
            };

            let previous = found.map(|standby| (standby.writer, standby.version));
            let change = BackupChange::TakeOverStandby { previous, standby: writer.to_record() };
            if writer.cluster.change_backups(change).await? {
                wait_for_stores(&*writer.cluster).await?;
                return Ok(writer);
            }
        }
    }

    /// Makes the cluster an ordinary one.
    pub(super) async fn end_standby(&self) -> Result<()> {
        self.cluster
            .change_backups(BackupChange::EndRestore { name: STANDBY_RESTORE.into() })
            .await?;
        if !self.cluster.change_backups(BackupChange::EndStandby { writer: self.id }).await? {
            return Err(Error::WriterReplaced);
        }
        // The cluster is open even if this fails.
        let _ = wait_for_stores(&*self.cluster.as_standby_writer(0)).await;
        Ok(())
    }

    pub(super) async fn check_is_writer(&self) -> Result<()> {
        match self.cluster.backup_state().await?.standby {
            Some(standby) if standby.writer == self.id => Ok(()),
            _ => Err(Error::WriterReplaced),
        }
    }

    pub(super) async fn save(&mut self, stage: Stage) -> Result<()> {
        self.progress.stage = stage;
        self.version += 1;
        self.is_saved = false;
        if !self.cluster.change_backups(BackupChange::SaveStandby(self.to_record())).await? {
            return Err(Error::WriterReplaced);
        }
        self.is_saved = true;
        Ok(())
    }

    /// Does the next piece of work that needs the location. Returns `false` if there is none.
    pub(super) async fn advance(
        &mut self,
        repository: &Repository,
        meter: &ProgressMeter<'_>,
    ) -> Result<bool> {
        self.finish_step(meter).await?;
        match self.progress.stage {
            Stage::Claimed => self.confirm_empty().await?,
            Stage::Restoring => Box::pin(self.restore_first_backup(repository, meter)).await?,
            Stage::AtCheckpoint | Stage::Replaying => {
                return Box::pin(self.follow_log(repository, meter)).await;
            }
            Stage::Erasing => {
                let start = StartPoint::find(&*self.cluster, repository).await?;
                // Even incomplete data may be the last copy of some writes.
                check_no_data_loss(&self.log, &self.progress, &start, &self.log.url)?;
                Box::pin(self.restart(repository, &start, self.log.url.clone(), meter)).await?;
            }
            Stage::Opening => return Ok(false),
        }
        Ok(true)
    }

    /// Applies the step whose journal is committed, if there is one. Fails if the standby has lost data.
    pub(super) async fn finish_step(&mut self, meter: &ProgressMeter<'_>) -> Result<()> {
        if !self.is_saved {
            self.save(self.progress.stage).await?;
        }
        self.check_marker().await?;
        let Some(step) = self.progress.pending.clone() else { return Ok(()) };

        let mut mirror = Mirror::open(&*self.cluster).await?;
        match Box::pin(mirror.apply(&self.progress.reached, &step, meter)).await {
            Err(Error::Corrupted { .. }) => return self.record_data_loss().await,
            applied => applied?,
        }

        let old_marker = self.renew_marker().await?;
        self.progress.pending = None;
        self.progress.reached = step.reached;
        self.log = step.log;
        self.save(Stage::AtCheckpoint).await?;

        let space = JournalStore::new(&*self.cluster);
        if let Some(marker) = old_marker {
            space.delete_marker(marker.id).await?;
        }
        space.delete(step.journal).await
    }

    /// Returns the old marker, which may be deleted once the record is saved.
    async fn renew_marker(&mut self) -> Result<Option<Marker>> {
        let last_range_deletion_ts = self.cluster.backup_state().await?.last_range_deletion_ts;
        let id = self.cluster.random();
        JournalStore::new(&*self.cluster).put_marker(id).await?;

        // After the new one is written, so that no moment is covered by neither.
        self.check_marker().await?;
        Ok(self.progress.marker.replace(Marker { id, last_range_deletion_ts }))
    }

    async fn check_marker(&mut self) -> Result<()> {
        let Some(marker) = self.progress.marker else { return Ok(()) };
        let has_marker = JournalStore::new(&*self.cluster).has_marker(marker.id).await?;
        let state = self.cluster.backup_state().await?;
        if !has_marker || state.last_range_deletion_ts != marker.last_range_deletion_ts {
            return self.record_data_loss().await;
        }
        Ok(())
    }

    /// Makes the next step a restart, and fails.
    async fn record_data_loss(&mut self) -> Result<()> {
        self.progress.pending = None;
        self.progress.marker = None;
        self.save(Stage::Erasing).await?;
        Err(Error::Corrupted {
            file: "the data of this standby".to_string(),
            reason: "its cluster was rolled back or recovered, so all must be copied from the location again".into(),
        })
    }

    /// Replaces all data by that of `start`, once the standby has a verified copy of it.
    pub(super) async fn restart(
        &mut self,
        repository: &Repository,
        start: &StartPoint,
        url: String,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        planted!(
            EraseBeforeVerify,
            Mirror::open(&*self.cluster).await?.erase_all(&[], &Default::default()).await?
        );
        self.delete_stale_journals().await?;
        self.check_space(start).await?;

        let reader = self.step_reader(repository, meter).await?;
        let step = reader.read_restart(start, LogStatus { url, ..LogStatus::default() }).await?;
        meter.begin_stage("replacing the old data", 0);
        self.commit_step(step, Stage::Erasing, meter).await
    }

    async fn follow_log(
        &mut self,
        repository: &Repository,
        meter: &ProgressMeter<'_>,
    ) -> Result<bool> {
        let Some((replay, head)) = next_segments(repository, &self.progress.reached).await? else {
            return Ok(false);
        };
        self.delete_stale_journals().await?;

        // Steps never end, so they are no progress to show.
        let meter = meter.without_reports();
        let reader = self.step_reader(repository, &meter).await?;
        let step = reader.read_segments(replay, &head, self.log.clone()).await?;
        self.commit_step(step, Stage::Replaying, &meter).await?;
        Ok(true)
    }

    async fn step_reader<'a>(
        &'a self,
        repository: &'a Repository,
        meter: &'a ProgressMeter<'a>,
    ) -> Result<StepReader<'a>> {
        StepReader::new(
            &*self.cluster,
            repository,
            meter,
            self.version,
            self.progress.reached.clone(),
        )
        .await
    }

    async fn commit_step(
        &mut self,
        step: PendingStep,
        stage: Stage,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        self.log.url = step.log.url.clone();
        self.progress.pending = Some(step);
        self.save(stage).await?;
        self.finish_step(meter).await?;
        self.has_stale_journals = false;
        Ok(())
    }

    /// Called before a journal is begun, which is a leftover itself until its step has succeeded.
    async fn delete_stale_journals(&mut self) -> Result<()> {
        assert!(
            self.is_saved && self.progress.pending.is_none(),
            "a committed journal would be deleted"
        );
        if std::mem::replace(&mut self.has_stale_journals, true) {
            JournalStore::new(&*self.cluster).delete_before(self.version).await?;
        }
        Ok(())
    }

    /// A client may have written between the first check and the moment in which the stores heard of the writer.
    async fn confirm_empty(&mut self) -> Result<()> {
        let cluster = &*self.cluster;
        if !is_cluster_empty(cluster).await? {
            self.end_standby().await?;
            return Err(Error::refused(NOT_EMPTY_MESSAGE));
        }
        for unused in live_tenants(cluster).await? {
            cluster.delete_tenant(&unused.name).await?;
        }
        cluster.change_backups(BackupChange::EndRestore { name: STANDBY_RESTORE.into() }).await?;
        self.save(Stage::Restoring).await
    }

    async fn restore_first_backup(
        &mut self,
        repository: &Repository,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        // Not in the stage before, in which the next command would take the marker for the key of a client.
        if self.progress.marker.is_none() {
            self.renew_marker().await?;
            self.save(Stage::Restoring).await?;
        }

        let (number, ts) = self.progress.reached.backup;
        // The number of a lost backup is taken again.
        let manifest = repository.manifest(number).await?.filter(|manifest| manifest.ts == ts);
        let manifest = manifest.ok_or_else(|| repository.missing_manifest_error(number))?;
        if let Some(origin) = &self.progress.reached.origin {
            manifest.origin().check_same_history(origin)?;
        }
        let mut mirror = Mirror::open(&*self.cluster).await?;
        mirror.restore(repository, &manifest, &mut self.progress.reached, meter).await?;

        self.renew_marker().await?;
        self.log.ts = ts;
        self.log.reached_ms =
            Ts::from(ts).physical_ms().saturating_sub(manifest.cluster.clock_lead_ms);
        self.log.error = None;
        self.save(Stage::AtCheckpoint).await
    }

    /// The journal and the new data lie beside the old for a while. A disk that fills up would stop the step halfway.
    async fn check_space(&self, start: &StartPoint) -> Result<()> {
        let stores = self.cluster.stores().await?;
        let backup_bytes: u64 = start.manifest.files().map(|file| file.stored_bytes).sum();
        let needed = 2 * backup_bytes * stores.len().min(DEFAULT_REPLICAS) as u64;
        let available = stores.iter().map(|store| store.available).fold(0, u64::saturating_add);

        let have_all_reported = stores.iter().all(|store| store.capacity > 0);
        if have_all_reported && available < needed {
            return Err(Error::Refused(format!(
                "a restart needs {} of free space, and the stores have {}; add stores, or follow with a new cluster",
                format_size(needed),
                format_size(available)
            )));
        }
        Ok(())
    }

    fn to_record(&self) -> StandbyRecord {
        StandbyRecord {
            writer: self.id,
            version: self.version,
            log: self.log.clone(),
            progress: json!(self.progress),
        }
    }
}

/// Fails if the standby has data that a restart from `start` would not bring back.
pub(super) fn check_no_data_loss(
    log: &LogStatus,
    progress: &StandbyProgress,
    start: &StartPoint,
    url: &str,
) -> Result<()> {
    let reached = progress.pending.as_ref().map_or(&progress.reached, |step| &step.reached);
    match &reached.origin {
        Some(origin) => start.header.origin().check_same_history(origin)?,
        None if !is_same_location(&log.url, url) => {
            return Err(Error::Refused(format!("this cluster is a standby of {}", log.url)));
        }
        None => {}
    }

    // Stamps are compared only over their last timelines. Within one location, its owner has compared the rest.
    let own_stamp = reached.origin.as_ref().and_then(|origin| origin.stamp.as_ref());
    let stamps = start.header.stamp.as_ref().zip(own_stamp);
    let is_proven = stamps.is_some_and(|(new, own)| new.contains(own));
    let has_fewer_stamps = stamps.is_some_and(|(new, own)| new.sequence < own.sequence);
    if !is_same_location(&log.url, url) && !is_proven {
        return Err(Error::Refused(format!(
            "{url} is not known to continue the history of {}",
            log.url
        )));
    }

    if has_fewer_stamps
        || start.replay.ts < reached.position.ts
        || start.header.closed_ts < reached.position.closed_ts
    {
        return Err(Error::Refused(format!(
            "{url} ends at {}, and this standby has later changes",
            format_ts(start.replay.ts)
        )));
    }
    Ok(())
}

pub(super) fn is_same_location(one: &str, other: &str) -> bool {
    one.trim_end_matches('/') == other.trim_end_matches('/')
}

/// Waits until the stores serve `cluster`. A store that is down hears of the writer when it registers.
async fn wait_for_stores(cluster: &dyn Admin) -> Result<()> {
    let wait = async |store_id| {
        // There is no such cut, so this changes nothing.
        let probe = || cluster.client().send_cut_step(StoreId::new(store_id), 1, CutStep::Release);
        while let Err(skerry_client::Error::Invalid(_)) = probe().await {
            sleep(cluster, STORE_POLL_INTERVAL).await;
        }
    };
    let stores = cluster.stores().await?;
    timeout(
        cluster.client().runtime(),
        STORE_TIMEOUT,
        join_all(stores.iter().map(|store| wait(store.store_id))),
    )
    .await;
    Ok(())
}
