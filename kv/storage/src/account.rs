//! The account of the request that is being served: its [resource group](ResourceGroup), and the memory that its
//! response takes.
//!
//! The size of a response is not known before it is read, and code that reads cannot wait. So:
//!
//! 1. Code calls [`charge`] for all data that the request's own size does not bound: pairs, values and locks.
//! 2. If the resource group's share is used up, the charge fails with `ServerIsBusy`, and the partial result is
//!    dropped.
//! 3. The server waits for the memory that [`RequestAccount::retry_bytes`] names, and runs the request again.
//!
//! The account is thread-local while the request is polled, and follows it into the read pool. Work without an account
//! belongs to [`ResourceGroup::Background`] and is not counted, so it must limit the size of its own steps.
//! etcd's commands run in several tasks, so they are handed their account, and call [`RequestAccount::try_cover`].
//!
//! **Invariant.** A command charges only before it writes, so running it again repeats nothing. Checked by
//! `a_command_without_memory_has_written_nothing`.

use std::cell::RefCell;
use std::sync::Arc;

use parking_lot::Mutex;
use skerry_base::time::MonotonicTime;

pub use skerry_base::budget::ResourceGroup;
use skerry_base::budget::{Reservation, UNACCOUNTED_BYTES_MAX};

use crate::error::{Error, Result};

/// The memory of a pair in a response, besides its key and value.
pub const PAIR_BYTES: usize = 128;
/// The memory of a lock and its error in a response, besides their keys.
pub(crate) const LOCK_BYTES: usize = 2 << 10;
/// The margin for the parts of a response that are not charged.
const RESPONSE_MARGIN_BYTES: usize = UNACCOUNTED_BYTES_MAX / 4;

thread_local!(static CURRENT: RefCell<Option<RequestAccount>> = const { RefCell::new(None) });

/// Tracks the memory of one attempt at a request. Clones share the same account.
#[derive(Clone)]
pub struct RequestAccount(Arc<Mutex<State>>);

struct State {
    memory: Reservation,
    /// The sum of the charges so far.
    used_bytes: usize,
    /// The limit above which the request fails without a retry.
    bytes_max: usize,
    /// The size to reserve before the next attempt. It is set only if waiting could resolve the last refusal.
    retry_bytes: Option<usize>,
    /// The request's deadline, on the monotonic clock.
    deadline: MonotonicTime,
}

impl State {
    /// Grows the reservation, without waiting, to cover a response of `bytes` and a margin.
    fn cover(&mut self, bytes: usize, margin_bytes: usize) -> Result<()> {
        if bytes > self.bytes_max {
            self.retry_bytes = None;
            return Err(Error::ResponseTooLarge { bytes_max: self.bytes_max });
        }

        let needed_bytes = bytes + margin_bytes;
        let available_bytes = UNACCOUNTED_BYTES_MAX.max(self.memory.bytes());
        // Reserve an eighth more, so that most charges avoid the budget's mutex.
        if needed_bytes > available_bytes
            && !self.memory.try_resize(needed_bytes + needed_bytes / 8)
        {
            // Quadruple the size, so that a large request restarts only a few times.
            self.retry_bytes = Some((4 * bytes).min(self.bytes_max));
            return Err(Error::ServerIsBusy(
                "this client's responses fill its share of server.requests-in-flight-size-max",
            ));
        }
        Ok(())
    }
}

impl RequestAccount {
    /// Opens an account for one attempt at a request.
    pub fn new(memory: Reservation, bytes_max: usize, deadline: MonotonicTime) -> RequestAccount {
        RequestAccount(Arc::new(Mutex::new(State {
            memory,
            used_bytes: 0,
            bytes_max,
            retry_bytes: None,
            deadline,
        })))
    }

