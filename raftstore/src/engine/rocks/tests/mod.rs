//! Tests specific to RocksDB: files and their bounds, corruption, compaction and closing.

use std::collections::BTreeSet;
use std::fs;

use proptest::prelude::*;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use skerry_base::time::{ManualClock, stderr_of_fatal_test};
use tempfile::TempDir;

use super::*;
use crate::CorruptionKind;
use crate::engine::Cursor;

mod age;
mod blobs;
mod durable;
mod settings;

const FAMILY: ColumnFamily = ColumnFamily::Default;

fn open(directory: &Path) -> Result<RocksEngine> {
    RocksEngine::open(directory, &RocksConfig::small(), None)
}

/// An engine with `keys` in the last level.
fn holding(keys: &[&'static str]) -> (TempDir, RocksEngine) {
    let directory = tempfile::tempdir().expect("temporary directory");
    let engine = open(directory.path()).expect("open");
    for key in keys.iter() {
        put(&engine, FAMILY, key, "value");
    }
    engine.compact_fully(FAMILY);
    (directory, engine)
}

fn put(engine: &RocksEngine, family: ColumnFamily, key: &str, value: &str) {
    let mut batch = WriteBatch::new();
    batch.put(family, key.to_string(), value.to_string());
    engine.write(batch, Durability::Buffered).expect("write");
}

fn has(engine: &RocksEngine, key: &str) -> bool {
    engine.get(FAMILY, key.as_bytes()).expect("get").is_some()
}

/// The files in a directory with this extension.
fn files(directory: &Path, ending: &str) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(directory).expect("list").map(|entry| entry.expect("entry").path());
    entries.filter(|path| path.to_string_lossy().ends_with(ending)).collect()
}

/// Copies the files as a crash would leave them if all were synced.
fn copy(from: &Path) -> TempDir {
    let listed = || {
        let paths = files(from, "").into_iter().filter(|path| !path.ends_with("LOCK"));
        paths
            .map(|path| (fs::metadata(&path).map(|metadata| metadata.len()).ok(), path))
            .collect::<Vec<_>>()
    };
    // An open engine flushes and compacts meanwhile. A copy is of one moment only if no file has changed.
    loop {
        let before = listed();
        let to = tempfile::tempdir().expect("temporary directory");
        let copied = before.iter().try_for_each(|(_, path)| {
            fs::copy(path, to.path().join(path.file_name().expect("a file has a name"))).map(drop)
        });
        if listed() == before {
            copied.expect("copy");
            return to;
        }
    }
}

// Ranges and files.

#[test]
fn the_key_at_the_end_of_a_destroyed_range_survives_as_the_last_of_its_file() {
    let (_directory, engine) = holding(&["b", "c", "d"]);
    let live = engine.database.live_files().expect("live files");
    assert_eq!(live.len(), 1, "one file");
    assert!(live[0].level > 0 && live[0].end_key.as_deref() == Some(b"d"), "that ends with d");
    engine.destroy_range(FAMILY, &KeyRange::new("a", "d")).expect("destroy");
    assert!(!has(&engine, "b") && !has(&engine, "c"));
    assert!(has(&engine, "d"), "it belongs to the next region");
}

#[test]
fn a_destroyed_range_gives_up_its_whole_files_at_once() {
    let (directory, engine) = holding(&["b", "c", "d"]);
    assert_eq!(files(directory.path(), ".sst").len(), 1);
    engine.destroy_range(FAMILY, &KeyRange::new("b", "e")).expect("destroy");
    assert_eq!(files(directory.path(), ".sst").len(), 0);
    assert!(!has(&engine, "b") && !has(&engine, "d"));
}

#[test]
fn destroying_a_range_removes_keys_just_below_its_end() {
    let (_directory, engine) = holding(&["c", "c\u{7f}\u{7f}", "cz"]);
    let mut batch = WriteBatch::new();
    let close = [b"c", &[0xFF; 20][..]].concat();
    batch.put(FAMILY, close.clone(), "above what files are dropped by");
    engine.write(batch, Durability::Buffered).expect("write");
    engine.compact_fully(FAMILY);
    engine.destroy_range(FAMILY, &KeyRange::new("c", "d")).expect("destroy");
    assert_eq!(engine.get(FAMILY, &close).expect("get"), None);
    assert!(!has(&engine, "c") && !has(&engine, "cz"));
}

