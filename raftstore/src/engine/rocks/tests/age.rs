//! Data that is deleted, expired or not in the cache: what reads pay for it, and when its space returns.

use skerry_base::config::ByteSize;

use super::*;
use crate::config::Compression;
use crate::engine::cache_only;
use crate::engine::empty_ranges::{ScanTarget, SkippingCursor};

const RAW: ColumnFamily = ColumnFamily::Raw;
const PAIRS: usize = 6_000;

fn key(number: usize) -> String {
    format!("a common prefix/{number:08}")
}

pub(super) fn write(engine: &RocksEngine, fill: impl FnOnce(&mut WriteBatch)) {
    let mut batch = WriteBatch::new();
    fill(&mut batch);
    engine.write(batch, Durability::Buffered).unwrap();
}

/// An engine with several files, in which every other pair expires in second 100.
fn filled(clock: &ManualClock) -> (TempDir, RocksEngine) {
    let config = RocksConfig {
        target_file_size: ByteSize::mib(1),
        block_size: ByteSize::kib(4),
        // Raw values are to stay in the tables, where they expire.
        enable_blob_files: true,
        bottommost_compression: Compression::None,
        ..RocksConfig::small()
    };
    let expiry = RawExpiry {
        clock: Arc::new(clock.clone()),
        expiry_seconds: |value| (value[0] % 2 == 0).then_some(100),
    };
    let directory = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(directory.path(), &config, Some(expiry)).unwrap();

    write(&engine, |batch| {
        for number in 0..PAIRS {
            batch.put(RAW, key(number), vec![number as u8; 1_000]);
        }
    });
    engine.compact_fully(RAW);
    (directory, engine)
}

/// Returns the percentage of the space that is left once the check has come to rest.
fn left_after_checks(engine: &RocksEngine) -> u64 {
    for _ in 0..8 {
        engine.compact_garbage().unwrap();
    }
    let blocks_read = || PerfContext::default().metric(PerfMetric::BlockReadCount);
    let before = blocks_read();
    assert_eq!((engine.compact_garbage().unwrap(), blocks_read()), (0, before), "it does not rest");
    engine.table_size(RAW, &KeyRange::default()).unwrap() / (PAIRS as u64 * 10)
}

#[test]
fn the_space_of_deleted_pairs_returns_without_further_writes_if_it_is_worth_it() {
    fn every(batch: &mut WriteBatch, step: usize) {
        for number in (0..PAIRS).step_by(step) {
            batch.delete(RAW, key(number));
        }
    }

    let cases: [(fn(&mut WriteBatch), _); 4] = [
        (|batch| every(batch, 10), 100..110),
        (|batch| every(batch, 2), 50..56),
        (|batch| every(batch, 1), 0..1),
        (|batch| batch.delete_range(RAW, KeyRange::new(key(300), key(PAIRS - 300))), 10..14),
    ];

    for (delete, expected) in cases {
        let (_directory, engine) = filled(&ManualClock::at(1_000));
        assert!(left_after_checks(&engine) >= 100);

        write(&engine, delete);
        let left = left_after_checks(&engine);
        assert!(expected.contains(&left), "{left} is not in {expected:?}");
    }
}

#[test]
fn the_space_of_a_few_large_values_among_many_small_ones_returns() {
    let (directory, engine) = filled(&ManualClock::at(1_000));
    let large = || (100..PAIRS).step_by(500).map(|number| key(number) + "/large");

    write(&engine, |batch| {
        for key in large() {
            batch.put(RAW, key, vec![1; 1 << 20]);
        }
    });
    engine.compact_fully(RAW);

    let tables = files(directory.path(), ".sst");
    assert!(left_after_checks(&engine) > 300);
    assert!(
        files(directory.path(), ".sst").is_subset(&tables),
        "live values were taken for garbage"
    );

    write(&engine, |batch| {
        for key in large() {
            batch.delete(RAW, key);
        }
    });
    assert!(left_after_checks(&engine) < 200);
}

#[test]
fn the_space_of_expired_pairs_returns_in_their_time() {
    let clock = ManualClock::at(100_000);
    let (_directory, engine) = filled(&clock);
    assert!(left_after_checks(&engine) >= 100);
    clock.advance_ms(1_000);
    assert!((50..56).contains(&left_after_checks(&engine)));
}

#[test]
fn data_that_a_view_holds_is_not_compacted_repeatedly() {
    let (_directory, engine) = filled(&ManualClock::at(1_000));
    let _view = engine.view();
    write(&engine, |batch| batch.delete_range(RAW, KeyRange::default()));
    assert!(left_after_checks(&engine) >= 100);
}

#[test]
fn a_read_from_the_cache_fails_until_another_has_loaded_its_block() {
    let (_directory, engine) = filled(&ManualClock::at(1_000));
    let view = engine.view();
    let reads: [&dyn Fn() -> Result<bool>; 3] = [
        &|| Ok(engine.get(RAW, key(0).as_bytes())?.is_some_and(|value| value.len() == 1_000)),
        &|| Ok(view.get(RAW, key(100).as_bytes())?.is_some_and(|value| value.len() == 1_000)),
        &|| view.cursor(RAW, &KeyRange::default())?.seek(key(200).as_bytes()),
    ];
    for read in reads {
        assert!(cache_only::run(read).is_none());
        assert!(read().unwrap() && cache_only::run(read).unwrap().unwrap());
    }
}

#[test]
fn tombstones_are_passed_twice_and_again_only_after_an_ingestion() {
    let (directory, engine) = holding(&[]);
    write(&engine, |batch| {
        for number in 0..2_000 {
            batch.delete(RAW, key(number));
        }
    });

    let has_pairs = || {
        SkippingCursor::new(&*engine.view(), ScanTarget::Keys(RAW), &KeyRange::default(), 0, false)
            .seek_to_start()
    };

    for _ in 0..2 {
        assert!(cache_only::run(has_pairs).is_none() && !has_pairs().unwrap());
    }
    assert!(cache_only::run(has_pairs).is_some());

    let path = directory.path().join("table");
    let mut table = engine.table_writer(RAW, &path).unwrap();
    table.put(b"b", b"").unwrap();
    table.finish().unwrap();
    engine.ingest_within(RAW, &[path], &[KeyRange::new("b", "c")]).unwrap();

    assert!(has_pairs().unwrap());
}
