//! A copy of the cluster's state, from which each region's [`Condition`] is judged without the cluster's mutex.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Serialize;
use skerry_proto::metapb::Peer;
use skerry_proto::types::{RegionId, StoreId};

use crate::Result;
use crate::cluster::Cluster;
use crate::cluster::summaries::{Fault, FaultCheck};
use crate::planted::planted;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;

/// The state of a region, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Condition {
    Well,
    /// It has an operator.
    Changing,
    /// Its leader has not reported to this scheduler yet.
    Unreported,
    /// A replica is missing or silent.
    Degraded,
    /// Its leader has stepped down or is silent, or half its voters are.
    Leaderless,
}

impl Condition {
    /// In the order of the discriminants, which `/page/regions` uses as indexes.
    pub const ALL: [Condition; 5] = [
        Condition::Well,
        Condition::Changing,
        Condition::Unreported,
        Condition::Degraded,
        Condition::Leaderless,
    ];
}

pub struct Survey {
    silent: BTreeSet<StoreId>,
    changing: BTreeSet<RegionId>,
    /// Regions, each with a store that no longer leads it.
    lost_leaders: BTreeSet<(RegionId, StoreId)>,
    faults: FaultCheck,
}

impl Survey {
    pub fn new(cluster: &Cluster, now: Moment) -> Result<Survey> {
        let silent = cluster.stores()?.filter(|store| store.is_silent(now, cluster.patience()));
        let lost =
            cluster.stores()?.flat_map(|store| store.lost_leaders().map(|id| (id, store.id())));

        Ok(Survey {
            lost_leaders: lost.collect(),
            silent: silent.map(|store| store.id()).collect(),
            changing: cluster.operators()?.map(|operator| operator.region).collect(),
            faults: cluster.fault_check(now)?,
        })
    }

    /// Returns every region with its condition.
    pub fn judge(&self, regions: Vec<Arc<RegionRecord>>) -> Vec<(Arc<RegionRecord>, Condition)> {
        regions.into_iter().map(|record| (record.clone(), self.condition(&record))).collect()
    }

    pub fn condition(&self, record: &RegionRecord) -> Condition {
        let is_cut_off = |peer: &Peer| self.silent.contains(&peer.store());
        let cut_off = record.voters().filter(|peer| is_cut_off(peer)).count();
        let has_majority = 2 * cut_off < record.voters().count();
        let has_stepped_down =
            record.leader.is_some_and(|it| self.lost_leaders.contains(&(record.id(), it.store())));
        planted!(LostLeaderOverlooked, let has_stepped_down = false);
        if !has_majority || has_stepped_down || record.leader.as_ref().is_some_and(is_cut_off) {
            Condition::Leaderless
        } else if record.region.peers.iter().any(|peer| self.is_silent(record, peer))
            || self.faults.is_broken(Fault::MissPeer, record)
        {
            Condition::Degraded
        } else if record.leader.is_none() {
            Condition::Unreported
        } else if self.changing.contains(&record.id()) {
            Condition::Changing
        } else {
            Condition::Well
        }
    }

    /// Whether a replica's store sends no heartbeats, or the replica does not answer its leader.
    pub fn is_silent(&self, record: &RegionRecord, peer: &Peer) -> bool {
        self.silent.contains(&peer.store()) || record.is_silent(peer)
    }
}
