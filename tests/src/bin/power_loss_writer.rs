//! The process whose power `tests/processes/power_loss.rs` cuts: it writes numbered records to one engine, and prints
//! the last record it found at startup and each one it has acknowledged.
//!
//! `power_loss_writer ENGINE DIRECTORY WRITES [--without-sync]`, where ENGINE is `data`, `blobs`, `raft-engine`,
//! `rocks-log` or `files`. Each of a few threads checks its records from earlier runs, then appends more.
//! The records can be checked without knowing the past:
//!
//! * **no hole**: records of a thread are numbered, so a lost one with a present successor shows;
//! * **no half**: each batch writes the same number in several places, which must agree;
//! * **no change**: the content of a record follows from its thread and number.
//!
//! Anything else ends the process with a message on stderr.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::Entry;
use skerry_base::config::ByteSize;
use skerry_base::time::splitmix64;
use skerry_proto::raft_serverpb::RaftLocalState;
use skerry_raftstore::config::{RaftEngineConfig, RocksConfig};
use skerry_raftstore::engine::directory::{
    DataDirectory, DirectoryIdentity, DirectoryPurpose, LogEngineKind,
};
use skerry_raftstore::engine::log::{LogEngine, LogOperation};
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, KeyRange, WriteBatch};

/// Concurrent writers, so that syncs are shared.
const THREADS: u64 = 3;
/// Entries that a thread keeps in its log when it compacts.
const ENTRIES_KEPT: u64 = 40;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [engine, directory, writes, ..] = &arguments[..] else {
        panic!("usage: power_loss_writer ENGINE DIRECTORY WRITES [--without-sync]")
    };
    let directory = Path::new(directory);
    let writes: u64 = writes.parse().expect("a number of writes");
    let durability = match arguments.get(3).map(String::as_str) {
        Some("--without-sync") => Durability::Buffered,
        None => Durability::Synced,
        Some(other) => panic!("unknown option {other}"),
    };

    println!("opening");

    let data = || DataRecords::open(directory, rocks_config(durability));
    let log = |kind| LogRecords::open(directory, durability, kind);
    match &engine[..] {
        "data" => write_records(&data(), writes, durability),
        "blobs" => {
            let config = RocksConfig { enable_blob_files: true, ..rocks_config(durability) };
            write_records(&DataRecords::open(directory, config), writes, durability);
        }
        "raft-engine" => write_records(&log(LogEngineKind::RaftEngine), writes, durability),
        "rocks-log" => write_records(&log(LogEngineKind::Rocksdb), writes, durability),
        "files" => change_files(directory),
        other => panic!("unknown engine {other}"),
    }
}

/// Uses files so small that a few hundred records fill several, except in runs without syncs: an engine syncs a file
/// that is full.
fn rocks_config(durability: Durability) -> RocksConfig {
    match durability {
        Durability::Synced => {
            RocksConfig { write_buffer_size: ByteSize::kib(256), ..RocksConfig::small() }
        }
        Durability::Buffered => RocksConfig::default(),
    }
}

/// Configures the file size of raft-engine, for the same reasons as [`rocks_config`].
fn raft_engine_config(durability: Durability) -> RaftEngineConfig {
    match durability {
        Durability::Synced => RaftEngineConfig {
            target_file_size: ByteSize::kib(64),
            purge_threshold: ByteSize::kib(128),
            ..RaftEngineConfig::default()
        },
        Durability::Buffered => RaftEngineConfig::default(),
    }
}

/// Numbered records of several threads.
trait Records: Sync {
    /// Checks all records of a thread and returns the number of the last.
    fn check(&self, thread: u64) -> u64;

    fn write(&self, thread: u64, number: u64, durability: Durability);
}

fn write_records(records: &dyn Records, writes: u64, durability: Durability) {
    let found: Vec<u64> = (0..THREADS).map(|thread| records.check(thread)).collect();
    for (thread, last) in found.iter().enumerate() {
        println!("found {thread} {last}");
    }
    println!("ready");

    std::thread::scope(|scope| {
        for (thread, last) in (0..).zip(found) {
            scope.spawn(move || {
                for number in last + 1..=last + writes {
                    records.write(thread, number, durability);
                    println!("acknowledged {thread} {number}");
                }
            });
        }
    });
}

