//! The context of one call to etcd's API, and the operations that all methods share.
//!
//! A [`Session`] admits a request and returns an [`EtcdCall`], which executes commands and encodes responses within the
//! tenant's share of memory. `methods` dispatches the call by its method.

use std::net::IpAddr;
use std::sync::Arc;

use axum::http::request::Parts;
use bytes::Bytes;
use prost::Message;
use skerry_etcd::auth::TRUSTED;
use skerry_etcd::host::MemoryAllowance;
use skerry_etcd::{Credentials, Error, Request, Response, Result, TenantId};
use skerry_net::Peer;
use skerry_net::admission::{
    AdmissionClient, AdmittedCall, GRPC_HEADER_BYTES, Holder, Reservation, ResourceGroup,
    UNACCOUNTED_BYTES_MAX,
};
use skerry_net::calls::{self, Access, EtcdKind};
use skerry_proto::etcdserverpb::{DefragmentResponse, ResponseHeader};
use skerry_proto::method::EtcdMethod;
use skerry_storage::account::RequestAccount;
use tonic::Code;

use super::EtcdService;
use super::activity::TenantActivity;
use super::logins::TenantLogins;
use super::memory;
use crate::server::encoding::Encoding;

/// etcd's clients set this header to `true` for a call that must fail if the member has no leader.
pub(super) const REQUIRE_LEADER_HEADER: &str = "hasleader";
const VERSION_HEADER: &str = "client-api-version";
const INVALID_VERSION: Error =
    Error::new(Code::InvalidArgument as i32, "etcdserver: invalid client api version");
/// The response does not match the type of the command, which only a faulty store can cause.
pub(super) const UNEXPECTED_RESPONSE: Error =
    Error::new(Code::Internal as i32, "skerry: unexpected response type from the leader");

/// The state that the calls of one user on one connection share.
pub(super) struct Session {
    pub(super) tenant: TenantId,
    client: Arc<AdmissionClient>,
    pub(super) activity: Arc<TenantActivity>,
    pub(super) ip: IpAddr,
    /// The HTTP authority (host and port) of the requests, if it was used to select the tenant.
    pub(super) authority: Option<String>,
    /// Whether the client's certificate leads to this tenant at every store's etcd address.
    pub(super) is_tenant_in_certificate: bool,
    /// Whether the calls come from another store. Such calls are never relayed a second time.
    pub(super) is_relayed: bool,
    /// The name in the client's certificate, or empty. It is the user of a call that has no token.
    pub(super) common_name: Bytes,
    /// Whether the client has the certificate of an admin of the cluster.
    pub(super) is_admin: bool,
    /// Whether the client may use the tenant only while authentication is enabled.
    pub(super) requires_auth: bool,
    pub(super) logins: Arc<TenantLogins>,
}

impl Session {
    /// Creates the session of a client that is connected to this store's etcd port. `client` pays for its calls.
    pub(super) fn direct(
        service: &EtcdService,
        peer: &Peer,
        client: Arc<AdmissionClient>,
        tenant: TenantId,
        authority: Option<&str>,
    ) -> Session {
        Session {
            tenant,
            client,
            activity: service.activities.get_or_create(tenant),
            ip: peer.ip(),
            authority: authority.map(String::from),
            is_tenant_in_certificate: peer.is_etcd_tenant_in_certificate(),
            is_relayed: false,
            common_name: peer.etcd_user().unwrap_or_default().to_string().into(),
            is_admin: peer.has_certificate() && peer.has_access(Access::Admin),
            requires_auth: peer.is_anonymous(),
            logins: service.logins.for_tenant(tenant),
        }
    }

    /// Creates the session of a call that another store has relayed.
    pub(super) fn relayed(
        service: &EtcdService,
        peer: &Peer,
        tenant: TenantId,
        user: u64,
    ) -> Session {
        let client = peer.admission_client().for_etcd_user(tenant.0, user);
        Session { is_relayed: true, ..Session::direct(service, peer, client, tenant, None) }
    }

