//! Turns the plans of checkers and balancers into instructions for leaders.
//!
//! 1. An accepted heartbeat may advance or finish the region's operator. [`Placement::needs_step`] checks, read-only,
//!    whether the leader needs an instruction; [`Placement::next_step`] produces it. If the region has no operator, the
//!    checkers run.
//! 2. Ten times a second `Placement::schedule` cancels operators that are late or cannot finish, and runs the
//!    `super::patrol` and the balancers. New operators are pushed to their leaders ([`Placement::take_queued_steps`])
//!    without waiting for a heartbeat.
//! 3. The ids of new replicas are durable before the instruction is sent, like every id.
//!
//! Every instruction carries the epoch it was based on, and a leader rejects it at any other epoch. So at most one
//! instruction per configuration takes effect, even across scheduler restarts. A forgotten operator only wastes an id.
//!
//! **Invariants.**
//!
//! 1. An instruction goes only to a leader that has reported the region, or the one that it was split from, since the
//!    scheduler started. Each heartbeat gets at most one. Checked by `replicas_restart`.
//! 2. A rejected report gets an error instead of an instruction.
//!    Checked by `a_heartbeat_is_seen_at_once_and_a_stale_one_is_refused_on_the_stream`.

use std::time::Duration;

use skerry_proto::metapb::{Peer, RegionEpoch};
use skerry_proto::types::{RegionId, StoreId};

use super::Placement;
use crate::Result;
use crate::cluster::Decision;
use crate::persist::Change;
use crate::planted::planted_bug;
use crate::schedule::balance;
use crate::schedule::checkers::learner::REMOVE_STARVED_LEARNER;
use crate::schedule::checkers::{self, BlockedRepair, CheckResult};
use crate::schedule::cluster_view::{ClusterView, operator_limit};
use crate::schedule::operator::limits::StoreLimitKind;
use crate::schedule::operator::{
    EndStatus, OperatorKind, OperatorTask, Plan, Priority, StepCommand,
};
use crate::schedule::repair_queue::Slot;
use crate::schedule::spread::{check_nearer_sender, order_swaps, use_nearer_sender};
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;

/// Operators that one balancer, or the patrol, may start in one tick.
pub(super) const OPERATORS_PER_TICK_MAX: usize = 64;

/// Percent of the regions that must have reported before stores are compared.
const REPORTED_PERCENT: usize = 80;

/// Stop waiting for reports after this long: regions without a leader never report.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(300);

/// A command for a region's leader. It is ignored unless the region still has this epoch and this leader.
#[derive(Clone, Debug, PartialEq)]
pub struct Instruction {
    pub region_id: RegionId,
    pub epoch: RegionEpoch,
    pub leader: Peer,
    pub command: StepCommand,
}

impl Placement {
    /// Whether the region's leader needs an instruction.
    pub fn needs_step(&self, id: RegionId, now: Moment) -> bool {
        let Some(record) = self.regions.get(id) else { return false };
        let view = self.view(now);
        match self.operators.get(id) {
            // An obsolete operator needs `next_step` too, which cancels it.
            Some(operator) => {
                view.cancel_reason(operator, record).is_some() || operator.command(record).is_some()
            }
            None => matches!(self.check_on_heartbeat(record, now), CheckResult::Schedule(_)),
        }
    }

    /// Returns the next instruction for the region's leader, provided that it is still on `store`.
    pub fn next_step(
        &mut self,
        id: RegionId,
        store: StoreId,
        now: Moment,
    ) -> Result<Decision<Option<Instruction>>> {
        let no_instruction = Decision::unchanged(None);
        // Leadership may have moved since the push was queued.
        let record = self.regions.get(id).filter(|record| record.has_leader_on(store)).cloned();
        let Some(record) = record else { return Ok(no_instruction) };

        // Cancel first, so that the checkers can plan a replacement in the same call.
        self.cancel_if_obsolete(&record, now);
        let mut changes = Vec::new();
        if self.operators.get(id).is_none() {
            let CheckResult::Schedule(plan) = self.check_on_heartbeat(&record, now) else {
                return Ok(no_instruction);
            };
            changes = self.start_operator(plan, &record, now)?;
        }

        let command = self.operators.get(id).and_then(|operator| operator.command(&record));
        self.operators.mark_sent(id, now);
        let leader = record.leader.expect("the region has a leader on `store`");
        let epoch = record.region.epoch();
        let response = command.map(|command| Instruction { region_id: id, epoch, leader, command });
        Ok(Decision { response, changes })
    }

