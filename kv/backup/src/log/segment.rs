//! The contents of a segment. Keys and ranges are as requests carry them, with the prefix of their keyspace.
//!
//! A *run* is a sequence of segments with no changes missing between them. A *reload* is a full copy of a key range,
//! which a watch sends when it cannot list the changes.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::{Message, Oneof};
use serde::{Deserialize, Serialize};
use skerry_proto::backuppb::{Record, Space};
use skerry_proto::codec::encode_bytes;
use skerry_proto::etcdpb::Load;
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::{LogStatus, TenantLag};
use skerry_scheduler::state::history::HistoryStamp;

use crate::error::Result;
use crate::etcd::parse_parts;
use crate::history::Origin;
use crate::manifest::{ClusterMetadata, DataFile, Gap};

/// The formats of segments that can be read. Format 2 adds users and roles, and 3 [`TenantChange::Pages`].
pub(super) const SEGMENT_FORMATS: RangeInclusive<u32> = 1..=3;
pub(super) const FORMAT_WITHOUT_PAGES: u32 = 2;
/// The most lagging tenants that a [`LogStatus`] names.
const TENANTS_NAMED_MAX: usize = 10;

/// The state of the log at the end of a segment.
///
/// Every header has the full state, even the unchanged parts, so that all earlier segments can expire. Only
/// `token_deltas` refers to another segment, which is recent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SegmentHeader {
    /// Segments are numbered from 1, without gaps.
    pub number: u64,
    pub cluster_id: u64,
    /// The segment's position in the history of the cluster. The first segments of an old log may have none.
    pub stamp: Option<HistoryStamp>,
    /// The timestamp at which the segment's run began.
    pub since: u64,
    /// The `closed_ts` of the previous segment, or `since` for the first segment of a run.
    pub opened_ts: u64,
    /// A timestamp that was fetched after the segment's last entry was received.
    pub closed_ts: u64,
    /// The highest timestamp in the run so far. A commit timestamp may be ahead of the scheduler's, and of `closed_ts`.
    pub newest_ts: u64,
    /// The checkpoint of transactional keys: the run has all commits up to this timestamp.
    pub ts: u64,
    /// The checkpoint of raw keys.
    pub raw_ts: u64,
    /// The checkpoint of all etcd tenants.
    pub etcd_ts: u64,
    /// The checkpoint of the etcd tenants that keep up with the log. 0 in the segments of version 0.2.0.
    #[serde(default)]
    pub current_tenants_ts: u64,
    /// The resume token for the watch of each raw space, by the number of its [`Space`].
    pub tokens: BTreeMap<i32, String>,
    /// Takes the place of `tokens` in most segments of a large cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_deltas: Option<TokenDeltas>,
    /// The etcd tenants, by id.
    pub tenants: BTreeMap<u32, TenantProgress>,
    /// The metadata of the cluster, with its `settings` field left empty.
    pub cluster: ClusterMetadata,
}

/// How the resume tokens differ from those of an earlier segment, the *base*.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TokenDeltas {
    pub base_number: u64,
    /// Distinguishes the base from another segment with the same number.
    pub base_closed_ts: u64,
    /// The encoded difference for each raw space, by the number of its [`Space`].
    pub spaces: BTreeMap<i32, String>,
}

/// An etcd tenant, and how far the log has recorded it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TenantProgress {
    pub name: String,
    pub settings: serde_json::Value,
    /// The last recorded revision, or 0 until the tenant has been read.
    pub revision: i64,
    /// Sent with the next read, so that the tenant can detect that its history differs from the log's. 0 if unknown.
    pub fingerprint: u64,
    /// Identifies the users and roles that were read, or is 0 if the tenant has never had any.
    #[serde(default)]
    pub auth_stamp: u64,
    /// Set while the tenant may have unrecorded changes: the timestamp up to which the log is complete for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_ts: Option<u64>,
    /// Set after an export: the timestamp before which the tenant is not exported again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_export_ts: Option<u64>,
}

impl SegmentHeader {
    /// Returns the timestamp up to which the log has all changes, except those of its lagging tenants.
    pub fn checkpoint(&self) -> u64 {
        self.ts.min(self.raw_ts).min(self.tenants_ts())
    }

    /// Returns the checkpoint of the tenants that do not lag.
    pub(super) fn tenants_ts(&self) -> u64 {
        self.etcd_ts.max(self.current_tenants_ts)
    }

    /// Returns the tenants that the checkpoint does not cover, each with its own checkpoint, the oldest first.
    pub(crate) fn lagging_tenants(&self) -> Vec<(u64, &str)> {
        let mut lagging = Vec::new();
        for tenant in self.tenants.values() {
            if let Some(ts) = tenant.complete_ts.filter(|ts| *ts < self.tenants_ts()) {
                lagging.push((ts, tenant.name.as_str()));
            }
        }
        lagging.sort_unstable();
        lagging
    }

    /// Returns the cluster's time at the checkpoint, in Unix milliseconds.
    pub fn checkpoint_ms(&self) -> u64 {
        self.time_ms(self.checkpoint())
    }

    fn time_ms(&self, ts: u64) -> u64 {
        Ts::from(ts).physical_ms().saturating_sub(self.cluster.clock_lead_ms)
    }

    /// Whether a tenant that was created before `ts` is known to be deleted.
    pub(crate) fn is_tenant_deleted(&self, id: u32, ts: u64) -> bool {
        self.tenants_ts() > ts && !self.tenants.contains_key(&id)
    }

