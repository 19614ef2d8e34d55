//! The contents of a segment. Keys and ranges are as requests carry them, with the prefix of their keyspace.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::{Message, Oneof};
use serde::{Deserialize, Serialize};
use skerry_proto::backuppb::{Record, Space};
use skerry_proto::codec::encode_bytes;
use skerry_proto::etcdpb::Load;
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::LogStatus;
use skerry_scheduler::state::history::HistoryStamp;

use crate::error::Result;
use crate::etcd::parse_parts;
use crate::history::Origin;
use crate::manifest::{ClusterMetadata, DataFile, Gap};

/// A segment with a higher number is refused.
pub(super) const FORMAT: u32 = 1;

/// It repeats what has not changed, so that any segment can be the oldest.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SegmentHeader {
    /// Segments are numbered from 1, without gaps.
    pub number: u64,
    pub cluster_id: u64,
    /// Its place in the history of that cluster. Version 0.1.0 writes none.
    pub stamp: Option<HistoryStamp>,
    /// The timestamp at which its run began.
    pub since: u64,
    /// The `closed_ts` of the segment before, or `since`.
    pub opened_ts: u64,
    /// Fetched after its last entry was received.
    pub closed_ts: u64,
    /// The highest timestamp in the run so far. That of a commit may be ahead of the scheduler.
    pub newest_ts: u64,
    /// The checkpoints of transactional keys, of raw keys, and of etcd's tenants.
    pub ts: u64,
    pub raw_ts: u64,
    pub etcd_ts: u64,
    /// Where the watch of each raw space resumes.
    pub tokens: BTreeMap<i32, String>,
    /// By id.
    pub tenants: BTreeMap<u32, TenantProgress>,
    /// Without the settings.
    pub cluster: ClusterMetadata,
}

/// A tenant of etcd's API, and how far the log has it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TenantProgress {
    pub name: String,
    pub settings: serde_json::Value,
    /// 0 until it has been read.
    pub revision: i64,
    pub fingerprint: u64,
}

impl SegmentHeader {
    /// Returns the timestamp up to which the log has all changes.
    pub fn checkpoint(&self) -> u64 {
        self.ts.min(self.raw_ts).min(self.etcd_ts)
    }

    /// Returns the cluster's time at the checkpoint, in Unix milliseconds.
    pub fn checkpoint_ms(&self) -> u64 {
        Ts::from(self.checkpoint()).physical_ms().saturating_sub(self.cluster.clock_lead_ms)
    }

    /// Whether a tenant that was created before `ts` is known to be deleted.
    pub(crate) fn is_tenant_deleted(&self, id: u32, ts: u64) -> bool {
        self.etcd_ts > ts && !self.tenants.contains_key(&id)
    }

    pub(crate) fn origin(&self) -> Origin {
        Origin {
            name: format!("segment {} of the log", self.number),
            cluster_id: self.cluster_id,
            stamp: self.stamp.clone(),
            ts: self.closed_ts,
        }
    }

    /// Notes that a log, or a standby, has reached this segment.
    pub(crate) fn update_status(&self, status: &mut LogStatus) {
        // While timestamps are ahead of the clock, the time of a checkpoint that has stopped would seem to move.
        if status.ts != self.checkpoint() {
            status.ts = self.checkpoint();
            status.reached_ms = self.checkpoint_ms();
        }
        status.since = self.since;
        status.segment = self.number;
        status.error = None;
    }
}

#[derive(Message)]
pub(super) struct StoredSegment {
    #[prost(uint32, tag = 1)]
    pub(super) format: u32,
    /// A [`SegmentHeader`], as JSON.
    #[prost(string, tag = 2)]
    pub(super) head: String,
    /// In the order in which they were received.
    #[prost(message, repeated, tag = 3)]
    pub(super) entries: Vec<SegmentEntry>,
}

/// Changes of keys, a range deletion, a reload (which is both), or a change of a tenant.
#[derive(Clone, Message)]
pub(crate) struct SegmentEntry {
    #[prost(enumeration = "Space", tag = 1)]
    pub(crate) space: i32,
    #[prost(message, optional, boxed, tag = 2)]
    pub(crate) erased: Option<Box<DeletedRange>>,
    #[prost(message, repeated, tag = 3)]
    pub(crate) records: Vec<Record>,
    #[prost(message, optional, boxed, tag = 4)]
    pub(crate) tenant: Option<Box<TenantEntry>>,
}

impl SegmentEntry {
    pub(super) fn newest_ts(&self) -> u64 {
        let commits = self.records.iter().map(|record| record.commit_ts);
        commits.chain(self.erased.as_ref().map(|it| it.ts)).fold(0, u64::max)
    }

    /// Estimates its memory.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<SegmentEntry>() + size_of_val(&self.records[..]) + self.encoded_len()
    }
}

/// Returns the data files that the entries of a segment name.
pub(crate) fn referenced_files(entries: &[SegmentEntry]) -> Result<Vec<DataFile>> {
    let mut files = Vec::new();
    for tenant in entries.iter().filter_map(|entry| entry.tenant.as_ref()) {
        if let Some(TenantChange::Export(json)) = &tenant.change {
            files.extend(parse_parts(json)?.into_iter().map(|part| part.file));
        }
    }
    Ok(files)
}

/// A range that has lost all its keys.
#[derive(Clone, PartialEq, Message)]
pub struct DeletedRange {
    #[prost(bytes = "vec", tag = 1)]
    pub start: Vec<u8>,
    /// Empty for no end.
    #[prost(bytes = "vec", tag = 2)]
    pub end: Vec<u8>,
    #[prost(uint64, tag = 3)]
    pub ts: u64,
    /// The range is unknown between this timestamp and `ts`, though not at either.
    #[prost(uint64, tag = 4)]
    pub known_ts: u64,
}

impl DeletedRange {
    /// Returns the time in which these transactional keys are unknown.
    pub fn gap(&self) -> Gap {
        let boundary = |key: &[u8]| if key.is_empty() { Vec::new() } else { encode_bytes(key) };
        let start = boundary(&self.start).into();
        let end = boundary(&self.end).into();
        Gap { after: self.known_ts, before: self.ts, start, end }
    }
}

#[derive(Clone, Message)]
pub struct TenantEntry {
    #[prost(uint32, tag = 1)]
    pub id: u32,
    #[prost(string, tag = 2)]
    pub name: String,
    /// The tenant's revision before and after the change.
    #[prost(int64, tag = 3)]
    pub previous: i64,
    #[prost(int64, tag = 4)]
    pub revision: i64,
    /// `None` announces a new tenant.
    #[prost(oneof = "TenantChange", tags = "5, 6, 7")]
    pub change: Option<TenantChange>,
}

#[derive(Clone, Oneof)]
pub enum TenantChange {
    #[prost(message, tag = 5)]
    Revisions(Load),
    /// All its keys and leases: a list of [`EtcdPart`](crate::manifest::EtcdPart)s, as JSON.
    #[prost(bytes = "bytes", tag = 6)]
    Export(Bytes),
    #[prost(message, tag = 7)]
    Deleted(()),
}