    /// Ends and starts operators. The response is whether there are instructions to push.
    pub(in crate::cluster) fn schedule(&mut self, now: Moment) -> Result<Decision<bool>> {
        self.detect_pause(now);
        self.update_prepared(now);
        self.schedule_settings.tick(now);
        // A temporary setting that the default rule mirrors may just have expired.
        self.sync_default_rule();

        // Ending operators frees slots for those that start below.
        self.operators.tick(&self.regions, now);
        self.cancel_obsolete_operators(now);
        let mut changes = Vec::new();
        if !self.schedule_settings.current().halt_scheduling {
            // Repairs go before balancing, because both draw on the same store limits.
            changes.extend(self.patrol(now)?);
            if self.is_prepared {
                changes.extend(self.balance(now)?);
            }
        }

        self.drop_unreachable_pushes(now);
        let response = self.operators.stores_with_steps().next().is_some();
        Ok(Decision { response, changes: keep_last_id_bound(changes) })
    }

    /// Returns the changes that save what the next leader cannot learn from heartbeats.
    pub(in crate::cluster) fn unsaved_changes(&self, now: Moment) -> impl Iterator<Item = Change> {
        self.silence_changes(now).chain(self.manual_learners.unsaved_change())
    }

    /// Queues a push to the region's leader on `store`.
    pub fn queue_step(&mut self, region: RegionId, store: StoreId) {
        self.operators.queue_step(region, store);
    }

    /// Takes up to `limit` regions from the push queue of `store`.
    pub fn take_queued_steps(&mut self, store: StoreId, limit: usize) -> Vec<RegionId> {
        self.operators.take_queued(store, limit)
    }

    /// Whether enough regions and stores have reported for stores to be compared.
    pub fn is_prepared(&self) -> bool {
        self.is_prepared
    }

