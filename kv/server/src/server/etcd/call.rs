//! One call of a tenant, from its admission to its last response. `methods` has what differs between calls.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::http::request::Parts;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use prost::Message;
use skerry_etcd::{Error, Request, Response, Result, TenantId};
use skerry_net::admission::{
    AdmittedCall, GRPC_HEADER_BYTES, ReceivedMessage, RequestReader, Reservation, ResourceGroup,
    UNACCOUNTED_BYTES_MAX,
};
use skerry_proto::shape::Shape;
use tonic::Code;
use tonic::body::Body;

use super::caller::Session;
use super::memory::ResponseMemory;
use super::methods::{MethodKind, unsupported_method};
use super::watch::{OBSERVE_PATH, WATCH_PATH};
use super::{EtcdService, STOPPED, from_status, to_status};
use crate::server::encoding::Encoding;

/// A message may exceed the limit of a request by this much before gRPC itself refuses it, as in etcd.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;
/// How often a call that requires a leader looks for one.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Encoded messages. Requests are bare, and each response has gRPC's header. Those of a watch may share an item,
/// and any large response spans several.
pub(super) type MessageStream = BoxStream<'static, Result<Bytes>>;

#[derive(Clone)]
pub(super) struct EtcdCall {
    pub(super) service: Arc<EtcdService>,
    pub(super) tenant: TenantId,
    pub(super) session: Arc<Session>,
    pub(super) admitted: Arc<AdmittedCall>,
    /// The client would rather fail than wait at a member without a leader.
    pub(super) requires_leader: bool,
}

impl EtcdCall {
    pub(super) async fn serve_grpc(
        self,
        head: &Parts,
        body: Body,
    ) -> Result<axum::http::Response<Body>> {
        let path = head.uri.path();
        let requests = self.requests(path, &head.headers, body)?;
        let bare = |message: tonic::Result<ReceivedMessage>| {
            message.map(|it| it.bytes).map_err(from_status)
        };
        let requests = if requests.is_stream() {
            requests.into_stream().map(bare).boxed()
        } else {
            requests.read_unary().map(bare).into_stream().boxed()
        };
        Ok(Encoding::PLAIN.response(self.serve(path, requests).await?.map_err(to_status)))
    }

