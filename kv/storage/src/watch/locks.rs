//! Lists the locks that hold a watch or a backup back, a page at a time, for its client to resolve or to push.
//!
//! A client of version 0.1.0 reads no further pages. It gets at least one lock of as many transactions as fit, because
//! a push counts for all locks of its transaction.

use std::collections::BTreeSet;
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

/// Up to this size, the list has every lock.
const PAGE_BYTES: usize = 512 << 10;
/// Without paging, the rest of the list is for the first locks of further transactions.
const LISTED_BYTES_MAX: usize = 2 * PAGE_BYTES;
const LOCK_BYTES: usize = 256;
/// Limits the time of one request, also among locks that are not listed.
pub(super) const SCANNED_MAX: usize = if cfg!(test) { 10_000 } else { 1 << 18 };

pub fn read(
    replica: &StoredReplica,
    keys: &WatchRange,
    request: &LocksRequest,
    in_memory: &[(Key, Arc<Lock>)],
) -> Result<LocksResponse> {
    let view = &replica.view.view;
    let region = &replica.view.region;
    let bounds = keys.clamp(region, &request.start, &request.end)?;
    if keys.space != Space::Transactional {
        return Err(Error::Invalid("raw keys have no locks".to_string()));
    }
    let cursor = Some(Cursor::new(bounds, Some(Position::new(region, replica.applied_index))));
    if request.ts == 0 {
        return Ok(LocksResponse { cursor, ..Default::default() });
    }

    let range = keys.data_range(bounds);
    let wanted = Ts::from(request.ts);
    let in_memory = in_memory.iter().filter(|(key, _)| range.contains(key.as_bytes()));
    let mut ts = in_memory.filter_map(|(_, lock)| resolved_ts_limit(lock)).fold(wanted, Ts::min);
    let mut locks = Vec::new();
    let mut listed = BTreeSet::new();
    let mut bytes = 0;
    let mut stored = view.cursor(ColumnFamily::Lock, &range)?;
    let mut is_valid = stored.seek_to_first()?;
    let mut scanned = 0;
    while is_valid && scanned < SCANNED_MAX && (!request.is_paged || bytes < PAGE_BYTES) {
        let lock = Lock::decode(stored.value())?;
        if let Some(limit) = resolved_ts_limit(&lock).filter(|limit| *limit < wanted) {
            let transaction = (lock.start_ts, lock.primary.clone());
            let is_listed = listed.contains(&transaction);
            if bytes < if is_listed { PAGE_BYTES } else { LISTED_BYTES_MAX } {
                bytes += LOCK_BYTES + stored.key().len() + lock.key_bytes();
                locks.push(lock_info(&Key::from_encoded(stored.key()).user_key()?, &lock));
                listed.insert(transaction);
            } else if !is_listed {
                ts = ts.min(limit);
            }
        }
        (is_valid, scanned) = (stored.next()?, scanned + 1);
    }

    let mut next = Bytes::new();
    if is_valid && request.is_paged {
        next = Bytes::copy_from_slice(region_key(stored.key()).expect("a lock has a data key"));
    } else if is_valid {
        // Nothing is known of the remaining locks.
        ts = Ts::ZERO;
    }
    Ok(LocksResponse {
        cursor,
        locks,
        ts: ts.get(),
        is_paged: request.is_paged,
        next,
        ..Default::default()
    })
}
