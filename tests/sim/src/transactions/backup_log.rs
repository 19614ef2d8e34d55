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
use skerry_backup::log::{Erased, Head, Pace, Position, Replay, Write, record};
use skerry_backup::manifest::is_raw;
use skerry_backup::{Error, Meter, Repository, Result};
use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;

use super::backups::{Simulated, add_to_history, check};
use super::client::App;
use super::raw_pairs;
use super::workloads::Profile;
use crate::checker::isolation::Read;
use crate::trace::SECOND;

type Pairs = BTreeMap<Bytes, Bytes>;

#[derive(Default)]
pub(super) struct Model {
    /// Whether this run has a log.
    pub(super) is_on: bool,
    /// The timestamp and the pairs of the newest backup.
    pub(super) backup: Option<(u64, Pairs)>,
    /// With the timestamp of the backup that it began with.
    standby: Option<(u64, Position, Pairs)>,
    /// Timestamps, each with a simulated time before it.
    times: BTreeMap<u64, u64>,
}

pub(super) async fn record_for_a_while(app: &mut App, profile: &Profile) {
    let (cluster, link) = (Simulated::of(app), app.link.clone());
    let interval = Duration::from_millis(app.rng.between(200, 900));
    let pace = Pace { interval, segment_bytes: app.rng.between(1_000, 20_000) as usize };
    let end = link.outbox.pause(app.rng.between(SECOND, 6 * SECOND));
    let report = async |head: &Head, _| {
        link.trace(format!("segment {} reaches {}", head.number, head.ts));
        if head.number > 1 && head.opened_ts == head.since {
            link.count("log: begun anew");
        }
        match restore_and_follow(app, profile, &cluster.repository, head).await {
            Ok(reads) => {
                let (time, ts) = (link.shared.time.get(), add_to_history(app, reads).await);
                link.shared.log.borrow_mut().times.insert(ts.get(), time);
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
    profile: &Profile,
    repository: &Repository,
    head: &Head,
) -> Result<Vec<Read>> {
    let (shared, mut reads) = (app.link.shared.clone(), Vec::new());
    let mut standby = shared.log.borrow_mut().standby.take().filter(|it| it.0 >= head.since);
    let backup = shared.log.borrow().backup.clone();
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
        && let Some(replay) = position.next(repository, usize::MAX).await?
    {
        let reached = apply(app, profile, repository, replay, pairs, &mut reads).await?;
        // Otherwise it is killed before it records its position.
        if app.rng.percent(80) {
            *position = reached;
        }
        let time = shared.log.borrow().times.range(..=head.raw_ts).next_back().map(|it| *it.1);
        if let Some(time) = time.filter(|_| *backup_ts <= head.raw_ts && head.number <= replay.last)
        {
            raw_pairs::check_acknowledged(app, time, &raw_pairs::among(pairs.clone()));
        }
        app.link.count("log: standby checked");
    }
    shared.log.borrow_mut().standby = standby;
    Ok(reads)
}

async fn apply(
    app: &mut App,
    profile: &Profile,
    repository: &Repository,
    replay: Replay,
    pairs: &mut Pairs,
    reads: &mut Vec<Read>,
) -> Result<Position> {
    let memory = app.rng.between(3_000, 30_000) as usize;
    let write = async |write| {
        match write {
            Write::Records(_, records) => {
                for record in records {
                    pairs.remove(&record.key);
                    pairs.extend((!record.is_delete).then_some((record.key, record.value)));
                }
            }
            Write::Erase(
                space @ (Space::Raw | Space::Transactional),
                Erased { start, end, .. },
            ) => {
                let range = KeyBounds::new(&start, &end);
                pairs.retain(|key, _| raw_pairs::has(key) != is_raw(space) || !range.contains(key));
                app.link.count(if is_raw(space) { "log: raw reload" } else { "log: range erased" });
            }
            Write::Erase(..) | Write::Tenant(_) => {}
        }
        Ok(())
    };
    let replayed = replay.run(repository, memory, &Meter::silent(), write).await?;
    let gaps = Vec::from_iter(replayed.gaps.iter().map(Erased::gap));
    reads.extend(check(app, profile, replay.ts.into(), &gaps, pairs));
    Ok(replayed.position)
}
