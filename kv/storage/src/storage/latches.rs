//! Latches: per-key mutual exclusion for read-modify-write requests.
//!
//! A compare-and-swap reads before it writes, as does nearly every transactional command. No other such request may
//! touch the key in between, so each first takes the latches of all its keys:
//!
//! 1. [`Latches::acquire`] appends the request to the queue of each key, all under one mutex. Any two requests thus
//!    have the same order in every queue they share, and cannot deadlock.
//! 2. A request holds its latches once it is first in all its queues. Until then its future is pending; no thread
//!    blocks.
//! 3. Dropping the [`Latch`], even while it still waits, removes it from all queues and wakes the requests that are now
//!    first in all of theirs.
//!
//! Queues are FIFO. A key without a queue costs nothing, so memory is proportional to the requests in progress.
//!
//! A request for a *range* ([`Latches::acquire_range`]) joins every existing queue in the range, and is put first in
//! each queue created there later. Range requests first wait for each other in an extra queue, so only one at a time
//! is in the queues of keys. Otherwise thousands of them would multiply the cost of a large write.
//!
//! A *latch* is in memory and lasts for one request; a *lock* is Percolator's and is stored on disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures_channel::oneshot;
use parking_lot::Mutex;
use skerry_raftstore::engine::KeyRange;

use super::stages::{Stage, wait_in_stage};

/// The key of the queue shared by range requests. No data key is empty.
const RANGE_QUEUE_KEY: Bytes = Bytes::new();

/// A latch table. A store has one for raw requests and one for transactions, whose keys are disjoint.
#[derive(Default)]
pub struct Latches {
    /// Never held across an await, a send or an engine read.
    queues: Mutex<Queues>,
}

/// **Invariant.** A ticket is in `waiting` if and only if it is not first in all its queues. No queue is empty. The
/// ticket of `range` is in every queue within its range.
#[derive(Default)]
struct Queues {
    /// The ticket of the next request. Tickets ascend and are never reused.
    next_ticket: u64,
    /// Each key's queue of tickets, in arrival order.
    by_key: BTreeMap<Bytes, VecDeque<u64>>,
    /// Requests that do not hold their latches yet.
    waiting: BTreeMap<u64, Waiter>,
    /// The ticket and range of the one range request that has joined the queues of keys, whether waiting or granted.
    range: Option<(u64, KeyRange)>,
}

struct Waiter {
    /// The number of queues in which this request is not first.
    blocked_queues: usize,
    /// Fires when the request is first in all its queues.
    granted: oneshot::Sender<()>,
}

impl Latches {
    pub fn new() -> Arc<Latches> {
        Arc::new(Latches::default())
    }

    /// Waits until the latches of all `keys` are free and holds them. A key may be named more than
    /// once.
    pub async fn acquire(self: &Arc<Self>, keys: impl IntoIterator<Item = Bytes>) -> Latch {
        let keys: BTreeSet<Bytes> = keys.into_iter().collect();
        let (latch, granted) = self.enqueue(LatchTarget::Keys(keys));
        wait_until_granted(latch, granted).await
    }

    /// Latches all keys in `range`, including keys that have no queue yet.
    pub async fn acquire_range(self: &Arc<Self>, range: KeyRange) -> Latch {
        let _range_queue_latch = Box::new(self.acquire([RANGE_QUEUE_KEY]).await);
        let (latch, granted) = self.enqueue(LatchTarget::Range { range, _range_queue_latch });
        wait_until_granted(latch, granted).await
    }

    /// Whether any range is latched or waited for.
    pub fn has_ranges(&self) -> bool {
        self.queues.lock().by_key.contains_key(&RANGE_QUEUE_KEY)
    }

    /// How many keys are latched or waited for.
    pub fn key_count(&self) -> usize {
        self.queues.lock().by_key.len()
    }

