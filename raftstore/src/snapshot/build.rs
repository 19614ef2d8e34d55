//! Builds a snapshot from a view: one table (SST file) for each non-empty [`Part`] of the region.
//!
//! *Reserved rows* are the data of a [reserved range](crate::region::policy), such as an etcd tenant. Only they are
//! written in several steps, because such a region never splits and may hold gigabytes.

use std::path::Path;

use skerry_proto::metapb;
use skerry_proto::raft_serverpb::RaftSnapshotData;

use super::disk::{self, FileOperation};
use super::format::{self, Part, StoredSnapshot, TableMeta};
use super::{Side, SnapshotId};
use crate::engine::files::{FileDigest, temporary_path};
use crate::engine::{ColumnFamily, Cursor, Engine, KeyRange, View};
use crate::{Error, Result};

/// Bytes between calls to the rate limiter. Small enough to keep each pause short.
const PROGRESS_BYTES: u64 = 64 << 10;

/// Writes snapshot `id` of `region` into `directory`, from a view at the applied index of `id`. Returns the file list
/// that raft sends to the receiver. An existing valid snapshot is reused; other leftovers are replaced. `throttle` is
/// called periodically with the key and value bytes written since its last call, and may block.
pub fn build(
    directory: &Path,
    id: SnapshotId,
    view: &dyn View,
    region: &metapb::Region,
    engine: &dyn Engine,
    throttle: &mut dyn FnMut(u64),
) -> Result<RaftSnapshotData> {
    let data = SnapshotBuild::new(u64::MAX).step(directory, id, view, region, engine, throttle)?;
    Ok(data.expect("a build without a table size limit takes one step"))
}

/// A snapshot that is being built in steps. The first step writes one table for each part of the region. Every later
/// step writes a continuation: a further table of reserved rows.
#[derive(Debug)]
pub struct SnapshotBuild {
    /// The bytes of keys and values after which a table of reserved rows ends.
    table_bytes_max: u64,
    /// The tables written so far.
    tables: Vec<TableMeta>,
    /// The reserved rows that are not written yet, numbered as the next continuation.
    remaining: Option<Part>,
}

impl SnapshotBuild {
    pub fn new(table_bytes_max: u64) -> SnapshotBuild {
        SnapshotBuild { table_bytes_max, tables: Vec::new(), remaining: None }
    }

    /// Returns the total size of the tables written so far.
    pub fn bytes(&self) -> u64 {
        self.tables.iter().map(|table| table.size).sum()
    }

    /// Runs the next step, with the same arguments as [`build`]. All steps must get the same view, or the tables would
    /// mix the data of different log indexes. Returns the file list if the snapshot is complete.
    pub fn step(
        &mut self,
        directory: &Path,
        id: SnapshotId,
        view: &dyn View,
        region: &metapb::Region,
        engine: &dyn Engine,
        throttle: &mut dyn FnMut(u64),
    ) -> Result<Option<RaftSnapshotData>> {
        assert_eq!(id.region_id, region.id, "snapshot {id} belongs to another region");

        let parts = match self.remaining.take() {
            Some(part) => vec![part],
            None => match StoredSnapshot::find_valid(directory, Side::Sender, id, region)? {
                Some(stored) => return Ok(Some(stored.data)),
                None => format::parts(region),
            },
        };

        for part in parts {
            let Part { family, number, .. } = part;
            let mut cursor = view.uncached_cursor(family, &part.range)?;
            if !cursor.seek_to_first()? {
                // An empty part gets no table. The receiver clears its range (`clear_without_table`).
                continue;
            }

            let path = format::table_path(directory, Side::Sender, id, family, number);
            let mut source = TableSource {
                cursor,
                has_more: true,
                engine,
                family,
                // The first table of a part clears its whole range, so continuations need not.
                deleted_range: if part.is_continuation() { None } else { Some(&part.range) },
                bytes_max: if part.is_reserved() { self.table_bytes_max } else { u64::MAX },
            };
            let FileDigest { size, checksum } = source.write(&path, throttle)?;
            self.tables.push(TableMeta { family, number, size, checksum });

            if source.has_more {
                assert!(part.is_reserved(), "only reserved rows can have a continuation");
                self.remaining = Some(Part {
                    family,
                    number: number + 1,
                    range: KeyRange::new(source.cursor.key().to_vec(), part.range.end.clone()),
                });
            }
        }
        if self.remaining.is_some() {
            return Ok(None);
        }

        let data = format::build_meta(region, &self.tables);
        format::complete(directory, Side::Sender, id, &data)?;
        Ok(Some(data))
    }
}

/// The data from which one table is written.
struct TableSource<'a> {
    /// Points to the next pair to write, as long as `has_more` is set.
    cursor: Box<dyn Cursor + 'a>,
    has_more: bool,
    engine: &'a dyn Engine,
    family: ColumnFamily,
    /// The range that the table clears when it is ingested.
    deleted_range: Option<&'a KeyRange>,
    /// The bytes of keys and values after which the table ends.
    bytes_max: u64,
}

impl TableSource<'_> {
    /// Writes and syncs the table at `path`. Reads it back and returns its size and checksum.
    fn write(&mut self, path: &Path, throttle: &mut dyn FnMut(u64)) -> Result<FileDigest> {
        let temporary = temporary_path(path);
        disk::fault_point(FileOperation::Write, path)?;
        let mut table = self.engine.table_writer(self.family, &temporary)?;
        if let Some(range) = self.deleted_range {
            table.delete_range(range)?;
        }

        let cursor = &mut self.cursor;
        let mut unreported_bytes = 0;
        let mut reported_bytes = 0;
        while self.has_more && reported_bytes + unreported_bytes < self.bytes_max {
            let key = cursor.key();
            let value = cursor.value();
            table.put(key, value)?;
            unreported_bytes += (key.len() + value.len()) as u64;
            if unreported_bytes >= PROGRESS_BYTES {
                reported_bytes += unreported_bytes;
                throttle(std::mem::take(&mut unreported_bytes));
            }
            self.has_more = cursor.next()?;
        }
        if unreported_bytes > 0 {
            throttle(unreported_bytes);
        }

        disk::fault_point(FileOperation::Sync, path)?;
        let written_bytes = table.finish()?;
        let FileDigest { size, checksum } = disk::size_and_checksum(&temporary)?;
        if size != written_bytes {
            let reason = format!("it has {size} bytes, but {written_bytes} were written");
            return Err(Error::corrupted_file(&temporary, reason));
        }

        disk::rename_to_final(path)?;
        Ok(FileDigest { size, checksum })
    }
}
