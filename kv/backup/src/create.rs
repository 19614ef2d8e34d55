//! Makes a backup while clients work.
//!
//! 1. Claim the location (`owner`). Begin with an interrupted backup, with the previous one, or with nothing (`draft`).
//!    Check the files taken over.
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
use futures_util::stream::{self, StreamExt as _};
use skerry_client_core::ClientExt as _;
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
use crate::etcd::{EtcdExporter, to_manifest_tenant};
use crate::export::{ExportTask, Exporter};
use crate::jobs::{StoreWorkers, interleave_by};
use crate::manifest::{DataFile, Manifest, is_raw, spaces};
use crate::meter::ProgressMeter;
use crate::moment::Moment;
use crate::owner::Ownership;
use crate::range::describe_range;
use crate::repository::Repository;

/// How often a backup takes a new cut before it gives up.
const ATTEMPTS_MAX: usize = 5;
/// The same if the cause is a range deletion, which costs no timeout.
const DELETION_ATTEMPTS_MAX: usize = 30;
/// How long the barrier of a running backup lasts, and how often it and the cut are renewed.
const BARRIER_TTL: Duration = Duration::from_secs(600);
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// A schedule without progress for this long gives up its versions, or their garbage would fill the stores.
const SCHEDULED_HISTORY_MAX: Duration = Duration::from_secs(24 * 3_600);
/// How often the progress is saved for a later run to resume.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// The same among etcd tenants, where each save is a whole one; and how many of them are read at once.
const ETCD_SAVE_INTERVAL: Duration = Duration::from_secs(20);
const ETCD_CONCURRENCY: usize = 4;

#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions {
    /// Read everything anew, and share no file with earlier backups.
    pub is_full: bool,
    /// How long the cluster keeps old versions afterwards, so that the next backup can be incremental.
    pub next_within: Duration,
    /// Whether the cluster makes it by itself, and will try again and again.
    pub is_scheduled: bool,
    /// Within this many backups, each old file is read once and compared with its checksum.
    pub verify_cycle_backups: u64,
}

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

        // A backup by hand must not remove the barrier of the schedule.
        let location_hash = &sha256(repository.location().as_bytes())[..8];
        let barrier = if options.is_scheduled {
            format!("{SCHEDULED_BARRIER_PREFIX}-{location_hash}")
        } else {
            format!("{MANUAL_BARRIER_PREFIX}{location_hash}")
        };
        // If this backup fails, its barrier must still last until the next.
        let barrier_ttl = BARRIER_TTL.max(options.next_within);
        let mut run = BackupRun {
            cluster,
            repository,
            workers,
            meter,
            owner: &owner,
            barrier_name: barrier.clone(),
            barrier_ttl,
            barrier_ts: 0,
            started_at: (cluster.client().timestamp().await?, cluster.client().runtime().now()),
            range_deletions: RefCell::default(),
        };
        draft
            .drop_corrupted(repository, previous.as_ref(), options.verify_cycle_backups, meter)
            .await?;
        run.hold_versions(&mut draft, options.is_scheduled).await?;
        let cut = run.read_all(&mut draft).await?;
        draft.progress_ts = run.estimate_current_ts();

        // Asked last, so that it lists every keyspace that has data in the backup.
        let mut manifest = draft.finish(cut.ts, cluster.metadata().await?);
        manifest.last_with_all_tenants = last_with_all_tenants(&manifest, previous.as_ref());
        for moment in [manifest.earliest_ts(), manifest.ts] {
            Moment::new(repository, &manifest, moment)?;
        }
        manifest.stamp = Some(owner.stamp_manifest().await?);
        repository.publish(&manifest).await?;

        // The backup is complete even if this fails. The old barrier then expires by itself.
        let _ = cluster.set_barrier(barrier, cut.ts, options.next_within).await;
        let previous_ts = previous.map(|previous| previous.ts);
        let new = manifest.files().filter(|file| DataFile::written_at(&file.name) > previous_ts);
        let new_bytes = new.map(|file| file.stored_bytes).sum();
        Ok(BackupReport {
            manifest,
            is_resumed,
            read_bytes: meter.consumed_bytes(),
            new_bytes,
            raw_pause: cut.write_pause,
        })
    })
}

/// Returns the progress of an interrupted attempt at backup `number`, unless another history has made it.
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

fn last_with_all_tenants(manifest: &Manifest, previous: Option<&Manifest>) -> Option<u64> {
    let previous = previous.filter(|_| !manifest.unread_tenants.is_empty())?;
    if previous.unread_tenants.is_empty() {
        Some(previous.number)
    } else {
        previous.last_with_all_tenants
    }
}

/// Steps 2 to 4.
struct BackupRun<'a> {
    cluster: &'a dyn Cluster,
    repository: &'a Repository,
    meter: &'a ProgressMeter<'a>,
    workers: &'a StoreWorkers,
    owner: &'a Ownership<'a>,
    /// The barrier's name, how long it lasts without renewal, and its timestamp.
    barrier_name: String,
    barrier_ttl: Duration,
    barrier_ts: u64,
    /// A timestamp that identifies this run, and the monotonic clock at that time.
    started_at: (Ts, Duration),
    /// The deletions that came between a cut and the reading of their range.
    range_deletions: RefCell<Vec<RangeDeletion>>,
}

