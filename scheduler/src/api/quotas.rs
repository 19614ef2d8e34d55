//! `/quotas`: what each tenant stores, and may store. Skerry's own.

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::routing::get;
use serde::Deserialize;

use super::input::parsed;
use super::text::size;
use super::{Answer, Api, Json};
use crate::cluster::quotas::TenantUsage;

pub(super) fn router() -> Router<Api> {
    Router::new().route("/quotas", get(list).post(set))
}

async fn list(State(api): State<Api>) -> Json<Vec<TenantUsage>> {
    Json(api.leader_state.cluster().tenants(api.leader_state.now()))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Quota {
    tenant: String,
    /// Null removes the quota.
    quota_bytes: Option<u64>,
}

async fn set(State(api): State<Api>, body: Bytes) -> Answer<String> {
    let Quota { tenant, quota_bytes } = parsed(&body)?;
    api.leader_state.decide(|cluster, now| cluster.set_quota(&tenant, quota_bytes, now)).await?;
    Ok(Json(match quota_bytes {
        Some(bytes) => format!("{tenant} may store {}", size(bytes)),
        None => format!("{tenant} has no quota"),
    }))
}
