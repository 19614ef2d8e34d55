//! Old versions go from a database of one server, when no transaction can read them and not before. Time is moved by
//! hand; the collector is waited for.

use skerry_base::config::ByteSize;
use skerry_base::time::{Clock as _, ManualClock, SystemClock};
use skerry_proto::kvrpcpb::{Mutation, MvccInfo, Op, PessimisticLockRequest};
use skerry_proto::tikvpb::tikv_server::Tikv;
use skerry_server::server::kv_service::KvService;
use skerry_storage::gc::GcConfig;

use super::*;

const MINUTE_MS: u64 = 60_000;
/// How long versions live here.
const LIFE_MS: u64 = 10 * MINUTE_MS;

/// A database by this clock, whose collector reads and writes so many bytes a second; 0 is no limit.
fn open_with_clock(directory: &TempDir, clock: &ManualClock, io_bytes_per_second: u64) -> Db {
    let settings = Settings {
        gc_life_time: std::time::Duration::from_millis(LIFE_MS),
        ..Settings::at(directory.path().join("db"))
    };
    let mut plan =
        ClusterSpec::from_settings(&settings, Logger::root(Discard, o!())).expect("valid settings");
    plan.stores[0].scheduler.gc_interval_ms = MINUTE_MS;
    plan.stores[0].gc =
        GcConfig { poll_interval_ms: 2, io_bytes_per_second: ByteSize(io_bytes_per_second) };
    plan.clock = Arc::new(clock.clone());
    Db::start(plan).expect("a directory of our own opens")
}

fn clock() -> ManualClock {
    ManualClock::at(1_700_000_000_000)
}

/// Waits for the collector.
fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = SystemClock.monotonic() + std::time::Duration::from_secs(60);
    while !condition() {
        assert!(SystemClock.monotonic() < deadline, "timed out waiting until {what}");
        std::thread::yield_now();
    }
}

/// Everything that the engine has of a key.
fn history(db: &Db, key: &str) -> MvccInfo {
    let request = MvccGetByKeyRequest {
        context: Some(context(db, key.as_bytes())),
        key: key.to_string().into(),
        limit: None,
    };
    let found = block_on(service(db).mvcc_get_by_key(tonic::Request::new(request)));
    found.unwrap().into_inner().info.expect("the engine can be read")
}

fn service(db: &Db) -> KvService {
    cluster_of(db).transport.stores().unwrap().services.values().next().unwrap().clone()
}

fn records(db: &Db, user: &str) -> usize {
    history(db, user).writes.len()
}

fn put(db: &Db, key: &str, text: &str) {
    db.transaction(|txn| txn.put(key, text)).expect("there is no conflict");
}

/// The safe point that the store keeps.
fn safe_point(db: &Db) -> Ts {
    service(db).safe_point()
}

#[test]
fn gc_removes_old_versions_and_keeps_the_newest() {
    let directory = temp_directory();
    let clock = clock();
    let db = open_with_clock(&directory, &clock, 0);
    // Long values lie apart from their records, in a family of their own.
    let long = |round: u32| format!("{round:0>1000}");
    for round in 0..20 {
        put(&db, "short", &round.to_string());
        put(&db, "long", &long(round));
        put(&db, "gone", "soon");
        put(&db, "", &round.to_string());
    }
    db.transaction(|txn| txn.delete("gone")).expect("there is no conflict");
    // High keys are in the other region.
    let high = "\u{10FFFF}".repeat(3);
    put(&db, &high, "old");
    put(&db, &high, "new");
    clock.advance_ms(LIFE_MS / 2);
    put(&db, "short", "young");
    assert_eq!((records(&db, "short"), records(&db, "gone")), (21, 21), "all are young");
    assert_eq!(history(&db, "long").values.len(), 20);

    clock.advance_ms(LIFE_MS / 2 + MINUTE_MS);
    until("the old versions go", || records(&db, "short") == 2 && records(&db, &high) == 1);
    until("those of the empty key go", || records(&db, "") == 1);
    until("what was deleted goes", || history(&db, "gone") == MvccInfo::default());
    until("long values go with their records", || history(&db, "long").values.len() == 1);
    let txn = db.begin().unwrap();
    assert_eq!(txn.get("short"), Ok(value("young")));
    assert_eq!(txn.get("long"), Ok(value(&long(19))));
    assert_eq!(txn.get("gone"), Ok(None));
    assert_eq!(txn.get(&high), Ok(value("new")));
}

