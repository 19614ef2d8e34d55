//! Caches the list of the cluster's stores, and opens the connections over which etcd calls reach them.

use std::sync::Arc;
use std::time::Duration;

use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use skerry_client_core::grpc::endpoint;
use skerry_net::DialerExt as _;
use skerry_net::pool::ConnectionPool;
use skerry_proto::etcdpb::etcd_client::EtcdClient;
use skerry_proto::metapb::Store;
use skerry_proto::repairpb::Receiver as StoreIdentity;
use skerry_proto::types::StoreId;
use tokio::time::timeout;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};

use crate::scheduler_client::SchedulerClient;
use crate::transport::resolver::AddressResolver;

/// The header that names the cluster and store for which a call is meant. The address may have been reused by a store
/// of another cluster, where the same tenant id means a different tenant.
const RECEIVER_HEADER: &str = "skerry-receiver";
/// How long a lookup waits for the scheduler, or for the stores.
pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the result of a lookup is reused, so that clients cannot flood the scheduler.
pub(super) const LOOKUP_INTERVAL: Duration = Duration::from_millis(50);

/// The most recent list of stores from the scheduler.
#[derive(Default)]
struct CachedStores {
    stores: Arc<[Store]>,
    /// The earliest time of the next lookup, on the monotonic clock.
    next_lookup: MonotonicTime,
}

/// The addresses of the other stores, and connections to them.
pub(super) struct StoreClients {
    /// The ids of this store and of its cluster.
    pub(super) identity: StoreIdentity,
    pub(super) scheduler: Arc<SchedulerClient>,
    pub(super) resolver: Arc<AddressResolver>,
    /// Locked during a lookup, so that concurrent callers share the result.
    cache: tokio::sync::Mutex<CachedStores>,
    channels: ConnectionPool<StoreId>,
}

impl StoreClients {
    pub(super) fn new(
        identity: StoreIdentity,
        scheduler: Arc<SchedulerClient>,
        resolver: Arc<AddressResolver>,
    ) -> StoreClients {
        StoreClients {
            identity,
            scheduler,
            resolver,
            cache: Default::default(),
            channels: ConnectionPool::default(),
        }
    }

    /// Returns all stores. If the scheduler does not respond, returns the last known list.
    pub(super) async fn list(&self) -> Arc<[Store]> {
        let mut cache = self.cache.lock().await;
        if SystemClock.monotonic() < cache.next_lookup {
            return cache.stores.clone();
        }

        if let Ok(Ok(stores)) = timeout(LOOKUP_TIMEOUT, self.scheduler.stores()).await {
            cache.stores = stores.into();
            let known_ids = self.resolver.stores();
            for store in cache.stores.iter() {
                let id = StoreId::new(store.id);
                if !known_ids.contains(&id) {
                    self.resolver.set_address(id, &store.address);
                }
            }
        }

        cache.next_lookup = SystemClock.monotonic() + LOOKUP_INTERVAL;
        cache.stores.clone()
    }

    /// Returns a new channel, which connects at its first call.
    pub(super) async fn dial(
        &self,
        store: StoreId,
        settings: fn(Endpoint) -> Endpoint,
    ) -> Option<Channel> {
        self.dial_address(&self.address(store).await.ok()?, settings).ok()
    }

    /// Returns a new channel to `address`, which connects at its first call.
    pub(super) fn dial_address(
        &self,
        address: &str,
        settings: impl FnOnce(Endpoint) -> Endpoint,
    ) -> skerry_client::Result<Channel> {
        Ok(self.scheduler.dialer().connect_lazy(&settings(endpoint(address)?)))
    }

    pub(super) async fn address(&self, store: StoreId) -> skerry_client::Result<String> {
        Ok(self.resolver.address(store).await?)
    }

    /// Returns a client on the pooled connection to `store`.
    pub(super) async fn client(&self, store: StoreId) -> Option<EtcdClient> {
        let connect = |address: &str| self.dial_address(address, |endpoint| endpoint);
        let pooled = self.channels.resolve(store, || self.address(store), connect).await.ok()?;
        Some(EtcdClient::new(pooled.connection().clone()))
    }

    /// Discards the store's pooled connection, and causes its address to be looked up again.
    pub(super) fn invalidate(&self, store: StoreId) {
        self.resolver.invalidate(store);
        self.channels.remove(&store);
    }

    /// Returns a request that only `store` accepts.
    pub(super) fn request<T>(&self, store: StoreId, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        let name = self.receiver_name(store.get());
        request.metadata_mut().insert(RECEIVER_HEADER, name.try_into().expect("the name is ASCII"));
        request
    }

    /// Fails unless the request's [`RECEIVER_HEADER`] names this store.
    pub(super) fn check_receiver(&self, metadata: &MetadataMap) -> Result<(), Status> {
        match metadata.get(RECEIVER_HEADER) {
            Some(name) if *name == self.receiver_name(self.identity.store_id) => Ok(()),
            _ => Err(Status::unavailable("the call is for another store")),
        }
    }

    fn receiver_name(&self, store: u64) -> String {
        format!("{}/{store}", self.identity.cluster_id)
    }
}
