//! Applies the entries of one region, in order.

use std::sync::Arc;

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType};
use skerry_proto::raft_cmdpb::{self, RaftRequestHeader, Request, admin_request, request};
use skerry_proto::raft_serverpb::RaftApplyState;
use skerry_proto::{mergepb, metapb};

use super::decode::{corrupted, decode};
use super::{Region, admin, merge};
use crate::engine::{ColumnFamily, KeyRange, Operation, WriteBatch};
use crate::message::reply::Refusal;
use crate::message::{ApplyRegistration, ApplyResult, ApplyTask, PeerSerial, RegionChange};
use crate::planted::planted;
use crate::region::size::RegionSize;
use crate::region::state::to_conf_change;
use crate::shared::store_context::StoreContext;
use crate::{Error, Result};

/// What an entry did: changed the region, wrote data or nothing (`None`), or was refused on every replica.
pub(super) type EntryResult = std::result::Result<Option<RegionChange>, Refusal>;

/// One region's state as of its applied index.
pub(super) struct Applier {
    pub(super) serial: PeerSerial,
    pub(super) peer: metapb::Peer,
    pub(super) region: Region,
    /// The merge step that is stored with the region.
    pub(super) merge: Option<mergepb::Step>,
    pub(super) state: RaftApplyState,
    term: u64,
}

impl Applier {
    pub(super) fn new(registration: ApplyRegistration) -> Applier {
        let ApplyRegistration { serial, peer, region, merge, state, term } = registration;
        Applier { serial, peer, region, merge, state, term }
    }

    pub(super) fn serial(&self) -> PeerSerial {
        self.serial
    }

    pub(super) fn region(&self) -> &Region {
        &self.region
    }

    /// Returns the apply state and the term of the last applied entry.
    pub(super) fn state(&self) -> (RaftApplyState, u64) {
        (self.state, self.term)
    }

    /// Whether an applied entry has removed this replica. Later entries must not be applied.
    pub(super) fn is_removed(&self) -> bool {
        self.region.peer_by_id(self.peer.peer_id()).is_none()
    }

    /// Returns a result with the current state and no changes.
    pub(super) fn empty_result(&self) -> ApplyResult {
        let nothing = ApplyResult::empty(self.region.region_id(), self.serial);
        ApplyResult { state: self.state, term: self.term, ..nothing }
    }

    /// Records the task's commit index.
    pub(super) fn update_commit_index(&mut self, task: &ApplyTask) {
        if task.commit_index > self.state.commit_index {
            (self.state.commit_index, self.state.commit_term) =
                (task.commit_index, task.commit_term);
        }
    }