proptest! {
    #[test]
    fn the_bound_for_dropping_files_is_below_the_end_of_the_range(end in prop::collection::vec(any::<u8>(), 1..8)) {
        let below = key_below(&end);
        prop_assert!(below < end);
        if end.last() == Some(&0) {
            prop_assert_eq!([&below[..], &[0]].concat(), end);
        }
    }
}

// Corrupted and foreign directories.

fn refused(directory: &Path) -> Error {
    match open(directory) {
        Ok(_) => panic!("it opened"),
        Err(error) => error,
    }
}

#[test]
fn a_directory_in_use_is_refused_as_such() {
    let (directory, engine) = holding(&["a"]);
    assert!(
        matches!(refused(directory.path()), Error::DirectoryLocked(path) if path == directory.path())
    );
    drop(engine);
    open(directory.path()).expect("it is free again");
}

#[test]
fn a_path_that_is_no_directory_is_refused() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let path = directory.path().join("file");
    fs::write(&path, "not a directory").expect("write");
    assert!(matches!(refused(&path), Error::DirectoryUnusable { .. }));
    assert!(matches!(refused(&path.join("below")), Error::DirectoryUnusable { .. }));
    assert_eq!(fs::read(&path).expect("read"), b"not a directory");
}

#[test]
fn a_family_of_another_version_is_refused_by_name() {
    let (directory, engine) = holding(&["a"]);
    drop(engine);
    let mut options = Options::default();
    options.create_missing_column_families(true);
    let mut names: Vec<&str> = ColumnFamily::ALL.iter().map(|family| family.name()).collect();
    names.push("time-machine");
    drop(DB::open_cf(&options, directory.path(), names).expect("open with one family more"));
    let error = refused(directory.path());
    assert!(matches!(error, Error::DirectoryMismatch { .. }), "{error}");
    assert!(error.to_string().contains("\"time-machine\""), "{error}");
}

#[test]
fn missing_column_families_are_created() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let mut options = Options::default();
    options.create_if_missing(true);
    drop(DB::open(&options, directory.path()).expect("an engine with one family"));
    let engine = open(directory.path()).expect("open");
    for family in ColumnFamily::ALL {
        put(&engine, family, "a", "1");
    }
}

#[test]
fn every_corrupted_or_missing_file_gives_one_clear_error_and_is_not_recreated() {
    type Damage = fn(&Path);
    let damages: [(&str, Damage); 7] = [
        ("CURRENT", |path| fs::remove_file(path).expect("remove")),
        ("CURRENT", |path| fs::write(path, "").expect("write")),
        ("CURRENT", |path| fs::write(path, "MANIFEST-999999\n").expect("write")),
        ("MANIFEST", |path| fs::remove_file(path).expect("remove")),
        ("MANIFEST", |path| fs::write(path, [7; 500]).expect("write")),
        (".sst", |path| fs::remove_file(path).expect("remove")),
        (".sst", |path| fs::write(path, [7; 100]).expect("write")),
    ];

    let (directory, engine) = holding(&["a", "b"]);
    engine.close(Duration::from_secs(5)).expect("close");
    drop(engine);

    for (number, (part, damage)) in damages.into_iter().enumerate() {
        let copy = copy(directory.path());
        let victim = files(copy.path(), "").into_iter().find(|path| {
            path.file_name().expect("a file has a name").to_string_lossy().contains(part)
        });
        damage(&victim.expect("the part is there"));

        let tables = files(copy.path(), ".sst");
        let error = refused(copy.path());
        assert!(matches!(error, Error::Corrupted { .. }), "damage {number}: {error:?}");
        assert_eq!(files(copy.path(), ".sst"), tables, "damage {number} made it worse");
    }
}

/// An engine with `a` in a block that was corrupted since.
fn corrupted() -> (TempDir, RocksEngine) {
    let (directory, engine) = holding(&["a"]);
    engine.close(Duration::from_secs(5)).expect("close");
    drop(engine);
    let table = files(directory.path(), ".sst").into_iter().next().expect("a table");
    let mut bytes = fs::read(&table).expect("read");
    bytes[5] ^= 0xFF;
    fs::write(&table, bytes).expect("write");
    let engine = open(directory.path()).expect("blocks are checked when they are read");
    (directory, engine)
}

