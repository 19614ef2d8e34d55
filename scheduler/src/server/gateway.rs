//! The gateway serves a scheduler's port. It outlives each [`LeaderState`], so that every member can serve every
//! client.
//!
//! | this member | a request is |
//! | --- | --- |
//! | leads | served by the leader state, once leadership is confirmed |
//! | knows the leader | forwarded to the leader |
//! | knows no leader | held until there is one, because clients give up quickly or back off for long after an error |
//!
//! A request that certainly had no effect, or is safe to repeat, goes through this table again when the leader changes.
//! `relay.rs` does the same for each batch on the streams of timestamps and region queries. A store's stream of region
//! heartbeats is forwarded as a whole, and ends when the leader changes. Other streams are served only by the leader.
//!
//! **Invariant.** A request is forwarded only once, and only to a member: no header can choose the target.
//! Checked by `a_request_is_passed_on_only_once_and_only_to_the_leader`.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_net::admission::Admission;
use skerry_net::calls::{self, Retry, Serving};
use skerry_net::proxy::{self, ProxyError};
use skerry_net::{CALLER_HEADER, Connection, HttpServer, Peer, Security, is_grpc, with_reflection};
use skerry_proto::etcd::is_etcd_call;
use skerry_proto::etcdpb::tenants_server::TenantsServer;
use skerry_proto::etcdserverpb::cluster_server::ClusterServer;
use skerry_proto::etcdserverpb::kv_server::KvServer;
use skerry_proto::gcpb::gc_server::GcServer;
use skerry_proto::health::health_server::HealthServer;
use skerry_proto::keyspacepb::keyspace_server::KeyspaceServer;
use skerry_proto::meta_storagepb::meta_storage_server::MetaStorageServer;
use skerry_proto::method::{self as grpc, ClusterMethod};
use skerry_proto::pdpb::pd_server::PdServer;
use skerry_raftstore::engine::format;
use slog::{info, warn};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_stream::Stream;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::{Layer as _, ServiceExt};

use super::cross_site::with_cross_site_guard;
use super::health::HealthService;
use super::leader::{
    FORWARDED_HEADER, Leader, LeaderTracker, RETRY_DELAY, no_leader, outcome_unknown,
};
use super::relay::Relay;
use super::reply::Service;
use super::{etcd_compat, scheduling_thread};
use crate::api::responses::ErrorResponse;
use crate::api::{self, paths};
use crate::config::SchedulerConfig;
use crate::config::names::file_name;
use crate::leader_state::LeaderState;
use crate::state::backup::LocationProbe;

/// The services that gRPC reflection lists on this port.
const LISTED_SERVICES: &[&str] = &[
    "etcdpb.Tenants",
    "etcdserverpb.Cluster",
    "etcdserverpb.KV",
    "gcpb.Gc",
    "grpc.health.v1.Health",
    "keyspacepb.Keyspace",
    "meta_storagepb.MetaStorage",
    "pdpb.PD",
];

/// The ends of the paths of PD's streams that no `.proto` file here defines. They are refused without being buffered.
const UNDEFINED_STREAMS: [&str; 4] =
    ["/ReportBuckets", "/SyncRegions", "/AcquireTokenBuckets", "/Watch"];

/// The size limit of a gRPC request. It does not apply to the reports of nodes.
const CLIENT_REQUEST_BYTES_MAX: usize = 4 << 20;
/// The size of each of [`Admission`]'s budgets.
const BUDGET_BYTES: usize = 128 << 20;
/// How long shutdown waits for clients to receive their last responses.
const STOP_GRACE: Duration = Duration::from_secs(3);

/// Takes a step of a probe on this machine. Only the crates above this one can open a backup location.
pub type ProbeLocation = fn(LocationProbe) -> BoxFuture<'static, crate::Result<()>>;

/// Accepts the requests on a scheduler's port, and routes each to the local leader state or to the leading member.
pub struct Gateway {
    config: SchedulerConfig,
    /// The advertised address.
    address: String,
    security: Security,
    pub(super) tracker: Arc<LeaderTracker>,
    /// The address of the member that was last known to lead.
    leader_address: Mutex<String>,
    /// Renders the metrics of other services on this port. See [`Gateway::set_extra_metrics`].
    extra_metrics: OnceLock<Box<dyn Fn() -> String + Send + Sync>>,
    probe_location: OnceLock<ProbeLocation>,
}

impl Gateway {
    /// Creates a gateway that advertises `address` and knows no leader yet.
    pub fn new(config: SchedulerConfig, address: String, security: Security) -> Arc<Gateway> {
        Arc::new(Gateway {
            config,
            address,
            security,
            tracker: Arc::default(),
            leader_address: Mutex::default(),
            extra_metrics: OnceLock::new(),
            probe_location: OnceLock::new(),
        })
    }

