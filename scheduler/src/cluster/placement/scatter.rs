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
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skerry_proto::boundary::{BoundaryError, KeyFormatter};
use skerry_proto::etcd::{TenantId, is_reserved};
use skerry_proto::metapb::Region;
use skerry_proto::nodepb::RawBoundaries;
use skerry_proto::pdpb::CheckPolicy;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, StoreId};
use skerry_proto::{boundary, split_limits};

use super::Placement;
use crate::Result;
use crate::cluster::{Decision, invalid};
use crate::persist::Change;
use crate::schedule::checkers::{self, CheckResult};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::filter::{
    FilterReason, check_leader_target, check_placement, check_placement_among, is_fully_replicated,
    is_worse_fit, transferee_candidates,
};
use crate::schedule::location::{Crowding, isolation_violation};
use crate::schedule::operator::{
    OperatorKind, OperatorTask, Plan, Priority, Step, TargetPlacement,
};
use crate::schedule::rules::RegionFit;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;
use crate::state::stores::StoreRecord;

/// The error for a requested split inside the tenants' key range.
pub(in crate::cluster) const TENANT_SPLIT_REFUSAL: &str =
    "the range of etcd's tenants is split only to create one";

/// The outcome of a request for several regions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BatchOutcome {
    /// Regions that are done or in progress.
    pub succeeded: Vec<RegionId>,
    /// The remaining regions, each with the reason for its failure. Id 0 stands for keys without a known region.
    pub failed: BTreeMap<RegionId, String>,
}

impl BatchOutcome {
    /// Returns the percentage of regions that succeeded, which is 100 for an empty request.
    pub fn percentage(&self) -> u64 {
        let total = self.succeeded.len() + self.failed.len();
        (self.succeeded.len() * 100).checked_div(total).map_or(100, |percent| percent as u64)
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
    /// Each group with the time of its last use.
    by_name: BTreeMap<String, (Moment, ScatterGroup)>,
}

impl ScatterGroups {
    /// Removes and returns the named group, or an empty one if it is unknown or has expired.
    fn take(&mut self, name: &str, now: Moment) -> ScatterGroup {
        self.by_name.retain(|_, (last_used, _)| now.since(*last_used) < GROUP_TTL);
        self.by_name.remove(name).map(|(_, group)| group).unwrap_or_default()
    }

    /// Stores a group after use, evicting the least recently used one if there are too many.
    fn put(&mut self, name: &str, group: ScatterGroup, now: Moment) {
        if self.by_name.len() >= GROUPS_MAX {
            let oldest = self.by_name.iter().min_by_key(|(_, (last_used, _))| last_used.monotonic);
            let oldest = oldest.map(|(name, _)| name.clone()).expect("the map is full");
            self.by_name.remove(&oldest);
        }
        self.by_name.insert(name.to_string(), (now, group));
    }
}

/// The stores that were chosen for one region of a group.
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
    fn add(&mut self, region: RegionId, placement: RegionPlacement) {
        self.remove(region);
        for store in &placement.replicas {
            *self.replicas.entry(*store).or_default() += 1;
        }
        if let Some(leader) = placement.leader {
            *self.leaders.entry(leader).or_default() += 1;
        }
        self.placements.insert(region, placement);
    }

    /// Removes a region from the counts, so that it does not compete with itself when scattered again.
    fn remove(&mut self, region: RegionId) {
        let Some(placement) = self.placements.remove(&region) else {
            return;
        };
        for store in &placement.replicas {
            *self.replicas.get_mut(store).expect("`add` counted the replica") -= 1;
        }
        if let Some(leader) = &placement.leader {
            *self.leaders.get_mut(leader).expect("`add` counted the leader") -= 1;
        }
    }
}

/// Why one region of a request is not scattered.
#[derive(Debug, thiserror::Error)]
enum ScatterError {
    #[error("{0} is unknown")]
    UnknownRegion(RegionId),

    #[error("{0} has missing, extra or unhealthy replicas")]
    NotFullyReplicated(Box<Region>),

    #[error("{0} has an operator already")]
    HasOperator(RegionId),
}

impl Placement {
    /// Spreads regions over the stores, so that their group as a whole is spread evenly.
    pub fn scatter(
        &mut self,
        group_name: &str,
        regions: &[RegionId],
        now: Moment,
    ) -> Result<Decision<BatchOutcome>> {
        self.check_bootstrapped()?;
        if group_name.len() > GROUP_NAME_BYTES_MAX {
            return Err(invalid(format!(
                "the name of a group may have at most {GROUP_NAME_BYTES_MAX} bytes"
            )));
        }

        // Move the group out, so that it can be changed together with `self`. It is put back even after an error.
        let mut group = self.scatter_groups.take(group_name, now);
        let result = self.scatter_all(regions, &mut group, now);
        self.scatter_groups.put(group_name, group, now);
        result
    }

