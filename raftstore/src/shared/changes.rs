//! The keys that were recently written in each replica, so that an incremental backup reads only around them.
//!
//! 1. An apply worker records the keys of each entry's raw pairs and commit records before it writes them.
//! 2. A backup remembers the applied index of every view that it reads, and the replica's [`ChangeLog::log_id`].
//! 3. The next backup calls [`ChangeLog::keys_since`] with that index.
//!
//! **Invariant.** A list of keys is complete for every view that was taken before it. If keys were dropped for lack of
//! memory, a range was deleted or a snapshot installed, there is no list. Checked by
//! `a_list_of_changed_keys_is_complete_or_missing`.
//!
//! The change log persists nothing, and keeps no keys before a store's first backup. It sees neither expiry
//! nor `UnsafeDestroyRange`, which bypass raft.

use std::collections::BTreeSet;

use bytes::{Buf as _, BufMut as _, Bytes};
use parking_lot::Mutex;
use skerry_proto::types::RegionId;

use crate::engine::keys::DataSpace;
use crate::engine::{ColumnFamily, KeyRange, Operation};
use crate::planted::planted_bug;
use crate::region::state::INITIAL_INDEX;
use crate::region_map::RegionMap;

/// The memory limit for the keys of one region, which are searched linearly. The oldest keys are dropped first.
const REGION_BYTES_MAX: usize = 512 << 10;
/// The memory limit for the keys of all regions together.
const STORE_BYTES_MAX: usize = 16 << 20;

/// The recently written keys of all replicas on a store.
#[derive(Debug, Default)]
pub struct ChangeLog(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Loops over this map must have the same result in any order.
    regions: RegionMap<RegionLog>,
    /// Set by [`ChangeLog::enable`].
    keeps_keys: bool,
    /// The total length of [`RegionLog::keys`] in all regions.
    bytes: usize,
    /// Counts the changes of raw pairs in all regions.
    sequence: u64,
}

/// The recently written keys of one replica.
#[derive(Debug, Default)]
struct RegionLog {
    /// `None` for the child of a split, until its replica starts.
    id: Option<u64>,
    /// The keys of all entries after this index are here.
    complete_after: u64,
    /// Encoded [`KeyRecord`]s, oldest first. Each consists of the index, the family, the key's length and the key.
    keys: Vec<u8>,
    /// The sequence number of the last change of raw pairs in the region's range.
    raw_sequence: u64,
}

/// One written key, decoded from [`RegionLog::keys`].
struct KeyRecord<'a> {
    /// The index of the entry that wrote the key.
    index: u64,
    family: u8,
    key: &'a [u8],
}

impl ChangeLog {
    /// Starts recording keys. Until then, only the index and sequence number of the last write are tracked.
    pub fn enable(&self) {
        self.0.lock().keeps_keys = true;
    }

    /// Returns the id of a replica's change log. It differs between replicas, and after a restart or a snapshot.
    pub fn log_id(&self, region_id: RegionId) -> Option<u64> {
        self.0.lock().regions.get(&region_id)?.id
    }

    /// Returns the keys in `range` that entries after `index` have written, if all of them are known.
    pub fn keys_since(
        &self,
        region_id: RegionId,
        index: u64,
        family: ColumnFamily,
        range: &KeyRange,
    ) -> Option<BTreeSet<Bytes>> {
        let state = self.0.lock();
        let log = state.regions.get(&region_id).filter(|log| log.complete_after <= index)?;

        let mut rest = &log.keys[..];
        let mut keys = BTreeSet::new();
        while !rest.is_empty() {
            let record = take_record(&mut rest);
            if record.index > index && record.family == family as u8 && range.contains(record.key) {
                keys.insert(Bytes::copy_from_slice(record.key));
            }
        }
        Some(keys)
    }

    /// Returns the current sequence number. Every later change gets a higher [`ChangeLog::raw_sequence`].
    pub fn sequence(&self) -> u64 {
        self.0.lock().sequence
    }

