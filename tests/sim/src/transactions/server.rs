//! The transactional half of a store: the production handlers and executor over the simulated store's queues.
//!
//! ```text
//!    request ──► KvService ──► TxnStore ──► DelayedStorage ──► ReplicatedStorage ──► Store
//!                                 │           └ delays a view, like a preempted thread
//!                                 └──► TimestampQueue: timestamps from the scheduler
//! ```
//!
//! 1. A request becomes a task: a future like those that tokio runs in production.
//! 2. `Server::poll` polls woken tasks in order of arrival until all are blocked. Their requests (timestamps,
//!    timers, status queries to other stores) are handed to the world.
//! 3. A view is delivered a little after it was taken, because a production thread may be preempted between a command's
//!    reads and its writes.
//!
//! A task is dropped when its deadline passes, as in the gRPC service. Power loss drops all tasks.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use skerry_base::runtime::Runtime;
use skerry_base::time::Clock;
use skerry_client_core::message::{Request, Response};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::kvrpcpb::{self, BatchGetRequest, FlushRequest, FlushResponse, PrewriteResponse};
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::region::KeyBounds;
use skerry_proto::tikvpb::tikv_server::Tikv;
use skerry_proto::types::{RegionId, StoreId, Ts};
use skerry_raftstore::engine::empty_ranges::EmptyRangeView;
use skerry_raftstore::engine::{
    ColumnFamily, Cursor, Engine, KeyRange, View, WriteBatch, cache_only,
};
use skerry_raftstore::region::pessimistic_locks::PessimisticLocks;
use skerry_raftstore::shared::changes::ChangeLog;
use skerry_raftstore::shared::local_reader::UnconfirmedView;
use skerry_raftstore::store::Store;
use skerry_storage::gc::worker::{GcDeps, GcWorker};
use skerry_storage::mvcc::{Key, Lock};
use skerry_storage::raw::{RawLimits, RawStore};
use skerry_storage::storage::future::ResultSender;
use skerry_storage::storage::{
    ApiVersion, DiskSpace, Permit, Permits, ReadPool, RegionView, ReplicatedStorage,
    RequestContext, Storage, StorageFuture,
};
use skerry_storage::txn::commands::delete_range::DeletionLog;
use skerry_storage::txn::error::WaitEdge;
use skerry_storage::txn::resolved::ResolvedTs;
use skerry_storage::txn::{SafePoints, TimestampSource, TxnLimits, TxnStore};
use tokio::sync::oneshot;

use super::deadlocks::{DeadlockState, DetectorOutput};
use super::gc::{StatusQuery, StatusQueryQueue};
use super::in_memory_locks::LockTables;
use super::mailbox::Delivery;
use super::resolved_ts::ResolvedTsRounds;
use super::service::{self, KvService};
use super::{dialect, hostile, observe};
use crate::Settings;
use crate::trace::{MILLISECOND, Moment, SECOND};

/// The number of write permits: enough that writes only occasionally wait.
const WRITES_MAX: usize = 8;

/// The limits of each store's transaction layer.
const TXN_LIMITS: TxnLimits = TxnLimits {
    key_bytes_max: 100,
    response_bytes_max: 1 << 20,
    lock_wait_timeout: Duration::from_secs(60),
};

/// The longest that a view is delayed, except by a hang.
pub(super) const VIEW_DELAY_MAX: Moment = 3 * MILLISECOND;

/// The pause between two steps of garbage collection.
const GC_STEP_DELAY: Moment = MILLISECOND / 2;

/// A task's future. It yields the closure that delivers its result.
pub(super) type TaskFuture = Pin<Box<dyn Future<Output = Delivery>>>;

/// Timers that the service has set, and that the world has not scheduled yet.
type PendingTimers = Arc<Mutex<Vec<(Moment, Timer)>>>;

/// A request to a store. `Get` and `Flush` come from a [dialect](super::dialect).
#[derive(Clone)]
pub(crate) enum Message {
    /// A request that is served as it is.
    Plain(Request),
    /// A request that is sent with the certificate of the [`hostile`] client.
    Hostile(Request),
    /// A BatchGet of one key that is sent as a Get.
    Get(Box<BatchGetRequest>),
    /// A flush of a pipelined transaction. Its response is converted to a prewrite response.
    Flush(Box<FlushRequest>),
}

