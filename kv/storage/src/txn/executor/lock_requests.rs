//! Runs pessimistic lock requests, and hands a released lock to its oldest waiter ([`crate::txn::lock_waits`]).
//!
//! A waiter that sets `force` takes the lock with its turn. Any other gets a conflict, as in TiKV, and its client tries
//! again. If it does so in the same transaction, the turn is kept for that retry, or it could lose every race for the
//! key. A client that begins a new transaction cannot be recognized, and keeping the turn would only leave the key
//! idle. So a turn is kept from a transaction's second conflict on.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;

use super::{LockOutcome, PreparedWrite, TxnStore};
use crate::storage::{Permit, RequestContext};
use crate::txn::commands::pessimistic_lock::{PessimisticLock, PessimisticLockResult};
use crate::txn::lock_waits::LockTurn;
use crate::txn::{Error, Result};

/// How long a turn is kept for a retry. This is the default of TiKV's `wake-up-delay-duration`.
const RETRY_TIMEOUT: Duration = Duration::from_millis(20);

impl TxnStore {
    /// Runs a lock request until it succeeds or has to wait. `turn` is set when retrying after a wait. The client's
    /// `tag` identifies the request in a deadlock report.
    pub async fn lock(
        &self,
        context: &RequestContext,
        command: &PessimisticLock,
        tag: &Bytes,
        turn: Option<LockTurn>,
        permit: Permit,
    ) -> Result<LockOutcome> {
        let has_waited = turn.is_some();
        let keys = command.keys.iter().map(|(key, _)| key);
        let turn = turn.or_else(|| self.waits.reclaim_turn(keys, command.start_ts));

        let mut prepared = self.prepare_lock(context, command, turn.is_some(), permit).await;

        // As in TiKV, a request that has waited gets a conflict, and its client reruns the statement at a new
        // timestamp. The batch is discarded. A client that sets `force` wants the lock despite the conflict.
        if has_waited
            && !command.force
            && prepared.as_ref().is_ok_and(is_granted)
            && let Some(turn) = &turn
            && let Some(key) = turn.key()
        {
            prepared = Err(command.retry_error(key, turn.released_by())?);
        }

        match prepared {
            Ok(prepared) => self.lock_or_enqueue(context, command, tag, turn, prepared).await,
            Err(error) => {
                if let Some(turn) = turn.filter(|_| has_waited)
                    && matches!(error, Error::WriteConflict(_))
                    && self.waits.record_conflict(command.start_ts)
                {
                    self.keep_for_retry(turn);
                }
                Err(error)
            }
        }
    }

    /// Computes a lock request. One without a turn gets no key that is about to go to a waiter.
    async fn prepare_lock(
        &self,
        context: &RequestContext,
        command: &PessimisticLock,
        has_turn: bool,
        mut permit: Permit,
    ) -> Result<PreparedWrite<PessimisticLockResult>> {
        loop {
            // A new request for a shared lock queues behind waiting writers, or it could starve them.
            let queued_command = if has_turn {
                Cow::Borrowed(command)
            } else {
                command.queued_behind_writers(&self.waits)
            };
            let prepared = self.prepare_write(context, &*queued_command, permit).await?;
            if has_turn || !is_granted(&prepared) {
                return Ok(prepared);
            }
            let Some(end_of_turn) = self.waits.end_of_turn(&prepared.keys) else {
                return Ok(prepared);
            };

            // Hold nothing that the waiter needs. Its turn waits for no lock, so this is brief and cannot deadlock.
            drop((prepared.latch, prepared.admission));
            (permit, _) = prepared.permit.release_while(end_of_turn).await;
            crate::account::reset_charges();
        }
    }

    /// Takes the locks of a prepared request, or queues it for the key that blocks it.
    async fn lock_or_enqueue(
        &self,
        context: &RequestContext,
        command: &PessimisticLock,
        tag: &Bytes,
        turn: Option<LockTurn>,
        prepared: PreparedWrite<PessimisticLockResult>,
    ) -> Result<LockOutcome> {
        let PessimisticLockResult::Wait { key, locks } = &prepared.effect.output else {
            let PessimisticLockResult::Done(results) = self.finish_write(context, prepared).await?
            else {
                unreachable!("a write returns the output that was prepared");
            };

            // Dropping the turn wakes the next waiter. That is pointless if the key is now locked exclusively.
            let is_held_exclusively = !command.lock_only_if_exists && !command.is_shared();
            if let Some(turn) = turn.filter(|_| is_held_exclusively) {
                turn.end_with_holder(command.start_ts);
            }
            return Ok(LockOutcome::Done(results));
        };
        if command.no_wait {
            return Err(Error::locked_by(key, locks));
        }

        // Join the queue while holding the latch. Unlocking needs the latch too, so no wake-up can be missed.
        let waiter = command.start_ts;
        let holder = locks[0].start_ts;
        let wait = self.waits.enqueue(key, holder, waiter, tag).map_err(Error::Deadlock)?;
        if command.is_shared() {
            wait.mark_shared();
        }

        // `enqueue` sees only this store's waits. Other cycles are left to the cluster's detector.
        let wait = match &self.deadlock_watcher {
            Some(watcher) => wait.with_deadlock_watcher(&**watcher, waiter, key, tag),
            None => wait,
        };

        // If the request was woken for this key, another transaction has taken it first. Do not wake the next waiter.
        if let Some(turn) = turn.filter(|turn| turn.key() == Some(key)) {
            turn.end_with_holder(holder);
        }
        Ok(LockOutcome::Wait { wait, locked: Error::locked_by(key, locks) })
    }

    /// Passes `turn` on after [`RETRY_TIMEOUT`], unless its transaction has reclaimed it by then.
    fn keep_for_retry(&self, turn: LockTurn) {
        let Some(runtime) = &self.runtime else { return };
        let timeout = runtime.sleep(RETRY_TIMEOUT);
        runtime.spawn(Box::pin(async move {
            timeout.await;
            drop(turn);
        }));
    }
}

fn is_granted(prepared: &PreparedWrite<PessimisticLockResult>) -> bool {
    matches!(prepared.effect.output, PessimisticLockResult::Done(_))
}
