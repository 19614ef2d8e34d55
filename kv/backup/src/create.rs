//! Makes a backup while the cluster serves clients.
//!
//! A *location* is the directory or bucket that holds the backups. A *piece* is a key range of a backup, with the files
//! that hold its data. A *cut* is a consistent set of engine snapshots (*views*) of all regions. A *stamp* identifies a
//! point in a cluster's history, so that diverged copies of the cluster can be told apart.
//!
//! 1. Claim the location (`owner`). Begin with an interrupted backup, with the previous one, or with nothing (`draft`).
//!    Check the files that are reused.
//! 2. Set a barrier, so that garbage collection keeps the versions that are still to be read. It expires soon unless it
//!    is renewed, so a backup that dies leaves nothing behind for long.
//! 3. Take a cut of the raw pairs, and with it the backup's timestamp (`cut`).
//! 4. Bring every piece up to that timestamp (`export`). Raw pieces go first, because stores must keep their views.
//!    The tenants of etcd's API go last, each at its revision of that time (`etcd`).
//! 5. Stamp the manifest, and write it.
//!
//! If the cluster fails in step 4, the backup goes back to step 3 and keeps the pieces that it has. It does the same
//! if a range is deleted before it was read, and then reads that range first. If that happens again, the stores delay
//! range deletions until step 4 has ended.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::future::{Either, select};
use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use skerry_base::time::MonotonicTime;
use skerry_client_core::ClientExt as _;
use skerry_client_core::regions::Route;
use skerry_proto::backuppb::Space;
use skerry_proto::backuppb::cut_request::Step;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::{MANUAL_BARRIER_PREFIX, SCHEDULED_BARRIER_PREFIX};

use crate::cluster::Cluster;
use crate::cut::{Cut, DeletionDelay};
use crate::draft::Draft;
use crate::encryption::sha256;
use crate::error::{Error, Result};
use crate::etcd::{EtcdExporter, live_tenants, to_manifest_tenant};
use crate::export::{ExportTask, Exporter};
use crate::jobs::{StoreWorkers, interleave_by};
use crate::manifest::{DataFile, Manifest, is_raw, spaces};
use crate::meter::ProgressMeter;
use crate::moment::Moment;
use crate::owner::Ownership;
use crate::range::describe_range;
use crate::repository::Repository;

/// How many times a backup takes a new cut before it gives up.
const ATTEMPTS_MAX: usize = 5;
/// The limit on attempts after a range deletion. It is higher, because such an attempt does not wait for a timeout.
const DELETION_ATTEMPTS_MAX: usize = 30;
/// How long the GC barrier of a running backup lasts without renewal.
const BARRIER_TTL: Duration = Duration::from_secs(600);
/// How often the barrier and the cut are renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// A scheduled backup without progress for this long releases its old versions, or they would fill the stores.
const SCHEDULED_HISTORY_MAX: Duration = Duration::from_secs(24 * 3_600);
/// How often the progress is saved for a later run to resume.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// How often the progress is saved while etcd tenants are read, when every save writes the whole draft.
const ETCD_SAVE_INTERVAL: Duration = Duration::from_secs(20);
/// How many etcd tenants are read concurrently.
const ETCD_CONCURRENCY: usize = 4;
/// From this round-trip time on, a backup overlaps more requests.
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(20);
/// Into how many tasks a space is divided where it is probably empty. That is enough for the highest concurrency.
const SPARSE_TASKS_MAX: usize = 64;

/// The options of [`create`].
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions {
    /// Whether to read all data again, and share no file with earlier backups.
    pub is_full: bool,
    /// How long the cluster keeps old versions afterwards, so that the next backup can be incremental.
    pub next_within: Duration,
    /// Whether the backup is made by the cluster's schedule, which keeps retrying after failures.
    pub is_scheduled: bool,
    /// Within this many backups, each old file is read once and compared with its checksum. 0 is treated as 1.
    pub verify_cycle_backups: u64,
}

