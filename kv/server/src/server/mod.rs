//! A store's servers: the gRPC service with its limits, and the status pages.
//!
//! 1. [`listen`] binds a port before any data is touched, so a port conflict only costs an error message.
//! 2. [`serve`] runs the gRPC services on an [`HttpServer`]. `dispatch` checks the caller's role, reserves memory for
//!    the call ([`Admission`]), and passes it to a handler in [`kv_service`]. [`HealthService`] reports liveness and
//!    shutdown, [`deadlocks`] receives the lock waits of all stores, and [`repair`] compares and rebuilds replicas.
//!    Raft connections on the same port go to [`crate::transport::receiver`], and calls for other stores to
//!    `forwarding`.
//! 3. [`status`] serves `/metrics`, `/status` and `/config` over HTTP on a separate port.
//! 4. [`probes`] serves liveness and readiness probes, and [`etcd`] serves etcd's API, each on its own port.
//!
//! **Invariant.** Bad input ends only its own work: invalid HTTP/2 closes its connection, an undecodable message fails
//! its call, and memory is reserved within its resource group's share. `docs/operate/tenants.md` says what is not
//! bounded. Checked by
//! `garbage_on_every_port_harms_only_its_sender`, `truncated_requests_fail_only_for_their_sender` and
//! `clients_that_accept_no_responses_take_only_their_shares_and_are_cut_off`.

use std::sync::Arc;
use std::time::Duration;

use skerry_net::admission::Admission;
use skerry_net::{Connection, HttpServer, Security, with_reflection};
use skerry_proto::deadlock::deadlock_server::DeadlockServer;
use skerry_proto::etcdpb::backup_server::BackupServer;
use skerry_proto::etcdpb::etcd_server::EtcdServer;
use skerry_proto::health::health_server::HealthServer;
use skerry_proto::repairpb::repair_server::RepairServer;
use skerry_proto::tikvpb::tikv_server::TikvServer;
use skerry_scheduler::server::health::HealthService;
use tokio::net::TcpListener;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic::transport::server::Connected as _;
use tower::Layer as _;
use tower::util::BoxCloneSyncService;

use crate::config::{ResponseCompression, ServerConfig};
use crate::error::{Error, Result};
use crate::metrics::Metrics;
use crate::transport::receiver::divert_raft_connections;
use crate::transport::resolver::AddressResolver;

pub(crate) mod deadlocks;
pub mod diagnostics;
mod dispatch;
mod encoding;
pub(crate) mod etcd;
mod forwarding;
pub mod hooks;
pub mod kv_service;
mod memory_retry;
pub mod probes;
pub(crate) mod repair;
pub(crate) mod status;

use deadlocks::DeadlockService;
use dispatch::Dispatcher;
use etcd::{EtcdService, ExportService, ForwardService};
use forwarding::{Forwarder, Upstreams};
use kv_service::KvService;
use repair::RepairService;

/// The services that gRPC reflection lists on this port.
const LISTED_SERVICES: &[&str] = &[
    "deadlock.Deadlock",
    "etcdpb.Backup",
    "etcdpb.Etcd",
    "grpc.health.v1.Health",
    "repairpb.Repair",
    "tikvpb.Tikv",
];

/// The requests that one connection may have open. A client may send all its calls and watches over one connection.
const STREAMS_PER_CONNECTION_MAX: u32 = 16_384;
/// A client that has been silent for this long is pinged, so that a dead one does not keep its connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// How long a client has to respond to a ping. This is gRPC's default.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The size limit of a lock wait report: a key plus the client's tag.
const DEADLOCK_REQUEST_BYTES_MAX: usize = 128 << 10;

/// The minimum memory budget for requests in flight. With less, even a few hundred small calls would be refused.
const BUDGET_BYTES_MIN: usize = 16 << 20;

/// The minimum size limit for messages from other stores, whatever the limit for clients.
const REPLICATION_BYTES_MIN: usize = 64 << 20;
/// The allowance for overhead around the largest log entry in a message from another store.
const REPLICATION_OVERHEAD_BYTES: usize = 8 << 20;

/// Binds `address`, and replaces port 0 in it with the assigned port. `flag` ends the error message: it is the flag
/// that sets the address, optionally followed by advice.
pub async fn listen(address: &mut String, flag: &str) -> Result<TcpListener> {
    let listener = TcpListener::bind(address.as_str()).await.map_err(|source| {
        let flag = match source.kind() {
            std::io::ErrorKind::AddrInUse => flag,
            // The advice after the flag applies only to port conflicts.
            _ => flag.split(". ").next().unwrap_or(flag),
        };
        Error::Listen { address: address.clone(), flag: flag.to_string(), source }
    })?;

    fill_in_port(address, &listener)?;
    Ok(listener)
}

