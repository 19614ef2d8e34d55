//! Turns commands into raft proposals.
//!
//! 1. A command's peer id, term, epoch and keys are checked. If a check fails, it is refused and has no effect.
//! 2. Writes of one round with the same epoch and term share one entry: one append, one share of an fsync, one apply.
//! 3. A proposal waits in [`Proposals`] until its index is committed, then goes to the apply worker with the entry.
//!
//! **Invariant.** Once raft has accepted a proposal, only the apply worker can report success or failure: the entry may
//! commit even after leadership is lost. The reply is *unknown* if the replica is destroyed, or if it has lost
//! leadership and the proposal stays undecided for `unknown_after_ticks`. Otherwise a region without a quorum would
//! tie up the write capacity that all regions share. Checked by
//! `a_write_that_no_leader_decides_is_reported_once_as_unknown_after_a_timeout` and
//! `a_proposal_has_an_unknown_outcome_if_its_replica_is_removed_or_its_store_stops`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use skerry_proto::metapb;
use skerry_proto::raft_cmdpb::{
    self, AdminRequest, DeleteRangeRequest, DeleteRequest, PutRequest, RaftCmdRequest,
    RaftRequestHeader, Request, admin_request, request,
};

use super::{Peer, check_context, epoch_not_match};
use crate::engine::{ColumnFamily, Operation, WriteBatch, keys};
use crate::message::reply::{Refusal, Reply};
use crate::message::{AdminResult, Proposal, RequestContext, Waiters, WriteReceipt};
use crate::planted::planted_bug;

/// The approximate overhead of an entry.
const HEADER_BYTES: usize = 128;
/// The approximate overhead of each operation in an entry.
const OPERATION_BYTES: usize = 16;

/// Returns the number of bytes that `batch` adds to an entry.
fn entry_bytes(batch: &WriteBatch) -> usize {
    batch.byte_size() + OPERATION_BYTES * batch.operations().len()
}

/// The size of the timestamp in a commit record's key, which a lock's key lacks. It does not count against the entry
/// size limit, so that every value that could be prewritten also fits into a one-phase commit, which restores use.
const COMMIT_TS_BYTES: usize = 8;

/// Returns the size of `batch` that counts against `entry-size-max`.
fn bytes_against_limit(batch: &WriteBatch) -> usize {
    let is_commit =
        matches!(batch.operations().last(), Some(Operation::Put(ColumnFamily::Write, ..)));
    let bytes = entry_bytes(batch) + HEADER_BYTES;
    if is_commit { bytes - COMMIT_TS_BYTES } else { bytes }
}

/// Writes that will share an entry.
#[derive(Debug, Default)]
struct PendingWrites {
    requests: Vec<Request>,
    replies: Vec<Reply<WriteReceipt>>,
    /// The keys whose locks they change.
    lock_keys: Vec<Bytes>,
    bytes: usize,
    /// The epoch version that all of these writes were checked against.
    version: u64,
}

/// A replica's commands that have not reached the apply worker. Those that raft has accepted outlast its leadership.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// The writes of this round, which raft has not seen yet.
    unproposed: PendingWrites,
    /// The proposals that raft has accepted, in order.
    undecided: VecDeque<Proposal>,
    change_index: u64,
    split_index: u64,
}

impl Proposals {
    pub(super) fn is_empty(&self) -> bool {
        self.unproposed.replies.is_empty() && self.undecided.is_empty()
    }

    /// The index of the last proposed region change, or 0 if there is none. No other change is allowed until it is
    /// applied.
    pub(super) fn change_index(&self) -> u64 {
        self.change_index
    }

    /// The index of the last proposed split, or 0 if there is none. While it is committed but not applied, the lease is
    /// not used.
    pub(super) fn split_index(&self) -> u64 {
        self.split_index
    }

    pub(super) fn on_change_proposed(&mut self, index: u64) {
        self.change_index = index;
    }

    pub(super) fn on_split_proposed(&mut self, index: u64) {
        self.change_index = index;
        self.split_index = index;
    }

    /// Takes the proposals that the entry at `index` and `term` settles: those up to its index or from earlier terms.
    pub(super) fn take_decided(&mut self, index: u64, term: u64) -> Vec<Proposal> {
        let is_decided = |proposal: &&Proposal| proposal.index <= index || proposal.term < term;
        let count = self.undecided.iter().take_while(is_decided).count();
        self.undecided.drain(..count).collect()
    }

    /// Replies *unknown* to the oldest proposals, for as long as they satisfy `condition`.
    pub(super) fn abandon_while(
        &mut self,
        condition: impl Fn(&Proposal) -> bool,
        reason: &'static str,
    ) {
        while self.undecided.front().is_some_and(&condition) {
            let proposal = self.undecided.pop_front().expect("the queue is not empty");
            proposal.waiters.unknown(reason);
        }
    }

    /// Replies *unknown* to all proposals.
    pub(super) fn abandon_all(&mut self, reason: &'static str) {
        self.abandon_while(|_| true, reason);
    }
}

