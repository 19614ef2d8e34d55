//! The deadlines of a tenant's leases, in its leader's memory and on that store's monotonic clock.
//!
//! * A keep-alive of a *short* lease changes only this memory. So a new leader gives it its whole TTL, as etcd does.
//! * A *long* lease also has its deadline in its row, on the [tenant's clock](crate::rows::TenantState::clock_ms).
//!   Otherwise a balancer that moves leaders would keep Kubernetes' one-hour leases alive forever.
//! * A lease that has expired leaves this memory first, and is then revoked in the same term.
//!
//! **Invariant.** No lease ends early. A leader sees all keep-alives of its term. Keep-alives of earlier terms were
//! acknowledged after leadership was confirmed, and so were sent before the new leader began to count. Checked by
//! `requests_match_the_golden_scripts`, and by the simulator's model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use skerry_base::time::MonotonicTime;
use skerry_proto::types::Term;

use crate::host::Config;
use crate::planted::planted_bug;
use crate::rows::LeaseRow;

/// The memory of a lease in [`LeaseDeadlines`].
const LEASE_BYTES: usize = 130;
/// A tenant may always have this many leases, however many the other tenants on this store have.
const LEASES_MIN: usize = 100;

/// One tenant's share of the leases that a store has memory for. Dropping it releases the share.
pub(crate) struct LeaseQuota {
    store_count: Arc<AtomicUsize>,
    tenant_count: usize,
}

impl LeaseQuota {
    pub(crate) fn new(store_count: Arc<AtomicUsize>) -> LeaseQuota {
        LeaseQuota { store_count, tenant_count: 0 }
    }

    /// Sets the number of the tenant's leases, and adjusts the store's total.
    pub(crate) fn set_count(&mut self, count: usize) {
        // With wrapping arithmetic, the addition also handles a decrease.
        self.store_count.fetch_add(count.wrapping_sub(self.tenant_count), Relaxed);
        self.tenant_count = count;
    }

    /// Returns how many more leases the tenant may grant. It may use half of the capacity that other tenants leave
    /// free, so that some remains for the next tenant.
    pub(crate) fn remaining(&self, config: &Config) -> usize {
        let store_capacity = config.leases_bytes / LEASE_BYTES;
        let available =
            (store_capacity + self.tenant_count).saturating_sub(self.store_count.load(Relaxed));
        let tenant_capacity = (available / 2).max(LEASES_MIN).min(config.leases_max);
        tenant_capacity.saturating_sub(self.tenant_count)
    }
}

impl Drop for LeaseQuota {
    fn drop(&mut self) {
        self.set_count(0);
    }
}

#[derive(Clone, Copy)]
struct LeaseTimer {
    ttl_s: u64,
    deadline: MonotonicTime,
}

/// The deadlines of one tenant's leases, indexed by id and by time.
#[derive(Default)]
pub(crate) struct LeaseDeadlines {
    /// The term in which the deadlines were loaded. They are valid only in that term.
    term: Option<Term>,
    by_id: BTreeMap<i64, LeaseTimer>,
    by_time: BTreeSet<(MonotonicTime, i64)>,
}

impl LeaseDeadlines {
    /// Computes the deadlines for a new leader. `clock_ms` is the time `now` on the tenant's clock. Every lease that
    /// has not expired gets at least an election timeout, in which its holder can find the new leader.
    pub(crate) fn load(
        rows: &[LeaseRow],
        term: Term,
        clock_ms: u64,
        now: MonotonicTime,
        config: &Config,
    ) -> LeaseDeadlines {
        let mut deadlines = LeaseDeadlines { term: Some(term), ..LeaseDeadlines::default() };
        for row in rows {
            let remaining = match config.lease_checkpoint_interval.and(row.deadline_ms) {
                Some(deadline_ms) if deadline_ms <= clock_ms => Duration::ZERO,
                Some(deadline_ms) => {
                    Duration::from_millis(deadline_ms - clock_ms).max(config.election_timeout)
                }
                None => Duration::from_secs(row.ttl_s) + config.election_timeout,
            };
            deadlines.set(row.id, row.ttl_s, now + remaining);
        }
        deadlines
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn get(&self, id: i64) -> Option<MonotonicTime> {
        self.by_id.get(&id).map(|timer| timer.deadline)
    }

    pub(crate) fn earliest(&self) -> Option<MonotonicTime> {
        self.by_time.first().map(|(deadline, _)| *deadline)
    }

    pub(crate) fn renew(&mut self, id: i64, ttl_s: u64, now: MonotonicTime) {
        self.set(id, ttl_s, now + Duration::from_secs(ttl_s));
    }

    /// Renews a lease after leadership in `term` was confirmed, and returns its TTL. Returns `None` if the sequencer
    /// must handle the keep-alive: the lease is long or unknown, or the deadlines are of another term.
    pub(crate) fn keep_alive(
        &mut self,
        id: i64,
        term: Term,
        now: MonotonicTime,
        config: &Config,
    ) -> Option<u64> {
        if self.term != Some(term) {
            return None;
        }
        let ttl_s = self.by_id.get(&id)?.ttl_s;

        // A long lease is renewed here too, or it could expire while its keep-alive waits for the sequencer.
        self.renew(id, ttl_s, now);
        planted_bug!(LongKeepAliveNotSaved, return Some(ttl_s));
        if config.is_long_lease(ttl_s) { None } else { Some(ttl_s) }
    }

    pub(crate) fn remove(&mut self, id: i64) {
        if let Some(LeaseTimer { deadline, .. }) = self.by_id.remove(&id) {
            self.by_time.remove(&(deadline, id));
        }
    }

    /// Removes the lease with the earliest deadline and returns its id, if it has expired.
    pub(crate) fn take_expired(&mut self, now: MonotonicTime) -> Option<i64> {
        let (_, id) = *self.by_time.first().filter(|(deadline, _)| *deadline <= now)?;
        self.remove(id);
        Some(id)
    }

    fn set(&mut self, id: i64, ttl_s: u64, deadline: MonotonicTime) {
        self.remove(id);
        self.by_id.insert(id, LeaseTimer { ttl_s, deadline });
        self.by_time.insert((deadline, id));
    }
}

#[cfg(test)]
mod tests {
    use skerry_proto::etcdserverpb::LeaseGrantRequest;

    use super::*;
    use crate::Request;
    use crate::tests::fixture::Fixture;

    #[test]
    fn tenants_share_the_memory_for_leases() {
        let fixture = Fixture::with(|config| Config {
            leases_max: 1_000,
            leases_bytes: 600 * LEASE_BYTES,
            ..config
        });
        let grants = vec![Request::LeaseGrant(LeaseGrantRequest { id: 0, ttl: 50 }); 400];
        assert_eq!(fixture.execute_all(grants).iter().flatten().count(), 300);

        let store_count = Arc::<AtomicUsize>::default();
        let fill = |()| {
            let mut share = LeaseQuota::new(store_count.clone());
            share.set_count(share.remaining(&fixture.etcd.host.config));
            share
        };
        assert_eq!([(); 5].map(fill).map(|share| share.tenant_count), [300, 150, 100, 100, 100]);
        assert_eq!(store_count.load(Relaxed), 0);
    }
}