#[test]
fn reading_a_corrupted_block_is_an_error() {
    let (_directory, engine) = corrupted();
    let error = engine.get(FAMILY, b"a").expect_err("the block is corrupted");
    assert!(matches!(error.corruption_kind(), Some(CorruptionKind::Table { .. })), "{error}");
    let view = engine.view();
    assert!(matches!(view.get(FAMILY, b"a"), Err(Error::Corrupted { .. })));
    let mut cursor = view.cursor(FAMILY, &KeyRange::default()).expect("cursor");
    assert!(matches!(cursor.seek_to_first(), Err(Error::Corrupted { .. })), "not: it is empty");
}

/// Runs `read` on a corrupted engine that is configured as for a replicated store.
fn read_corrupted(read: impl FnOnce(&RocksEngine)) {
    let (_directory, engine) = corrupted();
    read(&engine.with_exit_on_corruption());
}

#[test]
#[ignore = "ends its process: another test runs it in one of its own"]
fn exits_when_it_gets_a_corrupted_value() {
    read_corrupted(|engine| drop(engine.get(FAMILY, b"a")));
}

#[test]
#[ignore = "ends its process: another test runs it in one of its own"]
fn exits_when_a_view_reads_a_corrupted_value() {
    read_corrupted(|engine| drop(engine.view().get(FAMILY, b"a")));
}

#[test]
#[ignore = "ends its process: another test runs it in one of its own"]
fn exits_when_a_cursor_reads_a_corrupted_block() {
    read_corrupted(|engine| {
        let view = engine.view();
        let mut cursor = view.cursor(FAMILY, &KeyRange::default()).expect("cursor");
        drop(cursor.seek_to_first());
    });
}

/// As long as it leads, clients do not ask the other stores.
#[test]
fn a_replicated_store_exits_when_it_reads_corrupted_data() {
    for test in [
        "exits_when_it_gets_a_corrupted_value",
        "exits_when_a_view_reads_a_corrupted_value",
        "exits_when_a_cursor_reads_a_corrupted_block",
        "blobs::exits_when_it_collects_a_corrupted_blob",
    ] {
        let stderr = stderr_of_fatal_test(&format!("engine::rocks::tests::{test}"));
        assert!(stderr.contains("[corruption="), "{stderr}");
    }
}

// Power loss.

/// Reopens the engine and returns how many batches of [`a_log_cut_anywhere_loses_a_suffix_of_batches`] survive,
/// checking that they are intact and form a prefix.
fn batches_left(directory: &Path, written: usize) -> usize {
    let engine = open(directory).expect("open");
    let view = engine.view();
    let there = |number: usize| {
        let key = format!("{number:03}");
        let families = [ColumnFamily::Default, ColumnFamily::Lock];
        let found = families.map(|family| view.get(family, key.as_bytes()).expect("get").is_some());
        assert_eq!(found[0], found[1], "batch {number} is there in part");
        found[0]
    };
    let left = (0..written).take_while(|number| there(*number)).count();
    for number in left..written {
        assert!(!there(number), "batch {number} is there without batch {left}");
    }
    left
}

#[test]
fn a_log_cut_anywhere_loses_a_suffix_of_batches() {
    const BATCHES: usize = 60;
    let directory = tempfile::tempdir().expect("temporary directory");
    let engine = open(directory.path()).expect("open");

    for number in 0..BATCHES {
        if number == BATCHES / 2 {
            // From here on one family has a file and the others have only a log that is no longer
            // written.
            engine.flush(ColumnFamily::Lock);
        }

        let mut batch = WriteBatch::new();
        for family in [ColumnFamily::Default, ColumnFamily::Lock] {
            // Over several blocks of the log, so that something could follow a torn one.
            batch.put(family, format!("{number:03}"), vec![7; 2_000 + number]);
        }
        engine.write(batch, Durability::Buffered).expect("write");
    }

    let log = files(directory.path(), ".log").into_iter().next_back().expect("a log");
    let name = log.file_name().expect("a file has a name");
    let whole = fs::read(&log).expect("read");

    let mut last = 0;
    for cut in (0..12).map(|part| whole.len() * part / 11) {
        let copy = copy(directory.path());
        fs::write(copy.path().join(name), &whole[..cut]).expect("cut");
        let left = batches_left(copy.path(), BATCHES);
        assert!(left >= last.max(BATCHES / 2), "{left} after {last}");
        last = left;
    }
    assert_eq!(last, BATCHES, "the whole log holds everything");

    // A flipped bit in the middle of the log also loses only a suffix.
    let copy = copy(directory.path());
    let mut torn = whole.clone();
    let middle = whole.len() / 2;
    torn[middle] ^= 1;
    fs::write(copy.path().join(name), torn).expect("tear");
    let left = batches_left(copy.path(), BATCHES);
    assert!((BATCHES / 2..BATCHES).contains(&left), "{left}");
}

