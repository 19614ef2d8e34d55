//! A number of bytes that resource groups share.
//!
//! Memory cannot be taken back, and a group may keep its own for long. So a group may hold only a multiple of what it
//! leaves free, like the ports of a switch with dynamic thresholds. One alone gets two thirds, two get two fifths each,
//! and something is always left for the next. Nobody has to know how many there are.
//!
//! 1. Each group's waiters are served in order. Among groups, the one that holds least comes first.
//! 2. While one group waits, another that holds more than it would gets nothing. So large requests do not starve.
//! 3. Small reservations ignore the waiters and have a somewhat higher threshold. So large ones never hold them up.
//! 4. A group's only large reservation may take most of what is free. So a quarter of the capacity is served at once,
//!    whatever one other group holds.
//!
//! **Invariant.** All reservations together are within the capacity, but for [`GROUP_BYTES_MIN`] for each group.
//! Checked by `each_group_leaves_something_for_the_next_and_all_comes_back`.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_channel::oneshot;
use futures_util::future::{BoxFuture, Either, select};
use parking_lot::Mutex;

/// The largest reservation that counts as small.
const SMALL_BYTES: usize = 256 << 10;
/// How many times the free bytes a group may hold: usually, and at most.
const SHARE_FACTOR: usize = 2;
const SHARE_FACTOR_MAX: usize = 7;
/// A group gets this much even if very many others have left nothing.
const GROUP_BYTES_MIN: usize = 32 << 10;
/// A request or response up to this size needs no reservation of its own.
pub const UNACCOUNTED_BYTES_MAX: usize = 4 << 10;

/// Who gets a share of a server's memory, threads and permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResourceGroup {
    /// The server's own work, and backups.
    Background,
    /// By a hash of its name.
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

/// See the module docs.
pub struct Budget {
    capacity: usize,
    state: Mutex<State>,
    /// Only the budgets of watches and keep-alives have one.
    reclaimer: Option<Arc<dyn Reclaimer>>,
}

/// The maps have no empty entries.
#[derive(Default)]
struct State {
    used: usize,
    held: BTreeMap<ResourceGroup, usize>,
    /// By group and ticket.
    waiters: BTreeMap<ResourceGroup, BTreeMap<u64, Waiter>>,
    next_ticket: u64,
}

struct Waiter {
    bytes: usize,
    /// Dropping it wakes the waiter.
    _granted: oneshot::Sender<()>,
}

impl Budget {
    pub fn new(capacity: usize) -> Arc<Budget> {
        Arc::new(Budget { capacity, state: Mutex::default(), reclaimer: None })
    }

    /// Returns a budget whose waiters take memory back through `reclaimer`.
    pub fn with_reclaimer(capacity: usize, reclaimer: Arc<dyn Reclaimer>) -> Arc<Budget> {
        Arc::new(Budget { capacity, state: Mutex::default(), reclaimer: Some(reclaimer) })
    }

    /// The largest reservation. One for more counts as this much, so a group has only one such at a time.
    pub fn bytes_max(&self) -> usize {
        self.capacity / 2
    }

    /// Returns an empty reservation.
    pub fn empty_reservation(self: &Arc<Self>, resource_group: ResourceGroup) -> Reservation {
        Reservation { budget: self.clone(), resource_group, bytes: 0, ticket: None }
    }

    /// Whether a group that has `held` may take `more`, for a reservation of `total` bytes.
    fn fits(&self, state: &State, held: usize, more: usize, total: usize) -> bool {
        let free = self.capacity.saturating_sub(state.used + more);
        let threshold = if total <= SMALL_BYTES {
            (SHARE_FACTOR * free + self.capacity / 8).min(SHARE_FACTOR_MAX * free)
        } else if held + more - total <= SMALL_BYTES {
            SHARE_FACTOR_MAX * free
        } else {
            SHARE_FACTOR * free
        };
        held + more <= threshold.max(GROUP_BYTES_MIN)
    }

    fn grant_waiters(&self, state: &mut State) {
        loop {
            let level = state.fairness_threshold();
            let may_go =
                |(held, _, _, bytes): &_| *held < level && self.fits(state, *held, *bytes, *bytes);
            let Some((_, ticket, group, bytes)) = state.first_waiters().filter(may_go).min() else {
                return;
            };
            state.resize(group, 0, bytes);
            state.remove_waiter(group, ticket);
        }
    }
}

impl State {
    fn held_by(&self, group: ResourceGroup) -> usize {
        self.held.get(&group).copied().unwrap_or(0)
    }

