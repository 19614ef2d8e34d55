//! Stores that exchange heartbeats, but fail the [checks](crate::shared::store_check) of their peers.

use std::sync::atomic::Ordering;

use skerry_proto::raft_serverpb::CheckState;

use super::*;
use crate::message::external::CheckRequest;

/// An idle store is checked within this many ticks, and a fault is confirmed.
const DETECTION_TICKS: usize = 350;

impl Cluster {
    /// Runs while the checks for which `fails(checker, checked)` holds fail. Returns all checks that were made.
    fn run_checks(&mut self, ticks: usize, fails: impl Fn(u64, u64) -> bool) -> Vec<CheckRequest> {
        let mut requests = Vec::new();
        for _ in 0..ticks {
            self.run(1);
            for (checker, machine) in &mut self.machines {
                for request in machine.store.take_check_requests() {
                    let failure = fails(*checker, request.store_id.get()).then_some("a fault");
                    machine.store.handle().report_check(request, failure);
                    requests.push(request);
                }
            }
        }
        requests
    }

    /// Returns what `observer` reports to the scheduler about the checks of `store`.
    fn reported_check(&self, observer: u64, store: u64) -> (CheckState, Option<String>) {
        let links = self.machines[&observer].store.handle().link_stats();
        let link = links.into_iter().find(|link| link.store_id.get() == store).unwrap();
        (link.check_state, link.check_failure)
    }
}

/// As with an expired certificate, the store also fails every check that it makes.
#[test]
fn a_store_that_fails_its_check_leads_nothing_until_it_passes() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (sick, [one, other]) = cluster.leader_and_followers();
    let fails = |checker, checked| checker == sick || checked == sick;

    cluster.run_checks(DETECTION_TICKS, fails);
    let (leader, status) = cluster.leader(1);
    assert_ne!(leader, sick);
    assert_eq!(cluster.reported_check(one, sick), (CheckState::Evicted, Some("a fault".into())));

    // Its own failures to reach another store are not held against that one.
    let own_check = CheckRequest { store_id: StoreId::new(other), number: 0, bytes: 0 };
    for _ in 0..5 {
        cluster.machine(sick).store.handle().report_check(own_check, Some("a fault"));
    }
    assert_eq!(cluster.reported_check(sick, other), (CheckState::Passing, None));

    let request = TransferLeaderRequest { peer: Some(peer(10 + sick, sick)), peers: Vec::new() };
    let outcome = cluster.admin(1, admin_request::Command::TransferLeader(request));
    assert!(matches!(outcome, Outcome::Refused(_)));
    assert_eq!(cluster.leader(1).1.term, status.term);

    cluster.run_checks(150, |_, _| false);
    assert_eq!(cluster.reported_check(one, sick), (CheckState::Passing, None));
    cluster.hand_over(1, sick);
}

/// Its log is the longest, so it would also win every election in which it took part.
#[test]
fn an_evicted_leader_that_cannot_transfer_steps_down_and_does_not_campaign() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (sick, before) = cluster.leader(1);
    cluster.appends_lost_from = Some(sick);
    let _unanswered = cluster.begin_put(1, "a", "1");

    cluster.run_checks(DETECTION_TICKS, |_, checked| checked == sick);
    let (leader, status) = cluster.leader(1);
    assert_ne!(leader, sick);
    assert!(status.term <= before.term + 2, "{status:?}");
    done(cluster.put(1, "a", "2"));

    // Whenever the region has no leader, the evicted replica leaves the election to the others.
    let counters = cluster.machines[&sick].store.handle().counters();
    let won_before = counters.elections_won.load(Ordering::Relaxed);
    for _ in 0..20 {
        cluster.muted = Some(1);
        drop(cluster.begin_put(1, "a", "3"));
        cluster.run_checks(40, |_, checked| checked == sick);
        cluster.muted = None;
        cluster.run_checks(60, |_, checked| checked == sick);
    }
    assert_eq!(counters.elections_won.load(Ordering::Relaxed), won_before);
}

#[test]
fn a_fault_of_most_stores_moves_no_leader() {
    // The fault begins at different times between two checks.
    for delay in [0, 80, 160, 240] {
        for is_shared_by_all in [false, true] {
            let mut cluster = Cluster::with_leader(3, 3);
            let (leader, [_, healthy]) = cluster.leader_and_followers();
            let term = cluster.leader(1).1.term;
            cluster.run_checks(delay, |_, _| false);
            cluster.machines[&leader].store.handle().report_client_activity();

            let fails = |_, checked| is_shared_by_all || checked != healthy;
            cluster.run_checks(2 * DETECTION_TICKS, fails);
            assert_eq!(cluster.leader(1).1.term, term);
            assert_eq!(cluster.reported_check(healthy, leader).0, CheckState::Failing);
        }
    }
}

#[test]
fn an_evicted_store_keeps_a_region_that_needs_it() {
    let mut cluster = Cluster::with_leader(5, 3);
    let (sick, [dead, _]) = cluster.leader_and_followers();
    // The other two stores take part through a region of their own.
    cluster.split(1, "m", 2);
    for store in [4, 5] {
        cluster.change(2, &[(ConfChangeType::AddLearnerNode, peer(90 + store, store))]);
        cluster.run(10);
    }
    cluster.machine(dead).is_cut_off = true;

    cluster.run_checks(DETECTION_TICKS, |_, checked| checked == sick);
    assert_eq!(cluster.reported_check(4, sick).0, CheckState::Evicted);
    assert_eq!(cluster.leader(1).0, sick);
}

#[test]
fn neither_one_checker_nor_occasional_failures_evict_a_store() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, [checker, _]) = cluster.leader_and_followers();
    let term = cluster.leader(1).1.term;

    for _ in 0..5 {
        cluster.machines[&leader].store.handle().report_client_activity();
        cluster.run_checks(30, |_, checked| checked == leader);
        cluster.run_checks(150, |_, _| false);
    }
    cluster.run_checks(2 * DETECTION_TICKS, |from, to| (from, to) == (checker, leader));

    assert_eq!(cluster.leader(1).1.term, term);
    let reported = cluster.reported_check(checker, leader);
    assert_eq!(reported, (CheckState::Passing, Some("a fault".into())), "the link is at fault");
}

#[test]
fn an_idle_store_is_checked_rarely_however_many_peers_it_has() {
    for stores in [3, 9] {
        let mut cluster = Cluster::with_leader(stores, stores);
        cluster.run_checks(50, |_, _| false);

        let requests = cluster.run_checks(1_000, |_, _| false);
        let count = requests.iter().filter(|request| request.store_id.get() == 1).count();
        assert!((3..=4).contains(&count), "{count} checks in 100 s, with {stores} stores");
    }
}
