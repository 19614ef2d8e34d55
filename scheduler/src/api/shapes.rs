//! JSON response types, with the fields that PD's tools expect. The scheduler writes them, and `skerry ctl` reads them.
//!
//! The two ends may be of different releases, so a missing field has its default and an unknown one is ignored. A type
//! parameter lets a reader keep the JSON of a list's entries too.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value};
use skerry_proto::metapb::{self, Peer};
use skerry_proto::pdpb::{Member, PeerStats};

use super::text::{calendar, hexadecimal, size};
use crate::cluster::store_life::DrainProgress;
use crate::cluster::summaries::StoreSummary;
use crate::cluster::watches::NamedWatch;
use crate::config::durations::duration;
use crate::health::Finding;
use crate::state::backup::{BackupState, LogStatus};
use crate::state::host::host_name;
use crate::state::region_tree::RegionRecord;

/// A scheduler process.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberShape {
    pub name: String,
    pub member_id: u64,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    pub leader_priority: i32,
    pub binary_version: String,
}

impl MemberShape {
    pub(super) fn new(member: &Member) -> MemberShape {
        MemberShape {
            name: member.name.clone(),
            member_id: member.member_id,
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
            leader_priority: member.leader_priority,
            binary_version: member.binary_version.clone(),
        }
    }
}

/// `/regions`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RegionsShape {
    pub count: usize,
    pub regions: Vec<RegionShape>,
}

