//! A memory budget that [resource groups](ResourceGroup), such as certificates or connections, share.
//!
//! Reserved memory is hard to take back, and a group may keep it for a long time. So a group may hold only a multiple
//! of the memory that remains free, like the ports of a network switch with dynamic buffer thresholds. One group gets
//! two thirds, two groups get two fifths each, and something is always left for the next group (see `Budget::fits`).
//! The number of groups does not have to be known.
//!
//! 1. Each user's waiters are served in order. The group that holds the least comes first, and within it the user.
//! 2. While a group waits, nothing goes to groups that hold more than it would hold once served. This keeps large
//!    requests from starving.
//! 3. Small reservations bypass the waiters and have a somewhat higher threshold, so that large ones never block them.
//! 4. A group's only large reservation may take most of the free memory. So a request for a quarter of the capacity is
//!    served at once, whatever one other user holds. The same goes for a user that holds little of its group's share.
//! 5. A few groups together can still leave almost nothing. A holder that then goes short has the connections of much
//!    larger holders closed (`holdings`). Until their memory is free, a small overdraft serves its small reservations.
//!
//! **Invariant.** All reservations together are within nine eighths of the capacity, except for [`GROUP_BYTES_MIN`] for
//! each group. Checked by `each_group_leaves_budget_for_the_next_and_all_of_it_is_released`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, select};
use parking_lot::Mutex;

use crate::holdings::{Claim, Holdings, UserKey};
pub use crate::holdings::{Eviction, Holder, ResourceGroup, Shortage};
use crate::runtime::Runtime;
use crate::time::MonotonicTime;

/// The largest reservation that counts as small.
const SMALL_BYTES: usize = 256 << 10;
/// Apart from the overdraft, no group may hold more than this many times the free bytes.
const SHARE_FACTOR_MAX: usize = 7;
/// A group gets this much even if other groups have left nothing.
const GROUP_BYTES_MIN: usize = 32 << 10;
/// A request or response up to this size needs no reservation of its own.
pub const UNACCOUNTED_BYTES_MAX: usize = 4 << 10;
/// A reservation that has waited for this long takes memory back, and then again at the same interval.
const STARVATION_TIMEOUT: Duration = Duration::from_millis(500);
/// The least time between two searches for connections to close, each of which visits all connections.
const EVICTION_INTERVAL: Duration = Duration::from_millis(50);

/// Frees memory of a budget for reservations that have waited too long.
pub trait Reclaimer: Send + Sync {
    /// Tries to free `bytes`, taking only from the resource groups that `may_take_from` accepts.
    fn reclaim(&self, bytes: usize, may_take_from: &dyn Fn(ResourceGroup) -> bool);
}

/// How a budget takes memory back for a holder that goes short.
pub enum Reclaim {
    /// For memory that is normally released soon. A holder's connections are closed only if it has kept a sixteenth of
    /// the budget for more than a second or two.
    StalledHolders,
    /// For memory that is normally kept for long, such as that of open streams. Its age does not matter.
    LargestHolders,
    /// Only waiters take memory back, through this reclaimer.
    With(Arc<dyn Reclaimer>),
}

/// A fixed number of bytes, from which resource groups take [`Reservation`]s.
pub struct Budget {
    capacity: usize,
    state: Mutex<State>,
    /// `None` if memory is never taken back.
    reclaim: Option<(Reclaim, Arc<dyn Runtime>)>,
}

/// The reservations and waiters of a budget.
#[derive(Default)]
struct State {
    held: Holdings,
    /// Each user's queue, ordered by ticket. Tickets are issued in the order of arrival. No queue is empty.
    waiters: BTreeMap<UserKey, BTreeMap<u64, Waiter>>,
    next_ticket: u64,
    /// The smallest holder that has gone short since the last eviction, and the bytes that it has asked for.
    claimant: Option<(UserKey, usize)>,
    next_eviction: MonotonicTime,
}

/// A reservation that waits for memory.
struct Waiter {
    holder: Holder,
    bytes: usize,
    since_s: u64,
    /// Dropping this sender wakes the waiting task.
    _granted: oneshot::Sender<()>,
}

