//! Lets transactions that contend for a hot key commit about as fast as a single client, and in turns.
//!
//! 1. A read or prewrite that is blocked by a small, recent transaction waits briefly for its lock to be released
//!    ([`ContentionManager::retry_while_locked`]). Otherwise the client would check the lock's status, which is a
//!    replicated write and forces the holder to retry its commit, and would then back off.
//! 2. Of the optimistic clients that retry together, only one can win. So the losers of write conflicts queue per key,
//!    and are released one at a time ([`ContentionManager::wait_for_turn`]), each when the key has become idle.
//! 3. A client that commits in a loop never lets the key become idle, and would beat every retry. So once its turn is
//!    over, its next transaction is aborted and the first loser is released ([`ContentionManager::admit_prewrite`]).
//! 4. Pessimistic transactions would beat every retry too, so while losers queue, they get only a part of the time
//!    ([`ContentionManager::lock_delay`]).
//!
//! No wait holds a permit or a latch, and all have a time limit. The queues are only in memory: no outcome depends on
//! them.
//!
//! **Invariant.** Many clients on a hot key commit about as fast as one, and each gets its share. Checked by
//! `hot_keys_are_shared_in_every_commit_mode`.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, select};
use parking_lot::Mutex;
use skerry_base::time::{MonotonicTime, splitmix64};
use skerry_proto::backuppb::ExportResponse;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::{ColumnFamily, Operation, WriteBatch};

use super::{Error, Result, TimestampSource};
use crate::account;
use crate::mvcc::{Key, RecordKind, RecordRef, Version};
use crate::storage::Latches;
use crate::storage::stages::{Stage, wait_in_stage};
use crate::txn::commands::get::PairsResult;
use crate::txn::commands::prewrite::{Prewrite, PrewriteResult};

/// Bounds on the estimated duration of a write, from which the short waits are derived.
const WRITE_TIME_MIN: Duration = Duration::from_millis(1);
const WRITE_TIME_MAX: Duration = Duration::from_millis(10);
/// A loser is released after this long at the latest.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(10);
/// The losers in a queue divide this time into turns. Longer turns waste fewer transactions, but delay the others.
const ROUND_TIME: Duration = Duration::from_millis(1_500);
const TURN_TIME_MAX: Duration = Duration::from_millis(50);
/// How long a key stays hot without prewrites. Also the limit of [`HotKey::extra_time`].
const CLIENT_TIME_MAX: Duration = Duration::from_millis(50);
/// Bounds on [`HotKey::backoff`] after a turn without a commit.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// While losers queue for a key, pessimistic lock requests pass during the first part of each period.
const LOCK_WINDOW_MS: u64 = 100;
const LOCK_PERIOD_MS: u64 = 400;
/// Requests do not wait for a transaction with more keys than this, because it is unlikely to commit soon.
const HOLDER_KEYS_MAX: u64 = 64;
/// Requests do not wait for a transaction that began more than this long before their own timestamp.
const HOLDER_AGE_MS_MAX: u64 = 1_000;
/// The maximum number of keys that have a queue.
const HOT_KEYS_MAX: usize = 256;

/// Delays the optimistic requests that contend for a key. One per store.
pub struct ContentionManager {
    clock: Arc<dyn TimestampSource>,
    /// The first loser in each queue holds the key's latch here, and runs the only timer for the key.
    queue_heads: Arc<Latches>,
    /// Never held across an await.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The moving average of the durations of recent writes.
    write_time: Duration,
    /// The requests that wait for a write, by key and unique ticket. A waiter is woken by dropping its sender.
    waiters: BTreeMap<(Key, u64), oneshot::Sender<()>>,
    last_ticket: u64,
    hot_keys: BTreeMap<Key, HotKey>,
}

/// A key with a recent write conflict.
#[derive(Default)]
struct HotKey {
    /// The queue, with the start timestamps. A loser is released by dropping its sender.
    losers: VecDeque<(Ts, oneshot::Sender<()>)>,
    /// When the last prewrite arrived, or the last loser was released.
    active_at: MonotonicTime,
    /// When the first prewrite after that release arrived.
    turn_began_at: Option<MonotonicTime>,
    /// Whether a loser has joined since the key was last idle.
    has_new_loser: bool,
    /// How much longer than usual it takes until the key counts as idle.
    extra_time: Duration,
    /// Whether a transaction has committed here since the last release.
    has_commit: bool,
    /// Lengthens both turns and the wait for idleness. It doubles with each turn that commits nothing: transactions on
    /// several hot keys are then being released by several queues at once, and defeat each other.
    backoff: Duration,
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

fn is_commit_record(operation: &Operation) -> bool {
    let Operation::Put(ColumnFamily::Write, _, record) = operation else { return false };
    RecordRef::decode(record).is_ok_and(|record| record.kind != RecordKind::Rollback)
}

impl ContentionManager {
    pub(super) fn new(clock: Arc<dyn TimestampSource>) -> Arc<ContentionManager> {
        Arc::new(ContentionManager { clock, queue_heads: Latches::new(), state: Mutex::default() })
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

            subscription = Some((key.clone(), self.subscribe(key.clone())));
            account::reset_charges();
        }
    }

