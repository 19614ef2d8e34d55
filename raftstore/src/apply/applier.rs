//! Applies the entries of one region, in order.

use std::sync::Arc;

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType};
use skerry_proto::metapb;
use skerry_proto::raft_cmdpb::{self, RaftRequestHeader, Request, admin_request, request};

use super::Region;
use super::decode::{corrupted, decode};
use crate::engine::{ColumnFamily, KeyRange, Operation, WriteBatch};
use crate::message::reply::Refusal;
use crate::message::{Applier, ApplyResult, ApplyTask, RegionChange};
use crate::planted::planted_bug;
use crate::region::garbage;
use crate::region::size::DataAmount;
use crate::region::state::to_conf_change;
use crate::shared::store_context::StoreContext;
use crate::{Error, Result};

/// The outcome of an entry: a change of the region, `None` for a write or an empty entry, or a refusal. It is the same
/// on every replica.
pub(super) type EntryResult = Result<Option<RegionChange>, Refusal>;

impl Applier {
    /// Whether an applied entry has removed this replica. Later entries must not be applied.
    pub(super) fn is_removed(&self) -> bool {
        self.region.peer_by_id(self.peer.peer_id()).is_none()
    }

    /// Returns a result with the current state and no changes.
    pub(super) fn empty_result(&self) -> ApplyResult {
        let Applier { serial, state, term, .. } = *self;
        ApplyResult {
            region_id: self.region.region_id(),
            serial,
            state,
            term,
            ..Default::default()
        }
    }

    /// Records the task's commit index.
    pub(super) fn update_commit_index(&mut self, task: &ApplyTask) {
        if task.commit_index > self.state.commit_index {
            self.state.commit_index = task.commit_index;
            self.state.commit_term = task.commit_term;
        }
    }

