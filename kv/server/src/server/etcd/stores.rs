//! The other stores, for `leaders`, `forward`, `relay` and `members`: their records, and connections to them.

use std::sync::Arc;
use std::time::Duration;

use skerry_base::time::{Clock as _, SystemClock};
use skerry_client_core::grpc::endpoint;
use skerry_net::DialerExt as _;
use skerry_net::pool::ConnectionPool;
use skerry_proto::etcdpb::etcd_client::EtcdClient;
use skerry_proto::metapb::Store;
use skerry_proto::repairpb::Receiver;
use skerry_proto::types::StoreId;
use tokio::time::timeout;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};

use crate::scheduler_client::SchedulerClient;
use crate::transport::resolver::AddressResolver;

/// Names the cluster and the store that a call is for. Its address may have passed to a store of another cluster, where
/// a tenant's id means another tenant.
const RECEIVER_HEADER: &str = "skerry-receiver";
/// How long a lookup waits for the scheduler, or for the stores.
pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The age up to which the result of a lookup counts as new. So clients cannot flood the scheduler.
pub(super) const LOOKUP_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct StoreClients {
    pub(super) identity: Receiver,
    pub(super) scheduler: Arc<SchedulerClient>,
    pub(super) resolver: Arc<AddressResolver>,
    /// The last list, and the time from which to ask again.
    list: tokio::sync::Mutex<(Arc<[Store]>, Duration)>,
    channels: ConnectionPool<StoreId>,
}

impl StoreClients {
    pub(super) fn new(
        identity: Receiver,
        scheduler: Arc<SchedulerClient>,
        resolver: Arc<AddressResolver>,
    ) -> StoreClients {
        StoreClients {
            identity,
            scheduler,
            resolver,
            list: Default::default(),
            channels: ConnectionPool::default(),
        }
    }

    /// Returns the scheduler's list, or the last one if it does not respond.
    pub(super) async fn list(&self) -> Arc<[Store]> {
        let (list, next_request) = &mut *self.list.lock().await;
        if SystemClock.monotonic() >= *next_request {
            if let Ok(Ok(stores)) = timeout(LOOKUP_TIMEOUT, self.scheduler.stores()).await {
                *list = stores.into();
                let known = self.resolver.stores();
                for store in list.iter().filter(|store| !known.contains(&StoreId::new(store.id))) {
                    self.resolver.set_address(StoreId::new(store.id), &store.address);
                }
            }
            *next_request = SystemClock.monotonic() + LOOKUP_INTERVAL;
        }
        list.clone()
    }

    /// Returns a new channel, which connects at its first call.
    pub(super) async fn dial(
        &self,
        store: StoreId,
        settings: fn(Endpoint) -> Endpoint,
    ) -> Option<Channel> {
        self.dial_address(&self.address(store).await.ok()?, settings).ok()
    }

    /// Like [`StoreClients::dial`], for an address that has been looked up.
    pub(super) fn dial_address(
        &self,
        address: &str,
        settings: fn(Endpoint) -> Endpoint,
    ) -> skerry_client::Result<Channel> {
        Ok(self.scheduler.dialer().connect_lazy(&settings(endpoint(address)?)))
    }

    pub(super) async fn address(&self, store: StoreId) -> skerry_client::Result<String> {
        Ok(self.resolver.address(store).await?)
    }

    /// Returns a client on the channel that single calls to `store` share.
    pub(super) async fn client(&self, store: StoreId) -> Option<EtcdClient> {
        let connect = |address: &str| self.dial_address(address, |endpoint| endpoint);
        let pooled = self.channels.resolve(store, || self.address(store), connect).await.ok()?;
        Some(EtcdClient::new(pooled.connection().clone()))
    }

    /// Has the store's address looked up again.
    pub(super) fn invalidate(&self, store: StoreId) {
        self.resolver.invalidate(store);
        self.channels.remove(&store);
    }

    /// Returns a request that only `store` accepts.
    pub(super) fn request<T>(&self, store: StoreId, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        let name = self.receiver_name(store.get());
        request.metadata_mut().insert(RECEIVER_HEADER, name.try_into().expect("it is printable"));
        request
    }

    pub(super) fn check_receiver(&self, request: &MetadataMap) -> Result<(), Status> {
        if request
            .get(RECEIVER_HEADER)
            .is_some_and(|it| *it == self.receiver_name(self.identity.store_id))
        {
            Ok(())
        } else {
            Err(Status::unavailable("the call is for another store"))
        }
    }

    fn receiver_name(&self, store: u64) -> String {
        format!("{}/{store}", self.identity.cluster_id)
    }
}
