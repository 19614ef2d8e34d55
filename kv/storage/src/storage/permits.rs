//! Request permits: a fair, asynchronous semaphore over commands and bytes.
//!
//! Common clients pass `ServerIsBusy` straight to the application, so a store that is merely behind makes requests
//! *wait* for a [`Permit`]. A permit is held until the request finishes. It guarantees a slot in the downstream queue,
//! so its holder can always enqueue.
//!
//! 1. Resource groups take turns ([`FairQueue`]). A request whose turn has come is not overtaken, or a large one would
//!    starve.
//! 2. A request larger than the capacity waits until all of it is free, then takes it all.
//! 3. Dropping the future leaves the wait queue; dropping the permit releases its capacity.
//! 4. Large writes first wait for a small share of the bytes. All admitted writes pass through one log in order, so
//!    that share bounds how long they delay a small one. It shrinks further while small writes arrive.
//!
//! The server's limits bound the number of waiters: each is one request on one connection.

use std::pin::pin;
use std::sync::Arc;

use futures_channel::oneshot;
use futures_util::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use skerry_raftstore::message::WriteReceipt;

use super::fair_queue::{FairQueue, Ticket, WorkKind};
use super::stages::{Stage, SubmitFlag, wait_in_stage};
use crate::account;

/// A write of at least this size counts as large.
const LARGE_WRITE_BYTES: usize = 32 << 10;

/// The semaphore and its wait queue.
pub struct Permits {
    commands_max: usize,
    bytes_max: usize,
    /// A second semaphore that limits large writes to their share; `None` if they are not limited separately.
    large_write_permits: Option<Arc<Permits>>,
    /// Never held across a send, an await or a write.
    state: Mutex<State>,
}

/// **Invariant.** The first waiter, if any, does not fit into the free capacity.
struct State {
    commands_free: usize,
    bytes_free: usize,
    queue: FairQueue<Waiter>,
    /// The bytes of large writes that must still arrive before the last small write no longer counts as recent.
    contended_bytes_left: usize,
}

struct Waiter {
    bytes: usize,
    granted: oneshot::Sender<Permit>,
}

impl Permits {
    /// Allows `commands_max` concurrent requests, with `bytes_max` bytes in total.
    pub fn new(commands_max: usize, bytes_max: usize) -> Arc<Permits> {
        Permits::with_large_write_permits(commands_max, bytes_max, None)
    }

    /// Like [`Permits::new`], but also limits large writes to an eighth of `bytes_max`.
    pub fn for_writes(commands_max: usize, bytes_max: usize) -> Arc<Permits> {
        let large_write_permits = Permits::new(commands_max, bytes_max.div_ceil(8));
        Permits::with_large_write_permits(commands_max, bytes_max, Some(large_write_permits))
    }

    fn with_large_write_permits(
        commands_max: usize,
        bytes_max: usize,
        large_write_permits: Option<Arc<Permits>>,
    ) -> Arc<Permits> {
        assert!(commands_max > 0 && bytes_max > 0, "a store without capacity would wait for ever");

        let state = State {
            commands_free: commands_max,
            bytes_free: bytes_max,
            queue: FairQueue::default(),
            contended_bytes_left: 0,
        };
        Arc::new(Permits { commands_max, bytes_max, large_write_permits, state: Mutex::new(state) })
    }

    /// The maximum number of permits, and so the capacity that the downstream queue needs.
    pub fn commands_max(&self) -> usize {
        self.commands_max
    }

    /// The number of waiting requests.
    pub fn waiter_count(&self) -> usize {
        self.state.lock().queue.len()
    }

    /// Whether any request is waiting, either for a permit or for the share of large writes.
    pub fn has_waiters(&self) -> bool {
        self.waiter_count() > 0
            || self.large_write_permits.as_ref().is_some_and(|large| large.has_waiters())
    }

    /// Waits until a write of `bytes` fits into the share of large writes. Returns `None` immediately if the write is
    /// small, or if there is no such share.
    pub async fn acquire_large_write_share(&self, bytes: usize) -> Option<Permit> {
        if bytes < LARGE_WRITE_BYTES {
            return None;
        }
        let share = self.large_write_permits.as_ref()?;

        // While small writes are arriving, a large one counts eight times, so that fewer are ahead of them in the log.
        let is_contended = self.state.lock().contended_bytes_left > 0;
        let weight = if is_contended { 8 } else { 1 };
        Some(share.acquire(bytes.saturating_mul(weight)).await)
    }

