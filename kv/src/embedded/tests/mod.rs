//! The client against one embedded store. Several stores and killed processes are in
//! `tests/tests/processes/embedded.rs`.

use std::thread;

use bytes::Bytes;
use skerry_client_core::Transport;
use skerry_client_core::message::{Request, Response};
use skerry_proto::codec::encode_bytes;
use skerry_proto::kvrpcpb::*;
use skerry_proto::types::Ts;
use slog::Discard;
use tempfile::TempDir;

use super::*;

mod anomalies;
mod api;
mod clock;
mod garbage;
mod locking;
mod resources;
mod scans;
mod serializable;

fn temp_directory() -> TempDir {
    tempfile::tempdir().expect("a temporary directory can be made")
}

fn open(directory: &TempDir) -> Db {
    Db::open(directory.path().join("db")).expect("a directory of our own opens")
}

fn pairs(pairs: &[(&str, &str)]) -> Vec<Pair> {
    pairs.iter().map(|(key, value)| (key.as_bytes().to_vec(), value.as_bytes().to_vec())).collect()
}

fn value(text: &str) -> Option<Vec<u8>> {
    Some(text.as_bytes().to_vec())
}

#[test]
fn an_update_keeps_the_expiry() {
    let directory = temp_directory();
    let db = open(&directory);
    db.raw().put_with_ttl("session", "one", 9_000).expect("a put");
    assert_eq!(db.raw().update("session", "two"), Ok(true));
    assert!(matches!(db.raw().ttl("session"), Ok(Some(1..=9_000))));

    db.raw().put("session", "three").expect("a put");
    assert_eq!(db.raw().update("session", "four"), Ok(true));
    assert_eq!(db.raw().ttl("session"), Ok(Some(0)));
}

#[test]
fn put_update_and_remove_work_and_never_create_a_missing_key() {
    let directory = temp_directory();
    let db = open(&directory);

    assert_eq!(db.raw().get("k"), Ok(None));
    assert_eq!(db.raw().update("k", "never"), Ok(false), "there is nothing to update");
    assert_eq!(db.raw().remove("k"), Ok(false), "there is nothing to remove");
    assert_eq!(db.raw().get("k"), Ok(None));

    db.raw().put("k", "one").expect("a put");
    assert_eq!(db.raw().update("k", "two"), Ok(true));
    assert_eq!(db.raw().get("k"), Ok(value("two")));

    db.raw().put("k", "").expect("an empty value is a value");
    assert_eq!(db.raw().get("k"), Ok(value("")));

    assert_eq!(db.raw().remove("k"), Ok(true));
    assert_eq!(db.raw().remove("k"), Ok(false));
    assert_eq!(db.raw().get("k"), Ok(None));
    db.close().expect("it closes");
}

#[test]
fn a_scan_goes_over_all_regions_and_stops_at_its_limit() {
    let directory = temp_directory();
    let db = open(&directory);

    // The second region begins behind eight bytes of 0xFF.
    let high = [0xFF; 12];
    for key in [&b"a"[..], b"b", b"c", &high] {
        db.raw().put(key, key).expect("a put");
    }

    let keys = |found: Result<Vec<Pair>>| -> Vec<Vec<u8>> {
        found.expect("a scan").into_iter().map(|(key, _)| key).collect()
    };

    assert_eq!(keys(db.raw().scan(.., 100)), [&b"a"[..], b"b", b"c", &high]);
    assert_eq!(keys(db.raw().scan("a".."c", 100)), [b"a", b"b"]);
    assert_eq!(keys(db.raw().scan("b".., 2)), [b"b", b"c"]);
    assert_eq!(keys(db.raw().scan("b".., 3)), [&b"b"[..], b"c", &high]);
    assert!(
        keys(db.raw().scan("c".."b", 9)).is_empty() && keys(db.raw().scan("a".., 0)).is_empty()
    );
}

#[test]
fn written_data_survives_both_close_and_drop() {
    let directory = temp_directory();

    let db = open(&directory);
    db.raw().put("raw", "kept").expect("a put");
    db.transaction(|txn| txn.put("txn", "kept")).expect("there is no conflict");
    db.close().expect("it closes");

    let db = open(&directory);
    assert_eq!(db.raw().get("raw"), Ok(value("kept")));
    assert_eq!(db.begin().unwrap().get("txn"), Ok(value("kept")));
    db.raw().put("raw", "again").expect("a put");
    drop(db);

    let db = open(&directory);
    assert_eq!(db.raw().get("raw"), Ok(value("again")));
    assert_eq!(db.raw().get("txn"), Ok(None), "raw keys and those of transactions are apart");
}

