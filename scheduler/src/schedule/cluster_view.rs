//! A read-only view of the cluster for checkers and balancers, and the scores by which they compare stores.
//!
//! A store's *region score* is the MiB of its replicas divided by its weight, scaled up as its disk fills: the factor
//! starts rising at `high-space-ratio`, reaches 2 at `low-space-ratio`, and keeps rising. Its *leader score* is its
//! leader count divided by its weight. Both include the effect of running operators.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skerry_proto::boundary;
use skerry_proto::etcd::TenantId;
use skerry_proto::metapb::Peer;
use skerry_proto::nodepb::RawBoundaries;
use skerry_proto::pdpb::StoreStats;
use skerry_proto::types::{RegionId, StoreId};

use crate::config::settings::ScheduleSettings;
use crate::schedule::budget::{RULE_FIT_UNITS, WorkBudget};
use crate::schedule::location::{Crowding, Topology};
use crate::schedule::operator::limits::{StoreLimitKind, StoreLimits};
use crate::schedule::operator::{OperatorController, OperatorKind, catch_up_timeout};
use crate::schedule::repair_queue::{NOT_URGENT, RepairQueue, RepairRank};
use crate::schedule::rules::{FitReplica, RegionFit, Rules};
use crate::state::moment::Moment;
use crate::state::region_tree::{RegionRecord, RegionTree};
use crate::state::stores::{Liveness, SLOW_SCORE_MIN, StoreRecord, StoreTimeouts, Stores};

/// The expected state of a store's disk once the replicas in flight have arrived. All sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub struct DiskEstimate {
    pub capacity: u64,
    pub available: u64,
    /// The total size of the store's replicas.
    pub replica_bytes: u64,
}

impl DiskEstimate {
    /// The fraction of the capacity that is in use.
    pub fn used_ratio(&self) -> f64 {
        1.0 - self.available as f64 / self.capacity.max(1) as f64
    }
}

/// The etcd tenants, each of which needs a region of its own.
#[derive(Debug, Default)]
pub struct KnownTenants {
    pub ids: BTreeSet<TenantId>,
    /// Whether it is certain that no region holds any other tenant.
    pub is_complete: bool,
}

/// A read-only view of the cluster at one moment.
#[derive(Clone, Copy)]
pub struct ClusterView<'a> {
    pub stores: &'a Stores,
    pub regions: &'a RegionTree,
    pub operators: &'a OperatorController,
    /// Repairs that wait for their turn.
    pub repair_queue: &'a RepairQueue,
    /// Whether the caller is optimising healthy regions rather than repairing them.
    pub is_balancing: bool,
    /// Whether a heartbeat is being handled. Optimisations compare all stores, so they are then left to the patrol, the
    /// periodic sweep over all regions.
    pub is_heartbeat: bool,
    /// The rate limits on adding replicas to each store and removing them.
    pub store_limits: &'a StoreLimits,
    pub settings: &'a ScheduleSettings,
    /// Stores whose leaders are being evicted.
    pub evicted_stores: &'a BTreeSet<StoreId>,
    /// Manually added learners, which the checkers leave alone.
    pub manual_learners: &'a BTreeMap<RegionId, BTreeSet<StoreId>>,
    pub rules: &'a Rules,
    pub etcd_tenants: &'a KnownTenants,
    /// The replica count for regions without placement rules.
    pub replicas_max: usize,
    /// When a silent store counts as disconnected or down.
    pub store_timeouts: StoreTimeouts,
    /// Whether enough is known for decisions that compare stores.
    pub is_prepared: bool,
    /// How many different locations the stores had at the last tick, for each of the settings' location labels.
    pub location_counts: &'a [usize],
    /// Bounds the work of the current stage of a tick.
    pub budget: &'a WorkBudget,
    pub now: Moment,
}

impl<'a> ClusterView<'a> {
    /// Returns the most permissive `raftstore.raw-boundaries` among the stores that are up, so that the scheduler never
    /// removes a boundary that a store would make again.
    pub fn raw_boundaries(&self) -> RawBoundaries {
        let setting = |store: &StoreRecord| {
            let reported = store.stats()?.raw_boundaries();
            // With API version 2, every key is encoded and every client decodes boundaries.
            let is_overruled = store.has_keyspaces() && reported == RawBoundaries::Allow;
            Some(if is_overruled { RawBoundaries::Keep } else { reported })
        };

        let stores = self.stores.iter().filter(|store| self.is_up(store.id()));
        stores.filter_map(setting).min().unwrap_or_default()
    }

