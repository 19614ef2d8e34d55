//! Shares a store's memory for leases among the tenants that it leads, and among their users.
//!
//! Half of the memory is *shared*, and goes to whoever grants first. Once it is used up, a grant comes from the
//! tenant's *reserve*, an equal part of the other half, which its users share equally too. So no lease is ever taken
//! back. A lease from the reserve names its user in its row, for the next leader. Any other row counts as shared.
//!
//! **Invariant.** Whatever other tenants and users have granted, a user can grant its part of the reserve. Checked by
//! `hostile_tenants_and_users_leave_everybody_a_share`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::host::Config;

/// The memory of a lease at its leader.
const LEASE_BYTES: usize = 160;
/// The smallest reserve, however many tenants the store leads.
const RESERVE_MIN: usize = 100;
/// A tenant's reserve is at most this fraction of its maximum number of leases. The rest of them may be shared.
const RESERVE_DIVISOR: usize = 5;

/// The totals of all [`LeaseQuota`]s of a store.
#[derive(Default)]
pub(crate) struct StoreLeases {
    tenant_count: AtomicUsize,
    shared_count: AtomicUsize,
}

impl StoreLeases {
    pub(crate) fn tenant_count(&self) -> usize {
        self.tenant_count.load(Relaxed)
    }
}

/// One tenant's part of [`StoreLeases`]. Dropping it releases that part.
pub(crate) struct LeaseQuota {
    store: Arc<StoreLeases>,
    shared_count: usize,
}

/// The leases that a tenant may grant.
#[derive(Clone, Copy)]
pub(crate) struct LeaseCapacity {
    /// The number of further shared leases.
    pub(crate) shared: usize,
    /// The size of the reserve, including the part that is in use.
    reserve: usize,
    /// The size that the reserve would have if the store led few tenants.
    reserve_max: usize,
}

impl LeaseQuota {
    pub(crate) fn new(store: Arc<StoreLeases>) -> LeaseQuota {
        store.tenant_count.fetch_add(1, Relaxed);
        LeaseQuota { store, shared_count: 0 }
    }

    /// Sets the number of the tenant's shared leases, and adjusts the store's total.
    pub(crate) fn set_shared_count(&mut self, count: usize) {
        // With wrapping arithmetic, the addition also handles a decrease.
        self.store.shared_count.fetch_add(count.wrapping_sub(self.shared_count), Relaxed);
        self.shared_count = count;
    }

    pub(crate) fn capacity(&self, config: &Config) -> LeaseCapacity {
        let half = config.leases_bytes / LEASE_BYTES / 2;
        let reserve_max = config.leases_max / RESERVE_DIVISOR;
        let left_in_store = half.saturating_sub(self.store.shared_count.load(Relaxed));
        let left_in_tenant = (config.leases_max - reserve_max).saturating_sub(self.shared_count);

        LeaseCapacity {
            shared: left_in_store.min(left_in_tenant),
            reserve: (half / self.store.tenant_count()).max(RESERVE_MIN).min(reserve_max),
            reserve_max,
        }
    }
}

impl Drop for LeaseQuota {
    fn drop(&mut self) {
        self.set_shared_count(0);
        self.store.tenant_count.fetch_sub(1, Relaxed);
    }
}

impl LeaseCapacity {
    /// Returns how many leases one of `user_count` users may have from the reserve. It is a part of what the others
    /// have left, so that leases of deleted users cannot exceed the reserve, and some remains for a new user.
    pub(crate) fn reserve_per_user(self, held_by_others: usize, user_count: usize) -> usize {
        // The reserve shrinks when the store leads more tenants, so the others may hold more than all of it.
        let left = self.reserve.saturating_sub(held_by_others).max(self.reserve / 4);
        left.min(self.reserve_max.saturating_sub(held_by_others)).div_ceil(user_count)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn hostile_tenants_and_users_leave_everybody_a_share() {
        let defaults = Config::new(1 << 20, Duration::from_secs(1));
        let config = Config { leases_bytes: 40_000 * LEASE_BYTES, ..defaults };
        let store = Arc::<StoreLeases>::default();
        let mut tenants: Vec<_> = (0..10).map(|_| LeaseQuota::new(store.clone())).collect();

        // Each of the 20 users of each tenant grants as many leases as it can.
        let mut total = 0;
        for tenant in &mut tenants {
            let capacity = tenant.capacity(&config);
            tenant.set_shared_count(capacity.shared);

            let mut reserved = 0;
            for _ in 0..20 {
                let granted = capacity.reserve_per_user(reserved, 20);
                assert!((35..=100).contains(&granted), "{granted}");
                reserved += granted;
            }
            total += capacity.shared + reserved;
        }
        assert!(total <= 40_000, "{total}");

        // One of three users took its part while the store led only its tenant.
        assert_eq!(tenants[0].capacity(&config).reserve_per_user(20_000 / 3, 3), 167);

        drop(tenants);
        assert_eq!(LeaseQuota::new(store).capacity(&config).shared, 20_000);
    }
}
