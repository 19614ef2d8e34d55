//! Keeps optimistic transactions on a hot key from wasting the store's time.
//!
//! 1. A read or prewrite that meets the lock of a small, young transaction waits a moment for it
//!    ([`Contention::past_locks`]). Its client would otherwise ask for the lock's status, which is a replicated write,
//!    push the holder into a second commit, and sleep.
//! 2. Write conflicts on a key are reported one at a time, about as fast as transactions can commit there
//!    ([`Contention::wait_for_turn`]). Only one of the clients that retry together can win, and the rollback of each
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
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, select};
use skerry_proto::backuppb::ExportResponse;
use skerry_proto::types::Ts;

use super::{Error, Result, Timestamps};
use crate::mvcc::Key;
use crate::storage::account;
use crate::storage::stages::{Stage, waiting_in};
use crate::txn::commands::get::{GetResult, Pairs};
use crate::txn::commands::prewrite::Prewritten;

/// Bounds for the time of a write, as far as the waits follow it.
const WRITE_TIME_MIN: Duration = Duration::from_millis(1);
const WRITE_TIME_MAX: Duration = Duration::from_millis(10);
/// How many writes long a request waits for locks.
const LOCK_WAIT_WRITES: u32 = 8;
/// The distance between two conflicts on a key, in writes: a prewrite, a commit, a rollback, and the client's part.
const TURN_WRITES: u32 = 4;
/// A conflict is reported after this long at the latest.
const TURN_WAIT_MAX: Duration = Duration::from_secs(1);
/// A transaction with more keys, or that began this much earlier than the request's, is not about to commit.
const HOLDER_KEYS_MAX: u64 = 64;
const HOLDER_AGE_MS_MAX: u64 = 1_000;
/// The most keys whose conflicts take turns.
const HOT_KEYS_MAX: usize = 256;

/// The waiting requests of one store.
pub struct Contention {
    clock: Arc<dyn Timestamps>,
    /// Never held across an await.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// A moving average.
    write_time: Duration,
    /// By event and ticket. A waiter is woken by dropping its sender.
    waiters: BTreeMap<(Event, u64), oneshot::Sender<()>>,
    tickets: u64,
    /// When the next conflict on each key may be reported.
    turns: BTreeMap<Key, Duration>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Written(Key),
    /// A client has asked for the status of the transaction with this start timestamp.
    Checked(Ts),
}

/// An answer that may name locks.
pub trait Blocked {
    /// Returns the error for the first of them.
    fn first_lock(&self) -> Option<&Error> {
        None
    }
}

impl Blocked for GetResult {}

impl Blocked for ExportResponse {}

/// A read index.
impl Blocked for u64 {}

impl Blocked for Pairs {
    fn first_lock(&self) -> Option<&Error> {
        // A long read is not worth repeating.
        let is_short = self.found.len() <= crate::storage::read_pool::FIRST_SLICE_PAIRS;
        self.found.iter().find_map(|(_, pair)| pair.as_ref().err()).filter(|_| is_short)
    }
}

impl Blocked for Prewritten {
    fn first_lock(&self) -> Option<&Error> {
        match self {
            Prewritten::Locked(locks) => locks.first(),
            Prewritten::Done { .. } => None,
        }
    }
}

/// Returns the key of a lock in `result` that is likely to go soon.
fn brief_lock(result: &Result<impl Blocked>, ts: Ts) -> Option<Key> {
    let Error::Locked { key, lock, .. } = result.as_ref().map_or_else(Some, Blocked::first_lock)?
    else {
        return None;
    };
    let is_young =
        ts == Ts::MAX || ts.physical_ms() <= lock.start_ts.physical_ms() + HOLDER_AGE_MS_MAX;
    (is_young && lock.txn_size <= HOLDER_KEYS_MAX && lock.generation == 0).then(|| Key::of(key))
}

