//! Lists the locks that hold a watch back, for its client to resolve or to push. A push counts for all locks of its
//! transaction, so one of each is enough, however large the transaction is.

use std::collections::BTreeSet;
use std::sync::Arc;

use skerry_proto::backuppb::Space;
use skerry_proto::types::Ts;
use skerry_proto::watchpb::{Cursor, LocksRequest, LocksResponse, Position};
use skerry_raftstore::engine::ColumnFamily;
use skerry_raftstore::store::stored::StoredReplica;

use super::Keys;
use crate::mvcc::{Key, Lock};
use crate::txn::error::lock_info;
use crate::txn::resolved::below;
use crate::txn::{Error, Result};

/// The size of the list. Its second half is for the first locks of further transactions.
const LISTED_BYTES_MAX: usize = 1 << 20;
const LOCK_BYTES: usize = 256;
/// A region with more locks holds its watches back until they are fewer.
const SCANNED_MAX: usize = 1 << 18;

pub fn read(
    replica: &StoredReplica,
    keys: &Keys,
    request: &LocksRequest,
    in_memory: &[(Key, Arc<Lock>)],
) -> Result<LocksResponse> {
    let (view, region) = (&replica.view.view, &replica.view.region);
    let bounds = keys.inside(region, &request.start, &request.end)?;
    if keys.space != Space::Transactional {
        return Err(Error::Invalid("raw keys have no locks".to_string()));
    }
    let (range, wanted) = (keys.data_range(bounds), Ts::from(request.ts));
    let in_memory = in_memory.iter().filter(|(key, _)| range.contains(key.as_bytes()));
    let mut ts = in_memory.filter_map(|(_, lock)| below(lock)).fold(wanted, Ts::min);
    let (mut locks, mut listed, mut bytes) = (Vec::new(), BTreeSet::new(), 0);
    let mut stored = view.cursor(ColumnFamily::Lock, &range)?;
    let (mut is_valid, mut scanned) = (stored.seek_to_first()?, 0);
    while is_valid && scanned < SCANNED_MAX {
        let lock = Lock::decode(stored.value())?;
        if let Some(limit) = below(&lock).filter(|limit| *limit < wanted) {
            let transaction = (lock.start_ts, lock.primary.clone());
            let is_listed = listed.contains(&transaction);
            if bytes < if is_listed { LISTED_BYTES_MAX / 2 } else { LISTED_BYTES_MAX } {
                bytes += LOCK_BYTES + stored.key().len() + lock.key_bytes();
                locks.push(lock_info(&Key::from_engine(stored.key()).user_key()?, &lock));
                listed.insert(transaction);
            } else if !is_listed {
                ts = ts.min(limit);
            }
        }
        (is_valid, scanned) = (stored.next()?, scanned + 1);
    }
    let cursor = Some(Cursor::new(bounds, Some(Position::new(region, replica.applied_index))));
    Ok(LocksResponse {
        cursor,
        locks,
        ts: if is_valid { 0 } else { ts.get() },
        ..Default::default()
    })
}
