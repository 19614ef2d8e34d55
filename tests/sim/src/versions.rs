//! Stores of two versions in one cluster, as during an upgrade.
//!
//! A store that is not upgraded yet (`scheduler::upgrade`) acts as release 0.1.0, which gives no support and makes no
//! promises. The fields that it lacks are dropped, as protobuf drops unknown fields. Occasionally a newer store also
//! sends it a message type that no release knows.
//!
//! Only the messages are altered: all stores run the current code.

use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};

use super::world::World;

/// A kind of message that does not exist yet.
const UNKNOWN_MESSAGE_TYPE: i32 = 4_711;

/// One in this many messages to an older store is accompanied by a message of an unknown type.
const UNKNOWN_MESSAGE_ONE_IN: u64 = 300;

/// The message types that release 0.1.0 does not know.
const NEWER_MESSAGE_TYPES: [ExtraMessageType; 4] = [
    ExtraMessageType::MsgCommit,
    ExtraMessageType::MsgCheckLeader,
    ExtraMessageType::MsgRelease,
    ExtraMessageType::MsgLeaderAlive,
];

impl World {
    /// Removes what the old release lacks from a message to or from a store that runs it.
    pub(super) fn strip_newer_fields(&self, from: usize, to: usize, message: &mut RaftMessage) {
        if !self.nodes[from].has_old_release && !self.nodes[to].has_old_release {
            return;
        }

        message.promise_epoch = 0;
        if let Some(extra) = &mut message.extra_msg {
            extra.liveness = None;
            if NEWER_MESSAGE_TYPES.contains(&extra.r#type()) {
                extra.r#type = UNKNOWN_MESSAGE_TYPE;
            }
        }
    }

    /// Occasionally returns a message of an unknown type for a newer store to send along with `message`.
    pub(super) fn maybe_unknown_message(
        &mut self,
        from: usize,
        to: usize,
        message: &RaftMessage,
    ) -> Option<RaftMessage> {
        let is_newer_to_older = !self.nodes[from].has_old_release
            && self.nodes[to].has_old_release
            && message.region_id > 0;
        if !is_newer_to_older || self.rng.below(UNKNOWN_MESSAGE_ONE_IN) > 0 {
            return None;
        }

        self.trace.count("message of a newer version");
        let extra = ExtraMessage { r#type: UNKNOWN_MESSAGE_TYPE, ..ExtraMessage::default() };
        Some(RaftMessage { message: Default::default(), extra_msg: Some(extra), ..message.clone() })
    }
}
