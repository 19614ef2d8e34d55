//! What the leading stores, this one included, have said of the replicas here; and which of their claims are rejected.
//!
//! A replica is *settled* if it has the leader's term and epoch, has applied its index, and follows its store. It is
//! then not looked at until the claim or its role changes.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::etcd::TenantId;
use skerry_proto::kvrpcpb::{CheckLeaderRequest, CheckLeaderResponse, LeaderInfo, ReadState};
use skerry_proto::types::{RegionId, Ts};
use skerry_raftstore::shared::replica_table::ReplicaTable;

use crate::planted::planted;

#[derive(Default)]
pub(super) struct Followers {
    /// By store id.
    sessions: BTreeMap<u64, Session>,
    progress: BTreeMap<RegionId, ReadProgress>,
    unsettled: BTreeSet<RegionId>,
}

/// The sum of one store's requests.
#[derive(Default)]
struct Session {
    id: u64,
    sequence: u64,
    ts: u64,
    claims: BTreeMap<RegionId, LeaderInfo>,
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
}

impl ReadProgress {
    fn update(&mut self, version: u64, state: ReadState, applied_index: u64) {
        planted!(ResolvedAcrossMerge, self.version = version);
        match version.cmp(&self.version) {
            Ordering::Less => return,
            Ordering::Equal => {}
            Ordering::Greater => *self = ReadProgress { version, ..ReadProgress::default() },
        }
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
            changed.extend(session.claims.keys());
        } else if session.id != update.session
            || !(update.since..=update.sequence).contains(&session.sequence)
        {
            return CheckLeaderResponse::default();
        }
        // A settled replica has not yet noted how far its old claim has brought it.
        for region_id in
            changed.intersection(&session.settled).copied().into_iter().collect::<Vec<_>>()
        {
            self.refresh(table, region_id);
        }
        let session = self.sessions.entry(update.store_id).or_default();
        for region_id in &changed {
            session.claims.remove(region_id);
            session.rejected.remove(region_id);
            session.settled.remove(region_id);
        }
        session.claims.extend(request.regions.iter().map(|it| (RegionId::new(it.region_id), *it)));
        (session.id, session.sequence, session.ts) = (update.session, update.sequence, update.ts);
        for region_id in changed.into_iter().chain(table.take_changed_roles()) {
            self.refresh(table, region_id);
        }
        let Session { claims, rejected, .. } = &self.sessions[&update.store_id];
        let mut response = CheckLeaderResponse { sequence: update.sequence, ..Default::default() };
        match request.update {
            Some(_) => response.rejected.extend(rejected.iter().map(|id| id.get())),
            None => response
                .regions
                .extend(claims.keys().filter(|id| !rejected.contains(id)).map(|id| id.get())),
        }
        response
    }

    /// Compares a replica with the claims on it. Returns its version and its read state.
    pub(super) fn refresh(
        &mut self,
        table: &ReplicaTable,
        id: RegionId,
    ) -> Option<(u64, ReadState)> {
        let replica = table.get(id).filter(|(it, _)| TenantId::from_region(&it.region).is_none());
        let (index, role) = replica.as_ref().map_or((0, None), |(it, role)| (it.index, *role));
        let progress = self.progress.entry(id).or_default();
        let mut is_settled = false;
        for session in self.sessions.values_mut() {
            let Some(claim) = session.claims.get(&id) else { continue };
            let epoch = claim.region_epoch.unwrap_or_default();
            let state = claim.read_state.unwrap_or_default();
            planted!(ResolvedUnapplied, let state = ReadState { applied_index: 0, ..state });
            let safe_ts = if claim.follows_store { session.ts } else { state.safe_ts };
            progress.update(epoch.version, ReadState { safe_ts, ..state }, index);
            // The epoch too: keys that were split off may have another leader while the term stays.
            let agrees = role.is_some_and(|role| (role.term, role.epoch) == (claim.term, epoch));
            planted!(NewTermOverlooked, let agrees = role.is_some_and(|role| role.epoch == epoch));
            let follows = agrees && claim.follows_store && index >= state.applied_index;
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
        planted!(ResolvedAcrossMerge, progress.version = version);
        Some((
            version,
            if progress.version == version { progress.reached } else { ReadState::default() },
        ))
    }

    /// Returns the lowest resolved timestamp of all replicas.
    pub(super) fn min_resolved_ts(&mut self, table: &ReplicaTable) -> Option<Ts> {
        let unsettled = &self.unsettled | &table.take_changed_roles();
        let lowest =
            unsettled.into_iter().filter_map(|id| Some(self.refresh(table, id)?.1.safe_ts)).min();
        let followed = self.sessions.values().filter(|session| !session.settled.is_empty());
        followed.map(|session| session.ts).chain(lowest).min().map(Ts::from)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.progress.is_empty() && self.sessions.values().all(|it| it.claims.is_empty())
    }
}

fn set_membership(set: &mut BTreeSet<RegionId>, id: RegionId, is_member: bool) {
    if is_member {
        set.insert(id)
    } else {
        set.remove(&id)
    };
}
