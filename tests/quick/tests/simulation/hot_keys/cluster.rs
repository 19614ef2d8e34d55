//! Three stores with the real handlers, in virtual time. A write takes time instead of being replicated, so that
//! hundreds of clients are cheap to simulate. The seeds cover faults.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use skerry_base::random::Rng;
use skerry_base::runtime::Runtime;
use skerry_base::time::ManualClock;
use skerry_client_core::message::{Request, Response};
use skerry_client_core::{Client, ClientExt as _, Result, Transport};
use skerry_proto::codec::encode_bytes;
use skerry_proto::metapb::{Peer, Region, RegionEpoch};
use skerry_proto::types::{StoreId, Ts};
use skerry_raftstore::engine::WriteBatch;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_server::server::kv_service::{KvService, StoreContext};
use skerry_storage::raw::{RawLimits, RawStore};
use skerry_storage::storage::local::LocalStorage;
use skerry_storage::storage::{
    ApiVersion, Permit, Permits, RegionView, RequestContext, Storage, StorageFuture,
};
use skerry_storage::txn::{TimestampSource, TxnLimits, TxnStore};

/// The keys that begin with each of these letters form a region, which has a store of its own.
pub(super) const REGIONS: [&str; 3] = ["a", "b", "c"];

/// Each delay varies by a quarter of its mean.
const MESSAGE_TIME: Duration = Duration::from_micros(300);
const WRITE_TIME: Duration = Duration::from_millis(2);

const LIMITS: TxnLimits = TxnLimits {
    key_bytes_max: 100,
    response_bytes_max: 1 << 20,
    lock_wait_timeout: Duration::from_secs(1),
};

/// The executor, and the scheduler's timestamps.
pub(super) struct World(Mutex<State>);

struct State {
    now: Duration,
    /// By deadline and a unique number. A timer fires when it is dropped.
    timers: BTreeMap<(Duration, u64), oneshot::Sender<()>>,
    timer_count: u64,
    new_tasks: Vec<BoxFuture<'static, ()>>,
    last_ts: Ts,
    rng: Rng,
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl World {
    fn new() -> World {
        World(Mutex::new(State {
            now: Duration::from_secs(1),
            timers: BTreeMap::new(),
            timer_count: 0,
            new_tasks: Vec::new(),
            last_ts: Ts::ZERO,
            rng: Rng::new(1),
        }))
    }

    /// Runs `main` and all tasks until `main` ends. Time advances only when nothing else can.
    pub(super) fn block_on<T>(&self, main: impl Future<Output = T>) -> T {
        let woken = Arc::new(WakeFlag(AtomicBool::new(false)));
        let waker = Waker::from(woken.clone());
        let mut context = Context::from_waker(&waker);
        let mut main = pin!(main);
        let mut tasks = FuturesUnordered::new();
        loop {
            if let Poll::Ready(output) = main.as_mut().poll(&mut context) {
                return output;
            }
            tasks.extend(std::mem::take(&mut self.0.lock().new_tasks));
            while tasks.poll_next_unpin(&mut context) == Poll::Ready(Some(())) {}

            let mut state = self.0.lock();
            if !woken.0.swap(false, Ordering::Relaxed) && state.new_tasks.is_empty() {
                let ((deadline, _), _) = state.timers.pop_first().expect("a task is sleeping");
                state.now = deadline;
            }
        }
    }

    /// Sleeps for about `mean`.
    pub(super) fn delay(&self, mean: Duration) -> BoxFuture<'static, ()> {
        let factor = 0.75 + self.0.lock().rng.fraction() / 2.0;
        self.sleep(mean.mul_f64(factor))
    }
}

impl Runtime for World {
    fn now(&self) -> Duration {
        self.0.lock().now
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let (timer, fired) = oneshot::channel();
        let mut state = self.0.lock();
        state.timer_count += 1;
        let id = (state.now + duration, state.timer_count);
        state.timers.insert(id, timer);
        fired.map(drop).boxed()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.0.lock().new_tasks.push(task);
    }
}

impl TimestampSource for World {
    fn fetch_ts(&self) -> BoxFuture<'_, Ts> {
        Box::pin(async {
            self.delay(MESSAGE_TIME).await;
            let ts = {
                let mut state = self.0.lock();
                let now = Ts::compose(state.now.as_millis() as u64, 0);
                state.last_ts = state.last_ts.next().max(now);
                state.last_ts
            };
            self.delay(MESSAGE_TIME).await;
            ts
        })
    }

    fn monotonic(&self) -> Duration {
        self.now()
    }
}

