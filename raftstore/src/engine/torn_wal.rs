//! Repairs holes in RocksDB's write-ahead logs.
//!
//! Unsynced pages may reach the disk in any order, so after power loss one page can read as zeros while later ones are
//! intact. RocksDB should stop at the first torn record. But it mistakes a zeroed record for preallocated space, skips
//! the rest of the block, and resumes at the next block if that happens to start with a new record. Batches are then
//! lost *from the middle* of the log, and a replica would claim to have applied entries that it has not.
//!
//! So before RocksDB opens the logs, [`truncate_at_first_hole`]:
//!
//! 1. scans each log, oldest first, up to the first record whose length and kind are zero;
//! 2. if there is any non-zero byte from there on, removes all newer logs and syncs the directory;
//! 3. only then truncates the file at that record, so that an interrupted repair finds the hole again.
//!
//! **Invariant.** No synced data is removed. Syncing any log makes all earlier writes durable, so nothing after a hole
//! was synced. Checked by `preallocated_space_and_intact_logs_are_left_alone` and
//! `the_data_engine_keeps_what_it_acknowledged`.
//!
//! Other invalid records are left to RocksDB, which stops at them. An older log that ends early at
//! a record boundary goes undetected. That would take a power loss between starting a new log and syncing the old one,
//! which RocksDB does before it relies on the new log's order.

use std::fs;
use std::path::{Path, PathBuf};

use super::files;
use crate::{Error, Result};

/// The block size of RocksDB's log format, which its manifest uses too. Records are split at block boundaries.
pub(super) const BLOCK: usize = 32 << 10;
/// The size of a record header: the checksum (4 bytes), the payload length (2 bytes) and the kind (1 byte).
pub(super) const HEADER: usize = 7;

/// Removes everything from the first hole onwards from the logs in `directory`.
pub(crate) fn truncate_at_first_hole(directory: &Path) -> Result<()> {
    let mut logs = list_logs(directory).into_iter();
    while let Some(path) = logs.next() {
        let bytes = fs::read(&path).map_err(|error| Error::directory(&path, error))?;
        let Some(length) = find_hole(&bytes) else { continue };

        // Remove the newer logs first. Once the hole is gone, nothing shows that they must not be replayed.
        for newer in logs {
            fs::remove_file(&newer).map_err(|error| Error::directory(&newer, error))?;
        }
        files::sync_directory(directory).map_err(|error| Error::directory(directory, error))?;

        return files::truncate(&path, length as u64)
            .map_err(|error| Error::directory(&path, error));
    }
    Ok(())
}

/// Lists the write-ahead logs, oldest first. An unreadable directory is left for RocksDB to report.
fn list_logs(directory: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(directory) else { return Vec::new() };

    let mut logs = Vec::new();
    for entry in entries.flatten() {
        let path = entry.path();
        if let Some(number) = log_number(&path) {
            logs.push((number, path));
        }
    }

    logs.sort();
    logs.into_iter().map(|(_, path)| path).collect()
}

/// Returns the number in a name such as `000012.log`, or `None` for any other file.
fn log_number(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_suffix(".log")?.parse().ok()
}