impl Peer {
    /// Checks a write and adds it to the next entry.
    pub(super) fn write(
        &mut self,
        context: &RequestContext,
        batch: WriteBatch,
        reply: Reply<WriteReceipt>,
    ) {
        if let Err(refusal) = self.check_write(context, &batch) {
            return reply.refuse(refusal);
        }

        // Writes share an entry up to half of the limit. A larger write gets its own entry.
        let batch_bytes_max = self.store_context.config.entry_size_max.as_usize() / 2;
        let bytes = entry_bytes(&batch);
        if self.proposals.unproposed.bytes + bytes > batch_bytes_max {
            self.propose_writes();
        }

        let version = self.region().epoch().version;
        let writes = &mut self.proposals.unproposed;
        writes.version = version;
        writes.bytes += bytes;
        writes.lock_keys.extend(batch.operations().iter().filter_map(lock_key));
        writes.requests.extend(batch.into_operations().into_iter().map(to_request));
        writes.replies.push(reply);
    }

    /// Checks that this replica may propose `batch`, and that all its keys are in the region.
    fn check_write(&self, context: &RequestContext, batch: &WriteBatch) -> Result<(), Refusal> {
        check_context(self, context)?;
        if !self.is_leader() {
            return Err(self.not_leader());
        }

        let is_frozen = self.is_frozen();
        planted_bug!(FrozenTakesWrites, let is_frozen = false);
        if is_frozen {
            return Err(self.frozen_refusal());
        }
        let region = self.region();
        if context.epoch.version != region.epoch().version {
            return Err(epoch_not_match(region));
        }

        let bytes = bytes_against_limit(batch);
        let bytes_max = self.store_context.config.entry_size_max.as_usize();
        if bytes > bytes_max {
            let region_id = self.region_id();
            return Err(Refusal::EntryTooLarge { region_id, bytes, bytes_max });
        }

        let outside_key =
            batch.operations().iter().find_map(|operation| key_outside_region(region, operation));
        match outside_key {
            None => self.check_followers_have_space(),
            Some(key) => Err(Refusal::KeyNotInRegion { key, region: region.clone() }),
        }
    }

    /// Proposes the writes that were collected.
    pub(super) fn propose_writes(&mut self) {
        if self.proposals.unproposed.replies.is_empty() {
            return;
        }

        let writes = std::mem::take(&mut self.proposals.unproposed);
        let waiters = Waiters::Write(writes.replies);
        if writes.version != self.region().epoch().version {
            // A split or merge was applied after the keys were checked.
            return waiters.refuse(epoch_not_match(self.region()));
        }

        let is_put = |request: &Request| matches!(request.command, Some(request::Command::Put(_)));
        if writes.requests.iter().any(is_put) {
            self.prepare_for_put();
        }

        if self.propose(self.encode(writes.requests, None), waiters) {
            self.locks.on_proposed(&writes.lock_keys);
        }
    }

    /// Proposes an entry of the leader's own puts, for which no client waits.
    pub(super) fn propose_puts(&mut self, puts: impl Iterator<Item = Operation>) {
        self.prepare_for_put();
        let data = self.encode(puts.map(to_request).collect(), None);
        self.propose(data, Waiters::Write(Vec::new()));
    }

    /// Refuses the writes that were collected but not proposed, which certainly had no effect.
    pub(super) fn refuse_unproposed_writes(&mut self) {
        let writes = std::mem::take(&mut self.proposals.unproposed);
        let refusal = self.not_leader();
        Waiters::Write(writes.replies).refuse(refusal);
    }

    /// Proposes an entry. Returns whether raft accepted it.
    pub(super) fn propose(&mut self, data: Vec<u8>, waiters: Waiters) -> bool {
        match self.raft_group.propose(Vec::new(), data) {
            Ok(()) => {
                self.track_proposal(waiters);
                true
            }
            Err(_) => {
                waiters.refuse(self.dropped_proposal_refusal());
                false
            }
        }
    }

    /// Registers the waiters for the entry that raft has just appended.
    pub(super) fn track_proposal(&mut self, waiters: Waiters) {
        let raft = &self.raft_group.raft;
        self.proposals.undecided.push_back(Proposal {
            index: raft.raft_log.last_index(),
            term: raft.term,
            proposed_at: self.store_context.clock.monotonic(),
            waiters,
        });
    }

    /// Replies *unknown* to proposals that are still undecided long after leadership was lost. A new leader would have
    /// settled them quickly, so there probably is none. Their entries may still be applied later.
    pub(super) fn tick_proposals(&mut self) {
        let config = &self.store_context.config;
        let timeout = Duration::from_millis(config.tick_ms * config.unknown_after_ticks);
        let now = self.store_context.clock.monotonic();
        let leader_term = self.is_leader().then_some(self.raft_group.raft.term);
        let has_timed_out = |proposal: &Proposal| {
            Some(proposal.term) != leader_term
                && now.saturating_sub(proposal.proposed_at) >= timeout
        };

        let reason = "leadership was lost, and the command is still undecided";
        self.proposals.abandon_while(has_timed_out, reason);
    }

