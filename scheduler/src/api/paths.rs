//! The HTTP paths that the router shares with `skerry ctl`. They are relative to [`PREFIX`], unless noted otherwise.

pub const PREFIX: &str = "/pd/api/v1";
pub const KEYSPACES_PREFIX: &str = "/pd/api/v2";

pub const STATUS: &str = "/status";
pub const VERDICT: &str = "/verdict";
pub const ALARMS: &str = "/alarms";
pub const EVENTS: &str = "/events";
pub const HEALTH: &str = "/health";
pub const PROMETHEUS_TARGETS: &str = "/prometheus/targets";

pub const MEMBER: &str = "/members/name/{name}";
pub const LEADER: &str = "/leader";
pub const LEADER_RESIGN: &str = "/leader/resign";
pub const LEADER_TRANSFER: &str = "/leader/transfer/{name}";

pub const STORES: &str = "/stores";
pub const REMOVE_TOMBSTONES: &str = "/stores/remove-tombstone";
pub const STORE: &str = "/store/{id}";
pub const STORE_STATE: &str = "/store/{id}/state";
pub const STORE_LABEL: &str = "/store/{id}/label";
pub const STORE_WEIGHT: &str = "/store/{id}/weight";
pub const STORE_LIMIT: &str = "/store/{id}/limit";
pub const STORE_LOST: &str = "/store/{id}/lost";

// Stores of any version call the next three paths, so they must never be renamed.
pub const STORE_PREPARE_STOP: &str = "/store/{id}/prepare-stop";
pub const STORE_FINISH_START: &str = "/store/{id}/finish-start";
pub const STORE_CORRUPTION: &str = "/store/{id}/damage";

pub const REGIONS: &str = "/regions";
pub const REGIONS_CHECK: &str = "/regions/check/{fault}";
pub const REGIONS_SPLIT: &str = "/regions/split";

pub const OPERATORS: &str = "/operators";
pub const OPERATOR_RECORDS: &str = "/operators/records";
pub const OPERATOR: &str = "/operators/{region}";
pub const OPERATOR_EXPLAIN: &str = "/operators/{region}/explain";
pub const BALANCERS: &str = "/schedulers";
pub const BALANCER: &str = "/schedulers/{name}";
pub const BALANCER_DIAGNOSTICS: &str = "/schedulers/diagnostic";

pub const CONFIG: &str = "/config";
pub const OVERRIDES: &str = "/config/stores";
pub const RULES: &str = "/config/rules";
pub const RULES_BATCH: &str = "/config/rules/batch";

pub const QUOTAS: &str = "/quotas";
pub const ETCD_TENANTS: &str = "/etcd";
pub const ETCD_TENANT: &str = "/etcd/{name}";
pub const ETCD_TENANT_REPLACE: &str = "/etcd/{name}/replace";
pub const BACKUP: &str = "/backup";
pub const BACKUP_OWNER: &str = "/backup/owner";
pub const BACKUP_PROBE: &str = "/backup/probe";
pub const BACKUP_SETTINGS: &str = "/backup/settings";

pub const GC_STATUS: &str = "/gc/status";
pub const GC_RUN: &str = "/gc/run";
pub const GC_BARRIER: &str = "/gc/barrier/{name}";
pub const CLOCK_CONFIRM: &str = "/admin/confirm-clock";
pub const RESET_TS: &str = "/admin/reset-ts";
pub const UPGRADE: &str = "/upgrade";
pub const UPGRADE_FINISH: &str = "/upgrade/finish";

// These paths are relative to `KEYSPACES_PREFIX`.
pub const KEYSPACES: &str = "/keyspaces";
pub const KEYSPACE: &str = "/keyspaces/{name}";
pub const KEYSPACE_CONFIG: &str = "/keyspaces/{name}/config";
/// A query parameter of [`KEYSPACES`] and [`KEYSPACE_CONFIG`] that marks a change as copied from a backup.
pub const FROM_BACKUP: &str = "from_backup";
pub const KEYSPACE_NAME: &str = "/keyspaces/{name}/name";
pub const KEYSPACE_STATE: &str = "/keyspaces/{name}/state";

// These paths have no prefix.
/// The diagnostics of one process. Every scheduler serves this path, and so does the status port of a store.
pub const DIAGNOSTICS: &str = "/diagnostics";
pub const FORMAT: &str = "/pd/format";
/// The status and the controls of a playground. Other clusters have the status `null`, and refuse the controls.
pub const PLAYGROUND: &str = "/page/playground";
pub const WEB_UI_OVERVIEW: &str = "/page/overview";
pub const WEB_UI_ACTIVITY: &str = "/page/activity";

/// The query parameter by which a [standby's writer](crate::cluster::backups) identifies itself.
pub const STANDBY_WRITER: &str = "standby-writer";

/// Substitutes `value` for the parameter of `path`, such as `{id}`. Panics if the path has no parameter.
pub fn with_parameter(path: &str, value: impl std::fmt::Display) -> String {
    let (start, end) = path.find('{').zip(path.find('}')).expect("the path has a parameter");
    format!("{}{value}{}", &path[..start], &path[end + 1..])
}