#[test]
fn a_directory_cannot_be_opened_twice() {
    let directory = temp_directory();
    let db = open(&directory);
    let second = Db::open(directory.path().join("db")).map(|_| ()).expect_err("it is open");
    assert!(
        matches!(&second, Error::Open(details) if details.message().contains("open already")),
        "{second:?}"
    );
    assert_eq!(second.kind(), ErrorKind::AlreadyOpen);
    db.raw().put("k", "v").expect("the first one is unharmed");
    db.close().expect("it closes");
    open(&directory).close().expect("it opens and closes again");
}

#[test]
fn the_error_for_an_unusable_path_names_it() {
    let directory = temp_directory();
    let file = directory.path().join("file");
    std::fs::write(&file, "no directory").expect("a file is written");
    let error = Db::open(&file).map(|_| ()).expect_err("a file is no directory");
    assert!(
        matches!(&error, Error::Open(details) if details.message().contains("file")),
        "{error:?}"
    );
    let error =
        Db::from_config(directory.path().join("none.yaml")).map(|_| ()).expect_err("no file");
    assert!(error.to_string().contains("none.yaml"), "{error:?}");
}

#[test]
fn invalid_calls_are_refused_with_a_message() {
    let directory = temp_directory();
    let db = open(&directory);
    let long = vec![7; 100_000];
    let assert_refused = |error: Error, kind: ErrorKind, limit: &str| {
        assert!(matches!(error, Error::Invalid(_)), "{error:?}");
        assert_eq!(error.kind(), kind, "{error}");
        assert!(error.to_string().contains(&format!("over the limit of {limit} bytes")), "{error}");
    };

    assert_refused(db.raw().get(&long).unwrap_err(), ErrorKind::KeyTooLarge, "8192");
    assert_refused(db.begin().unwrap().get(&long).unwrap_err(), ErrorKind::KeyTooLarge, "8192");
    let error = db.transaction(|txn| txn.put(&long, "v")).unwrap_err();
    assert_refused(error, ErrorKind::KeyTooLarge, "8192");

    for size in [9 << 20, 90 << 20] {
        let large = vec![0; size];
        assert_refused(db.raw().put("k", &large).unwrap_err(), ErrorKind::ValueTooLarge, "8388608");
        let error = db.transaction(|txn| txn.put("k", &large)).unwrap_err();
        assert_refused(error, ErrorKind::ValueTooLarge, "8388608");
    }
    assert_eq!(db.begin().unwrap().get("k"), Ok(None), "nothing of it is left");
}

#[test]
fn a_transaction_sees_its_own_changes_and_no_other_does_before_it_commits() {
    let directory = temp_directory();
    let db = open(&directory);
    db.transaction(|txn| txn.put_many([("a", "1"), ("b", "2"), ("c", "3"), ("d", "4")]))
        .expect("there is no conflict");

    let mut txn = db.begin().unwrap();
    txn.put("b", "two").expect("kept");
    txn.put("bb", "new").expect("kept");
    txn.delete("c").expect("kept");

    assert_eq!(txn.get("b"), Ok(value("two")));
    assert_eq!(txn.get("c"), Ok(None));
    let mine = pairs(&[("a", "1"), ("b", "two"), ("bb", "new"), ("d", "4")]);
    assert_eq!(txn.scan(.., 10), Ok(mine.clone()));
    assert_eq!(txn.scan("b".."d", 1), Ok(pairs(&[("b", "two")])));
    assert_eq!(txn.scan("bc".., 1), Ok(pairs(&[("d", "4")])), "behind what it has deleted");
    let many = txn.get_many(["a", "b", "c", "x"]).expect("a batch");
    assert_eq!(many, pairs(&[("a", "1"), ("b", "two")]).into_iter().collect());

    let before = db.begin().unwrap().scan(.., 10);
    assert_eq!(before, Ok(pairs(&[("a", "1"), ("b", "2"), ("c", "3"), ("d", "4")])));

    let earlier = db.begin().unwrap();
    txn.commit().expect("there is no conflict");
    assert_eq!(earlier.get("b"), Ok(value("2")), "it reads as of its beginning");
    assert_eq!(db.begin().unwrap().scan(.., 10), Ok(mine));
}