impl Contention {
    pub(super) fn new(clock: Arc<dyn Timestamps>) -> Arc<Contention> {
        Arc::new(Contention { clock, state: Mutex::default() })
    }

    /// Step 1. Runs `attempt` for a request at `ts`, and again for a moment while it meets locks that go away.
    pub async fn past_locks<T: Blocked, A: Future<Output = Result<T>>, S: Future<Output = ()>>(
        &self,
        ts: Ts,
        attempt: impl Fn() -> A,
        sleep: impl Fn(Duration) -> S,
    ) -> Result<T> {
        let (mut watched, mut timeout) = (None::<(Key, Waiter<'_>)>, None);
        loop {
            let result = attempt().await;
            let Some(key) = brief_lock(&result, ts) else { return result };
            let timeout = timeout
                .get_or_insert_with(|| Box::pin(sleep(self.lock().writes(LOCK_WAIT_WRITES))));
            // Only a key that was watched before the attempt can be waited for. Another may be free by now.
            let written = pin!(async {
                if let Some((_, mut waiter)) = watched.filter(|(watched, _)| *watched == key) {
                    let _woken = (&mut waiter.woken).await;
                }
            });
            if let Either::Left(_) = waiting_in(Stage::Lock, select(timeout, written)).await {
                return result;
            }
            watched = Some((key.clone(), self.watch(Event::Written(key.clone()))));
            account::next_step();
        }
    }

    /// Step 2. Returns when transaction `start_ts` may learn of its conflict on `key`. Its primary key must be on this
    /// store: it may have locks elsewhere, and the first client that they block ends the wait.
    pub async fn wait_for_turn<S: Future<Output = ()>>(
        &self,
        key: Key,
        start_ts: Ts,
        sleep: impl Fn(Duration) -> S,
    ) {
        let wait = self.lock().take_turn(key, self.clock.passed());
        if !wait.is_zero() {
            let mut waiter = self.watch(Event::Checked(start_ts));
            select(pin!(sleep(wait)), &mut waiter.woken).await;
        }
    }

    /// Records that transaction `start_ts` blocks a client.
    pub fn on_status_check(&self, start_ts: Ts) {
        self.lock().wake(Event::Checked(start_ts));
    }

    pub(super) fn begin_write(self: &Arc<Self>, keys: Vec<Key>) -> Write {
        Write { contention: self.clone(), keys, began: self.clock.passed() }
    }

    fn watch(&self, event: Event) -> Waiter<'_> {
        let (mut state, (sender, woken)) = (self.lock(), oneshot::channel());
        state.tickets += 1;
        let place = (event, state.tickets);
        state.waiters.insert(place.clone(), sender);
        Waiter { contention: self, place, woken }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn writes(&self, count: u32) -> Duration {
        self.write_time.max(WRITE_TIME_MIN) * count
    }

    /// Returns the time until the key's next turn.
    fn take_turn(&mut self, key: Key, now: Duration) -> Duration {
        self.turns.retain(|_, turn| *turn > now);
        let turn = self.turns.remove(&key).unwrap_or(now).min(now + TURN_WAIT_MAX);
        if self.turns.len() < HOT_KEYS_MAX {
            self.turns.insert(key, turn + self.writes(TURN_WRITES));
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
    contention: &'a Contention,
    place: (Event, u64),
    woken: oneshot::Receiver<()>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.contention.lock().waiters.remove(&self.place);
    }
}

/// A write in progress. Dropping it wakes the requests that wait for its keys.
pub(super) struct Write {
    contention: Arc<Contention>,
    keys: Vec<Key>,
    began: Duration,
}

impl Drop for Write {
    fn drop(&mut self) {
        let took = self.contention.clock.passed().saturating_sub(self.began);
        let mut state = self.contention.lock();
        state.write_time = (state.write_time * 7 + took.min(WRITE_TIME_MAX)) / 8;
        if !state.waiters.is_empty() {
            self.keys.drain(..).for_each(|key| state.wake(Event::Written(key)));
        }
    }
}
