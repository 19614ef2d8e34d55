//! Repairs a torn write at the end of RocksDB's manifest.
//!
//! RocksDB rightly accepts a manifest that ends early, since nothing relies on an unsynced record. But it refuses one
//! that has its new length without all of its new bytes, which ext4 can leave if power fails between a write and its
//! sync. [`truncate_torn_tail`] removes such a tail before RocksDB opens the file:
//!
//! 1. verify record checksums up to the first invalid record;
//! 2. if a whole sector of that record is zeros, it was torn: disks write whole sectors, and unwritten parts of an
//!    extended file read as zeros;
//! 3. in that case, truncate the file before the record, and sync.
//!
//! **Invariant.** Only a zeroed sector counts as a torn write. Any other invalid record was synced and corrupted later.
//! It stays, and RocksDB refuses the directory. Checked by `a_record_with_bit_rot_is_kept_and_refused` and
//! `a_zero_byte_in_a_written_sector_is_not_a_torn_write`.
//!
//! The repair cannot distinguish a synced sector that was zeroed later from an unwritten one. Valid records after it
//! prove nothing: RocksDB syncs several records at once, and their pages reach the disk in any order.

use std::fs;
use std::path::{Path, PathBuf};

use super::files;
use super::torn_wal::{BLOCK, HEADER};
use crate::{Error, Result};

// The offsets of a record's fields within its header.
const LENGTH_OFFSET: usize = 4;
const KIND_OFFSET: usize = 6;
/// The unit that a disk writes atomically.
const SECTOR: usize = 512;

/// Truncates a torn last write from the manifest in `directory`. A missing or unreadable manifest is left for RocksDB
/// to report.
pub(crate) fn truncate_torn_tail(directory: &Path) -> Result<()> {
    let Some(path) = current_manifest(directory) else { return Ok(()) };
    let Ok(bytes) = fs::read(&path) else { return Ok(()) };
    let Some(length) = find_torn_record(&bytes) else { return Ok(()) };

    files::truncate(&path, length as u64).map_err(|error| Error::directory(&path, error))
}

/// Returns the path of the manifest that the file `CURRENT` names.
fn current_manifest(directory: &Path) -> Option<PathBuf> {
    let name = fs::read_to_string(directory.join("CURRENT")).ok()?;
    Some(directory.join(name.strip_suffix('\n')?))
}

/// Returns the offset of the first invalid record, if it was torn by power loss.
fn find_torn_record(bytes: &[u8]) -> Option<usize> {
    let mut position = 0;
    while position < bytes.len() {
        let block_end = (position / BLOCK + 1) * BLOCK;
        // The writer pads the end of a block if no header fits there.
        if block_end - position < HEADER {
            position = block_end;
            continue;
        }

        let end = record_end(bytes, position);
        if !is_valid_record(&bytes[position..end.min(bytes.len())]) {
            return has_zeroed_sector(bytes, position, end).then_some(position);
        }
        position = end;
    }
    None
}

/// The end of the record at `position`, according to its unverified length.
fn record_end(bytes: &[u8], position: usize) -> usize {
    let byte_at = |offset: usize| bytes.get(position + offset).copied().unwrap_or(0);
    let payload_length = u16::from_le_bytes([byte_at(LENGTH_OFFSET), byte_at(LENGTH_OFFSET + 1)]);
    position + HEADER + usize::from(payload_length)
}

/// Whether `record`, which starts with its header, is complete and matches its checksum.
fn is_valid_record(record: &[u8]) -> bool {
    let Some((header, payload)) = record.split_first_chunk::<HEADER>() else { return false };
    let [stored_checksum @ .., length_low, length_high, kind] = *header;

    let is_complete = payload.len() == usize::from(u16::from_le_bytes([length_low, length_high]));
    let checksum = masked_checksum(&record[KIND_OFFSET..]);
    kind != 0 && is_complete && checksum == u32::from_le_bytes(stored_checksum)
}

/// Computes a checksum as RocksDB stores it. It is masked, because a CRC of data that contains CRCs is weak.
fn masked_checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes).rotate_right(15).wrapping_add(0xA282_EAD8)
}

/// Whether a sector that overlaps `begin..end` is zeros up to its end, or the end of the file. Bytes before `begin` are
/// ignored, because an earlier write may have synced them.
fn has_zeroed_sector(bytes: &[u8], begin: usize, end: usize) -> bool {
    let mut position = begin;
    while position < end.min(bytes.len()) {
        let sector_end = ((position / SECTOR + 1) * SECTOR).min(bytes.len());
        if bytes[position..sector_end].iter().all(|byte| *byte == 0) {
            return true;
        }
        position = sector_end;
    }
    false
}

#[cfg(test)]
mod tests {
    use rocksdb::{DB, Options};
    use tempfile::TempDir;

    use super::*;

