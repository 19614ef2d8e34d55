//! A memory budget that [resource groups](ResourceGroup), such as certificates or connections, share.
//!
//! Reserved memory usually cannot be taken back, and a group may keep it for a long time. So a group may hold only a
//! multiple of the memory that remains free, like the ports of a network switch with dynamic buffer thresholds. One
//! group gets two thirds, two groups get two fifths each, and something is always left for the next group (see
//! `Budget::fits`). The number of groups does not have to be known.
//!
//! 1. Each group's waiters are served in order. Among groups, the one that holds the least comes first.
//! 2. While a group waits, nothing goes to groups that hold more than it would hold once served. This keeps large
//!    requests from starving.
//! 3. Small reservations bypass the waiters and have a somewhat higher threshold, so that large ones never block them.
//! 4. A group's only large reservation may take most of the free memory. So a request for a quarter of the capacity is
//!    served at once, whatever one other group holds.
//!
//! **Invariant.** All reservations together are within the capacity, except for [`GROUP_BYTES_MIN`] for each group.
//! Checked by `each_group_leaves_budget_for_the_next_and_all_of_it_is_released`.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_channel::oneshot;
use futures_util::future::{BoxFuture, Either, select};
use parking_lot::Mutex;

/// The largest reservation that counts as small.
const SMALL_BYTES: usize = 256 << 10;
/// A group gets this much even if other groups have left nothing.
const GROUP_BYTES_MIN: usize = 32 << 10;
/// A request or response up to this size needs no reservation of its own.
pub const UNACCOUNTED_BYTES_MAX: usize = 4 << 10;

/// The identity that gets a fair share of a server's memory, threads and permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResourceGroup {
    /// The server's own work, and backups.
    Background,
    /// The clients with one certificate, identified by a hash of its name.
    Certificate(u64),
    Keyspace(u32),
    Connection(u64),
    /// A tenant of etcd's API, by its id.
    Etcd(u32),
}

/// Frees memory of a budget for reservations that have waited too long.
pub trait Reclaimer: Send + Sync {
    /// Completes when a waiter has waited long enough to call [`Reclaimer::reclaim`].
    fn starvation_timer(&self) -> BoxFuture<'static, ()>;

    /// Tries to free `bytes`, taking only from the resource groups that `may_take_from` accepts.
    fn reclaim(&self, bytes: usize, may_take_from: &dyn Fn(ResourceGroup) -> bool);
}

/// A fixed number of bytes, from which resource groups take [`Reservation`]s.
pub struct Budget {
    capacity: usize,
    state: Mutex<State>,
    /// Frees memory for starving waiters. Only the budgets of watches and keep-alives have a reclaimer.
    reclaimer: Option<Arc<dyn Reclaimer>>,
}

/// The reservations and waiters of a budget. The maps have no empty entries.
#[derive(Default)]
struct State {
    /// The bytes that all groups hold together.
    used: usize,
    held: BTreeMap<ResourceGroup, usize>,
    /// Each group's queue, ordered by ticket. Tickets are issued in the order of arrival.
    waiters: BTreeMap<ResourceGroup, BTreeMap<u64, Waiter>>,
    next_ticket: u64,
}

/// A reservation that waits for memory.
struct Waiter {
    bytes: usize,
    /// Dropping this sender wakes the waiting task.
    _granted: oneshot::Sender<()>,
}

/// The first waiter of a group, which is the only one of that group that can be served.
struct QueueHead {
    group: ResourceGroup,
    /// The bytes that the group already holds.
    held: usize,
    ticket: u64,
    /// The bytes that the waiter needs.
    bytes: usize,
}

impl Budget {
    pub fn new(capacity: usize) -> Arc<Budget> {
        Arc::new(Budget { capacity, state: Mutex::default(), reclaimer: None })
    }

    /// Returns a budget whose waiters take memory back through `reclaimer`.
    pub fn with_reclaimer(capacity: usize, reclaimer: Arc<dyn Reclaimer>) -> Arc<Budget> {
        Arc::new(Budget { capacity, state: Mutex::default(), reclaimer: Some(reclaimer) })
    }

