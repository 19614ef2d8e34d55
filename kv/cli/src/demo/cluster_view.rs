//! The cluster's state as the scheduler reports it: stores, regions, operators and balancer decisions.
//!
//! A demo uses only the public API. Stores and regions come from separate requests, so each store's replica and leader
//! counts are derived from the regions, which keeps the display consistent.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use skerry_base::time::{Clock, SystemClock};
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::{
    BalancerDiagnosis, FinishedOperatorInfo, OperatorInfo, PeerInfo, RegionInfo, RegionList,
    StoreMetadata,
};
use skerry_scheduler::state::stores::Liveness;

use crate::bench::servers::REPLICAS;
use crate::error::Result;
use crate::http::HttpClient;

/// How long a finished operator stays on display.
const FINISHED_OPERATOR_SECONDS: u64 = 20;
/// The maximum number of finished operators on display.
const FINISHED_OPERATORS_MAX: usize = 32;

/// The cluster's state at one poll.
#[derive(Default)]
pub(super) struct ClusterView {
    /// Sorted by id.
    pub(super) stores: Vec<StoreMetadata>,
    /// Sorted by key.
    pub(super) regions: Vec<RegionInfo>,
    /// Running operators.
    pub(super) operators: Vec<OperatorInfo>,
    /// Finished operators, the newest first.
    pub(super) finished_operators: Vec<FinishedOperatorInfo>,
    /// What each balancer decided last.
    pub(super) balancers: Vec<BalancerDiagnosis>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplicaState {
    Leader,
    Follower,
    /// A non-voter, or a voter that does not have all data yet.
    CatchingUp,
    /// Reported down by its leader, or on a disconnected store.
    Lost,
}

impl ClusterView {
    /// Fetches the current state from the scheduler's HTTP API.
    pub(super) async fn poll(http: &HttpClient) -> Result<ClusterView> {
        let stores = http.all_stores().await?;
        let regions: RegionList = http.get(paths::REGIONS).await?;
        let operators: Vec<OperatorInfo> =
            http.get(&format!("{}?object=true", paths::OPERATORS)).await?;
        let since = (SystemClock.wall_ms() / 1_000).saturating_sub(FINISHED_OPERATOR_SECONDS);
        let finished: Vec<FinishedOperatorInfo> =
            http.get(&format!("{}?object=true&from={since}", paths::OPERATOR_RECORDS)).await?;
        let balancers: Vec<BalancerDiagnosis> = http.get(paths::BALANCER_DIAGNOSTICS).await?;

        Ok(ClusterView {
            stores: stores.into_iter().map(|info| info.store).collect(),
            regions: regions.regions,
            operators,
            finished_operators: finished.into_iter().rev().take(FINISHED_OPERATORS_MAX).collect(),
            balancers,
        })
    }

    /// Returns the state of the replica `peer` of `region`.
    pub(super) fn replica_state(&self, region: &RegionInfo, peer: &PeerInfo) -> ReplicaState {
        // The scheduler may notice a disconnected store before the region's leader does.
        let is_unreachable = self.stores.iter().any(|store| {
            store.id == peer.store_id
                && matches!(store.state_name, Liveness::Disconnected | Liveness::Down)
        });
        let is_voter = matches!(&peer.role_name[..], "Voter" | "IncomingVoter");

        if is_unreachable {
            ReplicaState::Lost
        } else if region.leader_store() == Some(peer.store_id) {
            ReplicaState::Leader
        } else if region.down_peers.iter().any(|down| down.peer.id == peer.id) {
            ReplicaState::Lost
        } else if !is_voter || region.pending_peers.iter().any(|pending| pending.id == peer.id) {
            ReplicaState::CatchingUp
        } else {
            ReplicaState::Follower
        }
    }

    /// Counts the regions whose leader is on `store`.
    pub(super) fn leader_count(&self, store: u64) -> usize {
        self.regions.iter().filter(|region| region.leader_store() == Some(store)).count()
    }

    /// Counts the regions that have a replica on `store`.
    pub(super) fn replica_count(&self, store: u64) -> usize {
        self.regions.iter().filter(|region| replica_on(region, store).is_some()).count()
    }

    pub(super) fn up_stores(&self) -> impl Iterator<Item = &StoreMetadata> {
        self.stores.iter().filter(|store| store.state_name == Liveness::Up)
    }

    /// Whether there are regions, and each has a leader and exactly [`REPLICAS`] replicas, all caught up.
    pub(super) fn is_fully_replicated(&self) -> bool {
        let is_healthy = |region: &RegionInfo| {
            let mut states = region.peers.iter().map(|peer| self.replica_state(region, peer));
            region.peers.len() == REPLICAS
                && states.clone().any(|state| state == ReplicaState::Leader)
                && states
                    .all(|state| matches!(state, ReplicaState::Leader | ReplicaState::Follower))
        };
        !self.regions.is_empty() && self.regions.iter().all(is_healthy)
    }

    /// Whether exactly `stores` stores are up and every region has all its replicas.
    pub(super) fn is_healthy(&self, stores: usize) -> bool {
        self.up_stores().count() == stores && self.is_fully_replicated()
    }

    /// Returns the difference between the highest and lowest `count` among the stores that are up.
    pub(super) fn imbalance(&self, count: impl Fn(&ClusterView, u64) -> usize) -> usize {
        let counts: Vec<usize> = self.up_stores().map(|store| count(self, store.id)).collect();
        let highest = counts.iter().max().copied().unwrap_or(0);
        let lowest = counts.iter().min().copied().unwrap_or(0);
        highest - lowest
    }

    /// Returns the region id and the store id of every replica.
    pub(super) fn placements(&self) -> BTreeSet<(u64, u64)> {
        let mut placements = BTreeSet::new();
        for region in &self.regions {
            placements.extend(region.peers.iter().map(|peer| (region.id, peer.store_id)));
        }
        placements
    }

    pub(super) fn json(&self) -> Value {
        let store_json = |store: &StoreMetadata| {
            json!({
                "id": store.id,
                "address": store.address,
                "state": store.state_name,
                "leaders": self.leader_count(store.id),
                "replicas": self.replica_count(store.id),
            })
        };
        let region_json = |region: &RegionInfo| {
            json!({
                "id": region.id,
                "start_key": region.start_key,
                "end_key": region.end_key,
                "conf_ver": region.epoch.conf_ver,
                "version": region.epoch.version,
                "leader_store": region.leader_store(),
                "stores": region.peers.iter().map(|peer| peer.store_id).collect::<BTreeSet<_>>(),
            })
        };

        json!({
            "stores": self.stores.iter().map(store_json).collect::<Vec<_>>(),
            "regions": self.regions.iter().map(region_json).collect::<Vec<_>>(),
        })
    }
}

/// Returns the region's replica on `store`, if it has one.
pub(super) fn replica_on(region: &RegionInfo, store: u64) -> Option<&PeerInfo> {
    region.peers.iter().find(|peer| peer.store_id == store)
}
