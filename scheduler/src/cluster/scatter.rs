//! Splits and spreads regions on request.
//!
//! *Scatter* spreads the regions of one group evenly, regardless of the stores' other data, so that a table about to be
//! loaded is written everywhere at once. Each region goes to the stores with the fewest replicas of the group, and is
//! led by the voter with the fewest leaders of the group. Clients often send one request per region, so a group is
//! remembered until it has been unused for a few minutes, or until a restart. Requests without a group share one. Under
//! placement rules, the region must fit the rules as well as before. Its voters never end up closer together.
//!
//! *Split* starts an operator on each region that contains a key. Clients retry until all splits are done.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use skerry_proto::boundary::{BoundaryError, KeyFormatter};
use skerry_proto::etcd::is_reserved;
use skerry_proto::metapb::Region;
use skerry_proto::nodepb::RawBoundaries;
use skerry_proto::pdpb::CheckPolicy;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, StoreId};
use skerry_proto::{boundary, split_limits};

use super::etcd_tenants::TENANT_SPLIT_REFUSAL;
use super::{Cluster, Decision};
use crate::Result;
use crate::persist::Change;
use crate::schedule::checkers::replica::{is_fully_replicated, transferee_candidates};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{
    FilterReason, check_leader_target, check_placement, check_placement_among, is_worse_fit,
};
use crate::schedule::location::{Crowding, isolation_violation};
use crate::schedule::operator::{
    OperatorKind, OperatorTask, Plan, Priority, Step, TargetPlacement,
};
use crate::schedule::rules::RegionFit;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;
use crate::state::stores::StoreRecord;

/// The outcome of a request for several regions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BatchOutcome {
    /// Regions that are done or in progress.
    pub succeeded: Vec<RegionId>,
    /// Others, with the reason.
    pub failed: BTreeMap<RegionId, String>,
}

impl BatchOutcome {
    /// The percentage that succeeded.
    pub fn percentage(&self) -> u64 {
        let all = self.succeeded.len() + self.failed.len();
        (self.succeeded.len() * 100).checked_div(all).map_or(100, |percent| percent as u64)
    }
}

/// How long a group is remembered after its last use.
const GROUP_TTL: Duration = Duration::from_secs(180);

/// Beyond this many groups, the least recently used is dropped.
const GROUPS_MAX: usize = 1_024;
const GROUP_NAME_BYTES_MAX: usize = 1_024;

/// Recently used scatter groups.
#[derive(Debug, Default)]
pub(super) struct ScatterGroups {
    by_name: BTreeMap<String, (Moment, ScatterGroup)>,
}

impl ScatterGroups {
    fn take(&mut self, name: &str, now: Moment) -> ScatterGroup {
        self.by_name.retain(|_, (last, _)| now.since(*last) < GROUP_TTL);
        self.by_name.remove(name).unwrap_or_default().1
    }

    fn put(&mut self, name: &str, spread: ScatterGroup, now: Moment) {
        if self.by_name.len() >= GROUPS_MAX {
            let oldest = self.by_name.iter().min_by_key(|(_, (last, _))| last.monotonic);
            let oldest = oldest.expect("there are some").0.clone();
            self.by_name.remove(&oldest);
        }
        self.by_name.insert(name.to_string(), (now, spread));
    }
}

/// Where one region of a group was sent.
#[derive(Debug)]
struct RegionPlacement {
    replicas: Vec<StoreId>,
    leader: Option<StoreId>,
}

/// The placement of a group's regions, with counts per store.
#[derive(Debug, Default)]
struct ScatterGroup {
    placements: BTreeMap<RegionId, RegionPlacement>,
    replicas: BTreeMap<StoreId, usize>,
    leaders: BTreeMap<StoreId, usize>,
}

impl ScatterGroup {
    fn add(&mut self, region: RegionId, place: RegionPlacement) {
        self.remove(region);
        for store in &place.replicas {
            *self.replicas.entry(*store).or_default() += 1;
        }
        if let Some(leader) = place.leader {
            *self.leaders.entry(leader).or_default() += 1;
        }
        self.placements.insert(region, place);
    }

    /// Removes a region from the counts, so that it does not compete with itself when scattered again.
    fn remove(&mut self, region: RegionId) {
        let Some(place) = self.placements.remove(&region) else {
            return;
        };
        for store in &place.replicas {
            *self.replicas.get_mut(store).expect("it was counted") -= 1;
        }
        if let Some(leader) = &place.leader {
            *self.leaders.get_mut(leader).expect("it was counted") -= 1;
        }
    }
}

/// Why one region of a request is not scattered.
#[derive(Debug, thiserror::Error)]
enum ScatterError {
    #[error("{0} is unknown")]
    UnknownRegion(RegionId),

    #[error("{0} is not whole")]
    NotFullyReplicated(Box<Region>),

    #[error("{0} has an operator already")]
    HasOperator(RegionId),
}

