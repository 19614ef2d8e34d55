//! Enforces the safe point on a store: decides which transactions may still read and lock.
//!
//! Old versions may be removed as soon as all stores enforce the safe point. A store therefore trusts the safe point it
//! knows only for a limited time, its *lease*. Once that expires, requests wait for its renewal. The scheduler waits
//! that long for a silent store, and no longer.
//!
//! * A read takes its view first and checks afterwards ([`SafePoints::check_read`]), which proves that the view was
//!   complete.
//! * A command that locks gets a [`LockAdmission`] ([`SafePoints::admit_lock`]) and holds it until its write ends,
//!   successfully or not. A safe point is *enforced* once all admissions under lower ones are dropped. From then on, a
//!   scan finds every lock that will ever exist at or below it.
//!
//! **Invariant.** The safe point never decreases. Checked by `requests_below_the_safe_point_are_refused`.
//!
//! This module sends no requests and knows no regions.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_channel::oneshot;
use parking_lot::Mutex;
use skerry_base::time::{Clock, ManualClock, MonotonicTime};
use skerry_proto::types::Ts;

use crate::txn::error::{Error, Result};

/// The `lease_end` of a lease that never expires.
const NEVER: u64 = u64::MAX;

/// How long it takes until all clients know a new safe point. Go clients poll it every ten seconds.
const CLIENT_PROPAGATION_DELAY: Duration = Duration::from_secs(12);

/// The safe point and its lease. One per store.
pub struct SafePoints {
    clock: Arc<dyn Clock>,
    /// The highest safe point received.
    announced: AtomicU64,
    /// When the lease expires, in milliseconds of the monotonic clock.
    lease_end: AtomicU64,
    /// Never held across an await.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Cloned into every admission under the current safe point.
    current_admissions: Arc<()>,
    /// The admissions under lower safe points.
    earlier_admissions: Vec<Weak<()>>,
    /// The highest safe point that was enforced so far.
    enforced: Ts,
    /// The highest safe point up to which the locks of the whole cluster were resolved.
    gc_safe_point: Ts,
    /// Recent safe points, each with the time by which all clients know it. Oldest first.
    recent: VecDeque<(Ts, MonotonicTime)>,
    /// Requests waiting for the lease to be renewed.
    lease_waiters: Vec<oneshot::Sender<()>>,
}