    /// Adds one entry's changes to `batch`, and their size to `report`. An error is fatal, because no later entry may
    /// be applied.
    pub(super) fn apply_entry(
        &mut self,
        entry: &Entry,
        context: &StoreContext,
        batch: &mut WriteBatch,
        report: &mut ApplyResult,
    ) -> Result<EntryResult> {
        let expected = self.state.applied_index + 1;
        assert_eq!(entry.index, expected, "{} applies entries out of order", self.region);
        assert!(entry.term >= self.term, "the term decreases in the log of {}", self.region);

        // The applied index advances even if the entry is refused, and never exceeds the stored commit index.
        self.state.applied_index = entry.index;
        self.term = entry.term;
        if self.state.commit_index < entry.index {
            self.state.commit_index = entry.index;
            self.state.commit_term = entry.term;
        }

        match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => Ok(Ok(None)),
            EntryType::EntryNormal => self.apply_command(entry, context, batch, report),
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                self.apply_conf_change(entry, batch)
            }
        }
    }

    /// Applies a membership change. The entry holds it twice: as raft's `ConfChangeV2` in the data, and as the original
    /// request in the context. The two must agree, or raft and the region would have different members.
    fn apply_conf_change(&mut self, entry: &Entry, batch: &mut WriteBatch) -> Result<EntryResult> {
        let command = decode(&self.region, entry.index, &entry.context)?;
        let change =
            ConfChangeV2::parse_from_bytes(&entry.data).map_err(|error| self.corrupted(error))?;

        let admin_command = command.admin_request.and_then(|request| request.command);
        let (Some(header), Some(admin_request::Command::ChangePeerV2(request))) =
            (command.header, admin_command)
        else {
            return Err(self.corrupted("it changes peers without a request"));
        };
        if change != to_conf_change(&request) {
            return Err(self.corrupted("its membership change contradicts its request"));
        }

        Ok(self.change_peers(&header, &request, change, batch))
    }

    /// Applies a normal entry, which holds either writes or an admin command.
    fn apply_command(
        &mut self,
        entry: &Entry,
        context: &StoreContext,
        batch: &mut WriteBatch,
        report: &mut ApplyResult,
    ) -> Result<EntryResult> {
        let command = decode(&self.region, entry.index, &entry.data)?;
        let header = command.header.as_ref().ok_or_else(|| self.corrupted("it has no header"))?;

        match command.admin_request.and_then(|request| request.command) {
            None => Ok(self.write(header, command.requests, batch, report)),
            Some(admin_request::Command::Splits(request)) => {
                Ok(self.split(header, &request, context, batch))
            }
            Some(admin_request::Command::CompactLog(request)) => Ok(self.compact_log(&request)),
            Some(admin_request::Command::Merge(step)) => {
                self.apply_merge_step(header, step, context, batch)
            }
            Some(_) => Err(self.corrupted("its admin command is not valid in a normal entry")),
        }
    }

    /// Returns a corruption error that names the entry being applied.
    pub(super) fn corrupted(&self, reason: impl ToString) -> Error {
        corrupted(&self.region, self.state.applied_index, reason)
    }

    /// Adds `requests` to `batch`, unless the region has been split or merged since they were proposed.
    fn write(
        &mut self,
        header: &RaftRequestHeader,
        requests: Vec<Request>,
        batch: &mut WriteBatch,
        report: &mut ApplyResult,
    ) -> EntryResult {
        let epoch = header.region_epoch.unwrap_or_default();
        planted_bug!(IgnoreEpochAtApply, let epoch = self.region.epoch());
        // The keys were checked when they were proposed. If the version is unchanged, so is the range.
        if epoch.version != self.region.epoch().version {
            return Err(Refusal::EpochNotMatch(vec![self.region.clone()]));
        }

        for request in requests {
            let size_before = batch.byte_size();
            let is_put = matches!(request.command, Some(request::Command::Put(_)));
            let family = add_request_to_batch(batch, request);
            let operation = batch.operations().last().expect("the request was just added");

            if let Some(scan) = garbage::decode_scan(&self.region, operation) {
                garbage::apply_scan(garbage::state_for_scan(&mut self.state), &scan);
                continue;
            }
            if let Operation::Put(ColumnFamily::Write, key, _) = operation {
                let ts = garbage::record_ts(key);
                self.state.newest_commit = self.state.newest_commit.map(|newest| newest.max(ts));
            }
            garbage::count_operation(&mut self.state, operation);

            report.has_deletes |= !is_put && family != ColumnFamily::Lock;
            report.written +=
                DataAmount::from_pair(family, (batch.byte_size() - size_before) as u64);
        }
        Ok(None)
    }

    /// Replaces the region with its changed form, and returns that. Any stored merge step is superseded.
    pub(super) fn set_region(&mut self, region: metapb::Region) -> Region {
        let old = &self.region;
        let old_epoch = old.epoch();
        let new_epoch = region.epoch();
        assert!(!new_epoch.is_stale(&old_epoch), "the epoch of {old} decreases");
        assert!(
            new_epoch.version > old_epoch.version || region.bounds() == old.bounds(),
            "the range of {old} changes within a version"
        );
        assert!(
            new_epoch.conf_ver > old_epoch.conf_ver || region.peers == old.peers,
            "the peers of {old} change within a conf_ver"
        );

        self.merge = None;
        self.region = Arc::new(region);
        if let Some(peer) = self.region.peer_by_id(self.peer.peer_id()) {
            self.peer = *peer;
        }
        self.region.clone()
    }
}

/// Adds a request's write to the batch, and returns its column family.
pub(super) fn add_request_to_batch(batch: &mut WriteBatch, request: Request) -> ColumnFamily {
    match request.command.expect("a request has a command") {
        request::Command::Put(put) => {
            let family = to_engine_family(put.column_family());
            batch.put(family, put.key, put.value);
            family
        }
        request::Command::Delete(delete) => {
            let family = to_engine_family(delete.column_family());
            batch.delete(family, delete.key);
            family
        }
        request::Command::DeleteRange(delete) => {
            let family = to_engine_family(delete.column_family());
            batch.delete_range(family, KeyRange { start: delete.start_key, end: delete.end_key });
            family
        }
    }
}

fn to_engine_family(family: raft_cmdpb::ColumnFamily) -> ColumnFamily {
    match family {
        raft_cmdpb::ColumnFamily::Default => ColumnFamily::Default,
        raft_cmdpb::ColumnFamily::Lock => ColumnFamily::Lock,
        raft_cmdpb::ColumnFamily::Write => ColumnFamily::Write,
        raft_cmdpb::ColumnFamily::Raw => ColumnFamily::Raw,
    }
}
