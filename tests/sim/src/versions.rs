//! Messages from a later release, as a store gets them during a rolling upgrade. They must do no harm.

use skerry_proto::raft_serverpb::{ExtraMessage, RaftMessage};

use super::world::World;

/// A kind of message that does not exist yet.
const UNKNOWN_MESSAGE_TYPE: i32 = 4_711;

/// One in this many messages is accompanied by a message of an unknown type.
const UNKNOWN_MESSAGE_ONE_IN: u64 = 300;

impl World {
    /// Occasionally returns a message of an unknown type, to be sent along with `message`.
    pub(super) fn maybe_unknown_message(&mut self, message: &RaftMessage) -> Option<RaftMessage> {
        let may_send = self.settings.unknown_messages && message.region_id > 0;
        if !may_send || self.rng.below(UNKNOWN_MESSAGE_ONE_IN) > 0 {
            return None;
        }

        self.trace.count("message of a newer version");
        let extra = ExtraMessage { r#type: UNKNOWN_MESSAGE_TYPE, ..ExtraMessage::default() };
        Some(RaftMessage { message: Default::default(), extra_msg: Some(extra), ..message.clone() })
    }
}