/// Replaces port 0 in `address` with the port of `listener`.
pub fn fill_in_port(address: &mut String, listener: &TcpListener) -> Result<()> {
    if let Some(host) = address.strip_suffix(":0") {
        let local_address = listener.local_addr().map_err(|source| Error::Io {
            action: "read the listener's port".to_string(),
            source,
        })?;
        *address = format!("{host}:{}", local_address.port());
    }
    Ok(())
}

/// The services on a store's port.
pub struct Services {
    pub store: KvService,
    pub deadlocks: DeadlockService,
    pub repair: RepairService,
    /// Knows the stores that calls may be forwarded to.
    pub resolver: Arc<AddressResolver>,
    /// Limits the memory of requests in flight.
    pub admission: Arc<Admission>,
    pub etcd: Option<Arc<EtcdService>>,
}

/// Creates the admission control, whose memory budget the store's port and its etcd port share.
pub fn admission(config: &ServerConfig) -> Arc<Admission> {
    let budget = config.requests_in_flight_size_max.as_usize().max(BUDGET_BYTES_MIN);
    Admission::new(config.request_size_max.as_usize(), budget, "server.requests-in-flight-size-max")
}

/// Serves clients on `listener` until `stop` resolves, then drains pending requests within the configured timeout.
pub async fn serve(
    listener: TcpListener,
    security: &Security,
    services: Services,
    config: &ServerConfig,
    metrics: Arc<Metrics>,
    stop: impl Future<Output = ()> + Send,
) {
    let Services { store: service, deadlocks, repair, resolver, admission, etcd } = services;

    let request_size_max = config.request_size_max.as_usize();
    // A message between stores must hold any log entry, and an entry is smaller than the request size limit.
    let replication_bytes_max =
        request_size_max.max(REPLICATION_BYTES_MIN) + REPLICATION_OVERHEAD_BYTES;
    let receiver = service.raft_receiver();
    let connections = security.accept(listener);
    let incoming =
        divert_raft_connections(connections, replication_bytes_max, move || receiver.clone());

    // Admission enforces the lower size limit for clients. Replication must work however low that limit is set.
    let mut store = TikvServer::new(service.clone())
        .max_decoding_message_size(replication_bytes_max)
        .accept_compressed(CompressionEncoding::Gzip);
    let compression = config.response_compression;
    if compression == ResponseCompression::Gzip {
        store = store.send_compressed(CompressionEncoding::Gzip);
    }

    let (stopping, stopped) = tokio::sync::watch::channel(false);
    let mut routes = with_reflection(Routes::new(store), LISTED_SERVICES)
        .add_service(HealthServer::new(HealthService::new(&["tikvpb.Tikv"], stopped)))
        .add_service(
            DeadlockServer::new(deadlocks).max_decoding_message_size(DEADLOCK_REQUEST_BYTES_MAX),
        )
        .add_service(RepairServer::new(repair));
    if let Some(etcd) = etcd.clone() {
        routes = routes.add_service(BackupServer::new(ExportService::new(etcd.clone())));
        routes = routes.add_service(
            EtcdServer::new(ForwardService(etcd)).max_decoding_message_size(replication_bytes_max),
        );
    }
    let router = BoxCloneSyncService::new(security.auth_layer().layer(routes.prepare()));

    let forwarder = Forwarder {
        resolver,
        dialer: security.dialer(),
        stores: Arc::default(),
        stopping: stopping.subscribe(),
    };
    let dispatcher = Arc::new(Dispatcher {
        security: security.clone(),
        forwarder,
        admission,
        service,
        etcd,
        router,
        compression,
        metrics,
    });

    // All calls of a connection share its peer's identity and its connections to forwarding targets.
    let handler_for = |connection: &Connection| {
        let connection_state =
            Arc::new((dispatcher.clone(), connection.connect_info(), Upstreams::default()));
        move |request| {
            let connection_state = Arc::clone(&connection_state);
            async move {
                let (dispatcher, peer, upstreams) = &*connection_state;
                Ok(dispatcher.serve(peer, upstreams, request).await)
            }
        }
    };
    let stop = async {
        stop.await;
        stopping.send_replace(true);
    };
    http_server(config).serve_with(incoming, handler_for, stop).await;
}

/// Returns the settings of the store's port. The etcd port adds HTTP/1 to them.
fn http_server(config: &ServerConfig) -> HttpServer {
    HttpServer {
        streams_max: STREAMS_PER_CONNECTION_MAX,
        http1_buffer_bytes: None,
        // This is half of the budget for data that is buffered in connections.
        large_windows_bytes_max: config.requests_in_flight_size_max.as_usize() / 4,
        keepalive_interval: KEEPALIVE_INTERVAL,
        keepalive_timeout: KEEPALIVE_TIMEOUT,
        stop_timeout: Duration::from_millis(config.stop_timeout_ms.into()),
    }
}
