//! The calls for etcd's tenants on a store's main port: those of `forward`, `relay` and `leaders`, and those of admins.

use std::sync::Arc;

use axum::http::request::Parts;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use skerry_etcd::{Error, Result, TenantId};
use skerry_net::Peer;
use skerry_net::access_table::Access;
use skerry_net::admission::ResourceGroup;
use skerry_proto::etcdpb::{
    Command, ExecuteRequest, ForwardRequest, ForwardResponse, LocateRequest, Location, Reply,
    etcd_server,
};
use tonic::body::Body;
use tonic::codegen::BoxStream;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status, Streaming};

use super::call::{Session, decode};
use super::memory::ResponseMemory;
use super::relay::TENANT_HEADER;
use super::{EtcdService, STOPPED, to_status};

/// Counted for each forwarded command besides its bytes. So the tenant's share also bounds their number.
const COMMAND_OVERHEAD_BYTES: usize = 2 << 10;
const UNKNOWN_COMMAND: Error =
    Error::new(Code::InvalidArgument as i32, "skerry: this store does not know the command");

/// The service `etcdpb.Etcd`.
pub(crate) struct ForwardService(pub(crate) Arc<EtcdService>);

#[tonic::async_trait]
impl etcd_server::Etcd for ForwardService {
    async fn execute(&self, request: Request<ExecuteRequest>) -> tonic::Result<Response<Reply>> {
        let service = &self.0;
        let ExecuteRequest { tenant_id, command } = request.into_inner();
        let executing = async {
            let request = command.and_then(|it| it.request).ok_or(UNKNOWN_COMMAND)?;
            let tenant = TenantId(service.tenants.find(TenantId(tenant_id)).await?.id);
            service.execute(tenant, request).await
        };
        Ok(Response::new(Reply { response: Some(executing.await.map_err(to_status)?.0) }))
    }

    async fn forward(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> tonic::Result<Response<BoxStream<ForwardResponse>>> {
        let service = self.0.clone();
        service.leaders.stores.check_receiver(request.metadata())?;
        let requests = request.into_inner().take_until(service.stopped());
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
        // A limit here would let one tenant's slow commands hold up all others.
        let responses = responses.try_buffer_unordered(usize::MAX);
        Ok(Response::new(Box::pin(responses.chain(stream::iter([Err(to_status(STOPPED))])))))
    }

    async fn locate(&self, request: Request<LocateRequest>) -> tonic::Result<Response<Location>> {
        let leaders = &self.0.leaders;
        leaders.stores.check_receiver(request.metadata())?;
        let location = leaders.local_location(TenantId(request.get_ref().tenant_id));
        let led = location.filter(|location| location.leader == leaders.stores.identity.store_id);
        led.map(Response::new)
            .ok_or_else(|| Status::not_found("this store does not lead the tenant"))
    }
}

impl EtcdService {
    async fn execute_forwarded(&self, forwarded: ForwardRequest) -> Result<Bytes> {
        let ForwardRequest { tenant_id, command, reply_bytes_max, .. } = forwarded;
        let [mut received, reserved] =
            self.admission.empty_reservations(ResourceGroup::Etcd(tenant_id));
        if !received.try_resize(COMMAND_OVERHEAD_BYTES + command.len()) {
            return Err(Error::REFUSED);
        }
        let request = decode::<Command>(command)?.request.ok_or(UNKNOWN_COMMAND)?;
        let tenant = TenantId(tenant_id);
        let patience = self.host.config.request_timeout;
        self.tenants.find(tenant).await?;
        let memory =
            ResponseMemory::new(reserved, self.response_bytes_max.min(reply_bytes_max as usize));
        let executing = memory.run(patience, |allowance| {
            self.etcd.execute_locally(tenant, request.clone(), allowance)
        });
        let (response, _memory) = executing.await?;
        Ok(Reply { response: Some(response) }.encode_to_vec().into())
    }

    /// Serves a call of etcd's own API, if another store relays it.
    pub(crate) async fn serve_relayed(
        self: &Arc<Self>,
        peer: &Peer,
        head: &Parts,
        body: Body,
    ) -> tonic::Result<axum::http::Response<Body>> {
        let id = head.headers.get(TENANT_HEADER).and_then(|id| id.to_str().ok()?.parse().ok());
        let Some(tenant) = id.map(TenantId) else {
            let address = self.address.as_deref().unwrap_or("--etcd-addr, which is off here");
            return Err(Status::unimplemented(format!(
                "skerry: this is the port for TiKV's clients; etcd's API is at {address}"
            )));
        };
        peer.require(Access::Node)?;
        self.leaders.stores.check_receiver(&MetadataMap::from_headers(head.headers.clone()))?;
        let serving = async {
            self.tenants.find(tenant).await?;
            Arc::new(Session::relayed(self, peer, tenant))
                .open_call(self, head)?
                .serve_grpc(head, body)
                .await
        };
        serving.await.map_err(to_status)
    }
}
