//! The transactional half of a store: the production handlers and executor over the simulated store's queues.
//!
//! ```text
//!    request ──► KvService ──► TxnStore ──► Gate ──► ReplicatedStorage ──► Store
//!                                 │           └ delays a view, like a preempted thread
//!                                 └──► Stamps: timestamps from the scheduler
//! ```
//!
//! 1. A request becomes a task: a future like those that tokio runs in production.
//! 2. `Server::poll` polls woken tasks in order of arrival until all are blocked. Their requests (timestamps,
//!    timers, questions to other stores) are handed to the world.
//! 3. A view is delivered a little after it was taken, because a production thread may be preempted between a command's
//!    reads and its writes.
//!
//! A task is dropped when its deadline passes, as in the gRPC service. Power loss drops all tasks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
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
use skerry_proto::types::{StoreId, Ts};
use skerry_raftstore::engine::empty_ranges::EmptyRangeView;
use skerry_raftstore::engine::{
    ColumnFamily, Cursor, Engine, KeyRange, View, WriteBatch, cache_only,
};
use skerry_raftstore::shared::changes::ChangeLog;
use skerry_raftstore::shared::local_reader::UnconfirmedView;
use skerry_raftstore::store::Store;
use skerry_server::server::kv_service::{KvService, StoreContext};
use skerry_storage::gc::worker::{GcDeps, GcWorker};
use skerry_storage::mvcc::{Key, MvccReader};
use skerry_storage::raw::{RawLimits, RawStore};
use skerry_storage::storage::future::ResultSender;
use skerry_storage::storage::{
    ApiVersion, DiskSpace, Permit, Permits, ReadPool, RegionView, ReplicatedStorage,
    RequestContext, Storage, StorageFuture,
};
use skerry_storage::txn::commands::delete_range::DeletionLog;
use skerry_storage::txn::lock_waits::LockWaitEdge;
use skerry_storage::txn::resolved::ResolvedTs;
use skerry_storage::txn::{SafePoints, TimestampSource, TxnLimits, TxnStore};
use tokio::sync::oneshot;

use super::deadlocks::{DeadlockState, DetectorOutput};
use super::gc::{StatusQuery, StatusQueryQueue};
use super::mailbox::{Delivery, Slot};
use super::resolved_ts::ResolvedTsRounds;
use super::{dialect, hostile, observe};
use crate::Settings;
use crate::trace::{MILLISECOND, Moment, SECOND};

/// The number of write permits: enough that writes only occasionally wait.
const WRITES_MAX: usize = 8;

/// The longest that a view is delayed, except by a hang.
pub(super) const VIEW_DELAY_MAX: Moment = 3 * MILLISECOND;

/// The pause between two steps of garbage collection.
const GC_STEP_DELAY: Moment = MILLISECOND / 2;

/// A task's future. It yields the closure that delivers its result.
pub(super) type TaskFuture = Pin<Box<dyn Future<Output = Delivery>>>;

/// Timers that the service has set, and that the world does not know yet.
type PendingTimers = Arc<Mutex<Vec<(Moment, oneshot::Sender<()>)>>>;

/// A request to a store. The last two come from a [dialect](super::dialect).
#[derive(Clone)]
pub(crate) enum Message {
    Plain(Request),
    /// Sent with the certificate of the [`hostile`] client.
    Hostile(Request),
    /// Sent as a Get.
    Get(Box<BatchGetRequest>),
    /// Its response is that of a prewrite.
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

    /// How long it may wait for locks or changes, in addition to the usual timeouts.
    pub(super) fn extra_timeout(&self) -> Moment {
        match self {
            Message::Plain(Request::Lock(request)) => request.wait_timeout as Moment * MILLISECOND,
            Message::Plain(Request::WatchRegions(it)) if it.wanted_ts == 0 => SECOND,
            _ => 0,
        }
    }
}

/// Addresses a request to a replica.
pub(super) fn request_context(region: &Region, peer: Peer) -> kvrpcpb::Context {
    let region_id = region.id;
    let region_epoch = region.region_epoch;
    kvrpcpb::Context { region_id, region_epoch, peer: Some(peer), ..Default::default() }
}

