//! Replays the tables in the header of `mvcc`, so that they cannot drift from the code.

use super::*;
use crate::mvcc::error::Reason;

/// Returns the rows of the table whose first column is named `first`, beginning with the names of its columns.
fn table(first: &str) -> Vec<Vec<&'static str>> {
    let cells = |line: &'static str| line.split('|').skip(1).map(str::trim).collect::<Vec<_>>();
    let lines = include_str!("../mod.rs").lines().map(cells);
    let rows =
        lines.skip_while(|row| row.first() != Some(&first)).take_while(|row| !row.is_empty());
    let rows: Vec<_> = rows.filter(|row| !row[0].starts_with("---")).collect();
    assert!(rows.len() > 4, "the table \"{first}\" was not found");
    rows
}

/// Parses the number at the end of "T8" or "record at 10".
fn ts(text: &str) -> Ts {
    let digits = text.trim_start_matches(|character: char| !character.is_ascii_digit());
    Ts::from(digits.parse::<u64>().expect("it ends with a number"))
}

/// Parses "T27 on b".
fn txn_and_key(text: &str) -> (Ts, Key) {
    let (txn, key) = text.split_once(" on ").expect("it names a key");
    (ts(txn), Key::from_user_key(key.as_bytes()))
}

/// Runs one command on `key`. Returns its result, or what it has done, in the words of the tables.
fn run(
    engine: &MemoryEngine,
    command: impl FnOnce(&mut Mvcc<'_>) -> error::Result<()>,
) -> &'static str {
    let view = engine.view();
    let mut mvcc = Mvcc::new(MvccReader::new(&*view));
    match command(&mut mvcc).and_then(|()| mvcc.finish()) {
        Ok((batch, _)) if batch.is_empty() => "already done",
        Ok((batch, _)) => {
            engine.write(batch, Durability::Buffered).expect("in memory");
            "done"
        }
        Err(Error::Locked { .. }) => "locked",
        Err(Error::WriteConflict(conflict)) if conflict.reason == Reason::SelfRolledBack => {
            "rolled back"
        }
        Err(Error::WriteConflict(_)) => "conflict",
        Err(_) => "rejected",
    }
}

/// Prewrites a put, or a delete if there is no value.
fn prewrite(
    engine: &MemoryEngine,
    key: &Key,
    start_ts: Ts,
    value: Option<&'static str>,
) -> &'static str {
    let kind = if value.is_some() { LockKind::Put } else { LockKind::Delete };
    let lock = Lock::new(kind, "primary".into(), start_ts, 0);
    let result = run(engine, |mvcc| {
        mvcc.check_lock(key, &lock)?;
        mvcc.lock(key, lock, value.map(Bytes::from))
    });
    if result == "done" { "succeeds" } else { result }
}

fn reserve(engine: &MemoryEngine, key: &Key, start_ts: Ts, for_update_ts: Ts) -> &'static str {
    let lock =
        Lock { for_update_ts, ..Lock::new(LockKind::Pessimistic, "primary".into(), start_ts, 0) };
    let result = run(engine, |mvcc| {
        mvcc.check_lock(key, &lock)?;
        mvcc.lock(key, lock, None)
    });
    if result == "done" { "succeeds" } else { result }
}

fn commit(engine: &MemoryEngine, key: &Key, start_ts: Ts, commit_ts: Ts) -> &'static str {
    run(engine, |mvcc| mvcc.commit(key, start_ts, commit_ts))
}

fn roll_back(engine: &MemoryEngine, key: &Key, start_ts: Ts) -> &'static str {
    run(engine, |mvcc| mvcc.roll_back(key, start_ts, RollbackRetention::Replaceable))
}

fn protect(engine: &MemoryEngine, key: &Key, start_ts: Ts) -> &'static str {
    run(engine, |mvcc| mvcc.roll_back(key, start_ts, RollbackRetention::Protected))
}

/// Writes a lock without any check.
fn force_lock(engine: &MemoryEngine, key: &Key, lock: Lock, value: Option<Bytes>) {
    assert_eq!(run(engine, |mvcc| mvcc.lock(key, lock, value)), "done");
}

