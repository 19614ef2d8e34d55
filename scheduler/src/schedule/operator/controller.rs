//! Tracks all operators: starts them, advances them on heartbeats, ends them, and keeps a short history.
//!
//! Operators are indexed by region id. Totals per store and per kind are maintained incrementally.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use skerry_proto::metapb::Region;
use skerry_proto::types::{RegionId, StoreId};

use super::build::steps;
use super::{Effect, Ending, Kind, Operator, Plan, Priority, Progress, Step, Task};
use crate::planted::planted;
use crate::state::moment::Moment;
use crate::state::region_tree::{RegionRecord, RegionTree};

mod planted;

/// How many ended operators are remembered.
const HISTORY_MAX: usize = 1_000;

/// The cooldown after a balancer has moved a region's leadership, and after a merge has failed.
const REST: Duration = Duration::from_secs(60);

/// An instruction that has had no effect for this long is resent, without waiting for a heartbeat.
const RESEND_AFTER: Duration = Duration::from_secs(2);

/// A finished operator.
#[derive(Clone, Debug)]
pub struct Ended {
    pub operator: Operator,
    pub ending: Ending,
    pub at: Moment,
}

/// All running and recently finished operators.
#[derive(Debug, Default)]
pub struct Operators {
    by_region: BTreeMap<RegionId, Operator>,
    counts: BTreeMap<Kind, usize>,
    effects: BTreeMap<StoreId, Effect>,
    /// The newest last.
    history: VecDeque<Ended>,
    /// The number of finished operators, by kind and success.
    totals: BTreeMap<(Kind, bool), u64>,
    /// Leadership moves by balancers in the last minute: counted per region, and queued oldest first.
    moved: BTreeMap<RegionId, usize>,
    moves: VecDeque<(Moment, RegionId)>,
    /// The regions that others are being merged into.
    merge_targets: BTreeSet<RegionId>,
    /// When the merge of a region has failed, for the last minute.
    failed_merges: BTreeMap<RegionId, Moment>,
    /// Per store, the regions whose leader should get an instruction without waiting for a heartbeat.
    queued_steps: BTreeMap<StoreId, BTreeSet<RegionId>>,
}

impl Operators {
    pub fn get(&self, region: RegionId) -> Option<&Operator> {
        self.by_region.get(&region)
    }

    /// The running operators, by region id.
    pub fn iter(&self) -> impl Iterator<Item = &Operator> {
        self.by_region.values()
    }

    /// The number of running operators of a kind.
    pub fn count(&self, kind: Kind) -> usize {
        self.counts.get(&kind).copied().unwrap_or(0)
    }

    /// The outstanding effect of all running operators on a store.
    pub fn effect_on(&self, store: StoreId) -> Effect {
        self.effects.get(&store).copied().unwrap_or_default()
    }

    /// Finished operators, newest first.
    pub fn history(&self) -> impl Iterator<Item = &Ended> {
        self.history.iter().rev()
    }

    /// The number of operators of a kind that succeeded (`done`) or failed.
    pub fn ended(&self, kind: Kind, done: bool) -> u64 {
        self.totals.get(&(kind, done)).copied().unwrap_or(0)
    }

    /// Whether the leadership of a region was moved for balance a moment ago.
    pub fn has_just_moved(&self, region: RegionId) -> bool {
        self.moved.contains_key(&region)
    }

    /// Whether the region has an operator, or another is being merged into it.
    pub fn is_busy(&self, region: RegionId) -> bool {
        self.by_region.contains_key(&region) || self.merge_targets.contains(&region)
    }

    pub fn has_just_failed_to_merge(&self, region: RegionId) -> bool {
        self.failed_merges.contains_key(&region)
    }

    /// Whether the region has no operator of this priority or higher.
    pub fn has_capacity(&self, region: RegionId, priority: Priority) -> bool {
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
        if !self.has_capacity(region, plan.priority) {
            return None;
        }
        let steps = match &plan.task {
            Task::Do(step) => vec![step.clone()],
            Task::Reach(goal) => steps(record, goal, ids)?,
            Task::Merge(goal, target) => {
                [steps(record, goal, ids)?, vec![Step::Merge(target.clone())]].concat()
            }
        };
        if steps.is_empty() {
            return None;
        }
        // Only now, so that a plan without steps does not end the running operator.
        self.end(region, Ending::Replaced, now);
        assert!(!self.by_region.contains_key(&region), "{region} would have two operators");
        let operator = Operator::new(plan, steps, record, now);
        *self.counts.entry(operator.kind).or_default() += 1;
        self.merge_targets.extend(operator.merge_target().map(Region::region_id));
        self.count_effects(&operator.effects, 1);
        // Push the first step: the next heartbeat of an idle region may be a minute away.
        if let Some(leader) = record.leader {
            self.queue_step(region, leader.store());
        }
        Some(self.by_region.entry(region).or_insert(operator))
    }

    /// Advances or ends the region's operator after a heartbeat.
    pub fn on_report(&mut self, record: &RegionRecord, now: Moment) {
        let Some(mut operator) = self.by_region.remove(&record.id()) else { return };
        // The report may show a part of the effect, which would then count twice in the stores' scores.
        self.count_effects(&operator.effects, -1);
        let progress = operator.progress(record, now);
        self.count_effects(&operator.effects, 1);
        let region = operator.region;
        self.by_region.insert(region, operator);
        if let Progress::Over(ending) = progress {
            self.end(region, ending, now);
        }
    }

