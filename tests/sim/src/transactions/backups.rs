//! Backups under all faults: the shipped code makes them through the simulated network, into a repository in memory.
//!
//! The backup client crashes like any other, and resumes after its restart. Its GC barrier is short, so garbage
//! collection sometimes overtakes it. After each backup, it reads the data at several timestamps, as a restore does:
//!
//! * The accounts of the bank must add up.
//! * Every key goes into the history as a read at that timestamp. The isolation checker compares it with what was
//!   committed, once the run is over and all outcomes are known.
//! * Keys that are deleted by range are checked by [`deletions`], and raw keys by [`raw_pairs`].
//!
//! Sometimes a file of the newest backup is lost. The next backup must still be complete.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::LocalBoxStream;
use skerry_backup::cluster::{CallFuture, Cluster};
use skerry_backup::create::{BackupOptions, BackupReport, create};
use skerry_backup::expire::expire;
use skerry_backup::jobs::StoreWorkers;
use skerry_backup::log::LOG_BARRIER;
use skerry_backup::manifest::{ClusterMetadata, Gap, is_raw};
use skerry_backup::{Error, Manifest, Moment, ProgressMeter, Repository, Result};
use skerry_base::time::splitmix64;
use skerry_proto::backuppb::Record;
use skerry_proto::codec::encode_bytes;
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, ExportRequest, ExportResponse};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_scheduler::api::etcd::EtcdTenantInfo;
use skerry_scheduler::cluster::ownership::{OwnerCheck, OwnerVerdict};
use skerry_scheduler::state::backup::BackupStatus;
use tokio::sync::oneshot;

use super::client::App;
use super::mailbox::{Effect, Slot};
use super::transport::ClientLink;
use super::workloads::{INITIAL_BALANCE, WorkloadProfile, decode_balance};
use super::{deletions, raw_pairs};
use crate::checker::isolation::{Read, Transaction};
use crate::clocks::true_ms;
use crate::trace::SECOND;

/// The longest lifetime of a GC barrier, whatever the backup requests.
const BARRIER_SECONDS_MAX: u64 = 4;
/// The timeout of a backup's requests. It is short, so that the client soon returns to its transactions.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The percentage of backups before which a file is lost.
const FILE_LOSS_PERCENT: u64 = 25;
/// The maximum number of backups in a row. Few backups succeed under faults, so more follow one that does.
const SERIES_LENGTH_MAX: usize = 4;
/// The time after which a series begins no further backup.
const SERIES_DURATION_MAX: u64 = 3 * SECOND;

/// The simulated cluster as the backup code sees it.
pub(super) struct SimBackupCluster {
    client: skerry_client::Client,
    link: Rc<ClientLink>,
    pub(super) repository: Repository,
}

impl SimBackupCluster {
    pub(super) fn new(app: &App) -> SimBackupCluster {
        let options = app.client.options().with_timeout(TIMEOUT);
        let repository = app.link.shared.repository.get_or_init(Repository::in_memory).clone();
        SimBackupCluster {
            client: app.client.with_options(options),
            link: app.link.clone(),
            repository,
        }
    }
}

impl Cluster for SimBackupCluster {
    fn client(&self) -> &skerry_client::Client {
        &self.client
    }

    fn id(&self) -> u64 {
        1
    }

    fn random(&self) -> u64 {
        splitmix64(self.link.shared.time.get())
    }

