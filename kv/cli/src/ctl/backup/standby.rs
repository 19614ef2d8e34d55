//! A standby: `ctl backup restore --follow` and `ctl backup promote`. `docs/operate/standby.md` is the guide.
//!
//! 1. A command becomes the cluster's *writer*: it puts a random id into the scheduler's [`Standby`] record. Stores
//!    hear of it with their next heartbeat, and then refuse every request without that id.
//! 2. It restores the newest backup, and leaves etcd's tenants closed.
//! 3. It replays the new segments up to their checkpoint, and then records its position. So a command that is killed
//!    repeats at most one step, and a promotion never has to undo anything.
//! 4. `promote` takes over, replays the rest, raises the timestamps, opens the tenants, and deletes the record.
//!
//! **Invariant.** Unless forced, a cluster is opened only at a checkpoint. No earlier writer changes it afterwards.
//! Checked by `a_half_restored_standby_opens_only_with_its_repository` and
//! `a_standby_follows_through_kills_and_is_promoted`.
//!
//! What it does not do: it has no link to the other cluster, and so cannot stop it.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::json;
use skerry_backup::Error::{Corrupted, Refused};
use skerry_backup::log::{MEMORY_BYTES, Position, Replay};
use skerry_backup::{Manifest, Meter, Repository};
use skerry_base::time::{Clock as _, entropy};
use skerry_client::grpc::SchedulerClient;
use skerry_proto::backuppb::cut_request::Step;
use skerry_proto::metapb::Store;
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::format;
use skerry_scheduler::health::backup_log::{LogStatus, REFUSAL, STANDBY_KEY, Standby};
use tokio::time::{sleep, timeout};

use super::etcd::unwritten;
use super::mirror::Mirror;
use super::place::Place;
use super::prepare::succeed;
use crate::backup::{Connected, note_segment, time_of};
use crate::ctl::answer::{Answer, passed_through};
use crate::ctl::gauge::with_gauge;
use crate::error::{Error, Result};

/// How often it asks for the next segment, and after how many times in vain it looks whether that is lost.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLLS_PER_CHECK: u32 = 30;
/// How long a store has to hear of the writer, and how often it is asked.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);
const STORE_PAUSE: Duration = Duration::from_millis(100);
/// Keeps the record within the scheduler's limit.
const UNREAD_MAX: usize = 200;

#[derive(Debug, Args)]
pub(crate) struct Promotion {
    /// The key of the backups; default: the file that `restore --follow` has named
    #[arg(long, value_name = "FILE", env = "SKERRY_BACKUP_KEY_FILE")]
    key_file: Option<PathBuf>,
    /// Do without the rest of the log, if that cannot be read
    #[arg(long)]
    as_is: bool,
    /// Even if the standby was interrupted amid its writes, and may have half a transaction or tenant
    #[arg(long, requires = "as_is")]
    force: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
enum Stage {
    #[default]
    Erasing,
    Restoring,
    /// A step may be half written.
    Replaying,
    AtCheckpoint,
    Opening,
}

/// With all that a promotion needs if the repository is gone.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    stage: Stage,
    key_file: Option<PathBuf>,
    /// The number and the timestamp of the backup that it began with.
    backup: (u64, u64),
    position: Position,
    clock_lead_ms: u64,
    /// The highest revision of any tenant.
    revision: i64,
    /// The tenants of which the log has only the names. They must not be opened empty.
    unread: Vec<String>,
}

struct Writer {
    cluster: Connected,
    record: Standby<Progress>,
    /// Another command has taken over.
    is_deposed: bool,
}

pub(super) async fn get(scheduler: &SchedulerClient) -> Result<Option<Standby<Progress>>> {
    Ok(scheduler.etcd_get(STANDBY_KEY).await?.map(|it| serde_json::from_slice(&it)).transpose()?)
}

