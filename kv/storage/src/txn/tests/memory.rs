//! The ordering of reads against async and one-phase commits, including on real threads.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use skerry_raftstore::message::external::ReadGuard as _;

use super::*;
use crate::mvcc::{Lock, LockKind};
use crate::txn::commands::read_index::ReadIndex;

fn lock(start: u64) -> Lock {
    let primary = Bytes::from_static(b"a");
    Lock { use_async_commit: true, ..Lock::new(LockKind::Put, primary, Ts::from(start), 0) }
}

#[test]
fn a_commit_timestamp_lies_above_every_read_before_it() {
    let concurrency = ConcurrencyManager::new();
    concurrency.raise_max_ts(Ts::from(50));
    concurrency.raise_max_ts(Ts::from(40));
    concurrency.raise_max_ts(Ts::MAX);
    assert_eq!(
        concurrency.max_ts(),
        Ts::from(50),
        "the newest is no timestamp, and none goes back"
    );

    let publish = |lock: Lock, at_least: u64, max: u64| {
        concurrency.publish(vec![(key("a"), lock)], Ts::from(at_least), Ts::from(max))
    };
    let at =
        |published: Option<MemoryLockGuard>| published.map(|published| published.min_commit_ts());

    assert_eq!(at(publish(lock(10), 11, 0)), Some(Ts::from(51)));
    assert_eq!(at(publish(lock(60), 61, 0)), Some(Ts::from(61)), "and above its start");
    let promised = Lock { min_commit_ts: Ts::from(70), ..lock(10) };
    assert_eq!(at(publish(promised, 11, 0)), Some(Ts::from(70)), "and not below its promise");
    assert_eq!(at(publish(lock(10), 11, 51)), Some(Ts::from(51)));
    assert_eq!(at(publish(lock(10), 11, 50)), None, "the client allows no such timestamp");

    let rules = ReadRules::at(Ts::from(90));
    assert!(concurrency.check_key(&key("a"), &rules).is_ok(), "all of them were dropped");
}

#[test]
fn a_published_lock_is_met_by_keys_and_ranges_until_it_is_dropped() {
    let concurrency = ConcurrencyManager::new();
    let locks = vec![(key("b"), lock(10)), (key("d"), lock(10))];
    let published = concurrency.publish(locks, Ts::from(11), Ts::ZERO).expect("no bound");

    let before = ReadRules::at(Ts::from(10));
    let after = ReadRules::at(Ts::from(11));
    assert!(concurrency.check_key(&key("b"), &before).is_ok(), "it commits later");
    assert!(matches!(concurrency.check_key(&key("b"), &after), Err(Error::Locked { .. })));
    assert!(concurrency.check_key(&key("c"), &after).is_ok());
    let newest = ReadRules::at(Ts::MAX);
    assert!(concurrency.check_key(&key("b"), &newest).is_err(), "it may be committed already");

    let range = |from, to| encode_range(from, to);
    assert!(concurrency.check_range(&range(b"a", b"b"), &after).is_ok(), "the end is outside");
    assert!(concurrency.check_range(&range(b"a", b"c"), &after).is_err());
    assert!(concurrency.check_range(&range(b"c", b""), &after).is_err());
    assert!(concurrency.check_range(&range(b"e", b""), &after).is_ok());
    assert_eq!(concurrency.locks_in(&range(b"", b"")).len(), 2);

    drop(published);
    assert!(concurrency.check_range(&range(b"", b""), &after).is_ok());
}

#[test]
fn a_read_at_another_replica_waits_for_what_may_commit_below_it_and_lifts_all_that_follow() {
    let concurrency = ConcurrencyManager::new();
    let publish = |user: &str, start: u64| {
        let published = concurrency.publish(vec![(key(user), lock(start))], Ts::ZERO, Ts::ZERO);
        published.expect("no bound")
    };
    let region = |start: &[u8], end: &[u8]| metapb::Region {
        start_key: encode_bytes(start).into(),
        end_key: encode_bytes(end).into(),
        ..metapb::Region::default()
    };

    concurrency.raise_max_ts(Ts::from(14));
    let published = publish("c", 10);
    assert!(!concurrency.prepare(&region(b"b", b"d"), 15), "it commits at 15 and is in no log");
    assert!(concurrency.prepare(&region(b"b", b"d"), 14), "it commits later");
    assert!(concurrency.prepare(&region(b"d", b"e"), 15), "it is in another region");

    drop(published);
    assert!(concurrency.prepare(&region(b"b", b"d"), 30));
    assert_eq!(publish("d", 20).min_commit_ts(), Ts::from(31));
}

