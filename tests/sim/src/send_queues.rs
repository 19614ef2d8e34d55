//! Runs the stores' real queueing policy ([`skerry_raftstore::transport`]) on links with limited bandwidth.
//!
//! Data waits in a fair queue, and leaves as its window allows. Control messages have no window, so they go straight
//! to the link, where they wait behind the data in flight. Losing a batch or a receipt breaks the data connection.

use std::collections::BTreeMap;
use std::time::Duration;

use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::{PeerId, RegionId};
use skerry_raftstore::transport::{
    FairQueue, QUEUE_BYTES_MAX, Reassembler, SendWindow, TrafficClass,
};

use super::invariants::InvariantViolation;
use super::queue::Event;
use super::store_events::ENVELOPE_BYTES;
use super::world::World;
use crate::timeline::hooks;

const RECEIPT_BYTES: u64 = 8;

/// The open data connections, by sending and receiving node.
#[derive(Default)]
pub(super) struct SendQueues {
    connections: BTreeMap<(usize, usize), DataConnection>,
    last_id: u64,
}

struct DataConnection {
    id: u64,
    /// The incarnations of the sender and the receiver. The connection does not survive a restart of either.
    incarnations: [u64; 2],
    queue: FairQueue,
    window: SendWindow,
    reassembler: Reassembler,
}

impl World {
    /// Whether a message goes through a send queue.
    pub(super) fn must_queue(&self, from: usize, to: usize, message: &RaftMessage) -> bool {
        self.network.is_throttled(from, to) && TrafficClass::of(message) == TrafficClass::Data
    }

    /// Queues a message, and sends what the window allows. Opens a connection if there is none.
    pub(super) fn enqueue_data(&mut self, from: usize, to: usize, message: RaftMessage) {
        self.close_if_restarted(from, to);
        let incarnations = [from, to].map(|node| self.nodes[node].incarnation);
        let SendQueues { connections, last_id } = &mut self.send_queues;
        let connection = connections.entry((from, to)).or_insert_with(|| {
            *last_id += 1;
            DataConnection {
                id: *last_id,
                incarnations,
                queue: FairQueue::default(),
                window: SendWindow::default(),
                reassembler: Reassembler::new(2 * QUEUE_BYTES_MAX),
            }
        });

        let refused = connection.queue.push(message, Duration::from_micros(self.now));
        self.report_unsent(from, refused.as_slice());
        self.send_batches(from, to);
    }

    /// Hands a receipt to the sender's window, unless the connection has been closed since.
    pub(super) fn on_receipt(
        &mut self,
        from: usize,
        to: usize,
        connection_id: u64,
    ) -> Result<(), InvariantViolation> {
        if let Some(until) = self.paused_until(from) {
            self.queue.schedule(until, Event::Receipt { from, to, connection_id });
            return Ok(());
        }

        self.close_if_restarted(from, to);
        if let Some(connection) = self.send_queues.connections.get_mut(&(from, to))
            && connection.id == connection_id
        {
            connection.window.on_receipt(Duration::from_micros(self.now));
            self.send_batches(from, to);
        }
        self.after_store_event(from)
    }

    /// Sends until the queue is empty, the window is full, or the connection breaks.
    fn send_batches(&mut self, from: usize, to: usize) {
        let now = Duration::from_micros(self.now);
        while let Some(connection) = self.send_queues.connections.get_mut(&(from, to))
            && !connection.queue.is_empty()
            && let Some(limit) = connection.window.batch_limit(now)
        {
            let mut batch = connection.queue.take_batch(limit, now);
            let bytes: u64 =
                batch.iter().map(|message| message.message.len() as u64 + ENVELOPE_BYTES).sum();
            let [Some(delay), _] = self.network.send(from, to, bytes, self.now) else {
                return self.break_data_connection(from, to);
            };

            // The batch's fate is decided, so the receiver's part can be done now.
            connection.reassembler.reassemble(&mut batch).expect("the queue limits the fragments");
            let arrives_at = self.now + delay;
            for message in batch {
                hooks::store_message(&message, Some(arrives_at));
                self.queue
                    .schedule(arrives_at, Event::Deliver { node: to, message: Box::new(message) });
            }

            if connection.window.on_sent(bytes as usize, now) {
                let receipt = Event::Receipt { from, to, connection_id: connection.id };
                let [Some(delay), _] = self.network.send(to, from, RECEIPT_BYTES, self.now) else {
                    return self.break_data_connection(from, to);
                };
                self.queue.schedule(arrives_at + delay, receipt);
            }
        }
    }

    /// Discards a connection if its sender is down, or either store has restarted.
    fn close_if_restarted(&mut self, from: usize, to: usize) {
        let Some(connection) = self.send_queues.connections.get(&(from, to)) else { return };
        let incarnations = [from, to].map(|node| self.nodes[node].incarnation);
        if connection.incarnations != incarnations || self.nodes[from].store.is_none() {
            self.send_queues.connections.remove(&(from, to));
        }
    }

    fn break_data_connection(&mut self, from: usize, to: usize) {
        if let Some(mut connection) = self.send_queues.connections.remove(&(from, to)) {
            self.report_unsent(from, &connection.queue.clear());
        }
    }

    fn report_unsent(&mut self, from: usize, messages: &[RaftMessage]) {
        let Some(store) = &mut self.nodes[from].store else { return };
        for message in messages {
            let to_peer = PeerId::new(message.to_peer.unwrap_or_default().id);
            store.handle().report_unreachable(RegionId::new(message.region_id), to_peer);
        }
    }
}
