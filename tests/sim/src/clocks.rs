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
/// Each restart may skip a window of timestamps. A wrong clock is off by far more than all of them.
const ERROR_MAX_MS: u64 = 600_000;
const HOUR_MS: i64 = 3_600_000;

/// The true monotonic time, with a wall clock that may be wrong. Raft has a node's drifting clock instead.
#[derive(Default)]
pub(crate) struct WallClock {
    pub(crate) now: Arc<AtomicU64>,
    /// How far it is ahead while it counts as right.
    ahead_ms: u64,
    error_ms: AtomicI64,
}

impl WallClock {
    pub(crate) fn new(now: Arc<AtomicU64>, ahead_ms: u64) -> WallClock {
        WallClock { now, ahead_ms, error_ms: 0.into() }
    }

    /// Sets the clock wrong, or mostly right if it was wrong. Returns the name of the event.
    pub(crate) fn jump(&self, rng: &mut Rng) -> &'static str {
        let hours = rng.choose(&[1, 3 * 24, 365 * 24, 20 * 365 * 24]).expect("there are several");
        let (sign, event) = match rng.percent(50) {
            _ if self.is_wrong() && rng.percent(70) => (0, "clock: set right"),
            true => (1, "clock: far ahead"),
            false => (-1, "clock: far behind"),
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
        let right_ms = true_ms(self.now.load(Relaxed)) + self.ahead_ms;
        right_ms.saturating_add_signed(self.error_ms.load(Relaxed))
    }
}

pub(crate) fn true_ms(now: Moment) -> u64 {
    EPOCH_MS + now / MILLISECOND
}

/// Checks a new timestamp and the cluster's time. Timestamps never go back, so they would hide a time that is behind.
pub(crate) fn check_time(ts: Ts, cluster_ms: u64, now: Moment) -> Result<(), InvariantViolation> {
    let errors_ms = [ts.physical_ms(), cluster_ms].map(|it| it as i64 - true_ms(now) as i64);
    ensure(errors_ms.iter().all(|it| it.unsigned_abs() < ERROR_MAX_MS), TIME_IS_SANE, || {
        format!("timestamps and the time are off by {errors_ms:?} ms")
    })
}
