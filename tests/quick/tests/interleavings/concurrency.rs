//! Reads against commits that choose their own timestamp: either the read sees the lock, or the commit is above it.

use bytes::Bytes;
use shuttle::sync::atomic::{AtomicBool, Ordering};
use shuttle::thread;
use skerry_proto::metapb;
use skerry_proto::types::Ts;

use crate::in_any_order;
use crate::kv::mvcc::{Key, Lock, LockKind, ReadRules};
use crate::kv::txn::timestamps::concurrency::ConcurrencyManager;
use crate::raftstore::engine::keys::data_range;
use crate::raftstore::message::external::ReadGuard;

fn lock(user: &[u8], start: u64) -> (Key, Lock) {
    let primary = Bytes::copy_from_slice(user);
    let lock = Lock::new(LockKind::Put, primary, Ts::from(start), 0);
    (Key::from_user_key(user), Lock { use_async_commit: true, ..lock })
}

/// `admits` is a read's check before it takes its view. It returns false if a lock blocks the read.
fn no_read_misses_a_commit_below_it(admits: fn(&ConcurrencyManager, Ts) -> bool) {
    in_any_order(move || {
        let concurrency = ConcurrencyManager::new();
        let written = AtomicBool::new(false);
        let read_at = Ts::from(20);

        thread::scope(|scope| {
            let missed =
                scope.spawn(|| admits(&concurrency, read_at) && !written.load(Ordering::SeqCst));
            let committed = scope.spawn(|| {
                let locks = vec![lock(b"a", 10), lock(b"b", 10)];
                let published = concurrency.publish(locks, Ts::from(11), Ts::ZERO);
                let published = published.expect("its client allows any timestamp");
                written.store(true, Ordering::SeqCst);
                published.min_commit_ts()
            });

            // An older read must not lower `max_ts`.
            let _ = admits(&concurrency, Ts::from(15));

            // Another commit is refused as too early, and must remove only its own locks.
            let refused = concurrency.publish(vec![lock(b"c", 12)], Ts::from(13), Ts::from(12));
            assert!(refused.is_none());

            let missed = missed.join();
            let committed = committed.join();
            let committed = committed.expect("it ends");
            assert!(!missed.expect("it ends") || committed > read_at, "missed at {committed:?}");
        });
    });
}

#[test]
fn a_read_of_a_key_meets_the_lock_or_lies_below_the_commit() {
    no_read_misses_a_commit_below_it(|concurrency, ts| {
        concurrency.raise_max_ts(ts);
        concurrency.check_key(&Key::from_user_key(b"b"), &ReadRules::at(ts)).is_ok()
    });
}

#[test]
fn a_read_of_a_range_meets_the_lock_or_lies_below_the_commit() {
    no_read_misses_a_commit_below_it(|concurrency, ts| {
        concurrency.raise_max_ts(ts);
        let range = data_range(b"", b"");
        concurrency.check_range(&range, &ReadRules::at(ts)).is_ok()
    });
}

#[test]
fn a_read_at_another_replica_waits_for_the_lock_or_lies_below_the_commit() {
    no_read_misses_a_commit_below_it(|concurrency, ts| {
        concurrency.prepare(&metapb::Region::default(), ts.get())
    });
}
