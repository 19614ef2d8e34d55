//! A continuous backup beside the [backups](super::backups), in half of their seeds.
//!
//! One client records the log for a few seconds at a time, and sometimes a second does, like a deposed scheduler. After
//! each segment a standby may take a step, and a random moment may be restored. Both have little memory, and are
//! checked like the moments of a backup.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use skerry_backup::log::{
    DeletedRange, FlushPolicy, LogPosition, Replay, ReplayWrite, SegmentHeader, record,
};
use skerry_backup::manifest::is_raw;
use skerry_backup::{Error, ProgressMeter, Repository, Result};
use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;

use super::backups::{SimBackupCluster, add_to_history, check_restored_pairs};
use super::client::App;
use super::raw_pairs;
use super::workloads::WorkloadProfile;
use crate::checker::isolation::Read;
use crate::trace::SECOND;

type Pairs = BTreeMap<Bytes, Bytes>;

#[derive(Default)]
pub(super) struct BackupLogModel {
    /// Whether this run has a log.
    pub(super) is_enabled: bool,
    /// The timestamp and the pairs of the newest backup.
    pub(super) backup: Option<(u64, Pairs)>,
    /// With the timestamp of the backup that it began with.
    standby: Option<(u64, LogPosition, Pairs)>,
    /// Timestamps, each with a simulated time before it.
    times: BTreeMap<u64, u64>,
}

pub(super) async fn record_for_a_while(app: &mut App, profile: &WorkloadProfile) {
    let cluster = SimBackupCluster::new(app);
    let link = app.link.clone();
    let interval = Duration::from_millis(app.rng.between(200, 900));
    let pace = FlushPolicy { interval, segment_bytes: app.rng.between(1_000, 20_000) as usize };
    let end = link.outbox.sleep(app.rng.between(SECOND, 6 * SECOND));
    let report = async |head: &SegmentHeader, _| {
        link.trace(format!("segment {} reaches {}", head.number, head.ts));
        if head.number > 1 && head.opened_ts == head.since {
            link.count("log: begun anew");
        }
        match restore_and_follow(app, profile, &cluster.repository, head).await {
            Ok(reads) => {
                let time = link.shared.time.get();
                let ts = add_to_history(app, reads).await;
                link.shared.backup_log.borrow_mut().times.insert(ts.get(), time);
            }
            Err(error) => link.report_violation(format!("the log cannot be replayed: {error}")),
        }
    };
    let recorded = pin!(record(&cluster, &cluster.repository, pace, report));
    let Either::Left((Err(error), _)) = select(recorded, pin!(end)).await else { return };
    match error {
        Error::Refused(reason) if reason.contains("another scheduler") => {
            link.count("log: deposed")
        }
        Error::Cluster(skerry_client::Error::TooOld(_)) => {}
        error if error.is_temporary() => {}
        error => link.report_violation(format!("the log fails: {error}")),
    }
}

async fn restore_and_follow(
    app: &mut App,
    profile: &WorkloadProfile,
    repository: &Repository,
    head: &SegmentHeader,
) -> Result<Vec<Read>> {
    let shared = app.link.shared.clone();
    let mut reads = Vec::new();
    let mut standby = shared.backup_log.borrow_mut().standby.take().filter(|it| it.0 >= head.since);
    let backup = shared.backup_log.borrow().backup.clone();
    if let Some((ts, mut pairs)) = backup.filter(|it| (head.since..head.ts).contains(&it.0))
        && (standby.is_none() || app.rng.percent(20))
    {
        let at = ts + 1 + app.rng.below(head.ts - ts);
        let replay = Replay::find(repository, ts, Some(at)).await?;
        let replay = replay.ok_or_else(|| Error::Refused(format!("it lacks the moment {at}")))?;
        standby.get_or_insert((ts, replay.from, pairs.clone()));
        apply(app, profile, repository, replay, &mut pairs, &mut reads).await?;
        app.link.count("log: moment restored");
    }
    if let Some((backup_ts, position, pairs)) = &mut standby
        && position.last < head.number
        && app.rng.percent(70)
        && let Some(replay) = position.next_replay(repository, usize::MAX).await?
    {
        let reached = apply(app, profile, repository, replay, pairs, &mut reads).await?;
        // Otherwise it is killed before it records its position.
        if app.rng.percent(80) {
            *position = reached;
        }
        let time =
            shared.backup_log.borrow().times.range(..=head.raw_ts).next_back().map(|it| *it.1);
        if let Some(time) = time.filter(|_| *backup_ts <= head.raw_ts && head.number <= replay.last)
        {
            raw_pairs::check_acknowledged(app, time, &raw_pairs::filter_raw(pairs.clone()));
        }
        app.link.count("log: standby checked");
    }
    shared.backup_log.borrow_mut().standby = standby;
    Ok(reads)
}

async fn apply(
    app: &mut App,
    profile: &WorkloadProfile,
    repository: &Repository,
    replay: Replay,
    pairs: &mut Pairs,
    reads: &mut Vec<Read>,
) -> Result<LogPosition> {
    let memory = app.rng.between(3_000, 30_000) as usize;
    let write = async |write| {
        match write {
            ReplayWrite::Records(_, records) => {
                for record in records {
                    pairs.remove(&record.key);
                    pairs.extend((!record.is_delete).then_some((record.key, record.value)));
                }
            }
            ReplayWrite::DeleteRange(
                space @ (Space::Raw | Space::Transactional),
                DeletedRange { start, end, .. },
            ) => {
                let range = KeyBounds::new(&start, &end);
                pairs.retain(|key, _| {
                    raw_pairs::is_raw_key(key) != is_raw(space) || !range.contains(key)
                });
                app.link.count(if is_raw(space) { "log: raw reload" } else { "log: range erased" });
            }
            ReplayWrite::DeleteRange(..) | ReplayWrite::Tenant(_) => {}
        }
        Ok(())
    };
    let replayed = replay.run(repository, memory, &ProgressMeter::silent(), write).await?;
    let gaps: Vec<_> = replayed.gaps.iter().map(DeletedRange::gap).collect();
    reads.extend(check_restored_pairs(app, profile, replay.ts.into(), &gaps, pairs));
    Ok(replayed.position)
}
