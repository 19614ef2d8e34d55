//! Installs a received snapshot as its region's data.
//!
//! A *table* is an SST file with one part of the region. A *continuation* is a further table of a part that is too
//! large for one (see [`super::format`]).

use std::path::{Path, PathBuf};

use skerry_proto::metapb;

use super::format::{self, Part, StoredSnapshot, TableMeta};
use super::{Side, SnapshotId};
use crate::engine::keys::DataSpace;
use crate::engine::{ColumnFamily, Durability, Engine, KeyRange, WriteBatch};
use crate::{Error, Result};

/// Durably replaces all data of `region` with the received snapshot `id`. Keys outside the region and the snapshot's
/// files are untouched. Each table is verified before it is loaded. Safe to repeat after an error or crash, which
/// may leave only some families replaced: the region must not be read until this succeeds.
pub fn install(
    directory: &Path,
    id: SnapshotId,
    region: &metapb::Region,
    engine: &dyn Engine,
) -> Result<()> {
    let mut step = 0;
    while !install_step(directory, id, region, engine, step)? {
        step += 1;
    }
    Ok(())
}

/// Runs one step of [`install`], and returns whether it was the last. Step 0 replaces the region's data, and every
/// later step adds one continuation table.
pub fn install_step(
    directory: &Path,
    id: SnapshotId,
    region: &metapb::Region,
    engine: &dyn Engine,
    step: usize,
) -> Result<bool> {
    let stored = StoredSnapshot::open(directory, Side::Receiver, id)?;
    let continuations: Vec<_> =
        stored.tables.iter().filter(|table| table.is_continuation()).collect();

    if step == 0 {
        replace(&stored, region, engine)?;
    } else if let Some(table) = continuations.get(step - 1) {
        append(&stored, table, region, engine)?;
    } else {
        let reason = "it changed during the installation";
        return Err(Error::corrupted_file(&stored.meta_path(), reason));
    }
    Ok(step == continuations.len())
}

/// Verifies and ingests a continuation, whose rows follow those that are already installed.
fn append(
    stored: &StoredSnapshot,
    table: &TableMeta,
    region: &metapb::Region,
    engine: &dyn Engine,
) -> Result<()> {
    stored.verify_table(table)?;

    let mut range = DataSpace::Reserved.range(&region.start_key, &region.end_key);
    let view = engine.view();

    // The engine may read all of the range that it is given, so leave out the earlier tables.
    let mut cursor = view.cursor(table.family, &range)?;
    if cursor.seek_to_last()? {
        range.start = [cursor.key(), &[0]].concat().into();
    }

    engine.ingest_within(table.family, &[stored.path(table)], &[range])
}

/// Replaces the region's data with all of the snapshot's tables except the continuations.
fn replace(stored: &StoredSnapshot, region: &metapb::Region, engine: &dyn Engine) -> Result<()> {
    // The tables clear the range that they were built for, so a different range could delete a neighbour's data.
    let built_for = stored.data.region.as_ref().expect("a validated file list has a region");
    if built_for.id != region.id || built_for.bounds() != region.bounds() {
        let reason = format!(
            "it was built for {built_for} {} instead of {region} {}",
            built_for.bounds(),
            region.bounds()
        );
        return Err(Error::corrupted_file(&stored.meta_path(), reason));
    }

    // Verify before the first write, so that a corrupted table leaves the region's data unchanged.
    stored.verify()?;

    clear_without_table(stored, region, engine)?;
    for family in ColumnFamily::DATA {
        let tables =
            stored.tables.iter().filter(|table| table.family == family && !table.is_continuation());
        let paths: Vec<PathBuf> = tables.map(|table| stored.path(table)).collect();
        if paths.is_empty() {
            continue;
        }

        let parts = format::parts(region).into_iter().filter(|part| part.family == family);
        let ranges: Vec<KeyRange> = parts.map(|part| part.range).collect();
        engine.ingest_within(family, &paths, &ranges)?;
    }
    Ok(())
}

/// Clears the parts that have no table. Skips those that are already empty, as most are, because every range tombstone
/// slows down readers.
fn clear_without_table(
    stored: &StoredSnapshot,
    region: &metapb::Region,
    engine: &dyn Engine,
) -> Result<()> {
    let view = engine.view();
    let mut batch = WriteBatch::new();
    for Part { family, number, range } in format::parts(region) {
        let has_table =
            stored.tables.iter().any(|table| (table.family, table.number) == (family, number));
        if !has_table && view.cursor(family, &range)?.seek_to_first()? {
            batch.delete_range(family, range);
        }
    }

    // A part may be empty only because of an unsynced deletion, which must become durable too. Ingesting a table syncs
    // the engine, but if there are no tables, even an empty batch must be synced.
    if !batch.is_empty() || stored.tables.is_empty() {
        engine.write(batch, Durability::Synced)?;
    }
    Ok(())
}
