//! The client of benchmarks and demos. It caches all regions in advance, and retries raw writes that get no response.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use skerry_client::{Client, Options, Pair};
use skerry_client_core::ClientExt as _;
use skerry_client_core::grpc::{GrpcExt as _, GrpcOptions};
use skerry_client_core::regions::Route;

use crate::error::Result;
use crate::http::connect_scheduler;

/// The limit of a region scan, high enough to list all regions.
const REGIONS_MAX: i32 = 1 << 20;

/// How requests are sent to the stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RpcMode {
    /// One gRPC call per request
    Unary,
    /// Many requests in each message of a stream, as client libraries send them
    Batch,
}

/// A [`Client`] that is configured to generate load.
pub struct LoadClient(Client);

impl Deref for LoadClient {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.0
    }
}

impl LoadClient {
    /// Connects to a cluster and fills the region cache, so that region lookups are not measured.
    pub(crate) async fn connect(
        schedulers: &[String],
        rpc_mode: RpcMode,
        connections: usize,
        timeout: Duration,
    ) -> Result<LoadClient> {
        let scheduler = Arc::new(connect_scheduler(schedulers).await?);
        let transport = GrpcOptions { is_streamed: rpc_mode == RpcMode::Batch, connections };
        let client = Client::from_scheduler(Arc::clone(&scheduler), transport).await?;

        for entry in scheduler.scan_regions(b"", REGIONS_MAX).await? {
            let route = Route::new(entry.region.unwrap_or_default(), entry.leader);
            client.region_cache().insert(route);
        }

        let options = Options::default()
            .with_timeout(timeout)
            // A slow response is measured, not abandoned.
            .with_attempt_timeout(timeout)
            .with_repeat_raw_writes(true)
            .with_atomic_raw_writes(false)
            .with_causal_consistency(true);
        Ok(LoadClient(client.with_options(options)))
    }

    pub(crate) fn with_replica_reads(self, replica_reads: bool) -> LoadClient {
        LoadClient(self.with_options(self.options().with_replica_reads(replica_reads)))
    }

    /// Returns whether two transactional keys are in the same region.
    pub(crate) fn is_same_region(&self, one: &[u8], other: &[u8]) -> bool {
        let codec = self.txn_codec();
        let region = |key| {
            Some(self.region_cache().find(&codec.to_boundary(&codec.to_wire(key)))?.region.id)
        };
        region(one) == region(other)
    }

    /// Returns a region boundary at a raw key. With API V1 it divides transactional keys there too.
    pub fn boundary(&self, key: &[u8]) -> Vec<u8> {
        self.txn_codec().to_boundary(&self.raw_codec().to_wire(key)).into_owned()
    }

    /// Writes pairs in one transaction.
    pub(crate) async fn write(&self, pairs: Vec<Pair>) -> Result<()> {
        Ok(self.transaction(async |txn| txn.put_many(pairs)).await?)
    }
}
