//! Invariants of a store's output: it promises only durable state, sends only for its own replicas, and reports truly.

use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{Entry, EntryType, HardState, Message, MessageType};
use skerry_proto::raft_serverpb::{RaftApplyState, RaftMessage};
use skerry_raftstore::engine::{ColumnFamily, keys};
use skerry_raftstore::message::effects::RegionReport;

use super::super::node::Node;
use super::super::store_events::peek_message_type;
use super::*;

impl Invariants {
    /// Checks a message that a store sends.
    pub fn check_sent_message(
        &mut self,
        node: &Node,
        message: &RaftMessage,
    ) -> Result<(), InvariantViolation> {
        let from = message.from_peer.unwrap_or_default();
        ensure(from.store() == node.id, SENDER_IS_LOCAL, || {
            format!("{} sends for {from}", node.id)
        })?;
        let is_promise = matches!(
            peek_message_type(&message.message),
            Some(MessageType::MsgRequestVoteResponse | MessageType::MsgAppendResponse)
        );
        if message.message.is_empty() || !is_promise {
            return Ok(());
        }
        let mut raft = Message::default();
        raft.merge_from_bytes(&message.message).expect("a store encoded it");
        if raft.reject {
            return Ok(());
        }
        let kept = node.disk().durable_log_state(message.region_id);
        let state = kept.state.clone().unwrap_or_default();
        let mut hard_state = HardState::default();
        hard_state.merge_from_bytes(&state.hard_state).expect("a store encoded it");
        let told = |what: &str| {
            format!(
                "{} r{}: {what}, its disk has {hard_state:?} and entries up to {:?}",
                node.id, message.region_id, kept.last
            )
        };
        match raft.get_msg_type() {
            MessageType::MsgRequestVoteResponse => {
                let is_durable = hard_state.term > raft.term
                    || hard_state.term == raft.term && hard_state.vote == raft.to;
                ensure(is_durable, VOTE_DURABLE, || {
                    told(&format!("votes for {} in term {}", raft.to, raft.term))
                })
            }
            _ => {
                let last = kept.last.unwrap_or(0).max(state.last_index);
                // The initial index after a split or a snapshot is in no log: it is synced in the data engine.
                let last = last.max(truncated_index(node, message.region_id));
                // A later leader may have overwritten the entries by the time the acknowledgement is sent.
                let is_durable = hard_state.term > raft.term
                    || hard_state.term == raft.term && last >= raft.index;
                ensure(is_durable, APPEND_DURABLE, || {
                    told(&format!("acknowledges index {} in term {}", raft.index, raft.term))
                })?;
                check_previous_change_committed(
                    node,
                    message.region_id,
                    hard_state.commit,
                    raft.index,
                )
            }
        }
    }

    /// Checks the acknowledgement of a write.
    pub fn check_acknowledged_write(
        &self,
        region_id: u64,
        index: u64,
        term: u64,
    ) -> Result<(), InvariantViolation> {
        let mark = self.applied.get(&region_id).and_then(|known| known.get(&index));
        // The apply worker responds before the replica's status shows the entry as applied.
        let is_true = mark.is_none_or(|mark| mark.term == term);
        ensure(is_true, ACK_MATCHES_LOG, || {
            format!(
                "r{region_id}: index {index} of term {term} was acknowledged, applied is {mark:?}"
            )
        })
    }

    /// Checks that a region report comes from the leader of its term.
    pub fn check_region_report(&self, report: &RegionReport) -> Result<(), InvariantViolation> {
        let leader = self.leaders.get(&(report.region.id, report.term));
        let is_true = leader.is_none_or(|leader| *leader == report.leader.id);
        ensure(is_true, REPORTER_IS_LEADER, || {
            format!(
                "{} says that it leads {} in term {}, peer {leader:?} does",
                report.leader, report.region, report.term
            )
        })
    }
}

/// A leader proposes a membership change only after the previous one is committed. A replica that has the second change
/// but forgets in a crash that the first is committed could be elected by the members from before both, whose majority
/// need not overlap with the new one.
fn check_previous_change_committed(
    node: &Node,
    region_id: u64,
    committed: u64,
    acknowledged: u64,
) -> Result<(), InvariantViolation> {
    let log = node.disk().log();
    let Some(bounds) = log.bounds(region_id).expect("memory is read") else { return Ok(()) };
    let low = bounds.first.max(committed + 1);
    let high = bounds.last.min(acknowledged) + 1;
    let entries = log.entries(region_id, low, high, usize::MAX).expect("memory is read");
    let is_change = |entry: &&Entry| entry.get_entry_type() != EntryType::EntryNormal;
    let changes: Vec<u64> = entries.iter().filter(is_change).map(|entry| entry.index).collect();
    let [.., before, last] = changes[..] else { return Ok(()) };
    // The log's commit index does not cover the first change, but the data engine's may.
    let stored = node.disk().get_durable(ColumnFamily::Raft, &keys::apply_state(region_id));
    let state = stored.map(|bytes| RaftApplyState::decode(bytes).expect("a store encoded it"));
    let known = state.map_or(0, |state| state.commit_index);
    ensure(before <= known, CHANGE_KNOWN, || {
        format!(
            "{} r{region_id}: has the change {last} and knows of {committed} in the log and {known} in its data, \
             not of the change {before}",
            node.id
        )
    })
}

/// Returns a region's truncated index from the data engine. It counts as durable: after a split or a snapshot it is
/// synced before any message mentions it, and compacted entries were durable in the log.
fn truncated_index(node: &Node, region_id: u64) -> u64 {
    let stored = node.disk().engine().get(ColumnFamily::Raft, &keys::apply_state(region_id));
    let stored = stored.expect("memory is read");
    let state = stored.map(|bytes| RaftApplyState::decode(&bytes[..]).expect("a store encoded it"));
    state.and_then(|state| state.truncated_state).map_or(0, |truncated| truncated.index)
}
