//! Remembers the ranges that this store has destroyed without raft, for incremental backups and the comparison of
//! replicas.
//!
//! `UnsafeDestroyRange` drops a store's raw pairs before raft deletes them, so replicas differ until a call succeeds.

use bytes::Bytes;
use prost::Message;
use skerry_proto::region::{KeyBounds, compare_ends};
use skerry_raftstore::CorruptionKind;
use skerry_raftstore::engine::{
    ColumnFamily, Durability, Engine, KeyRange, View, WriteBatch, keys,
};
use skerry_raftstore::{Error, Result};

/// How long a range is remembered, and so how long a client has to repeat a call that has failed.
const RETENTION_SECONDS: u64 = 86_400;
/// Beyond this many ranges, the closest two are merged. The whole list is rewritten whenever a range is added.
const RANGES_MAX: usize = 1_024;

/// A range of data keys in which this store's replicas may differ from the others.
#[derive(Clone, PartialEq, Message)]
pub struct DestroyedRange {
    #[prost(bytes = "bytes", tag = "1")]
    start: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    end: Bytes,
    /// In seconds since 1970.
    #[prost(uint64, tag = "3")]
    destroyed_at: u64,
}

/// The value that is stored under [`keys::DESTROYED_RANGES`].
#[derive(Message)]
struct StoredRanges {
    #[prost(message, repeated, tag = "1")]
    ranges: Vec<DestroyedRange>,
}

impl DestroyedRange {
    /// Returns the affected keys of `family`, if any. Only raw pairs are destroyed without raft.
    pub fn bounds_in(&self, family: ColumnFamily) -> Option<KeyBounds<'_>> {
        (family == ColumnFamily::Raw).then(|| KeyBounds::new(&self.start, &self.end))
    }
}

/// Durably records that this store is about to destroy `new_ranges` of raw data. Must not be called concurrently.
pub fn record_destroyed_ranges(
    engine: &dyn Engine,
    new_ranges: &[KeyRange],
    now_seconds: u64,
) -> Result<()> {
    let mut ranges = recently_destroyed(&*engine.view(), now_seconds)?;
    for KeyRange { start, end } in new_ranges.iter().cloned() {
        ranges.retain(|range| range.start != start || range.end != end);
        ranges.push(DestroyedRange { start, end, destroyed_at: now_seconds });
    }

    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    while ranges.len() > RANGES_MAX {
        merge_closest(&mut ranges);
    }

    let mut batch = WriteBatch::new();
    batch.put(ColumnFamily::Raft, keys::RANGE_DESTROYED_AT, now_seconds.to_be_bytes().to_vec());
    batch.put(ColumnFamily::Raft, keys::DESTROYED_RANGES, StoredRanges { ranges }.encode_to_vec());
    engine.write(batch, Durability::Synced)
}

/// Replaces the two neighbours whose starts have the longest common prefix by a range that covers both.
fn merge_closest(sorted: &mut Vec<DestroyedRange>) {
    let common_prefix = |index: &usize| {
        let pairs = sorted[index - 1].start.iter().zip(&sorted[*index].start);
        pairs.take_while(|(one, other)| one == other).count()
    };
    let Some(index) = (1..sorted.len()).max_by_key(common_prefix) else { return };

    let second = sorted.remove(index);
    let first = &mut sorted[index - 1];
    first.destroyed_at = first.destroyed_at.max(second.destroyed_at);
    if compare_ends(&first.end, &second.end).is_lt() {
        first.end = second.end;
    }
}

/// Returns ranges that cover all those destroyed in the last day.
pub fn recently_destroyed(view: &dyn View, now_seconds: u64) -> Result<Vec<DestroyedRange>> {
    let stored = view.get(ColumnFamily::Raft, keys::DESTROYED_RANGES)?.unwrap_or_default();
    let mut ranges = StoredRanges::decode(stored).map_err(corrupted)?.ranges;
    ranges.retain(|range| now_seconds.abs_diff(range.destroyed_at) < RETENTION_SECONDS);
    Ok(ranges)
}

fn corrupted(error: prost::DecodeError) -> Error {
    Error::corrupted(CorruptionKind::Record, "the list of destroyed ranges", error)
}

/// Returns the time of the last call of [`record_destroyed_ranges`], in seconds since 1970.
pub(crate) fn last_destroyed_at(view: &dyn View) -> Result<Option<u64>> {
    let stored = view.get(ColumnFamily::Raft, keys::RANGE_DESTROYED_AT)?;
    Ok(stored.and_then(|bytes| bytes[..].try_into().ok()).map(u64::from_be_bytes))
}

#[cfg(test)]
mod tests {
    use skerry_raftstore::engine::memory::MemoryEngine;

    use super::*;

    fn covers(ranges: &[DestroyedRange], family: ColumnFamily, key: &[u8]) -> bool {
        ranges.iter().filter_map(|range| range.bounds_in(family)).any(|bounds| bounds.contains(key))
    }

    #[test]
    fn destroyed_ranges_stay_covered_for_a_day_however_many_they_are() {
        let engine = MemoryEngine::new();
        let table = |number| KeyRange::new(format!("zt/{number}/"), format!("zt/{number}/~"));
        let tables: Vec<_> = (0..RANGES_MAX + 50).map(table).collect();
        record_destroyed_ranges(&engine, &tables, 0).unwrap();
        record_destroyed_ranges(&engine, &[KeyRange::new("za", "zb")], 100).unwrap();

        let ranges = recently_destroyed(&*engine.view(), 100).unwrap();
        assert_eq!(ranges.len(), RANGES_MAX);
        assert!(tables.iter().all(|table| covers(&ranges, ColumnFamily::Raw, &table.start)));
        assert!(!covers(&ranges, ColumnFamily::Raw, b"zm"));
        assert_eq!(recently_destroyed(&*engine.view(), RETENTION_SECONDS).unwrap().len(), 1);
    }
}
