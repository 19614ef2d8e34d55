//! Finds the store that leads a tenant, for `forward` and `relay`.
//!
//! A replica on this store knows it. Without one, the scheduler is asked, and if that is down, all stores. The result
//! is kept until a request to that leader fails or is late.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use skerry_base::time::{Clock as _, SystemClock};
use skerry_etcd::TenantId;
use skerry_etcd::host::Replicas as _;
use skerry_proto::etcdpb::{LocateRequest, Location};
use skerry_proto::metapb::Region;
use skerry_proto::types::StoreId;
use skerry_storage::storage::etcd::EtcdReplicas;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::stores::{LOOKUP_INTERVAL, LOOKUP_TIMEOUT, StoreClients};

/// How often a request that is late looks for a new leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a former leader has to respond. After a transfer it is alive, and still knows the outcome.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

pub(super) struct LeaderCache {
    pub(super) replicas: Arc<EtcdReplicas>,
    pub(super) stores: StoreClients,
    remote: Mutex<BTreeMap<TenantId, RemoteTenant>>,
}

/// A tenant without a replica here.
#[derive(Default)]
struct RemoteTenant {
    location: Location,
    /// The time from which to look again. Locked during a lookup, so that all callers share one.
    next_lookup: Arc<tokio::sync::Mutex<Duration>>,
}

impl LeaderCache {
    pub(super) fn new(replicas: Arc<EtcdReplicas>, stores: StoreClients) -> LeaderCache {
        LeaderCache { replicas, stores, remote: Mutex::default() }
    }

    /// Returns the leader, if it is known and is another store.
    pub(super) async fn leader(&self, tenant: TenantId) -> Option<StoreId> {
        let known = match self.replicas.status(tenant) {
            Some(status) => status.leader?.get(),
            None => self.remote.lock().get(&tenant).map_or(0, |it| it.location.leader),
        };
        let other = |id| (id != 0 && id != self.stores.identity.store_id).then(|| StoreId::new(id));
        match other(known) {
            // Boxed, so that the futures of all requests need no space for this rare step.
            None => other(Box::pin(self.locate(tenant)).await.leader),
            known => known,
        }
    }

    /// Has the next request look for the leader again.
    pub(super) fn invalidate(&self, tenant: TenantId) {
        self.remote.lock().entry(tenant).and_modify(|remote| remote.location.leader = 0);
    }

    pub(super) fn remove(&self, tenant: TenantId) {
        self.remote.lock().remove(&tenant);
    }

    /// Resolves a while after another store than `leader` is known to lead.
    pub(super) async fn wait_for_leader_change(&self, tenant: TenantId, leader: StoreId) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if ![0, leader.get()].contains(&Box::pin(self.locate(tenant)).await.leader) {
                return sleep(GRACE_PERIOD).await;
            }
        }
    }

    /// Returns what the replica on this store knows.
    pub(super) fn local_location(&self, tenant: TenantId) -> Option<Location> {
        let leader = self.replicas.status(tenant)?.leader.map_or(0, StoreId::get);
        Some(location(&*self.replicas.region(tenant)?, leader))
    }

    /// Returns a recent location, or the last one if there is none to be had.
    pub(super) async fn locate(&self, tenant: TenantId) -> Location {
        if let Some(location) = self.local_location(tenant) {
            return location;
        }
        let next_lookup = self.remote.lock().entry(tenant).or_default().next_lookup.clone();
        let mut next_lookup = next_lookup.lock().await;
        if SystemClock.monotonic() >= *next_lookup {
            let found = match timeout(LOOKUP_TIMEOUT, self.query_scheduler(tenant)).await {
                Ok(Some(found)) => Ok(Some(found)),
                _ => timeout(LOOKUP_TIMEOUT, self.query_stores(tenant)).await,
            };
            if let Ok(Some(found)) = found {
                self.remote.lock().entry(tenant).and_modify(|remote| remote.location = found);
            }
            *next_lookup = SystemClock.monotonic() + LOOKUP_INTERVAL;
        }
        self.remote.lock().get(&tenant).map(|it| it.location.clone()).unwrap_or_default()
    }

    async fn query_scheduler(&self, tenant: TenantId) -> Option<Location> {
        let found = self.stores.scheduler.region(&tenant.start_key()).await.ok()?;
        let region = found.region.filter(|region| TenantId::from_region(region) == Some(tenant))?;
        Some(location(&region, found.leader?.store_id)).filter(|it| it.leader != 0)
    }

    async fn query_stores(&self, tenant: TenantId) -> Option<Location> {
        let ask = |store| async move {
            let request = self.stores.request(store, LocateRequest { tenant_id: tenant.0 });
            let found = self.stores.client(store).await?.locate(request).await;
            if found.as_ref().is_err_and(|status| status.code() != Code::NotFound) {
                self.stores.invalidate(store);
            }
            Some(found.ok()?.into_inner())
        };
        let answers: FuturesUnordered<_> =
            self.stores.resolver.stores().into_iter().map(ask).collect();
        answers.filter_map(std::future::ready).next().await
    }
}

fn location(region: &Region, leader: u64) -> Location {
    let voters = region.peers.iter().filter(|peer| !peer.is_learner());
    Location { leader, voters: voters.map(|peer| peer.store_id).collect() }
}