impl Message {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Message::Plain(request) | Message::Hostile(request) => {
                request.name().trim_start_matches("kv_")
            }
            Message::Get(_) => "get",
            Message::Flush(_) => "flush",
        }
    }

    pub(super) fn context(&mut self) -> &kvrpcpb::Context {
        match self {
            Message::Plain(request) | Message::Hostile(request) => request.context(),
            Message::Get(request) => request.context.get_or_insert_default(),
            Message::Flush(request) => request.context.get_or_insert_default(),
        }
    }

    /// How long the request may wait for locks or changes, in addition to the usual timeouts.
    pub(super) fn extra_timeout(&self) -> Moment {
        match self {
            Message::Plain(Request::Lock(request)) => request.wait_timeout as Moment * MILLISECOND,
            Message::Plain(Request::WatchRegions(request)) if request.wanted_ts == 0 => SECOND,
            _ => 0,
        }
    }
}

/// Returns the context that addresses a request to a replica.
pub(super) fn request_context(region: &Region, peer: Peer) -> kvrpcpb::Context {
    kvrpcpb::Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: Some(peer),
        ..Default::default()
    }
}

/// The transaction layer of one running store, with a deterministic executor for its tasks.
pub struct Server {
    service: KvService,
    runtime: Arc<ServiceRuntime>,
    store: Arc<TxnStore>,
    storage: Arc<ReplicatedStorage>,
    delayed_storage: Arc<DelayedStorage>,
    timestamps: Arc<TimestampQueue>,
    status_queries: Arc<StatusQueryQueue>,
    read_pool: Arc<ReadPool>,
    /// This store's state for detecting deadlocks that span several stores.
    pub(super) deadlocks: DeadlockState,
    pub(super) rounds: ResolvedTsRounds,
    pub(super) lock_tables: LockTables,
    gc_worker: Rc<GcWorker>,
    /// The regions that this store leads, as the GC worker sees them.
    led_regions: Arc<Mutex<Vec<Arc<Region>>>>,
    is_gc_running: Rc<Cell<bool>>,
    tasks: BTreeMap<u64, Task>,
    woken: WokenTasks,
    /// The last task id that was assigned. Ids are never reused.
    next_task: u64,
    side_channel: Rc<RefCell<SideChannel>>,
    /// The lock waits as of the last poll, by an id that is never reused.
    lock_waits: BTreeMap<u64, LockWait>,
    next_wait: u64,
    /// Whether a poll is scheduled.
    pub(super) is_poll_scheduled: bool,
    /// The end of the current hang. No task runs between `delays_views_until` and this time.
    pub(super) hangs_until: Moment,
    /// The end of a hang's first phase, in which tasks still run, but their views are held until `hangs_until`.
    pub(super) delays_views_until: Moment,
}

struct Task {
    future: TaskFuture,
    waker: Waker,
    owner: TaskOwner,
}

/// The ids of the tasks that have been woken since their last poll.
type WokenTasks = Arc<Mutex<BTreeSet<u64>>>;

struct TaskWaker {
    id: u64,
    woken: WokenTasks,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.woken.lock().insert(self.id);
    }
}

/// Ends a sleep when it is dropped.
pub(crate) type Timer = oneshot::Sender<()>;

/// The number and incarnation of the client that a task serves; `None` for internal tasks.
pub(super) type TaskOwner = Option<(usize, u64)>;

/// The tasks' side channel to the world: timers and observations.
#[derive(Default)]
pub(super) struct SideChannel {
    pub(super) timers: Vec<(Moment, Timer)>,
    pub(super) observations: Vec<Observation>,
    /// Whether this poll has delivered a view that a hang had held.
    hang_has_ended: bool,
}

