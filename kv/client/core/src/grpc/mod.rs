//! The transport for a cluster on the network. It needs a tokio runtime.
//!
//! Connections open on first use, and again after they break. After a failure the scheduler is asked whether the store
//! has moved; if the scheduler is down, the old address stays in use.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use skerry_base::runtime::Runtime;
use skerry_net::pool::{ConnectionPool, Pooled};
use skerry_net::{CALLER_HEADER, Dialer, DialerExt as _, TokioRuntime};
use skerry_proto::VERSION_LABEL;
use skerry_proto::codec::{KeyMode, keyspace_bounds};
use skerry_proto::gcpb::CheckTimelineResponse;
use skerry_proto::grpc::FORWARDED_HOST_HEADER;
use skerry_proto::health::HealthCheckRequest;
use skerry_proto::health::health_client::HealthClient;
use skerry_proto::metapb::{Peer, Region, Store};
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_proto::types::{KeyspaceId, StoreId, Ts};
use tokio::runtime::Handle;
use tonic::Status;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::{Channel, Endpoint};

use self::commands::BatchCommandsProtocol;
use self::stream::SharedStream;
use self::timestamps::TimestampClient;
use crate::client::{Client, ClientExt as _};
use crate::error::{Error, ErrorDetails, ErrorKind, Result};
use crate::message::{Request, Response};
use crate::transport::{BoxFuture, Transport};
use crate::wire::{forwarded_status_error, status_error};

mod commands;
pub mod scheduler_client;
mod stream;
mod timestamps;

pub use self::scheduler_client::SchedulerClient;
pub use crate::wire::describe_status;

/// A machine that loses power closes no connection, so a silent one is pinged. PD treats more frequent pings as abuse.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// A ping may wait behind data on a slow link. The dialer notices a dead link or a frozen peer much sooner.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The HTTP/2 window of a connection to a store, which limits the bytes per round trip. It takes no extra memory,
/// because a store sends only responses that a caller is waiting for.
const STORE_WINDOW_BYTES: u32 = 16 << 20;

/// Returns the settings of a connection to `address`.
pub fn endpoint(address: &str) -> Result<Endpoint> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| {
        let message = format!("address {address:?} cannot be used: {error}");
        Error::Open(ErrorDetails::from(message).with_source(error))
    })?;
    Ok(endpoint
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT))
}

/// How requests travel to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrpcOptions {
    /// Pack concurrent requests into the messages of a `BatchCommands` stream, instead of making a call for each.
    pub is_streamed: bool,
    /// Connections per store. Requests take turns on them.
    pub connections: usize,
}

impl GrpcOptions {
    /// One connection, and a call per request.
    pub const UNARY: GrpcOptions = GrpcOptions { is_streamed: false, connections: 1 };
    /// One connection with one stream, which is cheaper under load.
    pub const STREAM: GrpcOptions = GrpcOptions { is_streamed: true, connections: 1 };
}

impl Client {
    /// Connects to the cluster of these schedulers: `HOST:PORT`, or several separated by commas.
    /// The default port is 2379.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example() -> Result<()> {
    /// let client = Client::connect("db1,db2,db3:2380").await?;
    /// # Ok(()) }
    /// ```
    pub async fn connect(schedulers: &str) -> Result<Client> {
        Client::connect_with(schedulers, Dialer::default()).await
    }

    /// Like [`Client::connect`], with TLS if `dialer` has certificates.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example() -> Result<()> {
    /// let dialer = Dialer::with_files("ca.crt", "client.crt", "client.key")?;
    /// let client = Client::connect_with("db1", dialer).await?;
    /// # Ok(()) }
    /// ```
    pub async fn connect_with(schedulers: &str, dialer: Dialer) -> Result<Client> {
        let addresses = scheduler_client::parse_addresses(schedulers);
        let scheduler = SchedulerClient::connect_with(&addresses, dialer).await?;
        Client::from_scheduler(Arc::new(scheduler), GrpcOptions::STREAM).await
    }
}

/// Connects a [`Client`] through an existing scheduler client. Only for Skerry's own crates.
#[allow(async_fn_in_trait, reason = "no caller is generic over this trait")]
pub trait GrpcExt {
    /// Connects to the cluster of `scheduler`. If it has API V2, the client works in the keyspace `DEFAULT`.
    async fn from_scheduler(
        scheduler: Arc<SchedulerClient>,
        options: GrpcOptions,
    ) -> Result<Client>;
}

