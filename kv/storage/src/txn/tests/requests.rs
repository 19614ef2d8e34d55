//! Request fields take effect: they reach the locks that other clients read, and decide what is rejected.

use skerry_proto::kvrpcpb::{Action, CheckTxnStatusRequest};

use super::*;
use crate::mvcc::tests::drawing::{locks, records};
use crate::mvcc::{Changes, Lock, LockKind, RecordKind, WriteRecord};

/// A prewrite with defaults for all other fields.
pub(super) fn prewrite(
    mutations: Vec<Mutation>,
    start_ts: Ts,
    commit_mode: CommitMode,
) -> Prewrite {
    Prewrite {
        primary: mutations[0].key.user_key().expect("keys are whole"),
        mutations,
        start_ts,
        ttl_ms: 3_000,
        txn_size: 1,
        for_update_ts: Ts::ZERO,
        min_commit_ts: Ts::ZERO,
        max_commit_ts: Ts::ZERO,
        assertion_level: AssertionLevel::Off,
        commit_mode,
    }
}

fn put(user: &str, value: &str) -> Vec<Mutation> {
    vec![Mutation::new(key(user), MutationOp::Put(Bytes::copy_from_slice(value.as_bytes())))]
}

/// A lock request for `k`, with a different primary key.
pub(super) fn reserve(start_ts: Ts) -> PessimisticLock {
    PessimisticLock {
        keys: vec![(key("k"), false)],
        primary: Bytes::from_static(b"p"),
        start_ts,
        ttl_ms: 4_000,
        for_update_ts: Ts::from(12),
        min_commit_ts: Ts::from(13),
        return_values: false,
        check_existence: false,
        lock_only_if_exists: false,
        force: false,
        no_wait: false,
        mode: Default::default(),
    }
}

#[test]
fn a_stored_lock_has_every_field_of_its_request() {
    let world = World::new();
    let start_ts = Ts::from(10);
    let only_lock = |world: &World| locks(&world.engine).remove(0).1;

    world.write(&reserve(start_ts)).expect("the key is free");
    let reserved = Lock {
        for_update_ts: Ts::from(12),
        min_commit_ts: Ts::from(13),
        ..Lock::new(LockKind::Pessimistic, Bytes::from_static(b"p"), start_ts, 4_000)
    };
    assert_eq!(only_lock(&world), reserved);

    let request = Prewrite {
        primary: Bytes::from_static(b"p"),
        ttl_ms: 5_000,
        txn_size: 7,
        for_update_ts: Ts::from(15),
        min_commit_ts: Ts::from(16),
        ..prewrite(put("k", "v"), start_ts, CommitMode::TwoPhase)
    };
    world.write(&request).expect("it has the key");
    let written = Lock {
        txn_size: 7,
        for_update_ts: Ts::from(15),
        min_commit_ts: Ts::from(16),
        short_value: Some(Bytes::from_static(b"v")),
        ..Lock::new(LockKind::Put, Bytes::from_static(b"p"), start_ts, 5_000)
    };
    assert_eq!(only_lock(&world), written);
}

/// Checks, at `k`, the status of the transaction that started at 1000.0.
fn ask(world: &World, request: CheckTxnStatusRequest) -> Result<TxnStatus> {
    let request = CheckTxnStatusRequest { lock_ts: Ts::compose(1_000, 0).get(), ..request };
    world.write(&CheckTxnStatus::from_request(key("k"), &request)).map(|(status, _)| status)
}

#[test]
fn a_status_check_follows_the_options_of_its_request() {
    let start_ts = Ts::compose(1_000, 0);
    let dead = Ts::compose(9_000, 0).get();
    let plain = CheckTxnStatusRequest::default;
    let prewritten = |way: CommitMode| {
        let world = World::new();
        let min_commit_ts = start_ts.next();
        let command = Prewrite { min_commit_ts, ..prewrite(put("k", "v"), start_ts, way) };
        world.write(&command).expect("the key is free");
        world
    };
    let reserved = || {
        let world = World::new();
        let command = PessimisticLock { for_update_ts: start_ts, ..reserve(start_ts) };
        world.write(&command).expect("the key is free");
        world
    };
    let rolled_back = |status: Result<TxnStatus>, by: Action| {
        assert_eq!(status.expect("it is answered"), TxnStatus::RolledBack(by));
    };

    let request = CheckTxnStatusRequest { current_ts: dead, ..plain() };
    rolled_back(ask(&prewritten(CommitMode::TwoPhase), request), Action::TtlExpireRollback);
    let request = CheckTxnStatusRequest { rollback_if_not_exist: true, ..plain() };
    rolled_back(ask(&World::new(), request), Action::LockNotExistRollback);
    let met = CheckTxnStatusRequest { resolving_pessimistic_lock: true, ..plain() };
    let request = CheckTxnStatusRequest { current_ts: dead, ..met.clone() };
    rolled_back(ask(&reserved(), request), Action::TtlExpirePessimisticRollback);
    let request = CheckTxnStatusRequest { force_sync_commit: true, current_ts: dead, ..plain() };
    rolled_back(
        ask(&prewritten(CommitMode::Async(Vec::new())), request),
        Action::TtlExpireRollback,
    );

    let request = CheckTxnStatusRequest { verify_is_primary: true, ..met };
    assert!(matches!(ask(&reserved(), request), Err(Error::PrimaryMismatch { .. })));
    let reader = Ts::compose(1_500, 0);
    let request = CheckTxnStatusRequest { caller_start_ts: reader.get(), ..plain() };
    let status = ask(&prewritten(CommitMode::TwoPhase), request).expect("it is answered");
    let TxnStatus::Alive { lock, is_pushed: true } = status else { panic!("{status:?}") };
    assert_eq!(lock.min_commit_ts, reader.next(), "the reader goes on before it");
}

