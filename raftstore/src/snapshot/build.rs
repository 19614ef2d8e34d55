//! Builds a snapshot from a view: one table for each non-empty part of the region.

use std::path::Path;

use skerry_proto::metapb;
use skerry_proto::raft_serverpb::RaftSnapshotData;

use super::disk::{self, FileOperation};
use super::format::{self, RESERVED_PART, StoredSnapshot, TableMeta};
use super::{Side, SnapshotId};
use crate::engine::files::temporary_path;
use crate::engine::{ColumnFamily, Cursor, Engine, KeyRange, View};
use crate::{Error, Result};

/// Bytes between calls to the rate limiter. Small enough to keep each pause short.
const PROGRESS_BYTES: u64 = 64 << 10;

/// Writes snapshot `id` of `region` into `directory`, from a view at the applied index of `id`. Returns the file list
/// that raft sends to the receiver. An existing valid snapshot is reused; other leftovers are replaced. `limit` is
/// called periodically with the key and value bytes written since its last call, and may block.
pub fn build(
    directory: &Path,
    id: SnapshotId,
    view: &dyn View,
    region: &metapb::Region,
    engine: &dyn Engine,
    limit: &mut dyn FnMut(u64),
) -> Result<RaftSnapshotData> {
    let built = SnapshotBuild::new(u64::MAX).step(directory, id, view, region, engine, limit)?;
    Ok(built.expect("no table was cut"))
}

/// Like [`build`], in steps: the first writes a table of each part, and every later one a continuation.
#[derive(Debug)]
pub struct SnapshotBuild {
    /// Where a table of reserved rows is cut.
    table_bytes: u64,
    tables: Vec<TableMeta>,
    /// The number of the next continuation, and the rows that are left.
    remaining: Option<(usize, KeyRange)>,
}

impl SnapshotBuild {
    pub fn new(table_bytes: u64) -> SnapshotBuild {
        SnapshotBuild { table_bytes, tables: Vec::new(), remaining: None }
    }

    /// The size of the files so far.
    pub fn bytes(&self) -> u64 {
        self.tables.iter().map(|table| table.size).sum()
    }

    /// Returns the file list after the last step.
    pub fn step(
        &mut self,
        directory: &Path,
        id: SnapshotId,
        view: &dyn View,
        region: &metapb::Region,
        engine: &dyn Engine,
        limit: &mut dyn FnMut(u64),
    ) -> Result<Option<RaftSnapshotData>> {
        assert_eq!(id.region_id, region.id, "snapshot {id} was asked for another region");
        let parts = match self.remaining.take() {
            Some((number, range)) => vec![(ColumnFamily::Raw, number, range)],
            None => match StoredSnapshot::find_valid(directory, Side::Sender, id, region)? {
                Some(stored) => return Ok(Some(stored.data)),
                None => format::parts(region),
            },
        };
        for (family, number, range) in parts {
            let mut cursor = view.uncached_cursor(family, &range)?;
            if !cursor.seek_to_first()? {
                continue;
            }
            let path = format::table_path(directory, Side::Sender, id, family, number);
            let deleted = (number <= RESERVED_PART).then_some(&range);
            let bytes_max = if number >= RESERVED_PART { self.table_bytes } else { u64::MAX };
            let mut source =
                TableSource { cursor, is_valid: true, engine, family, deleted, bytes_max };
            let (size, checksum) = source.write(&path, limit)?;
            self.tables.push(TableMeta { family, number, size, checksum });
            if source.is_valid {
                self.remaining = Some((
                    number + 1,
                    KeyRange::new(source.cursor.key().to_vec(), range.end.clone()),
                ));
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

/// Where the content of one table comes from.
struct TableSource<'a> {
    /// Positioned at the next pair, while `is_valid`.
    cursor: Box<dyn Cursor + 'a>,
    is_valid: bool,
    engine: &'a dyn Engine,
    family: ColumnFamily,
    deleted: Option<&'a KeyRange>,
    bytes_max: u64,
}

impl TableSource<'_> {
    /// Writes and syncs the table at `path`. Reads it back and returns its size and checksum.
    fn write(&mut self, path: &Path, limit: &mut dyn FnMut(u64)) -> Result<(u64, u32)> {
        let temporary = temporary_path(path);
        disk::step(FileOperation::Write, path)?;
        let mut table = self.engine.table_writer(self.family, &temporary)?;
        if let Some(range) = self.deleted {
            table.delete_range(range)?;
        }
        let cursor = &mut self.cursor;
        let mut unreported = 0;
        let mut reported = 0;
        while self.is_valid && reported + unreported < self.bytes_max {
            let key = cursor.key();
            let value = cursor.value();
            table.put(key, value)?;
            unreported += (key.len() + value.len()) as u64;
            if unreported >= PROGRESS_BYTES {
                reported += unreported;
                limit(std::mem::take(&mut unreported));
            }
            self.is_valid = cursor.next()?;
        }
        if unreported > 0 {
            limit(unreported);
        }
        disk::step(FileOperation::Sync, path)?;
        let written = table.finish()?;
        let (size, checksum) = disk::size_and_checksum(&temporary)?;
        if size != written {
            let reason = format!("{written} bytes were written and {size} are there");
            return Err(Error::corrupted_file(&temporary, reason));
        }
        disk::rename_to_final(path)?;
        Ok((size, checksum))
    }
}
