//! DeleteRange and UnsafeDestroyRange: remove the keys of a range with all their versions.
//!
//! DeleteRange is a replicated write to one region. It removes the data, but keeps the outcomes of recent transactions,
//! which may have keys outside the range ([`step`]).
//!
//! Clients send UnsafeDestroyRange to every store, which turns it into a DeleteRange for each region of the range. Raw
//! pairs in the range are deleted too, as in TiKV, which stores both kinds together. The store also drops its own raw
//! pairs without raft, to free their space at once.
//!
//! Both also change the result of reads at earlier timestamps. So the scheduler first records them with a timestamp
//! ([`DeletionLog`]), from which backups and exports learn what they have missed. The protocol is described in
//! `scheduler/src/cluster/range_deletions.rs`.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::DataSpace;
use skerry_raftstore::engine::{ColumnFamily, KeyRange, Operation, WriteBatch};

use crate::mvcc::Key;
use crate::mvcc::key::split_version;
use crate::storage::{ApiVersion, RegionView};
use crate::txn::error::{Error, Result};
use crate::txn::{check_range_start, encode_bound, encode_range, range_in_region};

pub mod step;

/// The scheduler's record of range deletions.
pub trait DeletionLog: Send + Sync {
    /// Records that the keys between two region boundaries are about to be deleted. Waits while the scheduler is
    /// unreachable. Returns the deletion's timestamp.
    fn record<'a>(&'a self, range: KeyBounds<'a>) -> BoxFuture<'a, crate::Result<Ts>>;

    /// Returns the parts of `range` that may have been deleted after a timestamp, and the safe point.
    fn list<'a>(
        &'a self,
        range: KeyBounds<'a>,
        after: Ts,
    ) -> BoxFuture<'a, crate::Result<(Vec<RangeDeletion>, Ts)>>;
}

/// Appends a range deletion's timestamp to its batch, for watches to read. It is encoded as a delete of a version of
/// the `first` key in the `lock` column family, which has no versions. That changes nothing, so stores of every release
/// can apply it.
pub(crate) fn append_deletion_ts(batch: &mut WriteBatch, range: &KeyRange, first: &Key, ts: Ts) {
    if range.contains(&first.with_ts(ts)) {
        batch.delete(ColumnFamily::Lock, first.with_ts(ts));
    }
}

/// If `operations` begin with the final operations of a range deletion, returns its range and its timestamp (0 if none
/// was appended).
pub(crate) fn parse_range_deletion(operations: &[Operation]) -> Option<(&KeyRange, Ts)> {
    let [Operation::DeleteRange(ColumnFamily::Default, range), rest @ ..] = operations else {
        return None;
    };

    let ts = match rest.first() {
        // The next write in the entry may delete a real lock. Only the marker's key has a timestamp suffix.
        Some(Operation::Delete(ColumnFamily::Lock, key))
            if Key::from_encoded(key).user_key().is_err() =>
        {
            split_version(key).map_or(Ts::ZERO, |(_, ts)| ts)
        }
        _ => Ts::ZERO,
    };
    Some((range, ts))
}

/// Removes a range within one region. Needs the latches of the whole range: otherwise a commit in flight could write a
/// record whose value was just deleted, and every read of that record would fail.
#[derive(Clone, Debug)]
pub struct DeleteRange {
    /// The first user key; must be in the region.
    pub start: Bytes,
    /// The exclusive end, as a user key. If empty or beyond the region, the region's end.
    pub end: Bytes,
}

impl DeleteRange {
    /// Returns the range of data keys to delete, or `None` if it is empty.
    pub fn range(&self, view: &RegionView) -> Result<Option<KeyRange>> {
        check_range_start(view, &self.start)?;
        Ok(range_in_region(view, &self.start, &self.end).filter(|range| !range.is_empty()))
    }
}

/// Removes a range on a whole store.
#[derive(Clone, Debug)]
pub struct UnsafeDestroyRange {
    /// The first user key.
    pub start: Bytes,
    /// The exclusive end, as a user key.
    pub end: Bytes,
}

impl UnsafeDestroyRange {
    /// Returns the ranges of raw pairs to destroy ([`skerry_raftstore::engine::Engine::destroy_range`]) before
    /// replying. Both ends are required: an open range would destroy unrelated data.
    pub fn raw_ranges(&self, version: ApiVersion) -> Result<Vec<KeyRange>> {
        if self.start.is_empty() || self.end.is_empty() {
            let text = "a range to be destroyed must have a start and an end";
            return Err(Error::Invalid(text.to_string()));
        }
        if self.start > self.end {
            let text = "a range to be destroyed must start before its end";
            return Err(Error::Invalid(text.to_string()));
        }

        let (start, end) = match version {
            ApiVersion::V1 => (self.start.to_vec(), self.end.to_vec()),
            ApiVersion::V2 => (encode_bound(&self.start), encode_bound(&self.end)),
        };
        let ranges = DataSpace::RAW.into_iter().map(|space| space.range(&start, &end));
        Ok(ranges.filter(|range| !range.is_empty()).collect())
    }

    /// Returns the range as data keys of the transactional key space.
    pub fn transactional_range(&self) -> KeyRange {
        encode_range(&self.start, &self.end)
    }
}

#[cfg(test)]
mod tests;