/// The content of a record: incompressible, and of varying length.
fn content(thread: u64, number: u64) -> Bytes {
    let mut mixed = splitmix64(thread << 32 | number);
    let length = 20 + mixed % 1_000;
    let mut content = Vec::new();
    while (content.len() as u64) < length {
        mixed = splitmix64(mixed);
        content.extend_from_slice(&mixed.to_le_bytes());
    }
    content.into()
}

/// Records in the data engine: two families and a counter.
struct DataRecords {
    engine: RocksEngine,
    has_blobs: bool,
    _directory: DataDirectory,
}

const FAMILIES: [ColumnFamily; 2] = [ColumnFamily::Default, ColumnFamily::Raw];

impl DataRecords {
    fn open(path: &Path, config: RocksConfig) -> DataRecords {
        let directory =
            DataDirectory::open(path, DirectoryPurpose::SCHEDULER).expect("the directory opens");
        let engine = RocksEngine::open(&directory.data_path(), &config, None);
        let engine = engine.expect("the data engine opens");
        directory.ensure_identity(identity()).expect("the directory is writable");
        DataRecords { engine, has_blobs: config.enable_blob_files, _directory: directory }
    }

    /// With blob files, every sixteenth value is large enough for them.
    fn value(&self, thread: u64, number: u64) -> Bytes {
        let content = content(thread, number);
        if self.has_blobs && number.is_multiple_of(16) {
            content.repeat((40 << 10) / content.len()).into()
        } else {
            content
        }
    }

    fn key(thread: u64, number: u64) -> Bytes {
        format!("record/{thread}/{number:08}").into()
    }

    fn counter(thread: u64) -> Bytes {
        format!("counter/{thread}").into()
    }
}

impl Records for DataRecords {
    fn check(&self, thread: u64) -> u64 {
        let counter = self.engine.get(ColumnFamily::Raft, &DataRecords::counter(thread));
        let counter = counter.expect("a counter is read");
        let last = counter.map_or(0, |bytes| {
            u64::from_be_bytes(bytes[..].try_into().expect("a counter has eight bytes"))
        });

        let view = self.engine.view();
        for family in FAMILIES {
            let all = KeyRange::new(DataRecords::key(thread, 0), DataRecords::key(thread + 1, 0));
            let mut cursor = view.cursor(family, &all).expect("a cursor");
            let mut found = 0;
            let mut stands = cursor.seek_to_first().expect("a seek");

            while stands {
                found += 1;
                let expected = DataRecords::key(thread, found);
                assert_eq!(cursor.key(), &expected[..], "thread {thread}: a hole in {family}");
                assert!(cursor.value() == self.value(thread, found), "{expected:?} changed");
                stands = cursor.next().expect("a step");
            }
            assert_eq!(found, last, "thread {thread}: half a batch in {family}");
        }

        last
    }

    fn write(&self, thread: u64, number: u64, durability: Durability) {
        let mut batch = WriteBatch::new();
        for family in FAMILIES {
            batch.put(family, DataRecords::key(thread, number), self.value(thread, number));
        }

        if self.has_blobs && number.is_multiple_of(8) {
            // Garbage, so that the records move to other blob files.
            let key = |number: u64| format!("garbage/{thread}/{number}");
            batch.put(ColumnFamily::Default, key(number), self.value(thread, 2 * number));
            batch.delete(ColumnFamily::Default, key(number.saturating_sub(32)));
        }

        if number.is_multiple_of(64) {
            self.engine.gc_blobs(true).expect("a collection");
        }

        let counter = number.to_be_bytes().to_vec();
        batch.put(ColumnFamily::Raft, DataRecords::counter(thread), counter);
        self.engine.write(batch, durability).expect("a write");
    }
}

/// Records in a raft log: entries of two regions for each thread, and their states.
struct LogRecords {
    log: Arc<dyn LogEngine>,
    _directory: DataDirectory,
}

