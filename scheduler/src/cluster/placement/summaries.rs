//! Read-only status of stores and of unhealthy regions, for display.

use std::collections::BTreeSet;
use std::sync::Arc;

use skerry_proto::types::StoreId;

use super::Placement;
use super::store_lifecycle::DrainProgress;
use crate::Result;
use crate::schedule::operator::limits::StoreLimitKind;
use crate::schedule::rules::Rules;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;
use crate::state::stores::{Liveness, StoreRecord};

/// The size at which a region is oversized: 1.5 times the stores' split size. Regions of etcd tenants are exempt.
const OVERSIZED_MIB: u64 = 144;

/// The size up to which a region is undersized.
const UNDERSIZED_MIB: u64 = 20;

/// A store with its scores, limits and counts.
#[derive(Clone, Debug)]
pub struct StoreSummary {
    pub record: StoreRecord,
    pub liveness: Liveness,
    pub leader_score: f64,
    pub region_score: f64,
    /// Replicas of typical size that may be added per minute.
    pub add_limit: u32,
    /// Replicas of typical size that may be removed per minute.
    pub remove_limit: u32,
    pub replicas: usize,
    pub leaders: usize,
    pub replica_mib: u64,
    pub leader_mib: u64,
    /// Set while the store is being emptied.
    pub drain_progress: Option<DrainProgress>,
}

/// Region problems, named as in PD.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RegionFault {
    /// Fewer replicas than the placement rules require.
    MissPeer,
    /// More replicas than the placement rules require.
    ExtraPeer,
    /// A replica that its leader has not heard from.
    DownPeer,
    /// A replica that lags behind.
    PendingPeer,
    /// A replica without a vote.
    LearnerPeer,
    /// A replica on a store that is being emptied.
    OfflinePeer,
    /// Nearly empty.
    EmptyRegion,
    /// Larger than a region can grow with the default store configuration.
    OversizedRegion,
    /// Small enough to merge with its neighbour.
    UndersizedRegion,
}

impl Placement {
    /// Returns up to `limit` of the busiest regions that a store leads, busiest first.
    pub fn hot_regions(&self, leader: StoreId, limit: usize) -> Vec<Arc<RegionRecord>> {
        let busiest = self.regions.store_totals(leader).hot_leaders.iter().rev().take(limit);
        busiest.filter_map(|(_, id)| self.regions.get(*id).cloned()).collect()
    }

    /// Returns the summary of one store. A store that is known to have stopped is shown as disconnected at once.
    pub fn store_summary(&self, id: StoreId, now: Moment) -> Result<StoreSummary> {
        let record = self.store(id)?;
        let view = self.view(now);
        let liveness = match view.liveness(id) {
            Liveness::Up if record.has_stopped() => Liveness::Disconnected,
            liveness => liveness,
        };

        let totals = self.regions.store_totals(id);
        Ok(StoreSummary {
            record: record.clone(),
            liveness,
            leader_score: view.leader_score(id, 0),
            region_score: view.region_score(id, 0),
            add_limit: view.store_limit(id, StoreLimitKind::Add),
            remove_limit: view.store_limit(id, StoreLimitKind::Remove),
            replicas: totals.replicas.len(),
            leaders: totals.leaders.len(),
            replica_mib: totals.reported_mib,
            leader_mib: totals.leader_mib,
            drain_progress: self.drain_progress(id, now)?,
        })
    }

    /// Returns the summaries of all stores, ordered by id.
    pub fn store_summaries(&self, now: Moment) -> Result<Vec<StoreSummary>> {
        self.stores()?.map(|record| self.store_summary(record.id(), now)).collect()
    }

    /// Copies the state needed to check regions for faults.
    pub fn fault_check(&self, now: Moment) -> Result<FaultCheck> {
        self.check_bootstrapped()?;
        let view = self.view(now);
        let ids = self.stores.iter().map(StoreRecord::id);
        let offline_stores = ids.filter(|id| view.liveness(*id) == Liveness::Offline).collect();
        Ok(FaultCheck { rules: self.rules.clone(), offline_stores })
    }
}

/// A copy of the state needed to check regions for a [`RegionFault`].
#[derive(Clone, Debug)]
pub struct FaultCheck {
    rules: Rules,
    /// Stores that are being emptied.
    offline_stores: BTreeSet<StoreId>,
}

impl FaultCheck {
    /// Whether a region has a fault.
    pub fn has_fault(&self, fault: RegionFault, record: &RegionRecord) -> bool {
        let peers = &record.region.peers;
        match fault {
            RegionFault::MissPeer => peers.len() < self.rules.replicas_at(&record.region.start_key),
            RegionFault::ExtraPeer => {
                peers.len() > self.rules.replicas_at(&record.region.start_key)
            }
            RegionFault::DownPeer => !record.down_peers.is_empty(),
            RegionFault::PendingPeer => !record.pending_peers.is_empty(),
            RegionFault::LearnerPeer => peers.iter().any(|peer| peer.is_learner()),
            RegionFault::OfflinePeer => {
                peers.iter().any(|peer| self.offline_stores.contains(&peer.store()))
            }
            RegionFault::EmptyRegion => record.is_nearly_empty(),
            RegionFault::OversizedRegion => {
                record.size_mib >= OVERSIZED_MIB && !record.is_etcd_tenant()
            }
            RegionFault::UndersizedRegion => {
                record.leader.is_some() && record.size_mib <= UNDERSIZED_MIB
            }
        }
    }
}