    /// Appends the text of `metrics` to `/metrics`, for the services that [`Gateway::serve`] is given.
    pub fn set_extra_metrics(&self, metrics: impl Fn() -> String + Send + Sync + 'static) {
        self.extra_metrics.get_or_init(|| Box::new(metrics));
    }

    /// Serves [`paths::BACKUP_PROBE`] with this function. Call it before [`Gateway::serve`].
    pub fn set_probe_location(&self, probe_location: ProbeLocation) {
        self.probe_location.get_or_init(|| probe_location);
    }

    /// Serves requests from `leader_state` until it ends or `until` resolves, and then closes it.
    pub async fn lead(&self, leader_state: &Arc<LeaderState>, until: impl Future<Output = ()>) {
        log_overridden(leader_state);
        let routes = routes(leader_state, &self.address, &self.security);
        self.tracker.leader.send_replace(Some(Leader::Local(Arc::clone(leader_state), routes)));

        let task_state = Arc::clone(leader_state);
        let periodic_work = async move { task_state.run().await };
        tokio::select! {
            () = scheduling_thread::run(leader_state, periodic_work) => {}
            () = api::record_events(Arc::clone(leader_state), &self.address, self.security.dialer()) => {}
            () = until => {}
        }

        self.tracker.leader.send_replace(None);
        // If this fails, the stores report the regions to the next leader.
        let _ = leader_state.save_regions().await;
        leader_state.close().await;
    }

    /// Forwards requests to the member `member_id` from now on, unless this process has a leader state.
    pub fn follow(&self, member_id: u64, address: &str, channel: Channel) {
        *self.leader_address.lock() = address.to_string();
        self.tracker.leader.send_if_modified(|leader| {
            // A notification interrupts the forwarded requests, so send none if the leader is the same.
            let has_changed = match leader {
                Some(Leader::Local(..)) => return false,
                Some(Leader::Remote(previous_id, _)) => *previous_id != member_id,
                None => true,
            };
            *leader = Some(Leader::Remote(member_id, channel));
            has_changed
        });
    }

    /// Returns the current leader state, if this member leads.
    pub fn leader_state(&self) -> Option<Arc<LeaderState>> {
        let Some(Leader::Local(leader_state, _)) = &*self.tracker.leader.borrow() else {
            return None;
        };
        Some(Arc::clone(leader_state))
    }

    /// Resolves once another member is known to lead.
    pub async fn wait_until_following(&self) {
        while !matches!(*self.tracker.leader.borrow(), Some(Leader::Remote(..))) {
            self.request_leader_refresh();
            sleep(RETRY_DELAY).await;
        }
    }

    /// Wakes the task that waits in [`Gateway::leader_refresh_requested`].
    pub fn request_leader_refresh(&self) {
        self.tracker.refresh_requested.notify_one();
    }

    /// Resolves when the known leader may be out of date, so that the caller should query the members.
    pub async fn leader_refresh_requested(&self) {
        self.tracker.refresh_requested.notified().await;
    }

