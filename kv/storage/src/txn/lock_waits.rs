//! Wait queues for pessimistic lock requests that are blocked by another transaction's lock.
//!
//! 1. A blocked request joins the key's queue ([`LockWaits::enqueue`]) while it still holds the key's latch. Removing
//!    the lock needs the latch too, so the wake-up cannot be missed.
//! 2. When the lock is released, the *oldest* transaction in the queue gets the [`LockTurn`] and retries its request,
//!    with all checks. The others keep waiting.
//! 3. Until that turn ends, new requests leave the key alone ([`LockWaits::end_of_turn`]), although it is free.
//! 4. If the waiter gets the lock, or a prewrite got there first, the queue waits for the new holder. Otherwise (a
//!    conflict, an error, a disconnected client) the turn is dropped, which passes it to the next waiter. After a
//!    conflict the executor may first keep it for the transaction's retry ([`LockWaits::reclaim_turn`]).
//!
//! # Deadlocks
//!
//! The queues form a wait-for graph, with an edge from each waiter to the key's holder. A wait that would close a cycle
//! is rejected with that cycle. This misses cycles that span stores, or that form when a lock changes hands. The
//! cluster's detector finds those ([`DeadlockWatcher`], [`super::deadlock_reporter`]), so a wait ends with either a
//! turn or a deadlock ([`LockWait::turn_or_deadlock`]).
//!
//! A [limited client](skerry_base::key_scope) can lock and wait at its own keys under any start timestamps. So a cycle
//! counts only if the same limited clients may use all its keys. Otherwise it could be forged, and its error would show
//! the keys of others.
//!
//! On a shared lock, the queue waits for the oldest holder, then the next. A cycle through a younger holder is found
//! once the older ones have finished; the waiter could not have proceeded before then anyway.
//!
//! **Invariant.** A waiter is either in its queue or has been sent its turn. A turn is either kept or passed on.
//! Checked by `every_transaction_that_waits_gets_its_turn` and `a_waiter_that_gives_up_leaves_its_turn_to_the_next`.
//!
//! The queues have no clock. The caller decides how long to wait, and leaves the queue by dropping its
//! wait.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures_channel::oneshot;
use parking_lot::Mutex;
use skerry_base::key_scope::KeyScopes;
use skerry_proto::types::Ts;

use super::error::WaitEdge;
use crate::mvcc::Key;
use crate::planted::planted_bug;

/// All wait queues of a store.
#[derive(Default)]
pub struct LockWaits {
    /// Never held across an await or a send.
    queues: Mutex<WaitQueues>,
}

/// The wait queues, indexed both by key and by waiting transaction.
///
/// **Invariant.** No queue is empty, and `waits` lists exactly the waiters in the queues.
#[derive(Default)]
struct WaitQueues {
    /// The ticket of the next wait. Tickets are never reused.
    next_ticket: u64,
    by_key: BTreeMap<Key, WaitQueue>,
    /// The key and tag of each wait, by transaction and ticket. A transaction may wait for many keys.
    waits: BTreeMap<WaitId, (Key, Bytes)>,
    /// The waits that request a shared lock.
    shared_waits: BTreeSet<WaitId>,
    scopes: KeyScopes,
    /// The latest turn of each key, until it ends. An earlier turn that is still in use is not passed on.
    turns: BTreeMap<Key, OpenTurn>,
    /// Recent transactions whose turn has ended with a conflict.
    conflicted: BTreeSet<Ts>,
}

/// The most transactions that are remembered for their conflicts.
const CONFLICTED_MAX: usize = 4_096;

/// A turn that has not ended.
struct OpenTurn {
    id: WaitId,
    /// The new requests that wait for its end. Dropping a sender wakes its request.
    newcomers: Vec<oneshot::Sender<()>>,
}

/// Identifies a wait by the start timestamp of its transaction and its ticket, so older transactions sort first.
type WaitId = (Ts, u64);

/// The requests that wait for one key.
struct WaitQueue {
    user_key: Bytes,
    /// The last known holder of the lock.
    holder: Ts,
    /// The limited clients that may use the key.
    clients: Vec<usize>,
    /// The channel that wakes each waiter, oldest transaction first.
    waiters: BTreeMap<WaitId, oneshot::Sender<LockTurn>>,
}

