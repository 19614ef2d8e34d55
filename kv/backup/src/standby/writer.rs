//! The one command that may change a standby. It takes the standby from one [`Stage`] to the next.
//!
//! A standby advances in *steps*: batches of changes that it stores in a write-ahead *journal* before applying them. A
//! *location* is the directory or bucket that holds the backups. A *stamp* identifies a point in a cluster's history,
//! so that diverged copies of the cluster can be told apart.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use skerry_base::runtime::timeout;
use skerry_base::size::format_size;
use skerry_client_core::{BackupExt as _, ClientExt as _};
use skerry_proto::backuppb::cut_request::Step as CutStep;
use skerry_proto::types::{StoreId, Ts};
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::state::backup::{BackupPoint, LogStatus, STANDBY_RESTORE, StandbyRecord};

use super::journal::JournalStore;
use super::mirror::Mirror;
use super::progress::{Marker, PendingStep, Stage, StandbyProgress};
use super::promotion_record::PromotionRecord;
use super::step::{StartPoint, StepReader, next_segments};
use crate::cluster::{Admin, sleep};
use crate::error::{Error, Result};
use crate::etcd::live_tenants;
use crate::meter::ProgressMeter;
use crate::pin::{Pin, RENEW_INTERVAL};
use crate::planted::planted_bug;
use crate::repository::Repository;
use crate::restore::prepare::is_cluster_empty;
use crate::text::format_ts;

/// How long to wait for the stores to learn of a new writer.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);
const STORE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of replicas that is assumed when the disk space for a restart is estimated.
const DEFAULT_REPLICAS: usize = 3;
/// The least time between two attempts to reload the tenants that have failed.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// After such an attempt, the standby only follows the log for this many times as long as the attempt took.
const RELOAD_PAUSE_FACTOR: u32 = 10;

pub(super) const NOT_EMPTY_MESSAGE: &str =
    "a cluster cannot become a standby while it has keys or etcd tenants";

/// Returns the state from which a new writer continues, given the standby's record if the cluster has one.
type InitialStateFn<'a> =
    &'a dyn Fn(Option<&StandbyRecord>) -> Result<(LogStatus, StandbyProgress)>;

/// A command's exclusive right to change a standby, with its copy of the scheduler's record.
pub(super) struct StandbyWriter {
    /// A connection whose requests carry this writer's id.
    pub(super) cluster: Box<dyn Admin>,
    /// A random id. It is never 0, which stands for an ordinary client.
    id: u64,
    /// The version of the record, which increases with every attempt to save it.
    version: u64,
    pub(super) log: LogStatus,
    pub(super) progress: StandbyProgress,
    /// Whether the scheduler has acknowledged `progress`. Until it has, the writer must not act on it.
    is_saved: bool,
    /// Whether chunks of a journal may be left from a step that has failed.
    has_stale_journals: bool,
    /// When the writer last pinned its position in the log, on the clock of its runtime.
    pinned_at: Option<Duration>,
    /// When failed tenants may be reloaded next, on the same clock.
    reload_at: Duration,
}

impl StandbyWriter {
    /// Becomes the standby's writer in place of any other, and waits until the stores accept its requests.
    pub(super) async fn take_over(
        cluster: &dyn Admin,
        initial_state: InitialStateFn<'_>,
    ) -> Result<StandbyWriter> {
        loop {
            let record = cluster.backup_state().await?.standby;
            let (log, progress) = initial_state(record.as_ref())?;
            let id = cluster.random().max(1);
            let version = record.as_ref().map_or(0, |standby| standby.version) + 1;
            let cluster = cluster.with_standby_writer(id);
            let writer = StandbyWriter {
                cluster,
                id,
                version,
                log,
                progress,
                is_saved: true,
                has_stale_journals: true,
                pinned_at: None,
                reload_at: Duration::ZERO,
            };

            // This is a compare-and-swap. If the old writer has saved meanwhile, start again from its new record.
            let previous = record.map(|standby| standby.current_version());
            let change = BackupChange::TakeOverStandby { previous, standby: writer.to_record() };
            if writer.cluster.change_backups(change).await? {
                wait_for_stores(&*writer.cluster).await?;
                return Ok(writer);
            }
        }
    }

