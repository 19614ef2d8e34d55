//! Passes raftstore's reports to the scheduler, and the scheduler's instructions to regions (`admin_commands`).
//!
//! 1. *Reports* from leaders go, as heartbeats, to the task that owns the stream ([`super::heartbeats`]). If its queue
//!    is full, the report is dropped: the leader reports again.
//! 2. *Splits*: a leader that wants to split needs ids for the new regions. The reporter requests them and sends the
//!    leader a split command. Each region has at most one request in flight; if it fails, the leader asks again. A
//!    client can also request a split, and gets its response when the split is done.
//! 3. *Fixed boundaries*: every cluster must be split around the data of its API version. Whenever a leader reports a
//!    region that spans such a boundary, it is asked to split there, so the splits happen despite any crashes.
//! 4. *Instructions* in heartbeat responses become commands for the leader. They carry the epoch that the scheduler
//!    saw, so the leader rejects stale ones. If the leader is busy, the command is retried for a second.
//!    Before a transfer or a merge, the leader replicates the locks that only its memory holds.
//!
//! **Invariant.** Only tasks spawned here wait for the scheduler, so a scheduler outage never stops a region from
//! serving. Checked by `a_cluster_serves_while_the_scheduler_or_one_store_is_away`.
//!
//! The reporter makes no placement decisions and does not track operations in progress. The scheduler sees
//! their results in heartbeats.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_base::time::{Clock, MonotonicTime, SystemClock};
use skerry_proto::metapb;
use skerry_proto::pdpb::{self, RegionHeartbeatRequest};
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::{PeerId, RegionId};
use skerry_raftstore::message::effects::{AskSplit, OrphanedPeer, RegionReport};
use skerry_raftstore::message::external;
use skerry_raftstore::message::reply::ReplyTracker;
use skerry_raftstore::region::size::FlowCounter;
use skerry_raftstore::store::threads::{StoreHandle, WeakStoreHandle};
use skerry_scheduler::recovery::majority::has_live_majority;
use slog::{Logger, info};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::scheduler_client::{Fence, SchedulerClient, SchedulerResult};

mod admin_commands;

/// How many regions are scanned to find those that have taken over the range of a vanished region.
const SUCCESSORS_MAX: i32 = 1_024;

/// Capacity of the report queue.
const QUEUED_REPORTS_MAX: usize = 16_384;

/// Shared by the store, which reports, and the heartbeat stream, which delivers instructions.
pub struct Reporter {
    scheduler: Arc<SchedulerClient>,
    /// Set when the store runs. Weak, because the store holds its reporter.
    store: OnceLock<WeakStoreHandle>,
    settings: ReporterSettings,
    /// The queue to the heartbeat task.
    reports: mpsc::Sender<RegionHeartbeatRequest>,
    /// Regions with a request for split ids in flight.
    pending_splits: Mutex<BTreeSet<RegionId>>,
    /// Write and read traffic of the regions led here, since the last store heartbeat.
    written: FlowCounter,
    read: FlowCounter,
    interval_start: IntervalStart,
    replies: Arc<ReplyTracker>,
    runtime: Handle,
    logger: Logger,
}

/// The parts of the configuration that a [`Reporter`] needs.
#[derive(Clone, Debug)]
pub struct ReporterSettings {
    /// The boundaries that every cluster of this API version must have, in ascending order.
    pub fixed_boundaries: Vec<Bytes>,
    /// Whether the right part of a split keeps the region id.
    pub right_derive: bool,
    /// Length of a tick of raftstore.
    pub tick: Duration,
}

/// The start of the current measurement interval.
#[derive(Debug)]
struct IntervalStart(Mutex<MonotonicTime>);

impl IntervalStart {
    fn now(clock: &dyn Clock) -> IntervalStart {
        IntervalStart(Mutex::new(clock.monotonic()))
    }