impl WaitQueue {
    /// Returns the edge from `waiter` to the holder of this queue's key.
    fn edge(&self, waiter: Ts, tag: &Bytes) -> WaitEdge {
        let key = self.user_key.clone();
        WaitEdge { waiter, holder: self.holder, key, tag: tag.clone(), waited_ms: 0 }
    }
}

impl LockWaits {
    pub fn new() -> Arc<LockWaits> {
        Arc::new(LockWaits::default())
    }

    /// Sets the key scopes of the limited clients. Must be called before the first wait.
    pub fn set_scopes(&self, scopes: KeyScopes) {
        self.queues.lock().scopes = scopes;
    }

    /// Queues `waiter` for `key`, which `holder` has locked. If that would close a cycle, returns the cycle instead,
    /// starting with this edge. The caller must hold the key's latch.
    pub fn enqueue(
        self: &Arc<Self>,
        key: &Key,
        holder: Ts,
        waiter: Ts,
        tag: &Bytes,
    ) -> Result<LockWait, Vec<WaitEdge>> {
        let mut queues = self.queues.lock();
        // The lock may have gone to a transaction that never queued. Correct the graph before searching it.
        if let Some(queue) = queues.by_key.get_mut(key) {
            queue.holder = holder;
        }

        let user_key = key.user_key().unwrap_or_default();
        let clients = queues.scopes.clients_for_key(&user_key);
        if let Some(mut cycle) = queues.find_path(holder, waiter, &clients) {
            let closing_edge =
                WaitEdge { waiter, holder, key: user_key, tag: tag.clone(), waited_ms: 0 };
            cycle.insert(0, closing_edge);
            return Err(cycle);
        }

        let id = (waiter, queues.next_ticket);
        queues.next_ticket += 1;
        let (sender, turn) = oneshot::channel();
        let queue = queues.by_key.entry(key.clone()).or_insert_with(|| WaitQueue {
            user_key,
            holder,
            clients,
            waiters: BTreeMap::new(),
        });
        queue.waiters.insert(id, sender);
        queues.waits.insert(id, (key.clone(), tag.clone()));
        drop(queues);

        Ok(LockWait { turn, deadlock: None, guard: QueueGuard { waits: self.clone(), id } })
    }

    /// Gives the oldest waiter its turn. Called when the lock on `key` is released, before its latch is.
    pub fn wake(self: &Arc<Self>, key: &Key) {
        let holder = self.holder(key);
        self.wake_next(key, holder.unwrap_or(Ts::ZERO), None);
    }

    /// Gives the oldest waiter for `key` its turn, after transaction `released_by` has unlocked the key. If the turn
    /// `dropped` is being passed on, it must still be the key's latest.
    fn wake_next(self: &Arc<Self>, key: &Key, released_by: Ts, dropped: Option<WaitId>) {
        let mut queues = self.queues.lock();
        if dropped.is_some_and(|id| !queues.is_latest_turn(key, id)) {
            return;
        }
        queues.turns.remove(key);

        let Some(queue) = queues.by_key.get_mut(key) else { return };
        let id = *queue.waiters.keys().next().expect("no queue is empty");
        // The rest now wait for the woken transaction. An edge to the old holder could cause a false deadlock, if that
        // holder goes on to request one of their keys.
        (queue.holder, _) = id;
        let sender = queues.leave(id).expect("the oldest waiter is in its queue");
        queues.turns.insert(key.clone(), OpenTurn { id, newcomers: Vec::new() });

        // Unlock before sending: a turn that cannot be delivered is dropped, which calls this function again.
        drop(queues);
        let turn = LockTurn { waits: self.clone(), id, key: Some(key.clone()), released_by };
        // If the waiter has just left, the turn comes back in the error, and dropping it passes it on.
        let _ = sender.send(turn);
    }

    /// If it is a waiter's turn for one of `keys`, returns a receiver that completes when that turn ends. The caller
    /// must hold the latches of `keys`.
    pub fn end_of_turn(&self, keys: &[Key]) -> Option<oneshot::Receiver<()>> {
        let mut queues = self.queues.lock();
        let key = keys.iter().find(|key| queues.turns.contains_key(key))?;
        let (sender, end) = oneshot::channel();
        queues.turns.get_mut(key)?.newcomers.push(sender);
        Some(end)
    }

