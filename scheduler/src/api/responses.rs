//! JSON response types, with the fields that PD's tools expect. The scheduler writes them, and `skerry ctl` reads them.
//!
//! The two ends may be of different releases, so a missing field gets its default and an unknown one is ignored. Some
//! types are generic over the entries of a list, so that a reader can also keep the entries as raw JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value};
use skerry_proto::metapb::{self, Peer};
use skerry_proto::pdpb::{Member, PeerStats};

use super::text::{format_duration, format_rfc3339, format_size, to_hex};
use crate::cluster::placement::store_lifecycle::DrainProgress;
use crate::cluster::placement::summaries::StoreSummary;
use crate::cluster::watches::NamedWatch;
use crate::health::Finding;
use crate::state::backup::{BackupState, LogStatus};
use crate::state::host::host_name;
use crate::state::region_tree::RegionRecord;
use crate::state::stores::Liveness;

/// A scheduler process.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberInfo {
    pub name: String,
    pub member_id: u64,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    pub leader_priority: i32,
    pub binary_version: String,
}

impl MemberInfo {
    pub(super) fn new(member: &Member) -> MemberInfo {
        MemberInfo {
            name: member.name.clone(),
            member_id: member.member_id,
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
            leader_priority: member.leader_priority,
            binary_version: member.binary_version.clone(),
        }
    }
}

/// The response of `/regions`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RegionList {
    pub count: usize,
    pub regions: Vec<RegionInfo>,
}

/// A region. Keys are in upper-case hexadecimal, and sizes in MiB.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RegionInfo {
    pub id: u64,
    pub start_key: String,
    pub end_key: String,
    pub epoch: EpochInfo,
    pub peers: Vec<PeerInfo>,
    /// Written as an empty object if the leader is unknown, because PD's tools dereference it without checking.
    #[serde(serialize_with = "serialize_or_empty")]
    pub leader: Option<PeerInfo>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub down_peers: Vec<DownPeerInfo>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending_peers: Vec<PeerInfo>,
    /// Always 0: stores do not report it.
    pub cpu_usage: u64,
    pub written_bytes: u64,
    pub read_bytes: u64,
    pub written_keys: u64,
    pub read_keys: u64,
    pub approximate_size: u64,
    pub approximate_keys: u64,
}

/// A region's epoch: `conf_ver` grows with membership changes, and `version` with splits and merges.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EpochInfo {
    pub conf_ver: u64,
    pub version: u64,
}

/// One replica of a region.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerInfo {
    pub id: u64,
    pub store_id: u64,
    /// Omitted for a voter, as protobuf omits zeros.
    #[serde(skip_serializing_if = "is_zero")]
    pub role: i32,
    pub role_name: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
}

/// A replica that does not respond to its leader.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DownPeerInfo {
    pub down_seconds: u64,
    pub peer: PeerInfo,
}

/// Serialises `None` as an empty object instead of null.
fn serialize_or_empty<S: Serializer>(
    peer: &Option<PeerInfo>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match peer {
        Some(peer) => peer.serialize(serializer),
        None => Map::new().serialize(serializer),
    }
}

impl RegionInfo {
    /// The store that leads the region, if it is known.
    pub fn leader_store(&self) -> Option<u64> {
        self.leader.as_ref().map(|peer| peer.store_id).filter(|store| *store != 0)
    }

    pub(super) fn new(record: &RegionRecord) -> RegionInfo {
        let region = &record.region;
        let epoch = region.epoch();
        RegionInfo {
            id: region.id,
            start_key: to_hex(&region.start_key),
            end_key: to_hex(&region.end_key),
            epoch: EpochInfo { conf_ver: epoch.conf_ver, version: epoch.version },
            peers: region.peers.iter().map(PeerInfo::new).collect(),
            leader: record.leader.as_ref().map(PeerInfo::new),
            down_peers: record.down_peers.iter().map(DownPeerInfo::new).collect(),
            pending_peers: record.pending_peers.iter().map(PeerInfo::new).collect(),
            cpu_usage: 0,
            written_bytes: record.flow.bytes_written,
            read_bytes: record.flow.bytes_read,
            written_keys: record.flow.keys_written,
            read_keys: record.flow.keys_read,
            approximate_size: record.size_mib,
            approximate_keys: record.keys,
        }
    }
}

impl PeerInfo {
    pub(super) fn new(peer: &Peer) -> PeerInfo {
        PeerInfo {
            id: peer.id,
            store_id: peer.store_id,
            role: peer.role,
            role_name: peer.role().as_str_name().into(),
            is_learner: peer.is_learner(),
        }
    }
}

