//! Limits the hashing of passwords, and tracks the use of tokens.
//!
//! One bcrypt hash costs far more CPU time than an ordinary request, and anybody can cause one. So only a few run
//! at once on a store. A tenant may have only that many in the store's queue, which makes the tenants take turns.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use skerry_base::time::{Clock as _, ClusterClock};
use skerry_etcd::TenantId;
use skerry_etcd::auth::TokenExpiry;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const CONCURRENT_HASHES_MAX: usize = 4;

/// The login state of all tenants on a store.
pub(super) struct Logins {
    clock: Arc<ClusterClock>,
    concurrency: usize,
    store_permits: Arc<Semaphore>,
    tenants: Mutex<BTreeMap<TenantId, Arc<TenantLogins>>>,
}

/// The login state of one tenant on a store.
pub(super) struct TenantLogins {
    clock: Arc<ClusterClock>,
    tenant_permits: Arc<Semaphore>,
    store_permits: Arc<Semaphore>,
    expiry: Mutex<TokenExpiry>,
}

impl Logins {
    /// Allows hashes on half of the `cores`.
    pub(super) fn new(cores: usize, clock: Arc<ClusterClock>) -> Logins {
        let concurrency = (cores / 2).clamp(1, CONCURRENT_HASHES_MAX);
        Logins {
            clock,
            concurrency,
            store_permits: Arc::new(Semaphore::new(concurrency)),
            tenants: Mutex::default(),
        }
    }

    pub(super) fn for_tenant(&self, tenant: TenantId) -> Arc<TenantLogins> {
        let create = || {
            Arc::new(TenantLogins {
                clock: self.clock.clone(),
                tenant_permits: Arc::new(Semaphore::new(self.concurrency)),
                store_permits: self.store_permits.clone(),
                expiry: Mutex::default(),
            })
        };
        self.tenants.lock().entry(tenant).or_insert_with(create).clone()
    }

    pub(super) fn remove(&self, tenant: TenantId) {
        self.tenants.lock().remove(&tenant);
    }
}

impl TenantLogins {
    /// Waits for the tenant's turn to compute one hash. The turn ends when the permits are dropped.
    pub(super) async fn wait_for_turn(&self) -> [OwnedSemaphorePermit; 2] {
        // The tenant's permit comes first, so that one tenant's backlog does not fill the store's queue.
        let tenant_permit = self.tenant_permits.clone().acquire_owned().await;
        let store_permit = self.store_permits.clone().acquire_owned().await;
        [store_permit, tenant_permit].map(|permit| permit.expect("no semaphore is ever closed"))
    }

    /// Returns the time by which tokens are issued and expire. It is the cluster's, because tokens pass between stores.
    pub(super) fn now_ms(&self) -> u64 {
        match self.clock.wall_ms() {
            // The store has not heard from a scheduler yet. At time 0, every expired token would be valid again.
            0 => self.clock.steady_ms(),
            cluster_ms => cluster_ms,
        }
    }

    /// Records a use of `token`. Returns `false` if it has expired, and `true` for a call without a token.
    pub(super) fn renew_token(&self, token: &[u8]) -> bool {
        token.is_empty() || self.expiry.lock().renew(token, self.now_ms())
    }

    /// Records that a command has succeeded with `token`, which is therefore not forged.
    pub(super) fn confirm_token(&self, token: &[u8]) {
        if !token.is_empty() {
            self.expiry.lock().confirm(token, self.now_ms());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use skerry_base::time::ManualClock;

    use super::*;

    fn unset_clock() -> Arc<ClusterClock> {
        Arc::new(ClusterClock::new_unset(Arc::new(ManualClock::at(900_000))))
    }

    #[test]
    fn tokens_use_the_machine_clock_only_until_the_cluster_time_is_known() {
        let clock = unset_clock();
        let logins = Logins::new(2, clock.clone()).for_tenant(TenantId(1));
        assert_eq!(logins.now_ms(), 900_000);

        clock.set(100_000);
        assert_eq!(logins.now_ms(), 100_000);
    }

    #[test]
    fn a_flood_of_logins_delays_another_tenant_by_one_hash() {
        let logins = Logins::new(2, unset_clock());
        let flooded = logins.for_tenant(TenantId(1));
        let quiet = logins.for_tenant(TenantId(2));

        let running = flooded.wait_for_turn().now_or_never().unwrap();
        let mut flood: Vec<_> = (0..100).map(|_| flooded.wait_for_turn().boxed()).collect();
        assert!(flood.iter_mut().all(|login| login.now_or_never().is_none()));
        let mut login = quiet.wait_for_turn().boxed();
        assert!(login.as_mut().now_or_never().is_none());

        drop(running);
        assert!(flood.iter_mut().all(|login| login.now_or_never().is_none()));
        assert!(login.now_or_never().is_some());
    }
}
