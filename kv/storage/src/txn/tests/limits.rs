//! Commands are charged for all that they build, and long reads give the same in slices as at once.

use skerry_proto::kvrpcpb::CheckTxnStatusRequest;

use super::requests::{prewrite, reserve};
use super::*;
use crate::account::with_keyspace_account;
use crate::mvcc::Lock;
use crate::storage::read_pool::{SLICE_BYTES, SLICE_KEYS, SLICE_PAIRS};
use crate::txn::commands::export::Export;

fn numbered(count: usize) -> Vec<Key> {
    (0..count).map(|number| key(&format!("{number:05}"))).collect()
}

fn change(keys: &[Key], change: &MutationOp, start_ts: u64, way: CommitMode) -> Prewrite {
    let mutations = keys.iter().map(|key| Mutation::new(key.clone(), change.clone()));
    prewrite(mutations.collect(), Ts::from(start_ts), way)
}

fn batch_get(keys: &[Key]) -> BatchGet {
    BatchGet {
        keys: keys.to_vec(),
        rules: ReadRules::at(Ts::from(20)),
        response_bytes_max: usize::MAX,
    }
}

fn scan_all() -> Scan {
    Scan::new(Bytes::new(), Bytes::new(), usize::MAX, ReadRules::at(Ts::from(20)))
}

#[track_caller]
fn assert_takes_30_kib<T>(command: impl Fn() -> Result<T>) {
    assert!(with_keyspace_account(1, 1 << 20, &command).is_ok());
    let Err(Error::Other(error)) = with_keyspace_account(1, 30 << 10, command) else {
        panic!("it is not charged")
    };
    assert!(matches!(*error, crate::Error::ResponseTooLarge { .. }), "{error}");
}

#[test]
fn values_are_charged_to_the_memory_budget() {
    let world = World::new();
    let keys = [key("k")];
    world
        .write(&change(&keys, &MutationOp::Put(vec![7; 40 << 10].into()), 5, CommitMode::OnePhase))
        .unwrap();
    assert_takes_30_kib(|| world.read(Get { key: key("k"), rules: ReadRules::at(Ts::from(20)) }));
    assert_takes_30_kib(|| world.read(batch_get(&keys)));
    assert_takes_30_kib(|| world.read(scan_all()));
    assert_takes_30_kib(|| crate::txn::commands::mvcc_info::by_key(&world.view(), &keys[0]));
    assert_takes_30_kib(|| {
        world.decide(&PessimisticLock { return_values: true, ..reserve(Ts::from(10)) })
    });
}

#[test]
fn many_or_large_locks_are_charged_to_the_memory_budget() {
    for (count, way) in
        [(100, CommitMode::TwoPhase), (1, CommitMode::Async(vec![vec![7; 1 << 10].into(); 40]))]
    {
        let world = World::new();
        let keys = numbered(count);
        world.write(&change(&keys, &MutationOp::Delete, 5, way)).unwrap();

        assert_takes_30_kib(|| world.read(batch_get(&keys)));
        assert_takes_30_kib(|| world.read(scan_all()));
        assert_takes_30_kib(|| {
            world.read(ScanLock::new(Ts::from(20), Bytes::new(), Bytes::new(), 0))
        });
        assert_takes_30_kib(|| {
            world.decide(&change(&keys, &MutationOp::Delete, 9, CommitMode::TwoPhase))
        });
        assert_takes_30_kib(|| {
            world.decide(&CheckSecondaryLocks { keys: keys.clone(), start_ts: Ts::from(5) })
        });
    }
}

/// Returns an async commit of `key` whose list of secondary keys takes about 1 MiB.
fn with_long_list(key: &Key) -> Prewrite {
    let way = CommitMode::Async(vec![vec![7; 1 << 10].into(); 1_000]);
    change(std::slice::from_ref(key), &MutationOp::Delete, 5, way)
}