impl Cluster {
    /// Spreads regions over the stores, evenly among those of their group.
    pub fn scatter(
        &mut self,
        group: &str,
        regions: &[RegionId],
        now: Moment,
    ) -> Result<Decision<BatchOutcome>> {
        self.meta()?;
        if group.len() > GROUP_NAME_BYTES_MAX {
            return Err(super::invalid(format!(
                "the name of a group may have {GROUP_NAME_BYTES_MAX} bytes"
            )));
        }
        let mut spread = self.scatter_groups.take(group, now);
        let done = self.scatter_all(regions, &mut spread, now);
        self.scatter_groups.put(group, spread, now);
        done
    }

    fn scatter_all(
        &mut self,
        regions: &[RegionId],
        spread: &mut ScatterGroup,
        now: Moment,
    ) -> Result<Decision<BatchOutcome>> {
        let mut several = BatchOutcome::default();
        let mut changes = Vec::new();
        for id in regions {
            match self.scatter_one(*id, spread, now)? {
                Ok(more) => {
                    several.succeeded.push(*id);
                    changes.extend(more);
                }
                Err(reason) => {
                    several.failed.insert(*id, reason.to_string());
                }
            }
        }
        Ok(Decision { response: several, changes: super::steps::keep_last_id_bound(changes) })
    }

    fn scatter_one(
        &mut self,
        id: RegionId,
        spread: &mut ScatterGroup,
        now: Moment,
    ) -> Result<std::result::Result<Vec<Change>, ScatterError>> {
        let Some(record) = self.regions.get(id).cloned() else {
            return Ok(Err(ScatterError::UnknownRegion(id)));
        };
        let view = self.view(now);
        if !is_fully_replicated(&view, &record, None) {
            return Ok(Err(ScatterError::NotFullyReplicated(Box::new(record.region.clone()))));
        }
        if !self.operators.can_start(id, Priority::Admin) {
            return Ok(Err(ScatterError::HasOperator(id)));
        }
        spread.remove(id);
        let fit = view.fit(&record).map(|fit| scatter_fit(&view, &record, fit, spread));
        let (voters, learners) = match &fit {
            Some(fit) => (stores_with_role(fit, true), stores_with_role(fit, false)),
            None => (choose_voter_stores(&view, &record, spread), Vec::new()),
        };
        let leads = |store: &&StoreId| {
            let peer = record.region.peer_on_store(**store);
            let refused = peer.map(|peer| check_leader_target(&view, &record, peer));
            // Claims are compared below, as they will be after the moves.
            matches!(refused, None | Some(Ok(()) | Err(FilterReason::RoleMismatch)))
                && !view.evicted_stores.contains(store)
        };
        let count = |store: &&StoreId| {
            let own = !record.has_leader_on(**store);
            let claim = Reverse(fit.as_ref().map(|fit| fit.leader_preference(**store)));
            (claim, spread.leaders.get(store).copied().unwrap_or(0), own, **store)
        };
        let leader = voters.iter().filter(leads).min_by_key(count).copied();
        let transferees = transferee_candidates(&view, &record);
        // Count the goal rather than the present stores, so that the group's next region goes elsewhere.
        spread.add(id, RegionPlacement { replicas: [&voters[..], &learners].concat(), leader });
        let goal =
            TargetPlacement { voters, learners, leader, transferees, ..TargetPlacement::default() };
        let kind = OperatorKind::Admin;
        let priority = Priority::Admin;
        let plan = Plan {
            region: id,
            name: "scatter-region",
            kind,
            priority,
            task: OperatorTask::Placement(goal),
        };
        Ok(Ok(self.start_operator(plan, &record, now)?))
    }

    /// Refuses what [`Cluster::split_at`] must not do for a client, as if all splits were on the fullest store.
    pub fn check_client_split(&self, keys: &[Bytes]) -> Result<()> {
        split_limits::check_keys(keys).map_err(super::invalid)?;
        let is_new = |key: &&Bytes| {
            self.regions.by_key(key).is_some_and(|it| {
                it.region.start_key != **key && self.operators.can_start(it.id(), Priority::Admin)
            })
        };
        let new: Vec<_> = keys.iter().filter(is_new).cloned().collect();
        let steps = self.operators()?.flat_map(|operator| &operator.steps);
        // Splits that are under way will add replicas that no tally shows yet.
        let coming: usize = steps
            .map(|step| if let Step::Split { keys, .. } = step { keys.len() } else { 0 })
            .sum();
        let present = self
            .stores
            .iter()
            .map(|store| self.regions.store_totals(store.id()).replicas.len())
            .max();
        split_limits::check_replicas(&new, present.unwrap_or(0) + coming).map_err(super::invalid)
    }

    /// Returns the boundary that a request to split at `key` gets, or the error with which a leader would refuse it.
    /// `formatter` decides whether that error shows the key.
    /// The result is a copy: a slice would keep its whole request for as long as the operator is remembered.
    pub(super) fn boundary_for(
        &self,
        key: &[u8],
        policy: RawBoundaries,
        formatter: KeyFormatter,
    ) -> Result<Bytes> {
        let region =
            self.regions.by_key(key).map_or(KeyBounds::ALL, |record| record.region.bounds());
        if is_reserved(key) && key != region.start {
            return Err(super::invalid(TENANT_SPLIT_REFUSAL));
        }
        boundary::for_request(key, region, policy).map_err(|error| match error {
            BoundaryError::Raw(key) => super::invalid(format!(
                "a split at the raw key \"{}\" would break TiKV's transactional clients. Split at an encoded key, or \
                 at a key of up to eight bytes. A cluster of API version 1 without such clients can set \
                 raftstore.raw-boundaries to allow",
                (formatter.escape)(&key)
            )),
            BoundaryError::Misleading => super::invalid(error.to_string()),
        })
    }