    /// Returns each group's first waiter: what the group holds, the ticket, the group, and the bytes wanted.
    fn first_waiters(&self) -> impl Iterator<Item = (usize, u64, ResourceGroup, usize)> {
        self.waiters.iter().filter_map(|(group, waiters)| {
            let (ticket, waiter) = waiters.first_key_value()?;
            Some((self.held_by(*group), *ticket, *group, waiter.bytes))
        })
    }

    /// Returns the least that a waiting group would hold once it is served.
    fn fairness_threshold(&self) -> usize {
        self.first_waiters().map(|(held, _, _, bytes)| held + bytes).min().unwrap_or(usize::MAX)
    }

    fn resize(&mut self, group: ResourceGroup, from: usize, to: usize) {
        self.used = self.used + to - from;
        match self.held_by(group) + to - from {
            0 => self.held.remove(&group),
            held => self.held.insert(group, held),
        };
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

/// Bytes of a budget. Released on drop.
pub struct Reservation {
    budget: Arc<Budget>,
    resource_group: ResourceGroup,
    bytes: usize,
    /// Set if it had to wait. It holds its bytes once the ticket has left the queue.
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

    /// Returns whether two thirds of the budget would still be free with `bytes` more. A caller that can do with less
    /// memory should not take more than that.
    pub fn can_spare(&self, bytes: usize) -> bool {
        self.budget.state.lock().used + bytes <= self.budget.capacity / 3
    }

    /// Changes the size, unless that would need a wait. Shrinking always succeeds.
    #[must_use]
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        let bytes = bytes.min(self.budget.bytes_max());
        if bytes == self.bytes {
            return true;
        }
        let mut state = self.budget.state.lock();
        let more = bytes.saturating_sub(self.bytes);
        if more > 0 {
            let held = state.held_by(self.resource_group);
            let is_next = bytes <= SMALL_BYTES
                || !state.waiters.contains_key(&self.resource_group)
                    && held < state.fairness_threshold();
            if !is_next || !self.budget.fits(&state, held, more, bytes) {
                return false;
            }
        }
        state.resize(self.resource_group, std::mem::replace(&mut self.bytes, bytes), bytes);
        self.budget.grant_waiters(&mut state);
        true
    }

    /// Changes the size. If that needs a wait, it holds nothing meanwhile.
    pub async fn resize(mut self, bytes: usize) -> Reservation {
        if self.try_resize(bytes) {
            return self;
        }
        let (_granted, granted) = oneshot::channel();
        {
            let bytes = bytes.min(self.budget.bytes_max());
            let mut state = self.budget.state.lock();
            state.resize(self.resource_group, self.bytes, 0);
            let ticket = state.next_ticket;
            state.next_ticket += 1;
            state
                .waiters
                .entry(self.resource_group)
                .or_default()
                .insert(ticket, Waiter { bytes, _granted });
            (self.bytes, self.ticket) = (bytes, Some(ticket));
            self.budget.grant_waiters(&mut state);
        }
        match &self.budget.reclaimer {
            // Boxed, so that the futures of other requests need no space for the timer.
            Some(reclaimer) => Box::pin(self.reclaim_until(granted, reclaimer.as_ref())).await,
            None => _ = granted.await,
        }
        self
    }

    /// Waits for `granted`, and reclaims memory while that takes too long.
    async fn reclaim_until(&self, mut granted: oneshot::Receiver<()>, reclaimer: &dyn Reclaimer) {
        while let Either::Right(_) = select(&mut granted, reclaimer.starvation_timer()).await {
            // A group that has used up its share must not close the connections of those that hold less.
            let held_by = |group| self.budget.state.lock().held_by(group);
            let less = 1..held_by(self.resource_group);
            reclaimer.reclaim(self.bytes, &|group| !less.contains(&held_by(group)));
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes == 0 {
            return;
        }
        let mut state = self.budget.state.lock();
        if self.ticket.and_then(|ticket| state.remove_waiter(self.resource_group, ticket)).is_none()
        {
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
    fn each_group_leaves_something_for_the_next_and_all_comes_back() {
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
    fn whatever_one_group_holds_another_gets_a_quarter() {
        for bytes in [8 << 10, SMALL_BYTES, MIB] {
            let budget = Budget::new(256 * MIB);
            let _held = (fill(&budget, 1, bytes), take(&budget, 2, 8 << 10));
            assert!(take(&budget, 2, 64 * MIB).is_some(), "beside reservations of {bytes} bytes");
        }
    }

    #[test]
    fn more_than_the_budget_is_served_one_at_a_time_and_a_grant_is_not_lost() {
        let budget = Budget::new(90 * MIB);
        let first = take(&budget, 1, 900 * MIB).unwrap();
        let gone = wait(&budget, 1, 900 * MIB);
        let last = wait(&budget, 1, 900 * MIB);
        drop((first, gone));
        assert!(last.now_or_never().is_some());
    }
}
