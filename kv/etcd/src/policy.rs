//! A tenant's users and roles in the form that permission checks use, and a store's cache of them.
//!
//! **Invariant.** A request is checked against the users and roles of its own view. A cached policy is used only if it
//! has the stamp in that view's state row, so the cache needs no invalidation. Checked by
//! `a_change_that_did_not_commit_grants_nothing`, and by the simulator.

use std::collections::BTreeMap;
use std::sync::Arc;

use lru::LruCache;
use parking_lot::Mutex;
use ring::hmac;
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::{AuthStore, User};

use crate::planted::planted_bug;
use crate::range_set::RangeSet;

/// The users and roles of one tenant at one moment.
pub(crate) struct Policy {
    pub(crate) stamp: u64,
    pub(crate) store: AuthStore,
    pub(crate) token_key: hmac::Key,
    /// The keys that each role may use, by the role's name.
    pub(crate) ranges: BTreeMap<String, RoleRanges>,
    /// An estimate of the policy's memory.
    pub(crate) bytes: usize,
}

#[derive(Default)]
pub(crate) struct RoleRanges {
    pub(crate) readable: RangeSet,
    pub(crate) writable: RangeSet,
}

impl Policy {
    pub(crate) fn user(&self, name: &[u8]) -> Option<&User> {
        let users = &self.store.users;
        let index = users.binary_search_by(|user| user.name.as_bytes().cmp(name)).ok()?;
        Some(&users[index])
    }
}

/// The policy that was last used for each tenant, within a memory limit.
pub struct PolicyCache(Mutex<CacheState>);

struct CacheState {
    policies: LruCache<TenantId, Arc<Policy>>,
    bytes: usize,
}

impl Default for PolicyCache {
    fn default() -> PolicyCache {
        PolicyCache(Mutex::new(CacheState { policies: LruCache::unbounded(), bytes: 0 }))
    }
}

impl PolicyCache {
    pub(crate) fn get(&self, tenant: TenantId, stamp: u64) -> Option<Arc<Policy>> {
        let policy = self.0.lock().policies.get(&tenant)?.clone();
        planted_bug!(PermissionsSurviveLeaderChange, let stamp = policy.stamp);
        (policy.stamp == stamp).then_some(policy)
    }

    /// Replaces the tenant's policy, and evicts those of other tenants while the cache exceeds `bytes_max`.
    pub(crate) fn insert(&self, tenant: TenantId, policy: Arc<Policy>, bytes_max: usize) {
        let mut state = self.0.lock();
        state.bytes += policy.bytes;
        if let Some(replaced) = state.policies.put(tenant, policy) {
            state.bytes -= replaced.bytes;
        }

        // The new policy stays even if it alone exceeds the limit, or each request would have to build it again.
        while state.bytes > bytes_max
            && state.policies.len() > 1
            && let Some((_, evicted)) = state.policies.pop_lru()
        {
            state.bytes -= evicted.bytes;
        }
    }
}