    /// Returns the current interval and starts the next.
    fn take(&self, clock: &dyn Clock) -> Range<MonotonicTime> {
        let now = clock.monotonic();
        let mut since = self.0.lock();
        std::mem::replace(&mut *since, now)..now
    }
}

impl Reporter {
    /// Returns a reporter and the receiver of its region heartbeats.
    pub fn new(
        scheduler: Arc<SchedulerClient>,
        settings: ReporterSettings,
        logger: Logger,
    ) -> (Arc<Reporter>, mpsc::Receiver<RegionHeartbeatRequest>) {
        let (reports, heartbeats) = mpsc::channel(QUEUED_REPORTS_MAX);
        let reporter = Reporter {
            scheduler,
            store: OnceLock::new(),
            settings,
            reports,
            pending_splits: Mutex::default(),
            written: FlowCounter::default(),
            read: FlowCounter::default(),
            interval_start: IntervalStart::now(&SystemClock),
            replies: ReplyTracker::new(),
            runtime: Handle::current(),
            logger,
        };
        (Arc::new(reporter), heartbeats)
    }

    /// Sets the store that receives commands.
    pub fn attach_store(&self, store: &StoreHandle) {
        assert!(self.store.set(store.downgrade()).is_ok(), "a reporter serves one store");
    }

    /// Adds the traffic since the last call to `stats`: the leaders' reported traffic plus follower reads.
    pub fn take_flow(&self, stats: pdpb::StoreStats) -> pdpb::StoreStats {
        let follower_reads = self.store().map(|store| store.take_follower_reads());
        let written = self.written.take();
        let read = self.read.take() + follower_reads.unwrap_or_default();
        pdpb::StoreStats {
            interval: Some(to_unix_interval(&self.interval_start.take(&SystemClock), &SystemClock)),
            bytes_written: written.bytes,
            keys_written: written.keys,
            bytes_read: read.bytes,
            keys_read: read.keys,
            ..stats
        }
    }

    /// Returns the restrictions that the scheduler has put on this store's clients.
    pub(crate) fn fence(&self) -> &Fence {
        self.scheduler.fence()
    }

    /// Returns the store, or `None` if it is not running.
    pub fn store(&self) -> Option<StoreHandle> {
        self.store.get()?.upgrade()
    }

    /// Returns the fixed boundaries inside `region`.
    fn missing_boundaries(&self, region: &metapb::Region) -> Vec<Bytes> {
        let is_inside =
            |boundary: &&Bytes| **boundary > region.start_key && region.contains_key(boundary);
        self.settings.fixed_boundaries.iter().filter(is_inside).cloned().collect()
    }

    /// Asks the scheduler whether each isolated replica is still a member of its region. Stops if a call fails; the
    /// remaining replicas ask again in a few minutes.
    async fn check_orphaned_peers(&self, orphaned: Vec<OrphanedPeer>) {
        let Ok(stores) = self.scheduler.stores().await else { return };
        for replica in orphaned {
            let Ok(tombstone) = self.tombstone_message(&replica, &stores).await else { return };
            if let (Some(store), Some(tombstone)) = (self.store(), tombstone) {
                info!(self.logger, "removing a replica that the scheduler no longer lists";
                    "region" => replica.region_id.get(), "peer" => replica.peer.id);
                store.receive([tombstone]);
            }
        }
    }

    /// Returns a tombstone message if no region needs the replica any more. An outdated replica is kept while its
    /// successors lack a live majority, because a recovery would need its data.
    async fn tombstone_message(
        &self,
        replica: &OrphanedPeer,
        stores: &[metapb::Store],
    ) -> SchedulerResult<Option<RaftMessage>> {
        let response = self.scheduler.region_by_id(replica.region_id.get()).await?;
        let Some(region) = response.region else {
            return Ok(self.tombstone_message_by_range(replica, stores).await);
        };
        Ok(replica.tombstone_if_removed(&region).filter(|_| has_live_majority(&region, stores)))
    }

