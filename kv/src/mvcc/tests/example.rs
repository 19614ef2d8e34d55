//! Replays the tables in the header of `mvcc`, so that they cannot drift from the code.

use super::*;

/// Returns the rows of the header's table whose first column is named `first`, beginning with the names of its columns.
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
    let digits = text.trim_start_matches(|it: char| !it.is_ascii_digit());
    Ts::from(digits.parse::<u64>().expect("it ends with a number"))
}

/// Parses "T27 on b".
fn txn_and_key(text: &str) -> (Ts, Key) {
    let (txn, key) = text.split_once(" on ").expect("it names a key");
    (ts(txn), Key::of(key.as_bytes()))
}

/// Runs one command on `key`, and applies its changes.
fn run<T>(
    engine: &MemoryEngine,
    key: &Key,
    command: impl FnOnce(&mut Writer<'_>) -> Result<T>,
) -> T {
    let view = engine.view();
    let mut writer = Writer::new(Reader::of_key(&*view, key));
    let result = command(&mut writer).expect("memory does not fail");
    engine.write(writer.changes.into_batch(), Durability::Buffered).expect("memory takes it");
    result
}

/// Prewrites a put, or a delete if there is no value.
fn prewrite(
    engine: &MemoryEngine,
    key: &Key,
    start_ts: Ts,
    value: Option<&'static str>,
) -> &'static str {
    run(engine, key, |writer| {
        Ok(match writer.reader.check_prewrite(key, start_ts)? {
            KeyState::Own(_) => "already done",
            KeyState::Locked(_) => "locked",
            KeyState::Conflict(Conflict::NewerRecord, ..) => "conflict",
            KeyState::Conflict(Conflict::RolledBack, ..) => "rolled back",
            KeyState::Free(_) => {
                let kind = if value.is_some() { LockKind::Put } else { LockKind::Delete };
                let lock = Lock::new(kind, key.user_key()?, start_ts, 0);
                writer.lock(key, lock, value.map(Bytes::from))?;
                "succeeds"
            }
        })
    })
}

fn commit(engine: &MemoryEngine, key: &Key, start_ts: Ts, commit_ts: Ts) -> &'static str {
    match run(engine, key, |writer| writer.commit(key, start_ts, commit_ts)) {
        CommitOutcome::Done => "done",
        CommitOutcome::AlreadyDone => "already done",
        _ => "rejected",
    }
}

fn roll_back(engine: &MemoryEngine, key: &Key, start_ts: Ts) -> &'static str {
    match run(engine, key, |writer| writer.roll_back(key, start_ts, false)) {
        RollbackOutcome::Done => "done",
        RollbackOutcome::AlreadyDone => "already done",
        RollbackOutcome::Committed(_) => "rejected",
    }
}

/// Builds the history of the first table.
fn history() -> MemoryEngine {
    let (engine, rows) = (MemoryEngine::default(), table("key"));
    for row in &rows[1..] {
        let key = Key::of(row[0].as_bytes());
        for (column, cell) in rows[0].iter().zip(row).skip(1).filter(|(_, cell)| !cell.is_empty()) {
            let words: Vec<&str> = cell.split(' ').collect();
            let start_ts = ts(words[0]);
            assert_eq!(prewrite(&engine, &key, start_ts, words.get(2).copied()), "succeeds");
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
fn reads_see_what_the_header_says() {
    let (view, rows) = (history().view(), table("read at"));
    for row in &rows[1..] {
        for (name, cell) in rows[0].iter().zip(row).filter(|(name, _)| name.len() == 1) {
            let key = Key::of(name.as_bytes());
            let read = Reader::of_key(&*view, &key).read(&key, &ReadRules::at(ts(row[0])));
            let seen = match read.expect("memory does not fail") {
                Ok(Some(version)) => version.value,
                Ok(None) => Bytes::from("-"),
                Err(_) => Bytes::from("locked"),
            };
            assert_eq!(seen, *cell, "{name} at {}", row[0]);
        }
    }
}

#[test]
fn prewrites_end_as_the_header_says() {
    for row in &table("prewrite")[1..] {
        let (start_ts, key) = txn_and_key(row[0]);
        assert_eq!(prewrite(&history(), &key, start_ts, Some("new")), row[1], "{}", row[0]);
    }
}

#[test]
fn commits_and_rollbacks_end_as_the_header_says() {
    let rows = table("ending");
    for row in &rows[1..] {
        let (start_ts, key) = txn_and_key(row[0]);
        assert_eq!(commit(&history(), &key, start_ts, ts(rows[0][2])), row[2], "{}", row[0]);
        assert_eq!(roll_back(&history(), &key, start_ts), row[3], "{}", row[0]);
    }
}

#[test]
fn a_rollback_is_protected_on_request_even_if_a_stray_lock_is_in_the_way() {
    let (engine, key, start_ts) = (history(), Key::of(b"d"), Ts::from(35));
    run(&engine, &key, |writer| {
        writer.changes.put_rollback(&key, start_ts, false);
        writer.lock(&key, Lock::new(LockKind::Delete, "other".into(), start_ts, 0), None)
    });
    run(&engine, &key, |writer| writer.roll_back(&key, start_ts, true));
    let record = run(&engine, &key, |writer| writer.reader.record_at(&key, start_ts));
    assert_eq!(record, Some(Write::rollback(start_ts, true)));
}

#[test]
#[should_panic = "invariant 1"]
fn the_lock_of_another_transaction_cannot_be_replaced() {
    let (key, lock) = (Key::of(b"c"), Lock::new(LockKind::Delete, "c".into(), Ts::from(45), 0));
    run(&history(), &key, |writer| writer.lock(&key, lock, None));
}
