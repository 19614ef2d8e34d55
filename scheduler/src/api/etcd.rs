//! `/etcd`: lists, creates, changes and deletes etcd tenants, each of which is one virtual etcd cluster. These paths
//! are Skerry extensions.

use std::fmt;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::Uri;
use serde::{Deserialize, Serialize};
use skerry_base::time::entropy;
use skerry_net::tenant_ca::TenantCa;
use skerry_proto::etcd::{ALLOW_ISSUED, DEFAULT_NAME, TXN_OPS_DEFAULT, TenantId};
use skerry_proto::etcdpb::Tenant;
use slog::info;

use super::handler::{Api, ApiResult, Json};
use super::input::{bad_request, parse_body, standby_writer};
use super::paths;
use super::routing::{get, post};
use crate::Error;
use crate::cluster::Cluster;
use crate::cluster::etcd_tenants::{EtcdSettings, NewEtcdTenant, RESTORE_IN_PROGRESS};

/// How long a request waits for the stores. After that, the response shows the state that the tenant has reached.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The state of a tenant, as the HTTP API reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EtcdTenantState {
    /// The tenant has no region yet.
    Creating,
    /// A restore or an import is loading data into the tenant.
    Loading,
    /// The tenant serves reads and writes.
    Serving,
    /// The tenant has reached its quota.
    Full,
    /// A client has raised an alarm.
    Alarmed,
    /// The tenant was deleted, and its data is still to be removed.
    Deleting,
    /// The tenant and its data have been removed.
    Deleted,
    /// A state that only a newer scheduler knows.
    #[default]
    #[serde(other)]
    Unknown,
}

impl fmt::Display for EtcdTenantState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// A tenant with its state, usage and settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EtcdTenantInfo {
    pub name: String,
    pub id: u32,
    pub state: EtcdTenantState,
    pub region_id: Option<u64>,
    pub leader_store_id: Option<u64>,
    /// The tenant's size. Like `revision`, it is `None` until the region's leader has reported.
    pub stored_bytes: Option<u64>,
    pub revision: Option<i64>,
    /// Changes with the tenant's users and roles, so that a backup notices. `None` if it has never had any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth_stamp: Option<u64>,
    /// During a restore in place, the id of the tenant that this one is about to replace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaces: Option<u32>,
    #[serde(flatten)]
    pub settings: EtcdSettings,
}

/// The request that completes a restore in place.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct EtcdReplacement {
    /// The id of the loaded tenant that takes over.
    pub id: u32,
}

impl EtcdTenantInfo {
    /// Returns the id in the names of the tenant's certificates.
    pub fn certificate_id(&self) -> u32 {
        self.settings.certificate_id.unwrap_or(self.id)
    }

    /// Whether the tenant admits the certificates that are issued for it. A scheduler of 0.2.0 lists no names.
    pub fn admits_issued_certificates(&self) -> bool {
        let names = self.settings.allowed_names.as_ref();
        names.is_none_or(|names| names.iter().any(|name| name == ALLOW_ISSUED))
    }

    fn new(cluster: &Cluster, tenant: &Tenant) -> EtcdTenantInfo {
        let id = TenantId(tenant.id);
        let usage = cluster.etcd_tenants().usage(tenant);
        let region = cluster.placement.etcd_region(id);

        let state = if cluster.etcd_tenants().get(id).is_none() {
            EtcdTenantState::Deleted
        } else if tenant.is_deleted {
            EtcdTenantState::Deleting
        } else if region.is_none() {
            EtcdTenantState::Creating
        } else if usage.map_or(tenant.needs_load, |usage| usage.is_loading) {
            EtcdTenantState::Loading
        } else if usage.is_some_and(|usage| usage.raised_alarm != 0) {
            EtcdTenantState::Alarmed
        } else if usage.is_some_and(|usage| usage.has_alarm) {
            EtcdTenantState::Full
        } else {
            EtcdTenantState::Serving
        };

        EtcdTenantInfo {
            name: tenant.name.clone(),
            id: tenant.id,
            state,
            region_id: region.map(|record| record.region.id),
            leader_store_id: region.and_then(|record| record.leader).map(|peer| peer.store_id),
            stored_bytes: usage.map(|usage| usage.bytes),
            revision: usage.map(|usage| usage.revision),
            auth_stamp: usage.map(|usage| usage.auth_stamp).filter(|stamp| *stamp != 0),
            replaces: cluster
                .etcd_tenants()
                .get(TenantId(tenant.replaces))
                .map(|replaced| replaced.id),
            settings: EtcdSettings {
                quota_bytes: Some(tenant.quota_bytes),
                retention_ms: Some(tenant.retention_ms),
                retention_revisions: Some(tenant.retention_revisions),
                progress_notify_interval_ms: Some(tenant.progress_notify_interval_ms),
                certificate_id: (tenant.certificate_id != 0).then_some(tenant.certificate_id),
                trusted_ca: (!tenant.trusted_ca.is_empty()).then(|| tenant.trusted_ca.clone()),
                allowed_names: Some(tenant.allowed_names()),
                client_cert_auth: tenant.is_client_cert_optional.then_some(false),
                max_txn_ops: (tenant.txn_ops_limit() != TXN_OPS_DEFAULT)
                    .then_some(tenant.txn_ops_max),
            },
        }
    }
}

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::ETCD_TENANTS, get(list).post(create))
        .route(paths::ETCD_TENANT, get(show).post(change).delete(delete))
        .route(paths::ETCD_TENANT_REPLACE, post(replace))
}

