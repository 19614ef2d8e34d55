//! `etcdpb.Tenants`: stores fetch the records of etcd's tenants, and report on those that they lead.

use std::sync::Arc;

use skerry_base::time::entropy;
use skerry_proto::etcd::{DEFAULT_NAME, TenantId};
use skerry_proto::etcdpb::tenants_server::Tenants;
use skerry_proto::etcdpb::{SyncRequest, SyncResponse};
use skerry_proto::types::StoreId;
use tonic::Request;

use super::reply::{Reply, check_cluster_id, reply};
use crate::cluster::Cluster;
use crate::cluster::etcd_tenants::NewEtcdTenant;
use crate::leader_state::LeaderState;
use crate::{Error, Result};

pub(super) struct TenantsService(pub(super) Arc<LeaderState>);

#[tonic::async_trait]
impl Tenants for TenantsService {
    async fn sync(&self, request: Request<SyncRequest>) -> Reply<SyncResponse> {
        check_cluster_id(&self.0, request.get_ref().header.as_ref())?;
        reply(&self.0, sync(&self.0, request.into_inner()).await, |header, response| SyncResponse {
            header,
            ..response.unwrap_or_default()
        })
    }
}

async fn sync(leader_state: &Arc<LeaderState>, request: SyncRequest) -> Result<SyncResponse> {
    let SyncRequest { store_id, cursor, reports, wants_default, .. } = request;
    let report =
        |cluster: &mut Cluster, _| Ok(cluster.report_etcd_tenants(StoreId::new(store_id), reports));
    let report_again = leader_state.decide(report).await?;
    let mut default_refusal = String::new();
    // A restore may be about to create that tenant, and a health probe must not take its name.
    let now = leader_state.now();
    if wants_default && leader_state.cluster().is_restoring(now) {
        default_refusal = "a backup is being restored; try again when that has ended".to_string();
    } else if wants_default {
        let new = NewEtcdTenant { name: DEFAULT_NAME.to_string(), ..NewEtcdTenant::default() };
        match leader_state.decide(|cluster, _| cluster.create_etcd_tenant(new, entropy())).await {
            Ok(tenant) => drop(leader_state.split_for_etcd_tenant(TenantId(tenant.id))),
            Err(Error::InvalidValue(reason)) => default_refusal = reason,
            Err(Error::EtcdTenantsUnknown) => {}
            Err(error) => return Err(error),
        }
    }
    let response = leader_state.cluster().etcd_tenants_since(cursor);
    Ok(SyncResponse { report_again, default_refusal, ..response })
}
