//! Determines the [`RegionCondition`] of each region, for the health report and the web UI.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Serialize;
use skerry_proto::metapb::Peer;
use skerry_proto::types::{RegionId, StoreId};

use crate::Result;
use crate::cluster::Cluster;
use crate::cluster::placement::fault_tolerance::{FaultTolerance, LAG_GRACE_PERIOD};
use crate::cluster::placement::summaries::{FaultCheck, RegionFault};
use crate::planted::planted_bug;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;

/// The state of a region, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RegionCondition {
    /// The region has a leader and all its replicas.
    Well,
    /// An operator is running on the region.
    Changing,
    /// The region's leader has not reported to this scheduler yet.
    Unreported,
    /// A replica is missing or silent, or the region could not lose another.
    Degraded,
    /// The leader has stepped down or is silent, or at least half of the voters are silent.
    Leaderless,
}

impl RegionCondition {
    /// All conditions in the order of their discriminants, which `/page/regions` uses as indexes.
    pub const ALL: [RegionCondition; 5] = [
        RegionCondition::Well,
        RegionCondition::Changing,
        RegionCondition::Unreported,
        RegionCondition::Degraded,
        RegionCondition::Leaderless,
    ];
}

/// A copy of the cluster state that is needed to classify regions without holding the cluster's mutex.
pub struct RegionClassifier {
    silent_stores: BTreeSet<StoreId>,
    /// The silent stores that are shutting down, and serve their regions until they have transferred the leaders.
    stopping_stores: BTreeSet<StoreId>,
    regions_with_operator: BTreeSet<RegionId>,
    /// Regions, each with a store that no longer leads it.
    lost_leaders: BTreeSet<(RegionId, StoreId)>,
    pub(crate) faults: FaultCheck,
    tolerance: FaultTolerance,
}

impl RegionClassifier {
    pub fn new(cluster: &Cluster, now: Moment) -> Result<RegionClassifier> {
        let placement = &cluster.placement;
        let timeouts = placement.store_timeouts();
        let silent = placement.stores()?.filter(|store| store.is_silent(now, timeouts));
        let stopping = placement.stores()?.filter(|store| store.is_transferring_leaders(now));
        let lost =
            placement.stores()?.flat_map(|store| store.lost_leaders().map(|id| (id, store.id())));

        Ok(RegionClassifier {
            lost_leaders: lost.collect(),
            silent_stores: silent.map(|store| store.id()).collect(),
            stopping_stores: stopping.map(|store| store.id()).collect(),
            regions_with_operator: placement.operators()?.map(|operator| operator.region).collect(),
            faults: placement.fault_check(now)?,
            tolerance: placement.fault_tolerance(LAG_GRACE_PERIOD, now),
        })
    }

    /// Returns every region with its condition.
    pub fn classify_all(
        &self,
        regions: Vec<Arc<RegionRecord>>,
    ) -> Vec<(Arc<RegionRecord>, RegionCondition)> {
        let classify = |record: Arc<RegionRecord>| {
            let condition = self.condition(&record);
            (record, condition)
        };
        regions.into_iter().map(classify).collect()
    }

    /// Returns the worst condition that applies to the region.
    pub fn condition(&self, record: &RegionRecord) -> RegionCondition {
        let is_on_silent_store = |peer: &Peer| self.silent_stores.contains(&peer.store());
        let silent_voters = record.voters().filter(|peer| is_on_silent_store(peer)).count();
        let has_majority = 2 * silent_voters < record.voters().count();
        let has_stepped_down = record
            .leader
            .is_some_and(|leader| self.lost_leaders.contains(&(record.id(), leader.store())));
        planted_bug!(LostLeaderOverlooked, let has_stepped_down = false);
        let is_leader_gone = record.leader.is_some_and(|leader| {
            is_on_silent_store(&leader) && !self.stopping_stores.contains(&leader.store())
        });

        if !has_majority || has_stepped_down || is_leader_gone {
            RegionCondition::Leaderless
        } else if record.region.peers.iter().any(|peer| self.is_silent(record, peer))
            || self.faults.has_fault(RegionFault::MissPeer, record)
        {
            RegionCondition::Degraded
        } else if record.leader.is_none() {
            RegionCondition::Unreported
        } else if self.tolerance.is_at_risk(record) {
            RegionCondition::Degraded
        } else if self.regions_with_operator.contains(&record.id()) {
            RegionCondition::Changing
        } else {
            RegionCondition::Well
        }
    }

    /// Whether a replica's store sends no heartbeats, or a voter does not respond to its leader.
    pub fn is_silent(&self, record: &RegionRecord, peer: &Peer) -> bool {
        // A learner sends nothing while it installs a snapshot, which is part of every move.
        let is_down = !peer.is_learner()
            && record.is_peer_down(peer)
            && self.tolerance.is_behind(record, peer);
        self.silent_stores.contains(&peer.store()) || is_down
    }
}
