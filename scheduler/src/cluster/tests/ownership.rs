//! Which cluster owns a backup location after restarts, rollbacks and moves.

use std::sync::atomic::{AtomicU64, Ordering};

use skerry_proto::metapb::Store;
use skerry_proto::nodepb::{StoreReport, Watermark};
use skerry_proto::pdpb::StoreStats;
use skerry_proto::types::{StoreId, Ts};

use super::fixture::{Fixture, STORE_IDS, at, store};
use crate::cluster::backups::BackupChange;
use crate::cluster::ownership::{OwnerCheck, OwnerVerdict, StampedObject};
use crate::persist::Change;

const GENERATION: u64 = 50;
/// When all objects are written.
const WRITTEN_MS: u64 = 100_000;

static NEXT_NONCE: AtomicU64 = AtomicU64::new(1);

/// The newest object of a location, if it has any.
type Location = Option<StampedObject>;

fn with_heartbeats(mut fixture: Fixture) -> Fixture {
    for store_id in STORE_IDS {
        let report = Some(StoreReport { generation: GENERATION, ..StoreReport::default() });
        let stats = StoreStats { store_id, report, ..StoreStats::default() };
        fixture.cluster.store_heartbeat(stats, at(0)).unwrap();
    }
    fixture
}

/// Writes an object, or returns the refusal.
fn write(fixture: &mut Fixture, location: &mut Location) -> Result<(), OwnerVerdict> {
    let check = OwnerCheck {
        found: location.iter().cloned().collect(),
        wants_stamp: true,
        nonce: NEXT_NONCE.fetch_add(1, Ordering::Relaxed),
    };
    let verdict = fixture.decide(|cluster| cluster.check_owner(&check)).unwrap();
    let OwnerVerdict::Owner(grant) = verdict else { return Err(verdict) };

    *location =
        Some(StampedObject { stamp: Some(grant.stamp), ts: Ts::compose(WRITTEN_MS, 0).get() });
    Ok(())
}

/// Returns a cluster that has written one object to `location`.
fn owner_of(location: &mut Location) -> Fixture {
    let mut fixture = with_heartbeats(Fixture::new());
    write(&mut fixture, location).unwrap();
    fixture
}

#[test]
fn a_restarted_cluster_keeps_its_locations() {
    let mut rarely_used = Some(StampedObject { stamp: None, ts: 1 });
    let mut fixture = owner_of(&mut rarely_used);

    let mut location = None;
    for _ in 0..20 {
        fixture = fixture.copy();
        assert_eq!(write(&mut fixture, &mut location), Err(OwnerVerdict::TooEarly));
        fixture = with_heartbeats(fixture);
        write(&mut fixture, &mut location).unwrap();
    }
    write(&mut fixture, &mut rarely_used).unwrap();
}

#[test]
fn a_rolled_back_cluster_never_regains_its_location() {
    for includes_memory in [false, true] {
        let mut location = None;
        let mut original = owner_of(&mut location);
        let mut snapshot = with_heartbeats(original.copy());
        if includes_memory {
            *snapshot.cluster.history.own_timeline_mut() =
                *original.cluster.history.own_timeline_mut();
        }
        for _ in 0..3 {
            write(&mut original, &mut location).unwrap();
        }

        // Its numbers reach and pass those of the lost stamps.
        let mut new_location = None;
        for _ in 0..6 {
            assert_eq!(write(&mut snapshot, &mut location), Err(OwnerVerdict::Diverged));
            write(&mut snapshot, &mut new_location).unwrap();
        }

        let mut restarted = with_heartbeats(snapshot.copy());
        assert_eq!(write(&mut restarted, &mut location), Err(OwnerVerdict::Diverged));
    }
}

#[test]
fn a_cluster_on_other_paths_owns_its_location_only_after_a_confirmation() {
    let mut location = None;
    let mut original = owner_of(&mut location);
    assert!(!original.change(BackupChange::ConfirmMove));

    let mut moved = original.copy();
    for id in STORE_IDS {
        moved.install(vec![Change::Store(Store { deploy_path: "/copy".into(), ..store(id) })]);
    }
    for _ in 0..2 {
        moved = with_heartbeats(moved.copy());
        assert_eq!(write(&mut moved, &mut location), Err(OwnerVerdict::Moved));
        write(&mut moved, &mut None).unwrap();
    }

    assert!(moved.change(BackupChange::ConfirmMove));
    write(&mut moved, &mut location).unwrap();
    assert_eq!(write(&mut original, &mut location), Err(OwnerVerdict::Diverged));
}

#[test]
fn a_majority_of_rolled_back_stores_loses_the_location() {
    for (count, expected) in [(1, Ok(())), (2, Err(OwnerVerdict::Diverged))] {
        let mut location = None;
        let mut fixture = owner_of(&mut location);
        for id in 1..=count {
            // An old copy that an operator has accepted registers with generation 0.
            fixture.decide(|cluster| cluster.put_store(Some(store(id)), at(0))).unwrap();
        }

        let mut new_location = None;
        for _ in 0..2 {
            assert_eq!(write(&mut fixture, &mut location), expected);
            write(&mut fixture, &mut new_location).unwrap();
        }
    }
}

#[test]
fn a_rolled_back_scheduler_recalls_only_the_stamps_that_its_stores_have_lived_through() {
    for (timestamp_limit_ms, expected) in
        [(WRITTEN_MS, Ok(())), (WRITTEN_MS / 2, Err(OwnerVerdict::Diverged))]
    {
        let mut location = None;
        let mut original = owner_of(&mut location);
        let mut old_copy = with_heartbeats(original.copy());
        write(&mut original, &mut location).unwrap();
        write(&mut with_heartbeats(original.copy()), &mut location).unwrap();
        assert_eq!(write(&mut old_copy, &mut location), Err(OwnerVerdict::Diverged));

        let watermark = Some(Watermark { timestamp_limit_ms, ..Watermark::default() });
        let report = StoreReport { watermark, ..StoreReport::default() };
        let alarm =
            old_copy.decide(|cluster| cluster.recover_from_stale_copy(StoreId::new(1), &report));
        assert!(alarm.unwrap().is_some());

        for _ in 0..2 {
            assert_eq!(write(&mut old_copy, &mut location), expected);
        }
    }
}

#[test]
fn claims_takeovers_and_refusals_are_not_routine() {
    let is_routine = |fixture: &mut Fixture, location: &Location| {
        let found = location.iter().cloned().collect();
        let check = OwnerCheck { found, wants_stamp: true, nonce: u64::MAX };
        check.is_routine(&fixture.cluster.check_owner(&check).unwrap())
    };
    let mut own = None;
    let mut fixture = owner_of(&mut own);
    let mut foreign = None;
    owner_of(&mut foreign);

    assert!(is_routine(&mut fixture, &own));
    assert!(!is_routine(&mut fixture, &None));
    assert!(!is_routine(&mut fixture, &foreign));

    // A new leader has no timeline yet.
    *fixture.cluster.history.own_timeline_mut() = None;
    assert!(!is_routine(&mut fixture, &own));
}