    /// Waits for a permit for one request of `bytes`.
    pub async fn acquire(self: &Arc<Self>, bytes: usize) -> Permit {
        // A request above the capacity could never be granted, so it takes the whole capacity instead.
        let bytes = bytes.min(self.bytes_max);

        let guard;
        let granted = {
            let mut state = self.state.lock();
            state.contended_bytes_left = if bytes < LARGE_WRITE_BYTES {
                self.bytes_max
            } else {
                state.contended_bytes_left.saturating_sub(bytes)
            };
            if state.queue.is_empty() && state.try_take(bytes) {
                return self.permit(bytes);
            }

            let (sender, granted) = oneshot::channel();
            // A request costs its share of both limits.
            let cost = bytes + self.bytes_max / self.commands_max;
            let waiter = Waiter { bytes, granted: sender };
            let ticket = state.queue.push((account::resource_group(), WorkKind::New), cost, waiter);
            guard = WaitGuard { permits: self, ticket };

            // Fair queueing may have put this request at the head, where it may fit immediately.
            self.grant_waiters(state);
            granted
        };

        let permit = wait_in_stage(Stage::Queue, granted).await;
        drop(guard);
        permit.expect("the queue lives as long as these permits, which this wait borrows")
    }

    /// Releases a permit's capacity, and grants it to the waiters that now fit.
    fn release(self: &Arc<Self>, bytes: usize) {
        let mut state = self.state.lock();
        state.commands_free += 1;
        state.bytes_free += bytes;
        assert!(
            state.commands_free <= self.commands_max && state.bytes_free <= self.bytes_max,
            "more capacity was released than acquired"
        );
        self.grant_waiters(state);
    }

    /// Grants permits from the head of the queue until a waiter does not fit.
    fn grant_waiters(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let mut granted = Vec::new();
        while let Some(first) = state.queue.peek() {
            let bytes = first.bytes;
            if !state.try_take(bytes) {
                break;
            }
            granted.extend(state.queue.pop().map(|waiter| (waiter.granted, bytes)));
        }

        // Unlock before sending: a permit that cannot be delivered takes the lock again when it is dropped.
        drop(state);
        for (sender, bytes) in granted {
            // If the waiter was just cancelled, the permit comes back in the error and is dropped.
            let _ = sender.send(self.permit(bytes));
        }
    }

    fn permit(self: &Arc<Self>, bytes: usize) -> Permit {
        Permit { permits: self.clone(), bytes, guards: None, submitted: None, exceeded_quota: None }
    }
}

/// Leaves the queue when a wait ends: the requests behind a cancelled one may fit.
struct WaitGuard<'a> {
    permits: &'a Arc<Permits>,
    ticket: Ticket,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.permits.state.lock();
        state.queue.remove(self.ticket);
        self.permits.grant_waiters(state);
    }
}

impl State {
    /// Takes the capacity for one request of `bytes`. Returns `false`, and takes nothing, if the request does not fit.
    fn try_take(&mut self, bytes: usize) -> bool {
        let fits = self.commands_free > 0 && self.bytes_free >= bytes;
        if fits {
            self.commands_free -= 1;
            self.bytes_free -= bytes;
        }
        fits
    }
}

/// Capacity for one request, released on drop.
pub struct Permit {
    permits: Arc<Permits>,
    bytes: usize,
    /// Guards attached by [`Permit::with_guard`].
    guards: Option<Box<dyn Send>>,
    /// The flag to set when the write is submitted.
    submitted: Option<SubmitFlag>,
    /// The kind of quota scope that forbids this write to add values, if any.
    exceeded_quota: Option<&'static str>,
}

impl Permit {
    /// Holds `guard` for as long as the permit. This keeps a write's latches until the write finishes, even if the
    /// caller is gone. If the caller's future held them, a client disconnect would let the next compare-and-swap miss a
    /// write still in flight.
    pub fn with_guard(mut self, guard: impl Send + 'static) -> Permit {
        let earlier_guards = self.guards.take();
        self.guards = Some(Box::new((earlier_guards, guard)));
        self
    }