impl GrpcExt for Client {
    async fn from_scheduler(
        scheduler: Arc<SchedulerClient>,
        options: GrpcOptions,
    ) -> Result<Client> {
        let (start, _) = keyspace_bounds(KeyMode::Raw, KeyspaceId::DEFAULT);
        let (lookup, stores) = tokio::try_join!(scheduler.region(&start), scheduler.stores())?;
        let Some(region) = lookup.region.filter(|_| !stores.is_empty()) else {
            return Err(Error::Busy("the cluster is not ready yet".into()));
        };
        let is_split_at_keyspace = region.start_key == start;
        let keyspace = has_keyspaces(&stores, is_split_at_keyspace).then_some(KeyspaceId::DEFAULT);

        let transport = GrpcTransport::new(scheduler, options);
        for store in stores {
            let id = StoreId::new(store.id);
            let connect = |address: &str| transport.connect(id, address);
            // An unusable address is reported when a request needs that store.
            let _ = transport.stores.get_or_connect(&id, &store.address, connect);
        }
        Ok(Client::new(Arc::new(transport), keyspace))
    }
}

/// Whether a cluster has API V2. Skerry's stores say so in a label. TiKV's do not, but with V2 a region starts where
/// the default keyspace does. That is only a hint: a new cluster has not split yet, and one with V1 may split anywhere.
fn has_keyspaces(stores: &[Store], is_split_at_keyspace: bool) -> bool {
    let mut labels = stores.iter().flat_map(|store| &store.labels);
    match labels.find(|label| label.key == VERSION_LABEL) {
        Some(label) => label.value == "2",
        None => is_split_at_keyspace,
    }
}

/// The [`Transport`] over gRPC.
pub struct GrpcTransport {
    scheduler: Arc<SchedulerClient>,
    timestamps: TimestampClient,
    options: GrpcOptions,
    /// The headers that are sent with every call to a store.
    headers: MetadataMap,
    stores: ConnectionPool<StoreId, StoreConnections>,
    runtime: Handle,
}

/// The connections to one store.
struct StoreConnections {
    connections: Vec<Connection>,
    /// Counts requests, to select the connections in turn.
    next: AtomicUsize,
    /// Has one further reference for each connection that is open.
    open: Arc<()>,
}

/// One connection to a store.
struct Connection {
    channel: Channel,
    client: TikvClient,
    /// The `BatchCommands` stream, if [`GrpcOptions::is_streamed`] is set.
    stream: Option<SharedStream<BatchCommandsProtocol>>,
}

impl GrpcTransport {
    /// Creates the transport on the current runtime, without connecting.
    pub fn new(scheduler: Arc<SchedulerClient>, options: GrpcOptions) -> GrpcTransport {
        GrpcTransport {
            timestamps: TimestampClient::new(Arc::clone(&scheduler)),
            stores: ConnectionPool::following_certificates(scheduler.dialer().clone()),
            scheduler,
            options,
            headers: MetadataMap::new(),
            runtime: Handle::current(),
        }
    }

    /// Makes a node's transport call the stores with the rights of `identity`.
    pub fn on_behalf_of(mut self, identity: AsciiMetadataValue) -> GrpcTransport {
        self.headers.insert(CALLER_HEADER, identity);
        self
    }

    /// Returns a connection to a store, for calls that are not about one region.
    pub async fn store_client(&self, store: StoreId) -> Result<TikvClient> {
        Ok(self.connections(store).await?.connection().client())
    }

    /// Drops the connections to a store, so that the next request looks it up and connects again.
    pub fn disconnect(&self, store: StoreId) {
        self.stores.remove(&store);
    }

    /// Returns the pooled connections to a store, looking up its address if necessary.
    async fn connections(&self, store: StoreId) -> Result<Arc<Pooled<StoreConnections>>> {
        let lookup = || async move { Ok(self.scheduler.store(store).await?.address) };
        self.stores.resolve(store, lookup, |address| self.connect(store, address)).await
    }

    /// Creates the connections to a store. They open on first use.
    fn connect(&self, store: StoreId, address: &str) -> Result<StoreConnections> {
        let id = store.get();
        let dialer = self.scheduler.dialer();
        let endpoint = endpoint(address)
            .map_err(|error| Error::Busy(format!("store {id}: {error}").into()))?
            .initial_stream_window_size(STORE_WINDOW_BYTES)
            .initial_connection_window_size(STORE_WINDOW_BYTES);

        // The tasks of a connection must outlive the runtime of the caller that happens to need it first.
        let _entered = self.runtime.enter();
        let open = Arc::new(());
        let connect = |_| {
            let channel = dialer.connect_lazy_counted(&endpoint, Arc::downgrade(&open));
            let client = TikvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
            let stream = self.options.is_streamed.then(|| {
                SharedStream::new(BatchCommandsProtocol {
                    client: client.clone(),
                    headers: self.headers.clone(),
                })
            });
            Connection { channel, client, stream }
        };

        let connections = (0..self.options.connections.max(1)).map(connect).collect();
        Ok(StoreConnections { connections, next: AtomicUsize::new(0), open })
    }
}