#[test]
fn a_transaction_that_was_overtaken_is_run_again_and_one_that_fails_leaves_nothing() {
    let directory = temp_directory();
    let db = open(&directory);
    let mut runs = 0;
    let seen: Result<_> = db.transaction(|txn| {
        runs += 1;
        let seen = txn.get("k")?;
        if runs == 1 {
            db.transaction(|other| other.put("k", "faster"))?;
        }
        txn.put("k", "slower")?;
        Ok(seen)
    });
    assert_eq!((seen, runs), (Ok(value("faster")), 2));
    assert_eq!(db.begin().unwrap().get("k"), Ok(value("slower")));

    #[derive(Debug)]
    struct ApplicationError;
    impl From<Error> for ApplicationError {
        fn from(error: Error) -> ApplicationError {
            panic!("{error}")
        }
    }
    let failed: std::result::Result<(), ApplicationError> = db.transaction_with_error(|txn| {
        txn.put("k", "never")?;
        Err(ApplicationError)
    });
    failed.expect_err("the closure has failed");
    let mut by_hand = db.begin().unwrap();
    by_hand.put("k", "never").expect("kept");
    drop(by_hand);
    assert_eq!(db.begin().unwrap().get("k"), Ok(value("slower")));

    let mut late = db.begin().unwrap();
    late.put("k", "late").expect("kept");
    db.transaction(|txn| txn.put("k", "first")).expect("there is no conflict");
    assert!(matches!(late.commit(), Err(Error::Conflict(_))));
}

#[test]
fn a_transaction_over_two_regions_is_atomic() {
    let directory = temp_directory();
    let db = open(&directory);

    let high = [0xFF; 12];
    db.transaction(|txn| {
        txn.put("low", "1")?;
        txn.put(high, "2")
    })
    .expect("there is no conflict");

    let txn = db.begin().unwrap();
    assert_eq!(txn.get_many([&b"low"[..], &high]).expect("a batch").len(), 2);
    assert_eq!(txn.scan(.., 9).expect("a scan").len(), 2);

    let mut late = db.begin().unwrap();
    late.put("low", "late").expect("kept");
    late.put(high, "late").expect("kept");
    db.transaction(|txn| txn.put(high, "3")).expect("there is no conflict");
    assert!(matches!(late.commit(), Err(Error::Conflict(_))), "the second region has refused");
    assert_eq!(db.begin().unwrap().get("low"), Ok(value("1")), "and the first is as it was");
}

#[test]
fn a_transaction_of_ten_thousand_keys_in_many_batches_is_atomic() {
    let directory = temp_directory();
    let db = open(&directory);
    let name = |number: u32| format!("{number:05}");
    db.transaction(|txn| txn.put_many((0..10_000).map(|number| (name(number), vec![7; 300]))))
        .expect("there is no conflict");
    let txn = db.begin().unwrap();
    assert_eq!(txn.get_many((0..10_000).map(name)).expect("a batch").len(), 10_000);
    assert_eq!(txn.scan(name(10)..name(9_990), 20_000).expect("a scan").len(), 9_980);
}

/// Locks keys as a transaction that stops after its first phase.
fn prewrite(db: &Db, keys: &[&str], ttl_ms: u64) {
    prewrite_as(db, db.timestamp().unwrap(), keys[0], keys, ttl_ms, Vec::new());
}

/// Sends one prewrite of a transaction, with async commit if there are `secondaries`.
fn prewrite_as(
    db: &Db,
    start_ts: Ts,
    primary: &str,
    keys: &[&str],
    lock_ttl: u64,
    secondaries: Vec<Bytes>,
) {
    let put = |key: &&str| Mutation {
        key: key.to_string().into(),
        value: "lost".into(),
        ..Default::default()
    };
    let request = PrewriteRequest {
        mutations: keys.iter().map(put).collect(),
        primary_lock: primary.to_string().into(),
        start_version: start_ts.get(),
        min_commit_ts: start_ts.next().get(),
        lock_ttl,
        use_async_commit: !secondaries.is_empty(),
        secondaries,
        ..Default::default()
    };

    assert!(
        matches!(send(db, request.into()), Response::Prewrite(response) if response.errors.is_empty())
    );
}

