//! One store with one tenant on the memory engine. Its tasks run on the test's thread, and its time passes only when
//! all of them wait.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::FuturesUnordered;
use futures_util::task::SpawnExt as _;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use skerry_base::runtime::Runtime;
use skerry_proto::etcdpb::Tenant;
use skerry_proto::etcdserverpb::PutRequest;
use skerry_proto::metapb::Region;
use skerry_proto::types::{StoreId, Term};
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::{Durability, Engine as _, WriteBatch};
use skerry_raftstore::message::RegionView;

use crate::auth::TRUSTED;
use crate::error::require;
use crate::host::{
    Cluster, Config, Consistency, HostRuntime, Lane, MemoryAllowance, RaftStatus, Replicas,
};
use crate::reader::TenantReader;
use crate::watch::StreamMemory;
use crate::{Credentials, Error, Etcd, Host, Request, Response, Result, TenantId};

pub(crate) const TENANT: TenantId = TenantId(1);
pub(crate) const ENTRY_BYTES_MAX: usize = 64 << 10;
const HERE: StoreId = StoreId::new(1);

thread_local! {
    /// The rows that all readers of this test have read, and the scans that they have begun.
    pub(crate) static ROWS_READ: Cell<usize> = const { Cell::new(0) };
}

/// What a test may change, and look at.
#[derive(Default)]
pub(crate) struct World {
    pub(crate) record: Tenant,
    pub(crate) term: u64,
    pub(crate) is_follower: bool,
    pub(crate) transferred_term: Option<u64>,
    pub(crate) has_no_replica: bool,
    /// No view is given at all.
    pub(crate) has_no_views: bool,
    /// How long a view takes to arrive after it was taken.
    pub(crate) view_delay: Option<Duration>,
    pub(crate) is_disk_full: bool,
    pub(crate) is_replaced: bool,
    /// The outcomes of the next writes. One that fails is not applied.
    pub(crate) writes: VecDeque<Result<()>>,
    /// How long the outcome of a write takes to arrive.
    pub(crate) write_delay: Option<Duration>,
    pub(crate) write_count: usize,
    /// The outcomes of the next forwarded requests.
    pub(crate) forwards: VecDeque<Result<Response>>,
    /// The last request that this store has tried to forward.
    pub(crate) last_forwarded: Option<Request>,
    pub(crate) linearizable_views: usize,
    pub(crate) blocking_reads: usize,
    /// Those of them in [`Lane::Scans`].
    pub(crate) blocking_scans: usize,
    /// How long each blocking read takes.
    pub(crate) read_delay: Option<Duration>,
    /// The time that passes whenever the clock is read.
    pub(crate) tick: Duration,
    pub(crate) on_apply: Option<Arc<dyn Fn() + Send + Sync>>,
    now: Duration,
    draws: u64,
    timers: Vec<(Duration, oneshot::Sender<()>)>,
    spawned: Vec<BoxFuture<'static, ()>>,
}

struct Store {
    engine: MemoryEngine,
    world: Mutex<World>,
}

pub(crate) struct Fixture {
    pub(crate) etcd: Arc<Etcd>,
    store: Arc<Store>,
    pool: RefCell<futures_executor::LocalPool>,
}

pub(crate) fn unlimited() -> MemoryAllowance {
    Arc::new(|_| true)
}

pub(crate) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

impl Fixture {
    pub(crate) fn new() -> Fixture {
        Fixture::with(|config| config)
    }

    pub(crate) fn with(change: impl FnOnce(Config) -> Config) -> Fixture {
        let record = Tenant { id: TENANT.0, quota_bytes: 1 << 30, ..Default::default() };
        let world = Mutex::new(World { record, term: 1, ..Default::default() });
        let store = Arc::new(Store { engine: MemoryEngine::new(), world });
        let host = Host {
            store_id: HERE,
            config: change(Config {
                leases_max: 5,
                ..Config::new(ENTRY_BYTES_MAX, Duration::from_secs(1))
            }),
            replicas: store.clone(),
            cluster: store.clone(),
            runtime: store.clone(),
            acknowledged: Default::default(),
            policies: Default::default(),
        };
        Fixture { etcd: Etcd::new(Arc::new(host)), store, pool: RefCell::default() }
    }

    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.store.world.lock()
    }

    pub(crate) fn engine(&self) -> &MemoryEngine {
        &self.store.engine
    }

    pub(crate) fn reader(&self) -> TenantReader {
        TenantReader::new(self.engine().view(), TENANT).unwrap()
    }

    pub(crate) fn execute(&self, request: Request) -> Result<Response> {
        self.run(self.etcd.execute(TENANT, &TRUSTED, request, unlimited()))
    }

    /// Submits all requests before the sequencer runs.
    pub(crate) fn execute_all(
        &self,
        requests: impl IntoIterator<Item = Request>,
    ) -> Vec<Result<Response>> {
        let execute = |(index, request)| {
            self.etcd
                .execute(TENANT, &TRUSTED, request, unlimited())
                .map(move |result| (index, result))
        };
        let running: FuturesUnordered<_> = requests.into_iter().enumerate().map(execute).collect();
        let mut results: Vec<(usize, _)> = self.run(running.collect());
        results.sort_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// This store leads in a new term.
    pub(crate) fn elect(&self) {
        self.world().term += 1;
        self.etcd.wake(TENANT);
        self.wait(Duration::ZERO);
    }

    pub(crate) fn wait(&self, duration: Duration) {
        self.run(self.store.sleep(duration + Duration::from_nanos(1)));
    }

    pub(crate) fn has_timers(&self) -> bool {
        self.world().timers.iter().any(|(_, sender)| !sender.is_canceled())
    }

    /// Runs all tasks until `future` is ready.
    pub(crate) fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let mut pool = self.pool.borrow_mut();
        let mut future = std::pin::pin!(future);
        let woken = Arc::new(Woken(true.into()));
        let waker = Waker::from(woken.clone());

        loop {
            if woken.0.swap(false, Relaxed)
                && let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(&waker))
            {
                return value;
            }

            let spawned = std::mem::take(&mut self.world().spawned);
            for task in spawned {
                pool.spawner().spawn(task).unwrap();
            }
            pool.run_until_stalled();

            let mut world = self.world();
            if !woken.0.load(Relaxed) && world.spawned.is_empty() {
                world.timers.retain(|(_, sender)| !sender.is_canceled());
                let now = world
                    .timers
                    .iter()
                    .map(|(due, _)| *due)
                    .min()
                    .expect("it waits for ever")
                    .max(world.now);
                world.now = now;
                world.timers.retain(|(due, _)| *due > now);
            }
        }
    }
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