    fn check_owner(&self, check: OwnerCheck) -> CallFuture<'_, OwnerVerdict> {
        let (reply, response) = oneshot::channel();
        self.link.outbox.push(Effect::CheckOwner(check, reply));
        Box::pin(async { response.await.ok().flatten().ok_or_else(scheduler_down_error) })
    }

    fn set_barrier(
        &self,
        name: String,
        ts: u64,
        ttl: Duration,
    ) -> LocalBoxFuture<'_, Result<bool>> {
        let slot = Slot::new();
        let seconds = ttl.as_secs().min(BARRIER_SECONDS_MAX) as i64;
        Box::pin(async move {
            // The log's barrier must protect all versions that the log has not recorded yet.
            if name == LOG_BARRIER {
                let last_segment = self.repository.search_log(|_| false).await?.last_early;
                if last_segment.is_some_and(|last_segment| last_segment.ts < ts) {
                    self.link.report_violation(format!("the barrier at {ts} has passed the log"));
                }
            }

            let name = if name == LOG_BARRIER { LOG_BARRIER } else { "backup" };
            self.link.outbox.push(Effect::SetBarrier(name, ts.into(), seconds, slot.clone()));
            slot.take().await.ok_or_else(scheduler_down_error)
        })
    }

    fn range_deletions<'a>(
        &'a self,
        range: KeyBounds<'a>,
        ts: u64,
    ) -> LocalBoxFuture<'a, Result<Vec<RangeDeletion>>> {
        let (reply, response) = oneshot::channel();
        self.link.outbox.push(Effect::ListDeletions(RangeDeletion::new(range, ts), reply));
        Box::pin(async { response.await.ok().flatten().ok_or_else(scheduler_down_error) })
    }

    fn metadata(&self) -> LocalBoxFuture<'_, Result<ClusterMetadata>> {
        Box::pin(async { Ok(ClusterMetadata::default()) })
    }

    fn etcd_tenants(&self) -> CallFuture<'_, Vec<EtcdTenantInfo>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn etcd_changes(&self, _: ChangesRequest) -> CallFuture<'_, ChangesResponse> {
        unreachable!("no tenant is listed")
    }

    fn export_etcd(&self, _: ExportRequest) -> LocalBoxStream<'_, Result<ExportResponse>> {
        unreachable!("no tenant is listed")
    }
}

fn scheduler_down_error() -> Error {
    skerry_client::Error::Busy("the scheduler is unavailable".into()).into()
}

/// Makes a series of backups, with range deletions in between.
pub(super) async fn back_up(app: &mut App, profile: &WorkloadProfile) {
    let shared = app.link.shared.clone();
    let deadline = shared.time.get() + SERIES_DURATION_MAX;
    for _ in 0..SERIES_LENGTH_MAX {
        if !back_up_once(app, profile).await
            || !shared.has_active_clients.get()
            || shared.time.get() > deadline
        {
            return;
        }
        deletions::write_and_delete(app).await;
    }
}

/// Tries to make one backup, and checks it. Returns whether it was completed.
async fn back_up_once(app: &mut App, profile: &WorkloadProfile) -> bool {
    let result = create_and_check(app, profile).await;
    match &result {
        Ok(manifest) => {
            app.link.trace(|| format!("backup {} at {}", manifest.number, Ts::from(manifest.ts)));
        }
        Err(error) if error.is_temporary() => {
            app.link.trace(|| format!("a backup failed: {error}"))
        }
        Err(Error::Cluster(skerry_client::Error::TooOld(_))) => app.link.count("backup: overtaken"),
        Err(error) => app.link.report_violation(format!("a backup failed: {error}")),
    }
    result.is_ok()
}