fn cluster_of(db: &Db) -> &EmbeddedCluster {
    db.cluster.as_ref().expect("it runs here")
}

/// Returns the context of a request for the region of `key`.
fn context(db: &Db, key: &[u8]) -> Context {
    let (region, _) = block_on(cluster_of(db).transport.region(&encode_bytes(key))).unwrap();
    let region_epoch = region.region_epoch;
    let peer = Some(region.peers[0]);
    Context { region_id: region.id, region_epoch, peer, ..Default::default() }
}

/// Sends a request to the first region, as another client would.
fn send(db: &Db, mut request: Request) -> Response {
    *request.context() = context(db, b"a");
    let store = request.context().peer.unwrap().store();
    let mut response = block_on(cluster_of(db).transport.send(store, request)).unwrap();
    assert_eq!(*response.region_error(), None);
    response
}

#[test]
fn locks_of_a_process_that_died_block_no_transaction() {
    let directory = temp_directory();
    let db = open(&directory);
    db.transaction(|txn| txn.put_many([("a", "old"), ("b", "old")])).expect("a commit");
    // A lock for an hour: the test cannot wait for it to expire.
    prewrite(&db, &["a", "b"], 3_600_000);
    drop(db);
    let db = open(&directory);
    assert_eq!(db.begin().unwrap().scan(.., 9), Ok(pairs(&[("a", "old"), ("b", "old")])));
    db.transaction(|txn| txn.put("b", "new")).expect("its owner is dead");
    assert_eq!(db.begin().unwrap().get("b"), Ok(value("new")));
}

#[test]
fn a_transaction_that_fell_back_to_two_phases_at_one_key_is_not_committed_by_its_locks() {
    let directory = temp_directory();
    let db = open(&directory);
    db.transaction(|txn| txn.put_many([("a", "old"), ("b", "old")])).expect("a commit");
    let start_ts = db.timestamp().unwrap();
    let secondaries = vec![Bytes::from_static(b"b")];
    prewrite_as(&db, start_ts, "a", &["a"], 3_600_000, secondaries);
    prewrite_as(&db, start_ts, "a", &["b"], 3_600_000, Vec::new());
    drop(db);
    let db = open(&directory);
    assert_eq!(db.begin().unwrap().scan(.., 9), Ok(pairs(&[("a", "old"), ("b", "old")])));
}

#[test]
fn a_reader_passes_a_lock_that_can_only_commit_later_and_a_writer_waits_for_it() {
    let directory = temp_directory();
    let db = open(&directory);
    db.transaction(|txn| txn.put_many([("a", "old"), ("b", "old")])).expect("a commit");
    prewrite(&db, &["a", "b"], 1_500);
    let reader = db.begin().unwrap();
    assert_eq!(reader.get("b"), Ok(value("old")), "it need not wait");
    assert_eq!(reader.get_many(["a", "b"]).expect("a batch").len(), 2);
    assert_eq!(reader.scan(.., 9), Ok(pairs(&[("a", "old"), ("b", "old")])));
    db.transaction(|txn| txn.put("b", "new")).expect("in the end its time is over");
    assert_eq!(db.begin().unwrap().scan(.., 9), Ok(pairs(&[("a", "old"), ("b", "new")])));
}

/// A client of the fleet locked `c` in a statement that it gave up, and chose another primary key in the next one.
#[test]
fn a_lock_of_a_statement_that_was_given_up_goes_while_its_transaction_lives() {
    let directory = temp_directory();
    let db = open(&directory);

    let start_ts = db.timestamp().unwrap();
    let lock = Mutation { op: Op::PessimisticLock.into(), key: "c".into(), ..Default::default() };
    let left = PessimisticLockRequest {
        mutations: vec![lock],
        primary_lock: "b".into(),
        start_version: start_ts.get(),
        for_update_ts: start_ts.get(),
        lock_ttl: 3_600_000,
        ..Default::default()
    };
    assert!(
        matches!(send(&db, left.into()), Response::Lock(response) if response.errors.is_empty())
    );

    prewrite_as(&db, start_ts, "a", &["a", "b"], 3_600_000, Vec::new());
    db.transaction(|txn| txn.put("c", "new")).expect("the key is no longer locked");
    assert_eq!(db.begin().unwrap().get("c"), Ok(value("new")));
}