/// No command should leave such a lock. But one that did would block readers and garbage collection forever.
#[test]
fn a_lock_beside_its_own_commit_does_not_roll_the_transaction_back() {
    let start_ts = Ts::from(10);
    let commit_ts = Ts::from(11);
    let with_stray = |kind| {
        let world = World::new();
        let mut changes = Changes::new();
        changes.put_record(
            &key("k"),
            commit_ts,
            &WriteRecord::new(RecordKind::Delete, start_ts, None),
        );
        changes.put_lock(&key("k"), &Lock::new(kind, "k".into(), start_ts, 0));
        world.apply(changes.into_batch());
        world
    };
    let world = with_stray(LockKind::Delete);
    let request = CheckTxnStatusRequest { lock_ts: 10, current_ts: u64::MAX, ..Default::default() };
    let (status, _) = world.write(&CheckTxnStatus::from_request(key("k"), &request)).unwrap();
    assert_eq!((status, locks(&world.engine)), (TxnStatus::Committed(commit_ts), Vec::new()));

    let check = CheckSecondaryLocks { keys: vec![key("k")], start_ts };
    for kind in [LockKind::Pessimistic, LockKind::Delete] {
        let (status, _) = with_stray(kind).write(&check).unwrap();
        assert_eq!(status, SecondaryLocksStatus::Committed(commit_ts), "{kind:?}");
    }

    let world = with_stray(LockKind::Delete);
    world.write(&ResolveLockLite { keys: vec![key("k")], start_ts, commit_ts: Ts::ZERO }).unwrap();
    assert_eq!((locks(&world.engine).len(), records(&world.engine).len()), (0, 1));
}

/// Clients recognize a rollback by a zero TTL and a zero commit timestamp.
#[test]
fn clients_can_distinguish_every_transaction_status() {
    let on_wire = |status: TxnStatus| {
        let wire = status.to_wire(&Bytes::from_static(b"k"));
        (wire.lock_ttl, wire.commit_version, wire.action())
    };
    let lock = Lock::new(LockKind::Put, Bytes::from_static(b"k"), Ts::from(10), 3_000);
    let alive = |is_pushed| TxnStatus::Alive { lock: Box::new(lock.clone()), is_pushed };
    assert_eq!(on_wire(alive(true)), (3_000, 0, Action::MinCommitTsPushed));
    assert_eq!(on_wire(alive(false)), (3_000, 0, Action::NoAction));
    assert_eq!(on_wire(TxnStatus::Committed(Ts::from(15))), (0, 15, Action::NoAction));
    let rolled_back = TxnStatus::RolledBack(Action::TtlExpireRollback);
    assert_eq!(on_wire(rolled_back), (0, 0, Action::TtlExpireRollback));
}

/// The pessimistic transaction has locked its rows, so the other must yield. A zero TTL keeps the client from waiting.
#[test]
fn only_an_optimistic_transaction_waits_for_a_lock_that_its_prewrite_meets() {
    let world = World::new();
    world.write(&prewrite(put("k", "v"), Ts::from(20), CommitMode::TwoPhase)).expect("it is free");
    for (for_update_ts, ttl_ms) in [(Ts::ZERO, 3_000), (Ts::from(15), 0)] {
        let late = prewrite(put("k", "v"), Ts::from(10), CommitMode::TwoPhase);
        let (answer, _) = world
            .write(&Prewrite { for_update_ts, ..late })
            .expect("a lock is a result, not an error");
        let PrewriteResult::Locked(in_the_way) = answer else { panic!("another one has the key") };
        assert!(matches!(&in_the_way[..], [Error::Locked { lock, .. }] if lock.ttl_ms == ttl_ms));
    }
}

/// The whole reply would have to be held in memory.
#[test]
fn an_oversized_response_is_refused_and_one_with_fewer_keys_is_not() {
    let world = World::new();
    for user in ["a", "b", "c"] {
        let command = prewrite(put(user, &"v".repeat(400)), Ts::from(5), CommitMode::OnePhase);
        world.write(&command).expect("the key is free");
    }

    let rules = || ReadRules::at(Ts::from(20));
    let batch = |users: &[&str]| -> Result<usize> {
        let keys = users.iter().map(|user| key(user)).collect();
        let found =
            world.read(BatchGet { keys, rules: rules(), response_bytes_max: 1_000 })?.entries;
        Ok(found.len())
    };
    let scan = |limit: usize| -> Result<usize> {
        let mut scan = Scan::new(Bytes::new(), Bytes::new(), limit, rules());
        scan.response_bytes_max = 1_000;
        Ok(world.read(scan)?.entries.len())
    };

    for (fewer, all) in [(batch(&["a", "c"]), batch(&["a", "b", "c"])), (scan(2), scan(3))] {
        assert!(matches!(fewer, Ok(2)));
        let Err(Error::Other(error)) = all else { panic!("more than there is space for") };
        assert!(matches!(*error, crate::Error::ResponseTooLarge { .. }), "{error}");
    }
}
