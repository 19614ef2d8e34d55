//! A store's slow score, from 1 (healthy) to 100 (avoid it). It is sent to clients with responses, and to the
//! scheduler, which moves no leaders to a store that scores 80 or more.
//!
//! The score is the worst of these:
//!
//! | signal | 1 | 100 |
//! | --- | --- | --- |
//! | writes waiting for a permit | none | as many as there are permits |
//! | average duration of a raft log sync | 0.1 s | 0.5 s |
//! | time for which the disk has completed no write | 0.5 s | 2 s |

use std::ops::Range;
use std::time::Duration;

use skerry_raftstore::store::threads::StoreHandle;
use skerry_storage::storage::Storage;

/// The sync latencies over which the score rises from 1 to 100.
const SYNC_LATENCY_RANGE: Range<Duration> = Duration::from_millis(100)..Duration::from_millis(500);
/// The durations of a disk stall over which the score rises from 1 to 100.
const DISK_STALL_RANGE: Range<Duration> = Duration::from_millis(500)..Duration::from_secs(2);

/// Computes the score. `store` is `None` once the store has stopped.
pub(crate) fn slow_score(storage: &dyn Storage, store: Option<&StoreHandle>) -> u32 {
    let permits = storage.permits();
    let write_pressure = permits.waiter_count() as f64 / permits.commands_max() as f64;

    let disk_pressure = store.map_or(0.0, |store| {
        let sync = fraction_of_range(store.sync_latency(), SYNC_LATENCY_RANGE);
        let stall = fraction_of_range(store.disk_stall_duration(), DISK_STALL_RANGE);
        sync.max(stall)
    });
    score(write_pressure.max(disk_pressure))
}

/// Returns how far `value` lies into `range`: 0 up to its start, 1 at its end, and more beyond it.
fn fraction_of_range(value: Duration, range: Range<Duration>) -> f64 {
    value.saturating_sub(range.start).as_secs_f64() / (range.end - range.start).as_secs_f64()
}

/// Maps a fraction from 0 (healthy) to 1 (worst) to a score.
fn score(fraction: f64) -> u32 {
    1 + (fraction.clamp(0.0, 1.0) * 99.0) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slow_score_lies_between_one_and_a_hundred() {
        assert_eq!([-1.0, 0.0, 0.5, 1.0, 7.0].map(score), [1, 1, 50, 100, 100]);
    }
}
