//! Probes stores directly to find the unreachable ones, and the regions that have lost their quorum as a result.
//!
//! The scheduler notices a dead store only after several missed heartbeats, and a user may run a command before then.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use skerry_net::DialerExt as _;
use skerry_proto::health::HealthCheckRequest;
use skerry_proto::health::health_check_response::ServingStatus;
use skerry_proto::health::health_client::HealthClient;
use skerry_proto::metapb::{PeerRole, Region, Store};
use skerry_scheduler::api::responses::StoreMetadata;
use tonic::Code;
use tonic::transport::Endpoint;

use crate::security::dialer;

/// Health check timeout. A dead process is detected at once.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the ids of the stores that fail a health check.
pub(super) async fn unreachable_stores(stores: &[Store]) -> BTreeSet<u64> {
    let results = join_all(stores.iter().map(|store| is_serving(&store.address))).await;
    stores
        .iter()
        .zip(results)
        .filter(|(_, is_serving)| !is_serving)
        .map(|(store, _)| store.id)
        .collect()
}

/// Converts a store from the JSON API to a [`Store`] that has only its id and addresses.
pub(super) fn to_store_meta(store: &StoreMetadata) -> Store {
    Store {
        id: store.id,
        address: store.address.clone(),
        status_address: store.status_address.clone(),
        ..Store::default()
    }
}

/// Sends a gRPC health check. A store that responds but has no health service counts as serving.
async fn is_serving(address: &str) -> bool {
    let probe = async {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
        let channel = dialer().connect(&endpoint).await.ok()?;
        match HealthClient::new(channel).check(HealthCheckRequest::default()).await {
            Ok(response) => Some(response.into_inner().status() == ServingStatus::Serving),
            Err(status) => Some(status.code() == Code::Unimplemented),
        }
    };
    matches!(tokio::time::timeout(PROBE_TIMEOUT, probe).await, Ok(Some(true)))
}

/// If the region has lost its quorum, returns the stores of its unreachable voters. Otherwise the list is empty.
pub(super) fn stores_blocking_quorum(region: &Region, unreachable: &BTreeSet<u64>) -> Vec<u64> {
    let lacks_majority = |joint_role: PeerRole| {
        let has_vote = |role| role == PeerRole::Voter || role == joint_role;
        let voters = region.peers.iter().filter(|peer| has_vote(peer.role()));
        let unreachable_count =
            voters.clone().filter(|peer| unreachable.contains(&peer.store_id)).count();
        unreachable_count > 0 && voters.count() <= 2 * unreachable_count
    };

    // A joint configuration needs a majority of both the old and the new voters.
    if !lacks_majority(PeerRole::IncomingVoter) && !lacks_majority(PeerRole::DemotingVoter) {
        return Vec::new();
    }

    let voters = region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner);
    let mut store_ids: Vec<u64> =
        voters.map(|peer| peer.store_id).filter(|id| unreachable.contains(id)).collect();
    store_ids.sort_unstable();
    store_ids
}

/// Describes unreachable stores, for example as `stores 8 and 11 are not responding`.
pub(super) fn describe_unreachable(stores: impl IntoIterator<Item = u64>) -> String {
    let stores: Vec<String> = stores.into_iter().map(|id| id.to_string()).collect();
    match &stores[..] {
        [only] => format!("store {only} is not responding"),
        [first @ .., last] => format!("stores {} and {last} are not responding", first.join(", ")),
        [] => "all stores are responding".to_string(),
    }
}

#[cfg(test)]
mod tests {
    use skerry_proto::metapb::Peer;

    use super::*;

    const NONE: [u64; 0] = [];

    fn region(peers: &[(u64, PeerRole)]) -> Region {
        let peer = |&(store_id, role): &(u64, PeerRole)| Peer {
            id: store_id + 100,
            store_id,
            role: role.into(),
        };
        Region { peers: peers.iter().map(peer).collect(), ..Region::default() }
    }

    #[test]
    fn a_region_has_no_leader_when_half_of_its_votes_are_gone() {
        use PeerRole::{DemotingVoter, IncomingVoter, Learner, Voter};
        let missing = |peers: &[_], unreachable: &[u64]| {
            stores_blocking_quorum(&region(peers), &unreachable.iter().copied().collect())
        };

        let three = [(1, Voter), (8, Voter), (11, Voter)];
        assert_eq!(missing(&three, &[8]), NONE);
        assert_eq!(missing(&three, &[11, 8, 9]), [8, 11]);
        assert_eq!(missing(&[(1, Voter), (8, Voter)], &[8]), [8]);
        assert_eq!(missing(&[(1, Voter)], &[]), NONE);
        assert_eq!(missing(&[(1, Voter), (8, Learner)], &[8]), NONE, "a learner has no vote");

        // Store 11 replaces store 8: the old and the new voters each need a majority.
        let changing = [(1, Voter), (2, Voter), (8, DemotingVoter), (11, IncomingVoter)];
        assert_eq!(missing(&changing, &[2]), NONE);
        assert_eq!(missing(&changing, &[2, 11]), [2, 11]);
        assert_eq!(missing(&changing, &[8, 11]), NONE);
    }

    #[test]
    fn unreachable_stores_are_described_in_a_sentence() {
        assert_eq!(describe_unreachable([8]), "store 8 is not responding");
        assert_eq!(describe_unreachable([8, 11]), "stores 8 and 11 are not responding");
        assert_eq!(describe_unreachable([1, 8, 11]), "stores 1, 8 and 11 are not responding");
    }
}
