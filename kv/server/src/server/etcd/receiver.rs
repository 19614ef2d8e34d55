//! Handles the etcd traffic on a store's main port: forwarded commands, relayed calls and leader lookups from other
//! stores, and commands from admins.

use std::sync::Arc;

use axum::http::request::Parts;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use skerry_etcd::auth::{TRUSTED, claimed_user};
use skerry_etcd::{Error, Result, TenantId};
use skerry_net::Peer;
use skerry_net::admission::{Holder, ResourceGroup};
use skerry_net::calls::Access;
use skerry_proto::etcdpb::{
    Command, ExecuteRequest, ForwardRequest, ForwardResponse, LocateRequest, Location, Reply,
    etcd_server,
};
use skerry_proto::method::EtcdMethod;
use tonic::body::Body;
use tonic::codegen::BoxStream;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status, Streaming};

use super::call::Session;
use super::messages::decode;
use super::relay::{TENANT_HEADER, USER_HEADER};
use super::{EtcdService, STOPPED, memory, to_status};

/// The memory charged for each forwarded command on top of its size, so that a tenant's share also limits the number of
/// its commands.
const COMMAND_OVERHEAD_BYTES: usize = 2 << 10;
const UNKNOWN_COMMAND: Error =
    Error::new(Code::InvalidArgument as i32, "skerry: this store does not know the command");

/// Implements the internal gRPC service `etcdpb.Etcd`.
pub(crate) struct ForwardService(pub(crate) Arc<EtcdService>);

#[tonic::async_trait]
impl etcd_server::Etcd for ForwardService {
    /// Executes an admin's command for the tenant with the given id.
    async fn execute(&self, request: Request<ExecuteRequest>) -> tonic::Result<Response<Reply>> {
        let service = &self.0;
        let ExecuteRequest { tenant_id, command } = request.into_inner();
        let executing = async {
            let request = command.and_then(|command| command.request).ok_or(UNKNOWN_COMMAND)?;
            let tenant = TenantId(service.tenants.find(TenantId(tenant_id)).await?.id);
            service.execute(&ResourceGroup::Etcd(tenant.0).into(), tenant, &TRUSTED, request).await
        };

        let (response, _memory) = executing.await.map_err(to_status)?;
        Ok(Response::new(Reply { response: Some(response) }))
    }

    /// Executes the commands that another store forwards, concurrently, and responds to each as it finishes.
    async fn forward(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> tonic::Result<Response<BoxStream<ForwardResponse>>> {
        let service = self.0.clone();
        service.leaders.stores.check_receiver(request.metadata())?;

        let requests = request.into_inner().take_until(service.shutdown_begun());
        let responses = requests.map_ok(move |request| {
            let service = service.clone();
            let id = request.id;
            async move {
                Ok(match service.execute_forwarded(request).await {
                    Ok(reply) => ForwardResponse { id, reply, ..Default::default() },
                    Err(Error { code, message }) => {
                        ForwardResponse { id, code, message: message.into(), reply: Bytes::new() }
                    }
                })
            }
        });

        // Concurrency is unlimited, because a limit would let one tenant's slow commands delay all other tenants.
        let responses = responses.try_buffer_unordered(usize::MAX);
        // `STOPPED` follows the last response, so the sender knows that its remaining commands have not run.
        Ok(Response::new(Box::pin(responses.chain(stream::iter([Err(to_status(STOPPED))])))))
    }

    /// Returns a tenant's location if this store is its leader.
    async fn locate(&self, request: Request<LocateRequest>) -> tonic::Result<Response<Location>> {
        let leaders = &self.0.leaders;
        leaders.stores.check_receiver(request.metadata())?;

        let location = leaders.local_location(TenantId(request.get_ref().tenant_id));
        match location {
            Some(location) if location.leader == leaders.stores.identity.store_id => {
                Ok(Response::new(location))
            }
            _ => Err(Status::not_found("this store does not lead the tenant")),
        }
    }
}

impl EtcdService {
    /// Executes a forwarded command without forwarding it again, and returns the encoded reply.
    async fn execute_forwarded(&self, forwarded: ForwardRequest) -> Result<Bytes> {
        let ForwardRequest { tenant_id, command, reply_bytes_max, credentials, .. } = forwarded;
        let credentials = credentials.unwrap_or_default();
        // The token is not checked yet. A forged one holds another user's memory only until the command is refused.
        let user = claimed_user(&credentials.token, &credentials.common_name).into();
        let holder = Holder { user, ..ResourceGroup::Etcd(tenant_id).into() };
        let [mut request_memory, reply_memory] = self.admission.empty_reservations(holder);
        if !request_memory.resize_or_reclaim(COMMAND_OVERHEAD_BYTES + command.len()) {
            return Err(Error::REFUSED);
        }

        let request = decode::<Command>(command)?.request.ok_or(UNKNOWN_COMMAND)?;
        let tenant = TenantId(tenant_id);
        let timeout = self.host.config.request_timeout;
        self.tenants.find(tenant).await?;

        let bytes_max = self.response_bytes_max.min(reply_bytes_max as usize);
        let executing = memory::run(reply_memory, bytes_max, timeout, |allowance| {
            self.etcd.execute_locally(tenant, &credentials, request.clone(), allowance)
        });
        let (response, _memory) = executing.await?;
        Ok(Reply { response: Some(response) }.encode_to_vec().into())
    }

    /// Serves a call of etcd's public API that another store has relayed. A client that has connected to the main port
    /// by mistake gets an error with the address of the etcd port.
    pub(crate) async fn serve_relayed(
        self: &Arc<Self>,
        peer: &Peer,
        head: &Parts,
        body: Body,
    ) -> tonic::Result<axum::http::Response<Body>> {
        let id = head.headers.get(TENANT_HEADER).and_then(|id| id.to_str().ok()?.parse().ok());
        let Some(tenant) = id.map(TenantId) else {
            let address = match self.addresses.etcd_address.as_str() {
                "" => "--etcd-addr, which is off here",
                address => address,
            };
            return Err(Status::unimplemented(format!(
                "skerry: this is the port for TiKV's clients; etcd's API is at {address}"
            )));
        };

        // The header can name any tenant, so ordinary clients must not be able to use it.
        peer.require(Access::Node)?;
        self.leaders.stores.check_receiver(&MetadataMap::from_headers(head.headers.clone()))?;

        let method = EtcdMethod::from_path(head.uri.path());
        // A store of version 0.2.0 names no user.
        let user = head.headers.get(USER_HEADER).and_then(|id| id.to_str().ok()?.parse().ok());
        let serving = async {
            self.tenants.find(tenant).await?;
            let call = Arc::new(Session::relayed(self, peer, tenant, user.unwrap_or(0)))
                .open_call(self, method, head)?;
            call.serve_grpc(method, head, body).await
        };
        serving.await.map_err(to_status)
    }
}