    /// Admits a request. Streams and long-waiting calls count against a separate budget from unary calls. `method` is
    /// `None` for a request that names no method of etcd's API.
    pub(super) fn open_call(
        self: Arc<Self>,
        service: &Arc<EtcdService>,
        method: Option<EtcdMethod>,
        head: &Parts,
    ) -> Result<EtcdCall> {
        let Parts { uri, headers, .. } = head;
        if headers
            .get(VERSION_HEADER)
            .is_some_and(|value| str::from_utf8(value.as_bytes()).is_err())
        {
            return Err(INVALID_VERSION);
        }

        let kind = method.map(|method| calls::etcd_call(method).kind);
        let is_authenticated = self.client.holder().group == ResourceGroup::Etcd(self.tenant.0);
        let admitted = match kind {
            _ if !is_authenticated => service.unauthenticated.admit(&self.client, uri, headers),
            Some(EtcdKind::Unary) => service.admission.admit(&self.client, uri, headers),
            _ => service.admission.admit_with_budget(
                &service.stream_budget,
                &self.client,
                uri,
                headers,
            ),
        };

        // A relayed call is counted by the store that its client is connected to.
        if let Some(method) = method
            && !self.is_relayed
        {
            let version = headers.get(VERSION_HEADER).map(|value| value.as_bytes());
            self.activity.metrics.record_start(method, version.unwrap_or_default());
            if admitted.is_err() {
                self.activity.metrics.record_end(method, Code::ResourceExhausted as i32);
            }
        }

        let admitted = admitted
            .or(Err(Error::TOO_MANY_REQUESTS))
            .inspect_err(|error| self.activity.record_call(error.code))?;

        Ok(EtcdCall {
            credentials: self.credentials(headers)?,
            admitted,
            requires_leader: headers
                .get(REQUIRE_LEADER_HEADER)
                .is_some_and(|value| value == "true"),
            service: service.clone(),
            tenant: self.tenant,
            session: self,
        })
    }
}

/// An admitted call of one tenant.
#[derive(Clone)]
pub(super) struct EtcdCall {
    pub(super) service: Arc<EtcdService>,
    pub(super) tenant: TenantId,
    pub(super) session: Arc<Session>,
    pub(super) credentials: Credentials,
    /// The handle through which the call reserves memory and CPU time.
    pub(super) admitted: Arc<AdmittedCall>,
    /// Whether the client prefers an error to waiting while this member has no leader.
    pub(super) requires_leader: bool,
}

