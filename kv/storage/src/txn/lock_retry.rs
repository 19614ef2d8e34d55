//! Retries a lock request until it gets its locks or times out.
//!
//! 1. Run the request. If another transaction's lock blocks it, wait in that key's queue ([`super::lock_waits`]),
//!    holding no permit or latches.
//! 2. Retry when its turn comes. A deadlock fails it with the cycle, and a timeout with the blocking lock. So a wait
//!    never ends with an *unknown* outcome.
//!
//! This module has no clock. The caller supplies the timeout as a future.

use std::pin::pin;

use skerry_base::runtime::run_until;

use super::error::Error;
use super::executor::LockOutcome;
use super::lock_waits::LockTurn;
use crate::txn::commands::pessimistic_lock::KeyLockResult;

/// Calls `attempt`, with the turn from the previous wait, until it succeeds or `timeout` completes. Before each wait,
/// calls `on_wait` with the blocking lock, and holds the returned guard until that wait ends.
pub async fn retry_until_locked<E, F, G>(
    mut attempt: impl FnMut(Option<LockTurn>) -> F,
    timeout: impl Future<Output = ()>,
    mut on_wait: impl FnMut(&Error) -> G,
) -> Result<Vec<KeyLockResult>, E>
where
    E: From<Error>,
    F: Future<Output = Result<LockOutcome, E>>,
{
    let mut timeout = pin!(timeout);
    let mut turn = None;
    loop {
        let (wait, locked) = match attempt(turn.take()).await? {
            LockOutcome::Done(results) => return Ok(results),
            LockOutcome::Wait { wait, locked } => (wait, locked),
        };

        let _wait_guard = on_wait(&locked);
        let wait_outcome = pin!(wait.turn_or_deadlock());
        match run_until(timeout.as_mut(), wait_outcome).await {
            Some(Ok(next_turn)) => turn = Some(next_turn),
            Some(Err(cycle)) => return Err(Error::Deadlock(cycle).into()),
            None => return Err(locked.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, ready};

    use bytes::Bytes;
    use futures_executor::block_on;
    use skerry_proto::types::Ts;

    use super::*;
    use crate::mvcc::{Key, Lock, LockKind};
    use crate::txn::lock_waits::LockWaits;

    /// Runs a request that needs two waits to lock `a`. With `is_free`, each wait ends at once.
    fn run_request(
        timeout: impl Future<Output = ()>,
        is_free: bool,
    ) -> (Result<usize, Error>, usize) {
        let waits = LockWaits::new();
        let key = Key::from_user_key(b"a");
        let waited = Cell::new(0);
        let lock = Lock::new(LockKind::Put, Bytes::from("a"), Ts::from(10), 1_000);

        let attempt = |turn: Option<LockTurn>| {
            assert_eq!(turn.is_some(), waited.get() > 0, "it asks again with its turn");
            let locking = match waited.get() {
                2 => LockOutcome::Done(Vec::new()),
                _ => {
                    let joined = waits.enqueue(&key, Ts::from(10), Ts::from(20), &Bytes::new());
                    let Ok(wait) = joined else { panic!("there is no cycle") };
                    LockOutcome::Wait { wait, locked: Error::locked(&key, &lock) }
                }
            };
            ready(Ok::<_, Error>(locking))
        };
        let on_wait = |_: &Error| {
            waited.set(waited.get() + 1);
            if is_free {
                waits.wake(&key);
            }
        };

        let outcome = block_on(retry_until_locked(attempt, timeout, on_wait));
        assert_eq!(waits.waiter_count(), 0, "it has left its queue");
        (outcome.map(|results| results.len()), waited.get())
    }

    #[test]
    fn a_request_is_retried_on_each_turn_and_fails_with_the_lock_on_timeout() {
        let (outcome, waited) = run_request(pending(), true);
        assert!(outcome.is_ok() && waited == 2);
        let (outcome, waited) = run_request(ready(()), false);
        assert!(matches!(outcome, Err(Error::Locked { .. })) && waited == 1);
    }
}