    fn scatter_all(
        &mut self,
        regions: &[RegionId],
        group: &mut ScatterGroup,
        now: Moment,
    ) -> Result<Decision<BatchOutcome>> {
        let mut outcome = BatchOutcome::default();
        let mut changes = Vec::new();
        for id in regions {
            match self.scatter_one(*id, group, now)? {
                Ok(region_changes) => {
                    outcome.succeeded.push(*id);
                    changes.extend(region_changes);
                }
                Err(reason) => {
                    outcome.failed.insert(*id, reason.to_string());
                }
            }
        }
        Ok(Decision { response: outcome, changes: super::steps::keep_last_id_bound(changes) })
    }

    /// Starts the operator that scatters one region. The inner error fails only this region, the outer one the request.
    fn scatter_one(
        &mut self,
        id: RegionId,
        group: &mut ScatterGroup,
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

        group.remove(id);
        let fit = view.fit(&record).map(|fit| scatter_fit(&view, &record, fit, group));
        let (voters, learners) = match &fit {
            Some(fit) => voter_and_learner_stores(fit),
            None => (choose_voter_stores(&view, &record, group), Vec::new()),
        };

        let can_lead = |store: &&StoreId| {
            let peer = record.region.peer_on_store(**store);
            let eligibility = peer.map(|peer| check_leader_target(&view, &record, peer));
            // A role mismatch is ignored here: the rank below compares the roles as they will be after the moves.
            matches!(eligibility, None | Some(Ok(()) | Err(FilterReason::RoleMismatch)))
                && !view.evicted_stores.contains(store)
        };
        let leader_rank = |store: &&StoreId| {
            let needs_transfer = !record.has_leader_on(**store);
            let preference = Reverse(fit.as_ref().map(|fit| fit.leader_preference(**store)));
            (preference, group.leaders.get(store).copied().unwrap_or(0), needs_transfer, **store)
        };
        let leader = voters.iter().filter(can_lead).min_by_key(leader_rank).copied();
        let transferees = transferee_candidates(&view, &record);

        // Count the target stores rather than the current ones, so that the group's next region goes elsewhere.
        group.add(id, RegionPlacement { replicas: [&voters[..], &learners].concat(), leader });
        let target =
            TargetPlacement { voters, learners, leader, transferees, ..TargetPlacement::default() };
        let task = OperatorTask::Placement(target);
        let plan = Plan::new(id, "scatter-region", OperatorKind::Admin, task);
        Ok(Ok(self.start_operator(plan, &record, now)?))
    }

    /// Checks a client's request for [`Placement::split_at`] against the limits on keys and on replicas per store. It
    /// assumes the worst case, in which all new regions are on the store with the most replicas.
    pub fn check_client_split(&self, keys: &[Bytes]) -> Result<()> {
        split_limits::check_keys(keys).map_err(invalid)?;

        let is_new = |key: &&Bytes| {
            self.regions.by_key(key).is_some_and(|record| {
                record.region.start_key != **key
                    && self.operators.can_start(record.id(), Priority::Admin)
            })
        };
        let new_keys: Vec<_> = keys.iter().filter(is_new).cloned().collect();

        let steps = self.operators()?.flat_map(|operator| &operator.steps);
        // Running splits will add replicas that the store totals do not include yet.
        let pending_splits: usize = steps
            .map(|step| if let Step::Split { keys, .. } = step { keys.len() } else { 0 })
            .sum();
        let replica_count_max =
            self.stores.iter().map(|store| self.regions.replica_count(store.id())).max();
        split_limits::check_replicas(&new_keys, replica_count_max.unwrap_or(0) + pending_splits)
            .map_err(invalid)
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
            return Err(invalid(TENANT_SPLIT_REFUSAL));
        }

