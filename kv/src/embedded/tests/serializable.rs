//! Which changes a serializable commit notices, and what it then says.

use skerry_client::blocking::Client;
use skerry_client_core::blocking::block_on;
use skerry_client_core::{ClientExt as _, InspectExt as _, TransactionExt as _};

use super::*;

/// A key in the second region.
const HIGH: [u8; 12] = [0xFF; 12];

type Read = fn(&Transaction) -> Result<()>;
type Change = fn(&mut Transaction) -> Result<()>;

/// Reads, lets another transaction make `change`, writes `written_key`, and commits. The data begins as `b`, `d`, `f`.
fn commit_after(db: &Client, read: Read, change: Change, written_key: &[u8]) -> Result<Ts> {
    let reset = |txn: &mut Transaction| {
        txn.delete_range(..)?;
        txn.put_many([("b", "1"), ("d", "2"), ("f", "3")])
    };
    db.transaction(reset).unwrap();

    let mut txn = db.begin().unwrap();
    read(&txn).unwrap();
    db.transaction(change).unwrap();
    txn.put(written_key, "mine").unwrap();
    txn.commit()
}

fn reversed(range: impl Into<Scan>) -> Scan {
    range.into().with_reverse(true)
}

fn keys_only(range: impl Into<Scan>) -> Scan {
    range.into().with_keys_only(true)
}

#[test]
fn every_change_to_what_was_read_is_a_conflict() {
    let cases: [(&str, Read, Change); 13] = [
        ("a changed key", |txn| txn.get("b").map(drop), |txn| txn.put("b", "9")),
        ("a deleted key", |txn| txn.get("b").map(drop), |txn| txn.delete("b")),
        ("a created key", |txn| txn.get("c").map(drop), |txn| txn.put("c", "")),
        ("one of many", |txn| txn.get_many(["b", "c", "d"]).map(drop), |txn| txn.put("d", "9")),
        ("a changed pair", |txn| txn.scan("a".."g", 9).map(drop), |txn| txn.put("d", "9")),
        ("a deleted pair", |txn| txn.scan("a".."g", 9).map(drop), |txn| txn.delete("d")),
        ("an empty range", |txn| txn.scan("g".."k", 9).map(drop), |txn| txn.put("h", "9")),
        ("behind the last pair", |txn| txn.scan("a".., 9).map(drop), |txn| txn.put("g", "9")),
        ("in the next region", |txn| txn.scan("a".., 9).map(drop), |txn| txn.put([0xFF; 13], "9")),
        ("before a limit", |txn| txn.scan("a".., 2).map(drop), |txn| txn.put("c", "9")),
        ("reversed", |txn| txn.scan(reversed(.."z"), 1).map(drop), |txn| txn.put("g", "9")),
        ("keys only", |txn| txn.scan(keys_only(..), 9).map(drop), |txn| txn.put("c", "9")),
        ("a stream", |txn| txn.iter(..).next().unwrap().map(drop), |txn| txn.put("a", "9")),
    ];
    let directory = temp_directory();
    let db = open(&directory);
    let snapshot_isolation =
        db.with_options(Options::default().with_isolation(Isolation::Snapshot));

    for (what, read, change) in cases {
        // In the region of the reads, the store checks single keys. In the other, the client validates them.
        for written_key in [&b"e"[..], &HIGH] {
            let error = commit_after(&db, read, change, written_key).expect_err(what);
            assert_eq!(error.kind(), ErrorKind::ReadConflict, "{what}: {error}");
            assert!(error.is_retryable());
            assert_eq!(db.get(written_key), Ok(None), "{what}");
        }
        commit_after(&snapshot_isolation, read, change, b"e").expect(what);
    }
}

