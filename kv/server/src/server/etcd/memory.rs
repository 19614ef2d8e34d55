//! The memory of a response that is being built, as an [`Allowance`].
//!
//! Code that reads cannot wait. So a command whose tenant has used up its share fails without an effect, waits for
//! more than it had built, and runs again.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use skerry_base::time::{Clock as _, SystemClock};
use skerry_etcd::host::Allowance;
use skerry_etcd::{Error, Result};
use skerry_security::admission::{FREE_BYTES, Reservation};

use super::locked;

/// A command that has run short asks for this many times what it had built, so that it starts over only a few times.
const GROWTH: usize = 4;

/// Clones share it.
#[derive(Clone)]
pub(super) struct Memory(Arc<Mutex<State>>);

struct State {
    reserved: Reservation,
    bytes_max: usize,
    /// The size that was last refused, if a wait could bring it.
    wanted: Option<usize>,
}

impl Memory {
    pub(super) fn new(reserved: Reservation, bytes_max: usize) -> Memory {
        Memory(Arc::new(Mutex::new(State { reserved, bytes_max, wanted: None })))
    }

    pub(super) fn allowance(&self) -> Allowance {
        let state = self.0.clone();
        Arc::new(move |bytes| bytes <= FREE_BYTES || locked(&state).allow(bytes))
    }

    /// Waits until `bytes` are reserved.
    pub(super) async fn reserve(&self, bytes: usize) {
        let reserved = self.take().resized(bytes).await;
        locked(&self.0).reserved = reserved;
    }

    pub(super) fn take(&self) -> Reservation {
        let reserved = &mut locked(&self.0).reserved;
        std::mem::replace(reserved, reserved.nothing(reserved.tenant()))
    }

    /// Repeats `attempt` while it lacks memory that comes within `patience`.
    pub(super) async fn run<T, F: Future<Output = Result<T>>>(
        self,
        patience: Duration,
        attempt: impl Fn(Allowance) -> F,
    ) -> Result<(T, Reservation)> {
        let mut deadline = None;
        loop {
            match attempt(self.allowance()).await {
                Err(error) if error == Error::RESPONSE_TOO_LARGE => {}
                result => return Ok((result?, self.take())),
            }
            let wanted = locked(&self.0).wanted.take().ok_or(Error::RESPONSE_TOO_LARGE)?;
            let now = SystemClock.monotonic();
            let left = deadline.get_or_insert(now + patience).saturating_sub(now);
            // Boxed, so that the futures of all requests need no space for this rare step.
            let wait = Box::pin(tokio::time::timeout(left, self.reserve(wanted)));
            wait.await.or(Err(Error::TOO_MANY_REQUESTS))?;
        }
    }
}

impl State {
    fn allow(&mut self, bytes: usize) -> bool {
        if bytes > self.bytes_max {
            self.wanted = None;
            return false;
        }
        // The further eighth spares most calls the budget's mutex.
        let fits = bytes <= self.reserved.bytes() || self.reserved.try_resize(bytes + bytes / 8);
        if !fits {
            self.wanted = Some((GROWTH * bytes).min(self.bytes_max));
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use skerry_security::admission::{Budget, Tenant};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_command_waits_for_its_tenants_memory_unless_no_wait_could_help() {
        let budget = Budget::new(4 << 20);
        let read = |tenant, bytes| {
            let memory = Memory::new(budget.nothing(Tenant::Etcd(tenant)), 3 << 20);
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