    /// The refusal for a proposal that raft dropped.
    pub(super) fn dropped_proposal_refusal(&self) -> Refusal {
        if self.is_leader() {
            Refusal::Busy("a leader transfer is in progress, or too many entries are uncommitted")
        } else {
            self.not_leader()
        }
    }

    /// Encodes a command that is proposed now as the data of an entry.
    fn encode(&self, requests: Vec<Request>, admin_request: Option<AdminRequest>) -> Vec<u8> {
        let header = RaftRequestHeader {
            region_id: self.region().id,
            peer: Some(self.peer),
            region_epoch: Some(self.region().epoch()),
            term: self.raft_group.raft.term,
        };
        RaftCmdRequest { header: Some(header), requests, admin_request }.encode_to_vec()
    }

    /// Handles an admin command, which changes the region itself.
    pub(super) fn handle_admin(
        &mut self,
        context: &RequestContext,
        request: admin_request::Command,
        reply: Reply<AdminResult>,
    ) {
        if let Err(refusal) = check_context(self, context) {
            return reply.refuse(refusal);
        }
        if !self.is_leader() {
            return reply.refuse(self.not_leader());
        }

        match request {
            admin_request::Command::CompactLog(request) => {
                self.propose_compaction(request.compact_index, Some(reply));
            }
            admin_request::Command::TransferLeader(request) => {
                self.transfer_leader(&request, reply);
            }
            admin_request::Command::Splits(request) => {
                self.propose_split(&context.epoch, request, reply);
            }
            admin_request::Command::ChangePeerV2(request) => {
                self.propose_membership(&context.epoch, request, reply);
            }
            admin_request::Command::Merge(step) => self.begin_merge(&context.epoch, step, reply),
        }
    }

    /// Encodes an admin command as the data of an entry.
    pub(super) fn encode_admin(&self, command: admin_request::Command) -> Vec<u8> {
        self.encode(Vec::new(), Some(AdminRequest { command: Some(command) }))
    }

    /// Allows a region change only if the applied region is known to be the latest, and no merge forbids it.
    pub(super) fn check_region_change_allowed(&self) -> Result<(), Refusal> {
        self.check_no_pending_change()?;
        self.check_not_merging()
    }

    /// Checks that the log holds no region change that is not applied yet.
    pub(super) fn check_no_pending_change(&self) -> Result<(), Refusal> {
        if self.apply.applied_term() != self.raft_group.raft.term {
            return Err(Refusal::Busy("the leader has not applied an entry of its term yet"));
        }
        if self.proposals.change_index() > self.apply.applied_index() {
            return Err(Refusal::Busy("another change of the region is under way"));
        }
        Ok(())
    }
}

/// Returns an operation's key without its one-byte data prefix, if the operation reaches outside the region.
fn key_outside_region(region: &Arc<metapb::Region>, operation: &Operation) -> Option<Bytes> {
    match operation {
        Operation::Put(_, key, _) | Operation::Delete(_, key) => {
            let region_key = keys::region_key(key).expect("user data has a data prefix");
            if region.contains_key(region_key) { None } else { Some(key.slice(1..)) }
        }
        Operation::DeleteRange(_, range) => {
            let space =
                keys::DataSpace::from_key(&range.start).expect("user data has a data prefix");
            let allowed = space.range(&region.start_key, &region.end_key);
            let is_outside =
                range.start < allowed.start || range.end > allowed.end || range.end.is_empty();
            if is_outside { Some(range.start.slice(1..)) } else { None }
        }
    }
}

/// Returns the key whose lock an operation changes, if any.
fn lock_key(operation: &Operation) -> Option<Bytes> {
    match operation {
        Operation::Put(ColumnFamily::Lock, key, _) | Operation::Delete(ColumnFamily::Lock, key) => {
            Some(key.clone())
        }
        _ => None,
    }
}

/// Converts an engine operation to its form in a raft entry.
fn to_request(operation: Operation) -> Request {
    let command = match operation {
        Operation::Put(family, key, value) => {
            request::Command::Put(PutRequest { column_family: wire_family(family), key, value })
        }
        Operation::Delete(family, key) => {
            request::Command::Delete(DeleteRequest { column_family: wire_family(family), key })
        }
        Operation::DeleteRange(family, range) => {
            request::Command::DeleteRange(DeleteRangeRequest {
                column_family: wire_family(family),
                start_key: range.start,
                end_key: range.end,
            })
        }
    };
    Request { command: Some(command) }
}

fn wire_family(family: ColumnFamily) -> i32 {
    let family = match family {
        ColumnFamily::Default => raft_cmdpb::ColumnFamily::Default,
        ColumnFamily::Lock => raft_cmdpb::ColumnFamily::Lock,
        ColumnFamily::Write => raft_cmdpb::ColumnFamily::Write,
        ColumnFamily::Raw => raft_cmdpb::ColumnFamily::Raw,
        ColumnFamily::Raft => panic!("local keys are not replicated"),
    };
    i32::from(family)
}
