//! The account of the request that is being served: its tenant, and the memory of what it builds.
//!
//! The size of a response is not known before it is read, and code that reads cannot wait. So:
//!
//! 1. Whatever is not bounded by the request's own size calls [`charge`] as it grows: pairs, values, locks.
//! 2. If the tenant's share is used up, that fails with `ServerIsBusy`, and all that was built is dropped.
//! 3. The server waits for the [`Account::shortfall`], and runs the request again.
//!
//! The account is thread-local while the request is polled, and follows it into the read pool. Work without one belongs
//! to [`Tenant::Background`] and is not counted; it bounds its own steps.
//!
//! **Invariant.** A command charges only before it writes, so running it again repeats nothing. Checked by
//! `a_command_without_memory_has_written_nothing`.

use std::cell::RefCell;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub use skerry_security::admission::Tenant;
use skerry_security::admission::{FREE_BYTES, Reservation};

use crate::error::{Error, Result};

/// The memory of a pair in a response, besides its key and value.
pub const PAIR_BYTES: usize = 128;
/// The same for a lock, with its error.
pub(crate) const LOCK_BYTES: usize = 2 << 10;
/// A request that has run short asks for this many times what it had built, so that it starts over only a few times.
const GROWTH: usize = 4;

thread_local!(static CURRENT: RefCell<Option<Account>> = const { RefCell::new(None) });

/// See the module docs. Clones share it.
#[derive(Clone)]
pub struct Account(Arc<Mutex<State>>);

struct State {
    memory: Reservation,
    used: usize,
    bytes_max: usize,
    is_short: bool,
    /// On the monotonic clock.
    deadline: Duration,
}

impl Account {
    /// Opens an account for one attempt at a request.
    pub fn new(memory: Reservation, bytes_max: usize, deadline: Duration) -> Account {
        Account(Arc::new(Mutex::new(State {
            memory,
            used: 0,
            bytes_max,
            is_short: false,
            deadline,
        })))
    }

    pub fn current() -> Option<Account> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Runs `work` on this account.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let outer = CURRENT.replace(Some(self.clone()));
        let result = work();
        CURRENT.set(outer);
        result
    }

    /// If a charge has failed for now, returns the bytes for the next attempt and the request's deadline.
    pub fn shortfall(&self) -> Option<(usize, Duration)> {
        let state = self.lock();
        state.is_short.then(|| ((GROWTH * state.used).min(state.bytes_max), state.deadline))
    }

    /// Returns the memory that the response has.
    pub fn close(self) -> Reservation {
        let State { memory, used, .. } = &mut *self.lock();
        // A second attempt may have got far more than it needed.
        let _shrunk = memory.try_resize(memory.bytes().min(*used + FREE_BYTES));
        std::mem::replace(memory, memory.nothing(memory.tenant()))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn with_state<T>(work: impl FnOnce(&mut State) -> T) -> Option<T> {
    CURRENT.with_borrow(|account| Some(work(&mut account.as_ref()?.lock())))
}

/// Returns the tenant for whom this thread works.
pub fn tenant() -> Tenant {
    with_state(|state| state.memory.tenant()).unwrap_or(Tenant::Background)
}

/// Records what the decoded request says, before any charge. Returns its deadline, which is that of its first attempt.
pub fn begin(tenant: Option<Tenant>, deadline: Duration) -> Duration {
    let record = |state: &mut State| {
        if let Some(tenant) = tenant.filter(|tenant| *tenant != state.memory.tenant()) {
            state.memory = state.memory.nothing(tenant);
        }
        state.deadline = state.deadline.min(deadline);
        state.deadline
    };
    with_state(record).unwrap_or(deadline)
}

/// Lowers the limit of all charges, for a client that has no memory for more.
pub fn limit(bytes_max: usize) {
    with_state(|state| state.bytes_max = state.bytes_max.min(bytes_max));
}

/// Counts `bytes` that the request has just read or built.
pub fn charge(bytes: usize) -> Result<()> {
    let add = |state: &mut State| {
        state.used += bytes;
        if state.used > state.bytes_max {
            return Err(Error::ReplyTooLarge { bytes_max: state.bytes_max });
        }
        // The margin is for the rest of the response. The further eighth spares most charges the budget's mutex.
        let needed = state.used + FREE_BYTES / 4;
        if needed > FREE_BYTES.max(state.memory.bytes())
            && !state.memory.try_resize(needed + needed / 8)
        {
            state.is_short = true;
            return Err(Error::ServerIsBusy(
                "this client's responses fill its share of server.requests-in-flight-size-max",
            ));
        }
        Ok(())
    };
    with_state(add).unwrap_or(Ok(()))
}

/// Runs `attempt`, and forgets its charges if it returns `None`.
pub fn unless_discarded<T>(attempt: impl FnOnce() -> Option<T>) -> Option<T> {
    let before = with_state(|state| state.used);
    attempt().or_else(|| {
        with_state(|state| state.used = before.unwrap_or(0));
        None
    })
}

/// Forgets the charges so far, between the steps of a request that keeps nothing from one to the next.
pub(crate) fn next_step() {
    with_state(|state| state.used = 0);
}

/// The size of a list of pairs, which `storage.response-size-max` limits.
#[derive(Clone, Debug)]
pub(crate) struct ReplySize {
    bytes: usize,
    bytes_max: usize,
}

impl ReplySize {
    pub(crate) fn new(bytes_max: usize) -> ReplySize {
        ReplySize { bytes: 0, bytes_max }
    }

    /// Counts and charges a pair of `bytes`.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > self.bytes_max {
            return Err(Error::ReplyTooLarge { bytes_max: self.bytes_max });
        }
        charge(PAIR_BYTES + bytes)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Runs `work` for the tenant of a keyspace, with memory for `bytes_max`.
#[cfg(test)]
pub(crate) fn as_tenant<T>(keyspace: u32, bytes_max: usize, work: impl FnOnce() -> T) -> T {
    let memory =
        skerry_security::admission::Budget::new(1 << 30).nothing(Tenant::Keyspace(keyspace));
    Account::new(memory, bytes_max, Duration::MAX).enter(work)
}