    /// Splits regions at `keys`. A key that is already a boundary counts as done.
    pub fn split_at(&mut self, keys: &[Bytes], now: Moment) -> Result<Decision<BatchOutcome>> {
        self.meta()?;
        let mut several = BatchOutcome::default();
        let policy = self.view(now).raw_boundaries();
        let formatter = KeyFormatter::redacted(self.has_keyspaces());
        // A region has only one operator, so all its keys go into one step.
        let mut cuts: BTreeMap<RegionId, Vec<Bytes>> = BTreeMap::new();
        for key in keys {
            let key = &self.boundary_for(key, policy, formatter)?;
            let Some(record) = self.regions.by_key(key) else {
                several.failed.insert(RegionId::new(0), "no region is known for a key".to_string());
                continue;
            };
            if *key == record.region.start_key {
                several.succeeded.push(record.id())
            } else {
                cuts.entry(record.id()).or_default().push(key.clone())
            }
        }
        let mut changes = Vec::new();
        for (region, mut keys) in cuts {
            keys.sort();
            keys.dedup();
            let record = self.regions.get(region).expect("it was found by a key").clone();
            let task = OperatorTask::Step(Step::Split { policy: CheckPolicy::Usekey, keys });
            let kind = OperatorKind::Split;
            let priority = Priority::Admin;
            let plan = Plan { region, name: "split-at-keys", kind, priority, task };
            if record.leader.is_none() {
                several.failed.insert(region, "no leader has reported".to_string());
            } else if !self.operators.can_start(region, Priority::Admin) {
                several.failed.insert(region, "it has an operator already".to_string());
            } else {
                changes.extend(self.start_operator(plan, &record, now)?);
                // Not a success yet: the client retries until its keys are boundaries.
                several.failed.insert(region, "it is being split".to_string());
            }
        }
        Ok(Decision { response: several, changes })
    }
}

/// Picks the stores for a region's voters one by one. Prefers the greatest distance from earlier picks, then the
/// fewest replicas of the group, then a store that already has a replica.
fn choose_voter_stores(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    spread: &ScatterGroup,
) -> Vec<StoreId> {
    let has = |store: StoreId| record.region.peer_on_store(store).is_some();
    // The isolation level is checked below, against the picks rather than the present replicas.
    let may = |store: &&StoreRecord| {
        has(store.id()) || check_placement_among(view, record, store, None, Vec::new).is_ok()
    };
    let mut left: Vec<&StoreRecord> = view.stores.iter().filter(may).collect();
    let mut chosen: Vec<&StoreRecord> = Vec::new();
    while chosen.len() < view.replicas_max && !left.is_empty() {
        let rank = |store: &&StoreRecord| {
            let count = spread.replicas.get(&store.id()).copied().unwrap_or(0);
            let crowding = Crowding::new(store, &chosen, view.settings.into());
            (crowding, count, !has(store.id()), store.id())
        };
        let best = left.iter().copied().min_by_key(rank).expect("some are left");
        left.retain(|store| store.id() != best.id());
        chosen.push(best);
        // Present stores stay eligible, so that the region never ends up with fewer replicas.
        left.retain(|store| {
            has(store.id()) || isolation_violation(store, &chosen, view.settings.into()).is_none()
        });
    }
    chosen.into_iter().map(StoreRecord::id).collect()
}

/// Like [`choose_voter_stores`], under placement rules: moves each replica to the store that has the fewest replicas of the group
/// and fits equally well.
fn scatter_fit<'a>(
    view: &ClusterView<'a>,
    record: &RegionRecord,
    mut fit: RegionFit<'a>,
    spread: &ScatterGroup,
) -> RegionFit<'a> {
    let count = |store: StoreId| spread.replicas.get(&store).copied().unwrap_or(0);
    for from in record.region.peers.iter().map(|peer| peer.store()) {
        let is_better = |to: &&StoreRecord| {
            count(to.id()) < count(from)
                && fit.replica_on(to.id()).is_none()
                && check_placement(view, record, to, None).is_ok()
                && !is_worse_fit(view, record, &fit, &fit.with_move(from, to))
        };
        if let Some(to) = view.stores.iter().filter(is_better).min_by_key(|to| count(to.id())) {
            fit = fit.with_move(from, to);
        }
    }
    fit
}

/// The stores of the voters, or of the learners.
fn stores_with_role(fit: &RegionFit<'_>, votes: bool) -> Vec<StoreId> {
    fit.replicas().iter().filter(|it| it.is_voter == votes).map(|it| it.store.id()).collect()
}