    /// Whether the region's leader would find no key to split it at.
    pub fn is_indivisible(&self, record: &RegionRecord) -> bool {
        boundary::is_indivisible(record.region.bounds(), self.raw_boundaries())
    }

    /// Whether this learner was added manually.
    pub fn is_manual_learner(&self, record: &RegionRecord, learner: &Peer) -> bool {
        let manual_stores = self.manual_learners.get(&record.id());
        manual_stores.is_some_and(|stores| stores.contains(&learner.store()))
    }

    /// Whether only the default rule, which mirrors the settings, applies to the region.
    pub fn has_only_default_rule(&self, record: &RegionRecord) -> bool {
        self.rules.has_only_default_rule(record.region.bounds())
    }

    /// Returns how the region fits its placement rules, or `None` if only the default rule applies.
    pub fn fit(&self, record: &RegionRecord) -> Option<RegionFit<'a>> {
        if self.has_only_default_rule(record) {
            return None;
        }
        Some(self.match_rules(record))
    }

    /// Matches the replicas that may stay to the rules at the region's start key.
    pub fn match_rules(&self, record: &RegionRecord) -> RegionFit<'a> {
        self.budget.spend(RULE_FIT_UNITS);
        let staying = record.region.peers.iter().filter(|peer| !self.must_leave(record, peer));
        let replicas = staying.filter_map(|peer| {
            Some(FitReplica { store: self.stores.get(peer.store())?, is_voter: !peer.is_learner() })
        });
        RegionFit::new(self.rules.for_key(&record.region.start_key).collect(), replicas.collect())
    }

    /// The liveness of a store. An unknown store counts as a tombstone.
    pub fn liveness(&self, id: StoreId) -> Liveness {
        let record = self.stores.get(id);
        record.map_or(Liveness::Tombstone, |record| record.liveness(self.now, self.store_timeouts))
    }

    pub fn is_up(&self, id: StoreId) -> bool {
        self.liveness(id) == Liveness::Up
    }

    /// Whether the store is unknown or has stopped responding ([`StoreRecord::is_silent`]).
    pub fn is_silent(&self, id: StoreId) -> bool {
        self.stores.get(id).is_none_or(|store| store.is_silent(self.now, self.store_timeouts))
    }

    /// The store's self-reported slow score, or 0 if it has reported none; see [`SLOW_SCORE_MIN`].
    pub fn slow_score(&self, id: StoreId) -> u64 {
        self.stores.get(id).map_or(0, StoreRecord::slow_score)
    }

    /// Whether the store has been heard from recently, even if it is being emptied.
    pub fn is_reachable(&self, id: StoreId) -> bool {
        let age = self.stores.get(id).map(|record| record.heartbeat_age(self.now));
        age.is_some_and(|age| age <= self.store_timeouts.disconnected)
    }

    /// Whether a replica should be given up. The scheduler must see the store as down *and* the leader must report the
    /// replica as down or pending; otherwise a partition between scheduler and store would have all its data copied
    /// elsewhere. The leader's report alone suffices after the down timeout if the store reports being slow, or else
    /// after six times that timeout.
    pub fn is_dead(&self, record: &RegionRecord, peer: &Peer) -> bool {
        match self.liveness(peer.store()) {
            Liveness::Tombstone => true,
            Liveness::Down => !record.is_peer_healthy(peer),
            _ => record.down_time(peer) > self.peer_down_timeout(peer.store()),
        }
    }

    /// The down timeout for a replica that only its leader reports as down.
    pub fn peer_down_timeout(&self, id: StoreId) -> Duration {
        if self.slow_score(id) >= SLOW_SCORE_MIN {
            self.store_timeouts.down
        } else {
            // Nothing from the store confirms the leader's report, so wait much longer.
            6 * self.store_timeouts.down
        }
    }

    /// The urgency of work on this region; lower is more urgent.
    pub fn repair_rank(&self, record: &RegionRecord) -> RepairRank {
        let is_alive = |peer: &&Peer| self.is_reachable(peer.store()) && !record.is_peer_down(peer);
        if self.is_balancing { NOT_URGENT } else { record.voters().filter(is_alive).count() }
    }

    /// Whether a learner has waited too long for its snapshot.
    pub fn is_starved(&self, record: &RegionRecord, learner: &Peer) -> bool {
        let is_overdue = |since| self.now.since(since) > catch_up_timeout(record.size_mib);
        learner.is_learner() && record.pending_since(learner).is_some_and(is_overdue)
    }

    /// Whether a replica must be replaced: it is dead, its store is being emptied, or its disk is full.
    pub fn must_leave(&self, record: &RegionRecord, peer: &Peer) -> bool {
        self.is_dead(record, peer)
            || self.liveness(peer.store()) == Liveness::Offline
            || self.must_leave_full_disk(record, peer)
    }

    /// Whether the store reports a full disk ([`StoreRecord::has_full_disk`]).
    pub fn has_full_disk(&self, id: StoreId) -> bool {
        self.stores.get(id).is_some_and(StoreRecord::has_full_disk)
    }

    /// Whether a replica is replaced because its disk is full: at once if full disks stop the region's writes, and
    /// otherwise when it has lagged for as long as a store may be down. It stays if no other store has space.
    pub fn must_leave_full_disk(&self, record: &RegionRecord, peer: &Peer) -> bool {
        if !self.has_full_disk(peer.store()) {
            return false;
        }

        let full_voters = record.voters().filter(|voter| self.has_full_disk(voter.store())).count();
        let stops_writes = !peer.is_learner() && 2 * full_voters >= record.voters().count();
        let has_lagged_long = record
            .pending_since(peer)
            .is_some_and(|since| self.now.since(since) > self.store_timeouts.down);

        let is_spare = |store: &StoreRecord| {
            self.is_up(store.id())
                && !store.has_full_disk()
                && record.voters().all(|voter| voter.store() != store.id())
        };
        (stops_writes || has_lagged_long) && self.stores.iter().any(is_spare)
    }

    /// Whether a replica still serves its region: its store is not down, and it is neither dead nor being replaced
    /// because of a full disk. A replica on a store that is being emptied still works.
    pub fn is_working(&self, record: &RegionRecord, peer: &Peer) -> bool {
        let age = self.stores.get(peer.store()).map(|store| store.heartbeat_age(self.now));
        age.is_some_and(|age| age <= self.store_timeouts.down)
            && !self.is_dead(record, peer)
            && !self.must_leave_full_disk(record, peer)
    }

    /// The stores of a region's voters and learners, leaving out `except`.
    pub fn peer_stores(
        &self,
        record: &RegionRecord,
        except: Option<StoreId>,
    ) -> Vec<&'a StoreRecord> {
        let stores = record.region.peers.iter().map(Peer::store);
        stores.filter(|id| Some(*id) != except).filter_map(|id| self.stores.get(id)).collect()
    }

    /// How many replicas may be added to a store, or removed from it, per minute.
    pub fn store_limit(&self, id: StoreId, kind: StoreLimitKind) -> u32 {
        let tuning = self.stores.get(id).map(|record| record.tuning).unwrap_or_default();
        let store_override = match kind {
            StoreLimitKind::Add => tuning.add_limit,
            StoreLimitKind::Remove => tuning.remove_limit,
        };
        store_override.unwrap_or(self.settings.store_limit)
    }

    /// The store's region score after adding `more_mib`.
    pub fn region_score(&self, id: StoreId, more_mib: i64) -> f64 {
        let Some(record) = self.stores.get(id) else { return 0.0 };
        let size_mib = i64::try_from(self.regions.store_totals(id).size_mib).unwrap_or(i64::MAX);
        let size_mib = size_mib
            .saturating_add(self.operators.influence_on(id).size_mib)
            .saturating_add(more_mib);
        let pressure = record.stats().map_or(1.0, |stats| self.disk_pressure(stats));
        size_mib.max(0) as f64 * pressure / record.tuning.region_weight
    }

    /// The store's leader score after adding `more` leaders.
    pub fn leader_score(&self, id: StoreId, more: i64) -> f64 {
        let Some(record) = self.stores.get(id) else { return 0.0 };
        let leaders =
            i64::try_from(self.regions.store_totals(id).leaders.len()).unwrap_or(i64::MAX);
        let leaders = leaders + self.operators.influence_on(id).leaders + more;
        leaders.max(0) as f64 / record.tuning.leader_weight
    }

    /// Bytes per second of the regions that the store leads, counting running operators.
    pub fn load_score(&self, id: StoreId) -> i64 {
        let rate = i64::try_from(self.regions.store_totals(id).rate).unwrap_or(i64::MAX);
        rate.saturating_add(self.operators.influence_on(id).rate).max(0)
    }

    /// Bytes per second written to the store's hot replicas, counting running operators.
    pub fn write_score(&self, id: StoreId) -> i64 {
        let rate = i64::try_from(self.regions.store_totals(id).write_rate).unwrap_or(i64::MAX);
        rate.saturating_add(self.operators.influence_on(id).write_rate).max(0)
    }

    /// Whether a region has been hot long enough to be worth moving or splitting. Never true if `hot-region-delay` is
    /// 0.
    pub fn is_persistently_hot(&self, record: &RegionRecord) -> bool {
        let seconds = self.settings.hot_region_seconds;
        seconds > 0 && record.hot_duration().as_secs() >= seconds
    }

    /// Estimates the store's disk once all replicas in flight, and `more_mib`, have arrived. Returns `None` if the
    /// store has not reported its capacity.
    pub fn disk(&self, store: &StoreRecord, more_mib: u64) -> Option<DiskEstimate> {
        let stats = store.stats().filter(|stats| stats.capacity > 0)?;

        let id = store.id();
        let totals = self.regions.store_totals(id);
        let incoming_mib = u64::try_from(self.operators.influence_on(id).incoming_mib).unwrap_or(0);
        // The store's last heartbeat shows none of these bytes yet.
        let unreported_mib =
            incoming_mib + totals.pending_mib + store.arrivals.arrived_mib + more_mib;
        Some(DiskEstimate {
            capacity: stats.capacity,
            available: stats.available.saturating_sub(unreported_mib << 20),
            replica_bytes: totals.size_mib << 20,
        })
    }

    /// The factor by which a filling disk scales the region score.
    fn disk_pressure(&self, stats: &StoreStats) -> f64 {
        if stats.capacity == 0 {
            return 1.0;
        }

        // The factor is 1 up to `high-space-ratio`, and from there rises linearly through 2 at `low-space-ratio`.
        let used_ratio = 1.0 - stats.available as f64 / stats.capacity as f64;
        let ramp_start = self.settings.high_space_ratio;
        let ramp_width = (self.settings.low_space_ratio - ramp_start).max(0.01);
        1.0 + ((used_ratio - ramp_start) / ramp_width).max(0.0)
    }
}