// Expiry.

/// In these tests a value is the second at which it expires.
fn expiring(clock: &ManualClock) -> (TempDir, RocksEngine) {
    let directory = tempfile::tempdir().expect("temporary directory");
    let expiry = RawExpiry {
        clock: Arc::new(clock.clone()),
        expiry_seconds: |value| std::str::from_utf8(value).ok()?.parse().ok(),
    };
    let engine =
        RocksEngine::open(directory.path(), &RocksConfig::small(), Some(expiry)).expect("open");
    (directory, engine)
}

fn raw(engine: &RocksEngine, key: &str) -> Option<Bytes> {
    engine.get(ColumnFamily::Raw, key.as_bytes()).expect("get")
}

#[test]
fn compaction_drops_expired_raw_pairs_and_no_others() {
    let clock = ManualClock::at(100_500);
    let (_directory, engine) = expiring(&clock);

    for (key, value) in [("past", "99"), ("now", "100"), ("later", "101"), ("never", "-")] {
        put(&engine, ColumnFamily::Raw, key, value);
    }
    put(&engine, FAMILY, "past", "99");
    put(&engine, ColumnFamily::Raw, "w", "99");

    engine.compact_fully(ColumnFamily::Raw);
    engine.compact_fully(FAMILY);

    assert_eq!(raw(&engine, "past"), None);
    assert_eq!(raw(&engine, "now"), Some("100".into()), "a reader may still show this second");
    assert_eq!(raw(&engine, "later"), Some("101".into()));
    assert_eq!(raw(&engine, "never"), Some("-".into()));
    assert!(has(&engine, "past"), "other families do not expire");
    assert!(raw(&engine, "w").is_some(), "nor do the rows of a reserved range");

    clock.advance_ms(1_000);
    engine.compact_fully(ColumnFamily::Raw);
    assert_eq!(raw(&engine, "now"), None);
    assert_eq!(raw(&engine, "later"), Some("101".into()));
}

#[test]
fn an_expired_value_does_not_bring_back_the_one_it_replaced() {
    let clock = ManualClock::at(100_000);
    let (_directory, engine) = expiring(&clock);
    put(&engine, ColumnFamily::Raw, "key", "900");
    engine.compact_fully(ColumnFamily::Raw);
    put(&engine, ColumnFamily::Raw, "key", "200");
    clock.advance_ms(200_000);
    engine.compact_fully(ColumnFamily::Raw);
    assert_eq!(raw(&engine, "key"), None);
}

#[test]
fn compaction_is_behind_at_half_the_files_that_slow_down_writes() {
    let (_directory, engine) = holding(&[]);
    let family = family_handle(&engine.database, FAMILY);
    engine.database.set_options_cf(family, &[("disable_auto_compactions", "true")]).unwrap();
    let files = (1..=20).find(|_| {
        put(&engine, FAMILY, "key", "value");
        engine.database.flush_cf(family).unwrap();
        engine.is_behind_with_compaction(FAMILY).unwrap()
    });
    assert_eq!(files, Some(10));
}

// Views, closing, statistics.

#[test]
fn closing_waits_for_views_and_names_their_holders() {
    let (_directory, engine) = holding(&["a"]);
    let view = std::thread::scope(|scope| {
        let reader = std::thread::Builder::new().name("slow-reader".to_string());
        let view = reader.spawn_scoped(scope, || engine.view()).expect("start a thread");
        view.join().expect("join")
    });

    let error = engine.close(Duration::from_millis(1)).expect_err("a view is held");
    assert!(error.to_string().contains("1 by thread slow-reader"), "{error}");

    std::thread::scope(|scope| {
        let closing = scope.spawn(|| engine.close(Duration::from_secs(60)));
        drop(view);
        closing.join().expect("join").expect("close");
    });
}

#[test]
fn after_a_clean_close_no_log_is_needed() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let engine = open(directory.path()).expect("open");
    put(&engine, FAMILY, "a", "1");
    put(&engine, ColumnFamily::Raft, "b", "2");
    engine.close(Duration::from_secs(5)).expect("close");
    drop(engine);
    for log in files(directory.path(), ".log") {
        fs::write(log, "").expect("empty");
    }
    let engine = open(directory.path()).expect("open");
    assert!(has(&engine, "a"));
    assert!(engine.get(ColumnFamily::Raft, b"b").expect("get").is_some());
}

