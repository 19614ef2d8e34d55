//! Tracks when a region is worth a scan by garbage collection.
//!
//! 1. Every replica counts the transactional writes that it applies. The [`GcState`] is part of its apply state, so it
//!    survives restarts and elections, and goes along with snapshots, splits and merges.
//! 2. A scan becomes *due* with a delete, and whenever the changes amount to a tenth of the region's keys. It is due at
//!    the timestamp of that write, because the garbage cannot be removed before the safe point gets there.
//! 3. The leader writes the result of each complete scan to the log, so that no other replica repeats it.
//!
//! The state only schedules scans, and never decides what is removed. So replicas need not agree on it. A replica
//! without one, such as that of an earlier release, has the default state, in which a scan is due at once.

use prost::Message as _;
use skerry_proto::metapb::Region;
use skerry_proto::raft_serverpb::{GcScan, GcState, RaftApplyState};

use crate::engine::keys::DataSpace;
use crate::engine::{ColumnFamily, Operation, WriteBatch};

/// A scan is due after one change for this many keys.
const KEYS_PER_CHANGE: u64 = 10;
/// A long value counts as one change for this many bytes, which is about the most that a scan reads for a key.
const BYTES_PER_CHANGE: usize = 256;
/// A rollback or lock record counts as this many changes. Reads can seek past old puts, but must step over these.
const CHANGES_PER_SKIPPED_RECORD: u64 = 8;
/// Sorts the key of a scan result below the end of its region: no encoded key has so many consecutive zeros.
const SCAN_KEY_PADDING: [u8; 9] = [0; 9];

/// Counts an operation of the entry that is being applied. `state.newest_commit` must include it.
pub(crate) fn count_operation(state: &mut RaftApplyState, operation: &Operation) {
    let newest_commit = state.newest_commit.unwrap_or(0);
    match operation {
        Operation::Put(ColumnFamily::Default, _, value) => {
            state.gc.get_or_insert_default().changes += (value.len() / BYTES_PER_CHANGE) as u64;
        }
        Operation::DeleteRange(ColumnFamily::Default, _) => {
            mark_due(state.gc.get_or_insert_default(), newest_commit);
        }
        Operation::Put(ColumnFamily::Write, key, record) => {
            let gc = state.gc.get_or_insert_default();
            gc.garbage_ts = gc.garbage_ts.min(record_ts(key));
            gc.write_index = state.applied_index;

            // The second byte of a record is its kind. A delete may free any amount of space.
            let kind = record.get(1);
            gc.changes += if kind == Some(&b'P') { 1 } else { CHANGES_PER_SKIPPED_RECORD };
            if kind == Some(&b'D') || gc.changes >= gc.keys / KEYS_PER_CHANGE {
                mark_due(gc, record_ts(key).max(newest_commit));
            }
        }
        _ => {}
    }
}

/// Returns the timestamp of a commit record. Its key ends with it, inverted.
pub(crate) fn record_ts(key: &[u8]) -> u64 {
    key.last_chunk().map_or(0, |suffix| !u64::from_be_bytes(*suffix))
}

/// Makes a scan due at `ts`, which covers the changes so far.
fn mark_due(gc: &mut GcState, ts: u64) {
    gc.changes = 0;
    gc.first_due_ts = gc.first_due_ts.min(ts);
    gc.last_due_ts = gc.last_due_ts.max(ts);
}

/// Returns the write that tells the replicas of `region` about a scan. It deletes a key that never exists, so stores of
/// every release can apply it, and so can those with a full disk.
pub fn encode_scan(region: &Region, scan: &GcScan) -> WriteBatch {
    let key = [&region.start_key[..], &SCAN_KEY_PADDING, &scan.encode_to_vec()].concat();
    let mut batch = WriteBatch::new();
    batch.delete(ColumnFamily::Lock, DataSpace::Reserved.key(&key));
    batch
}

/// Returns the scan that `operation` reports, if it comes from [`encode_scan`].
pub(crate) fn decode_scan(region: &Region, operation: &Operation) -> Option<GcScan> {
    let Operation::Delete(ColumnFamily::Lock, key) = operation else { return None };
    let key = key.strip_prefix(&[DataSpace::Reserved.prefix()])?;
    GcScan::decode(key.get(region.start_key.len() + SCAN_KEY_PADDING.len()..)?).ok()
}

/// Returns the state to which a scan applies. An earlier release has counted nothing, so any of its writes may have
/// been a delete. Scans then stay due until the safe point has passed them all.
pub(crate) fn state_for_scan(state: &mut RaftApplyState) -> &mut GcState {
    let last_due_ts = state.newest_commit.unwrap_or(0);
    state.gc.get_or_insert(GcState { last_due_ts, ..GcState::default() })
}