/// A command's permission to lock, held until its write has ended.
#[derive(Clone, Debug)]
pub struct LockAdmission(#[allow(dead_code, reason = "only its reference count is used")] Arc<()>);

impl SafePoints {
    /// Starts without a lease, so requests wait for the first [`SafePoints::update`].
    pub fn new(clock: Arc<dyn Clock>) -> Arc<SafePoints> {
        Arc::new(SafePoints {
            clock,
            announced: AtomicU64::new(0),
            lease_end: AtomicU64::new(0),
            state: Mutex::default(),
        })
    }

    /// For a store without garbage collection: admits every request, forever.
    pub fn disabled() -> Arc<SafePoints> {
        let safe_points = SafePoints::new(Arc::new(ManualClock::default()));
        safe_points.lease_end.store(NEVER, Ordering::SeqCst);
        safe_points
    }

    /// Raises the safe point to at least `safe_point` and renews the lease. `lease` counts from `requested_at`, when
    /// the request to the scheduler was sent; `None` never expires.
    pub fn update(&self, safe_point: Ts, requested_at: MonotonicTime, lease: Option<Duration>) {
        let mut state = self.state.lock();
        if safe_point > self.announced() {
            // The new safe point is not enforced until all writes admitted so far have ended.
            let admissions = std::mem::take(&mut state.current_admissions);
            state.earlier_admissions.push(Arc::downgrade(&admissions));

            let now = self.clock.monotonic();
            // Of the safe points that all clients know by now, only the newest needs to be kept.
            while state.recent.get(1).is_some_and(|&(_, known_at)| known_at <= now) {
                state.recent.pop_front();
            }
            state.recent.push_back((safe_point, now + CLIENT_PROPAGATION_DELAY));

            // Store it before extending the lease, so that a reader that sees the new lease also sees this safe point.
            self.announced.store(safe_point.get(), Ordering::SeqCst);
        }

        let lease_end =
            lease.map_or(NEVER, |lease| milliseconds(requested_at.saturating_add(lease)));
        self.lease_end.fetch_max(lease_end, Ordering::SeqCst);
        for waiter in state.lease_waiters.drain(..) {
            // The waiter may have given up.
            let _ = waiter.send(());
        }
    }

    /// Returns the highest safe point received.
    pub fn announced(&self) -> Ts {
        Ts::from(self.announced.load(Ordering::SeqCst))
    }

    /// Returns how long it may take until all clients know that the safe point has passed `ts`. Zero if it has not.
    pub fn propagation_time_left(&self, ts: Ts) -> Duration {
        let state = self.state.lock();
        match state.recent.iter().find(|&&(safe_point, _)| safe_point > ts) {
            Some((_, known_at)) => known_at.saturating_sub(self.clock.monotonic()),
            None => Duration::ZERO,
        }
    }

    /// Returns the safe point below which no admitted write is still in flight.
    pub fn enforced(&self) -> Ts {
        let mut state = self.state.lock();
        state.earlier_admissions.retain(|admissions| admissions.strong_count() > 0);
        if state.earlier_admissions.is_empty() {
            state.enforced = self.announced();
        }
        state.enforced
    }

    /// Returns the timestamp up to which no lock in the cluster needs a commit or rollback record.
    pub fn gc_safe_point(&self) -> Ts {
        self.state.lock().gc_safe_point
    }

    /// Records that the scheduler has allowed garbage collection up to `ts`.
    pub fn raise_gc_safe_point(&self, ts: Ts) {
        let mut state = self.state.lock();
        state.gc_safe_point = state.gc_safe_point.max(ts);
    }

    /// Waits until the lease is valid.
    pub async fn wait_for_lease(&self) {
        // The lease is nearly always valid, so check without the mutex first.
        while !self.has_lease() {
            let renewed = {
                let mut state = self.state.lock();
                // `update` holds the mutex too, so after this second check no renewal can be missed.
                if self.has_lease() {
                    return;
                }
                let (waiter, renewed) = oneshot::channel();
                state.lease_waiters.retain(|waiter| !waiter.is_canceled());
                state.lease_waiters.push(waiter);
                renewed
            };

            // The loop rechecks the lease whatever the result.
            let _ = renewed.await;
        }
    }

    /// Checks a read at `ts` whose view was taken before this call. Fails below the safe point. Returns `false` if the
    /// lease has expired: wait for it, then take a new view.
    pub fn check_read(&self, ts: Ts) -> Result<bool> {
        // Read the lease first: while it is valid, the cluster cannot act on a safe point unknown to this store.
        let has_lease = self.has_lease();
        self.check(ts >= self.announced(), ts)?;
        Ok(has_lease)
    }

    /// Admits a command that may lock for transaction `start_ts`. Returns `None` if the lease has expired.
    pub fn admit_lock(&self, start_ts: Ts) -> Result<Option<LockAdmission>> {
        // The mutex keeps the safe point from rising between the check and the admission.
        let state = self.state.lock();
        let has_lease = self.has_lease();
        let safe_point = self.announced();
        self.check(start_ts > safe_point || safe_point == Ts::ZERO, start_ts)?;
        Ok(has_lease.then(|| LockAdmission(state.current_admissions.clone())))
    }

    /// Returns the error for a request at `ts` that is not recent enough for the safe point.
    fn check(&self, is_recent_enough: bool, ts: Ts) -> Result<()> {
        let safe_point = self.announced();
        if is_recent_enough { Ok(()) } else { Err(Error::TooOld { ts, safe_point }) }
    }

    fn has_lease(&self) -> bool {
        let lease_end = self.lease_end.load(Ordering::SeqCst);
        lease_end == NEVER || milliseconds(self.clock.monotonic()) < lease_end
    }
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    const LEASE: Option<Duration> = Some(Duration::from_secs(60));

    fn ts(ts: u64) -> Ts {
        Ts::from(ts)
    }

    #[test]
    fn requests_below_the_safe_point_are_refused() {
        let points = SafePoints::disabled();
        points.update(ts(50), Duration::ZERO, LEASE);
        assert!(points.check_read(ts(50)).unwrap());
        assert!(matches!(points.check_read(ts(49)), Err(Error::TooOld { .. })));
        assert!(points.admit_lock(ts(51)).unwrap().is_some());
        assert!(points.admit_lock(ts(50)).is_err(), "its rollback record may be gone");
        points.update(ts(40), Duration::ZERO, LEASE);
        assert_eq!(points.announced(), ts(50), "it does not fall");
    }

    #[test]
    fn later_safe_points_do_not_prolong_the_wait_for_clients() {
        let clock = ManualClock::default();
        let points = SafePoints::new(Arc::new(clock.clone()));
        let waits =
            || [9, 10, 29, 30].map(|read_ts| points.propagation_time_left(ts(read_ts)).as_secs());

        let mut seen = Vec::new();
        for safe_point in [10, 20, 30, 30, 40, 50] {
            points.update(ts(safe_point), clock.monotonic(), LEASE);
            seen.push(waits());
            clock.advance_ms(5_000);
        }

        let expected = [
            [12, 0, 0, 0],
            [7, 12, 0, 0],
            [2, 7, 12, 0],
            [0, 2, 7, 0],
            [0, 0, 2, 12],
            [0, 0, 0, 7],
        ];
        assert_eq!(seen, expected);
        assert_eq!(points.state.lock().recent.len(), 3, "the first two are forgotten");
    }

    #[test]
    fn a_safe_point_is_kept_when_all_requests_admitted_before_it_have_ended() {
        let points = SafePoints::disabled();

        let early = points.admit_lock(ts(10)).unwrap();
        points.update(ts(50), Duration::ZERO, LEASE);
        assert_eq!(points.enforced(), Ts::ZERO);

        let late = points.admit_lock(ts(60)).unwrap();
        points.update(ts(70), Duration::ZERO, LEASE);
        drop(early);
        assert_eq!(
            points.enforced(),
            Ts::ZERO,
            "another one is under way that is below the newest"
        );

        drop(late);
        assert_eq!(points.enforced(), ts(70));

        let _young = points.admit_lock(ts(71)).unwrap();
        assert_eq!(points.enforced(), ts(70));
    }

    #[test]
    fn without_a_lease_no_request_is_served_until_an_update_arrives() {
        let clock = ManualClock::default();
        let points = SafePoints::new(Arc::new(clock.clone()));
        let mut task = Context::from_waker(Waker::noop());

        let mut waiting = pin!(points.wait_for_lease());
        assert!(waiting.as_mut().poll(&mut task).is_pending());

        points.update(ts(50), clock.monotonic(), LEASE);
        assert_eq!(waiting.as_mut().poll(&mut task), Poll::Ready(()));
        assert!(points.check_read(ts(60)).unwrap());

        clock.advance_ms(60_000);
        assert!(!points.check_read(ts(60)).unwrap());
        assert!(points.admit_lock(ts(60)).unwrap().is_none());
        assert!(points.check_read(ts(40)).is_err(), "that is certain");

        points.update(ts(50), clock.monotonic(), LEASE);
        assert!(points.check_read(ts(60)).unwrap());

        // The next response is slow, and the lease counts from the request.
        let asked_at = clock.monotonic();
        clock.advance_ms(59_000);
        points.update(ts(50), asked_at, LEASE);
        assert!(points.check_read(ts(60)).unwrap());

        clock.advance_ms(1_000);
        assert!(!points.check_read(ts(60)).unwrap(), "the others go on without this store");
    }
}