    /// Ends operators that have timed out or lost their region, and queues resends of ineffective instructions.
    pub fn tick(&mut self, regions: &RegionTree, now: Moment) {
        self.forget_moves(now);
        self.failed_merges.retain(|_, at| now.since(*at) < REST);
        let mut over = Vec::new();
        for (id, operator) in &self.by_region {
            let Some(record) = regions.get(*id) else {
                over.push((*id, Ending::Cancelled("the region is gone".to_string())));
                continue;
            };
            if let Progress::Over(ending) = operator.lateness(record.size_mib, now) {
                over.push((*id, ending));
                continue;
            }
            let is_stale =
                operator.sent_at.is_none_or(|sent_at| now.since(sent_at) >= RESEND_AFTER);
            let wants = is_stale && operator.order(record).is_some();
            if let Some(leader) = record.leader.filter(|_| wants) {
                self.queued_steps.entry(leader.store()).or_default().insert(*id);
            }
        }
        for (region, ending) in over {
            self.end(region, ending, now);
        }
    }

    fn forget_moves(&mut self, now: Moment) {
        while let Some((at, region)) = self.moves.front().copied() {
            if now.since(at) < REST {
                return;
            }
            self.moves.pop_front();
            let count = self.moved.get_mut(&region).expect("it was counted when it moved");
            *count -= 1;
            if *count == 0 {
                self.moved.remove(&region);
            }
        }
    }

    /// Handles another region taking over this one's keys. A split looks like that if the new part reports first.
    pub fn displaced(&mut self, region: RegionId, by: RegionId, now: Moment) {
        let Some(operator) = self.by_region.get_mut(&region) else { return };
        let ending = match operator.steps[..] {
            [Step::Split { .. }] => {
                operator.done = 1;
                Ending::Done
            }
            [.., Step::Merge(ref target)] if target.region_id() == by => {
                operator.done = operator.steps.len();
                Ending::Done
            }
            _ => Ending::Cancelled(format!("the region is gone: {by} has its range")),
        };
        self.end(region, ending, now);
    }

    /// Ends the operator of a region, if it has one.
    pub fn end(&mut self, region: RegionId, ending: Ending, now: Moment) -> bool {
        let Some(operator) = self.by_region.remove(&region) else { return false };
        self.count_effects(&operator.effects, -1);
        *self.counts.get_mut(&operator.kind).expect("it was counted when it started") -= 1;
        *self.totals.entry((operator.kind, ending == Ending::Done)).or_default() += 1;
        if ending == Ending::Done && matches!(operator.kind, Kind::Leader | Kind::HotRegion) {
            *self.moved.entry(region).or_default() += 1;
            self.moves.push_back((now, region));
        }
        if let Some(target) = operator.merge_target() {
            self.merge_targets.remove(&target.region_id());
            // Only the last step may have stalled the region's clients.
            if ending != Ending::Done && operator.done + 1 == operator.steps.len() {
                self.failed_merges.insert(region, now);
            }
        }
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        let mut ended = Ended { operator, ending, at: now };
        planted!(CancelledGoesOn, planted::resume_if_cancelled(self, region, &ended));
        // The history shows only the number of split keys, which can take a megabyte in each operator.
        for step in &mut ended.operator.steps {
            if let Step::Split { keys, .. } = step {
                keys.fill(bytes::Bytes::new());
            }
        }
        self.history.push_back(ended);
        true
    }

    /// Records that an instruction was sent.
    pub fn mark_sent(&mut self, region: RegionId, now: Moment) {
        if let Some(operator) = self.by_region.get_mut(&region) {
            operator.sent_at = Some(now);
        }
    }

    /// Queues a push to the region's leader on `store`.
    pub fn queue_step(&mut self, region: RegionId, store: StoreId) {
        self.queued_steps.entry(store).or_default().insert(region);
    }

    /// The stores with queued pushes.
    pub fn stores_with_steps(&self) -> impl Iterator<Item = StoreId> {
        self.queued_steps.keys().copied()
    }

    /// Takes up to `limit` regions from the push queue of `store`.
    pub fn take_queued(&mut self, store: StoreId, limit: usize) -> Vec<RegionId> {
        let Some(waiting) = self.queued_steps.get_mut(&store) else { return Vec::new() };
        let taken: Vec<RegionId> = waiting.iter().copied().take(limit).collect();
        taken.iter().for_each(|id| {
            waiting.remove(id);
        });
        if waiting.is_empty() {
            self.queued_steps.remove(&store);
        }
        taken
    }

    fn count_effects(&mut self, effects: &[(StoreId, Effect)], one: i64) {
        for (store, effect) in effects {
            let sum = self.effects.entry(*store).or_default();
            sum.regions += one * effect.regions;
            sum.size_mib += one * effect.size_mib;
            sum.coming_mib += one * effect.coming_mib;
            sum.leaders += one * effect.leaders;
            sum.rate += one * effect.rate;
            sum.write_rate += one * effect.write_rate;
            sum.arriving += one * effect.arriving;
            sum.sending_snapshots += one * effect.sending_snapshots;
            if *sum == Effect::default() {
                self.effects.remove(store);
            }
        }
    }
}