    /// A database whose manifest was written record by record, and its manifest.
    fn database() -> (TempDir, PathBuf) {
        let directory = tempfile::tempdir().expect("a directory");
        let mut options = Options::default();
        options.create_if_missing(true);
        let database = DB::open(&options, directory.path()).expect("opens");
        for number in 0..8 {
            // A file's bounds are in its record, which makes it longer than a sector.
            let key = [format!("{number}").into_bytes(), vec![b'k'; 600]].concat();
            database.put(key, "value").expect("puts");
            database.flush().expect("flushes");
        }
        drop(database);
        let path = current_manifest(directory.path()).expect("a manifest");
        (directory, path)
    }

    fn refused(directory: &TempDir) -> bool {
        DB::open(&Options::default(), directory.path()).is_err()
    }

    /// Where records begin and end.
    fn records(bytes: &[u8]) -> Vec<(usize, usize)> {
        let mut records = Vec::new();
        let mut position = 0;
        while position < bytes.len() {
            let end = record_end(bytes, position);
            records.push((position, end));
            position = end;
        }
        records
    }

    /// Where the last record begins.
    fn last_record(bytes: &[u8]) -> usize {
        records(bytes).last().expect("a manifest has records").0
    }

    #[test]
    fn a_record_with_sectors_that_were_never_written_is_dropped_and_the_database_opens() {
        let (directory, path) = database();
        let mut whole = fs::read(&path).expect("reads");
        assert_eq!(
            find_torn_record(&whole),
            None,
            "nothing is taken from a manifest that is whole"
        );

        // The last record that crosses a sector boundary. Short records may follow it.
        let next_sector = |begin: usize| (begin / SECTOR + 1) * SECTOR;
        let is_long = |record: &(usize, usize)| next_sector(record.0) < record.1;
        let (last, end) = records(&whole).into_iter().rfind(is_long).expect("one is long");
        whole.truncate(end);

        let mut torn = whole.clone();
        torn[next_sector(last)..].fill(0);
        torn.resize(whole.len() + 5_000, 0);
        fs::write(&path, &torn).expect("writes");
        assert!(refused(&directory), "RocksDB opens it by itself: this module can go");

        truncate_torn_tail(directory.path()).expect("cuts");
        assert_eq!(fs::read(&path).expect("reads"), whole[..last]);

        truncate_torn_tail(directory.path()).expect("again");
        assert_eq!(fs::metadata(&path).expect("there").len(), last as u64);
    }

    #[test]
    fn a_length_without_any_bytes_is_dropped() {
        let (directory, path) = database();
        let whole = fs::read(&path).expect("reads");
        fs::write(&path, [&whole[..], &[0; 700]].concat()).expect("writes");
        truncate_torn_tail(directory.path()).expect("cuts");
        assert_eq!(fs::read(&path).expect("reads"), whole);
        assert!(!refused(&directory));
    }

    #[test]
    fn a_record_with_bit_rot_is_kept_and_refused() {
        let (directory, path) = database();
        let whole = fs::read(&path).expect("reads");
        for position in [last_record(&whole) + HEADER + 3, last_record(&whole) + 1, 40] {
            let mut rotten = whole.clone();
            rotten[position] ^= 0x10;
            fs::write(&path, &rotten).expect("writes");
            truncate_torn_tail(directory.path()).expect("looks");
            assert_eq!(fs::read(&path).expect("reads"), rotten);
            assert!(refused(&directory), "a flipped bit at {position}");
        }
    }

    #[test]
    fn a_directory_without_a_manifest_is_left_alone() {
        let directory = tempfile::tempdir().expect("a directory");
        truncate_torn_tail(directory.path()).expect("an empty one");
        fs::write(directory.path().join("CURRENT"), "MANIFEST-000007\n").expect("writes");
        truncate_torn_tail(directory.path()).expect("one that lost it");
    }

    fn record(payload: &[u8]) -> Vec<u8> {
        let body = [&[1], payload].concat();
        let checksum = masked_checksum(&body);
        let length = u16::try_from(payload.len()).expect("short");
        [&checksum.to_le_bytes()[..], &length.to_le_bytes(), &body].concat()
    }

    #[test]
    fn a_zero_byte_in_a_written_sector_is_not_a_torn_write() {
        let ends_in_zero = record(&[&[7; SECTOR - HEADER][..], &[0]].concat());
        let mut bytes = [ends_in_zero, record(b"synced later")].concat();
        bytes[100] ^= 0x10;
        assert_eq!(find_torn_record(&bytes), None);
    }

    #[test]
    fn any_lost_sector_of_several_unsynced_records_is_a_torn_write() {
        for length in 0..SECTOR {
            let synced = record(&vec![7; length]);
            let unsynced = record(&[8; 600]);
            let whole = [synced.clone(), unsynced.repeat(3)].concat();
            for sector in synced.len() / SECTOR..whole.len().div_ceil(SECTOR) {
                let from = (sector * SECTOR).max(synced.len());
                let mut torn = whole.clone();
                torn[from..((sector + 1) * SECTOR).min(whole.len())].fill(0);
                let begin = from - (from - synced.len()) % unsynced.len();
                assert_eq!(find_torn_record(&torn), Some(begin), "{length}, {sector}");
            }
        }
    }
}
