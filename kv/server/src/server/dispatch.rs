//! Takes a call from its connection to its handler, and the response back.
//!
//! 1. The caller's role is checked, and [`Admission`] reads the request. Calls between nodes go straight to the router.
//! 2. The handler runs within the memory budget of its resource group (`memory_retry`). The most frequent calls, the
//!    *hot calls*, bypass tonic's router, layers and codec: their message is decoded from the buffer in which it
//!    arrived. `BatchCommands` bypasses them too.
//! 3. The memory of the response stays reserved until the response is sent.
//!
//! **Invariant.** A client cannot tell which way its call took: handlers, errors and metrics are the same. No hot call
//! is audited. Checked by `fast_path_and_routed_calls_fail_and_are_counted_alike` and `no_hot_call_is_audited`.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use axum::http::request::Parts;
use axum::http::{Request, Response, StatusCode};
use axum::response::IntoResponse as _;
use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use hyper::header::{HeaderName, HeaderValue};
use prost::Message;
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use skerry_net::admission::{Admission, AdmittedCall, ReceivedMessage, RequestReader};
use skerry_net::calls::{self, Cost};
use skerry_net::{Peer, Security};
use skerry_proto::etcd::is_etcd_call;
use skerry_proto::method::{Method, StoreMethod};
use skerry_proto::tikvpb::tikv_server::Tikv as _;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

use super::encoding::Encoding;
use super::etcd::EtcdService;
use super::etcd::port::is_grpc_call;
use super::forwarding::{self, Forwarder, Upstreams};
use super::kv_service::{KvService, batch};
use super::memory_retry;
use crate::config::ResponseCompression;
use crate::metrics::Metrics;

static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// gRPC status codes, as they appear in the `grpc-status` header.
const OK: &str = "0";
const UNKNOWN: &str = "2";
const UNIMPLEMENTED: &str = "12";

const IMPORT_UNSUPPORTED: &str =
    "import_sstpb.ImportSST is not served: load with batch puts, or with `skerry ctl import`";

/// An admitted call, and its unread messages.
type Call = (Arc<AdmittedCall>, RequestReader);

/// Generates [`HotCall`] from rows of: method, handler.
macro_rules! hot_calls {
    ($($method:ident $handler:ident;)*) => {
        /// A frequent unary call that bypasses tonic's router.
        #[derive(Clone, Copy)]
        enum HotCall { $($method,)* }

        #[test]
        fn no_hot_call_is_audited() {
            $(assert_ne!(calls::store_call(StoreMethod::$method).access, calls::Access::Admin);)*
        }

        impl HotCall {
            fn from_method(method: Method) -> Option<HotCall> {
                match method {
                    $(Method::Store(StoreMethod::$method) => Some(HotCall::$method),)*
                    _ => None,
                }
            }

            /// Decodes `request`, runs the handler, and encodes its response.
            async fn run(
                self,
                service: &KvService,
                request: tonic::Request<Bytes>,
                encoding: Encoding,
            ) -> Result<Bytes, Status> {
                match self {
                    $(HotCall::$method => {
                        let handling = service.$handler(decode_request(request)?);
                        Ok(encoding.encode(handling.await?.get_ref()))
                    })*
                }
            }
        }
    };
}

hot_calls! {
    RawGet raw_get;
    RawBatchGet raw_batch_get;
    RawScan raw_scan;
    RawPut raw_put;
    RawBatchPut raw_batch_put;
    RawDelete raw_delete;
    KvGet kv_get;
    KvBatchGet kv_batch_get;
    KvScan kv_scan;
    KvPessimisticLock kv_pessimistic_lock;
    KvPrewrite kv_prewrite;
    KvCommit kv_commit;
}

/// The entry point of all gRPC calls on a store's port.
pub(super) struct Dispatcher {
    pub(super) security: Security,
    pub(super) forwarder: Forwarder,
    pub(super) admission: Arc<Admission>,
    pub(super) service: KvService,
    pub(super) etcd: Option<Arc<EtcdService>>,
    /// tonic's router for all services, behind the authorization layer.
    pub(super) router: BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>,
    pub(super) compression: ResponseCompression,
    pub(super) metrics: Arc<Metrics>,
}

impl Dispatcher {
    /// Serves a call, and counts it. A stream that fails after its headers counts as a success.
    pub(super) async fn serve(
        &self,
        peer: &Peer,
        upstreams: &Upstreams,
        request: Request<Body>,
    ) -> Response<Body> {
        // A browser would send other requests for any web site, with its user's certificate.
        if !is_grpc_call(&request) {
            return StatusCode::UNSUPPORTED_MEDIA_TYPE.into_response().map(Body::new);
        }

        let started_at = SystemClock.monotonic();
        let (mut head, body) = request.into_parts();

        // A call that another store has forwarded runs with the rights of the original client.
        let caller = match self.security.impersonated_caller(peer, &mut head.headers) {
            Ok(caller) => caller,
            Err(status) => return status.into_http(),
        };
        let peer = caller.as_ref().unwrap_or(peer);

        if let Some(etcd) = &self.etcd
            && is_etcd_call(head.uri.path())
        {
            return Box::pin(etcd.serve_relayed(peer, &head, body))
                .await
                .unwrap_or_else(Status::into_http);
        }

        let method = Method::from_path(head.uri.path());
        let response = match method {
            Some(method) if Admission::applies_to(method) => {
                match (self.admit(peer, method, &head, body), forwarding::target(method, &head)) {
                    (Err(status), _) => status.into_http(),
                    (Ok(call), None) => self
                        .handle(peer, method, &head, call)
                        .await
                        .unwrap_or_else(Status::into_http),
                    // Boxed to keep the future of a hot call small.
                    (Ok(call), Some(target)) => {
                        return Box::pin(self.forward(target, peer, upstreams, &head, call)).await;
                    }
                }
            }
            None if head.uri.path().starts_with("/import_sstpb.") => {
                Status::unimplemented(IMPORT_UNSUPPORTED).into_http()
            }
            _ => self.route(peer, &head, body).await,
        };

        self.record_metrics(method, &response, started_at);
        response
    }

