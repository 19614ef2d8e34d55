//! The member list and key-value API of PD's embedded etcd, which clients expect at PD's address.
//!
//! A transactional client reads the member list when it is created. If it predates GetGCState, it reads the safe point
//! from etcd every ten seconds, so that it can abort reads that are too old. Every Go client looks up a router service
//! at startup through PD's `meta_storagepb`, and retries for five seconds if that call fails.

use futures_util::stream;
use skerry_proto::etcdserverpb::cluster_server::Cluster;
use skerry_proto::etcdserverpb::kv_server::Kv;
use skerry_proto::etcdserverpb::request_op::Request as Operation;
use skerry_proto::etcdserverpb::response_op::Response as OperationResponse;
use skerry_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, Member, MemberListRequest, MemberListResponse,
    PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest,
    TxnResponse,
};
use skerry_proto::meta_storagepb::meta_storage_server::MetaStorage;
use skerry_proto::meta_storagepb::{self, GetRequest, GetResponse, WatchRequest, WatchResponse};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::reply::{Reply, Service, stopping_status};
use crate::error::Error;
use crate::leader_state::LeaderState;
use crate::leader_state::members::MemberStatus;

/// The revision of the meta storage, which is always empty.
const REVISION: i64 = 1;

/// Returns a message that points an etcd client to the right port. The scheduler has etcd's usual port, so etcd's tools
/// connect to it by default. Only the leader knows the stores, so only it can name an address.
pub(super) fn wrong_port_hint(leader_state: Option<&LeaderState>) -> String {
    let address = leader_state.and_then(|state| {
        let cluster = state.cluster();
        let stores = cluster.placement.registered_stores();
        stores.map(|record| record.store.etcd_address.clone()).find(|address| !address.is_empty())
    });
    let address = address.as_deref().unwrap_or("the --etcd-addr of any store, usually port 20200");
    format!("this is the port of Skerry's scheduler; etcd's API is at {address}")
}

impl Service {
    fn etcd_header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.leader_state.cluster_id.get(),
            member_id: self.leader_state.group().map_or(1, |(group, _)| group.member_id),
            revision: self.leader_state.cluster().etcd_revision(),
            raft_term: self.leader_state.group().map_or(1, |(_, term)| term.get()),
        })
    }

    /// Converts `error` to a status. A request that the scheduler does not support may be meant for a real etcd, so
    /// its status names the right port.
    fn status_with_hint(&self, error: Error) -> Status {
        if !matches!(error, Error::Malformed(_)) {
            return error.into();
        }

        let hint = wrong_port_hint(Some(&self.leader_state));
        Status::invalid_argument(format!("{error} ({hint})"))
    }

    async fn run_txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let result = self.leader_state.decide(|cluster, now| cluster.etcd_txn(&request, now)).await;
        let response = result.map_err(|error| self.status_with_hint(error))?;
        Ok(TxnResponse { header: self.etcd_header(), ..response })
    }

    /// Runs one operation as a transaction and returns its response.
    async fn run_operation(
        &self,
        operation: Operation,
    ) -> Result<Option<OperationResponse>, Status> {
        let success = vec![RequestOp { request: Some(operation) }];
        let response = self.run_txn(TxnRequest { success, ..TxnRequest::default() }).await?;
        Ok(response.responses.into_iter().next().and_then(|operation| operation.response))
    }
}

#[tonic::async_trait]
impl Cluster for Service {
    async fn member_list(&self, _: Request<MemberListRequest>) -> Reply<MemberListResponse> {
        let mut members = Vec::new();
        for MemberStatus { member, is_voter, .. } in self.leader_state.members(&self.address) {
            members.push(Member {
                id: member.member_id,
                name: member.name,
                peer_ur_ls: member.peer_urls,
                client_ur_ls: member.client_urls,
                is_learner: !is_voter,
            });
        }
        Ok(Response::new(MemberListResponse { header: self.etcd_header(), members }))
    }
}

#[tonic::async_trait]
impl Kv for Service {
    async fn range(&self, request: Request<RangeRequest>) -> Reply<RangeResponse> {
        let result = self.leader_state.cluster().etcd_range(request.get_ref());
        let response = result.map_err(|error| self.status_with_hint(error))?;
        Ok(Response::new(RangeResponse { header: self.etcd_header(), ..response }))
    }

    async fn put(&self, request: Request<PutRequest>) -> Reply<PutResponse> {
        match self.run_operation(Operation::RequestPut(request.into_inner())).await? {
            Some(OperationResponse::ResponsePut(response)) => {
                Ok(Response::new(PutResponse { header: self.etcd_header(), ..response }))
            }
            _ => Err(Status::internal("unexpected response type for a put")),
        }
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Reply<DeleteRangeResponse> {
        match self.run_operation(Operation::RequestDeleteRange(request.into_inner())).await? {
            Some(OperationResponse::ResponseDeleteRange(response)) => {
                Ok(Response::new(DeleteRangeResponse { header: self.etcd_header(), ..response }))
            }
            _ => Err(Status::internal("unexpected response type for a delete")),
        }
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Reply<TxnResponse> {
        self.run_txn(request.into_inner()).await.map(Response::new)
    }
}

#[tonic::async_trait]
impl MetaStorage for Service {
    async fn get(&self, _: Request<GetRequest>) -> Reply<GetResponse> {
        let cluster_id = self.leader_state.cluster_id.get();
        let header = Some(meta_storagepb::ResponseHeader { cluster_id, revision: REVISION });
        Ok(Response::new(GetResponse { header, ..GetResponse::default() }))
    }

    /// There are no keys, so the stream is silent until the scheduler stops.
    async fn watch(&self, _: Request<WatchRequest>) -> Reply<BoxStream<WatchResponse>> {
        let mut stop = self.leader_state.stop.subscribe();
        let on_stop = async move {
            // An error means that the server is gone, which is a stop as well.
            let _ = stop.wait_for(|stop| *stop).await;
            Err(stopping_status())
        };
        Ok(Response::new(Box::pin(stream::once(on_stop))))
    }
}
