//! Runs that permanently lose a majority at an arbitrary moment, and recover as `ctl recover` does.
//!
//! 1. Two or three stores of one region die. All other faults end, and the clients stop.
//! 2. The production recovery plan is executed stage by stage, while the surviving stores sometimes lose power.
//! 3. A key whose region has kept its majority continues its history: nothing acknowledged is lost. Any other key must
//!    have the value of the most advanced surviving replica, or a value from the log of a surviving replica.
//! 4. A new history begins with those values, and the run ends like any other.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::EntryType;
use skerry_proto::raft_cmdpb::{RaftCmdRequest, request};
use skerry_proto::repairpb::{Inventory, Order, order};
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::ColumnFamily;
use skerry_raftstore::engine::keys::data_key;
use skerry_scheduler::recovery::majority::{RecoveryPlan, RecoveryPlanner, Survivor};

use super::clients::{Client, ClientProfile, KEYS, key};
use super::invariants::{BEST_SURVIVES, InvariantViolation, ensure};
use super::queue::Event;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;
use crate::checker::{Action, OperationResult};

/// After this long the scheduler lets a silent store be declared lost.
const STORE_LOST_AFTER: Moment = 21 * SECOND;
/// The time between two surveys of the surviving replicas, as in `ctl recover`.
const SURVEY_INTERVAL: Moment = 2 * SECOND;
const SURVEYS_MAX: usize = 60;

/// The percentage of stages that a power loss interrupts.
const INTERRUPTION_PERCENT: u64 = 40;

/// The values that each rebuilt key may have.
type AllowedValues = BTreeMap<Bytes, BTreeSet<Option<Bytes>>>;

impl World {
    /// Ends the fault phase with the loss of a majority, then recovers the cluster and checks its data.
    pub(super) fn lose_majority_and_recover(&mut self) -> Result<(), InvariantViolation> {
        let lost = self.lose_stores();
        self.has_active_clients = false;
        self.heal()?;

        self.run_until(self.now + STORE_LOST_AFTER)?;
        for store in lost {
            self.scheduler.declare_lost(store, self.now);
        }

        let allowed = self.recover()?;
        self.must_converge()?;
        self.begin_new_history(&allowed)
    }

    /// Permanently stops two or three stores of a random region, and returns their ids.
    fn lose_stores(&mut self) -> Vec<StoreId> {
        let regions = self.scheduler.regions();
        let record = self.rng.choose(&regions).expect("there is a region");
        let mut stores: Vec<StoreId> =
            record.region.peers.iter().map(|peer| peer.store()).collect();
        self.rng.shuffle(&mut stores);
        stores.truncate(if self.rng.percent(25) { 3 } else { 2 });

        for store in &stores {
            let node = self.node_of(store.get()).expect("all stores are known");
            self.trace.log(self.now, store, || "is permanently lost".to_string());
            self.kill_until(node, self.now);
            self.nodes[node].is_lost = true;
            self.scheduler.forget_store(*store);
        }
        stores
    }

    /// Surveys the stores and executes recovery plans until every region has a leader. Returns the values that the
    /// rebuilt keys may have.
    fn recover(&mut self) -> Result<AllowedValues, InvariantViolation> {
        let mut allowed = AllowedValues::new();
        let mut previous_plan = None;
        for _ in 0..SURVEYS_MAX {
            self.run_until(self.now + SURVEY_INTERVAL)?;
            let Some(inventories) = self.inventories() else { continue };
            let planner = RecoveryPlanner::new(&inventories);
            let plan = planner.plan();

            // The replicas may still be changing, so act only on a plan that two consecutive surveys agree on.
            let is_unchanged = previous_plan.as_ref() == Some(&plan);
            previous_plan = Some(plan.clone());
            if !is_unchanged || !plan.unstable_regions.is_empty() {
                continue;
            }
            let fills_holes = true;
            if plan.is_done(fills_holes) && planner.leaderless().is_empty() {
                return Ok(allowed);
            }

            // Read the surviving replicas before the orders change them.
            self.record_allowed_values(&plan, &mut allowed);
            let newest_version =
                self.scheduler.regions().iter().map(|record| record.region.epoch().version).max();
            let ids = self.scheduler.allocate_ids(plan.ids_needed().max(1));
            let version = planner.next_version(newest_version.unwrap_or(0));
            self.execute_recovery_orders(plan.orders(fills_holes, version, ids))?;
            previous_plan = None;
        }

        Err(InvariantViolation {
            invariant: "liveness",
            details: format!(
                "the recovery did not finish: {previous_plan:?}\n{}",
                self.describe_cluster()
            ),
        })
    }

    /// Lists the replicas of every surviving store. Returns `None` if one of those stores is not running.
    fn inventories(&self) -> Option<Vec<Inventory>> {
        let mut inventories = Vec::new();
        for node in self.nodes.iter().filter(|node| !node.is_lost) {
            let store = node.store.as_ref()?;
            inventories.push(store.handle().inventory().expect("in-memory reads succeed"));
        }
        Some(inventories)
    }

    /// Sends the orders of one stage to their stores, and sometimes cuts the power of one of them right afterwards.
    fn execute_recovery_orders(
        &mut self,
        orders: Vec<(StoreId, Order)>,
    ) -> Result<(), InvariantViolation> {
        let mut nodes = Vec::new();
        for (store, order) in orders {
            self.trace.log(self.now, "recovery", || format!("{store} {order:?}"));
            self.trace.count(order_event_name(&order));
            let node = self.node_of(store.get()).expect("all stores are known");
            let running = self.nodes[node].store.as_ref().expect("the store was just surveyed");
            running.handle().rebuild(order).expect("the recovery order failed");
            self.after_store_event(node)?;
            nodes.push(node);
        }

        if let Some(node) = self.rng.choose(&nodes)
            && self.rng.percent(INTERRUPTION_PERCENT)
        {
            let until = self.now + self.rng.below(3 * MILLISECOND);
            self.run_until(until)?;
            self.trace.count("recovery: interrupted");
            self.lose_power(node);
        }
        Ok(())
    }

