//! The raft log in raft-engine, the default: an append-only log of all regions with its index in memory.
//!
//! The crate leaves several things to its user:
//!
//! 1. **Durability** comes only from a synced write. The crate's `sync` is a no-op, and so is a synced empty write. A
//!    synced empty batch therefore writes a few bytes.
//! 2. **Misuse**: the crate panics halfway through a batch on gaps and on entries in the compacted range. Every batch
//!    is validated first (`super::pending_bounds`).
//! 3. **Compaction** is only a record, which may be purged while rewritten copies of the entries survive. Those would
//!    reappear. So every region also stores its oldest index as a value, which is never lost, and compaction is
//!    repeated at startup.
//! 4. **Corruption** is checked for before the crate opens its files (`log_files`).
//! 5. **Old files are removed, not recycled.** After a crash, recycling would leave gaps in the file numbers that look
//!    like lost files. It would never free space, and on ext4 a synced write to a recycled file was no faster than to a
//!    fresh one, which the crate preallocates.
//! 6. **Two logs in one process** never share a file number (see `log_files::create`).
//! 7. **A region that keeps many old entries** pins all later files until ten purges have asked it to compact. Only
//!    then are its entries rewritten, once. Purges are repeated at once if the files would grow too large meanwhile.
//!
//! A failed sync panics inside the crate on the writing thread, which terminates the process, as it must.
//!
//! Unsynced batches may reach the disk out of order. After power loss the crate may find an
//! earlier batch's entries torn and a later batch intact. It then indexes the torn entries and fails when they are
//! read. Entries are therefore always written synced.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use prost::Message as _;
use raft::eraftpb::Entry;
use raft_engine::{Command, Config, MessageExt, ReadableSize, RecoveryMode};
use skerry_proto::raft_serverpb::RaftLocalState;
use skerry_proto::types::RegionId;

use super::pending_bounds::PendingBounds;
use super::{LogBounds, LogEngine, LogOperation, check_present, corrupted};
use crate::config::RaftEngineConfig;
use crate::engine::Durability;
use crate::region_map::RegionMap;
use crate::{Error, Result};

mod log_files;

/// Key of the raft state among a region's values.
const STATE_KEY: &[u8] = b"state";
/// Key of the index of the oldest entry (8 bytes, big-endian).
const FIRST_INDEX_KEY: &[u8] = b"oldest";
/// An unused region id, for writes whose only purpose is to force a sync.
const NO_REGION: u64 = 0;
/// The number of purges after which the crate rewrites the entries of a region that has not compacted its log.
const PURGES_UNTIL_REWRITE: usize = 10;

/// Gives raft-engine the type of our entries, and access to their index.
struct EntryFormat;

impl MessageExt for EntryFormat {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// What one write leaves for the next, to shorten the work that all regions wait for.
#[derive(Default)]
struct WriterState {
    /// The emptied batch of the last write. Growing a new one would copy its bytes several times.
    spare_batch: Option<raft_engine::LogBatch>,
    /// The bounds of the non-empty logs that were written since opening. Asking the crate takes four locks.
    known_bounds: RegionMap<LogBounds>,
}

/// A [`LogEngine`] that is backed by raft-engine.
pub struct RaftEngineLog {
    engine: raft_engine::Engine,
    /// Serialises writers, so that the bounds cannot change between validating a batch and writing it.
    writer: Mutex<WriterState>,
    directory: PathBuf,
    /// The size of all files at which a purge no longer waits for regions to compact.
    rewrite_threshold_bytes: u64,
    /// Dropped after the engine, when its files are closed.
    _clean_stop: CleanStopGuard,
}

impl RaftEngineLog {
    /// Opens the log in `directory`, creating it if needed. Its parent must exist.
    pub fn open(directory: &Path, config: &RaftEngineConfig) -> Result<RaftEngineLog> {
        if !directory.exists() {
            log_files::create(directory, |staging| open_engine(staging, config).map(drop))?;
        }

        // Check the files before raft-engine opens them, because it would silently truncate a corrupted one.
        log_files::check(directory)?;
        log_files::remove_clean_stop(directory)?;

        let engine = open_engine(directory, config)?;
        let log = RaftEngineLog {
            engine,
            writer: Mutex::default(),
            directory: directory.to_path_buf(),
            rewrite_threshold_bytes: 2 * config.purge_threshold.bytes(),
            _clean_stop: CleanStopGuard { directory: directory.to_path_buf() },
        };
        log.redo_compactions()?;
        Ok(log)
    }