/// Fails for a standby, which would refuse this command only later and less clearly.
pub(super) async fn refuse_if_standby(cluster: &Connected) -> Result<()> {
    match cluster.scheduler.etcd_get(STANDBY_KEY).await {
        Ok(Some(_)) => Err(Error(REFUSAL.to_string())),
        _ => Ok(()),
    }
}

/// Runs until another command takes over, or the log cannot be followed.
pub(super) async fn follow(
    cluster: Connected,
    place: &Place,
    restart: bool,
    bytes_per_second: u64,
    is_json: bool,
) -> Result<Answer> {
    let (repository, Place { url, key_file }) = (place.open()?, place.absolute()?);
    let found = get(&cluster.scheduler).await?;
    let start = match &found {
        Some(_) if !restart => None,
        _ => Some(first_record(&cluster, &repository, &url, found.is_some()).await?),
    };
    let choose = |now: Option<Standby<Progress>>| {
        let is_opening = now.as_ref().is_some_and(|it| it.progress.stage == Stage::Opening);
        let is_unchanged = now.is_some() == found.is_some() && !is_opening;
        let record = start.clone().or(now).filter(|_| is_unchanged);
        let mut record = record.ok_or_else(|| {
            Error("another command is promoting this cluster, or has begun to follow".into())
        })?;
        if record.log.url != url {
            let other = record.log.url;
            return Err(Error(format!(
                "this cluster is a standby of {other}; --restart erases it"
            )));
        }
        record.progress.key_file = key_file.clone();
        Ok(record)
    };
    let mut writer = Writer::take_over(cluster, choose).await?;
    eprintln!("This cluster is a standby of {url}. `skerry ctl backup promote` opens it.");
    let mut idle_polls = 0;
    while !writer.is_deposed {
        let checks_end = idle_polls % POLLS_PER_CHECK == POLLS_PER_CHECK - 1;
        match writer.step(&repository, checks_end, bytes_per_second, is_json).await {
            Ok(true) => {
                idle_polls = 0;
                continue;
            }
            Ok(false) => drop(writer.load().await),
            Err(error) => writer.on_error(&error).await?,
        }
        idle_polls += 1;
        sleep(POLL_INTERVAL).await;
    }
    Ok(passed_through("another command has taken over the standby".into()))
}

pub(super) async fn promote(
    cluster: Connected,
    Promotion { key_file, as_is, force }: Promotion,
    is_json: bool,
) -> Result<Answer> {
    let choose = |found: Option<_>| found.ok_or_else(|| Error("this cluster is no standby".into()));
    let mut writer = Writer::take_over(cluster, choose).await?;
    let Standby { log, progress, .. } = writer.record.clone();
    if !as_is && progress.stage != Stage::Opening {
        let rest = async {
            let repository =
                Place { url: log.url, key_file: key_file.or(progress.key_file) }.open()?;
            while writer.step(&repository, true, 0, is_json).await? {}
            Ok(())
        };
        let advice = "The cluster is still a standby, and no command follows the log any more; --as-is opens it \
                      without the rest";
        rest.await.map_err(|Error(reason)| Error(format!("{reason}. {advice}")))?;
    }
    let Progress { stage, position, clock_lead_ms, revision, unread, .. } =
        writer.record.progress.clone();
    if !force && ![Stage::AtCheckpoint, Stage::Opening].contains(&stage) {
        let reason = "the standby may have half a transaction, and needs its repository to finish; or add --force";
        return Err(Error(reason.to_string()));
    }
    writer.save(Stage::Opening).await?;
    let cluster = &writer.cluster;
    succeed(cluster, position.closed_ts, clock_lead_ms).await?;
    for tenant in cluster.etcd.list().await? {
        if !unread.contains(&tenant.name) && tenant.state != "deleting" {
            cluster.etcd.open(tenant.id, revision).await?;
        }
    }
    cluster.scheduler.etcd_delete(STANDBY_KEY).await?;
    writer.wait_for_stores(0).await?;
    let mut text = match writer.record.log.ts {
        0 => "promoted, with only a part of its backup\n".to_string(),
        ts => format!("promoted, with all changes up to {}\n", time_of(ts)),
    };
    text.extend(
        unread
            .iter()
            .map(|it| format!("The etcd tenant {it} was not yet copied, and stays closed.\n")),
    );
    let json =
        json!({ "ts": position.ts, "segment": position.last, "closed_etcd_tenants": unread });
    Ok(Answer { text, json })
}

