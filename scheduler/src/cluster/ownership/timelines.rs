//! Checks whether a watch has followed this cluster's [history](crate::state::history).
//!
//! A watch names a timeline and a timestamp. Each leader ends the previous timeline at the
//! [timestamp limit](crate::tso) that it has inherited. After a restart, that is above all timestamps of the timeline.
//! After a rollback, and in a clone, it is the limit in the snapshot, so later timestamps of the timeline lie outside
//! the history.
//!
//! **Invariant.** A point outside the history never becomes a part of it, however far later leaders raise the limit.
//! Checked by `a_rollback_loses_the_timestamps_after_its_snapshot_for_good`.
//!
//! The check is not exact. The limit is saved up to `tso_window_ms` ahead, so the history in a snapshot of a running
//! scheduler also includes the timestamps that were issued up to that long after the snapshot.

use skerry_proto::gcpb::{CheckTimelineRequest, CheckTimelineResponse};
use skerry_proto::types::Ts;

use crate::cluster::{Cluster, Decision};
use crate::persist::Change;
use crate::state::history::{HistoryStamp, Timeline};
use crate::state::records::Record;

impl Cluster {
    /// Checks whether a watch's timeline and timestamp are in the cluster's history. Timeline 0 means that the watch
    /// has none yet, and always passes. If this leader has no timeline yet, it begins one with the random number
    /// `nonce` as its id.
    pub fn check_timeline(
        &mut self,
        point: &CheckTimelineRequest,
        nonce: u64,
    ) -> Decision<CheckTimelineResponse> {
        let timestamp_limit_ms = self.timestamp_limit_ms;
        let timelines = &self.history.timelines;
        let is_in_history = timelines.iter().any(|timeline| {
            let end_ms = timeline.end_ms.unwrap_or(timestamp_limit_ms);
            timeline.id == point.timeline && Ts::from(point.ts).physical_ms() < end_ms
        });

        let mut changes = Vec::new();
        let has_own_timeline =
            timelines.last().is_some_and(|last| Some(last.id) == self.history.own_timeline);
        if !has_own_timeline {
            let sequence = self.history.ownership.sequence;
            let mut history = HistoryStamp { sequence, timelines: timelines.clone() };
            self.history.begin_timeline(&mut history, nonce);
            changes.push(Change::Record(Record::Timelines(history.timelines)));
        }

        let response = CheckTimelineResponse {
            header: None,
            has_diverged: point.timeline != 0 && !is_in_history,
            timeline: self.history.own_timeline.expect("this leader has begun a timeline"),
            ts_limit: Ts::compose(timestamp_limit_ms, 0).get(),
        };
        Decision { response, changes }
    }

    /// Whether [`Cluster::end_earlier_timelines`] must be called before the timestamp limit is raised.
    pub fn has_timelines_to_end(&self) -> bool {
        self.history.timelines.iter().any(|timeline| self.must_end_timeline(timeline))
    }

    /// Ends the timelines of earlier leaders at the present timestamp limit.
    pub fn end_earlier_timelines(&self) -> Decision<()> {
        let mut timelines = self.history.timelines.clone();
        for timeline in &mut timelines {
            if self.must_end_timeline(timeline) {
                timeline.end_ms = Some(self.timestamp_limit_ms);
            }
        }

        // All requests that wait for a new leader's first timestamp come here, and one write is enough.
        if timelines == self.history.timelines {
            return Decision::unchanged(());
        }
        Decision::from_record(Record::Timelines(timelines))
    }

    /// Whether `timeline` belongs to an earlier leader and is still open.
    fn must_end_timeline(&self, timeline: &Timeline) -> bool {
        timeline.end_ms.is_none() && Some(timeline.id) != self.history.own_timeline
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skerry_proto::types::ClusterId;

    use super::*;
    use crate::config::SchedulerConfig;
    use crate::state::moment::Moment;

    const NOW: Moment = Moment { monotonic: Duration::ZERO, wall_ms: 0 };

    struct Leader {
        cluster: Cluster,
        disk: Vec<Change>,
        nonce: u64,
    }

    impl Leader {
        fn start(disk: Vec<Change>, nonce: u64, limit_ms: u64) -> Leader {
            let cluster =
                Cluster::restore(ClusterId::new(7), &SchedulerConfig::default(), disk.clone(), NOW);
            let mut leader = Leader { cluster, disk, nonce };
            leader.raise_limit(limit_ms);
            leader
        }

        fn save(&mut self, changes: Vec<Change>) {
            self.disk.extend(changes.clone());
            self.cluster.install(changes, NOW);
        }

        fn raise_limit(&mut self, limit_ms: u64) {
            self.save(self.cluster.end_earlier_timelines().changes);
            self.save(vec![Change::TimestampLimit(limit_ms)]);
        }

        fn check(&mut self, timeline: u64, physical_ms: u64) -> CheckTimelineResponse {
            let point = CheckTimelineRequest {
                header: None,
                timeline,
                ts: Ts::compose(physical_ms, 1).get(),
            };
            let decision = self.cluster.check_timeline(&point, self.nonce);
            self.save(decision.changes);
            decision.response
        }
    }

    #[test]
    fn a_restart_keeps_all_timestamps_of_a_timeline() {
        let mut first = Leader::start(Vec::new(), 1, 100);
        let timeline = first.check(0, 0).timeline;
        first.raise_limit(200);

        let mut second = Leader::start(first.disk, 2, 300);
        let response = second.check(timeline, 199);
        assert!(!response.has_diverged);
        assert_eq!(response.timeline, 2);

        let rows = second.disk.len();
        assert!(second.check(99, 50).has_diverged, "a timeline of another cluster");
        assert_eq!(second.disk.len(), rows, "only a leader's first check writes");
    }

    #[test]
    fn a_rollback_loses_the_timestamps_after_its_snapshot_for_good() {
        let mut original = Leader::start(Vec::new(), 1, 100);
        let timeline = original.check(0, 0).timeline;
        let snapshot = original.disk.clone();
        original.raise_limit(200);
        assert!(!original.check(timeline, 100).has_diverged);

        // No watch asks the first leader after the rollback.
        let rolled_back = Leader::start(snapshot, 2, 300);
        let mut restarted = Leader::start(rolled_back.disk, 3, 400);
        assert!(!restarted.check(timeline, 99).has_diverged);
        assert!(restarted.check(timeline, 100).has_diverged);
    }
}
