//! The methods about members. A tenant's members are the stores with its voters, and have the ids of those stores.

use std::time::Duration;

use skerry_etcd::{Error, Request, Result};
use skerry_proto::etcdserverpb::{
    Member, MemberListRequest, MemberListResponse, MoveLeaderRequest, MoveLeaderResponse,
    RangeRequest,
};
use skerry_proto::types::StoreId;
use tonic::Code;

use super::call::EtcdCall;
use crate::config::address::{host_of, is_loopback, port_of};

const NOT_LEADER: Error = Error::new(Code::FailedPrecondition as i32, "etcdserver: not leader");
const BAD_TRANSFEREE: Error =
    Error::new(Code::FailedPrecondition as i32, "etcdserver: bad leader transferee");
/// How often a transfer is asked for until it is done. A leader refuses one to a follower that lags.
const TRANSFER_INTERVAL: Duration = Duration::from_millis(100);

impl EtcdCall {
    pub(super) async fn member_list(
        &self,
        request: MemberListRequest,
    ) -> Result<MemberListResponse> {
        if request.linearizable {
            let read = RangeRequest { key: "\0".into(), count_only: true, ..Default::default() };
            self.execute(Request::Range(read)).await?;
        }
        let service = &self.service;
        let header = self.header().await?;
        let mut ids = service.leaders.locate(self.tenant).await.voters;
        let stores = service.leaders.stores.list().await;
        let own = service.host.store_id.get();
        let urls = |address: Option<&String>| {
            address.map(|it| format!("{}://{it}", service.scheme)).into_iter().collect::<Vec<_>>()
        };
        let member = |&id: &u64| {
            let store = stores.iter().find(|store| store.id == id);
            let address =
                if id == own { service.address.as_ref() } else { store.map(|it| &it.etcd_address) };
            let address = address.filter(|it| !it.is_empty()).map(|it| self.address_for_caller(it));
            let client_ur_ls = urls(address.as_ref());
            let peer_ur_ls = urls(store.map(|it| &it.address));
            Member { id, name: format!("store-{id}"), peer_ur_ls, client_ur_ls, is_learner: false }
        };
        // Clients replace their endpoints with these, so one must have an address.
        if ids.iter().all(|id| member(id).client_ur_ls.is_empty()) {
            ids.push(own);
        }
        ids.sort_unstable();
        Ok(MemberListResponse { header, members: ids.iter().map(member).collect() })
    }

    /// A caller that has named its tenant by a host would reach `default` under a store's own address.
    fn address_for_caller(&self, address: &str) -> String {
        match &self.session.authority {
            None => address.to_string(),
            Some(named) if is_loopback(host_of(address)) => {
                format!("{}:{}", host_of(named), port_of(address))
            }
            Some(named) => named.clone(),
        }
    }

    pub(super) async fn move_leader(
        &self,
        request: MoveLeaderRequest,
    ) -> Result<MoveLeaderResponse> {
        let host = &self.service.host;
        let target = StoreId::new(request.target_id);
        let region = self.service.leaders.replicas.region(self.tenant);
        let region = region.filter(|_| host.is_leader(self.tenant)).ok_or(NOT_LEADER)?;
        let from = *region.peer_on_store(host.store_id).ok_or(NOT_LEADER)?;
        let to =
            *region.peer_on_store(target).filter(|it| !it.is_learner()).ok_or(BAD_TRANSFEREE)?;
        let moved = async {
            while host.replicas.status(self.tenant).and_then(|it| it.leader) != Some(target) {
                self.service.reporter.transfer_leader(&region, from, to);
                tokio::time::sleep(TRANSFER_INTERVAL).await;
            }
        };
        tokio::time::timeout(host.config.request_timeout, moved).await.or(Err(Error::TIMEOUT))?;
        Ok(MoveLeaderResponse { header: self.header().await? })
    }
}