/// The first waiter of a user, which is the only one of that user that can be served.
struct QueueHead {
    user: UserKey,
    /// The bytes that the user's group already holds.
    group_held: usize,
    ticket: u64,
    /// The bytes that the waiter needs.
    bytes: usize,
}

impl Budget {
    pub fn new(capacity: usize) -> Arc<Budget> {
        Arc::new(Budget { capacity, state: Mutex::default(), reclaim: None })
    }

    /// Returns a budget that takes memory back. It uses only the clock and the timers of `runtime`.
    pub fn reclaiming(capacity: usize, reclaim: Reclaim, runtime: Arc<dyn Runtime>) -> Arc<Budget> {
        Arc::new(Budget { capacity, state: Mutex::default(), reclaim: Some((reclaim, runtime)) })
    }

    /// The bytes that are reserved now.
    pub fn used_bytes(&self) -> usize {
        self.state.lock().held.total
    }

    /// The size of the largest reservation. A larger request counts as this size, so a group gets only one at a time.
    pub fn bytes_max(&self) -> usize {
        // Half of the capacity always fits an otherwise empty budget.
        self.capacity / 2
    }

    /// Returns an empty reservation.
    pub fn empty_reservation(self: &Arc<Self>, holder: impl Into<Holder>) -> Reservation {
        Reservation {
            budget: self.clone(),
            holder: holder.into(),
            bytes: 0,
            since_s: 0,
            ticket: None,
        }
    }

    /// Returns what a group may usually hold while `free` bytes remain.
    fn usual_share(&self, free: usize, is_small: bool) -> usize {
        // The headroom lets small reservations through when large ones have used up the share.
        let headroom = if is_small { self.capacity / 8 } else { 0 };
        (2 * free + headroom).min(SHARE_FACTOR_MAX * free)
    }

    /// Whether `user` may take `extra` bytes, to grow a reservation to `total` bytes.
    fn fits(&self, held: &Holdings, user: UserKey, extra: usize, total: usize) -> bool {
        let free = self.capacity.saturating_sub(held.total + extra);
        let group_bytes = held.of_group(user.0) + extra;
        let is_small = total <= SMALL_BYTES;

        if group_bytes <= self.usual_share(free, is_small).max(GROUP_BYTES_MIN) {
            return true;
        }

        let is_only_large = !is_small && group_bytes - total <= SMALL_BYTES;
        let is_modest_user = 3 * (held.of_user(user) + extra) <= group_bytes;
        if (is_only_large || is_modest_user) && group_bytes <= SHARE_FACTOR_MAX * free {
            return true;
        }

        let fits_overdraft = held.total + extra <= self.capacity + self.capacity / 8;
        is_small && fits_overdraft && group_bytes <= self.capacity / 32
    }

    /// Serves waiters until none is eligible. Each grant changes the thresholds, so they are computed again each time.
    fn grant_waiters(&self, state: &mut State) {
        while !state.waiters.is_empty() {
            let threshold = state.fairness_threshold();
            let next = state
                .queue_heads()
                .filter(|head| head.group_held < threshold)
                .filter(|head| self.fits(&state.held, head.user, head.bytes, head.bytes))
                .min_by_key(|head| (head.group_held, state.held.of_user(head.user), head.ticket));
            let Some(head) = next else { return };

            let waiter = state.remove_waiter(head.user, head.ticket).expect("it heads its queue");
            state.held.resize(&waiter.holder, waiter.since_s, 0, waiter.bytes);
        }
    }

    /// Returns the second that a new reservation records as its beginning, or 0 if its age does not matter.
    fn now_s(&self) -> u64 {
        match &self.reclaim {
            Some((Reclaim::StalledHolders, runtime)) => runtime.now().as_secs(),
            _ => 0,
        }
    }

    /// Returns the use beyond which even a reservation that is granted takes memory back.
    fn eviction_level(&self) -> usize {
        match self.reclaim {
            // Such memory does not come back by itself, so act before anybody is refused.
            Some((Reclaim::LargestHolders, _)) => self.capacity / 6 * 5,
            _ => self.capacity,
        }
    }