    /// Returns the sequence number of the last change of a replica's raw pairs, or `u64::MAX` for an unknown replica.
    pub fn raw_sequence(&self, region_id: RegionId) -> u64 {
        self.0.lock().regions.get(&region_id).map_or(u64::MAX, |log| log.raw_sequence)
    }

    /// Begins the log of a replica that has started, or has installed a snapshot.
    pub(crate) fn register(&self, region_id: RegionId, id: u64, applied_index: u64) {
        let mut state = self.0.lock();
        state.sequence += 1;

        // A split changes no data, so a child keeps the sequence number that it inherited. Any other start counts as
        // a change.
        let inherited_log = state
            .remove(region_id)
            .filter(|log| log.id.is_none() && applied_index == INITIAL_INDEX);
        let raw_sequence = inherited_log.map_or(state.sequence, |log| log.raw_sequence);

        let complete_after = applied_index;
        let log = RegionLog { id: Some(id), complete_after, keys: Vec::new(), raw_sequence };
        state.regions.insert(region_id, log);
    }

    pub(crate) fn unregister(&self, region_id: RegionId) {
        self.0.lock().remove(region_id);
    }

    /// Records that a split or a merge has moved keys between regions, so that `to` counts the raw changes of `from`.
    pub(crate) fn inherit(&self, from: RegionId, to: RegionId) {
        let mut state = self.0.lock();
        state.sequence += 1;
        let inherited = state.regions.get(&from).map_or(state.sequence, |log| log.raw_sequence);
        let log = state.regions.entry(to).or_default();
        log.raw_sequence = log.raw_sequence.max(inherited);
    }

    /// Records the keys of the entry at `index`. Must be called before the entry's operations are written.
    pub(crate) fn record(&self, region_id: RegionId, index: u64, operations: &[Operation]) {
        let State { regions, keeps_keys, bytes, sequence } = &mut *self.0.lock();
        let Some(log) = regions.get_mut(&region_id) else { return };

        *bytes -= log.keys.len();
        for operation in operations {
            let (family, key) = match operation {
                // Backups read reserved ranges (etcd tenants) in another way.
                Operation::Put(_, key, _)
                | Operation::Delete(_, key)
                | Operation::DeleteRange(_, KeyRange { start: key, .. })
                    if DataSpace::Reserved.contains(key) =>
                {
                    continue;
                }
                Operation::Put(family @ (ColumnFamily::Raw | ColumnFamily::Write), key, _)
                | Operation::Delete(family @ (ColumnFamily::Raw | ColumnFamily::Write), key) => {
                    (*family, Some(key))
                }
                Operation::DeleteRange(family, _) => {
                    planted_bug!(RangeDeletionNotLogged, continue);
                    (*family, None)
                }
                _ => continue,
            };

            if family == ColumnFamily::Raw {
                *sequence += 1;
                log.raw_sequence = *sequence;
            }

            match key {
                Some(key) if *keeps_keys => log.push(index, family, key),
                _ => {
                    // The written keys are not recorded, so no list that includes this entry would be complete.
                    log.complete_after = index;
                    log.keys = Vec::new();
                }
            }
        }
        *bytes += log.keys.len();

        if *bytes > STORE_BYTES_MAX {
            // Cut to half of the limit, in equal shares. Quiet regions keep their keys, and backups gain most there.
            let regions_with_keys = regions.values().filter(|log| !log.keys.is_empty()).count();
            let bytes_per_region = STORE_BYTES_MAX / 2 / regions_with_keys;
            #[expect(clippy::iter_over_hash_type, reason = "the logs are independent")]
            for log in regions.values_mut() {
                log.truncate(bytes_per_region);
            }
            *bytes = regions.values().map(|log| log.keys.len()).sum();
        }
    }
}

impl State {
    fn remove(&mut self, region_id: RegionId) -> Option<RegionLog> {
        let log = self.regions.remove(&region_id)?;
        self.bytes -= log.keys.len();
        Some(log)
    }
}

