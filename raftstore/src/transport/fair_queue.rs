//! The messages that wait for one connection. Regions share both its bandwidth and the space in the queue.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use skerry_proto::raft_serverpb::RaftMessage;

use super::appends::EntryRange;
use super::fragments;
use super::window::BatchLimit;

/// The most messages of regions that a queue holds.
pub const QUEUE_MESSAGES_MAX: usize = 16_384;
/// A queue holds at most this many bytes, plus one message of any size.
pub const QUEUE_BYTES_MAX: usize = 72 << 20;
/// The part of [`QUEUE_BYTES_MAX`] that is reserved for regions with a small backlog.
const RESERVED_BYTES: usize = 8 << 20;
const SMALL_BACKLOG_BYTES: usize = 64 << 10;
/// The region id of messages that concern a whole store, such as its liveness.
const NO_REGION: u64 = 0;

/// The approximate size of a message in addition to its payload.
const ENVELOPE_BYTES: usize = 64;
const BATCH_MESSAGES_MAX: usize = 1_024;
/// A region may send at least this much in its turn.
const TURN_BYTES_MIN: usize = 4 << 10;
/// The longest time for which entries count as being on their way after they have left the queue.
const IN_FLIGHT_TIME_MAX: Duration = Duration::from_secs(1);

/// A bounded queue that serves regions in turn.
#[derive(Debug, Default)]
pub struct FairQueue {
    /// The regions that have messages.
    regions: BTreeMap<u64, Backlog>,
    /// The keys of `regions`, in the order in which they are served.
    turns: VecDeque<u64>,
    /// The latest large append that each region has sent, and until when it counts as being on its way.
    in_flight: BTreeMap<u64, (EntryRange, Duration)>,
    messages: usize,
    /// The bytes of all messages, except those in the reserved space.
    shared_bytes: usize,
    reserved_bytes: usize,
}

/// The queued messages of one region.
#[derive(Debug, Default)]
struct Backlog {
    messages: VecDeque<QueuedMessage>,
    bytes: usize,
}

#[derive(Debug)]
struct QueuedMessage {
    message: RaftMessage,
    /// The original size. All of it stays in memory until the last fragment has left.
    bytes: usize,
    is_in_reserved_space: bool,
    entries: Option<EntryRange>,
    queued_at: Duration,
}

impl FairQueue {
    pub fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Whether `messages` may be sent as one batch without being queued, as they usually may on a fast link.
    pub fn may_bypass(&self, messages: &[RaftMessage], limit: BatchLimit) -> bool {
        // Nothing may overtake queued messages, and only `push` removes the entries that are still in flight.
        self.is_empty()
            && self.in_flight.is_empty()
            && messages.len() <= BATCH_MESSAGES_MAX
            && messages.iter().map(message_bytes).sum::<usize>() <= limit.bytes
    }

    /// Adds a message. Returns it if there is no space.
    pub fn push(&mut self, mut message: RaftMessage, now: Duration) -> Option<RaftMessage> {
        let region_id = message.region_id;
        // Remove repeated entries first, so that they take no space.
        let mut entries = EntryRange::of(&message);
        if let Some(entries) = &mut entries {
            entries.remove_repeated(&mut message, self.undelivered_entries(region_id, now));
        }

        let bytes = message_bytes(&message);
        let backlog_bytes = self.regions.get(&region_id).map_or(0, |backlog| backlog.bytes);
        let free_bytes = (QUEUE_BYTES_MAX - RESERVED_BYTES).saturating_sub(self.shared_bytes);
        // A region's backlog may grow to eight times the free space, so that it always leaves some for others.
        let fits_shared_space = backlog_bytes < 8 * free_bytes;
        let is_in_reserved_space = backlog_bytes + bytes <= SMALL_BACKLOG_BYTES
            && self.reserved_bytes + bytes <= RESERVED_BYTES;
        let has_space = if self.messages < QUEUE_MESSAGES_MAX {
            fits_shared_space || is_in_reserved_space
        } else {
            // Even the elections of all regions at once must not make their store look dead.
            region_id == NO_REGION && is_in_reserved_space
        };
        if !has_space {
            return Some(message);
        }

        self.messages += 1;
        *self.used_bytes(is_in_reserved_space) += bytes;
        // A region with a backlog already has its turn.
        if backlog_bytes == 0 {
            self.schedule_turn(region_id);
        }

        let backlog = self.regions.entry(region_id).or_default();
        backlog.bytes += bytes;
        backlog.messages.push_back(QueuedMessage {
            message,
            bytes,
            is_in_reserved_space,
            entries: entries.filter(|entries| !entries.is_empty()),
            queued_at: now,
        });
        None
    }

