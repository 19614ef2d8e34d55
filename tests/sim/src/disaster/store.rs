//! The one store of a [site](super::site): the production raftstore, executor and request handlers.

use std::future::{pending, poll_fn};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, LocalBoxFuture, join3};
use parking_lot::Mutex;
use skerry_base::runtime::Runtime;
use skerry_base::time::Clock as _;
use skerry_client_core::grpc::scheduler_client::Fence;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::pdpb::StoreStats;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{StoreId, Ts};
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::engine::{Engine as _, format};
use skerry_raftstore::store::{Store, StoreOptions};
use skerry_server::server::kv_service::{KvService, StoreContext};
use skerry_storage::raw::{RawLimits, RawStore};
use skerry_storage::storage::etcd::REGION_POLICIES;
use skerry_storage::storage::{DiskSpace, Permits, ReadPool, ReplicatedStorage};
use skerry_storage::txn::commands::delete_range::DeletionLog;
use skerry_storage::txn::{SafePoints, TimestampSource, TxnLimits, TxnStore};

use super::lock;
use super::runtime::{VirtualClock, between, sleep, spawn, timeout, unique_number};
use super::scheduler::current_moment;
use super::site::Site;
use crate::disk::snapshot_directory;
use crate::trace::{MILLISECOND, Moment, SECOND};

pub(super) const STORE_ID: u64 = 1;
/// The raft tick interval. It is long because a single replica holds no elections, and frequent ticks would take most
/// of a run's CPU time.
const TICK_MS: u64 = 1_000;
/// Timers longer than this never fire. They are request deadlines, which depend on the real clock, and the client has
/// its own timeouts.
const TIMER_MAX: Duration = Duration::from_secs(2);
/// The limit on raft entries that the store reports, but does not enforce. It is small, so that a standby's journal
/// has several chunks.
const ENTRY_BYTES_MAX: u64 = 512;

/// A store without threads: the tasks that use it also run its actors.
pub(super) struct RunningStore {
    pub(super) service: KvService,
    raft: Mutex<Store>,
    txn: Arc<TxnStore>,
    reads: Arc<ReadPool>,
    /// Restricts requests while the cluster is a standby, or has been replaced.
    fence: Arc<Fence>,
    _snapshots: tempfile::TempDir,
}

impl RunningStore {
    /// Opens the store on the site's disks.
    pub(super) fn open(site: &Arc<Site>) -> RunningStore {
        let store_id = StoreId::new(STORE_ID);
        let clock = Arc::new(VirtualClock);
        let snapshots = snapshot_directory();
        let log = lock(&site.disk).log.clone();
        let options = StoreOptions {
            store_id,
            engine: site.engine(),
            log,
            snapshots: snapshots.path().to_path_buf(),
            clock: clock.clone(),
            config: RaftConfig {
                tick_ms: TICK_MS,
                workers: 1,
                apply_workers: 1,
                ..RaftConfig::default()
            },
            policies: REGION_POLICIES,
            seed: unique_number(),
            logger: slog::Logger::root(slog::Discard, slog::o!()),
        };
        let raft = Store::open(options).expect("the disk is intact");

        let permits = Permits::new(64, 1 << 20);
        let storage = ReplicatedStorage::new(
            store_id,
            raft.handle().clone(),
            permits,
            DiskSpace::new(store_id),
        );
        let limits = RawLimits { read_threads: 0, ..RawLimits::default() };
        let raw = RawStore::new(storage.clone(), site.api_version, clock, limits);
        let reads = raw.read_pool().clone();

        let scheduler = Arc::new(SchedulerLink(Arc::downgrade(site)));
        let limits = TxnLimits {
            key_bytes_max: 100,
            response_bytes_max: 1 << 20,
            lock_wait_timeout: TIMER_MAX,
        };
        let txn = TxnStore::new(
            storage.clone(),
            site.api_version,
            limits,
            scheduler.clone(),
            reads.clone(),
        )
        .with_safe_points(SafePoints::disabled())
        .with_resolved_ts(store_id, raft.handle().stored_replicas())
        .with_deletion_log(scheduler);
        let txn = Arc::new(txn);

        let context = StoreContext {
            runtime: Some(Arc::new(ServiceRuntime)),
            ..StoreContext::standalone(store_id, site.engine(), storage)
        };
        let fence = context.fence.clone();
        let service = KvService::new(Arc::new(raw), txn.clone(), context);
        RunningStore { service, raft: Mutex::new(raft), txn, reads, fence, _snapshots: snapshots }
    }

