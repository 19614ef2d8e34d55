//! The memory of a response that is being built, as an [`MemoryAllowance`].
//!
//! Code that reads cannot wait. So a command whose tenant has used up its share fails without an effect, waits for
//! more than it had built, and runs again.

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

/// A command that has run short asks for this many times what it had built, so that it starts over only a few times.
const GROWTH_FACTOR: usize = 4;

/// Clones share it.
#[derive(Clone)]
pub(super) struct ResponseMemory(Arc<Mutex<State>>);

struct State {
    reserved: Reservation,
    bytes_max: usize,
    /// The size that was last refused, if a wait could bring it.
    retry_bytes: Option<usize>,
}

impl ResponseMemory {
    pub(super) fn new(reserved: Reservation, bytes_max: usize) -> ResponseMemory {
        ResponseMemory(Arc::new(Mutex::new(State { reserved, bytes_max, retry_bytes: None })))
    }

    pub(super) fn allowance(&self) -> MemoryAllowance {
        let state = self.0.clone();
        Arc::new(move |bytes| bytes <= UNACCOUNTED_BYTES_MAX || state.lock().try_grow(bytes))
    }

    /// Waits until `bytes` are reserved.
    pub(super) async fn reserve(&self, bytes: usize) {
        let reserved = self.take().resize(bytes).await;
        self.0.lock().reserved = reserved;
    }

    pub(super) fn take(&self) -> Reservation {
        let reserved = &mut self.0.lock().reserved;
        std::mem::replace(reserved, reserved.empty_reservation(reserved.resource_group()))
    }

    /// Repeats `attempt` while it lacks memory that comes within `timeout`.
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

    /// Returns the size for another attempt, if `result` has failed for lack of memory that a wait could bring.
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
    fn try_grow(&mut self, bytes: usize) -> bool {
        if bytes > self.bytes_max {
            self.retry_bytes = None;
            return false;
        }
        // The further eighth spares most calls the budget's mutex.
        let fits = bytes <= self.reserved.bytes() || self.reserved.try_resize(bytes + bytes / 8);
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
