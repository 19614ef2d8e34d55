//! Resolves the locks that old transactions have left in a region, before their versions are collected.
//!
//! A transaction that began at or below the safe point can add no more locks ([`crate::txn::SafePoints`]). So one pass
//! over the region finds them all:
//!
//! 1. A pessimistic lock holds no data, and is removed.
//! 2. Any other lock follows the outcome at its own primary key ([`LockResolver`]). A transaction that is still running is
//!    treated as timed out, and ended now.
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
    if has_no_locks(store, context, up_to).await? {
        return Ok(());
    }
    let mut resolver = LockResolver::new(store, client).with_forced_expiry();
    resolver.resolve_region(context, move |lock: &Lock| lock.start_ts <= up_to).await?;
    let Some(reason) = resolver.failure() else { return Ok(()) };
    Err(Error::Refused(Refusal::Admin(format!("locks cannot be resolved: {reason}"))).into())
}

/// Whether the local replica shows that there is nothing to resolve. This does not wake a sleeping region.
///
/// It may have lost its leadership, and lack a lock. But if its resolved timestamp has reached `up_to`, that lock
/// commits above it, where no record is collected.
async fn has_no_locks(store: &TxnStore, context: &RequestContext, up_to: Ts) -> Result<bool> {
    let (Some(resolved), context) = (store.resolved_ts().cloned(), *context) else {
        return Ok(false);
    };
    let search = move || match resolved.view_at(&context, up_to)? {
        Some(view) => {
            Ok(ScanLock::new(up_to, Bytes::new(), Bytes::new(), 1).run(&view)?.is_empty())
        }
        None => Ok(false),
    };
    store.run_on_read_pool(search).await
}