    /// Takes over the turn that is kept for transaction `start_ts` at one of `keys`, if there is one.
    pub fn reclaim_turn<'a>(
        self: &Arc<Self>,
        keys: impl IntoIterator<Item = &'a Key>,
        start_ts: Ts,
    ) -> Option<LockTurn> {
        let mut queues = self.queues.lock();
        let is_own = |turn: &OpenTurn| matches!(turn.id, (waiter, _) if waiter == start_ts);
        let key = keys.into_iter().find(|key| queues.turns.get(key).is_some_and(is_own))?;

        // With a new ticket, the kept turn is no longer the latest.
        let id = (start_ts, queues.next_ticket);
        queues.next_ticket += 1;
        queues.turns.get_mut(key)?.id = id;
        Some(LockTurn { waits: self.clone(), id, key: Some(key.clone()), released_by: Ts::ZERO })
    }

    /// Records that the turn of transaction `start_ts` has ended with a conflict. Returns whether an earlier one has.
    pub fn record_conflict(&self, start_ts: Ts) -> bool {
        let conflicted = &mut self.queues.lock().conflicted;
        let is_first = conflicted.insert(start_ts);
        if conflicted.len() > CONFLICTED_MAX {
            conflicted.pop_first();
        }
        !is_first
    }

    /// Returns the current wait-for edges, oldest waiter first. The duplicate of a request that has its turn is still
    /// queued, but waits for no other transaction.
    pub fn edges(&self) -> Vec<WaitEdge> {
        let queues = self.queues.lock();
        let waits = queues.waits.iter();
        let waits = waits.filter(|((waiter, _), (key, _))| queues.by_key[key].holder != *waiter);
        waits.map(|(&(waiter, _), (key, tag))| queues.by_key[key].edge(waiter, tag)).collect()
    }

    /// Returns the holder of `key`, or `None` if no request waits for it.
    fn holder(&self, key: &Key) -> Option<Ts> {
        self.queues.lock().by_key.get(key).map(|queue| queue.holder)
    }

    /// Whether any request is waiting for an exclusive lock on `key`.
    pub fn has_exclusive_waiter(&self, key: &Key) -> bool {
        let queues = self.queues.lock();
        let Some(queue) = queues.by_key.get(key) else { return false };
        queue.waiters.keys().any(|id| !queues.shared_waits.contains(id))
    }

    /// The number of waiting requests.
    pub fn waiter_count(&self) -> usize {
        self.queues.lock().waits.len()
    }
}

impl WaitQueues {
    fn is_latest_turn(&self, key: &Key, id: WaitId) -> bool {
        self.turns.get(key).is_some_and(|turn| turn.id == id)
    }

    /// Removes a waiter from its queue. Returns the channel that wakes it, or `None` if it had already left.
    fn leave(&mut self, id: WaitId) -> Option<oneshot::Sender<LockTurn>> {
        let (key, _) = self.waits.remove(&id)?;
        let queue = self.by_key.get_mut(&key).expect("a registered waiter is in its queue");
        let sender = queue.waiters.remove(&id);
        assert!(sender.is_some(), "a registered waiter is missing from its queue");
        if queue.waiters.is_empty() {
            self.by_key.remove(&key);
        }
        sender
    }

    /// Returns the shortest path of wait-for edges from one transaction to another, over keys of these `clients`.
    fn find_path(&self, from: Ts, to: Ts, clients: &[usize]) -> Option<Vec<WaitEdge>> {
        let waits_of = |waiter: Ts| {
            let waits = self.waits.range((waiter, 0)..=(waiter, u64::MAX));
            waits.filter_map(move |(_id, (key, tag))| {
                let queue = &self.by_key[key];
                planted_bug!(DeadlockEdgeForgotten if queue.waiters.keys().next() != Some(_id), return None);
                (queue.clients == clients).then_some((queue.holder, (queue, waiter, tag)))
            })
        };

        let path = shortest_path(from, to, waits_of)?;
        Some(path.into_iter().map(|(queue, waiter, tag)| queue.edge(waiter, tag)).collect())
    }
}

