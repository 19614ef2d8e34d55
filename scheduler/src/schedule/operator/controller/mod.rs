//! Tracks all operators: starts them, advances them on heartbeats, ends them, and keeps a short history.
//!
//! Operators are indexed by region id. Totals per store and per kind are maintained incrementally.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use skerry_proto::metapb::Region;
use skerry_proto::types::{RegionId, StoreId};

use super::build::build_steps;
use super::{
    EndStatus, Operator, OperatorKind, OperatorTask, Plan, Priority, Step, StoreInfluence,
};
use crate::planted::planted_bug;
use crate::state::moment::Moment;
use crate::state::region_tree::{RegionRecord, RegionTree};

mod planted;

/// How many ended operators are remembered.
const HISTORY_MAX: usize = 1_000;

/// The cooldown after a balancer has moved a region's leadership, and after a merge has failed.
const COOLDOWN: Duration = Duration::from_secs(60);

/// An instruction that has had no effect for this long is resent, without waiting for a heartbeat.
const RESEND_AFTER: Duration = Duration::from_secs(2);

/// A finished operator.
#[derive(Clone, Debug)]
pub struct FinishedOperator {
    pub operator: Operator,
    pub status: EndStatus,
    pub finished_at: Moment,
}

/// All running and recently finished operators.
#[derive(Debug, Default)]
pub struct OperatorController {
    /// The running operators.
    by_region: BTreeMap<RegionId, Operator>,
    /// The number of running operators of each kind.
    counts: BTreeMap<OperatorKind, usize>,
    /// The summed influence of the running operators. Stores without any have no entry.
    influence: BTreeMap<StoreId, StoreInfluence>,
    /// The most recently finished operators, newest last.
    history: VecDeque<FinishedOperator>,
    /// The number of finished operators, by kind and success.
    totals: BTreeMap<(OperatorKind, bool), u64>,
    /// The regions whose leadership a balancer has moved within the last [`COOLDOWN`], with the time of the move.
    recent_moves: BTreeMap<RegionId, Moment>,
    /// The regions that others are being merged into.
    merge_targets: BTreeSet<RegionId>,
    /// The regions whose merge failed within the last [`COOLDOWN`], with the time of the failure.
    failed_merges: BTreeMap<RegionId, Moment>,
    /// Per store, the regions whose leader should get an instruction without waiting for a heartbeat.
    queued_steps: BTreeMap<StoreId, BTreeSet<RegionId>>,
}

impl OperatorController {
    pub fn get(&self, region: RegionId) -> Option<&Operator> {
        self.by_region.get(&region)
    }

    /// The running operators, by region id.
    pub fn iter(&self) -> impl Iterator<Item = &Operator> {
        self.by_region.values()
    }

    /// The number of running operators of a kind.
    pub fn count(&self, kind: OperatorKind) -> usize {
        self.counts.get(&kind).copied().unwrap_or(0)
    }

    /// The outstanding effect of all running operators on a store.
    pub fn influence_on(&self, store: StoreId) -> StoreInfluence {
        self.influence.get(&store).copied().unwrap_or_default()
    }

    /// Finished operators, newest first.
    pub fn history(&self) -> impl Iterator<Item = &FinishedOperator> {
        self.history.iter().rev()
    }

    /// The number of finished operators of a kind that succeeded or, if `is_success` is false, did not.
    pub fn finished_count(&self, kind: OperatorKind, is_success: bool) -> u64 {
        self.totals.get(&(kind, is_success)).copied().unwrap_or(0)
    }

    /// Whether a balancer moved the region's leadership within the cooldown.
    pub fn has_recently_moved(&self, region: RegionId) -> bool {
        self.recent_moves.contains_key(&region)
    }

    /// Whether the region has an operator, or another is being merged into it.
    pub fn is_busy(&self, region: RegionId) -> bool {
        self.by_region.contains_key(&region) || self.merge_targets.contains(&region)
    }