/// Creates a backup, and checks its contents at several restore points.
async fn create_and_check(app: &mut App, profile: &WorkloadProfile) -> Result<Manifest> {
    let cluster = SimBackupCluster::new(app);
    let repository = &cluster.repository;
    let options = BackupOptions {
        next_within: Duration::from_secs(app.rng.below(BARRIER_SECONDS_MAX + 1)),
        ..BackupOptions::default()
    };
    if app.rng.percent(FILE_LOSS_PERCENT) {
        lose_file(app, repository).await?;
    }

    let started_at = app.link.shared.time.get();
    let result =
        create(&cluster, repository, &StoreWorkers::default(), options, &ProgressMeter::silent())
            .await;
    record_attempt(app, repository, result.as_ref().err()).await;
    let report = result?;
    count_backup_events(app, &report);
    let manifest = report.manifest;

    // The raw check needs the previous backup, so it precedes expiry. The restores follow, to show that expiry has
    // deleted no file that they need.
    check_raw(app, started_at, repository, &manifest).await?;
    if app.rng.percent(20) && expire(repository, manifest.earliest_ts(), 1).await?.files > 0 {
        app.link.count("backup: expired");
    }

    let mut reads = Vec::new();
    for ts in choose_restore_points(app, repository, &manifest).await? {
        let moment = Moment::new(repository, &manifest, ts)?;
        let gaps: Vec<_> = moment.gaps().cloned().collect();
        let pairs = pairs_at(&moment).await?;
        reads.extend(check_restored_pairs(app, profile, ts.into(), &gaps, &pairs));
        app.link.count("backup: moment restored");

        if ts == manifest.ts {
            if let Some(gap) = gaps.first() {
                app.link.report_violation(format!("a backup has {gap:?} at its own timestamp"));
            }
            app.link.shared.backup_log.borrow_mut().backup = Some((ts, pairs));
        }
    }
    add_to_history(app, reads).await;
    Ok(manifest)
}

/// Adds restored values to the history as a read-only transaction. Returns its start timestamp, which is new, so that
/// no writing transaction has the same one.
pub(super) async fn add_to_history(app: &App, reads: Vec<Read>) -> Ts {
    let start_ts = app.link.outbox.timestamp().await;
    let restore =
        Transaction { client: app.number, ended: u64::MAX, start_ts, reads, ..Default::default() };
    app.link.shared.history.borrow_mut().push(restore);
    start_ts
}

/// Checks the raw pairs at a backup's timestamp, and that just before it they are those of the previous backup.
async fn check_raw(
    app: &App,
    started_at: u64,
    repository: &Repository,
    manifest: &Manifest,
) -> Result<()> {
    let raw_at = async |manifest: &Manifest, ts| {
        pairs_at(&Moment::new(repository, manifest, ts)?).await.map(raw_pairs::filter_raw)
    };
    raw_pairs::check(app, started_at, &raw_at(manifest, manifest.ts).await?);

    if let Some((since, previous)) =
        manifest.since.zip(repository.manifest(manifest.number - 1).await?)
        && raw_at(manifest, manifest.ts - 1).await? != raw_at(&previous, since).await?
    {
        app.link.report_violation("raw pairs change between two backups".to_string());
    }
    Ok(())
}

/// Deletes a random data file of the newest backup.
async fn lose_file(app: &mut App, repository: &Repository) -> Result<()> {
    let newest = repository.newest_manifest().await?;
    let files: Vec<_> = newest.iter().flat_map(Manifest::files).collect();
    let Some(file) = app.rng.choose(&files) else { return Ok(()) };
    app.link.trace(|| format!("the file {} is lost", file.name));
    repository.delete_data_file(&file.name).await
}

/// Records an attempt for the health check, as a backup schedule does, and whether the newest backup can be restored.
async fn record_attempt(app: &App, repository: &Repository, error: Option<&Error>) {
    let restore = async {
        let Some(newest) = repository.newest_manifest().await? else { return Ok(()) };
        pairs_at(&Moment::new(repository, &newest, newest.ts)?).await.map(drop)
    };
    let corruption = restore.await.err().map(|error| error.to_string());

    let now_ms = true_ms(app.link.shared.time.get());
    let error = error.map(Error::to_string);
    let status =
        BackupStatus { began_ms: now_ms, ended_ms: now_ms, error, ..BackupStatus::default() };
    app.link.shared.last_backup.replace(Some((status, corruption)));
}