/// Performs each write after [`WRITE_TIME`].
struct SlowStorage {
    inner: Arc<LocalStorage>,
    world: Arc<World>,
}

impl Storage for SlowStorage {
    fn permits(&self) -> &Arc<Permits> {
        self.inner.permits()
    }

    fn async_snapshot(&self, context: &RequestContext) -> StorageFuture<RegionView> {
        self.inner.async_snapshot(context)
    }

    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> StorageFuture<()> {
        let (reply, result) = StorageFuture::channel();
        let delay = self.world.delay(WRITE_TIME);
        let storage = self.inner.clone();
        let context = *context;
        self.world.spawn(Box::pin(async move {
            delay.await;
            let _ = reply.send(storage.async_write(&context, batch, permit).await);
        }));
        result
    }

    fn regions(&self) -> Vec<Arc<Region>> {
        self.inner.regions()
    }
}

struct Store {
    region: Region,
    storage: Arc<LocalStorage>,
    txn: Arc<TxnStore>,
    service: KvService,
}

impl Store {
    fn new(index: usize, world: &Arc<World>) -> Store {
        let id = index as u64 + 1;
        let boundary = |index: usize| match REGIONS.get(index) {
            Some(letter) if index > 0 => Bytes::from(encode_bytes(letter.as_bytes())),
            _ => Bytes::new(),
        };
        let region = Region {
            id,
            start_key: boundary(index),
            end_key: boundary(index + 1),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
            peers: vec![Peer { id, store_id: id, ..Default::default() }],
        };

        let engine = Arc::new(MemoryEngine::new());
        let storage = Arc::new(LocalStorage::new(engine.clone(), vec![region.clone()]));
        let slow = Arc::new(SlowStorage { inner: storage.clone(), world: world.clone() });
        let limits = RawLimits { read_threads: 0, ..RawLimits::default() };
        let raw = RawStore::new(slow.clone(), ApiVersion::V1, Arc::new(ManualClock::at(0)), limits);
        let read_pool = raw.read_pool().clone();
        let txn = TxnStore::new(slow.clone(), ApiVersion::V1, LIMITS, world.clone(), read_pool);
        let txn = Arc::new(txn);

        let standalone = StoreContext::standalone(StoreId::new(id), engine, slow);
        let context = StoreContext { runtime: Some(world.clone()), ..standalone };
        let service = KvService::new(Arc::new(raw), txn.clone(), context);
        Store { region, storage, txn, service }
    }
}

pub(super) struct Cluster {
    pub(super) world: Arc<World>,
    stores: Vec<Store>,
    this: Weak<Cluster>,
}

impl Cluster {
    pub(super) fn new() -> Arc<Cluster> {
        let world = Arc::new(World::new());
        let stores = (0..REGIONS.len()).map(|index| Store::new(index, &world)).collect();
        let cluster = Arc::new_cyclic(|this| Cluster { world, stores, this: this.clone() });
        for store in &cluster.stores {
            store.txn.set_status_client(Arc::new(cluster.client()));
        }
        cluster
    }

    pub(super) fn client(&self) -> Client {
        Client::new(self.this.upgrade().expect("the cluster exists"), None)
    }

    /// Returns the number of writes so far, each of which would be a raft entry.
    pub(super) fn entries(&self) -> u64 {
        self.stores.iter().map(|store| store.storage.write_count()).sum()
    }
}

impl Transport for Cluster {
    /// As on a `BatchCommands` stream, the store goes on if the client stops waiting.
    fn send(&self, store: StoreId, request: Request) -> BoxFuture<'_, Result<Response>> {
        let service = self.stores[store.get() as usize - 1].service.clone();
        let world = self.world.clone();
        let (reply, response) = oneshot::channel();
        self.world.spawn(Box::pin(async move {
            world.delay(MESSAGE_TIME).await;
            let response = request.serve(&service).await;
            world.delay(MESSAGE_TIME).await;
            let _ = reply.send(response);
        }));
        Box::pin(async { response.await.expect("no request is lost") })
    }

    fn region<'a>(&'a self, boundary: &'a [u8]) -> BoxFuture<'a, Result<(Region, Option<Peer>)>> {
        let store = self.stores.iter().find(|store| store.region.contains_key(boundary));
        let region = &store.expect("the regions cover all keys").region;
        Box::pin(async { Ok((region.clone(), Some(region.peers[0]))) })
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Ts>> {
        self.world.fetch_ts().map(Ok).boxed()
    }

    fn runtime(self: Arc<Self>) -> Arc<dyn Runtime> {
        self.world.clone()
    }
}
