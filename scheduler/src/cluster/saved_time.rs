//! Saves the cluster's time periodically, to detect clocks that start behind it ([`crate::members::clock`]). The
//! [timestamp limit](crate::tso) cannot serve this purpose: it stands still in an idle cluster, and a restore can put
//! it years ahead.
//!
//! Also records when timestamps were ahead of the cluster's time, as they are after a start with a wrong clock. A time
//! of day in that period cannot be converted to a timestamp, so `restore --at` must reject it.

use skerry_base::time::CLOCK_TOLERANCE_MS;

use super::{Cluster, Decision};
use crate::persist::Change;
use crate::state::moment::Moment;
use crate::state::records::Record;

const SAVE_INTERVAL_MS: u64 = 30_000;

/// How far the timestamp limit may be ahead of a correct clock, as it is after a recovery.
const LIMIT_LEAD_MS: u64 = 70_000;

/// Two clocks that differ by more than this are in conflict, and a larger correction counts as a jump.
pub(crate) const CLOCK_CONFLICT_MS: u64 = 30_000;

/// Why the current time cannot be trusted to expire anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockConflict {
    /// Clocks are far apart, and no two machines agree.
    NoMajority,
    /// Most clocks are behind the time that the cluster had reached.
    BehindSavedTime { saved_ms: u64 },
}

/// Whether a clock that shows `wall_ms` contradicts the saved time.
pub(crate) fn is_behind(wall_ms: u64, saved_ms: u64) -> bool {
    wall_ms < saved_ms.saturating_sub(CLOCK_CONFLICT_MS)
}

impl Cluster {
    /// Returns a time that the cluster has reached, in Unix milliseconds; 0 for a new cluster.
    pub fn saved_time_ms(&self) -> u64 {
        if let Some(saved_ms) = self.records.saved_time_ms {
            return saved_ms;
        }

        // A new or rebuilt scheduler has no saved time, so estimate it from the timestamps.
        match self.timestamp_lead {
            Some([start_ms, end_ms]) if end_ms >= self.timestamp_limit_ms => start_ms,
            _ => self.timestamp_limit_ms.saturating_sub(LIMIT_LEAD_MS),
        }
    }

    /// Saves `now`, which must be [established](crate::members::clock), unless the saved time is close to it.
    pub(crate) fn save_time(&self, now: Moment) -> Decision<()> {
        match self.records.saved_time_ms {
            Some(saved_ms) if saved_ms.abs_diff(now.wall_ms) < SAVE_INTERVAL_MS => {
                Decision::unchanged(())
            }
            _ => Decision::from_record(Record::SavedTime(now.wall_ms)),
        }
    }

    /// Returns the Unix millisecond that all timestamps issued so far are below.
    pub fn timestamp_limit_ms(&self) -> u64 {
        self.timestamp_limit_ms
    }

    /// Returns the start and end, in Unix milliseconds, of the last period in which timestamps were ahead of the clock.
    pub fn timestamp_lead(&self) -> Option<[u64; 2]> {
        self.timestamp_lead
    }

    /// Returns the change that begins or extends a period of timestamps ahead of the clock, if the new limit `limit_ms`
    /// is further ahead than the usual `window_ms`.
    pub fn record_timestamp_lead(&self, limit_ms: u64, window_ms: u64, now: Moment) -> Vec<Change> {
        if limit_ms <= now.wall_ms + window_ms + CLOCK_TOLERANCE_MS {
            return Vec::new();
        }

        let current_period = self.timestamp_lead.filter(|[_, end]| *end >= now.wall_ms);
        let start = current_period.map_or(now.wall_ms, |[start, _]| start.min(now.wall_ms));
        vec![Change::TimestampLead([start, limit_ms])]
    }
}
