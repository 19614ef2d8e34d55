//! Applies a large entry of sorted puts, such as a restore or an import sends, by ingesting tables. The pairs bypass
//! the write-ahead log, the memtable and, in an empty range, all compactions.
//!
//! 1. The apply worker writes its batch, so that the entry follows all earlier ones.
//! 2. Each column family with enough data is written as a table and ingested. That also syncs the earlier writes.
//! 3. The rest of the entry, and its applied index, go into the next batch.
//!
//! In the log, the entry is an ordinary write, and each replica decides independently whether to ingest it. Splits,
//! merges and lagging followers therefore need no special handling.
//!
//! **Invariants.**
//!
//! 1. Each write in the entry becomes visible atomically. A raw write has only one column family. A commit without
//!    locks is invisible until its commit records are stored, which happens after its values are.
//! 2. After a crash the data may be ahead of the applied index, by this one entry at most. The entry is committed and
//!    only puts, so applying it again gives the same data.
//!
//! Checked by `an_entry_with_a_lock_or_a_delete_stays_one_batch` and `raft_seeds_hold`.
//!
//! Ingestion does not bypass the raft log.

use std::path::Path;

use bytes::Bytes;
use skerry_proto::types::RegionId;
use slog::warn;

use crate::engine::{ColumnFamily, Durability, Engine, KeyRange, Operation, WriteBatch, files};
use crate::shared::store_context::{StoreContext, StoreCounters};
use crate::{Error, Result};

/// The prefix of a table's file name, which is followed by the region id, the entry's index and the column family.
/// Tables are written to the snapshot directory.
pub const TABLE_PREFIX: &str = "entry-";
/// The column families that can be ingested. Values precede commit records, as invariant 1 requires.
const FAMILIES: [ColumnFamily; 3] = [ColumnFamily::Default, ColumnFamily::Write, ColumnFamily::Raw];
/// The most bytes that one pair counts towards the size threshold. Otherwise every large value would become a file.
const PAIR_BYTES_MAX: usize = 256 << 10;
/// A table that is spread over more data than this saves no compaction, and adds a file to level 0.
const OVERLAP_BYTES_MAX: u64 = 16 << 20;

/// The keys and values that an entry puts into one column family.
type Pairs = Vec<(Bytes, Bytes)>;

/// Ingests the suitable column families of `batch`, which holds the writes of entry `index`. Returns the remaining
/// writes, which the caller must write to the engine.
pub(super) fn ingest(
    context: &StoreContext,
    region_id: RegionId,
    index: u64,
    batch: WriteBatch,
) -> Result<WriteBatch> {
    let Some(families) = group_by_family(&batch) else { return Ok(batch) };
    let engine = &*context.engine;
    let bytes_min = context.config.ingest_size_min.as_usize();

    let mut remainder = WriteBatch::new();
    for (family, pairs) in FAMILIES.into_iter().zip(families) {
        if should_ingest(engine, family, &pairs, bytes_min)? {
            let name = format!("{TABLE_PREFIX}{}-{index}-{family}", region_id.get());
            let path = context.snapshots.directory().join(name);
            match write_table(engine, family, &pairs, &path) {
                Ok(()) => {
                    // The earlier families must be stored before this one (invariant 1).
                    if !remainder.is_empty() {
                        engine.write(std::mem::take(&mut remainder), Durability::Buffered)?;
                    }

                    let range = range_of(&pairs);
                    engine.ingest_within(family, std::slice::from_ref(&path), &[range])?;
                    StoreCounters::add(&context.counters.tables_ingested, 1);
                    remove(&path)?;
                    continue;
                }
                Err(error) => {
                    // The engine is unchanged, so fall back to ordinary puts.
                    warn!(context.logger, "could not write an entry as a table"; "error" => %error);
                    remove(&path)?;
                }
            }
        }

        for (key, value) in pairs {
            remainder.put(family, key, value);
        }
    }
    Ok(remainder)
}