    /// Whether a merge of the region failed within the cooldown.
    pub fn has_recent_merge_failure(&self, region: RegionId) -> bool {
        self.failed_merges.contains_key(&region)
    }

    /// Whether the region has no operator of this priority or higher.
    pub fn can_start(&self, region: RegionId, priority: Priority) -> bool {
        self.by_region.get(&region).is_none_or(|running| running.priority < priority)
    }

    /// Starts an operator for a plan based on `record`, with `ids` for its new replicas. Returns `None` if the region
    /// has an operator of at least equal priority, or the goal is unreachable or already met.
    pub fn start(
        &mut self,
        plan: Plan,
        ids: impl Iterator<Item = u64>,
        record: &RegionRecord,
        now: Moment,
    ) -> Option<&Operator> {
        let region = plan.region;
        if !self.can_start(region, plan.priority) {
            return None;
        }

        let steps = match &plan.task {
            OperatorTask::Step(step) => vec![step.clone()],
            OperatorTask::Placement(goal) => build_steps(record, goal, ids)?,
            OperatorTask::Merge(goal, target) => {
                let mut steps = build_steps(record, goal, ids)?;
                steps.push(Step::Merge(target.clone()));
                steps
            }
        };
        if steps.is_empty() {
            return None;
        }

        // The running operator is replaced only now, so that a plan without steps does not end it.
        self.finish(region, EndStatus::Replaced, now);
        assert!(!self.by_region.contains_key(&region), "{region} would have two operators");

        let operator = Operator::new(plan, steps, record, now);
        *self.counts.entry(operator.kind).or_default() += 1;
        self.merge_targets.extend(operator.merge_target().map(Region::region_id));
        self.add_influence(&operator.influence, 1);

        // Push the first step: the next heartbeat of an idle region may be a minute away.
        if let Some(leader) = record.leader {
            self.queue_step(region, leader.store());
        }
        Some(self.by_region.entry(region).or_insert(operator))
    }

    /// Advances or ends the region's operator after a heartbeat.
    pub fn on_heartbeat(&mut self, record: &RegionRecord, now: Moment) {
        let Some(mut operator) = self.by_region.remove(&record.id()) else { return };

        // Replace the operator's influence. The heartbeat may show a part of its effect, which would otherwise count
        // twice in the stores' scores.
        self.add_influence(&operator.influence, -1);
        let end_status = operator.advance(record, now);
        self.add_influence(&operator.influence, 1);

        let region = operator.region;
        self.by_region.insert(region, operator);
        if let Some(status) = end_status {
            self.finish(region, status, now);
        }
    }

    /// Ends operators that have timed out or lost their region, and queues resends of ineffective instructions.
    pub fn tick(&mut self, regions: &RegionTree, now: Moment) {
        self.recent_moves.retain(|_, time| now.since(*time) < COOLDOWN);
        self.failed_merges.retain(|_, time| now.since(*time) < COOLDOWN);

        let mut finished = Vec::new();
        for (id, operator) in &mut self.by_region {
            operator.skip_overdue_transfer(now);
            let Some(record) = regions.get(*id) else {
                finished.push((*id, EndStatus::Cancelled("the region is gone".to_string())));
                continue;
            };
            if let Some(status) = operator.check_timeout(record.size_mib, now) {
                finished.push((*id, status));
                continue;
            }

            let is_stale =
                operator.sent_at.is_none_or(|sent_at| now.since(sent_at) >= RESEND_AFTER);
            let should_resend = is_stale && operator.command(record).is_some();
            if should_resend && let Some(leader) = record.leader {
                self.queued_steps.entry(leader.store()).or_default().insert(*id);
            }
        }

        for (region, status) in finished {
            self.finish(region, status, now);
        }
    }

