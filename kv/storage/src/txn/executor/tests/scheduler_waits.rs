//! Requests that wait for a scheduler that does not respond.

use std::sync::atomic::{AtomicBool, Ordering};

use skerry_base::time::MonotonicTime;
use skerry_proto::types::RegionId;

use super::views::{Log, Primary};
use super::*;
use crate::storage::future::StorageFuture;

/// Timers that expire when the test says so.
#[derive(Default)]
pub(super) struct ManualTimers {
    timers: Mutex<Vec<oneshot::Sender<()>>>,
    tasks: Mutex<Vec<BoxFuture<'static, ()>>>,
}

impl ManualTimers {
    /// Ends all timers, and with them the tasks that were spawned.
    pub(super) fn expire(&self) {
        self.timers.lock().clear();
        for task in std::mem::take(&mut *self.tasks.lock()) {
            futures_executor::block_on(task);
        }
    }
}

impl Runtime for ManualTimers {
    fn now(&self) -> MonotonicTime {
        Duration::ZERO
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        let (sender, receiver) = oneshot::channel();
        self.timers.lock().push(sender);
        Box::pin(async { receiver.await.unwrap_or_default() })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.tasks.lock().push(task);
    }
}

#[test]
fn a_read_waits_for_the_scheduler_only_while_its_region_is_served() {
    let world = World::new();
    let timers = Arc::new(ManualTimers::default());
    let store = Arc::new(world.store_over(world.storage.clone()).with_runtime(timers.clone()));
    let beyond_horizon = Ts::compose(60_000, 0);
    let read = |context: RequestContext| {
        let store = store.clone();
        let command = ReadIndex { rules: ReadRules::at(beyond_horizon), ranges: Vec::new() };
        begin(async move { store.read(&context, command).await.map(drop) })
    };
    let mut served = read(context());
    let mut moved = read(RequestContext { region_id: RegionId::new(99), ..context() });

    timers.expire();
    let error = poll(&mut moved).expect("it has stopped waiting").unwrap_err();
    assert!(matches!(error.to_wire(), Err(crate::Error::Refused(_))));
    assert!(poll(&mut served).is_none());

    assert_eq!(world.scheduler.answer(beyond_horizon.get()), 1);
    poll(&mut served).expect("the scheduler has responded").unwrap();
}

/// Storage that serves its region until the test says otherwise.
struct LosingRegion {
    inner: Arc<LocalStorage>,
    is_lost: AtomicBool,
}

impl Storage for LosingRegion {
    fn permits(&self) -> &Arc<Permits> {
        self.inner.permits()
    }

    fn async_snapshot(&self, context: &RequestContext) -> StorageFuture<RegionView> {
        let mut context = *context;
        if self.is_lost.load(Ordering::Relaxed) {
            context.region_id = RegionId::new(99);
        }
        self.inner.async_snapshot(&context)
    }

    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> StorageFuture<()> {
        self.inner.async_write(context, batch, permit)
    }

    fn regions(&self) -> Vec<Arc<skerry_proto::metapb::Region>> {
        self.inner.regions()
    }
}

/// Runs a request until it waits for the scheduler, and checks that it ends when its region is lost.
fn assert_ends_with_its_region(
    world: &World,
    start: impl FnOnce(TxnStore) -> InFlight<Result<()>>,
) {
    let timers = Arc::new(ManualTimers::default());
    let storage =
        Arc::new(LosingRegion { inner: world.storage.clone(), is_lost: AtomicBool::new(false) });
    let mut request = start(world.store_over(storage.clone()).with_runtime(timers.clone()));
    while world.reads.run_next_slice() {
        assert!(poll(&mut request).is_none());
    }
    assert_eq!(world.scheduler.asked.lock().len(), 1);

    storage.is_lost.store(true, Ordering::Relaxed);
    timers.expire();
    let error = poll(&mut request).expect("it has stopped waiting").unwrap_err();
    assert!(matches!(error.to_wire(), Err(crate::Error::Refused(_))));
}

#[test]
fn a_range_deletion_waits_for_the_scheduler_only_while_its_region_is_served() {
    assert_ends_with_its_region(&World::new(), |store| {
        let store = store.with_deletion_log(Arc::new(Log));
        let all = DeleteRange { start: "a".into(), end: Bytes::new() };
        begin(async move {
            let permit = store.permits().acquire(1).await;
            store.delete_range(&context(), &all, |_: &crate::mvcc::Lock| true, permit).await
        })
    });
}

#[test]
fn lock_resolution_waits_for_the_scheduler_only_while_its_region_is_served() {
    let mut world = World::new();
    world.write(put("k", 10, CommitMode::TwoPhase)).unwrap();

    assert_ends_with_its_region(&world, |store| {
        store.set_status_client(Arc::new(Primary { is_reachable: true }));
        begin(async move {
            let mut resolver = store.resolver().expect("the store has a status client");
            resolver.resolve_region(&context(), |_| true).await
        })
    });
}
