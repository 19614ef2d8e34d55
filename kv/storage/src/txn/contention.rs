//! Keeps optimistic transactions on a hot key from wasting the store's time.
//!
//! 1. A read or prewrite that meets the lock of a small, young transaction waits a moment for it
//!    ([`ContentionManager::retry_while_locked`]). Its client would otherwise ask for the lock's status, which is a replicated write,
//!    push the holder into a second commit, and sleep.
//! 2. Write conflicts on a key are reported one at a time, about as fast as transactions can commit there
//!    ([`ContentionManager::throttle_conflict`]). Only one of the clients that retry together can win, and the rollback of each
//!    other one holds the key's latch for a replicated write.
//!
//! Both waits are multiples of the time that recent writes have taken, and hold no permit or latch.
//!
//! **Invariant.** Only the time of a response changes: each is one that the request could have got without waiting.
//! Checked by `a_read_waits_for_a_small_young_transaction_and_sees_its_commit` and
//! `conflicts_on_a_key_take_turns_unless_their_transaction_blocks_another`.
//!
//! What it does not do: it promises no order among transactions. Pessimistic ones have that ([`super::lock_waits`]).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, select};
use parking_lot::Mutex;
use skerry_proto::backuppb::ExportResponse;
use skerry_proto::types::Ts;

use super::{Error, Result, TimestampSource};
use crate::mvcc::Key;
use crate::storage::account;
use crate::storage::stages::{Stage, wait_in_stage};
use crate::txn::commands::get::{GetResult, PairsResult};
use crate::txn::commands::prewrite::PrewriteResult;

/// Bounds for the time of a write, as far as the waits follow it.
const WRITE_TIME_MIN: Duration = Duration::from_millis(1);
const WRITE_TIME_MAX: Duration = Duration::from_millis(10);
/// How many writes long a request waits for locks.
const LOCK_WAIT_WRITES: u32 = 8;
/// The distance between two conflicts on a key, in writes: a prewrite, a commit, a rollback, and the client's part.
const CONFLICT_INTERVAL_WRITES: u32 = 4;
/// A conflict is reported after this long at the latest.
const CONFLICT_DELAY_MAX: Duration = Duration::from_secs(1);
/// A transaction with more keys, or that began this much earlier than the request's, is not about to commit.
const HOLDER_KEYS_MAX: u64 = 64;
const HOLDER_AGE_MS_MAX: u64 = 1_000;
/// The most keys whose conflicts take turns.
const HOT_KEYS_MAX: usize = 256;

/// The waiting requests of one store.
pub struct ContentionManager {
    clock: Arc<dyn TimestampSource>,
    /// Never held across an await.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// A moving average.
    write_time: Duration,
    /// By event and ticket. A waiter is woken by dropping its sender.
    waiters: BTreeMap<(Event, u64), oneshot::Sender<()>>,
    last_ticket: u64,
    /// When the next conflict on each key may be reported.
    next_conflict_at: BTreeMap<Key, Duration>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Written(Key),
    /// A client has asked for the status of the transaction with this start timestamp.
    StatusChecked(Ts),
}

/// An answer that may name locks.
pub trait MaybeLocked {
    /// Returns the error for the first of them.
    fn first_lock(&self) -> Option<&Error> {
        None
    }
}

impl MaybeLocked for GetResult {}

impl MaybeLocked for ExportResponse {}

/// A read index.
impl MaybeLocked for u64 {}

impl MaybeLocked for PairsResult {
    fn first_lock(&self) -> Option<&Error> {
        // A long read is not worth repeating.
        let is_short = self.entries.len() <= crate::storage::read_pool::FIRST_SLICE_PAIRS;
        self.entries.iter().find_map(|(_, pair)| pair.as_ref().err()).filter(|_| is_short)
    }
}

impl MaybeLocked for PrewriteResult {
    fn first_lock(&self) -> Option<&Error> {
        match self {
            PrewriteResult::Locked(locks) => locks.first(),
            PrewriteResult::Done { .. } => None,
        }
    }
}

/// Returns the key of a lock in `result` that is likely to go soon.
fn short_lived_lock_key(result: &Result<impl MaybeLocked>, ts: Ts) -> Option<Key> {
    let Error::Locked { key, lock, .. } =
        result.as_ref().map_or_else(Some, MaybeLocked::first_lock)?
    else {
        return None;
    };
    let is_young =
        ts == Ts::MAX || ts.physical_ms() <= lock.start_ts.physical_ms() + HOLDER_AGE_MS_MAX;
    (is_young && lock.txn_size <= HOLDER_KEYS_MAX && lock.generation == 0)
        .then(|| Key::from_user_key(key))
}