/// A region. Keys are upper-case hexadecimal, sizes MiB.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RegionShape {
    pub id: u64,
    pub start_key: String,
    pub end_key: String,
    pub epoch: EpochShape,
    pub peers: Vec<PeerShape>,
    /// An empty object if unknown: tools dereference it without checking.
    #[serde(serialize_with = "or_empty")]
    pub leader: Option<PeerShape>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub down_peers: Vec<DownPeerShape>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending_peers: Vec<PeerShape>,
    /// Always 0: stores do not report it.
    pub cpu_usage: u64,
    pub written_bytes: u64,
    pub read_bytes: u64,
    pub written_keys: u64,
    pub read_keys: u64,
    pub approximate_size: u64,
    pub approximate_keys: u64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EpochShape {
    pub conf_ver: u64,
    pub version: u64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerShape {
    pub id: u64,
    pub store_id: u64,
    /// Omitted for a voter, as protobuf omits zeros.
    #[serde(skip_serializing_if = "is_zero")]
    pub role: i32,
    pub role_name: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DownPeerShape {
    pub down_seconds: u64,
    pub peer: PeerShape,
}

fn or_empty<S: Serializer>(peer: &Option<PeerShape>, to: S) -> Result<S::Ok, S::Error> {
    match peer {
        Some(peer) => peer.serialize(to),
        None => Map::new().serialize(to),
    }
}

impl RegionShape {
    /// The store that leads the region, if it is known.
    pub fn leader_store(&self) -> Option<u64> {
        self.leader.as_ref().map(|peer| peer.store_id).filter(|store| *store != 0)
    }

    pub(super) fn new(record: &RegionRecord) -> RegionShape {
        let region = &record.region;
        let epoch = region.epoch();
        RegionShape {
            id: region.id,
            start_key: hexadecimal(&region.start_key),
            end_key: hexadecimal(&region.end_key),
            epoch: EpochShape { conf_ver: epoch.conf_ver, version: epoch.version },
            peers: region.peers.iter().map(PeerShape::new).collect(),
            leader: record.leader.as_ref().map(PeerShape::new),
            down_peers: record.down_peers.iter().map(DownPeerShape::new).collect(),
            pending_peers: record.pending_peers.iter().map(PeerShape::new).collect(),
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

impl PeerShape {
    pub(super) fn new(peer: &Peer) -> PeerShape {
        PeerShape {
            id: peer.id,
            store_id: peer.store_id,
            role: peer.role,
            role_name: peer.role().as_str_name().into(),
            is_learner: peer.is_learner(),
        }
    }
}

impl DownPeerShape {
    fn new(stats: &PeerStats) -> DownPeerShape {
        let peer = PeerShape::new(&stats.peer.unwrap_or_default());
        DownPeerShape { down_seconds: stats.down_seconds, peer }
    }
}

fn is_zero(number: &i32) -> bool {
    *number == 0
}

/// Replicas that may be added to and removed from a store per minute.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
#[serde(rename_all = "kebab-case")]
pub struct LimitShape {
    pub add_peer: u32,
    pub remove_peer: u32,
}

impl LimitShape {
    pub(super) fn new(summary: &StoreSummary) -> LimitShape {
        LimitShape { add_peer: summary.add_limit, remove_peer: summary.remove_limit }
    }
}

/// `/stores`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoresShape<S = StoreShape> {
    pub count: usize,
    pub stores: Vec<S>,
}

/// A store's metadata and status.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreShape {
    pub store: StoreIdentity,
    pub status: StoreStatus,
}

/// The durable half.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreIdentity {
    pub id: u64,
    /// The short name of its host; omitted on the loopback.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub address: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<LabelShape>,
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
    pub state_name: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LabelShape {
    pub key: String,
    pub value: String,
}

/// The half that comes from heartbeats. Times are omitted until they are known.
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
    pub leaving: Option<LeavingShape>,
}

/// The progress of emptying a store.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LeavingShape {
    pub left: usize,
    pub at_first: usize,
    pub stuck: usize,
    /// The number of stuck regions per reason.
    pub reasons: BTreeMap<String, usize>,
    pub summary: String,
}

impl LeavingShape {
    fn new(leaving: &DrainProgress) -> LeavingShape {
        let summary = leaving.to_string();
        let DrainProgress { left, at_first, stuck, reasons } = leaving.clone();
        LeavingShape { left, at_first, stuck, reasons, summary }
    }
}

impl StoreShape {
    pub(super) fn new(summary: &StoreSummary) -> StoreShape {
        let store = StoreIdentity::new(summary.record.described(), summary.liveness.to_string());
        StoreShape { store, status: StoreStatus::new(summary) }
    }
}

impl StoreIdentity {
    fn new(store: metapb::Store, state_name: String) -> StoreIdentity {
        let label = |label: metapb::StoreLabel| LabelShape { key: label.key, value: label.value };
        StoreIdentity {
            id: store.id,
            name: host_name(&store.address).unwrap_or_default().to_string(),
            address: store.address,
            labels: store.labels.into_iter().map(label).collect(),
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
        let stats = record.heartbeat.as_ref().map(|heartbeat| &heartbeat.stats);
        let started_ms =
            u64::try_from(record.store.start_timestamp).unwrap_or(0).saturating_mul(1_000);
        let heartbeat_ms = record.heartbeat.as_ref().map(|heartbeat| heartbeat.at.wall_ms);
        StoreStatus {
            capacity: size(stats.map_or(0, |stats| stats.capacity)),
            available: size(stats.map_or(0, |stats| stats.available)),
            used_size: size(stats.map_or(0, |stats| stats.used_size)),
            leader_count: summary.leaders,
            leader_weight: record.tuning.leader_weight,
            leader_score: summary.leader_score,
            leader_size: summary.leader_mib,
            region_count: summary.replicas,
            region_weight: record.tuning.region_weight,
            region_score: summary.region_score,
            region_size: summary.replica_mib,
            slow_score: stats.map_or(0, |stats| stats.slow_score),
            start_ts: (started_ms > 0).then(|| calendar(started_ms)),
            last_heartbeat_ts: heartbeat_ms.map(calendar),
            uptime: heartbeat_ms
                .filter(|heartbeat_ms| started_ms > 0 && *heartbeat_ms >= started_ms)
                .map(|heartbeat_ms| duration(Duration::from_millis(heartbeat_ms - started_ms))),
            leaving: summary.leaving.as_ref().map(LeavingShape::new),
        }
    }
}

/// A balancer's status and latest decision.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Diagnosis {
    pub name: String,
    pub status: String,
    pub summary: String,
    /// When it decided that, in seconds since 1970.
    pub timestamp: u64,
    /// The obstacles it met. This and the following fields are Skerry extensions.
    pub reasons: Vec<String>,
    pub stores: Vec<u64>,
    pub paused_seconds: u64,
}

/// A keyspace as PD writes it.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyspaceShape {
    /// Always written. A missing id must not be read as 0, which is DEFAULT.
    pub id: Option<u32>,
    pub name: String,
    pub state: String,
    pub created_at: i64,
    pub state_changed_at: i64,
    pub config: BTreeMap<String, String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyspacesShape {
    pub keyspaces: Vec<KeyspaceShape>,
    /// The first id of the next page; empty on the last page.
    pub next_page_token: String,
}

/// An operator in structured form. PD returns only a string.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OperatorShape {
    pub region_id: u64,
    pub desc: String,
    /// Skerry extension: why operators of this name are started.
    pub why: String,
    pub kind: String,
    pub steps: Vec<String>,
    pub done: usize,
    pub running_seconds: u64,
}