    /// Takes the next batch. It is empty only if the queue is.
    pub fn take_batch(&mut self, limit: BatchLimit, now: Duration) -> Vec<RaftMessage> {
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        // The waiting regions get equal shares of the batch.
        let turn_bytes = (limit.bytes / self.turns.len().max(1)).max(TURN_BYTES_MIN);
        let mut turn_end = turn_bytes;

        while batch.len() < BATCH_MESSAGES_MAX
            && let Some(&region_id) = self.turns.front()
        {
            let backlog = self.regions.get_mut(&region_id).expect("each turn has a backlog");
            let next = &mut backlog.messages[0].message;
            let is_split = limit.allows_fragments && message_bytes(next) > turn_bytes;
            batch_bytes += if is_split { turn_bytes } else { message_bytes(next) };
            // The first message leaves even if it exceeds the limit, or it would block the queue forever.
            if batch_bytes > limit.bytes && !batch.is_empty() {
                break;
            }

            if is_split {
                // The rest stays first in its backlog: the receiver joins fragments to the region's next message.
                batch.push(fragments::split_off(next, turn_bytes - ENVELOPE_BYTES));
            } else {
                batch.push(self.pop(region_id, now));
            }

            let has_more = self.regions.contains_key(&region_id);
            if !has_more || batch_bytes >= turn_end {
                turn_end = batch_bytes + turn_bytes;
                self.turns.pop_front();
                if has_more {
                    self.schedule_turn(region_id);
                }
            }
        }

        self.in_flight.retain(|_, (_, until)| now < *until);
        batch
    }

    /// Empties the queue after its connection has failed. The messages may lack a part of their payload, and only
    /// serve to report the loss.
    pub fn clear(&mut self) -> Vec<RaftMessage> {
        let backlogs = std::mem::take(self).regions.into_values();
        backlogs.flat_map(|backlog| backlog.messages).map(|queued| queued.message).collect()
    }

    /// Removes a region's first message, and its backlog if that was the last.
    fn pop(&mut self, region_id: u64, now: Duration) -> RaftMessage {
        let backlog = self.regions.get_mut(&region_id).expect("each turn has a backlog");
        let queued = backlog.messages.pop_front().expect("no backlog is empty");
        backlog.bytes -= queued.bytes;
        if backlog.messages.is_empty() {
            self.regions.remove(&region_id);
        }
        self.messages -= 1;
        *self.used_bytes(queued.is_in_reserved_space) -= queued.bytes;

        // The follower needs time to respond. Waiting for it is worth as long as a second copy would take.
        if let Some(entries) = queued.entries {
            let wait = now.saturating_sub(queued.queued_at).min(IN_FLIGHT_TIME_MAX);
            self.in_flight.insert(region_id, (entries, now + wait));
        }
        queued.message
    }

    fn schedule_turn(&mut self, region_id: u64) {
        // Liveness heartbeats go first, because the leases of all regions depend on them.
        if region_id == NO_REGION {
            self.turns.push_front(region_id);
        } else {
            self.turns.push_back(region_id);
        }
    }

    fn used_bytes(&mut self, is_reserved_space: bool) -> &mut usize {
        if is_reserved_space { &mut self.reserved_bytes } else { &mut self.shared_bytes }
    }

    /// Returns a region's large appends that are in flight or queued, oldest first.
    fn undelivered_entries(
        &self,
        region_id: u64,
        now: Duration,
    ) -> impl Iterator<Item = EntryRange> {
        let in_flight = self.in_flight.get(&region_id).filter(|(_, until)| now < *until);
        let queued = self.regions.get(&region_id).into_iter().flat_map(|backlog| &backlog.messages);
        in_flight
            .map(|(entries, _)| *entries)
            .into_iter()
            .chain(queued.filter_map(|queued| queued.entries))
    }
}

fn message_bytes(message: &RaftMessage) -> usize {
    ENVELOPE_BYTES + message.message.len()
}