    /// Closes the connections of much larger holders, because `user` is short of `bytes`.
    fn evict_for(&self, state: &mut State, user: UserKey, bytes: usize) {
        let Some((reclaim, runtime)) = &self.reclaim else { return };
        let now = runtime.now();
        let (reserved_before_s, spared_bytes) = match reclaim {
            Reclaim::StalledHolders => (now.as_secs().saturating_sub(1), self.capacity / 16),
            // A holder within its share would only open its streams again, and lose them again.
            Reclaim::LargestHolders => {
                let free = self.capacity.saturating_sub(state.held.total + bytes);
                (u64::MAX, self.usual_share(free, true))
            }
            Reclaim::With(_) => return,
        };

        // Keep the smallest claimant for the next search, so that one that is refused all the time hides no other.
        let is_recent = now < state.next_eviction + EVICTION_INTERVAL;
        let size =
            |&(user, _): &(UserKey, usize)| (state.held.of_group(user.0), state.held.of_user(user));
        let (claimant, bytes) = match state.claimant.take().filter(|_| is_recent) {
            Some(earlier) => std::cmp::min_by_key((user, bytes), earlier, size),
            None => (user, bytes),
        };
        if now < state.next_eviction {
            state.claimant = Some((claimant, bytes));
            return;
        }

        // Free more than is needed now, so that the claimant's next reservations succeed too.
        let total_target = (self.capacity / 4 * 3).saturating_sub(bytes);
        state.held.evict(&Claim { claimant, bytes, total_target, reserved_before_s, spared_bytes });
        state.next_eviction = now + EVICTION_INTERVAL;
    }
}

impl State {
    fn queue_heads(&self) -> impl Iterator<Item = QueueHead> {
        self.waiters.iter().filter_map(|(&user, waiters)| {
            let (&ticket, waiter) = waiters.first_key_value()?;
            let group_held = self.held.of_group(user.0);
            Some(QueueHead { user, group_held, ticket, bytes: waiter.bytes })
        })
    }

    /// Returns the least that any waiting group would hold once it is served. Groups that hold this much have to wait.
    fn fairness_threshold(&self) -> usize {
        self.queue_heads().map(|head| head.group_held + head.bytes).min().unwrap_or(usize::MAX)
    }

    /// Appends a waiter to its user's queue, and returns its ticket.
    fn add_waiter(&mut self, waiter: Waiter) -> u64 {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.waiters.entry(waiter.holder.user_key()).or_default().insert(ticket, waiter);
        ticket
    }

    fn remove_waiter(&mut self, user: UserKey, ticket: u64) -> Option<Waiter> {
        let waiters = self.waiters.get_mut(&user)?;
        let waiter = waiters.remove(&ticket);
        if waiters.is_empty() {
            self.waiters.remove(&user);
        }
        waiter
    }
}

/// Bytes that a [`Holder`] has reserved in a [`Budget`]. They are released on drop.
pub struct Reservation {
    budget: Arc<Budget>,
    holder: Holder,
    bytes: usize,
    /// The second in which the reservation last grew from nothing.
    since_s: u64,
    /// Set if the reservation had to wait. It holds its bytes only once this ticket has left the queue.
    ticket: Option<u64>,
}

impl Reservation {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn holder(&self) -> &Holder {
        &self.holder
    }

    pub fn resource_group(&self) -> ResourceGroup {
        self.holder.group
    }

    /// Returns an empty reservation of the same budget and connection.
    pub fn empty_reservation(&self, group: ResourceGroup) -> Reservation {
        self.budget.empty_reservation(Holder { group, ..self.holder.clone() })
    }

    /// Returns whether two thirds of the budget would still be free with `bytes` more in use. If not, a caller that can
    /// work with less memory should do so.
    pub fn can_spare(&self, bytes: usize) -> bool {
        self.budget.used_bytes() + bytes <= self.budget.capacity / 3
    }

    /// Like [`Reservation::try_resize`], for memory that is used either way. If the reservation cannot grow, it keeps
    /// its size, and the excess is not accounted for.
    pub fn resize_best_effort(&mut self, bytes: usize) {
        let _ = self.try_resize(bytes);
    }