    /// The bytes that are reserved now.
    pub fn used_bytes(&self) -> usize {
        self.state.lock().used
    }

    /// The size of the largest reservation. A larger request counts as this size, so a group gets only one at a time.
    pub fn bytes_max(&self) -> usize {
        // Half of the capacity always fits an otherwise empty budget.
        self.capacity / 2
    }

    /// Returns an empty reservation.
    pub fn empty_reservation(self: &Arc<Self>, resource_group: ResourceGroup) -> Reservation {
        Reservation { budget: self.clone(), resource_group, bytes: 0, ticket: None }
    }

    /// Whether a group that holds `held` bytes may take `extra` bytes, to grow a reservation to `total` bytes.
    fn fits(&self, state: &State, held: usize, extra: usize, total: usize) -> bool {
        let free = self.capacity.saturating_sub(state.used + extra);
        // A group may usually hold twice the free bytes. The two exceptions below allow up to seven times the free
        // bytes.
        let usual_share = 2 * free;
        let share_max = 7 * free;
        let threshold = if total <= SMALL_BYTES {
            // The headroom lets small reservations through when large ones have used up the group's share.
            (usual_share + self.capacity / 8).min(share_max)
        } else if held + extra - total <= SMALL_BYTES {
            // The group holds little besides this reservation.
            share_max
        } else {
            usual_share
        };
        held + extra <= threshold.max(GROUP_BYTES_MIN)
    }

    /// Serves waiters until none is eligible. Each grant changes the thresholds, so they are computed again each time.
    fn grant_waiters(&self, state: &mut State) {
        loop {
            let threshold = state.fairness_threshold();
            let next = state
                .queue_heads()
                .filter(|head| {
                    head.held < threshold && self.fits(state, head.held, head.bytes, head.bytes)
                })
                .min_by_key(|head| (head.held, head.ticket));
            let Some(head) = next else { return };

            state.resize(head.group, 0, head.bytes);
            state.remove_waiter(head.group, head.ticket);
        }
    }
}

impl State {
    fn held_by(&self, group: ResourceGroup) -> usize {
        self.held.get(&group).copied().unwrap_or(0)
    }

    fn queue_heads(&self) -> impl Iterator<Item = QueueHead> {
        self.waiters.iter().filter_map(|(group, waiters)| {
            let (ticket, waiter) = waiters.first_key_value()?;
            Some(QueueHead {
                group: *group,
                held: self.held_by(*group),
                ticket: *ticket,
                bytes: waiter.bytes,
            })
        })
    }

    /// Returns the least that any waiting group would hold once it is served. Groups that hold this much have to wait.
    fn fairness_threshold(&self) -> usize {
        self.queue_heads().map(|head| head.held + head.bytes).min().unwrap_or(usize::MAX)
    }

    /// Accounts for a reservation of `group` that changes its size from `from` to `to` bytes.
    fn resize(&mut self, group: ResourceGroup, from: usize, to: usize) {
        self.used = self.used + to - from;
        match self.held_by(group) + to - from {
            0 => self.held.remove(&group),
            held => self.held.insert(group, held),
        };
    }

    /// Appends a waiter to its group's queue, and returns its ticket.
    fn add_waiter(&mut self, group: ResourceGroup, waiter: Waiter) -> u64 {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.waiters.entry(group).or_default().insert(ticket, waiter);
        ticket
    }

    fn remove_waiter(&mut self, group: ResourceGroup, ticket: u64) -> Option<Waiter> {
        let waiters = self.waiters.get_mut(&group)?;
        let waiter = waiters.remove(&ticket);
        if waiters.is_empty() {
            self.waiters.remove(&group);
        }
        waiter
    }
}

/// Bytes that a resource group has reserved in a [`Budget`]. They are released on drop.
pub struct Reservation {
    budget: Arc<Budget>,
    resource_group: ResourceGroup,
    bytes: usize,
    /// Set if the reservation had to wait. It holds its bytes only once this ticket has left the queue.
    ticket: Option<u64>,
}

