//! Pessimistic locks, async commit, deadlines, and the async client.

use std::sync::Barrier;
use std::time::Duration;

use skerry_client_core::LocksExt as _;

use super::*;

/// A key in the second region.
const HIGH: [u8; 12] = [0xFF; 12];

#[test]
fn a_locked_key_has_its_latest_value_and_an_unlocked_one_still_conflicts() {
    let directory = temp_directory();
    let db = open(&directory);
    let [mut locking, mut mixed] = [(); 2].map(|()| db.begin().unwrap());
    db.transaction(|txn| txn.put_many([("a", "new"), ("b", "new")])).unwrap();

    assert_eq!(locking.get_for_update("a"), Ok(value("new")));
    assert_eq!(locking.get("a"), Ok(value("new")));
    assert_eq!(locking.get_for_update(HIGH), Ok(None));
    locking.put(HIGH, "mine").unwrap();
    locking.commit().expect("it has seen the newer version");

    assert_eq!(mixed.get_for_update("a"), Ok(value("new")), "a lock alone changes no value");
    mixed.put("b", "lost update").unwrap();
    assert!(matches!(mixed.commit(), Err(Error::Conflict(_))));
}

#[test]
fn a_lock_on_a_newer_version_of_what_was_read_is_a_conflict() {
    type Read = fn(&Transaction) -> Result<()>;
    let reads: [(&str, Read, bool); 8] = [
        ("nothing", |_| Ok(()), false),
        ("the key", |txn| txn.get("k").map(drop), true),
        ("the key among others", |txn| txn.get_many(["j", "k"]).map(drop), true),
        ("another key", |txn| txn.get("j").map(drop), false),
        ("its range", |txn| txn.scan("j".."l", 10).map(drop), true),
        ("it, reversed", |txn| txn.scan(Scan::prefix("k").with_reverse(true), 10).map(drop), true),
        ("a range that ends at it", |txn| txn.scan("a".."k", 10).map(drop), false),
        ("up to a limit before it", |txn| txn.scan("a".., 1).map(drop), false),
    ];
    let directory = temp_directory();
    let db = open(&directory);
    db.transaction(|txn| txn.put("j", "unchanged")).unwrap();

    // The key is created, changed or deleted after the read.
    for (old, new) in [(None, Some("new")), (Some("old"), Some("new")), (Some("old"), None)] {
        for (what, read, is_conflict) in reads {
            let set = |value: Option<&str>| {
                db.transaction(|txn| match value {
                    Some(value) => txn.put("k", value),
                    None => txn.delete("k"),
                })
            };
            set(old).unwrap();
            let mut txn = db.begin().unwrap();
            read(&txn).unwrap();
            set(new).unwrap();

            // An earlier lock on a still newer version must not hide the change.
            db.transaction(|txn| txn.put(HIGH, "newer")).unwrap();
            txn.get_for_update(HIGH).unwrap();
            let locked = txn.get_for_update("k");

            if is_conflict {
                let error = locked.expect_err(what);
                assert_eq!((error.kind(), error.key()), (ErrorKind::ReadConflict, Some(&b"k"[..])));
                assert_eq!(txn.commit(), Err(error), "after reading {what}");
            } else {
                assert_eq!(locked, Ok(new.and_then(value)), "after reading {what}");
                txn.commit().unwrap();
            }
        }
    }
}

#[test]
fn an_unchanged_key_can_be_locked_after_it_was_read() {
    let directory = temp_directory();
    let db = open(&directory);
    let mut txn = db.begin().unwrap();
    assert_eq!(txn.get("k"), Ok(None));
    db.transaction(|txn| txn.put(HIGH, "newer")).unwrap();

    assert_eq!(txn.get_for_update(HIGH), Ok(value("newer")));
    assert_eq!(txn.get_for_update("k"), Ok(None));
    txn.put("k", "mine").unwrap();
    txn.commit().unwrap();
}