pub struct Server {
    service: KvService,
    sleeps: PendingTimers,
    store: Arc<TxnStore>,
    storage: Arc<ReplicatedStorage>,
    delayed_storage: Arc<DelayedStorage>,
    timestamps: Arc<TimestampQueue>,
    status_queries: Arc<StatusQueryQueue>,
    read_pool: Arc<ReadPool>,
    /// Its part in finding deadlocks over several stores.
    pub(super) deadlocks: DeadlockState,
    pub(super) rounds: ResolvedTsRounds,
    /// The GC worker, the regions that this store leads, and whether a GC pass is running.
    gc_worker: Rc<GcWorker>,
    led_regions: Arc<Mutex<Vec<Arc<Region>>>>,
    is_gc_running: Rc<Cell<bool>>,
    tasks: BTreeMap<u64, Task>,
    /// Numbers the tasks; never used twice.
    next_task: u64,
    side_channel: Rc<RefCell<SideChannel>>,
    /// The lock waits as of the last poll, by a number that is never used twice.
    lock_waits: BTreeMap<u64, LockWait>,
    next_wait: u64,
    /// Whether a poll is scheduled.
    pub(super) is_poll_scheduled: bool,
    /// No task runs until `hangs_until`, except that before `delays_views_until` only those that wait for a view are blocked.
    pub(super) hangs_until: Moment,
    pub(super) delays_views_until: Moment,
}

struct Task {
    future: TaskFuture,
    woken: Arc<WakeFlag>,
    client: TaskOwner,
}

/// The number and life of the client that a task serves; `None` for internal tasks.
pub(super) type TaskOwner = Option<(usize, u64)>;

/// The tasks' side channel to the world: timers and observations.
#[derive(Default)]
pub(super) struct SideChannel {
    pub(super) timers: Vec<(Moment, Slot<()>)>,
    pub(super) observations: Vec<Observation>,
    /// Whether this poll has delivered a view that a hang had held.
    hang_has_ended: bool,
}

/// A lock request that waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockWait {
    /// The transaction that waits.
    pub waiter: Ts,
    pub key: Key,
    /// The transaction that holds the lock.
    pub holder: Ts,
    /// It began together with the delivery of a view that a hang had held, which may be of an earlier term.
    pub follows_hang: bool,
}

/// An executor event that the invariants check.
pub(super) enum Observation {
    /// A plain read: the key, the read timestamp, and the commit timestamp of the version found.
    Read(Key, Ts, Option<Ts>),
    /// That read was served by a follower alone.
    ReadAtFollower,
    /// A transaction's start and commit timestamps. The latter is 0 for a rollback.
    TxnFinished(Ts, Ts),
    /// A request began to wait for a lock.
    LockWait(LockWait),
}

/// The output of a poll.
pub(super) struct PollOutput {
    pub(super) finished: Vec<(TaskOwner, Delivery)>,
    pub(super) timers: Vec<(Moment, Slot<()>)>,
    pub(super) observations: Vec<Observation>,
    pub(super) timestamp_requests: Vec<TimestampRequest>,
    pub(super) status_queries: Vec<StatusQuery>,
    pub(super) outgoing: DetectorOutput,
}

