//! A limit on bytes per second, for snapshots, garbage collection, scrubbing and backups.
//!
//! The limiter has no clock and never sleeps. A caller passes in the current time, and waits for the returned duration.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::time::MonotonicTime;

use parking_lot::Mutex;

/// The burst that [`RateLimiter::take`] allows after an idle period, expressed as time at the full rate.
pub const BURST: Duration = Duration::from_millis(100);

/// A shared limit that serves callers in arrival order.
#[derive(Debug)]
pub struct RateLimiter {
    bytes_per_second: AtomicU64,
    /// The time at which all reservations made so far end.
    next_free_at: Mutex<MonotonicTime>,
}

impl RateLimiter {
    /// Creates a limiter. A rate of 0 means unlimited.
    pub const fn new(bytes_per_second: u64) -> RateLimiter {
        RateLimiter {
            bytes_per_second: AtomicU64::new(bytes_per_second),
            next_free_at: Mutex::new(Duration::ZERO),
        }
    }

    /// Returns the rate, or 0 if it is unlimited.
    pub fn bytes_per_second(&self) -> u64 {
        self.bytes_per_second.load(Ordering::Relaxed)
    }

    /// Changes the rate; 0 means unlimited. Earlier reservations are dropped, because reservations made at a lower rate
    /// would go on delaying callers.
    pub fn set_rate(&self, bytes_per_second: u64) {
        if self.bytes_per_second.swap(bytes_per_second, Ordering::Relaxed) != bytes_per_second {
            *self.next_free_at.lock() = Duration::ZERO;
        }
    }

    /// Returns the time that `bytes` take at this rate, to the nearest nanosecond.
    pub fn time_for(&self, bytes: u64) -> Duration {
        match self.bytes_per_second() {
            0 => Duration::ZERO,
            rate => Duration::from_secs_f64(bytes as f64 / rate as f64),
        }
    }

    /// Reserves `bytes` unconditionally, and returns how long the caller must wait before using them.
    pub fn take(&self, now: MonotonicTime, bytes: u64) -> Duration {
        let rate = self.bytes_per_second();
        if rate == 0 {
            return Duration::ZERO;
        }

        // Rounded down, unlike `time_for`. The simulator's seeds depend on these times.
        let nanoseconds = u128::from(bytes) * 1_000_000_000 / u128::from(rate);
        let time = Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(u64::MAX));
        self.reserve(now, time).saturating_add(time).saturating_sub(BURST)
    }

    /// Like [`RateLimiter::take`], but the caller waits only for earlier reservations. The time that its own work takes
    /// then counts towards its reservation.
    pub fn take_on_credit(&self, now: MonotonicTime, bytes: u64) -> Duration {
        self.reserve(now, self.time_for(bytes))
    }

    /// Appends `time` to the reservations, and returns the wait until it begins.
    fn reserve(&self, now: MonotonicTime, time: Duration) -> Duration {
        let mut next_free_at = self.next_free_at.lock();
        let start = (*next_free_at).max(now);
        *next_free_at = start.saturating_add(time);
        start - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::{Clock, ManualClock};

    const SECOND: Duration = Duration::from_secs(1);

    fn limit(bytes_per_second: u64) -> (ManualClock, RateLimiter) {
        (ManualClock::at(0), RateLimiter::new(bytes_per_second))
    }

    #[test]
    fn a_caller_that_takes_more_than_the_burst_waits_for_the_rest() {
        let (clock, limit) = limit(1_000);
        assert_eq!(limit.take(clock.monotonic(), 60), Duration::ZERO);
        assert_eq!(limit.take(clock.monotonic(), 40), Duration::ZERO, "100 ms are free");
        assert_eq!(limit.take(clock.monotonic(), 1), Duration::from_millis(1));
        assert_eq!(limit.take(clock.monotonic(), 999), SECOND);
    }

    #[test]
    fn idle_time_earns_no_more_than_the_burst() {
        let (clock, limit) = limit(1_000);
        assert_eq!(limit.take(clock.monotonic(), 1_100), SECOND);
        clock.advance_ms(500);
        assert_eq!(limit.take(clock.monotonic(), 0), SECOND / 2);
        clock.advance_ms(3_600_000);
        assert_eq!(limit.take(clock.monotonic(), 1_100), SECOND);
    }

    #[test]
    fn throughput_never_exceeds_the_rate_plus_the_burst() {
        let (clock, limit) = limit(1_000_000);
        let mut waited_ms = 0;
        let mut taken = 0;

        for step in 1..200_u64 {
            let bytes = step * 7_919 % 50_000;
            let wait_ms =
                u64::try_from(limit.take(clock.monotonic(), bytes).as_micros().div_ceil(1_000))
                    .expect("short");
            clock.advance_ms(wait_ms);
            waited_ms += wait_ms;
            taken += bytes;

            assert!(taken <= 1_000 * (waited_ms + 100), "{taken} bytes in {waited_ms} ms");
        }

        // And it does not hold back more than it must: one millisecond of rounding for each wait.
        assert!(taken + 1_000 * 200 >= 1_000 * waited_ms, "{taken} bytes in {waited_ms} ms");
    }

    #[test]
    fn only_a_change_of_rate_resets_the_reservations() {
        let limit = RateLimiter::new(1);
        limit.take(SECOND, 1_000);
        limit.set_rate(1);
        assert_eq!(limit.take_on_credit(SECOND, 0), 1_000 * SECOND);
        limit.set_rate(1_000);
        assert_eq!(limit.take(SECOND, 1_100), SECOND);
    }

    #[test]
    fn an_unlimited_rate_never_waits() {
        let (clock, limit) = limit(0);
        assert_eq!(limit.take(clock.monotonic(), u64::MAX), Duration::ZERO);
    }

    #[test]
    fn on_credit_a_caller_waits_only_for_earlier_bytes() {
        let limit = RateLimiter::new(1_000);
        assert_eq!(limit.take_on_credit(SECOND, 3_000), Duration::ZERO);
        assert_eq!(limit.take_on_credit(2 * SECOND, 1), 2 * SECOND);
    }
}