    /// Joins all queues atomically. If a receiver is returned, the latch is held only once it fires.
    fn enqueue(self: &Arc<Self>, target: LatchTarget) -> (Latch, Option<oneshot::Receiver<()>>) {
        let mut queues = self.queues.lock();
        let ticket = queues.next_ticket;
        queues.next_ticket += 1;

        let blocked_queues = match &target {
            LatchTarget::Keys(keys) => queues.join_all(ticket, keys),
            LatchTarget::Range { range, .. } => {
                let keys = queues.keys_in(range);
                let blocked_queues = queues.join_all(ticket, &keys);
                let previous = queues.range.replace((ticket, range.clone()));
                assert!(
                    previous.is_none(),
                    "only one range request at a time joins the queues of keys"
                );
                blocked_queues
            }
        };

        let receiver = if blocked_queues > 0 {
            let (granted, receiver) = oneshot::channel();
            queues.waiting.insert(ticket, Waiter { blocked_queues, granted });
            Some(receiver)
        } else {
            None
        };
        drop(queues);

        (Latch { latches: self.clone(), ticket, target }, receiver)
    }

    /// Removes a request from all its queues, and wakes the requests that it was the last to block.
    fn release(&self, ticket: u64, target: &LatchTarget) {
        let mut queues = self.queues.lock();
        queues.waiting.remove(&ticket);
        let unblocked: Vec<_> = match target {
            LatchTarget::Keys(keys) => {
                keys.iter().filter_map(|key| queues.leave(ticket, key)).collect()
            }
            LatchTarget::Range { range, .. } => {
                queues.range = None;
                let keys = queues.keys_in(range);
                keys.iter().filter_map(|key| queues.leave(ticket, key)).collect()
            }
        };
        drop(queues);

        for granted in unblocked {
            // If the waiter was just cancelled, dropping its latch wakes the next one.
            let _ = granted.send(());
        }
    }
}

impl Queues {
    /// Appends `ticket` to the queues of all `keys`. Returns the number of queues in which it is not first.
    fn join_all<'a>(&mut self, ticket: u64, keys: impl IntoIterator<Item = &'a Bytes>) -> usize {
        let mut blocked_queues = 0;
        for key in keys {
            if self.join(ticket, key) {
                blocked_queues += 1;
            }
        }
        blocked_queues
    }

    /// Appends `ticket` to the queue of `key`. Returns whether another request is ahead of it.
    fn join(&mut self, ticket: u64, key: &Bytes) -> bool {
        // A new queue starts with the range request that covers its key.
        let covering = self
            .range
            .iter()
            .filter(|(_, range)| range_covers(range, key))
            .map(|(ticket, _)| *ticket);
        let queue = self.by_key.entry(key.clone()).or_insert_with(|| covering.collect());
        queue.push_back(ticket);
        queue.len() > 1
    }

    /// Returns the keys of the queues that a range request belongs in.
    fn keys_in(&self, range: &KeyRange) -> Vec<Bytes> {
        self.by_key
            .range(range.start.clone()..)
            .map(|(key, _)| key)
            .filter(|key| **key != RANGE_QUEUE_KEY)
            .take_while(|key| range.contains(key))
            .cloned()
            .collect()
    }

    /// Removes `ticket` from the queue of `key`. Returns the waiter that is now first in all its queues, if any.
    fn leave(&mut self, ticket: u64, key: &Bytes) -> Option<oneshot::Sender<()>> {
        let queue = self.by_key.get_mut(key).expect("a latch is in the queue of each of its keys");
        let index = queue.binary_search(&ticket).expect("tickets ascend");
        queue.remove(index);
        let Some(&next) = queue.front() else {
            self.by_key.remove(key);
            return None;
        };

        // Only the departure of the first request unblocks another.
        if index > 0 {
            return None;
        }

        let waiter = self.waiting.get_mut(&next).expect("a request behind another one is waiting");
        waiter.blocked_queues -= 1;
        if waiter.blocked_queues > 0 {
            return None;
        }
        self.waiting.remove(&next).map(|waiter| waiter.granted)
    }
}

async fn wait_until_granted(latch: Latch, granted: Option<oneshot::Receiver<()>>) -> Latch {
    if let Some(granted) = granted {
        wait_in_stage(Stage::Latch, granted)
            .await
            .expect("a waiter is only removed with its latch, which is held here");
    }
    latch
}

fn range_covers(range: &KeyRange, key: &Bytes) -> bool {
    *key != RANGE_QUEUE_KEY && range.contains(key)
}

/// A request's latches, or its position in their queues. Released on drop.
pub struct Latch {
    latches: Arc<Latches>,
    ticket: u64,
    target: LatchTarget,
}