impl Connection {
    /// Makes one round trip. A refusal will do, because it comes from the store too.
    async fn ping(&self) -> Result<()> {
        let mut client = HealthClient::new(self.channel.clone());
        match client.check(HealthCheckRequest::default()).await.map_err(status_error) {
            Ok(_) | Err(Error::Invalid(_)) => Ok(()),
            Err(error) if error.kind() == ErrorKind::Overloaded => Ok(()),
            Err(error) => Err(error),
        }
    }
}

impl StoreConnections {
    /// Returns a client for single calls.
    fn client(&self) -> TikvClient {
        self.connections[0].client.clone()
    }

    /// Sends a request on the next connection: over its stream if possible, and otherwise as a unary call.
    async fn send(&self, mut request: Request, headers: &MetadataMap) -> Result<Response, Status> {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let Connection { client, stream, .. } = &self.connections[turn % self.connections.len()];
        if let Some(stream) = stream {
            match request.into_streamed() {
                Ok(command) => return stream.send(command).await,
                Err(unstreamed) => request = unstreamed,
            }
        }
        Box::pin(request.call(client.clone(), headers)).await
    }
}

/// Invalidates the address of a store if `result` suggests that it has moved.
fn record_result(store: &Pooled<StoreConnections>, result: &mut Result<Response, Status>) {
    let may_have_moved = match result {
        Ok(response) => {
            response.region_error().as_ref().is_some_and(|error| error.store_not_match.is_some())
        }
        Err(_) => true,
    };
    if may_have_moved {
        store.invalidate_address();
    }
}

impl Transport for GrpcTransport {
    fn send(&self, store: StoreId, request: Request) -> BoxFuture<'_, Result<Response>> {
        Box::pin(async move {
            let target = self.connections(store).await?;
            let mut result = target.connection().send(request, &self.headers).await;
            record_result(&target, &mut result);
            result.map_err(status_error)
        })
    }

    fn forward(
        &self,
        proxy: StoreId,
        store: StoreId,
        request: Request,
    ) -> BoxFuture<'_, Result<Response>> {
        Box::pin(async move {
            // A proxy that the scheduler has forgotten is no reason to give the request up.
            let proxy = self.connections(proxy).await.map_err(|error| {
                Error::Busy(ErrorDetails::from_source(ErrorKind::Unavailable, error))
            })?;
            let target = self.connections(store).await?;

            let mut headers = self.headers.clone();
            let address = target.address().parse().expect("a URL has no control characters");
            headers.insert(FORWARDED_HOST_HEADER, address);

            let mut result = request.call(proxy.connection().client(), &headers).await;
            record_result(&proxy, &mut result);
            record_result(&target, &mut result);
            result.map_err(forwarded_status_error)
        })
    }

    fn ping(&self, store: StoreId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let target = self.connections(store).await?;
            let pings = target.connection().connections.iter().map(Connection::ping);
            try_join_all(pings).await.inspect_err(|_| target.invalidate_address())?;
            Ok(())
        })
    }

    fn is_connected(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(|target| {
            let StoreConnections { connections, open, .. } = target.connection();
            Arc::strong_count(open) > connections.len()
        })
    }

    fn stores(&self) -> BoxFuture<'_, Result<BTreeSet<StoreId>>> {
        Box::pin(async {
            Ok(self.scheduler.stores().await?.iter().map(|store| StoreId::new(store.id)).collect())
        })
    }

    fn region<'a>(&'a self, boundary: &'a [u8]) -> BoxFuture<'a, Result<(Region, Option<Peer>)>> {
        Box::pin(async move {
            let response = self.scheduler.region(boundary).await?;
            let Some(region) = response.region else {
                return Err(Error::Busy("the scheduler has no region for the key".into()));
            };
            // Peer id 0 means that the scheduler knows no leader.
            Ok((region, response.leader.filter(|leader| leader.id != 0)))
        })
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Ts>> {
        Box::pin(self.timestamps.fetch())
    }

    fn set_watch_barrier<'a>(
        &'a self,
        name: &'a str,
        checkpoint: Option<Ts>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.scheduler.set_watch_barrier(name, checkpoint))
    }

    fn check_timeline(
        &self,
        timeline: u64,
        ts: Ts,
    ) -> BoxFuture<'_, Result<Option<CheckTimelineResponse>>> {
        Box::pin(self.scheduler.check_timeline(timeline, ts))
    }

    fn runtime(self: Arc<Self>) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime::new(self.runtime.clone()))
    }
}

#[cfg(test)]
mod tests;
