//! Remembers when timestamps were ahead of the cluster's time, as they are after a start with a wrong clock. A time of
//! day in that period does not tell a timestamp, so `restore --at` must refuse it.

use skerry_base::time::CLOCK_TOLERANCE_MS;

use super::Cluster;
use crate::persist::Change;
use crate::state::moment::Moment;

impl Cluster {
    /// All timestamps so far are below this Unix millisecond.
    pub fn timestamp_limit_ms(&self) -> u64 {
        self.timestamp_limit_ms
    }

    /// The start and the end of the last such period, in Unix milliseconds.
    pub fn timestamp_lead(&self) -> Option<[u64; 2]> {
        self.timestamp_lead
    }

    /// Returns the rows to save with a new limit of timestamps, which is normally one window ahead.
    pub fn record_timestamp_lead(&self, limit_ms: u64, window_ms: u64, now: Moment) -> Vec<Change> {
        if limit_ms <= now.wall_ms + window_ms + CLOCK_TOLERANCE_MS {
            return Vec::new();
        }
        let running = self.timestamp_lead.filter(|[_, end]| *end >= now.wall_ms);
        let start = running.map_or(now.wall_ms, |[start, _]| start.min(now.wall_ms));
        vec![Change::TimestampLead([start, limit_ms])]
    }
}
