//! Runs a request on an [`RequestAccount`], and again with more memory if that has run short.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use skerry_base::time::{Clock as _, SystemClock};
use skerry_net::admission::Reservation;
use skerry_storage::storage::account::RequestAccount;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

/// A request may build twice `storage.response-size-max`, because pairs take more in memory than on the wire. A lower
/// setting than this is not meant for writes, which build their locks.
const REPLY_BYTES_MIN: usize = 64 << 20;
/// A request that decodes to more than this has thousands of keys, and computes for tens of milliseconds or more.
const INLINE_BYTES_MAX: usize = 4 << 20;

/// Returns the last attempt's response, with its memory. At the deadline that response is `ServerIsBusy`.
pub(super) async fn run<F: Future>(
    mut memory: Reservation,
    reply_bytes_max: usize,
    decoded_bytes: usize,
    attempt: impl Fn() -> F,
) -> (F::Output, Reservation) {
    let blocks = decoded_bytes > INLINE_BYTES_MAX
        && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
    let mut deadline = Duration::MAX;
    loop {
        let account =
            RequestAccount::new(memory, 2 * reply_bytes_max.max(REPLY_BYTES_MIN), deadline);
        let mut work = pin!(attempt());
        let response = poll_fn(|task| {
            let mut poll = || account.enter(|| work.as_mut().poll(task));
            // Another thread takes over this one's connections meanwhile.
            if blocks { block_in_place(poll) } else { poll() }
        })
        .await;
        let Some((bytes, end)) = account.retry_requirement() else {
            return (response, account.into_reservation());
        };
        let held = account.into_reservation();
        let patience = end.saturating_sub(SystemClock.monotonic());
        let nothing = held.empty_reservation(held.resource_group());
        // Boxed, so that the futures of all requests need no space for this rare step.
        let response = Box::new(response);
        let wait = Box::pin(tokio::time::timeout(patience, held.resize(bytes)));
        match wait.await {
            Ok(more) => (memory, deadline) = (more, end),
            Err(_late) => return (*response, nothing),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use skerry_net::admission::{Budget, ResourceGroup};
    use skerry_storage::Error;
    use skerry_storage::storage::account;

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
