//! One reading of the clock. It is passed in with every event, so that the cluster and the timestamp oracle never read
//! a clock themselves.

use std::time::Duration;

use skerry_base::time::{Clock, MonotonicTime};

/// The latest wall time that is accepted: the year 4000. Timestamps end in 4199, which leaves space for every margin
/// and jump that is added to a time.
pub const WALL_MS_MAX: u64 = 64_060_588_800_000;

/// Both readings of a [`Clock`], taken together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    /// The time for measuring durations. It never goes back, and is comparable only within one run of the process.
    pub monotonic: MonotonicTime,
    /// The wall time in Unix milliseconds. It may jump in either direction.
    pub wall_ms: u64,
}

impl Moment {
    /// Reads `clock`. Other nodes can set it, so it is capped at a time that fits into a timestamp.
    pub fn now(clock: &dyn Clock) -> Moment {
        Moment { monotonic: clock.monotonic(), wall_ms: clock.wall_ms().min(WALL_MS_MAX) }
    }

    /// The time elapsed since `earlier`.
    pub fn since(self, earlier: Moment) -> Duration {
        self.monotonic.saturating_sub(earlier.monotonic)
    }
}