/// The old value of `m` is the newest that any view shows, and the new one may be committed already.
#[test]
fn every_kind_of_read_meets_the_lock_of_a_commit_in_flight() {
    let world = World::new();
    let put = |users: &[&str], start: u64| {
        let put = |user: &&str| Mutation::new(key(user), MutationOp::Put("v".into()));
        let mutations = users.iter().map(put).collect();
        let start_ts = Ts::from(start);
        requests::prewrite(mutations, start_ts, CommitMode::OnePhase)
    };

    world.write(&put(&["a", "m", "w"], 5)).expect("there is no conflict");
    let under_way = world.decide(&put(&["m"], 10)).expect("there is no conflict");

    let rules = || ReadRules::at(Ts::from(20));
    let scan = |limit: usize, reverse: bool| {
        let mut scan = Scan::new(Bytes::new(), Bytes::new(), limit, rules());
        scan.reverse = reverse;
        world.read(scan).map(|scanned| scanned.entries.len())
    };
    let batch = |users: &[&str]| {
        let keys = users.iter().map(|user| key(user)).collect();
        world.read(BatchGet { keys, rules: rules(), response_bytes_max: 1_000 }).map(drop)
    };
    let index = |start: &'static str, end: &'static str| {
        let range =
            skerry_proto::kvrpcpb::KeyRange { start_key: start.into(), end_key: end.into() };
        world.read(ReadIndex { rules: rules(), ranges: vec![range] }).map(drop)
    };

    for (read, answer) in [
        ("get", world.read(Get { key: key("m"), rules: rules() }).map(drop)),
        ("batch", batch(&["a", "m"])),
        ("whole scan", scan(9, false).map(drop)),
        ("scan up to its limit", scan(3, false).map(drop)),
        ("scan down to its limit", scan(3, true).map(drop)),
        ("read at another replica", index("a", "")),
    ] {
        assert!(matches!(answer, Err(Error::Locked { .. })), "{read}: a commit is missed");
    }
    assert!(batch(&["a", "w"]).is_ok() && index("a", "m").is_ok());
    assert!(matches!((scan(1, false), scan(1, true)), (Ok(1), Ok(1))), "they do not come by");

    drop(under_way);
}

#[test]
#[should_panic(expected = "its latch is not held")]
fn two_transactions_cannot_publish_one_key() {
    let concurrency = ConcurrencyManager::new();
    let _first = concurrency.publish(vec![(key("a"), lock(10))], Ts::ZERO, Ts::ZERO);
    let _second = concurrency.publish(vec![(key("a"), lock(20))], Ts::ZERO, Ts::ZERO);
}

/// Races a reader against a writer many times. Either the reader sees the lock, or the writer commits above the read.
#[test]
fn readers_and_writers_on_threads_never_miss_each_other() {
    const ROUNDS: u64 = 3_000;
    let concurrency = ConcurrencyManager::new();
    let start = Barrier::new(2);
    let end = Barrier::new(2);
    let met = AtomicBool::new(false);

    thread::scope(|scope| {
        scope.spawn(|| {
            for round in 1..=ROUNDS {
                let ts = Ts::from(round * 10);
                start.wait();
                concurrency.raise_max_ts(ts);
                let result = concurrency.check_key(&key("a"), &ReadRules::at(ts));
                met.store(result.is_err(), Ordering::SeqCst);
                end.wait();
            }
        });

        for round in 1..=ROUNDS {
            start.wait();
            let locks = vec![(key("a"), lock(round * 10 - 5))];
            let published =
                concurrency.publish(locks, Ts::from(round * 10 - 4), Ts::ZERO).expect("no bound");
            end.wait();

            let is_above = published.min_commit_ts() > Ts::from(round * 10);
            let met = met.load(Ordering::SeqCst);
            assert!(met || is_above, "round {round}: the reader missed a commit below it");
            drop(published);
        }
    });
}