    /// Like [`Reservation::try_resize`], for a caller that refuses its client otherwise. A refusal takes memory back
    /// from much larger holders, so that the client's next attempt succeeds.
    #[must_use]
    pub fn resize_or_reclaim(&mut self, bytes: usize) -> bool {
        self.resize_now(bytes, OnShortage::Reclaim)
    }

    /// Changes the size, unless that would need a wait. Shrinking always succeeds.
    #[must_use]
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        self.resize_now(bytes, OnShortage::Nothing)
    }

    fn resize_now(&mut self, bytes: usize, on_shortage: OnShortage) -> bool {
        let budget = &self.budget;
        let bytes = bytes.min(budget.bytes_max());
        if bytes == self.bytes {
            return true;
        }
        if self.bytes == 0 {
            self.since_s = budget.now_s();
        }

        let mut state = budget.state.lock();
        let user = self.holder.user_key();
        let extra = bytes.saturating_sub(self.bytes);
        if extra > 0 {
            let is_next = bytes <= SMALL_BYTES
                || (!state.waiters.contains_key(&user)
                    && state.held.of_group(user.0) < state.fairness_threshold());
            let is_granted = is_next && budget.fits(&state.held, user, extra, bytes);
            let is_short = !is_granted || state.held.total + extra > budget.eviction_level();
            if is_short && on_shortage == OnShortage::Reclaim {
                budget.evict_for(&mut state, user, extra);
            }
            if !is_granted {
                return false;
            }
        }

        state.held.resize(&self.holder, self.since_s, self.bytes, bytes);
        self.bytes = bytes;
        budget.grant_waiters(&mut state);
        true
    }

    /// Changes the size, and waits if necessary. The reservation releases its current bytes while it waits.
    pub async fn resize(mut self, bytes: usize) -> Reservation {
        if self.try_resize(bytes) {
            return self;
        }

        let (sender, granted) = oneshot::channel();
        {
            let mut state = self.budget.state.lock();
            state.held.resize(&self.holder, self.since_s, self.bytes, 0);
            self.bytes = bytes.min(self.budget.bytes_max());
            self.since_s = self.budget.now_s();
            self.ticket = Some(state.add_waiter(Waiter {
                holder: self.holder.clone(),
                bytes: self.bytes,
                since_s: self.since_s,
                _granted: sender,
            }));

            // The bytes that were just released may be enough for a waiter, even for this one.
            self.budget.grant_waiters(&mut state);
        }

        // Boxed, so that the futures of other requests need no space for the timer.
        Box::pin(self.reclaim_until(granted)).await;

        // The time spent waiting must not count as time for which the memory was held.
        let now_s = self.budget.now_s();
        if now_s != self.since_s {
            let mut state = self.budget.state.lock();
            state.held.resize(&self.holder, self.since_s, self.bytes, 0);
            state.held.resize(&self.holder, now_s, 0, self.bytes);
            self.since_s = now_s;
        }
        self
    }

    /// Waits for `granted`, and takes memory back while that takes too long.
    async fn reclaim_until(&self, mut granted: oneshot::Receiver<()>) {
        let budget = &self.budget;
        let Some((reclaim, runtime)) = &budget.reclaim else {
            // A grant drops the sender, so the result is always an error and carries no information.
            _ = granted.await;
            return;
        };

        while let Either::Right(_) = select(&mut granted, runtime.sleep(STARVATION_TIMEOUT)).await {
            if let Reclaim::With(reclaimer) = reclaim {
                // A group that has used up its share must not close the connections of groups that hold less.
                let held_by = |group| budget.state.lock().held.of_group(group);
                let smaller_shares = 1..held_by(self.holder.group);
                reclaimer.reclaim(self.bytes, &|group| !smaller_shares.contains(&held_by(group)));
            } else {
                budget.evict_for(&mut budget.state.lock(), self.holder.user_key(), self.bytes);
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OnShortage {
    Nothing,
    Reclaim,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes == 0 {
            return;
        }

        let mut state = self.budget.state.lock();
        // A reservation that is cancelled while it waits holds no bytes yet.
        let user = self.holder.user_key();
        let was_waiting =
            self.ticket.is_some_and(|ticket| state.remove_waiter(user, ticket).is_some());
        if !was_waiting {
            state.held.resize(&self.holder, self.since_s, self.bytes, 0);
        }
        self.budget.grant_waiters(&mut state);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::runtime::BoxFuture;

    const MIB: usize = 1 << 20;
    const CALL_BYTES: usize = 8 << 10;

    /// A clock that tests set. A timer fires when it is polled after its time.
    #[derive(Clone, Default)]
    struct ManualRuntime(Arc<Mutex<Duration>>);

    impl ManualRuntime {
        fn advance_ms(&self, milliseconds: u64) {
            *self.0.lock() += Duration::from_millis(milliseconds);
        }
    }

    impl Runtime for ManualRuntime {
        fn now(&self) -> MonotonicTime {
            *self.0.lock()
        }

        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
            let runtime = self.clone();
            let deadline = self.now() + duration;
            Box::pin(std::future::poll_fn(move |_| {
                if runtime.now() < deadline { Poll::Pending } else { Poll::Ready(()) }
            }))
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {
            unreachable!("a budget spawns no tasks");
        }
    }

    /// A user on one connection, with the calls that it keeps open.
    struct Client {
        holder: Holder,
        calls: Vec<Reservation>,
    }

    impl Client {
        /// Opens calls until `count` are open, or one is refused.
        fn open(budget: &Arc<Budget>, tenant: u32, user: u64, count: usize) -> Client {
            let connection = Some(Arc::default());
            let holder = Holder { group: ResourceGroup::Etcd(tenant), user, connection };
            let open_call = |_| {
                let mut call = budget.empty_reservation(holder.clone());
                call.resize_or_reclaim(CALL_BYTES).then_some(call)
            };
            let calls = (0..count).map_while(open_call).collect();
            Client { holder, calls }
        }

        fn is_evicted(&self) -> bool {
            self.holder.connection.iter().any(|connection| connection.is_requested())
        }
    }

    fn reclaiming(reclaim: Reclaim) -> (Arc<Budget>, ManualRuntime) {
        let runtime = ManualRuntime::default();
        (Budget::reclaiming(64 * MIB, reclaim, Arc::new(runtime.clone())), runtime)
    }

    #[test]
    fn a_tenant_is_served_beside_others_that_hold_everything_and_gets_the_memory_of_the_largest() {
        let (budget, runtime) = reclaiming(Reclaim::StalledHolders);
        let hostile = [1, 2, 3].map(|tenant| Client::open(&budget, tenant, 0, usize::MAX));
        assert!(!hostile.iter().any(Client::is_evicted), "their memory may still be released soon");

        runtime.advance_ms(2_000);
        let victim = Client::open(&budget, 4, 0, 200);
        assert_eq!(victim.calls.len(), 200);
        assert_eq!(hostile.each_ref().map(Client::is_evicted), [true, false, false]);
    }

    #[test]
    fn a_starving_waiter_gets_the_memory_of_a_stalled_holder() {
        let (budget, runtime) = reclaiming(Reclaim::StalledHolders);
        let [first, second] = [1, 2].map(|tenant| Client::open(&budget, tenant, 0, usize::MAX));
        let mut waiting = wait(&budget, 3, 8 * MIB);

        for is_stalled in [false, false, true] {
            runtime.advance_ms(700);
            assert!((&mut waiting).now_or_never().is_none());
            assert_eq!([first.is_evicted(), second.is_evicted()], [is_stalled, false]);
        }
        drop(first);
        assert!(waiting.now_or_never().is_some());
    }

    #[test]
    fn a_user_gets_streams_from_the_largest_user_of_its_tenant_without_being_refused() {
        let (budget, runtime) = reclaiming(Reclaim::LargestHolders);
        let hostile = Client::open(&budget, 1, 1, usize::MAX);
        runtime.advance_ms(100);
        let small = Client::open(&budget, 1, 2, 100);
        assert!(!hostile.is_evicted(), "there is enough for both");

        let large = Client::open(&budget, 1, 3, 1_200);
        assert_eq!([small.calls.len(), large.calls.len()], [100, 1_200]);
        assert!(hostile.is_evicted() && !small.is_evicted() && !large.is_evicted());
    }

    #[test]
    fn a_nearly_full_budget_closes_no_stream_of_a_tenant_within_its_share() {
        let (budget, runtime) = reclaiming(Reclaim::LargestHolders);
        let largest = Client::open(&budget, 0, 0, 2_000);
        let open_small = |tenant| {
            runtime.advance_ms(100);
            Client::open(&budget, tenant, 0, 500)
        };
        let _small: Vec<_> = (1..=10).map(open_small).collect();

        assert!(budget.used_bytes() > budget.eviction_level());
        assert!(!largest.is_evicted());
    }

    #[test]
    fn a_user_does_not_queue_behind_the_waiters_of_another() {
        let budget = Budget::new(90 * MIB);
        let _held = fill(&budget, 1, MIB);
        let _waiting = wait(&budget, 1, MIB);

        let other_user = Holder { user: 7, ..ResourceGroup::Keyspace(1).into() };
        assert!(budget.empty_reservation(other_user).resize(2 * MIB).now_or_never().is_some());
    }

    fn take(budget: &Arc<Budget>, group: u32, bytes: usize) -> Option<Reservation> {
        budget.empty_reservation(ResourceGroup::Keyspace(group)).resize(bytes).now_or_never()
    }

    fn fill(budget: &Arc<Budget>, group: u32, bytes: usize) -> Vec<Reservation> {
        std::iter::from_fn(|| take(budget, group, bytes)).collect()
    }

    fn wait(budget: &Arc<Budget>, group: u32, bytes: usize) -> BoxFuture<'static, Reservation> {
        let mut waiting =
            budget.empty_reservation(ResourceGroup::Keyspace(group)).resize(bytes).boxed();
        assert!((&mut waiting).now_or_never().is_none());
        waiting
    }

    #[test]
    fn each_group_leaves_budget_for_the_next_and_all_of_it_is_released() {
        let budget = Budget::new(90 * MIB);
        let large = [1, 2, 3].map(|group| fill(&budget, group, MIB));
        assert_eq!(large.each_ref().map(Vec::len), [60, 20, 6]);
        let rest: Vec<_> = (4..20).map(|group| fill(&budget, group, 16 << 10)).collect();
        assert_eq!(rest[15].len(), 2, "the least that a group gets");
        assert!(budget.used_bytes() <= 90 * MIB / 8 * 9 + 16 * GROUP_BYTES_MIN);
        drop((large, rest));
        let state = budget.state.lock();
        assert!(state.held.is_empty() && state.waiters.is_empty());
    }

    #[test]
    fn only_small_reservations_pass_the_waiters_of_their_group() {
        let budget = Budget::new(90 * MIB);
        let mut held = fill(&budget, 1, MIB);
        let first = wait(&budget, 1, 10 * MIB);
        assert!(take(&budget, 1, SMALL_BYTES).is_some());
        held.truncate(55);
        let second = wait(&budget, 1, MIB);
        drop(first);
        assert!(second.now_or_never().is_some());
    }

    #[test]
    fn a_busy_group_does_not_starve_a_large_request_of_another() {
        let budget = Budget::new(90 * MIB);
        let mut held = fill(&budget, 1, MIB);
        let large = wait(&budget, 2, 38 * MIB);
        held.truncate(50);
        assert!(take(&budget, 1, MIB).is_none());
        held.truncate(45);
        assert!(large.now_or_never().is_some());
    }

    #[test]
    fn a_group_gets_a_quarter_of_the_budget_whatever_another_holds() {
        for bytes in [8 << 10, SMALL_BYTES, MIB] {
            let budget = Budget::new(256 * MIB);
            let _held = (fill(&budget, 1, bytes), take(&budget, 2, 8 << 10));
            assert!(take(&budget, 2, 64 * MIB).is_some(), "beside reservations of {bytes} bytes");
        }
    }

    #[test]
    fn requests_larger_than_the_budget_take_turns_even_if_one_is_cancelled() {
        let budget = Budget::new(90 * MIB);
        let first = take(&budget, 1, 900 * MIB).unwrap();
        let gone = wait(&budget, 1, 900 * MIB);
        let last = wait(&budget, 1, 900 * MIB);
        drop((first, gone));
        assert!(last.now_or_never().is_some());
    }
}
