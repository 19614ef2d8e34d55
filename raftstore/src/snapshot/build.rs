//! Builds a snapshot from a view: one table for each non-empty part of the region.

use std::path::Path;

use skerry_proto::metapb;
use skerry_proto::raft_serverpb::RaftSnapshotData;

use super::disk::{self, Step};
use super::format::{self, Stored, Table};
use super::{Side, SnapshotId};
use crate::Result;
use crate::engine::files::unfinished;
use crate::engine::{ColumnFamily, Cursor, Engine, KeyRange, View};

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
    assert_eq!(id.region_id, region.id, "snapshot {id} was asked for another region");
    if let Some(stored) = Stored::find_valid(directory, Side::Sender, id, region)? {
        return Ok(stored.data);
    }
    let mut tables = Vec::new();
    for (family, number, range) in format::parts(region) {
        let mut cursor = view.cursor_once(family, &range)?;
        if !cursor.seek_to_first()? {
            continue;
        }
        let path = format::table_path(directory, Side::Sender, id, family, number);
        let mut writer = TableSource { cursor, engine, family, range: &range };
        let (size, checksum) = writer.write(&path, limit)?;
        tables.push(Table { family, number, size, checksum });
    }
    let data = format::list(region, &tables);
    format::complete(directory, Side::Sender, id, &data)?;
    Ok(data)
}

/// Where the content of one table comes from.
struct TableSource<'a> {
    /// Positioned at the first pair.
    cursor: Box<dyn Cursor + 'a>,
    engine: &'a dyn Engine,
    family: ColumnFamily,
    range: &'a KeyRange,
}

impl TableSource<'_> {
    /// Writes and syncs the table at `path`. Reads it back and returns its size and checksum.
    fn write(&mut self, path: &Path, limit: &mut dyn FnMut(u64)) -> Result<(u64, u32)> {
        let temporary = unfinished(path);
        disk::step(Step::Write, path)?;
        let mut table = self.engine.table_writer(self.family, &temporary)?;
        table.delete_range(self.range)?;
        let (cursor, mut unreported, mut is_valid) = (&mut self.cursor, 0, true);
        while is_valid {
            let (key, value) = (cursor.key(), cursor.value());
            table.put(key, value)?;
            unreported += (key.len() + value.len()) as u64;
            if unreported >= PROGRESS_BYTES {
                limit(std::mem::take(&mut unreported));
            }
            is_valid = cursor.next()?;
        }
        if unreported > 0 {
            limit(unreported);
        }
        disk::step(Step::Sync, path)?;
        let written = table.finish()?;
        let (size, checksum) = disk::measure(&temporary)?;
        if size != written {
            let reason = format!("{written} bytes were written and {size} are there");
            return Err(format::corrupted(&temporary, reason));
        }
        disk::rename_finished(path)?;
        Ok((size, checksum))
    }
}
