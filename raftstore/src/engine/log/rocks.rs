//! The raft log in a RocksDB of its own, for `[raft-engine] enable = false`.
//!
//! | key | bytes | value |
//! | --- | --- | --- |
//! | raft state | region (8 bytes, big-endian), `01` | `raft_serverpb.RaftLocalState` |
//! | entry | region, `02`, index (8 bytes, big-endian) | `eraftpb.Entry` |
//!
//! The database holds nothing else, so these keys never collide with those of `crate::engine::keys`. A region's keys
//! are contiguous: its state, then its entries in index order.
//!
//! Bounds are kept in memory: the keys of compacted entries are deleted by ranges, and finding the first
//! live key after many tombstones would cost more the longer a store runs.

use std::collections::BTreeMap;
use std::path::Path;

use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::Entry;
use rocksdb::{DB, DBCompressionType, DBRecoveryMode, Options, ReadOptions, WriteOptions};
use skerry_proto::raft_serverpb::RaftLocalState;

use super::pending_bounds::PendingBounds;
use super::{LogBounds, LogEngine, LogOperation, check_present, corrupted};
use crate::config::RocksConfig;
use crate::engine::rocks::options::{BYTES_PER_SYNC, WAL_BYTES_PER_SYNC};
use crate::engine::{Durability, files, torn_manifest, torn_wal};
use crate::{Error, Result};

/// The length of the region id and the kind, with which every key begins.
const KEY_PREFIX_BYTES: usize = size_of::<u64>() + 1;

// The kinds of keys.
const STATE: u8 = 0x01;
const ENTRY: u8 = 0x02;
/// Sorts after every kind of key, and so marks the end of a region.
const REGION_END: u8 = 0x03;

/// A [`LogEngine`] that is backed by a dedicated RocksDB instance.
pub struct RocksLog {
    database: DB,
    /// The bounds of each region that has entries. Updated after the database, while holding `writer`.
    bounds: RwLock<BTreeMap<u64, LogBounds>>,
    /// Serialises writers, so that the bounds cannot change between validating a batch and writing it.
    writer: Mutex<()>,
}

impl RocksLog {
    /// Opens the log in `directory`, creating it if needed. Its parent must exist.
    pub fn open(directory: &Path, config: &RocksConfig) -> Result<RocksLog> {
        let mut options = options(config);
        if !directory.exists() {
            options.create_if_missing(true);
            files::create_directory_atomically(directory, |staging| {
                open_database(&options, staging).map(drop)
            })?;
        }

        // Creation is atomic, so an existing directory without files has lost them, and must not start empty.
        options.create_if_missing(false);
        let database = open_database(&options, directory)?;
        let log = RocksLog { database, bounds: RwLock::default(), writer: Mutex::default() };

        let mut bounds = BTreeMap::new();
        for region in log.regions()? {
            if let Some(region_bounds) = log.find_bounds(region)? {
                bounds.insert(region, region_bounds);
            }
        }
        *log.bounds.write() = bounds;
        Ok(log)
    }

    fn current_bounds(&self, region: u64) -> Option<LogBounds> {
        self.bounds.read().get(&region).copied()
    }

    /// Looks for the first and the last entry of a region on disk.
    fn find_bounds(&self, region: u64) -> Result<Option<LogBounds>> {
        let mut iterator = self.database.raw_iterator_opt(region_read_options(region));
        iterator.seek(entry_key(region, 0));
        let first = iterator.key().and_then(index_of);
        iterator.seek_for_prev(entry_key(region, u64::MAX));
        let last = iterator.key().and_then(index_of);

        iterator.status().map_err(|error| self.engine_error("reading the raft log", error))?;
        Ok(first.zip(last).map(|(first, last)| LogBounds { first, last }))
    }