impl RegionLog {
    fn push(&mut self, index: u64, family: ColumnFamily, key: &[u8]) {
        self.keys.put_u64(index);
        self.keys.put_u8(family as u8);
        self.keys.put_u32(u32::try_from(key.len()).expect("a key is smaller than its raft entry"));
        self.keys.put_slice(key);

        if self.keys.len() > REGION_BYTES_MAX {
            // Cut to half of the limit, because each truncation copies the keys.
            self.truncate(REGION_BYTES_MAX / 2);
        }
    }

    /// Drops the oldest keys until at most `bytes_max` bytes remain.
    fn truncate(&mut self, bytes_max: usize) {
        let mut rest = &self.keys[..];
        while rest.len() > bytes_max {
            self.complete_after = take_record(&mut rest).index;
        }
        self.keys = rest.to_vec();
    }
}

/// Decodes the first record of `rest`, and advances `rest` past it.
fn take_record<'a>(rest: &mut &'a [u8]) -> KeyRecord<'a> {
    let index = rest.get_u64();
    let family = rest.get_u8();
    let length = rest.get_u32();
    let key = rest.split_off(..length as usize).expect("the buffer holds only complete records");
    KeyRecord { index, family, key }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(log: &ChangeLog, region: u64, index: u64, key: impl Into<Bytes>) {
        log.record(
            RegionId::new(region),
            index,
            &[Operation::Put(ColumnFamily::Raw, key.into(), Bytes::new())],
        );
    }

    fn count_since(log: &ChangeLog, region: u64, index: u64) -> Option<usize> {
        log.keys_since(RegionId::new(region), index, ColumnFamily::Raw, &KeyRange::default())
            .map(|keys| keys.len())
    }

    #[test]
    fn a_list_of_changed_keys_is_complete_or_missing() {
        let log = ChangeLog::default();
        let region = RegionId::new(1);
        log.register(region, 1, 5);
        put(&log, 1, 6, "a");

        log.enable();
        put(&log, 1, 7, "b");
        log.record(region, 8, &[Operation::Delete(ColumnFamily::Raw, "c".into())]);
        assert_eq!(
            [5, 6, 7, 8].map(|index| count_since(&log, 1, index)),
            [None, Some(2), Some(1), Some(0)]
        );

        log.record(
            region,
            9,
            &[Operation::DeleteRange(ColumnFamily::Raw, KeyRange::new("x", "y"))],
        );
        assert_eq!([8, 9].map(|index| count_since(&log, 1, index)), [None, Some(0)]);

        log.register(region, 2, 20);
        assert_eq!([19, 20].map(|index| count_since(&log, 1, index)), [None, Some(0)]);
    }

    #[test]
    fn busy_regions_lose_their_oldest_keys() {
        let log = ChangeLog::default();
        log.enable();
        for region in 0..100 {
            log.register(RegionId::new(region), 1, 5);
        }

        put(&log, 0, 6, "quiet");
        for index in 6..11 {
            put(&log, 1, index, vec![index as u8; REGION_BYTES_MAX / 5]);
        }
        assert_eq!([7, 8].map(|index| count_since(&log, 1, index)), [None, Some(2)]);

        for region in 2..100 {
            put(&log, region, 6, vec![0; REGION_BYTES_MAX / 2]);
        }
        assert!(log.0.lock().bytes <= STORE_BYTES_MAX);
        assert_eq!([0, 2].map(|region| count_since(&log, region, 5)), [Some(1), None]);
    }

    #[test]
    fn raw_changes_follow_their_keys_through_splits_and_merges() {
        let log = ChangeLog::default();
        let [parent, child, from_snapshot] = [1, 2, 3].map(RegionId::new);
        log.register(parent, 1, 9);
        let before = log.sequence();
        for (region, index) in [(child, INITIAL_INDEX), (from_snapshot, 9)] {
            log.inherit(parent, region);
            log.register(region, 1, index);
        }
        assert!(log.raw_sequence(child) <= before && log.raw_sequence(from_snapshot) > before);
        put(&log, 2, 6, "a");
        log.inherit(child, parent);
        assert!(log.raw_sequence(parent) > before);
    }
}
