//! The responses of `/page/overview` and `/page/activity`, which `skerry ctl top` reads. As in [`crate::api::responses`],
//! a missing field has its default.

use serde::{Deserialize, Serialize};

use crate::api::responses::{FinishedOperatorInfo, LagInfo, OperatorInfo, RecoveryPointInfo};
use crate::cluster::quotas::QuotaUsage;
use crate::cluster::watches::NamedWatch;
use crate::health::{Finding, SuggestedCommand};
use crate::state::activity::Sample;
use crate::state::events::Event;

/// One field for each section of the page.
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
    /// The newest first.
    pub events: Vec<Event>,
    pub operators: OperatorsSection,
    pub balancers: Vec<BalancerRow>,
    #[serde(rename = "tenants")]
    pub quotas: QuotasSection,
    pub members: Vec<MemberRow>,
    pub collection: Option<GcSection>,
    pub backups: BackupsSection,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreRow {
    pub id: u64,
    pub host: Option<String>,
    pub address: String,
    pub labels: Vec<String>,
    /// In the words of the findings, not those of PD.
    pub state: String,
    pub silent_seconds: Option<u64>,
    pub leaving: Option<String>,
    pub replicas: usize,
    pub leaders: usize,
    pub capacity: u64,
    pub available: u64,
    pub used: u64,
    pub is_short: bool,
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub commands: Vec<SuggestedCommand>,
}

/// One process.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineRow {
    pub host: String,
    /// Its stores and its scheduler.
    pub runs: Vec<String>,
    pub is_responding: bool,
    /// Also missing for an older release.
    pub usage: Option<ProcessUsage>,
}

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

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OperatorsSection {
    /// Of all running operators, listed or not.
    pub count: usize,
    pub running: Vec<OperatorInfo>,
    pub ended: Vec<FinishedOperatorInfo>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BalancerRow {
    pub name: String,
    pub paused_seconds: Option<u64>,
    pub summary: String,
    pub reasons: Vec<String>,
    pub command: SuggestedCommand,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct QuotasSection {
    pub count: usize,
    pub first: Vec<QuotaUsage>,
    pub command: SuggestedCommand,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberRow {
    pub name: String,
    pub url: Option<String>,
    pub role: String,
    pub is_healthy: bool,
    pub command: Option<SuggestedCommand>,
}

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

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BarrierRow {
    pub name: String,
    pub at_ms: Option<u64>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupsSection {
    pub schedule: Option<BackupScheduleInfo>,
    /// Set if and only if there is a schedule.
    pub window: Option<RestorableWindow>,
    pub standby: Option<LagInfo>,
    /// Describes the cluster that has taken this one's place.
    pub replaced_by: Option<String>,
    /// Of all unfinished restores, listed or not.
    pub restore_count: usize,
    /// The most recently active first.
    pub restores: Vec<RestoreRow>,
    pub command: SuggestedCommand,
}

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
    pub log: Option<LagInfo>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestorableWindow {
    pub oldest_backup_ms: Option<u64>,
    pub recovery_point: RecoveryPointInfo,
    pub damage: Option<String>,
    /// Why the last inspection failed.
    pub error: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreRow {
    pub description: String,
    pub is_running: bool,
    pub updated_ms: u64,
}

/// The requests of the last hour. Keys are included only on request.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ActivityResponse {
    pub step_seconds: u64,
    pub samples: Vec<Sample>,
    pub slow: Vec<SlowRequestRow>,
    pub hot_keys: Vec<HotKeyRow>,
}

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

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HotKeyRow {
    pub store: u64,
    pub region: u64,
    pub key: Option<String>,
    pub reads: f64,
    pub writes: f64,
}
