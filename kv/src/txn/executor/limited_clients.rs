//! The executor's part in keeping limited clients from the transactions of others. The service knows the caller of a
//! request, and decides which of these apply (`kv/src/server/kv_service/isolation.rs`).

use std::sync::Arc;

use skerry_client::locks::TxnStatusClient;
use skerry_proto::types::Ts;
use skerry_security::Scopes;

use super::TxnStore;
use crate::planted::planted;
use crate::txn::Result;
use crate::txn::resolver::Resolver;

impl TxnStore {
    /// Names the cluster's limited clients, if any. Call it before the first request.
    pub fn set_limited_clients(&self, scopes: Scopes, client: Arc<dyn TxnStatusClient>) {
        if scopes.count() > 0 {
            self.waits.set_scopes(scopes);
            self.status_client.get_or_init(|| client);
        }
    }

    /// Returns a resolver if the cluster has limited clients, whose locks may have the start timestamps of others.
    pub fn resolver(&self) -> Option<Resolver<'_>> {
        planted!(OutcomeBelieved, return None);
        self.status_client.get().map(|client| Resolver::new(self, &**client))
    }

    /// Rejects a timestamp that is ahead of the scheduler, however slightly. Usually waits for the scheduler.
    pub async fn check_reached(&self, ts: Ts) -> Result<()> {
        planted!(ReadAheadAllowed, return Ok(()));
        self.horizon.admit_exactly(ts).await
    }
}