/// A lock request that waits for another transaction's lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockWait {
    /// The transaction that waits.
    pub waiter: Ts,
    pub key: Key,
    /// The transaction that holds the lock.
    pub holder: Ts,
    /// Whether the wait began in a poll that delivered a view held by a hang. That view may be from an earlier term.
    pub follows_hang: bool,
}

/// An executor event that the invariants check.
pub(super) enum Observation {
    /// A plain read: the key, the read timestamp, and the commit timestamp of the version found.
    Read(Key, Ts, Option<Ts>),
    /// The preceding read was served by a follower, without contacting its leader.
    ReadAtFollower,
    /// A transaction's start and commit timestamps. The latter is 0 for a rollback.
    TxnFinished(Ts, Ts),
    /// Garbage collection has scanned or removed some records.
    GcStep,
    /// A request began to wait for a lock.
    LockWait(LockWait),
}

/// The output of a poll.
pub(super) struct PollOutput {
    pub(super) finished: Vec<(TaskOwner, Delivery)>,
    pub(super) timers: Vec<(Moment, Timer)>,
    pub(super) observations: Vec<Observation>,
    pub(super) timestamp_requests: Vec<TimestampRequest>,
    pub(super) status_queries: Vec<StatusQuery>,
    pub(super) outgoing: DetectorOutput,
}

impl Server {
    /// Creates the server for a store that has just started.
    pub fn new(
        id: StoreId,
        store: &Store,
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        settings: &Settings,
    ) -> Server {
        let disk_space = store.handle().disk_space().clone();
        let storage = build_storage(id, store);
        let delayed_storage = DelayedStorage::new(storage.clone());
        let timestamps = TimestampQueue::new(clock.clone());

        let raw = build_raw_store(delayed_storage.clone(), clock.clone());
        let read_pool = raw.read_pool().clone();
        let executor = TxnStore::new(
            delayed_storage.clone(),
            ApiVersion::V1,
            TXN_LIMITS,
            timestamps.clone(),
            read_pool.clone(),
        );
        let scopes = if settings.hostile { hostile::scopes() } else { Default::default() };
        let (deadlocks, reporter) = DeadlockState::new(clock.clone(), scopes.clone());
        let runtime = ServiceRuntime::new(clock.clone());
        let executor = executor
            .with_runtime(runtime.clone())
            .with_safe_points(SafePoints::new(clock.clone()))
            .with_resolved_ts(id, store.handle().stored_replicas())
            .with_deletion_log(timestamps.clone())
            .with_deadlock_watcher(Arc::new(reporter));
        let store = Arc::new(executor);

        let status_queries = StatusQueryQueue::new();
        store.set_status_client(status_queries.clone());
        store.set_limited_clients(scopes);

        let led_regions: Arc<Mutex<Vec<Arc<Region>>>> = Arc::default();
        let gc_worker = build_gc_worker(id, &store, disk_space, &led_regions, &status_queries);

        let service = service::build(
            id,
            raw,
            store.clone(),
            engine,
            delayed_storage.clone(),
            runtime.clone(),
        );
        Server {
            service,
            runtime,
            store,
            storage,
            delayed_storage,
            timestamps,
            status_queries,
            read_pool,
            deadlocks,
            rounds: ResolvedTsRounds::default(),
            lock_tables: LockTables::default(),
            gc_worker: Rc::new(gc_worker),
            led_regions,
            is_gc_running: Rc::default(),
            tasks: BTreeMap::new(),
            woken: WokenTasks::default(),
            next_task: 0,
            side_channel: Rc::default(),
            lock_waits: BTreeMap::new(),
            next_wait: 0,
            is_poll_scheduled: false,
            hangs_until: 0,
            delays_views_until: 0,
        }
    }

