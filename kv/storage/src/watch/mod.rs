//! A store's side of watches: reads the changes of a range. `docs/internals/watch.md` has the whole design.
//!
//! The client (`kv/client/core/src/watch/`) has all state, and pulls:
//!
//! 1. the read states of regions, which say how far to read ([`crate::txn::resolved`]);
//! 2. the entries after its positions ([`log`]);
//! 3. stored data, where it has no position or the log has passed it ([`page`]);
//! 4. the locks that have held it back for long ([`locks`]), and the range deletions that it may have missed.
//!
//! **Invariant.** No response has a key outside the request's subject, which is all that a client's rights are checked
//! for. Checked by `no_request_reaches_beyond_its_subject`.
//!
//! What it does not do: it keeps nothing between requests, and never waits for a consumer. It does not check the safe
//! point: the client asks for that after each scan.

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
use skerry_raftstore::engine::keys::{DataSpace, region_key};

use crate::mvcc::RecordRef;
use crate::mvcc::{Key, RecordKind};
use crate::raw::key::RawKeyCodec;
use crate::raw::value::StoredValue;
use crate::storage::ApiVersion;
use crate::txn::commands::delete_range::DeletionLog;
use crate::txn::key_codec::TxnKeyCodec;
use crate::txn::{Error, Result, encode_bound};

pub mod locks;
pub mod log;
pub mod page;

/// A response ends at this size, or once so much was read for it. A narrow watch reads far more than it returns.
const SENT_BYTES_MAX: usize = 1 << 20;
const READ_BYTES_MAX: usize = 8 << 20;
/// Counted for each item that is read or sent, besides its keys and values.
const ITEM_BYTES: usize = 128;

/// The size of a response so far. It exceeds a limit by one item at most.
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

/// The subject of a watch.
pub struct WatchRange {
    pub space: Space,
    codec: RawKeyCodec,
    /// As region boundaries.
    range: KeyRange,
}

impl WatchRange {
    pub fn new(subject: Subject, keys: TxnKeyCodec) -> Result<WatchRange> {
        // The bound just after a key has a zero byte more.
        for bound in [&subject.start_key, &subject.end_key] {
            keys.check_size(bound.strip_suffix(&[0]).unwrap_or(bound))?;
        }
        let space = match subject.space() {
            Space::RawLock => DataSpace::RawLock,
            Space::RawWrite => DataSpace::RawWrite,
            Space::Raw | Space::Transactional => DataSpace::Main,
        };
        let codec = RawKeyCodec { version: keys.version, key_bytes_max: keys.key_bytes_max, space };
        let mut keys = WatchRange {
            space: subject.space(),
            codec,
            range: KeyRange::new(subject.start_key, subject.end_key),
        };
        if keys.is_encoded() {
            keys.range = encode_bounds(&keys.range);
        }
        Ok(keys)
    }

    fn is_encoded(&self) -> bool {
        self.space == Space::Transactional || self.codec.version == ApiVersion::V2
    }

    pub fn bounds(&self) -> KeyBounds<'_> {
        KeyBounds::new(&self.range.start, &self.range.end)
    }

    pub fn data_range(&self, bounds: KeyBounds<'_>) -> KeyRange {
        let (start, end) = self.codec.space.range(bounds.start, bounds.end);
        KeyRange { start, end }
    }

    /// Returns the part of a request's range that lies in the subject and in `region`.
    fn clamp<'a>(
        &'a self,
        region: &'a Region,
        start: &'a [u8],
        end: &'a [u8],
    ) -> Result<KeyBounds<'a>> {
        let inside = KeyBounds::new(start, end)
            .clamp(&self.bounds())
            .and_then(|it| it.clamp(&region.bounds()));
        let outside =
            || Error::Invalid("the range starts outside the watch or the region".to_string());
        inside.filter(|it| it.start == start).ok_or_else(outside)
    }

    /// `stored` is `None` for a delete.
    fn raw_change(&self, data_key: &[u8], stored: Option<Bytes>) -> Result<Change> {
        let key = self.codec.decode_key(data_key)?;
        Ok(match stored.map(StoredValue::decode).transpose()? {
            Some(it) => Change {
                key,
                value: it.user_value,
                expires_at: it.expiry.unwrap_or(0),
                ..Change::default()
            },
            None => Change { key, kind: Kind::Delete.into(), ..Change::default() },
        })
    }

    /// The scheduler's records name transactional keys. UnsafeDestroyRange also removes the raw keys of those names.
    pub async fn list_deletions(
        &self,
        log: &dyn DeletionLog,
        after: Ts,
    ) -> Result<DeletionsResponse> {
        let range = if self.is_encoded() { self.range.clone() } else { encode_bounds(&self.range) };
        let (mut deletions, safe_point) =
            log.list(KeyBounds::new(&range.start, &range.end), after).await?;
        for RangeDeletion { start_key, end_key, .. } in
            deletions.iter_mut().filter(|_| !self.is_encoded())
        {
            *start_key = first_key_from(start_key).into();
            *end_key = first_key_from(end_key).into();
        }
        Ok(DeletionsResponse { deletions, safe_point: safe_point.get(), ..Default::default() })
    }
}

fn encode_bounds(range: &KeyRange) -> KeyRange {
    KeyRange::new(encode_bound(&range.start), encode_bound(&range.end))
}

fn to_boundary(data_key: &[u8]) -> &[u8] {
    region_key(data_key).unwrap_or_default()
}

/// Returns the change that a record makes, if any, and whether its long value must still be added.
fn commit_change(key: &Key, ts: Ts, record: &RecordRef<'_>) -> Result<Option<(Change, bool)>> {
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
    Ok(Some((change, kind == Kind::Put && record.short_value.is_none())))
}

#[cfg(test)]
mod tests;
