//! Runs a request with a [`RequestAccount`] that tracks its memory, and runs it again with a larger reservation if it
//! has run out.

use std::future::poll_fn;
use std::pin::pin;

use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use skerry_net::admission::Reservation;
use skerry_storage::account::RequestAccount;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;
use tokio::time::timeout;

/// The lower bound on `storage.response-size-max` when it is used to limit a request's memory. A lower setting is not
/// meant to restrict writes, which need memory for their locks.
const REPLY_BYTES_MIN: usize = 64 << 20;
/// A request that decodes to more than this has thousands of keys, and computes for tens of milliseconds or more.
const INLINE_BYTES_MAX: usize = 4 << 20;

/// Calls `attempt` until it has enough memory, and returns its last response with the reservation for it. If no memory
/// becomes available before the deadline, that response is `ServerIsBusy`.
///
/// `decoded_bytes` is the size of the request in memory.
pub(super) async fn run<F: Future>(
    mut memory: Reservation,
    reply_bytes_max: usize,
    decoded_bytes: usize,
    attempt: impl Fn() -> F,
) -> (F::Output, Reservation) {
    let should_block = decoded_bytes > INLINE_BYTES_MAX
        && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
    // Pairs take more space in memory than on the wire.
    let bytes_max = 2 * reply_bytes_max.max(REPLY_BYTES_MIN);
    let mut deadline = MonotonicTime::MAX;

    loop {
        let account = RequestAccount::new(memory, bytes_max, deadline);
        let response = {
            let mut work = pin!(attempt());
            poll_fn(|context| {
                let mut poll = || account.enter(|| work.as_mut().poll(context));
                // While a large request computes, another thread takes over this thread's connections.
                if should_block { block_in_place(poll) } else { poll() }
            })
            .await
        };
        let Some(bytes) = account.retry_bytes() else {
            return (response, account.into_reservation());
        };

        // Boxed, so that the futures of all requests need no space for a rare step.
        let refusal = Box::new(response);
        deadline = account.deadline();
        match wait_for_memory(&account, bytes, deadline).await {
            Some(granted) => memory = granted,
            None => return (*refusal, account.into_reservation()),
        }
    }
}

/// Closes the account of a failed attempt, and waits for `bytes` for the next one. Returns `None` at the deadline.
pub(super) async fn wait_for_memory(
    account: &RequestAccount,
    bytes: usize,
    deadline: MonotonicTime,
) -> Option<Reservation> {
    let time_left = deadline.saturating_sub(SystemClock.monotonic());
    // Boxed, so that the futures of all requests need no space for the timer.
    Box::pin(timeout(time_left, account.take_reservation().resize(bytes))).await.ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use skerry_net::admission::{Budget, ResourceGroup};
    use skerry_storage::Error;
    use skerry_storage::account;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_without_memory_runs_again_when_there_is_some_or_is_busy_at_its_deadline() {
        let budget = Budget::new(4 << 20);
        let read = |bytes| {
            run(budget.empty_reservation(ResourceGroup::Keyspace(1)), 0, 0, move || async move {
                account::begin_request(None, SystemClock.monotonic() + Duration::from_secs(100));
                account::charge(bytes)
            })
        };

        let unsent = read(2 << 20).await;
        assert!(matches!(read(1 << 20).await.0, Err(Error::ServerIsBusy(_))));

        let mut waiting = pin!(read(1 << 20));
        assert!((&mut waiting).now_or_never().is_none());
        drop(unsent);
        assert!(waiting.await.0.is_ok());

        assert!(matches!(read(129 << 20).await.0, Err(Error::ResponseTooLarge { .. })));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_large_request_computes() {
        let request = run(
            Budget::new(0).empty_reservation(ResourceGroup::Keyspace(1)),
            0,
            INLINE_BYTES_MAX + 1,
            async || {
                let (done, other) = crossbeam_channel::bounded(1);
                tokio::spawn(async move { done.send(()) });
                other.recv_timeout(Duration::from_secs(60))
            },
        );
        assert!(tokio::spawn(request).await.unwrap().0.is_ok());
    }
}