    /// Returns the account of the request that this thread is serving, if any.
    pub fn current() -> Option<RequestAccount> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Runs `work` on this account.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let outer = CURRENT.replace(Some(self.clone()));
        let result = work();
        CURRENT.set(outer);
        result
    }

    /// Returns whether the response may take `bytes` in all, and reserves them if so. Never waits.
    pub fn try_cover(&self, bytes: usize) -> bool {
        bytes <= UNACCOUNTED_BYTES_MAX || self.0.lock().cover(bytes, 0).is_ok()
    }

    /// If the attempt has run out of memory, returns the bytes to reserve for the next one.
    pub fn retry_bytes(&self) -> Option<usize> {
        self.0.lock().retry_bytes
    }

    pub fn deadline(&self) -> MonotonicTime {
        self.0.lock().deadline
    }

    /// Waits until `bytes` are reserved in all.
    pub async fn reserve(&self, bytes: usize) {
        let memory = self.take_reservation().resize(bytes).await;
        self.0.lock().memory = memory;
    }

    /// Takes the reservation, and leaves an empty one behind.
    pub fn take_reservation(&self) -> Reservation {
        let memory = &mut self.0.lock().memory;
        std::mem::replace(memory, memory.empty_reservation(memory.resource_group()))
    }

    /// Closes the account, and returns a reservation that covers its charges.
    pub fn into_reservation(self) -> Reservation {
        let State { memory, used_bytes, .. } = &mut *self.0.lock();
        // A retry may have reserved far more than it needed. Shrinking cannot fail.
        let _shrunk = memory.try_resize(memory.bytes().min(*used_bytes + UNACCOUNTED_BYTES_MAX));
        std::mem::replace(memory, memory.empty_reservation(memory.resource_group()))
    }
}

/// Runs `work` on this thread's account. Returns `None` if the thread has none.
fn with_state<T>(work: impl FnOnce(&mut State) -> T) -> Option<T> {
    CURRENT.with_borrow(|account| {
        let mut state = account.as_ref()?.0.lock();
        Some(work(&mut state))
    })
}

/// Returns the resource group of the request that this thread is serving.
pub fn resource_group() -> ResourceGroup {
    with_state(|state| state.memory.resource_group()).unwrap_or(ResourceGroup::Background)
}

/// Records the resource group and deadline of a decoded request. Must be called before any charge. Returns the
/// effective deadline: a retry keeps that of the first attempt.
pub fn begin_request(group: Option<ResourceGroup>, deadline: MonotonicTime) -> MonotonicTime {
    let record = |state: &mut State| {
        if let Some(group) = group
            && group != state.memory.resource_group()
        {
            state.memory = state.memory.empty_reservation(group);
        }
        state.deadline = state.deadline.min(deadline);
        state.deadline
    };
    with_state(record).unwrap_or(deadline)
}

/// Lowers the limit on the sum of the request's charges, for a client that cannot accept a larger response.
pub fn lower_limit(bytes_max: usize) {
    with_state(|state| state.bytes_max = state.bytes_max.min(bytes_max));
}

/// Counts `bytes` that the request has just read or built.
pub fn charge(bytes: usize) -> Result<()> {
    let add = |state: &mut State| {
        state.used_bytes += bytes;
        state.cover(state.used_bytes, RESPONSE_MARGIN_BYTES)
    };
    with_state(add).unwrap_or(Ok(()))
}

/// Runs `attempt`, and refunds its charges if it returns `None`.
pub fn refund_if_none<T>(attempt: impl FnOnce() -> Option<T>) -> Option<T> {
    let used_before = with_state(|state| state.used_bytes).unwrap_or(0);
    let output = attempt();
    if output.is_none() {
        with_state(|state| state.used_bytes = used_before);
    }
    output
}

/// Forgets the charges so far, between the steps of a request that keeps nothing from one to the next.
pub(crate) fn reset_charges() {
    with_state(|state| state.used_bytes = 0);
}

/// The size of a list of pairs, which `storage.response-size-max` limits.
#[derive(Clone, Debug)]
pub(crate) struct ResponseSize {
    bytes: usize,
    bytes_max: usize,
}

impl ResponseSize {
    pub(crate) fn new(bytes_max: usize) -> ResponseSize {
        ResponseSize { bytes: 0, bytes_max }
    }

    /// Counts and charges a key-value pair whose size is `bytes`.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > self.bytes_max {
            return Err(Error::ResponseTooLarge { bytes_max: self.bytes_max });
        }
        charge(PAIR_BYTES + bytes)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Runs `work` for the resource group of a keyspace, with memory for `bytes_max`.
#[cfg(test)]
pub(crate) fn with_keyspace_account<T>(
    keyspace: u32,
    bytes_max: usize,
    work: impl FnOnce() -> T,
) -> T {
    let memory = skerry_base::budget::Budget::new(1 << 30)
        .empty_reservation(ResourceGroup::Keyspace(keyspace));
    RequestAccount::new(memory, bytes_max, MonotonicTime::MAX).enter(work)
}