    /// Awaits `wait`. Unless it is ready at once, releases the permit meanwhile and reacquires it afterwards.
    pub async fn release_while<T>(self, wait: impl Future<Output = T>) -> (Permit, T) {
        assert!(self.guards.is_none(), "a permit with guards must not be released for a wait");

        let mut wait = pin!(wait);
        if let Some(output) = wait.as_mut().now_or_never() {
            return (self, output);
        }

        let successor = self.acquire_next();
        drop(self);
        let output = wait.await;
        (successor.await, output)
    }

    /// Returns a future that acquires a permit like this one, for the next write of the same request.
    pub fn acquire_next(&self) -> impl Future<Output = Permit> + use<> {
        let permits = self.permits.clone();
        let bytes = self.bytes;
        let submitted = self.submitted.clone();
        let exceeded_quota = self.exceeded_quota;
        async move {
            let mut permit = permits.acquire(bytes).await;
            permit.submitted = submitted;
            permit.exceeded_quota = exceeded_quota;
            permit
        }
    }

    /// Records the result of [`super::Quotas::exceeded_scope_kind`].
    pub fn with_exceeded_quota(mut self, scope_kind: Option<&'static str>) -> Permit {
        self.exceeded_quota = scope_kind;
        self
    }

    /// Fails if the write may not add values.
    pub fn check_quota(&self) -> crate::Result<()> {
        match self.exceeded_quota {
            Some(scope_kind) => Err(crate::Error::QuotaExceeded(scope_kind)),
            None => Ok(()),
        }
    }

    /// Sets `flag` when the write is submitted.
    pub fn notify_on_submit(mut self, flag: &SubmitFlag) -> Permit {
        self.submitted = Some(flag.clone());
        self
    }

    /// Records that the write may take effect from now on. A storage calls this before accepting the write.
    pub fn mark_submitted(&self) {
        if let Some(flag) = &self.submitted {
            flag.set();
        }
    }

    /// Records that the write is done, for the slow log.
    pub fn mark_written(&self, receipt: WriteReceipt) {
        if let Some(flag) = &self.submitted {
            flag.set_written(receipt);
        }
    }

    /// Whether this permit came from `permits`.
    pub fn belongs_to(&self, permits: &Arc<Permits>) -> bool {
        Arc::ptr_eq(&self.permits, permits)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        // Drop the guards first: the next request may need them too.
        self.guards = None;
        self.permits.release(self.bytes);
    }
}

impl std::fmt::Debug for Permit {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "permit for {} bytes", self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll<F: Future>(future: Pin<&mut F>) -> Option<F::Output> {
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    #[test]
    fn large_writes_leave_room_for_small_ones_and_more_once_those_arrive() {
        let permits = Permits::for_writes(1_000, 128 * LARGE_WRITE_BYTES);
        let large = async || {
            (
                permits.acquire_large_write_share(LARGE_WRITE_BYTES).await,
                permits.acquire(LARGE_WRITE_BYTES).await,
            )
        };
        let all_large = || std::iter::from_fn(|| large().now_or_never()).collect::<Vec<_>>();

        let held = all_large();
        assert_eq!(held.len(), 16);

        let mut waiting = Box::pin(large());
        assert!(poll(waiting.as_mut()).is_none() && permits.acquire(1).now_or_never().is_some());
        assert!(permits.has_waiters());

        drop((waiting, held));
        assert_eq!(all_large().len(), 2);
        assert!((0..100).any(|_| all_large().len() == 16), "the small write is forgotten");
    }

    #[test]
    fn a_small_request_does_not_overtake_a_large_one() {
        let permits = Permits::new(10, 100);
        let held = poll(pin!(permits.acquire(60))).expect("there is capacity");
        let mut large = pin!(permits.acquire(80));
        let mut small = pin!(permits.acquire(1));
        assert!(poll(large.as_mut()).is_none());
        assert!(poll(small.as_mut()).is_none(), "one byte is free, but others were first");
        drop(held);
        assert!(poll(large.as_mut()).is_some());
        assert!(poll(small.as_mut()).is_some());
    }