    /// Deletes the standby's record, which makes the cluster serve ordinary clients.
    pub(super) async fn end_standby(&self) -> Result<()> {
        self.cluster
            .change_backups(BackupChange::EndRestore { name: STANDBY_RESTORE.into() })
            .await?;
        if !self.cluster.change_backups(BackupChange::EndStandby { writer: self.id }).await? {
            return Err(Error::WriterReplaced);
        }

        // Probe as an ordinary client, which has writer id 0. The cluster is open even if this fails.
        let _ = wait_for_stores(&*self.cluster.with_standby_writer(0)).await;
        Ok(())
    }

    /// Fails if another command has taken over or promoted the standby.
    pub(super) async fn check_is_writer(&self) -> Result<()> {
        match self.cluster.backup_state().await?.standby {
            Some(standby) if standby.writer == self.id => Ok(()),
            _ => Err(Error::WriterReplaced),
        }
    }

    /// Enters `stage`, and saves the record in the scheduler.
    pub(super) async fn save(&mut self, stage: Stage) -> Result<()> {
        assert!(
            self.progress.stage != Stage::Opening || stage == Stage::Opening,
            "a promotion cannot be undone"
        );

        self.progress.stage = stage;
        self.version += 1;

        // If the request fails, its outcome is unknown, and `finish_step` saves again before it acts.
        self.is_saved = false;
        if !self.cluster.change_backups(BackupChange::SaveStandby(self.to_record())).await? {
            return Err(Error::WriterReplaced);
        }
        self.is_saved = true;
        Ok(())
    }

    /// Does the work of the current stage, for which it may read the location. Returns `false` if there is none.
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

    /// Applies the step whose journal is committed, if there is one. Fails if the standby has lost data, or was
    /// promoted. Every change of the standby's data is preceded by this.
    pub(super) async fn finish_step(&mut self, meter: &ProgressMeter<'_>) -> Result<()> {
        // In its first stage a standby changes nothing, and `confirm_empty` returns a promoted cluster to its clients.
        if self.progress.stage != Stage::Claimed && self.is_promoted().await? {
            return Err(Error::AlreadyPromoted);
        }

        // A journal may be applied only once the scheduler has it, or no later command could finish the step.
        if !self.is_saved {
            self.save(self.progress.stage).await?;
        }
        self.check_marker().await?;
        let Some(step) = self.progress.pending.clone() else { return Ok(()) };

        let mut mirror = Mirror::open(&*self.cluster).await?;
        match Box::pin(mirror.apply(&self.progress.reached, &step, meter)).await {
            Err(Error::Corrupted { .. }) => return self.record_data_loss().await,
            result => result?,
        }

        let mut failures = mirror.failures;
        let old_marker = self.renew_marker().await?;
        self.progress.pending = None;
        self.progress.reached = step.reached;
        self.progress.reached.failed_tenants.0.append(&mut failures.0);
        self.log = step.log;
        self.save(Stage::AtCheckpoint).await?;

        // Until that save, the record referred to the old marker and the journal, so they are deleted only now.
        let journals = JournalStore::new(&*self.cluster);
        if let Some(marker) = old_marker {
            journals.delete_marker(marker.id).await?;
        }
        journals.delete(step.journal).await
    }

