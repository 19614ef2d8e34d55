//! A replica that was offline while all the peers it knows were replaced.
use std::collections::BTreeSet;

use super::*;

impl Cluster {
    /// Replaces a replica other than the leader.
    fn exchange(&mut self, leaving: metapb::Peer, coming: metapb::Peer) {
        self.change(1, &[(ConfChangeType::AddLearnerNode, coming)]);
        self.run(30);
        self.change(1, &[(ConfChangeType::AddNode, coming)]);
        self.change(1, &[(ConfChangeType::RemoveNode, leaving)]);
        self.run(30);
    }

    fn lead_from(&mut self, transferee: metapb::Peer) {
        let request =
            TransferLeaderRequest { peer: Some(transferee), ..TransferLeaderRequest::default() };
        done(self.admin(1, admin_request::Command::TransferLeader(request)));
        self.run(10);
        assert_eq!(self.leader(1).0, transferee.store_id);
    }
}

/// Regression: it queried removed replicas on stores that held newer ones, and got no reply.
#[test]
fn a_replica_that_knows_only_former_members_learns_of_its_removal() {
    let mut cluster = Cluster::with_leader(5, 3);
    cluster.machine(3).is_cut_off = true;
    cluster.run(60);
    cluster.exchange(peer(13, 3), peer(14, 4));

    // Stores 1 and 2 get other replicas in the place of those that store 3 knows.
    cluster.lead_from(peer(14, 4));
    for store in [1, 2] {
        cluster.exchange(peer(10 + store, store), peer(30 + store, 5));
        cluster.exchange(peer(30 + store, 5), peer(20 + store, store));
    }

    cluster.machine(3).is_cut_off = false;
    assert_eq!(cluster.replicas(3).len(), 1);

    cluster.run(100);
    assert_eq!(cluster.replicas(3), Vec::<String>::new());

    let members: BTreeSet<u64> =
        cluster.leader(1).1.region.peers.iter().map(|peer| peer.id).collect();
    assert_eq!(members, BTreeSet::from([14, 21, 22]));
}

/// Regression: it asked forever, and blocked every new region from its range on that store.
#[test]
fn a_replica_whose_known_stores_are_gone_learns_of_its_removal_from_the_scheduler() {
    let mut cluster = Cluster::with_leader(6, 3);
    cluster.machine(3).is_cut_off = true;
    cluster.run(60);

    cluster.exchange(peer(13, 3), peer(14, 4));
    cluster.lead_from(peer(14, 4));
    cluster.exchange(peer(11, 1), peer(15, 5));
    cluster.exchange(peer(12, 2), peer(16, 6));

    cluster.machine(1).is_cut_off = true;
    cluster.machine(2).is_cut_off = true;
    cluster.machine(3).store.take_orphaned();

    cluster.machine(3).is_cut_off = false;
    // Three times the interval at which it queries its peers.
    cluster.run(120);
    assert_eq!(cluster.replicas(3).len(), 1, "no peer has replied");

    let region = cluster.leader(1).1.region;
    let orphaned = cluster.machine(3).store.take_orphaned();
    let [replica] = orphaned[..] else { panic!("{orphaned:?}") };
    let former = metapb::Region { peers: vec![peer(13, 3)], ..metapb::Region::clone(&region) };
    assert_eq!(replica.tombstone_if_removed(&former), None, "it is a member");
    let verdict = replica.tombstone_if_removed(&region).expect("it is none");

    cluster.machine(3).store.receive(verdict);
    cluster.run(10);
    assert_eq!(cluster.replicas(3), Vec::<String>::new());
}

/// Its former peers' stores are up, but hold only tombstones for the region.
#[test]
fn a_replica_whose_known_stores_have_left_the_region_learns_of_its_removal_from_their_tombstones() {
    let mut cluster = Cluster::with_leader(6, 3);
    cluster.machine(3).is_cut_off = true;
    cluster.run(60);
    cluster.exchange(peer(13, 3), peer(14, 4));
    cluster.lead_from(peer(14, 4));
    cluster.exchange(peer(11, 1), peer(15, 5));
    cluster.exchange(peer(12, 2), peer(16, 6));
    cluster.run(60);
    assert_eq!([1, 2].map(|store| cluster.replicas(store).len()), [0, 0]);
    cluster.machine(3).is_cut_off = false;
    cluster.run(60);
    assert_eq!(cluster.replicas(3), Vec::<String>::new());
}

/// Regression: after a merge and a split, other regions may have all keys that a stale replica knows, while its region
/// lives on. Its tombstone then made every member believe that the region was gone.
#[test]
fn the_schedulers_verdict_by_range_ends_one_replica_and_not_its_region() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, status) = cluster.leader(1);
    let stale = leader % 3 + 1;

    let region_epoch = Some(metapb::RegionEpoch { conf_ver: 1, version: 9 });
    let successor = metapb::Region { id: 7, region_epoch, ..metapb::Region::default() };
    let orphan = OrphanedPeer { region_id: RegionId::new(1), peer: peer(10 + stale, stale) };
    let verdict =
        orphan.tombstone_if_superseded(&status.region, &[successor]).expect("all keys are taken");

    cluster.machine(stale).store.receive(verdict);
    cluster.run(60);

    let counts = [1, 2, 3].map(|store| cluster.replicas(store).len());
    assert_eq!(counts, [1, 2, 3].map(|store| usize::from(store != stale)));
    done(cluster.put(1, "a", "1"));
}
