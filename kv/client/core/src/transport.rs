//! Everything that the client needs from the outside: stores, the scheduler, a clock and background tasks.

use std::collections::BTreeSet;
use std::sync::Arc;

pub use futures_util::future::BoxFuture;
use skerry_base::runtime::Runtime;
use skerry_proto::gcpb::CheckTimelineResponse;
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::types::{StoreId, Ts};

use crate::error::{Error, Result};
use crate::message::{Request, Response};
use crate::pins::SnapshotPins;

/// Carries a client's requests. A transport never retries, and needs no timeouts: the client does both.
///
/// The client retries after [`Busy`](crate::Error::Busy), which promises that the request was not executed, and after
/// [`Unknown`](crate::Error::Unknown). It reports any other error at once.
pub trait Transport: Send + Sync {
    /// Delivers a request to a store, at most once.
    fn send(&self, store: StoreId, request: Request) -> BoxFuture<'_, Result<Response>>;

    /// Sends a request to `store` through `proxy`. By default, as for a transport without a network, it is sent
    /// directly.
    fn forward(
        &self,
        _proxy: StoreId,
        store: StoreId,
        request: Request,
    ) -> BoxFuture<'_, Result<Response>> {
        self.send(store, request)
    }

    /// Connects to a store, and makes one round trip. By default, as without a network, that takes no time.
    fn ping(&self, _store: StoreId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Returns whether a request to `store` would be sent without waiting for a connection.
    fn is_connected(&self, _store: StoreId) -> bool {
        true
    }

    /// Returns the stores that may [`forward`](Transport::forward).
    fn stores(&self) -> BoxFuture<'_, Result<BTreeSet<StoreId>>> {
        Box::pin(async { Ok(BTreeSet::new()) })
    }

    /// Returns the region that contains `boundary` (see [`crate::keys`]), and its leader if known.
    fn region<'a>(&'a self, boundary: &'a [u8]) -> BoxFuture<'a, Result<(Region, Option<Peer>)>>;

    /// Returns a timestamp above all that were issued before this call.
    fn timestamp(&self) -> BoxFuture<'_, Result<Ts>>;

    /// Makes the scheduler keep the versions after a named watch's checkpoint. `None` removes the barrier.
    fn set_watch_barrier<'a>(
        &'a self,
        _name: &'a str,
        _checkpoint: Option<Ts>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { Err(Error::Invalid("this client does not support named watches".into())) })
    }

    /// Checks whether the cluster's history contains `timeline`, the tenure of one scheduler leader, up to `ts`.
    /// Returns `None` if the scheduler does not support timelines.
    fn check_timeline(
        &self,
        _timeline: u64,
        _ts: Ts,
    ) -> BoxFuture<'_, Result<Option<CheckTimelineResponse>>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns the runtime for the client's timers and background tasks. Correctness never depends on a task finishing.
    fn runtime(self: Arc<Self>) -> Arc<dyn Runtime>;

    /// Returns the timestamp before which all transactions are known to be dead, whatever their locks say. An embedded
    /// store knows this: its earlier transactions died with their process. The default, 0, covers no transaction.
    fn txns_expired_before(&self) -> Ts {
        Ts::ZERO
    }

    /// Returns where the client registers the snapshots that it reads. By default, they are not tracked.
    fn snapshot_pins(&self) -> Option<&SnapshotPins> {
        None
    }
}