        boundary::for_request(key, region, policy).map_err(|error| match error {
            BoundaryError::Raw(key) => invalid(format!(
                "a split at the raw key \"{}\" would break TiKV's transactional clients. Split at an encoded key, or \
                 at a key of up to eight bytes. A cluster of API version 1 without such clients can set \
                 raftstore.raw-boundaries to allow",
                (formatter.escape)(&key)
            )),
            BoundaryError::Misleading => invalid(error.to_string()),
        })
    }

    /// Splits regions at `keys`. A key that is already a boundary counts as done.
    pub fn split_at(&mut self, keys: &[Bytes], now: Moment) -> Result<Decision<BatchOutcome>> {
        self.check_bootstrapped()?;
        let mut outcome = BatchOutcome::default();
        let policy = self.view(now).raw_boundaries();
        let formatter = KeyFormatter::redacted(self.has_keyspaces());

        // A region has only one operator, so all its keys go into one step.
        let mut keys_by_region: BTreeMap<RegionId, Vec<Bytes>> = BTreeMap::new();
        for key in keys {
            let key = &self.boundary_for(key, policy, formatter)?;
            let Some(record) = self.regions.by_key(key) else {
                outcome.failed.insert(RegionId::new(0), "no region is known for a key".to_string());
                continue;
            };
            if *key == record.region.start_key {
                outcome.succeeded.push(record.id())
            } else {
                keys_by_region.entry(record.id()).or_default().push(key.clone())
            }
        }

        let mut changes = Vec::new();
        for (region, mut keys) in keys_by_region {
            keys.sort();
            keys.dedup();
            let record = self.regions.get(region).expect("the region was just looked up").clone();
            let task = OperatorTask::Step(Step::Split { policy: CheckPolicy::Usekey, keys });
            let plan = Plan {
                region,
                name: "split-at-keys",
                kind: OperatorKind::Split,
                priority: Priority::Admin,
                task,
            };

            if record.leader.is_none() {
                outcome.failed.insert(region, "no leader has reported".to_string());
            } else if !self.operators.can_start(region, Priority::Admin) {
                outcome.failed.insert(region, "it has an operator already".to_string());
            } else {
                changes.extend(self.start_operator(plan, &record, now)?);
                // Not a success yet: the client retries until its keys are boundaries.
                outcome.failed.insert(region, "it is being split".to_string());
            }
        }
        Ok(Decision { response: outcome, changes })
    }

    /// Returns the tenant's region, once it is split off.
    pub fn etcd_region(&self, id: TenantId) -> Option<&Arc<RegionRecord>> {
        let record = self.regions.by_key(&id.start_key())?;
        (TenantId::from_region(&record.region) == Some(id)).then_some(record)
    }

    /// Starts the split of a new tenant without waiting for a heartbeat. Returns whether its region exists.
    pub fn split_for_etcd_tenant(&mut self, id: TenantId, now: Moment) -> bool {
        let record = self.regions.by_key(&id.start_key()).filter(|record| record.leader.is_some());
        if let Some(record) = record.cloned()
            && let CheckResult::Schedule(plan) = checkers::etcd::check(&self.view(now), &record)
        {
            self.operators.start(plan, std::iter::empty(), &record, now);
        }
        self.etcd_region(id).is_some()
    }
}

/// Picks the stores for a region's voters one by one. Prefers the greatest distance from earlier picks, then the
/// fewest replicas of the group, then a store that already has a replica.
fn choose_voter_stores(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    group: &ScatterGroup,
) -> Vec<StoreId> {
    let has_replica = |store: StoreId| record.region.peer_on_store(store).is_some();
    // The isolation level is checked below, against the picks rather than the present replicas.
    let is_eligible = |store: &&StoreRecord| {
        has_replica(store.id())
            || check_placement_among(view, record, store, None, Vec::new).is_ok()
    };
    let mut candidates: Vec<&StoreRecord> = view.stores.iter().filter(is_eligible).collect();

    let mut chosen: Vec<&StoreRecord> = Vec::new();
    while chosen.len() < view.replicas_max && !candidates.is_empty() {
        let rank = |store: &&StoreRecord| {
            let count = group.replicas.get(&store.id()).copied().unwrap_or(0);
            let crowding = Crowding::new(store, &chosen, view.settings.into());
            (crowding, count, !has_replica(store.id()), store.id())
        };
        let best = candidates.iter().copied().min_by_key(rank).expect("a candidate remains");
        candidates.retain(|store| store.id() != best.id());
        chosen.push(best);

        // Present stores stay eligible, so that the region never ends up with fewer replicas.
        candidates.retain(|store| {
            has_replica(store.id())
                || isolation_violation(store, &chosen, view.settings.into()).is_none()
        });
    }
    chosen.into_iter().map(StoreRecord::id).collect()
}

/// Chooses the stores for a region under placement rules. Each replica moves to the store that has the fewest replicas
/// of the group and fits the rules equally well.
fn scatter_fit<'a>(
    view: &ClusterView<'a>,
    record: &RegionRecord,
    mut fit: RegionFit<'a>,
    group: &ScatterGroup,
) -> RegionFit<'a> {
    let replica_count = |store: StoreId| group.replicas.get(&store).copied().unwrap_or(0);
    for from in record.region.peers.iter().map(|peer| peer.store()) {
        let is_better = |to: &&StoreRecord| {
            replica_count(to.id()) < replica_count(from)
                && fit.replica_on(to.id()).is_none()
                && check_placement(view, record, to, None).is_ok()
                && !is_worse_fit(view, record, &fit, &fit.with_move(from, to))
        };
        if let Some(to) =
            view.stores.iter().filter(is_better).min_by_key(|to| replica_count(to.id()))
        {
            fit = fit.with_move(from, to);
        }
    }
    fit
}

fn voter_and_learner_stores(fit: &RegionFit<'_>) -> (Vec<StoreId>, Vec<StoreId>) {
    let voters = fit.replicas().iter().filter(|replica| replica.is_voter);
    let learners = fit.replicas().iter().filter(|replica| !replica.is_voter);
    (
        voters.map(|voter| voter.store.id()).collect(),
        learners.map(|learner| learner.store.id()).collect(),
    )
}
