//! When a replica accepts that it was removed, and what it leaves behind.

use super::*;

/// A removal notice from a replica that claims to know the membership at `conf_ver`.
pub(super) fn tombstone(to: metapb::Peer, conf_ver: u64) -> RaftMessage {
    RaftMessage {
        region_id: 1,
        from_peer: Some(peer(99, 9)),
        to_peer: Some(to),
        region_epoch: Some(metapb::RegionEpoch { conf_ver, version: 1 }),
        is_tombstone: true,
        ..RaftMessage::default()
    }
}

/// A wrong removal would destroy its data, including acknowledged writes.
#[test]
fn a_replica_accepts_a_tombstone_only_from_a_newer_configuration() {
    let mut cluster = Cluster::with_leader(3, 3);
    done(cluster.put(1, "a", "1"));
    let (leader, status) = cluster.leader(1);
    let member = peer(10 + leader % 3 + 1, leader % 3 + 1);
    let known = status.region.epoch().conf_ver;

    // It receives the next configuration, which includes it, but does not apply it.
    cluster.stop_applying(member.store_id, 1);
    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
    cluster.run(4);

    for conf_ver in [0, known, known + 1] {
        cluster.machine(member.store_id).store.receive(tombstone(member, conf_ver));
        cluster.settle();
        let status = cluster.machines[&member.store_id].store.peer_statuses().remove(0);
        assert!(!status.is_destroying, "tombstone of configuration {conf_ver}: {status:?}");
    }

    cluster.hanging = None;
    cluster.machine(member.store_id).store.receive(tombstone(member, known + 2));
    cluster.settle();
    assert_eq!(cluster.replicas(member.store_id), Vec::<String>::new());
    assert_eq!(cluster.value_on(member.store_id, "a"), None);
}

#[test]
fn a_removed_replica_leaves_only_its_tombstone() {
    let mut cluster = Cluster::with_leader(3, 3);
    done(cluster.put(1, "a", "1"));
    let store = cluster.leader(1).0 % 3 + 1;
    let removed = peer(10 + store, store);
    let to_it = |sent: &&RaftMessage| sent.to_peer == Some(removed);
    let late: Vec<RaftMessage> = cluster.sent_messages.iter().filter(to_it).cloned().collect();

    let change = cluster.begin_admin(1, change_one(ConfChangeType::RemoveNode, removed));
    cluster.settle();
    done(change.try_recv().expect("it is applied"));

    let left = |cluster: &Cluster| {
        let machine = &cluster.machines[&store];
        let start = crate::engine::keys::region_state(1);
        let end = crate::engine::keys::region_state(2);
        let view = machine.engine.view();
        let mut states = 0;
        for family in ColumnFamily::ALL {
            let mut cursor = view.cursor(family, &Default::default()).expect("in memory");
            let mut standing = cursor.seek_to_first().expect("in memory");
            while standing {
                let is_state = (&start[..]..&end[..]).contains(&cursor.key());
                let is_own = cursor.key() == crate::engine::keys::STORE_INCARNATION;
                assert!(is_state || is_own, "{family} {:?}", cursor.key());
                states += usize::from(is_state);
                standing = cursor.next().expect("in memory");
            }
        }
        let logs = machine.log.regions().expect("in memory");
        (states, logs, machine.store.peer_statuses().len())
    };

    assert_eq!(left(&cluster), (1, Vec::new(), 0), "it has its end behind it");

    // Neither late messages nor a power loss revive it.
    for message in late {
        cluster.machine(store).store.receive(message);
    }
    cluster.settle();
    assert_eq!(left(&cluster), (1, Vec::new(), 0));

    cluster.restart(store);
    cluster.run(30);
    assert_eq!(left(&cluster), (1, Vec::new(), 0));
}

/// Its data may be gone, and its keys may be another region's by now.
#[test]
fn a_leader_that_learns_of_its_removal_serves_no_lease_read() {
    let mut cluster = Cluster::with_leader(3, 3);
    done(cluster.put(1, "a", "1"));
    let (leader, status) = cluster.leader(1);
    let context = cluster.context(1);
    assert_eq!(cluster.read_by_lease(leader, &context, "a").as_deref(), Some("1"));
    // Its destruction starts but cannot finish.
    cluster.stop_applying(leader, 1);
    let removal = tombstone(status.peer, status.region.epoch().conf_ver + 1);
    cluster.machine(leader).store.receive(removal);
    cluster.settle();
    assert_eq!(cluster.value_on(leader, "a").as_deref(), Some("1"));
    assert_eq!(cluster.read_by_lease(leader, &context, "a"), None);
}
