//! MVCC reads compared with a plain read of the same record, which shows the cost of finding the right version.

use std::hint::black_box;

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput};
use skerry_benches::{VALUE_BYTES, key, value};
use skerry_proto::types::Ts;
use skerry_raftstore::config::RocksConfig;
use skerry_raftstore::engine::keys::data_range;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine};
use skerry_storage::mvcc::{
    Changes, Key, Mvcc, MvccReader, ReadRules, RecordKind, Scanner, WriteRecord,
};
use tempfile::TempDir;

const KEYS: u64 = 10_000;
/// Keys per scan.
const SCANNED: usize = 100;
/// Keys per write batch while loading.
const CHUNK: u64 = 1_000;

/// Keys with `versions` versions each, committed at 10, 20...
struct History {
    engine: RocksEngine,
    versions: u64,
    _directory: TempDir,
}

pub(crate) fn benches(criterion: &mut Criterion) {
    for versions in [1, 10] {
        let history = History::write(versions);
        gets(criterion, &history);
        scans(criterion, &history);
    }
}

impl History {
    fn write(versions: u64) -> History {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let engine = RocksEngine::open(directory.path(), &RocksConfig::default(), None);
        let history =
            History { engine: engine.expect("it opens"), versions, _directory: directory };

        for first in (0..KEYS).step_by(CHUNK as usize) {
            let mut changes = Changes::new();
            for number in first..first + CHUNK {
                for version in 1..=versions {
                    let commit = Ts::from(10 * version);
                    let short_value = Some(Bytes::from(value(number ^ version, VALUE_BYTES)));
                    let write = WriteRecord::new(RecordKind::Put, commit.previous(), short_value);
                    changes.put_record(&Key::from_user_key(&key(number)), commit, &write);
                }
            }

            history.engine.write(changes.into_batch(), Durability::Buffered).expect("it writes");
        }

        history
    }

    /// A timestamp after the last commit.
    fn now(&self) -> Ts {
        Ts::from(10 * self.versions + 1)
    }
}

fn gets(criterion: &mut Criterion, history: &History) {
    let mut group = criterion.benchmark_group(format!("mvcc get, {} versions", history.versions));
    let rules = ReadRules::at(history.now());
    let mut number = 0;
    let mut next = || {
        number += 7;
        Key::from_user_key(&key(number % KEYS))
    };

    group.bench_function("newest", |bencher| {
        bencher.iter_batched(
            &mut next,
            |key| {
                let view = history.engine.view();
                let found = Mvcc::new(MvccReader::new(view.as_ref())).get_with_rules(&key, &rules);
                assert!(found.expect("it is not locked").is_some());
            },
            BatchSize::SmallInput,
        );
    });

    group.bench_function("reference: its record alone", |bencher| {
        bencher.iter_batched(
            &mut next,
            |key| {
                let record = key.with_ts(Ts::from(10 * history.versions));
                let found = history.engine.view().get(ColumnFamily::Write, &record);
                assert!(found.expect("it reads").is_some());
            },
            BatchSize::SmallInput,
        );
    });

    group.finish();
}

fn scans(criterion: &mut Criterion, history: &History) {
    let name = format!("mvcc scan of {SCANNED} keys, {} versions", history.versions);
    let mut group = criterion.benchmark_group(name);
    group.throughput(Throughput::Elements(SCANNED as u64));
    let range = data_range(b"", b"");

    group.bench_function("newest", |bencher| {
        bencher.iter(|| {
            let view = history.engine.view();
            let rules = ReadRules::at(history.now());
            let mut scan = Scanner::new(view.as_ref(), &range, rules, false, false);
            for _ in 0..SCANNED {
                black_box(scan.next_item(100).expect("it reads").expect("more keys follow"));
            }
        });
    });

    group.bench_function("reference: a cursor over as many records", |bencher| {
        bencher.iter(|| {
            let view = history.engine.view();
            let mut cursor = view.cursor(ColumnFamily::Write, &range).expect("a cursor");
            let mut standing = cursor.seek_to_first().expect("it seeks");
            for _ in 0..SCANNED {
                assert!(standing, "more records follow");
                black_box((cursor.key(), cursor.value()));
                standing = cursor.next().expect("it steps");
            }
        });
    });

    group.finish();
}
