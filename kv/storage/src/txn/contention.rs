//! Reduces the work that optimistic transactions waste when they contend for a hot key.
//!
//! 1. A read or prewrite that is blocked by a small, recent transaction waits briefly for its lock to be released
//!    ([`ContentionManager::retry_while_locked`]). Otherwise the client would check the lock's status, which is a
//!    replicated write and forces the holder to retry its commit, and would then back off.
//! 2. Write conflicts on a key are reported one at a time, about as fast as transactions can commit there
//!    ([`ContentionManager::throttle_conflict`]). Only one of the clients that retry together can win, and the rollback
//!    of each other one holds the key's latch for a replicated write.
//!
//! Both waits are multiples of the time that recent writes have taken, and hold no permit or latch.
//!
//! **Invariant.** Waiting only delays a response: the request could have received the same response without waiting.
//! Checked by `a_read_waits_for_a_small_young_transaction_and_sees_its_commit` and
//! `conflicts_on_a_key_take_turns_unless_their_transaction_blocks_another`.
//!
//! Optimistic transactions are served in no particular order. Only pessimistic transactions are queued
//! ([`super::lock_waits`]).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, select};
use parking_lot::Mutex;
use skerry_base::time::MonotonicTime;
use skerry_proto::backuppb::ExportResponse;
use skerry_proto::types::Ts;

use super::{Error, Result, TimestampSource};
use crate::account;
use crate::mvcc::{Key, Version};
use crate::storage::stages::{Stage, wait_in_stage};
use crate::txn::commands::get::PairsResult;
use crate::txn::commands::prewrite::PrewriteResult;

/// Bounds on the estimated duration of a write, from which all waits are derived.
const WRITE_TIME_MIN: Duration = Duration::from_millis(1);
const WRITE_TIME_MAX: Duration = Duration::from_millis(10);
/// A conflict is reported after this long at the latest.
const CONFLICT_DELAY_MAX: Duration = Duration::from_secs(1);
/// Requests do not wait for a transaction with more keys than this, because it is unlikely to commit soon.
const HOLDER_KEYS_MAX: u64 = 64;
/// Requests do not wait for a transaction that began more than this long before their own timestamp.
const HOLDER_AGE_MS_MAX: u64 = 1_000;
/// The maximum number of keys whose conflicts are throttled at a time.
const HOT_KEYS_MAX: usize = 256;

/// Delays the optimistic requests that contend for a key. One per store.
pub struct ContentionManager {
    clock: Arc<dyn TimestampSource>,
    /// Never held across an await.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The moving average of the durations of recent writes.
    write_time: Duration,
    /// The waiting requests, by event and unique ticket. A waiter is woken by dropping its sender.
    waiters: BTreeMap<(Event, u64), oneshot::Sender<()>>,
    last_ticket: u64,
    /// When the next conflict on each key may be reported.
    next_conflict_at: BTreeMap<Key, MonotonicTime>,
}

/// An event that ends a wait.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A write to this key has ended.
    Written(Key),
    /// A client has checked the status of the transaction with this start timestamp.
    StatusChecked(Ts),
}

/// A command's output, which may report blocking locks although the command succeeded.
pub trait MaybeLocked {
    /// Returns the error for the first blocking lock, if there is one.
    fn first_lock(&self) -> Option<&Error> {
        None
    }
}

/// The output of Get.
impl MaybeLocked for Option<Version> {}

impl MaybeLocked for ExportResponse {}

/// The output of ReadIndex.
impl MaybeLocked for u64 {}

