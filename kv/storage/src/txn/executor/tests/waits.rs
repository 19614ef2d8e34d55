//! A waiter proceeds as soon as it can, however the lock is released and whatever other waiters do with their turn.

use super::scheduler_waits::ManualTimers;
use super::*;

/// Releases transaction 10's lock on `k`.
type End = fn(&mut World);

const ENDS: [(&str, End); 10] = [
    ("given up", |world| world.write(unlock("k", 10)).unwrap()),
    ("rolled back", |world| {
        world.write(Rollback { keys: vec![key("k")], start_ts: Ts::from(10) }).unwrap();
    }),
    ("cleaned up", |world| {
        let start_ts = Ts::from(10);
        let current_ts = Ts::ZERO;
        world.write(Cleanup { key: key("k"), start_ts, current_ts }).unwrap();
    }),
    ("found dead", |world| {
        world.write(CheckTxnStatus { current_ts: Ts::MAX, ..status_of("k", 10) }).unwrap();
    }),
    ("found dead by its pessimistic lock", |world| {
        let status = CheckTxnStatus { current_ts: Ts::MAX, ..status_of("k", 10) };
        world.write(CheckTxnStatus { resolving_pessimistic_lock: true, ..status }).unwrap();
    }),
    ("missed by its primary key", |world| {
        world.write(CheckSecondaryLocks { keys: vec![key("k")], start_ts: Ts::from(10) }).unwrap();
    }),
    ("resolved", |world| {
        let start_ts = Ts::from(10);
        let commit_ts = Ts::ZERO;
        world.write(ResolveLockLite { keys: vec![key("k")], start_ts, commit_ts }).unwrap();
    }),
    ("searched for", |world| {
        let store = world.store.clone();
        let ends = [(Ts::from(10), Ts::ZERO)].into();
        let walk =
            begin(
                async move { store.run_region_command(&context(), ResolveRegion::new(ends)).await },
            );
        world.finish(walk).unwrap();
    }),
    ("committed", |world| {
        let prewrite =
            Prewrite { for_update_ts: Ts::from(10), ..put("k", 10, CommitMode::TwoPhase) };
        world.write(prewrite).unwrap();
        world.write(commit("k", 10, 20)).unwrap();
    }),
    ("committed in one phase", |world| {
        let prewrite =
            Prewrite { for_update_ts: Ts::from(10), ..put("k", 10, CommitMode::OnePhase) };
        let going = world.begin(prewrite);
        assert_eq!(world.scheduler.answer(100), 1);
        world.finish(going).unwrap();
    }),
];

#[test]
fn a_waiter_gets_its_turn_however_the_lock_has_gone() {
    for (how, end) in ENDS {
        let mut world = World::new();
        assert!(matches!(world.lock(lock("k", 10, 10), None), Ok(LockOutcome::Done(_))));
        let mut waiting = world.wait(lock("k", 11, 11));
        assert!(poll(&mut waiting).is_none());
        end(&mut world);
        assert!(poll(&mut waiting).is_some(), "it was {how}, and the waiter was not woken");
    }
}

/// A waiter gets its turn but does not take the lock.
#[test]
fn a_key_that_stays_free_wakes_the_next_waiter() {
    let mut world = World::new();
    let if_exists = || PessimisticLock { lock_only_if_exists: true, ..lock("a", 11, 11) };
    let both = || {
        let keys = vec![(key("a"), false), (key("b"), false)];
        PessimisticLock { keys, ..lock("a", 12, 12) }
    };
    assert!(matches!(world.lock(lock("a", 10, 10), None), Ok(LockOutcome::Done(_))));
    assert!(matches!(world.lock(lock("b", 9, 9), None), Ok(LockOutcome::Done(_))));
    let mut first = world.wait(if_exists());
    let mut second = world.wait(both());
    let mut third = world.wait(lock("a", 13, 13));
    world.write(unlock("a", 10)).unwrap();

    let turn = poll(&mut first).expect("the lock is gone");
    assert!(matches!(world.lock(if_exists(), Some(turn)), Err(Error::WriteConflict(_))));
    let turn = poll(&mut second).expect("it was not locked");
    let elsewhere = world.lock(both(), Some(turn));
    assert!(matches!(elsewhere, Ok(LockOutcome::Wait { .. })), "it has all its locks or none");
    assert!(poll(&mut third).is_some(), "the second one waits for another key by now");
}

