//! Large values in blob files: their sizes, their space, and their corruption.

use skerry_base::config::ByteSize;

use super::*;
use crate::config::Compression;
use crate::engine::cache_only;

const VALUES: ColumnFamily = ColumnFamily::Default;
const VALUE_BYTES: u64 = 64 << 10;
const COUNT: u64 = 100;

fn key(number: u64) -> String {
    format!("{number:03}")
}

fn value(number: u64) -> Vec<u8> {
    vec![number as u8; VALUE_BYTES as usize]
}

fn start(directory: &TempDir, enable_blob_files: bool) -> RocksEngine {
    let config = RocksConfig {
        enable_blob_files,
        bottommost_compression: Compression::None,
        target_file_size: ByteSize::mib(1),
        level_base_size: ByteSize::mib(1),
        ..RocksConfig::small()
    };
    RocksEngine::open(directory.path(), &config, None).unwrap()
}

/// Each file has values from all over the key range.
fn filled(enable_blob_files: bool) -> (TempDir, RocksEngine) {
    let directory = tempfile::tempdir().unwrap();
    let engine = start(&directory, enable_blob_files);
    for number in (0..COUNT).map(|index| index * 37 % COUNT) {
        age::write(&engine, |batch| batch.put(VALUES, key(number), value(number)));
    }
    engine.compact_fully(VALUES);
    (directory, engine)
}

fn delete(engine: &RocksEngine, numbers: std::ops::Range<u64>) {
    age::write(engine, |batch| {
        for number in numbers {
            batch.delete(VALUES, key(number));
        }
    });
}

fn ingest(engine: &RocksEngine, range: KeyRange, numbers: std::ops::Range<u64>) {
    let path = engine.database.path().join("table");
    let mut table = engine.table_writer(VALUES, &path).unwrap();
    table.delete_range(&range).unwrap();
    for number in numbers {
        table.put(key(number).as_bytes(), &value(number)).unwrap();
    }
    table.finish().unwrap();
    engine.ingest_within(VALUES, &[path], &[range]).unwrap();
}

#[track_caller]
fn assert_size(engine: &RocksEngine, start: u64, end: u64, values: u64) {
    let size =
        engine.table_size(VALUES, &KeyRange::new(key(start), key(end))).unwrap() / VALUE_BYTES;
    assert!((values..=values + values / 5).contains(&size), "{size} instead of {values}");
}

/// Returns the number of values for which blob files take space, once the collection has come to rest.
fn collected(engine: &RocksEngine, is_disk_full: bool) -> u64 {
    for _ in 0..20 {
        engine.gc_blobs(is_disk_full).unwrap();
    }
    let tables = files(engine.database.path(), ".sst");
    engine.gc_blobs(is_disk_full).unwrap();
    assert!(files(engine.database.path(), ".sst").is_subset(&tables), "it does not rest");
    engine.statistics().unwrap().families[0].table_bytes / VALUE_BYTES
}

#[test]
fn compactions_leave_blobs_alone_until_there_is_much_garbage_or_no_space() {
    let (directory, engine) = filled(true);
    let blobs = files(directory.path(), ".blob");
    delete(&engine, 0..15);
    assert_eq!((collected(&engine, false), files(directory.path(), ".blob")), (COUNT, blobs));
    assert!(collected(&engine, true) <= 88);
    let blobs = files(directory.path(), ".blob");
    engine.compact_fully(VALUES);
    assert!(!blobs.is_empty() && files(directory.path(), ".blob") == blobs);
}

#[test]
fn the_space_of_blobs_returns_however_they_are_deleted_and_after_a_restart() {
    fn most() -> KeyRange {
        KeyRange::new(key(0), key(90))
    }

    let cases: [fn(&RocksEngine); 4] = [
        |engine| delete(engine, 0..90),
        |engine| age::write(engine, |batch| batch.delete_range(VALUES, most())),
        |engine| engine.destroy_range(VALUES, &most()).unwrap(),
        |engine| ingest(engine, most(), 0..0),
    ];

    for delete in cases {
        let (directory, engine) = filled(true);
        delete(&engine);
        drop(engine);

        let engine = start(&directory, true);
        assert!(collected(&engine, false) <= 13);
        assert_size(&engine, 0, 90, 0);
        for number in 0..COUNT {
            assert!(
                engine.get(VALUES, key(number).as_bytes()).unwrap()
                    == (number >= 90).then(|| value(number).into())
            );
        }
    }
}

#[test]
fn a_range_has_the_size_of_its_own_blobs_wherever_they_came_from() {
    for (before, after) in [(true, true), (false, true), (true, false)] {
        let (directory, engine) = filled(before);
        drop(engine);
        let engine = start(&directory, after);

        ingest(&engine, KeyRange::new(key(200), key(300)), 200..210);
        age::write(&engine, |batch| {
            batch.put(VALUES, key(300), value(0));
            for number in 300..999 {
                batch.delete(VALUES, key(number));
            }
        });
        engine.compact_fully(VALUES);

        assert_size(&engine, 20, 50, 30);
        // Without blob files for them, these count twice.
        assert_size(&engine, 200, 300, if after { 10 } else { 20 });
        engine.database.flush_cf(engine.blob_sizes(VALUES).unwrap()).unwrap();
        assert_size(&engine, 300, 999, 0);
    }
}