#[test]
fn a_view_outlives_its_engine() {
    let (_directory, engine) = holding(&["a"]);
    let view = engine.view();
    drop(engine);
    let range = KeyRange::default();
    let mut cursor: Box<dyn Cursor> = view.cursor(FAMILY, &range).expect("cursor");
    assert!(cursor.seek_to_first().expect("seek"));
    assert_eq!(cursor.key(), b"a");
}

#[test]
fn statistics_reflect_tables_memtables_and_views() {
    let (_directory, engine) = holding(&["a", "b"]);
    put(&engine, ColumnFamily::Raw, "c", "1");
    let view = engine.view();

    let statistics = engine.statistics().expect("statistics");
    let of = |family| {
        statistics.families.iter().find(|numbers| numbers.family == family).expect("every family")
    };

    assert!(of(FAMILY).table_bytes > 0 && of(FAMILY).estimated_keys == 2, "{statistics:?}");
    assert!(of(ColumnFamily::Raw).table_bytes == 0 && of(ColumnFamily::Raw).estimated_keys == 1);
    assert!(of(ColumnFamily::Raw).memtable_bytes > 0 && statistics.write_buffers_bytes > 0);
    assert_eq!((statistics.views, statistics.background_errors), (1, 0));
    assert!(!statistics.write_stopped);

    drop(view);
    assert_eq!(engine.statistics().expect("statistics").views, 0);
}

// Filters over keys without their timestamps.

/// A key of family `write`. As in real keys, the part before the timestamp is self-delimiting.
fn version(key: &str, timestamp: u64) -> Vec<u8> {
    [key.as_bytes(), &[0], &timestamp.to_be_bytes()].concat()
}

fn versions(key: &str) -> KeyRange {
    KeyRange::new(version(key, 0), [&version(key, u64::MAX)[..], &[0]].concat())
}

fn put_versions(engine: &RocksEngine, versions: &[(&str, u64)]) {
    let mut batch = WriteBatch::new();
    for (key, timestamp) in versions {
        batch.put(ColumnFamily::Write, version(key, *timestamp), "record");
    }
    engine.write(batch, Durability::Buffered).expect("write");
}

fn walk(mut cursor: Box<dyn Cursor + '_>) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let mut stands = cursor.seek_to_first().expect("seek");
    while stands {
        keys.push(cursor.key().to_vec());
        stands = cursor.next().expect("step");
    }
    keys
}

/// An engine with half its versions in files and half in a memtable.
fn holding_versions() -> (TempDir, RocksEngine) {
    let directory = tempfile::tempdir().expect("temporary directory");
    let engine = open(directory.path()).expect("open");
    put_versions(&engine, &[("apple", 1), ("apple", 2), ("pear", 1), ("peach", 7)]);
    engine.compact_fully(ColumnFamily::Write);
    put_versions(&engine, &[("apple", 3), ("cherry", 1), ("peach", 9)]);
    (directory, engine)
}

#[test]
fn filters_hide_no_version_and_no_other_key() {
    let (_directory, engine) = holding_versions();
    let view = engine.view();

    let mut seen = 0;
    for key in ["apple", "banana", "cherry", "pea", "peach", "pear", "p", "zucchini"] {
        let range = versions(key);
        let filtered = walk(view.version_cursor(ColumnFamily::Write, &range).expect("cursor"));
        let searched = walk(view.cursor(ColumnFamily::Write, &range).expect("cursor"));
        assert_eq!(filtered, searched, "{key}");
        seen += filtered.len();
    }

    let all = KeyRange::new("", "");
    let everything = walk(view.cursor(ColumnFamily::Write, &all).expect("cursor"));
    assert_eq!((everything.len(), seen), (7, 7));

    let last = KeyRange::new(version("peach", 8), version("zucchini", 0));
    let keys = walk(view.cursor(ColumnFamily::Write, &last).expect("cursor"));
    assert_eq!(keys, [version("peach", 9), version("pear", 1)], "it begins where no key is");
    assert!(engine.approximate_size(ColumnFamily::Write, &last).expect("size") > 0);

    assert_eq!(engine.get(ColumnFamily::Write, &version("pear", 2)).expect("get"), None);
    assert!(engine.get(ColumnFamily::Write, &version("pear", 1)).expect("get").is_some());
}

