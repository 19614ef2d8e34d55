//! Splits a large message into fragments, and joins them again.
//!
//! A fragment is a message with `is_fragment` set, a region id, and the next bytes of the payload. The region's next
//! ordinary message has the rest of the payload, and all other fields.

use std::collections::BTreeMap;

use skerry_proto::raft_serverpb::RaftMessage;

/// The memory charged for an incomplete message in addition to its payload.
const OVERHEAD_BYTES: usize = 128;

/// Removes the first `bytes` of a message's payload, and returns them as a fragment.
pub(super) fn split_off(message: &mut RaftMessage, bytes: usize) -> RaftMessage {
    RaftMessage {
        region_id: message.region_id,
        message: message.message.split_to(bytes),
        is_fragment: true,
        ..RaftMessage::default()
    }
}

/// The sender has begun more messages than its queue could hold. The connection must be closed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("incomplete messages exceed the limit of {bytes_max} bytes")]
pub struct TooManyFragments {
    bytes_max: usize,
}

/// Joins the fragments that arrive on one connection.
#[derive(Debug)]
pub struct Reassembler {
    /// The payload received so far, by region.
    incomplete: BTreeMap<u64, Vec<u8>>,
    bytes: usize,
    bytes_max: usize,
}

impl Reassembler {
    /// Creates a reassembler that holds at most `bytes_max` of incomplete messages.
    pub fn new(bytes_max: usize) -> Reassembler {
        Reassembler { incomplete: BTreeMap::new(), bytes: 0, bytes_max }
    }

    /// Takes the fragments out of a batch, and completes the messages that earlier fragments belong to.
    pub fn reassemble(&mut self, batch: &mut Vec<RaftMessage>) -> Result<(), TooManyFragments> {
        for message in batch.iter_mut() {
            if message.is_fragment {
                self.add(message)?;
            } else if let Some(mut payload) = self.incomplete.remove(&message.region_id) {
                self.bytes -= OVERHEAD_BYTES + payload.len();
                payload.reserve_exact(message.message.len());
                payload.extend_from_slice(&message.message);
                message.message = payload.into();
            }
        }

        batch.retain(|message| !message.is_fragment);
        Ok(())
    }

    fn add(&mut self, fragment: &RaftMessage) -> Result<(), TooManyFragments> {
        if !self.incomplete.contains_key(&fragment.region_id) {
            self.bytes += OVERHEAD_BYTES;
        }

        // Check the limit before copying, because the sender decides how much arrives.
        self.bytes += fragment.message.len();
        if self.bytes > self.bytes_max {
            return Err(TooManyFragments { bytes_max: self.bytes_max });
        }

        self.incomplete.entry(fragment.region_id).or_default().extend_from_slice(&fragment.message);
        Ok(())
    }
}
