//! A store's slow score, from 1 (healthy) to 100 (avoid it). It is sent to clients with responses, and to the
//! scheduler, which moves no leaders to a store that scores 80 or more.
//!
//! The score is the worst of these:
//!
//! | signal | 1 | 100 |
//! | --- | --- | --- |
//! | writes waiting for a permit | none | as many as there are permits |
//! | a sync of the raft log, on average | 0.1 s | 0.5 s |
//! | the disk has finished nothing | for 0.5 s | for 2 s |

use std::time::Duration;

use skerry_raftstore::store::threads::StoreHandle;
use skerry_storage::storage::Storage;

/// Computes the score. `store` is `None` once the store has stopped.
pub(crate) fn slow_score(storage: &dyn Storage, store: Option<&StoreHandle>) -> u32 {
    let permits = storage.permits();
    let ratio = |value: Duration, from: Duration, to: Duration| {
        value.saturating_sub(from).as_secs_f64() / (to - from).as_secs_f64()
    };
    let waiting = permits.waiter_count() as f64 / permits.commands_max() as f64;
    let of_disk = store.map_or(0.0, |store| {
        let least = Duration::from_millis(100);
        let most = Duration::from_millis(500);
        let syncs = ratio(store.sync_latency(), least, most);
        syncs.max(ratio(store.disk_stall_duration(), most, Duration::from_secs(2)))
    });
    score(waiting.max(of_disk))
}

/// Maps a fraction from 0 (healthy) to 1 (worst) to a score.
fn score(part: f64) -> u32 {
    1 + (part.clamp(0.0, 1.0) * 99.0) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_score_lies_between_one_and_a_hundred() {
        assert_eq!([-1.0, 0.0, 0.5, 1.0, 7.0].map(score), [1, 1, 50, 100, 100]);
    }
}
