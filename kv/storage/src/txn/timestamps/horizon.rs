//! Rejects timestamps that the scheduler cannot have issued yet.
//!
//! Reads are repeatable because later commits get higher timestamps ([`super::concurrency`]). So a single read far in
//! the future, from a buggy client, would push all async and one-phase commits there. They would be acknowledged, yet
//! invisible until the scheduler caught up. To prevent that:
//!
//! 1. The *horizon* is the last timestamp fetched from the scheduler, plus the time elapsed since, plus
//!    `DRIFT_TOLERANCE`. Timestamps up to it are accepted locally. After the first fetch, this works even while the
//!    scheduler is down.
//! 2. A timestamp beyond the horizon triggers a new fetch. The result is above everything issued so far, whatever the
//!    clocks did. One fetch is in flight at a time, and callers that arrive meanwhile share the next.
//! 3. A timestamp that is still beyond the horizon is rejected.
//!
//! A commit may be a little further ahead ([`TsHorizon::check_commit`]). A commit in the far future would block the
//! writers of its key, and watches and standbys would have to keep it until then.
//!
//! The timestamps of a [limited client](skerry_base::key_scope) are checked without estimate or tolerance
//! ([`TsHorizon::check_strictly`]). Otherwise that client could keep hiding the latest commits of others.
//!
//! The same fetches serve [`super::max_ts_sync`]. The store also fetches periodically
//! (`skerry_server::scheduler_client::timestamps`), so that clock drift does not accumulate.
//!
//! **Invariant.** A timestamp issued by the scheduler is never rejected. Checked by
//! `a_scheduler_whose_clock_was_set_forward_is_believed` and
//! `a_shared_timestamp_is_above_all_issued_before_its_request`.
//!
//! The store does not know the scheduler's exact time. Accepted timestamps, and so commits, can be ahead
//! by the tolerance, plus however much the local clock gained or the scheduler's was set back since the last fetch. A
//! read accepted by another replica is trusted. A lock based on a timestamp that another store chose is checked against
//! this store's horizon.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use skerry_base::time::MonotonicTime;
use skerry_proto::types::Ts;

use crate::storage::Latches;
use crate::storage::stages::{Stage, wait_in_stage};
use crate::txn::error::{Error, Result};

/// Slack above the scheduler's estimated time. It saves a fetch for every small clock difference, and is how far ahead
/// a client may be if it derives timestamps from its own clock.
const DRIFT_TOLERANCE: Duration = Duration::from_secs(1);

/// Further slack for a commit. Another store may have chosen its timestamp, within a horizon that is further ahead.
const COMMIT_DRIFT_TOLERANCE_MS: u64 = 4_000;

/// A source of scheduler timestamps, with a clock to measure the time between them.
pub trait TimestampSource: Send + Sync {
    /// Returns a timestamp above all those issued before. Waits while the scheduler is unreachable.
    fn fetch_ts(&self) -> BoxFuture<'_, Ts>;

    /// Returns monotonic time since an arbitrary origin.
    fn monotonic(&self) -> MonotonicTime;
}

/// An upper bound on the timestamps issued so far. One per store.
pub struct TsHorizon {
    source: Arc<dyn TimestampSource>,
    /// The last computed horizon, which is enough for most requests. Written while holding `last_fetch`.
    cached_bound: AtomicU64,
    last_fetch: Mutex<LastFetch>,
    /// The number of fetches started, including cancelled ones.
    fetches_started: AtomicU64,
    /// A FIFO queue of callers that want to fetch.
    queue: Arc<Latches>,
}

/// The result of the latest fetch.
struct LastFetch {
    /// The timestamp that the scheduler returned; 0 before the first fetch.
    newest: Ts,
    /// The monotonic time at which the timestamp arrived.
    received_at: MonotonicTime,
    /// The fetch's sequence number, starting at 1.
    sequence: u64,
}

impl TsHorizon {
    pub fn new(source: Arc<dyn TimestampSource>) -> TsHorizon {
        let last_fetch =
            LastFetch { newest: Ts::ZERO, received_at: source.monotonic(), sequence: 0 };
        TsHorizon {
            source,
            cached_bound: AtomicU64::new(0),
            last_fetch: Mutex::new(last_fetch),
            fetches_started: AtomicU64::new(0),
            queue: Latches::new(),
        }
    }

    /// Rejects a timestamp that the scheduler cannot have issued. May wait for the scheduler.
    pub async fn check(&self, ts: Ts) -> Result<()> {
        self.check_with_tolerance(ts, 0).await
    }