    /// Records an operation in `pending_bounds` and adds it to the RocksDB batch.
    fn add_to_batch(
        operation: &LogOperation,
        pending_bounds: &mut PendingBounds<'_>,
        target: &mut rocksdb::WriteBatch,
    ) -> Result<()> {
        let mut delete_entries = |region: u64, indexes: std::ops::Range<u64>| {
            if !indexes.is_empty() {
                target
                    .delete_range(entry_key(region, indexes.start), entry_key(region, indexes.end));
            }
        };

        match operation {
            LogOperation::Append(region, entries) => {
                delete_entries(*region, pending_bounds.append(*region, entries));
                for entry in entries {
                    let value = entry.write_to_bytes().map_err(|error| Error::Engine {
                        operation: "encoding a raft entry",
                        reason: error.to_string(),
                    })?;
                    target.put(entry_key(*region, entry.index), value);
                }
            }
            LogOperation::State(region, state) => {
                target.put(state_key(*region), state.encode_to_vec());
            }
            LogOperation::CompactTo(region, index) => {
                delete_entries(*region, pending_bounds.compact(*region, *index));
            }
            LogOperation::Clean(region) => {
                pending_bounds.clean(*region);
                target.delete_range(state_key(*region), region_end(*region));
            }
        }
        Ok(())
    }

    fn engine_error(&self, operation: &'static str, error: rocksdb::Error) -> Error {
        Error::engine(operation, self.database.path(), error)
    }
}

impl LogEngine for RocksLog {
    fn write(&self, batch: Vec<LogOperation>, durability: Durability) -> Result<u64> {
        let _writer = self.writer.lock();

        // An invalid batch panics here, before anything has changed.
        let current = |region| self.current_bounds(region);
        let mut pending_bounds = PendingBounds::new(&current);
        let mut target = rocksdb::WriteBatch::default();
        for operation in &batch {
            RocksLog::add_to_batch(operation, &mut pending_bounds, &mut target)?;
        }

        let bytes = target.size_in_bytes() as u64;
        let mut options = WriteOptions::default();
        options.set_sync(durability == Durability::Synced);
        self.database
            .write_opt(target, &options)
            .map_err(|error| self.engine_error("writing the raft log", error))?;

        // Publish the bounds last, so that they never include an entry that is not yet written.
        let mut bounds = self.bounds.write();
        for (region, new_bounds) in pending_bounds.into_changed() {
            match new_bounds {
                Some(new_bounds) => bounds.insert(region, new_bounds),
                None => bounds.remove(&region),
            };
        }
        Ok(bytes)
    }

    fn state(&self, region: u64) -> Result<Option<RaftLocalState>> {
        let value = self
            .database
            .get_pinned(state_key(region))
            .map_err(|error| self.engine_error("reading a raft state", error))?;
        let Some(value) = value else { return Ok(None) };

        let state = RaftLocalState::decode(&value[..])
            .map_err(|error| corrupted(region, format!("invalid raft state: {error}")))?;
        Ok(Some(state))
    }

    fn bounds(&self, region: u64) -> Result<Option<LogBounds>> {
        Ok(self.current_bounds(region))
    }

    fn entry(&self, region: u64, index: u64) -> Result<Option<Entry>> {
        let value = self
            .database
            .get_pinned(entry_key(region, index))
            .map_err(|error| self.engine_error("reading a raft entry", error))?;
        value.map(|value| decode_entry(region, index, &value)).transpose()
    }

    fn entries(&self, region: u64, low: u64, high: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        if low >= high {
            return Ok(Vec::new());
        }
        check_present(region, low, high, self.current_bounds(region))?;

        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut iterator = self.database.raw_iterator_opt(region_read_options(region));
        iterator.seek(entry_key(region, low));
        for index in low..high {
            let Some((_, value)) = iterator.item().filter(|(key, _)| index_of(key) == Some(index))
            else {
                iterator
                    .status()
                    .map_err(|error| self.engine_error("reading raft entries", error))?;
                return Err(corrupted(region, format!("entry {index} is missing")));
            };

            bytes += value.len();
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(decode_entry(region, index, value)?);
            iterator.next();
        }
        Ok(entries)
    }