/// Makes every check before the cluster refuses its clients.
async fn first_record(
    cluster: &Connected,
    repository: &Repository,
    url: &str,
    is_standby: bool,
) -> Result<Standby<Progress>> {
    let manifest = repository.find(None).await?;
    let refusal = match () {
        () if cluster.format < format::LOG => Some("before `skerry ctl upgrade finish`"),
        () if cluster.id == manifest.cluster_id => Some("of itself"),
        () if cluster.client.keyspace().is_some() != manifest.has_keyspaces() => {
            Some("of one with another API version")
        }
        () if !is_standby && !Mirror::open(cluster, repository).await?.is_empty().await? => {
            Some("while it has keys or etcd tenants")
        }
        () => None,
    };
    if let Some(refusal) = refusal {
        return Err(Error(format!("a cluster cannot become a standby {refusal}")));
    }
    let (manifest, position) = first_position(repository, manifest).await?;
    let revision = manifest.etcd_tenants.iter().map(|it| it.revision).fold(1, i64::max);
    let (backup, reached_ms) = ((manifest.number, manifest.ts), cluster.clock.wall_ms());
    Ok(Standby {
        writer: 0,
        log: LogStatus { url: url.to_string(), reached_ms, ..LogStatus::default() },
        progress: Progress { backup, position, revision, ..Progress::default() },
    })
}

/// Waits until the log has passed a backup, which may have ended a moment ago.
async fn first_position(
    repository: &Repository,
    mut manifest: Manifest,
) -> Result<(Manifest, Position)> {
    for _ in 0..2 * POLLS_PER_CHECK {
        let [Some(last), _] = repository.search_log(|_| false).await? else { break };
        if manifest.ts < last.since {
            manifest = repository.find(None).await?;
        } else if manifest.ts <= last.raw_ts
            && let Some(replay) = Replay::find(repository, manifest.ts, None).await?
        {
            return Ok((manifest, replay.from));
        }
        sleep(POLL_INTERVAL).await;
    }
    let (url, number) = (repository.location(), manifest.number);
    Err(Error(format!("{url} has no log after backup {number}; `backup every` needs --log")))
}

impl Writer {
    /// Step 1. `choose` returns the new record for the one that it is given.
    async fn take_over(
        cluster: Connected,
        choose: impl Fn(Option<Standby<Progress>>) -> Result<Standby<Progress>>,
    ) -> Result<Writer> {
        loop {
            let old = cluster.scheduler.etcd_get(STANDBY_KEY).await?;
            let record = choose(old.as_deref().map(serde_json::from_slice).transpose()?)?;
            let record = Standby { writer: entropy().max(1), ..record };
            if cluster
                .scheduler
                .etcd_swap(STANDBY_KEY, old, json!(record).to_string().into())
                .await?
            {
                let mut writer = Writer { cluster, record, is_deposed: false };
                return writer.wait_for_stores(writer.record.writer).await.map(|()| writer);
            }
        }
    }

    /// A store that is down hears of the writer when it registers.
    async fn wait_for_stores(&mut self, writer: u64) -> Result<()> {
        self.cluster.set_standby_writer(writer);
        let client = &self.cluster.client;
        let wait = async |store: &Store| {
            // There is no such cut, so this changes nothing.
            let probe = || client.step_cut(StoreId::new(store.id), 1, Step::Release);
            while let Err(skerry_client::Error::Invalid(_)) = probe().await {
                sleep(STORE_PAUSE).await;
            }
        };
        let stores = self.cluster.scheduler.stores().await?;
        let _ = timeout(STORE_TIMEOUT, join_all(stores.iter().map(wait))).await;
        Ok(())
    }

