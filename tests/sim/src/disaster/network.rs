//! Carries the requests of the shipped client to a [site](super::site).

use std::sync::Arc;
use std::time::Duration;

use skerry_base::runtime::Runtime;
use skerry_base::time::Clock as _;
use skerry_client::{Error, Result};
use skerry_client_core::Transport;
use skerry_client_core::message::{Request, Response};
use skerry_client_core::transport::BoxFuture;
use skerry_proto::gcpb::{CheckTimelineRequest, CheckTimelineResponse};
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::types::{StoreId, Ts};
use tokio::sync::oneshot;

use super::lock;
use super::runtime::{VirtualClock, between, should_inject_fault, sleep, spawn, unique_number};
use super::site::Site;
use crate::trace::{MILLISECOND, Moment};

pub(super) struct SiteTransport(pub(super) Arc<Site>);

impl SiteTransport {
    async fn connect(&self) -> Result<&Site> {
        sleep(latency()).await;
        if self.0.is_running() { Ok(&self.0) } else { Err(cluster_down_error()) }
    }

    /// The request is a task of the site, so it outlives its client.
    fn submit(&self, request: Request) -> Result<oneshot::Receiver<Result<Response>>> {
        let running = lock(&self.0.running);
        let running = running.as_ref().ok_or_else(cluster_down_error)?;
        let store = running.store.clone();
        let (sender, receiver) = oneshot::channel();
        running.process.spawn(Box::pin(async move {
            sleep(latency()).await;
            let _ = sender.send(store.drive(Box::pin(request.serve(&store.service))).await);
        }));
        Ok(receiver)
    }
}

impl Transport for SiteTransport {
    fn send(&self, _: StoreId, request: Request) -> BoxFuture<'_, Result<Response>> {
        Box::pin(async move {
            match self.submit(request)?.await {
                Ok(response) if self.0.is_reliable || !should_inject_fault(5) => response,
                _ => Err(Error::Unknown("the connection broke".into())),
            }
        })
    }

    fn region<'a>(&'a self, boundary: &'a [u8]) -> BoxFuture<'a, Result<(Region, Option<Peer>)>> {
        Box::pin(async move {
            let region =
                self.connect().await?.regions.iter().find(|region| region.contains_key(boundary));
            let region = region.expect("the regions cover all keys");
            Ok((region.clone(), Some(region.peers[0])))
        })
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Ts>> {
        Box::pin(async { Ok(self.connect().await?.timestamp()) })
    }

    fn check_timeline(
        &self,
        timeline: u64,
        ts: Ts,
    ) -> BoxFuture<'_, Result<Option<CheckTimelineResponse>>> {
        Box::pin(async move {
            let point = CheckTimelineRequest { header: None, timeline, ts: ts.get() };
            let mut scheduler = lock(&self.connect().await?.scheduler);
            let decision = scheduler.cluster.check_timeline(&point, unique_number());
            scheduler.save(decision.changes);
            Ok(Some(decision.response))
        })
    }

    fn runtime(self: Arc<Self>) -> Arc<dyn Runtime> {
        self
    }
}

impl Runtime for SiteTransport {
    fn now(&self) -> Duration {
        VirtualClock.monotonic()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(time.as_micros() as Moment))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        spawn(task);
    }
}

pub(super) fn latency() -> Moment {
    between(MILLISECOND / 10, 10 * MILLISECOND)
}

pub(super) fn cluster_down_error() -> Error {
    Error::Busy("the cluster is down".into())
}
