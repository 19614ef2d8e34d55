//! The client as benchmarks and demos use it: with all regions cached in advance, and repeating lost writes.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use skerry_client::grpc::{GrpcOptions, SchedulerClient};
use skerry_client::regions::Route;
use skerry_client::{Client, Options, Pair};

use crate::error::Result;
use crate::security::dialer;

/// High enough to list all regions.
const REGIONS_MAX: i32 = 1 << 20;

/// How requests travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Api {
    /// Each as a call of its own
    Unary,
    /// Many in one message of a stream, as client libraries send them
    Batch,
}

pub struct Cluster(Client);

impl Deref for Cluster {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.0
    }
}

impl Cluster {
    pub(crate) async fn connect(
        schedulers: &[String],
        api: Api,
        connections: usize,
        timeout: Duration,
    ) -> Result<Cluster> {
        let scheduler = Arc::new(SchedulerClient::connect_with(schedulers, dialer()).await?);
        let transport = GrpcOptions { is_streamed: api == Api::Batch, connections };
        let client = Client::over_grpc(Arc::clone(&scheduler), transport).await?;
        for found in scheduler.regions(b"", REGIONS_MAX).await? {
            client.regions().insert(Route::new(found.region.unwrap_or_default(), found.leader));
        }
        Ok(Cluster(client.with_options(Options {
            timeout,
            // A slow response is measured, not abandoned.
            attempt_timeout: timeout,
            repeat_raw_writes: true,
            atomic_raw_writes: false,
            causal_consistency: true,
            ..Options::default()
        })))
    }

    pub(crate) fn reading_anywhere(self, replica_reads: bool) -> Cluster {
        Cluster(self.with_options(Options { replica_reads, ..self.options() }))
    }

    /// Returns whether two transactional keys are in the same region.
    pub(crate) fn are_together(&self, one: &[u8], other: &[u8]) -> bool {
        let form = self.txn_keys();
        let region = |key| Some(self.regions().find(&form.boundary(&form.wire(key)))?.region.id);
        region(one) == region(other)
    }

    /// Returns a region boundary at a raw key. With API V1 it divides transactional keys there too.
    pub fn boundary(&self, key: &[u8]) -> Vec<u8> {
        self.txn_keys().boundary(&self.raw_keys().wire(key)).into_owned()
    }

    /// Writes pairs in one transaction: in one phase if they share a region, else in two.
    pub(crate) async fn write(&self, pairs: Vec<Pair>) -> Result<()> {
        Ok(self.transaction(async move |txn| txn.put_many(pairs.clone())).await?)
    }
}