/// The result of a completed backup.
#[derive(Debug)]
pub struct BackupReport {
    pub manifest: Manifest,
    /// Whether an interrupted backup was continued.
    pub is_resumed: bool,
    /// The size of the files that the previous backup does not have.
    pub new_bytes: u64,
    /// How much the stores have read.
    pub read_bytes: u64,
    /// An upper bound on how long raw writes had to wait.
    pub raw_pause: Duration,
}

/// Adds a backup of `cluster` to `repository`.
pub fn create<'a>(
    cluster: &'a dyn Cluster,
    repository: &'a Repository,
    workers: &'a StoreWorkers,
    options: BackupOptions,
    meter: &'a ProgressMeter<'_>,
) -> LocalBoxFuture<'a, Result<BackupReport>> {
    Box::pin(async move {
        let mut owner = Ownership::claim(cluster, repository).await?;
        let number = repository.backup_numbers().await?.last().map_or(1, |last| last + 1);
        let previous = repository.newest_intact_manifest(number - 1).await?;
        let unfinished = find_resumable(repository, &owner, number, options).await?;
        let is_resumed = unfinished.is_some();
        let mut draft = match (unfinished, &previous) {
            (Some(unfinished), _) => Draft::from_unfinished(unfinished),
            (None, Some(previous)) if !options.is_full && previous.number + 1 == number => {
                Draft::from_previous(previous.clone())
            }
            _ => Draft::empty(number, cluster.id(), options.is_full),
        };

        let mut run = BackupRun {
            cluster,
            repository,
            workers,
            meter,
            owner: &owner,
            barrier_name: barrier_name(repository, options),
            // If this backup fails, its barrier must still last until the next backup.
            barrier_ttl: BARRIER_TTL.max(options.next_within),
            barrier_ts: 0,
            start_ts: cluster.client().timestamp().await?,
            started_at: cluster.client().runtime().now(),
            range_deletions: RefCell::default(),
            has_failed: Cell::new(false),
        };
        draft
            .drop_corrupted(repository, previous.as_ref(), options.verify_cycle_backups, meter)
            .await?;
        run.hold_versions(&mut draft, options.is_scheduled).await?;
        let cut = run.read_all(&mut draft).await?;
        draft.manifest.progress_ts = run.estimate_current_ts();

        // The metadata is fetched last, so that it lists every keyspace that has data in the backup.
        let mut manifest = draft.finish(cut.ts, cluster.metadata().await?);
        manifest.last_with_all_tenants = last_with_all_tenants(&manifest, previous.as_ref());

        // Never publish a manifest whose pieces do not cover all keys.
        for ts in [manifest.earliest_ts(), manifest.ts] {
            Moment::new(repository, &manifest, ts)?;
        }
        manifest.stamp = Some(owner.stamp_manifest().await?);
        repository.publish(&manifest).await?;

        // Advance the barrier for the next backup. If this fails, the backup is still complete, and the old barrier
        // expires by itself.
        let _ = cluster
            .set_barrier(barrier_name(repository, options), cut.ts, options.next_within)
            .await;

        let previous_ts = previous.map(|previous| previous.ts);
        let new_files =
            manifest.files().filter(|file| DataFile::written_at(&file.name) > previous_ts);
        let new_bytes = new_files.map(|file| file.stored_bytes).sum();
        Ok(BackupReport {
            manifest,
            is_resumed,
            read_bytes: meter.consumed_bytes(),
            new_bytes,
            raw_pause: cut.write_pause,
        })
    })
}

/// Returns the name of a backup's GC barrier. A manual backup has its own, so that it cannot remove the schedule's.
fn barrier_name(repository: &Repository, options: BackupOptions) -> String {
    let location_hash = &sha256(repository.location().as_bytes())[..8];
    if options.is_scheduled {
        format!("{SCHEDULED_BARRIER_PREFIX}-{location_hash}")
    } else {
        format!("{MANUAL_BARRIER_PREFIX}{location_hash}")
    }
}

