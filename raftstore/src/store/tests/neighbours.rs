//! A raft worker's tracking of other stores.

use std::sync::atomic::Ordering;

use skerry_proto::raft_serverpb::ExtraMessage;

use super::*;
use crate::store::liveness::{LivenessChange, LivenessTracker};

const OTHER: StoreId = StoreId::new(2);

/// The neighbours of a worker on store 1 that shares a region with store 2.
fn neighbours() -> (LivenessTracker, StoreContext, metapb::Region) {
    let store_context = Cluster::new(1, 1).machines[&1].store.store_context().clone();
    let region = metapb::Region { peers: vec![peer(11, 1), peer(12, 2)], ..Default::default() };
    let mut neighbours = LivenessTracker::new(&store_context, 0);
    neighbours.track(&region);
    (neighbours, store_context, region)
}

fn says(incarnation: u64, election_ms: u64) -> ExtraMessage {
    ExtraMessage { incarnation, election_ms, ..ExtraMessage::default() }
}

/// Otherwise a region could fall asleep just before its leader dies, and never wake.
#[test]
fn a_store_that_was_silent_before_is_missed_again_when_a_replica_relies_on_it() {
    let (mut neighbours, _, region) = neighbours();
    let missed_after =
        |neighbours: &mut LivenessTracker| (1..100).find(|_| neighbours.tick().contains(&OTHER));
    let timeout = missed_after(&mut neighbours);
    assert!(timeout.is_some_and(|ticks| ticks > config().election_ticks), "{timeout:?}");
    assert_eq!(missed_after(&mut neighbours), None, "it is told once");
    neighbours.reset_timeouts(&region, |store| store == OTHER);
    assert_eq!(missed_after(&mut neighbours), timeout);
    neighbours.record_heartbeat(OTHER, &says(1, 0));
    assert_eq!(
        (neighbours.ticks_since_message(OTHER), missed_after(&mut neighbours)),
        (0, timeout)
    );
    assert!(neighbours.ticks_since_message(OTHER) > 0);
}

#[test]
fn a_store_that_was_restarted_is_told_from_what_it_said_in_a_former_life() {
    let (mut neighbours, ..) = neighbours();
    let changes = [3, 3, 4, 3, 4, 5].map(|life| neighbours.record_heartbeat(OTHER, &says(life, 0)));
    let restarted = Some(LivenessChange::Restarted);
    assert_eq!(changes, [None, None, restarted, None, None, restarted]);
}

#[test]
fn replicas_that_keep_hibernating_do_not_hide_a_silent_store() {
    let (mut neighbours, _, region) = neighbours();
    let is_noticed = (0..=config().election_ticks).any(|_| {
        neighbours.reset_timeouts(&region, |store| store == OTHER);
        neighbours.tick().contains(&OTHER)
    });
    assert!(is_noticed);
}

/// Leases require the same election timeout on all stores.
#[test]
fn a_store_that_seeks_election_after_another_time_is_counted_once() {
    let (mut neighbours, store_context, _) = neighbours();
    let own = store_context.config.election_ms();
    let counts = [own, own + 100, own + 100, 0, own - 100].map(|election_ms| {
        neighbours.record_heartbeat(OTHER, &says(1, election_ms));
        store_context.counters.election_timeout_mismatches.load(Ordering::Relaxed)
    });
    assert_eq!(counts, [0, 1, 1, 1, 2]);
}