    /// Returns the future that serves a request through the gRPC handlers.
    pub(super) fn serve(
        &self,
        message: Message,
    ) -> impl Future<Output = skerry_client::Result<Response>> + use<> {
        let service = self.service.clone();
        let side_channel = self.side_channel.clone();
        let unknown_outcome =
            |status: tonic::Status| skerry_client::Error::Unknown(status.to_string().into());

        async move {
            let (request, mut response) = match message {
                Message::Plain(request) => (request.clone(), request.serve(&service).await?),
                Message::Hostile(request) => {
                    return hostile::serve(request, &service).await.map_err(unknown_outcome);
                }
                Message::Get(request) => {
                    let get = tonic::Request::new(dialect::to_get_request(&request));
                    let response = service.kv_get(get).await.map_err(unknown_outcome)?.into_inner();
                    let response =
                        dialect::to_batch_get_response(request.keys[0].clone(), response);
                    (Request::BatchGet(request), Response::BatchGet(response.into()))
                }
                Message::Flush(request) => {
                    let response = service.kv_flush(tonic::Request::new(*request)).await;
                    let FlushResponse { region_error, errors } =
                        response.map_err(unknown_outcome)?.into_inner();
                    let response = PrewriteResponse { region_error, errors, ..Default::default() };
                    return Ok(Response::Prewrite(response.into()));
                }
            };

            side_channel
                .borrow_mut()
                .observations
                .extend(observe::observations(&request, &mut response));
            Ok(response)
        }
    }

    pub(super) fn store(&self) -> Arc<TxnStore> {
        self.store.clone()
    }

    pub(super) fn resolved(&self) -> &ResolvedTs {
        self.store.resolved_ts().expect("simulated stores track resolved timestamps")
    }

    pub(super) fn side_channel(&self) -> Rc<RefCell<SideChannel>> {
        self.side_channel.clone()
    }

    pub(super) fn gc_worker(&self) -> &GcWorker {
        &self.gc_worker
    }

    /// Updates the regions that this store leads, and starts a GC pass unless one is running.
    pub(super) fn start_gc_pass(&mut self, led_regions: Vec<Arc<Region>>) {
        *self.led_regions.lock() = led_regions;
        if self.is_gc_running.replace(true) {
            return;
        }

        let gc_worker = self.gc_worker.clone();
        let side_channel = self.side_channel.clone();
        let is_gc_running = self.is_gc_running.clone();
        let task = async move {
            let pace = |_| {
                side_channel.borrow_mut().observations.push(Observation::GcStep);
                sleep(&side_channel, GC_STEP_DELAY)
            };
            gc_worker.run_pass(pace).await;
            is_gc_running.set(false);
            Box::new(|| {}) as Delivery
        };
        self.spawn(None, Box::pin(task));
    }

    /// Returns how many storage requests were dropped without a reply.
    pub(super) fn dropped_replies(&self) -> u64 {
        self.storage.dropped_replies()
    }

    pub(super) fn pessimistic_locks(&self, region_id: RegionId) -> Option<Arc<PessimisticLocks>> {
        self.storage.pessimistic_locks(region_id)
    }

    /// Returns the transaction that holds the lock on a key, in `view` or in memory.
    pub(super) fn lock_holder(&self, view: &dyn View, key: &Key) -> Option<Ts> {
        let stored = view.get(ColumnFamily::Lock, key.as_bytes()).expect("in-memory reads succeed");
        let entry = stored.or_else(|| self.lock_tables.entry(key))?;
        Some(Lock::decode_all(&entry).expect("stores write valid data")[0].start_ts)
    }

    /// The highest read timestamp so far.
    pub(super) fn max_ts(&self) -> Ts {
        self.store.max_ts()
    }

    /// Returns the lock requests that wait at this store, by id.
    pub(super) fn lock_waits(&self) -> &BTreeMap<u64, LockWait> {
        &self.lock_waits
    }

    /// Brings `lock_waits` up to date with the executor's queues. A wait keeps the holder with which it began, which
    /// may not be the current holder: a delayed view can be from before a change of leader.
    fn track_waits(&mut self) {
        let follows_hang = std::mem::take(&mut self.side_channel.borrow_mut().hang_has_ended);
        let mut edges = self.store.wait_for_edges();
        edges.retain(|edge| !hostile::owns(&edge.key));

        let is_same = |wait: &LockWait, edge: &WaitEdge| {
            wait.waiter == edge.waiter && wait.key == Key::from_user_key(&edge.key)
        };
        self.lock_waits.retain(|_, wait| edges.iter().any(|edge| is_same(wait, edge)));
        for edge in edges {
            if !self.lock_waits.values().any(|wait| is_same(wait, &edge)) {
                let wait = LockWait {
                    waiter: edge.waiter,
                    key: Key::from_user_key(&edge.key),
                    holder: edge.holder,
                    follows_hang,
                };
                self.side_channel
                    .borrow_mut()
                    .observations
                    .push(Observation::LockWait(wait.clone()));
                self.next_wait += 1;
                self.lock_waits.insert(self.next_wait, wait);
            }
        }
    }

