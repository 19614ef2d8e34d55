//! Stores of two versions in one cluster, as during an upgrade.
//!
//! In a third of the seeds every other store is older than the rest. Fields beyond the public protocol that the older
//! version lacks are dropped, as protobuf drops unknown fields. Occasionally a newer store also sends a message type
//! that the older one does not know.
//!
//! Only the messages are altered: all stores run the current code.

use skerry_proto::raft_serverpb::{ExtraMessage, RaftMessage};

use super::world::World;

/// A kind of message that does not exist yet.
const UNKNOWN_MESSAGE_TYPE: i32 = 4_711;

/// One in this many messages to an older store is accompanied by a message of an unknown type.
const UNKNOWN_MESSAGE_ONE_IN: u64 = 300;

/// Whether the node with this number acts as the older version.
fn is_older(number: usize, seed: u64) -> bool {
    seed % 3 == 1 && number % 2 == 1
}

impl World {
    /// Clears the newer fields of a message between stores of different versions.
    pub(super) fn strip_newer_fields(&mut self, from: usize, to: usize, message: &mut RaftMessage) {
        let seed = self.settings.seed;
        if is_older(from, seed) == is_older(to, seed) {
            return;
        }

        if let Some(extra) = &mut message.extra_msg {
            extra.election_ms = 0;
            extra.sync_us = 0;
        }
    }

    /// Occasionally returns a message of an unknown type for a newer store to send along with `message`.
    pub(super) fn maybe_unknown_message(
        &mut self,
        from: usize,
        to: usize,
        message: &RaftMessage,
    ) -> Option<RaftMessage> {
        let seed = self.settings.seed;
        let is_newer_to_older =
            !is_older(from, seed) && is_older(to, seed) && message.region_id > 0;
        if !is_newer_to_older || self.rng.below(UNKNOWN_MESSAGE_ONE_IN) > 0 {
            return None;
        }

        self.trace.count("message of a newer version");
        let extra = ExtraMessage { r#type: UNKNOWN_MESSAGE_TYPE, ..ExtraMessage::default() };
        Some(RaftMessage { message: Default::default(), extra_msg: Some(extra), ..message.clone() })
    }
}