    /// Waits until a client that has lost a write conflict on `key` should retry. It should hold no locks meanwhile.
    pub async fn wait_for_turn<S: Future<Output = ()>>(
        &self,
        key: &Key,
        start_ts: Ts,
        time_left: Duration,
        sleep: impl Fn(Duration) -> S,
    ) {
        let Some(released) = self.state.lock().enqueue(key, start_ts, self.clock.monotonic())
        else {
            return;
        };

        let idle = pin!(async {
            let _head = self.queue_heads.acquire([key.to_bytes()]).await;
            let mut awaited = None;
            loop {
                let now = self.clock.monotonic();
                awaited = self.state.lock().poll_idle(key, awaited, now);
                let Some(idle_at) = awaited else { return };
                sleep(idle_at.saturating_sub(now)).await;
            }
        });

        // If the queue is too long, jitter makes sure that it is not always the same losers who give up.
        let percent = 50 + (splitmix64(start_ts.get()) % 50) as u32;
        let timeout = pin!(sleep((time_left / 2).min(QUEUE_TIME_MAX) * percent / 100));
        select(released, select(timeout, idle)).await;
    }

    /// Notes the arrival of a prewrite. If the turn at one of its keys is over, releases the next loser there and
    /// returns that key. The caller must then abort the transaction, or it would defeat the loser's retry.
    pub fn admit_prewrite<'a>(&self, prewrite: &'a Prewrite) -> Option<&'a Key> {
        let now = self.clock.monotonic();
        let mut state = self.state.lock();
        for key in prewrite.written_keys() {
            let Some(hot_key) = state.hot_key(key, now) else { continue };
            hot_key.active_at = now;

            let turn_time = ROUND_TIME.checked_div(hot_key.losers.len() as u32);
            let elapsed = now.saturating_sub(*hot_key.turn_began_at.get_or_insert(now));
            let turn_time = turn_time.map(|time| time.min(TURN_TIME_MAX) + hot_key.backoff);
            let is_over = turn_time.is_some_and(|turn_time| elapsed > turn_time);
            if is_over && prewrite.takes_turns() {
                hot_key.begin_turn(0, now);
                return Some(key);
            }
        }
        None
    }

    /// Notes that a client rolls back `keys`. If it still queues there, the queue of another key has released it.
    pub fn on_rollback(&self, keys: &[Key], start_ts: Ts) {
        let now = self.clock.monotonic();
        let mut state = self.state.lock();
        for key in keys {
            if let Some(hot_key) = state.hot_key(key, now)
                && let Some(index) = hot_key.losers.iter().position(|(ts, _)| *ts == start_ts)
            {
                hot_key.begin_turn(index, now);
            }
        }
    }

    /// Returns how long a pessimistic lock request should pause. While losers queue for one of its `keys`, or one of
    /// them is about to retry, such requests pass only during a window. They cannot queue with the losers: a lock
    /// request that has waited usually conflicts, and its retry would wait again.
    pub fn lock_delay(&self, keys: &[Key]) -> Duration {
        let now = self.clock.monotonic();
        let mut state = self.state.lock();
        let has_losers = keys.iter().any(|key| {
            let hot_key = state.hot_key(key, now);
            hot_key.is_some_and(|hot| !hot.losers.is_empty() || hot.turn_began_at.is_none())
        });

        let phase_ms = now.as_millis() as u64 % LOCK_PERIOD_MS;
        if !has_losers || phase_ms < LOCK_WINDOW_MS {
            return Duration::ZERO;
        }
        Duration::from_millis(LOCK_PERIOD_MS - phase_ms)
    }

    /// Wakes the requests that wait for `key`, whose lock was released without a write.
    pub(super) fn on_released_in_memory(&self, key: &Key) {
        self.state.lock().wake(key.clone());
    }

    /// Starts timing the write of `batch` to `keys`. Drop the guard when the write has ended.
    pub(super) fn begin_write(self: &Arc<Self>, keys: Vec<Key>, batch: &WriteBatch) -> WriteGuard {
        let is_commit = batch.operations().iter().any(is_commit_record);
        WriteGuard { contention: self.clone(), keys, is_commit, started_at: self.clock.monotonic() }
    }

    fn subscribe(&self, key: Key) -> Waiter<'_> {
        let mut state = self.state.lock();
        let (sender, woken) = oneshot::channel();
        state.last_ticket += 1;
        let id = (key, state.last_ticket);
        state.waiters.insert(id.clone(), sender);
        Waiter { contention: self, id, woken }
    }
}