    /// Spawns a task and returns its id.
    pub(super) fn spawn(&mut self, owner: TaskOwner, future: TaskFuture) -> u64 {
        self.next_task += 1;
        let waker =
            Waker::from(Arc::new(TaskWaker { id: self.next_task, woken: self.woken.clone() }));
        waker.wake_by_ref();
        self.tasks.insert(self.next_task, Task { future, waker, owner });
        self.next_task
    }

    /// Drops a task that has not ended by its deadline.
    pub(super) fn cancel(&mut self, task: u64) {
        self.tasks.remove(&task);
        self.track_waits();
    }

    /// Whether a poll has work to do.
    pub(super) fn has_runnable_tasks(&self) -> bool {
        !self.delayed_storage.held.lock().is_empty()
            || self.deadlocks.has_messages()
            || !self.woken.lock().is_empty()
    }

    /// Returns the earliest time at which tasks can run.
    pub(super) fn blocked_until(&self, now: Moment) -> Moment {
        if now < self.delays_views_until { now } else { now.max(self.hangs_until) }
    }

    /// Polls tasks until all are blocked. `draw_view_delay` chooses how long each view is delayed.
    pub(super) fn poll(&mut self, mut draw_view_delay: impl FnMut() -> Moment) -> PollOutput {
        let mut finished = Vec::new();
        loop {
            // Production code must be `Send`, so it can only queue its views. Each becomes a task here.
            let held_views = std::mem::take(&mut *self.delayed_storage.held.lock());
            for (pending_view, reply) in held_views {
                self.delay_view(pending_view, reply, draw_view_delay());
            }

            let spawned = std::mem::take(&mut *self.runtime.spawned.lock());
            for task in spawned {
                self.spawn(None, Box::pin(task.map(|()| Box::new(|| {}) as Delivery)));
            }

            let woken_ids = std::mem::take(&mut *self.woken.lock());
            // The read pool has no threads. It runs when all tasks are blocked, and may wake some of them.
            if woken_ids.is_empty() && !self.read_pool.run_next_slice() {
                break;
            }

            for id in woken_ids {
                let Some(task) = self.tasks.get_mut(&id) else { continue };
                let poll = task.future.as_mut().poll(&mut Context::from_waker(&task.waker));
                if let Poll::Ready(delivery) = poll {
                    finished.push((task.owner, delivery));
                    self.tasks.remove(&id);
                }
            }
        }

        self.track_waits();
        let mut side_channel = self.side_channel.borrow_mut();
        side_channel.timers.append(&mut self.runtime.sleeps.lock());
        PollOutput {
            finished,
            timers: std::mem::take(&mut side_channel.timers),
            observations: std::mem::take(&mut side_channel.observations),
            timestamp_requests: std::mem::take(&mut *self.timestamps.pending.lock()),
            status_queries: self.status_queries.take(),
            outgoing: self.deadlocks.take_outgoing(),
        }
    }

    /// Spawns a task that waits for a view, and forwards it to `reply` after `delay`.
    fn delay_view(
        &mut self,
        pending_view: StorageFuture<RegionView>,
        reply: ResultSender<RegionView>,
        delay: Moment,
    ) {
        let side_channel = self.side_channel.clone();
        let task = async move {
            let mut view = pending_view.await;
            // The random delay also decides whether the view's cache is cold, and after how many reads it misses.
            if let Ok(RegionView { data: view, .. }) = &mut view
                && delay % 2 == 1
            {
                *view = Arc::new(ColdCacheView {
                    view: view.clone(),
                    hits_left: AtomicU64::new(delay / 2 % 6),
                });
            }

            if delay > 0 {
                sleep(&side_channel, delay).await;
                side_channel.borrow_mut().hang_has_ended |= delay > VIEW_DELAY_MAX;
            }
            let _ = reply.send(view);
            Box::new(|| {}) as Delivery
        };
        self.spawn(None, Box::pin(task));
    }
}