    /// Returns a flag that becomes true when the server begins to stop.
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.tracker.stop.subscribe()
    }

    /// Serves the scheduler's services and `extra_routes` until `shutdown` resolves. Then returns once the last
    /// response is sent, or after a grace period.
    pub async fn serve(
        self: &Arc<Self>,
        incoming: impl Stream<Item = std::io::Result<Connection>>,
        extra_routes: Routes,
        shutdown: impl Future<Output = ()>,
    ) {
        let request_bytes_max =
            self.config.request_size_max.as_usize().min(CLIENT_REQUEST_BYTES_MAX);
        let admission = Admission::new(request_bytes_max, BUDGET_BYTES, "the scheduler's 128 MiB");

        // Without the hint, a permission error would invite the user of an etcd client to try the admin's certificate.
        let gateway = Arc::clone(self);
        let auth = self.security.auth_layer().with_advice(move |path| {
            is_etcd_call(path)
                .then(|| etcd_compat::wrong_port_hint(gateway.leader_state().as_deref()))
        });

        let routes = Routes::from(self.router(extra_routes)).prepare();
        let service = auth.layer(admission.layer().layer(routes));

        let stop = async {
            shutdown.await;
            self.tracker.stop.send_replace(true);
            if let Some(leader_state) = self.leader_state() {
                leader_state.stop.send_replace(true);
            }
        };
        let server = HttpServer {
            streams_max: self.config.requests_per_connection_max,
            stop_timeout: STOP_GRACE,
            ..HttpServer::default()
        };
        server.serve(incoming, service, stop).await;
    }

    /// Builds the routes that do not depend on a leader state. All other requests go to [`Gateway::handle`].
    fn router(self: &Arc<Self>, extra_routes: Routes) -> Router {
        let health = HealthService::new(&["pdpb.PD", "keyspacepb.Keyspace"], self.stopping());
        let relay = PdServer::new(Relay(Arc::clone(&self.tracker)))
            .max_decoding_message_size(self.config.request_size_max.as_usize())
            .accept_compressed(CompressionEncoding::Gzip);

        let gateway = Arc::clone(self);
        let handle = move |request: Request| {
            let gateway = Arc::clone(&gateway);
            async move {
                let is_metrics = request.uri().path() == "/metrics";
                let mut response = gateway.handle(request).await;
                if is_metrics && response.status().is_success() {
                    response = gateway.with_own_metrics(response).await;
                }
                Ok::<_, Infallible>(response)
            }
        };

        let mut router = with_reflection(extra_routes, LISTED_SERVICES)
            .add_service(HealthServer::new(health))
            .into_axum_router()
            .route_service(ClusterMethod::Tso.descriptor().path, relay.clone())
            .route_service(ClusterMethod::QueryRegion.descriptor().path, relay)
            .route("/pd/ping", get(async || ()))
            .route(paths::FORMAT, get(own_format))
            .merge(api::web_ui::assets::router())
            .fallback_service(tower::service_fn(handle));
        if let Some(&probe_location) = self.probe_location.get() {
            let serve = move |headers, probe| serve_probe(probe_location, headers, probe);
            router =
                router.route(&format!("{}{}", paths::PREFIX, paths::BACKUP_PROBE), post(serve));
        }
        with_cross_site_guard(router, &self.address, &self.config.allowed_hosts)
    }

    /// Appends the metrics of the port, which every member has.
    async fn with_own_metrics(&self, page: Response) -> Response {
        let (mut head, body) = page.into_parts();
        head.headers.remove(header::CONTENT_LENGTH);
        let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
        let mut own_metrics = self.security.metrics();
        if let Some(extra_metrics) = self.extra_metrics.get() {
            own_metrics.push_str(&extra_metrics());
        }
        Response::from_parts(head, [&body, own_metrics.as_bytes()].concat().into())
    }

    /// Serves, forwards or rejects a request, depending on which member leads.
    async fn handle(&self, request: Request) -> Response {
        let path = request.uri().path();
        let is_grpc = is_grpc(request.headers());
        let method = grpc::Method::from_path(path);
        let Some((serving, retry)) = treatment(method, path) else {
            let hint = etcd_compat::wrong_port_hint(self.leader_state().as_deref());
            return Status::unimplemented(hint).into_http();
        };

        let is_local = path == "/metrics" || is_grpc && serving == Serving::LeaderStream;
        let is_heartbeat = method == Some(grpc::Method::Cluster(ClusterMethod::RegionHeartbeat));
        let was_forwarded = request.headers().contains_key(FORWARDED_HEADER);
        let mut leader_changes = self.tracker.leader.subscribe();
        let leader = leader_changes.borrow_and_update().clone();
        match leader {
            // A stream cannot be buffered for a retry, and a single scheduler never needs one.
            Some(Leader::Local(leader_state, routes))
                if is_local || leader_state.group().is_none() =>
            {
                call(&leader_state, routes, serving, request)
                    .await
                    .unwrap_or_else(|status| error_response(status, is_grpc, was_forwarded))
            }
            // Otherwise clients could not find the regions of a store that reaches every member but the leader.
            Some(Leader::Remote(_, channel)) if is_heartbeat && !was_forwarded => {
                let mut stop = self.stopping();
                let until = async move {
                    tokio::select! {
                        _ = leader_changes.changed() => {}
                        _ = stop.wait_for(|stop| *stop) => {}
                    }
                };
                forward_stream(channel, request, until).await.unwrap_or_else(Status::into_http)
            }
            _ if path == "/metrics" => crate::api::follower_metrics(),
            _ if is_local => error_response(no_leader(), is_grpc, was_forwarded),
            _ => self
                .handle_at_leader(serving, retry, request)
                .await
                .unwrap_or_else(|status| error_response(status, is_grpc, was_forwarded)),
        }
    }

    /// Runs a request on the leader, and retries it while the leader changes.
    async fn handle_at_leader(
        &self,
        serving: Serving,
        retry: Retry,
        request: Request,
    ) -> Result<Response, Status> {
        // Buffer the body, so that it can be sent again.
        let (mut head, body) = request.into_parts();
        let body = to_bytes(body, self.config.request_size_max.as_usize()).await;
        let body = body.map_err(|error| Status::out_of_range(error.to_string()))?;
        let was_forwarded = mark_forwarded(&mut head);

        let is_repeatable = head.method == Method::GET || retry == Retry::Safe;
        let attempt = |leader| {
            let request = Request::from_parts(head.clone(), Body::from(body.clone()));
            async move {
                let response = match leader {
                    Leader::Local(leader_state, routes) => {
                        leader_state.confirm_leadership().await.map_err(|_| no_leader())?;
                        call(&leader_state, routes, serving, request).await?
                    }
                    Leader::Remote(_, channel) => forward(channel, request).await?,
                };

                // Turn a response that reports the loss of leadership into an error, so that it can be retried.
                match Status::from_header_map(response.headers()) {
                    Some(status) if matches!(status.code(), Code::Unavailable | Code::Unknown) => {
                        Err(status)
                    }
                    _ if response.status() == StatusCode::MISDIRECTED_REQUEST => Err(no_leader()),
                    _ => Ok(response),
                }
            }
        };

        let result = self.tracker.call_leader(was_forwarded, is_repeatable, attempt).await;
        result
            .map_err(|status| if is_repeatable { self.explain_unreachable(status) } else { status })
    }

    /// Explains why a request that is safe to repeat got no response from another member.
    fn explain_unreachable(&self, status: Status) -> Status {
        if !is_leader_loss(&status)
            || !matches!(*self.tracker.leader.borrow(), Some(Leader::Remote(..)))
        {
            return status;
        }

        Status::unavailable(format!(
            "the scheduler at {} is not leader, and cannot reach the last leader, at {}; is a majority of the \
             schedulers running?",
            self.address,
            self.leader_address.lock()
        ))
    }
}

