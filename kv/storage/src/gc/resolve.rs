//! Resolves the locks that old transactions have left in a region, before their versions are collected.
//!
//! A transaction that began at or below the safe point can add no more locks ([`crate::txn::SafePoints`]). So one pass
//! over the region finds them all:
//!
//! 1. A pessimistic lock holds no data, and is removed.
//! 2. Any other lock follows the outcome at its own primary key ([`LockResolver`]). A transaction that is still running
//!    is treated as timed out, and ended now.
//! 3. If the status cannot be fetched, the lock stays and the error is returned. The worker tries again later.

use bytes::Bytes;
use skerry_proto::txn_status::TxnStatusClient;
use skerry_proto::types::Ts;

use crate::error::{Error, Refusal};
use crate::mvcc::Lock;
use crate::storage::RequestContext;
use crate::txn::commands::scan_lock::ScanLock;
use crate::txn::resolver::LockResolver;
use crate::txn::{ReadCommand, Result, TxnStore};

/// Resolves all locks of transactions that began at or below `up_to`, in the region of `context`.
pub(crate) async fn resolve_region(
    store: &TxnStore,
    context: &RequestContext,
    up_to: Ts,
    client: &dyn TxnStatusClient,
) -> Result<()> {
    assert!(up_to <= store.safe_points().enforced(), "locks could still be added below {up_to}");
    if has_no_locks(store, context, up_to, up_to).await? {
        return Ok(());
    }

    let mut resolver = LockResolver::new(store, client).with_forced_expiry();
    resolver.resolve_region(context, move |lock: &Lock| lock.start_ts <= up_to).await?;

    let Some(reason) = resolver.failure() else { return Ok(()) };
    Err(Error::Refused(Refusal::Admin(format!("locks cannot be resolved: {reason}"))).into())
}

/// Whether the local replica is resolved up to `up_to`, and has no lock of a transaction that began at or below
/// `start_ts_max`. This does not wake a hibernating region.
///
/// The replica may have lost its leadership, and so lack a lock. But if its resolved timestamp has reached `up_to`,
/// such a lock commits above `up_to`, where no record is collected.
pub(super) async fn has_no_locks(
    store: &TxnStore,
    context: &RequestContext,
    up_to: Ts,
    start_ts_max: Ts,
) -> Result<bool> {
    let Some(resolved_ts) = store.resolved_ts().cloned() else { return Ok(false) };
    if store.has_pessimistic_locks_in_memory(context.region_id) {
        return Ok(false);
    }

    let context = *context;
    let search = move || {
        let Some(view) = resolved_ts.view_at(&context, up_to)? else { return Ok(false) };
        let locks = ScanLock::new(start_ts_max, Bytes::new(), Bytes::new(), 1).run(&view)?;
        Ok(locks.is_empty())
    };
    store.run_on_read_pool(search).await
}
