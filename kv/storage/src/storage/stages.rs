//! Measures where a request waits, for the slow log.
//!
//! 1. A future that has to wait stores its [`Stage`] in a thread-local variable, just before it returns `Pending`
//!    ([`wait_in_stage`]).
//! 2. The server polls the whole request through [`StageTimer::measure`], which takes that stage and starts a [`Span`].
//! 3. The next poll ends the span, and so does dropping the request.
//!
//! So the functions in between need not pass a timer along, and a request that never waits reads no clock here.
//!
//! **Invariant.** A stored stage is used only within the poll that set it, and no decision depends on it. Checked by
//! `a_pending_stage_left_by_another_poll_is_ignored`.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::{Clock, MonotonicTime, SystemClock};
use skerry_raftstore::message::WriteReceipt;

/// What a request is spending its time on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Waiting for a permit, or for a thread.
    Queue,
    /// Waiting for other requests on the same keys.
    Latch,
    /// Waiting for another transaction's lock.
    Lock,
    /// Waiting for raft to commit a write, or to confirm the leader for a read.
    Log,
    /// Waiting for a committed write to reach the data engine.
    Apply,
    /// Reading, computing, and waiting for the scheduler.
    Other,
}

const STAGE_COUNT: usize = Stage::Other as usize + 1;

thread_local!(static PENDING_STAGE: Cell<Option<Stage>> = const { Cell::new(None) });

/// Sets the stage of a future that is about to return `Pending`. If nested futures do so, the outermost one wins.
pub fn set_pending_stage(stage: Stage) {
    PENDING_STAGE.set(Some(stage));
}

/// Awaits `wait`, and attributes the time to `stage`.
pub async fn wait_in_stage<T>(stage: Stage, wait: impl Future<Output = T>) -> T {
    let mut wait = pin!(wait);
    poll_fn(|task| {
        let poll = wait.as_mut().poll(task);
        if poll.is_pending() {
            set_pending_stage(stage);
        }
        poll
    })
    .await
}

/// The time that a request has spent in each stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StageTimes([Duration; STAGE_COUNT]);

impl StageTimes {
    pub fn get(&self, stage: Stage) -> Duration {
        self.0[stage as usize]
    }

    pub fn total(&self) -> Duration {
        self.0.iter().sum()
    }

    pub fn add(&mut self, stage: Stage, time: Duration) {
        self.0[stage as usize] += time;
    }

    /// Moves up to `time` from [`Stage::Log`] to `stage`.
    fn move_from_log(&mut self, stage: Stage, time: Duration) {
        let time = time.min(self.get(Stage::Log));
        self.0[Stage::Log as usize] -= time;
        self.add(stage, time);
    }
}

/// Whether a write has been submitted to the storage. Until then it has certainly not happened.
#[derive(Clone, Debug, Default)]
pub struct SubmitFlag(Arc<Submission>);

#[derive(Debug, Default)]
struct Submission {
    /// When the write was submitted, on the monotonic clock.
    submitted_at: OnceLock<MonotonicTime>,
    /// Set once the write is done.
    receipt: OnceLock<WriteReceipt>,
}

impl SubmitFlag {
    /// Marks the write as submitted. Only the first call has an effect.
    pub fn set(&self) {
        self.0.submitted_at.get_or_init(|| SystemClock.monotonic());
    }

    /// Whether the write may have happened.
    pub fn is_set(&self) -> bool {
        self.0.submitted_at.get().is_some()
    }

    /// Records that the write is done. Only the first call has an effect.
    pub fn set_written(&self, receipt: WriteReceipt) {
        self.0.receipt.get_or_init(|| receipt);
    }

    /// If the write is done, returns when it was submitted and what raftstore reported.
    pub fn written(&self) -> Option<(MonotonicTime, &WriteReceipt)> {
        self.0.submitted_at.get().copied().zip(self.0.receipt.get())
    }
}

/// Measures the time that one request spends in each stage.
pub struct StageTimer<C> {
    clock: C,
    started_at: MonotonicTime,
    wait_times: Mutex<StageTimes>,
}

impl<C: Clock> StageTimer<C> {
    pub fn start(clock: C) -> StageTimer<C> {
        StageTimer { started_at: clock.monotonic(), clock, wait_times: Mutex::default() }
    }

    pub fn started_at(&self) -> MonotonicTime {
        self.started_at
    }

    /// Runs `work`, and records each of its waits.
    pub fn measure<F: Future>(&self, mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
        let mut span = None;
        poll_fn(move |task| {
            // Being polled ends the previous wait.
            drop(span.take());

            // Another request on this thread may have left its stage behind.
            PENDING_STAGE.set(None);
            let poll = work.as_mut().poll(task);
            if let Some(stage) = PENDING_STAGE.take()
                && poll.is_pending()
            {
                span = Some(self.span(stage));
            }
            poll
        })
    }

