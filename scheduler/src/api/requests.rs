//! The bodies of the requests that `skerry ctl` sends and the scheduler parses.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::schedule::rules::Role;

/// Sets a member's priority for becoming the scheduler's leader.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct PriorityRequest {
    pub leader_priority: i32,
}

/// Sets a store's weights for balancing leaders and regions. An omitted weight stays unchanged.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WeightsRequest {
    pub leader: Option<f64>,
    pub region: Option<f64>,
}

/// Limits the rate at which replicas are added to or removed from a store.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreLimitRequest {
    /// Replicas per minute.
    pub rate: u32,
    /// `add-peer` or `remove-peer`. If omitted, both limits are set.
    #[serde(rename = "type")]
    pub way: Option<String>,
    /// Restricts the change to stores with all these labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// Splits regions at the given keys.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SplitRegionsBody {
    /// The keys in hexadecimal.
    pub split_keys: Vec<String>,
    /// How many times to poll for the result. Small values, including 0, are raised to a minimum.
    #[serde(default)]
    pub retry_limit: u64,
}

/// Creates a manual operator. It has the fields of all operators, as PD's tools send them; `name` decides which apply.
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
    /// One role for each store of `to_store_ids`, or empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peer_roles: Vec<Role>,
    /// How a split finds its keys: `scan`, `approximate` or `usekey`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// The split keys in hexadecimal.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub region_ids: Vec<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_region_id: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_region_id: Option<u64>,
}

/// Enables a balancer.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewBalancer {
    pub name: String,
    /// The store to act on, for balancers such as `evict-leader`.
    pub store_id: Option<u64>,
}

/// Pauses or resumes a balancer.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PauseRequest {
    /// The length of the pause in seconds. 0 resumes the balancer.
    pub delay: u64,
}

/// Sets a barrier that holds back garbage collection.
#[derive(Serialize, Deserialize)]
pub struct NewBarrier {
    /// The oldest timestamp that must stay readable.
    pub ts: u64,
    /// The barrier never expires if this is omitted.
    pub ttl_seconds: Option<i64>,
}

/// Moves the cluster's timestamps forward.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ResetTsRequest {
    /// A timestamp as decimal text.
    pub tso: String,
    /// Allows a jump of more than 24 hours.
    #[serde(default)]
    pub force_use_larger: bool,
}

/// Sets or removes a storage quota.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuotaRequest {
    /// The quota scope as the user wrote it: `keyspace/NAME`, `client/NAME` or `etcd/NAME`.
    #[serde(rename = "tenant")]
    pub scope: String,
    /// Null removes the quota.
    pub quota_bytes: Option<u64>,
}

/// Creates a keyspace.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewKeyspace {
    pub name: String,
    /// The initial configuration. PD's tools send null if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<BTreeMap<String, String>>,
}

/// Changes entries of a keyspace's configuration.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyspaceConfigRequest {
    /// Null deletes an entry.
    pub config: BTreeMap<String, Option<String>>,
}

/// Gives a keyspace a new name.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RenameKeyspaceRequest {
    pub name: String,
}

/// Changes a keyspace's state, for example to `ENABLED` or `DISABLED`.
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
