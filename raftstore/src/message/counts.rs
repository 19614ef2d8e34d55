//! Counts the messages between stores by type, for `/metrics` and the simulator.

use std::sync::atomic::{AtomicU64, Ordering};

use protobuf::ProtobufEnum as _;
use raft::eraftpb::MessageType;
use skerry_proto::raft_serverpb::{ExtraMessageType, RaftMessage};

/// The types that are counted separately. Only the most frequent responses have a type of their own; the others
/// count with their requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    Append,
    AppendResponse,
    /// A region's heartbeat, including one that confirms the leader for a read.
    Heartbeat,
    HeartbeatResponse,
    /// A vote or a pre-vote.
    Vote,
    Snapshot,
    /// A follower's request for a read index.
    ReadIndex,
    /// A commit index that no append carries.
    Commit,
    WakeUp,
    /// A store's liveness heartbeat, which belongs to no region.
    StoreLiveness,
    /// Leader transfers, merges, the removal of stale replicas, and other rare messages.
    Other,
}

/// Every kind, with its label in `/metrics`.
const LABELS: [(MessageKind, &str); MessageKind::COUNT] = [
    (MessageKind::Append, "append"),
    (MessageKind::AppendResponse, "append_response"),
    (MessageKind::Heartbeat, "heartbeat"),
    (MessageKind::HeartbeatResponse, "heartbeat_response"),
    (MessageKind::Vote, "vote"),
    (MessageKind::Snapshot, "snapshot"),
    (MessageKind::ReadIndex, "read_index"),
    (MessageKind::Commit, "commit"),
    (MessageKind::WakeUp, "wake_up"),
    (MessageKind::StoreLiveness, "store_liveness"),
    (MessageKind::Other, "other"),
];

impl MessageKind {
    const COUNT: usize = MessageKind::Other as usize + 1;

    fn of(message: &RaftMessage) -> MessageKind {
        if let Some(extra) = &message.extra_msg {
            return match ExtraMessageType::try_from(extra.r#type) {
                Ok(ExtraMessageType::MsgCommit) => MessageKind::Commit,
                Ok(ExtraMessageType::MsgLeaderAlive) => MessageKind::Vote,
                Ok(ExtraMessageType::MsgRegionWakeUp) => MessageKind::WakeUp,
                Ok(ExtraMessageType::MsgStoreAlive) => MessageKind::StoreLiveness,
                _ => MessageKind::Other,
            };
        }

        let Some(message_type) = peek_message_type(&message.message) else {
            return MessageKind::Other;
        };
        match message_type {
            MessageType::MsgAppend => MessageKind::Append,
            MessageType::MsgAppendResponse => MessageKind::AppendResponse,
            MessageType::MsgHeartbeat => MessageKind::Heartbeat,
            MessageType::MsgHeartbeatResponse => MessageKind::HeartbeatResponse,
            MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse => MessageKind::Vote,
            MessageType::MsgSnapshot => MessageKind::Snapshot,
            MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => MessageKind::ReadIndex,
            _ => MessageKind::Other,
        }
    }
}

/// Returns the type of an encoded raft message without decoding the rest. The type is protobuf field 1 (tag `0x08`),
/// which is encoded first. Type 0 is omitted from the encoding, and yields `None`.
pub fn peek_message_type(message: &[u8]) -> Option<MessageType> {
    match message {
        [0x08, kind, ..] => MessageType::from_i32(i32::from(*kind)),
        _ => None,
    }
}

/// A counter for each [`MessageKind`].
#[derive(Debug, Default)]
pub struct MessageCounts([AtomicU64; MessageKind::COUNT]);

impl MessageCounts {
    /// Counts a batch of messages.
    pub fn record(&self, messages: &[RaftMessage]) {
        // Threads share the counters, so each is updated at most once per batch.
        let mut batch_counts = [0; MessageKind::COUNT];
        for message in messages {
            batch_counts[MessageKind::of(message) as usize] += 1;
        }

        for (counter, count) in self.0.iter().zip(batch_counts) {
            if count > 0 {
                counter.fetch_add(count, Ordering::Relaxed);
            }
        }
    }

    /// Returns the count of one kind.
    pub fn get(&self, kind: MessageKind) -> u64 {
        self.0[kind as usize].load(Ordering::Relaxed)
    }

    /// Returns the label and the count of every kind, including counts of zero.
    pub fn by_label(&self) -> impl Iterator<Item = (&'static str, u64)> {
        LABELS.into_iter().map(|(kind, label)| (label, self.get(kind)))
    }
}

#[cfg(test)]
mod tests {
    use protobuf::Message as _;
    use raft::eraftpb::Message;
    use skerry_proto::raft_serverpb::ExtraMessage;

    use super::*;

    fn raft_message(msg_type: MessageType) -> RaftMessage {
        let message = Message { msg_type, to: 2, term: 7, ..Message::default() };
        RaftMessage { message: message.write_to_bytes().unwrap().into(), ..RaftMessage::default() }
    }

    fn extra_message(extra_type: ExtraMessageType) -> RaftMessage {
        let extra = ExtraMessage { r#type: extra_type.into(), ..ExtraMessage::default() };
        RaftMessage { extra_msg: Some(extra), ..RaftMessage::default() }
    }

    #[test]
    fn each_message_is_counted_under_its_label() {
        for (message, label) in [
            (raft_message(MessageType::MsgAppend), "append"),
            (raft_message(MessageType::MsgAppendResponse), "append_response"),
            (raft_message(MessageType::MsgHeartbeat), "heartbeat"),
            (raft_message(MessageType::MsgHeartbeatResponse), "heartbeat_response"),
            (raft_message(MessageType::MsgRequestPreVote), "vote"),
            (raft_message(MessageType::MsgSnapshot), "snapshot"),
            (raft_message(MessageType::MsgReadIndexResp), "read_index"),
            (raft_message(MessageType::MsgTimeoutNow), "other"),
            (extra_message(ExtraMessageType::MsgCommit), "commit"),
            (extra_message(ExtraMessageType::MsgRegionWakeUp), "wake_up"),
            (extra_message(ExtraMessageType::MsgStoreAlive), "store_liveness"),
            (RaftMessage { is_tombstone: true, ..RaftMessage::default() }, "other"),
        ] {
            let counts = MessageCounts::default();
            counts.record(&[message.clone(), message.clone()]);
            counts.record(&[message]);

            let counted: Vec<_> = counts.by_label().filter(|(_, count)| *count > 0).collect();
            assert_eq!(counted, [(label, 3)]);
        }
    }
}
