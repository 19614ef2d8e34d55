//! Writes table files outside the LSM tree, and ingests them.

use std::path::{Path, PathBuf};

use rocksdb::{IngestExternalFileOptions, Options, SstFileWriter};
use self_cell::self_cell;

use super::RocksEngine;
use crate::Result;
use crate::engine::{ColumnFamily, KEYS_END, KeyRange, TableWriter, table_error};

// RocksDB's writer borrows its options, so they are stored together.
self_cell!(
    struct Writer {
        owner: Options,
        #[covariant]
        dependent: SstFileWriter,
    }
);

/// Writes one table file. RocksDB itself refuses keys that do not ascend, and syncs the file at the end.
pub(super) struct RocksTableWriter {
    writer: Writer,
    /// For error messages.
    path: PathBuf,
    /// Whether a pair or a range deletion has been added.
    has_written: bool,
}

impl RocksTableWriter {
    pub(super) fn create(options: Options, path: &Path) -> Result<RocksTableWriter> {
        let result = Writer::try_new(options, |options| {
            let writer = SstFileWriter::create(options);
            writer.open(path)?;
            Ok(writer)
        });
        let writer = result.map_err(|error: rocksdb::Error| table_error(path, error))?;
        Ok(RocksTableWriter { writer, path: path.to_path_buf(), has_written: false })
    }

    /// Runs one operation on the writer.
    fn with_writer(
        &mut self,
        write: impl FnOnce(&mut SstFileWriter<'_>) -> Result<(), rocksdb::Error>,
    ) -> Result<()> {
        self.has_written = true;
        let result = self.writer.with_dependent_mut(|_, writer| write(writer));
        result.map_err(|error| table_error(&self.path, error))
    }
}

impl TableWriter for RocksTableWriter {
    fn delete_range(&mut self, range: &KeyRange) -> Result<()> {
        assert!(!self.has_written, "a table removes at most one range, before its first pair");
        self.with_writer(|writer| writer.delete_range(&range.start[..], range.end_or_max()))
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        assert!(!key.starts_with(KEYS_END), "key {key:?} must sort before KEYS_END");
        self.with_writer(|writer| writer.put(key, value))
    }

    fn finish(mut self: Box<Self>) -> Result<u64> {
        // RocksDB cannot write an empty table, so all engines refuse to.
        if !self.has_written {
            return Err(table_error(&self.path, "a table must not be empty"));
        }

        self.with_writer(|writer| writer.finish())?;
        Ok(self.writer.borrow_dependent().file_size())
    }
}

/// Atomically adds table files to a family. The caller must sync the WAL first, or earlier writes could be lost while
/// the tables survive.
pub(super) fn ingest(engine: &RocksEngine, family: ColumnFamily, tables: &[PathBuf]) -> Result<()> {
    let links: Vec<HardLink> =
        tables.iter().map(|table| HardLink::create(table)).collect::<Result<_>>()?;
    let paths: Vec<&Path> = links.iter().map(|link| link.path.as_path()).collect();

    let mut options = IngestExternalFileOptions::default();
    // RocksDB moves our links, which costs nothing, and the originals stay.
    options.set_move_files(true);
    engine
        .database
        .ingest_external_file_cf_opts(engine.handle(family), &options, paths)
        .map_err(|error| engine.engine_error("ingest", error))
}

/// A hard link to a table file, for RocksDB to consume. Removed on drop if it still exists.
struct HardLink {
    path: PathBuf,
}

impl HardLink {
    fn create(table: &Path) -> Result<HardLink> {
        let link = HardLink { path: table.with_added_extension("ingest") };

        // A crash may have left a link with this name.
        let _ = std::fs::remove_file(&link.path);

        // Not every file system supports hard links.
        if std::fs::hard_link(table, &link.path).is_err() {
            std::fs::copy(table, &link.path).map_err(|error| table_error(table, error))?;
        }
        Ok(link)
    }
}

impl Drop for HardLink {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}