    /// Tries to load the failed tenants again, if there are any and an attempt is due.
    pub(super) async fn reload_failed_tenants(
        &mut self,
        repository: &Repository,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        let runtime = self.cluster.client().runtime();
        let started_at = runtime.now();
        let has_applied_segment =
            self.progress.stage == Stage::AtCheckpoint && self.log.segment > 0;
        if self.progress.reached.failed_tenants.is_empty()
            || !has_applied_segment
            || started_at < self.reload_at
        {
            return Ok(());
        }

        let mut mirror = Mirror::open(&*self.cluster).await?;
        let mut reached = self.progress.reached.clone();
        let meter = meter.without_reports();
        let result = Box::pin(mirror.reload_failed_tenants(repository, &mut reached, &meter)).await;
        let pause = (runtime.now() - started_at) * RELOAD_PAUSE_FACTOR;
        self.reload_at = runtime.now() + pause.max(RELOAD_INTERVAL);
        match result {
            // Only the failed tenants need the backup and the older segments. The next backup will replace them.
            Err(error) if error.is_damage() => return Ok(()),
            result => result?,
        }

        // As after a step, a rollback of the cluster to before this load must not go unnoticed.
        let old_marker = self.renew_marker().await?;
        self.progress.reached = reached;
        self.save(Stage::AtCheckpoint).await?;
        let Some(old_marker) = old_marker else { return Ok(()) };
        JournalStore::new(&*self.cluster).delete_marker(old_marker.id).await
    }

    async fn is_promoted(&self) -> Result<bool> {
        Ok(PromotionRecord::read(&*self.cluster).await?.is_some())
    }

    /// Fails unless there is proof that erasing the cluster loses no write of a client.
    async fn check_is_copy(&self, repository: &Repository) -> Result<()> {
        // Version 0.2.0 left no record in the stores, and the region with the record may itself have been rolled back.
        let cluster = &*self.cluster;
        let promotion = repository.promotion().await?;
        if promotion.is_some_and(|promotion| promotion.new_cluster_id == cluster.id()) {
            return Err(Error::NotKnownToBeCopy);
        }

        let journals = JournalStore::new(cluster);
        if journals.has_any_marker().await? {
            return Ok(());
        }
        if !is_cluster_empty(cluster).await? {
            return Err(Error::NotKnownToBeCopy);
        }

        // The cluster is about to lose its emptiness, so a later attempt will need a marker as its proof.
        journals.put_marker(cluster.random()).await
    }

    /// Writes a new marker. Returns the old one, which may be deleted once the record is saved.
    async fn renew_marker(&mut self) -> Result<Option<Marker>> {
        let last_range_deletion_ts = self.cluster.backup_state().await?.last_range_deletion_ts;
        let id = self.cluster.random();
        JournalStore::new(&*self.cluster).put_marker(id).await?;

        // The old marker is checked after the new one is written, so that no rollback can slip in between them.
        self.check_marker().await?;
        Ok(self.progress.marker.replace(Marker { id, last_range_deletion_ts }))
    }

    /// Records a loss of data and fails if the cluster was rolled back or recovered since the marker was written.
    async fn check_marker(&mut self) -> Result<()> {
        let Some(marker) = self.progress.marker else { return Ok(()) };
        let has_marker = JournalStore::new(&*self.cluster).has_marker(marker.id).await?;
        let state = self.cluster.backup_state().await?;
        if !has_marker || state.last_range_deletion_ts != marker.last_range_deletion_ts {
            return self.record_data_loss().await;
        }
        Ok(())
    }

    /// Makes the next step a restart, which must first prove that the data is a copy. Always returns an error.
    async fn record_data_loss(&mut self) -> Result<()> {
        self.progress.pending = None;
        self.progress.marker = None;
        self.save(Stage::Erasing).await?;
        let reason = "its cluster was rolled back or recovered, so all must be copied from the location again";
        Err(Error::corrupted("the data of this standby", reason))
    }

    /// Replaces all data by that of `start`, once the standby has a verified copy of it.
    pub(super) async fn restart(
        &mut self,
        repository: &Repository,
        start: &StartPoint,
        url: String,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        planted_bug!(
            EraseBeforeVerify,
            Mirror::open(&*self.cluster).await?.erase_all(&[], &Default::default()).await?
        );
        self.check_is_copy(repository).await?;
        self.delete_stale_journals().await?;
        self.check_space(start).await?;

        let cluster = &*self.cluster;
        let pin = standby_pin(cluster, repository);
        pin.set(start.manifest.ts).await;
        let reader = self.step_reader(repository, meter).await?;
        let read = reader.read_restart(start, LogStatus { url, ..LogStatus::default() });
        let step = pin.renew_during(cluster, start.manifest.ts, Box::pin(read)).await?;

        meter.begin_stage("replacing the old data", 0);
        self.commit_step(step, Stage::Erasing, meter).await
    }

