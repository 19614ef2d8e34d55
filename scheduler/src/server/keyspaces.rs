//! `keyspacepb.Keyspace`: maps keyspace names to ids. Clients of API version 2 look up their keyspace once, at startup.
//! Tools also enable and disable keyspaces here.

use skerry_proto::keyspacepb::keyspace_server::Keyspace;
use skerry_proto::keyspacepb::{
    GetAllKeyspacesRequest, GetAllKeyspacesResponse, KeyspaceState, LoadKeyspaceByIdRequest,
    LoadKeyspaceRequest, LoadKeyspaceResponse, UpdateKeyspaceStateRequest,
    UpdateKeyspaceStateResponse,
};
use tonic::Request;

use super::reply::{Reply, Service};
use crate::Error;

#[tonic::async_trait]
impl Keyspace for Service {
    async fn load_keyspace(
        &self,
        request: Request<LoadKeyspaceRequest>,
    ) -> Reply<LoadKeyspaceResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;
        let result = self.leader_state.cluster().keyspace_by_name(&request.name);
        self.reply(result, |header, keyspace| LoadKeyspaceResponse { header, keyspace })
    }

    async fn load_keyspace_by_id(
        &self,
        request: Request<LoadKeyspaceByIdRequest>,
    ) -> Reply<LoadKeyspaceResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;
        let result = self.leader_state.cluster().keyspace_by_id(request.id.unwrap_or_default());
        self.reply(result, |header, keyspace| LoadKeyspaceResponse { header, keyspace })
    }

    async fn update_keyspace_state(
        &self,
        request: Request<UpdateKeyspaceStateRequest>,
    ) -> Reply<UpdateKeyspaceStateResponse> {
        let UpdateKeyspaceStateRequest { header, id, state } = request.into_inner();
        self.check_cluster_id(header.as_ref())?;

        let decision = self.leader_state.decide(|cluster, now| {
            let state = KeyspaceState::try_from(state)
                .map_err(|_| Error::InvalidValue(format!("unknown keyspace state {state}")))?;
            let name = cluster.keyspace_by_id(id.unwrap_or_default())?.name;
            cluster.backups().check_not_standby()?;
            cluster.set_keyspace_state(&name, state, now)
        });
        self.reply(decision.await, |header, keyspace| UpdateKeyspaceStateResponse {
            header,
            keyspace,
        })
    }

    async fn get_all_keyspaces(
        &self,
        request: Request<GetAllKeyspacesRequest>,
    ) -> Reply<GetAllKeyspacesResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;
        let start = request.start_id.unwrap_or_default();
        let result = self.leader_state.cluster().keyspaces(start, request.limit);
        self.reply(result, |header, keyspaces| GetAllKeyspacesResponse {
            header,
            keyspaces: keyspaces.unwrap_or_default(),
        })
    }
}
