//! Tracks rounds of garbage collection, one per safe point: which stores have acknowledged it, which keys are free of
//! locks, and which stores are still collecting. This module does no I/O. The [parent](super) describes the phases.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use skerry_proto::gcpb::{ReportRequest, ReportResponse};
use skerry_proto::types::StoreId;

use super::range_set::RangeSet;
use crate::state::moment::Moment;

/// How long a store may rely on the safe point it last received.
pub(crate) const LEASE: Duration = Duration::from_secs(300);

/// After this long every earlier lease has expired, even on a store whose clock runs slower than the scheduler's. Clock
/// rates are assumed to differ by less than an eighth.
const LEASE_EXPIRY_WAIT: Duration = Duration::from_secs(LEASE.as_secs() + LEASE.as_secs() / 8);

/// A round can finish without a store that has been silent this long: its regions have other leaders by then.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// The phase of a round of garbage collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GcPhase {
    /// No round is running.
    Idle,
    /// Waiting for stores to acknowledge the safe point.
    Announce,
    /// Locks of transactions that began at or below the safe point are being resolved.
    Resolve,
    /// Old versions are being dropped.
    Collect,
}

impl GcPhase {
    /// The name for display.
    pub fn name(self) -> &'static str {
        match self {
            GcPhase::Idle => "idle",
            GcPhase::Announce => "announcing",
            GcPhase::Resolve => "resolving locks",
            GcPhase::Collect => "collecting",
        }
    }
}

/// A store's latest report.
#[derive(Clone, Debug)]
pub struct StoreProgress {
    /// The report, without its ranges.
    pub report: ReportRequest,
    /// When the report arrived.
    pub reported_at: Moment,
    /// When the store last had no region left to collect.
    pub done_at: Moment,
}

/// A round that has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FinishedRound {
    pub safe_point: u64,
    /// The time from the start of the round until its last region was collected.
    pub duration: Duration,
    /// When the round ended, in Unix milliseconds.
    pub wall_ms: u64,
}

/// The round under way, or the last one.
#[derive(Debug)]
pub struct Round {
    phase: GcPhase,
    /// The round's safe point. Strictly increasing, so it also identifies the round. It is 0 before the first round.
    target: u64,
    started_at: Moment,
    /// The keys that stores have reported as free of locks up to `target`.
    resolved_ranges: RangeSet,
    /// All locks of transactions that began at or below this timestamp have been resolved.
    collectable_ts: u64,
    stores: BTreeMap<StoreId, StoreProgress>,
    last_finished: Option<FinishedRound>,
    /// Whether the next round was requested ahead of schedule.
    pub is_requested: bool,
    /// The safe point of the latest such request. Stores remove all garbage up to it, however little a region has.
    pub requested_to: u64,
}

impl Round {
    /// Creates the idle state that precedes the first round.
    pub fn new(now: Moment) -> Round {
        Round {
            phase: GcPhase::Idle,
            target: 0,
            started_at: now,
            resolved_ranges: RangeSet::default(),
            collectable_ts: 0,
            stores: BTreeMap::new(),
            last_finished: None,
            is_requested: false,
            requested_to: 0,
        }
    }

    pub fn phase(&self) -> GcPhase {
        self.phase
    }

    /// The round's safe point.
    pub fn target(&self) -> u64 {
        self.target
    }

    /// When the round began; before the first round, when the scheduler started.
    pub fn started_at(&self) -> Moment {
        self.started_at
    }

    /// The last finished round.
    pub fn last_finished(&self) -> Option<FinishedRound> {
        self.last_finished
    }

    /// Each store's latest report.
    pub fn stores(&self) -> impl Iterator<Item = (StoreId, &StoreProgress)> {
        self.stores.iter().map(|(id, progress)| (*id, progress))
    }

    /// The lowest key whose locks are not yet known to be resolved in this round.
    pub fn first_unresolved_key(&self) -> Option<Bytes> {
        self.resolved_ranges.first_missing()
    }

    /// Whether the next round may begin.
    pub fn may_begin(&self) -> bool {
        matches!(self.phase, GcPhase::Idle | GcPhase::Collect)
    }

    /// Begins a round if one may begin and `target` is above the last round's. `target` must be durable.
    pub fn begin(&mut self, target: u64, now: Moment) {
        if target > self.target && self.may_begin() {
            self.phase = GcPhase::Announce;
            self.target = target;
            self.started_at = now;
            self.resolved_ranges = RangeSet::default();
        }
    }