#[test]
fn a_view_keeps_its_blobs_and_they_are_cached_like_blocks() {
    let (_directory, engine) = filled(true);
    let view = engine.view();
    delete(&engine, 0..COUNT);
    assert_eq!(collected(&engine, false), COUNT);
    let get = |number| view.get(VALUES, key(number).as_bytes());
    assert!(get(1).unwrap().unwrap() == value(1));
    assert!(cache_only::run(|| get(1)).is_some() && cache_only::run(|| get(2)).is_none());
    assert!(cache_only::run(|| view.cursor(VALUES, &KeyRange::default())?.seek(b"003")).is_none());
}

#[test]
fn a_blob_file_that_is_changed_short_or_missing_is_corruption() {
    type Damage = fn(&Path, Vec<u8>) -> std::io::Result<()>;
    let damages: [Damage; 3] = [
        |path, mut bytes| {
            bytes[1_000] ^= 1;
            fs::write(path, bytes)
        },
        |path, bytes| fs::write(path, &bytes[..1_000]),
        |path, _| fs::remove_file(path),
    ];

    for damage in damages {
        let (directory, engine) = filled(true);
        drop(engine);

        let path = directory.path().join(files(directory.path(), ".blob").pop_first().unwrap());
        damage(&path, fs::read(&path).unwrap()).unwrap();

        let read =
            RocksEngine::open(directory.path(), &RocksConfig::small(), None).and_then(|engine| {
                (0..COUNT)
                    .try_for_each(|number| engine.get(VALUES, key(number).as_bytes()).map(drop))
            });
        assert!(matches!(read, Err(Error::Corrupted { .. })), "{read:?}");
    }
}

#[test]
fn many_small_files_do_not_make_a_step_move_more() {
    let directory = tempfile::tempdir().unwrap();
    for number in 0..100 {
        fs::write(
            directory.path().join(format!("{number}.blob")),
            vec![0; if number < 10 { 1_000 } else { 1 }],
        )
        .unwrap();
    }
    let files = |bytes| {
        (crate::engine::rocks::blobs::age_cutoff_for(directory.path(), bytes).unwrap() * 100.0)
            as u64
    };
    assert_eq!([1, 3_500, 20_000].map(files), [1, 3, 100]);
}

#[test]
fn a_destroyed_range_of_whole_tables_frees_their_blobs() {
    let (_directory, engine) = filled(true);

    // RocksDB drops no table that it is compacting.
    let values = engine.database.cf_handle(VALUES.name()).unwrap();
    engine.database.set_options_cf(values, &[("disable_auto_compactions", "true")]).unwrap();

    // Values that stay in the tables, so that there are many. The blobs of the one that crosses the range's end must be
    // too few to start a collection by themselves, wherever compactions have cut it.
    for number in 0..90 * 6 {
        let key = format!("{}+{number}", key(number / 6));
        age::write(&engine, |batch| batch.put(VALUES, key, vec![0; 30 << 10]));
    }
    engine.compact_fully(VALUES);

    engine.destroy_range(VALUES, &KeyRange::new(key(0), key(90))).unwrap();
    assert!(collected(&engine, false) <= 20);
}

/// The simulator has no RocksDB, so the tests above must find these.
#[test]
fn planted_bugs_are_found() {
    use crate::planted::{Planted::*, SWITCH};

    let space = the_space_of_blobs_returns_however_they_are_deleted_and_after_a_restart;
    let cases: [(_, fn()); 4] = [
        (Some(DeletedBlobsForgotten), space),
        (Some(LiveBlobsNeverMoved), space),
        (Some(TableWithBlobsDropped), a_destroyed_range_of_whole_tables_frees_their_blobs),
        (
            Some(IngestedBlobsNotSized),
            a_range_has_the_size_of_its_own_blobs_wherever_they_came_from,
        ),
    ];
    for (bug, test) in cases {
        let _planted = skerry_base::planted::plant(&SWITCH, bug);
        assert!(std::panic::catch_unwind(test).is_err(), "{bug:?} is not found");
    }
}

#[test]
fn wrong_sizes_change_no_read() {
    let (_directory, engine) = filled(true);
    let sizes = engine.blob_sizes(VALUES).unwrap();
    engine.database.delete_cf(sizes, key(1)).unwrap();
    engine.database.put_cf(sizes, key(COUNT), [0; 512]).unwrap();
    let get = |number| engine.get(VALUES, key(number).as_bytes()).unwrap();
    assert!(get(1).unwrap() == value(1) && get(COUNT).is_none());
    delete(&engine, 1..2);
    assert!(get(1).is_none());
}

#[test]
#[ignore = "ends its process: another test runs it in one of its own"]
fn exits_when_it_collects_a_corrupted_blob() {
    let (directory, engine) = filled(true);
    drop(engine);

    for name in files(directory.path(), ".blob") {
        let path = directory.path().join(name);
        let mut bytes = fs::read(&path).unwrap();
        for byte in bytes.iter_mut().step_by(1_000).skip(1) {
            *byte ^= 1;
        }
        fs::write(path, bytes).unwrap();
    }

    let engine = start(&directory, true).with_exit_on_corruption();
    delete(&engine, 0..50);
    collected(&engine, false);
}
