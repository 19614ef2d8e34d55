//! Token-bucket rate limits for snapshot I/O.
//!
//! Transfers of low priority, which only balance the cluster, give way to repairs and to clients that have to wait.
//! They keep a quarter of the rate.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use skerry_base::time::Clock;

/// The burst allowed after an idle period, as time at the full rate.
const BURST: Duration = Duration::from_millis(100);

/// How many times slower background work is while it gives way.
pub const SLOWDOWN: u32 = 4;
/// For how long after a chunk of a repair the others give way.
const REPAIR_TIME: Duration = Duration::from_secs(1);

/// A shared limit that serves callers in arrival order. It never sleeps, but returns how long the caller should.
pub struct RateLimit {
    clock: Arc<dyn Clock>,
    bytes_per_second: u64,
    /// When everything taken so far is paid for.
    paid_at: Mutex<Duration>,
}

impl RateLimit {
    /// A rate of 0 means unlimited.
    pub fn new(clock: Arc<dyn Clock>, bytes_per_second: u64) -> RateLimit {
        RateLimit { clock, bytes_per_second, paid_at: Mutex::default() }
    }

    /// Reserves `bytes` unconditionally, and returns how long the caller must wait before using them.
    pub fn take(&self, bytes: u64) -> Duration {
        if self.bytes_per_second == 0 {
            return Duration::ZERO;
        }
        let now = self.clock.monotonic();
        let mut paid_at = self.paid_at.lock().expect("nothing panics while it holds this lock");
        *paid_at = (*paid_at).max(now).saturating_add(self.price(bytes));
        paid_at.saturating_sub(now).saturating_sub(BURST)
    }

    /// The time that `bytes` take at this rate.
    fn price(&self, bytes: u64) -> Duration {
        let rate = u128::from(self.bytes_per_second);
        let nanoseconds = u128::from(bytes) * 1_000_000_000 / rate;
        Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(u64::MAX))
    }
}

/// Separate limits for each activity. A store that catches up two others builds once and sends twice, so a shared limit
/// would give each receiver only a third of the rate.
pub struct RateLimits {
    /// Reading the data engine and writing tables.
    pub building: RateLimit,
    /// To all other stores.
    pub sending: RateLimit,
    /// From all other stores.
    pub receiving: RateLimit,
    /// An additional limit for the transfers that give way.
    slowed: RateLimit,
    repairs_until: Mutex<Duration>,
    is_overloaded: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
}

impl RateLimits {
    /// Gives each activity this rate; 0 means unlimited.
    pub fn new(clock: &Arc<dyn Clock>, bytes_per_second: u64) -> RateLimits {
        let limit = || RateLimit::new(clock.clone(), bytes_per_second);
        RateLimits {
            building: limit(),
            sending: limit(),
            receiving: limit(),
            slowed: RateLimit::new(clock.clone(), bytes_per_second.div_ceil(SLOWDOWN.into())),
            repairs_until: Mutex::default(),
            is_overloaded: OnceLock::new(),
        }
    }

    /// Installs the test for whether clients wait for the store.
    pub fn watch_load(&self, is_overloaded: impl Fn() -> bool + Send + Sync + 'static) {
        assert!(self.is_overloaded.set(Box::new(is_overloaded)).is_ok(), "a store has one server");
    }

    /// Whether background work should give way to clients.
    pub fn is_overloaded(&self) -> bool {
        self.is_overloaded.get().is_some_and(|test| test())
    }

    /// Like [`RateLimit::take`] on `limit`, for a chunk of a transfer.
    pub fn transfer(&self, limit: &RateLimit, bytes: u64, is_low_priority: bool) -> Duration {
        let (wait, now) = (limit.take(bytes), limit.clock.monotonic());
        let mut repairs_until = self.repairs_until.lock().expect("no holder panics");
        if !is_low_priority {
            *repairs_until = now.saturating_add(wait).saturating_add(REPAIR_TIME);
        }
        let gives_way = is_low_priority && (now < *repairs_until || self.is_overloaded());
        if gives_way { wait.max(self.slowed.take(bytes)) } else { wait }
    }
}

#[cfg(test)]
mod tests {
    use skerry_base::time::ManualClock;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn limit(bytes_per_second: u64) -> (Arc<ManualClock>, RateLimit) {
        let clock = Arc::new(ManualClock::at(0));
        (clock.clone(), RateLimit::new(clock, bytes_per_second))
    }

    #[test]
    fn a_caller_that_takes_more_than_the_burst_waits_for_the_rest() {
        let (_, limit) = limit(1_000);
        assert_eq!(limit.take(60), Duration::ZERO);
        assert_eq!(limit.take(40), Duration::ZERO, "100 ms are free");
        assert_eq!(limit.take(1), Duration::from_millis(1));
        assert_eq!(limit.take(999), SECOND);
    }

    #[test]
    fn waiting_pays_and_rest_earns_no_more_than_the_burst() {
        let (clock, limit) = limit(1_000);
        assert_eq!(limit.take(1_100), SECOND);
        clock.advance_ms(500);
        assert_eq!(limit.take(0), SECOND / 2);
        clock.advance_ms(3_600_000);
        assert_eq!(limit.take(1_100), SECOND);
    }

    #[test]
    fn over_any_time_no_more_goes_than_rate_and_burst_allow() {
        let (clock, limit) = limit(1_000_000);
        let (mut waited_ms, mut taken) = (0, 0);
        for step in 1..200_u64 {
            let bytes = step * 7_919 % 50_000;
            let wait_ms =
                u64::try_from(limit.take(bytes).as_micros().div_ceil(1_000)).expect("short");
            clock.advance_ms(wait_ms);
            waited_ms += wait_ms;
            taken += bytes;
            assert!(taken <= 1_000 * (waited_ms + 100), "{taken} bytes in {waited_ms} ms");
        }
        // And it does not hold back more than it must: one millisecond of rounding for each wait.
        assert!(taken + 1_000 * 200 >= 1_000 * waited_ms, "{taken} bytes in {waited_ms} ms");
    }

    /// Regression: with one shared limit, a store that caught up two others gave each a third of the rate.
    #[test]
    fn building_sending_and_receiving_have_a_limit_each() {
        let clock: Arc<dyn Clock> = Arc::new(ManualClock::at(0));
        let limits = RateLimits::new(&clock, 1_000);
        for limit in [&limits.building, &limits.sending, &limits.receiving] {
            assert_eq!(limit.take(1_100), SECOND, "the other limits are not charged to it");
        }
        for limit in [&limits.building, &limits.sending, &limits.receiving] {
            assert_eq!(limit.take(0), SECOND, "and it does pay for itself");
        }
    }

    #[test]
    fn only_transfers_of_low_priority_give_way_to_repairs_and_to_clients() {
        let clock = Arc::new(ManualClock::at(0));
        let limits = RateLimits::new(&(clock.clone() as Arc<dyn Clock>), 1_000);
        let seconds = |is_low_priority| {
            let time = limits.transfer(&limits.sending, 1_000, is_low_priority) + BURST;
            clock.advance_ms(1_000 * time.as_secs());
            time.as_secs()
        };
        assert_eq!([true, false, true, true].map(seconds), [1, 1, 4, 1]);
        limits.watch_load(|| true);
        assert_eq!([true, false].map(seconds), [4, 1]);
    }

    #[test]
    fn no_limit_never_waits() {
        let (_, limit) = limit(0);
        assert_eq!(limit.take(u64::MAX), Duration::ZERO);
    }
}