/// Counts the rare paths that a backup has taken.
fn count_backup_events(app: &App, report: &BackupReport) {
    let BackupReport { manifest, is_resumed, .. } = report;
    let events = [
        ("backup: incremental", manifest.since.is_some()),
        ("backup: full again", manifest.since.is_none() && manifest.number > 1),
        ("backup: lost file replaced", !manifest.corrupted.is_empty()),
        ("backup: resumed", *is_resumed),
        (
            "backup: raw layer added",
            manifest.pieces.iter().any(|piece| is_raw(piece.space) && piece.layers.len() > 1),
        ),
        ("backup: piece retired", !manifest.retired.is_empty()),
        ("backup: layer added", manifest.pieces.iter().any(|piece| piece.layers.len() > 1)),
    ];
    for (event, has_happened) in events {
        if has_happened {
            app.link.count(event);
        }
    }
}

/// Chooses the timestamps to restore: the backup's earliest and latest, a random one, and those at and just before a
/// few commits and range deletions.
async fn choose_restore_points(
    app: &mut App,
    repository: &Repository,
    manifest: &Manifest,
) -> Result<Vec<u64>> {
    let first_ts = manifest.earliest_ts();
    let last_ts = manifest.ts;
    let mut commits = Vec::new();
    for file in manifest.files() {
        commits.extend(repository.read_records(file).await?.iter().map(|record| record.commit_ts));
    }
    commits.retain(|commit_ts| *commit_ts > first_ts);
    app.rng.shuffle(&mut commits);

    let model = app.link.shared.deletions.borrow();
    let deletions = model
        .announced
        .iter()
        .map(|deletion| deletion.ts)
        .filter(|ts| first_ts < *ts && *ts <= last_ts);
    let around_changes =
        commits.into_iter().take(3).chain(deletions.rev().take(2)).flat_map(|ts| [ts - 1, ts]);
    let random_ts = first_ts + app.rng.below(last_ts - first_ts + 1);

    let mut restore_points: Vec<u64> =
        around_changes.chain([first_ts, random_ts, last_ts]).collect();
    restore_points.sort_unstable();
    restore_points.dedup();
    Ok(restore_points)
}

/// Reads all pairs that a restore to `moment` would write.
async fn pairs_at(moment: &Moment<'_>) -> Result<BTreeMap<Bytes, Bytes>> {
    let mut pairs = BTreeMap::new();
    for piece in &moment.pieces {
        let add_records = async |records: Vec<Record>| {
            for Record { key, value, .. } in records {
                assert!(pairs.insert(key, value).is_none(), "a key is restored twice");
            }
            Ok(())
        };
        moment.read(piece, add_records).await?;
    }
    Ok(pairs)
}

/// Checks the total of the restored accounts, and hands the keys of [`deletions`] to their model. Returns a read of
/// each workload key. Keys in `gaps` are left out, because the backup does not know their values.
pub(super) fn check_restored_pairs(
    app: &App,
    profile: &WorkloadProfile,
    read_ts: Ts,
    gaps: &[Gap],
    pairs: &BTreeMap<Bytes, Bytes>,
) -> Vec<Read> {
    let is_known = |key: &Bytes| gaps.iter().all(|gap| !gap.bounds().contains(&encode_bytes(key)));
    if !gaps.is_empty() {
        app.link.count("backup: moment with a gap");
    }

    let balances = profile.accounts.iter().filter_map(|key| pairs.get(key));
    let balances: Vec<u64> = balances.map(|value| decode_balance(value)).collect();
    let can_check_total = !balances.is_empty() && profile.accounts.iter().all(is_known);
    if can_check_total
        && balances.iter().sum::<u64>() != INITIAL_BALANCE * profile.accounts.len() as u64
    {
        app.link.report_violation(format!("a backup has the balances {balances:?} at {read_ts}"));
    }

    let read =
        |key: Bytes| Read { found: pairs.get(&key).cloned(), key, read_ts, is_key_only: false };
    let deletion_keys = deletions::KEYS.into_iter().map(Bytes::from).filter(is_known);
    app.link.shared.deletions.borrow_mut().restored_reads.extend(deletion_keys.map(read));
    profile.keys().into_iter().filter(is_known).map(read).collect()
}
