//! The HTTP API for keys, served under `/kv/` on every scheduler's port as a thin layer over [`skerry_client`].
//! `docs/use/http.md` is the guide, and `openapi.json` is the specification.
//!
//! 1. The port checks the caller's role, and rejects cross-site requests.
//! 2. The body is read within the caller's share of memory. All further steps run on a separate runtime, so that they
//!    do not delay the scheduler's timestamp requests.
//! 3. `request` and `txn_plan` parse the request. `client_pool` provides a client with the caller's identity.
//! 4. `operations` executes the request. The size of a value is unknown until it is read, so the first attempt
//!    reserves little memory and passes that limit to the stores. If the stores refuse, the request is retried with a
//!    higher limit.
//! 5. The `reply` keeps its memory reserved until it is sent.
//!
//! A `watch` replaces steps 4 and 5, and sends [`watch_messages`] until its caller disconnects.
//!
//! A read is cancelled when its caller disconnects. A write runs to completion, so that it leaves no locks behind.
//!
//! **Invariant.** Every error but 504 means that nothing was written. Checked by
//! `the_bank_holds_its_sum_while_nodes_are_killed` and
//! `the_status_code_distinguishes_failed_writes_from_unknown_outcomes`.
//!
//! **Invariant.** Stores see the caller, not the node. Checked by `roles_ranges_and_quotas_hold_over_http`.
//!
//! The node keeps no state between requests. A transaction that spans several names its snapshot in each, and its reads
//! in the last one (`txn_plan`), so any node can serve any of them.
//!
//! Not supported: locks that span requests; CORS.

mod client_pool;
mod inspect;
mod operations;
mod reply;
mod request;
#[cfg(test)]
mod tests;
mod txn_plan;
mod watch;
pub mod watch_messages;

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use prometheus::core::Collector as _;
use prometheus::{HistogramOpts, HistogramVec};
use skerry_base::config::ByteSize;
use skerry_base::metrics::render;
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock, cores};
use skerry_client::Client;
use skerry_net::admission::{Admission, AdmittedCall, Reclaim, new_budget};
use skerry_net::{Peer, Security};
use skerry_scheduler::config::SchedulerConfig;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tokio::time::timeout;

use self::client_pool::ClientPool;
use self::operations::Operation;
use self::reply::{Refusal, Reply, Result};
use self::request::{ParsedRequest, Route};
use self::watch::{Subscriber, WatchService};

const BODY_BYTES_MAX: usize = 4 << 20;
/// Larger requests and responses use unary calls, because a stream keeps the buffer of its largest message, outside any
/// budget.
const STREAMED_BYTES_MAX: usize = 128 << 10;
/// How many bytes a request may read in each successive attempt. It skips those that are clearly too low.
const READ_LIMITS: [usize; 5] = [8 << 10, 128 << 10, operations::PAGE_BYTES, 4 << 20, 16 << 20];
/// The memory reserved per byte read or written: once in a gRPC message, once as a value, and twice as JSON.
const MEMORY_FACTOR: usize = 4;
/// The buckets of the request duration histogram, in seconds.
const BUCKETS_S: [f64; 9] = [0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0];

/// The HTTP API of one scheduler.
pub(crate) struct HttpApi {
    admission: Arc<Admission>,
    pub(crate) client_pool: Arc<ClientPool>,
    watches: WatchService,
    /// The runtime on which requests are executed. The first request starts it.
    runtime: OnceLock<Runtime>,
    durations: HistogramVec,
}

impl HttpApi {
    /// `budget` is the size of each of [`Admission`]'s budgets. Watches end once `stopping` is true.
    pub(crate) fn new(
        config: &SchedulerConfig,
        budget: ByteSize,
        security: &Security,
        stopping: tokio::sync::watch::Receiver<bool>,
    ) -> HttpApi {
        let options = HistogramOpts::new(
            "skerry_http_request_seconds",
            "Time to serve a request for keys over HTTP.",
        );
        let durations =
            HistogramVec::new(options.buckets(BUCKETS_S.into()), &["operation", "code"]);
        HttpApi {
            admission: Admission::new(BODY_BYTES_MAX, budget.as_usize(), "the memory for HTTP"),
            client_pool: Arc::new(ClientPool::new(config, security)),
            // Watches may keep half of the budget for decoded bodies, so that the rest stays available to requests.
            watches: WatchService {
                budget: new_budget(budget.as_usize() / 2, Reclaim::LargestHolders),
                stopping,
            },
            runtime: OnceLock::new(),
            durations: durations.expect("the metric and label names are valid"),
        }
    }