#[test]
fn a_long_list_of_secondary_keys_is_only_in_the_status_of_its_transaction() {
    let world = World::new();
    let key = key("k");
    let assert_is_abridged = || {
        let Err(Error::Locked { lock, .. }) =
            world.read(Get { key: key.clone(), rules: ReadRules::at(Ts::from(20)) })
        else {
            panic!("the key is locked")
        };
        assert_eq!((lock.use_async_commit, lock.secondaries.len()), (true, 0));
        let found = world.read(ScanLock::new(Ts::from(20), Bytes::new(), Bytes::new(), 0)).unwrap();
        assert_eq!(found[0].1.secondaries.len(), 0);
        let export = Export { rules: ReadRules::at(Ts::from(20)), ..Export::default() };
        assert_eq!(world.read(export).unwrap().locks[0].secondaries.len(), 0);
    };
    // First in memory, then stored.
    let mut effect = world.decide(&with_long_list(&key)).unwrap();
    assert_is_abridged();
    world.apply(std::mem::take(&mut effect.batch));
    drop(effect);
    assert_is_abridged();

    // Without the list, a lock resolver would commit a transaction that may have failed.
    let primary = key.clone();
    let start_ts = Ts::from(5);
    world
        .write(&TxnHeartBeat { primary, start_ts, ttl_ms: 9_000, min_commit_ts: Ts::ZERO })
        .unwrap();
    let request = CheckTxnStatusRequest { lock_ts: 5, current_ts: 20, ..Default::default() };
    let (status, _) = world.write(&CheckTxnStatus::from_request(key, &request)).unwrap();
    assert_eq!(status.to_wire(&"k".into()).lock_info.unwrap().secondaries.len(), 1_000);
}

#[test]
fn locks_with_long_lists_are_resolved_a_few_at_a_time() {
    let world = World::new();
    for key in numbered(12) {
        world.write(&with_long_list(&key)).unwrap();
    }
    // A faulty client's secondary locks have lists too, which must not keep them from being checked.
    let check = CheckSecondaryLocks { keys: numbered(12), start_ts: Ts::from(5) };
    assert!(with_keyspace_account(1, 4 << 20, || world.decide(&check)).is_ok());
    let search = ResolveRegion::new([(Ts::from(5), Ts::ZERO)].into());
    assert_eq!(world.walk(search).unwrap(), 3);
}

#[test]
fn a_long_primary_key_is_charged_for_each_lock_and_leaves_room_for_fewer_holders() {
    let world = World::new();
    let primary = Bytes::from(vec![7; Lock::BYTES_MAX / 8]);

    let locks = change(&numbered(10), &MutationOp::Delete, 5, CommitMode::TwoPhase);
    assert_takes_30_kib(|| {
        world.decide(&Prewrite { primary: primary.slice(..4_000), ..locks.clone() })
    });

    let joins = |ts: &u64| {
        let shared = PessimisticLock {
            primary: primary.clone(),
            mode: LockMode::SHARED,
            ..reserve(Ts::from(*ts))
        };
        matches!(world.write(&shared).unwrap().0, PessimisticLockResult::Done(_))
    };
    assert_eq!((1..12).take_while(joins).count(), 8);
}

/// Returns the number of slices, and the keys found.
fn sliced(
    world: &World,
    read: impl ReadCommand<Output = crate::txn::commands::get::PairsResult>,
) -> (usize, Vec<Key>) {
    let mut slice = read.into_sliced(world.view());
    let (slices, pairs) = (1..100).find_map(|count| Some((count, slice().unwrap()?))).unwrap();
    (slices, pairs.entries.into_iter().map(|(key, _)| key).collect())
}

#[test]
fn long_reads_go_on_where_their_last_slice_has_ended_even_among_deleted_keys() {
    let world = World::new();
    let mut keys = numbered(3 * SLICE_PAIRS);
    world.write(&change(&keys, &MutationOp::Put("v".into()), 5, CommitMode::OnePhase)).unwrap();
    let deleted = keys.split_off(2 * SLICE_PAIRS - 10);
    world.write(&change(&deleted, &MutationOp::Delete, 10, CommitMode::OnePhase)).unwrap();

    assert_eq!(sliced(&world, batch_get(&keys)), (2 * SLICE_PAIRS / SLICE_KEYS, keys.clone()));

    for (reverse, step) in [(false, 1), (false, 7), (true, 1), (true, 7)] {
        let mut scan = scan_all();
        (scan.reverse, scan.sample_step) = (reverse, step);
        let mut expected = keys.clone();
        if reverse {
            expected.reverse();
        }

        // Later scans jump over the deleted keys.
        let slices = if (reverse, step) == (false, 1) { 4 } else { 3 };
        assert_eq!(sliced(&world, scan), (slices, expected.into_iter().step_by(step).collect()));
    }
}

#[test]
fn a_large_value_ends_its_slice() {
    let world = World::new();
    let keys = numbered(2);
    world
        .write(&change(
            &keys,
            &MutationOp::Put(vec![7; SLICE_BYTES].into()),
            5,
            CommitMode::OnePhase,
        ))
        .unwrap();
    assert_eq!(sliced(&world, batch_get(&keys)), (2, keys.clone()));
    assert_eq!(sliced(&world, scan_all()), (3, keys));
}
