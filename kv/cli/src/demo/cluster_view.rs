//! The cluster's state as the scheduler reports it: stores, regions, operators and balancer decisions.
//!
//! A demo uses only the public API. Stores and regions come from separate requests, so each store's replica and leader
//! counts are derived from the regions, which keeps the display consistent.

use serde_json::{Value, json};
use skerry_base::time::{Clock, SystemClock};
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::{
    BalancerDiagnosis, FinishedOperatorInfo, OperatorInfo, PeerInfo, RegionInfo, RegionList,
    StoreInfo,
};
use skerry_scheduler::state::stores::Liveness;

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
    pub(super) stores: Vec<Store>,
    /// Sorted by key.
    pub(super) regions: Vec<Region>,
    /// Running operators.
    pub(super) operators: Vec<OperatorInfo>,
    /// Finished operators, the newest first.
    pub(super) finished_operators: Vec<FinishedOperatorInfo>,
    /// What each balancer decided last.
    pub(super) balancers: Vec<BalancerDiagnosis>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Store {
    pub(super) id: u64,
    pub(super) address: String,
    pub(super) state: Liveness,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Region {
    pub(super) id: u64,
    /// The inclusive start of the region's range, in hexadecimal.
    pub(super) start_key: String,
    /// The exclusive end of the region's range, in hexadecimal.
    pub(super) end_key: String,
    pub(super) conf_ver: u64,
    pub(super) version: u64,
    /// The id of the store that has the region's leader.
    pub(super) leader: Option<u64>,
    /// Sorted by store.
    pub(super) replicas: Vec<Replica>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Replica {
    pub(super) store: u64,
    pub(super) state: ReplicaState,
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

        let mut view = ClusterView {
            stores: stores.into_iter().map(convert_store).collect(),
            regions: regions.regions.into_iter().map(convert_region).collect(),
            operators,
            finished_operators: finished.into_iter().rev().take(FINISHED_OPERATORS_MAX).collect(),
            balancers,
        };
        view.mark_lost();
        Ok(view)
    }

    /// Marks replicas on disconnected stores as lost, even if their leaders have not noticed yet.
    fn mark_lost(&mut self) {
        let is_unreachable =
            |store: &&Store| matches!(store.state, Liveness::Disconnected | Liveness::Down);
        let unreachable_stores: Vec<u64> =
            self.stores.iter().filter(is_unreachable).map(|store| store.id).collect();

        for replica in self.regions.iter_mut().flat_map(|region| &mut region.replicas) {
            if unreachable_stores.contains(&replica.store) {
                replica.state = ReplicaState::Lost;
            }
        }
    }

    /// Counts the regions whose leader is on `store`.
    pub(super) fn leader_count(&self, store: u64) -> usize {
        self.regions.iter().filter(|region| region.leader == Some(store)).count()
    }

    /// Counts the regions that have a replica on `store`.
    pub(super) fn replica_count(&self, store: u64) -> usize {
        self.regions.iter().filter(|region| region.replica(store).is_some()).count()
    }

    pub(super) fn up_stores(&self) -> impl Iterator<Item = &Store> {
        self.stores.iter().filter(|store| store.state == Liveness::Up)
    }

    /// Counts the regions that have a leader and exactly `replicas` replicas, all caught up.
    pub(super) fn healthy_region_count(&self, replicas: usize) -> usize {
        let is_caught_up = |replica: &Replica| {
            matches!(replica.state, ReplicaState::Leader | ReplicaState::Follower)
        };
        let is_healthy = |region: &&Region| {
            region.replicas.len() == replicas
                && region.replicas.iter().all(is_caught_up)
                && region.replicas.iter().any(|replica| replica.state == ReplicaState::Leader)
        };
        self.regions.iter().filter(is_healthy).count()
    }

    /// Returns the difference between the highest and lowest `count` among the stores that are up.
    pub(super) fn imbalance(&self, count: impl Fn(&ClusterView, u64) -> usize) -> usize {
        let counts: Vec<usize> = self.up_stores().map(|store| count(self, store.id)).collect();
        let highest = counts.iter().max().copied().unwrap_or(0);
        let lowest = counts.iter().min().copied().unwrap_or(0);
        highest - lowest
    }

    pub(super) fn json(&self) -> Value {
        let store_json = |store: &Store| {
            json!({
                "id": store.id,
                "address": store.address,
                "state": store.state,
                "leaders": self.leader_count(store.id),
                "replicas": self.replica_count(store.id),
            })
        };
        let region_json = |region: &Region| {
            json!({
                "id": region.id,
                "start_key": region.start_key,
                "end_key": region.end_key,
                "conf_ver": region.conf_ver,
                "version": region.version,
                "leader_store": region.leader,
                "stores": region.replicas.iter().map(|replica| replica.store).collect::<Vec<_>>(),
            })
        };

        json!({
            "stores": self.stores.iter().map(store_json).collect::<Vec<_>>(),
            "regions": self.regions.iter().map(region_json).collect::<Vec<_>>(),
        })
    }
}

impl Region {
    /// Returns the region's replica on `store`, if it has one.
    pub(super) fn replica(&self, store: u64) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.store == store)
    }
}

// ---- Parsing responses ------------------------------------------------------------------------------

fn convert_store(info: StoreInfo) -> Store {
    let store = info.store;
    Store { id: store.id, address: store.address, state: store.state_name }
}

fn convert_region(info: RegionInfo) -> Region {
    let leader = info.leader_store();
    let is_down = |id| info.down_peers.iter().any(|down| down.peer.id == id);
    let is_pending = |id| info.pending_peers.iter().any(|peer| peer.id == id);
    let convert_peer = |peer: PeerInfo| {
        let id = peer.id;
        let store = peer.store_id;
        let is_voter = matches!(&peer.role_name[..], "Voter" | "IncomingVoter");
        let state = if leader == Some(store) {
            ReplicaState::Leader
        } else if is_down(id) {
            ReplicaState::Lost
        } else if is_pending(id) || !is_voter {
            ReplicaState::CatchingUp
        } else {
            ReplicaState::Follower
        };
        Replica { store, state }
    };

    let mut replicas: Vec<Replica> = info.peers.into_iter().map(convert_peer).collect();
    replicas.sort_by_key(|replica| replica.store);
    Region {
        id: info.id,
        start_key: info.start_key,
        end_key: info.end_key,
        conf_ver: info.epoch.conf_ver,
        version: info.epoch.version,
        leader,
        replicas,
    }
}