/// Counts the lookups ruled out by memtable and by file bloom filters.
fn bloom_filter_misses<'a>(find: impl Fn() -> Box<dyn Cursor + 'a>) -> [u64; 2] {
    let mut context = PerfContext::default();
    set_perf_stats(PerfStatsLevel::EnableCount);
    context.reset();
    assert!(walk(find()).is_empty());
    let metrics = [PerfMetric::BloomMemtableMissCount, PerfMetric::BloomSstMissCount];
    let refusals = metrics.map(|metric| context.metric(metric));
    set_perf_stats(PerfStatsLevel::Disable);
    refusals
}

#[test]
fn bloom_filters_skip_the_search_for_a_key_without_versions() {
    let (_directory, engine) = holding_versions();
    let view = engine.view();
    let family = ColumnFamily::Write;
    let range = versions("banana");
    let asked = || view.version_cursor(family, &range).expect("cursor");
    assert_eq!(bloom_filter_misses(asked), [1, 1], "one buffer, one file");
    let not_asked = || view.cursor(family, &range).expect("cursor");
    assert_eq!(bloom_filter_misses(not_asked), [0, 0]);
}

/// Twenty thousand keys in the last level, on an engine whose cache has space for all of them.
fn with_many_keys() -> (TempDir, RocksEngine) {
    let directory = tempfile::tempdir().expect("temporary directory");
    let config = RocksConfig {
        block_cache_size: skerry_base::config::ByteSize::mib(32),
        ..RocksConfig::small()
    };
    let engine = RocksEngine::open(directory.path(), &config, None).expect("open");
    let mut batch = WriteBatch::new();
    for number in 0..20_000 {
        batch.put(FAMILY, format!("k{number:06}"), "v".repeat(100));
    }
    engine.write(batch, Durability::Buffered).expect("write");
    (directory, engine)
}

#[test]
fn memtable_size_and_table_size_are_reported_separately() {
    let (_directory, engine) = with_many_keys();
    let all = KeyRange::new("k", "l");
    let half = KeyRange::new("k", "k01");
    let sizes = |range| {
        let [tables, buffers] = [
            engine.table_size(FAMILY, range).expect("size"),
            engine.memtable_size(FAMILY, range).expect("size"),
        ];
        assert_eq!(engine.approximate_size(FAMILY, range).expect("size"), tables + buffers);
        (tables, buffers)
    };

    assert_eq!(sizes(&all), (0, 20_000 * 107));
    assert_eq!(sizes(&half), (0, 10_000 * 107));

    engine.compact_fully(FAMILY);
    let [(whole, _), (part, _)] = [&all, &half].map(sizes);
    assert!(part.abs_diff(whole / 2) < whole / 10, "half of {whole} is {part}");
    assert_eq!(sizes(&all).1 + sizes(&half).1, 0);

    let nothing = KeyRange::new("k01", "k01");
    assert_eq!(sizes(&nothing), (0, 0));
}

#[test]
fn a_one_time_scan_does_not_fill_the_block_cache() {
    let (_directory, engine) = with_many_keys();
    engine.compact_fully(FAMILY);
    let view = engine.view();
    let all = KeyRange::new("k", "l");
    let cached = || engine.statistics().expect("statistics").block_cache_bytes;
    let before = cached();
    let once = walk(view.uncached_cursor(FAMILY, &all).expect("cursor"));
    assert!(cached() < before + (200 << 10), "indexes at most");
    let again = walk(view.cursor(FAMILY, &all).expect("cursor"));
    assert!(cached() > before + (1 << 20), "two megabytes of pairs");
    assert_eq!((once.len(), once), (20_000, again));
}

#[test]
fn the_space_of_deleted_pairs_is_reclaimed_in_steps() {
    let (directory, engine) = with_many_keys();
    engine.compact_fully(FAMILY);
    let bytes = || {
        let size = |path: &PathBuf| fs::metadata(path).map_or(0, |found| found.len());
        files(directory.path(), ".sst").iter().map(size).sum::<u64>()
    };

    let all = bytes();
    assert!(!engine.reclaim().expect("a step"), "nothing is deleted");

    let mut batch = WriteBatch::new();
    for number in (0..20_000).filter(|number| number % 4 != 0) {
        batch.delete(FAMILY, format!("k{number:06}"));
    }
    engine.write(batch, Durability::Buffered).expect("write");

    let steps = (0..100).take_while(|_| engine.reclaim().expect("a step")).count();
    assert!((2..100).contains(&steps), "{steps}");
    assert!(bytes() < all / 2, "{} of {all} bytes are left", bytes());
    assert!(has(&engine, "k000004") && !has(&engine, "k000005"));
}