#[test]
fn a_transaction_reads_its_snapshot_until_the_gc_life_time_has_passed() {
    let directory = temp_directory();
    let clock = clock();
    let db = open_with_clock(&directory, &clock, 0);
    for round in 1..=3 {
        put(&db, "k", &round.to_string());
    }
    clock.advance_ms(LIFE_MS / 2);
    let mut reader = db.begin().unwrap();
    for round in 4..=6 {
        put(&db, "k", &round.to_string());
    }
    // Now the first writes are too old to be seen, and the reader is not.
    clock.advance_ms(LIFE_MS / 2 + MINUTE_MS);
    until("what is older than the reader's goes", || records(&db, "k") == 4);
    assert_eq!(reader.get("k"), Ok(value("3")));
    assert_eq!(reader.scan(.., 9), Ok(pairs(&[("k", "3")])));

    clock.advance_ms(LIFE_MS / 2);
    until("all but the newest goes", || records(&db, "k") == 1);
    let too_old = |answer: Result<()>| match answer {
        Err(Error::TooOld(details)) => {
            assert!(details.message().contains("GC life time is shorter"), "{details}")
        }
        other => panic!("it lived too long, and was answered {other:?}"),
    };
    too_old(reader.get("k").map(|_| ()));
    too_old(reader.get_many(["k", "other"]).map(|_| ()));
    too_old(reader.scan(.., 9).map(|_| ()));
    reader.put("other", "never").expect("it is only kept");
    too_old(reader.commit().map(drop));
    assert_eq!(db.begin().unwrap().scan(.., 9), Ok(pairs(&[("k", "6")])), "nothing of it is left");
}

#[test]
fn a_kept_transaction_outlives_the_gc_life_time_and_keeping_it_too_late_fails() {
    let directory = temp_directory();
    let clock = clock();
    let db = open_with_clock(&directory, &clock, 0);
    let day = std::time::Duration::from_secs(86_400);

    let late = db.begin().unwrap();
    for round in 0..=2 {
        put(&db, "k", &round.to_string());
    }

    let options = Options::default().with_isolation(Isolation::Snapshot);
    let mut reader = db.with_options(options).begin().unwrap();
    assert!(matches!(db.keep(&reader, 8 * day), Err(Error::Invalid(_))));
    let barrier = db.keep(&reader, day).expect("it has just begun");

    put(&db, "k", "3");
    clock.advance_ms(3 * LIFE_MS);
    until("what is older than the reader's goes", || records(&db, "k") <= 3);

    assert!(matches!(db.keep(&late, day), Err(Error::TooOld(_))));
    assert_eq!(reader.get("k"), Ok(value("2")));
    reader.put("summary", "2").and_then(|()| reader.commit()).expect("it may still write");

    drop(barrier);
    clock.advance_ms(2 * MINUTE_MS);
    until("all but the newest goes", || records(&db, "k") == 1);
}

#[test]
fn a_closure_that_takes_longer_than_versions_live_is_not_run_again() {
    let directory = temp_directory();
    let clock = clock();
    let db = open_with_clock(&directory, &clock, 0);

    let mut runs = 0;
    let response = db.transaction(|txn| {
        runs += 1;
        txn.put("k", "never")?;
        clock.advance_ms(LIFE_MS + MINUTE_MS);
        until("the safe point rises above it", || safe_point(&db) > txn.start_ts());
        Ok(())
    });

    assert!(matches!(response, Err(Error::TooOld(_))), "{response:?}");
    assert_eq!(runs, 1, "it would take as long again");
    assert_eq!(db.begin().unwrap().get("k"), Ok(None));
}

