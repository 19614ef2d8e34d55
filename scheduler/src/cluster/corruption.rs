//! Removes the replicas that a store has found corrupted from their regions, so that the store may delete them.
//!
//! The store does not run its replicas meanwhile, and repeats its request until all corrupted ones are removed:
//!
//! 1. Nothing happens unless every region concerned has a leader and a healthy majority elsewhere.
//! 2. Each region removes the replica by an ordinary membership change. That commit *proves* the majority, however
//!    stale the scheduler's view is, and even if two stores ask at once.
//! 3. The store deletes the data, and the checkers replace the missing replicas under new ids.
//!
//! A store that gives up *all* replicas has also lost its record of destroyed peers. It therefore becomes a tombstone,
//! and joins again as a new store.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skerry_proto::metapb::{Region, RegionEpoch};
use skerry_proto::types::{PeerId, RegionId, StoreId};
use skerry_raftstore::CorruptionKind;
use skerry_raftstore::region::is_joint;

use super::placement::store_lifecycle::{store_changes, to_destroyed, to_offline};
use super::{Cluster, Decision, invalid};
use crate::Result;
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Priority, TargetPlacement};
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;

/// The most removals that one request starts.
const REMOVALS_PER_REQUEST_MAX: usize = 256;

/// For how long corruption is shown to operators.
const REPORT_RETENTION: Duration = Duration::from_secs(86_400);

/// The longest description of a corruption that a store may send.
const DESCRIPTION_BYTES_MAX: usize = 200;

/// A store's request for permission to delete corrupted replicas.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReleaseRequest {
    /// Together with `address`, this keeps a copied data directory from giving up the replicas of the original.
    pub cluster_id: u64,
    pub address: String,
    /// A description of the corrupted data. It contains no user keys.
    pub what: String,
    /// Shown to operators, if the store knows it.
    pub kind: Option<CorruptionKind>,
    /// The corrupted replicas, or `None` for all replicas of the store.
    pub replicas: Option<Vec<CorruptedReplica>>,
}

/// Identifies a corrupted replica, with the epoch and start key that its store last knew.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CorruptedReplica {
    region_id: u64,
    /// 0 if the region's metadata lists no peer on the store.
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

/// The response to a [`ReleaseRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReleaseResponse {
    /// The store may delete the replicas.
    Done,
    /// The store must retry later: `left` replicas are still members of their regions.
    Waiting { left: usize, reason: String },
    /// The request is rejected for the given reason, and waiting would not help.
    Refused(String),
}

/// A store's latest [`ReleaseRequest`] and its outcome, for display.
#[derive(Clone, Debug)]
pub struct CorruptionReport {
    request: ReleaseRequest,
    /// The time of the latest request, or of the first one while the store is waiting.
    reported_at: Moment,
    pub state: HealingState,
}

/// A store's progress in recovering from corruption.
#[derive(Clone, Debug)]
pub enum HealingState {
    /// The store must keep the replicas for now, for this reason.
    Waiting(String),
    /// The request was refused, or has waited for too long. The store cannot run.
    Stuck(String),
    /// Nothing blocks the removal of the replicas.
    Released,
}