impl BackupRun<'_> {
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
        // If collection overtakes even this timestamp, the stores refuse to be read.
        self.barrier_ts = now.get();
        self.set_barrier().await.map(drop)
    }

    async fn save(&self, draft: &mut Draft) -> Result<()> {
        let stamp = self.owner.stamp_draft().await?;
        draft.save(self.repository, self.started_at.0.get(), stamp).await
    }

    /// Estimates the present timestamp.
    fn estimate_current_ts(&self) -> u64 {
        let passed = self.cluster.client().runtime().now() - self.started_at.1;
        let now_ms = self.started_at.0.physical_ms() + passed.as_millis() as u64;
        Ts::compose(now_ms.min(Ts::PHYSICAL_MS_MAX), 0).get()
    }

    async fn set_barrier(&self) -> Result<bool> {
        self.cluster.set_barrier(self.barrier_name.clone(), self.barrier_ts, self.barrier_ttl).await
    }

    /// Returns the cut that all pieces have reached.
    async fn read_all(&self, draft: &mut Draft) -> Result<Cut> {
        let mut delay = DeletionDelay::new(self.started_at.0.get());
        let result = self.read_with_retries(draft, &mut delay).await;
        delay.end(self.cluster.client()).await;
        result
    }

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
            attempts += 1;
            let attempts_max = if let Error::RangeDeleted(_) = error {
                DELETION_ATTEMPTS_MAX
            } else {
                ATTEMPTS_MAX
            };
            if !error.is_temporary() || attempts >= attempts_max {
                return Err(error);
            }

            // The first attempt has read most pieces, so deletions wait only while the changes since then are read.
            if attempts > 1 && matches!(error, Error::RangeDeleted(_)) {
                delay.begin(self.cluster.client(), &cut).await;
            }
        }
    }

    async fn read_at(&self, cut: &Cut, draft: &mut Draft, is_pinned: &Cell<bool>) -> Result<()> {
        let boundaries: Vec<Bytes> =
            cut.regions.iter().map(|(it, _)| it.start_key.clone()).collect();
        // A range that was deleted once may be deleted often, and is only safe to read just after the cut.

        let was_deleted = |task: &ExportTask| {
            self.range_deletions.borrow().iter().any(|it| it.bounds().overlaps(&task.bounds()))
        };
        let (first, rest) =
            draft.tasks(Space::Transactional, &boundaries).into_iter().partition(was_deleted);
        if !self.range_deletions.borrow().is_empty() {
            self.run_tasks("reading deleted ranges", first, cut, draft).await?;
        }
        let raw =
            spaces(self.cluster.client().keyspace().is_some()).iter().filter(|it| is_raw(**it));
        // The two rare spaces are almost always empty, and not worth a piece for each region.
        let boundaries_in = |space| if space == Space::Raw { &boundaries[..] } else { &[] };
        let tasks = raw.flat_map(|space| draft.tasks(*space, boundaries_in(*space))).collect();
        self.run_tasks("reading raw keys", tasks, cut, draft).await?;
        is_pinned.set(false);
        cut.send_step(self.cluster.client(), Step::Release).await;
        self.run_tasks("reading transactional keys", rest, cut, draft).await?;
        self.read_etcd_tenants(cut.ts, draft).await
    }

    async fn read_etcd_tenants(&self, ts: u64, draft: &mut Draft) -> Result<()> {
        let BackupRun { cluster, repository, meter, .. } = *self;
        let exporter = EtcdExporter { cluster, repository, meter, ts };
        let clock = cluster.client().runtime();
        let tenants = draft.etcd_tasks(
            cluster.etcd_tenants().await?.into_iter().map(to_manifest_tenant).collect(),
        );
        meter.begin_stage("reading etcd tenants", tenants.len());
        let runs = stream::iter(&tenants).map(async |tenant| (tenant, exporter.run(tenant).await));
        let mut results = runs.buffer_unordered(ETCD_CONCURRENCY);
        let mut saved_at = clock.now();
        while let Some((tenant, exported)) = results.next().await {
            match exported {
                // One tenant must not keep all other data from being backed up.
                Err(Error::Cluster(error)) => draft.record_unread_etcd(tenant, error.to_string()),
                exported => draft.record_etcd(tenant.id, exported?),
            }
            meter.step();
            if clock.now() >= saved_at + ETCD_SAVE_INTERVAL {
                self.save(draft).await?;
                saved_at = clock.now();
            }
        }
        Ok(())
    }

    async fn run_tasks(
        &self,
        stage: &'static str,
        tasks: Vec<ExportTask>,
        cut: &Cut,
        draft: &mut Draft,
    ) -> Result<()> {
        let client = self.cluster.client();
        let repository = self.repository;
        let meter = self.meter;
        let exporter =
            Exporter { cluster: self.cluster, repository, meter, cut, workers: self.workers };
        let known = self.range_deletions.borrow().len();
        meter.begin_stage(stage, tasks.len());
        let tasks = interleave_by(tasks, |task| cut.store_at(task.bounds().start));
        let run = async |task: ExportTask| {
            // Updating the same pieces in every attempt brings a backup no nearer to its end.
            let is_progress =
                !matches!(&task, ExportTask::Update(piece) if piece.until > self.barrier_ts);
            (is_progress, exporter.run(task).await)
        };
        let mut results = stream::iter(tasks).map(run).buffer_unordered(self.workers.concurrency());
        let mut saved_at = client.runtime().now();
        while let Some((is_progress, exported)) = results.next().await {
            match exported? {
                Ok(exported) => {
                    draft.record(exported);
                    if is_progress {
                        draft.progress_ts = self.estimate_current_ts();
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
        let Some(deletion) = self.range_deletions.borrow().get(known).cloned() else {
            return Ok(());
        };
        Err(Error::RangeDeleted(describe_range(
            Space::Transactional,
            deletion.bounds(),
            &self.cluster.metadata().await?,
        )))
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