    /// Moves on to resolving once all `members` have acknowledged the safe point or their leases have expired.
    pub fn tick(&mut self, members: &[StoreId], now: Moment) {
        let has_acknowledged = |id: &StoreId| {
            self.stores.get(id).is_some_and(|progress| progress.report.enforced >= self.target)
        };
        // A store that has not acknowledged by then has lost its lease, and admits no transactions.
        let have_leases_expired = now.since(self.started_at) >= LEASE_EXPIRY_WAIT;
        if self.phase == GcPhase::Announce
            && (have_leases_expired || members.iter().all(has_acknowledged))
        {
            self.phase = GcPhase::Resolve;
        }

        self.stores.retain(|id, _| members.contains(id));
    }

    /// Records a store's report. Returns the round's safe point if this report completes lock resolution. The caller
    /// may publish it as the gc safe point; collection starts once that is durable.
    pub fn record_report(
        &mut self,
        store: StoreId,
        mut report: ReportRequest,
        now: Moment,
    ) -> Option<u64> {
        let resolved_ranges = std::mem::take(&mut report.free_of_locks);
        // A range that was reported for another safe point proves nothing about this one.
        let is_for_this_round = self.phase == GcPhase::Resolve && report.resolved_to == self.target;

        let done_at = match self.stores.get(&store) {
            Some(previous) if report.regions_left > 0 => previous.done_at,
            _ => now,
        };
        self.stores.insert(store, StoreProgress { report, reported_at: now, done_at });

        if is_for_this_round {
            for range in resolved_ranges {
                self.resolved_ranges.insert(range.start_key, &range.end_key);
            }
            // Versions may be dropped only once all keys are resolved: a lock in any region may need the commit record
            // of its primary key in another.
            if self.resolved_ranges.covers_all_keys() {
                self.phase = GcPhase::Collect;
                self.collectable_ts = self.target;
                return Some(self.target);
            }
        }

        if self.phase == GcPhase::Collect && self.is_collected(now) {
            self.last_finished = Some(FinishedRound {
                safe_point: self.target,
                duration: now.since(self.started_at),
                wall_ms: now.wall_ms,
            });
            self.phase = GcPhase::Idle;
        }
        None
    }

    /// Whether all stores that reported recently have finished collecting.
    fn is_collected(&self, now: Moment) -> bool {
        self.stores
            .values()
            .filter(|progress| now.since(progress.reported_at) < REPORT_TIMEOUT)
            .map(|progress| &progress.report)
            .all(|report| report.collecting_to >= self.target && report.regions_left == 0)
    }

    /// Returns the instruction for stores, without a header. Both safe points must already be durable.
    pub fn instruction(&self, txn_safe_point: u64, gc_safe_point: u64) -> ReportResponse {
        ReportResponse {
            header: None,
            safe_point: txn_safe_point,
            lease_ms: LEASE.as_millis() as u64,
            resolve_to: if self.phase == GcPhase::Resolve { self.target } else { 0 },
            // Nothing is dropped before the gc safe point that announces it is durable.
            collect_to: if gc_safe_point >= self.collectable_ts { self.collectable_ts } else { 0 },
            requested_to: self.requested_to,
        }
    }
}

#[cfg(test)]
mod tests {
    use skerry_proto::gcpb::KeyRange;

    use super::*;

    const STORES: [StoreId; 2] = [StoreId::new(1), StoreId::new(2)];

    fn at(seconds: u64) -> Moment {
        Moment { monotonic: Duration::from_secs(seconds), wall_ms: seconds * 1_000 }
    }

    fn enforced(enforced: u64) -> ReportRequest {
        ReportRequest { enforced, ..ReportRequest::default() }
    }

    fn free(to: u64, start: &'static str, end: &'static str) -> ReportRequest {
        let range = KeyRange { start_key: start.into(), end_key: end.into() };
        ReportRequest {
            enforced: to,
            resolved_to: to,
            free_of_locks: vec![range],
            ..ReportRequest::default()
        }
    }

