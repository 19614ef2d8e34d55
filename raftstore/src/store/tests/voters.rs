//! Which replicas vote after membership changes and crashes.

use super::*;

impl Cluster {
    /// The actor index of a region's apply worker on a store.
    pub(super) fn applier_of(&self, store: u64, region_id: u64) -> usize {
        let store = &self.machines[&store].store;
        let owner = store.store_context().apply_worker_of(RegionId::new(region_id));
        let is_owner = |actor: &usize| matches!(store.actor_at(*actor), Actor::Applier(number) if number == owner);
        (0..store.actor_count()).find(is_owner).expect("every region has one")
    }

    /// Cuts these stores off, and no others.
    pub(super) fn cut_off_only(&mut self, stores: &[u64]) {
        for (store, machine) in &mut self.machines {
            machine.is_cut_off = stores.contains(store);
        }
    }
}

/// Regression: it had persisted the entry after the swap, but not that the swap was committed. The removed voter then
/// elected it as a second leader, and an acknowledged write was lost.
#[test]
fn a_voter_that_crashed_before_it_had_applied_a_swap_does_not_lead_without_the_new_one() {
    let mut cluster = Cluster::with_leader(4, 3);
    let leader = cluster.leader(1).0;
    let behind = leader % 3 + 1;
    let leaving = (leader + 1) % 3 + 1;
    cluster.change(1, &[(ConfChangeType::AddLearnerNode, peer(14, 4))]);
    cluster.run(30);
    cluster.hanging = Some((behind, cluster.applier_of(behind, 1)));
    let swap = [
        (ConfChangeType::AddNode, peer(14, 4)),
        (ConfChangeType::AddLearnerNode, peer(10 + leaving, leaving)),
    ];
    cluster.change(1, &swap);
    cluster.change(1, &[]);
    cluster.run(2);
    cluster.restart(behind);
    cluster.hanging = None;

    cluster.cut_off_only(&[behind, leaving]);
    done(cluster.put(1, "k", "acknowledged"));
    cluster.cut_off_only(&[leader, 4]);
    cluster.run(80);
    let status = cluster.machines[&behind].store.peer_statuses().remove(0);
    assert!(!status.is_leader, "two voters of three have the write, and it leads: {status:?}");

    cluster.cut_off_only(&[]);
    cluster.run(80);
    let leader = cluster.leader(1).0;
    let value = cluster.get(leader, 1, "k", Consistency::Leader);
    assert_eq!(value.as_deref(), Some("acknowledged"));
    assert_eq!(cluster.value_on(behind, "k").as_deref(), Some("acknowledged"));
}

/// Once in the log, it would crash every store that applies it.
#[test]
fn a_change_that_only_a_newer_scheduler_knows_is_refused() {
    let mut cluster = Cluster::with_leader(3, 3);
    let change = ChangePeerRequest { change_type: 7, peer: Some(peer(14, 4)) };
    let request = ChangePeerV2Request { changes: vec![change] };
    let outcome = cluster.admin(1, admin_request::Command::ChangePeerV2(request));
    let Outcome::Refused(Refusal::Admin(reason)) = outcome else { panic!("{outcome:?}") };
    assert!(reason.contains("unknown kind"), "{reason}");
}

/// A vote cast while uninitialised could be lost, by a split or by a restart that finds its predecessor's tombstone.
#[test]
fn a_new_replica_must_be_added_as_a_learner() {
    let mut cluster = Cluster::with_leader(4, 3);
    let leaving = cluster.leader(1).0 % 3 + 1;
    let add = (ConfChangeType::AddNode, peer(14, 4));
    let demote = (ConfChangeType::AddLearnerNode, peer(10 + leaving, leaving));

    for changes in [&[add][..], &[add, demote]] {
        let change = |(kind, peer): &(ConfChangeType, metapb::Peer)| ChangePeerRequest {
            change_type: (*kind).into(),
            peer: Some(*peer),
        };
        let request = ChangePeerV2Request { changes: changes.iter().map(change).collect() };

        let outcome = cluster.admin(1, admin_request::Command::ChangePeerV2(request));
        let Outcome::Refused(Refusal::Admin(reason)) = outcome else { panic!("{outcome:?}") };
        assert!(reason.contains("as a learner first"), "{reason}");
    }
}