    fn regions(&self) -> Result<Vec<u64>> {
        let mut regions = Vec::new();
        let mut iterator = self.database.raw_iterator();
        iterator.seek_to_first();
        while let Some(key) = iterator.key() {
            let region = region_of(key).ok_or_else(|| corrupted(0, "invalid raft log key"))?;
            regions.push(region);
            iterator.seek(region_end(region));
        }
        iterator.status().map_err(|error| self.engine_error("listing the raft log", error))?;
        Ok(regions)
    }

    fn purge(&self) -> Result<Vec<u64>> {
        // RocksDB compacts deleted entries away by itself.
        Ok(Vec::new())
    }
}

impl Drop for RocksLog {
    /// Flushes the log into table files, where every block has a checksum and corruption cannot be mistaken for the end
    /// of the WAL. Nothing is lost if the flush fails.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            let _ = self.database.flush();
        }
    }
}

/// Repairs the effects of a power loss, and opens the database. A missing file counts as corruption.
fn open_database(options: &Options, directory: &Path) -> Result<DB> {
    torn_manifest::truncate_torn_tail(directory)?;
    torn_wal::truncate_at_first_hole(directory)?;

    DB::open(options, directory).map_err(|error| {
        let reason = error.to_string();
        if reason.contains("does not exist") || reason.contains("No such file") {
            Error::corrupted_engine(directory, &reason)
        } else {
            Error::engine("opening the raft log", directory, reason)
        }
    })
}

fn options(config: &RocksConfig) -> Options {
    let mut options = Options::default();
    // As in the data engine: recover up to the first torn record, and fail if a synced WAL is missing or short.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_track_and_verify_wals_in_manifest(true);

    options.set_write_buffer_size(config.write_buffer_size.as_usize());
    options.set_max_background_jobs(i32::try_from(config.background_jobs_max).unwrap_or(i32::MAX));
    options.set_target_file_size_base(config.target_file_size.bytes());
    options.set_max_bytes_for_level_base(config.level_base_size.bytes());
    options.set_wal_bytes_per_sync(WAL_BYTES_PER_SYNC);
    options.set_bytes_per_sync(BYTES_PER_SYNC);
    // The log is much smaller than the data, so a quarter of the limit keeps all its files open.
    options.set_max_open_files(i32::try_from(config.open_files_max / 4).unwrap_or(i32::MAX));
    options.set_compression_type(DBCompressionType::Lz4);

    options.set_keep_log_file_num(2);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options
}

/// Read options bounded to one region's entries.
fn region_read_options(region: u64) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(entry_key(region, 0));
    options.set_iterate_upper_bound(region_end(region));
    options
}

fn state_key(region: u64) -> Vec<u8> {
    [&region.to_be_bytes()[..], &[STATE]].concat()
}

fn entry_key(region: u64, index: u64) -> Vec<u8> {
    [&region.to_be_bytes()[..], &[ENTRY], &index.to_be_bytes()].concat()
}

/// The first key after all keys of a region.
fn region_end(region: u64) -> Vec<u8> {
    [&region.to_be_bytes()[..], &[REGION_END]].concat()
}

/// Returns the region id in a key, or `None` if the key is too short.
fn region_of(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(*key.first_chunk()?))
}

/// Returns the index in an entry key, or `None` for any other key.
fn index_of(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(KEY_PREFIX_BYTES..)?.try_into().ok()?))
}