#[test]
fn a_counter_of_many_threads_counts_every_step() {
    let directory = temp_directory();
    let db = open(&directory);
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..25 {
                    count_up(&db);
                }
            });
        }
    });
    assert_eq!(db.begin().unwrap().get("count"), Ok(value("100")));
}

fn count_up(db: &Db) {
    let counted: Result<()> = db.transaction(|txn| {
        let text = txn.get("count")?.unwrap_or_default();
        let count: u32 = String::from_utf8_lossy(&text).parse().unwrap_or(0);
        txn.put("count", (count + 1).to_string())
    });
    counted.expect("it wins in the end");
}

#[test]
fn concurrent_updates_and_removals_each_see_the_current_value() {
    let directory = temp_directory();
    let db = open(&directory);
    for round in 0..20 {
        db.raw().put("k", "v").expect("a put");
        let removed: usize = thread::scope(|scope| {
            let threads: Vec<_> = (0..4).map(|_| scope.spawn(|| db.raw().remove("k"))).collect();
            let removed = threads.into_iter().map(|thread| thread.join().expect("no panic"));
            removed.filter(|removed| *removed == Ok(true)).count()
        });
        assert_eq!(removed, 1, "in round {round} one of them has removed it");
    }
}

#[test]
fn a_missing_store_is_refused_until_it_is_put_back() {
    let directory = temp_directory();
    let db = open(&directory);
    db.raw().put("raw", "old").and_then(|()| db.close()).unwrap();

    let store = directory.path().join("db/store-1");
    let aside = directory.path().join("aside");
    std::fs::rename(&store, &aside).unwrap();
    let refusal = Db::open(directory.path().join("db")).err();
    assert!(
        matches!(&refusal, Some(Error::Open(details)) if details.message().contains("put the original back")),
        "{refusal:?}"
    );

    std::fs::remove_dir_all(&store).and_then(|()| std::fs::rename(&aside, &store)).unwrap();
    assert_eq!(open(&directory).raw().get("raw"), Ok(value("old")));
}

#[test]
fn no_empty_database_is_created_around_an_old_one() {
    let directory = temp_directory();
    open(&directory).close().unwrap();
    for path in ["", "db/child", "db/store-1"] {
        let opened = Db::open(directory.path().join(path));
        assert!(
            matches!(opened, Err(Error::Open(details)) if details.message().contains("existing cluster")),
            "{path}"
        );
    }
}

#[test]
fn a_new_database_listens_beyond_loopback_only_if_it_is_declared_insecure() {
    let directory = temp_directory();
    // The system resolves this host to all interfaces.
    let address = "0".to_string();
    let settings =
        Settings { servers: 3, address, port: 0, ..Settings::at(directory.path().join("db")) };
    assert!(
        matches!(Db::with(&settings), Err(Error::Open(details)) if details.message().contains("without TLS"))
    );

    // A scheduler cannot advertise that host, so the permitted cases start no servers on it.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("0.0.0.0:0")).unwrap();
    let check = |settings: &Settings| {
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        super::cluster::check_exposure(
            &super::ClusterSpec::from_settings(settings, logger).unwrap(),
            &listener,
        )
    };
    check(&Settings { insecure: true, ..settings.clone() }).unwrap();
    open(&directory).close().unwrap();
    check(&settings).expect("an existing database only gets a warning");
}

#[test]
fn opening_fails_if_the_scheduler_cannot_serve() {
    let directory = temp_directory();
    // A scheduler cannot advertise this host.
    let address = "0".to_string();
    let settings = Settings {
        servers: 3,
        address,
        port: 0,
        insecure: true,
        ..Settings::at(directory.path().join("db"))
    };
    assert!(matches!(Db::with(&settings), Err(Error::Open(_))));
}

#[test]
fn a_full_disk_and_newer_data_are_not_reported_as_corruption() {
    let cases = [
        (
            StoreError::DiskFull { path: "db".into(), reason: "no space".into() },
            ErrorKind::DiskFull,
        ),
        (StoreError::NewerVersion { what: "entry 7".into() }, ErrorKind::NewerVersion),
        (
            StoreError::Engine { operation: "open", reason: "too many files".into() },
            ErrorKind::Other,
        ),
    ];

    for (cause, kind) in cases {
        let message = cause.to_string();
        let error = from_server_error(cause.into());
        assert_eq!(error, Error::Open(ErrorDetails::new(kind, message)));
        assert!(std::error::Error::source(&error).is_some());
    }
}