/// Returns the progress of an interrupted attempt at backup `number`, unless another cluster, or a diverged copy of
/// this one, saved it.
async fn find_resumable(
    repository: &Repository,
    owner: &Ownership<'_>,
    number: u64,
    options: BackupOptions,
) -> Result<Option<Manifest>> {
    let Some(unfinished) = repository.load_unfinished().await? else { return Ok(None) };
    let is_same_backup = unfinished.number == number && unfinished.is_full == options.is_full;
    let is_usable = is_same_backup && owner.has_written(unfinished.origin()).await?;
    Ok(is_usable.then_some(unfinished))
}

/// If `manifest` has unread etcd tenants, returns the number of the last backup that has read all tenants.
fn last_with_all_tenants(manifest: &Manifest, previous: Option<&Manifest>) -> Option<u64> {
    if manifest.unread_tenants.is_empty() {
        return None;
    }

    let previous = previous?;
    if previous.unread_tenants.is_empty() {
        Some(previous.number)
    } else {
        previous.last_with_all_tenants
    }
}

/// The reading phase of a backup: holds the GC barrier, takes cuts, and brings the draft up to date.
struct BackupRun<'a> {
    cluster: &'a dyn Cluster,
    repository: &'a Repository,
    meter: &'a ProgressMeter<'a>,
    workers: &'a StoreWorkers,
    owner: &'a Ownership<'a>,
    barrier_name: String,
    /// How long the barrier lasts without renewal.
    barrier_ttl: Duration,
    /// The barrier keeps all versions from this timestamp on. 0 until `hold_versions` has run.
    barrier_ts: u64,
    /// The timestamp at which this run started, which also identifies it.
    start_ts: Ts,
    /// The monotonic clock at `start_ts`.
    started_at: MonotonicTime,
    /// The deletions that came between a cut and the reading of their range.
    range_deletions: RefCell<Vec<RangeDeletion>>,
    /// Whether an attempt has failed. Too many reads on a slow link may be why, so later attempts add none.
    has_failed: Cell<bool>,
}