    /// Returns the identity by which the segment's history is compared with that of a backup or another segment.
    pub(crate) fn origin(&self) -> Origin {
        Origin {
            name: format!("segment {} of the log", self.number),
            cluster_id: self.cluster_id,
            stamp: self.stamp.clone(),
            ts: self.closed_ts,
        }
    }

    /// Records in `status` that a log, or a standby, has reached this segment.
    pub(crate) fn update_status(&self, status: &mut LogStatus) {
        // While timestamps are ahead of the clock, the time of a checkpoint that has stopped would seem to move.
        if status.ts != self.checkpoint() {
            status.ts = self.checkpoint();
            status.reached_ms = self.checkpoint_ms();
        }
        status.since = self.since;
        status.segment = self.number;
        status.error = None;

        let lagging = self.lagging_tenants();
        status.lagging_tenant_count = lagging.len();
        status.lagging_tenants = (lagging.into_iter().take(TENANTS_NAMED_MAX))
            .map(|(ts, name)| TenantLag { name: name.to_string(), reached_ms: self.time_ms(ts) })
            .collect();
    }
}

/// The contents of a segment file, before it is compressed and sealed.
#[derive(Message)]
pub(super) struct StoredSegment {
    #[prost(uint32, tag = 1)]
    pub(super) format: u32,
    /// A [`SegmentHeader`], as JSON.
    #[prost(string, tag = 2)]
    pub(super) head: String,
    /// The changes, in the order in which they were received.
    #[prost(message, repeated, tag = 3)]
    pub(super) entries: Vec<SegmentEntry>,
}

/// Changes of keys, a range deletion, a reload (which is both), or a change of a tenant.
#[derive(Clone, Message)]
pub(crate) struct SegmentEntry {
    #[prost(enumeration = "Space", tag = 1)]
    pub(crate) space: i32,
    /// A range that is deleted before `records` are applied.
    #[prost(message, optional, boxed, tag = 2)]
    pub(crate) erased: Option<Box<DeletedRange>>,
    #[prost(message, repeated, tag = 3)]
    pub(crate) records: Vec<Record>,
    #[prost(message, optional, boxed, tag = 4)]
    pub(crate) tenant: Option<Box<TenantEntry>>,
}

impl SegmentEntry {
    /// Returns the highest timestamp in the entry, or 0 if it has none.
    pub(super) fn newest_ts(&self) -> u64 {
        let commits = self.records.iter().map(|record| record.commit_ts);
        commits.chain(self.erased.as_ref().map(|range| range.ts)).fold(0, u64::max)
    }

    /// Estimates how much memory the entry uses.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<SegmentEntry>() + size_of_val(&self.records[..]) + self.encoded_len()
    }
}

/// Returns the data files of the tenants' exports and pages among `entries`.
pub(crate) fn referenced_files(entries: &[SegmentEntry]) -> Result<Vec<DataFile>> {
    let mut files = Vec::new();
    for tenant in entries.iter().filter_map(|entry| entry.tenant.as_ref()) {
        if let Some(TenantChange::Export(json) | TenantChange::Pages(json)) = &tenant.change {
            files.extend(parse_parts(json)?.into_iter().map(|part| part.file));
        }
    }
    Ok(files)
}

/// A range in which all keys were deleted, or replaced by a reload.
#[derive(Clone, PartialEq, Message)]
pub struct DeletedRange {
    #[prost(bytes = "vec", tag = 1)]
    pub start: Vec<u8>,
    /// The exclusive end, or empty if the range is unbounded.
    #[prost(bytes = "vec", tag = 2)]
    pub end: Vec<u8>,
    /// The timestamp of the deletion or reload.
    #[prost(uint64, tag = 3)]
    pub ts: u64,
    /// The range is unknown between this timestamp and `ts`, though not at either.
    #[prost(uint64, tag = 4)]
    pub known_ts: u64,
}

impl DeletedRange {
    /// Returns this range of transactional keys as a gap, with the period in which its contents are unknown.
    pub fn gap(&self) -> Gap {
        let boundary = |key: &[u8]| if key.is_empty() { Vec::new() } else { encode_bytes(key) };
        Gap {
            after: self.known_ts,
            before: self.ts,
            start: boundary(&self.start).into(),
            end: boundary(&self.end).into(),
        }
    }
}

/// The creation, change or deletion of an etcd tenant.
#[derive(Clone, Message)]
pub struct TenantEntry {
    #[prost(uint32, tag = 1)]
    pub id: u32,
    #[prost(string, tag = 2)]
    pub name: String,
    /// The tenant's revision before the change, or 0 if none was recorded.
    #[prost(int64, tag = 3)]
    pub previous: i64,
    /// The tenant's revision after the change.
    #[prost(int64, tag = 4)]
    pub revision: i64,
    /// `None` announces a new tenant.
    #[prost(oneof = "TenantChange", tags = "5, 6, 7, 8")]
    pub change: Option<TenantChange>,
}

#[derive(Clone, Oneof)]
pub enum TenantChange {
    /// The puts and deletes of consecutive, complete revisions.
    #[prost(message, tag = 5)]
    Revisions(Load),
    /// A full copy of the tenant's keys and leases: a list of [`EtcdPart`](crate::manifest::EtcdPart)s, as JSON.
    #[prost(bytes = "bytes", tag = 6)]
    Export(Bytes),
    #[prost(message, tag = 7)]
    Deleted(()),
    /// The puts and deletes of one large revision, in files that are listed like those of an export.
    #[prost(bytes = "bytes", tag = 8)]
    Pages(Bytes),
}