/// Returns the edges of the shortest path from one transaction to another in a wait-for graph. `waits_of` returns the
/// edges from a waiter, each with its holder.
pub(super) fn shortest_path<E, I: Iterator<Item = (Ts, E)>>(
    from: Ts,
    to: Ts,
    waits_of: impl Fn(Ts) -> I,
) -> Option<Vec<E>> {
    // Breadth-first search, recording the waiter and the edge by which each transaction was reached.
    let mut reached: BTreeMap<Ts, (Ts, E)> = BTreeMap::new();
    let mut frontier = VecDeque::from([from]);
    while let Some(waiter) = frontier.pop_front() {
        for (holder, edge) in waits_of(waiter) {
            if holder != from && !reached.contains_key(&holder) {
                reached.insert(holder, (waiter, edge));
                frontier.push_back(holder);
            }
        }
    }

    // Follow the recorded edges backwards from the destination. They end at `from`, which has no entry.
    let mut path = VecDeque::new();
    let mut current = to;
    while let Some((waiter, edge)) = reached.remove(&current) {
        path.push_front(edge);
        current = waiter;
    }
    (!path.is_empty()).then(|| path.into())
}

/// Detects deadlocks that a single store cannot see.
pub trait DeadlockWatcher: Send + Sync {
    /// Returns a future that completes only on a deadlock, with the cycle ordered as in [`LockWaits::enqueue`]. It is
    /// dropped when the wait ends.
    fn watch(&self, wait_info: WaitInfo) -> DeadlockFuture;
}

/// Completes with the cycle if a wait is deadlocked, and stays pending otherwise.
pub type DeadlockFuture = Pin<Box<dyn Future<Output = Vec<WaitEdge>> + Send>>;

/// Describes a wait to a [`DeadlockWatcher`].
#[derive(Clone)]
pub struct WaitInfo {
    pub waiter: Ts,
    pub key: Key,
    /// The client's tag for the request.
    pub tag: Bytes,
    waits: Arc<LockWaits>,
}

impl WaitInfo {
    /// Returns the key's current holder, or `None` if its queue is gone or the waiter's transaction has the turn.
    pub fn holder(&self) -> Option<Ts> {
        self.waits.holder(&self.key).filter(|holder| *holder != self.waiter)
    }
}

/// A request's entry in a key's wait queue. Dropping it leaves the queue.
pub struct LockWait {
    turn: oneshot::Receiver<LockTurn>,
    deadlock: Option<DeadlockFuture>,
    guard: QueueGuard,
}

impl LockWait {
    /// Marks this as a wait for a shared lock, which does not hold back other shared requests.
    pub fn mark_shared(&self) {
        self.guard.waits.queues.lock().shared_waits.insert(self.guard.id);
    }

    /// Has `watcher` check this wait for deadlocks.
    pub fn with_deadlock_watcher(
        self,
        watcher: &dyn DeadlockWatcher,
        waiter: Ts,
        key: &Key,
        tag: &Bytes,
    ) -> LockWait {
        let waits = self.guard.waits.clone();
        let wait_info = WaitInfo { waiter, key: key.clone(), tag: tag.clone(), waits };
        LockWait { deadlock: Some(watcher.watch(wait_info)), ..self }
    }

    /// Waits for the turn, or returns the cycle if the wait is deadlocked.
    pub async fn turn_or_deadlock(mut self) -> Result<LockTurn, Vec<WaitEdge>> {
        poll_fn(|context| {
            // Poll the turn first: if it has come, any reported cycle is already broken.
            if let Poll::Ready(turn) = Pin::new(&mut self.turn).poll(context) {
                return Poll::Ready(Ok(turn.expect(WAITER_INVARIANT)));
            }
            match &mut self.deadlock {
                Some(deadlock) => deadlock.as_mut().poll(context).map(Err),
                None => Poll::Pending,
            }
        })
        .await
    }

    /// Waits for the turn.
    pub async fn turn(self) -> LockTurn {
        self.turn.await.expect(WAITER_INVARIANT)
    }
}

const WAITER_INVARIANT: &str = "a waiter stays queued until it gets its turn or is dropped";

/// Removes a waiter from its queue when dropped.
struct QueueGuard {
    waits: Arc<LockWaits>,
    id: WaitId,
}

impl Drop for QueueGuard {
    fn drop(&mut self) {
        let mut queues = self.waits.queues.lock();
        queues.shared_waits.remove(&self.id);
        queues.leave(self.id);
    }
}