/// A finished operator.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EndedShape {
    #[serde(flatten)]
    pub operator: OperatorShape,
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

/// `/status`. The fields from `skerry_version` on are Skerry extensions.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusShape {
    pub version: String,
    pub build_ts: String,
    pub git_hash: String,
    pub start_timestamp: u64,
    pub skerry_version: String,
    pub format: u32,
    pub now_ms: Option<u64>,
    pub timestamp_lead: Option<[u64; 2]>,
}

/// `/verdict`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VerdictShape<F = Finding> {
    pub healthy: bool,
    pub findings: Vec<F>,
    pub silent_stores: Vec<u64>,
    pub leaderless_regions: usize,
    /// By holder.
    pub certificate_days_left: BTreeMap<String, u64>,
    /// The same in seconds. Release 0.1.0 does not send it.
    pub certificate_seconds_left: BTreeMap<String, u64>,
    /// Set whenever backups are scheduled.
    pub recovery_point: Option<RecoveryPointShape>,
    pub standby: Option<LagShape>,
}

/// The newest moment that can be restored from the location of the scheduled backups.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RecoveryPointShape {
    pub url: String,
    /// These three are missing unless the last inspection found something to restore.
    pub ts: Option<u64>,
    pub time_ms: Option<u64>,
    pub age_seconds: Option<u64>,
    /// These two are missing until the location has been inspected.
    pub checked_ms: Option<u64>,
    pub checked_seconds_ago: Option<u64>,
}

impl RecoveryPointShape {
    /// Returns `None` if no backups are scheduled.
    pub(super) fn of(state: &BackupState, now_ms: u64) -> Option<RecoveryPointShape> {
        let schedule = state.schedule.as_ref()?;
        let point = state.recovery_point();
        let checked_ms = state.window.as_ref().map(|window| window.checked_ms).filter(|ms| *ms > 0);
        // A time in the future was written under a wrong clock, and must not pass for a recent one.
        let seconds_since = |time_ms: u64| now_ms.abs_diff(time_ms) / 1_000;

        Some(RecoveryPointShape {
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
pub struct LagShape {
    pub url: String,
    /// Missing until the first changes have been copied.
    pub lag_seconds: Option<u64>,
    pub error: Option<String>,
}

impl LagShape {
    pub(super) fn new(log: &LogStatus, now_ms: u64) -> LagShape {
        LagShape {
            url: log.url.clone(),
            lag_seconds: (log.ts > 0).then(|| log.lag(now_ms).as_secs()),
            error: log.error.clone(),
        }
    }

    pub(super) fn of_standby(state: &BackupState, now_ms: u64) -> Option<LagShape> {
        state.standby.as_ref().map(|standby| LagShape::new(&standby.log, now_ms))
    }
}

/// `/upgrade`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeShape {
    pub format: u32,
    pub newest_format: u32,
    pub stores: Vec<StoreFormat>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreFormat {
    pub id: u64,
    pub address: String,
    pub newest_format: Option<u32>,
    /// The format that its data is marked with, once it has sent a heartbeat.
    pub format: Option<u32>,
}

/// `/regions/split`.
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

/// `/config`. Each field maps the names of settings to values.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigShape {
    pub schedule: Map<String, Value>,
    pub replication: Map<String, Value>,
    /// The configuration file's values of the overridden settings.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub file: Map<String, Value>,
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub temporary: Map<String, Value>,
}

/// `/gc/status`. A safe point of 0 was never set.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GcShape {
    pub phase: String,
    pub round_safe_point: u64,
    pub round_age_ms: u64,
    pub txn_safe_point: u64,
    pub gc_safe_point: u64,
    pub life_time_ms: u64,
    pub interval_ms: u64,
    pub held_back_by: Option<String>,
    pub first_unresolved_key: Option<String>,
    pub barriers: Vec<GcBarrier>,
    pub watches: Vec<NamedWatch>,
    pub last_round: Option<GcRound>,
    pub stores: Vec<GcStore>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GcBarrier {
    pub name: String,
    pub global: bool,
    pub ts: u64,
    pub seconds_left: Option<i64>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GcRound {
    pub safe_point: u64,
    pub took_ms: u64,
    pub ended_seconds_ago: u64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GcStore {
    pub store_id: u64,
    pub keeps: u64,
    pub collecting_to: u64,
    pub regions: u64,
    pub regions_left: u64,
    pub records_dropped: u64,
    pub obstacle: String,
    pub silent_ms: u64,
}

/// The body of a refusal.
#[derive(Serialize, Deserialize)]
pub struct ErrorShape {
    pub error: String,
}