    /// The read-only view for checkers and balancers.
    pub(in crate::cluster) fn view(&self, now: Moment) -> ClusterView<'_> {
        ClusterView {
            stores: &self.stores,
            regions: &self.regions,
            operators: &self.operators,
            repair_queue: &self.repair_queue,
            is_balancing: false,
            is_heartbeat: false,
            store_limits: &self.store_limits,
            settings: self.schedule_settings.current(),
            evicted_stores: self.balancers.evicted_stores(),
            manual_learners: self.manual_learners.by_region(),
            rules: &self.rules,
            etcd_tenants: &self.etcd_tenants,
            replicas_max: self.meta.map_or(1, |settings| settings.max_peer_count as usize),
            store_timeouts: self.store_timeouts(),
            is_prepared: self.is_prepared,
            location_counts: self.patrol.location_counts(),
            budget: &self.budget,
            now,
        }
    }

    /// Runs the checkers after a heartbeat: repairs only, no optimisations.
    fn check_on_heartbeat(&self, record: &RegionRecord, now: Moment) -> CheckResult {
        self.run_checkers_with(record, &ClusterView { is_heartbeat: true, ..self.view(now) })
    }

    /// Runs the checkers, subject to the operator limits.
    pub(in crate::cluster) fn run_checkers(
        &self,
        record: &RegionRecord,
        now: Moment,
    ) -> CheckResult {
        self.run_checkers_with(record, &self.view(now))
    }

    fn run_checkers_with(&self, record: &RegionRecord, view: &ClusterView<'_>) -> CheckResult {
        if !self.is_bootstrapped()
            || record.leader.is_none()
            || self.schedule_settings.current().halt_scheduling
        {
            return CheckResult::Healthy;
        }

        let verdict = checkers::check(view, record);
        let CheckResult::Schedule(plan) = &verdict else { return verdict };
        // Leaving a joint configuration is never put off: the region can do nothing else.
        let OperatorTask::Placement(goal) = &plan.task else { return verdict };

        if plan.priority == Priority::Repair
            && let Err(refusal) = check_nearer_sender(view, record, goal)
        {
            return CheckResult::Blocked(BlockedRepair::new(
                "copy the region from its nearest replica",
                vec![refusal],
            ));
        }
        if has_slot(view, plan, record) {
            verdict
        } else {
            CheckResult::Blocked(BlockedRepair::by_operator_limit(
                plan,
                self.operators.count(plan.kind),
            ))
        }
    }

    /// Starts an operator for `plan`: allocates its peer ids and charges the store limits.
    pub(in crate::cluster) fn start_operator(
        &mut self,
        mut plan: Plan,
        record: &RegionRecord,
        now: Moment,
    ) -> Result<Vec<Change>> {
        if let OperatorTask::Placement(placement) | OperatorTask::Merge(placement, _) =
            &mut plan.task
        {
            placement.swaps = order_swaps(&self.view(now), record, placement);
            // A manual move does only what was requested.
            if plan.priority != Priority::Admin {
                use_nearer_sender(&self.view(now), record, placement);
            }
        }

        let id_count = match &plan.task {
            OperatorTask::Placement(placement) | OperatorTask::Merge(placement, _) => {
                placement.new_replica_count(record) as u64
            }
            OperatorTask::Step(_) => 0,
        };
        // `1..1` is empty: a plan without new replicas needs no id, and so no write.
        let mut ids = 1..1;
        let mut changes = Vec::new();
        if id_count > 0 {
            let allocation = self.allocate_ids(id_count)?;
            let end_id = allocation.response + 1;
            ids = end_id - id_count..end_id;
            changes = allocation.changes;
        }

        let removes_starved_learner = plan.name == REMOVE_STARVED_LEARNER;
        let Some(operator) = self.operators.start(plan, ids, record, now) else {
            return Ok(changes);
        };

        // Count the failure against the store, or it could be chosen for the replacement again and again.
        if removes_starved_learner {
            for peer in operator.peers_to_remove() {
                self.stores.record_replica_failure(peer.store(), now);
            }
        }

        // Charge at the start, so that the next plan of the same tick sees the limit.
        let charges: Vec<(StoreId, StoreLimitKind)> = operator
            .influence()
            .filter_map(|(store, effect)| match effect.regions {
                0 => None,
                delta if delta > 0 => Some((store, StoreLimitKind::Add)),
                _ => Some((store, StoreLimitKind::Remove)),
            })
            .collect();
        for (store, kind) in charges {
            let rate = self.view(now).store_limit(store, kind);
            self.store_limits.take(store, kind, record.weight(), rate, now);
        }
        Ok(changes)
    }

    /// Sets `is_prepared` once enough regions and stores have reported. It stays set until a restart.
    pub(super) fn update_prepared(&mut self, now: Moment) {
        let reported = self.regions.reported_count();
        let total = self.regions.len();
        let has_enough_regions = total > 0 && reported * 100 >= total * REPORTED_PERCENT;
        self.is_prepared = self.is_prepared
            || (has_enough_regions && self.stores.most_have_reported())
            || now.since(self.started_at) >= PREPARE_TIMEOUT;
        planted_bug!(BalanceUnprepared, self.is_prepared = true);
    }

    /// Runs all balancers.
    fn balance(&mut self, now: Moment) -> Result<Vec<Change>> {
        let mut changes = Vec::new();
        // Move the balancers out, so that they can be mutated while the view borrows `self`.
        let mut balancers = std::mem::replace(&mut self.balancers, balance::Balancers::new(0));
        let evicted_stores = balancers.evicted_stores().clone();

        for index in 0..balancers.len() {
            self.budget.begin_stage();
            for _ in 0..OPERATORS_PER_TICK_MAX {
                if self.budget.is_exhausted() {
                    break;
                }

                // A new view for each plan, whose scores include the operators that were just started.
                let view = ClusterView {
                    evicted_stores: &evicted_stores,
                    is_balancing: true,
                    ..self.view(now)
                };
                let Some(plan) = balancers.next_plan(index, &view) else { break };
                let record =
                    self.regions.get(plan.region).expect("a balancer chose the region").clone();
                match self.start_operator(plan, &record, now) {
                    Ok(operator_changes) => changes.extend(operator_changes),
                    Err(error) => {
                        self.balancers = balancers;
                        return Err(error);
                    }
                }
            }
        }

        self.balancers = balancers;
        Ok(changes)
    }

    /// Drops the pushes queued for unreachable stores, which would keep waking the streams of all other stores.
    fn drop_unreachable_pushes(&mut self, now: Moment) {
        let view = self.view(now);
        let queued = self.operators.stores_with_steps();
        let unreachable: Vec<StoreId> = queued.filter(|store| !view.is_reachable(*store)).collect();
        for store in unreachable {
            self.operators.take_queued(store, usize::MAX);
        }
    }

    /// Cancels all operators that can no longer finish.
    fn cancel_obsolete_operators(&mut self, now: Moment) {
        let view = self.view(now);
        let cancel_reason = |region: RegionId| {
            let operator = self.operators.get(region)?;
            view.cancel_reason(operator, self.regions.get(region)?)
        };
        let running = self.operators.iter().map(|operator| operator.region);
        let obsolete: Vec<(RegionId, String)> =
            running.filter_map(|region| Some((region, cancel_reason(region)?))).collect();

        for (region, reason) in obsolete {
            self.operators.finish(region, EndStatus::Cancelled(reason), now);
        }
    }

    /// Cancels the region's operator if it can no longer finish.
    fn cancel_if_obsolete(&mut self, record: &RegionRecord, now: Moment) {
        let operator = self.operators.get(record.id());
        let reason = operator.and_then(|operator| self.view(now).cancel_reason(operator, record));
        if let Some(reason) = reason {
            self.operators.finish(record.id(), EndStatus::Cancelled(reason), now);
        }
    }
}

