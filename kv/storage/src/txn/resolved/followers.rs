//! The follower's side of resolved timestamps: tracks the [read states](super) of the local replicas.
//!
//! Each leading store, including this one, sends a *claim* for each region that it leads: its term, epoch and read
//! state. A claim is rejected unless the local replica has the same term and epoch.
//!
//! A replica is *settled* if it agrees with a claim, has applied the claim's index, and follows the timestamp of the
//! leading store. Rounds skip it until the claim or its role changes.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::etcd::TenantId;
use skerry_proto::kvrpcpb::{CheckLeaderRequest, CheckLeaderResponse, LeaderInfo, ReadState};
use skerry_proto::types::{RegionId, Ts};
use skerry_raftstore::shared::replica_table::ReplicaTable;

use crate::planted::planted_bug;

/// The claims on this store's replicas, and the read states that the replicas have reached.
#[derive(Default)]
pub(super) struct Followers {
    /// The session of each leading store, by store id.
    sessions: BTreeMap<u64, Session>,
    progress: BTreeMap<RegionId, ReadProgress>,
    /// The replicas that are not settled in any session.
    unsettled: BTreeSet<RegionId>,
}

/// The state accumulated from one leading store's incremental requests.
#[derive(Default)]
struct Session {
    /// Changes when the leading store restarts.
    id: u64,
    /// The sequence number of the last accepted request.
    sequence: u64,
    /// The resolved timestamp of all regions that follow the leading store.
    ts: u64,
    claims: BTreeMap<RegionId, LeaderInfo>,
    /// The regions whose local replica is missing or disagrees with the claim.
    rejected: BTreeSet<RegionId>,
    settled: BTreeSet<RegionId>,
}

/// The read states of one replica.
#[derive(Default)]
struct ReadProgress {
    /// The version of the region that the states are for.
    version: u64,
    /// The newest state whose index is applied.
    reached: ReadState,
    /// The oldest state whose index is not applied yet. A replica that always lags would never reach the newest.
    pending: Option<ReadState>,
    /// The highest timestamp that a leader has sent, whether or not the replica has reached it.
    claimed_ts: u64,
}

impl ReadProgress {
    /// Records a read state for `version` of the region, and adopts the newest state that `applied_index` has reached.
    fn update(&mut self, version: u64, state: ReadState, applied_index: u64) {
        planted_bug!(ResolvedAcrossMerge, self.version = version);
        match version.cmp(&self.version) {
            Ordering::Less => return,
            Ordering::Equal => {}
            Ordering::Greater => *self = ReadProgress { version, ..ReadProgress::default() },
        }

        self.claimed_ts = self.claimed_ts.max(state.safe_ts);
        for state in self.pending.take().into_iter().chain([state]) {
            if state.applied_index > applied_index {
                self.pending.get_or_insert(state);
            } else if state.safe_ts > self.reached.safe_ts {
                self.reached = state;
            }
        }
    }
}

impl Followers {
    /// Applies a leading store's changes to its session, and reports which of its claims are rejected.
    pub(super) fn check_leader(
        &mut self,
        table: &ReplicaTable,
        request: &CheckLeaderRequest,
    ) -> CheckLeaderResponse {
        let update = request.update.clone().unwrap_or_default();
        let session = self.sessions.entry(update.store_id).or_default();

        let mut changed: BTreeSet<_> = update.removed.iter().copied().map(RegionId::new).collect();
        changed.extend(request.regions.iter().map(|claim| RegionId::new(claim.region_id)));
        if update.since == 0 {
            // A complete request replaces all earlier claims.
            changed.extend(session.claims.keys());
        } else if session.id != update.session
            || !(update.since..=update.sequence).contains(&session.sequence)
        {
            // The changes build on a state that we do not have. An empty response makes the leader send everything.
            return CheckLeaderResponse::default();
        }

        // Rounds skip settled replicas, so record their progress under the old claims before replacing those.
        let changed_settled: Vec<_> = changed.intersection(&session.settled).copied().collect();
        for region_id in changed_settled {
            self.refresh(table, region_id);
        }

        let session = self.sessions.entry(update.store_id).or_default();
        for region_id in &changed {
            session.claims.remove(region_id);
            session.rejected.remove(region_id);
            session.settled.remove(region_id);
        }
        session
            .claims
            .extend(request.regions.iter().map(|claim| (RegionId::new(claim.region_id), *claim)));
        session.id = update.session;
        session.sequence = update.sequence;
        session.ts = update.ts;

        for region_id in changed.into_iter().chain(table.take_changed_roles()) {
            self.refresh(table, region_id);
        }

        let rejected = self.sessions[&update.store_id].rejected.iter().map(|id| id.get());
        CheckLeaderResponse { sequence: update.sequence, rejected: rejected.collect() }
    }

