//! Governed runs whose stores are in zones, which are mostly of unequal size.
//!
//! 1. Amid the usual faults, store limits are tight, and now and then a whole zone loses power. In some seeds a
//!    placement rule applies. Every operator is checked when it starts (`crate::invariants::zones`).
//! 2. After everything has healed, every region must come to have its voters in three zones.
//! 3. Then a store is drained, and meanwhile another zone is lost. Every key must be served without that zone.

use serde_json::{Map, Value, json};
use skerry_proto::metapb::{StoreLabel, StoreState};
use skerry_scheduler::schedule::RuleEdit;

use super::*;
use crate::invariants::zones::{LABEL, zones_of};
use crate::invariants::{InvariantViolation, ZONE_LOSS_SURVIVED, ensure};
use crate::trace::SECOND;
use crate::world::World;

/// The zones of the stores, in order. Further stores begin again at the first.
const LAYOUTS: [&[&str]; 4] = [
    &["a", "b", "c"],
    &["a", "b", "c", "a", "a", "b"],
    &["a", "a", "b", "c", "c", "b"],
    &["a", "b", "c", "d"],
];

/// The zone of a store that joins. The one that leaves may have been the last of its own.
pub(super) const NEW_ZONE: &str = "d";

/// Replicas that a store takes in a minute, while limits are tight and otherwise.
const TIGHT_LIMIT: u32 = 4;
const LOOSE_LIMIT: u32 = 600;

/// A region of this size counts fully against those limits.
const REGION_BYTES: u64 = 20 << 20;

/// Until then the first region gets its replicas.
const BEGINS_AT: Moment = 5 * SECOND;

/// Losses of a zone per thousand ticks.
const ZONE_LOSS_PER_MILLE: u64 = 5;

/// How long spreading may take. An operator that has no effect times out after a minute.
const SPREAD_TIMEOUT: Moment = 240 * SECOND;

/// How long regions may take to serve again after the loss of a zone.
const FAILOVER_TIMEOUT: Moment = 30 * SECOND;

impl Scheduler {
    pub(super) fn set_zone(&mut self, store: StoreId, zone: &str) {
        let label = StoreLabel { key: LABEL.into(), value: zone.into() };
        self.decide(|cluster| cluster.set_labels(store, &[label]));
    }

    fn zone_of(&self, store: StoreId) -> &str {
        self.cluster.store(store).expect("it has registered").label(LABEL).expect("it has a zone")
    }

    fn change_setting(&mut self, name: &str, value: Value) {
        let setting = Map::from_iter([(name.to_string(), value)]);
        let Decision { changes, .. } = self.cluster.change_settings(&setting).expect("it is valid");
        // Even an empty write would sync the region records that a crash should lose.
        if !changes.is_empty() {
            self.install(changes);
        }
    }

    /// Whether nothing moves, and every region has one healthy voter in each of three zones.
    fn is_spread(&self, now: Moment) -> bool {
        let is_spread = |record: &Arc<RegionRecord>| {
            let peers = &record.region.peers;
            has_three_voters(&record.region)
                && record.leader.is_some()
                && peers.iter().all(|peer| record.is_peer_healthy(peer))
                && zones_of(&self.cluster, peers).len() == REPLICAS
        };
        self.running_operators() == 0
            && self.pending_drain(now).is_none()
            && self.regions().iter().all(is_spread)
    }

    /// Returns a store whose zone has another one, and a store of a different zone.
    fn pick_drained_and_lost(&mut self) -> (StoreId, StoreId) {
        let all = self.cluster.stores().expect("the cluster is bootstrapped");
        let mut stores: Vec<_> = all
            .filter(|record| record.store.state() == StoreState::Up)
            .map(|record| record.id())
            .collect();
        self.rng.shuffle(&mut stores);

        let share_zone = |a: &StoreId, b: &StoreId| self.zone_of(*a) == self.zone_of(*b);
        let has_neighbour = |store: &&StoreId| {
            stores.iter().any(|other| other != *store && share_zone(store, other))
        };
        let drained = stores.iter().find(has_neighbour).expect("there are more stores than zones");
        let lost = stores.iter().find(|store| !share_zone(store, drained));
        (*drained, *lost.expect("there are several zones"))
    }
}