/// Formats as `store at 10.0.0.1:20160 has given up 2 replicas, because table 000012.sst is corrupted`.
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
    /// Takes the next step in removing the corrupted replicas of `store` from their regions. Safe to repeat.
    pub fn release_corrupted_replicas(
        &mut self,
        store: StoreId,
        request: &ReleaseRequest,
        now: Moment,
    ) -> Result<Decision<ReleaseResponse>> {
        let store_record = self.placement.store(store)?.clone();
        if request.cluster_id != self.id.get() || request.address != store_record.store.address {
            let reason = format!("{store} of this cluster is at {}", store_record.store.address);
            return Ok(Decision::unchanged(ReleaseResponse::Refused(reason)));
        }
        if request.what.len() > DESCRIPTION_BYTES_MAX {
            return Err(invalid("the description of the corruption is too long"));
        }

        let regions = self.regions_with_corrupted_peers(store, request);
        if store_record.is_tombstone() && !regions.is_empty() {
            // The store was declared lost, and may have the last copy of these regions.
            let reason = format!("{store} was removed while regions still had replicas on it");
            return Ok(Decision::unchanged(ReleaseResponse::Refused(reason)));
        }

        // An unreported region is missing from `regions`, although the replica may still be a member of it.
        let unreported =
            request.replicas.iter().flatten().find(|replica| self.is_region_unreported(replica));
        let blocker = match unreported {
            Some(CorruptedReplica { region_id, .. }) => {
                let reason = format!("region {region_id} has not reported to the scheduler");
                Some(ReleaseResponse::Waiting { left: regions.len() + 1, reason })
            }
            None if store_record.is_tombstone() => None,
            None => self.release_blocker(store, &regions, now).or_else(|| {
                // For a whole store, only the regions' own reports prove that none has moved there unnoticed.
                let is_about_to_wipe = request.replicas.is_none() && regions.is_empty();
                let reason = "some keys are in no region that has reported".to_string();
                (is_about_to_wipe && !self.placement.region_tree().are_all_keys_reported())
                    .then_some(ReleaseResponse::Waiting { left: 1, reason })
            }),
        };
        self.record_corruption(store, request, blocker.as_ref(), now);
        if let Some(response) = blocker {
            return Ok(Decision::unchanged(response));
        }

        let mut changes = Vec::new();
        let is_whole_store = request.replicas.is_none();

        // Every region has committed the removal, so no quorum counts on this data any more.
        if regions.is_empty() {
            let tombstone = self.placement.bury_empty_store(&to_destroyed(&store_record.store));
            if is_whole_store {
                changes.extend(store_changes(&store_record, tombstone));
            }
            return Ok(Decision { response: ReleaseResponse::Done, changes });
        }

        // An offline store gets no new replicas.
        if is_whole_store {
            changes.extend(store_changes(&store_record, to_offline(&store_record.store)));
        }

        let batch: Vec<_> = regions
            .iter()
            .filter(|record| {
                self.placement.view(now).operators.can_start(record.id(), Priority::Admin)
            })
            .take(REMOVALS_PER_REQUEST_MAX)
            .collect();
        // Steps cannot be built in a joint configuration. A checker ends that state, and the store retries.
        for record in batch.into_iter().filter(|record| !is_joint(&record.region)) {
            changes.extend(self.placement.start_operator(
                removal_plan(record, store),
                record,
                now,
            )?);
        }

        let reason = "their regions have not removed them yet".to_string();
        Ok(Decision { response: ReleaseResponse::Waiting { left: regions.len(), reason }, changes })
    }

    /// Remembers the request for display. `blocker` is the response that holds it up, if any.
    fn record_corruption(
        &mut self,
        store: StoreId,
        request: &ReleaseRequest,
        blocker: Option<&ReleaseResponse>,
        now: Moment,
    ) {
        let (state, reported_at) = match (blocker.cloned(), self.corruptions.get(&store)) {
            (
                Some(ReleaseResponse::Waiting { reason, .. }),
                Some(CorruptionReport { state: HealingState::Waiting(_), reported_at, .. }),
            ) => (HealingState::Waiting(reason), *reported_at),
            (Some(ReleaseResponse::Waiting { reason, .. }), _) => {
                (HealingState::Waiting(reason), now)
            }
            (Some(ReleaseResponse::Refused(reason)), _) => (HealingState::Stuck(reason), now),
            (Some(ReleaseResponse::Done) | None, _) => (HealingState::Released, now),
        };
        self.corruptions
            .insert(store, CorruptionReport { request: request.clone(), reported_at, state });
    }

    /// Returns the regions that may still count one of the corrupted replicas as a member.
    fn regions_with_corrupted_peers(
        &self,
        store: StoreId,
        request: &ReleaseRequest,
    ) -> Vec<Arc<RegionRecord>> {
        let Some(replicas) = &request.replicas else {
            return self.placement.region_tree().on_store(store).cloned().collect();
        };

        let mut regions = Vec::new();
        for replica in replicas {
            let Some(record) = self.placement.region_tree().get(RegionId::new(replica.region_id))
            else {
                continue;
            };
            // A record that is older than the replica may predate its addition, so its absence there proves nothing.
            let is_behind = record.region.epoch().conf_ver < replica.conf_ver;
            if is_behind || record.region.peer_by_id(PeerId::new(replica.peer_id)).is_some() {
                regions.push(record.clone());
            }
        }
        regions
    }

    /// Whether the replica's region is unknown because it has yet to report, and not because it was merged into a
    /// region of a higher version.
    fn is_region_unreported(&self, replica: &CorruptedReplica) -> bool {
        let successor = self.placement.region_tree().by_key(&replica.start_key);
        self.placement.region_tree().get(RegionId::new(replica.region_id)).is_none()
            && successor.is_none_or(|record| record.region.epoch().version <= replica.version)
    }

    /// Returns the response that holds up the release, or `None` if all `regions` stay available without `store`.
    fn release_blocker(
        &self,
        store: StoreId,
        regions: &[Arc<RegionRecord>],
        now: Moment,
    ) -> Option<ReleaseResponse> {
        // Check first for the one case in which waiting cannot help.
        let is_only_copy =
            |record: &&Arc<RegionRecord>| record.voters().all(|peer| peer.store() == store);
        if let Some(record) = regions.iter().find(is_only_copy) {
            return Some(ReleaseResponse::Refused(format!("{} has no other replica", record.id())));
        }

        let reason = if self.placement.is_prepared() {
            let record = regions
                .iter()
                .find(|record| self.placement.depends_on_store(record, store, now))?;
            format!("{} has no healthy majority without this store", record.id())
        } else {
            "too few regions have reported to the scheduler".to_string()
        };
        Some(ReleaseResponse::Waiting { left: regions.len(), reason })
    }

    /// Returns the releases of the last day, and the blocked ones until their store runs again or is removed.
    pub fn corruptions(&self, now: Moment) -> impl Iterator<Item = CorruptionReport> {
        self.corruptions.iter().filter_map(move |(id, corruption)| {
            let age = now.since(corruption.reported_at);
            let timeouts = self.placement.store_timeouts();
            let store = self.placement.store_records().get(*id);
            let is_store_silent =
                store.is_some_and(|store| !store.is_tombstone() && store.is_silent(now, timeouts));

            match &corruption.state {
                HealingState::Released => (age < REPORT_RETENTION).then(|| corruption.clone()),
                // A short wait is normal: the regions that the store led must elect new leaders and report.
                HealingState::Waiting(_) if age < timeouts.disconnected => Some(corruption.clone()),
                HealingState::Waiting(reason) | HealingState::Stuck(reason) => is_store_silent
                    .then(|| CorruptionReport {
                        state: HealingState::Stuck(reason.clone()),
                        ..corruption.clone()
                    }),
            }
        })
    }
}

/// Returns the plan that removes the region's replica on `store`.
fn removal_plan(record: &RegionRecord, store: StoreId) -> Plan {
    let task = OperatorTask::Placement(TargetPlacement::from_region(record).without(store));
    // This kind outranks repairs, which would first copy the region to another store.
    Plan::new(record.id(), "remove-corrupted-replica", OperatorKind::Admin, task)
}
