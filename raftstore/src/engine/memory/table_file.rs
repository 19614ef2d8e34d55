//! The memory engine's table file format. A file is written in key order, and verified by one CRC when it is read.
//!
//! ```text
//! "skrytab1"                                          8 bytes
//! record: kind 1 byte, two lengths of 4 bytes, the two parts    (0 or more)
//!     kind 1: delete the range [first part, second part); only as the first record
//!     kind 2: key and value, keys ascending strictly
//! CRC-32 of all the above                             4 bytes
//! ```
//!
//! Integers are little-endian, but the CRC is big-endian. With a little-endian CRC appended, every file would have the
//! same whole-file CRC, which would make external checksums useless.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};

use super::ordered_map::Pair;
use crate::engine::{KEYS_END, KeyRange, TableWriter, table_error};
use crate::{Error, Result};

const MAGIC: &[u8] = b"skrytab1";
const CRC_BYTES: usize = 4;

// The kinds of records.
const DELETE_RANGE: u8 = 1;
const PAIR: u8 = 2;

/// Writes one table file.
pub(super) struct MemoryTableWriter {
    path: PathBuf,
    file: BufWriter<File>,
    hasher: crc32fast::Hasher,
    /// Bytes written so far.
    size: u64,
    /// Records written so far.
    records: u64,
    /// The last key written. The next key must be greater.
    last_key: Option<Vec<u8>>,
}

impl MemoryTableWriter {
    pub(super) fn create(path: &Path) -> Result<MemoryTableWriter> {
        let file = File::create(path).map_err(|error| table_error(path, error))?;
        let mut writer = MemoryTableWriter {
            path: path.to_path_buf(),
            file: BufWriter::new(file),
            hasher: crc32fast::Hasher::new(),
            size: 0,
            records: 0,
            last_key: None,
        };
        writer.append(MAGIC)?;
        Ok(writer)
    }

    /// Appends a record. Its two parts are a key and a value, or the start and end of a range.
    fn record(&mut self, kind: u8, first: &[u8], second: &[u8]) -> Result<()> {
        let too_long = |_| table_error(&self.path, "a key or value is too long");
        let first_length = u32::try_from(first.len()).map_err(too_long)?.to_le_bytes();
        let second_length = u32::try_from(second.len()).map_err(too_long)?.to_le_bytes();

        self.records += 1;
        self.append(&[kind])?;
        self.append(&first_length)?;
        self.append(&second_length)?;
        self.append(first)?;
        self.append(second)
    }

    /// Appends bytes to the file, and includes them in its checksum.
    fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.hasher.update(bytes);
        self.size += bytes.len() as u64;
        self.file.write_all(bytes).map_err(|error| table_error(&self.path, error))
    }
}

impl TableWriter for MemoryTableWriter {
    fn delete_range(&mut self, range: &KeyRange) -> Result<()> {
        assert!(self.records == 0, "a table removes at most one range, before its first pair");
        self.record(DELETE_RANGE, &range.start, range.end_or_max())
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        assert!(!key.starts_with(KEYS_END), "key {key:?} must sort before KEYS_END");
        if self.last_key.as_deref().is_some_and(|last| key <= last) {
            return Err(table_error(&self.path, "keys of a table must ascend"));
        }

        let last = self.last_key.get_or_insert_default();
        last.clear();
        last.extend_from_slice(key);
        self.record(PAIR, key, value)
    }

    fn finish(mut self: Box<Self>) -> Result<u64> {
        if self.records == 0 {
            return Err(table_error(&self.path, "a table must not be empty"));
        }

        let crc = self.hasher.clone().finalize();
        self.append(&crc.to_be_bytes())?;

        let file =
            self.file.into_inner().map_err(|error| table_error(&self.path, error.error()))?;
        file.sync_all().map_err(|error| table_error(&self.path, error))?;
        Ok(self.size)
    }
}

