//! Charges a command's response to a [`RequestAccount`], which [`skerry_etcd`] sees as a [`MemoryAllowance`].
//!
//! Code that reads from storage cannot wait for memory. If the tenant has used up its share, the command therefore
//! fails without any effect, waits for a larger reservation, and runs again.

use std::sync::Arc;
use std::time::Duration;

use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use skerry_etcd::host::MemoryAllowance;
use skerry_etcd::{Error, Result};
use skerry_net::admission::Reservation;
use skerry_storage::account::RequestAccount;

use crate::server::memory_retry::wait_for_memory;

/// Opens an account that may grow from `memory` to `bytes_max`.
pub(super) fn open_account(memory: Reservation, bytes_max: usize) -> RequestAccount {
    RequestAccount::new(memory, bytes_max, MonotonicTime::MAX)
}

/// Returns the callback with which a command charges `account`.
pub(super) fn allowance(account: &RequestAccount) -> MemoryAllowance {
    let account = account.clone();
    Arc::new(move |bytes| account.try_cover(bytes))
}

/// Runs `attempt`, and retries it with a larger reservation whenever it runs out of memory. Fails with
/// [`Error::TOO_MANY_REQUESTS`] if the memory does not become available within `timeout`.
pub(super) async fn run<T, F: Future<Output = Result<T>>>(
    mut memory: Reservation,
    bytes_max: usize,
    timeout: Duration,
    attempt: impl Fn(MemoryAllowance) -> F,
) -> Result<(T, Reservation)> {
    let mut deadline = MonotonicTime::MAX;
    loop {
        let account = open_account(memory, bytes_max);
        // A command may succeed in spite of a refusal, by streaming its response. It must not run again then.
        let error = match attempt(allowance(&account)).await {
            Ok(response) => return Ok((response, account.take_reservation())),
            Err(error) => error,
        };
        let Some(bytes) = account.retry_bytes().filter(|_| error == Error::RESPONSE_TOO_LARGE)
        else {
            return Err(error);
        };

        // The timeout counts from the first shortage, so most commands read no clock.
        deadline = deadline.min(SystemClock.monotonic() + timeout);
        memory =
            wait_for_memory(&account, bytes, deadline).await.ok_or(Error::TOO_MANY_REQUESTS)?;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use skerry_net::admission::{Budget, ResourceGroup};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_command_waits_for_its_tenants_memory_unless_no_wait_could_help() {
        let budget = Budget::new(4 << 20);
        let read = |tenant, bytes| {
            let memory = budget.empty_reservation(ResourceGroup::Etcd(tenant));
            run(memory, 3 << 20, Duration::from_secs(100), move |allowance| async move {
                if allowance(bytes) { Ok(()) } else { Err(Error::RESPONSE_TOO_LARGE) }
            })
        };

        let unsent = read(1, 2 << 20).await.unwrap();
        assert_eq!(read(1, 1 << 20).await.err(), Some(Error::TOO_MANY_REQUESTS));
        assert!(read(2, 1 << 20).await.is_ok());

        // A read that waits for memory continues once the unsent response is dropped.
        let mut waiting = pin!(read(1, 1 << 20));
        assert!((&mut waiting).now_or_never().is_none());
        drop(unsent);
        assert!(waiting.await.is_ok());

        assert_eq!(read(1, 4 << 20).await.err(), Some(Error::RESPONSE_TOO_LARGE));
    }
}