impl DownPeerInfo {
    fn new(stats: &PeerStats) -> DownPeerInfo {
        let peer = PeerInfo::new(&stats.peer.unwrap_or_default());
        DownPeerInfo { down_seconds: stats.down_seconds, peer }
    }
}

fn is_zero(number: &i32) -> bool {
    *number == 0
}

/// Replicas that may be added to and removed from a store per minute.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
#[serde(rename_all = "kebab-case")]
pub struct StoreLimitInfo {
    pub add_peer: u32,
    pub remove_peer: u32,
}

impl StoreLimitInfo {
    pub(super) fn new(summary: &StoreSummary) -> StoreLimitInfo {
        StoreLimitInfo { add_peer: summary.add_limit, remove_peer: summary.remove_limit }
    }
}

/// The response of `/stores`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreList<S = StoreInfo> {
    pub count: usize,
    pub stores: Vec<S>,
}

/// A store's metadata and status.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreInfo {
    pub store: StoreMetadata,
    pub status: StoreStatus,
}

/// The persisted part of a [`StoreInfo`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreMetadata {
    pub id: u64,
    /// The short name of the store's host. Omitted for a loopback address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub address: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<LabelInfo>,
    pub version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer_address: String,
    pub status_address: String,
    pub git_hash: String,
    pub start_timestamp: i64,
    pub deploy_path: String,
    /// Nanoseconds since 1970; 0 before the first heartbeat.
    pub last_heartbeat: i64,
    pub state: i32,
    pub node_state: i32,
    pub state_name: Liveness,
}

/// A store label, such as `zone=east`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LabelInfo {
    pub key: String,
    pub value: String,
}

/// The part of a [`StoreInfo`] that comes from heartbeats. Times are omitted until they are known.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreStatus {
    pub capacity: String,
    pub available: String,
    pub used_size: String,
    pub leader_count: usize,
    pub leader_weight: f64,
    pub leader_score: f64,
    pub leader_size: u64,
    pub region_count: usize,
    pub region_weight: f64,
    pub region_score: f64,
    pub region_size: u64,
    pub slow_score: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_ts: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_heartbeat_ts: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uptime: Option<String>,
    /// Skerry extension: set while the store is being emptied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leaving: Option<DrainInfo>,
}

/// The progress of emptying a store.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainInfo {
    /// The number of regions that still have a replica on the store.
    pub left: usize,
    /// The number of regions when this scheduler first saw the store offline.
    pub at_first: usize,
    /// The number of sampled regions that cannot move now.
    pub stuck: usize,
    /// The number of stuck regions per reason.
    pub reasons: BTreeMap<String, usize>,
    pub summary: String,
}

impl DrainInfo {
    fn new(progress: &DrainProgress) -> DrainInfo {
        let summary = progress.to_string();
        let DrainProgress { remaining, initial, stuck, reasons } = progress.clone();
        DrainInfo { left: remaining, at_first: initial, stuck, reasons, summary }
    }
}

impl StoreInfo {
    pub(super) fn new(summary: &StoreSummary) -> StoreInfo {
        let store = StoreMetadata::new(summary.record.to_wire(), summary.liveness);
        StoreInfo { store, status: StoreStatus::new(summary) }
    }
}

impl StoreMetadata {
    fn new(store: metapb::Store, state_name: Liveness) -> StoreMetadata {
        StoreMetadata {
            id: store.id,
            name: host_name(&store.address).unwrap_or_default().to_string(),
            address: store.address,
            labels: store
                .labels
                .into_iter()
                .map(|label| LabelInfo { key: label.key, value: label.value })
                .collect(),
            version: store.version,
            peer_address: store.peer_address,
            status_address: store.status_address,
            git_hash: store.git_hash,
            start_timestamp: store.start_timestamp,
            deploy_path: store.deploy_path,
            last_heartbeat: store.last_heartbeat,
            state: store.state,
            node_state: store.node_state,
            state_name,
        }
    }
}