    /// Returns a function that renders the metrics.
    pub(crate) fn metrics(&self) -> impl Fn() -> String + use<> {
        let durations = self.durations.clone();
        move || {
            let mut families = durations.collect();
            families.retain(|family| !family.get_metric().is_empty());
            render(families, &[])
        }
    }

    /// Returns the router for all paths under `/kv`.
    pub(crate) fn router(self: Arc<Self>) -> Router {
        let service = tower::service_fn(move |request| {
            let api = self.clone();
            async move { Ok(api.handle(request).await) }
        });

        Router::new()
            .route_service("/kv", service.clone())
            .route_service("/kv/", service.clone())
            .route_service("/kv/{*rest}", service)
    }

    /// Serves a request, converts a refusal into an error response, and records the duration.
    async fn handle(&self, request: axum::extract::Request) -> Response {
        let started_at = SystemClock.monotonic();
        let route = Route::parse(request.method(), request.uri().path());
        let operation = route.as_ref().map_or("none", Route::name);
        let is_head = request.method() == Method::HEAD;

        let refusal_to_reply = match route {
            Ok(Route::Watch(_)) if watch::is_event_source(request.headers()) => {
                watch::refuse_event_source
            }
            _ => Reply::from,
        };
        let mut reply = self.admit(route, request).await.unwrap_or_else(refusal_to_reply);

        // hyper omits the body of a HEAD response only with HTTP/1.
        if is_head && !reply.body.is_empty() {
            let body = std::mem::take(&mut reply.body);
            reply.headers.insert(header::CONTENT_LENGTH, body.len().into());
        }

        let series = self.durations.with_label_values(&[operation, reply.status.as_str()]);
        series.observe(SystemClock.monotonic().saturating_sub(started_at).as_secs_f64());
        reply.into()
    }

    /// Admits a request, reads its body, and serves it on the API's own runtime.
    async fn admit(&self, route: Result<Route>, request: axum::extract::Request) -> Result<Reply> {
        let (mut head, body) = request.into_parts();
        let peer = head
            .extensions
            .remove::<Peer>()
            .expect("the acceptor attaches a peer to every request");
        let call = self.admission.admit(peer.admission_client(), &head.uri, &head.headers)?;
        let body = call.read_body(&head.headers, tonic::body::Body::new(body)).await?;
        let route = match route? {
            Route::OpenApi => return Ok(Reply::json(include_str!("openapi.json"))),
            route => route,
        };

        let client_pool = self.client_pool.clone();
        let watches = self.watches.clone();
        let (mut sender, reply) = oneshot::channel();
        self.runtime()?.spawn(async move {
            // Boxed, so that spawning does not copy it several times.
            let work =
                pin!(Box::pin(serve(&client_pool, &watches, &peer, &call, route, &head, body)));
            tokio::select! {
                biased;
                reply = call.time_slices().run(work) => {
                    let _ = sender.send(reply);
                }
                // Only reads are cancelled. A cancelled write could leave locks behind.
                () = sender.closed(), if head.method.is_safe() => {}
            }
        });

        reply.await.map_err(|_| skerry_client::Error::Unknown("the node is stopping".into()))?
    }

    /// Returns the API's runtime, starting it on first use.
    fn runtime(&self) -> Result<&Runtime> {
        if self.runtime.get().is_none() {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(cores().div_ceil(4)).thread_name("skerry-http").enable_all();
            let runtime =
                builder.build().map_err(|error| Refusal::unavailable(error.to_string()))?;

            // A concurrent request may have started a runtime first.
            if let Err(unused_runtime) = self.runtime.set(runtime) {
                unused_runtime.shutdown_background();
            }
        }
        Ok(self.runtime.get().expect("the runtime was initialized above"))
    }
}

