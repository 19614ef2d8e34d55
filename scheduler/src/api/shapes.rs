//! JSON response types, with the fields that PD's tools expect.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Serialize, Serializer};
use skerry_proto::metapb::{self, Peer};
use skerry_proto::pdpb::{Member, PeerStats};

use super::text::{calendar, hexadecimal, size};
use crate::cluster::store_life::DrainProgress;
use crate::cluster::summaries::StoreSummary;
use crate::config::durations::duration;
use crate::state::region_tree::RegionRecord;

/// A scheduler process.
#[derive(Serialize)]
pub(super) struct MemberShape {
    name: String,
    member_id: u64,
    peer_urls: Vec<String>,
    client_urls: Vec<String>,
    leader_priority: i32,
    binary_version: String,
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
#[derive(Serialize)]
pub(super) struct RegionsShape {
    pub(super) count: usize,
    pub(super) regions: Vec<RegionShape>,
}

/// A region. Keys are upper-case hexadecimal, sizes MiB.
#[derive(Serialize)]
pub(super) struct RegionShape {
    id: u64,
    start_key: String,
    end_key: String,
    epoch: EpochShape,
    peers: Vec<PeerShape>,
    /// An empty object if unknown: tools dereference it without checking.
    #[serde(serialize_with = "or_empty")]
    leader: Option<PeerShape>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    down_peers: Vec<DownPeerShape>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pending_peers: Vec<PeerShape>,
    /// Always 0: stores do not report it.
    cpu_usage: u64,
    written_bytes: u64,
    read_bytes: u64,
    written_keys: u64,
    read_keys: u64,
    approximate_size: u64,
    approximate_keys: u64,
}

#[derive(Serialize)]
struct EpochShape {
    conf_ver: u64,
    version: u64,
}

#[derive(Serialize)]
pub(super) struct PeerShape {
    id: u64,
    store_id: u64,
    /// Omitted for a voter, as protobuf omits zeros.
    #[serde(skip_serializing_if = "is_zero")]
    role: i32,
    role_name: &'static str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
}

#[derive(Serialize)]
struct DownPeerShape {
    down_seconds: u64,
    peer: PeerShape,
}

fn or_empty<S: Serializer>(peer: &Option<PeerShape>, to: S) -> Result<S::Ok, S::Error> {
    match peer {
        Some(peer) => peer.serialize(to),
        None => serde_json::Map::new().serialize(to),
    }
}

impl RegionShape {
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
            role_name: peer.role().as_str_name(),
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
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct LimitShape {
    add_peer: u32,
    remove_peer: u32,
}

impl LimitShape {
    pub(super) fn new(summary: &StoreSummary) -> LimitShape {
        LimitShape { add_peer: summary.add_limit, remove_peer: summary.remove_limit }
    }
}

/// `/stores`.
#[derive(Serialize)]
pub(super) struct StoresShape {
    pub(super) count: usize,
    pub(super) stores: Vec<StoreShape>,
}

/// A store's metadata and status.
#[derive(Serialize)]
pub(super) struct StoreShape {
    store: StoreIdentity,
    status: StoreStatus,
}

/// The durable half.
#[derive(Serialize)]
struct StoreIdentity {
    id: u64,
    address: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    labels: Vec<LabelShape>,
    version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    peer_address: String,
    status_address: String,
    git_hash: String,
    start_timestamp: i64,
    deploy_path: String,
    /// Nanoseconds since 1970; 0 before the first heartbeat.
    last_heartbeat: i64,
    state: i32,
    node_state: i32,
    state_name: String,
}

#[derive(Serialize)]
struct LabelShape {
    key: String,
    value: String,
}

/// The half that comes from heartbeats. Times are omitted until they are known.
#[derive(Serialize)]
struct StoreStatus {
    capacity: String,
    available: String,
    used_size: String,
    leader_count: usize,
    leader_weight: f64,
    leader_score: f64,
    leader_size: u64,
    region_count: usize,
    region_weight: f64,
    region_score: f64,
    region_size: u64,
    slow_score: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    start_ts: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_heartbeat_ts: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    uptime: Option<String>,
    /// Skerry extension: set while the store is being emptied.
    #[serde(skip_serializing_if = "Option::is_none")]
    leaving: Option<LeavingShape>,
}

/// The progress of emptying a store.
#[derive(Serialize)]
struct LeavingShape {
    left: usize,
    at_first: usize,
    stuck: usize,
    /// The number of stuck regions per reason.
    reasons: BTreeMap<String, usize>,
    summary: String,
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
