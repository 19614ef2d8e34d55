//! A client that has learned where the replicas of a region are, and never asks the scheduler again.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use skerry_proto::kvrpcpb;
use skerry_proto::pdpb::{GetRegionRequest, GetStoreRequest, RequestHeader};
use skerry_proto::tikvpb::tikv_client::TikvClient;
use tonic::transport::Endpoint;

use super::client::ask;
use crate::client;
use skerry_sim::checker::{Action, Ending};

/// How long one replica may take.
const ATTEMPT: Duration = Duration::from_secs(3);

pub struct SettledClient {
    /// The replica that last served a request comes first.
    replicas: Vec<(TikvClient, kvrpcpb::Context)>,
}

impl SettledClient {
    /// Learns everything about the region of `key`.
    pub async fn new(scheduler: SocketAddr, key: &str) -> SettledClient {
        let mut scheduler = client::scheduler(scheduler);
        let cluster_id = client::cluster_id(&mut scheduler).await.expect("the scheduler is there");
        let header = Some(RequestHeader { cluster_id, ..RequestHeader::default() });
        let region_key = Bytes::copy_from_slice(key.as_bytes());
        let request = GetRegionRequest { header: header.clone(), region_key };
        let found = scheduler.get_region(request).await.expect("an answer").into_inner();
        let region = found.region.expect("every key has a region");
        let mut replicas = Vec::new();
        for peer in region.peers {
            let request = GetStoreRequest { header: header.clone(), store_id: peer.store_id };
            let store = scheduler.get_store(request).await.expect("an answer").into_inner().store;
            let address = store.expect("a store that has replicas is known").address;
            let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
            let context = kvrpcpb::Context {
                region_id: region.id,
                region_epoch: region.region_epoch,
                peer: Some(peer),
                ..kvrpcpb::Context::default()
            };
            replicas.push((TikvClient::new(endpoint.connect_lazy()), context));
        }
        SettledClient { replicas }
    }

    /// Tries each replica in turn. Returns the first success, or `None` if none is the leader.
    pub async fn attempt(&mut self, key: &str, action: &Action) -> Option<Ending> {
        for _ in 0..self.replicas.len() {
            let (store, context) = self.replicas[0].clone();
            let key = Bytes::copy_from_slice(key.as_bytes());
            let asked = ask(store, context, key, action);
            if let Ok(Ok(ending)) = tokio::time::timeout(ATTEMPT, asked).await {
                return Some(ending);
            }
            self.replicas.rotate_left(1);
        }
        None
    }
}