/// Whether the concurrency limits allow `plan` to start.
fn has_slot(view: &ClusterView<'_>, plan: &Plan, record: &RegionRecord) -> bool {
    let running = view.operators.count(plan.kind);
    let limit = operator_limit(plan.kind, view);
    if plan.kind != OperatorKind::Replica {
        return running < limit;
    }

    let rank = view.repair_rank(record);
    // Reserve a quarter of the slots for regions that have lost a replica, or emptying a store could starve them.
    let required_voters = view.rules.voters_at(&record.region.start_key);
    let reserved = if rank < required_voters { 0 } else { limit / 4 };

    // A lower rank is more urgent. A queued repair that is more urgent gets the slot first.
    let is_its_turn = view
        .repair_queue
        .reserved_for(Slot::Repair)
        .is_none_or(|reserved_rank| rank <= reserved_rank);
    running + reserved < limit && is_its_turn
}

/// Drops all changes of the id bound except the last, which is the highest.
pub(super) fn keep_last_id_bound(changes: Vec<Change>) -> Vec<Change> {
    let is_bound = |change: &Change| matches!(change, Change::IdBound(_));
    let last_bound = changes.iter().rposition(is_bound);
    changes
        .into_iter()
        .enumerate()
        .filter(|(index, change)| !is_bound(change) || Some(*index) == last_bound)
        .map(|(_, change)| change)
        .collect()
}
