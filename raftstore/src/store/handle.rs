//! The interface through which servers and the simulator reach a store: commands, messages, reads and statistics.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crossbeam_channel::RecvTimeoutError;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::{PeerId, RegionId, Term};
use slog::warn;

use super::inbox::Urgency;
use super::router::{Router, is_control_message, queued_message_bytes};
use super::{SnapshotPrecheck, raft_worker, snapshot_precheck};
use crate::config::{RaftConfig, RawBoundaries};
use crate::corruption::Alarm;
use crate::message::external::{CheckRequest, ReadGuard};
use crate::message::reply::Refusal;
use crate::message::{
    BackgroundTask, Command, CommandKind, RegionView, SplitCheckKind, WorkerMessage,
};
use crate::region::policy::RangeId;
use crate::region::size::{DataAmount, SizeEstimate};
use crate::shared::disk_space::DiskSpace;
use crate::shared::lag::LagTracker;
use crate::shared::liveness::{LinkStats, is_liveness_heartbeat, releases_in};
use crate::shared::local_reader::LocalReader;
use crate::shared::published::PublishedReplicas;
use crate::shared::store_context::{StoreContext, StoreCounters};
use crate::snapshot;
use crate::store::stored::StoredReplicas;

/// The interface to a running store. Cheap to clone.
#[derive(Clone)]
pub struct StoreHandle {
    pub(super) router: Arc<Router>,
}

/// A handle that does not keep the store alive, for components that the store itself owns.
#[derive(Clone)]
pub struct WeakStoreHandle {
    router: Weak<Router>,
}

impl WeakStoreHandle {
    /// Returns a handle, unless the store has been dropped.
    pub fn upgrade(&self) -> Option<StoreHandle> {
        self.router.upgrade().map(|router| StoreHandle { router })
    }
}

impl StoreHandle {
    /// Sets a callback for fatal corruption in this store's replicas. It is for a process with several stores, where
    /// the process-wide alarm cannot tell which store is affected. Later calls have no effect.
    pub fn set_corruption_recorder(&self, recorder: Alarm) {
        let _ = self.router.corruption_recorder.set(recorder);
    }

    /// Calls the corruption recorder for an `error` that was detected outside the store's own threads.
    pub fn record_corruption(&self, error: &crate::Error) {
        self.router.record_corruption(error);
    }

    pub fn downgrade(&self) -> WeakStoreHandle {
        WeakStoreHandle { router: Arc::downgrade(&self.router) }
    }

    /// Submits a command from a client or the scheduler, or refuses it if the queue is full. Its bytes count against
    /// its permit, not the queue.
    pub fn send_command(&self, command: Command) {
        let region_id = command.context.region_id;
        let owner = self.router.store_context.worker_of(region_id);
        // Clients with an old route would otherwise wait for a timeout in each region.
        if self.router.store_context.liveness.has_worker_lost_leaders(owner) {
            return raft_worker::refuse(
                command.kind,
                Refusal::NotLeader { region_id, leader: None },
            );
        }

        // Only one log write runs at a time, so proposals that arrive during one can wait and share the next.
        let urgency = match command.kind {
            CommandKind::Write { .. } => Urgency::Deferrable,
            CommandKind::Read { .. } | CommandKind::Admin { .. } => Urgency::Urgent,
        };

        let message = WorkerMessage::Command(Box::new(command));
        let result = self.router.workers[owner].offer(message, 0, urgency);
        if let Err(WorkerMessage::Command(command)) = result {
            raft_worker::refuse(command.kind, Refusal::Busy("too many commands are queued"));
        }
    }

    /// Delivers messages from another store, waking each worker once. Messages that don't fit in the queue are dropped
    /// and counted; raft retransmits them.
    pub fn receive(&self, messages: impl IntoIterator<Item = RaftMessage>) {
        let Router { store_context, workers, .. } = &*self.router;
        let mut batches: Vec<Vec<_>> = workers.iter().map(|_| Vec::new()).collect();
        let mut add_to_batch = |message: RaftMessage| {
            let owner = store_context.worker_of(RegionId::new(message.region_id));
            let bytes = queued_message_bytes(&message);
            batches[owner].push((WorkerMessage::Raft(Box::new(message)), bytes));
        };

        for message in messages {
            if is_liveness_heartbeat(&message) {
                self.receive_liveness_heartbeat(&message);
                for release in releases_in(&message) {
                    add_to_batch(release);
                }
            } else {
                add_to_batch(message);
            }
        }

        self.router.raft_run_queue.wake_once(|| {
            for (worker, batch) in workers.iter().zip(batches) {
                if !batch.is_empty() {
                    let dropped_count = worker.offer_all(batch, is_control_message);
                    self.router.count_dropped(dropped_count);
                }
            }
        });
    }