    fn record_metrics(
        &self,
        method: Option<Method>,
        response: &Response<Body>,
        started_at: MonotonicTime,
    ) {
        let code = match response.headers().get("grpc-status") {
            Some(code) => code.to_str().unwrap_or(UNKNOWN),
            None => OK,
        };

        // Unknown methods share one label, so that clients cannot create label values.
        let name = match method {
            Some(method) if code != UNIMPLEMENTED => method.descriptor().name,
            _ => "other",
        };
        self.metrics.record_rpc(name, code, SystemClock.monotonic().saturating_sub(started_at));
    }

    /// Checks the caller's role, and admits the call if there is capacity for it.
    fn admit(&self, peer: &Peer, method: Method, head: &Parts, body: Body) -> Result<Call, Status> {
        peer.check_call(method)?;
        let call = self.admission.admit(peer.admission_client(), &head.uri, &head.headers)?;
        if let Method::Store(method) = method
            && calls::store_call(method).cost == Cost::Watch
        {
            call.mark_as_watch();
        }

        let requests = RequestReader::new(&call, method.descriptor().shape, &head.headers, body);
        Ok((call, requests))
    }

    /// Forwards a call to the store at `target`. That store counts the call as a request, so this one counts it only as
    /// a forwarded call.
    async fn forward(
        &self,
        target: &HeaderValue,
        peer: &Peer,
        upstreams: &Upstreams,
        head: &Parts,
        (call, requests): Call,
    ) -> Response<Body> {
        let (result, response) = match self.forwarder.channel(target, peer, &call, upstreams).await
        {
            Err(status) => ("refused", status.into_http()),
            Ok(channel) => {
                match self.forwarder.forward(channel, peer, call, head, requests).await {
                    Err(status) => ("failed", status.into_http()),
                    Ok(response) => ("ok", response),
                }
            }
        };

        self.metrics.forwarded.with_label_values(&[result]).inc();
        response
    }

    /// Runs an admitted call on this store.
    async fn handle(
        &self,
        peer: &Peer,
        method: Method,
        head: &Parts,
        (call, requests): Call,
    ) -> Result<Response<Body>, Status> {
        let encoding = Encoding::negotiate(self.compression, &head.headers);
        if method == Method::Store(StoreMethod::BatchCommands) {
            let frames = batch::serve(
                self.service.for_peer(peer),
                call.clone(),
                Box::pin(requests.into_stream()),
            );
            let encoded = frames.map_ok(move |(frame, memory)| {
                call.track_outgoing(encoding.encode(&frame), memory)
            });
            return Ok(encoding.response(encoded));
        }

        if requests.is_stream() {
            return Err(Status::unimplemented("this streaming call is not supported"));
        }

        let serving = pin!(async {
            let message = requests.read_unary().await?;
            let attempt = || self.attempt(peer, method, head, &message, encoding);
            let memory = call.response_memory();
            let bytes_max = self.service.reply_bytes_max();
            let (response, memory) =
                memory_retry::run(memory, bytes_max, message.decoded_bytes, attempt).await;
            Ok(call.clone().track_response(response?, memory))
        });
        call.time_slices().run(serving).await
    }

    /// Runs the handler of a unary call once. The caller repeats this if the response needs more memory.
    async fn attempt(
        &self,
        peer: &Peer,
        method: Method,
        head: &Parts,
        message: &ReceivedMessage,
        encoding: Encoding,
    ) -> Result<Response<Body>, Status> {
        let Some(hot_call) = HotCall::from_method(method) else {
            return Ok(self.route(peer, head, message.body()).await);
        };

        // Handlers read no other header.
        let timeout =
            head.headers.get(&GRPC_TIMEOUT).map(|value| (GRPC_TIMEOUT.clone(), value.clone()));
        let metadata = MetadataMap::from_headers(timeout.into_iter().collect());
        let mut request =
            tonic::Request::from_parts(metadata, Default::default(), message.bytes.clone());

        // Handlers need the peer only to check its scope, and an extension costs an allocation.
        if peer.scope().is_some() {
            request.extensions_mut().insert(peer.clone());
        }

        let response = hot_call.run(&self.service, request, encoding).await?;
        Ok(encoding.response(stream::iter([Ok(response)])))
    }

    /// Passes a call to tonic's router.
    async fn route(&self, peer: &Peer, head: &Parts, body: Body) -> Response<Body> {
        let mut request = Request::from_parts(head.clone(), body);
        request.extensions_mut().insert(peer.clone());

        // Boxed to keep the future of a hot call small.
        let Ok(response) = Box::pin(self.router.clone().oneshot(request)).await;
        response
    }
}

fn decode_request<T: Message + Default>(
    request: tonic::Request<Bytes>,
) -> Result<tonic::Request<T>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    let message = T::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
    Ok(tonic::Request::from_parts(metadata, extensions, message))
}