    /// Deletes compacted entries that reappeared during recovery.
    fn redo_compactions(&self) -> Result<()> {
        let mut batch = raft_engine::LogBatch::default();
        for region in self.engine.raft_groups() {
            let stored_index =
                self.engine.get(region, FIRST_INDEX_KEY).and_then(|bytes| bytes.try_into().ok());
            let index = stored_index.map_or(0, u64::from_be_bytes);
            if self.engine.first_index(region).is_some_and(|first| first < index) {
                batch.add_command(region, Command::Compact { index });
            }
        }

        // If this write is lost, the next start repeats it.
        let must_sync = false;
        self.engine
            .write(&mut batch, must_sync)
            .map_err(|error| engine_error("opening the raft log", &self.directory, error))?;
        Ok(())
    }

    fn current_bounds(&self, region: u64) -> Option<LogBounds> {
        let first = self.engine.first_index(region)?;
        let last = self.engine.last_index(region)?;
        Some(LogBounds { first, last })
    }

    /// Records an operation in `pending_bounds` and adds it to the crate's batch.
    fn add_to_batch(
        operation: &LogOperation,
        pending_bounds: &mut PendingBounds<'_>,
        target: &mut raft_engine::LogBatch,
    ) -> raft_engine::Result<()> {
        // Records where the log now starts, for `redo_compactions`.
        let put_first_index = |target: &mut raft_engine::LogBatch, region, index: u64| {
            target.put(region, FIRST_INDEX_KEY.to_vec(), index.to_be_bytes().to_vec())
        };

        match operation {
            LogOperation::Append(region, entries) => {
                let was_empty = pending_bounds.bounds(*region).is_none();
                pending_bounds.append(*region, entries);

                if was_empty && let Some(first) = entries.first() {
                    put_first_index(target, *region, first.index)?;
                }
                target.add_entries::<EntryFormat>(*region, entries)
            }
            LogOperation::State(region, state) => {
                target.put(*region, STATE_KEY.to_vec(), state.encode_to_vec())
            }
            LogOperation::CompactTo(region, index) => {
                if pending_bounds.compact(*region, *index).is_empty() {
                    return Ok(());
                }
                target.add_command(*region, Command::Compact { index: *index });
                put_first_index(target, *region, *index)
            }
            LogOperation::Clean(region) => {
                pending_bounds.clean(*region);
                target.add_command(*region, Command::Clean);
                Ok(())
            }
        }
    }
}

impl LogEngine for RaftEngineLog {
    fn write(&self, batch: Vec<LogOperation>, durability: Durability) -> Result<u64> {
        let mut writer = self.writer.lock();
        let WriterState { spare_batch, known_bounds } = &mut *writer;
        let current = |region: u64| {
            let known = known_bounds.get(&RegionId::new(region)).copied();
            known.or_else(|| self.current_bounds(region))
        };
        let mut pending_bounds = PendingBounds::new(&current);
        let mut target = spare_batch.take().unwrap_or_default();
        let write_error = |error| engine_error("writing the raft log", &self.directory, error);
        for operation in &batch {
            RaftEngineLog::add_to_batch(operation, &mut pending_bounds, &mut target)
                .map_err(write_error)?;
        }

        // raft-engine does not sync for an empty batch, so add a record that changes nothing.
        let must_sync = durability == Durability::Synced;
        if must_sync && target.is_empty() {
            target.delete(NO_REGION, STATE_KEY.to_vec());
        }

        let bytes = self.engine.write(&mut target, must_sync).map_err(write_error)?;
        *spare_batch = Some(target);

        for (region, bounds) in pending_bounds.into_changed() {
            match bounds {
                Some(bounds) => known_bounds.insert(RegionId::new(region), bounds),
                None => known_bounds.remove(&RegionId::new(region)),
            };
        }
        Ok(bytes as u64)
    }

    fn state(&self, region: u64) -> Result<Option<RaftLocalState>> {
        let Some(bytes) = self.engine.get(region, STATE_KEY) else { return Ok(None) };
        let state = RaftLocalState::decode(&bytes[..])
            .map_err(|error| corrupted(region, format!("invalid raft state: {error}")))?;
        Ok(Some(state))
    }

    fn bounds(&self, region: u64) -> Result<Option<LogBounds>> {
        Ok(self.current_bounds(region))
    }

    fn entry(&self, region: u64, index: u64) -> Result<Option<Entry>> {
        let entry = read_with_retry(|| self.engine.get_entry::<EntryFormat>(region, index));
        entry.map_err(|error| corrupted(region, format!("entry {index}: {error}")))
    }