    /// Records a liveness heartbeat, and starts the check that it asks for. Warns once if its sender has a different
    /// election timeout.
    fn receive_liveness_heartbeat(&self, message: &RaftMessage) {
        let StoreContext { liveness, checks, clock, config, counters, logger, .. } =
            &self.router.store_context;
        let now = clock.monotonic();
        if let Some(request) = checks.receive(message, now) {
            self.router.transport.check_store(request);
        }

        let Some(election_ms) = liveness.receive(message, now) else { return };
        if election_ms != 0 && election_ms != config.election_ms() {
            let store = message.from_peer.unwrap_or_default().store_id;
            warn!(logger, "another store has a different election timeout, which may cause needless elections; \
                give all stores the same tick-interval and election-ticks";
                "store" => store, "its_ms" => election_ms, "own_ms" => config.election_ms());
            StoreCounters::add(&counters.election_timeout_mismatches, 1);
        }
    }

    /// Reports the result of a [check](crate::shared::store_check) that this store has made of another.
    pub fn report_check(&self, request: CheckRequest, failure: Option<&str>) {
        let StoreContext { checks, clock, .. } = &self.router.store_context;
        checks.finish(request, failure, clock.monotonic());
    }

    /// Reports that this store has served clients, who would notice a fault. It is then checked again soon.
    pub fn report_client_activity(&self) {
        self.router.store_context.checks.on_client_activity();
    }

    /// See [`Engine::read_sample`](crate::engine::Engine::read_sample).
    pub fn read_sample(&self) -> crate::Result<()> {
        self.router.store_context.engine.read_sample()
    }

    /// Reports that a message to a peer could not be sent. The report is dropped if the worker's queue is full.
    pub fn report_unreachable(&self, region_id: RegionId, to_peer: PeerId) {
        let owner = self.router.store_context.worker_of(region_id);
        let message = WorkerMessage::Unreachable { region_id, to_peer };
        let _ = self.router.workers[owner].offer(message, 0, Urgency::Urgent);
    }

    /// Reports whether a snapshot reached its destination.
    pub fn report_snapshot_sent(&self, region_id: RegionId, to_peer: PeerId, delivered: bool) {
        let owner = self.router.store_context.worker_of(region_id);
        let message = WorkerMessage::SnapshotSent { region_id, to_peer, delivered };
        self.router.workers[owner].push([message]);
    }

    /// Returns a reader that serves reads on the caller's thread.
    pub fn reader(&self) -> LocalReader {
        let StoreContext { read_delegates, engine, clock, .. } = &self.router.store_context;
        LocalReader::new(read_delegates.clone(), engine.clone(), clock.clone())
    }

    /// The replicas' state as stored in the engines.
    pub fn stored_replicas(&self) -> Arc<dyn StoredReplicas> {
        Arc::new(self.router.store_context.clone())
    }

    /// Returns this store's replicas of [reserved ranges](crate::region::policy).
    pub fn published(&self) -> &PublishedReplicas {
        &self.router.store_context.published
    }

    /// Returns a view of the data that the range's replica has applied, without waking the replica. Returns `None` if
    /// the range is not published here, or a snapshot is replacing its data.
    pub fn published_view(&self, range: RangeId) -> Option<RegionView> {
        let context = &self.router.store_context;
        self.published().view(range, &*context.engine, &context.follower_reads)
    }

    /// Sets the guard with which leaders here prepare transactional follower reads. Only the first call has effect.
    pub fn set_read_guard(&self, guard: Arc<dyn ReadGuard>) {
        let _ = self.router.store_context.read_guard.set(guard);
    }

    /// Starts a search for the region's middle key, to split it there. Ignores a region that never splits.
    pub fn split_in_half(&self, region: Arc<metapb::Region>) {
        if self.router.store_context.policies.for_region(&region).never_splits {
            return;
        }

        let kind = SplitCheckKind::Halve;
        let task = BackgroundTask::CheckSplit { region, kind, size: SizeEstimate::default() };
        self.router.background.push([task]);
    }

    /// Makes the leaders on this store report to the scheduler, at a pace that the scheduler can handle.
    pub fn report_regions(&self, include_hibernating: bool) {
        for worker in &self.router.workers {
            worker.push([WorkerMessage::Report { include_hibernating }]);
        }
    }