impl LogRecords {
    fn open(path: &Path, durability: Durability, kind: LogEngineKind) -> LogRecords {
        let enable = kind == LogEngineKind::RaftEngine;
        let config = RaftEngineConfig { enable, ..raft_engine_config(durability) };
        let directory = DataDirectory::open(path, DirectoryPurpose::replicated_store(&config));
        let directory = directory.expect("the directory opens");
        let log =
            directory.open_log(&config, &rocks_config(durability)).expect("the raft log opens");
        LogRecords { log, _directory: directory }
    }

    fn regions(thread: u64) -> [u64; 2] {
        [2 * thread + 1, 2 * thread + 2]
    }
}

impl Records for LogRecords {
    fn check(&self, thread: u64) -> u64 {
        let found = LogRecords::regions(thread).map(|region| {
            let bounds = self.log.bounds(region).expect("bounds are read");
            let state = self.log.state(region).expect("a state is read");
            let last = bounds.map_or(0, |bounds| bounds.last);
            assert_eq!(state.map_or(0, |state| state.last_index), last, "region {region}");

            let Some(bounds) = bounds else { return 0 };
            assert!(bounds.first <= last.saturating_sub(ENTRIES_KEPT) + 1, "region {region}");
            let entries = self.log.entries(region, bounds.first, last + 1, usize::MAX);
            for entry in entries.expect("entries are read") {
                assert!(entry.data == content(thread, entry.index), "{region}: {}", entry.index);
            }

            last
        });

        assert_eq!(found[0], found[1], "thread {thread}: half a batch");
        found[0]
    }

    fn write(&self, thread: u64, number: u64, durability: Durability) {
        let mut batch = Vec::new();

        for region in LogRecords::regions(thread) {
            let data = content(thread, number);
            let entry = Entry { index: number, term: 1, data, ..Entry::default() };
            batch.push(LogOperation::Append(region, vec![entry]));
            let state = RaftLocalState { last_index: number, ..RaftLocalState::default() };
            batch.push(LogOperation::State(region, state));
            if number.is_multiple_of(32) && number > ENTRIES_KEPT {
                batch.push(LogOperation::CompactTo(region, number - ENTRIES_KEPT + 1));
            }
        }

        self.log.write(batch, durability).expect("a write");
        if number.is_multiple_of(64) {
            self.log.purge().expect("a purge");
        }
    }
}

/// Once a directory has an identity, a missing engine is an error, so lost directory entries are noticed.
fn identity() -> DirectoryIdentity {
    DirectoryIdentity { cluster_id: Some(7), store_id: Some(1), api_version: Some(1) }
}

/// Performs each kind of file operation that the shim has to see, then waits to be killed.
fn change_files(root: &Path) {
    use std::fs::{self, File};
    use std::io::Write;

    let sync =
        |path: &Path| File::open(path).and_then(|directory| directory.sync_all()).expect("sync");
    let make = |name: &str, synced: &[u8], unsynced: &[u8]| {
        let mut file = File::create(root.join(name)).expect("create");
        file.write_all(synced).expect("write");
        file.sync_data().expect("sync");
        file.write_all(unsynced).expect("write");
        file
    };

    make("kept", b"synced", b" and not");
    make("renamed", b"one", b"");
    fs::rename(root.join("kept"), root.join("kept-for-good")).expect("rename");

    let shrunk = make("shrunk", b"long before", b"");
    shrunk.set_len(4).expect("truncate");
    let grown = make("regrown", b"abcdefgh", b"");
    grown.set_len(4).expect("truncate");
    grown.set_len(6).expect("truncate");
    grown.sync_all().expect("sync");

    fs::create_dir(root.join("directory")).expect("create");
    make("directory/inside", b"inside", b"");
    sync(root);

    make("directory/unnamed", b"synced, but its name is not", b"");
    fs::rename(root.join("renamed"), root.join("renamed-too-late")).expect("rename");
    fs::remove_file(root.join("shrunk")).expect("remove");
    make("new", b"new", b"");

    println!("ready");
    let _ = std::io::stdin().read_line(&mut String::new());
}