/// The right to request a key's lock next. Dropping it wakes the next waiter.
pub struct LockTurn {
    waits: Arc<LockWaits>,
    id: WaitId,
    /// The key whose next waiter is woken on drop; `None` if the turn must not be passed on.
    key: Option<Key>,
    /// The transaction that had the lock.
    released_by: Ts,
}

impl LockTurn {
    /// Consumes the turn without passing it on, because `holder` has locked the key. The queue now waits for `holder`,
    /// except for duplicate requests of `holder` itself, which are woken.
    pub fn end_with_holder(mut self, holder: Ts) {
        let Some(key) = self.key.take() else { return };
        let mut queues = self.waits.queues.lock();
        if queues.is_latest_turn(&key, self.id) {
            queues.turns.remove(&key);
        }
        let Some(queue) = queues.by_key.get_mut(&key) else { return };
        queue.holder = holder;

        let duplicates = queue.waiters.range((holder, 0)..=(holder, u64::MAX));
        let duplicates: Vec<_> = duplicates.map(|(id, _)| *id).collect();
        let senders: Vec<_> = duplicates.into_iter().filter_map(|id| queues.leave(id)).collect();
        drop(queues);

        for sender in senders {
            // No key: the lock is held, so this turn must not be passed on.
            let turn = LockTurn { waits: self.waits.clone(), key: None, ..self };
            let _ = sender.send(turn);
        }
    }

    /// The key that was released, or `None` if the waiter was woken because its own transaction holds the lock.
    pub fn key(&self) -> Option<&Key> {
        self.key.as_ref()
    }

    /// The transaction that had the lock.
    pub fn released_by(&self) -> Ts {
        self.released_by
    }
}