/// The reason why a table file cannot be decoded.
#[derive(Debug, thiserror::Error)]
enum DecodeError {
    #[error("it is not a table file")]
    NotATable,
    #[error("its checksum is wrong")]
    WrongChecksum,
    #[error("it is truncated")]
    Truncated,
    #[error("it has a record of an unknown kind")]
    UnknownRecord,
}

/// The decoded contents of a table file.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// The range to delete before the pairs are added.
    pub(super) deleted: Option<KeyRange>,
    /// The pairs, in ascending key order.
    pub(super) pairs: Vec<Pair>,
}

impl Table {
    /// Reads and verifies a file. All keys and values share one buffer.
    pub(super) fn read(path: &Path) -> Result<Table> {
        let bytes = std::fs::read(path).map_err(|error| table_error(path, error))?;
        Table::decode(bytes.into()).map_err(|reason| Error::corrupted_file(path, reason))
    }

    fn decode(mut bytes: Bytes) -> Result<Table, DecodeError> {
        if bytes.len() < MAGIC.len() + CRC_BYTES || !bytes.starts_with(MAGIC) {
            return Err(DecodeError::NotATable);
        }

        let mut crc = bytes.split_off(bytes.len() - CRC_BYTES);
        if crc.get_u32() != crc32fast::hash(&bytes) {
            return Err(DecodeError::WrongChecksum);
        }

        bytes.advance(MAGIC.len());
        let mut table = Table::default();
        while bytes.has_remaining() {
            let kind = bytes.try_get_u8().map_err(|_| DecodeError::Truncated)?;
            let first_length = bytes.try_get_u32_le().map_err(|_| DecodeError::Truncated)? as usize;
            let second_length =
                bytes.try_get_u32_le().map_err(|_| DecodeError::Truncated)? as usize;
            if bytes.remaining() < first_length + second_length {
                return Err(DecodeError::Truncated);
            }

            let first = bytes.split_to(first_length);
            let second = bytes.split_to(second_length);
            match kind {
                DELETE_RANGE => table.deleted = Some(KeyRange::new(first, second)),
                PAIR => table.pairs.push((first, second)),
                _ => return Err(DecodeError::UnknownRecord),
            }
        }
        Ok(table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written() -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("table");
        let mut writer = Box::new(MemoryTableWriter::create(&path).expect("create"));
        writer.delete_range(&KeyRange::new("a", "z")).expect("delete_range");
        writer.put(b"b", b"1").expect("put");
        writer.put(b"c", b"").expect("put");
        let size = writer.finish().expect("finish");
        assert_eq!(size, std::fs::metadata(&path).expect("metadata").len());
        (directory, path)
    }

    #[test]
    fn a_table_file_survives_a_round_trip() {
        let (_directory, path) = written();
        let table = Table::read(&path).expect("read");
        assert_eq!(table.deleted, Some(KeyRange::new("a", "z")));
        assert_eq!(table.pairs, [("b".into(), "1".into()), ("c".into(), Bytes::new())]);
    }

    #[test]
    fn the_checksum_of_a_table_file_depends_on_its_content() {
        let (_directory, path) = written();
        let good = std::fs::read(&path).expect("read");
        let end = good.len() - CRC_BYTES;
        let mut other = good.clone();
        other[end - 1] ^= 1;
        let crc = crc32fast::hash(&other[..end]);
        other[end..].copy_from_slice(&crc.to_be_bytes());
        assert!(Table::decode(other.clone().into()).is_ok(), "another file, good in itself");
        assert_ne!(crc32fast::hash(&good), crc32fast::hash(&other));
    }

    #[test]
    fn any_changed_byte_or_truncation_of_a_table_file_is_detected() {
        let (_directory, path) = written();
        let good = std::fs::read(&path).expect("read");
        for place in 0..good.len() {
            let mut bad = good.clone();
            bad[place] ^= 0x40;
            assert!(Table::decode(bad.into()).is_err(), "byte {place} changed");
            assert!(Table::decode(good[..place].to_vec().into()).is_err(), "cut at {place}");
        }
    }
}