/// Decodes the entry stored under `index`, and checks that its index matches.
fn decode_entry(region: u64, index: u64, bytes: &[u8]) -> Result<Entry> {
    let entry = Entry::parse_from_bytes(bytes)
        .map_err(|error| corrupted(region, format!("entry {index}: {error}")))?;
    if entry.index != index {
        return Err(corrupted(region, format!("entry {} is stored at index {index}", entry.index)));
    }
    Ok(entry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CorruptionKind;
    use crate::engine::log::tests::copy_as_killed;

    /// An entry that takes 512 bytes in the WAL, so that records end exactly at the first block boundary.
    fn entry(index: u64) -> Entry {
        let mut entry = Entry { index, term: 6, data: vec![7; 300].into(), ..Entry::default() };
        // The overhead is the record header, the batch header, a kind, two lengths and the key.
        let missing = 512 - (7 + 12 + 1 + 1 + 2 + 17) - entry.compute_size() as usize;
        entry.data = vec![7; 300 + missing].into();
        entry
    }

    /// Power loss can drop a page of unsynced writes. RocksDB alone would continue past it, leaving a gap in the log.
    #[test]
    fn a_missing_wal_page_drops_all_later_entries() {
        let root = tempfile::tempdir().expect("a directory");
        let directory = root.path().join("log");
        let copy = root.path().join("copy");
        let log = RocksLog::open(&directory, &RocksConfig::small()).expect("opens");

        for index in 1..=100 {
            let batch = vec![LogOperation::Append(7, vec![entry(index)])];
            log.write(batch, Durability::Buffered).expect("writes");
        }

        copy_as_killed(&directory, &copy);
        let files = std::fs::read_dir(&copy).expect("lists").map(|file| file.expect("one").path());
        let own_log = files.filter(|path| path.extension().is_some_and(|ending| ending == "log"));
        let own_log = own_log.max().expect("a log");

        let mut bytes = std::fs::read(&own_log).expect("reads");
        let second_block = &bytes[32 << 10..][7 + 12 + 2..][..17];
        assert_eq!(second_block, entry_key(7, 65), "records fit");

        // Zero one page, as a power loss can.
        bytes[4096..8192].fill(0);
        std::fs::write(&own_log, bytes).expect("writes");

        let log =
            RocksLog::open(&copy, &RocksConfig::small()).expect("power loss is no corruption");
        let bounds = log.bounds(7).expect("reads").expect("some");
        assert_eq!(bounds, LogBounds { first: 1, last: 8 });
        assert_eq!(log.entries(7, 1, 9, usize::MAX).expect("no gap").len(), 8);
    }

    #[test]
    fn a_log_that_lost_its_files_is_corrupted_and_does_not_begin_again() {
        let root = tempfile::tempdir().expect("a directory");
        let directory = root.path().join("log");
        drop(RocksLog::open(&directory, &RocksConfig::small()).expect("opens"));
        std::fs::remove_file(directory.join("CURRENT")).expect("remove");
        let refused = RocksLog::open(&directory, &RocksConfig::small()).err().expect("refused");
        assert!(matches!(refused, Error::Corrupted { .. }), "{refused}");
        assert!(!directory.join("CURRENT").exists());
    }

    #[test]
    fn an_entry_in_the_place_of_another_is_corruption() {
        let root = tempfile::tempdir().expect("a directory");
        let log = RocksLog::open(&root.path().join("log"), &RocksConfig::small()).expect("opens");
        let entries = (1..4).map(|index| Entry { index, ..Entry::default() });
        let batch = vec![LogOperation::Append(7, entries.collect())];
        log.write(batch, Durability::Synced).expect("writes");
        let second = log.database.get(entry_key(7, 2)).expect("reads").expect("there");
        log.database.put(entry_key(7, 3), second).expect("puts");
        log.database.delete(entry_key(7, 1)).expect("deletes");
        let refused = log.entry(7, 3).expect_err("corrupted");
        assert_eq!(refused.corruption_kind(), Some(&CorruptionKind::RaftLog { region_id: 7 }));
        let refused = log.entries(7, 1, 3, usize::MAX).expect_err("corrupted");
        assert_eq!(refused.corruption_kind(), Some(&CorruptionKind::RaftLog { region_id: 7 }));
    }
}
