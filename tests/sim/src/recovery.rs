//! Runs that lose a majority for good, in the middle of whatever is going on, and recover as `ctl recover` does.
//!
//! 1. Two or three stores of one region die. All other faults end, and the clients stop.
//! 2. The production plan is carried out, stage by stage, while the stores that are left lose power.
//! 3. A key whose region has kept its majority continues its history: nothing acknowledged is lost. Any other key must
//!    have the value of the most advanced replica that was left, or one from the log of such a replica.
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
/// As in `ctl recover`.
const SURVEY_INTERVAL: Moment = 2 * SECOND;
const SURVEYS_MAX: usize = 60;

/// The percentage of stages that a power loss interrupts.
const INTERRUPTION_PERCENT: u64 = 40;

/// The values that each rebuilt key may have.
type AllowedValues = BTreeMap<Bytes, BTreeSet<Option<Bytes>>>;

impl World {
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

    /// Step 1.
    fn lose_stores(&mut self) -> Vec<StoreId> {
        let regions = self.scheduler.regions();
        let record = self.rng.choose(&regions).expect("there is a region");
        let mut stores: Vec<StoreId> =
            record.region.peers.iter().map(|peer| peer.store()).collect();
        self.rng.shuffle(&mut stores);
        stores.truncate(if self.rng.percent(25) { 3 } else { 2 });
        for store in &stores {
            let node = self.node_of(store.get()).expect("all stores are known");
            self.trace.log(self.now, store, || "is lost for good".to_string());
            self.kill_until(node, self.now);
            self.nodes[node].is_lost = true;
            self.scheduler.forget_store(*store);
        }
        stores
    }

    /// Step 2.
    fn recover(&mut self) -> Result<AllowedValues, InvariantViolation> {
        let mut allowed = AllowedValues::new();
        let mut before = None;
        for _ in 0..SURVEYS_MAX {
            self.run_until(self.now + SURVEY_INTERVAL)?;
            let Some(inventories) = self.inventories() else { continue };
            let survey = RecoveryPlanner::new(&inventories);
            let plan = survey.plan();
            if before.replace(plan.clone()).as_ref() != Some(&plan)
                || !plan.unstable_regions.is_empty()
            {
                continue;
            }
            if plan.is_done(true) && survey.leaderless().is_empty() {
                return Ok(allowed);
            }
            self.record_allowed_values(&plan, &mut allowed);
            let known = self.scheduler.regions().iter().map(|it| it.region.epoch().version).max();
            let ids = self.scheduler.allocate_ids(plan.ids_needed().max(1));
            self.execute_recovery_orders(plan.orders(
                true,
                survey.next_version(known.unwrap_or(0)),
                ids,
            ))?;
            before = None;
        }
        Err(InvariantViolation {
            invariant: "liveness",
            details: format!("the recovery does not end: {before:?}\n{}", self.describe_cluster()),
        })
    }

    /// Returns `None` while a store that is left does not run.
    fn inventories(&self) -> Option<Vec<Inventory>> {
        let left = self.nodes.iter().filter(|node| !node.is_lost);
        left.map(|node| Some(node.store.as_ref()?.handle().inventory().expect("memory is read")))
            .collect()
    }

    fn execute_recovery_orders(
        &mut self,
        orders: Vec<(StoreId, Order)>,
    ) -> Result<(), InvariantViolation> {
        let mut nodes = Vec::new();
        for (store, order) in orders {
            self.trace.log(self.now, "recovery", || format!("{store} {order:?}"));
            self.trace.count(name_of(&order));
            let node = self.node_of(store.get()).expect("all stores are known");
            let running = self.nodes[node].store.as_ref().expect("it has just answered");
            running.handle().rebuild(order).expect("memory takes everything");
            self.after_store_event(node)?;
            nodes.push(node);
        }
        if let Some(node) =
            self.rng.choose(&nodes).filter(|_| self.rng.percent(INTERRUPTION_PERCENT))
        {
            let until = self.now + self.rng.below(3 * MILLISECOND);
            self.run_until(until)?;
            self.trace.count("recovery: interrupted");
            self.lose_power(node);
        }
        Ok(())
    }

