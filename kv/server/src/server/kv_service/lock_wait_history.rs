//! Recently finished lock waits, for diagnosing slow transactions (`GetLockWaitHistory`). Only the newest are kept, and
//! no decision depends on them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_base::time::{Clock, MonotonicTime, SystemClock};
use skerry_proto::deadlock::WaitForEntry;
use skerry_proto::types::Ts;
use skerry_storage::txn::error::{Error, WaitEdge};

/// The number of waits that are kept.
const ENTRIES_MAX: usize = 512;
/// The size limit of a wait's resource group tag. Longer tags are dropped, since clients control their size.
const TAG_BYTES_MAX: usize = 1_024;

/// A store's lock wait history.
#[derive(Default)]
pub(super) struct LockWaitHistory {
    entries: Mutex<VecDeque<WaitForEntry>>,
}

/// A wait in progress. Dropping it adds the wait to the history.
pub(super) struct LockWaitGuard {
    edge: WaitEdge,
    started_at: MonotonicTime,
    history: Arc<LockWaitHistory>,
}

impl LockWaitHistory {
    /// Starts timing a wait. Returns `None` unless `locked_error` is a lock conflict.
    pub(super) fn begin(
        self: &Arc<Self>,
        waiter: Ts,
        locked_error: &Error,
        tag: &Bytes,
    ) -> Option<LockWaitGuard> {
        let Error::Locked { key, lock, .. } = locked_error else { return None };

        // Copy the tag, because a slice would keep the whole request in memory.
        let tag =
            if tag.len() > TAG_BYTES_MAX { Bytes::new() } else { Bytes::copy_from_slice(tag) };
        let edge = WaitEdge { waiter, holder: lock.start_ts, key: key.clone(), tag, waited_ms: 0 };
        Some(LockWaitGuard { edge, started_at: SystemClock.monotonic(), history: Arc::clone(self) })
    }

    /// Returns the waits, oldest first.
    pub(super) fn list(&self) -> Vec<WaitForEntry> {
        self.entries.lock().iter().cloned().collect()
    }
}

impl Drop for LockWaitGuard {
    fn drop(&mut self) {
        let waited_ms = SystemClock.monotonic().saturating_sub(self.started_at).as_millis();
        self.edge.waited_ms = u64::try_from(waited_ms).unwrap_or(u64::MAX);
        let entry = self.edge.to_wire();

        let mut entries = self.history.entries.lock();
        if entries.len() == ENTRIES_MAX {
            entries.pop_front();
        }
        entries.push_back(entry);
    }
}

#[cfg(test)]
mod tests {
    use skerry_storage::mvcc::{Key, Lock, LockKind};

    use super::*;

    #[test]
    fn lock_wait_history_keeps_the_newest_entries_and_drops_long_tags() {
        let history = Arc::<LockWaitHistory>::default();
        let lock = Lock::new(LockKind::Put, Bytes::from("k"), Ts::from(7), 1_000);
        let locked = Error::locked(&Key::from_user_key(b"k"), &lock);

        for waiter in 0..ENTRIES_MAX as u64 + 3 {
            let waiting = history.begin(Ts::from(waiter), &locked, &Bytes::from(vec![1; 2_000]));
            assert!(waiting.is_some());
        }
        assert!(
            history.begin(Ts::from(1), &Error::Invalid(String::new()), &Bytes::new()).is_none()
        );

        let list = history.list();
        assert_eq!(list.len(), ENTRIES_MAX);
        let newest = list.last().expect("there are some");
        let expected = (ENTRIES_MAX as u64 + 2, 7, &b"k"[..]);
        assert_eq!((newest.txn, newest.wait_for_txn, &newest.key[..]), expected);
        assert!(newest.resource_group_tag.is_empty());
        assert_eq!(list[0].txn, 3, "the oldest make room");
    }
}