impl MaybeLocked for PairsResult {
    fn first_lock(&self) -> Option<&Error> {
        // A long read is not worth repeating.
        if self.entries.len() > crate::storage::read_pool::FIRST_SLICE_PAIRS {
            return None;
        }
        self.entries.iter().find_map(|(_, pair)| pair.as_ref().err())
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

/// Returns the key of the first lock that blocked a request at `ts`, if that lock is likely to be released soon.
fn short_lived_lock_key(result: &Result<impl MaybeLocked>, ts: Ts) -> Option<Key> {
    let error = match result {
        Ok(output) => output.first_lock()?,
        Err(error) => error,
    };
    let Error::Locked { key, lock, .. } = error else { return None };

    let is_young =
        ts == Ts::MAX || ts.physical_ms() <= lock.start_ts.physical_ms() + HOLDER_AGE_MS_MAX;
    let is_pipelined = lock.generation != 0;
    let is_small = lock.txn_size <= HOLDER_KEYS_MAX && !is_pipelined;
    (is_young && is_small).then(|| Key::from_user_key(key))
}

impl ContentionManager {
    pub(super) fn new(clock: Arc<dyn TimestampSource>) -> Arc<ContentionManager> {
        Arc::new(ContentionManager { clock, state: Mutex::default() })
    }

    /// Runs `attempt` for a request at `ts`, and retries it while short-lived locks block it. All retries share one
    /// timeout, as long as eight writes, after which the last result is returned.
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
        let mut subscription: Option<(Key, Waiter<'_>)> = None;
        let mut timeout = None;
        loop {
            let result = attempt().await;
            let Some(key) = short_lived_lock_key(&result, ts) else { return result };
            let timeout = timeout
                .get_or_insert_with(|| Box::pin(sleep(self.state.lock().time_for_writes(8))));

            // Wait only if we subscribed to this key before the attempt. Otherwise its lock may have been released
            // unnoticed, so subscribe and retry at once.
            let written = pin!(async {
                if let Some((_, mut waiter)) =
                    subscription.filter(|(subscribed_key, _)| *subscribed_key == key)
                {
                    let _woken = (&mut waiter.woken).await;
                }
            });
            if let Either::Left(_) = wait_in_stage(Stage::Lock, select(timeout, written)).await {
                return result;
            }

            subscription = Some((key.clone(), self.subscribe(Event::Written(key.clone()))));
            account::reset_charges();
        }
    }

    /// Waits until the write conflict of transaction `start_ts` on `key` may be reported.
    ///
    /// The transaction's primary key must be on this store. It may hold locks elsewhere, and the status check of the
    /// first client that they block has to end the wait.
    pub async fn throttle_conflict<S: Future<Output = ()>>(
        &self,
        key: Key,
        start_ts: Ts,
        sleep: impl Fn(Duration) -> S,
    ) {
        let delay = self.state.lock().next_conflict_delay(key, self.clock.monotonic());
        if !delay.is_zero() {
            let mut waiter = self.subscribe(Event::StatusChecked(start_ts));
            select(pin!(sleep(delay)), &mut waiter.woken).await;
        }
    }

    /// Stops throttling transaction `start_ts`, because a status check shows that it blocks another client.
    pub fn on_status_check(&self, start_ts: Ts) {
        self.state.lock().wake(Event::StatusChecked(start_ts));
    }

    /// Starts timing a write to `keys`. Drop the guard when the write has ended.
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
    /// Estimates the duration of `count` consecutive writes.
    fn time_for_writes(&self, count: u32) -> Duration {
        self.write_time.max(WRITE_TIME_MIN) * count
    }

    /// Reserves the next time slot for reporting a conflict on `key`, and returns the delay until then.
    fn next_conflict_delay(&mut self, key: Key, now: MonotonicTime) -> Duration {
        self.next_conflict_at.retain(|_, report_at| *report_at > now);
        let report_at =
            self.next_conflict_at.remove(&key).unwrap_or(now).min(now + CONFLICT_DELAY_MAX);
        if self.next_conflict_at.len() < HOT_KEYS_MAX {
            // The interval allows for a prewrite, a commit, a rollback, and the client's own work.
            self.next_conflict_at.insert(key, report_at + self.time_for_writes(4));
        }
        report_at - now
    }

    fn wake(&mut self, event: Event) {
        let waiter_ids = (event.clone(), 0)..=(event, u64::MAX);
        while let Some((id, _)) = self.waiters.range(waiter_ids.clone()).next() {
            self.waiters.remove(&id.clone());
        }
    }
}

/// A subscription to an [`Event`], which is cancelled on drop.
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
    started_at: MonotonicTime,
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        let elapsed = self.contention.clock.monotonic().saturating_sub(self.started_at);
        let mut state = self.contention.state.lock();
        // In the moving average, the newest write has a weight of one eighth.
        state.write_time = (state.write_time * 7 + elapsed.min(WRITE_TIME_MAX)) / 8;

        if !state.waiters.is_empty() {
            for key in self.keys.drain(..) {
                state.wake(Event::Written(key));
            }
        }
    }
}