    /// Compares a replica with all claims on it, and updates its progress. Returns its region version and read state,
    /// or `None` if it is missing or belongs to an etcd tenant.
    pub(super) fn refresh(
        &mut self,
        table: &ReplicaTable,
        id: RegionId,
    ) -> Option<(u64, ReadState)> {
        let replica =
            table.get(id).filter(|(applied, _)| TenantId::from_region(&applied.region).is_none());
        let (applied_index, role) =
            replica.as_ref().map_or((0, None), |(applied, role)| (applied.index, *role));
        let progress = self.progress.entry(id).or_default();

        let mut is_settled = false;
        for session in self.sessions.values_mut() {
            let Some(claim) = session.claims.get(&id) else { continue };
            let epoch = claim.region_epoch.unwrap_or_default();
            let state = claim.read_state.unwrap_or_default();
            planted_bug!(ResolvedUnapplied, let state = ReadState { applied_index: 0, ..state });
            let safe_ts = if claim.follows_store { session.ts } else { state.safe_ts };
            progress.update(epoch.version, ReadState { safe_ts, ..state }, applied_index);

            // Compare the epoch too: keys that were split off may have another leader although the term is unchanged.
            let agrees = role.is_some_and(|role| (role.term, role.epoch) == (claim.term, epoch));
            planted_bug!(NewTermOverlooked, let agrees = role.is_some_and(|role| role.epoch == epoch));
            let follows = agrees && claim.follows_store && applied_index >= state.applied_index;
            set_membership(&mut session.rejected, id, !agrees);
            set_membership(&mut session.settled, id, follows);
            is_settled |= follows;
        }
        set_membership(&mut self.unsettled, id, replica.is_some() && !is_settled);

        let Some((applied, _)) = replica else {
            self.progress.remove(&id);
            return None;
        };
        let version = applied.region.epoch().version;
        planted_bug!(ResolvedAcrossMerge, progress.version = version);
        let state =
            if progress.version == version { progress.reached } else { ReadState::default() };
        Some((version, state))
    }

    /// Returns the lowest resolved timestamp of all replicas. Each counts as at most `lag_max` behind its leader.
    pub(super) fn min_resolved_ts(&mut self, table: &ReplicaTable, lag_max: Ts) -> Option<Ts> {
        let unsettled = &self.unsettled | &table.take_changed_roles();
        let unsettled_min = unsettled
            .into_iter()
            .filter_map(|id| {
                let (_, state) = self.refresh(table, id)?;
                let floor = self.progress[&id].claimed_ts.saturating_sub(lag_max.get());
                Some(state.safe_ts.max(floor))
            })
            .min();

        // Settled replicas have the timestamp of their session.
        let followed = self.sessions.values().filter(|session| !session.settled.is_empty());
        followed.map(|session| session.ts).chain(unsettled_min).min().map(Ts::from)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.progress.is_empty() && self.sessions.values().all(|session| session.claims.is_empty())
    }
}

fn set_membership(set: &mut BTreeSet<RegionId>, id: RegionId, is_member: bool) {
    if is_member {
        set.insert(id);
    } else {
        set.remove(&id);
    }
}