    /// Rejects a commit timestamp that is further ahead than any store could have chosen. May wait for the scheduler.
    pub async fn check_commit(&self, ts: Ts) -> Result<()> {
        self.check_with_tolerance(ts, COMMIT_DRIFT_TOLERANCE_MS).await
    }

    /// Rejects a timestamp that is more than `tolerance_ms` beyond the horizon.
    async fn check_with_tolerance(&self, ts: Ts, tolerance_ms: u64) -> Result<()> {
        let required_bound = ts.get().saturating_sub(Ts::compose(tolerance_ms, 0).get());
        let is_within_horizon =
            || required_bound <= self.refresh_bound(&self.last_fetch.lock()).get();
        if required_bound <= self.cached_bound.load(Ordering::Relaxed) || is_within_horizon() {
            return Ok(());
        }

        // The estimate may be behind, so only a fresh timestamp justifies a rejection.
        let newest = self.fetch_ts().await;
        if is_within_horizon() { Ok(()) } else { Err(Error::TsNotIssued { ts, newest }) }
    }

    /// Rejects a timestamp above all that the scheduler has issued. A timestamp above the last fetched one needs a
    /// fetch.
    pub async fn check_strictly(&self, ts: Ts) -> Result<()> {
        if ts <= self.last_fetch.lock().newest {
            return Ok(());
        }
        let newest = self.fetch_ts().await;
        if ts <= newest { Ok(()) } else { Err(Error::TsNotIssued { ts, newest }) }
    }

    /// Returns a scheduler timestamp above all those issued before this call.
    pub async fn fetch_ts(&self) -> Ts {
        let started_before_call = self.fetches_started.load(Ordering::SeqCst);
        let _fetch_guard = wait_in_stage(Stage::Other, self.queue.acquire([Bytes::new()])).await;

        {
            let last_fetch = self.last_fetch.lock();
            // A fetch that started after this call is as good as our own.
            if last_fetch.sequence > started_before_call {
                return last_fetch.newest;
            }
        }

        let sequence = self.fetches_started.fetch_add(1, Ordering::SeqCst) + 1;
        let newest = self.source.fetch_ts().await;

        let mut last_fetch = self.last_fetch.lock();
        *last_fetch = LastFetch { newest, received_at: self.source.monotonic(), sequence };
        self.refresh_bound(&last_fetch);
        newest
    }

    /// Returns the horizon, or `None` before the first fetch.
    pub fn upper_bound(&self) -> Option<Ts> {
        let last_fetch = self.last_fetch.lock();
        (last_fetch.newest > Ts::ZERO).then(|| self.refresh_bound(&last_fetch))
    }

    /// Computes the current horizon and caches it. Takes the guard because the cache is written only under that lock.
    fn refresh_bound(&self, last_fetch: &MutexGuard<'_, LastFetch>) -> Ts {
        let margin =
            self.source.monotonic().saturating_sub(last_fetch.received_at) + DRIFT_TOLERANCE;
        let margin_ms =
            u64::try_from(margin.as_millis()).unwrap_or(u64::MAX).min(Ts::PHYSICAL_MS_MAX);
        let horizon =
            Ts::from(last_fetch.newest.get().saturating_add(Ts::compose(margin_ms, 0).get()));
        self.cached_bound.store(horizon.get(), Ordering::Relaxed);
        horizon
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::task::{Context, Poll, Waker};

    use futures_channel::oneshot;
    use futures_executor::block_on;

    use super::*;

    /// A scheduler and a clock that are set by hand.
    #[derive(Default)]
    struct Source {
        newest_ms: AtomicU64,
        passed_ms: AtomicU64,
        asked: AtomicUsize,
    }

    impl TimestampSource for Source {
        fn fetch_ts(&self) -> BoxFuture<'_, Ts> {
            self.asked.fetch_add(1, Ordering::Relaxed);
            Box::pin(std::future::ready(at(self.newest_ms.load(Ordering::Relaxed))))
        }

        fn monotonic(&self) -> Duration {
            Duration::from_millis(self.passed_ms.load(Ordering::Relaxed))
        }
    }

    /// A scheduler that takes its time.
    #[derive(Default)]
    struct Slow(Mutex<Option<oneshot::Sender<Ts>>>);

    impl Slow {
        /// Completes the pending fetch. Returns whether its caller was still waiting.
        fn answer(&self, ms: u64) -> bool {
            let asked = self.0.lock().take().expect("one request is in flight at a time");
            asked.send(at(ms)).is_ok()
        }
    }

    impl TimestampSource for Slow {
        fn fetch_ts(&self) -> BoxFuture<'_, Ts> {
            let (sender, answer) = oneshot::channel();
            let before = self.0.lock().replace(sender);
            assert!(before.is_none(), "one request is in flight at a time");
            Box::pin(async { answer.await.unwrap() })
        }

