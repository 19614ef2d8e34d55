//! The executor's part in keeping limited clients from the transactions of others. The service knows the caller of a
//! request, and decides which of these apply (`kv/server/src/server/kv_service/isolation.rs`).

use skerry_base::key_scope::KeyScopes;
use skerry_proto::types::Ts;

use super::TxnStore;
use crate::planted::planted;
use crate::txn::Result;

impl TxnStore {
    /// Names the cluster's limited clients, if any. Call it once, before the first request.
    pub fn set_limited_clients(&self, scopes: KeyScopes) {
        self.waits.set_scopes(self.limited_clients.get_or_init(|| scopes).clone());
    }

    /// Whether the cluster has limited clients, whose locks may have the start timestamps of others.
    pub fn has_limited_clients(&self) -> bool {
        planted!(OutcomeBelieved, return false);
        self.limited_clients.get().is_some_and(|scopes| scopes.count() > 0)
    }

    /// Rejects a timestamp that is ahead of the scheduler, however slightly. Usually waits for the scheduler.
    pub async fn check_issued_strictly(&self, ts: Ts) -> Result<()> {
        planted!(ReadAheadAllowed, return Ok(()));
        self.horizon.check_strictly(ts).await
    }
}