impl World {
    /// Labels the stores, and tells the scheduler to keep replicas apart.
    pub(super) fn assign_zones(&mut self) {
        let scheduler = &mut self.scheduler;
        let layout = self.rng.choose(&LAYOUTS).expect("there are several");
        for (store, zone) in scheduler.stores.clone().into_iter().zip(layout.iter().cycle()) {
            scheduler.set_zone(store, zone);
        }
        scheduler.change_setting("location-labels", json!([LABEL]));
        scheduler.change_setting("max-snapshot-count", json!(self.rng.between(1, 3)));
        scheduler.region_size_min = REGION_BYTES;

        if self.rng.percent(30) {
            let rule = json!({
                "group_id": "pd", "id": "zones", "index": 1, "override": true, "role": "voter", "count": REPLICAS,
                "location_labels": [LABEL], "label_constraints": [{ "key": LABEL, "op": "exists" }],
            });
            let edit = RuleEdit::Put(serde_json::from_value(rule).expect("it is a rule"));
            scheduler.decide(|cluster| cluster.edit_rules(vec![edit]));
            self.trace.count("zones: placement rule");
        }
    }

    /// Step 1. Runs at each tick, because an old copy of the scheduler's disk may lack the limit.
    pub(super) fn inject_zone_faults(&mut self) {
        if self.now < BEGINS_AT {
            return;
        }
        self.scheduler.change_setting("store-limit", json!(TIGHT_LIMIT));

        if self.rng.below(1_000) < ZONE_LOSS_PER_MILLE
            && self.nodes.iter().all(|node| node.is_active(self.now))
        {
            let store = self.nodes[self.rng.index(self.nodes.len())].id;
            let end = self.now + self.rng.between(2 * SECOND, 12 * SECOND);
            for node in self.nodes_in_zone_of(store) {
                self.lose_power_until(node, end);
            }
            self.trace.count("fault: zone loss");
        }
    }

    /// Steps 2 and 3.
    pub(crate) fn must_survive_zone_loss(&mut self) -> Result<(), InvariantViolation> {
        self.scheduler.change_setting("store-limit", json!(LOOSE_LIMIT));
        // Faults that `heal` has ended still have starts queued, which would bring the lost zone back.
        self.run_until(self.now + 15 * SECOND)?;
        self.must_spread()?;

        let (drained, lost) = self.scheduler.pick_drained_and_lost();
        self.trace.log(self.now, "operator", || format!("has {drained} emptied"));
        self.scheduler.change_setting("store-limit", json!(TIGHT_LIMIT));
        self.scheduler.drain(drained, self.now);
        let pause = self.rng.below(5 * SECOND);
        self.run_until(self.now + pause)?;

        if self.scheduler.pending_drain(self.now).is_some() {
            self.trace.count("zones: lost during a drain");
        }
        for node in self.nodes_in_zone_of(lost) {
            self.lose_power_now(node);
        }
        let lost_at = self.now;
        self.last_fault_at = lost_at;
        let serves = self
            .run_until_true(FAILOVER_TIMEOUT, |world| world.health.has_served_all_since(lost_at))?;
        ensure(serves, ZONE_LOSS_SURVIVED, || self.describe_cluster())?;
        self.must_progress()?;

        self.scheduler.change_setting("store-limit", json!(LOOSE_LIMIT));
        self.heal()?;
        self.must_spread()
    }

    fn must_spread(&mut self) -> Result<(), InvariantViolation> {
        let is_spread =
            self.run_until_true(SPREAD_TIMEOUT, |world| world.scheduler.is_spread(world.now))?;
        ensure(is_spread, "liveness", || {
            format!("regions are not spread over the zones\n{}", self.describe_cluster())
        })
    }

    /// Runs until `condition` holds, for at most `timeout`. Returns whether it holds.
    fn run_until_true(
        &mut self,
        timeout: Moment,
        condition: impl Fn(&World) -> bool,
    ) -> Result<bool, InvariantViolation> {
        let end = self.now + timeout;
        while !condition(self) && self.now < end {
            self.run_until(self.now + SECOND / 2)?;
        }
        Ok(condition(self))
    }

    fn nodes_in_zone_of(&self, store: StoreId) -> Vec<usize> {
        let zone = self.scheduler.zone_of(store);
        (0..self.nodes.len())
            .filter(|node| self.scheduler.zone_of(self.nodes[*node].id) == zone)
            .collect()
    }
}
