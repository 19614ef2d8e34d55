//! One reading of the clock, handed in with every event: the state below never reads a clock itself.
//! Used by the cluster (heartbeats) and the oracle (timestamps).

use std::time::Duration;

use skerry_base::time::Clock;

/// The year 4000. Timestamps end in 4199, which leaves space for every margin and jump that is added to a time.
pub const WALL_MS_MAX: u64 = 64_060_588_800_000;

/// Both readings of a [`Clock`], taken together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    /// For *how long ago*: never goes back, comparable only within one run of the process.
    pub monotonic: Duration,
    /// For *when*: milliseconds since 1970, may jump.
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
