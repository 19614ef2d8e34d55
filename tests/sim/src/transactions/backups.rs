//! Backups under all faults: the shipped code makes them through the simulated network, into a repository in memory.
//!
//! The client that makes them dies like any other, and its next life resumes. Its barrier is short, so garbage
//! collection sometimes overtakes it. After each backup, the client reads moments of it back, as a restore does:
//!
//! * The accounts of the bank must add up.
//! * Every key goes into the history as a read at that moment. So the isolation checker compares it with what was
//!   committed, once the run is over and all outcomes are known.
//! * The keys that are deleted by range go to the model of [`deletions`], and raw ones to that of [`raw_pairs`].
//!
//! Sometimes a file of the newest backup is lost. The next backup must be whole all the same.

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

/// No barrier lasts longer, whatever the backup asks for.
const BARRIER_SECONDS_MAX: u64 = 4;
/// Short enough for the client to go on with its transactions after a while.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The percentage of backups before which a file is lost.
const FILE_LOSS_PERCENT: u64 = 25;
/// Few backups succeed under faults. So one that does is followed by others, up to this number and time.
const SERIES_MAX: (usize, u64) = (4, 3 * SECOND);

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
        let (reply, answer) = oneshot::channel();
        self.link.outbox.push(Effect::CheckOwner(check, reply));
        Box::pin(async { answer.await.ok().flatten().ok_or_else(scheduler_down_error) })
    }

    fn set_barrier(
        &self,
        name: String,
        ts: u64,
        time: Duration,
    ) -> LocalBoxFuture<'_, Result<bool>> {
        let slot = Slot::new();
        let seconds = time.as_secs().min(BARRIER_SECONDS_MAX) as i64;
        Box::pin(async move {
            if name == LOG_BARRIER {
                let [last, _] = self.repository.search_log(|_| false).await?;
                if last.is_some_and(|last| last.ts < ts) {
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
        let (reply, answer) = oneshot::channel();
        self.link.outbox.push(Effect::ListDeletions(RangeDeletion::new(range, ts), reply));
        Box::pin(async { answer.await.ok().flatten().ok_or_else(scheduler_down_error) })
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
    skerry_client::Error::Busy("the scheduler is away".into()).into()
}

/// Makes a series of backups, with range deletions in between.
pub(super) async fn back_up(app: &mut App, profile: &WorkloadProfile) {
    let shared = app.link.shared.clone();
    let end = shared.time.get() + SERIES_MAX.1;
    for _ in 0..SERIES_MAX.0 {
        if !back_up_once(app, profile).await
            || !shared.has_active_clients.get()
            || shared.time.get() > end
        {
            return;
        }
        deletions::write_and_delete(app).await;
    }
}

/// Tries to make one backup, and checks it. Returns whether it was completed.
async fn back_up_once(app: &mut App, profile: &WorkloadProfile) -> bool {
    let cluster = SimBackupCluster::new(app);
    let repository = cluster.repository.clone();
    let next_within = Duration::from_secs(app.rng.below(BARRIER_SECONDS_MAX + 1));
    let checked = async {
        let options = BackupOptions { next_within, ..BackupOptions::default() };
        if app.rng.percent(FILE_LOSS_PERCENT) {
            lose_file(app, &repository).await?;
        }
        let began = app.link.shared.time.get();
        let created = create(
            &cluster,
            &repository,
            &StoreWorkers::default(),
            options,
            &ProgressMeter::silent(),
        )
        .await;
        record_attempt(app, &repository, created.as_ref().err()).await;
        let created = created?;
        count_backup_events(app, &created);
        let manifest = created.manifest;
        check_raw(app, began, &repository, &manifest).await?;
        if app.rng.percent(20) && expire(&repository, manifest.earliest_ts(), 1).await?.files > 0 {
            app.link.count("backup: expired");
        }
        let mut reads = Vec::new();
        for ts in choose_restore_points(app, &repository, &manifest).await? {
            let moment = Moment::new(&repository, &manifest, ts)?;
            let gaps: Vec<_> = moment.gaps().cloned().into_iter().collect();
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
        Ok::<_, Error>(manifest)
    };
    let checked = checked.await;
    match &checked {
        Ok(manifest) => {
            app.link.trace(format!("backup {} at {}", manifest.number, Ts::from(manifest.ts)))
        }
        Err(error) if error.is_temporary() => app.link.trace(format!("a backup fails: {error}")),
        Err(Error::Cluster(skerry_client::Error::TooOld(_))) => app.link.count("backup: overtaken"),
        Err(error) => app.link.report_violation(format!("a backup fails: {error}")),
    }
    checked.is_ok()
}

/// Returns their timestamp, which no transaction that writes can have.
pub(super) async fn add_to_history(app: &App, reads: Vec<Read>) -> Ts {
    let start_ts = app.link.outbox.timestamp().await;
    let client = app.number;
    let ended = u64::MAX;
    let restore =
        Transaction { client, began: 0, ended, start_ts, reads, writes: vec![], commit_ts: None };
    app.link.shared.history.borrow_mut().push(restore);
    start_ts
}

/// Checks the raw pairs at a backup's timestamp, and that just before it they are those of the previous backup.
async fn check_raw(
    app: &App,
    began: u64,
    repository: &Repository,
    manifest: &Manifest,
) -> Result<()> {
    let raw_at = async |manifest: &Manifest, ts| {
        pairs_at(&Moment::new(repository, manifest, ts)?).await.map(raw_pairs::filter_raw)
    };
    raw_pairs::check(app, began, &raw_at(manifest, manifest.ts).await?);
    if let Some((since, previous)) =
        manifest.since.zip(repository.manifest(manifest.number - 1).await?)
        && raw_at(manifest, manifest.ts - 1).await? != raw_at(&previous, since).await?
    {
        app.link.report_violation("raw pairs change between two backups".to_string());
    }
    Ok(())
}

async fn lose_file(app: &mut App, repository: &Repository) -> Result<()> {
    let newest = repository.newest_manifest().await?;
    let files: Vec<_> = newest.iter().flat_map(Manifest::files).collect();
    let Some(file) = app.rng.choose(&files) else { return Ok(()) };
    app.link.trace(format!("the file {} is lost", file.name));
    repository.delete_data_file(&file.name).await
}

/// Records an attempt for the verdict on health, as a schedule does, and whether the newest backup can be restored.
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

fn count_backup_events(app: &App, BackupReport { manifest, is_resumed, .. }: &BackupReport) {
    let events = [
        ("backup: incremental", manifest.since.is_some()),
        ("backup: full again", manifest.since.is_none() && manifest.number > 1),
        ("backup: lost file replaced", !manifest.corrupted.is_empty()),
        ("backup: resumed", *is_resumed),
        (
            "backup: raw layer added",
            manifest.pieces.iter().any(|it| is_raw(it.space) && it.layers.len() > 1),
        ),
        ("backup: piece retired", !manifest.retired.is_empty()),
        ("backup: layer added", manifest.pieces.iter().any(|piece| piece.layers.len() > 1)),
    ];
    for (it, _) in events.into_iter().filter(|(_, has_happened)| *has_happened) {
        app.link.count(it);
    }
}

/// Chooses both ends of the backup's time, a random moment, and both sides of a few commits and deletions.
async fn choose_restore_points(
    app: &mut App,
    repository: &Repository,
    manifest: &Manifest,
) -> Result<Vec<u64>> {
    let first = manifest.earliest_ts();
    let last = manifest.ts;
    let mut commits = Vec::new();
    for file in manifest.files() {
        commits.extend(repository.read_records(file).await?.iter().map(|record| record.commit_ts));
    }
    commits.retain(|commit_ts| *commit_ts > first);
    app.rng.shuffle(&mut commits);
    let model = app.link.shared.deletions.borrow();
    let deletions = model.announced.iter().map(|it| it.ts).filter(|ts| first < *ts && *ts <= last);
    let beside =
        commits.into_iter().take(3).chain(deletions.rev().take(2)).flat_map(|ts| [ts - 1, ts]);
    let random = first + app.rng.below(last - first + 1);
    let mut moments: Vec<u64> = beside.chain([first, random, last]).collect();
    moments.sort_unstable();
    moments.dedup();
    Ok(moments)
}

async fn pairs_at(moment: &Moment<'_>) -> Result<BTreeMap<Bytes, Bytes>> {
    let mut pairs = BTreeMap::new();
    for piece in &moment.pieces {
        let take = async |records: Vec<Record>| {
            for Record { key, value, .. } in records {
                assert!(pairs.insert(key, value).is_none(), "a key is restored twice");
            }
            Ok(())
        };
        moment.read(piece, take).await?;
    }
    Ok(pairs)
}

/// Checks the sum of the bank. Returns what was found of the workloads' keys, but for those in gaps.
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
    let is_open = !balances.is_empty() && profile.accounts.iter().all(is_known);
    if is_open && balances.iter().sum::<u64>() != INITIAL_BALANCE * profile.accounts.len() as u64 {
        app.link.report_violation(format!("a backup has the balances {balances:?} at {read_ts}"));
    }
    let read = |key: Bytes| Read { found: pairs.get(&key).cloned(), key, read_ts };
    let deleted = deletions::KEYS.into_iter().map(Bytes::from).filter(is_known);
    app.link.shared.deletions.borrow_mut().restored_reads.extend(deleted.map(read));
    profile.keys().into_iter().filter(is_known).map(read).collect()
}
