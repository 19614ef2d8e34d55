//! A store's side of the quotas on stored bytes.
//!
//! 1. The store measures what it has of each keyspace and limited client (`kv/server/src/node/usage.rs`).
//! 2. Heartbeats take that to the scheduler, which adds it up and says who is over its quota.
//! 3. The [`Permit`](super::Permit) of a write in such a scope is marked, and the write is refused if it would add a
//!    value. Only the command can tell: the retry of one that is done adds nothing, and must succeed.
//!
//! A keyspace's quota holds for whoever writes into it. A limited client's holds only for that client, so that it
//! cannot stop others with whom it shares a range.
//!
//! What it does not do: it counts no single write, so a scope can overshoot until the next heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, RwLock};
use skerry_proto::codec::keyspace_of;
use skerry_proto::quota_scope::QuotaScope;
use skerry_proto::{error_text, nodepb};

/// See the module docs.
#[derive(Default)]
pub struct Quotas {
    usage: Mutex<Option<nodepb::Usage>>,
    /// For each scope with a quota, whether it is exceeded.
    status: RwLock<BTreeMap<QuotaScope, bool>>,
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
        // A kind of scope that only a newer scheduler knows cannot be enforced here.
        let quotas = quotas
            .is_exceeded
            .into_iter()
            .filter_map(|(scope, is_exceeded)| {
                Some((scope.parse::<QuotaScope>().ok()?, is_exceeded))
            })
            .collect();
        *self.status.write() = quotas;
    }

    /// Returns the scopes that are over their quotas.
    pub fn exceeded_scopes(&self) -> BTreeSet<QuotaScope> {
        let known = self.status.read();
        let exceeded = known.iter().filter(|(_, is_exceeded)| **is_exceeded);
        exceeded.map(|(scope, _)| scope.clone()).collect()
    }

    /// Whether `scope` has a quota.
    pub fn has_quota(&self, scope: &QuotaScope) -> bool {
        self.status.read().contains_key(scope)
    }

    /// Says whose quota forbids a value at the user key `key`, from a caller with these names as a limited client.
    /// One key stands for its request, because a region is in one keyspace.
    pub fn exceeded_scope_kind(&self, key: &[u8], names: &[String]) -> Option<&'static str> {
        let known = self.status.read();
        let is_over = |scope: QuotaScope| known.get(&scope) == Some(&true);
        if known.is_empty() {
            None
        } else if keyspace_of(key).is_some_and(|id| is_over(QuotaScope::Keyspace(id.get()))) {
            Some(error_text::KEYSPACE_QUOTA)
        } else {
            names
                .iter()
                .any(|name| is_over(QuotaScope::Client(name.clone())))
                .then_some(error_text::CLIENT_QUOTA)
        }
    }
}
