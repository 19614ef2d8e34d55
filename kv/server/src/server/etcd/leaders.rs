//! Finds the store that leads a tenant, so that calls can be forwarded or relayed to it.
//!
//! If this store has a replica, the replica knows the leader. Otherwise, the store queries the scheduler or, if that
//! fails, all stores. The result is cached until a request to that leader fails or is slow, or the tenant is idle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use skerry_etcd::TenantId;
use skerry_etcd::host::Replicas as _;
use skerry_proto::etcdpb::{LocateRequest, Location};
use skerry_proto::metapb::Region;
use skerry_proto::types::StoreId;
use skerry_storage::storage::etcd::EtcdReplicas;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::stores::{LOOKUP_INTERVAL, LOOKUP_TIMEOUT, StoreClients};

/// The store id in a [`Location`] whose leader is unknown.
const UNKNOWN_LEADER: u64 = 0;
/// How often a request that is still waiting checks for a new leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a former leader has to respond. After a transfer it is alive, and still knows the outcome.
const GRACE_PERIOD: Duration = Duration::from_secs(1);
/// A cached leader that was not used for this long is looked up again. It may have gone silent meanwhile, and a write
/// that is sent to it would have an unknown outcome.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// Looks up and caches the leaders of tenants.
pub(super) struct LeaderCache {
    pub(super) replicas: Arc<EtcdReplicas>,
    pub(super) stores: StoreClients,
    remote: Mutex<BTreeMap<TenantId, RemoteTenant>>,
}

/// The cached location of a tenant that has no replica on this store.
#[derive(Default)]
struct RemoteTenant {
    location: Location,
    /// When the leader was last asked for.
    used_at: MonotonicTime,
    /// The earliest time of the next lookup. It is locked during a lookup, so that concurrent callers share the result.
    next_lookup: Arc<tokio::sync::Mutex<MonotonicTime>>,
}

impl RemoteTenant {
    /// Returns the cached leader for a request at `now`. Forgets it first if the tenant has been idle.
    fn use_leader(&mut self, now: MonotonicTime) -> u64 {
        if now > std::mem::replace(&mut self.used_at, now) + IDLE_MAX {
            self.location.leader = UNKNOWN_LEADER;
        }
        self.location.leader
    }
}

impl LeaderCache {
    pub(super) fn new(replicas: Arc<EtcdReplicas>, stores: StoreClients) -> LeaderCache {
        LeaderCache { replicas, stores, remote: Mutex::default() }
    }

    /// Returns the leader, if it is known and is another store.
    pub(super) async fn leader(&self, tenant: TenantId) -> Option<StoreId> {
        let cached_leader = match self.replicas.status(tenant) {
            Some(status) => status.leader?.get(),
            None => {
                self.remote.lock().entry(tenant).or_default().use_leader(SystemClock.monotonic())
            }
        };
        if let Some(leader) = self.other_store(cached_leader) {
            return Some(leader);
        }

        // Boxed, so that this rare step does not enlarge the future of every request.
        let location = Box::pin(self.locate(tenant)).await;
        self.other_store(location.leader)
    }

    /// Returns `leader` as a store id, unless it is unknown or is this store.
    fn other_store(&self, leader: u64) -> Option<StoreId> {
        if leader == UNKNOWN_LEADER || leader == self.stores.identity.store_id {
            return None;
        }
        Some(StoreId::new(leader))
    }

    /// Forgets the cached leader, so that the next request looks it up again.
    pub(super) fn invalidate(&self, tenant: TenantId) {
        self.remote
            .lock()
            .entry(tenant)
            .and_modify(|remote| remote.location.leader = UNKNOWN_LEADER);
    }

    pub(super) fn remove(&self, tenant: TenantId) {
        self.remote.lock().remove(&tenant);
    }

    /// Resolves [`GRACE_PERIOD`] after a store other than `leader` is found to lead the tenant.
    pub(super) async fn wait_for_leader_change(&self, tenant: TenantId, leader: StoreId) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let current_leader = Box::pin(self.locate(tenant)).await.leader;
            if current_leader != UNKNOWN_LEADER && current_leader != leader.get() {
                return sleep(GRACE_PERIOD).await;
            }
        }
    }

    /// Returns the leader and voters according to the local replica, or `None` if there is no such replica.
    pub(super) fn local_location(&self, tenant: TenantId) -> Option<Location> {
        let leader = self.replicas.status(tenant)?.leader.map_or(UNKNOWN_LEADER, StoreId::get);
        Some(location(&*self.replicas.region(tenant)?, leader))
    }

    /// Returns the tenant's leader and voters. If the lookup fails, returns the last known location.
    pub(super) async fn locate(&self, tenant: TenantId) -> Location {
        if let Some(location) = self.local_location(tenant) {
            return location;
        }

        let next_lookup = self.remote.lock().entry(tenant).or_default().next_lookup.clone();
        let mut next_lookup = next_lookup.lock().await;
        if SystemClock.monotonic() >= *next_lookup {
            let lookup = match timeout(LOOKUP_TIMEOUT, self.query_scheduler(tenant)).await {
                Ok(Some(location)) => Ok(Some(location)),
                _ => timeout(LOOKUP_TIMEOUT, self.query_stores(tenant)).await,
            };
            if let Ok(Some(location)) = lookup {
                self.remote.lock().entry(tenant).and_modify(|remote| remote.location = location);
            }
            *next_lookup = SystemClock.monotonic() + LOOKUP_INTERVAL;
        }

        self.remote.lock().get(&tenant).map(|remote| remote.location.clone()).unwrap_or_default()
    }

    async fn query_scheduler(&self, tenant: TenantId) -> Option<Location> {
        let response = self.stores.scheduler.region(&tenant.start_key()).await.ok()?;
        let region =
            response.region.filter(|region| TenantId::from_region(region) == Some(tenant))?;
        Some(location(&region, response.leader?.store_id))
            .filter(|location| location.leader != UNKNOWN_LEADER)
    }

    /// Queries all known stores concurrently. Only a store that leads the tenant returns a location.
    async fn query_stores(&self, tenant: TenantId) -> Option<Location> {
        let query_store = |store| async move {
            let request = self.stores.request(store, LocateRequest { tenant_id: tenant.0 });
            let response = self.stores.client(store).await?.locate(request).await;
            if response.as_ref().is_err_and(|status| status.code() != Code::NotFound) {
                self.stores.invalidate(store);
            }
            Some(response.ok()?.into_inner())
        };

        let responses: FuturesUnordered<_> =
            self.stores.resolver.stores().into_iter().map(query_store).collect();
        responses.filter_map(std::future::ready).next().await
    }
}

fn location(region: &Region, leader: u64) -> Location {
    let voters = region.peers.iter().filter(|peer| !peer.is_learner());
    Location { leader, voters: voters.map(|peer| peer.store_id).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_of_an_idle_tenant_is_forgotten_for_all_requests() {
        let mut tenant = RemoteTenant::default();
        tenant.location.leader = 7;

        let leaders = [4, 8, 12, 60, 60].map(|now| tenant.use_leader(Duration::from_secs(now)));
        assert_eq!(leaders, [7, 7, 7, UNKNOWN_LEADER, UNKNOWN_LEADER]);
    }
}
