//! Transfers snapshot files between stores as one byte stream, table by table in the order of the file list. The list
//! itself travels in the raft message, which the receiver gets first.
//!
//! A *table* is an SST file with one part of the region. A *continuation* is a further table of a part that is too
//! large for one (see [`super::format`]).

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use skerry_proto::raft_serverpb::RaftSnapshotData;

use super::error::InvalidSnapshot;
use super::format::{self, StoredSnapshot, TableMeta};
use super::{Side, SnapshotId, disk};
use crate::{Error, Result};

/// The maximum size of a chunk: well below the message size limit, but large enough to make the overhead negligible.
pub const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The number of bytes between syncs of a table that is being received.
const SYNC_BYTES: u64 = 1 << 20;

/// Reads a complete snapshot of this store for sending.
#[derive(Debug)]
pub struct SnapshotReader {
    stored: StoredSnapshot,
    /// The index of the table being read.
    position: usize,
    /// The table at `position`, if it has been partly read.
    reading: Option<TableReader>,
}

/// An open table that is being sent.
#[derive(Debug)]
struct TableReader {
    path: PathBuf,
    file: File,
    progress: Progress,
}

/// The size and checksum of a table's bytes transferred so far.
#[derive(Debug, Default)]
struct Progress {
    bytes: u64,
    hasher: crc32fast::Hasher,
}

impl Progress {
    fn add(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.hasher.update(bytes);
    }

    /// Checks that the transferred bytes are exactly `table`.
    fn verify(self, table: &TableMeta) -> Result<(), InvalidSnapshot> {
        table.verify(self.bytes, self.hasher.finalize())
    }
}

impl SnapshotReader {
    /// Finds the snapshot `id` that was built into `directory`.
    pub fn open(directory: &Path, id: SnapshotId) -> Result<SnapshotReader> {
        let stored = StoredSnapshot::open(directory, Side::Sender, id)?;
        Ok(SnapshotReader { stored, position: 0, reading: None })
    }

    /// Returns the file list, which the receiver needs before the first chunk.
    pub fn data(&self) -> &RaftSnapshotData {
        &self.stored.data
    }

    /// Returns the next chunk of at most [`CHUNK_BYTES_MAX`], or `None` at the end. A file that does not match the list
    /// causes an error at its last chunk at the latest. The caller must then abort the stream; the next
    /// [`super::build`] rebuilds the snapshot.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>> {
        let chunk = self.read_chunk();
        if chunk.is_err() && self.stored.tables.iter().any(TableMeta::is_continuation) {
            // A build does not verify continuations, and would reuse this snapshot unless its list is removed.
            disk::remove(&self.stored.meta_path())?;
        }
        chunk
    }

    /// Reads the next chunk of the current table, and verifies the table before returning its last chunk.
    fn read_chunk(&mut self) -> Result<Option<Bytes>> {
        let Some(table) = self.stored.tables.get(self.position) else { return Ok(None) };
        let mut reading = match self.reading.take() {
            Some(reading) => reading,
            None => TableReader::open(self.stored.path(table))?,
        };

        let chunk = reading.next(table.size)?;
        if reading.progress.bytes == table.size {
            let TableReader { path, progress, .. } = reading;
            progress.verify(table).map_err(|reason| Error::corrupted_file(&path, reason))?;
            self.position += 1;
        } else {
            self.reading = Some(reading);
        }
        Ok(Some(chunk))
    }
}

impl TableReader {
    fn open(path: PathBuf) -> Result<TableReader> {
        let file = File::open(&path).map_err(|error| disk::io_error(&path, error))?;
        Ok(TableReader { path, file, progress: Progress::default() })
    }

    /// Reads the next chunk of a file of `size` bytes, some of which must remain.
    fn next(&mut self, size: u64) -> Result<Bytes> {
        let remaining_bytes = size - self.progress.bytes;
        let length = usize::try_from(remaining_bytes).unwrap_or(usize::MAX).min(CHUNK_BYTES_MAX);
        let mut chunk = vec![0; length];
        self.file.read_exact(&mut chunk).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => {
                Error::corrupted_file(&self.path, format!("it has less than {size} bytes"))
            }
            _ => disk::io_error(&self.path, error),
        })?;

        self.progress.add(&chunk);
        Ok(chunk.into())
    }
}

