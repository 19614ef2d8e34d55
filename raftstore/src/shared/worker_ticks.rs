//! Shows whether all raft workers of a store are still ticking. A store with a hung worker must not look alive.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The time of each raft worker's last tick, in nanoseconds on the store's clock.
#[derive(Debug)]
pub struct WorkerTicks(Vec<AtomicU64>);

impl WorkerTicks {
    /// Starts as if every worker had ticked at `now`.
    pub fn new(workers: usize, now: Duration) -> WorkerTicks {
        WorkerTicks((0..workers).map(|_| AtomicU64::new(nanoseconds(now))).collect())
    }

    pub(crate) fn record_tick(&self, worker: usize, now: Duration) {
        self.0[worker].store(nanoseconds(now), Ordering::Relaxed);
    }

    pub(crate) fn have_all_ticked_since(&self, moment: Duration) -> bool {
        self.0.iter().all(|pulse| pulse.load(Ordering::Relaxed) >= nanoseconds(moment))
    }
}

fn nanoseconds(moment: Duration) -> u64 {
    u64::try_from(moment.as_nanos()).expect("five hundred years")
}
