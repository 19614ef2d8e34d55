//! The body of a store's [planted bug](crate::planted). Production does not run it.

use super::Store;
use crate::message::WorkerMessage;

pub(super) fn replay_missed_ticks(store: &mut Store) {
    let router = &store.handle.router;
    let now = router.environment.clock.monotonic();
    let since = now.saturating_sub(std::mem::replace(&mut store.ticked_at, now));
    let due = since.as_millis() / u128::from(router.environment.config.tick_ms);
    if due > 1 {
        for worker in router.workers.iter() {
            worker.push((1..due).map(|_| WorkerMessage::Tick));
        }
    }
}
