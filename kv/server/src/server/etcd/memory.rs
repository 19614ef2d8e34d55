//! Accounts for the memory of a response while it is being built, through a [`MemoryAllowance`].
//!
//! Code that reads from storage cannot wait for memory. If the tenant has used up its share, the command therefore
//! fails without any effect, waits for a larger reservation, and runs again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_base::time::{Clock as _, SystemClock};
use skerry_etcd::host::MemoryAllowance;
use skerry_etcd::{Error, Result};
use skerry_net::admission::{Reservation, UNACCOUNTED_BYTES_MAX};

use crate::response_budget::{Attempt, ReservedMemory, ResponseBudget};

/// A reservation grows by 1/N more than requested, so that most calls do not need to lock the budget.
const HEADROOM_DIVISOR: usize = 8;
/// A command that ran out of memory waits for this multiple of the refused size, so that it needs few retries.
const GROWTH_FACTOR: usize = 4;

/// A growing reservation for one response. Clones share the same reservation.
#[derive(Clone)]
pub(super) struct ResponseMemory(Arc<Mutex<State>>);

struct State {
    reserved: Reservation,
    /// The size beyond which the response is refused, however much memory is free.
    bytes_max: usize,
    /// The size to reserve before a retry. It is set only if waiting could resolve the last refusal.
    retry_bytes: Option<usize>,
}

impl ResponseMemory {
    pub(super) fn new(reserved: Reservation, bytes_max: usize) -> ResponseMemory {
        ResponseMemory(Arc::new(Mutex::new(State { reserved, bytes_max, retry_bytes: None })))
    }

    /// Returns the callback with which a command grows the reservation. The callback never waits for memory.
    pub(super) fn allowance(&self) -> MemoryAllowance {
        let state = self.0.clone();
        Arc::new(move |bytes| bytes <= UNACCOUNTED_BYTES_MAX || state.lock().try_grow(bytes))
    }

    /// Waits until `bytes` are reserved.
    pub(super) async fn reserve(&self, bytes: usize) {
        let reserved = self.take().resize(bytes).await;
        self.0.lock().reserved = reserved;
    }

    /// Takes the reservation, and leaves an empty one behind.
    pub(super) fn take(&self) -> Reservation {
        let reserved = &mut self.0.lock().reserved;
        std::mem::replace(reserved, reserved.empty_reservation(reserved.resource_group()))
    }

    /// Runs `attempt`, and retries it with a larger reservation whenever it runs out of memory. Fails with
    /// [`Error::TOO_MANY_REQUESTS`] if the memory does not become available within `timeout`.
    pub(super) async fn run<T, F: Future<Output = Result<T>>>(
        self,
        timeout: Duration,
        attempt: impl Fn(MemoryAllowance) -> F,
    ) -> Result<(T, Reservation)> {
        let attempts = ResponseBudget::new(self, 0).run(move |mut budget| {
            attempt(budget.memory.allowance()).map(move |result| {
                let Some(bytes) = budget.memory.take_retry_bytes(&result) else {
                    return (Attempt::Done(result), budget);
                };

                // The timeout counts from the first shortage, so most commands read no clock.
                budget.deadline = budget.deadline.min(SystemClock.monotonic() + timeout);
                (Attempt::NeedsMemory { bytes, refusal: Err(Error::TOO_MANY_REQUESTS) }, budget)
            })
        });

        let (result, memory) = attempts.await;
        Ok((result?, memory.take()))
    }

    /// Returns the size to reserve for a retry, if `result` is a memory shortage that waiting could resolve.
    fn take_retry_bytes<T>(&self, result: &Result<T>) -> Option<usize> {
        match result {
            Err(error) if *error == Error::RESPONSE_TOO_LARGE => self.0.lock().retry_bytes.take(),
            _ => None,
        }
    }
}

impl ReservedMemory for ResponseMemory {
    fn grow_to(&mut self, bytes: usize) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            self.reserve(bytes).await;
            true
        })
    }
}

impl State {
    /// Grows the reservation to at least `bytes` without waiting, and returns whether it succeeded.
    fn try_grow(&mut self, bytes: usize) -> bool {
        if bytes > self.bytes_max {
            self.retry_bytes = None;
            return false;
        }

        let fits = bytes <= self.reserved.bytes()
            || self.reserved.try_resize(bytes + bytes / HEADROOM_DIVISOR);
        if !fits {
            self.retry_bytes = Some((GROWTH_FACTOR * bytes).min(self.bytes_max));
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use skerry_net::admission::{Budget, ResourceGroup};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_command_waits_for_its_tenants_memory_unless_no_wait_could_help() {
        let budget = Budget::new(4 << 20);
        let read = |tenant, bytes| {
            let memory =
                ResponseMemory::new(budget.empty_reservation(ResourceGroup::Etcd(tenant)), 3 << 20);
            memory.run(Duration::from_secs(100), move |allowance| async move {
                if allowance(bytes) { Ok(()) } else { Err(Error::RESPONSE_TOO_LARGE) }
            })
        };
        let unsent = read(1, 2 << 20).await.unwrap();
        assert_eq!(read(1, 1 << 20).await.err(), Some(Error::TOO_MANY_REQUESTS));
        assert!(read(2, 1 << 20).await.is_ok());
        let mut waiting = pin!(read(1, 1 << 20));
        assert!((&mut waiting).now_or_never().is_none());
        drop(unsent);
        assert!(waiting.await.is_ok());
        assert_eq!(read(1, 4 << 20).await.err(), Some(Error::RESPONSE_TOO_LARGE));
    }
}
