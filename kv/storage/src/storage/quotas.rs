//! A store's side of the quotas on stored bytes.
//!
//! 1. The store measures what it has of each keyspace and limited client (`kv/server/src/node/usage.rs`).
//! 2. Heartbeats take that to the scheduler, which adds it up and says who is over its quota.
//! 3. The [`Permit`](super::Permit) of such a tenant's write is marked, and the write is refused if it would add a
//!    value. Only the command can tell: the retry of one that is done adds nothing, and must succeed.
//!
//! A keyspace's quota holds for whoever writes into it. A limited client's holds only for that client, so that it
//! cannot stop others with whom it shares a range.
//!
//! What it does not do: it counts no single write, so a tenant can overshoot until the next heartbeats.

use std::collections::BTreeSet;

use parking_lot::{Mutex, RwLock};
use skerry_proto::codec::keyspace_of;
use skerry_proto::{error_text, nodepb, quota_scope};

/// See the module docs.
#[derive(Default)]
pub struct Quotas {
    usage: Mutex<Option<nodepb::Usage>>,
    status: RwLock<nodepb::Quotas>,
}

impl Quotas {
    pub fn usage(&self) -> Option<nodepb::Usage> {
        self.usage.lock().clone()
    }

    pub fn set_usage(&self, usage: nodepb::Usage) {
        *self.usage.lock() = Some(usage);
    }

    /// Records what the scheduler says.
    pub fn set(&self, quotas: nodepb::Quotas) {
        *self.status.write() = quotas;
    }

    /// Returns the tenants that are over their quotas.
    pub fn exceeded_scopes(&self) -> BTreeSet<String> {
        let known = self.status.read();
        let exceeded = known.is_exceeded.iter().filter(|(_, is_exceeded)| **is_exceeded);
        exceeded.map(|(tenant, _)| tenant.clone()).collect()
    }

    /// Whether `quota_scope` has a quota.
    pub fn has_quota(&self, tenant: &str) -> bool {
        self.status.read().is_exceeded.contains_key(tenant)
    }

    /// Says whose quota forbids a value at the user key `key`, from a caller with these names as a limited client.
    /// One key stands for its request, because a region is in one keyspace.
    pub fn exceeded_scope_kind(&self, key: &[u8], names: &[String]) -> Option<&'static str> {
        let known = &self.status.read().is_exceeded;
        let is_over = |tenant: String| known.get(&tenant) == Some(&true);
        if known.is_empty() {
            None
        } else if keyspace_of(key).is_some_and(|id| is_over(quota_scope::for_keyspace(id.get()))) {
            Some(error_text::KEYSPACE_QUOTA)
        } else {
            names
                .iter()
                .any(|name| is_over(quota_scope::for_client(name)))
                .then_some(error_text::CLIENT_QUOTA)
        }
    }
}
