//! Limits the hashing of passwords, and tracks the use of tokens.
//!
//! One bcrypt hash costs far more CPU time than an ordinary request, and anybody can cause one. So only a few run
//! at once on a store. A *turn* computes as much as a hash of the default cost, so an expensive hash needs many.
//!
//! A login passes the queues of its user, its address, its certificate, its tenant and the store. Each queue lets
//! only those few pass into the next. So tenants take turns, and so do the parties within each of them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_base::time::{Clock as _, ClusterClock};
use skerry_etcd::TenantId;
use skerry_etcd::auth::TokenExpiry;
use skerry_net::network_of;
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
    concurrency: usize,
    /// The queue of each party, for as long as it has a login in progress.
    party_permits: Mutex<BTreeMap<Party, Weak<Semaphore>>>,
    expiry: Mutex<TokenExpiry>,
}

/// A source of logins within a tenant. Each kind is a part of the one before it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Party {
    /// The common name of a certificate, which is empty for all clients without one.
    Certificate(Bytes),
    Address(Bytes, IpAddr),
    User(Bytes, IpAddr, String),
}

/// One hash or check of a password.
pub(super) struct Login {
    user_permits: Arc<Semaphore>,
    /// Kept between turns, so that one user's logins finish one after another instead of all at the end.
    user_permit: Option<OwnedSemaphorePermit>,
    /// The queues that each turn passes, in order.
    queues: [Arc<Semaphore>; 4],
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
                concurrency: self.concurrency,
                party_permits: Mutex::default(),
                expiry: Mutex::default(),
            })
        };
        self.tenants.lock().entry(tenant).or_insert_with(create).clone()
    }

    pub(super) fn remove(&self, tenant: TenantId) {
        self.tenants.lock().remove(&tenant);
    }
}

impl Login {
    /// Waits for the next turn, which ends when the permits are dropped.
    pub(super) async fn wait_for_turn(&mut self) -> Vec<OwnedSemaphorePermit> {
        let acquire = async |queue: Arc<Semaphore>| {
            queue.acquire_owned().await.expect("no semaphore is ever closed")
        };
        if self.user_permit.is_none() {
            self.user_permit = Some(acquire(self.user_permits.clone()).await);
        }

        // The narrowest party's permit comes first, so that its backlog does not fill the queues that it shares.
        let mut permits = Vec::new();
        for queue in self.queues.clone() {
            permits.push(acquire(queue).await);
        }

        // The widest is released first, so that this party's next login cannot overtake one that is waiting there.
        permits.reverse();
        permits
    }
}

impl TenantLogins {
    /// Finds the queues for a login as `user`, by a client with this certificate and address.
    pub(super) fn begin_login(&self, common_name: Bytes, ip: IpAddr, user: String) -> Login {
        let address = network_of(ip);
        let mut party_permits = self.party_permits.lock();
        party_permits.retain(|_, permits| permits.strong_count() > 0);
        let mut queue_of = |party| {
            let known = party_permits.entry(party).or_default();
            let queue = known.upgrade().unwrap_or_else(|| Semaphore::new(self.concurrency).into());
            *known = Arc::downgrade(&queue);
            queue
        };

        Login {
            user_permits: queue_of(Party::User(common_name.clone(), address, user)),
            user_permit: None,
            queues: [
                queue_of(Party::Address(common_name.clone(), address)),
                queue_of(Party::Certificate(common_name)),
                self.tenant_permits.clone(),
                self.store_permits.clone(),
            ],
        }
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

    /// A tenant, a common name, an address and a user.
    type Source = (u32, &'static str, String, String);

    /// Returns how many turns of 100 earlier logins from `flood` come before one login of `quiet`.
    fn turns_before(quiet: Source, flood: impl Fn(usize) -> Source) -> usize {
        let logins = Logins::new(2, unset_clock());
        let wait_for_turn = |(tenant, common_name, ip, user): Source| {
            let tenant = logins.for_tenant(TenantId(tenant));
            let mut login = tenant.begin_login(common_name.into(), ip.parse().unwrap(), user);
            async move { (login.wait_for_turn().await, login) }.boxed().fuse()
        };
        let mut waiting: Vec<_> = (0..100).map(flood).map(wait_for_turn).collect();
        let mut quiet = wait_for_turn(quiet);

        for turns in 0.. {
            let running: Vec<_> =
                waiting.iter_mut().flat_map(|login| login.now_or_never()).collect();
            if (&mut quiet).now_or_never().is_some() {
                return turns;
            }
            assert!(running.len() <= 1, "the store has one slot");
        }
        unreachable!()
    }

    #[test]
    fn a_flood_of_logins_delays_any_other_party_by_one_turn() {
        let quiet = |ip: &str| (1, "", ip.to_string(), "app".to_string());
        let host = || "10.0.0.1".to_string();
        let any_host = |number| format!("10.0.1.{number}");
        let any_user = |number| format!("user{number}");

        let other_tenant = |number| (2, "", any_host(number), any_user(number));
        assert_eq!(turns_before(quiet("10.0.0.1"), other_tenant), 1);
        let other_certificate = |number| (1, "other", any_host(number), any_user(number));
        assert_eq!(turns_before(quiet("10.0.0.1"), other_certificate), 1);
        let other_address = |number| (1, "", host(), any_user(number));
        assert_eq!(turns_before(quiet("10.0.0.2"), other_address), 1);
        let other_network = |number| (1, "", format!("fd00::{number}"), "app".to_string());
        assert_eq!(turns_before(quiet("fd00:0:0:1::1"), other_network), 1);
        let other_user = |_| (1, "", host(), "root".to_string());
        assert_eq!(turns_before(quiet("10.0.0.1"), other_user), 1);

        assert_eq!(turns_before(quiet("10.0.0.1"), |_| quiet("10.0.0.1")), 100);
    }
}
