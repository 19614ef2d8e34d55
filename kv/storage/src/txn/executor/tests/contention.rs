//! The short waits of optimistic requests. The clock stands still.

use std::future::pending;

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

/// Begins to wait for a turn at `user`. No timer ever fires.
fn waiting_loser(world: &World, user: &str) -> InFlight<()> {
    let store = world.store.clone();
    let key = key(user);
    begin(async move {
        store.contention().wait_for_turn(&key, Ts::from(1), Duration::MAX, |_| pending()).await
    })
}

#[test]
fn only_repeated_conflicts_queue_and_only_on_so_many_keys() {
    let world = World::new();
    let waits = |user: &str| poll(&mut waiting_loser(&world, user)).is_none();
    assert_eq!(["k", "k", "other", "k"].map(waits), [false, true, false, true]);
    assert!(!(0..1_000).any(|number| waits(&number.to_string())));
    assert!(waits("0"));
    assert!(!waits("999"));
}