/// Queues the timers and tasks of the gRPC handlers and the executor for the world.
struct ServiceRuntime {
    clock: Arc<dyn Clock>,
    sleeps: PendingTimers,
    spawned: Mutex<Vec<BoxFuture<'static, ()>>>,
}

impl ServiceRuntime {
    fn new(clock: Arc<dyn Clock>) -> Arc<ServiceRuntime> {
        Arc::new(ServiceRuntime {
            clock,
            sleeps: PendingTimers::default(),
            spawned: Mutex::default(),
        })
    }
}

impl Runtime for ServiceRuntime {
    fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        let duration = time.as_micros() as Moment;
        let (sender, receiver) = oneshot::channel();
        // The world drops a task at its own deadline, so a later timer could never fire.
        if duration >= super::REQUEST_TIMEOUT {
            return Box::pin(std::future::pending());
        }

        self.sleeps.lock().push((duration, sender));
        Box::pin(receiver.map(drop))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.spawned.lock().push(task);
    }
}

fn build_storage(id: StoreId, store: &Store) -> Arc<ReplicatedStorage> {
    let permits = Permits::new(WRITES_MAX, 1 << 20);
    ReplicatedStorage::new(id, store.handle().clone(), permits, DiskSpace::new(id))
}

/// Creates the raw store. Its read pool has no threads, because [`Server::poll`] runs the reads.
fn build_raw_store(storage: Arc<DelayedStorage>, clock: Arc<dyn Clock>) -> RawStore {
    let limits =
        RawLimits { read_threads: 0, pending_reads_max: WRITES_MAX, ..RawLimits::default() };
    RawStore::new(storage, ApiVersion::V1, clock, limits)
}

/// Creates the worker that collects garbage in `led_regions`.
fn build_gc_worker(
    store_id: StoreId,
    txn: &Arc<TxnStore>,
    disk_space: Arc<DiskSpace>,
    led_regions: &Arc<Mutex<Vec<Arc<Region>>>>,
    client: &Arc<StatusQueryQueue>,
) -> GcWorker {
    let led_regions = led_regions.clone();
    GcWorker::new(GcDeps {
        store_id,
        txn: txn.clone(),
        disk_space,
        led_regions: Box::new(move || led_regions.lock().clone()),
        client: client.clone(),
        // No notification is needed: the store reports often.
        on_progress: Box::new(|| {}),
    })
}

/// Suspends a task for a `duration` of simulated time.
async fn sleep(side_channel: &Rc<RefCell<SideChannel>>, duration: Moment) {
    let (timer, expiry) = oneshot::channel();
    side_channel.borrow_mut().timers.push((duration, timer));
    let _ = expiry.await;
}

/// A waker that marks its task as runnable.
pub(crate) struct WakeFlag(pub(crate) AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A view with a cache miss after the first few reads, so that commands must restart at arbitrary points.
pub(crate) struct ColdCacheView {
    pub(crate) view: Arc<dyn View>,
    /// The number of cache-only reads that succeed before the miss.
    pub(crate) hits_left: AtomicU64,
}

impl ColdCacheView {
    fn read(&self) -> skerry_raftstore::Result<&dyn View> {
        if cache_only::is_enabled() && self.hits_left.fetch_sub(1, Ordering::Relaxed) == 0 {
            Err(cache_only::record_miss())
        } else {
            Ok(&*self.view)
        }
    }
}

impl View for ColdCacheView {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> skerry_raftstore::Result<Option<Bytes>> {
        self.read()?.get(family, key)
    }

    fn cursor(
        &self,
        family: ColumnFamily,
        range: &KeyRange,
    ) -> skerry_raftstore::Result<Box<dyn Cursor + '_>> {
        self.read()?.cursor(family, range)
    }

    fn empty_ranges(&self) -> Option<&EmptyRangeView> {
        self.view.empty_ranges()
    }
}