    /// Applies the settings of `new_config` that can change while a store runs. `new_config` must be valid.
    pub fn reconfigure(&self, new_config: &RaftConfig) {
        let Router { store_context, workers, background, .. } = &*self.router;
        let config = Arc::new(store_context.config.with_online(new_config));

        store_context.snapshot_rates.set_rate(config.snapshot_bytes_per_second.bytes());
        *self.router.raw_boundaries.lock() = config.raw_boundaries;

        // The background worker comes first, so that it has the new sizes when replicas request split checks.
        background.push([BackgroundTask::Reconfigure(config.clone())]);
        for worker in workers {
            worker.push([WorkerMessage::Reconfigure(config.clone())]);
        }
    }

    /// Returns the current value of [`RaftConfig::raw_boundaries`], which can change while the store runs.
    pub fn raw_boundaries(&self) -> RawBoundaries {
        *self.router.raw_boundaries.lock()
    }

    pub fn snapshots(&self) -> Arc<snapshot::SnapManager> {
        self.router.store_context.snapshots.clone()
    }

    /// Decides whether to receive the files of a snapshot that another store offers.
    pub fn precheck_snapshot(&self, offered: &RaftMessage) -> crate::Result<SnapshotPrecheck> {
        snapshot_precheck::precheck(&self.router.store_context, offered)
    }

    /// The rate limits for building, sending and receiving snapshots.
    pub fn snapshot_rates(&self) -> Arc<snapshot::RateLimits> {
        self.router.store_context.snapshot_rates.clone()
    }

    /// Sleeps on the caller's thread, for [`StoreHandle::snapshot_rates`]. Returns false if the store stops first.
    pub fn sleep_unless_stopped(&self, time: Duration) -> bool {
        time.is_zero() || self.router.stopping.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
    }

    /// Returns the amount read from followers since the last call.
    pub fn take_follower_reads(&self) -> DataAmount {
        self.router.store_context.follower_reads.take()
    }

    /// Remote replicas that lag far behind leaders on this store.
    pub fn lag_tracker(&self) -> Arc<LagTracker> {
        self.router.store_context.lag_tracker.clone()
    }

    /// The disk states on which the replicas act. The caller keeps them up to date.
    pub fn disk_space(&self) -> &Arc<DiskSpace> {
        &self.router.store_context.disk_space
    }

    /// How long the disk has had pending work without completing any.
    pub fn disk_stall_duration(&self) -> Duration {
        let StoreContext { disk_health, config, .. } = &self.router.store_context;
        Duration::from_millis(disk_health.stalled_ticks() * config.tick_ms)
    }

    /// The average latency of recent log syncs.
    pub fn sync_latency(&self) -> Duration {
        self.router.store_context.disk_health.sync_latency()
    }

    /// The round trip and the silence of each store that shares a region with this one.
    pub fn link_stats(&self) -> Vec<LinkStats> {
        let StoreContext { liveness, checks, clock, .. } = &self.router.store_context;
        liveness.link_stats(checks, clock.monotonic())
    }

    pub fn counters(&self) -> Arc<StoreCounters> {
        self.router.store_context.counters.clone()
    }

    /// Returns the local replica and its term, if it leads the region.
    pub fn local_leader(&self, region_id: RegionId) -> Option<(metapb::Peer, Term)> {
        let delegate = self.router.store_context.read_delegates.get(region_id)?;
        Some((delegate.peer, Term::new(delegate.term)))
    }

    /// The number of replicas here that lead their regions.
    pub fn leader_count(&self) -> usize {
        self.router.store_context.read_delegates.count()
    }

    /// The ids of the regions that are led from this store, in ascending order.
    pub fn led_region_ids(&self) -> Vec<RegionId> {
        self.router.store_context.read_delegates.region_ids()
    }

    /// The highest region or peer id in any region that this store has had since it started.
    pub fn id_max(&self) -> u64 {
        self.router.store_context.meta.lock().id_max()
    }

    /// Returns a region, if it has an initialised replica on this store.
    pub fn region(&self, region_id: RegionId) -> Option<Arc<metapb::Region>> {
        self.router.store_context.meta.lock().region(region_id).cloned()
    }

    /// The number of regions with a replica on this store.
    pub fn region_count(&self) -> usize {
        self.router.store_context.meta.lock().region_count()
    }

    /// The regions with a replica on this store.
    pub fn regions(&self) -> Vec<Arc<metapb::Region>> {
        let meta = self.router.store_context.meta.lock();
        meta.regions().cloned().collect()
    }
}
