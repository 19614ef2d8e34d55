//! One call of a tenant, from its admission to its last response. `methods` has what differs between calls.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::request::Parts;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, stream};
use prost::Message;
use skerry_etcd::{Error, Request, Response, Result, TenantId};
use skerry_net::Peer;
use skerry_net::admission::{
    AdmissionClient, AdmittedCall, GRPC_HEADER_BYTES, Reservation, ResourceGroup,
    UNACCOUNTED_BYTES_MAX,
};
use skerry_proto::etcdserverpb::ResponseHeader;
use skerry_proto::shape::Shape;
use tonic::Code;

use super::EtcdService;
use super::activity::TenantActivity;
use super::memory::ResponseMemory;
use crate::server::encoding::Encoding;

pub(super) const REQUIRE_LEADER_HEADER: &str = "hasleader";
const VERSION_HEADER: &str = "client-api-version";
const INVALID_VERSION: Error =
    Error::new(Code::InvalidArgument as i32, "etcdserver: invalid client api version");
/// Only a faulty store responds to one command with the response of another.
pub(super) const UNEXPECTED_RESPONSE: Error =
    Error::new(Code::Internal as i32, "skerry: the leader has sent another kind of response");

/// Encoded messages. Requests are bare, and each response has gRPC's header. Those of a watch may share an item,
/// and any large response spans several.
pub(super) type MessageStream = BoxStream<'static, Result<Bytes>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MethodKind {
    Unary,
    Stream,
    /// Watches, or may wait as long as a stream. Only a store with a replica serves it.
    NeedsReplica,
}

impl MethodKind {
    /// Returns `None` if `path` is no method of this port.
    pub(super) fn from_path(path: &str) -> Option<MethodKind> {
        Shape::for_method(path).filter(|_| skerry_proto::etcd::is_etcd_call(path))?;
        Some(match path {
            "/etcdserverpb.KV/RangeStream" | "/etcdserverpb.Lease/LeaseKeepAlive" => {
                MethodKind::Stream
            }
            "/etcdserverpb.Watch/Watch" => MethodKind::NeedsReplica,
            _ if path.starts_with("/v3") => MethodKind::NeedsReplica,
            _ => MethodKind::Unary,
        })
    }
}

/// What the calls of one tenant on one connection have in common.
pub(super) struct Session {
    pub(super) tenant: TenantId,
    pub(super) client: Arc<AdmissionClient>,
    pub(super) activity: Arc<TenantActivity>,
    pub(super) ip: IpAddr,
    /// The authority of the requests, if that has named the tenant.
    pub(super) authority: Option<String>,
    pub(super) is_relayed: bool,
}

impl Session {
    pub(super) fn relayed(service: &EtcdService, peer: &Peer, tenant: TenantId) -> Session {
        let client = peer.admission_client().for_resource_group(ResourceGroup::Etcd(tenant.0));
        let activity = service.activities.get_or_create(tenant);
        Session { tenant, client, activity, ip: peer.ip(), authority: None, is_relayed: true }
    }

    pub(super) fn open_call(
        self: Arc<Self>,
        service: &Arc<EtcdService>,
        head: &Parts,
    ) -> Result<EtcdCall> {
        let Parts { uri, headers, .. } = head;
        if headers.get(VERSION_HEADER).is_some_and(|it| str::from_utf8(it.as_bytes()).is_err()) {
            return Err(INVALID_VERSION);
        }
        let admitted = match MethodKind::from_path(uri.path()) {
            Some(MethodKind::Unary) => service.admission.admit(&self.client, uri, headers),
            _ => service.admission.admit_with_budget(
                &service.stream_budget,
                &self.client,
                uri,
                headers,
            ),
        };
        Ok(EtcdCall {
            admitted: admitted
                .or(Err(Error::TOO_MANY_REQUESTS))
                .inspect_err(|error| self.activity.record_call(error.code))?,
            requires_leader: headers.get(REQUIRE_LEADER_HEADER).is_some_and(|it| it == "true"),
            service: service.clone(),
            tenant: self.tenant,
            session: self,
        })
    }
}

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

    pub(super) async fn header(&self) -> Result<Option<ResponseHeader>> {
        match self.execute(Request::Status(Default::default())).await?.0 {
            Response::Status(status) => Ok(status.header),
            _ => Err(UNEXPECTED_RESPONSE),
        }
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

    pub(super) fn encode_response(&self, response: &Response, memory: Reservation) -> Bytes {
        match response {
            Response::Range(it) => self.encode(it, memory),
            Response::Put(it) => self.encode(it, memory),
            Response::DeleteRange(it) => self.encode(it, memory),
            Response::Txn(it) => self.encode(it, memory),
            Response::Compact(it) => self.encode(it, memory),
            Response::LeaseGrant(it) => self.encode(it, memory),
            Response::LeaseRevoke(it) => self.encode(it, memory),
            Response::LeaseKeepAlive(it) => self.encode(it, memory),
            Response::LeaseTimeToLive(it) => self.encode(it, memory),
            Response::LeaseLeases(it) => self.encode(it, memory),
            Response::Alarm(it) => self.encode(it, memory),
            Response::Status(it) => self.encode(it, memory),
            Response::Defragment(it) => self.encode(it, memory),
            Response::HashKv(it) => self.encode(it, memory),
            Response::Load(it) => self.encode(it, memory),
        }
    }

    /// Waits for memory that the call holds until the end of its response.
    pub(super) async fn reserve_buffer(&self, bytes: usize) -> Reservation {
        self.service
            .buffer_budget
            .empty_reservation(ResourceGroup::Etcd(self.tenant.0))
            .resize(bytes)
            .await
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

/// Returns the bytes before an uncompressed message of this length.
pub(super) fn grpc_header(length: usize) -> Vec<u8> {
    [&[0][..], &(length as u32).to_be_bytes()].concat()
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