/// A pending view and the reply to forward it to.
type HeldView = (StorageFuture<RegionView>, ResultSender<RegionView>);

/// Storage that delivers each view a little after it was taken.
struct DelayedStorage {
    inner: Arc<ReplicatedStorage>,
    /// The views that were requested since the last poll.
    held: Mutex<Vec<HeldView>>,
}

impl DelayedStorage {
    fn new(inner: Arc<ReplicatedStorage>) -> Arc<DelayedStorage> {
        Arc::new(DelayedStorage { inner, held: Mutex::default() })
    }
}

impl Storage for DelayedStorage {
    fn permits(&self) -> &Arc<Permits> {
        self.inner.permits()
    }

    fn async_snapshot(&self, context: &RequestContext) -> StorageFuture<RegionView> {
        let (reply, delayed_view) = StorageFuture::channel();
        self.held.lock().push((self.inner.async_snapshot(context), reply));
        delayed_view
    }

    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> StorageFuture<()> {
        self.inner.async_write(context, batch, permit)
    }

    fn pessimistic_locks(&self, region_id: RegionId) -> Option<Arc<PessimisticLocks>> {
        self.inner.pessimistic_locks(region_id)
    }

    fn unconfirmed_views(&self) -> Vec<UnconfirmedView> {
        self.inner.unconfirmed_views()
    }

    fn change_log(&self) -> Arc<ChangeLog> {
        self.inner.change_log()
    }

    fn regions(&self) -> Vec<Arc<Region>> {
        self.inner.regions()
    }
}

/// A store's request to the scheduler. It is served only when the scheduler can issue a timestamp.
pub(crate) enum TimestampRequest {
    /// Fetches a new timestamp.
    Plain(ResultSender<Ts>),
    /// Records a range deletion at a new timestamp, and returns that timestamp.
    RecordDeletion(RangeDeletion, ResultSender<Ts>),
    /// Lists the deletions in the given range and after the given timestamp, together with the safe point.
    ListDeletions(RangeDeletion, ResultSender<(Vec<RangeDeletion>, Ts)>),
}

/// Queues a store's requests to the scheduler for the world.
struct TimestampQueue {
    clock: Arc<dyn Clock>,
    pending: Mutex<Vec<TimestampRequest>>,
}

impl TimestampQueue {
    fn new(clock: Arc<dyn Clock>) -> Arc<TimestampQueue> {
        Arc::new(TimestampQueue { clock, pending: Mutex::default() })
    }

    /// Queues a request, and returns a future for its reply. The future never completes if the request is dropped.
    fn request<T: Send + Unpin + 'static>(
        &self,
        request: impl FnOnce(ResultSender<T>) -> TimestampRequest,
    ) -> BoxFuture<'static, T> {
        let (reply, response) = StorageFuture::channel();
        self.pending.lock().push(request(reply));
        Box::pin(async {
            match response.await {
                Ok(value) => value,
                Err(_) => std::future::pending().await,
            }
        })
    }
}

impl DeletionLog for TimestampQueue {
    fn record<'a>(&'a self, range: KeyBounds<'a>) -> BoxFuture<'a, skerry_storage::Result<Ts>> {
        self.request(|reply| TimestampRequest::RecordDeletion(RangeDeletion::new(range, 0), reply))
            .map(Ok)
            .boxed()
    }

    fn list<'a>(
        &'a self,
        range: KeyBounds<'a>,
        after: Ts,
    ) -> BoxFuture<'a, skerry_storage::Result<(Vec<RangeDeletion>, Ts)>> {
        let after = RangeDeletion::new(range, after.get());
        self.request(|reply| TimestampRequest::ListDeletions(after, reply)).map(Ok).boxed()
    }
}

impl TimestampSource for TimestampQueue {
    fn fetch_ts(&self) -> BoxFuture<'_, Ts> {
        self.request(TimestampRequest::Plain)
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }
}
