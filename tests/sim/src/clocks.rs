//! Wall clocks that are wrong by hours or years, for the single [scheduler](crate::scheduler) and for
//! [members](crate::members). Only one machine of a run has one: a majority of wrong clocks cannot be outvoted.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use skerry_base::random::Rng;
use skerry_base::time::Clock;
use skerry_proto::types::Ts;

use crate::invariants::{InvariantViolation, TIME_IS_SANE, ensure};
use crate::trace::{MILLISECOND, Moment};

/// The true wall time when a run begins.
const EPOCH_MS: u64 = 1_700_000_000_000;
/// The tolerated error of the cluster's time. Each restart may skip a window of timestamps, but a wrong clock is off by
/// far more than all those windows together.
const ERROR_MAX_MS: u64 = 600_000;
const HOUR_MS: i64 = 3_600_000;

/// The true monotonic time, with a wall clock that may be wrong. Raft has a node's drifting clock instead.
#[derive(Default)]
pub(crate) struct WallClock {
    /// The simulated time, in microseconds.
    pub(crate) now: Arc<AtomicU64>,
    /// A constant skew, which does not count as an error.
    ahead_ms: u64,
    /// The injected error, or 0 if the clock is correct.
    error_ms: AtomicI64,
}

impl WallClock {
    pub(crate) fn new(now: Arc<AtomicU64>, ahead_ms: u64) -> WallClock {
        WallClock { now, ahead_ms, error_ms: 0.into() }
    }

    /// Moves the clock far ahead or behind. A clock that is already wrong is usually corrected instead. Returns the
    /// name of the event's counter.
    pub(crate) fn jump(&self, rng: &mut Rng) -> &'static str {
        let hours =
            rng.choose(&[1, 3 * 24, 365 * 24, 20 * 365 * 24]).expect("the list is not empty");
        let jumps_ahead = rng.percent(50);
        let (sign, event) = if self.is_wrong() && rng.percent(70) {
            (0, "clock: set right")
        } else if jumps_ahead {
            (1, "clock: far ahead")
        } else {
            (-1, "clock: far behind")
        };

        self.error_ms.store(sign * hours * HOUR_MS, Relaxed);
        event
    }

    pub(crate) fn reset(&self) {
        self.error_ms.store(0, Relaxed);
    }

    pub(crate) fn is_wrong(&self) -> bool {
        self.error_ms.load(Relaxed) != 0
    }
}

impl Clock for WallClock {
    fn monotonic(&self) -> Duration {
        Duration::from_micros(self.now.load(Relaxed))
    }

    fn wall_ms(&self) -> u64 {
        let correct_ms = true_ms(self.now.load(Relaxed)) + self.ahead_ms;
        correct_ms.saturating_add_signed(self.error_ms.load(Relaxed))
    }
}

/// Converts simulated time to the correct wall time, in milliseconds since the Unix epoch.
pub(crate) fn true_ms(now: Moment) -> u64 {
    EPOCH_MS + now / MILLISECOND
}

/// Checks that a new timestamp and the cluster's time are both close to the true time. The timestamp alone would not
/// reveal a clock that is behind, because timestamps never go back.
pub(crate) fn check_time(ts: Ts, cluster_ms: u64, now: Moment) -> Result<(), InvariantViolation> {
    let errors_ms =
        [ts.physical_ms(), cluster_ms].map(|time_ms| time_ms as i64 - true_ms(now) as i64);
    ensure(
        errors_ms.iter().all(|error_ms| error_ms.unsigned_abs() < ERROR_MAX_MS),
        TIME_IS_SANE,
        || format!("the timestamp and the cluster's time are off by {errors_ms:?} ms"),
    )
}
