//! `etcdpb.Tenants`: stores fetch the records of all etcd tenants, and report on the tenants that they lead.

use std::sync::Arc;

use skerry_base::time::entropy;
use skerry_proto::etcd::{DEFAULT_NAME, TenantId};
use skerry_proto::etcdpb::tenants_server::Tenants;
use skerry_proto::etcdpb::{SyncRequest, SyncResponse};
use skerry_proto::types::StoreId;
use tonic::Request;

use super::reply::{Reply, Service};
use crate::cluster::etcd_tenants::{NewEtcdTenant, RESTORE_IN_PROGRESS};
use crate::leader_state::LeaderState;
use crate::{Error, Result};

#[tonic::async_trait]
impl Tenants for Service {
    async fn sync(&self, request: Request<SyncRequest>) -> Reply<SyncResponse> {
        self.check_cluster_id(request.get_ref().header.as_ref())?;
        let result = sync(&self.leader_state, request.into_inner()).await;
        self.reply(result, |header, response| SyncResponse {
            header,
            ..response.unwrap_or_default()
        })
    }
}

/// Records a store's reports, creates the default tenant if the store requests it, and returns the changes to the
/// tenants since the store's cursor.
async fn sync(leader_state: &Arc<LeaderState>, request: SyncRequest) -> Result<SyncResponse> {
    let SyncRequest { store_id, cursor, reports, wants_default, .. } = request;
    let report_again = leader_state
        .decide(|cluster, _| Ok(cluster.report_etcd_tenants(StoreId::new(store_id), reports)))
        .await?;

    let mut default_refusal = String::new();
    let now = leader_state.now();
    if wants_default && leader_state.cluster().backups().is_restoring(now) {
        // The restore may be about to create the default tenant, so a health probe must not take its name.
        default_refusal = RESTORE_IN_PROGRESS.to_string();
    } else if wants_default {
        let tenant = NewEtcdTenant { name: DEFAULT_NAME.to_string(), ..NewEtcdTenant::default() };
        match leader_state.decide(|cluster, _| cluster.create_etcd_tenant(tenant, entropy())).await
        {
            Ok(tenant) => {
                leader_state.split_for_etcd_tenant(TenantId(tenant.id));
            }
            Err(Error::InvalidValue(reason)) => default_refusal = reason,
            Err(Error::EtcdTenantsUnknown) => {}
            Err(error) => return Err(error),
        }
    }

    let response = leader_state.cluster().etcd_tenants_since(cursor);
    Ok(SyncResponse { report_again, default_refusal, ..response })
}
