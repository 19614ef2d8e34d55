//! A store's side of watches: reads the changes of a range. `docs/internals/watch.md` has the whole design.
//!
//! The client (`kv/client/core/src/watch/`) keeps all state, and pulls:
//!
//! 1. the read states of regions, which show how far it can read ([`crate::txn::resolved`]);
//! 2. the raft log entries after its positions ([`log`]);
//! 3. stored data, for ranges in which it has no position or the log is already truncated ([`page`]);
//! 4. the locks that have blocked it for a long time ([`locks`]), and the range deletions that it may have missed.
//!
//! **Invariant.** No response has a key outside the request's [`Subject`], the only keys for which the client's rights
//! are checked. Checked by `no_request_reaches_beyond_its_subject`.
//!
//! The store keeps nothing between requests, and never waits for a consumer. It does not check the safe
//! point: the client fetches that after each scan.

use bytes::Bytes;
use skerry_proto::backuppb::Space;
use skerry_proto::codec::first_key_from;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::metapb::Region;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_proto::watchpb::change::Kind;
use skerry_proto::watchpb::{Change, DeletionsResponse, Subject};
use skerry_raftstore::engine::KeyRange;
use skerry_raftstore::engine::keys::region_key;

use crate::mvcc::{Key, RecordKind, RecordRef};
use crate::raw::key::{RawKeyCodec, data_space};
use crate::raw::value::StoredValue;
use crate::storage::ApiVersion;
use crate::txn::commands::delete_range::DeletionLog;
use crate::txn::key_codec::TxnKeyCodec;
use crate::txn::{Error, Result, encode_bound};

pub mod locks;
pub mod log;
pub mod page;

/// A response ends when it reaches this size.
const SENT_BYTES_MAX: usize = 1 << 20;
/// A response also ends once this many bytes were read for it. A narrow watch reads far more than it returns.
const READ_BYTES_MAX: usize = 8 << 20;
/// Counted for each item that is read or sent, besides its keys and values.
const ITEM_BYTES: usize = 128;

/// The bytes sent and read for a response so far. A limit is exceeded by at most one item.
struct ResponseBudget {
    sent_bytes: usize,
    sent_bytes_max: usize,
    read_bytes: usize,
}

impl ResponseBudget {
    fn new(bytes_max: u64) -> ResponseBudget {
        ResponseBudget {
            sent_bytes: 0,
            sent_bytes_max: bytes_max.clamp(1, SENT_BYTES_MAX as u64) as usize,
            read_bytes: 0,
        }
    }

    /// Counts `change` as part of the response, and returns it.
    fn count_sent(&mut self, change: Change) -> Change {
        self.sent_bytes += ITEM_BYTES + change.key.len() + change.value.len();
        change
    }

    fn count_read(&mut self, bytes: usize) {
        self.read_bytes += ITEM_BYTES + bytes;
    }

    fn is_full(&self) -> bool {
        self.sent_bytes >= self.sent_bytes_max || self.read_bytes >= READ_BYTES_MAX
    }
}

/// The keys that a watch covers: the validated form of a request's [`Subject`].
pub struct WatchRange {
    pub space: Space,
    codec: RawKeyCodec,
    /// The watched range, in the form of region boundaries.
    range: KeyRange,
}

impl WatchRange {
    pub fn new(subject: Subject, txn_codec: TxnKeyCodec) -> Result<WatchRange> {
        txn_codec.check_bounds(&subject.start_key, &subject.end_key)?;

        let codec = RawKeyCodec {
            version: txn_codec.version,
            key_bytes_max: txn_codec.key_bytes_max,
            space: data_space(subject.space()),
        };
        let mut watch = WatchRange {
            space: subject.space(),
            codec,
            range: KeyRange::new(subject.start_key, subject.end_key),
        };
        if watch.is_encoded() {
            watch.range = encode_bounds(&watch.range);
        }
        Ok(watch)
    }

