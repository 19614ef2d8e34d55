//! The bodies of the requests that `skerry ctl` sends and the scheduler parses.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::schedule::rules::Role;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct PriorityRequest {
    pub leader_priority: i32,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WeightsRequest {
    pub leader: Option<f64>,
    pub region: Option<f64>,
}

/// A store limit for additions, removals or both.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreLimitRequest {
    pub rate: u32,
    #[serde(rename = "type")]
    pub way: Option<String>,
    /// Restricts the change to stores with all these labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SplitRegionsBody {
    pub split_keys: Vec<String>,
    #[serde(default)]
    pub retry_limit: u64,
}

/// The union of the fields of all operator requests, as PD's tools send them.
#[derive(Serialize, Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct OperatorRequest {
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region_id: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_id: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to_store_id: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_store_id: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub to_store_ids: Vec<u64>,
    /// One for each of `to_store_ids`, or none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peer_roles: Vec<Role>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub region_ids: Vec<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_region_id: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_region_id: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewBalancer {
    pub name: String,
    pub store_id: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PauseRequest {
    /// In seconds; 0 resumes.
    pub delay: u64,
}

#[derive(Serialize, Deserialize)]
pub struct NewBarrier {
    /// The oldest timestamp that is needed.
    pub ts: u64,
    /// The barrier never expires if this is omitted.
    pub ttl_seconds: Option<i64>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ResetTsRequest {
    /// A timestamp as decimal text.
    pub tso: String,
    #[serde(default)]
    pub force_use_larger: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuotaRequest {
    /// As the operator wrote it: `keyspace/NAME`, `client/NAME` or `etcd/NAME`.
    #[serde(rename = "tenant")]
    pub scope: String,
    /// Null removes the quota.
    pub quota_bytes: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewKeyspace {
    pub name: String,
    /// PD's tools write null for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<BTreeMap<String, String>>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyspaceConfigRequest {
    /// Null deletes an entry.
    pub config: BTreeMap<String, Option<String>>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RenameKeyspaceRequest {
    pub name: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyspaceStateRequest {
    pub state: String,
}

/// A store's request before it stops, or after it has started.
#[derive(Serialize, Deserialize)]
pub struct RestartRequest {
    /// The address of the scheduler in the same process.
    pub member: Option<String>,
}