    /// Ends the operator of a region whose keys `successor` has taken over. This completes a merge into `successor`,
    /// and also a split whose new region reports first.
    pub fn on_region_replaced(&mut self, region: RegionId, successor: RegionId, now: Moment) {
        let Some(operator) = self.by_region.get_mut(&region) else { return };
        let status = match operator.steps[..] {
            [Step::Split { .. }] => {
                operator.steps_done = 1;
                EndStatus::Done
            }
            [.., Step::Merge(ref target)] if target.region_id() == successor => {
                operator.steps_done = operator.steps.len();
                EndStatus::Done
            }
            _ => EndStatus::Cancelled(format!("the region is gone: {successor} has its range")),
        };
        self.finish(region, status, now);
    }

    /// Ends the region's operator and moves it to the history. Returns false if the region has none.
    pub fn finish(&mut self, region: RegionId, status: EndStatus, now: Moment) -> bool {
        let Some(operator) = self.by_region.remove(&region) else { return false };
        self.add_influence(&operator.influence, -1);
        *self.counts.get_mut(&operator.kind).expect("every running operator is counted") -= 1;
        *self.totals.entry((operator.kind, status == EndStatus::Done)).or_default() += 1;

        if status == EndStatus::Done
            && matches!(operator.kind, OperatorKind::Leader | OperatorKind::HotRegion)
        {
            self.recent_moves.insert(region, now);
        }

        if let Some(target) = operator.merge_target() {
            self.merge_targets.remove(&target.region_id());
            // Only a failure of the last step, which may have stalled the region's clients, starts a cooldown.
            if status != EndStatus::Done && operator.steps_done + 1 == operator.steps.len() {
                self.failed_merges.insert(region, now);
            }
        }

        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        let mut finished = FinishedOperator { operator, status, finished_at: now };
        planted_bug!(CancelledGoesOn, planted::resume_if_cancelled(self, region, &finished));

        // The history shows only the number of split keys, which can take a megabyte in each operator.
        for step in &mut finished.operator.steps {
            if let Step::Split { keys, .. } = step {
                keys.fill(bytes::Bytes::new());
            }
        }
        self.history.push_back(finished);
        true
    }

    /// Records that an instruction was sent.
    pub fn mark_sent(&mut self, region: RegionId, now: Moment) {
        if let Some(operator) = self.by_region.get_mut(&region) {
            operator.sent_at = Some(now);
        }
    }

    /// Queues the region's current step to be pushed to its leader on `store`, without waiting for a heartbeat.
    pub fn queue_step(&mut self, region: RegionId, store: StoreId) {
        self.queued_steps.entry(store).or_default().insert(region);
    }

    /// The stores with queued pushes.
    pub fn stores_with_steps(&self) -> impl Iterator<Item = StoreId> {
        self.queued_steps.keys().copied()
    }

    /// Takes up to `limit` regions from the push queue of `store`.
    pub fn take_queued(&mut self, store: StoreId, limit: usize) -> Vec<RegionId> {
        let Some(queue) = self.queued_steps.get_mut(&store) else { return Vec::new() };
        let regions: Vec<RegionId> = queue.iter().copied().take(limit).collect();
        for id in &regions {
            queue.remove(id);
        }

        if queue.is_empty() {
            self.queued_steps.remove(&store);
        }
        regions
    }

    /// Adds an operator's influence to the stores' totals if `sign` is 1, and subtracts it if `sign` is -1.
    fn add_influence(&mut self, effects: &[(StoreId, StoreInfluence)], sign: i64) {
        for (store, effect) in effects {
            let sum = self.influence.entry(*store).or_default();
            sum.regions += sign * effect.regions;
            sum.size_mib += sign * effect.size_mib;
            sum.incoming_mib += sign * effect.incoming_mib;
            sum.leaders += sign * effect.leaders;
            sum.rate += sign * effect.rate;
            sum.write_rate += sign * effect.write_rate;
            sum.incoming_replicas += sign * effect.incoming_replicas;
            sum.sending_snapshots += sign * effect.sending_snapshots;

            if *sum == StoreInfluence::default() {
                self.influence.remove(store);
            }
        }
    }
}