/// Forgets the garbage that `scan` has removed.
pub(crate) fn apply_scan(gc: &mut GcState, scan: &GcScan) {
    gc.keys = scan.keys;

    // The scan may have missed records that were written while it ran.
    let has_missed_writes = gc.write_index > scan.applied_index;
    gc.garbage_ts = if has_missed_writes { scan.safe_point + 1 } else { scan.garbage_ts };

    // A scan that is due above the safe point stays due, but need not run before there is more to remove.
    gc.first_due_ts = if gc.last_due_ts > scan.safe_point {
        gc.first_due_ts.max(scan.garbage_ts.min(gc.last_due_ts))
    } else {
        u64::MAX
    };
}

/// Returns the state of each of the `parts` of a split. Any of them may have the garbage.
pub(crate) fn split(gc: GcState, parts: u64) -> GcState {
    // No scan outlasts a split, and the logs of the new regions start at a low index.
    GcState { keys: gc.keys / parts, changes: gc.changes / parts, write_index: 0, ..gc }
}

/// Returns the state of a merged region.
pub(crate) fn merge(source: GcState, target: GcState) -> GcState {
    GcState {
        keys: source.keys + target.keys,
        changes: source.changes + target.changes,
        garbage_ts: source.garbage_ts.min(target.garbage_ts),
        first_due_ts: source.first_due_ts.min(target.first_due_ts),
        last_due_ts: source.last_due_ts.max(target.last_due_ts),
        write_index: target.write_index,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use skerry_proto::codec::encode_bytes;

    use super::*;
    use crate::engine::keys::region_key;

    /// A scan of a region with 1,000 keys, which has left nothing that will become garbage.
    const CLEAN_SCAN: GcScan =
        GcScan { safe_point: 50, applied_index: 10, keys: 1_000, garbage_ts: u64::MAX };

    /// Returns the state after a rollback record at timestamp 30 in entry `index`, and then [`CLEAN_SCAN`].
    fn after_rollback_and_scan(index: u64) -> GcState {
        let mut state = RaftApplyState { applied_index: index, ..RaftApplyState::default() };
        let key = [&b"za"[..], &(!30_u64).to_be_bytes()].concat();
        count_operation(&mut state, &Operation::Put(ColumnFamily::Write, key.into(), "1R".into()));

        let mut gc = state.gc.unwrap();
        apply_scan(&mut gc, &CLEAN_SCAN);
        gc
    }

    #[test]
    fn a_record_that_is_written_during_a_scan_is_not_forgotten() {
        assert_eq!(after_rollback_and_scan(10).garbage_ts, u64::MAX);
        assert_eq!(after_rollback_and_scan(11).garbage_ts, 51);
    }

    #[test]
    fn a_scan_of_a_new_region_covers_the_writes_of_its_parent() {
        let mut gc = split(after_rollback_and_scan(11), 2);
        apply_scan(&mut gc, &GcScan { applied_index: 6, ..CLEAN_SCAN });
        assert_eq!(gc.garbage_ts, u64::MAX);
    }

    #[test]
    fn a_scan_that_is_due_later_waits_for_the_next_garbage() {
        let mut gc = GcState { first_due_ts: 40, last_due_ts: 90, ..GcState::default() };
        apply_scan(&mut gc, &GcScan { garbage_ts: 70, ..CLEAN_SCAN });
        assert_eq!(gc.first_due_ts, 70);
    }

    #[test]
    fn a_recent_delete_of_an_earlier_release_stays_due() {
        let mut state = RaftApplyState { newest_commit: Some(70), ..RaftApplyState::default() };
        let gc = state_for_scan(&mut state);
        apply_scan(gc, &GcScan { garbage_ts: 70, ..CLEAN_SCAN });
        assert_eq!(gc.first_due_ts, 70);
    }

    #[test]
    fn the_key_of_a_scan_lies_in_its_region() {
        let end_key = Bytes::from(encode_bytes(&[0; 20]));
        let region = Region { end_key, ..Region::default() };

        let batch = encode_scan(&region, &CLEAN_SCAN);
        let [operation @ Operation::Delete(_, key)] = batch.operations() else {
            panic!("a put would pause the followers on full disks");
        };
        assert!(region.contains_key(region_key(key).unwrap()));
        assert_eq!(decode_scan(&region, operation), Some(CLEAN_SCAN));
    }
}
