//! A continuous backup, which runs in half of the seeds with [backups](super::backups).
//!
//! One client records the log for a few seconds at a time. Sometimes a second one does too, like a deposed scheduler.
//! After each segment, a standby may replay more of the log, and a random point in time may be restored. Both get a
//! small memory budget, and their data is checked like that of a backup.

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

/// Identifies the refusal that a recorder gets if another one has written its segment. That error has no kind.
const DEPOSED_TEXT: &str = "another scheduler";

type Pairs = BTreeMap<Bytes, Bytes>;

/// The state of the continuous backup that survives client crashes.
#[derive(Default)]
pub(super) struct BackupLogModel {
    /// Whether this run has a log.
    pub(super) is_enabled: bool,
    /// The timestamp and the pairs of the newest backup.
    pub(super) backup: Option<(u64, Pairs)>,
    standby: Option<Standby>,
    /// Maps timestamps to a simulated time at which they had not been issued yet.
    times: BTreeMap<u64, u64>,
}

/// An in-memory copy of the cluster that follows the log.
struct Standby {
    /// The timestamp of the backup from which the standby started.
    backup_ts: u64,
    /// Where its next replay begins.
    position: LogPosition,
    pairs: Pairs,
}

/// Records the log for a few seconds, and checks it after each segment.
pub(super) async fn record_for_a_while(app: &mut App, profile: &WorkloadProfile) {
    let cluster = SimBackupCluster::new(app);
    let link = app.link.clone();
    let interval = Duration::from_millis(app.rng.between(200, 900));
    let policy = FlushPolicy { interval, segment_bytes: app.rng.between(1_000, 20_000) as usize };
    let timer = link.outbox.sleep(app.rng.between(SECOND, 6 * SECOND));

    let on_segment = async |header: &SegmentHeader, _| {
        link.trace(|| format!("segment {} reaches {}", header.number, header.ts));
        if header.number > 1 && header.opened_ts == header.since {
            link.count("log: begun anew");
        }
        match restore_and_follow(app, profile, &cluster.repository, header).await {
            Ok(reads) => {
                let time = link.shared.time.get();
                let ts = add_to_history(app, reads).await;
                link.shared.backup_log.borrow_mut().times.insert(ts.get(), time);
            }
            Err(error) => link.report_violation(format!("the log cannot be replayed: {error}")),
        }
    };

    let recording = pin!(record(&cluster, &cluster.repository, policy, on_segment));
    let Either::Left((Err(error), _)) = select(recording, pin!(timer)).await else { return };
    match error {
        Error::Refused(reason) if reason.contains(DEPOSED_TEXT) => link.count("log: deposed"),
        Error::Cluster(skerry_client::Error::TooOld(_)) => {}
        error if error.is_temporary() => {}
        error => link.report_violation(format!("recording the log failed: {error}")),
    }
}

/// May restore a random point in time, and may advance the standby, after the segment with `header` was written.
/// Returns the resulting values as reads for the history.
async fn restore_and_follow(
    app: &mut App,
    profile: &WorkloadProfile,
    repository: &Repository,
    header: &SegmentHeader,
) -> Result<Vec<Read>> {
    let shared = app.link.shared.clone();
    let mut reads = Vec::new();

    // A standby whose backup is older than the start of the log cannot follow it.
    let standby = shared.backup_log.borrow_mut().standby.take();
    let mut standby = standby.filter(|standby| standby.backup_ts >= header.since);

    let backup = shared.backup_log.borrow().backup.clone();
    if let Some((backup_ts, mut pairs)) = backup
        && (header.since..header.ts).contains(&backup_ts)
        && (standby.is_none() || app.rng.percent(20))
    {
        let restore_ts = backup_ts + 1 + app.rng.below(header.ts - backup_ts);
        let Some(replay) = Replay::find(repository, backup_ts, Some(restore_ts)).await? else {
            return Err(Error::Refused(format!("timestamp {restore_ts} is not in the log")));
        };
        standby.get_or_insert(Standby { backup_ts, position: replay.from, pairs: pairs.clone() });
        apply(app, profile, repository, replay, &mut pairs, &mut reads).await?;
        app.link.count("log: moment restored");
    }

    if let Some(Standby { backup_ts, position, pairs }) = &mut standby
        && position.last < header.number
        && app.rng.percent(70)
        && let Some(replay) = position.next_replay(repository, usize::MAX).await?
    {
        let new_position = apply(app, profile, repository, replay, pairs, &mut reads).await?;
        // Sometimes the standby crashes before it saves its position, and so replays the same segments again.
        if app.rng.percent(80) {
            *position = new_position;
        }

        // Once it has replayed this segment, it must have the raw writes that were acknowledged before `raw_ts`.
        let time = shared
            .backup_log
            .borrow()
            .times
            .range(..=header.raw_ts)
            .next_back()
            .map(|(_, time)| *time);
        if let Some(time) = time
            && *backup_ts <= header.raw_ts
            && header.number <= replay.last
        {
            raw_pairs::check_acknowledged(app, time, &raw_pairs::filter_raw(pairs.clone()));
        }
        app.link.count("log: standby checked");
    }

    shared.backup_log.borrow_mut().standby = standby;
    Ok(reads)
}

/// Replays a part of the log onto `pairs`, checks them, and adds them to `reads`. Returns the position reached.
async fn apply(
    app: &mut App,
    profile: &WorkloadProfile,
    repository: &Repository,
    replay: Replay,
    pairs: &mut Pairs,
    reads: &mut Vec<Read>,
) -> Result<LogPosition> {
    let memory_budget = app.rng.between(3_000, 30_000) as usize;
    let write = async |write| {
        match write {
            ReplayWrite::Records(_, records) => {
                for record in records {
                    if record.is_delete {
                        pairs.remove(&record.key);
                    } else {
                        pairs.insert(record.key, record.value);
                    }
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

    let replayed = replay.run(repository, memory_budget, &ProgressMeter::silent(), write).await?;
    let gaps: Vec<_> = replayed.gaps.iter().map(DeletedRange::gap).collect();
    reads.extend(check_restored_pairs(app, profile, replay.ts.into(), &gaps, pairs));
    Ok(replayed.position)
}
