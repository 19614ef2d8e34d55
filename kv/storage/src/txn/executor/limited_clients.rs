//! The executor's part in keeping limited clients from the transactions of others. The service knows the caller of a
//! request, and decides which of these apply (`kv/server/src/server/kv_service/isolation.rs`).

use std::sync::atomic::Ordering;

use skerry_proto::types::Ts;
use skerry_security::Scopes;

use super::TxnStore;
use crate::planted::planted;
use crate::txn::Result;

impl TxnStore {
    /// Names the cluster's limited clients, if any. Call it before the first request.
    pub fn set_limited_clients(&self, scopes: Scopes) {
        self.has_limited_clients.store(scopes.count() > 0, Ordering::Relaxed);
        self.waits.set_scopes(scopes);
    }

    /// Whether the cluster has limited clients, whose locks may have the start timestamps of others.
    pub fn has_limited_clients(&self) -> bool {
        planted!(OutcomeBelieved, return false);
        self.has_limited_clients.load(Ordering::Relaxed)
    }

    /// Rejects a timestamp that is ahead of the scheduler, however slightly. Usually waits for the scheduler.
    pub async fn check_reached(&self, ts: Ts) -> Result<()> {
        planted!(ReadAheadAllowed, return Ok(()));
        self.horizon.admit_exactly(ts).await
    }
}