impl Server {
    /// The executor over a store that has just started.
    pub fn new(
        id: StoreId,
        store: &Store,
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        settings: &Settings,
    ) -> Server {
        let permits = Permits::new(WRITES_MAX, 1 << 20);
        let storage =
            ReplicatedStorage::new(id, store.handle().clone(), permits, DiskSpace::new(id));
        let delayed_storage =
            Arc::new(DelayedStorage { inner: storage.clone(), held: Mutex::default() });
        let timestamps =
            Arc::new(TimestampQueue { clock: clock.clone(), pending: Mutex::default() });
        let limits =
            RawLimits { read_threads: 0, pending_reads_max: WRITES_MAX, ..RawLimits::default() };
        let raw = RawStore::new(delayed_storage.clone(), ApiVersion::V1, clock.clone(), limits);
        let read_pool = raw.read_pool().clone();
        let limits = TxnLimits {
            key_bytes_max: 100,
            response_bytes_max: 1 << 20,
            lock_wait_timeout: Duration::from_secs(60),
        };
        let executor = TxnStore::new(
            delayed_storage.clone(),
            ApiVersion::V1,
            limits,
            timestamps.clone(),
            read_pool.clone(),
        );
        let scopes = if settings.hostile { hostile::scopes() } else { Default::default() };
        let (deadlocks, reporter) = DeadlockState::new(clock.clone(), scopes.clone());
        let executor = executor
            .with_safe_points(SafePoints::new(clock.clone()))
            .with_resolved_ts(id, store.handle().stored_replicas())
            .with_deletion_log(timestamps.clone())
            .with_deadlock_watcher(Arc::new(reporter));
        let store = Arc::new(executor);
        let status_queries = StatusQueryQueue::new();
        store.set_status_client(status_queries.clone());
        store.set_limited_clients(scopes);
        let led: Arc<Mutex<Vec<Arc<Region>>>> = Arc::default();
        let looked_at = led.clone();
        let part = GcWorker::new(GcDeps {
            store_id: id,
            txn: store.clone(),
            led_regions: Box::new(move || looked_at.lock().clone()),
            client: status_queries.clone(),
            // No notification is needed: the store reports often.
            on_progress: Box::new(|| {}),
        });
        let (service, sleeps) =
            build_service(id, raw, &store, engine, delayed_storage.clone(), clock.clone());
        Server {
            service,
            sleeps,
            store,
            storage,
            delayed_storage,
            timestamps,
            status_queries,
            read_pool,
            deadlocks,
            rounds: ResolvedTsRounds::default(),
            gc_worker: Rc::new(part),
            led_regions: led,
            is_gc_running: Rc::default(),
            tasks: BTreeMap::new(),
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
        let side = self.side_channel.clone();
        let lost = |status: tonic::Status| skerry_client::Error::Unknown(status.to_string().into());
        async move {
            let (request, mut response) = match message {
                Message::Plain(request) => (request.clone(), request.serve(&service).await?),
                Message::Hostile(request) => {
                    return hostile::serve(request, &service).await.map_err(lost);
                }
                Message::Get(request) => {
                    let get = tonic::Request::new(dialect::to_get_request(&request));
                    let response = service.kv_get(get).await.map_err(lost)?.into_inner();
                    let response =
                        dialect::to_batch_get_response(request.keys[0].clone(), response);
                    (Request::BatchGet(request), Response::BatchGet(response.into()))
                }
                Message::Flush(request) => {
                    let response = service.kv_flush(tonic::Request::new(*request)).await;
                    let FlushResponse { region_error, errors } =
                        response.map_err(lost)?.into_inner();
                    let response = PrewriteResponse { region_error, errors, ..Default::default() };
                    return Ok(Response::Prewrite(response.into()));
                }
            };
            side.borrow_mut().observations.extend(observe::observations(&request, &mut response));
            Ok(response)
        }
    }

    pub(super) fn store(&self) -> Arc<TxnStore> {
        self.store.clone()
    }

    pub(super) fn resolved(&self) -> &ResolvedTs {
        self.store.resolved_ts().expect("it was made with them")
    }

    pub(super) fn side_channel(&self) -> Rc<RefCell<SideChannel>> {
        self.side_channel.clone()
    }

    pub(super) fn gc_worker(&self) -> &GcWorker {
        &self.gc_worker
    }

    /// Updates the regions that this store leads, and starts a GC pass unless one is running.
    pub(super) fn start_gc_pass(&mut self, led: Vec<Arc<Region>>) {
        *self.led_regions.lock() = led;
        if self.is_gc_running.replace(true) {
            return;
        }
        let part = self.gc_worker.clone();
        let side = self.side_channel.clone();
        let is_working = self.is_gc_running.clone();
        let task = async move {
            part.run_pass(|_| sleep(&side, GC_STEP_DELAY)).await;
            is_working.set(false);
            Box::new(|| {}) as Delivery
        };
        self.spawn(None, Box::pin(task));
    }

    /// Requests that were dropped without an answer.
    pub(super) fn unanswered(&self) -> u64 {
        self.storage.dropped_replies()
    }

    /// The highest read timestamp so far.
    pub(super) fn max_ts(&self) -> Ts {
        self.store.max_ts()
    }

    /// All lock requests that wait here, by their numbers.
    pub(super) fn lock_waits(&self) -> &BTreeMap<u64, LockWait> {
        &self.lock_waits
    }

    /// Brings `waits` up to date with the executor's queues. A wait keeps the holder with which it began. That may not
    /// be the present one: a delayed view can be from before a change of leader.
    fn track_waits(&mut self) {
        let follows_hang = std::mem::take(&mut self.side_channel.borrow_mut().hang_has_ended);
        let mut edges = self.store.wait_for_edges();
        edges.retain(|edge| !hostile::owns_key(&edge.key));
        let is_same = |wait: &LockWait, edge: &LockWaitEdge| {
            wait.waiter == edge.waiter && wait.key == edge.key
        };
        self.lock_waits.retain(|_, wait| edges.iter().any(|edge| is_same(wait, edge)));
        for edge in edges {
            if !self.lock_waits.values().any(|wait| is_same(wait, &edge)) {
                let wait = LockWait {
                    waiter: edge.waiter,
                    key: edge.key,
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

    /// Spawns a task and returns its number.
    pub(super) fn spawn(&mut self, client: TaskOwner, future: TaskFuture) -> u64 {
        self.next_task += 1;
        let woken = Arc::new(WakeFlag(AtomicBool::new(true)));
        self.tasks.insert(self.next_task, Task { future, woken, client });
        self.next_task
    }

    /// Drops a task that has not ended by its deadline.
    pub(super) fn cancel(&mut self, task: u64) {
        self.tasks.remove(&task);
        self.track_waits();
    }

    /// Whether a poll has work to do.
    pub(super) fn has_runnable_tasks(&self) -> bool {
        let is_woken = |task: &Task| task.woken.0.load(Ordering::Relaxed);
        !self.delayed_storage.held.lock().is_empty()
            || self.deadlocks.has_messages()
            || self.tasks.values().any(is_woken)
    }

    /// Returns the earliest time at which tasks can run.
    pub(super) fn blocked_until(&self, now: Moment) -> Moment {
        if now < self.delays_views_until { now } else { now.max(self.hangs_until) }
    }

    /// Polls tasks until all are blocked. `gap` draws how long a view is delayed.
    pub(super) fn poll(&mut self, mut gap: impl FnMut() -> Moment) -> PollOutput {
        let mut finished = Vec::new();
        loop {
            let held = std::mem::take(&mut *self.delayed_storage.held.lock());
            for (answer, reply) in held {
                self.delay_view(answer, reply, gap());
            }
            let sleeps = std::mem::take(&mut *self.sleeps.lock());
            for (span, sender) in sleeps {
                let side = self.side_channel.clone();
                let task = async move {
                    sleep(&side, span).await;
                    let _ = sender.send(());
                    Box::new(|| {}) as Delivery
                };
                self.spawn(None, Box::pin(task));
            }
            let woken = |task: &Task| task.woken.0.swap(false, Ordering::Relaxed);
            let numbers: Vec<u64> =
                self.tasks.iter().filter(|(_, task)| woken(task)).map(|(id, _)| *id).collect();
            if numbers.is_empty() && !self.read_pool.run_next_slice() {
                break;
            }
            for number in numbers {
                let Some(task) = self.tasks.get_mut(&number) else { continue };
                let waker = Waker::from(task.woken.clone());
                let poll = task.future.as_mut().poll(&mut Context::from_waker(&waker));
                if let Poll::Ready(delivery) = poll {
                    finished.extend(self.tasks.remove(&number).map(|task| (task.client, delivery)));
                }
            }
        }
        self.track_waits();
        let (timers, observations) = {
            let mut side = self.side_channel.borrow_mut();
            (std::mem::take(&mut side.timers), std::mem::take(&mut side.observations))
        };
        let timestamp_requests = std::mem::take(&mut *self.timestamps.pending.lock());
        let status_queries = self.status_queries.take();
        let outgoing = self.deadlocks.take_outgoing();
        PollOutput { finished, timers, observations, timestamp_requests, status_queries, outgoing }
    }

    /// Fires a timer. Its task resumes at the next poll.
    pub(super) fn fire_timer(&mut self, timer: Slot<()>) {
        timer.fill(());
        // Slots have no wakers, so wake every task.
        for task in self.tasks.values() {
            task.woken.0.store(true, Ordering::Relaxed);
        }
    }

    /// Delivers a view after a delay of `gap`.
    fn delay_view(
        &mut self,
        answer: StorageFuture<RegionView>,
        reply: ResultSender<RegionView>,
        gap: Moment,
    ) {
        let side = self.side_channel.clone();
        let task = async move {
            let mut view = answer.await;
            if let Ok(RegionView { view, .. }) = &mut view
                && gap % 2 == 1
            {
                *view = Arc::new(ColdCacheView {
                    view: view.clone(),
                    hits_left: AtomicU64::new(gap / 2 % 6),
                });
            }
            if gap > 0 {
                sleep(&side, gap).await;
                side.borrow_mut().hang_has_ended |= gap > VIEW_DELAY_MAX;
            }
            let _ = reply.send(view);
            Box::new(|| {}) as Delivery
        };
        self.spawn(None, Box::pin(task));
    }
}

/// Queues the timers of the gRPC handlers for the world.
struct ServiceRuntime {
    clock: Arc<dyn Clock>,
    sleeps: PendingTimers,
}

impl Runtime for ServiceRuntime {
    fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        let span = time.as_micros() as Moment;
        let (sender, receiver) = oneshot::channel();
        // The world drops a task at its own deadline, so a later timer could never fire.
        if span >= super::REQUEST_TIMEOUT {
            return Box::pin(std::future::pending());
        }
        self.sleeps.lock().push((span, sender));
        Box::pin(async { receiver.await.expect("timers die only with their store") })
    }

    fn spawn(&self, _: BoxFuture<'static, ()>) {
        unreachable!("the handlers use their runtime only for timers");
    }
}

/// Creates the store's gRPC handlers, on simulated time.
fn build_service(
    id: StoreId,
    raw: RawStore,
    txn: &Arc<TxnStore>,
    engine: Arc<dyn Engine>,
    storage: Arc<DelayedStorage>,
    clock: Arc<dyn Clock>,
) -> (KvService, PendingTimers) {
    let sleeps = PendingTimers::default();
    let runtime = Arc::new(ServiceRuntime { clock, sleeps: sleeps.clone() });
    let context =
        StoreContext { runtime: Some(runtime), ..StoreContext::standalone(id, engine, storage) };
    (KvService::new(Arc::new(raw), txn.clone(), context), sleeps)
}

/// Returns the transaction that holds the lock on a key.
pub(super) fn lock_holder(view: &dyn View, key: &Key) -> Option<Ts> {
    MvccReader::new(view).locks(key).expect("memory is read").first().map(|lock| lock.start_ts)
}

/// Does nothing for a while.
async fn sleep(side: &Rc<RefCell<SideChannel>>, span: Moment) {
    let slot = Slot::new();
    side.borrow_mut().timers.push((span, slot.clone()));
    slot.take().await;
}

/// A waker that marks its task as runnable.
pub(crate) struct WakeFlag(pub(crate) AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A view of which only the first few reads are cached, so that commands start over at any point.
pub(crate) struct ColdCacheView {
    pub(crate) view: Arc<dyn View>,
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

/// Storage whose views come a little after they were taken.
struct DelayedStorage {
    inner: Arc<ReplicatedStorage>,
    held: Mutex<Vec<HeldView>>,
}

impl Storage for DelayedStorage {
    fn permits(&self) -> &Arc<Permits> {
        self.inner.permits()
    }

    fn async_snapshot(&self, context: &RequestContext) -> StorageFuture<RegionView> {
        let (reply, answer) = StorageFuture::channel();
        self.held.lock().push((self.inner.async_snapshot(context), reply));
        answer
    }

    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> StorageFuture<()> {
        self.inner.async_write(context, batch, permit)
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

pub(crate) enum TimestampRequest {
    Plain(ResultSender<Ts>),
    /// Records a deletion under the timestamp.
    RecordDeletion(RangeDeletion, ResultSender<Ts>),
    /// Asks instead for the deletions after this one, and for the safe point.
    ListDeletions(RangeDeletion, ResultSender<(Vec<RangeDeletion>, Ts)>),
}

/// Timestamps that the executor has asked the scheduler for.
struct TimestampQueue {
    clock: Arc<dyn Clock>,
    pending: Mutex<Vec<TimestampRequest>>,
}

impl TimestampQueue {
    fn request<T: Send + Unpin + 'static>(
        &self,
        request: impl FnOnce(ResultSender<T>) -> TimestampRequest,
    ) -> BoxFuture<'static, T> {
        let (reply, answer) = StorageFuture::channel();
        self.pending.lock().push(request(reply));
        Box::pin(async {
            match answer.await {
                Ok(it) => it,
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