#[test]
fn a_change_beside_what_was_read_is_no_conflict() {
    let cases: [(&str, Read, Change); 7] = [
        ("another key", |txn| txn.get("b").map(drop), |txn| txn.put("c", "9")),
        ("a lock", |txn| txn.get("b").map(drop), |txn| txn.get_for_update("b").map(drop)),
        ("the end of a range", |txn| txn.scan("a".."f", 9).map(drop), |txn| txn.put("f", "9")),
        ("behind a limit", |txn| txn.scan("a".., 1).map(drop), |txn| txn.put("c", "9")),
        ("reversed", |txn| txn.scan(reversed(..), 2).map(drop), |txn| txn.put("c", "9")),
        ("a value", |txn| txn.scan(keys_only(..), 9).map(drop), |txn| txn.put("d", "9")),
        ("no range", |txn| txn.scan("d".."d", 9).map(drop), |txn| txn.put("d", "9")),
    ];
    let directory = temp_directory();
    let db = open(&directory);

    for (what, read, change) in cases {
        for written_key in [&b"e"[..], &HIGH] {
            commit_after(&db, read, change, written_key).expect(what);
        }
    }
}

#[test]
fn a_conflict_names_the_key_or_range_of_the_caller() {
    let cases: [(Read, Change, &str); 4] = [
        (|_| Ok(()), |txn| txn.put("e", "9"), "has written or locked key \"e\" since"),
        (
            |txn| txn.get("чай").map(drop),
            |txn| txn.put("чай", "9"),
            "has changed key \"чай\" since",
        ),
        (
            |txn| txn.scan(Scan::prefix("room/"), 9).map(drop),
            |txn| txn.put("room/1", "9"),
            "a key with the prefix \"room/\" since",
        ),
        (
            |txn| txn.scan("a".."x", 1).map(drop),
            |txn| txn.delete("b"),
            "between \"a\" and \"x\" since",
        ),
    ];
    let directory = temp_directory();
    let db = open(&directory);

    for (read, change, expected) in cases {
        let message = commit_after(&db, read, change, b"e").unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
        assert!(message.ends_with("; run the transaction again"), "{message}");
    }
}

#[test]
fn a_commit_returns_the_first_timestamp_at_which_it_is_visible() {
    let directory = temp_directory();
    let db = open(&directory);
    let value_at = |ts| block_on(async { db.as_async().snapshot_at(ts).await?.get("k").await });

    for mode in [CommitMode::OnePhase, CommitMode::Async, CommitMode::TwoPhase] {
        for other_key in [&b"l"[..], &HIGH] {
            db.delete("k").unwrap();
            let mut txn = db.with_options(Options::default().with_commit(mode)).begin().unwrap();
            txn.put_many([(&b"k"[..], "new"), (other_key, "new")]).unwrap();
            let commit_ts = txn.commit().unwrap();

            assert_eq!(value_at(commit_ts), Ok(value("new")), "{mode:?}");
            assert_eq!(value_at(commit_ts.previous()), Ok(None), "{mode:?}");
        }
    }
}

#[test]
fn a_transaction_can_rewrite_a_long_range_while_it_streams_it() {
    let directory = temp_directory();
    let db = open(&directory);
    let keys: Vec<String> = (0..1_100).map(|number| format!("k{number:04}")).collect();
    db.transaction(|txn| txn.put_many(keys.iter().map(|key| (key, "old")))).unwrap();

    // The stream must not return the keys that are added ahead of it, or it would never end.
    let mut txn = db.begin().unwrap();
    for pair in txn.iter("k"..) {
        let (key, value) = pair.unwrap();
        txn.put([b"z", &key[..]].concat(), value).unwrap();
        txn.delete(key).unwrap();
    }
    txn.commit().expect("its own locks are no change");

    assert_eq!(db.transaction(|txn| txn.delete_range(.."z")), Ok(0));
    assert_eq!(db.transaction(|txn| txn.delete_range(Scan::prefix("z"))), Ok(keys.len()));
    assert_eq!(db.begin().unwrap().scan(.., 1), Ok(Vec::new()));
}