impl EtcdCall {
    /// Executes a command, and returns its response with the memory reserved for it.
    pub(super) async fn execute(&self, request: Request) -> Result<(Response, Reservation)> {
        // For these two requests, etcd reports a missing leader instead of a timeout.
        let reports_no_leader =
            matches!(request, Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_));
        match self.execute_as(&self.credentials, request).await {
            Err(error) if reports_no_leader => Err(self.explain_timeout(error)),
            result => {
                result.inspect(|_| self.session.logins.confirm_token(&self.credentials.token))
            }
        }
    }

    /// Executes a command on the store's own behalf, whatever the caller's permissions.
    pub(super) async fn execute_trusted(
        &self,
        request: Request,
    ) -> Result<(Response, Reservation)> {
        self.execute_as(&TRUSTED, request).await
    }

    /// Executes a command with `credentials`, within this call's share of memory.
    pub(super) fn execute_as(
        &self,
        credentials: &Credentials,
        request: Request,
    ) -> impl Future<Output = Result<(Response, Reservation)>> {
        self.service.execute(self.admitted.holder(), self.tenant, credentials, request)
    }

    /// Replaces a timeout with [`Error::NO_LEADER`] if the tenant has no leader.
    pub(super) fn explain_timeout(&self, error: Error) -> Error {
        let lacks_leader = error == Error::TIMEOUT && self.service.is_leaderless(self.tenant);
        if lacks_leader { Error::NO_LEADER } else { error }
    }

    /// Returns a current response header, for a method that executes no command of its own.
    pub(super) async fn header(&self) -> Result<Option<ResponseHeader>> {
        let (response, _) = self.execute(Request::Status(Default::default())).await?;
        match response {
            Response::Status(status) => Ok(status.header),
            _ => Err(UNEXPECTED_RESPONSE),
        }
    }

    /// Waits until memory is reserved for a response, and then encodes it.
    pub(super) async fn reserve_and_encode(&self, message: &impl Message) -> Bytes {
        let memory =
            self.admitted.response_memory().resize(GRPC_HEADER_BYTES + message.encoded_len()).await;
        self.admitted.track_outgoing(Encoding::PLAIN.encode(message), memory)
    }

    /// Encodes a response that was built within `memory`.
    pub(super) fn encode(&self, message: &impl Message, mut memory: Reservation) -> Bytes {
        let bytes = Encoding::PLAIN.encode(message);
        let accounted_bytes = if bytes.len() > UNACCOUNTED_BYTES_MAX { bytes.len() } else { 0 };

        // The reservation nearly always shrinks. If it cannot grow, the response is still sent, because the command has
        // already run.
        memory.resize_best_effort(accounted_bytes);
        self.admitted.track_outgoing(bytes, memory)
    }

    /// Encodes the etcd message inside `response`, which was built within `memory`.
    pub(super) fn encode_response(&self, response: &Response, memory: Reservation) -> Bytes {
        match response {
            Response::Range(message) => self.encode(message, memory),
            Response::Put(message) => self.encode(message, memory),
            Response::DeleteRange(message) => self.encode(message, memory),
            Response::Txn(message) => self.encode(message, memory),
            Response::Compact(message) => self.encode(message, memory),
            Response::LeaseGrant(message) => self.encode(message, memory),
            Response::LeaseRevoke(message) => self.encode(message, memory),
            Response::LeaseKeepAlive(message) => self.encode(message, memory),
            Response::LeaseTimeToLive(message) => self.encode(message, memory),
            Response::LeaseLeases(message) => self.encode(message, memory),
            Response::Alarm(message) => self.encode(message, memory),
            Response::Status(message) => self.encode(message, memory),
            // etcd sends no header here.
            Response::Defragment(_) => self.encode(&DefragmentResponse::default(), memory),
            Response::HashKv(message) => self.encode(message, memory),
            Response::Load(message) | Response::LeaseHandover(message) => {
                self.encode(message, memory)
            }
            Response::Auth(message) => self.encode(message, memory),
        }
    }

    /// Waits for memory that the call holds until the end of its response.
    pub(super) async fn reserve_buffer(&self, bytes: usize) -> Reservation {
        self.service
            .buffer_budget
            .empty_reservation(self.admitted.holder().clone())
            .resize(bytes)
            .await
    }
}

impl EtcdService {
    /// Returns an empty reservation for building a response, which can grow within the holder's share.
    fn response_memory(&self, holder: &Holder) -> Reservation {
        let [_, memory] = self.admission.empty_reservations(holder.clone());
        memory
    }

    /// Opens the account of a response whose command is not retried.
    pub(super) fn response_account(&self, holder: &Holder) -> RequestAccount {
        memory::open_account(self.response_memory(holder), self.response_bytes_max)
    }

    /// Runs a command with [`memory::run`], within the holder's share.
    pub(super) fn run_with_memory<T, F: Future<Output = Result<T>>>(
        &self,
        holder: &Holder,
        attempt: impl Fn(MemoryAllowance) -> F,
    ) -> impl Future<Output = Result<(T, Reservation)>> {
        let timeout = self.host.config.request_timeout;
        memory::run(self.response_memory(holder), self.response_bytes_max, timeout, attempt)
    }

    /// Executes a command, retrying if it has to wait for memory. Returns the response with its reservation.
    pub(super) async fn execute(
        &self,
        holder: &Holder,
        tenant: TenantId,
        credentials: &Credentials,
        request: Request,
    ) -> Result<(Response, Reservation)> {
        let attempt =
            |allowance| self.etcd.execute(tenant, credentials, request.clone(), allowance);
        self.run_with_memory(holder, attempt).await
    }
}

/// Returns the error for an unsupported method, which tells the user what to use instead.
pub(super) fn unsupported_method(path: &str) -> Error {
    let message = match path
        .strip_prefix("/etcdserverpb.")
        .and_then(|method| method.split_once('/'))
    {
        Some(("Cluster", _)) => {
            "skerry: the scheduler chooses the members; add a store with `skerry server`, or remove one with \
             `skerry ctl store`"
        }
        Some(("Maintenance", "Downgrade")) => {
            "skerry: versions belong to the whole cluster; see `skerry ctl upgrade`"
        }
        _ => {
            "skerry: etcd's API has no such method; TiKV's clients and `skerry ctl` use the scheduler's port"
        }
    };
    Error::new(Code::Unimplemented as i32, message)
}
