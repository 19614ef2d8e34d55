//! Probes stores directly to find the unreachable ones, and the regions that have lost their quorum as a result.
//!
//! The scheduler notices a dead store only after several missed heartbeats, and a user may ask sooner than that.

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
    let answers = join_all(stores.iter().map(|store| is_serving(&store.address))).await;
    let silent = stores.iter().zip(answers).filter(|(_, answers)| !answers);
    silent.map(|(store, _)| store.id).collect()
}

/// Returns as much of a listed store as it takes to reach it.
pub(super) fn to_store_meta(store: &StoreMetadata) -> Store {
    let address = store.address.clone();
    let status_address = store.status_address.clone();
    Store { id: store.id, address, status_address, ..Store::default() }
}

async fn is_serving(address: &str) -> bool {
    let asked = async {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
        let channel = dialer().connect(&endpoint).await.ok()?;
        match HealthClient::new(channel).check(HealthCheckRequest::default()).await {
            Ok(answer) => Some(answer.into_inner().status() == ServingStatus::Serving),
            Err(status) => Some(status.code() == Code::Unimplemented),
        }
    };
    matches!(tokio::time::timeout(PROBE_TIMEOUT, asked).await, Ok(Some(true)))
}

/// If the region has lost its quorum, returns the stores of its unreachable voters. Otherwise returns none.
pub(super) fn stores_blocking_quorum(region: &Region, silent: &BTreeSet<u64>) -> Vec<u64> {
    let lacks_majority = |other_voters: PeerRole| {
        let votes = |role| role == PeerRole::Voter || role == other_voters;
        let voters = region.peers.iter().filter(|peer| votes(peer.role()));
        let gone = voters.clone().filter(|peer| silent.contains(&peer.store_id)).count();
        gone > 0 && voters.count() <= 2 * gone
    };
    // A joint configuration needs a majority of both the old and the new voters.
    let is_stuck =
        [PeerRole::IncomingVoter, PeerRole::DemotingVoter].into_iter().any(lacks_majority);
    let voters = region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner);
    let mut missing: Vec<u64> =
        voters.map(|peer| peer.store_id).filter(|id| is_stuck && silent.contains(id)).collect();
    missing.sort_unstable();
    missing
}

/// `store 8 is not responding`, `stores 8 and 11 are not responding`.
pub(super) fn describe_unreachable(stores: impl IntoIterator<Item = u64>) -> String {
    let stores: Vec<String> = stores.into_iter().map(|id| id.to_string()).collect();
    match &stores[..] {
        [only] => format!("store {only} is not responding"),
        [first @ .., last] => format!("stores {} and {last} are not responding", first.join(", ")),
        [] => "all stores answer".to_string(),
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
        let missing = |peers: &[_], silent: &[u64]| {
            stores_blocking_quorum(&region(peers), &silent.iter().copied().collect())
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
    fn silent_stores_are_told_in_a_sentence() {
        assert_eq!(describe_unreachable([8]), "store 8 is not responding");
        assert_eq!(describe_unreachable([8, 11]), "stores 8 and 11 are not responding");
        assert_eq!(describe_unreachable([1, 8, 11]), "stores 1, 8 and 11 are not responding");
    }
}
