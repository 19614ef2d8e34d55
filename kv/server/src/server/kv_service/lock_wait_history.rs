//! Recently finished lock waits, for diagnosing slow transactions (`GetLockWaitHistory`). Only the newest are kept, and
//! no decision depends on them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_base::time::{Clock, SystemClock};
use skerry_proto::deadlock::WaitForEntry;
use skerry_proto::types::Ts;
use skerry_storage::mvcc::Key;
use skerry_storage::txn::error::Error;
use skerry_storage::txn::lock_waits::LockWaitEdge;

const ENTRIES_MAX: usize = 512;
/// Longer tags are dropped, since clients control their size.
const TAG_BYTES_MAX: usize = 1_024;

/// A store's lock wait history.
#[derive(Default)]
pub(super) struct LockWaitHistory {
    entries: Mutex<VecDeque<WaitForEntry>>,
}

/// A wait in progress. Dropping it adds the wait to the history.
pub(super) struct LockWaitGuard {
    edge: LockWaitEdge,
    since: Duration,
    history: Arc<LockWaitHistory>,
}

impl LockWaitHistory {
    /// Starts timing a wait. Returns `None` unless `locked_error` is a lock conflict.
    pub(super) fn begin(
        self: &Arc<Self>,
        waiter: Ts,
        in_the_way: &Error,
        tag: &Bytes,
    ) -> Option<LockWaitGuard> {
        let Error::Locked { key, lock, .. } = in_the_way else { return None };
        // A copy, because a slice would keep the whole request in memory.
        let tag =
            if tag.len() > TAG_BYTES_MAX { Bytes::new() } else { Bytes::copy_from_slice(tag) };
        let edge = LockWaitEdge {
            waiter,
            holder: lock.start_ts,
            key: Key::from_user_key(key),
            tag,
            waited_ms: 0,
        };
        Some(LockWaitGuard { edge, since: SystemClock.monotonic(), history: Arc::clone(self) })
    }

    /// Returns the waits, oldest first.
    pub(super) fn list(&self) -> Vec<WaitForEntry> {
        self.entries.lock().iter().cloned().collect()
    }
}

impl Drop for LockWaitGuard {
    fn drop(&mut self) {
        let waited = SystemClock.monotonic().saturating_sub(self.since).as_millis();
        self.edge.waited_ms = u64::try_from(waited).unwrap_or(u64::MAX);
        // Fails only for an invalid key, which cannot have waiters.
        let Ok(entry) = self.edge.to_wire() else { return };
        let mut ended = self.history.entries.lock();
        if ended.len() == ENTRIES_MAX {
            ended.pop_front();
        }
        ended.push_back(entry);
    }
}

#[cfg(test)]
mod tests {
    use skerry_storage::mvcc::{Lock, LockKind};

    use super::*;

    #[test]
    fn the_newest_are_kept_and_long_tags_are_not() {
        let past = Arc::<LockWaitHistory>::default();
        let lock = Lock::new(LockKind::Put, Bytes::from("k"), Ts::from(7), 1_000);
        let locked = Error::locked(&Key::from_user_key(b"k"), &lock);
        for waiter in 0..ENTRIES_MAX as u64 + 3 {
            let waiting = past.begin(Ts::from(waiter), &locked, &Bytes::from(vec![1; 2_000]));
            assert!(waiting.is_some());
        }
        assert!(past.begin(Ts::from(1), &Error::Invalid(String::new()), &Bytes::new()).is_none());
        let list = past.list();
        assert_eq!(list.len(), ENTRIES_MAX);
        let newest = list.last().expect("there are some");
        let expected = (ENTRIES_MAX as u64 + 2, 7, &b"k"[..]);
        assert_eq!((newest.txn, newest.wait_for_txn, &newest.key[..]), expected);
        assert!(newest.resource_group_tag.is_empty());
        assert_eq!(list[0].txn, 3, "the oldest make room");
    }
}
