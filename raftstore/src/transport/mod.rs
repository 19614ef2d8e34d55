//! Decides what a store sends to another store, and when. The server adds sockets and the simulator adds simulated
//! links; time is an argument.
//!
//! 1. Each [`TrafficClass`] has its own connection and its own [`FairQueue`], so control messages neither wait for log
//!    entries nor are dropped with them.
//! 2. A [`SendWindow`] limits the data in flight to little more than the link holds. The backlog therefore stays in
//!    the queue, and out of the network's buffers, where it would delay the other connections too.
//! 3. Regions take turns in the queue. A large message leaves in fragments, which a [`Reassembler`] joins.
//! 4. Entries that raft sends again while they are still on their way are left out (`appends`).
//!
//! **Invariant.** The messages of one region and class leave in the order of their arrival. Checked by
//! `messages_arrive_whole_and_in_order_within_each_region`.

use raft::eraftpb::MessageType;
use skerry_proto::raft_serverpb::{ExtraMessageType, RaftMessage};

pub use self::fair_queue::{FairQueue, QUEUE_BYTES_MAX, QUEUE_MESSAGES_MAX};
pub use self::fragments::{Reassembler, TooManyFragments};
pub use self::window::{BatchLimit, SendWindow};
use crate::message::counts::peek_message_type;

mod appends;
mod fair_queue;
mod fragments;
mod window;

/// Which of the two connections to a store carries a message.
///
/// Raft is safe under any reordering, but some reorderings waste work. A heartbeat may overtake entries at no cost,
/// because its commit index never exceeds what the follower has acknowledged. An append may not, even an empty one:
/// the follower would reject it, and the leader would send everything again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrafficClass {
    /// Store liveness, heartbeats, votes, read indexes, and other small messages.
    Control,
    /// Log replication.
    Data,
}

impl TrafficClass {
    /// Returns the class of any message but a snapshot, which is transferred separately.
    pub fn of(message: &RaftMessage) -> TrafficClass {
        // A commit index is of no use before the entries that it refers to.
        if let Some(extra) = &message.extra_msg
            && extra.r#type() == ExtraMessageType::MsgCommit
        {
            return TrafficClass::Data;
        }

        match peek_message_type(&message.message) {
            // Responses share a batch, and so a system call, with the appends of other regions.
            Some(MessageType::MsgAppend | MessageType::MsgAppendResponse) => TrafficClass::Data,
            // The target of a leader transfer must first learn what is committed: that may be its own promotion.
            Some(MessageType::MsgTimeoutNow) => TrafficClass::Data,
            _ => TrafficClass::Control,
        }
    }
}

#[cfg(test)]
mod tests;
