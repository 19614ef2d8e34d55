//! The responses of `/page/overview` and `/page/activity`, which the web UI and `skerry ctl top` read. As in
//! [`crate::api::responses`], a missing field gets its default.

use serde::{Deserialize, Serialize};

use crate::api::responses::{FinishedOperatorInfo, LagInfo, OperatorInfo, RecoveryPointInfo};
use crate::cluster::quotas::QuotaUsage;
use crate::cluster::watches::NamedWatch;
use crate::health::{Finding, SuggestedCommand};
use crate::state::activity::Sample;
use crate::state::events::Event;

/// The response of `/page/overview`, with one field for each section of the web UI.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Overview {
    /// A string, because JavaScript would round the number.
    pub cluster_id: String,
    pub version: String,
    pub now_ms: u64,
    pub findings: Vec<Finding>,
    pub region_count: usize,
    pub stores: Vec<StoreRow>,
    pub machines: Vec<MachineRow>,
    pub links: LinksSection,
    /// The event log, newest first.
    pub events: Vec<Event>,
    pub operators: OperatorsSection,
    pub balancers: Vec<BalancerRow>,
    #[serde(rename = "tenants")]
    pub quotas: QuotasSection,
    pub members: Vec<MemberRow>,
    /// The status of garbage collection.
    pub collection: Option<GcSection>,
    pub backups: BackupsSection,
}

/// A store's state, disk usage and load. Sizes are in bytes.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreRow {
    pub id: u64,
    pub host: Option<String>,
    pub address: String,
    pub labels: Vec<String>,
    /// The state as the health findings word it, such as `Not responding`, rather than PD's name for it.
    pub state: String,
    /// The time since the last heartbeat, if the store is not responding.
    pub silent_seconds: Option<u64>,
    /// The progress of emptying the store, if it is being removed.
    pub leaving: Option<String>,
    pub replicas: usize,
    pub leaders: usize,
    pub capacity: u64,
    pub available: u64,
    pub used: u64,
    /// Whether the store is short of disk space.
    pub is_short: bool,
    /// Bytes read per second.
    pub read_bytes: u64,
    /// Bytes written per second.
    pub written_bytes: u64,
    pub commands: Vec<SuggestedCommand>,
}

/// One process in the table of machines.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineRow {
    pub host: String,
    /// The names of the stores and the scheduler that run in the process.
    pub runs: Vec<String>,
    pub is_responding: bool,
    /// `None` if the process has not reported.
    pub usage: Option<ProcessUsage>,
}

/// The CPU and memory that a process uses, and how much its machine has.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessUsage {
    pub version: String,
    pub uptime_seconds: u64,
    pub used_cores: f64,
    pub cores: u64,
    pub resident_bytes: u64,
    pub memory_bytes: u64,
}

/// The matrix of round trips between stores.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinksSection {
    /// The names of the rows, which are also those of the columns. Each stands for one or more stores.
    pub groups: Vec<String>,
    pub cells: Vec<Vec<LinkCell>>,
    /// The worst single links. Empty if each store has its own row.
    pub worst: Vec<LinkRow>,
}

/// A summary of some links.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkCell {
    pub count: usize,
    /// The median over the links.
    pub round_trip_us: Option<u64>,
    pub bad_count: usize,
    /// The worst fault among them.
    pub fault: Option<String>,
}

/// The link between two stores.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkRow {
    pub stores: [u64; 2],
    pub cell: LinkCell,
}

/// Some of the running and of the recently finished operators.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OperatorsSection {
    /// The number of running operators, including those that are not listed.
    pub count: usize,
    pub running: Vec<OperatorInfo>,
    pub ended: Vec<FinishedOperatorInfo>,
}

/// A balancer and its latest decision.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BalancerRow {
    pub name: String,
    pub paused_seconds: Option<u64>,
    pub summary: String,
    pub reasons: Vec<String>,
    pub command: SuggestedCommand,
}

/// The usage and quotas of keyspaces, clients and etcd tenants.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct QuotasSection {
    /// The number of quota scopes, including those that are not listed.
    pub count: usize,
    /// The first few quota scopes.
    pub first: Vec<QuotaUsage>,
    pub command: SuggestedCommand,
}

/// A member of the scheduler's group.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberRow {
    pub name: String,
    pub url: Option<String>,
    pub role: String,
    pub is_healthy: bool,
    pub command: Option<SuggestedCommand>,
}

/// The status of garbage collection.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GcSection {
    pub phase: String,
    pub safe_point_ms: Option<u64>,
    pub last_round_ms: Option<u64>,
    pub life_time_seconds: u64,
    pub held_back_by: Option<String>,
    pub barriers: Vec<BarrierRow>,
    pub watches: Vec<NamedWatch>,
    pub command: SuggestedCommand,
}

/// A barrier that holds back garbage collection.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BarrierRow {
    pub name: String,
    /// The time of the barrier's timestamp, in Unix milliseconds.
    pub at_ms: Option<u64>,
}

/// The status of scheduled backups, a standby, and restores.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupsSection {
    pub schedule: Option<BackupScheduleInfo>,
    /// Set if and only if there is a schedule.
    pub window: Option<RestorableWindow>,
    pub standby: Option<LagInfo>,
    /// Describes the cluster that has replaced this one.
    pub replaced_by: Option<String>,
    /// The number of unfinished restores, including those that are not listed.
    pub restore_count: usize,
    /// The unfinished restores, most recently active first.
    pub restores: Vec<RestoreRow>,
    pub command: SuggestedCommand,
}

/// The backup schedule and the result of its last run.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupScheduleInfo {
    pub url: String,
    pub interval_seconds: u64,
    pub keep_seconds: Option<u64>,
    pub last_backup_ms: Option<u64>,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// Why this cluster may not write to the location.
    pub refusal: Option<String>,
    /// The lag of the continuous backup, if there is one.
    pub log: Option<LagInfo>,
}

/// The period that can be restored from the backup location.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestorableWindow {
    pub oldest_backup_ms: Option<u64>,
    pub recovery_point: RecoveryPointInfo,
    /// Describes the damage that an inspection found at the location.
    pub damage: Option<String>,
    /// Why the last inspection failed.
    pub error: Option<String>,
}

/// An unfinished restore.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreRow {
    pub description: String,
    pub is_running: bool,
    pub updated_ms: u64,
}

/// The response of `/page/activity` and `/page/history`. Keys are included only with `?keys=show`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ActivityResponse {
    /// The time between two samples.
    pub step_seconds: u64,
    pub samples: Vec<Sample>,
    pub slow: Vec<SlowRequestRow>,
    pub hot_keys: Vec<HotKeyRow>,
}

/// A slow request, with the microseconds that it spent in each stage.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowRequestRow {
    pub at_ms: u64,
    pub store: u64,
    pub region: u64,
    pub method: String,
    pub key: Option<String>,
    pub total_us: u64,
    pub queue_us: u64,
    pub latch_us: u64,
    pub lock_us: u64,
    pub log_us: u64,
    pub apply_us: u64,
}

/// A frequently accessed key, with its reads and writes per second.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HotKeyRow {
    pub store: u64,
    pub region: u64,
    pub key: Option<String>,
    pub reads: f64,
    pub writes: f64,
}