    /// Adds the keys that `plan` is the first to rebuild. Looks at the disks, and not at the plan's choice.
    fn record_allowed_values(&self, plan: &RecoveryPlan, allowed: &mut AllowedValues) {
        for key in (0..KEYS).map(key) {
            let provides =
                |it: &Survivor| it.provided_ranges.iter().any(|range| range.contains(&key));
            if !plan.survivors.iter().any(provides)
                && !plan.holes.iter().any(|(hole, _)| hole.contains(&key))
            {
                continue;
            }
            let has_key = |it: &&Survivor| {
                it.replica
                    .region
                    .as_ref()
                    .is_some_and(|region| !region.peers.is_empty() && region.contains_key(&key))
            };
            let holders = plan.survivors.iter().filter(has_key);
            let version =
                |it: &Survivor| it.replica.region.as_ref().map(|region| region.epoch().version);
            let best = holders.clone().max_by_key(|it| (version(it), it.replica.applied_index));
            let mut values = BTreeSet::from([best.and_then(|best| self.applied_value(best, &key))]);
            values.extend(holders.flat_map(|holder| self.logged_values(holder, &key)));
            allowed.entry(key).or_insert(values);
        }
    }

    fn applied_value(&self, holder: &Survivor, key: &Bytes) -> Option<Bytes> {
        let node = &self.nodes[self.node_of(holder.store.get())?];
        node.disk().engine().get(ColumnFamily::Raw, &data_key(key)).expect("memory is read")
    }

    /// The writes of `key` among a replica's entries that are not applied.
    fn logged_values(&self, holder: &Survivor, key: &Bytes) -> Vec<Option<Bytes>> {
        let log = self.nodes[self.node_of(holder.store.get()).expect("all stores are known")]
            .disk()
            .log();
        let replica = &holder.replica;
        let key = data_key(key);
        let region_id = replica.region.as_ref().map_or(0, |region| region.id);
        let indexes = replica.applied_index + 1..=replica.last_index;
        let entries =
            indexes.filter_map(|index| log.entry(region_id, index).expect("memory is read"));
        let normal = entries.filter(|entry| entry.get_entry_type() == EntryType::EntryNormal);
        let requests = normal
            .flat_map(|it| RaftCmdRequest::decode(it.data).expect("a store encoded it").requests);
        let value = |command| match command {
            request::Command::Put(put) if put.key == key => Some(Some(put.value)),
            request::Command::Delete(delete) if delete.key == key => Some(None),
            _ => None,
        };
        requests.filter_map(|request| request.command).filter_map(value).collect()
    }

    /// Steps 3 and 4.
    fn begin_new_history(&mut self, allowed: &AllowedValues) -> Result<(), InvariantViolation> {
        for key in (0..KEYS).map(key).filter(|key| !allowed.contains_key(key)) {
            self.read_at_leader(key);
        }
        let checked = std::mem::take(&mut self.history).check();
        checked.map_err(|violation| InvariantViolation {
            invariant: "linearizability",
            details: violation.to_string(),
        })?;
        for key in (0..KEYS).map(key) {
            let value = self.value_at_leader(&key);
            let values = allowed.get(&key);
            ensure(values.is_none_or(|values| values.contains(&value)), BEST_SURVIVES, || {
                format!("{key:?} has {value:?}, and not one of {values:?}")
            })?;
            if let Some(value) = value {
                let id = self.history.begin(usize::MAX, key, Action::Put(value), self.steps);
                self.history.end(id, OperationResult::Written, self.steps);
            }
        }
        let seed = self.settings.seed;
        for client in 0..self.clients.len() {
            self.clients[client] = Client::new(client, ClientProfile::from_seed(seed), !seed);
            self.queue.schedule(self.now + MILLISECOND, Event::ClientSend { client });
        }
        self.has_active_clients = true;
        Ok(())
    }
}

fn name_of(order: &Order) -> &'static str {
    match &order.kind {
        Some(order::Kind::Replace(it)) if it.successors.is_empty() => "recovery: replica dropped",
        Some(order::Kind::Replace(it))
            if it.replica.iter().any(|it| it.last_index > it.applied_index) =>
        {
            "recovery: uncommitted entries kept"
        }
        Some(order::Kind::Replace(_)) => "recovery: replica becomes a region",
        Some(order::Kind::Create(_)) => "recovery: empty region",
        Some(order::Kind::Bury(_)) | None => "recovery: tombstone marked",
    }
}