impl Reservation {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn resource_group(&self) -> ResourceGroup {
        self.resource_group
    }

    /// Returns an empty reservation of the same budget.
    pub fn empty_reservation(&self, group: ResourceGroup) -> Reservation {
        self.budget.empty_reservation(group)
    }

    /// Returns whether two thirds of the budget would still be free with `bytes` more in use. If not, a caller that can
    /// work with less memory should do so.
    pub fn can_spare(&self, bytes: usize) -> bool {
        self.budget.state.lock().used + bytes <= self.budget.capacity / 3
    }

    /// Like [`Reservation::try_resize`], for memory that is used either way. If the reservation cannot grow, it keeps
    /// its size, and the excess is not accounted for.
    pub fn resize_best_effort(&mut self, bytes: usize) {
        let _ = self.try_resize(bytes);
    }

    /// Changes the size, unless that would need a wait. Shrinking always succeeds.
    #[must_use]
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        let bytes = bytes.min(self.budget.bytes_max());
        if bytes == self.bytes {
            return true;
        }

        let mut state = self.budget.state.lock();
        let extra = bytes.saturating_sub(self.bytes);
        if extra > 0 {
            let held = state.held_by(self.resource_group);
            let is_next = bytes <= SMALL_BYTES
                || (!state.waiters.contains_key(&self.resource_group)
                    && held < state.fairness_threshold());
            if !is_next || !self.budget.fits(&state, held, extra, bytes) {
                return false;
            }
        }

        state.resize(self.resource_group, self.bytes, bytes);
        self.bytes = bytes;
        self.budget.grant_waiters(&mut state);
        true
    }

    /// Changes the size, and waits if necessary. The reservation releases its current bytes while it waits.
    pub async fn resize(mut self, bytes: usize) -> Reservation {
        if self.try_resize(bytes) {
            return self;
        }

        let (sender, granted) = oneshot::channel();
        {
            let bytes = bytes.min(self.budget.bytes_max());
            let mut state = self.budget.state.lock();
            state.resize(self.resource_group, self.bytes, 0);
            self.bytes = bytes;
            self.ticket =
                Some(state.add_waiter(self.resource_group, Waiter { bytes, _granted: sender }));

            // The bytes that were just released may be enough for a waiter, even for this one.
            self.budget.grant_waiters(&mut state);
        }

        match &self.budget.reclaimer {
            // Boxed, so that the futures of other requests need no space for the timer.
            Some(reclaimer) => Box::pin(self.reclaim_until(granted, reclaimer.as_ref())).await,
            // A grant drops the sender, so the result is always an error and carries no information.
            None => _ = granted.await,
        }
        self
    }

    /// Waits for `granted`, and reclaims memory while that takes too long.
    async fn reclaim_until(&self, mut granted: oneshot::Receiver<()>, reclaimer: &dyn Reclaimer) {
        while let Either::Right(_) = select(&mut granted, reclaimer.starvation_timer()).await {
            // A group that has used up its share must not close the connections of groups that hold less.
            let held_by = |group| self.budget.state.lock().held_by(group);
            let smaller_shares = 1..held_by(self.resource_group);
            reclaimer.reclaim(self.bytes, &|group| !smaller_shares.contains(&held_by(group)));
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes == 0 {
            return;
        }

        let mut state = self.budget.state.lock();
        // A reservation that is cancelled while it waits holds no bytes yet.
        let was_waiting = self
            .ticket
            .is_some_and(|ticket| state.remove_waiter(self.resource_group, ticket).is_some());
        if !was_waiting {
            state.resize(self.resource_group, self.bytes, 0);
        }
        self.budget.grant_waiters(&mut state);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const MIB: usize = 1 << 20;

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
        drop((large, rest));
        let state = budget.state.lock();
        assert!(state.used == 0 && state.held.is_empty() && state.waiters.is_empty());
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