    /// Whether the watched keys are stored in memcomparable form. Only raw keys of API V1 are not.
    fn is_encoded(&self) -> bool {
        self.space == Space::Transactional || self.codec.version == ApiVersion::V2
    }

    pub fn bounds(&self) -> KeyBounds<'_> {
        KeyBounds::new(&self.range.start, &self.range.end)
    }

    /// Converts region boundaries to data keys in the watch's data space.
    pub fn data_range(&self, bounds: KeyBounds<'_>) -> KeyRange {
        self.codec.space.range(bounds.start, bounds.end)
    }

    /// Returns the part of `start..end` that lies in both the watch and `region`. Fails unless `start` lies in both.
    fn clamp<'a>(
        &'a self,
        region: &'a Region,
        start: &'a [u8],
        end: &'a [u8],
    ) -> Result<KeyBounds<'a>> {
        let in_watch = KeyBounds::new(start, end).clamp(&self.bounds());
        match in_watch.and_then(|bounds| bounds.clamp(&region.bounds())) {
            Some(bounds) if bounds.start == start => Ok(bounds),
            _ => {
                Err(Error::Invalid("the range starts outside the watch or the region".to_string()))
            }
        }
    }

    /// Returns the change for a raw write. `stored` is the encoded value of a put, or `None` for a delete.
    fn raw_change(&self, data_key: &[u8], stored: Option<Bytes>) -> Result<Change> {
        let key = self.codec.decode_key(data_key)?;
        let Some(stored) = stored else {
            return Ok(Change { key, kind: Kind::Delete.into(), ..Change::default() });
        };

        let StoredValue { user_value, expiry } = StoredValue::decode(stored)?;
        Ok(Change { key, value: user_value, expires_at: expiry.unwrap_or(0), ..Change::default() })
    }

    /// Returns the range deletions that have affected the watch since the timestamp `after`.
    ///
    /// The scheduler records their bounds as transactional keys. `UnsafeDestroyRange` also removes the raw keys of the
    /// same names, so the bounds are converted for a watch whose keys are not encoded.
    pub async fn list_deletions(
        &self,
        log: &dyn DeletionLog,
        after: Ts,
    ) -> Result<DeletionsResponse> {
        let range = if self.is_encoded() { self.range.clone() } else { encode_bounds(&self.range) };
        let (mut deletions, safe_point) =
            log.list(KeyBounds::new(&range.start, &range.end), after).await?;

        if !self.is_encoded() {
            for RangeDeletion { start_key, end_key, .. } in &mut deletions {
                *start_key = first_key_from(start_key).into();
                *end_key = first_key_from(end_key).into();
            }
        }
        Ok(DeletionsResponse { deletions, safe_point: safe_point.get(), ..Default::default() })
    }
}

fn encode_bounds(range: &KeyRange) -> KeyRange {
    KeyRange::new(encode_bound(&range.start), encode_bound(&range.end))
}

/// Strips the prefix of a data key. A key without a data prefix becomes the empty boundary.
fn to_boundary(data_key: &[u8]) -> &[u8] {
    region_key(data_key).unwrap_or_default()
}

/// Returns the change that a record makes, if any. The caller must add a long value ([`has_long_value`]).
fn commit_change(key: &Key, ts: Ts, record: &RecordRef<'_>) -> Result<Option<Change>> {
    let kind = match record.kind {
        RecordKind::Put => Kind::Put,
        RecordKind::Delete => Kind::Delete,
        RecordKind::Lock | RecordKind::Rollback => return Ok(None),
    };

    let change = Change {
        kind: kind.into(),
        key: key.user_key()?,
        value: Bytes::copy_from_slice(record.short_value.unwrap_or_default()),
        ts: ts.get(),
        expires_at: 0,
        may_repeat: record.overlapped_rollback,
    };
    Ok(Some(change))
}

/// Whether the record is a put whose value is stored separately.
fn has_long_value(record: &RecordRef<'_>) -> bool {
    record.kind == RecordKind::Put && record.short_value.is_none()
}

#[cfg(test)]
mod tests;