impl StoreStatus {
    fn new(summary: &StoreSummary) -> StoreStatus {
        let record = &summary.record;
        let stats = record.stats();
        let started_ms =
            u64::try_from(record.store.start_timestamp).unwrap_or(0).saturating_mul(1_000);
        let heartbeat_ms = record.heartbeat.as_ref().map(|heartbeat| heartbeat.at.wall_ms);
        let uptime_ms = match heartbeat_ms {
            Some(heartbeat_ms) if started_ms > 0 => heartbeat_ms.checked_sub(started_ms),
            _ => None,
        };

        StoreStatus {
            capacity: format_size(stats.map_or(0, |stats| stats.capacity)),
            available: format_size(stats.map_or(0, |stats| stats.available)),
            used_size: format_size(stats.map_or(0, |stats| stats.used_size)),
            leader_count: summary.leaders,
            leader_weight: record.tuning.leader_weight,
            leader_score: summary.leader_score,
            leader_size: summary.leader_mib,
            region_count: summary.replicas,
            region_weight: record.tuning.region_weight,
            region_score: summary.region_score,
            region_size: summary.replica_mib,
            slow_score: stats.map_or(0, |stats| stats.slow_score),
            start_ts: (started_ms > 0).then(|| format_rfc3339(started_ms)),
            last_heartbeat_ts: heartbeat_ms.map(format_rfc3339),
            uptime: uptime_ms.map(Duration::from_millis).map(format_duration),
            leaving: summary.drain_progress.as_ref().map(DrainInfo::new),
        }
    }
}

/// A balancer's status and latest decision.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BalancerDiagnosis {
    pub name: String,
    pub status: String,
    pub summary: String,
    /// The time of the latest decision, in seconds since 1970.
    pub timestamp: u64,
    /// The reasons why the balancer could not schedule. This and the following fields are Skerry extensions.
    pub reasons: Vec<String>,
    pub stores: Vec<u64>,
    pub paused_seconds: u64,
}

/// A keyspace as PD writes it.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyspaceInfo {
    /// The scheduler always sends the id. It is optional so that a missing id is not read as 0, the keyspace `DEFAULT`.
    pub id: Option<u32>,
    pub name: String,
    pub state: String,
    pub created_at: i64,
    pub state_changed_at: i64,
    pub config: BTreeMap<String, String>,
}

/// One page of `/keyspaces`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyspaceList {
    pub keyspaces: Vec<KeyspaceInfo>,
    /// The first id of the next page; empty on the last page.
    pub next_page_token: String,
}

/// An operator in structured form. PD returns only a string.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OperatorInfo {
    pub region_id: u64,
    /// The operator's name, such as `balance-leader`.
    pub desc: String,
    /// Skerry extension: why operators of this name are started.
    pub why: String,
    pub kind: String,
    pub steps: Vec<String>,
    /// The number of finished steps.
    pub done: usize,
    pub running_seconds: u64,
}

/// A finished operator.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FinishedOperatorInfo {
    #[serde(flatten)]
    pub operator: OperatorInfo,
    /// The code `done`, which the web UI relies on, or else a description of why the operator was abandoned.
    pub ending: String,
    /// In milliseconds since 1970.
    pub ended_ms: u64,
}

/// An entry of `/health`: PD's fields, and the member's role and priority.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberHealth {
    pub name: String,
    pub member_id: u64,
    pub client_urls: Vec<String>,
    pub health: bool,
    pub role: String,
    pub leader_priority: i32,
}

/// The response of `/status`. The fields from `skerry_version` on are Skerry extensions.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SchedulerStatus {
    pub version: String,
    pub build_ts: String,
    pub git_hash: String,
    pub start_timestamp: u64,
    pub skerry_version: String,
    /// The cluster's data format.
    pub format: u32,
    /// The cluster's time in Unix milliseconds, if it is known.
    pub now_ms: Option<u64>,
    /// The start and end, in Unix milliseconds, of the last period in which timestamps were ahead of the clock.
    pub timestamp_lead: Option<[u64; 2]>,
}

/// The response of `/verdict`: the result of the health checks.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HealthResponse<F = Finding> {
    pub healthy: bool,
    pub findings: Vec<F>,
    pub silent_stores: Vec<u64>,
    pub leaderless_regions: usize,
    /// The number of regions that could not lose another voter.
    pub regions_at_risk: u64,
    /// The days until each certificate expires, by holder.
    pub certificate_days_left: BTreeMap<String, u64>,
    /// The seconds until each certificate expires, by holder.
    pub certificate_seconds_left: BTreeMap<String, u64>,
    /// Set whenever backups are scheduled.
    pub recovery_point: Option<RecoveryPointInfo>,
    pub standby: Option<LagInfo>,
}

/// The newest point in time that can be restored from the location of the scheduled backups.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RecoveryPointInfo {
    pub url: String,
    /// The timestamp of the recovery point. Like `time_ms` and `age_seconds`, it is `None` unless the last inspection
    /// found something to restore.
    pub ts: Option<u64>,
    pub time_ms: Option<u64>,
    pub age_seconds: Option<u64>,
    /// When the location was last inspected. Like `checked_seconds_ago`, it is `None` before the first inspection.
    pub checked_ms: Option<u64>,
    pub checked_seconds_ago: Option<u64>,
}