/// How many operators of a kind may run.
pub(crate) fn operator_limit(kind: OperatorKind, view: &ClusterView<'_>) -> usize {
    let settings = view.settings;
    let limit = match kind {
        OperatorKind::Leader => settings.leader_schedule_limit,
        OperatorKind::Region => settings.region_schedule_limit,
        OperatorKind::Replica | OperatorKind::Split => settings.replica_schedule_limit,
        OperatorKind::HotRegion => settings.hot_region_schedule_limit,
        OperatorKind::Merge => settings.merge_schedule_limit,
        OperatorKind::Admin => u32::MAX,
    };
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// Returns how close together the region's voters would be on these stores, whichever rules they serve.
pub(crate) fn crowding(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    voters: impl IntoIterator<Item = StoreId>,
) -> Crowding {
    let stores: Vec<_> = voters.into_iter().filter_map(|id| view.stores.get(id)).collect();
    Crowding::total(&stores, topology(view, record))
}

/// Returns the [`crowding`] after the region has lost the voter on `from` and gained one on `to`.
pub(crate) fn crowding_after(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    from: Option<StoreId>,
    to: Option<StoreId>,
) -> Crowding {
    let staying = record.voters().map(Peer::store).filter(|store| Some(*store) != from);
    crowding(view, record, staying.chain(to))
}

/// Returns the location labels of the region's first rule for voters that has any, or else those of the settings.
fn topology<'a>(view: &ClusterView<'a>, record: &RegionRecord) -> Topology<'a> {
    let voter_rules = view.rules.for_key(&record.region.start_key).filter(|rule| rule.is_voting());
    let labelled = voter_rules.map(Topology::from).find(|topology| !topology.labels.is_empty());
    labelled.unwrap_or(view.settings.into())
}