#[test]
fn a_scan_over_a_key_that_was_locked_at_a_newer_version_is_no_conflict() {
    let directory = temp_directory();
    let db = open(&directory);

    for is_written in [false, true] {
        db.put("dir/count", "old").unwrap();
        let mut txn = db.begin().unwrap();
        db.put("dir/count", "newer").unwrap();

        txn.get_for_update("dir/count").unwrap();
        if is_written {
            txn.put("dir/count", "mine").unwrap();
        }
        let expected = if is_written { "mine" } else { "newer" };
        assert_eq!(txn.scan(Scan::prefix("dir/"), 9), Ok(pairs(&[("dir/count", expected)])));
        txn.commit().expect("it has seen the newer version");
    }
}

#[test]
fn a_lock_is_refused_if_an_open_stream_could_return_an_older_version() {
    let directory = temp_directory();
    let db = open(&directory);
    let snapshot_isolation =
        db.with_options(Options::default().with_isolation(Isolation::Snapshot));

    let mut txn = snapshot_isolation.begin().unwrap();
    let _unread = txn.iter(..);
    db.put("k", "new").unwrap();
    assert_eq!(txn.get_for_update("k").unwrap_err().kind(), ErrorKind::ReadConflict);
}

#[test]
fn values_that_fit_into_no_single_response_are_validated() {
    let directory = temp_directory();
    let db = open(&directory);
    let keys = ["a", "b", "c", "d"];
    db.transaction(|txn| txn.put_many(keys.map(|key| (key, [7; 3_000])))).unwrap();
    let limited = Client::from(db.as_async().with_response_limit(5_000));

    for is_changed in [false, true] {
        let mut txn = limited.begin().unwrap();
        for key in keys {
            txn.get(key).unwrap();
        }
        if is_changed {
            db.put("d", [8; 3_000]).unwrap();
        }
        txn.put(HIGH, "sum").unwrap();
        assert_eq!(
            txn.commit().err().map(|error| error.kind()),
            is_changed.then_some(ErrorKind::ReadConflict)
        );
    }
}

#[test]
fn a_transaction_that_has_read_too_much_can_only_read() {
    let directory = temp_directory();
    let db = open(&directory);
    // An end far beyond the data takes memory in the transaction, and no time in the store.
    let range = Scan::range("a", [b'b'; 1 << 20]);
    let read_too_much = || {
        let txn = db.begin().unwrap();
        for _ in 0..65 {
            txn.scan(&range, 1).unwrap();
        }
        txn
    };

    read_too_much().commit().expect("it needs no validation");

    let mut txn = read_too_much();
    txn.put("k", "v").unwrap();
    let error = txn.commit().unwrap_err();
    assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::TransactionTooLarge, false));
    assert_eq!(db.get("k"), Ok(None));
}

#[test]
fn reads_from_an_earlier_snapshot_must_hold_at_the_start_and_at_the_commit() {
    let directory = temp_directory();
    let db = open(&directory);
    let keys = [b"k".to_vec()];
    let ranges = [Scan::prefix("room/")];
    let continue_from = |snapshot| {
        let mut txn = block_on(db.as_async().begin())?;
        block_on(txn.continue_from(snapshot, &keys, &ranges))?;
        txn.put("mine", "v")?;
        Ok::<_, Error>(txn)
    };

    for changed_key in ["k", "room/1"] {
        let snapshot = db.timestamp().unwrap();
        block_on(continue_from(snapshot).unwrap().commit()).expect("nothing has changed");

        let txn = continue_from(snapshot).unwrap();
        db.put(changed_key, "v").unwrap();
        assert_eq!(block_on(txn.commit()).unwrap_err().kind(), ErrorKind::ReadConflict);
        assert_eq!(continue_from(snapshot).unwrap_err().kind(), ErrorKind::ReadConflict);
    }
    assert_eq!(continue_from(Ts::MAX).unwrap_err().kind(), ErrorKind::FutureTimestamp);
}