impl RecoveryPointInfo {
    /// Returns `None` if no backups are scheduled.
    pub(super) fn from_state(state: &BackupState, now_ms: u64) -> Option<RecoveryPointInfo> {
        let schedule = state.schedule.as_ref()?;
        let point = state.recovery_point();
        let checked_ms = state.window.as_ref().map(|window| window.checked_ms).filter(|ms| *ms > 0);
        // A time in the future was written under a wrong clock, and must not be mistaken for a recent one.
        let seconds_since = |time_ms: u64| now_ms.abs_diff(time_ms) / 1_000;

        Some(RecoveryPointInfo {
            url: schedule.url.clone(),
            ts: point.map(|point| point.ts),
            time_ms: point.map(|point| point.time_ms),
            age_seconds: point.map(|point| seconds_since(point.time_ms)),
            checked_ms,
            checked_seconds_ago: checked_ms.map(seconds_since),
        })
    }
}

/// How far a continuous backup, or a standby, is behind.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LagInfo {
    pub url: String,
    /// Missing until the first changes have been copied.
    pub lag_seconds: Option<u64>,
    pub error: Option<String>,
}

impl LagInfo {
    pub(super) fn new(log: &LogStatus, now_ms: u64) -> LagInfo {
        LagInfo {
            url: log.url.clone(),
            lag_seconds: (log.ts > 0).then(|| log.lag(now_ms).as_secs()),
            error: log.error.clone(),
        }
    }

    /// Returns `None` unless this cluster is a standby.
    pub(super) fn for_standby(state: &BackupState, now_ms: u64) -> Option<LagInfo> {
        state.standby.as_ref().map(|standby| LagInfo::new(&standby.log, now_ms))
    }
}

/// The response of `/upgrade`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeStatus {
    /// The data format that the cluster uses.
    pub format: u32,
    /// The newest data format that the scheduler supports.
    pub newest_format: u32,
    pub stores: Vec<StoreFormat>,
}

/// The data formats that a store supports and uses.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreFormat {
    pub id: u64,
    pub address: String,
    pub newest_format: Option<u32>,
    /// The format that the store's data is marked with, once it has sent a heartbeat.
    pub format: Option<u32>,
}

/// The response of `/regions/split`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SplitOutcome {
    #[serde(rename = "processed-percentage")]
    pub processed_percentage: u64,
    #[serde(rename = "regions-id")]
    pub regions_id: Vec<u64>,
}

/// Why a region is, or is not, being scheduled.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Explanation {
    pub region_id: u64,
    pub lines: Vec<String>,
}

/// The response of `/config`. Each field maps the names of settings to values.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigResponse {
    pub schedule: Map<String, Value>,
    pub replication: Map<String, Value>,
    /// The configuration file's values of the overridden settings.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub file: Map<String, Value>,
    /// The temporary overrides, each with its value and remaining time.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub temporary: Map<String, Value>,
}

/// The response of `/gc/status`. A safe point of 0 was never set.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GcStatusResponse {
    pub phase: String,
    pub round_safe_point: u64,
    pub round_age_ms: u64,
    pub txn_safe_point: u64,
    pub gc_safe_point: u64,
    pub life_time_ms: u64,
    pub interval_ms: u64,
    /// A description of whatever blocks garbage collection.
    pub held_back_by: Option<String>,
    pub first_unresolved_key: Option<String>,
    pub barriers: Vec<GcBarrierStatus>,
    pub watches: Vec<NamedWatch>,
    pub last_round: Option<GcRoundInfo>,
    pub stores: Vec<GcStoreInfo>,
}

/// A barrier, which keeps the versions at `ts` from being collected.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GcBarrierStatus {
    pub name: String,
    pub global: bool,
    pub ts: u64,
    /// `None` if the barrier never expires.
    pub seconds_left: Option<i64>,
}

/// A finished round of garbage collection.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GcRoundInfo {
    pub safe_point: u64,
    pub took_ms: u64,
    pub ended_seconds_ago: u64,
}

/// A store's progress in garbage collection.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GcStoreInfo {
    pub store_id: u64,
    /// The safe point that the store enforces: it serves no read below it.
    pub keeps: u64,
    /// The timestamp up to which old versions are being dropped, or have been.
    pub collecting_to: u64,
    pub regions: u64,
    pub regions_left: u64,
    pub records_dropped: u64,
    /// What blocks the store's progress. Empty if nothing does.
    pub obstacle: String,
    /// The time since the store's last report.
    pub silent_ms: u64,
}

/// The body of an error response.
#[derive(Serialize, Deserialize)]
pub struct ErrorResponse {
    pub error: String,
}