#[test]
fn a_counter_that_is_read_and_then_locked_counts_every_commit() {
    let directory = temp_directory();
    let db = open(&directory);
    let increment = || {
        db.transaction(|txn| {
            let count = txn.get("counter")?.map_or(0, |count| count[0]);
            txn.get_for_update("counter")?;
            txn.put("counter", [count + 1])
        })
    };

    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..20).try_for_each(|_| increment()).unwrap());
        }
    });
    assert_eq!(db.begin().unwrap().get("counter"), Ok(Some(vec![80])));
}

#[test]
fn a_lock_lives_as_long_as_its_transaction_and_a_waiter_as_long_as_its_deadline() {
    let directory = temp_directory();
    let db = open(&directory);
    let mut holder = db.begin().unwrap();
    holder.get_for_update("k").unwrap();
    // Longer than a lock lives without heartbeats.
    let mut waiter = db.with_deadline(Duration::from_secs(5)).begin().unwrap();
    assert!(matches!(waiter.get_for_update("k"), Err(Error::Busy(_))));
    assert!(waiter.get("k").is_err(), "it must not look absent");
    assert!(waiter.commit().is_err(), "a failed lock fails the transaction");
    drop(holder);
    db.transaction(|txn| txn.put("k", "free")).unwrap();
}

#[test]
fn the_victim_of_a_deadlock_runs_again() {
    let directory = temp_directory();
    let db = open(&directory);
    let both_hold_one = Barrier::new(2);

    let lock_both = |first, second| {
        let mut runs = 0;
        let committed = db.transaction(|txn| {
            txn.get_for_update(first)?;
            runs += 1;
            if runs == 1 {
                both_hold_one.wait();
            }
            txn.get_for_update(second).map(drop)
        });
        committed.map(|()| runs).unwrap()
    };

    let runs = thread::scope(|scope| {
        let other = scope.spawn(|| lock_both("a", "b"));
        lock_both("b", "a") + other.join().unwrap()
    });

    assert!(runs >= 3, "{runs}");
}

#[test]
fn a_writer_that_loses_to_a_lock_does_not_harm_its_holder() {
    let directory = temp_directory();
    let db = open(&directory);
    let [mut holder, mut loser] = [(); 2].map(|()| db.begin().unwrap());
    holder.get_for_update("a").unwrap();
    loser.put_many([("a", "lost"), ("b", "lost")]).unwrap();
    assert!(matches!(loser.commit(), Err(Error::Conflict(_))));
    holder.put("b", "won").unwrap();
    futures_executor::block_on(async { holder.commit() }).expect("also inside another executor");
}

#[tokio::test]
async fn every_commit_mode_is_visible_at_once_to_the_async_and_the_blocking_client() {
    let directory = temp_directory();
    let db = open(&directory);

    for commit in [CommitMode::TwoPhase, CommitMode::OnePhase, CommitMode::Async] {
        let client = db.as_async().with_options(Options::default().with_commit(commit));
        let written = tokio::spawn(async move {
            let pairs = move || [&b"low"[..], &HIGH].map(|key| (key, format!("{commit:?}")));
            client.transaction(async move |txn| txn.put_many(pairs())).await
        });
        written.await.unwrap().unwrap();

        let found = db.begin().unwrap().scan(.., 9).unwrap();
        let values: Vec<_> = found.into_iter().map(|(_, value)| value).collect();
        assert_eq!(values, [format!("{commit:?}").as_bytes(); 2]);
    }

    let client = db.as_async().clone();
    db.close().unwrap();
    assert_eq!(client.raw().get("k").await.unwrap_err().kind(), ErrorKind::Closed);
    open(&directory).close().expect("a leftover client does not hold the directory");
}

#[test]
fn a_closed_database_has_no_locks() {
    let directory = temp_directory();
    let db = open(&directory);
    db.transaction(|txn| txn.put_many([(&b"low"[..], "1"), (&HIGH, "2")])).unwrap();
    db.close().unwrap();

    let db = open(&directory);
    for start in [&b"low"[..], &HIGH] {
        let (locks, _) = block_on(db.as_async().scan_locks(start.into(), Bytes::new())).unwrap();
        assert_eq!(locks, []);
    }
}