impl State {
    /// Estimates the duration of `count` consecutive writes.
    fn time_for_writes(&self, count: u32) -> Duration {
        self.write_time.max(WRITE_TIME_MIN) * count
    }

    /// Returns the queue of `key`, if the key is still hot.
    fn hot_key(&mut self, key: &Key, now: MonotonicTime) -> Option<&mut HotKey> {
        let hot_key = self.hot_keys.get_mut(key)?;
        hot_key.is_hot(now).then_some(hot_key)
    }

    /// Adds a loser to the queue of `key`. Returns `None` if it may retry at once, as after an occasional conflict.
    fn enqueue(
        &mut self,
        key: &Key,
        start_ts: Ts,
        now: MonotonicTime,
    ) -> Option<oneshot::Receiver<()>> {
        if let Some(hot_key) = self.hot_key(key, now) {
            let (sender, released) = oneshot::channel();
            hot_key.losers.push_back((start_ts, sender));
            hot_key.has_new_loser = true;
            return Some(released);
        }

        self.hot_keys.retain(|_, hot_key| hot_key.is_hot(now));
        if self.hot_keys.len() < HOT_KEYS_MAX {
            self.hot_keys.insert(key.clone(), HotKey { active_at: now, ..HotKey::default() });
        }
        None
    }

    /// Returns when `key` will count as idle. If that is still the time that the first loser has `awaited`, begins its
    /// turn instead.
    fn poll_idle(
        &mut self,
        key: &Key,
        awaited: Option<MonotonicTime>,
        now: MonotonicTime,
    ) -> Option<MonotonicTime> {
        // This allows for a prewrite, a commit, a rollback, and the client's own work.
        let txn_time = self.time_for_writes(4);
        let hot_key = self.hot_keys.get_mut(key)?;
        let idle_at = hot_key.active_at + txn_time + hot_key.extra_time + hot_key.backoff;
        if awaited.is_none_or(|awaited| awaited < idle_at) {
            return Some(idle_at);
        }

        // If every release is followed by a conflict, then the clients are slow, and the key only seems idle.
        hot_key.extra_time = if std::mem::take(&mut hot_key.has_new_loser) {
            (hot_key.extra_time + txn_time / 4).min(CLIENT_TIME_MAX)
        } else {
            Duration::ZERO
        };
        hot_key.begin_turn(0, now);
        None
    }

    fn wake(&mut self, key: Key) {
        let waiter_ids = (key.clone(), 0)..=(key, u64::MAX);
        while let Some((id, _)) = self.waiters.range(waiter_ids.clone()).next() {
            self.waiters.remove(&id.clone());
        }
    }
}

impl HotKey {
    /// Releases the loser at `index`.
    fn begin_turn(&mut self, index: usize, now: MonotonicTime) {
        let has_turn_failed = self.turn_began_at.is_some() && !self.has_commit;
        self.backoff = if has_turn_failed {
            (2 * self.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX)
        } else {
            self.backoff * 7 / 8
        };

        self.losers.remove(index);
        self.has_commit = false;
        self.active_at = now;
        self.turn_began_at = None;
    }

    /// Forgets the losers that have stopped waiting, and returns whether the key is still contended or in use.
    fn is_hot(&mut self, now: MonotonicTime) -> bool {
        self.losers.retain(|(_, sender)| !sender.is_canceled());
        !self.losers.is_empty() || now < self.active_at + CLIENT_TIME_MAX
    }
}

/// A subscription to the end of a key's next write, which is cancelled on drop.
struct Waiter<'a> {
    contention: &'a ContentionManager,
    id: (Key, u64),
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
    is_commit: bool,
    started_at: MonotonicTime,
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        let elapsed = self.contention.clock.monotonic().saturating_sub(self.started_at);
        let mut state = self.contention.state.lock();
        // In the moving average, the newest write has a weight of one eighth.
        state.write_time = (state.write_time * 7 + elapsed.min(WRITE_TIME_MAX)) / 8;

        if self.is_commit {
            for key in &self.keys {
                if let Some(hot_key) = state.hot_keys.get_mut(key) {
                    hot_key.has_commit = true;
                }
            }
        }
        if !state.waiters.is_empty() {
            for key in self.keys.drain(..) {
                state.wake(key);
            }
        }
    }
}