impl BackupRun<'_> {
    /// Sets the barrier that keeps the versions that `draft` needs. If they are gone or have been kept for too long,
    /// drops the draft's transactional pieces and sets the barrier at the present.
    async fn hold_versions(&mut self, draft: &mut Draft, is_scheduled: bool) -> Result<()> {
        let now = self.cluster.client().timestamp().await?;
        if let Some(since) = draft.needs_versions_since() {
            let is_too_old = is_scheduled
                && draft.stalled_for(now) > SCHEDULED_HISTORY_MAX.max(self.barrier_ttl);
            self.barrier_ts = since;
            if !is_too_old && self.set_barrier().await? {
                return Ok(());
            }
            draft.drop_transactional_pieces();
        }

        // The verdict can be ignored: if garbage collection has passed even this timestamp, the stores reject the
        // reads.
        self.barrier_ts = now.get();
        self.set_barrier().await?;
        Ok(())
    }

    async fn save(&self, draft: &mut Draft) -> Result<()> {
        let stamp = self.owner.stamp_draft().await?;
        draft.save(self.repository, self.start_ts.get(), stamp).await
    }

    /// Estimates the current timestamp without a request to the scheduler.
    fn estimate_current_ts(&self) -> u64 {
        let elapsed = self.cluster.client().runtime().now() - self.started_at;
        let now_ms = self.start_ts.physical_ms() + elapsed.as_millis() as u64;
        Ts::compose(now_ms.min(Ts::PHYSICAL_MS_MAX), 0).get()
    }

    async fn set_barrier(&self) -> Result<bool> {
        self.cluster.set_barrier(self.barrier_name.clone(), self.barrier_ts, self.barrier_ttl).await
    }

    /// Brings the whole draft up to date, and returns the cut that all pieces have reached.
    async fn read_all(&self, draft: &mut Draft) -> Result<Cut> {
        let mut delay = DeletionDelay::new(self.start_ts.get());
        let result = self.read_with_retries(draft, &mut delay).await;
        delay.end(self.cluster.client()).await;
        result
    }

    /// Reads at a new cut after each temporary failure. The draft keeps the pieces of the failed attempts.
    async fn read_with_retries(&self, draft: &mut Draft, delay: &mut DeletionDelay) -> Result<Cut> {
        let mut attempts = 0;
        loop {
            let cut = Cut::take(self.cluster.client()).await?;
            let is_pinned = Cell::new(true);
            let result = {
                let read = self.read_at(&cut, draft, &is_pinned);
                let renew = self.renew(&cut, &is_pinned, delay);
                match select(pin!(read), pin!(renew)).await {
                    Either::Left((result, _)) => result,
                    Either::Right((never, _)) => match never {},
                }
            };
            let Err(error) = result else { return Ok(cut) };

            cut.send_step(self.cluster.client(), Step::Release).await;
            // If the repository itself has failed, its first error is the one to report.
            let _ = self.save(draft).await;

            self.has_failed.set(true);
            attempts += 1;
            let is_range_deleted = matches!(error, Error::RangeDeleted(_));
            let attempts_max = if is_range_deleted { DELETION_ATTEMPTS_MAX } else { ATTEMPTS_MAX };
            if !error.is_temporary() || attempts >= attempts_max {
                return Err(error);
            }

            // The first attempt has read most pieces, so deletions wait only while the changes since then are read.
            if attempts > 1 && is_range_deleted {
                delay.begin(self.cluster.client(), &cut).await;
            }
        }
    }

    /// Makes one attempt to bring the draft up to `cut`. Clears `is_pinned` once the stores' views are no longer
    /// needed.
    async fn read_at(&self, cut: &Cut, draft: &mut Draft, is_pinned: &Cell<bool>) -> Result<()> {
        let boundaries: Vec<Bytes> =
            cut.regions.iter().map(|(region, _)| region.start_key.clone()).collect();
        let regions_per_task = boundaries.len() / SPARSE_TASKS_MAX + 1;
        let sparse_boundaries: Vec<Bytes> =
            boundaries.iter().step_by(regions_per_task).cloned().collect();
        draft.divide_empty_pieces(&sparse_boundaries);

        // The cut has found all leaders, which saves a lookup for each region.
        for (region, store) in &cut.regions {
            let route = Route::new(region.clone(), region.peer_on_store(*store).copied());
            self.cluster.client().region_cache().insert(route);
        }

        // A range that was deleted once may be deleted often, and is only safe to read just after the cut.
        let was_deleted = |task: &ExportTask| {
            self.range_deletions
                .borrow()
                .iter()
                .any(|deletion| deletion.bounds().overlaps(&task.bounds()))
        };
        let (urgent_tasks, transactional_tasks) =
            draft.tasks(Space::Transactional, &boundaries).into_iter().partition(was_deleted);
        if !self.range_deletions.borrow().is_empty() {
            self.run_tasks("reading deleted ranges", urgent_tasks, cut, draft).await?;
        }

        // Raw keys come next, because the stores must keep their views until these are read.
        let has_keyspaces = self.cluster.client().keyspace().is_some();
        let mut raw_tasks = Vec::new();
        for &space in spaces(has_keyspaces).iter().filter(|space| is_raw(**space)) {
            // The `lock` and `write` spaces are almost always empty, and not worth a piece for each region.
            let split_keys = if space == Space::Raw { &boundaries } else { &sparse_boundaries };
            raw_tasks.extend(draft.tasks(space, split_keys));
        }
        self.run_tasks("reading raw keys", raw_tasks, cut, draft).await?;
        is_pinned.set(false);
        cut.send_step(self.cluster.client(), Step::Release).await;

        self.run_tasks("reading transactional keys", transactional_tasks, cut, draft).await?;
        self.read_etcd_tenants(cut.ts, draft).await
    }

    async fn read_etcd_tenants(&self, ts: u64, draft: &mut Draft) -> Result<()> {
        let BackupRun { cluster, repository, meter, .. } = *self;
        let exporter = EtcdExporter { cluster, repository, meter, ts };
        let runtime = cluster.client().runtime();
        let tenants = draft
            .etcd_tasks(live_tenants(cluster).await?.into_iter().map(to_manifest_tenant).collect());

        meter.begin_stage("reading etcd tenants", tenants.len());
        let exports =
            stream::iter(&tenants).map(async |tenant| (tenant, exporter.run(tenant).await));
        let mut results = exports.buffer_unordered(ETCD_CONCURRENCY);
        let mut saved_at = runtime.now();
        while let Some((tenant, result)) = results.next().await {
            // A tenant that cannot be read keeps its copy from an earlier backup, if there is one.
            let exported = draft.manifest.unread_tenants.isolate(&tenant.name, result)?;
            let earlier_copy = || (tenant.revision > 0).then(|| tenant.clone());
            draft.record_etcd(tenant.id, exported.unwrap_or_else(earlier_copy));
            meter.step();
            if runtime.now() >= saved_at + ETCD_SAVE_INTERVAL {
                self.save(draft).await?;
                saved_at = runtime.now();
            }
        }
        Ok(())
    }

    /// Runs the tasks of one stage concurrently, and saves the progress regularly. If range deletions invalidate some
    /// tasks, finishes the others and then fails with [`Error::RangeDeleted`].
    async fn run_tasks(
        &self,
        stage: &'static str,
        tasks: Vec<ExportTask>,
        cut: &Cut,
        draft: &mut Draft,
    ) -> Result<()> {
        let client = self.cluster.client();
        let BackupRun { cluster, repository, meter, workers, .. } = *self;
        let exporter = Exporter { cluster, repository, meter, cut, workers };
        let earlier_deletions = self.range_deletions.borrow().len();
        meter.begin_stage(stage, tasks.len());

        // Spread the tasks in flight over all stores.
        let tasks = interleave_by(tasks, |task| cut.store_at(task.bounds().start));
        let run = async |task: ExportTask| {
            // Updating the same pieces in every attempt brings a backup no nearer to its end.
            let is_progress =
                !matches!(&task, ExportTask::Update(piece) if piece.until > self.barrier_ts);
            (is_progress, exporter.run(task).await)
        };
        let mut waiting = tasks.into_iter().map(run);
        let mut running = FuturesUnordered::new();
        let mut concurrency = workers.concurrency();
        let is_adaptive = cut.round_trip >= DISTANT_ROUND_TRIP && !self.has_failed.get();

        let mut saved_at = client.runtime().now();
        loop {
            let free_slots = concurrency.saturating_sub(running.len());
            for task in waiting.by_ref().take(free_slots) {
                running.push(task);
            }
            let Some((is_progress, result)) = running.next().await else { break };

            match result? {
                Ok(output) => {
                    if is_adaptive {
                        let files = output.pieces.iter().flat_map(|piece| piece.files());
                        let bytes = files.map(|file| file.bytes).sum();
                        concurrency = workers.adjust_concurrency(concurrency, bytes);
                    }
                    draft.record(output);
                    if is_progress {
                        draft.manifest.progress_ts = self.estimate_current_ts();
                    }
                }
                Err(deletion) => self.range_deletions.borrow_mut().push(deletion),
            }
            meter.step();
            if client.runtime().now() >= saved_at + SAVE_INTERVAL {
                self.save(draft).await?;
                saved_at = client.runtime().now();
            }
        }

        let Some(deletion) = self.range_deletions.borrow().get(earlier_deletions).cloned() else {
            return Ok(());
        };
        let metadata = cluster.metadata().await?;
        Err(Error::RangeDeleted(describe_range(Space::Transactional, deletion.bounds(), &metadata)))
    }

    /// Keeps the barrier and the cut alive. Failures are ignored: if either lapses, a store refuses the next read.
    async fn renew(
        &self,
        cut: &Cut,
        is_pinned: &Cell<bool>,
        delay: &DeletionDelay,
    ) -> std::convert::Infallible {
        let client = self.cluster.client();
        loop {
            client.runtime().sleep(RENEW_INTERVAL).await;
            if is_pinned.get() {
                cut.send_step(client, Step::Keep).await;
            }
            delay.renew(client).await;
            let _ = self.set_barrier().await;
        }
    }
}
