//! Runs a request within the memory that is reserved for its response, and again with more if that was too little.
//!
//! The size of a response is not known before it is read, and code that reads cannot wait for memory. So an attempt
//! that runs out of memory fails without side effects, and the wait happens here. Each protocol decides how an attempt
//! detects the shortage, how much it requests next, and which error its client gets if that memory is not granted.

use futures_util::future::BoxFuture;
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use skerry_net::admission::Reservation;
use tokio::time::timeout;

/// Memory that is reserved for a response.
pub(crate) trait ReservedMemory {
    /// Waits until a total of `bytes` is reserved. Returns false if the memory is refused.
    fn grow_to(&mut self, bytes: usize) -> BoxFuture<'_, bool>;
}

impl ReservedMemory for Reservation {
    fn grow_to(&mut self, bytes: usize) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let empty = self.empty_reservation(self.resource_group());
            let reservation = std::mem::replace(self, empty);
            *self = reservation.resize(bytes).await;
            true
        })
    }
}

/// The outcome of one attempt at a request.
pub(crate) enum Attempt<T> {
    /// The attempt has produced the final response.
    Done(T),
    /// The attempt has had no effect, and the next one needs `bytes`. Without them, `refusal` is the response.
    NeedsMemory { bytes: usize, refusal: T },
}

/// The memory and the time that a request has for building its response.
pub(crate) struct ResponseBudget<M> {
    pub(crate) memory: M,
    /// The size that was granted for the current attempt before it began.
    pub(crate) bytes: usize,
    /// When to stop waiting for memory, on the monotonic clock. An attempt may lower it.
    pub(crate) deadline: MonotonicTime,
}

impl<M: ReservedMemory> ResponseBudget<M> {
    /// Returns a budget without a deadline, for `memory` that has been granted `bytes`.
    pub(crate) fn new(memory: M, bytes: usize) -> Self {
        ResponseBudget { memory, bytes, deadline: MonotonicTime::MAX }
    }

    /// Repeats `attempt` until it is done, or until the memory that it needs is refused. Each attempt takes the budget
    /// and gives it back. Returns the response and the memory reserved for it.
    pub(crate) async fn run<T, F>(mut self, attempt: impl Fn(Self) -> F) -> (T, M)
    where
        F: Future<Output = (Attempt<T>, Self)>,
    {
        loop {
            // The refusal and the wait are boxed, so that the futures of all requests need no space for a rare step.
            let refusal = match attempt(self).await {
                (Attempt::Done(response), budget) => return (response, budget.memory),
                (Attempt::NeedsMemory { bytes, refusal }, budget) => {
                    self = ResponseBudget { bytes, ..budget };
                    Box::new(refusal)
                }
            };

            let time_left = self.deadline.saturating_sub(SystemClock.monotonic());
            let wait = Box::pin(timeout(time_left, self.memory.grow_to(self.bytes)));
            let is_granted = wait.await.unwrap_or(false);
            if !is_granted {
                return (*refusal, self.memory);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use skerry_net::admission::{Budget, ResourceGroup};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_grows_until_it_fits_and_holds_nothing_if_it_is_refused() {
        const MIB: usize = 1 << 20;
        let shared = Budget::new(4 * MIB);
        let read = || {
            let memory = shared.empty_reservation(ResourceGroup::Keyspace(1));
            let deadline = SystemClock.monotonic() + Duration::from_secs(100);
            ResponseBudget { memory, bytes: 0, deadline }.run(|budget| async move {
                let outcome = if budget.bytes < 2 * MIB {
                    Attempt::NeedsMemory { bytes: budget.bytes + MIB, refusal: "busy" }
                } else {
                    Attempt::Done("value")
                };
                (outcome, budget)
            })
        };

        let (response, unsent) = read().await;
        assert_eq!((response, unsent.bytes()), ("value", 2 * MIB));
        let (response, memory) = read().await;
        assert_eq!((response, memory.bytes()), ("busy", 0));
    }
}
