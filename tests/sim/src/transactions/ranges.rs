//! Scans and range deletions of a recorded transaction, for [serializable](super::serializable) programs.
//!
//! A run uses a fixed set of keys, so the history has no ranges. A scan counts as a read of each such key that it has
//! passed, whether or not the key existed. It passes only as much as its caller consumes, which is all that the caller
//! can rely on.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use futures_util::stream::{BoxStream, TryStreamExt as _};
use skerry_client::{Pair, Result, Scan};
use skerry_proto::region::is_before_end;
use skerry_proto::types::Ts;
use skerry_storage::mvcc::Key;

use super::client::{SharedState, Txn};
use super::hostile;
use crate::checker::isolation::{Read, Transaction};
use crate::invariants::records::TxnInvariants;

/// A stream of pairs that records what it has shown.
pub(super) struct RecordedStream {
    pairs: BoxStream<'static, Result<Pair>>,
    scan: Scan,
    /// The run's keys in the range that the stream has not passed yet, in its order.
    keys_ahead: VecDeque<Bytes>,
    returned_count: usize,
    /// The transaction's writes and locks from when the stream was opened. It shows no later ones.
    writes: BTreeMap<Bytes, Option<Bytes>>,
    locked_at: BTreeMap<Bytes, Ts>,
}

/// Returns those of `keys` that lie in the range of `scan`, in ascending order.
fn keys_in(scan: &Scan, keys: &[Bytes]) -> Vec<Bytes> {
    let is_inside = |key: &&Bytes| key[..] >= scan.start[..] && is_before_end(key, &scan.end);
    let mut inside: Vec<Bytes> = keys.iter().filter(is_inside).cloned().collect();
    inside.sort();
    inside
}

impl Txn {
    /// Opens a stream. `keys` are all keys of the run.
    pub(super) fn stream(&self, scan: Scan, keys: &[Bytes]) -> RecordedStream {
        let mut keys_ahead = keys_in(&scan, keys);
        if scan.reverse {
            keys_ahead.reverse();
        }

        RecordedStream {
            pairs: self.inner.stream(&scan),
            scan,
            keys_ahead: keys_ahead.into(),
            returned_count: 0,
            writes: self.writes.clone(),
            locked_at: self.link.dialect.borrow().locked_at.clone(),
        }
    }

    /// Deletes a range. `keys` are all keys of the run.
    pub(super) async fn delete_range(&mut self, range: Scan, keys: &[Bytes]) -> Result<()> {
        self.inner.delete_range(&range).await?;

        for key in keys_in(&range, keys) {
            if self.writes.insert(key.clone(), None).is_none() {
                self.keys_in_deleted_ranges.insert(key);
            }
        }
        Ok(())
    }
}

impl RecordedStream {
    /// Reads the next pair, records it and the gap before it in `txn`, and returns its key.
    pub(super) async fn next(&mut self, txn: &Txn) -> Result<Option<Bytes>> {
        let Some((key, value)) = self.pairs.try_next().await? else {
            // A scan that has reached its limit says nothing about the rest of its range.
            if self.scan.limit != Some(self.returned_count) {
                while let Some(missing) = self.keys_ahead.pop_front() {
                    self.record(txn, missing, None);
                }
            }
            return Ok(None);
        };
        let key = Bytes::from(key);
        self.returned_count += 1;

        let is_reverse = self.scan.reverse;
        let is_passed = |other: &&Bytes| if is_reverse { **other > key } else { **other < key };
        while let Some(missing) = self.keys_ahead.front().filter(is_passed).cloned() {
            self.keys_ahead.pop_front();
            self.record(txn, missing, None);
        }

        if self.keys_ahead.front() == Some(&key) {
            self.keys_ahead.pop_front();
            self.record(txn, key.clone(), Some(value.into()));
        } else if !hostile::owns(&key) {
            txn.link.report_violation(format!("{:?} returned {key:?} out of place", self.scan));
        }
        Ok(Some(key))
    }

    /// Returns the next key that the stream would return if it existed.
    pub(super) fn key_ahead(&self) -> Option<Bytes> {
        self.keys_ahead.front().cloned()
    }

    fn record(&self, txn: &Txn, key: Bytes, found: Option<Bytes>) {
        let read_ts = self.locked_at.get(&key).copied().unwrap_or(txn.start_ts());
        let read = Read { key, read_ts, found, is_key_only: self.scan.keys_only };
        txn.record_over(&self.writes, read);
    }
}

/// Corrects the writes of a successful transaction that has deleted ranges. The client does not say which keys it found
/// there, but the stores' records do. Each key that it left alone counts as read and missing, so the checkers find a
/// key that has survived the deletion.
pub(super) fn settle_deleted_ranges(
    transaction: &mut Transaction,
    shared: &SharedState,
    records: &TxnInvariants,
) {
    if transaction.commit_ts.is_none() && transaction.returned_ts.is_none() {
        return;
    }
    let start_ts = transaction.start_ts;
    let keys_by_txn = shared.keys_in_deleted_ranges.borrow();
    let Some(keys) = keys_by_txn.get(&start_ts) else { return };

    let is_left_alone = |key: &Bytes| {
        let changes = records.changes_of(&Key::from_user_key(key));
        changes.iter().all(|(_, writer)| *writer != start_ts)
    };
    let skipped = transaction
        .writes
        .extract_if(.., |write| keys.contains(&write.key) && is_left_alone(&write.key));
    for write in skipped {
        let read =
            Read { key: write.key, read_ts: write.held_since, found: None, is_key_only: true };
        transaction.reads.push(read);
    }
}
