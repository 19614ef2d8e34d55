//! Reports the store's liveness, disk usage and regions to the scheduler.
//!
//! One task runs for the life of the store:
//!
//! 1. after every scheduler outage, it registers the store again (the address may have changed, or the scheduler
//!    restarted) and opens a new region heartbeat stream;
//! 2. on a new stream it reports all regions at once, and from then on periodically those that are awake;
//! 3. it sends store heartbeats on their own, shorter interval;
//! 4. it forwards replicas' reports as they arrive, or drops them if the stream is full: replicas report again;
//! 5. it dispatches the instructions that the scheduler sends on the stream.
//!
//! An outage is logged once when it starts and once when it ends; reads and writes continue. A scheduler of another
//! cluster gets no reports: that error needs an operator.

use std::sync::Arc;
use std::time::Duration;

use skerry_proto::{metapb, pdpb};
use slog::{Logger, error, info, warn};
use tokio::sync::mpsc;

use super::scheduler_client::{Failure, Outcome, RegionHeartbeats, SchedulerClient};

/// Supplies the contents of heartbeats.
pub trait Vitals: Send + Sync {
    /// Capacity, use and load of the store.
    fn store_stats(&self) -> pdpb::StoreStats;
    /// Prompts the leaders to report. Sleeping ones are needed only on a new stream, whose scheduler may not know them.
    fn prompt_reports(&self, sleepers: bool);
    fn registration(&self) -> metapb::Store;
    /// Handles the scheduler's response to a region heartbeat.
    fn instructed(&self, answer: pdpb::RegionHeartbeatResponse);
}

/// Heartbeat intervals.
#[derive(Clone, Copy, Debug)]
pub struct Intervals {
    pub store: Duration,
    /// For regions that have not changed.
    pub region: Duration,
}

/// The result of a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BeatResult {
    Accepted,
    Unreachable,
    /// The scheduler serves another cluster or another store, or has tombstoned this store.
    Refused,
}

/// The heartbeat task.
pub struct Heartbeats {
    scheduler: Arc<SchedulerClient>,
    vitals: Arc<dyn Vitals>,
    intervals: Intervals,
    logger: Logger,
    /// Reports from replicas. May be closed.
    reports: mpsc::Receiver<pdpb::RegionHeartbeatRequest>,
    /// Open while the scheduler answers.
    stream: Option<RegionHeartbeats>,
    /// Time until the next periodic region report.
    until_regions: Duration,
    /// The result of the last heartbeat, so that only changes are logged.
    standing: BeatResult,
}

impl Heartbeats {
    pub fn new(
        scheduler: Arc<SchedulerClient>,
        vitals: Arc<dyn Vitals>,
        intervals: Intervals,
        reports: mpsc::Receiver<pdpb::RegionHeartbeatRequest>,
        logger: Logger,
    ) -> Heartbeats {
        let until_regions = Duration::ZERO;
        Heartbeats {
            scheduler,
            vitals,
            intervals,
            logger,
            reports,
            stream: None,
            until_regions,
            standing: BeatResult::Accepted,
        }
    }

    /// Runs until the future is dropped.
    pub async fn run(mut self) {
        let mut ticks = tokio::time::interval(self.intervals.store);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    let result = self.tick().await;
                    self.note(result);
                }
                Some(report) = self.reports.recv() => self.forward(report),
            }
        }
    }

    /// Forwards a replica's report. Drops it if the stream is missing or full: the replica reports again.
    fn forward(&self, mut report: pdpb::RegionHeartbeatRequest) {
        report.header = self.scheduler.header();
        if let Some(stream) = &self.stream {
            stream.offer(report);
        }
    }

    /// Sends one heartbeat. After an outage, first registers the store and reports all regions.
    async fn tick(&mut self) -> Outcome<()> {
        if self.stream.as_ref().is_none_or(RegionHeartbeats::is_closed) {
            self.stream = None;
            self.scheduler.put_store(self.vitals.registration()).await?;
            let vitals = self.vitals.clone();
            let instructed = move |answer| vitals.instructed(answer);
            self.stream = Some(RegionHeartbeats::open(&self.scheduler, instructed));
            self.vitals.prompt_reports(true);
            self.until_regions = self.intervals.region;
        } else if self.until_regions.is_zero() {
            self.vitals.prompt_reports(false);
            self.until_regions = self.intervals.region;
        }
        self.until_regions = self.until_regions.saturating_sub(self.intervals.store);
        self.scheduler.store_heartbeat(self.vitals.store_stats()).await
    }

    /// Records a heartbeat's result, and drops the stream on failure. Logs only changes, since an outage may last days.
    fn note(&mut self, result: Outcome<()>) {
        let standing = match &result {
            Ok(()) => BeatResult::Accepted,
            Err(Failure::Unreachable(_)) => BeatResult::Unreachable,
            Err(Failure::Refused(_) | Failure::Gone(_) | Failure::WrongCluster(_)) => {
                BeatResult::Refused
            }
        };
        if standing != BeatResult::Accepted {
            self.stream = None;
        }
        if std::mem::replace(&mut self.standing, standing) == standing {
            return;
        }
        match result {
            Ok(()) => info!(self.logger, "the scheduler answers again"),
            Err(Failure::Unreachable(reason)) => {
                warn!(self.logger, "the scheduler does not answer; serving without it";
                    "reason" => reason);
            }
            Err(refusal) => {
                error!(self.logger, "the scheduler refuses this store; serving without it";
                    "reason" => %refusal);
            }
        }
    }
}

#[cfg(test)]
mod tests;
