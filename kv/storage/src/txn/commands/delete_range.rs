//! DeleteRange and UnsafeDestroyRange: remove all locks, records and values in a range, ignoring transactions.
//!
//! DeleteRange is an ordinary replicated write to one region. UnsafeDestroyRange acts on all replicas of one store,
//! bypasses raft, and frees the space at once. Clients send it to every store when they drop a table that will never be
//! read again; SurrealDB sends it in the middle of its work. The store therefore first waits until the affected
//! replicas ([`UnsafeDestroyRange::overlaps`]) have all acknowledged writes: one applied later would reappear after a
//! leader change. Raw pairs in the range are removed too, as in TiKV, which stores both kinds together.
//!
//! Both also change what a read of the past finds. So the scheduler first gives them a timestamp ([`DeletionLog`]), by
//! which backups and exports know what they have missed. `scheduler/src/cluster/range_deletions.rs` has the steps.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::metapb::Region;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::DataSpace;
use skerry_raftstore::engine::{ColumnFamily, KeyRange, Operation, WriteBatch};

use crate::mvcc::key::split_version;
use crate::mvcc::{Changes, Key};
use crate::storage::{ApiVersion, RegionView};
use crate::txn::error::{Error, Result};
use crate::txn::{check_start, encode_bound, range_in, range_of};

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

/// Ends the batch of a range deletion with its timestamp, for watches: it deletes a version of the first key from
/// family `lock`, which has no versions. That changes nothing, so stores of every version can apply it.
pub(crate) fn put_timestamp(batch: &mut WriteBatch, range: &KeyRange, first: &Key, ts: Ts) {
    if range.contains(&first.at(ts)) {
        batch.delete(ColumnFamily::Lock, first.at(ts));
    }
}

/// Returns the range and the timestamp, or 0, if `operations` begin with the last part of a range deletion.
pub(crate) fn deletion_in(operations: &[Operation]) -> Option<(&KeyRange, Ts)> {
    let [Operation::DeleteRange(ColumnFamily::Default, range), rest @ ..] = operations else {
        return None;
    };
    let ts = match rest.first() {
        // Unlike the key of a real lock, which the next write in the entry may delete, it has a suffix.
        Some(Operation::Delete(ColumnFamily::Lock, key))
            if Key::from_engine(key).user_key().is_err() =>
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
        check_start(view, &self.start)?;
        Ok(range_in(view, &self.start, &self.end).filter(|range| !range.is_empty()))
    }

    /// Returns the batch that deletes the range.
    pub fn run(&self, view: &RegionView) -> Result<WriteBatch> {
        let mut changes = Changes::new();
        self.range(view)?.iter().for_each(|range| changes.delete_range(range));
        Ok(changes.into_batch())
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
    /// Whether `region` can contain transactional or raw keys of this range.
    pub fn overlaps(&self, region: &Region) -> bool {
        let (start, end) = (encode_bound(&self.start), encode_bound(&self.end));
        let (transactional, raw) =
            (KeyBounds::new(&start, &end), KeyBounds::new(&self.start, &self.end));
        let region = region.bounds();
        region.overlaps(&transactional) || region.overlaps(&raw)
    }

    /// Returns the ranges to destroy in each column family ([`skerry_raftstore::engine::Engine::destroy_range`]) before
    /// replying. Both ends are required: an open range would destroy unrelated data.
    pub fn ranges(&self, version: ApiVersion) -> Result<Vec<(ColumnFamily, KeyRange)>> {
        if self.start.is_empty() || self.end.is_empty() {
            let text = "a range to be destroyed must have a start and an end";
            return Err(Error::Invalid(text.to_string()));
        }
        if self.start > self.end {
            let text = "a range to be destroyed must start before its end";
            return Err(Error::Invalid(text.to_string()));
        }
        let range = range_of(&self.start, &self.end);
        // Locks first, so that no request waits for a lock while the key's records are being removed.
        let families = [ColumnFamily::Lock, ColumnFamily::Write, ColumnFamily::Default];
        let transactional = families.map(|family| (family, range.clone()));
        Ok(transactional.into_iter().chain(self.raw_ranges(version)).collect())
    }

    fn raw_ranges(&self, version: ApiVersion) -> impl Iterator<Item = (ColumnFamily, KeyRange)> {
        let (start, end) = match version {
            ApiVersion::V1 => (self.start.to_vec(), self.end.to_vec()),
            ApiVersion::V2 => (encode_bound(&self.start), encode_bound(&self.end)),
        };
        DataSpace::RAW.into_iter().map(move |space| {
            let (start, end) = space.range(&start, &end);
            (ColumnFamily::Raw, KeyRange { start, end })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_destroyed_with_all_its_versions_and_none_of_its_end() {
        let destroy = |start: &'static str, end: &'static str| {
            UnsafeDestroyRange { start: start.into(), end: end.into() }.ranges(ApiVersion::V1)
        };
        let ranges = destroy("b", "d").expect("both ends are given");
        for (_, range) in &ranges[..3] {
            let holds = |user: &[u8]| range.contains(&Key::of(user).at(5.into()));
            assert!(holds(b"b") && holds(b"c") && holds(b"c\xff"));
            assert!(!holds(b"a") && !holds(b"d"));
        }
        let families: Vec<_> = ranges.iter().map(|(family, _)| family.name()).collect();
        assert_eq!(families, ["lock", "write", "default", "raw", "raw", "raw"]);
        let raw = &ranges[3].1;
        assert!(
            raw.contains(&DataSpace::Main.key(b"b")) && !raw.contains(&DataSpace::Main.key(b"d"))
        );
        for (start, end) in [("", "d"), ("b", ""), ("d", "b")] {
            assert!(matches!(destroy(start, end), Err(Error::Invalid(_))), "{start}..{end}");
        }
    }
}
