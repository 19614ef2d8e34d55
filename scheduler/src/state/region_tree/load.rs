//! The load of a region: how the counts of its heartbeats become rates, and for how long it has been hot. Part of each
//! record of the tree.
//!
//! Load is weighed in bytes per second, and a key weighs at least [`KEY_BYTES_MIN`]: many small requests keep a store
//! as busy as few large ones. Stores count keys, not requests.

use std::time::Duration;

use super::HOT_RATE;
use crate::state::moment::Moment;

/// The minimum weight of a key: 2,048 keys per second make a region hot.
const KEY_BYTES_MIN: u64 = 128;
/// A hot region stays hot down to this rate, so that a load near [`HOT_RATE`] does not keep resetting its hot time.
const STAYS_HOT_RATE: u64 = HOT_RATE / 2;

/// Caps what leaders report, so that the sums over a store's regions cannot overflow.
const WEIGHT_MAX: u64 = 1 << 40;
/// The shortest time over which a rate is measured: reports come in bunches when something changes.
const RATE_MS_MIN: u64 = 1_000;
/// The heartbeat interval of a region that is unchanged and not hibernating.
const HEARTBEAT_INTERVAL_MS: u64 = 60_000;

/// The reads and writes of a region, either over one interval or per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    pub bytes_written: u64,
    pub bytes_read: u64,
    pub keys_written: u64,
    pub keys_read: u64,
}

impl Flow {
    /// The write load, which falls on every replica.
    pub fn write_weight(&self) -> u64 {
        self.bytes_written.max(self.keys_written.saturating_mul(KEY_BYTES_MIN)).min(WEIGHT_MAX)
    }

    /// The read and write load, which falls on the leader.
    pub fn weight(&self) -> u64 {
        let read = self.bytes_read.max(self.keys_read.saturating_mul(KEY_BYTES_MIN));
        read.saturating_add(self.write_weight()).min(WEIGHT_MAX)
    }

    /// Combines each counter with the same counter of `other`.
    fn zip_with(self, other: Flow, combine: impl Fn(u64, u64) -> u64) -> Flow {
        Flow {
            bytes_written: combine(self.bytes_written, other.bytes_written),
            bytes_read: combine(self.bytes_read, other.bytes_read),
            keys_written: combine(self.keys_written, other.keys_written),
            keys_read: combine(self.keys_read, other.keys_read),
        }
    }
}

/// The load of a region, averaged over its recent heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Load {
    /// When the last heartbeat arrived, or `None` before the first.
    reported_at: Option<Moment>,
    /// The flow and the time accumulated since the last measurement.
    accumulated: Flow,
    accumulated_ms: u64,
    /// A per-second moving average, in which the newest measurement has half the weight.
    pub(super) rates: Flow,
    /// How long every measurement has been hot. `rates` cannot show this, because they stay high long after a burst.
    pub(super) hot_ms: u64,
}

impl Load {
    /// Adds a heartbeat's flow over its reported `interval`. Without an interval, uses the time since the previous
    /// heartbeat; a lost or late heartbeat then distorts the rate.
    pub(super) fn with_heartbeat(
        self,
        flow: Flow,
        interval: Option<Duration>,
        now: Moment,
    ) -> Load {
        let reported_at = Some(now);
        let elapsed = match (interval, self.reported_at) {
            (Some(interval), _) => interval,
            (None, Some(before)) => now.since(before),
            // The first heartbeat covers an unknown period.
            (None, None) => return Load { reported_at, ..self },
        };

        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        let accumulated_ms = self.accumulated_ms.saturating_add(elapsed_ms);
        let accumulated = self.accumulated.zip_with(flow, u64::saturating_add);
        if accumulated_ms < RATE_MS_MIN {
            return Load { reported_at, accumulated, accumulated_ms, ..self };
        }

        let per_second = |count: u64| count.saturating_mul(1_000) / accumulated_ms;
        // A hibernating region reports less often, so decay the old rate once per usual interval.
        let halvings = (accumulated_ms / HEARTBEAT_INTERVAL_MS).clamp(1, u64::from(u64::BITS));
        let rates = self.rates.zip_with(accumulated, |rate, count| {
            (0..halvings).fold(rate, |rate, _| rate.midpoint(per_second(count)))
        });

        // A long interval is capped: it may hold only a final burst.
        let threshold = if self.hot_ms > 0 { STAYS_HOT_RATE } else { HOT_RATE };
        let is_hot = per_second(accumulated.weight()) >= threshold;
        let hot_ms =
            if is_hot { self.hot_ms + accumulated_ms.min(HEARTBEAT_INTERVAL_MS) } else { 0 };
        Load { reported_at, rates, hot_ms, ..Load::default() }
    }

    /// Returns the load after a split. The hot time starts over, because it is not known yet which part is hot.
    pub(super) fn after_split(self) -> Load {
        Load { hot_ms: 0, ..self }
    }
}