#[test]
fn gc_resolves_abandoned_locks_before_it_removes_versions() {
    let directory = temp_directory();
    let clock = clock();
    let db = open_with_clock(&directory, &clock, 0);
    put(&db, "a", "old");
    // One that stopped after its first phase, one whose locks say that it is committed, each with a lock for ever.
    prewrite(&db, &["a", "b"], u64::MAX >> 20);
    let start_ts = db.timestamp().unwrap();
    let secondaries = vec![Bytes::from_static(b"d")];
    let ttl_ms = u64::MAX >> 20;
    prewrite_as(&db, start_ts, "c", &["c", "d"], ttl_ms, secondaries);
    let is_locked = |user: &str| history(&db, user).lock.is_some();
    assert!(["a", "b", "c", "d"].into_iter().all(is_locked));

    clock.advance_ms(LIFE_MS + MINUTE_MS);
    until("their owners are asked for", || !["a", "b", "c", "d"].into_iter().any(is_locked));
    let expected = pairs(&[("a", "old"), ("c", "lost"), ("d", "lost")]);
    assert_eq!(db.begin().unwrap().scan(.., 9), Ok(expected), "the second one is committed");
}

#[test]
fn gc_removes_an_abandoned_pessimistic_lock_from_memory() {
    let directory = temp_directory();
    let clock = clock();
    let db = open_with_clock(&directory, &clock, 0);
    let start_version = db.timestamp().unwrap().get();
    let op = Op::PessimisticLock.into();
    let request = PessimisticLockRequest {
        context: Some(context(&db, b"a")),
        mutations: vec![Mutation { op, key: "a".into(), ..Default::default() }],
        primary_lock: "a".into(),
        start_version,
        for_update_ts: start_version,
        lock_ttl: u64::MAX >> 20,
        ..Default::default()
    };
    block_on(service(&db).kv_pessimistic_lock(tonic::Request::new(request))).unwrap();
    assert!(history(&db, "a").lock.is_some());

    clock.advance_ms(LIFE_MS + MINUTE_MS);
    until("the lock goes", || history(&db, "a").lock.is_none());
}

#[test]
fn interrupted_gc_continues_after_a_restart() {
    let directory = temp_directory();
    let clock = clock();
    // At this rate its first look takes hours.
    let db = open_with_clock(&directory, &clock, 1);
    for round in 0..2_000 {
        put(&db, "k", &round.to_string());
    }
    clock.advance_ms(LIFE_MS + MINUTE_MS);
    until("it has begun", || safe_point(&db) > Ts::ZERO);
    let kept = safe_point(&db);
    db.close().expect("it closes, and does not wait for hours");

    let db = open_with_clock(&directory, &clock, 0);
    db.begin().unwrap().get("k").expect("a read waits until the safe point is known");
    assert!(safe_point(&db) >= kept, "what may be gone stays refused");
    assert!(records(&db, "k") > 1, "it was stopped in the middle");
    assert_eq!(db.begin().unwrap().get("k"), Ok(value("1999")));
    clock.advance_ms(MINUTE_MS);
    until("the next round goes on", || records(&db, "k") == 1);
    assert_eq!(db.begin().unwrap().get("k"), Ok(value("1999")));
    db.close().expect("it closes");
}

#[test]
fn open_transactions_and_watches_hold_back_early_garbage_collection() {
    let directory = temp_directory();
    let db = open(&directory);
    let pins = cluster_of(&db).transport.stores().unwrap().pins.clone().expect("one server");
    let oldest_snapshot = || pins.advance(db.timestamp().unwrap());
    let is_released = |ts: Ts| oldest_snapshot() > ts;

    let older = db.begin().unwrap();
    let older_ts = older.start_ts();
    assert!(!is_released(older_ts));

    let newer = db.begin().unwrap();
    let newer_ts = newer.start_ts();
    older.rollback();
    assert!(is_released(older_ts), "transactions that overlap do not hold it back forever");
    assert!(!is_released(newer_ts));
    drop(newer);
    assert!(is_released(newer_ts));

    let stale = db.begin_stale(std::time::Duration::from_secs(60)).unwrap();
    assert_eq!(oldest_snapshot(), stale.start_ts());
    drop(stale);

    let _raw_watch = db.watch(WatchOptions::prefix("k").raw()).unwrap();
    let mut watch = db.watch(WatchOptions::prefix("k")).unwrap();
    let before_put = db.timestamp().unwrap();
    put(&db, "k", "v");
    assert!(!is_released(before_put), "the watch has not delivered the put");
    until("the watch has passed the put", || {
        watch.next().unwrap().unwrap();
        is_released(before_put)
    });
}
