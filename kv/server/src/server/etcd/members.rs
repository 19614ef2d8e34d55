//! Serves MemberList and MoveLeader. A tenant's etcd members are the stores that hold its voters, and a member's id is
//! its store id.

use std::time::Duration;

use skerry_etcd::{Error, Request, Result};
use skerry_proto::etcdserverpb::{
    Member, MemberListRequest, MemberListResponse, MoveLeaderRequest, MoveLeaderResponse,
    RangeRequest,
};
use skerry_proto::metapb::Store;
use skerry_proto::types::StoreId;
use tonic::Code;

use super::call::EtcdCall;
use crate::config::address::{host_of, is_loopback, port_of};

const NOT_LEADER: Error = Error::new(Code::FailedPrecondition as i32, "etcdserver: not leader");
const BAD_TRANSFEREE: Error =
    Error::new(Code::FailedPrecondition as i32, "etcdserver: bad leader transferee");
/// How often a leader transfer is requested again. A leader refuses to transfer to a follower that lags.
const TRANSFER_INTERVAL: Duration = Duration::from_millis(100);

impl EtcdCall {
    /// Lists the tenant's members, with client URLs at which this caller reaches the same tenant.
    pub(super) async fn member_list(
        &self,
        request: MemberListRequest,
    ) -> Result<MemberListResponse> {
        if request.linearizable {
            let read = RangeRequest { key: "\0".into(), count_only: true, ..Default::default() };
            self.execute_trusted(Request::Range(read)).await?;
        }

        let service = &self.service;
        let header = self.header().await?;
        let mut ids = service.leaders.locate(self.tenant).await.voters;
        let stores = service.leaders.stores.list().await;
        let local_id = service.host.store_id.get();
        let record = service.tenant_record(self.tenant)?;

        let to_url = |address: &str| format!("{}://{address}", service.scheme);
        let to_member = |&id: &u64| {
            let store = stores.iter().find(|store| store.id == id);
            let addresses = if id == local_id { Some(&service.addresses) } else { store };
            let client_url = addresses
                .and_then(|store| self.address_for_caller(store, &record.name))
                .map(|address| to_url(&address));
            let peer_url = store.map(|store| to_url(&store.address));
            Member {
                id,
                name: format!("store-{id}"),
                peer_ur_ls: peer_url.into_iter().collect(),
                client_ur_ls: client_url.into_iter().collect(),
                is_learner: false,
            }
        };

        // Clients replace their endpoints with this list, so at least one member must have a client URL.
        if ids.iter().all(|id| to_member(id).client_ur_ls.is_empty()) {
            ids.push(local_id);
        }
        ids.sort_unstable();
        Ok(MemberListResponse { header, members: ids.iter().map(to_member).collect() })
    }

    /// Returns the address at which this caller reaches `tenant` on `store`, if there is one. A caller that selected
    /// its tenant by a host name or by a port must keep doing so, because other addresses lead to other tenants.
    fn address_for_caller(&self, store: &Store, tenant: &str) -> Option<String> {
        let shared = Some(&store.etcd_address).filter(|address| !address.is_empty());
        let address = match (&self.session.authority, shared) {
            (_, Some(shared)) if self.session.is_tenant_in_certificate => shared.clone(),
            (Some(authority), Some(shared)) if is_loopback(host_of(shared)) => {
                format!("{}:{}", host_of(authority), port_of(shared))
            }
            (Some(authority), Some(_)) => authority.clone(),
            _ => store.etcd_address_of(tenant)?.clone(),
        };
        Some(address)
    }

    /// Transfers leadership to another voter, and waits until that voter leads. Only the leader accepts this call.
    pub(super) async fn move_leader(
        &self,
        request: MoveLeaderRequest,
    ) -> Result<MoveLeaderResponse> {
        self.require_root().await?;

        let host = &self.service.host;
        let target = StoreId::new(request.target_id);
        let region = self.service.leaders.replicas.region(self.tenant);
        let region = region.filter(|_| host.is_leader(self.tenant)).ok_or(NOT_LEADER)?;
        let from = *region.peer_on_store(host.store_id).ok_or(NOT_LEADER)?;
        let to = *region
            .peer_on_store(target)
            .filter(|peer| !peer.is_learner())
            .ok_or(BAD_TRANSFEREE)?;

        let transfer = async {
            while host.replicas.status(self.tenant).and_then(|status| status.leader) != Some(target)
            {
                self.service.reporter.transfer_leader(&region, from, to);
                tokio::time::sleep(TRANSFER_INTERVAL).await;
            }
        };
        tokio::time::timeout(host.config.request_timeout, transfer)
            .await
            .or(Err(Error::TIMEOUT))?;
        // As in etcd, the response has no header.
        Ok(MoveLeaderResponse::default())
    }
}