impl Drop for HttpApi {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Parses an admitted request, checks that the caller may access its keys, and executes it.
async fn serve(
    client_pool: &Arc<ClientPool>,
    watches: &WatchService,
    peer: &Peer,
    call: &Arc<AdmittedCall>,
    route: Route,
    head: &Parts,
    body: Bytes,
) -> Result<Reply> {
    let ParsedRequest { keyspace, timeout: request_timeout, mut operation, watch } =
        ParsedRequest::parse(route, head, peer.scope())?;
    let deadline = SystemClock.monotonic() + request_timeout;
    let time_left = || deadline.saturating_sub(SystemClock.monotonic());

    // Reserve the memory for the parsed body before parsing it.
    let entries_bytes =
        if route == Route::Transaction { txn_plan::entries_bytes(&body)? } else { 0 };
    let decoded_bytes = MEMORY_FACTOR * body.len() + entries_bytes;
    let _decoded_memory =
        reserve_with_timeout(time_left(), call.reserve_decoded(decoded_bytes)).await?;
    let body_bytes = body.len();
    operation.set_body(body)?;

    let clients = timeout(time_left(), client_pool.clients(peer, keyspace.as_deref())).await;
    let [stream_client, unary_client] = clients
        .map_err(|_| Refusal::unavailable("the scheduler has no leader or is unreachable"))??;

    // A store checks this too, but its refusal would end the stream that the caller's other requests share.
    if peer.scope().is_some_and(|scope| !operation.is_within(scope, &unary_client)) {
        return Err(peer.refuse_keys().into());
    }

    if let Some(options) = watch {
        let subscriber = Subscriber {
            client_pool: client_pool.clone(),
            peer: peer.clone(),
            call: call.clone(),
            keyspace,
        };
        let opened =
            timeout(time_left(), Box::pin(watches.open(subscriber, &unary_client, options))).await;
        return opened.map_err(|_| Refusal::unavailable("timed out opening the watch"))?;
    }

    let for_small_reads =
        if body_bytes > STREAMED_BYTES_MAX { &unary_client } else { &stream_client };
    run_operation(call, &operation, for_small_reads, &unary_client, deadline).await
}

/// Runs an operation with increasing [`READ_LIMITS`] until its response fits. The reply keeps its memory reserved.
async fn run_operation(
    call: &Arc<AdmittedCall>,
    operation: &Operation,
    for_small_reads: &Client,
    for_large_reads: &Client,
    deadline: MonotonicTime,
) -> Result<Reply> {
    let time_left = move || deadline.saturating_sub(SystemClock.monotonic());
    let read_bytes_min = operation.read_bytes_min();
    let first_limit = READ_LIMITS.into_iter().find(|limit| *limit >= read_bytes_min);
    let mut limit = first_limit.expect("the highest limit fits the most entries of a request");

    let copies = match operation {
        // The response to a get is the value itself, so it needs no memory for JSON.
        Operation::Get(..) => 2,
        Operation::Transaction(plan) => MEMORY_FACTOR + plan.concurrent_validations(),
        _ => MEMORY_FACTOR,
    };

    let mut memory = call.response_memory();
    let mut reply = loop {
        memory = reserve_with_timeout(time_left(), memory.resize(copies * limit)).await?;
        let client = if limit > STREAMED_BYTES_MAX { for_large_reads } else { for_small_reads };
        let reply = operation.run(&client.with_deadline(time_left()), limit).await;

        match (reply, READ_LIMITS.into_iter().find(|next| *next > limit)) {
            (Err(Refusal::ReadLimitExceeded), Some(next_limit)) => limit = next_limit,
            (reply, _) => break reply?,
        }
    };

    if !reply.body.is_empty() {
        memory.resize_best_effort(reply.body.len());
        reply.body = call.track_outgoing(reply.body, memory);
    }
    Ok(reply)
}

/// Waits for a memory reservation, and fails with status 429 after `wait_max`.
async fn reserve_with_timeout<T>(wait_max: Duration, memory: impl Future<Output = T>) -> Result<T> {
    let message = "this client's other requests and unread responses fill its share of memory";
    timeout(wait_max, memory)
        .await
        .map_err(|_| Refusal::new(StatusCode::TOO_MANY_REQUESTS, message))
}
