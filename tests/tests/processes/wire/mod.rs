//! Tests the gRPC protocol beyond single key-value requests, on real processes: batched command streams, and calls
//! about regions and stores.
//!
//! Real clients are tested in `clients/mod.rs`, and malformed requests in `bad_input.rs`.

use skerry_proto::metapb;
use skerry_proto::pdpb::{GetRegionByIdRequest, GetStoreRequest, RequestHeader};
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_tests::client::{self, ApiVersion, RawClient};
use skerry_tests::process::{Process, TestEnv};
use skerry_tests::wait::until_async;

mod range_deletions;
mod store_calls;
mod streams;

/// Three stores, and a client of the region that holds keys in use.
struct Cluster {
    process: Process,
    client: RawClient,
    _env: TestEnv,
}

impl Cluster {
    async fn start() -> Cluster {
        let env = TestEnv::new();
        let process = env.replicated_playground().start();
        let client = connect(&process).await;
        Cluster { process, client, _env: env }
    }

    /// The region's replicas, and which of them leads.
    async fn replicas(&self) -> (Vec<metapb::Peer>, metapb::Peer) {
        let region_id = self.client.context().expect("a region").region_id;
        let (region, leader) = self.region(region_id).await.expect("a leader is known");
        (region.peers, leader)
    }

    /// A region and its leader, once the scheduler knows both.
    async fn region(&self, region_id: u64) -> Option<(metapb::Region, metapb::Peer)> {
        let mut scheduler = client::scheduler(self.process.addresses().scheduler);
        let question = GetRegionByIdRequest { header: self.header().await, region_id };
        let found = scheduler.get_region_by_id(question).await.expect("a response").into_inner();
        Some((found.region?, found.leader?))
    }

    async fn header(&self) -> Option<RequestHeader> {
        let mut scheduler = client::scheduler(self.process.addresses().scheduler);
        let cluster_id = client::cluster_id(&mut scheduler).await.expect("the cluster has an id");
        Some(RequestHeader { cluster_id, ..RequestHeader::default() })
    }

    /// The service of a store.
    async fn store(&self, store_id: u64) -> TikvClient {
        let mut scheduler = client::scheduler(self.process.addresses().scheduler);
        let question = GetStoreRequest { header: self.header().await, store_id };
        let found = scheduler.get_store(question).await.expect("a response").into_inner();
        client::store(found.store.expect("it is known").address)
    }

    /// Hands the region over to another replica.
    async fn move_leader(&self) {
        self.client.transfer_leader(self.process.addresses().scheduler).await;
    }

    fn stop(self) {
        self.process.stop().assert_success();
    }
}

async fn connect(process: &Process) -> RawClient {
    let connected = RawClient::connect(process.addresses().scheduler, ApiVersion::V1).await;
    connected.expect("a ready cluster is found")
}
