//! Requests that wait for a scheduler that does not respond.

use skerry_base::time::MonotonicTime;
use skerry_proto::types::RegionId;

use super::*;

/// Timers that expire when their senders are dropped.
#[derive(Default)]
struct ManualTimers(Mutex<Vec<oneshot::Sender<()>>>);

impl Runtime for ManualTimers {
    fn now(&self) -> MonotonicTime {
        Duration::ZERO
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        let (sender, receiver) = oneshot::channel();
        self.0.lock().push(sender);
        Box::pin(async { receiver.await.unwrap_or_default() })
    }

    fn spawn(&self, _: BoxFuture<'static, ()>) {
        unreachable!("the executor spawns no task");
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

    timers.0.lock().clear();
    let error = poll(&mut moved).expect("it has stopped waiting").unwrap_err();
    assert!(matches!(error.to_wire(), Err(crate::Error::Refused(_))));
    assert!(poll(&mut served).is_none());

    assert_eq!(world.scheduler.answer(beyond_horizon.get()), 1);
    poll(&mut served).expect("the scheduler has responded").unwrap();
}