/// Lists all tenants. Fails if the list may be incomplete, because backups rely on it.
async fn list(State(api): State<Api>) -> ApiResult<Vec<EtcdTenantInfo>> {
    if !api.wait_until(|| api.leader_state.cluster().knows_all_etcd_tenants()).await {
        return Err(Error::EtcdTenantsUnknown.into());
    }

    let cluster = api.leader_state.cluster();
    let tenants = cluster.etcd_tenants().iter().map(|tenant| EtcdTenantInfo::new(&cluster, tenant));
    Ok(Json(tenants.collect()))
}

async fn show(State(api): State<Api>, Path(name): Path<String>) -> ApiResult<EtcdTenantInfo> {
    let cluster = api.leader_state.cluster();
    Ok(Json(EtcdTenantInfo::new(&cluster, cluster.etcd_tenants().require(&name)?)))
}

/// Creates a tenant, and waits up to [`WAIT_MAX`] for its region to be split off.
async fn create(State(api): State<Api>, uri: Uri, body: Bytes) -> ApiResult<EtcdTenantInfo> {
    let new_tenant: NewEtcdTenant = parse_body(&body)?;
    api.check_ca_is_separate(&new_tenant.settings)?;
    let writer = standby_writer(&uri)?;
    let state = &api.leader_state;

    api.wait_until(|| state.cluster().knows_all_etcd_tenants()).await;
    let decision = state.decide(|cluster, now| {
        cluster.backups().check_standby_writer(writer)?;
        // Even a read with `ctl` creates the default tenant, whose name the restore may be about to use.
        if new_tenant.name == DEFAULT_NAME
            && !new_tenant.needs_load
            && cluster.backups().is_restoring(now)
        {
            return Err(Error::InvalidValue(RESTORE_IN_PROGRESS.to_string()));
        }
        cluster.create_etcd_tenant(new_tenant, entropy())
    });
    let tenant = decision.await?;
    info!(state.logger, "created an etcd tenant"; "name" => &tenant.name, "id" => tenant.id);

    api.wait_until(|| state.split_for_etcd_tenant(TenantId(tenant.id))).await;
    Ok(Json(EtcdTenantInfo::new(&state.cluster(), &tenant)))
}

/// Changes the settings given in the body, and keeps the others.
async fn change(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: Bytes,
) -> ApiResult<EtcdTenantInfo> {
    let settings = parse_body::<EtcdSettings>(&body)?;
    api.check_ca_is_separate(&settings)?;
    let state = &api.leader_state;
    if settings == EtcdSettings::default() {
        return Err(bad_request("the request contains no setting"));
    }

    let tenant = state.decide(|cluster, _| cluster.etcd_tenants().change(&name, settings)).await?;
    Ok(Json(EtcdTenantInfo::new(&state.cluster(), &tenant)))
}

/// Replaces a tenant with one that a restore has loaded.
async fn replace(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: Bytes,
) -> ApiResult<EtcdTenantInfo> {
    let id = TenantId(parse_body::<EtcdReplacement>(&body)?.id);
    let state = &api.leader_state;

    // The leader reports the end of the load with a delay. A new leader of the schedulers also lacks the report of the
    // old tenant at first.
    api.wait_until(|| {
        let cluster = state.cluster();
        let tenants = cluster.etcd_tenants();
        let Some(new) = tenants.get(id) else { return true };
        let old = tenants.get(TenantId(new.replaces));
        cluster.etcd_tenants().is_loaded(id) && old.is_none_or(|old| tenants.usage(old).is_some())
    })
    .await;
    let tenant = state.decide(|cluster, _| cluster.replace_etcd_tenant(&name, id)).await?;
    info!(state.logger, "replaced an etcd tenant"; "name" => &tenant.name, "id" => tenant.id);
    Ok(Json(EtcdTenantInfo::new(&state.cluster(), &tenant)))
}

/// Deletes a tenant, and waits up to [`WAIT_MAX`] for its data to be removed.
async fn delete(
    State(api): State<Api>,
    Path(name): Path<String>,
    uri: Uri,
) -> ApiResult<EtcdTenantInfo> {
    let writer = standby_writer(&uri)?;
    let state = &api.leader_state;

    let decision = state.decide(|cluster, _| {
        cluster.backups().check_standby_writer(writer)?;
        cluster.delete_etcd_tenant(&name)
    });
    let tenant = decision.await?;
    info!(state.logger, "deleted an etcd tenant"; "name" => &tenant.name, "id" => tenant.id);

    api.wait_until(|| state.cluster().etcd_tenants().get(TenantId(tenant.id)).is_none()).await;
    Ok(Json(EtcdTenantInfo::new(&state.cluster(), &tenant)))
}

impl Api {
    /// Refuses a tenant's CA that the cluster trusts too, because its certificates would not be confined to the tenant.
    fn check_ca_is_separate(&self, settings: &EtcdSettings) -> Result<(), Error> {
        let Some(pem) = settings.trusted_ca.as_deref().filter(|pem| !pem.is_empty()) else {
            return Ok(());
        };
        TenantCa::parse(pem)
            .and_then(|ca| ca.check_separate_from(&self.dialer))
            .map_err(|error| Error::InvalidValue(error.to_string()))
    }

    /// Polls `is_done` until it holds. Returns false after [`WAIT_MAX`], or if this leader's term ends first.
    async fn wait_until(&self, is_done: impl Fn() -> bool) -> bool {
        let started_at = self.leader_state.now();
        while !is_done() {
            if self.leader_state.now().since(started_at) > WAIT_MAX || self.leader_state.has_ended()
            {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        true
    }
}
