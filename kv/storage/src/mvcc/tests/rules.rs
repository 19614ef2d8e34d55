//! Which locks block a read.

use super::*;

fn lock() -> Lock {
    Lock::new(LockKind::Put, Bytes::from_static(b"k"), Ts::from(10), 0)
}

fn check_lock(rules: &ReadRules, lock: Lock) -> LockCheck {
    rules.check_lock(&Key::from_user_key(b"k"), &lock).unwrap()
}

#[test]
fn a_lock_blocks_reads_that_its_owner_could_still_commit_below() {
    let at = |ts| ReadRules::at(Ts::from(ts));

    assert_eq!(check_lock(&at(9), lock()), LockCheck::Ignore, "it began later");
    assert_eq!(check_lock(&at(10), lock()), LockCheck::Blocked);

    let pushed = Lock { min_commit_ts: Ts::from(20), ..lock() };
    assert_eq!(check_lock(&at(19), pushed.clone()), LockCheck::Ignore, "it will commit later");
    assert_eq!(check_lock(&at(20), pushed), LockCheck::Blocked);

    for kind in [LockKind::Lock, LockKind::Pessimistic] {
        assert_eq!(
            check_lock(&at(20), Lock { kind, ..lock() }),
            LockCheck::Ignore,
            "it changes nothing"
        );
    }
    let delete = Lock { kind: LockKind::Delete, ..lock() };
    assert_eq!(check_lock(&at(20), delete.clone()), LockCheck::Blocked);

    let unlocked = ReadRules { isolation: Isolation::ReadCommitted, ..at(20) };
    assert_eq!(check_lock(&unlocked, delete), LockCheck::Ignore);
}

#[test]
fn a_reader_is_not_blocked_by_a_lock_that_it_knows_is_resolved_or_committed() {
    let resolved =
        ReadRules { resolved_locks: [Ts::from(10)].into(), ..ReadRules::at(Ts::from(20)) };
    assert_eq!(check_lock(&resolved, lock()), LockCheck::Ignore);
    let committed =
        ReadRules { committed_locks: [Ts::from(10)].into(), ..ReadRules::at(Ts::from(20)) };
    assert_eq!(check_lock(&committed, lock()), LockCheck::ReadThrough);
    let other = Lock { start_ts: Ts::from(11), ..lock() };
    assert_eq!(check_lock(&resolved, other.clone()), LockCheck::Blocked);
    assert_eq!(check_lock(&committed, other), LockCheck::Blocked);
}

#[test]
fn a_read_at_the_maximum_timestamp_ignores_an_uncommitted_primary_lock() {
    let newest = ReadRules::at(Ts::MAX);
    assert_eq!(check_lock(&newest, lock()), LockCheck::Ignore);
    let secondary = Lock { primary: Bytes::from_static(b"other"), ..lock() };
    assert_eq!(check_lock(&newest, secondary), LockCheck::Blocked, "its primary may be committed");
    let asynchronous = Lock { use_async_commit: true, ..lock() };
    assert_eq!(check_lock(&newest, asynchronous), LockCheck::Blocked, "it may be committed itself");
    assert_eq!(check_lock(&newest, Lock { one_phase: true, ..lock() }), LockCheck::Blocked);
}