impl ContentionManager {
    pub(super) fn new(clock: Arc<dyn TimestampSource>) -> Arc<ContentionManager> {
        Arc::new(ContentionManager { clock, state: Mutex::default() })
    }

    /// Step 1. Runs `attempt` for a request at `ts`, and again for a moment while it meets locks that go away.
    pub async fn retry_while_locked<
        T: MaybeLocked,
        A: Future<Output = Result<T>>,
        S: Future<Output = ()>,
    >(
        &self,
        ts: Ts,
        attempt: impl Fn() -> A,
        sleep: impl Fn(Duration) -> S,
    ) -> Result<T> {
        let mut watched = None::<(Key, Waiter<'_>)>;
        let mut timeout = None;
        loop {
            let result = attempt().await;
            let Some(key) = short_lived_lock_key(&result, ts) else { return result };
            let timeout = timeout.get_or_insert_with(|| {
                Box::pin(sleep(self.state.lock().time_for_writes(LOCK_WAIT_WRITES)))
            });
            // Only a key that was watched before the attempt can be waited for. Another may be free by now.
            let written = pin!(async {
                if let Some((_, mut waiter)) = watched.filter(|(watched, _)| *watched == key) {
                    let _woken = (&mut waiter.woken).await;
                }
            });
            if let Either::Left(_) = wait_in_stage(Stage::Lock, select(timeout, written)).await {
                return result;
            }
            watched = Some((key.clone(), self.subscribe(Event::Written(key.clone()))));
            account::reset_charges();
        }
    }

    /// Step 2. Returns when transaction `start_ts` may learn of its conflict on `key`. Its primary key must be on this
    /// store: it may have locks elsewhere, and the first client that they block ends the wait.
    pub async fn throttle_conflict<S: Future<Output = ()>>(
        &self,
        key: Key,
        start_ts: Ts,
        sleep: impl Fn(Duration) -> S,
    ) {
        let wait = self.state.lock().next_conflict_delay(key, self.clock.monotonic());
        if !wait.is_zero() {
            let mut waiter = self.subscribe(Event::StatusChecked(start_ts));
            select(pin!(sleep(wait)), &mut waiter.woken).await;
        }
    }

    /// Records that transaction `start_ts` blocks a client.
    pub fn on_status_check(&self, start_ts: Ts) {
        self.state.lock().wake(Event::StatusChecked(start_ts));
    }

    pub(super) fn begin_write(self: &Arc<Self>, keys: Vec<Key>) -> WriteGuard {
        WriteGuard { contention: self.clone(), keys, started_at: self.clock.monotonic() }
    }

    fn subscribe(&self, event: Event) -> Waiter<'_> {
        let mut state = self.state.lock();
        let (sender, woken) = oneshot::channel();
        state.last_ticket += 1;
        let id = (event, state.last_ticket);
        state.waiters.insert(id.clone(), sender);
        Waiter { contention: self, id, woken }
    }
}

impl State {
    fn time_for_writes(&self, count: u32) -> Duration {
        self.write_time.max(WRITE_TIME_MIN) * count
    }

    /// Returns the time until the key's next turn.
    fn next_conflict_delay(&mut self, key: Key, now: Duration) -> Duration {
        self.next_conflict_at.retain(|_, turn| *turn > now);
        let turn = self.next_conflict_at.remove(&key).unwrap_or(now).min(now + CONFLICT_DELAY_MAX);
        if self.next_conflict_at.len() < HOT_KEYS_MAX {
            self.next_conflict_at
                .insert(key, turn + self.time_for_writes(CONFLICT_INTERVAL_WRITES));
        }
        turn - now
    }

    fn wake(&mut self, event: Event) {
        let places = (event.clone(), 0)..=(event, u64::MAX);
        while let Some((place, _)) = self.waiters.range(places.clone()).next() {
            self.waiters.remove(&place.clone());
        }
    }
}

struct Waiter<'a> {
    contention: &'a ContentionManager,
    id: (Event, u64),
    woken: oneshot::Receiver<()>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.contention.state.lock().waiters.remove(&self.id);
    }
}

/// A write in progress. Dropping it wakes the requests that wait for its keys.
pub(super) struct WriteGuard {
    contention: Arc<ContentionManager>,
    keys: Vec<Key>,
    started_at: Duration,
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        let took = self.contention.clock.monotonic().saturating_sub(self.started_at);
        let mut state = self.contention.state.lock();
        state.write_time = (state.write_time * 7 + took.min(WRITE_TIME_MAX)) / 8;
        if !state.waiters.is_empty() {
            for key in self.keys.drain(..) {
                state.wake(Event::Written(key));
            }
        }
    }
}