    #[test]
    fn gc_resolves_only_after_all_stores_acknowledge_and_collects_only_after_all_is_resolved() {
        let mut round = Round::new(at(0));
        round.begin(70, at(1));

        assert_eq!(round.record_report(STORES[0], enforced(70), at(2)), None);
        round.tick(&STORES, at(2));
        assert_eq!(round.instruction(70, 0).resolve_to, 0, "the other has not acknowledged");

        // Ranges resolved before the other store acknowledged do not count.
        assert_eq!(round.record_report(STORES[0], free(70, "", ""), at(3)), None);
        round.record_report(STORES[1], enforced(70), at(3));
        round.tick(&STORES, at(3));
        assert_eq!(round.instruction(70, 0).resolve_to, 70);

        assert_eq!(round.record_report(STORES[0], free(70, "", "m"), at(4)), None);
        assert_eq!(
            round.record_report(STORES[1], free(60, "m", ""), at(4)),
            None,
            "of another round"
        );
        assert_eq!(round.instruction(70, 0).collect_to, 0);

        assert_eq!(round.record_report(STORES[1], free(70, "k", ""), at(5)), Some(70));
        assert_eq!(round.instruction(70, 0).collect_to, 0, "the gc safe point is not durable yet");
        assert_eq!(round.instruction(70, 70).collect_to, 70);
    }

    #[test]
    fn a_silent_store_is_waited_for_until_its_lease_is_over_on_any_clock() {
        let mut round = Round::new(at(0));
        round.begin(70, at(100));
        round.record_report(STORES[0], enforced(70), at(101));
        round.tick(&STORES, at(400));
        assert_eq!(round.phase(), GcPhase::Announce);
        round.tick(&STORES, at(438));
        assert_eq!(round.phase(), GcPhase::Resolve);
    }

    #[test]
    fn a_round_ends_when_all_reporting_stores_are_done_and_the_next_one_goes_further() {
        let mut round = Round::new(at(0));
        round.begin(70, at(1));
        round.record_report(STORES[0], enforced(70), at(1));
        round.tick(&STORES[..1], at(1));
        round.record_report(STORES[0], free(70, "", ""), at(2));

        let left = ReportRequest { collecting_to: 70, regions_left: 3, ..enforced(70) };
        round.record_report(STORES[0], left.clone(), at(3));
        assert_eq!(round.phase(), GcPhase::Collect);

        round.record_report(STORES[0], ReportRequest { regions_left: 0, ..left }, at(9));
        assert_eq!(round.phase(), GcPhase::Idle);
        let duration = Duration::from_secs(8);
        assert_eq!(
            round.last_finished(),
            Some(FinishedRound { safe_point: 70, duration, wall_ms: 9_000 })
        );

        round.begin(70, at(10));
        assert_eq!(round.phase(), GcPhase::Idle, "that was done");

        round.begin(71, at(10));
        assert_eq!(round.phase(), GcPhase::Announce);
        assert_eq!(round.instruction(71, 70).collect_to, 70, "the last one goes on meanwhile");

        round.record_report(STORES[0], enforced(71), at(11));
        round.tick(&STORES[..1], at(11));
        let half = round.record_report(STORES[0], free(71, "", "m"), at(12));
        assert_eq!(half, None, "where the last one found no locks there may be newer ones");
        assert_eq!(round.first_unresolved_key(), Some(Bytes::from("m")));
    }

    /// The store may have renewed its lease just before the round began, and its clock may be 10% slow.
    #[test]
    fn a_round_does_not_advance_while_a_silent_store_relies_on_its_lease() {
        let mut round = Round::new(at(0));
        let lease = Duration::from_millis(round.instruction(60, 60).lease_ms);
        round.begin(70, at(100));
        let over = at(100).monotonic + lease * 11 / 10;
        let just_before = over - Duration::from_millis(1);
        round.tick(&STORES, Moment { monotonic: just_before, wall_ms: 0 });
        assert_eq!(round.phase(), GcPhase::Announce);
    }

    #[test]
    fn a_silent_store_does_not_keep_a_round_from_ending() {
        let mut round = Round::new(at(0));
        round.begin(70, at(1));
        for store in STORES.iter() {
            assert_eq!(round.record_report(*store, enforced(70), at(1)), None);
        }
        round.tick(&STORES, at(1));
        round.record_report(STORES[0], free(70, "", ""), at(2));
        let done = ReportRequest { collecting_to: 70, ..enforced(70) };
        round.record_report(STORES[0], done.clone(), at(50));
        assert_eq!(round.phase(), GcPhase::Collect, "the other may just be slow");
        round.record_report(STORES[0], done, at(70));
        assert_eq!(round.phase(), GcPhase::Idle);
    }
}