/// Describes the record of `key` at `ts`.
fn record(engine: &MemoryEngine, key: &Key, ts: Ts) -> String {
    let record = MvccReader::new(&*engine.view()).record_at(key, ts).expect("it is in memory");
    let Some(record) = record else { return String::new() };
    let what = match record {
        WriteRecord { protected: true, .. } => "protected".to_string(),
        WriteRecord { kind: RecordKind::Rollback, .. } => "rollback".to_string(),
        WriteRecord { overlapped_rollback: true, .. } => format!("put, T{} rollback", ts.get()),
        WriteRecord { .. } => "put".to_string(),
    };
    format!("T{} {what}", record.start_ts.get())
}

/// Returns a transaction's state at `key`, in the words of the tables.
fn state(engine: &MemoryEngine, key: &Key, start_ts: Ts) -> &'static str {
    let view = engine.view();
    match Mvcc::new(MvccReader::new(&*view)).state(key, start_ts).unwrap() {
        TxnKeyState::Absent => "Absent",
        TxnKeyState::Reserved(_) => "Reserved",
        TxnKeyState::Prewritten(_) => "Prewritten",
        TxnKeyState::Committed(_) => "Committed",
        TxnKeyState::RolledBack => "RolledBack",
    }
}

/// Builds the history of the first table.
fn history() -> MemoryEngine {
    let engine = MemoryEngine::default();
    let rows = table("key");
    for row in &rows[1..] {
        let key = Key::from_user_key(row[0].as_bytes());
        for (column, cell) in rows[0].iter().zip(row).skip(1).filter(|(_, cell)| !cell.is_empty()) {
            let words: Vec<&str> = cell.split(' ').collect();
            let start_ts = ts(words[0]);
            let locked = match words[1] {
                "reserved" => reserve(&engine, &key, start_ts, start_ts),
                _ => prewrite(&engine, &key, start_ts, words.get(2).copied()),
            };
            assert_eq!(locked, "succeeds");
            match (*column, words[1]) {
                ("lock", _) => {}
                (_, "rollback") => assert_eq!(roll_back(&engine, &key, start_ts), "done"),
                _ => assert_eq!(commit(&engine, &key, start_ts, ts(column)), "done"),
            }
        }
    }
    engine
}

#[test]
fn reads_match_the_example_in_the_module_header() {
    let view = history().view();
    let rows = table("read at");

    for row in &rows[1..] {
        for (name, cell) in rows[0].iter().zip(row).filter(|(name, _)| name.len() == 1) {
            let key = Key::from_user_key(name.as_bytes());
            let seen = match Mvcc::new(MvccReader::new(&*view)).get(&key, ts(row[0])) {
                Ok(Some(version)) => version.value,
                Ok(None) => Bytes::from("-"),
                Err(Error::Locked { .. }) => Bytes::from("locked"),
                Err(error) => panic!("{error}"),
            };
            assert_eq!(seen, *cell, "{name} at {}", row[0]);
        }
    }
}

#[test]
fn locking_matches_the_example_in_the_module_header() {
    for row in &table("locking")[1..] {
        let result = match row[0].split([' ', ',']).collect::<Vec<_>>()[..] {
            [txn, "prewrites", key] => {
                prewrite(&history(), &Key::from_user_key(key.as_bytes()), ts(txn), Some("new"))
            }
            [txn, "reserves", key, .., at] => {
                reserve(&history(), &Key::from_user_key(key.as_bytes()), ts(txn), ts(at))
            }
            _ => panic!("{row:?} locks nothing"),
        };
        assert_eq!(result, row[1], "{}", row[0]);
    }
}

#[test]
fn commits_and_rollbacks_match_the_example_in_the_module_header() {
    let rows = table("ending");

    for row in &rows[1..] {
        let (start_ts, key) = txn_and_key(row[0]);
        assert_eq!(state(&history(), &key, start_ts), row[1], "{}", row[0]);

        let after = |engine: &MemoryEngine, result: &str| match result {
            "rejected" => "rejected",
            _ => state(engine, &key, start_ts),
        };
        let one = history();
        let other = history();
        assert_eq!(after(&one, commit(&one, &key, start_ts, ts(rows[0][2]))), row[2], "{}", row[0]);
        assert_eq!(after(&other, roll_back(&other, &key, start_ts)), row[3], "{}", row[0]);
    }
}