        fn monotonic(&self) -> Duration {
            Duration::ZERO
        }
    }

    fn at(ms: u64) -> Ts {
        Ts::compose(ms, 7)
    }

    /// A horizon whose scheduler is at a million seconds, and the scheduler.
    fn horizon() -> (TsHorizon, Arc<Source>) {
        let source = Arc::new(Source::default());
        source.newest_ms.store(1_000_000_000, Ordering::Relaxed);
        (TsHorizon::new(source.clone()), source)
    }

    fn asked(source: &Source) -> usize {
        source.asked.load(Ordering::Relaxed)
    }

    #[test]
    fn the_scheduler_is_asked_once_and_then_time_alone_moves_the_horizon() {
        let (horizon, source) = horizon();
        for ms in [1_000_000_000, 1_000_000_900, 5] {
            block_on(horizon.check(at(ms))).unwrap();
        }
        assert_eq!(asked(&source), 1);
        source.passed_ms.store(3_600_000, Ordering::Relaxed);
        block_on(horizon.check(at(1_003_600_000))).unwrap();
        assert_eq!(asked(&source), 1, "an hour later, of the same answer");
    }

    #[test]
    fn a_timestamp_that_was_never_issued_is_refused_and_does_not_move_the_horizon() {
        let (horizon, source) = horizon();
        // A commit above a read a few seconds ahead would be invisible for that long.
        for made_up in [Ts::from(u64::MAX - 1), at(1_000_060_000), at(1_000_004_000)] {
            let refused = block_on(horizon.check(made_up)).unwrap_err();
            let Error::TsNotIssued { ts, newest } = refused else {
                panic!("another error: {refused}")
            };
            assert_eq!((ts, newest), (made_up, at(1_000_000_000)));
        }
        assert!(block_on(horizon.check(Ts::MAX)).is_err(), "it is what reads call the newest");
        assert_eq!(asked(&source), 4);
    }

    #[test]
    fn an_exact_check_allows_nothing_and_fetches_only_for_newer_timestamps() {
        let (horizon, source) = horizon();
        for ms in [999_999_999, 1_000_000_000] {
            block_on(horizon.check_strictly(at(ms))).unwrap();
        }
        assert_eq!(asked(&source), 1);
        assert!(block_on(horizon.check_strictly(at(1_000_000_000).next())).is_err());
    }

    #[test]
    fn callers_that_arrive_during_a_fetch_share_the_next() {
        let source = Arc::new(Slow::default());
        let horizon = TsHorizon::new(source.clone());
        let mut task = Context::from_waker(Waker::noop());

        let mut asks: Vec<_> = (0..5).map(|_| Box::pin(horizon.fetch_ts())).collect();
        assert!(asks.iter_mut().all(|ask| ask.as_mut().poll(&mut task).is_pending()));

        // The fetching caller gives up, so its fetch serves none of the others.
        drop(asks.remove(0));
        assert!(!source.answer(7));
        assert!(asks.iter_mut().all(|ask| ask.as_mut().poll(&mut task).is_pending()));
        assert!(source.answer(8));
        for mut ask in asks {
            assert_eq!(ask.as_mut().poll(&mut task), Poll::Ready(at(8)), "both share one request");
        }

        // The last fetch started before this caller arrived, and cannot be reused.
        let mut late = Box::pin(horizon.fetch_ts());
        assert!(late.as_mut().poll(&mut task).is_pending());
        assert!(source.answer(9));
        assert_eq!(late.as_mut().poll(&mut task), Poll::Ready(at(9)));
    }

    #[test]
    fn a_scheduler_whose_clock_was_set_forward_is_believed() {
        let (horizon, source) = horizon();
        block_on(horizon.check(at(1_000_000_000))).unwrap();
        source.newest_ms.store(2_000_000_000, Ordering::Relaxed);
        block_on(horizon.check(at(1_999_999_999))).unwrap();
        assert_eq!(asked(&source), 2);
    }

    #[test]
    fn a_clock_that_ran_too_fast_is_corrected_by_the_next_response() {
        let (horizon, source) = horizon();
        block_on(horizon.check(at(1_000_000_000))).unwrap();
        source.passed_ms.store(90_000, Ordering::Relaxed);
        source.newest_ms.store(1_000_030_000, Ordering::Relaxed);
        block_on(horizon.check(at(1_000_090_000))).unwrap();
        assert_eq!(asked(&source), 1, "the clock's drift is not known yet");
        assert!(block_on(horizon.check(at(1_000_200_000))).is_err());
        assert!(block_on(horizon.check(at(1_000_090_000))).is_err(), "and now it is known");
    }
}
