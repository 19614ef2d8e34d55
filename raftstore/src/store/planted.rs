//! The body of a store's [planted bug](crate::planted). Production does not run it.

use super::Store;
use crate::message::WorkerMessage;

/// Queues one tick for each that was missed since the last call. Such a burst lets followers vote while their leader's
/// lease is still valid.
pub(super) fn replay_missed_ticks(store: &mut Store) {
    let router = &store.handle.router;
    let now = router.store_context.clock.monotonic();
    let elapsed = now.saturating_sub(store.ticked_at);
    store.ticked_at = now;

    // The caller has already queued one tick.
    let ticks_due = elapsed.as_millis() / u128::from(router.store_context.config.tick_ms);
    if ticks_due > 1 {
        for worker in &router.workers {
            worker.push((1..ticks_due).map(|_| WorkerMessage::Tick));
        }
    }
}