/// Removes the tables left behind by a crash. Such a table may be a hard link to one of the engine's files, so it must
/// not be overwritten when its entry is applied again.
pub(crate) fn remove_leftovers(directory: &Path) -> Result<()> {
    let to_error = |error| Error::directory(directory, error);
    for entry in std::fs::read_dir(directory).map_err(to_error)? {
        let entry = entry.map_err(to_error)?;
        if entry.file_name().to_string_lossy().starts_with(TABLE_PREFIX) {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

/// Groups the batch's puts by column family, in the order of [`FAMILIES`]. Returns `None` if the batch has a delete, or
/// a put to any other family.
fn group_by_family(batch: &WriteBatch) -> Option<[Pairs; 3]> {
    let mut families: [Pairs; 3] = Default::default();
    for operation in batch.operations() {
        let Operation::Put(family, key, value) = operation else { return None };
        let position = FAMILIES.iter().position(|candidate| candidate == family)?;
        families[position].push((key.clone(), value.clone()));
    }
    Some(families)
}

/// Whether `pairs` are large enough for a table, strictly ascending, and overlap little existing data.
fn should_ingest(
    engine: &dyn Engine,
    family: ColumnFamily,
    pairs: &Pairs,
    bytes_min: usize,
) -> Result<bool> {
    let bytes: usize =
        pairs.iter().map(|(key, value)| PAIR_BYTES_MAX.min(key.len() + value.len())).sum();
    if pairs.is_empty()
        || bytes < bytes_min
        || !pairs.is_sorted_by(|(key, _), (next_key, _)| key < next_key)
    {
        return Ok(false);
    }

    // RocksDB would stop all writes to flush a memtable that the table overlaps.
    let range = range_of(pairs);
    Ok(engine.table_size(family, &range)? <= OVERLAP_BYTES_MAX
        && engine.memtable_size(family, &range)? == 0)
}

/// Returns the smallest range that contains all of `pairs`, which must be sorted and not empty.
fn range_of(pairs: &Pairs) -> KeyRange {
    let (first_key, _) = &pairs[0];
    let (last_key, _) = &pairs[pairs.len() - 1];
    KeyRange::new(first_key.clone(), [&last_key[..], &[0][..]].concat())
}

fn write_table(
    engine: &dyn Engine,
    family: ColumnFamily,
    pairs: &Pairs,
    path: &Path,
) -> Result<()> {
    let mut table = engine.table_writer(family, path)?;
    for (key, value) in pairs {
        table.put(key, value)?;
    }
    table.finish()?;
    Ok(())
}

/// Removes a table file, if it exists.
fn remove(path: &Path) -> Result<()> {
    files::remove_if_exists(path)
        .map_err(|error| Error::engine("removing a table file", path, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::memory::MemoryEngine;

    #[test]
    fn only_many_ascending_pairs_are_worth_a_table() {
        let is_worth = |keys: &str, value_bytes: usize| {
            let pairs =
                keys.bytes().map(|key| (vec![key].into(), vec![0; value_bytes].into())).collect();
            should_ingest(&MemoryEngine::new(), ColumnFamily::Raw, &pairs, 3 * PAIR_BYTES_MAX)
                .unwrap()
        };
        assert!(is_worth("abc", PAIR_BYTES_MAX));
        assert!(!is_worth("abc", 1));
        for keys in ["", "ab", "acb", "abb"] {
            assert!(!is_worth(keys, 4 * PAIR_BYTES_MAX), "{keys}");
        }
    }

    #[test]
    fn pairs_that_are_spread_over_much_data_are_worth_no_table() {
        let engine = MemoryEngine::new();
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Raw, "m", vec![0; OVERLAP_BYTES_MAX as usize]);
        engine.write(batch, crate::engine::Durability::Buffered).unwrap();
        let is_worth = |last: &'static str| {
            let pairs = vec![("a".into(), Bytes::new()), (last.into(), Bytes::new())];
            should_ingest(&engine, ColumnFamily::Raw, &pairs, 0).unwrap()
        };
        assert!(is_worth("b") && !is_worth("z"));
    }

    #[test]
    fn an_entry_with_a_lock_or_a_delete_stays_one_batch() {
        for other in [
            Operation::Put(ColumnFamily::Lock, "a".into(), "1".into()),
            Operation::Delete(ColumnFamily::Raw, "a".into()),
        ] {
            let mut batch = WriteBatch::new();
            batch.put(ColumnFamily::Write, "a", "1");
            assert!(group_by_family(&batch).is_some());
            batch.push(other);
            assert!(group_by_family(&batch).is_none());
        }
    }

    #[test]
    fn a_start_removes_only_the_tables_of_entries() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["entry-1-7-raw", "entry-1-7-raw.ingest", "other"]
            .map(|name| directory.path().join(name));
        for path in paths.iter() {
            std::fs::write(path, "").unwrap();
        }
        remove_leftovers(directory.path()).unwrap();
        assert_eq!(paths.map(|path| path.exists()), [false, false, true]);
    }
}
