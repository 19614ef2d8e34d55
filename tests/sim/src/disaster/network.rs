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

/// The transport and the runtime of a client of one site.
pub(super) struct SiteTransport {
    pub(super) site: Arc<Site>,
}

impl SiteTransport {
    /// Waits for the network latency, and returns the site if it is running.
    async fn connect(&self) -> Result<&Site> {
        sleep(latency()).await;
        if self.site.is_running() { Ok(&self.site) } else { Err(cluster_down_error()) }
    }

    /// Starts serving a request. It runs as a task of the site, so it continues if its client crashes.
    fn submit(&self, request: Request) -> Result<oneshot::Receiver<Result<Response>>> {
        let running = lock(&self.site.running);
        let running = running.as_ref().ok_or_else(cluster_down_error)?;
        let store = running.store.clone();

        let (sender, receiver) = oneshot::channel();
        running.process.spawn(Box::pin(async move {
            sleep(latency()).await;
            let response = store.drive(Box::pin(request.serve(&store.service))).await;
            let _ = sender.send(response);
        }));
        Ok(receiver)
    }
}

impl Transport for SiteTransport {
    fn send(&self, _: StoreId, request: Request) -> BoxFuture<'_, Result<Response>> {
        Box::pin(async move {
            match self.submit(request)?.await {
                Ok(response) if self.site.is_reliable || !should_inject_fault(5) => response,
                // The site has stopped, or the response is lost.
                _ => Err(Error::Unknown("the connection broke".into())),
            }
        })
    }

    fn region<'a>(&'a self, boundary: &'a [u8]) -> BoxFuture<'a, Result<(Region, Option<Peer>)>> {
        Box::pin(async move {
            let site = self.connect().await?;
            let region = site.regions.iter().find(|region| region.contains_key(boundary));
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
            let request = CheckTimelineRequest { header: None, timeline, ts: ts.get() };
            let mut scheduler = lock(&self.connect().await?.scheduler);
            let decision = scheduler.cluster.check_timeline(&request, unique_number());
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

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(duration.as_micros() as Moment))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        spawn(task);
    }
}

/// Returns the random time that a request takes to reach a site.
pub(super) fn latency() -> Moment {
    between(MILLISECOND / 10, 10 * MILLISECOND)
}

pub(super) fn cluster_down_error() -> Error {
    Error::Busy("the cluster is down".into())
}
