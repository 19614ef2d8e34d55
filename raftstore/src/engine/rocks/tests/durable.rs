//! When writes become durable, and recovery after power loss.

use rocksdb::statistics::Ticker;

use super::*;

/// Reopens the engine, and returns options whose statistics count WAL syncs.
fn with_sync_statistics(directory: &Path, engine: RocksEngine) -> (RocksEngine, Options) {
    drop(engine.database);
    let config = &engine.config;
    let shared = &engine.shared;
    let mut options = options::database(config, shared, false);
    options.enable_statistics();
    let families = ColumnFamily::ALL.map(|family| {
        let options = options::family(config, family, Some(shared), None);
        ColumnFamilyDescriptor::new(family.name(), options)
    });
    let database = DB::open_cf_descriptors(&options, directory, families).expect("open");
    (RocksEngine { database: Arc::new(database), ..engine }, options)
}

#[test]
fn the_log_is_synced_whenever_a_caller_relies_on_a_write() {
    let (directory, engine) = holding(&[]);
    let (engine, options) = with_sync_statistics(directory.path(), engine);

    let mut before = options.get_ticker_count(Ticker::WalFileSynced);
    let mut is_synced = || {
        let now = options.get_ticker_count(Ticker::WalFileSynced);
        std::mem::replace(&mut before, now) < now
    };
    let batch = || {
        let mut batch = WriteBatch::new();
        batch.put(FAMILY, "key", "value");
        batch
    };
    let write = |batch, durability| engine.write(batch, durability).expect("write");

    write(batch(), Durability::Buffered);
    assert!(!is_synced(), "otherwise this test sees nothing");

    write(batch(), Durability::Synced);
    assert!(is_synced());

    write(batch(), Durability::Buffered);
    write(WriteBatch::new(), Durability::Synced);
    assert!(is_synced(), "a log of raft is cut in the belief that this holds");

    write(batch(), Durability::Buffered);
    let path = directory.path().join("table");
    let mut table = engine.table_writer(ColumnFamily::Raw, &path).expect("a table");
    table.put(b"key", b"value").expect("put");
    table.finish().expect("finish");
    engine.ingest(ColumnFamily::Raw, &[path]).expect("ingest");
    assert!(is_synced(), "the table stays, and so must what was written before");
}

/// Without WAL tracking the engine would open, silently missing that log's writes.
#[test]
fn a_missing_synced_wal_is_detected() {
    let (directory, engine) = holding(&[]);
    put(&engine, ColumnFamily::Lock, "a", "in no table yet");
    put(&engine, FAMILY, "b", "1");
    engine.flush(FAMILY);
    put(&engine, FAMILY, "c", "2");
    let copy = copy(directory.path());
    let logs = files(copy.path(), ".log");
    assert_eq!(logs.len(), 2, "{logs:?}");
    fs::remove_file(logs.first().expect("two")).expect("remove");
    let error = refused(copy.path());
    assert!(matches!(error, Error::Corrupted { .. }), "{error}");
}

/// RocksDB alone would continue past the hole (see `engine::torn_wal`).
#[test]
fn a_missing_wal_page_drops_all_later_writes() {
    let (directory, engine) = holding(&[]);

    // 512-byte records (27 bytes of overhead) fill a WAL block exactly.
    for number in 0..100 {
        put(&engine, FAMILY, &format!("{number:04}"), &"v".repeat(512 - 27));
    }

    let copy = copy(directory.path());
    let log = files(copy.path(), ".log").into_iter().next_back().expect("a log");
    let mut bytes = fs::read(&log).expect("read");
    assert!(bytes[32 << 10..][..40].windows(4).any(|key| key == b"0064"), "records fit");

    // Zero one page, as a power loss can.
    bytes[4096..8192].fill(0);
    fs::write(&log, bytes).expect("write");

    let engine = open(copy.path()).expect("power loss is no corruption");
    let left: Vec<usize> =
        (0..100).filter(|number| has(&engine, &format!("{number:04}"))).collect();
    assert_eq!(left, (0..8).collect::<Vec<_>>());
}

/// RocksDB alone would refuse the directory (see `engine::torn_manifest`).
#[test]
fn a_manifest_whose_last_record_was_torn_is_no_corruption() {
    let (directory, engine) = holding(&[]);

    // Use another family, so that the shared WAL is kept when one is flushed.
    put(&engine, ColumnFamily::Lock, "a", "1");
    // The bounds of a table are in its record, which makes this one longer than two sectors.
    let long = "k".repeat(600);
    put(&engine, FAMILY, &long, "1");
    engine.flush(FAMILY);

    let copy = copy(directory.path());
    let current = fs::read_to_string(copy.path().join("CURRENT")).expect("read");
    let manifest = copy.path().join(current.trim_end());
    let mut bytes = fs::read(&manifest).expect("read");
    let bound = bytes.windows(600).position(|bytes| bytes == long.as_bytes()).expect("a bound");

    bytes[(bound / 512 + 1) * 512..].fill(0);
    fs::write(&manifest, bytes).expect("write");

    let engine = open(copy.path()).expect("power loss is no corruption");
    assert!(has(&engine, &long));
    assert!(engine.get(ColumnFamily::Lock, b"a").expect("get").is_some());
}