/// Stores a snapshot that arrives from another store. If the writer is dropped before [`SnapshotWriter::finish`]
/// succeeds, it removes the files.
#[derive(Debug)]
pub struct SnapshotWriter {
    directory: PathBuf,
    id: SnapshotId,
    data: RaftSnapshotData,
    tables: Vec<TableMeta>,
    /// How many tables are fully received and synced, still under their temporary names.
    position: usize,
    /// The temporary file of the table at `position`, if it has been partly received.
    writing: Option<(File, Progress)>,
    /// Whether the whole snapshot is on disk. Once this is set, nothing more is written or removed.
    is_complete: bool,
}

impl SnapshotWriter {
    /// Starts receiving snapshot `id` with the file list `data`, refusing an invalid list. A valid existing copy is
    /// reused ([`SnapshotWriter::is_complete`]); leftovers of an earlier attempt are removed. Only one transfer per
    /// `id` may run at a time, which [`super::SnapManager`] ensures.
    pub fn begin(
        directory: &Path,
        id: SnapshotId,
        data: &RaftSnapshotData,
    ) -> Result<SnapshotWriter> {
        let tables = format::validate_meta(id, data)
            .map_err(|reason| refused(format!("snapshot {id}"), reason))?;
        let region = data.region.as_ref().expect("a validated file list has a region");
        let existing_copy = StoredSnapshot::find_valid(directory, Side::Receiver, id, region)?;

        Ok(SnapshotWriter {
            directory: directory.to_path_buf(),
            id,
            data: data.clone(),
            tables,
            position: 0,
            writing: None,
            is_complete: existing_copy.is_some(),
        })
    }

    /// Whether the snapshot was already here. If so, the sender may stop, and further chunks are ignored.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Writes the next chunk, which may span files. After an error, the caller must drop `self`.
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() && !self.is_complete {
            let Some(table) = self.tables.get(self.position).copied() else {
                let reason = format!("{} bytes follow its last file", bytes.len());
                return Err(refused(format!("snapshot {}", self.id), reason));
            };

            let path = self.path(&table);
            let (mut file, mut progress) = match self.writing.take() {
                Some(writing) => writing,
                None => (disk::create_temporary(&path)?, Progress::default()),
            };

            // Anything beyond this table's size belongs to the next table.
            let missing_bytes = usize::try_from(table.size - progress.bytes).unwrap_or(usize::MAX);
            let (table_data, rest) = bytes.split_at(missing_bytes.min(bytes.len()));
            disk::append(&path, &mut file, table_data)?;
            progress.add(table_data);
            bytes = rest;

            if progress.bytes < table.size {
                // One sync of a whole table would stall the raft log on the same disk.
                let has_crossed_sync_point = progress.bytes % SYNC_BYTES < table_data.len() as u64;
                if has_crossed_sync_point {
                    disk::sync(&path, &file)?;
                }
                self.writing = Some((file, progress));
                continue;
            }

            progress.verify(&table).map_err(|reason| refused(file_name(&path), reason))?;
            disk::sync(&path, &file)?;
            self.position += 1;
        }
        Ok(())
    }

    /// Ends the stream. On success, the snapshot is durable and its message may be passed to raft.
    pub fn finish(mut self) -> Result<()> {
        if self.is_complete {
            return Ok(());
        }
        if let Some(table) = self.tables.get(self.position) {
            let received = self.writing.as_ref().map_or(0, |(_, progress)| progress.bytes);
            let reason = format!("the stream ended after {received} of its {} bytes", table.size);
            return Err(refused(file_name(&self.path(table)), reason));
        }

        for table in &self.tables {
            disk::rename_to_final(&self.path(table))?;
        }
        format::complete(&self.directory, Side::Receiver, self.id, &self.data)?;
        self.is_complete = true;
        Ok(())
    }

    fn path(&self, table: &TableMeta) -> PathBuf {
        format::table_path(&self.directory, Side::Receiver, self.id, table.family, table.number)
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if !self.is_complete {
            // If this fails, the next attempt or collection removes the files.
            let _ = format::remove(&self.directory, Side::Receiver, self.id);
        }
    }
}

/// Copies snapshot `id`, with the file list `data`, between the directories of two stores on one machine. Simulated and
/// embedded clusters use this as their transport.
pub fn copy(from: &Path, to: &Path, id: SnapshotId, data: &RaftSnapshotData) -> Result<()> {
    let mut writer = SnapshotWriter::begin(to, id, data)?;
    if !writer.is_complete() {
        let mut reader = SnapshotReader::open(from, id)?;
        while let Some(chunk) = reader.next_chunk()? {
            writer.write(&chunk)?;
        }
    }
    writer.finish()
}

fn refused(what: String, reason: impl ToString) -> Error {
    Error::SnapshotRefused { what, reason: reason.to_string() }
}

/// Returns a file's name for an error message, without the directory, which means nothing to the other store.
fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
