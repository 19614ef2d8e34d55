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
use skerry_proto::shape::Shape;
use skerry_security::admission::{
    Admitted, FREE_BYTES, HEADER_BYTES, Received, Requests, Reservation, Tenant,
};
use tonic::Code;
use tonic::body::Body;

use super::caller::Session;
use super::memory::Memory;
use super::methods::{Kind, refusal};
use super::watch::{OBSERVE_PATH, WATCH_PATH};
use super::{EtcdService, STOPPED, error_of, status_of};
use crate::server::encoding::Encoding;

/// A message may exceed the limit of a request by this much before gRPC itself refuses it, as in etcd.
const MESSAGE_BYTES_MORE: usize = 512 << 10;
/// How often a call that requires a leader looks for one.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Encoded messages. Requests are bare, and each response has gRPC's header. Those of a watch may share an item,
/// and any large response spans several.
pub(super) type Messages = BoxStream<'static, Result<Bytes>>;

#[derive(Clone)]
pub(super) struct Call {
    pub(super) service: Arc<EtcdService>,
    pub(super) tenant: TenantId,
    pub(super) session: Arc<Session>,
    pub(super) admitted: Arc<Admitted>,
    /// The client would rather fail than wait at a member without a leader.
    pub(super) needs_leader: bool,
}

impl Call {
    pub(super) async fn serve_grpc(
        self,
        head: &Parts,
        body: Body,
    ) -> Result<axum::http::Response<Body>> {
        let path = head.uri.path();
        let requests = self.requests(path, &head.headers, body)?;
        let bare = |message: tonic::Result<Received>| message.map(|it| it.bytes).map_err(error_of);
        let requests = match requests.is_stream() {
            true => requests.all().map(bare).boxed(),
            false => requests.only().map(bare).into_stream().boxed(),
        };
        Ok(Encoding::PLAIN.response(self.serve(path, requests).await?.map_err(status_of)))
    }

    pub(super) fn requests(&self, path: &str, headers: &HeaderMap, body: Body) -> Result<Requests> {
        let shape = Shape::of(path).ok_or_else(|| refusal(path))?;
        let bytes_max = self.service.host.config.request_bytes_max + MESSAGE_BYTES_MORE;
        Ok(Requests::new(&self.admitted, shape, headers, body).limited_like_etcd(bytes_max))
    }

    /// Serves the gRPC method at `path`, and counts the call.
    pub(super) async fn serve(self, path: &str, requests: Messages) -> Result<Messages> {
        let kind = Kind::of(path).ok_or_else(|| refusal(path))?;
        let (activity, runtime) = (&self.session.activity, &self.service.host.runtime);
        let began = runtime.now();
        let serving = pin!(async {
            if self.needs_leader && self.service.is_leaderless(self.tenant) {
                Box::pin(self.wait_for_leader()).await?;
            }
            match kind {
                Kind::Unary => self.unary(path, only(requests).await?).await,
                // Boxed, so that the futures of unary calls need no space for it.
                _ => Box::pin(self.open_stream(kind, path, requests)).await,
            }
        });
        let responses = self.admitted.time().run(serving).await;
        let code = responses.as_ref().map_or_else(|error| error.code, |_| 0);
        activity.count(code);
        let method = path.rsplit('/').next().unwrap_or_default();
        self.service.metrics.rpc_answered(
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

    async fn open_stream(&self, kind: Kind, path: &str, requests: Messages) -> Result<Messages> {
        let end = Box::pin(self.session.activity.end(self.needs_leader));
        // `end` sees only later changes.
        self.service.record(self.tenant)?;
        if *self.service.stopping.borrow() {
            return Err(STOPPED);
        }
        if [WATCH_PATH, OBSERVE_PATH].contains(&path) {
            self.admitted.mark_as_watch();
        }
        let relay = if kind == Kind::AtReplica { self.relay(path).await? } else { None };
        let responses = match relay {
            Some(relay) => relay.serve(requests),
            None => self.clone().stream(path, requests)?,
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
    pub(super) async fn send(&self, message: &impl Message) -> Bytes {
        let memory =
            self.admitted.response_memory().resized(HEADER_BYTES + message.encoded_len()).await;
        self.admitted.outgoing(Encoding::PLAIN.encode(message), memory)
    }

    /// Encodes a response that was built within `memory`.
    pub(super) fn encode(&self, message: &impl Message, mut memory: Reservation) -> Bytes {
        let bytes = Encoding::PLAIN.encode(message);
        // It nearly always shrinks. The command is done, so its response is sent in any case.
        let _resized = memory.try_resize(if bytes.len() > FREE_BYTES { bytes.len() } else { 0 });
        self.admitted.outgoing(bytes, memory)
    }
}

impl EtcdService {
    pub(super) fn memory(&self, tenant: TenantId) -> Memory {
        let [_, reserved] = self.admission.memory_of(Tenant::Etcd(tenant.0));
        Memory::new(reserved, self.response_bytes_max)
    }

    pub(super) async fn execute(
        &self,
        tenant: TenantId,
        request: Request,
    ) -> Result<(Response, Reservation)> {
        let attempt = |allowance| self.etcd.execute(tenant, request.clone(), allowance);
        self.memory(tenant).run(self.host.config.request_timeout, attempt).await
    }
}

pub(super) fn single(bytes: Bytes) -> Messages {
    stream::iter([Ok(bytes)]).boxed()
}

/// Returns the request of a call that has one.
pub(super) async fn only(mut requests: Messages) -> Result<Bytes> {
    requests
        .next()
        .await
        .unwrap_or(Err(Error::new(Code::Internal as i32, "the call has no request")))
}

pub(super) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M> {
    M::decode(bytes)
        .map_err(|error| Error { code: Code::Internal.into(), message: error.to_string().into() })
}
