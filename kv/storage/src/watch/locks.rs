//! Lists the locks that hold a watch or a backup back, a page at a time, for its client to resolve or to push.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::backuppb::Space;
use skerry_proto::types::Ts;
use skerry_proto::watchpb::{Cursor, LocksRequest, LocksResponse, Position};
use skerry_raftstore::engine::ColumnFamily;
use skerry_raftstore::engine::keys::region_key;
use skerry_raftstore::store::stored::StoredReplica;

use super::WatchRange;
use crate::mvcc::{Key, Lock};
use crate::txn::error::lock_info;
use crate::txn::resolved::resolved_ts_limit;
use crate::txn::{Error, Result};

/// A page ends when its list reaches this size.
const PAGE_BYTES: usize = 512 << 10;
/// The size that is counted for a listed lock, besides its keys.
const LOCK_BYTES: usize = 256;
/// The most locks that one request scans, whether or not it lists them. This limits its running time.
pub(super) const SCANNED_MAX: usize = if cfg!(test) { 10_000 } else { 1 << 18 };

/// Lists a page of the stored locks that keep the range's resolved timestamp below `request.ts`. In the page's range,
/// all transactions that are not listed commit above the response's `ts`.
///
/// The `in_memory` locks of commits in flight are never listed, but they lower that timestamp.
pub fn read(
    replica: &StoredReplica,
    watch: &WatchRange,
    request: &LocksRequest,
    in_memory: &[(Key, Arc<Lock>)],
) -> Result<LocksResponse> {
    let view = &replica.view.data;
    let region = &replica.view.region;
    let bounds = watch.clamp(region, &request.start, &request.end)?;
    if watch.space != Space::Transactional {
        return Err(Error::Invalid("raw keys have no locks".to_string()));
    }

    let cursor = Some(Cursor::new(bounds, Some(Position::new(region, replica.applied_index))));
    // A request without a timestamp is only for the position.
    if request.ts == 0 {
        return Ok(LocksResponse { cursor, ..Default::default() });
    }

    let range = watch.data_range(bounds);
    let target_ts = Ts::from(request.ts);
    let in_memory = in_memory.iter().filter(|(key, _)| range.contains(key.as_bytes()));
    let ts = in_memory.filter_map(|(_, lock)| resolved_ts_limit(lock)).fold(target_ts, Ts::min);

    let mut locks = Vec::new();
    let mut listed_bytes = 0;
    let mut lock_cursor = view.cursor(ColumnFamily::Lock, &range)?;
    let mut is_valid = lock_cursor.seek_to_first()?;
    let mut scanned_count = 0;
    while is_valid && scanned_count < SCANNED_MAX && listed_bytes < PAGE_BYTES {
        let lock = Lock::decode(lock_cursor.value())?;
        if resolved_ts_limit(&lock).is_some_and(|limit| limit < target_ts) {
            listed_bytes += LOCK_BYTES + lock_cursor.key().len() + lock.key_bytes();
            locks.push(lock_info(&Key::from_encoded(lock_cursor.key()).user_key()?, &lock));
        }
        is_valid = lock_cursor.next()?;
        scanned_count += 1;
    }

    let next = if is_valid {
        Bytes::copy_from_slice(region_key(lock_cursor.key()).expect("a lock has a data key"))
    } else {
        Bytes::new()
    };
    Ok(LocksResponse { cursor, locks, ts: ts.get(), is_paged: true, next, ..Default::default() })
}
