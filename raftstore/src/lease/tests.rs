//! The rules of the lease protocol, one at a time.

use skerry_proto::metapb::PeerRole;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const LEADER_STORE: StoreId = StoreId::new(1);

fn heartbeat(incarnation: u64, seconds: u32) -> Heartbeat {
    Heartbeat { incarnation, sent_at: seconds * SECOND }
}

/// Returns the grant for a heartbeat that was sent after `seconds`, and acknowledged much later.
fn grant(epoch: Epoch, seconds: u32) -> Grant {
    let mut grant = Grant::default();
    let heartbeat = heartbeat(1, seconds);
    let acknowledgement = Acknowledgement { heartbeat, epoch, duration: SECOND };
    assert!(!grant.on_acknowledgement(acknowledgement, 2, 60 * SECOND), "it has restarted");
    assert!(grant.on_acknowledgement(acknowledgement, 1, 60 * SECOND));
    grant
}

#[test]
fn support_that_has_ended_never_revives_a_promise() {
    let mut support = Support::new(1, SECOND);
    support.on_heartbeat(heartbeat(1, 0), Duration::ZERO);
    let mut promise = Promise::default();
    promise.on_request(6, LEADER_STORE, support.epoch().unwrap(), support.epoch());

    support.expire(SECOND / 2);
    assert!(promise.holds(|_| support.epoch()));
    support.expire(SECOND);
    support.on_heartbeat(heartbeat(1, 1), SECOND);
    assert!(support.epoch().is_some() && !promise.holds(|_| support.epoch()));
}

#[test]
fn a_restart_of_the_supported_store_starts_an_epoch_that_late_heartbeats_do_not_end() {
    let mut support = Support::new(1, SECOND);
    support.on_heartbeat(heartbeat(1, 9), Duration::ZERO);
    let first = support.epoch();
    support.on_heartbeat(heartbeat(2, 0), Duration::ZERO);
    assert!(support.epoch() > first);
    assert!(!support.on_heartbeat(heartbeat(1, 10), Duration::ZERO));
}

#[test]
fn withdrawn_support_runs_out_despite_heartbeats() {
    let mut support = Support::new(1, SECOND);
    support.on_heartbeat(heartbeat(1, 0), Duration::ZERO);
    support.withdraw();
    support.on_heartbeat(heartbeat(1, 1), SECOND);
    assert!(support.epoch().is_some());
    support.expire(SECOND);
    assert_eq!(support.epoch(), None);
    assert!(support.on_heartbeat(heartbeat(1, 2), 2 * SECOND));
}

#[test]
fn late_messages_neither_release_a_promise_nor_renew_a_released_one() {
    let epoch = Epoch(7);
    let mut promise = Promise::default();
    promise.on_request(6, LEADER_STORE, epoch, Some(epoch));
    promise.release(5);
    assert_eq!(promise.epoch_in(6), Some(epoch));
    promise.release(6);
    promise.on_request(6, LEADER_STORE, epoch, Some(epoch));
    assert_eq!(promise.term(), None);
}

#[test]
fn a_lease_needs_both_majorities_of_a_joint_configuration_and_counts_from_the_request() {
    use PeerRole::{DemotingVoter, IncomingVoter, Learner, Voter};
    let peers = (1..)
        .zip([Voter, DemotingVoter, IncomingVoter, Learner])
        .map(|(id, role)| metapb::Peer { id, store_id: id, role: role.into() })
        .collect();
    let region = metapb::Region { peers, ..Default::default() };
    let epoch = Epoch(7);
    let grant_of = |store: StoreId| grant(epoch, u32::try_from(store.get()).unwrap());
    let expiry = |lease: &Lease| lease.expires_at(&region, PeerId::new(1), grant_of);

    let mut lease = Lease::default();
    lease.on_promise(PeerId::new(4), epoch);
    lease.on_promise(PeerId::new(3), epoch);
    lease.on_promise(PeerId::new(2), Epoch(6));
    assert_eq!(expiry(&lease), None);
    lease.on_promise(PeerId::new(2), epoch);
    assert_eq!(expiry(&lease), Some(Duration::from_millis(2_900)));
    lease.revoke();
    assert_eq!(expiry(&lease), None);
}
