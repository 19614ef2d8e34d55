//! Chooses the [`RawClient`] for a key in an API V1 cluster whose regions split and whose leaders move.
//!
//! It never repeats a request. After a failure, the *next* request goes to the leader that the scheduler names or, if
//! the scheduler is down, to the region's next replica.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use skerry_client_core::blocking::{block_on, runtime};
use skerry_proto::metapb::Region;
use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::{GetRegionRequest, GetStoreRequest, RequestHeader};
use skerry_proto::tikvpb::tikv_client::TikvClient;
use tokio::time::timeout;
use tonic::Status;

use super::{ApiVersion, RawClient, RequestResult, cluster_id, refused, request_context};

pub struct Router {
    scheduler: PdClient,
    timeout: Duration,
    stores: BTreeMap<u64, TikvClient>,
    /// Cached routes, newest first. A route hides older ones that it overlaps.
    routes: Vec<Route>,
}

pub struct Route {
    pub region: Region,
    /// The presumed leader comes first.
    pub replicas: Vec<RawClient>,
    has_failed: bool,
}

impl Router {
    /// `timeout` limits each request and each lookup.
    pub fn new(scheduler: SocketAddr, timeout: Duration) -> Router {
        // A channel runs on the runtime in which it was created.
        let _entered = runtime().enter();
        let scheduler = super::scheduler(scheduler);
        Router { scheduler, timeout, stores: BTreeMap::new(), routes: Vec::new() }
    }

    /// Sends one request to the presumed leader of `key`, and blocks until the response or the timeout.
    pub fn call<T>(
        &mut self,
        key: &[u8],
        request: impl AsyncFnOnce(&RawClient) -> RequestResult<T>,
    ) -> RequestResult<T> {
        let limit = self.timeout;
        let route = self.route(key)?;

        let response = block_on(async { timeout(limit, request(&route.replicas[0])).await })
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time").into()));

        if response.is_err() {
            route.has_failed = true;
            route.replicas.rotate_left(1);
        }

        response
    }

    pub fn get(&mut self, key: &str) -> RequestResult<Option<Bytes>> {
        self.call(key.as_bytes(), async |client| client.get(key).await)
    }

    pub fn put(&mut self, key: &str, value: &str) -> RequestResult<()> {
        self.call(key.as_bytes(), async |client| client.put(key, value.to_string()).await)
    }

    /// Returns the route that the next request for `key` takes.
    pub fn route(&mut self, key: &[u8]) -> RequestResult<&mut Route> {
        let cached = self.routes.iter().position(|route| route.region.contains_key(key));
        if let Some(index) = cached
            && !std::mem::take(&mut self.routes[index].has_failed)
        {
            return Ok(&mut self.routes[index]);
        }

        let found = block_on(async { timeout(self.timeout, self.look_up(key)).await });
        if let Ok(Some(route)) = found {
            self.routes.retain(|old| !old.region.contains_key(key));
            self.routes.insert(0, route);
            return Ok(&mut self.routes[0]);
        }

        let index = cached.ok_or_else(|| refused("the scheduler is down or knows no leader"))?;
        Ok(&mut self.routes[index])
    }

    async fn look_up(&mut self, key: &[u8]) -> Option<Route> {
        let cluster_id = cluster_id(&mut self.scheduler).await.ok()?;
        let header = Some(RequestHeader { cluster_id, ..RequestHeader::default() });
        let request = GetRegionRequest { header: header.clone(), region_key: key.to_vec().into() };
        let found = self.scheduler.get_region(request).await.ok()?.into_inner();
        let region = found.region?;
        let leader = found.leader?;

        // Connect to the followers too, for the time when the scheduler is down.
        let mut replicas = Vec::new();
        for peer in &region.peers {
            if let Entry::Vacant(entry) = self.stores.entry(peer.store_id) {
                let request = GetStoreRequest { header: header.clone(), store_id: peer.store_id };
                let found = self.scheduler.get_store(request).await.ok()?.into_inner();
                entry.insert(super::store(found.store?.address));
            }
            let store = self.stores[&peer.store_id].clone();
            let context = request_context(&region, *peer, ApiVersion::V1);
            replicas.push(RawClient { store, context, prefix: b"", for_cas: false });
        }
        replicas.rotate_left(region.peers.iter().position(|peer| peer.id == leader.id)?);
        Some(Route { region, replicas, has_failed: false })
    }
}