    pub(super) fn requests(
        &self,
        path: &str,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<RequestReader> {
        let shape = Shape::for_method(path).ok_or_else(|| unsupported_method(path))?;
        let bytes_max = self.service.host.config.request_bytes_max + GRPC_OVERHEAD_BYTES;
        Ok(RequestReader::new(&self.admitted, shape, headers, body).with_etcd_size_limit(bytes_max))
    }

    /// Serves the gRPC method at `path`, and counts the call.
    pub(super) async fn serve(self, path: &str, requests: MessageStream) -> Result<MessageStream> {
        let kind = MethodKind::from_path(path).ok_or_else(|| unsupported_method(path))?;
        let activity = &self.session.activity;
        let runtime = &self.service.host.runtime;
        let began = runtime.now();
        let serving = pin!(async {
            if self.requires_leader && self.service.is_leaderless(self.tenant) {
                Box::pin(self.wait_for_leader()).await?;
            }
            match kind {
                MethodKind::Unary => self.serve_unary(path, unary_request(requests).await?).await,
                // Boxed, so that the futures of unary calls need no space for it.
                _ => Box::pin(self.open_stream(kind, path, requests)).await,
            }
        });
        let responses = self.admitted.time_slices().run(serving).await;
        let code = responses.as_ref().map_or_else(|error| error.code, |_| 0);
        activity.record_call(code);
        let method = path.rsplit('/').next().unwrap_or_default();
        self.service.metrics.record_rpc(
            method,
            &code.to_string(),
            runtime.now().saturating_sub(began),
        );
        responses
    }

    /// The balancer moves leaders at any time. The moment without one must not fail a call.
    async fn wait_for_leader(&self) -> Result<()> {
        let elected = async {
            while self.service.is_leaderless(self.tenant) {
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        let patience = self.service.host.config.election_timeout / 2;
        tokio::time::timeout(patience, elected).await.or(Err(Error::NO_LEADER))
    }

    async fn open_stream(
        &self,
        kind: MethodKind,
        path: &str,
        requests: MessageStream,
    ) -> Result<MessageStream> {
        let end = Box::pin(self.session.activity.wait_for_stream_end(self.requires_leader));
        // `wait_for_stream_end` sees only later changes.
        self.service.tenant_record(self.tenant)?;
        if *self.service.stopping.borrow() {
            return Err(STOPPED);
        }
        if [WATCH_PATH, OBSERVE_PATH].contains(&path) {
            self.admitted.mark_as_watch();
        }
        let relay = if kind == MethodKind::NeedsReplica { self.relay(path).await? } else { None };
        let responses = match relay {
            Some(relay) => relay.serve(requests),
            None => self.clone().serve_stream(path, requests)?,
        };
        let mut open = Some((end, responses));
        Ok(Box::pin(stream::poll_fn(move |task| {
            let Some((end, responses)) = &mut open else { return Poll::Ready(None) };
            let Poll::Ready(error) = end.poll_unpin(task) else {
                return responses.poll_next_unpin(task);
            };
            open = None;
            Poll::Ready(Some(Err(error)))
        })))
    }

    /// Returns the response with its memory.
    pub(super) async fn execute(&self, request: Request) -> Result<(Response, Reservation)> {
        // These two name the cause in etcd.
        let names_cause =
            matches!(request, Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_));
        self.service
            .execute(self.tenant, request)
            .await
            .map_err(|error| if names_cause { self.explain_timeout(error) } else { error })
    }

    /// Replaces a timeout with [`Error::NO_LEADER`] if the tenant has no leader.
    pub(super) fn explain_timeout(&self, error: Error) -> Error {
        let lacks_leader = error == Error::TIMEOUT && self.service.is_leaderless(self.tenant);
        if lacks_leader { Error::NO_LEADER } else { error }
    }

    /// Waits for the memory of a stream's next response, and encodes it.
    pub(super) async fn reserve_and_encode(&self, message: &impl Message) -> Bytes {
        let memory =
            self.admitted.response_memory().resize(GRPC_HEADER_BYTES + message.encoded_len()).await;
        self.admitted.track_outgoing(Encoding::PLAIN.encode(message), memory)
    }

    /// Encodes a response that was built within `memory`.
    pub(super) fn encode(&self, message: &impl Message, mut memory: Reservation) -> Bytes {
        let bytes = Encoding::PLAIN.encode(message);
        // It nearly always shrinks. The command is done, so its response is sent in any case.
        let _resized =
            memory.try_resize(if bytes.len() > UNACCOUNTED_BYTES_MAX { bytes.len() } else { 0 });
        self.admitted.track_outgoing(bytes, memory)
    }
}

impl EtcdService {
    pub(super) fn response_memory(&self, tenant: TenantId) -> ResponseMemory {
        let [_, reserved] = self.admission.empty_reservations(ResourceGroup::Etcd(tenant.0));
        ResponseMemory::new(reserved, self.response_bytes_max)
    }

    pub(super) async fn execute(
        &self,
        tenant: TenantId,
        request: Request,
    ) -> Result<(Response, Reservation)> {
        let attempt = |allowance| self.etcd.execute(tenant, request.clone(), allowance);
        self.response_memory(tenant).run(self.host.config.request_timeout, attempt).await
    }
}

pub(super) fn single_message(bytes: Bytes) -> MessageStream {
    stream::iter([Ok(bytes)]).boxed()
}

/// Returns the request of a call that has one.
pub(super) async fn unary_request(mut requests: MessageStream) -> Result<Bytes> {
    requests
        .next()
        .await
        .unwrap_or(Err(Error::new(Code::Internal as i32, "the call has no request")))
}

pub(super) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M> {
    M::decode(bytes)
        .map_err(|error| Error { code: Code::Internal.into(), message: error.to_string().into() })
}