    /// Adds one entry's changes to `batch`, and their size to `empty_result`. An error is fatal, because no later entry may
    /// be applied.
    pub(super) fn apply_entry(
        &mut self,
        entry: &Entry,
        environment: &StoreContext,
        batch: &mut WriteBatch,
        report: &mut ApplyResult,
    ) -> Result<EntryResult> {
        let expected = self.state.applied_index + 1;
        assert_eq!(entry.index, expected, "{} applies entries out of order", self.region);
        assert!(entry.term >= self.term, "terms of {} go back", self.region);
        (self.state.applied_index, self.term) = (entry.index, entry.term);
        if self.state.commit_index < entry.index {
            (self.state.commit_index, self.state.commit_term) = (entry.index, entry.term);
        }
        match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => Ok(Ok(None)),
            EntryType::EntryNormal => self.apply_command(entry, environment, batch, report),
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                let command = decode(&self.region, entry.index, &entry.context)?;
                let change = ConfChangeV2::parse_from_bytes(&entry.data);
                let change = change.map_err(|error| self.corrupted(error))?;
                let request = command.admin_request.and_then(|request| request.command);
                let (Some(header), Some(admin_request::Command::ChangePeerV2(request))) =
                    (command.header, request)
                else {
                    return Err(self.corrupted("it changes peers without a request"));
                };
                if change != to_conf_change(&request) {
                    return Err(self.corrupted("its change of peers contradicts its request"));
                }
                Ok(admin::change_peers(self, &header, &request, change, batch))
            }
        }
    }

    fn apply_command(
        &mut self,
        entry: &Entry,
        environment: &StoreContext,
        batch: &mut WriteBatch,
        report: &mut ApplyResult,
    ) -> Result<EntryResult> {
        let command = decode(&self.region, entry.index, &entry.data)?;
        let header = command.header.as_ref().ok_or_else(|| self.corrupted("it has no header"))?;
        Ok(match command.admin_request.and_then(|request| request.command) {
            None => self.write(header, command.requests, batch, report),
            Some(admin_request::Command::Splits(request)) => {
                admin::split(self, header, &request, environment, batch)
            }
            Some(admin_request::Command::CompactLog(request)) => admin::compact_log(self, &request),
            Some(admin_request::Command::Merge(step)) => {
                merge::apply_step(self, header, step, environment, batch)?
            }
            Some(_) => return Err(self.corrupted("its command belongs in no such entry")),
        })
    }

    /// Returns the error for the entry that is being applied.
    pub(super) fn corrupted(&self, reason: impl ToString) -> Error {
        corrupted(&self.region, self.state.applied_index, reason)
    }

    fn write(
        &mut self,
        header: &RaftRequestHeader,
        requests: Vec<Request>,
        batch: &mut WriteBatch,
        report: &mut ApplyResult,
    ) -> EntryResult {
        let epoch = header.region_epoch.unwrap_or_default();
        planted!(IgnoreEpochAtApply, let epoch = self.region.epoch());
        // The keys were checked when they were proposed. If the version is unchanged, so is the range.
        if epoch.version != self.region.epoch().version {
            return Err(Refusal::EpochNotMatch(vec![self.region.clone()]));
        }
        for request in requests {
            let before = batch.byte_size();
            let is_put = matches!(request.command, Some(request::Command::Put(_)));
            let family = add_request_to_batch(batch, request);
            if let Some(Operation::Put(ColumnFamily::Write, key, _)) = batch.operations().last() {
                // The key of a record ends with its inverted timestamp.
                let ts = key.last_chunk().map_or(0, |ts| !u64::from_be_bytes(*ts));
                self.state.newest_commit = self.state.newest_commit.map(|newest| newest.max(ts));
            }
            report.has_deletes |= !is_put && family != ColumnFamily::Lock;
            report.written += RegionSize::from_pair(family, (batch.byte_size() - before) as u64);
        }
        Ok(None)
    }

    /// Adopts a change of the region, which supersedes any merge step.
    pub(super) fn set_region(&mut self, region: metapb::Region) -> Region {
        let old = &self.region;
        let from = self.region.epoch();
        let to = region.epoch();
        assert!(!to.is_stale(&from), "the epoch of {old} goes back");
        assert!(
            to.version > from.version || region.bounds() == old.bounds(),
            "the range of {old} changes within a version"
        );
        assert!(
            to.conf_ver > from.conf_ver || region.peers == old.peers,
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
            let family = family(put.column_family());
            batch.put(family, put.key, put.value);
            family
        }
        request::Command::Delete(delete) => {
            let family = family(delete.column_family());
            batch.delete(family, delete.key);
            family
        }
        request::Command::DeleteRange(delete) => {
            let family = family(delete.column_family());
            let start = delete.start_key;
            let end = delete.end_key;
            batch.delete_range(family, KeyRange { start, end });
            family
        }
    }
}

fn family(family: raft_cmdpb::ColumnFamily) -> ColumnFamily {
    match family {
        raft_cmdpb::ColumnFamily::Default => ColumnFamily::Default,
        raft_cmdpb::ColumnFamily::Lock => ColumnFamily::Lock,
        raft_cmdpb::ColumnFamily::Write => ColumnFamily::Write,
        raft_cmdpb::ColumnFamily::Raw => ColumnFamily::Raw,
    }
}
