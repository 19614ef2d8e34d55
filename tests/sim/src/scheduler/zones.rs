//! Scheduler-driven runs whose stores are in zones, which are mostly of unequal size.
//!
//! 1. Amid the usual faults, store limits are tight, and now and then a whole zone loses power. In some seeds a
//!    placement rule applies. Every operator is checked when it starts (`crate::invariants::zones`).
//! 2. After everything has healed, every region must eventually have its voters in three zones.
//! 3. Then a store is drained, and meanwhile another zone is lost. Every key must be served without that zone.

use serde_json::{Map, Value, json};
use skerry_proto::metapb::{StoreLabel, StoreState};
use skerry_scheduler::schedule::RuleEdit;

use super::*;
use crate::invariants::zones::{LABEL, zones_of};
use crate::invariants::{InvariantViolation, ZONE_LOSS_SURVIVED, ensure};
use crate::trace::SECOND;
use crate::world::World;

/// The possible assignments of zones to stores, in store order. A layout repeats if there are more stores.
const LAYOUTS: [&[&str]; 4] = [
    &["a", "b", "c"],
    &["a", "b", "c", "a", "a", "b"],
    &["a", "a", "b", "c", "c", "b"],
    &["a", "b", "c", "d"],
];

/// The zone of a store that joins. It is a fourth zone, because the leaving store may be the last one in its zone.
pub(super) const NEW_ZONE: &str = "d";

/// Values of `store-limit`, the number of replicas that a store may receive per minute.
const TIGHT_LIMIT: u32 = 4;
const LOOSE_LIMIT: u32 = 600;

/// A region of this size counts fully against the store limit.
const REGION_BYTES: u64 = 20 << 20;

/// When zone faults begin. The time before lets the first region get its replicas.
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
        self.decide(|cluster| cluster.placement.set_labels(store, &[label]));
    }

    fn zone_of(&self, store: StoreId) -> &str {
        self.cluster
            .placement
            .store(store)
            .expect("the store is registered")
            .label(LABEL)
            .expect("every store has a zone")
    }

    fn change_setting(&mut self, name: &str, value: Value) {
        let setting: Map<_, _> = [(name.to_string(), value)].into_iter().collect();
        let Decision { changes, .. } =
            self.cluster.placement.change_settings(&setting).expect("the setting is valid");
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

    /// Returns a store to drain, which is not alone in its zone, and a store in a different zone that is to fail.
    fn pick_drained_and_lost(&mut self) -> (StoreId, StoreId) {
        let records = self.cluster.placement.stores().expect("the cluster is bootstrapped");
        let mut stores: Vec<_> = records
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
    /// Labels the stores, and configures the scheduler to keep replicas in different zones.
    pub(super) fn assign_zones(&mut self) {
        let scheduler = &mut self.scheduler;
        let layout = self.rng.choose(&LAYOUTS).expect("there are layouts");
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
            let edit = RuleEdit::Put(serde_json::from_value(rule).expect("the rule is valid"));
            scheduler.decide(|cluster| cluster.placement.edit_rules(vec![edit]));
            self.trace.count("zones: placement rule");
        }
    }

    /// Tightens the store limit, and sometimes cuts the power of a whole zone. The limit is set at every tick, because
    /// an old copy of the scheduler's disk may lack it.
    pub(super) fn inject_zone_faults(&mut self) {
        if self.now < BEGINS_AT {
            return;
        }
        self.scheduler.change_setting("store-limit", json!(TIGHT_LIMIT));

        if self.rng.below(1_000) < ZONE_LOSS_PER_MILLE
            && self.nodes.iter().all(|node| node.is_active(self.now))
            && self.count_if_enabled("fault: zone loss")
        {
            let store = self.nodes[self.rng.index(self.nodes.len())].id;
            let end = self.now + self.rng.between(2 * SECOND, 12 * SECOND);
            for node in self.nodes_in_zone_of(store) {
                self.lose_power_until(node, end);
            }
        }
    }

    /// Checks that regions spread over three zones, and that every key is still served when one zone fails while a
    /// store in another is being drained.
    pub(crate) fn must_survive_zone_loss(&mut self) -> Result<(), InvariantViolation> {
        self.scheduler.change_setting("store-limit", json!(LOOSE_LIMIT));
        // Faults that `heal` has ended still have starts queued, which would bring the lost zone back.
        self.run_until(self.now + 15 * SECOND)?;
        self.must_spread()?;

        let (drained, lost) = self.scheduler.pick_drained_and_lost();
        self.trace.log(self.now, "operator", || format!("drains {drained}"));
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
        let is_serving = self
            .run_until_true(FAILOVER_TIMEOUT, |world| world.health.has_served_all_since(lost_at))?;
        ensure(is_serving, ZONE_LOSS_SURVIVED, || self.describe_cluster())?;
        self.must_progress()?;

        self.scheduler.change_setting("store-limit", json!(LOOSE_LIMIT));
        self.heal()?;
        self.must_spread()
    }

    /// Runs until every region is spread over three zones. Fails after [`SPREAD_TIMEOUT`].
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
