//! Invariants of a store's output: its votes and acknowledgements are backed by durable state, it sends messages only
//! for its own replicas, and its responses and reports are correct.

use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{Entry, EntryType, HardState, Message, MessageType};
use skerry_proto::raft_serverpb::{PeerState, RaftApplyState, RaftMessage, RegionLocalState};
use skerry_raftstore::engine::{ColumnFamily, keys};
use skerry_raftstore::message::counts::peek_message_type;
use skerry_raftstore::message::effects::RegionReport;

use super::*;
use crate::node::Node;

impl Invariants {
    /// Checks that a message comes from one of the store's replicas. If it grants a vote or acknowledges entries, also
    /// checks that the vote or the entries would survive a power loss.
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

        let mut response = Message::default();
        response.merge_from_bytes(&message.message).expect("stores write valid data");
        if response.reject {
            return Ok(());
        }

        let durable_log = node.disk().durable_log_state(message.region_id);
        let state = durable_log.state.clone().unwrap_or_default();
        let mut hard_state = HardState::default();
        hard_state.merge_from_bytes(&state.hard_state).expect("stores write valid data");
        let evidence = |action: &str| {
            let HardState { term, vote, .. } = hard_state;
            let vote = if vote == 0 { "no vote".into() } else { format!("a vote for peer {vote}") };
            let entries = durable_log
                .last
                .map_or("no entries".into(), |last| format!("entries up to {last}"));
            format!(
                "{} {action} in region {}, but its disk has term {term}, {vote} and {entries}",
                node.id, message.region_id
            )
        };

        match response.get_msg_type() {
            MessageType::MsgRequestVoteResponse => {
                let is_durable = hard_state.term > response.term
                    || hard_state.term == response.term && hard_state.vote == response.to;
                ensure(is_durable, VOTE_DURABLE, || {
                    evidence(&format!("votes for peer {} in term {}", response.to, response.term))
                })
            }
            _ => {
                let last_index = durable_log.last.unwrap_or(0).max(state.last_index);
                // The initial index after a split or a snapshot is in no log: it is synced in the data engine.
                let has_entries = last_index >= response.index
                    || truncated_index(node, message.region_id) >= response.index;
                // A later leader may have overwritten the entries by the time the acknowledgement is sent.
                let is_durable = hard_state.term > response.term
                    || hard_state.term == response.term && has_entries;
                ensure(is_durable, APPEND_DURABLE, || {
                    evidence(&format!(
                        "acknowledges index {} in term {}",
                        response.index, response.term
                    ))
                })?;

                check_snapshot_installed(node, message.region_id, response.index)?;
                check_previous_change_committed(
                    node,
                    message.region_id,
                    hard_state.commit,
                    response.index,
                )
            }
        }
    }

    /// Checks that a write acknowledged at `index` and `term` matches the entry that was applied at that index.
    pub fn check_acknowledged_write(
        &self,
        region_id: u64,
        index: u64,
        term: u64,
    ) -> Result<(), InvariantViolation> {
        let applied = self.applied.get(&region_id).and_then(|entries| entries.get(&index));
        // The apply worker responds before the replica's status shows the entry as applied.
        let term_matches = applied.is_none_or(|entry| entry.term == term);
        ensure(term_matches, ACK_MATCHES_LOG, || {
            format!("r{region_id}: acknowledged index {index} in term {term}, applied {applied:?}")
        })
    }

    /// Checks that a region report comes from the leader of its term.
    pub fn check_region_report(&self, report: &RegionReport) -> Result<(), InvariantViolation> {
        let leader = self.leaders.get(&(report.region.id, report.term));
        let is_from_leader = leader.is_none_or(|leader| *leader == report.leader.id);
        ensure(is_from_leader, REPORTER_IS_LEADER, || {
            format!(
                "{} claims to lead {} in term {}, but the leader is peer {leader:?}",
                report.leader, report.region, report.term
            )
        })
    }
}

/// Checks that a replica does not acknowledge a snapshot that it is still installing. The scheduler would count on a
/// replica that cannot vote yet.
fn check_snapshot_installed(
    node: &Node,
    region_id: u64,
    acknowledged: u64,
) -> Result<(), InvariantViolation> {
    let stored = node.disk().engine().get(ColumnFamily::Raft, &keys::region_state(region_id));
    let Some(bytes) = stored.expect("in-memory reads succeed") else { return Ok(()) };
    let region_state = RegionLocalState::decode(&bytes[..]).expect("stores write valid data");

    let is_early = region_state.state() == PeerState::Applying
        && acknowledged >= truncated_index(node, region_id);
    ensure(!is_early, SNAPSHOT_INSTALLED, || {
        format!("{} acknowledges index {acknowledged} in region {region_id}", node.id)
    })
}

/// Checks that a replica that acknowledges a membership change has durably recorded the commit of the previous one.
///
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
    let Some(bounds) = log.bounds(region_id).expect("in-memory reads succeed") else {
        return Ok(());
    };
    let low = bounds.first.max(committed + 1);
    let high = bounds.last.min(acknowledged) + 1;
    if high < low + 2 {
        // There is no room for two changes.
        return Ok(());
    }

    let entries = log.entries(region_id, low, high, usize::MAX).expect("in-memory reads succeed");
    let is_change = |entry: &&Entry| entry.get_entry_type() != EntryType::EntryNormal;
    let changes: Vec<u64> = entries.iter().filter(is_change).map(|entry| entry.index).collect();
    let [.., previous, last] = changes[..] else { return Ok(()) };

    // The log's commit index does not cover the first change, but the data engine's may.
    let stored = node.disk().get_durable(ColumnFamily::Raft, &keys::apply_state(region_id));
    let state = stored.map(|bytes| RaftApplyState::decode(bytes).expect("stores write valid data"));
    let committed_in_data = state.map_or(0, |state| state.commit_index);
    ensure(previous <= committed_in_data, CHANGE_KNOWN, || {
        format!(
            "{} r{region_id}: has the change at index {last}, but the change at {previous} is beyond its commit \
             index ({committed} in the log, {committed_in_data} in the data engine)",
            node.id
        )
    })
}

/// Returns a region's truncated index from the data engine. It counts as durable: after a split or a snapshot it is
/// synced before any message mentions it, and compacted entries were durable in the log.
fn truncated_index(node: &Node, region_id: u64) -> u64 {
    let stored = node.disk().engine().get(ColumnFamily::Raft, &keys::apply_state(region_id));
    let stored = stored.expect("in-memory reads succeed");
    let state =
        stored.map(|bytes| RaftApplyState::decode(&bytes[..]).expect("stores write valid data"));
    state.and_then(|state| state.truncated_state).map_or(0, |truncated| truncated.index)
}
