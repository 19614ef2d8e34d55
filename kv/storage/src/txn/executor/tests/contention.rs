//! The short waits of optimistic requests. The clock stands still.

use std::cell::Cell;
use std::future::{pending, ready};

use super::*;

/// Begins a get of `k`, whose wait for locks ends at once or never.
fn waiting_get(world: &World, ts: Ts, may_wait: bool) -> InFlight<Result<Option<Version>>> {
    let store = world.store.clone();
    begin(async move {
        let context = context();
        let get =
            || store.read(&context, Get { key: key("k"), rules: ReadRules::at(Ts::from(50)) });
        let sleep = |_| async {
            if may_wait {
                pending::<()>().await
            }
        };
        store.contention().retry_while_locked(ts, get, sleep).await
    })
}

#[test]
fn a_read_waits_for_a_small_young_transaction_and_sees_its_commit() {
    let mut world = World::new();
    let is_refused = |mut get| matches!(poll(&mut get), Some(Err(Error::Locked { .. })));
    world.write(put("k", 10, CommitMode::TwoPhase)).unwrap();
    let mut get = waiting_get(&world, Ts::from(50), true);
    assert!(poll(&mut get).is_none());
    assert!(is_refused(waiting_get(&world, Ts::from(50), false)), "its time is over");
    assert!(is_refused(waiting_get(&world, Ts::compose(2_000, 0), true)), "the lock is old");
    world.write(commit("k", 10, 20)).unwrap();
    assert!(poll(&mut get).unwrap().unwrap().is_some());
    world.write(Prewrite { txn_size: 100, ..put("k", 30, CommitMode::TwoPhase) }).unwrap();
    assert!(is_refused(waiting_get(&world, Ts::from(50), true)), "the transaction is large");
}

#[test]
fn conflicts_on_a_key_take_turns_unless_their_transaction_blocks_another() {
    let store = World::new().store;
    let wait_ms = |user: &str| {
        let slept = Cell::new(0);
        let sleep = |time: Duration| {
            slept.set(time.as_millis());
            ready(())
        };
        futures_util::FutureExt::now_or_never(store.contention().throttle_conflict(
            key(user),
            Ts::from(1),
            sleep,
        ))
        .unwrap();
        slept.get()
    };
    assert_eq!(["k", "k", "other", "k"].map(wait_ms), [0, 4, 0, 8]);
    assert_eq!((0..1_000).map(|_| wait_ms("k")).max(), Some(1_000));
    assert!((0..1_000).all(|number| wait_ms(&number.to_string()) == 0));
    assert_eq!(wait_ms("999"), 0, "only so many keys are remembered");

    let same = store.clone();
    let mut turn = begin(async move {
        same.contention().throttle_conflict(key("k"), Ts::from(7), |_| pending()).await
    });
    store.contention().on_status_check(Ts::from(8));
    assert!(poll(&mut turn).is_none());
    store.contention().on_status_check(Ts::from(7));
    assert!(poll(&mut turn).is_some());
}