impl Drop for LockTurn {
    fn drop(&mut self) {
        if let Some(key) = self.key.take() {
            self.waits.wake_next(&key, self.released_by, Some(self.id));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    type PendingTurn = Pin<Box<dyn Future<Output = LockTurn>>>;

    fn key(user: &str) -> Key {
        Key::from_user_key(user.as_bytes())
    }

    fn wait(waits: &Arc<LockWaits>, user: &str, holder: u64, waiter: u64) -> PendingTurn {
        let joined = waits.enqueue(&key(user), Ts::from(holder), Ts::from(waiter), &Bytes::new());
        let Ok(wait) = joined else { panic!("{waiter} closes a cycle") };
        Box::pin(wait.turn())
    }

    fn poll(waiting: &mut PendingTurn) -> Option<LockTurn> {
        match pin!(waiting).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(turn) => Some(turn),
            Poll::Pending => None,
        }
    }

    #[test]
    fn the_oldest_waiter_is_woken_first_and_the_others_if_it_does_not_take_the_lock() {
        let waits = LockWaits::new();
        let mut young = wait(&waits, "k", 10, 30);
        let mut old = wait(&waits, "k", 10, 20);
        waits.wake(&key("other"));
        assert!(poll(&mut young).is_none() && poll(&mut old).is_none());
        waits.wake(&key("k"));
        assert!(poll(&mut young).is_none(), "the other transaction is older");
        let turn = poll(&mut old).expect("its turn");
        assert!(poll(&mut young).is_none());
        drop(turn);
        poll(&mut young).expect("the older one met a conflict").end_with_holder(Ts::from(30));
        assert_eq!(waits.waiter_count(), 0);
    }

    #[test]
    fn a_waiter_that_gives_up_leaves_its_turn_to_the_next() {
        let waits = LockWaits::new();
        let gone = wait(&waits, "k", 10, 20);
        let late = wait(&waits, "k", 10, 30);
        let mut remaining = wait(&waits, "k", 10, 40);
        drop(gone);
        waits.wake(&key("k"));
        drop(late);
        assert!(poll(&mut remaining).is_some(), "its turn had been sent to a waiter that is gone");
    }

    #[test]
    fn a_cycle_is_refused_and_reported_in_order() {
        let waits = LockWaits::new();
        let _first = wait(&waits, "b", 2, 1);
        let second = wait(&waits, "c", 3, 2);

        let tag = Bytes::from("statement");
        let Err(cycle) = waits.enqueue(&key("a"), Ts::from(1), Ts::from(3), &tag) else {
            panic!("3 waits for 1 waits for 2 waits for 3");
        };

        let edges: Vec<_> = cycle
            .iter()
            .map(|edge| (edge.waiter.get(), edge.holder.get(), edge.key.clone()))
            .collect();
        assert_eq!(edges, [(3, 1, "a".into()), (1, 2, "b".into()), (2, 3, "c".into())]);
        assert_eq!(cycle[0].tag, tag);

        drop(second);
        assert!(
            waits.enqueue(&key("a"), Ts::from(1), Ts::from(3), &tag).is_ok(),
            "the cycle is broken"
        );
    }

    /// Always reports the given cycle.
    struct FixedCycle(Vec<WaitEdge>);

    impl DeadlockWatcher for FixedCycle {
        fn watch(&self, waiting: WaitInfo) -> DeadlockFuture {
            assert_eq!(waiting.holder(), Some(Ts::from(10)));
            let cycle = self.0.clone();
            Box::pin(async { cycle })
        }
    }

    #[test]
    fn a_wait_ends_with_a_cycle_that_others_have_found() {
        let waits = LockWaits::new();
        let waiter = Ts::from(20);
        let tag = Bytes::new();
        let joined = waits.enqueue(&key("k"), Ts::from(10), waiter, &tag);
        let Ok(wait) = joined else { panic!("there is no cycle here") };

        let edge = WaitEdge {
            waiter,
            holder: Ts::from(10),
            key: Bytes::from("k"),
            tag: tag.clone(),
            waited_ms: 7,
        };
        let watched =
            wait.with_deadlock_watcher(&FixedCycle(vec![edge.clone()]), waiter, &key("k"), &tag);
        let ended = pin!(watched.turn_or_deadlock()).poll(&mut Context::from_waker(Waker::noop()));

        let Poll::Ready(Err(cycle)) = ended else { panic!("it waits for itself") };
        assert_eq!(cycle, [edge]);
        assert_eq!(waits.waiter_count(), 0, "it has left its queue");
    }

    #[test]
    fn when_a_lock_changes_hands_the_others_wait_for_its_new_owner() {
        let waits = LockWaits::new();
        let mut old = wait(&waits, "k", 10, 20);
        let _young = wait(&waits, "k", 10, 30);
        waits.wake(&key("k"));
        poll(&mut old).expect("its turn").end_with_holder(Ts::from(20));
        let cycle = waits.enqueue(&key("other"), Ts::from(30), Ts::from(20), &Bytes::new());
        assert!(cycle.is_err(), "30 waits for 20 now");
    }

    /// The new holder never queued: it arrived while the key was briefly free.
    #[test]
    fn a_waiter_that_finds_a_new_holder_updates_the_whole_queue() {
        let waits = LockWaits::new();
        let _old = wait(&waits, "k", 10, 20);
        let _young = wait(&waits, "k", 15, 30);
        let cycle = waits.enqueue(&key("other"), Ts::from(20), Ts::from(15), &Bytes::new());
        assert!(cycle.is_err(), "20 waits for 15 now");
        assert!(waits.edges().iter().all(|edge| edge.holder == Ts::from(15)));
    }

    #[test]
    fn a_transaction_that_has_released_a_key_is_no_longer_waited_for() {
        let waits = LockWaits::new();
        let mut next = wait(&waits, "k", 10, 20);
        let _behind = wait(&waits, "k", 10, 30);
        waits.wake(&key("k"));
        let turn = poll(&mut next).expect("its turn");
        // Before the woken waiter takes the lock, the old holder requests a key of the remaining waiter.
        assert!(waits.enqueue(&key("m"), Ts::from(30), Ts::from(10), &Bytes::new()).is_ok());
        let cycle = waits.enqueue(&key("n"), Ts::from(30), Ts::from(20), &Bytes::new());
        assert!(cycle.is_err(), "30 waits for 20, which has the turn");
        turn.end_with_holder(Ts::from(20));
    }

    #[test]
    fn a_repeated_request_of_a_transaction_is_woken_with_its_first() {
        let waits = LockWaits::new();
        let mut first = wait(&waits, "k", 10, 20);
        let mut again = wait(&waits, "k", 10, 20);
        let mut other = wait(&waits, "k", 10, 30);
        waits.wake(&key("k"));
        poll(&mut first).expect("its turn").end_with_holder(Ts::from(20));
        drop(poll(&mut again).expect("it has the lock"));
        assert!(poll(&mut other).is_none(), "the lock is there");
        assert_eq!(waits.waiter_count(), 1);
    }
}