    fn entries(&self, region: u64, low: u64, high: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        if low >= high {
            return Ok(Vec::new());
        }
        check_present(region, low, high, self.current_bounds(region))?;

        let result = read_with_retry(|| {
            let mut entries = Vec::new();
            self.engine.fetch_entries_to::<EntryFormat>(
                region,
                low,
                high,
                Some(bytes_max),
                &mut entries,
            )?;
            Ok(entries)
        });
        result.map_err(|error| corrupted(region, format!("entries {low}..{high}: {error}")))
    }

    fn regions(&self) -> Result<Vec<u64>> {
        // The crate also lists regions that have neither entries nor state.
        let has_entries_or_state = |region: &u64| {
            self.current_bounds(*region).is_some() || self.engine.get(*region, STATE_KEY).is_some()
        };
        let mut regions = self.engine.raft_groups();
        regions.retain(has_entries_or_state);
        regions.sort_unstable();
        Ok(regions)
    }

    fn purge(&self) -> Result<Vec<u64>> {
        let purge_error = |error| engine_error("purging the raft log", &self.directory, error);
        let mut regions = Vec::new();
        for _ in 0..PURGES_UNTIL_REWRITE {
            regions = self.engine.purge_expired_files().map_err(purge_error)?;
            let is_too_large = self.engine.get_used_size() as u64 > self.rewrite_threshold_bytes;
            if regions.is_empty() || !is_too_large {
                break;
            }
        }
        regions.sort_unstable();
        Ok(regions)
    }
}

/// Calls `read`, and retries once if it fails: a purge may move an entry and remove its file between the index lookup
/// and the read.
fn read_with_retry<T>(read: impl Fn() -> raft_engine::Result<T>) -> raft_engine::Result<T> {
    read().or_else(|_| read())
}

/// Writes the clean-stop record when the log is dropped normally.
struct CleanStopGuard {
    directory: PathBuf,
}

impl Drop for CleanStopGuard {
    fn drop(&mut self) {
        // Without the record, the next start assumes a crash. That is correct after a panic, and harmless if writing
        // the record fails.
        if !std::thread::panicking() {
            let _ = log_files::record_clean_stop(&self.directory);
        }
    }
}

fn open_engine(directory: &Path, config: &RaftEngineConfig) -> Result<raft_engine::Engine> {
    let path = directory.to_str().ok_or_else(|| Error::DirectoryUnusable {
        path: directory.to_path_buf(),
        reason: "raft-engine requires a UTF-8 path".to_string(),
    })?;

    let options = Config {
        dir: path.to_string(),
        // After a crash the end of the newest file may be torn. Anywhere else it is corruption.
        recovery_mode: RecoveryMode::TolerateTailCorruption,
        recovery_threads: config.recovery_threads as usize,
        // 0 turns compression off, which saves CPU time.
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize(config.target_file_size.bytes()),
        purge_threshold: ReadableSize(config.purge_threshold.bytes()),
        enable_log_recycle: false,
        ..Config::default()
    };

    raft_engine::Engine::open(options).map_err(|error| {
        let bad_file = log_files::list(directory).ok().and_then(|files| first_unreadable(&files));
        engine_error("opening the raft log", bad_file.as_deref().unwrap_or(directory), error)
    })
}

/// Returns the first file with an unreadable record. raft-engine's own errors do not name the file.
fn first_unreadable(files: &[PathBuf]) -> Option<PathBuf> {
    let is_readable = |path: &PathBuf| {
        let records = <raft_engine::Engine>::dump(path);
        records.is_ok_and(|mut records| records.all(|record| record.is_ok()))
    };
    files.iter().find(|path| !is_readable(path)).cloned()
}

/// Classifies an error from the crate as a full disk, corruption or an engine failure.
fn engine_error(operation: &'static str, path: &Path, error: raft_engine::Error) -> Error {
    use raft_engine::Error as RaftEngineError;
    let reason = error.to_string();
    // The crate reports a full disk with this text, and drops the OS error.
    if reason.contains("nospace") {
        return Error::DiskFull { path: path.to_path_buf(), reason };
    }

    match error {
        RaftEngineError::Corruption(_)
        | RaftEngineError::Codec(_)
        | RaftEngineError::Protobuf(_) => Error::corrupted_engine(path, &reason),
        _ => Error::engine(operation, path, reason),
    }
}

#[cfg(test)]
mod tests;