    /// Records the allowed values of the keys that `plan` rebuilds, unless an earlier plan rebuilt them. The best
    /// replica is determined independently of the plan, so that a wrong choice by the planner is detected.
    fn record_allowed_values(&self, plan: &RecoveryPlan, allowed: &mut AllowedValues) {
        for key in (0..KEYS).map(key) {
            let provides_key = |survivor: &Survivor| {
                survivor.provided_ranges.iter().any(|range| range.contains(&key))
            };
            let is_rebuilt = plan.survivors.iter().any(provides_key)
                || plan.holes.iter().any(|(hole, _)| hole.contains(&key));
            if !is_rebuilt {
                continue;
            }

            let has_key = |survivor: &&Survivor| {
                survivor
                    .replica
                    .region
                    .as_ref()
                    .is_some_and(|region| !region.peers.is_empty() && region.contains_key(&key))
            };
            let holders = plan.survivors.iter().filter(has_key);
            let version = |survivor: &Survivor| {
                survivor.replica.region.as_ref().map(|region| region.epoch().version)
            };
            let best = holders
                .clone()
                .max_by_key(|survivor| (version(survivor), survivor.replica.applied_index));

            let mut values = BTreeSet::from([best.and_then(|best| self.applied_value(best, &key))]);
            values.extend(holders.flat_map(|holder| self.logged_values(holder, &key)));
            allowed.entry(key).or_insert(values);
        }
    }

    /// Returns the value of `key` in a replica's data engine.
    fn applied_value(&self, holder: &Survivor, key: &Bytes) -> Option<Bytes> {
        let node = &self.nodes[self.node_of(holder.store.get())?];
        node.disk()
            .engine()
            .get(ColumnFamily::Raw, &data_key(key))
            .expect("in-memory reads succeed")
    }

    /// Returns the values that a replica's unapplied log entries write to `key`. `None` stands for a delete.
    fn logged_values(&self, holder: &Survivor, key: &Bytes) -> Vec<Option<Bytes>> {
        let node = self.node_of(holder.store.get()).expect("all stores are known");
        let log = self.nodes[node].disk().log();
        let replica = &holder.replica;
        let key = data_key(key);
        let region_id = replica.region.as_ref().map_or(0, |region| region.id);

        let mut values = Vec::new();
        for index in replica.applied_index + 1..=replica.last_index {
            let Some(entry) = log.entry(region_id, index).expect("in-memory reads succeed") else {
                continue;
            };
            if entry.get_entry_type() != EntryType::EntryNormal {
                continue;
            }

            let batch = RaftCmdRequest::decode(entry.data).expect("invalid log entry");
            for command in batch.requests.into_iter().filter_map(|request| request.command) {
                match command {
                    request::Command::Put(put) if put.key == key => values.push(Some(put.value)),
                    request::Command::Delete(delete) if delete.key == key => values.push(None),
                    _ => {}
                }
            }
        }
        values
    }

    /// Checks the old history and the recovered values, then restarts the clients with a new history.
    fn begin_new_history(&mut self, allowed: &AllowedValues) -> Result<(), InvariantViolation> {
        // A final read shows that the keys that kept their majority have lost no acknowledged write.
        for key in (0..KEYS).map(key).filter(|key| !allowed.contains_key(key)) {
            self.read_at_leader(key);
        }
        let old_history = std::mem::take(&mut self.history);
        old_history.check().map_err(|violation| InvariantViolation {
            invariant: "linearizability",
            details: violation.to_string(),
        })?;

        // The checker assumes that keys start out absent, so the new history begins with a put of each value.
        for key in (0..KEYS).map(key) {
            let value = self.value_at_leader(&key);
            let values = allowed.get(&key);
            ensure(values.is_none_or(|values| values.contains(&value)), BEST_SURVIVES, || {
                format!("{key:?} has the value {value:?}, expected one of {values:?}")
            })?;
            if let Some(value) = value {
                let id = self.history.begin(usize::MAX, key, Action::Put(value), self.steps);
                self.history.end(id, OperationResult::Written, self.steps);
            }
        }

        let seed = self.settings.seed;
        for client in 0..self.clients.len() {
            self.clients[client] = Client::new(client, ClientProfile::new(&self.settings), !seed);
            self.queue.schedule(self.now + MILLISECOND, Event::ClientSend { client });
        }
        self.has_active_clients = true;
        Ok(())
    }
}

/// Returns the name of the counter for a recovery order.
fn order_event_name(order: &Order) -> &'static str {
    match &order.kind {
        Some(order::Kind::Replace(replace)) if replace.successors.is_empty() => {
            "recovery: replica dropped"
        }
        Some(order::Kind::Replace(replace))
            if replace
                .replica
                .as_ref()
                .is_some_and(|replica| replica.last_index > replica.applied_index) =>
        {
            "recovery: uncommitted entries kept"
        }
        Some(order::Kind::Replace(_)) => "recovery: replica becomes a region",
        Some(order::Kind::Create(_)) => "recovery: empty region",
        Some(order::Kind::Bury(_)) | None => "recovery: tombstone marked",
    }
}