    /// Attributes the time until the span is dropped to `stage`.
    pub fn span(&self, stage: Stage) -> Span<'_, C> {
        Span { timer: self, stage, started_at: self.clock.monotonic() }
    }

    /// Divides the wait for a write that has just returned. Until now all of it counted as [`Stage::Log`], because only
    /// raftstore knows when the write was proposed and committed.
    pub fn split_write_time(&self, submitted_at: MonotonicTime, receipt: &WriteReceipt) {
        let mut wait_times = self.wait_times.lock();
        wait_times.move_from_log(Stage::Queue, receipt.proposed_at.saturating_sub(submitted_at));
        let apply_time = self.clock.monotonic().saturating_sub(receipt.committed_at);
        wait_times.move_from_log(Stage::Apply, apply_time);
    }

    /// Returns the times so far. They add up to the request's age.
    pub fn times(&self) -> StageTimes {
        let mut times = *self.wait_times.lock();
        let age = self.clock.monotonic().saturating_sub(self.started_at);
        times.add(Stage::Other, age.saturating_sub(times.total()));
        times
    }
}

/// A wait in progress.
pub struct Span<'a, C: Clock> {
    timer: &'a StageTimer<C>,
    stage: Stage,
    started_at: MonotonicTime,
}

impl<C: Clock> Drop for Span<'_, C> {
    fn drop(&mut self) {
        let elapsed = self.timer.clock.monotonic().saturating_sub(self.started_at);
        self.timer.wait_times.lock().add(self.stage, elapsed);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use skerry_base::time::ManualClock;
    use skerry_proto::types::Term;

    use super::*;
    use crate::storage::{Latches, Permits, StorageFuture};

    fn milliseconds(timer: &StageTimer<ManualClock>) -> [u128; 6] {
        timer.times().0.map(|time| time.as_millis())
    }

    #[test]
    fn a_write_waits_for_a_permit_a_latch_and_raft_and_each_wait_is_counted_where_it_belongs() {
        let clock = ManualClock::at(0);
        let permits = Permits::new(1, 1);
        let latches = Latches::new();
        let permit = permits.acquire(1).now_or_never();
        let latch = latches.acquire([Bytes::from("k")]).now_or_never();
        let (sender, future) = StorageFuture::<()>::channel();
        let request = pin!(async {
            let _permit = permits.acquire(1).await;
            let _latch = latches.acquire([Bytes::from("k")]).await;
            clock.advance_ms(1);
            future.await
        });
        let timer = StageTimer::start(clock.clone());
        let mut request = pin!(timer.measure(request));
        let mut waits = |time| {
            assert!(request.as_mut().now_or_never().is_none());
            clock.advance_ms(time);
        };
        waits(20);
        drop(permit);
        waits(300);
        drop(latch);
        waits(4_000);
        sender.send(Ok(())).expect("the request waits");
        assert!(request.now_or_never().is_some());
        assert_eq!(milliseconds(&timer), [20, 300, 0, 4_000, 0, 1]);

        // Submitted at 321, proposed 5 later, and committed 600 before the end.
        let [submitted_at, proposed_at, committed_at] =
            [321, 326, 3_721].map(Duration::from_millis);
        let written = WriteReceipt { index: 1, term: Term::new(1), proposed_at, committed_at };
        timer.split_write_time(submitted_at, &written);
        assert_eq!(milliseconds(&timer), [25, 300, 0, 3_395, 600, 1]);
    }

    #[test]
    fn a_cancelled_request_shows_where_it_was_stuck_and_the_outer_stage_wins() {
        let clock = ManualClock::at(0);
        let timer = StageTimer::start(clock.clone());
        let (_sender, future) = StorageFuture::<()>::channel();
        {
            let request = pin!(wait_in_stage(Stage::Lock, future));
            let request = pin!(timer.measure(request));
            assert!(request.now_or_never().is_none());
            clock.advance_ms(7);
        }
        clock.advance_ms(2);
        assert_eq!(milliseconds(&timer), [0, 0, 7, 0, 0, 2]);
    }

    #[test]
    fn a_pending_stage_left_by_another_poll_is_ignored() {
        let clock = ManualClock::at(0);
        let timer = StageTimer::start(clock.clone());
        set_pending_stage(Stage::Lock);
        {
            let request = pin!(std::future::pending::<()>());
            let request = pin!(timer.measure(request));
            assert!(request.now_or_never().is_none());
            clock.advance_ms(7);
        }
        assert_eq!(milliseconds(&timer), [0, 0, 0, 0, 0, 7]);
    }
}
