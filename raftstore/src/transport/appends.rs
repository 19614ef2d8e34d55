//! Removes entries from an append if an earlier append is still carrying them to the same follower.
//!
//! While a leader probes a follower, it repeats its append after every heartbeat response. Heartbeats overtake data,
//! so an entry that needs seconds to cross a link would be queued many times.
//!
//! What remains is an append that the leader could have sent itself: it names the last removed entry as its
//! predecessor. If the follower did not store that entry after all, it rejects the append, and raft retries.

use raft::eraftpb::{Message, MessageType};
use skerry_proto::raft_serverpb::RaftMessage;

use crate::message::counts::peek_message_type;

/// Smaller appends are cheaper to repeat than to track.
const TRACKED_BYTES_MIN: usize = 16 << 10;

/// The fields of raft's message that locate its entries. Decoding them skips the entries' data.
#[derive(prost::Message)]
struct AppendHeader {
    #[prost(uint64, tag = "2")]
    to: u64,
    #[prost(uint64, tag = "4")]
    term: u64,
    #[prost(uint64, tag = "6")]
    index: u64,
    #[prost(message, repeated, tag = "7")]
    entries: Vec<()>,
}

/// The entries that an append carries. A leader never changes an entry within its term.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryRange {
    to: u64,
    term: u64,
    first: u64,
    /// The index after the last entry.
    end: u64,
}

impl EntryRange {
    /// Returns the entries of a large append, or `None` for any other message.
    pub(super) fn of(message: &RaftMessage) -> Option<EntryRange> {
        let payload = &message.message[..];
        if payload.len() < TRACKED_BYTES_MIN
            || peek_message_type(payload) != Some(MessageType::MsgAppend)
        {
            return None;
        }

        let header: AppendHeader = prost::Message::decode(payload).ok()?;
        let first = header.index + 1;
        let end = first + header.entries.len() as u64;
        Some(EntryRange { to: header.to, term: header.term, first, end })
    }

    /// Removes the leading entries that `earlier` appends carry, both from this range and from its `message`.
    pub(super) fn remove_repeated(
        &mut self,
        message: &mut RaftMessage,
        earlier: impl Iterator<Item = EntryRange>,
    ) {
        // The entries of an append are consecutive, so only a prefix can be removed.
        let mut first_new = self.first;
        for range in earlier {
            let is_same_log = range.to == self.to && range.term == self.term;
            if is_same_log && (range.first..range.end).contains(&first_new) {
                first_new = range.end.min(self.end);
            }
        }

        let count = (first_new - self.first) as usize;
        if count > 0 {
            remove_first_entries(message, count);
            self.first = first_new;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.first == self.end
    }
}

fn remove_first_entries(message: &mut RaftMessage, count: usize) {
    use protobuf::Message as _;

    let mut append = Message::parse_from_carllerche_bytes(&message.message)
        .expect("this store has encoded the append");
    let entries = append.take_entries();
    append.index = entries[count - 1].index;
    append.log_term = entries[count - 1].term;
    append.entries = entries.into_iter().skip(count).collect();
    message.message = append.write_to_bytes().expect("an append can be encoded").into();
}
