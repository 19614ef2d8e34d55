//! Applies a range deletion key by key if it has few keys, so that its cost does not depend on earlier ones.
//!
//! Range tombstones slow down all reads of a memtable, quadratically if they overlap, and too many force a flush. A
//! range tombstone is therefore written in only two cases, with the same effect as deleting each key:
//!
//! * The range holds a lot of data. The tombstone then starts at the first existing key.
//! * The range is filled and emptied repeatedly, so that a scan would have to skip all previously deleted keys.
//!
//! **Invariant.** Nothing else puts keys into these ranges before the batch is written: they lie in regions of the
//! calling apply worker. Checked by `a_range_deletion_that_reaches_beyond_its_region_is_refused`.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use crate::Result;
use crate::engine::empty_ranges::{ScanTarget, SkippingCursor};
use crate::engine::{ColumnFamily, Cursor, Engine, KeyRange, Operation, View, WriteBatch};

/// A range with more keys than this gets a range tombstone.
const KEYS_MAX: usize = 256;
/// A range with more bytes of keys and values than this gets a range tombstone.
const BYTES_MAX: usize = 256 << 10;
/// A scan is abandoned after skipping more tombstones than this, and its range is marked as costly.
const TOMBSTONES_MAX: u64 = 1_024;
/// How many costly ranges are remembered.
const COSTLY_RANGES_MAX: usize = 64;
/// For how many deletions a range stays marked as costly. This is enough for several flushes.
const COSTLY_DELETIONS: u32 = 1_024;

/// The ranges that have too many tombstones to be worth scanning, newest first.
#[derive(Default)]
pub(super) struct CostlyRanges(VecDeque<CostlyRange>);

struct CostlyRange {
    family: ColumnFamily,
    range: KeyRange,
    /// The number of overlapping deletions until the range is scanned again.
    remaining_deletions: u32,
}

impl CostlyRanges {
    fn add(&mut self, family: ColumnFamily, range: KeyRange) {
        self.0.push_front(CostlyRange { family, range, remaining_deletions: COSTLY_DELETIONS });
        self.0.truncate(COSTLY_RANGES_MAX);
    }

    /// Returns whether `range` overlaps a costly range, and if so counts one deletion against that range.
    fn record_overlap(&mut self, family: ColumnFamily, range: &KeyRange) -> bool {
        for costly in &mut self.0 {
            if costly.family != family || costly.remaining_deletions == 0 {
                continue;
            }
            if costly.range.contains(&range.start) || range.contains(&costly.range.start) {
                costly.remaining_deletions -= 1;
                return true;
            }
        }
        false
    }
}

/// Returns a batch with the same effect and fewer range deletions.
pub(super) fn to_point_deletes(
    engine: &dyn Engine,
    batch: WriteBatch,
    costly: &mut CostlyRanges,
) -> WriteBatch {
    if !batch.operations().iter().any(|operation| matches!(operation, Operation::DeleteRange(..))) {
        return batch;
    }

    let view = engine.view();
    let mut narrowed = WriteBatch::new();
    // The keys that this batch has put so far. They are not in the view yet.
    let mut unwritten = BTreeSet::new();

    for operation in batch.into_operations() {
        match operation {
            Operation::DeleteRange(family, range) if costly.record_overlap(family, &range) => {
                narrowed.delete_range(family, range)
            }
            Operation::DeleteRange(family, range) => {
                delete_unwritten(&mut unwritten, family, &range, &mut narrowed);

                // A read error is not fatal here, because a range tombstone also deletes unreadable keys.
                let is_deleted =
                    delete_stored(&*view, family, &range, &mut narrowed).unwrap_or(false);
                if !is_deleted {
                    costly.add(family, range.clone());
                    narrowed.delete_range(family, range);
                }
            }
            Operation::Put(family, key, value) => {
                unwritten.insert((family, key.clone()));
                narrowed.put(family, key, value);
            }
            Operation::Delete(..) => narrowed.push(operation),
        }
    }
    narrowed
}

/// Removes the keys in `range` from `unwritten`, and adds a delete for each to `batch`.
fn delete_unwritten(
    unwritten: &mut BTreeSet<(ColumnFamily, Bytes)>,
    family: ColumnFamily,
    range: &KeyRange,
    batch: &mut WriteBatch,
) {
    while let Some((key_family, key)) = unwritten.range((family, range.start.clone())..).next() {
        if *key_family != family || !range.contains(key) {
            break;
        }

        let key = key.clone();
        batch.delete(family, key.clone());
        unwritten.remove(&(family, key));
    }
}

