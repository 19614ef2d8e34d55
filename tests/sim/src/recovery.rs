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
use skerry_scheduler::recovery::majority::{Plan, Survey, Survivor};

use super::clients::{Client, KEYS, Profile, key};
use super::invariants::{BEST_SURVIVES, Broken, hold};
use super::queue::Event;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;
use crate::checker::{Action, Ending};

/// After this long the scheduler lets a silent store be declared lost.
const SILENCE: Moment = 21 * SECOND;
/// As in `ctl recover`.
const SURVEY_PAUSE: Moment = 2 * SECOND;
const SURVEYS_MAX: usize = 60;

/// The percentage of stages that a power loss interrupts.
const INTERRUPTIONS: u64 = 40;

/// The values that each rebuilt key may have.
type Allowed = BTreeMap<Bytes, BTreeSet<Option<Bytes>>>;

impl World {
    pub(super) fn lose_majority_and_recover(&mut self) -> Result<(), Broken> {
        let lost = self.lose_stores();
        self.is_busy = false;
        self.heal()?;
        self.run_until(self.now + SILENCE)?;
        lost.into_iter().for_each(|store| self.scheduler.declare_lost(store, self.now));
        let allowed = self.recover()?;
        self.must_agree()?;
        self.begin_new_history(&allowed)
    }

    /// Step 1.
    fn lose_stores(&mut self) -> Vec<StoreId> {
        let regions = self.scheduler.regions();
        let record = self.rng.pick(&regions).expect("there is a region");
        let mut stores: Vec<StoreId> =
            record.region.peers.iter().map(|peer| peer.store()).collect();
        self.rng.shuffle(&mut stores);
        stores.truncate(if self.rng.percent(25) { 3 } else { 2 });
        for store in &stores {
            let node = self.node_of(store.get()).expect("all stores are known");
            self.trace.tell(self.now, store, || "is lost for good".to_string());
            self.kill_until(node, self.now);
            self.nodes[node].is_lost = true;
            self.scheduler.miss(*store);
        }
        stores
    }

    /// Step 2.
    fn recover(&mut self) -> Result<Allowed, Broken> {
        let (mut allowed, mut before) = (Allowed::new(), None);
        for _ in 0..SURVEYS_MAX {
            self.run_until(self.now + SURVEY_PAUSE)?;
            let Some(inventories) = self.inventories() else { continue };
            let survey = Survey::new(&inventories);
            let plan = survey.plan();
            if before.replace(plan.clone()).as_ref() != Some(&plan) || !plan.restless.is_empty() {
                continue;
            }
            if plan.is_done(true) && survey.leaderless().is_empty() {
                return Ok(allowed);
            }
            self.note_allowed(&plan, &mut allowed);
            let known = self.scheduler.regions().iter().map(|it| it.region.epoch().version).max();
            let ids = self.scheduler.ids(plan.ids_needed().max(1));
            self.carry_out(plan.orders(true, survey.next_version(known.unwrap_or(0)), ids))?;
            before = None;
        }
        Err(Broken {
            invariant: "liveness",
            what: format!("the recovery does not end: {before:?}\n{}", self.describe_cluster()),
        })
    }

    /// Returns `None` while a store that is left does not run.
    fn inventories(&self) -> Option<Vec<Inventory>> {
        let left = self.nodes.iter().filter(|node| !node.is_lost);
        left.map(|node| Some(node.store.as_ref()?.handle().inventory().expect("memory is read")))
            .collect()
    }

    fn carry_out(&mut self, orders: Vec<(StoreId, Order)>) -> Result<(), Broken> {
        let mut nodes = Vec::new();
        for (store, order) in orders {
            self.trace.tell(self.now, "recovery", || format!("{store} {order:?}"));
            self.trace.count(name_of(&order));
            let node = self.node_of(store.get()).expect("all stores are known");
            let running = self.nodes[node].store.as_ref().expect("it has just answered");
            running.handle().rebuild(order).expect("memory takes everything");
            self.after(node)?;
            nodes.push(node);
        }
        if let Some(node) = self.rng.pick(&nodes).filter(|_| self.rng.percent(INTERRUPTIONS)) {
            let until = self.now + self.rng.below(3 * MILLISECOND);
            self.run_until(until)?;
            self.trace.count("recovery: interrupted");
            self.lose_power(node);
        }
        Ok(())
    }

    /// Adds the keys that `plan` is the first to rebuild. Looks at the disks, and not at the plan's choice.
    fn note_allowed(&self, plan: &Plan, allowed: &mut Allowed) {
        for key in (0..KEYS).map(key) {
            let provides = |it: &Survivor| it.provides.iter().any(|range| range.contains(&key));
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
        let (replica, key) = (&holder.replica, data_key(key));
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
    fn begin_new_history(&mut self, allowed: &Allowed) -> Result<(), Broken> {
        (0..KEYS)
            .map(key)
            .filter(|key| !allowed.contains_key(key))
            .for_each(|key| self.read_at_leader(key));
        let checked = std::mem::take(&mut self.history).check();
        checked.map_err(|violation| Broken {
            invariant: "linearizability",
            what: violation.to_string(),
        })?;
        for key in (0..KEYS).map(key) {
            let value = self.value_at_leader(&key);
            let values = allowed.get(&key);
            hold(values.is_none_or(|values| values.contains(&value)), BEST_SURVIVES, || {
                format!("{key:?} has {value:?}, and not one of {values:?}")
            })?;
            if let Some(value) = value {
                let id = self.history.begin(usize::MAX, key, Action::Put(value), self.steps);
                self.history.end(id, Ending::Written, self.steps);
            }
        }
        let seed = self.settings.seed;
        for client in 0..self.clients.len() {
            self.clients[client] = Client::new(client, Profile::of_seed(seed), !seed);
            self.queue.plan(self.now + MILLISECOND, Event::Ask { client });
        }
        self.is_busy = true;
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
