//! The queue of raft messages for one store.
//!
//! While a raft connection is open, the thread that enqueues messages also writes them to the socket, so no other
//! thread has to wake up. If the socket is full, the messages stay queued, and the connection's task writes them once
//! it is writable again.
//!
//! **Invariants.** Messages leave in the order of their arrival. No call waits for the network. Checked by
//! `a_receiver_that_does_not_read_blocks_no_sender_and_later_gets_what_was_kept_in_order`.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use parking_lot::Mutex;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::tikvpb::BatchRaftMessage;
use skerry_storage::storage::DiskSpace;
use tokio::io::AsyncWrite;
use tokio::sync::Notify;

use crate::transport::framing;

/// The most messages that a queue holds.
pub(super) const MESSAGES_MAX: usize = 16_384;
/// A queue below this limit accepts one more message of any size.
pub(super) const BYTES_MAX: usize = 64 << 20;
pub(super) const BATCH_MESSAGES_MAX: usize = 1_024;
/// A batch exceeds this only if it holds a single message.
pub(super) const BATCH_BYTES_MAX: usize = 4 << 20;
/// A connection keeps a buffer of up to this size between batches.
const RETAINED_BUFFER_BYTES_MAX: usize = 1 << 20;

/// A bounded queue of outgoing messages, shared by the sending threads and the connection's task.
pub(super) struct SendQueue {
    state: Mutex<State>,
    /// Wakes the connection's task when messages arrive while no connection is open.
    arrived: Notify,
}

struct State {
    pending: PendingMessages,
    connection: Option<ConnectionWriter>,
}

/// The messages that have not been encoded into a batch yet.
struct PendingMessages {
    messages: VecDeque<RaftMessage>,
    /// The total payload size of `messages`.
    bytes: usize,
    /// This store's disk space, which every batch reports.
    disk_space: Arc<DiskSpace>,
}

/// The writing half of a raft connection.
struct ConnectionWriter {
    socket: Pin<Box<dyn AsyncWrite + Send>>,
    /// The encoded batch that is being written. Empty between batches.
    frame: Vec<u8>,
    /// How many bytes of `frame` the socket has accepted.
    written: usize,
    /// Wakes the connection's task when the socket has space again.
    waker: Waker,
}

impl SendQueue {
    pub(super) fn new(disk_space: Arc<DiskSpace>) -> SendQueue {
        let pending = PendingMessages { messages: VecDeque::new(), bytes: 0, disk_space };
        SendQueue { state: Mutex::new(State { pending, connection: None }), arrived: Notify::new() }
    }

    /// Accepts the messages that fit, and returns the rest.
    pub(super) fn enqueue(&self, messages: Vec<RaftMessage>) -> Vec<RaftMessage> {
        let mut state = self.state.lock();
        let mut refused = Vec::new();
        for message in messages {
            if let Err(message) = state.pending.push(message) {
                refused.push(message);
            }
        }

        match state.connection {
            Some(_) => state.write(),
            None => self.arrived.notify_one(),
        }
        refused
    }

    /// Resolves when a message is queued. Call it only while there is no connection; otherwise it is never woken.
    pub(super) async fn wait_for_messages(&self) {
        while self.state.lock().pending.messages.is_empty() {
            self.arrived.notified().await;
        }
    }

    #[cfg(test)]
    pub(super) fn take_batch(&self) -> BatchRaftMessage {
        self.state.lock().pending.take_batch()
    }

    /// Closes the connection, if there is one, and takes all messages.
    pub(super) fn clear(&self) -> VecDeque<RaftMessage> {
        let mut state = self.state.lock();
        state.connection = None;
        state.pending.bytes = 0;
        std::mem::take(&mut state.pending.messages)
    }

    /// Writes all messages to `socket` from now on, until [`SendQueue::clear`]. Never resolves: the caller learns of a
    /// broken connection from its reading half, which also has the reason.
    pub(super) async fn write_to<Never>(&self, socket: impl AsyncWrite + Send + 'static) -> Never {
        let socket = Box::pin(socket);
        // The first poll below replaces this with the task's own waker.
        let waker = Waker::noop().clone();
        self.state.lock().connection =
            Some(ConnectionWriter { socket, frame: Vec::new(), written: 0, waker });

        poll_fn(|context| {
            let mut state = self.state.lock();
            if let Some(connection) = &mut state.connection {
                connection.waker.clone_from(context.waker());
            }
            state.write();
            Poll::Pending
        })
        .await
    }

    /// Sends an empty batch, unless the connection is busy with another.
    pub(super) fn ping(&self) {
        let mut state = self.state.lock();
        if let Some(connection) = &mut state.connection
            && connection.frame.is_empty()
        {
            framing::encode(&BatchRaftMessage::default(), &mut connection.frame);
            state.write();
        }
    }
}

impl State {
    /// Writes until the queue is empty or the socket is full. Errors are left for the reading half to detect.
    fn write(&mut self) {
        let State { pending, connection: Some(connection) } = self else { return };
        while matches!(connection.poll_frame(), Poll::Ready(Ok(()))) && !pending.messages.is_empty()
        {
            framing::encode(&pending.take_batch(), &mut connection.frame);
        }
    }
}

impl ConnectionWriter {
    /// Writes the rest of the current frame.
    fn poll_frame(&mut self) -> Poll<io::Result<()>> {
        let context = &mut Context::from_waker(&self.waker);
        while self.written < self.frame.len() {
            match ready!(self.socket.as_mut().poll_write(context, &self.frame[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
        }

        self.frame.clear();
        self.frame.shrink_to(RETAINED_BUFFER_BYTES_MAX);
        self.written = 0;

        // TLS has a buffer of its own.
        self.socket.as_mut().poll_flush(context)
    }
}

impl PendingMessages {
    /// Appends a message, or hands it back if the queue is full.
    #[allow(clippy::result_large_err, reason = "the message is handed back, not propagated")]
    fn push(&mut self, message: RaftMessage) -> Result<(), RaftMessage> {
        if self.messages.len() >= MESSAGES_MAX || self.bytes > BYTES_MAX {
            return Err(message);
        }
        self.bytes += message.message.len();
        self.messages.push_back(message);
        Ok(())
    }

    /// Takes as many messages as fit in a batch.
    fn take_batch(&mut self) -> BatchRaftMessage {
        let mut count = 0;
        let mut bytes = 0;
        while count < BATCH_MESSAGES_MAX
            && let Some(next) = self.messages.get(count)
            && (count == 0 || bytes + next.message.len() <= BATCH_BYTES_MAX)
        {
            count += 1;
            bytes += next.message.len();
        }

        self.bytes -= bytes;
        let msgs = self.messages.drain(..count).collect();
        BatchRaftMessage { msgs, disk_usage: self.disk_space.local_usage().into() }
    }
}