/// Adds operations to `batch` that delete the keys of `view` in `range`. Returns `false`, and adds nothing, if the
/// range has too many tombstones to scan.
fn delete_stored(
    view: &dyn View,
    family: ColumnFamily,
    range: &KeyRange,
    batch: &mut WriteBatch,
) -> Result<bool> {
    // At time 0 the cursor visits every stored pair, even an expired one.
    let read_time = 0;
    let reverse = false;
    let mut cursor = SkippingCursor::new(view, ScanTarget::Keys(family), range, read_time, reverse);
    let mut is_valid = cursor.seek_to_start()?;
    let mut keys = Vec::new();
    let mut bytes = 0;

    while cursor.tombstones_skipped() <= TOMBSTONES_MAX {
        if !is_valid {
            for key in keys {
                batch.delete(family, key);
            }
            return Ok(true);
        }

        cursor.mark_live();
        keys.push(Bytes::copy_from_slice(cursor.key()));
        bytes += cursor.key().len() + cursor.value().len();
        if keys.len() > KEYS_MAX || bytes > BYTES_MAX {
            batch.delete_range(family, KeyRange::new(keys.swap_remove(0), range.end.clone()));
            return Ok(true);
        }
        is_valid = cursor.advance()?;
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::config::RocksConfig;
    use crate::engine::Durability;
    use crate::engine::memory::MemoryEngine;
    use crate::engine::rocks::RocksEngine;

    const FAMILIES: [ColumnFamily; 2] = [ColumnFamily::Lock, ColumnFamily::Raw];

    proptest! {
        #[test]
        fn rewriting_range_deletions_as_point_deletes_has_the_same_effect(
            steps in prop::collection::vec((0..9_u8, 0..2_usize, 0..9_u8, 0..9_u8), 60),
        ) {
            let plain = MemoryEngine::new();
            let narrowed = MemoryEngine::new();
            let mut batch = WriteBatch::new();

            for (action, family, key, other) in steps {
                let family = FAMILIES[family];
                match action {
                    0 => batch.put(family, vec![key], vec![0; BYTES_MAX]),
                    1..=4 => batch.put(family, vec![key], vec![other]),
                    5 | 6 => batch.delete_range(family, KeyRange::new(vec![key], vec![other])),
                    _ => {
                        let rewritten = to_point_deletes(&narrowed, batch.clone(), &mut CostlyRanges::default());
                        narrowed.write(rewritten, Durability::Buffered)?;
                        plain.write(std::mem::take(&mut batch), Durability::Buffered)?;
                        for key in 0..9 {
                            prop_assert!(narrowed.get(family, &[key])? == plain.get(family, &[key])?);
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn a_range_with_many_tombstones_is_not_searched_for_a_while() {
        let directory = tempfile::tempdir().unwrap();
        let family = FAMILIES[1];
        let engine = RocksEngine::open(directory.path(), &RocksConfig::small(), None).unwrap();

        let mut deletes = WriteBatch::new();
        let mut deletion = WriteBatch::new();
        let mut costly = CostlyRanges::default();
        for key in 0..2 * TOMBSTONES_MAX {
            deletes.delete(family, format!("k{key}"));
        }
        engine.write(deletes, Durability::Buffered).unwrap();

        deletion.delete_range(family, KeyRange::new("a", "z"));
        assert_eq!(to_point_deletes(&engine, deletion.clone(), &mut costly), deletion);

        let empty = MemoryEngine::new();
        let searched = (0..2 * COSTLY_DELETIONS)
            .find(|_| to_point_deletes(&empty, deletion.clone(), &mut costly).is_empty());
        assert_eq!(searched, Some(COSTLY_DELETIONS));
    }

    #[test]
    fn only_much_data_gets_a_range_tombstone() {
        let family = FAMILIES[1];
        for (keys, bytes, is_much) in
            [(KEYS_MAX, 1, false), (KEYS_MAX + 1, 1, true), (2, BYTES_MAX / 2, true)]
        {
            let engine = MemoryEngine::new();
            let mut puts = WriteBatch::new();
            let mut deletion = WriteBatch::new();

            for key in 0..keys {
                puts.put(family, format!("k{key}"), vec![0; bytes]);
            }
            engine.write(puts, Durability::Buffered).unwrap();

            deletion.delete_range(family, KeyRange::new("a", "z"));
            let expected = if is_much {
                Operation::DeleteRange(family, KeyRange::new("k0", "z"))
            } else {
                Operation::Delete(family, "k0".into())
            };
            assert_eq!(
                to_point_deletes(&engine, deletion, &mut CostlyRanges::default()).operations()[0],
                expected
            );
        }
    }
}