    /// Returns a tombstone message if the replica's region has vanished and live regions have taken over its range.
    async fn tombstone_message_by_range(
        &self,
        replica: &OrphanedPeer,
        stores: &[metapb::Store],
    ) -> Option<RaftMessage> {
        let local_region = self.store()?.region(replica.region_id)?;

        let entries =
            self.scheduler.scan_regions(&local_region.start_key, SUCCESSORS_MAX).await.ok()?;
        let successors: Vec<metapb::Region> = entries
            .into_iter()
            .filter_map(|entry| entry.region)
            .filter(|region| has_live_majority(region, stores))
            .collect();
        replica.tombstone_if_superseded(&local_region, &successors)
    }
}

/// Adapts a shared [`Reporter`] to raftstore's scheduler interface.
pub(crate) struct ReporterSink(pub Arc<Reporter>);

impl external::ReportSink for ReporterSink {
    fn report(&self, reports: Vec<RegionReport>) {
        let reporter = &self.0;
        for report in reports {
            let keys = reporter.missing_boundaries(&report.region);
            if !keys.is_empty() {
                let region = Arc::new(report.region.clone());
                reporter.spawn_split(AskSplit { region, peer: report.leader, keys });
            }

            reporter.written.record(report.written.keys, report.written.bytes);
            reporter.read.record(report.read.keys, report.read.bytes);

            // If the queue is full, the leader will report again.
            let heartbeat = to_heartbeat(report, reporter.settings.tick, &SystemClock);
            let _ = reporter.reports.try_send(heartbeat);
        }
    }

    fn request_splits(&self, requests: Vec<AskSplit>) {
        for request in requests {
            self.0.spawn_split(request);
        }
    }

    fn validate_peers(&self, orphaned: Vec<OrphanedPeer>) {
        let reporter = self.0.clone();
        self.0.runtime.spawn(async move { reporter.check_orphaned_peers(orphaned).await });
    }
}

/// Converts a report to its wire form. The header is added when it is sent.
fn to_heartbeat(report: RegionReport, tick: Duration, clock: &dyn Clock) -> RegionHeartbeatRequest {
    let RegionReport { region, leader, term, pending, down, size, written, read, interval } =
        report;

    let peer = |id: PeerId| region.peer_by_id(id).copied();
    let pending_peers = pending.iter().filter_map(|id| peer(*id)).collect();
    let down = down.iter().filter_map(|(id, ticks)| {
        let down_seconds = (tick * u32::try_from(*ticks).unwrap_or(u32::MAX)).as_secs();
        peer(*id).map(|peer| pdpb::PeerStats { peer: Some(peer), down_seconds })
    });

    RegionHeartbeatRequest {
        leader: Some(leader),
        term,
        down_peers: down.collect(),
        pending_peers,
        // 0 would mean that the size is not known yet.
        approximate_size: size.map_or(0, |estimate| estimate.region_size.bytes.max(1)),
        approximate_keys: size.map_or(0, |estimate| estimate.region_size.keys),
        is_size_bound: size.is_some_and(|estimate| estimate.is_upper_bound),
        bytes_written: written.bytes,
        keys_written: written.keys,
        bytes_read: read.bytes,
        keys_read: read.keys,
        interval: Some(to_unix_interval(&interval, clock)),
        region: Some(region),
        ..RegionHeartbeatRequest::default()
    }
}

/// Converts a monotonic interval to Unix seconds using the current wall clock. Even if the wall clock was adjusted, the
/// length is right and consecutive intervals are contiguous.
fn to_unix_interval(interval: &Range<MonotonicTime>, clock: &dyn Clock) -> pdpb::TimeInterval {
    let monotonic = clock.monotonic();
    let wall = Duration::from_millis(clock.wall_ms());
    let unix_seconds =
        |instant: MonotonicTime| wall.saturating_sub(monotonic.saturating_sub(instant)).as_secs();
    pdpb::TimeInterval {
        start_timestamp: unix_seconds(interval.start),
        end_timestamp: unix_seconds(interval.end),
    }
}

#[cfg(test)]
mod tests;
