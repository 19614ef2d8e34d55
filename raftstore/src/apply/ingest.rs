//! Applies a large entry of sorted puts by ingesting tables, as a restore or an import sends them. The pairs skip the
//! write-ahead log, the memtable and, in an empty range, all compactions.
//!
//! 1. The apply worker writes its batch, so that the entry follows all earlier ones.
//! 2. Each column family that is worth it becomes a table, and is ingested. That syncs the earlier writes too.
//! 3. The rest of the entry, and its applied index, go into the next batch.
//!
//! The entry is an ordinary write, and each replica decides alone. So splits, merges, lagging followers and stores of
//! older releases need nothing new.
//!
//! **Invariants.**
//!
//! 1. Each write in the entry becomes visible at once. A raw write has one column family, and a commit without locks
//!    is invisible until its records are there, which follow its values.
//! 2. After a crash the data may be ahead of the applied index, by this one entry at most. The entry is committed and
//!    only puts, so applying it again gives the same data.
//!
//! Checked by `an_entry_with_a_lock_or_a_delete_stays_one_batch` and `raft_seeds_hold`.
//!
//! What it does not do: it saves no write to the raft log.

use std::io::ErrorKind;
use std::path::Path;

use bytes::Bytes;
use skerry_proto::types::RegionId;
use slog::warn;

use crate::engine::{ColumnFamily, Durability, Engine, KeyRange, Operation, WriteBatch};
use crate::shared::store_context::{StoreContext, StoreCounters};
use crate::{Error, Result};

/// A table is named by this, its region, its entry's index and its family. It lies beside the snapshots.
pub const TABLE_PREFIX: &str = "entry-";
/// In the order of invariant 1.
const FAMILIES: [ColumnFamily; 3] = [ColumnFamily::Default, ColumnFamily::Write, ColumnFamily::Raw];
/// No pair counts for more towards a table, or every put of a long value would become a file.
const PAIR_BYTES_MAX: usize = 256 << 10;
/// A table that is spread over more data than this saves no compaction, and adds a file to level 0.
const OVERLAP_BYTES_MAX: u64 = 16 << 20;

type Pairs = Vec<(Bytes, Bytes)>;

/// Step 2 for `batch`, which holds entry `index`. Returns the rest of it.
pub(super) fn ingest(
    environment: &StoreContext,
    region_id: RegionId,
    index: u64,
    batch: WriteBatch,
) -> Result<WriteBatch> {
    let Some(families) = group_by_family(&batch) else { return Ok(batch) };
    let engine = &*environment.engine;
    let mut rest = WriteBatch::new();
    for (family, pairs) in FAMILIES.into_iter().zip(families) {
        if should_ingest(engine, family, &pairs, environment.config.ingest_size_min.as_usize())? {
            let name = format!("{TABLE_PREFIX}{}-{index}-{family}", region_id.get());
            let path = environment.snapshots.directory().join(name);
            match write_table(engine, family, &pairs, &path) {
                Ok(()) => {
                    if !rest.is_empty() {
                        engine.write(std::mem::take(&mut rest), Durability::Buffered)?;
                    }
                    engine.ingest_within(
                        family,
                        std::slice::from_ref(&path),
                        &[range_of(&pairs)],
                    )?;
                    StoreCounters::add(&environment.counters.tables_ingested, 1);
                    remove(&path)?;
                    continue;
                }
                Err(error) => {
                    warn!(environment.logger, "could not write an entry as a table"; "error" => %error)
                }
            }
            remove(&path)?;
        }
        for (key, value) in pairs {
            rest.put(family, key, value);
        }
    }
    Ok(rest)
}

/// Removes the tables that a crash has left. One may be a link to a file of the engine, and must not be written again.
pub(crate) fn remove_leftovers(directory: &Path) -> Result<()> {
    let failed = |error| Error::directory(directory, error);
    for entry in std::fs::read_dir(directory).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.file_name().to_string_lossy().starts_with(TABLE_PREFIX) {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

/// Returns the puts to each of [`FAMILIES`], unless the batch has anything else.
fn group_by_family(batch: &WriteBatch) -> Option<[Pairs; 3]> {
    let mut families: [Pairs; 3] = Default::default();
    for operation in batch.operations() {
        let Operation::Put(family, key, value) = operation else { return None };
        families[FAMILIES.iter().position(|it| it == family)?].push((key.clone(), value.clone()));
    }
    Some(families)
}

fn should_ingest(
    engine: &dyn Engine,
    family: ColumnFamily,
    pairs: &Pairs,
    bytes_min: usize,
) -> Result<bool> {
    let bytes: usize =
        pairs.iter().map(|(key, value)| PAIR_BYTES_MAX.min(key.len() + value.len())).sum();
    if pairs.is_empty() || bytes < bytes_min || !pairs.is_sorted_by(|one, next| one.0 < next.0) {
        return Ok(false);
    }
    // RocksDB would stop all writes to flush a memtable that the table overlaps.
    let range = range_of(pairs);
    Ok(engine.table_size(family, &range)? <= OVERLAP_BYTES_MAX
        && engine.memtable_size(family, &range)? == 0)
}

/// Returns the range of at least one pair, in ascending order.
fn range_of(pairs: &Pairs) -> KeyRange {
    KeyRange::new(pairs[0].0.clone(), [&pairs[pairs.len() - 1].0, &[0][..]].concat())
}

fn write_table(
    engine: &dyn Engine,
    family: ColumnFamily,
    pairs: &Pairs,
    path: &Path,
) -> Result<()> {
    let mut table = engine.table_writer(family, path)?;
    pairs.iter().try_for_each(|(key, value)| table.put(key, value))?;
    table.finish().map(drop)
}

fn remove(path: &Path) -> Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::engine("a table file", path, error))
        }
        _ => Ok(()),
    }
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
