//! Resolves the locks that old transactions have left in a region, before their versions are collected.
//!
//! A transaction that began at or below the safe point can add no more locks ([`crate::txn::SafePoints`]). The region
//! is scanned until no such lock is left:
//!
//! 1. A pessimistic lock holds no data, and is removed.
//! 2. Any other lock follows the outcome of its transaction ([`txn_status`]). A transaction that is still running is
//!    treated as timed out, and ended now.
//! 3. If the status cannot be fetched, the lock stays and the error is returned. The worker tries again later.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use skerry_client::locks::{TxnStatus, TxnStatusClient, txn_status};
use skerry_proto::types::Ts;

use crate::error::Error;
use crate::error::Refusal;
use crate::mvcc::{Key, Lock};
use crate::storage::RequestContext;
use crate::txn::error::{Result, lock_info};
use crate::txn::pessimistic_rollback::PessimisticRollback;
use crate::txn::planted::planted;
use crate::txn::resolve_lock::{Outcomes, ResolveLocks};
use crate::txn::scan_lock::ScanLock;
use crate::txn::{TxnStore, WriteCommand};

/// Locks per scan.
const SCAN_LOCKS_MAX: usize = 256;
/// Give up on a region after this many failed status checks, because each may last a whole timeout.
const FAILED_LOOKUPS_MAX: usize = 8;
/// Permit size for one command that resolves locks.
const STEP_BYTES: usize = 64 << 10;

/// Resolves all locks of transactions that began at or below `up_to`, in the region of `context`.
pub async fn resolve_region(
    store: &TxnStore,
    context: &RequestContext,
    up_to: Ts,
    client: &dyn TxnStatusClient,
) -> Result<()> {
    assert!(up_to <= store.safe_points().enforced(), "locks could still be added below {up_to}");
    let (mut from, mut failed) = (Bytes::new(), FailedLookups::default());
    loop {
        let scan = ScanLock::new(up_to, from.clone(), Bytes::new(), SCAN_LOCKS_MAX);
        let locks = store.read(context, scan).await?;
        let Some((last, _)) = locks.last() else {
            return failed.first_error.map_or(Ok(()), Err);
        };
        let after_last: Bytes = [&last.user_key()?[..], &[0]].concat().into();
        let findings = classify_locks(locks, up_to, client, &mut failed).await;
        findings.carry_out(store, context).await?;
        if failed.transactions.len() == FAILED_LOOKUPS_MAX {
            return failed.first_error.map_or(Ok(()), Err);
        }
        if failed.first_error.is_some() {
            // Skip the locks that could not be resolved, or the next scan would return them again.
            from = after_last;
        }
    }
}

/// How to resolve the locks of one scan.
#[derive(Default)]
struct Findings {
    /// Pessimistic locks, by transaction.
    pessimistic: BTreeMap<Ts, Vec<Key>>,
    /// The other locks, and how their transactions ended.
    keys: Vec<Key>,
    outcomes: Outcomes,
}

/// Transactions whose status could not be fetched.
#[derive(Default)]
struct FailedLookups {
    transactions: BTreeSet<Ts>,
    first_error: Option<crate::txn::Error>,
}

async fn classify_locks(
    locks: Vec<(Key, Lock)>,
    up_to: Ts,
    client: &dyn TxnStatusClient,
    failed: &mut FailedLookups,
) -> Findings {
    let mut findings = Findings::default();
    for (key, lock) in locks {
        if lock.is_pessimistic() {
            findings.pessimistic.entry(lock.start_ts).or_default().push(key);
            continue;
        }
        if failed.transactions.contains(&lock.start_ts) {
            continue;
        }
        let outcome = match findings.outcomes.get(&lock.start_ts) {
            Some(known) => Ok(*known),
            None => outcome_of(&lock, up_to, client).await,
        };
        match outcome {
            Ok(outcome) => {
                findings.outcomes.insert(lock.start_ts, outcome);
                findings.keys.push(key);
            }
            Err(error) => {
                failed.transactions.insert(lock.start_ts);
                failed.first_error.get_or_insert(error);
            }
        }
        if failed.transactions.len() == FAILED_LOOKUPS_MAX {
            break;
        }
    }
    findings
}

impl Findings {
    async fn carry_out(self, store: &TxnStore, context: &RequestContext) -> Result<()> {
        for (start_ts, keys) in self.pessimistic {
            let command = PessimisticRollback { keys, start_ts, for_update_ts: Ts::MAX };
            write(store, context, &command).await?;
        }
        if !self.keys.is_empty() {
            write(store, context, &ResolveLocks { keys: self.keys, outcomes: self.outcomes })
                .await?;
        }
        Ok(())
    }
}

async fn write<C: WriteCommand>(
    store: &TxnStore,
    context: &RequestContext,
    command: &C,
) -> Result<C::Answer> {
    let permit = store.permits().acquire(STEP_BYTES).await;
    store.write(context, command, permit).await
}

/// Returns the commit timestamp of a lock's transaction, or 0 if it is rolled back.
async fn outcome_of(lock: &Lock, up_to: Ts, client: &dyn TxnStatusClient) -> Result<Ts> {
    planted!(ResolveUnasked, return Ok(Ts::ZERO));
    let reason = match txn_status(client, &lock_info(&Bytes::new(), lock), up_to, Ts::MAX).await {
        Ok(TxnStatus::Ended(commit_ts)) => return Ok(commit_ts),
        Ok(_) => format!("the transaction that began at {} is still undecided", lock.start_ts),
        Err(error) => error.to_string(),
    };
    Err(Error::Refused(Refusal::Admin(format!("locks cannot be resolved: {reason}"))).into())
}
