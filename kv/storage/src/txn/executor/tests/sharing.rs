//! Waiting on shared locks: which requests join, which are woken, and resolving many holders at once.

use super::*;
use crate::txn::commands::pessimistic_lock::{LockMode, SHARED_HOLDERS_MAX};

fn share(start_ts: u64) -> PessimisticLock {
    PessimisticLock { mode: LockMode::SHARED, ..lock("k", start_ts, start_ts) }
}

fn shared_by(holders: impl IntoIterator<Item = u64>) -> World {
    let mut world = World::new();
    for start_ts in holders {
        assert!(
            matches!(world.lock(share(start_ts), None), Ok(LockOutcome::Done(_))),
            "{start_ts}"
        );
    }
    world
}

/// Returns the holders of `k`, as reported to a client.
fn holders(world: &mut World) -> Vec<u64> {
    let refused = world.lock(PessimisticLock { no_wait: true, ..lock("k", 999, 999) }, None);
    let info = refused.err().and_then(|error| error.to_wire().unwrap().locked).expect("locked");
    assert_eq!(info.lock_version, info.shared_lock_infos[0].lock_version, "for older clients");
    info.shared_lock_infos.iter().map(|holder| holder.lock_version).collect()
}

#[test]
fn a_writer_waits_for_all_holders_and_no_new_one_overtakes_it() {
    let mut world = shared_by([11, 10]);
    let writer = PessimisticLock { force: true, ..lock("k", 12, 12) };
    let mut waiting = world.wait(writer.clone());
    let mut latecomer = world.wait(share(13));

    assert!(matches!(world.lock(share(11), None), Ok(LockOutcome::Done(_))), "a holder asks again");
    assert_eq!(holders(&mut world), [10, 11]);

    world.write(unlock("k", 10)).unwrap();
    let Ok(LockOutcome::Wait { wait, .. }) = world.lock(writer.clone(), poll(&mut waiting)) else {
        panic!("one holder is left");
    };

    world.write(unlock("k", 11)).unwrap();
    let turn = poll(&mut begin(wait.turn())).expect("the key is free");
    assert!(matches!(world.lock(writer, Some(turn)), Ok(LockOutcome::Done(_))));
    assert!(poll(&mut latecomer).is_none());
}

#[test]
fn shared_lock_requests_do_not_block_each_other_after_the_writer_has_given_up() {
    let mut world = shared_by([10]);
    let writer = world.wait(lock("k", 11, 11));
    let _behind_it = world.wait(share(12));
    drop(writer);
    assert!(matches!(world.lock(share(13), None), Ok(LockOutcome::Done(_))));
}

#[test]
fn all_shared_lock_waiters_proceed_when_the_writer_has_ended() {
    let mut world = World::new();
    world.lock(lock("k", 10, 10), None).map(drop).unwrap();
    let sharers = [11, 12, 13].map(|ts| PessimisticLock { force: true, ..share(ts) });
    let waits = sharers.clone().map(|sharer| world.wait(sharer));
    world.write(unlock("k", 10)).unwrap();
    for (sharer, mut wait) in sharers.into_iter().zip(waits) {
        let turn = poll(&mut wait).expect("the one before has passed it on");
        assert!(matches!(world.lock(sharer, Some(turn)), Ok(LockOutcome::Done(_))));
    }
}

#[test]
fn a_cycle_through_a_younger_holder_is_found_when_the_older_one_has_ended() {
    let mut world = shared_by([10, 11]);
    world.lock(lock("other", 12, 12), None).map(drop).unwrap();
    let mut writer = world.wait(lock("k", 12, 12));
    let _holder = world.wait(lock("other", 11, 11));
    world.write(unlock("k", 10)).unwrap();
    let turn = poll(&mut writer).expect("a holder has gone");
    assert!(matches!(world.lock(lock("k", 12, 12), Some(turn)), Err(Error::Deadlock(_))));
}

#[test]
fn shared_lock_holders_are_limited_and_one_command_resolves_many() {
    let last = SHARED_HOLDERS_MAX as u64;
    let mut world = shared_by(1..=last);
    drop(world.wait(share(last + 1)));
    let store = world.store.clone();
    let ends = (2..last).map(|ts| (Ts::from(ts), Ts::ZERO)).collect();
    let walk =
        begin(async move { store.run_region_command(&context(), ResolveRegion::new(ends)).await });
    world.finish(walk).unwrap();
    assert_eq!(holders(&mut world), [1, last]);
}
