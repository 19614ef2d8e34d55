//! The client's [`Transport`] for stores in the same process: a request is a function call on the caller's thread.
//!
//! Clones of the client may outlive the database. They get an error once it is closed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skerry_base::runtime::Runtime;
use skerry_base::time::{Clock, SystemClock};
use skerry_client::{Client, Error, ErrorDetails, ErrorKind, Result};
use skerry_client_core::blocking::{block_on, runtime};
use skerry_client_core::message::{Request, Response};
use skerry_client_core::transport::BoxFuture;
use skerry_client_core::{ClientExt as _, SnapshotPins, Transport};
use skerry_net::TokioRuntime;
use skerry_proto::gcpb::CheckTimelineResponse;
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::types::{StoreId, Ts};
use skerry_storage::txn::TimestampSource;
use tokio::sync::watch;

use crate::node::ENGINE_CLOSE_TIMEOUT;
use crate::scheduler_client::SchedulerClient;
use crate::server::kv_service::KvService;

/// The running stores of an embedded database.
pub struct LocalStores {
    pub services: BTreeMap<StoreId, KvService>,
    pub scheduler: Arc<SchedulerClient>,
    pub timestamps: Arc<dyn TimestampSource>,
    /// Transactions that started before this timestamp are known to be dead ([`Transport::txns_expired_before`]).
    /// [`Ts::ZERO`] if no transaction is known to be dead.
    pub dead_before: Ts,
    /// Where the client registers the snapshots that it reads, if it is the only client of the stores.
    pub pins: Option<Arc<SnapshotPins>>,
}

/// Routes a client's requests to the stores of this process.
pub struct InProcessTransport {
    /// `None` once the database is closed.
    stores: watch::Sender<Option<Arc<LocalStores>>>,
    pins: Option<Arc<SnapshotPins>>,
}

impl InProcessTransport {
    /// Returns the transport and a client over it.
    pub fn open(stores: LocalStores) -> (Arc<InProcessTransport>, Client) {
        let pins = stores.pins.clone();
        let stores = watch::Sender::new(Some(Arc::new(stores)));
        let transport = Arc::new(InProcessTransport { stores, pins });
        (Arc::clone(&transport), Client::new(transport, None))
    }

    /// Refuses new requests, and waits up to [`ENGINE_CLOSE_TIMEOUT`] for those in progress.
    pub fn close(&self) {
        let Some(stores) = self.stores.send_replace(None) else { return };

        // Each request in progress holds a reference to the stores.
        let deadline = SystemClock.monotonic() + ENGINE_CLOSE_TIMEOUT;
        while Arc::strong_count(&stores) > 1 && SystemClock.monotonic() < deadline {
            block_on(async { tokio::time::sleep(Duration::from_millis(1)).await });
        }
    }

    /// Returns the stores, or an error if the database is closed.
    pub fn stores(&self) -> Result<Arc<LocalStores>> {
        self.stores.borrow().clone().ok_or_else(closed_error)
    }

    async fn wait_until_closed(&self) {
        let _ = self.stores.subscribe().wait_for(Option::is_none).await;
    }
}

fn closed_error() -> Error {
    Error::Open(ErrorDetails::new(ErrorKind::Closed, "the database is closed"))
}

impl Transport for InProcessTransport {
    fn send(&self, store: StoreId, request: Request) -> BoxFuture<'_, Result<Response>> {
        Box::pin(async move {
            match self.stores()?.services.get(&store) {
                // A watch request waits for a change, and must not hold up `close` for that long.
                Some(service) if matches!(request, Request::WatchRegions(_)) => tokio::select! {
                    response = request.serve(service) => response,
                    () = self.wait_until_closed() => Err(closed_error()),
                },
                Some(service) => request.serve(service).await,
                None => Err(Error::Busy(format!("{store} does not run in this process").into())),
            }
        })
    }

    fn region<'a>(&'a self, boundary: &'a [u8]) -> BoxFuture<'a, Result<(Region, Option<Peer>)>> {
        Box::pin(async move {
            // A replica that lags may still have the region as it was before a split.
            let stores = self.stores()?;
            let copies = stores.services.values().flat_map(KvService::regions);
            let newest = copies
                .filter(|region| region.contains_key(boundary))
                .max_by_key(|region| (region.epoch().version, region.epoch().conf_ver))
                .ok_or_else(|| Error::Busy("no store has the region of this key".into()))?;
            Ok((Region::clone(&newest), None))
        })
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Ts>> {
        Box::pin(async move { Ok(self.stores()?.timestamps.fetch_ts().await) })
    }

    fn set_watch_barrier<'a>(
        &'a self,
        name: &'a str,
        checkpoint: Option<Ts>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.stores()?.scheduler.set_watch_barrier(name, checkpoint).await })
    }

    fn check_timeline(
        &self,
        timeline: u64,
        ts: Ts,
    ) -> BoxFuture<'_, Result<Option<CheckTimelineResponse>>> {
        Box::pin(async move { self.stores()?.scheduler.check_timeline(timeline, ts).await })
    }

    fn runtime(self: Arc<Self>) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime::new(runtime().clone()))
    }

    fn txns_expired_before(&self) -> Ts {
        self.stores().map_or(Ts::ZERO, |stores| stores.dead_before)
    }

    fn snapshot_pins(&self) -> Option<&SnapshotPins> {
        self.pins.as_deref()
    }
}
