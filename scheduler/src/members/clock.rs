//! The median of the members' wall clocks. Timestamps never go back, so a single leader whose clock is an hour ahead
//! would move the cluster's time for good, expiring all locks and barriers.
//!
//! Each reading of another member's clock is carried forward with the local monotonic clock. So a jump of the local
//! wall clock is outvoted at once, without a message.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use skerry_raftstore::time::Clock;

use super::Roster;
use crate::planted::planted;

/// Smaller differences may be network delays, and are ignored.
pub(super) const TOLERANCE_MS: u64 = 2_000;

pub struct MedianClock {
    own: Arc<dyn Clock>,
    /// By member: its wall clock, and the local monotonic time of that reading.
    others: Mutex<BTreeMap<u64, (u64, Duration)>>,
}

impl MedianClock {
    pub fn new(own: Arc<dyn Clock>) -> Arc<MedianClock> {
        Arc::new(MedianClock { own, others: Mutex::default() })
    }

    /// Records a reading of another member's clock.
    pub fn on_greeting(&self, member: u64, wall_ms: u64) {
        self.others().insert(member, (wall_ms, self.own.monotonic()));
    }

    /// Forgets former members, so that a machine that was wiped does not count twice.
    pub fn keep_only(&self, roster: &Roster) {
        self.others().retain(|member, _| !roster.has_removed(*member));
    }

    /// Whether the local clock has been compared with another.
    pub fn is_compared(&self) -> bool {
        !self.others().is_empty()
    }

    /// Whether a clock that shows `wall_ms` now is wrong.
    pub fn disagrees_with(&self, wall_ms: u64) -> bool {
        self.wall_ms().abs_diff(wall_ms) > TOLERANCE_MS
    }

    fn others(&self) -> MutexGuard<'_, BTreeMap<u64, (u64, Duration)>> {
        self.others.lock().expect("no holder panics")
    }
}

impl Clock for MedianClock {
    fn monotonic(&self) -> Duration {
        self.own.monotonic()
    }

    fn wall_ms(&self) -> u64 {
        let (own, now) = (self.own.wall_ms(), self.own.monotonic());
        planted!(WallClockBelieved, return own);
        let carried = |(wall_ms, at): &(u64, Duration)| {
            wall_ms.saturating_add(now.saturating_sub(*at).as_millis() as u64)
        };
        let mut all: Vec<u64> = self.others().values().map(carried).chain([own]).collect();
        all.sort_unstable();
        // Of two in the middle take the lower: timestamps recover from a clock that is behind.
        let median = all[(all.len() - 1) / 2];
        if median.abs_diff(own) > TOLERANCE_MS { median } else { own }
    }
}