enum LatchTarget {
    Keys(BTreeSet<Bytes>),
    /// A range request also holds the latch of [`RANGE_QUEUE_KEY`], which is released after those of the keys.
    Range {
        range: KeyRange,
        _range_queue_latch: Box<Latch>,
    },
}

impl Latch {
    /// Releases the latches of some of this request's keys, and keeps the others. The request must hold them all.
    pub fn release_keys(&mut self, released: BTreeSet<Bytes>) {
        if released.is_empty() {
            return;
        }

        let LatchTarget::Keys(keys) = &mut self.target else {
            unreachable!("a range is released as a whole");
        };
        keys.retain(|key| !released.contains(key));
        self.latches.release(self.ticket, &LatchTarget::Keys(released));
    }
}

impl Drop for Latch {
    fn drop(&mut self) {
        self.latches.release(self.ticket, &self.target);
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    type Waiting = Pin<Box<dyn Future<Output = Latch>>>;

    fn request(latches: &Arc<Latches>, keys: &[&'static str]) -> Waiting {
        let latches = latches.clone();
        let keys: Vec<Bytes> = keys.iter().map(|key| Bytes::from_static(key.as_bytes())).collect();
        Box::pin(async move { latches.acquire(keys).await })
    }

    fn poll(waiting: &mut Waiting) -> Option<Latch> {
        match waiting.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(latch) => Some(latch),
            Poll::Pending => None,
        }
    }

    #[test]
    fn waiters_are_served_in_order_and_other_keys_do_not_wait() {
        let latches = Latches::new();
        let mut a = request(&latches, &["k"]);
        let mut b = request(&latches, &["k"]);
        let mut c = request(&latches, &["k"]);

        let first = poll(&mut a).expect("the key is free");
        assert!(poll(&mut b).is_none() && poll(&mut c).is_none());
        assert!(poll(&mut request(&latches, &["other"])).is_some());

        drop(first);
        assert!(poll(&mut c).is_none(), "b came before c");
        let second = poll(&mut b).expect("its turn");

        drop(second);
        assert!(poll(&mut c).is_some());
        assert_eq!(latches.key_count(), 0);
    }

    #[test]
    fn requests_for_the_same_keys_in_different_orders_do_not_deadlock() {
        let latches = Latches::new();
        let mut one = request(&latches, &["x", "y"]);
        let mut two = request(&latches, &["y", "x", "y"]);
        let held = poll(&mut one).expect("the keys are free");
        assert!(poll(&mut two).is_none());
        drop(held);
        assert!(poll(&mut two).is_some());
    }

    #[test]
    fn a_request_that_waits_for_two_holders_proceeds_when_both_have_released() {
        let latches = Latches::new();
        let x = poll(&mut request(&latches, &["x"])).expect("free");
        let y = poll(&mut request(&latches, &["y"])).expect("free");
        let mut both = request(&latches, &["x", "y"]);
        assert!(poll(&mut both).is_none());
        drop(x);
        assert!(poll(&mut both).is_none());
        drop(y);
        assert!(poll(&mut both).is_some());
    }

    #[test]
    fn a_waiter_that_gives_up_lets_the_next_one_go() {
        let latches = Latches::new();
        let held = poll(&mut request(&latches, &["x"])).expect("free");
        let mut impatient = request(&latches, &["x", "y"]);
        let mut remaining = request(&latches, &["y"]);
        assert!(poll(&mut impatient).is_none());
        assert!(poll(&mut remaining).is_none(), "an earlier waiter wants y");
        drop(impatient);
        assert!(poll(&mut remaining).is_some());
        assert!(latches.queues.lock().waiting.is_empty(), "nothing is left of one that gave up");
        drop(held);
        assert_eq!(latches.key_count(), 0);
    }

    fn request_range(latches: &Arc<Latches>, start: &str, end: &str) -> Waiting {
        let range = KeyRange::new(start.to_string(), end.to_string());
        let latches = latches.clone();
        Box::pin(async move { latches.acquire_range(range).await })
    }

    #[test]
    fn a_range_latch_waits_for_earlier_requests_and_blocks_later_ones() {
        let latches = Latches::new();
        let mut b = request(&latches, &["b"]);
        let mut other = request(&latches, &["x"]);
        let held = poll(&mut b).expect("free");
        let _other = poll(&mut other).expect("free");

        let mut range = request_range(&latches, "a", "d");
        assert!(poll(&mut range).is_none());

        let mut late = request(&latches, &["c"]);
        let mut outside = request(&latches, &["d"]);
        assert!(poll(&mut late).is_none(), "it came after the range");
        assert!(poll(&mut outside).is_some());

        let mut second = request_range(&latches, "c", "e");
        assert!(poll(&mut second).is_none());

        drop(held);
        let all = poll(&mut range).expect("no key in the range is held any more");
        assert!(poll(&mut late).is_none() && poll(&mut second).is_none());

        drop(all);
        assert!(poll(&mut second).is_none(), "the late one came before it");
        drop(poll(&mut late).expect("its turn"));
        assert!(poll(&mut second).is_some());

        drop(_other);
        assert_eq!(latches.key_count(), 0);
    }

    #[test]
    fn waiting_ranges_add_nothing_to_the_queues_of_keys() {
        let latches = Latches::new();
        let mut ranges: Vec<_> = (0..100).map(|_| request_range(&latches, "", "")).collect();
        let held: Vec<_> = ranges.iter_mut().filter_map(poll).collect();
        let mut key = request(&latches, &["k"]);
        assert!(held.len() == 1 && poll(&mut key).is_none());
        assert_eq!(latches.queues.lock().by_key[&b"k"[..]].len(), 2);
    }

    proptest! {
        /// For any order of requests, grants and drops: no key has two holders, no request starves, and each key is
        /// granted in FIFO order, except to ranges that had to wait for each other.
        #[test]
        fn every_latch_request_is_eventually_granted_in_order(
            wants in vec((btree_set(0_usize..4, 1..4), 0..5), 1..20),
            drops in vec(0_usize..1_000, 60),
        ) {
            const KEYS: [&str; 4] = ["a", "b", "c", "d"];
            let latches = Latches::new();
            let mut waiting: Vec<(usize, Waiting)> = Vec::new();
            let mut held: Vec<(usize, Latch)> = Vec::new();
            let mut granted_by_key: BTreeMap<usize, usize> = BTreeMap::new();

            // One in five wants all keys from its first to its last.
            let wants = wants.into_iter().map(|(keys, kind)| match (kind, keys.first(), keys.last()) {
                (0, Some(first), Some(last)) => ((*first..last + 1).collect::<BTreeSet<_>>(), true),
                _ => (keys, false),
            });
            let wants: Vec<_> = wants.collect();

            for (number, (keys, is_range)) in wants.iter().enumerate() {
                let keys: Vec<_> = keys.iter().map(|key| KEYS[*key]).collect();
                let mut future = if *is_range {
                    request_range(&latches, keys[0], &format!("{}0", keys[keys.len() - 1]))
                } else {
                    request(&latches, &keys)
                };
                match poll(&mut future) {
                    Some(latch) => held.push((number, latch)),
                    None => waiting.push((number, future)),
                }
            }

            let mut drops = drops.into_iter();
            loop {
                for (number, _) in &held {
                    for key in &wants[*number].0 {
                        let owners = held.iter().filter(|(other, _)| wants[*other].0.contains(key));
                        prop_assert_eq!(owners.count(), 1);
                        if wants[*number].1 && wants[..*number].iter().any(|earlier| earlier.1) {
                            continue;
                        }
                        let last = granted_by_key.insert(*key, *number).unwrap_or(0);
                        prop_assert!(last <= *number, "{number} overtook {last} on key {key}");
                    }
                }

                if held.is_empty() {
                    break;
                }

                let chosen = drops.next().unwrap_or(0) % held.len();
                held.remove(chosen);
                let mut still = Vec::new();
                for (number, mut future) in waiting {
                    match poll(&mut future) {
                        Some(latch) => held.push((number, latch)),
                        None => still.push((number, future)),
                    }
                }
                waiting = still;
            }

            prop_assert!(waiting.is_empty(), "{} requests were forgotten", waiting.len());
            prop_assert_eq!(latches.key_count(), 0);
        }
    }
}