/// Whether `status` is [`no_leader`] or [`outcome_unknown`]. When they come from another member, only their text
/// identifies them.
fn is_leader_loss(status: &Status) -> bool {
    [no_leader(), outcome_unknown()].iter().any(|known| known.message() == status.message())
}

/// Returns the newest data format that this binary can read. The request is never forwarded to the leader.
async fn own_format() -> String {
    format!("{}\n", format::NEWEST)
}

/// Takes a step of a probe on this member, and never on the leader in its place.
async fn serve_probe(
    probe_location: ProbeLocation,
    headers: HeaderMap,
    Json(probe): Json<LocationProbe>,
) -> Response {
    // A member of version 0.2.0 does not know the path, and forwards it.
    let error = if headers.contains_key(FORWARDED_HEADER) {
        "that scheduler runs an older release; upgrade it first".to_string()
    } else {
        match probe_location(probe).await {
            Ok(()) => return Json("ok").into_response(),
            Err(error) => error.to_string(),
        }
    };
    (StatusCode::BAD_REQUEST, Json(ErrorResponse { error })).into_response()
}

/// Returns how a request is served, or `None` if it is a call of etcd's API that only stores serve.
fn treatment(method: Option<grpc::Method>, path: &str) -> Option<(Serving, Retry)> {
    match method {
        Some(grpc::Method::Cluster(method)) => {
            let row = calls::cluster_call(method);
            Some((row.serving, row.retry))
        }
        Some(grpc::Method::Etcd(method)) => {
            Some((Serving::Loaded, calls::etcd_call(method).at_scheduler?))
        }
        None if is_etcd_call(path) => None,
        None if UNDEFINED_STREAMS.iter().any(|name| path.ends_with(name)) => {
            Some((Serving::LeaderStream, Retry::Unsafe))
        }
        // PD's other calls are refused without any effect.
        None if path.starts_with("/pdpb.") => Some((Serving::Loaded, Retry::Safe)),
        Some(grpc::Method::Store(_)) | None => Some((Serving::Loaded, Retry::Unsafe)),
    }
}

/// Serves a request locally. Holds it until the regions are loaded, unless it can do without that.
async fn call(
    leader_state: &LeaderState,
    routes: Routes,
    serving: Serving,
    request: Request,
) -> Result<Response, Status> {
    let is_lookup = serving == Serving::Lookup;
    if !is_lookup && serving != Serving::WhileLoading {
        leader_state.wait_for_regions().await.map_err(|_| no_leader())?;
    }

    let serve = routes.oneshot(request);
    let Ok(response) =
        if is_lookup { serve.await } else { scheduling_thread::run(leader_state, serve).await };
    Ok(response.map(Body::new))
}

