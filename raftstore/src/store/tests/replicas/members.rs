//! Which membership changes a leader refuses, which members may lead, and where a new replica may be created.

use super::*;

const ADD: ConfChangeType = ConfChangeType::AddNode;
const LEARN: ConfChangeType = ConfChangeType::AddLearnerNode;
const REMOVE: ConfChangeType = ConfChangeType::RemoveNode;

impl Cluster {
    /// Why a change of one member is refused.
    fn refuses(&mut self, kind: ConfChangeType, peer: metapb::Peer) -> Refusal {
        match self.admin(1, change_one(kind, peer)) {
            Outcome::Refused(refusal) => refusal,
            other => panic!("{kind:?} of {peer}: {other:?}"),
        }
    }

    fn transfer_to(&mut self, peers: Vec<metapb::Peer>) -> Outcome<AdminResult> {
        let request = TransferLeaderRequest { peer: None, peers };
        self.admin(1, admin_request::Command::TransferLeader(request))
    }
}

/// The region would have no leader, or one without a vote.
#[test]
fn a_leader_neither_removes_nor_demotes_itself() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (_, status) = cluster.leader(1);
    for kind in [REMOVE, LEARN] {
        let refusal = cluster.refuses(kind, status.peer);
        assert!(matches!(refusal, Refusal::Admin(_)), "{refusal:?}");
    }
    assert_eq!(cluster.leader(1).1.region, status.region);
}

/// It counts for the quorum at once and could acknowledge nothing for as long as the snapshot takes.
#[test]
fn a_learner_that_needs_a_snapshot_gets_no_vote() {
    let mut cluster = Cluster::with_leader(4, 3);
    cluster.cut_off_only(&[4]);
    cluster.change(1, &[(LEARN, peer(14, 4))]);
    cluster.put_twenty("k");
    cluster.cut_log(1);

    let refusal = cluster.refuses(ADD, peer(14, 4));
    assert!(
        matches!(&refusal, Refusal::Admin(reason) if reason.contains("snapshot")),
        "{refusal:?}"
    );

    cluster.cut_off_only(&[]);
    cluster.run(30);
    cluster.change(1, &[(ADD, peer(14, 4))]);
}

/// A region that has lost its quorum cannot even be changed any more.
#[test]
fn a_membership_change_needs_a_responsive_majority_of_the_remaining_voters() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, status) = cluster.leader(1);
    let [silent, alive] =
        [leader % 3 + 1, (leader + 1) % 3 + 1].map(|store| peer(10 + store, store));
    cluster.cut_off_only(&[silent.store_id]);
    cluster.run(60);
    let refusal = cluster.refuses(REMOVE, alive);
    assert!(matches!(refusal, Refusal::Busy(_)), "{refusal:?}");
    cluster.change(1, &[(REMOVE, silent)]);
    let (now, after) = cluster.leader(1);
    assert_eq!((now, after.region.peers.len(), after.term), (leader, 2, status.term));
    done(cluster.put(1, "a", "1"));
}

#[test]
fn leadership_is_transferred_to_the_voter_with_the_longest_log() {
    let mut cluster = Cluster::with_leader(4, 3);
    cluster.change(1, &[(LEARN, peer(14, 4))]);
    cluster.run(30);
    let leader = cluster.leader(1).0;
    let [behind, close] =
        [leader % 3 + 1, (leader + 1) % 3 + 1].map(|store| peer(10 + store, store));

    let refused = cluster.transfer_to(vec![peer(14, 4)]);
    assert!(matches!(refused, Outcome::Refused(Refusal::Admin(_))), "a learner: {refused:?}");

    cluster.cut_off_only(&[behind.store_id]);
    for number in 0..200 {
        drop(cluster.begin_put(1, &format!("k{number}"), "v"));
        cluster.settle();
    }
    let refused = cluster.transfer_to(vec![behind]);
    assert!(matches!(refused, Outcome::Refused(Refusal::Admin(_))), "far behind: {refused:?}");

    cluster.cut_off_only(&[]);
    cluster.run(10);

    cluster.cut_off_only(&[behind.store_id]);
    done(cluster.put(1, "a", "1"));
    done(cluster.transfer_to(vec![behind, close, behind]));
    cluster.run(5);
    assert_eq!(cluster.leader(1).0, close.store_id);
}

/// The transfer target is asked only once, and the leader accepts no writes meanwhile.
#[test]
fn a_transferee_with_unapplied_entries_leads_as_soon_as_it_has_applied_them() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let transferee = peer(10 + leader % 3 + 1, leader % 3 + 1);
    cluster.stop_applying(transferee.store_id, 1);
    done(cluster.put(1, "a", "1"));
    cluster.run(ELECTION_TICKS);
    done(cluster.transfer_to(vec![transferee]));
    assert_eq!(cluster.leader(1).0, leader, "the transferee is busy");
    cluster.hanging = None;
    cluster.settle();
    assert_eq!(cluster.leader(1).0, transferee.store_id);
}

/// Raft lets a demoted leader keep leading, so its followers would never elect another.
#[test]
fn a_leader_that_is_demoted_in_a_joint_change_steps_down() {
    let mut cluster = Cluster::with_leader(4, 3);
    cluster.change(1, &[(LEARN, peer(14, 4))]);
    cluster.run(30);
    let (former, status) = cluster.leader(1);

    cluster.change(1, &[(ADD, peer(14, 4)), (LEARN, status.peer)]);
    cluster.change(1, &[]);
    cluster.run(30);

    let (now, status) = cluster.leader(1);
    assert_ne!(now, former);
    assert_eq!(
        status.region.peer_on_store(StoreId::new(former)).map(metapb::Peer::role),
        Some(PeerRole::Learner)
    );
    done(cluster.put(1, "a", "1"));
}

/// The leader must send the region's range, or the new replica would appear to overlap its neighbours forever.
#[test]
fn a_new_replica_is_created_between_two_neighbours() {
    let mut cluster = Cluster::with_leader(4, 3);
    cluster.split_at(1, vec!["g".into(), "p".into()], 2);
    done(cluster.put(3, "h", "middle"));
    for region_id in [2, 1, 3] {
        let id = if region_id == 1 { 14 } else { 10 * region_id + 4 };
        cluster.change(region_id, &[(LEARN, peer(id, 4))]);
        cluster.run(10);
    }
    assert_eq!(cluster.replicas(4).len(), 3, "{:?}", cluster.replicas(4));
    assert_eq!(cluster.value_on(4, "h").as_deref(), Some("middle"));
}
