//! Releases a store from replicas that it has found corrupted.
//!
//! The store does not run its replicas meanwhile, and repeats its request until none is left:
//!
//! 1. Nothing happens unless every region concerned has a leader and a healthy majority elsewhere.
//! 2. Each region removes the replica by an ordinary membership change. That commit *proves* the majority, however
//!    stale the scheduler's view is, and even if two stores ask at once.
//! 3. The store deletes the data, and the checkers make up for the missing replicas, under new ids.
//!
//! A store that gives up *all* replicas has lost its tombstones too. It is buried, and joins as a new store.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skerry_proto::metapb::{Region, RegionEpoch};
use skerry_proto::types::{PeerId, RegionId, StoreId};
use skerry_raftstore::CorruptionKind;
use skerry_raftstore::region::is_joint;

use super::store_lifecycle::{store_changes, to_offline};
use super::{Cluster, Decision, invalid};
use crate::Result;
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Priority, TargetPlacement};
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;

/// The most removals that one request starts.
const REMOVALS_PER_REQUEST_MAX: usize = 256;

/// For how long corruption is shown to operators.
const REPORT_RETENTION: Duration = Duration::from_secs(86_400);

/// A store's request to be released.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReleaseRequest {
    /// These two keep a copied directory from giving up the replicas of the original.
    pub cluster_id: u64,
    pub address: String,
    /// What is corrupted, without any key of a user.
    pub what: String,
    /// Shown to operators. Stores of version 0.1.0 do not send it.
    pub kind: Option<CorruptionKind>,
    /// `None` for all.
    pub replicas: Option<Vec<CorruptedReplica>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CorruptedReplica {
    region_id: u64,
    peer_id: u64,
    conf_ver: u64,
    version: u64,
    start_key: Vec<u8>,
}

impl CorruptedReplica {
    /// The replica of `region` on `store`.
    pub fn new(region: &Region, store: StoreId) -> CorruptedReplica {
        let peer_id = region.peer_on_store(store).map_or(0, |peer| peer.id);
        let RegionEpoch { conf_ver, version } = region.epoch();
        let start_key = region.start_key.to_vec();
        CorruptedReplica { region_id: region.id, peer_id, conf_ver, version, start_key }
    }
}

/// The answer to a [`ReleaseRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReleaseResponse {
    /// The store may delete the replicas.
    Done,
    /// This many are still members.
    Waiting { left: usize, reason: String },
    /// Waiting would not help.
    Refused(String),
}

/// Corruption that a store has asked to give up replicas for.
#[derive(Clone, Debug)]
pub struct CorruptionReport {
    request: ReleaseRequest,
    /// Of the latest request; while the store waits, of the first.
    at: Moment,
    pub state: HealingState,
}

/// How far a store has come with a [`CorruptionReport`].
#[derive(Clone, Debug)]
pub enum HealingState {
    /// The store must keep the replicas for now, for this reason.
    Waiting(String),
    /// It was refused, or has waited for too long. It cannot run.
    Stuck(String),
    Released,
}

/// `store at 10.0.0.1:20160 has given up 2 replicas, because table 000012.sst is corrupted`.
impl fmt::Display for CorruptionReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReleaseRequest { address, what, kind, replicas, .. } = &self.request;
        let state = match (&self.state, replicas.as_deref()) {
            (HealingState::Waiting(_), _) => "is healing".to_string(),
            (HealingState::Stuck(_), _) => "cannot run".to_string(),
            (HealingState::Released, None) => "has given up all its replicas".to_string(),
            (HealingState::Released, Some([])) => "has given up unused data".to_string(),
            (HealingState::Released, Some([_])) => "has given up 1 replica".to_string(),
            (HealingState::Released, Some(several)) => {
                format!("has given up {} replicas", several.len())
            }
        };
        write!(formatter, "store at {address} {state}, because {what} is corrupted")?;
        if let Some(kind) = kind {
            write!(formatter, " [{kind}]")?;
        }
        Ok(())
    }
}

impl Cluster {
    /// Takes the next step in releasing `store`. Safe to repeat.
    pub fn release_corrupted_replicas(
        &mut self,
        store: StoreId,
        request: &ReleaseRequest,
        now: Moment,
    ) -> Result<Decision<ReleaseResponse>> {
        let known = self.store(store)?.clone();
        if request.cluster_id != self.id.get() || request.address != known.store.address {
            let reason = format!("{store} of this cluster is at {}", known.store.address);
            return Ok(Decision { response: ReleaseResponse::Refused(reason), changes: vec![] });
        }
        if request.what.len() > 200 {
            return Err(invalid("the name of the corruption is too long"));
        }
        let members = self.regions_with_corrupted_peers(store, request);
        if known.is_tombstone() && !members.is_empty() {
            // It was declared lost, and may have the last copy of these regions.
            let reason = format!("{store} was removed while regions still had replicas on it");
            return Ok(Decision { response: ReleaseResponse::Refused(reason), changes: vec![] });
        }
        // An unknown region is missing from `members`, although it may still count the replica.
        let unknown = request.replicas.iter().flatten().find(|it| self.is_region_unreported(it));
        let hindrance = match unknown {
            Some(CorruptedReplica { region_id, .. }) => {
                let reason = format!("region {region_id} has not reported to the scheduler");
                Some(ReleaseResponse::Waiting { left: members.len() + 1, reason })
            }
            None => self.release_blocker(store, &members, now).filter(|_| !known.is_tombstone()),
        };
        self.record_corruption(store, request, hindrance.as_ref(), now);
        if let Some(response) = hindrance {
            return Ok(Decision { response, changes: vec![] });
        }
        let mut changes = Vec::new();
        let is_whole = request.replicas.is_none();
        // Every region has committed the removal, so no quorum counts on this data any more.
        if members.is_empty() {
            let gone = self.bury_empty_store(&to_offline(&known.store, true));
            changes.extend(store_changes(&known, gone).into_iter().filter(|_| is_whole));
            return Ok(Decision { response: ReleaseResponse::Done, changes });
        }
        // An offline store gets no new replicas.
        changes.extend(
            store_changes(&known, to_offline(&known.store, false)).into_iter().filter(|_| is_whole),
        );
        let is_free = |it: &&Arc<RegionRecord>| self.operators.can_start(it.id(), Priority::Admin);
        let free: Vec<_> = members.iter().filter(is_free).take(REMOVALS_PER_REQUEST_MAX).collect();
        // Steps cannot be built in a joint configuration. The store asks again after a checker has left it.
        for record in free.into_iter().filter(|record| !is_joint(&record.region)) {
            changes.extend(self.start_operator(removal_plan(record, store), record, now)?);
        }
        let reason = "their regions have not removed them yet".to_string();
        Ok(Decision { response: ReleaseResponse::Waiting { left: members.len(), reason }, changes })
    }

