//! Lock wait queues: releasing a lock wakes one waiter, which wakes the next.

use std::sync::Arc;

use bytes::Bytes;
use shuttle::future::block_on;
use shuttle::thread;
use skerry_proto::types::Ts;

use crate::kv::mvcc::Key;
use crate::kv::txn::error::WaitEdge;
use crate::kv::txn::lock_waits::{LockTurn, LockWait, LockWaits};
use crate::sync::Mutex;
use crate::{in_any_order, poll_once};

/// A key and its lock holder. The mutex stands in for the latch.
struct Locked {
    key: Key,
    holder: Mutex<Option<Ts>>,
}

impl Locked {
    fn new(user: &[u8]) -> Locked {
        Locked { key: Key::from_user_key(user), holder: Mutex::new(None) }
    }

    /// Runs one request as the executor does. Returns `None` if it got the lock.
    fn ask(
        &self,
        waits: &Arc<LockWaits>,
        asks: Ts,
        turn: Option<LockTurn>,
    ) -> Result<Option<LockWait>, Vec<WaitEdge>> {
        let mut latched = self.holder.lock();
        let wait = match *latched {
            Some(holder) => Some(waits.enqueue(&self.key, holder, asks, &Bytes::new())?),
            None => None,
        };

        let holder = *latched.get_or_insert(asks);
        drop(latched);

        if let Some(turn) = turn {
            turn.end_with_holder(holder);
        }
        Ok(wait)
    }

    /// Retries until it has the lock, or returns the deadlock cycle.
    fn lock(&self, waits: &Arc<LockWaits>, asks: Ts) -> Result<(), Vec<WaitEdge>> {
        let mut turn = None;
        while let Some(wait) = self.ask(waits, asks, turn.take())? {
            turn = Some(block_on(wait.turn()));
        }
        Ok(())
    }

    fn unlock(&self, waits: &Arc<LockWaits>) {
        *self.holder.lock() = None;
        waits.wake(&self.key);
    }
}

#[test]
fn every_transaction_that_waits_gets_its_turn() {
    in_any_order(|| {
        let waits = LockWaits::new();
        let locked = Locked::new(b"k");

        thread::scope(|scope| {
            for ts in [10, 20, 30] {
                let waits = &waits;
                let locked = &locked;
                scope.spawn(move || {
                    assert_eq!(locked.lock(waits, Ts::from(ts)), Ok(()), "there is no cycle");
                    locked.unlock(waits);
                });
            }

            // This request is cancelled, possibly just as its turn comes.
            match locked.ask(&waits, Ts::from(5), None) {
                Ok(Some(wait)) => drop(poll_once(wait.turn())),
                Ok(None) => locked.unlock(&waits),
                Err(cycle) => panic!("there is no cycle: {cycle:?}"),
            }
        });

        assert_eq!(waits.waiter_count(), 0);
    });
}

#[test]
fn a_deadlock_of_two_transactions_is_detected() {
    in_any_order(|| {
        let waits = LockWaits::new();
        let keys = [Locked::new(b"a"), Locked::new(b"b")];

        thread::scope(|scope| {
            for (ts, first, second) in [(10, 0, 1), (20, 1, 0)] {
                let waits = &waits;
                let keys = &keys;
                let ts = Ts::from(ts);
                scope.spawn(move || {
                    assert_eq!(keys[first].lock(waits, ts), Ok(()), "it has nothing yet");
                    if keys[second].lock(waits, ts).is_ok() {
                        keys[second].unlock(waits);
                    }
                    keys[first].unlock(waits);
                });
            }
        });

        assert_eq!(waits.waiter_count(), 0);
    });
}