#[test]
fn rollback_records_match_the_example_in_the_module_header() {
    let (engine, key, rows) =
        (MemoryEngine::default(), Key::from_user_key(b"k"), table("step on one key"));
    let lock = Lock::new(LockKind::Put, "primary".into(), Ts::from(55), 0);
    force_lock(&engine, &key, Lock { use_async_commit: true, ..lock }, Some("v".into()));

    for row in &rows[1..] {
        let result = match row[0].split(' ').collect::<Vec<_>>()[..] {
            ["commit", txn, "at", at] => commit(&engine, &key, ts(txn), ts(at)),
            ["roll", "back", txn] => roll_back(&engine, &key, ts(txn)),
            ["protect", txn] => protect(&engine, &key, ts(txn)),
            _ => panic!("{row:?} is not a step"),
        };
        assert_eq!(result, "done", "{}", row[0]);
        for column in 1..4 {
            assert_eq!(record(&engine, &key, ts(rows[0][column])), row[column], "{}", row[0]);
        }
    }
}

#[test]
fn a_rollback_is_protected_on_request_even_if_a_stray_lock_is_in_the_way() {
    let engine = history();
    let key = Key::from_user_key(b"d");
    let start_ts = Ts::from(35);
    force_lock(&engine, &key, Lock::new(LockKind::Delete, "other".into(), start_ts, 0), None);
    assert_eq!(protect(&engine, &key, start_ts), "done");
    assert_eq!(record(&engine, &key, start_ts), "T35 protected");
}

#[test]
fn a_stray_lock_does_not_let_a_rollback_delete_the_value_of_a_commit() {
    let engine = MemoryEngine::default();
    let key = Key::from_user_key(b"k");
    let start_ts = Ts::from(5);
    let long = Bytes::from(vec![7; SHORT_VALUE_BYTES_MAX + 1]);
    let lock = Lock::new(LockKind::Put, "primary".into(), start_ts, 0);
    force_lock(&engine, &key, lock.clone(), Some(long.clone()));
    assert_eq!(commit(&engine, &key, start_ts, Ts::from(6)), "done");
    force_lock(&engine, &key, lock, Some(long.clone()));
    assert_eq!(roll_back(&engine, &key, start_ts), "rejected");
    assert_eq!(commit(&engine, &key, start_ts, Ts::from(6)), "done");
    let read = Mvcc::new(MvccReader::new(&*engine.view())).get(&key, Ts::from(9)).unwrap();
    assert_eq!(read.map(|version| version.value), Some(long));
}

#[test]
fn shared_locks_are_written_once_however_many_holders_leave() {
    let engine = MemoryEngine::default();
    let key = Key::from_user_key(b"k");
    let holder = |ts: u64| Lock {
        is_shared: true,
        ..Lock::new(LockKind::Lock, "primary".into(), Ts::from(ts), 0)
    };
    for ts in 1..=100 {
        force_lock(&engine, &key, holder(ts), None);
    }

    let view = engine.view();
    let mut mvcc = Mvcc::new(MvccReader::new(&*view));
    for ts in 2..=100 {
        mvcc.commit(&key, Ts::from(ts), Ts::from(ts + 100)).unwrap();
    }

    let (batch, released) = mvcc.finish().unwrap();
    assert_eq!((batch.operations().len(), released.len()), (99 + 1, 99));

    engine.write(batch, Durability::Buffered).unwrap();
    assert_eq!(MvccReader::new(&*engine.view()).locks(&key).unwrap(), [holder(1)]);
}

#[test]
#[should_panic = "invariant 1"]
fn the_lock_of_another_transaction_cannot_be_replaced() {
    let lock = Lock::new(LockKind::Delete, "c".into(), Ts::from(45), 0);
    force_lock(&history(), &Key::from_user_key(b"c"), lock, None);
}