    fn record_corruption(
        &mut self,
        store: StoreId,
        request: &ReleaseRequest,
        hindrance: Option<&ReleaseResponse>,
        now: Moment,
    ) {
        let (state, at) = match (hindrance.cloned(), self.corruptions.get(&store)) {
            (
                Some(ReleaseResponse::Waiting { reason, .. }),
                Some(CorruptionReport { state: HealingState::Waiting(_), at, .. }),
            ) => (HealingState::Waiting(reason), *at),
            (Some(ReleaseResponse::Waiting { reason, .. }), _) => {
                (HealingState::Waiting(reason), now)
            }
            (Some(ReleaseResponse::Refused(reason)), _) => (HealingState::Stuck(reason), now),
            (Some(ReleaseResponse::Done) | None, _) => (HealingState::Released, now),
        };
        self.corruptions.insert(store, CorruptionReport { request: request.clone(), at, state });
    }

    /// Returns the regions that may still count one of the corrupted replicas as a member.
    fn regions_with_corrupted_peers(
        &self,
        store: StoreId,
        request: &ReleaseRequest,
    ) -> Vec<Arc<RegionRecord>> {
        let Some(replicas) = &request.replicas else {
            let all = self.regions.store_totals(store).replicas.iter();
            return all.filter_map(|id| self.regions.get(id)).cloned().collect();
        };
        let counted = |replica: &CorruptedReplica| {
            let record = self.regions.get(RegionId::new(replica.region_id))?;
            // A record that is older than the replica may predate its addition, so its absence there proves nothing.
            let is_behind = record.region.epoch().conf_ver < replica.conf_ver;
            (is_behind || record.region.peer_by_id(PeerId::new(replica.peer_id)).is_some())
                .then(|| record.clone())
        };
        replicas.iter().filter_map(counted).collect()
    }

    /// An unknown region is either new, or was merged into one of a higher version.
    fn is_region_unreported(&self, replica: &CorruptedReplica) -> bool {
        let successor = self.regions.by_key(&replica.start_key);
        self.regions.get(RegionId::new(replica.region_id)).is_none()
            && successor.is_none_or(|it| it.region.epoch().version <= replica.version)
    }

    /// Step 1.
    fn release_blocker(
        &self,
        store: StoreId,
        members: &[Arc<RegionRecord>],
        now: Moment,
    ) -> Option<ReleaseResponse> {
        // First the one case in which waiting cannot help.
        let is_only_copy = |it: &&Arc<RegionRecord>| it.voters().all(|peer| peer.store() == store);
        if let Some(record) = members.iter().find(is_only_copy) {
            return Some(ReleaseResponse::Refused(format!("{} has no other replica", record.id())));
        }
        let reason = match members.iter().find(|record| self.depends_on_store(record, store, now)) {
            _ if !self.is_prepared => "too few regions have reported to the scheduler".to_string(),
            Some(record) => format!("{} has no healthy majority without this store", record.id()),
            None => return None,
        };
        Some(ReleaseResponse::Waiting { left: members.len(), reason })
    }

    /// The corruption of the last day. A refusal is over once the store runs again, or is removed.
    pub fn corruptions(&self, now: Moment) -> impl Iterator<Item = CorruptionReport> {
        self.corruptions.iter().filter_map(move |(id, corruption)| {
            let age = now.since(corruption.at);
            let patience = self.store_timeouts();
            let store = self.stores.get(*id);
            let is_out = store.is_some_and(|it| !it.is_tombstone() && it.is_silent(now, patience));
            match &corruption.state {
                HealingState::Released => (age < REPORT_RETENTION).then(|| corruption.clone()),
                // The regions that it led must first elect, and report. That is no fault.
                HealingState::Waiting(_) if age < patience.disconnected => Some(corruption.clone()),
                HealingState::Waiting(reason) | HealingState::Stuck(reason) => {
                    is_out.then(|| CorruptionReport {
                        state: HealingState::Stuck(reason.clone()),
                        ..corruption.clone()
                    })
                }
            }
        })
    }
}

fn removal_plan(record: &RegionRecord, store: StoreId) -> Plan {
    let task = OperatorTask::Placement(TargetPlacement::from_region(record).without(store));
    // Above repairs, which would first copy the region to another store.
    let name = "remove-corrupted-replica";
    let kind = OperatorKind::Admin;
    let priority = Priority::Admin;
    Plan { region: record.id(), name, kind, priority, task }
}
