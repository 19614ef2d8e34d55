//! Read-only status of stores and of unhealthy regions, for display.

use std::collections::BTreeSet;
use std::sync::Arc;

use skerry_proto::etcd::TenantId;
use skerry_proto::types::StoreId;

use super::Cluster;
use super::store_life::DrainProgress;
use crate::Result;
use crate::schedule::operator::limits::Way;
use crate::schedule::rules::Rules;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;
use crate::state::stores::{Liveness, StoreRecord};

/// The size at which a region is oversized: 1.5 times the stores' split size. No etcd tenant is.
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
    /// Likewise for removals.
    pub remove_limit: u32,
    pub replicas: usize,
    pub leaders: usize,
    pub replica_mib: u64,
    pub leader_mib: u64,
    /// Set while the store is being emptied.
    pub leaving: Option<DrainProgress>,
}

/// Region problems, named as in PD.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Fewer replicas than wanted.
    MissPeer,
    /// More replicas than wanted.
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
    /// Larger than stores with the usual configuration let a region become.
    OversizedRegion,
    /// Small enough to merge with its neighbour.
    UndersizedRegion,
}

impl Fault {
    pub fn parse(text: &str) -> Option<Fault> {
        Some(match text {
            "miss-peer" => Fault::MissPeer,
            "extra-peer" => Fault::ExtraPeer,
            "down-peer" => Fault::DownPeer,
            "pending-peer" => Fault::PendingPeer,
            "learner-peer" => Fault::LearnerPeer,
            "offline-peer" => Fault::OfflinePeer,
            "empty-region" => Fault::EmptyRegion,
            "oversized-region" => Fault::OversizedRegion,
            "undersized-region" => Fault::UndersizedRegion,
            _ => return None,
        })
    }
}

impl Cluster {
    /// The busiest regions that a store leads, the busiest first.
    pub fn hot_regions(&self, leader: StoreId, limit: usize) -> Vec<Arc<RegionRecord>> {
        let busiest = self.regions.on(leader).hot.iter().rev().take(limit);
        busiest.filter_map(|(_, id)| self.regions.get(*id).cloned()).collect()
    }

    pub fn summary(&self, id: StoreId, now: Moment) -> Result<StoreSummary> {
        let (record, view) = (self.store(id)?, self.view(now));
        let liveness = match view.liveness(id) {
            Liveness::Up if record.has_stopped() => Liveness::Disconnected,
            liveness => liveness,
        };
        let held = self.regions.on(id);
        Ok(StoreSummary {
            record: record.clone(),
            liveness,
            leader_score: view.leader_score(id, 0),
            region_score: view.region_score(id, 0),
            add_limit: view.rate(id, Way::Add),
            remove_limit: view.rate(id, Way::Remove),
            replicas: held.replicas.len(),
            leaders: held.leaders.len(),
            replica_mib: held.reported_mib,
            leader_mib: held.led_mib,
            leaving: self.leaving(id, now)?,
        })
    }

    /// All stores, by id.
    pub fn summaries(&self, now: Moment) -> Result<Vec<StoreSummary>> {
        self.stores()?.map(|record| self.summary(record.id(), now)).collect()
    }

    /// Copies the state needed to check regions for faults.
    pub fn fault_check(&self, now: Moment) -> Result<FaultCheck> {
        self.settings()?;
        let view = self.view(now);
        let ids = self.stores.iter().map(StoreRecord::id);
        let leaving = ids.filter(|id| view.liveness(*id) == Liveness::Offline).collect();
        Ok(FaultCheck { rules: self.rules.clone(), leaving })
    }
}

/// A copy of the state needed to check regions for a [`Fault`].
#[derive(Clone, Debug)]
pub struct FaultCheck {
    rules: Rules,
    /// Stores that are being emptied.
    leaving: BTreeSet<StoreId>,
}

impl FaultCheck {
    /// Whether a region has a fault.
    pub fn is_broken(&self, fault: Fault, record: &RegionRecord) -> bool {
        let peers = &record.region.peers;
        match fault {
            Fault::MissPeer => peers.len() < self.rules.replicas_at(&record.region.start_key),
            Fault::ExtraPeer => peers.len() > self.rules.replicas_at(&record.region.start_key),
            Fault::DownPeer => !record.down_peers.is_empty(),
            Fault::PendingPeer => !record.pending_peers.is_empty(),
            Fault::LearnerPeer => peers.iter().any(|peer| peer.is_learner()),
            Fault::OfflinePeer => peers.iter().any(|peer| self.leaving.contains(&peer.store())),
            Fault::EmptyRegion => record.is_next_to_empty(),
            Fault::OversizedRegion => {
                record.size_mib >= OVERSIZED_MIB && TenantId::of_region(&record.region).is_none()
            }
            Fault::UndersizedRegion => record.leader.is_some() && record.size_mib <= UNDERSIZED_MIB,
        }
    }
}
