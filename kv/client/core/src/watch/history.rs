//! Follows the history of the cluster, so that a watch notices another cluster, a clone, or a rollback of the cluster's
//! disks. The history is a list of *timelines*: each scheduler that becomes the leader begins one.
//!
//! A watch is at a [`TimelinePoint`], which is part of its tokens. The scheduler checks that point, and returns its
//! current timeline with a timestamp limit. The watch needs no further check until its timestamps reach that limit, or
//! a store has restarted.
//!
//! **Invariant.** The point stays below the limit of its timeline, so a failover never looks like a rollback.
//! Checked by `the_history_point_passes_a_limit_only_on_the_timeline_of_the_next_check`.

use skerry_proto::gcpb::CheckTimelineResponse;
use skerry_proto::types::Ts;

/// A point in the history of a cluster: a timestamp, and the timeline that it belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TimelinePoint {
    /// The id of the timeline, or 0 if it is unknown. A point with an unknown timeline passes every check.
    pub(super) timeline: u64,
    pub(super) ts: Ts,
}

impl TimelinePoint {
    /// Reads the token of a transactional watch: `TIMESTAMP-TIMELINE`, or a bare timestamp.
    pub(super) fn from_token(text: &str) -> Option<TimelinePoint> {
        let (ts, timeline) = text.split_once('-').unwrap_or((text, "0"));
        Some(TimelinePoint { timeline: timeline.parse().ok()?, ts: ts.parse::<u64>().ok()?.into() })
    }

    /// Formats the point as the token of a transactional watch.
    pub(super) fn to_token(self) -> String {
        match self.timeline {
            0 => self.ts.get().to_string(),
            timeline => format!("{}-{timeline}", self.ts.get()),
        }
    }
}

/// Tracks the point that a watch has reached, and decides when the scheduler must check it.
#[derive(Default)]
pub(super) struct TimelineTracker {
    /// The point that the watch has reached. It moves only while the history is confirmed.
    pub(super) point: TimelinePoint,
    /// The newest timestamp that the watch has seen, on whichever timeline.
    pub(super) newest_ts: Ts,
    /// The last check holds for the timestamps below this limit.
    ts_limit: Ts,
    /// Set if a store has restarted since the last check began, or that check has failed.
    needs_check: bool,
    is_checking: bool,
    is_disabled: bool,
}

impl TimelineTracker {
    /// Returns a tracker that never requires a check, and adds nothing to tokens.
    pub(super) fn disabled() -> TimelineTracker {
        TimelineTracker { is_disabled: true, ..TimelineTracker::default() }
    }

    /// Whether all that the watch has seen is known to lie on one history.
    pub(super) fn is_confirmed(&self) -> bool {
        let has_valid_check =
            !self.needs_check && !self.is_checking && self.newest_ts < self.ts_limit;
        self.is_disabled || has_valid_check
    }

    /// Requires a check even below the limit: a cluster that was rolled back may issue timestamps again.
    pub(super) fn invalidate(&mut self) {
        self.needs_check = true;
    }

    /// Records a timestamp that the watch has seen.
    pub(super) fn observe(&mut self, ts: Ts) {
        self.newest_ts = self.newest_ts.max(ts);
        if self.is_confirmed() && self.point.timeline != 0 {
            self.point.ts = self.newest_ts;
        }
    }

    /// Returns the point to send to the scheduler, if a check is due.
    pub(super) fn begin_check(&mut self) -> Option<TimelinePoint> {
        if self.is_checking || self.is_confirmed() {
            return None;
        }
        self.is_checking = true;
        self.needs_check = false;
        Some(self.point)
    }

    /// Records that the check in flight has failed, so that another one is due.
    pub(super) fn retry_check(&mut self) {
        self.is_checking = false;
        self.invalidate();
    }

    /// Adopts the scheduler's timeline after a successful check.
    pub(super) fn finish_check(&mut self, current: CheckTimelineResponse) {
        self.is_checking = false;
        self.point.timeline = current.timeline;
        self.ts_limit = current.ts_limit.into();
        self.observe(self.newest_ts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(timeline: u64, ts: u64) -> TimelinePoint {
        TimelinePoint { timeline, ts: ts.into() }
    }

    fn response(timeline: u64, ts_limit: u64) -> CheckTimelineResponse {
        CheckTimelineResponse { timeline, ts_limit, ..Default::default() }
    }

    /// Returns a history at timestamp 50 of timeline 1, whose limit is 100.
    fn confirmed() -> TimelineTracker {
        let mut history = TimelineTracker::default();
        history.finish_check(response(1, 100));
        history.observe(50.into());
        assert_eq!(history.begin_check(), None);
        history
    }

    #[test]
    fn the_history_point_passes_a_limit_only_on_the_timeline_of_the_next_check() {
        let mut history = confirmed();
        history.observe(100.into());
        assert_eq!(history.begin_check(), Some(point(1, 50)));

        history.finish_check(response(2, 200));
        assert!(history.is_confirmed());
        assert_eq!(history.point, point(2, 100));
    }

    #[test]
    fn a_restart_of_a_store_needs_a_successful_check_that_began_after_it() {
        let mut history = confirmed();
        history.invalidate();
        history.observe(60.into());
        assert_eq!(history.begin_check(), Some(point(1, 50)));

        history.retry_check();
        assert_eq!(history.begin_check(), Some(point(1, 50)));

        history.invalidate();
        history.finish_check(response(1, 100));
        assert!(!history.is_confirmed());
    }

    #[test]
    fn a_disabled_tracker_needs_no_check_and_adds_nothing_to_tokens() {
        let mut history = TimelineTracker::disabled();
        history.observe(500.into());
        assert_eq!(history.begin_check(), None);
        assert_eq!(history.point, TimelinePoint::default());
    }

    #[test]
    fn a_token_is_a_timestamp_with_an_optional_timeline() {
        for (token, expected) in [("50", point(0, 50)), ("50-7", point(7, 50))] {
            assert_eq!(TimelinePoint::from_token(token), Some(expected));
            assert_eq!(expected.to_token(), token);
        }
        for malformed in ["", "50-", "-7", "50-7-1"] {
            assert_eq!(TimelinePoint::from_token(malformed), None);
        }
    }
}