/// Prepares a request for forwarding to another member. Returns whether it had already been forwarded.
fn mark_forwarded(head: &mut Parts) -> bool {
    head.headers.remove(header::HOST);
    head.version = Version::HTTP_2;

    // This member has checked the caller's role, but only the leader's handlers apply a client's limits.
    if let Some(peer) = head.extensions.get::<Peer>().filter(|peer| peer.scope().is_some()) {
        let identity = HeaderValue::from_bytes(peer.identity().as_bytes());
        head.headers.insert(CALLER_HEADER, identity.expect("an identity is printable ASCII"));
    }

    head.headers.insert(FORWARDED_HEADER, HeaderValue::from_static("1")).is_some()
}

/// Connects a stream to the leader in both directions, until either side ends it or `until` resolves.
async fn forward_stream(
    channel: Channel,
    request: Request,
    until: impl Future<Output = ()> + Send + 'static,
) -> Result<Response, Status> {
    let (mut head, body) = request.into_parts();
    mark_forwarded(&mut head);
    let request = axum::http::Request::from_parts(head, tonic::body::Body::new(body));
    let response = proxy::send_until(channel, request, until).await.map_err(|_| no_leader())?;
    Ok(response.map(Body::new))
}

/// Forwards a request to the leader, and buffers the whole response.
async fn forward(channel: Channel, request: Request) -> Result<Response, Status> {
    match proxy::send_buffered(channel, request.map(tonic::body::Body::new)).await {
        Ok(response) => Ok(response.map(Body::new)),
        Err(ProxyError::NotSent { .. }) => Err(no_leader()),
        Err(_) => Err(outcome_unknown()),
    }
}

/// Converts `status` to a gRPC response, or to an HTTP response with a JSON body.
fn error_response(status: Status, is_grpc: bool, was_forwarded: bool) -> Response {
    if is_grpc {
        return status.into_http();
    }

    let code = match status.code() {
        // Between members, 503 would be ambiguous: handlers use it too.
        Code::Unavailable if was_forwarded => StatusCode::MISDIRECTED_REQUEST,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::OutOfRange => StatusCode::PAYLOAD_TOO_LARGE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (code, Json(ErrorResponse { error: status.message().into() })).into_response()
}

/// Builds the routes of the gRPC services and the JSON interface that `leader_state` serves.
fn routes(leader_state: &Arc<LeaderState>, address: &str, security: &Security) -> Routes {
    let request_bytes_max = leader_state.config.request_size_max.as_usize();
    let service = Service {
        leader_state: Arc::clone(leader_state),
        address: address.to_string(),
        scopes: security.scopes(),
    };

    let pd = PdServer::new(service.clone())
        .max_decoding_message_size(request_bytes_max)
        .accept_compressed(CompressionEncoding::Gzip);
    let keyspaces = KeyspaceServer::new(service.clone())
        .max_decoding_message_size(request_bytes_max)
        .accept_compressed(CompressionEncoding::Gzip);
    let api = api::router(Arc::clone(leader_state), address, security);
    let gc = GcServer::new(service.clone()).max_decoding_message_size(request_bytes_max);

    Routes::from(api)
        .add_service(pd)
        .add_service(keyspaces)
        .add_service(gc)
        .add_service(TenantsServer::new(service.clone()))
        .add_service(ClusterServer::new(service.clone()))
        .add_service(KvServer::new(service.clone()))
        .add_service(MetaStorageServer::new(service))
        .prepare()
}

/// Logs each overridden setting, as a warning if the configuration file sets it explicitly.
fn log_overridden(leader_state: &LeaderState) {
    let cluster = leader_state.cluster();
    let logger = &leader_state.logger;
    if let Some(reason) = cluster.placement.schedule_settings().conflict() {
        warn!(logger, "settings from `skerry ctl config set` conflict with the configuration file; using only the \
            file"; "reason" => reason);
    }

    for removed in cluster.placement.schedule_settings().removed_overrides() {
        warn!(logger, "{}", removed; "set_by" => "skerry ctl config set");
    }

    for setting in api::overridden_settings(&cluster, &leader_state.config) {
        let name = &setting.name;
        let is_in_file = leader_state.config.given.contains(file_name(name));
        let value = setting.value.to_string();
        let file = setting.file.to_string();
        let unset_command = format!("skerry ctl config unset {name}");

        if is_in_file {
            warn!(logger, "a setting that was changed while the cluster ran wins over the configuration file";
                "setting" => name, "value" => value, "file" => file, "to_take_the_file" => unset_command);
        } else {
            info!(logger, "a setting that was changed while the cluster ran wins over the default";
                "setting" => name, "value" => value, "default" => file, "to_take_the_default" => unset_command);
        }
    }
}