    /// Runs a request to completion. After each poll, runs the store's actors, for which the request may be waiting.
    pub(super) async fn drive<T>(&self, mut request: LocalBoxFuture<'_, T>) -> T {
        poll_fn(|context| {
            let poll = request.as_mut().poll(context);
            self.run_actors();
            poll
        })
        .await
    }

    /// Ticks raft, sends heartbeats and advances the resolved timestamp until the site stops.
    pub(super) async fn run_background_tasks(self: Arc<Self>, site: Arc<Site>) {
        join3(self.tick(), self.send_heartbeats(&site), self.resolve_timestamps(&site)).await;
    }

    /// Runs the raftstore's actors and the read pool until none of them has work left.
    fn run_actors(&self) {
        let mut raft = lock(&self.raft);
        loop {
            if let Some(actor) = (0..raft.actor_count()).find(|actor| raft.has_work(*actor)) {
                raft.run_actor(actor).expect("the disk does not fail");
            } else if !self.reads.run_next_slice() {
                return;
            }
        }
    }

    async fn tick(&self) {
        loop {
            lock(&self.raft).tick();
            self.run_actors();
            sleep(TICK_MS * MILLISECOND).await;
        }
    }

    async fn send_heartbeats(&self, site: &Site) {
        loop {
            self.send_heartbeat(site);
            sleep(SECOND).await;
        }
    }

    /// Reports to the scheduler, and updates the fence from the scheduler's state.
    fn send_heartbeat(&self, site: &Site) {
        let cluster = &mut lock(&site.scheduler).cluster;
        cluster.store_heartbeat(store_stats(), current_moment()).expect("the store has registered");
        self.fence.set(cluster.backups().standby_writer(), cluster.backups().is_replaced());
    }

    /// Advances the resolved timestamp about once a second, or sooner on demand.
    async fn resolve_timestamps(&self, site: &Site) {
        let resolver = self.txn.resolved_ts().expect("resolved timestamps are enabled");
        loop {
            let round = resolver.begin_round(site.timestamp()).expect("in-memory reads succeed");
            resolver.finish_round(round);

            timeout(SECOND, Box::pin(resolver.wait_for_demand())).await;
            sleep(between(MILLISECOND, 500 * MILLISECOND)).await;
        }
    }
}

pub(super) fn store_stats() -> StoreStats {
    StoreStats {
        store_id: STORE_ID,
        format: format::NEWEST,
        entry_size_max: ENTRY_BYTES_MAX,
        ..StoreStats::default()
    }
}

/// The runtime of the request handlers.
struct ServiceRuntime;

impl Runtime for ServiceRuntime {
    fn now(&self) -> Duration {
        VirtualClock.monotonic()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        if duration > TIMER_MAX {
            return Box::pin(pending());
        }
        Box::pin(sleep(duration.as_micros() as Moment))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        spawn(task);
    }
}

/// The store's calls to the scheduler. They take no time, so a range deletion that is recorded is also carried out.
struct SchedulerLink(Weak<Site>);

impl SchedulerLink {
    fn site(&self) -> Arc<Site> {
        self.0.upgrade().expect("a site outlives its requests")
    }
}

impl TimestampSource for SchedulerLink {
    fn fetch_ts(&self) -> BoxFuture<'_, Ts> {
        Box::pin(async { self.site().timestamp() })
    }

    fn monotonic(&self) -> Duration {
        VirtualClock.monotonic()
    }
}

impl DeletionLog for SchedulerLink {
    fn record<'a>(&'a self, range: KeyBounds<'a>) -> BoxFuture<'a, skerry_storage::Result<Ts>> {
        Box::pin(async move {
            let site = self.site();
            let ts = site.record_range_deletion(range);
            // Keep a view of the versions that are about to be deleted, to check restores to earlier timestamps.
            lock(&site.history).deletions.push((ts.get(), site.engine().view()));
            Ok(ts)
        })
    }

    fn list<'a>(
        &'a self,
        range: KeyBounds<'a>,
        after: Ts,
    ) -> BoxFuture<'a, skerry_storage::Result<(Vec<RangeDeletion>, Ts)>> {
        Box::pin(async move { Ok((self.site().range_deletions(range, after.get()), Ts::ZERO)) })
    }
}