    #[test]
    fn a_group_does_not_wait_for_the_backlog_of_another() {
        let permits = Permits::new(10, 100);
        let _held = poll(pin!(permits.acquire(60))).expect("there is capacity");
        let mut large = pin!(permits.acquire(80));
        assert!(account::with_keyspace_account(1, 0, || poll(large.as_mut())).is_none());
        let small = || account::with_keyspace_account(2, 0, || poll(pin!(permits.acquire(1))));
        assert_eq!(
            (0..100).map_while(|_| small()).count(),
            8,
            "then it is the turn of the large one"
        );
    }

    #[test]
    fn a_request_larger_than_the_capacity_takes_all_of_it() {
        let permits = Permits::new(10, 100);
        let held = poll(pin!(permits.acquire(1))).expect("there is capacity");
        let mut huge = pin!(permits.acquire(1_000_000));
        assert!(poll(huge.as_mut()).is_none());
        drop(held);
        let all = poll(huge.as_mut()).expect("everything is free");
        let mut next = pin!(permits.acquire(1));
        assert!(poll(next.as_mut()).is_none());
        drop(all);
        assert!(poll(next.as_mut()).is_some());
    }

    #[test]
    fn a_waiter_that_gives_up_blocks_no_other_and_loses_no_capacity() {
        let permits = Permits::new(1, 100);
        let held = poll(pin!(permits.acquire(1))).expect("there is capacity");
        {
            let mut impatient = pin!(permits.acquire(1));
            assert!(poll(impatient.as_mut()).is_none());
            assert_eq!(permits.waiter_count(), 1);
        }
        assert_eq!(permits.waiter_count(), 0);

        let mut remaining = pin!(permits.acquire(1));
        assert!(poll(remaining.as_mut()).is_none());

        drop(held);
        // A permit that is granted but cancelled before it is received must still be released.
        assert!(poll(pin!(permits.acquire(1))).is_none());
        assert!(poll(remaining.as_mut()).is_some());
        assert!(poll(pin!(permits.acquire(1))).is_some());
    }

    #[test]
    fn a_large_request_that_gives_up_lets_the_small_ones_behind_it_go() {
        let permits = Permits::new(10, 100);
        let _held = poll(pin!(permits.acquire(60))).expect("there is capacity");
        let mut large = Box::pin(permits.acquire(80));
        let mut small = pin!(permits.acquire(1));
        assert!(poll(large.as_mut()).is_none() && poll(small.as_mut()).is_none());
        drop(large);
        assert!(poll(small.as_mut()).is_some());
    }

    #[test]
    fn a_holder_that_waits_for_something_else_releases_its_capacity_and_stays_watched() {
        let permits = Permits::new(1, 10);
        let submitted = SubmitFlag::default();
        let permit = poll(pin!(permits.acquire(10)))
            .expect("there is capacity")
            .notify_on_submit(&submitted);
        let (permit, ()) = poll(pin!(permit.release_while(async {}))).expect("it has come already");
        assert!(poll(pin!(permits.acquire(1))).is_none(), "the capacity was not given up for that");

        let (sender, receiver) = oneshot::channel();
        let mut aside = pin!(permit.release_while(receiver));
        assert!(poll(aside.as_mut()).is_none());
        let other = poll(pin!(permits.acquire(1))).expect("there is capacity meanwhile");
        sender.send("event").expect("the receiver is waiting");
        assert!(poll(aside.as_mut()).is_none(), "now it waits for its capacity");
        drop(other);
        let (permit, received) = poll(aside.as_mut()).expect("there is capacity again");
        assert_eq!(received, Ok("event"));
        assert!(poll(pin!(permits.acquire(1))).is_none(), "as much as before");

        assert!(!submitted.is_set());
        permit.mark_submitted();
        assert!(submitted.is_set());
    }

    #[test]
    fn guards_are_dropped_with_their_permit() {
        let permits = Permits::new(1, 1);
        let first = Arc::new(());
        let second = Arc::new(());
        let permit = poll(pin!(permits.acquire(1))).expect("there is capacity");
        let permit = permit.with_guard(first.clone()).with_guard(second.clone());
        assert_eq!((Arc::strong_count(&first), Arc::strong_count(&second)), (2, 2));
        drop(permit);
        assert_eq!((Arc::strong_count(&first), Arc::strong_count(&second)), (1, 1));
    }
}
