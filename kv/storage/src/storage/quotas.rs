//! A store's side of the quotas on stored bytes.
//!
//! 1. The store measures the bytes that it holds for each keyspace and [limited client](skerry_base::key_scope)
//!    (`kv/server/src/node/usage.rs`).
//! 2. Heartbeats carry this usage to the scheduler, which adds it up and responds with the scopes that exceed their
//!    quotas.
//! 3. The [`Permit`](super::Permit) of a write in such a scope is marked, and the write is refused if it would add a
//!    value. Only the command can decide that: the retry of a completed command adds nothing, and must succeed.
//!
//! A keyspace's quota applies to every client that writes into it. A limited client's quota applies only to that
//! client, so that it cannot block others with which it shares a range.
//!
//! Individual writes are not counted, so a scope can overshoot until the next heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, RwLock};
use skerry_proto::codec::keyspace_of;
use skerry_proto::quota_scope::QuotaScope;
use skerry_proto::{error_text, nodepb};

/// The store's measured usage, and the status of each quota according to the scheduler.
#[derive(Default)]
pub struct Quotas {
    /// The latest measurement; `None` before the first.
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

    /// Replaces the status of all quotas with that from the scheduler.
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
        let status = self.status.read();
        let exceeded = status.iter().filter(|(_, is_exceeded)| **is_exceeded);
        exceeded.map(|(scope, _)| scope.clone()).collect()
    }

    /// Whether `scope` has a quota.
    pub fn has_quota(&self, scope: &QuotaScope) -> bool {
        self.status.read().contains_key(scope)
    }

    /// Returns the kind of scope, keyspace or client, whose exceeded quota forbids writing a value at the user key
    /// `key`. `names` are the caller's names as a limited client.
    ///
    /// Checking one key of a request is enough, because a region lies in one keyspace.
    pub fn exceeded_scope_kind(&self, key: &[u8], names: &[String]) -> Option<&'static str> {
        let status = self.status.read();
        let is_exceeded = |scope: QuotaScope| status.get(&scope) == Some(&true);

        if status.is_empty() {
            None
        } else if keyspace_of(key).is_some_and(|id| is_exceeded(QuotaScope::Keyspace(id.get()))) {
            Some(error_text::KEYSPACE_QUOTA)
        } else if names.iter().any(|name| is_exceeded(QuotaScope::Client(name.clone()))) {
            Some(error_text::CLIENT_QUOTA)
        } else {
            None
        }
    }
}