impl Replicas for Store {
    fn status(&self, _: TenantId) -> Option<RaftStatus> {
        let world = self.world.lock();
        let leader = Some(if world.is_follower { StoreId::new(2) } else { HERE });
        (!world.has_no_replica).then_some(RaftStatus {
            leader,
            term: Term::new(world.term),
            applied_index: world.write_count as u64,
            transferred_term: world.transferred_term.map(Term::new),
        })
    }

    fn view(&self, _: TenantId, consistency: Consistency) -> BoxFuture<'_, Result<RegionView>> {
        let mut world = self.world.lock();
        world.linearizable_views += usize::from(consistency == Consistency::Linearizable);
        let is_refused =
            world.has_no_views || (world.is_follower && consistency == Consistency::Leader);
        let (region, reads) = Default::default();
        let view = RegionView {
            data: self.engine.view(),
            region,
            term: Term::new(world.term),
            reads,
            pessimistic_locks: None,
        };
        let delay = world.view_delay;
        Box::pin(async move {
            if let Some(delay) = delay {
                self.sleep(delay).await;
            }
            require(!is_refused, Error::REFUSED).map(|()| view)
        })
    }

    fn write(
        &self,
        _: &Region,
        term: Option<Term>,
        batch: WriteBatch,
    ) -> BoxFuture<'_, Result<()>> {
        assert!(batch.byte_size() + 24 * batch.operations().len() <= ENTRY_BYTES_MAX);

        let mut world = self.world.lock();
        assert_eq!(term, Some(Term::new(world.term)));
        world.write_count += 1;
        let outcome = world.writes.pop_front().unwrap_or(Ok(()));
        let on_apply = world.on_apply.clone();
        let delay = world.write_delay;
        drop(world);

        if outcome.is_ok() {
            self.engine.write(batch, Durability::Synced).unwrap();
            on_apply.inspect(|notify| notify());
        }

        match delay {
            Some(delay) => self.sleep(delay).map(move |()| outcome).boxed(),
            None => ready(outcome).boxed(),
        }
    }

    fn has_space(&self, _: &Region) -> bool {
        !self.world.lock().is_disk_full
    }
}

impl Cluster for Store {
    fn is_replaced(&self) -> bool {
        self.world.lock().is_replaced
    }

    fn tenant(&self, _: TenantId) -> Option<Arc<Tenant>> {
        Some(Arc::new(self.world.lock().record.clone()))
    }

    fn forward(
        &self,
        _: TenantId,
        _: &Credentials,
        request: Request,
        _: MemoryAllowance,
    ) -> BoxFuture<'_, Result<Response>> {
        self.world.lock().last_forwarded = Some(request);
        ready(self.world.lock().forwards.pop_front().unwrap_or(Err(Error::REFUSED))).boxed()
    }
}

impl Runtime for Store {
    fn now(&self) -> Duration {
        let world = &mut *self.world.lock();
        world.now += world.tick;
        world.now
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let (sender, receiver) = oneshot::channel();
        let world = &mut *self.world.lock();
        world.timers.push((world.now + duration, sender));
        receiver.map(drop).boxed()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.world.lock().spawned.push(task);
    }
}

impl HostRuntime for Store {
    fn random(&self) -> u64 {
        let mut world = self.world.lock();
        world.draws += 2_000;
        world.draws
    }

    fn spawn_blocking(&self, _: TenantId, lane: Lane, work: Box<dyn FnOnce() + Send>) {
        self.world.lock().blocking_reads += 1;
        self.world.lock().blocking_scans += usize::from(lane == Lane::Scans);
        let delay = self.world.lock().read_delay;
        let waiting = delay.map_or_else(|| ready(()).boxed(), |delay| self.sleep(delay));
        self.spawn(waiting.map(|()| work()).boxed());
    }
}

/// Memory without a limit, for watch streams.
pub(crate) struct UnlimitedMemory;

impl StreamMemory for UnlimitedMemory {
    fn try_reserve_watchers(&self, _: usize) -> bool {
        true
    }

    fn try_reserve_events(&self, _: usize) -> bool {
        true
    }

    fn reserve_events(&self, _: usize) -> BoxFuture<'_, ()> {
        async {}.boxed()
    }

    fn is_under_pressure(&self) -> bool {
        false
    }
}