    /// Reads and applies the next step of the log. Returns `false` if the log has no new segment.
    async fn follow_log(
        &mut self,
        repository: &Repository,
        meter: &ProgressMeter<'_>,
    ) -> Result<bool> {
        let Some((replay, header)) = next_segments(repository, &self.progress.reached).await?
        else {
            return Ok(false);
        };
        self.delete_stale_journals().await?;
        self.pin_position(repository).await;

        // Following has no end, so there is no progress to display.
        let meter = meter.without_reports();
        let reader = self.step_reader(repository, &meter).await?;
        let step = reader.read_segments(replay, &header, self.log.clone()).await?;
        self.commit_step(step, Stage::Replaying, &meter).await?;
        Ok(true)
    }

    /// Keeps the rest of the log from expiring. Only a standby that finds new segments renews its pin.
    async fn pin_position(&mut self, repository: &Repository) {
        let now = self.cluster.client().runtime().now();
        if self.pinned_at.is_none_or(|pinned_at| now >= pinned_at + RENEW_INTERVAL) {
            standby_pin(&*self.cluster, repository).set(self.progress.reached.position.ts).await;
            self.pinned_at = Some(now);
        }
    }

    async fn step_reader<'a>(
        &'a self,
        repository: &'a Repository,
        meter: &'a ProgressMeter<'a>,
    ) -> Result<StepReader<'a>> {
        let applied = self.progress.reached.clone();
        StepReader::new(&*self.cluster, repository, meter, self.version, applied).await
    }

    /// Saves `step` in the record, from where any later command can finish it, and then applies it.
    async fn commit_step(
        &mut self,
        step: PendingStep,
        stage: Stage,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        assert!(self.progress.pending.is_none(), "the previous step is not finished");
        assert!(self.has_stale_journals, "the journal would not be cleaned up after a failure");

        self.log.url = step.log.url.clone();
        self.progress.pending = Some(step);
        self.save(stage).await?;

        self.finish_step(meter).await?;
        self.has_stale_journals = false;
        Ok(())
    }

    /// Deletes the journals of failed steps. It must be called before a new journal is begun, which itself counts as
    /// stale until its step has succeeded.
    async fn delete_stale_journals(&mut self) -> Result<()> {
        assert!(
            self.is_saved && self.progress.pending.is_none(),
            "a committed journal would be deleted"
        );

        if self.has_stale_journals {
            JournalStore::new(&*self.cluster).delete_before(self.version).await?;
        }
        self.has_stale_journals = true;
        Ok(())
    }

    /// Checks again that the cluster is empty, and makes it an ordinary cluster again if it is not.
    ///
    /// A client may have written between the first check and the moment at which the stores learned of the writer.
    async fn confirm_empty(&mut self) -> Result<()> {
        let cluster = &*self.cluster;
        let refusal = if self.is_promoted().await? {
            Some(
                "a cluster that was promoted cannot become a standby again; follow with a new cluster",
            )
        } else {
            (!is_cluster_empty(cluster).await?).then_some(NOT_EMPTY_MESSAGE)
        };
        if let Some(refusal) = refusal {
            self.end_standby().await?;
            return Err(Error::refused(refusal));
        }

        for unused in live_tenants(cluster).await? {
            cluster.delete_tenant(&unused.name).await?;
        }
        cluster.change_backups(BackupChange::EndRestore { name: STANDBY_RESTORE.into() }).await?;
        self.save(Stage::Restoring).await
    }

    /// Writes the backup that the standby begins with, or resumes writing it.
    async fn restore_first_backup(
        &mut self,
        repository: &Repository,
        meter: &ProgressMeter<'_>,
    ) -> Result<()> {
        // The first marker cannot be written in `Stage::Claimed`: the next command would mistake it for a client's key.
        if self.progress.marker.is_none() {
            // Nothing has been restored yet. If there are keys all the same, the scheduler may have been rolled back.
            if !is_cluster_empty(&*self.cluster).await? {
                return self.record_data_loss().await;
            }
            self.renew_marker().await?;
            self.save(Stage::Restoring).await?;
        }

        let BackupPoint { number, ts } = self.progress.reached.backup;
        let pin = standby_pin(&*self.cluster, repository);
        pin.set(ts).await;
        if repository.has_expired(number).await? {
            return Err(Error::Refused(format!("backup {number} has expired")));
        }

        // The number of a lost backup is reused, so the timestamp must match too.
        let manifest = repository.manifest(number).await?.filter(|manifest| manifest.ts == ts);
        let manifest = manifest.ok_or_else(|| repository.missing_manifest_error(number))?;
        if let Some(origin) = &self.progress.reached.origin {
            manifest.origin().check_same_history(origin)?;
        }

        let mut mirror = Mirror::open(&*self.cluster).await?;
        let restore = mirror.restore(repository, &manifest, &mut self.progress.reached, meter);
        pin.renew_during(&*self.cluster, ts, Box::pin(restore)).await?;

        let old_marker = self.renew_marker().await?;
        self.log.ts = ts;
        self.log.reached_ms =
            Ts::from(ts).physical_ms().saturating_sub(manifest.cluster.clock_lead_ms);
        self.log.error = None;
        self.save(Stage::AtCheckpoint).await?;

        // A scheduler that is rolled back to this stage must not find its marker.
        let old_marker = old_marker.expect("the first marker was written above");
        JournalStore::new(&*self.cluster).delete_marker(old_marker.id).await
    }

    /// Checks that the stores have space for a restart, during which the journal and the new data are stored beside the
    /// old data. A full disk would stop the step halfway.
    async fn check_space(&self, start: &StartPoint) -> Result<()> {
        let stores = self.cluster.stores().await?;
        let backup_bytes: u64 = start.manifest.files().map(|file| file.stored_bytes).sum();
        // The backup is stored twice: in the journal, and as the new data.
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
        let failed = &self.progress.reached.failed_tenants;
        let failed_tenants = (!failed.is_empty()).then(|| failed.to_string());
        StandbyRecord {
            writer: self.id,
            version: self.version,
            log: LogStatus { failed_tenants, ..self.log.clone() },
            progress: json!(self.progress),
            checks_promotion: true,
        }
    }
}