/// Returns the offset of the first record with zero length and kind, unless the file is all zeros from there.
fn find_hole(bytes: &[u8]) -> Option<usize> {
    let mut position = 0;
    while position < bytes.len() {
        let block_end = (position / BLOCK + 1) * BLOCK;
        // Too little space for a record: the writer fills it with zeros.
        if block_end - position < HEADER {
            position = block_end;
            continue;
        }

        // Like RocksDB, ignore the checksum: a lost page may begin in the middle of it.
        let [.., length_low, length_high, kind] = *bytes[position..].first_chunk::<HEADER>()?;
        let payload_length = u16::from_le_bytes([length_low, length_high]);
        if payload_length == 0 && kind == 0 {
            // Zeros up to the end of the file are only preallocated space.
            let is_hole = bytes[position..].iter().any(|byte| *byte != 0);
            return is_hole.then_some(position);
        }

        position += HEADER + usize::from(payload_length);
        if position > block_end {
            // The length is impossible, so RocksDB stops here by itself.
            return None;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use rocksdb::{DB, DBRecoveryMode, Options};
    use tempfile::TempDir;

    use super::*;

    /// A two-block log as left by a killed process. A record ends exactly at the first block boundary.
    fn killed() -> (TempDir, PathBuf) {
        let directory = tempfile::tempdir().expect("a directory");
        let mut options = options();
        options.create_if_missing(true);
        let database = DB::open(&options, directory.path()).expect("opens");
        // With the batch and put overhead, this makes a 512-byte record.
        let value = vec![b'v'; 512 - HEADER - 12 - 1 - 1 - 4 - 2];
        for number in 0..100 {
            database.put(format!("{number:04}"), &value).expect("puts");
        }
        let copy = tempfile::tempdir().expect("a directory");
        for entry in fs::read_dir(directory.path()).expect("lists") {
            let path = entry.expect("an entry").path();
            fs::copy(&path, copy.path().join(path.file_name().expect("a name"))).expect("copies");
        }
        let log = list_logs(copy.path()).pop().expect("a log");
        let bytes = fs::read(&log).expect("reads");
        assert_eq!(&bytes[BLOCK + HEADER + 12..][..8], b"\x01\x040064\xe5\x03", "records fit");
        (copy, log)
    }

    fn options() -> Options {
        let mut options = Options::default();
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        options
    }

    fn found(directory: &Path) -> Vec<usize> {
        let database = DB::open(&options(), directory).expect("opens");
        let has = |number: &usize| database.get(format!("{number:04}")).expect("gets").is_some();
        (0..100).filter(has).collect()
    }

    /// Zeroes the bytes from `begin` to the next page boundary, as if they had not reached the disk.
    fn lose_a_page(log: &Path, begin: usize) {
        let mut bytes = fs::read(log).expect("reads");
        bytes[begin..8192].fill(0);
        fs::write(log, bytes).expect("writes");
    }

    #[test]
    fn without_the_repair_rocksdb_loses_writes_in_the_middle_of_a_wal() {
        for begin in [4096, 4096 + 3] {
            let (directory, log) = killed();
            lose_a_page(&log, begin);
            let found = found(directory.path());
            assert!(found.contains(&99) && !found.contains(&10), "{found:?}");
        }
    }

    #[test]
    fn a_wal_is_truncated_at_its_first_hole() {
        for begin in [4096, 4096 + 3] {
            let (directory, log) = killed();
            lose_a_page(&log, begin);
            fs::write(directory.path().join("999999.log"), "younger").expect("writes");
            truncate_at_first_hole(directory.path()).expect("cuts");
            assert_eq!(fs::metadata(&log).expect("a log").len(), 4096);
            assert!(!directory.path().join("999999.log").exists());
            assert_eq!(found(directory.path()), (0..8).collect::<Vec<_>>());
        }
    }

    #[test]
    fn preallocated_space_and_intact_logs_are_left_alone() {
        let (directory, log) = killed();
        let whole = fs::read(&log).expect("reads");
        let mut longer = whole.clone();
        longer.resize(whole.len() + 100_000, 0);
        for bytes in [whole, longer] {
            fs::write(&log, &bytes).expect("writes");
            truncate_at_first_hole(directory.path()).expect("looks");
            assert_eq!(fs::read(&log).expect("reads"), bytes);
        }
        assert_eq!(found(directory.path()).len(), 100);
    }

    #[test]
    fn an_interrupted_repair_is_finished_by_the_next() {
        let (directory, log) = killed();
        lose_a_page(&log, 4096);
        // A directory cannot be removed as a file, so the repair stops there.
        let newer = directory.path().join("999999.log");
        fs::create_dir(&newer).expect("creates");
        truncate_at_first_hole(directory.path()).expect_err("interrupted");
        fs::remove_dir(&newer).expect("removes");
        fs::write(&newer, "newer").expect("writes");
        truncate_at_first_hole(directory.path()).expect("cuts");
        assert!(!newer.exists());
    }
}