    /// Returns the stored record, if it is still this writer's.
    async fn load(&mut self) -> Result<bytes::Bytes> {
        let found = self.cluster.scheduler.etcd_get(STANDBY_KEY).await?.filter(|value| {
            serde_json::from_slice(value).is_ok_and(|it: Standby| it.writer == self.record.writer)
        });
        self.is_deposed = found.is_none();
        found.ok_or_else(|| Error("another command has taken over the standby".into()))
    }

    async fn save(&mut self, stage: Stage) -> Result<()> {
        self.record.progress.stage = stage;
        loop {
            let (old, new) = (self.load().await?, json!(self.record).to_string());
            if self.cluster.scheduler.etcd_swap(STANDBY_KEY, Some(old), new.into()).await? {
                return Ok(());
            }
        }
    }

    /// Fails if trying again would not help.
    async fn on_error(&mut self, error: &skerry_backup::Error) -> Result<()> {
        let before = self.record.log.error.replace(error.to_string());
        let _ = self.save(self.record.progress.stage).await;
        if let Corrupted { .. } | Refused(_) = error {
            let advice = "--restart erases the standby, and begins with the newest backup";
            return Err(Error(format!("{error}; {advice}")));
        }
        if before != self.record.log.error && !self.is_deposed {
            eprintln!("{error}; trying again");
        }
        Ok(())
    }

    /// Steps 2 and 3. Returns whether there was anything to do.
    async fn step(
        &mut self,
        repository: &Repository,
        checks_end: bool,
        bytes_per_second: u64,
        is_json: bool,
    ) -> skerry_backup::Result<bool> {
        let Progress { stage, backup, position, .. } = self.record.progress;
        if let Stage::Erasing | Stage::Restoring = stage {
            let manifest = repository.find(Some(backup.0)).await?;
            // The last save may have failed.
            self.save(stage).await.map_err(unwritten)?;
            let cluster = &self.cluster;
            let done = with_gauge(is_json, async |meter| {
                let meter = meter.limited(cluster.client.transport(), bytes_per_second);
                let mut mirror = Mirror::open(cluster, repository).await.map_err(unwritten)?;
                match stage {
                    Stage::Erasing => mirror.erase(&manifest).await.map_err(unwritten),
                    _ => mirror.restore(&manifest, &meter).await,
                }
            });
            done.await?;
            let next = if stage == Stage::Erasing { Stage::Restoring } else { Stage::Replaying };
            return self.save(next).await.map(|()| true).map_err(unwritten);
        }
        let Some(replay) = position.next(repository, MEMORY_BYTES).await? else {
            if checks_end {
                position.check_end(repository).await?;
            }
            return Ok(false);
        };
        let head = repository.log_head(replay.last).await?;
        self.save(Stage::Replaying).await.map_err(unwritten)?;
        let meter = Meter::silent().limited(self.cluster.client.transport(), bytes_per_second);
        let mut mirror = Mirror::open(&self.cluster, repository).await.map_err(unwritten)?;
        let (progress, tenants) = (&mut self.record.progress, || head.tenants.values());
        progress.position = mirror.replay(replay, &head, &meter).await?;
        progress.clock_lead_ms = head.cluster.clock_lead_ms;
        progress.revision = tenants().map(|it| it.revision).fold(progress.revision, i64::max);
        let unread = tenants().filter(|it| it.revision == 0).take(UNREAD_MAX);
        progress.unread = unread.map(|it| it.name.clone()).collect();
        note_segment(&mut self.record.log, &head);
        // The first raw changes may be older than the backup.
        let stage = if head.raw_ts < backup.1 { Stage::Replaying } else { Stage::AtCheckpoint };
        self.save(stage).await.map(|()| true).map_err(unwritten)
    }
}