/// Returns the pin of the standby `cluster`, which all its commands share.
pub(super) fn standby_pin<'a>(cluster: &dyn Admin, repository: &'a Repository) -> Pin<'a> {
    Pin::new(repository, format!("{}-{STANDBY_RESTORE}", cluster.id()))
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

    // Stamps are compared only over the recent history that they record. Within one location, its owner has compared
    // the rest.
    let applied_stamp = reached.origin.as_ref().and_then(|origin| origin.stamp.as_ref());
    let stamps = start.header.stamp.as_ref().zip(applied_stamp);
    let continues_history = stamps.is_some_and(|(new, applied)| new.contains(applied));
    let has_fewer_stamps = stamps.is_some_and(|(new, applied)| new.sequence < applied.sequence);
    if !is_same_location(&log.url, url) && !continues_history {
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

/// Whether two URLs are equal apart from trailing slashes.
pub(super) fn is_same_location(one: &str, other: &str) -> bool {
    one.trim_end_matches('/') == other.trim_end_matches('/')
}

/// Waits, for a limited time, until the stores accept the requests of the connection `cluster`. A store that is down
/// learns of the writer when it registers.
pub(super) async fn wait_for_stores(cluster: &dyn Admin) -> Result<()> {
    let wait = async |store_id| {
        // The probe releases a cut that does not exist, so it changes nothing.
        let probe = || cluster.client().send_cut_step(StoreId::new(store_id), 1, CutStep::Release);
        while let Err(skerry_client::Error::Invalid(_)) = probe().await {
            sleep(cluster, STORE_POLL_INTERVAL).await;
        }
    };

    let stores = cluster.stores().await?;
    let all_stores = join_all(stores.iter().map(|store| wait(store.store_id)));
    timeout(cluster.client().runtime(), STORE_TIMEOUT, all_stores).await;
    Ok(())
}
