//! Token-bucket rate limits for snapshot I/O.
//!
//! Transfers that only balance the cluster have low priority. They are slowed down by [`SLOWDOWN_FACTOR`] while a
//! *repair* (a snapshot for a region that lacks healthy voters) is being transferred, or while the store is so
//! overloaded that clients have to wait.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::rate::RateLimiter;
use skerry_base::time::{Clock, MonotonicTime};

/// The factor by which low-priority work is slowed down while it is throttled.
pub const SLOWDOWN_FACTOR: u32 = 4;
/// How long low-priority transfers stay throttled after each chunk of a repair.
const REPAIR_PRIORITY_WINDOW: Duration = Duration::from_secs(1);

/// Separate limits for each activity. A store that catches up two others builds once and sends twice, so a shared limit
/// would give each receiver only a third of the rate.
pub struct RateLimits {
    clock: Arc<dyn Clock>,
    /// Limits reading the data engine and writing tables.
    pub building: RateLimiter,
    /// Limits the total rate of transfers to other stores.
    pub sending: RateLimiter,
    /// Limits the total rate of transfers from other stores.
    pub receiving: RateLimiter,
    /// An additional limit for low-priority transfers, while they are throttled.
    low_priority: RateLimiter,
    /// The monotonic time until which a repair counts as being in progress.
    repairs_until: Mutex<MonotonicTime>,
    /// Reports whether clients are waiting for the store. It is set by the server.
    is_overloaded: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
}

impl RateLimits {
    /// Gives each activity this rate; 0 means unlimited.
    pub fn new(clock: &Arc<dyn Clock>, bytes_per_second: u64) -> RateLimits {
        RateLimits {
            clock: clock.clone(),
            building: RateLimiter::new(bytes_per_second),
            sending: RateLimiter::new(bytes_per_second),
            receiving: RateLimiter::new(bytes_per_second),
            low_priority: RateLimiter::new(bytes_per_second.div_ceil(SLOWDOWN_FACTOR.into())),
            repairs_until: Mutex::default(),
            is_overloaded: OnceLock::new(),
        }
    }

    /// Changes the rate of every activity; 0 means unlimited.
    pub(crate) fn set_rate(&self, bytes_per_second: u64) {
        for limit in [&self.building, &self.sending, &self.receiving] {
            limit.set_rate(bytes_per_second);
        }
        self.low_priority.set_rate(bytes_per_second.div_ceil(SLOWDOWN_FACTOR.into()));
    }

    /// Sets the callback that reports whether clients are waiting for the store. Panics if called twice.
    pub fn set_overload_check(&self, is_overloaded: impl Fn() -> bool + Send + Sync + 'static) {
        let result = self.is_overloaded.set(Box::new(is_overloaded));
        assert!(result.is_ok(), "the overload check is already set");
    }

    /// Whether background work should be throttled in favour of clients.
    pub fn is_overloaded(&self) -> bool {
        self.is_overloaded.get().is_some_and(|check| check())
    }

    /// Reserves `bytes` from `limit`, which is a field of `self`, and returns how long the caller must wait.
    pub fn take(&self, limit: &RateLimiter, bytes: u64) -> Duration {
        limit.take(self.clock.monotonic(), bytes)
    }

    /// Reserves `bytes` from `limit` for a chunk of a transfer, and returns how long the caller must wait. Every
    /// transfer without low priority counts as a repair.
    pub fn take_for_transfer(
        &self,
        limit: &RateLimiter,
        bytes: u64,
        is_low_priority: bool,
    ) -> Duration {
        let wait = self.take(limit, bytes);
        let now = self.clock.monotonic();

        let mut repairs_until = self.repairs_until.lock();
        if !is_low_priority {
            *repairs_until = now.saturating_add(wait).saturating_add(REPAIR_PRIORITY_WINDOW);
            return wait;
        }

        let is_throttled = now < *repairs_until || self.is_overloaded();
        if is_throttled { wait.max(self.take(&self.low_priority, bytes)) } else { wait }
    }
}

#[cfg(test)]
mod tests {
    use skerry_base::rate::BURST;
    use skerry_base::time::ManualClock;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Regression: with one shared limit, a store that caught up two others gave each a third of the rate.
    #[test]
    fn building_sending_and_receiving_have_a_limit_each() {
        let clock: Arc<dyn Clock> = Arc::new(ManualClock::at(0));
        let limits = RateLimits::new(&clock, 1_000);
        for limit in [&limits.building, &limits.sending, &limits.receiving] {
            assert_eq!(limits.take(limit, 1_100), SECOND, "the other limits are not charged to it");
        }
        for limit in [&limits.building, &limits.sending, &limits.receiving] {
            assert_eq!(limits.take(limit, 0), SECOND, "and it does pay for itself");
        }
    }

    #[test]
    fn only_transfers_of_low_priority_give_way_to_repairs_and_to_clients() {
        let clock = Arc::new(ManualClock::at(0));
        let limits = RateLimits::new(&(clock.clone() as Arc<dyn Clock>), 1_000);
        let seconds = |is_low_priority| {
            let time = limits.take_for_transfer(&limits.sending, 1_000, is_low_priority) + BURST;
            clock.advance_ms(1_000 * time.as_secs());
            time.as_secs()
        };
        assert_eq!([true, false, true, true].map(seconds), [1, 1, 4, 1]);
        limits.set_overload_check(|| true);
        assert_eq!([true, false].map(seconds), [4, 1]);
    }
}