/// A waiter gets its turn, but an optimistic transaction takes the key first.
#[test]
fn a_lock_that_another_one_has_taken_meanwhile_wakes_no_waiter() {
    let mut world = World::new();
    assert!(matches!(world.lock(lock("k", 10, 10), None), Ok(LockOutcome::Done(_))));
    let mut first = world.wait(lock("k", 11, 11));
    let mut second = world.wait(lock("k", 13, 13));
    world.write(unlock("k", 10)).unwrap();
    world.write(put("k", 12, CommitMode::TwoPhase)).unwrap();

    let turn = poll(&mut first).expect("the lock is gone");
    let Ok(LockOutcome::Wait { wait, .. }) = world.lock(lock("k", 11, 11), Some(turn)) else {
        panic!("12 has it");
    };
    let mut again = begin(wait.turn());
    assert!(poll(&mut again).is_none() && poll(&mut second).is_none(), "it would ask for ever");
    assert!(matches!(world.lock(lock("m", 13, 13), None), Ok(LockOutcome::Done(_))));
    let cycle = world.lock(lock("m", 12, 12), None);
    assert!(matches!(cycle, Err(Error::Deadlock(_))), "13 waits for 12 by now");
}

fn forced(start_ts: u64) -> PessimisticLock {
    PessimisticLock { force: true, ..lock("k", start_ts, start_ts) }
}

#[test]
fn a_new_request_does_not_overtake_a_woken_waiter() {
    let mut world = World::new();
    world.lock(forced(10), None).map(drop).unwrap();
    let mut waiting = world.wait(forced(11));

    // The newcomer is next in line for the latch, ahead of the waiter.
    let _release = world.begin(unlock("k", 10));
    let mut newcomer = world.begin_lock(forced(12), None);
    assert!(world.writer.flush());
    assert!(poll(&mut newcomer).is_none() && !world.writer.flush(), "it leaves the free key alone");

    let turn = poll(&mut waiting).expect("the lock is gone");
    assert!(matches!(world.lock(forced(11), Some(turn)), Ok(LockOutcome::Done(_))));
    assert!(matches!(poll(&mut newcomer), Some(Ok(LockOutcome::Wait { .. }))));
}

#[test]
fn a_new_request_proceeds_when_the_woken_waiter_is_gone() {
    let mut world = World::new();
    world.lock(forced(10), None).map(drop).unwrap();
    let waiting = world.wait(forced(11));
    world.write(unlock("k", 10)).unwrap();

    let newcomer = world.begin_lock(forced(12), None);
    drop(waiting);
    assert!(matches!(world.finish(newcomer), Ok(LockOutcome::Done(_))));
}

/// Returns a world in which transaction 11 has just got its second conflict at `k`, and 13 waits behind it.
fn after_second_conflict(timers: Arc<ManualTimers>) -> (World, InFlight<LockTurn>) {
    let mut world = World::new();
    world.store = Arc::new(world.store_over(world.storage.clone()).with_runtime(timers));
    let conflict_behind = |world: &mut World, holder| {
        world.lock(lock("k", holder, holder), None).map(drop).unwrap();
        let mut first = world.wait(lock("k", 11, 11));
        let second = world.wait(lock("k", 13, 13));
        world.write(unlock("k", holder)).unwrap();
        let conflict = world.lock(lock("k", 11, 11), poll(&mut first));
        assert!(matches!(conflict, Err(Error::WriteConflict(_))));
        second
    };

    let is_passed_on = poll(&mut conflict_behind(&mut world, 10)).is_some();
    assert!(is_passed_on, "nothing shows yet that transaction 11 will come back");
    let mut second = conflict_behind(&mut world, 12);
    assert!(poll(&mut second).is_none(), "the turn is kept");
    (world, second)
}

#[test]
fn a_transaction_that_retries_after_conflicts_keeps_its_turn() {
    let timers = Arc::new(ManualTimers::default());
    let (mut world, mut second) = after_second_conflict(timers.clone());
    let mut newcomer = world.begin_lock(lock("k", 14, 14), None);

    assert!(matches!(world.lock(lock("k", 11, 15), None), Ok(LockOutcome::Done(_))));
    assert!(matches!(poll(&mut newcomer), Some(Ok(LockOutcome::Wait { .. }))));
    timers.expire();
    assert!(poll(&mut second).is_none(), "the key is locked");
}

#[test]
fn a_kept_turn_passes_on_if_the_retry_does_not_come() {
    let timers = Arc::new(ManualTimers::default());
    let (_world, mut second) = after_second_conflict(timers.clone());
    timers.expire();
    assert!(poll(&mut second).is_some());
}
