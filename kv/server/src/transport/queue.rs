//! Connects a [`FairQueue`] and a [`SendWindow`] to the socket of a raft connection.
//!
//! While the connection is open, the thread that enqueues messages also writes them to the socket, so no other thread
//! has to wake up. If the socket or the window is full, the messages stay queued, and the connection's task writes
//! them later.
//!
//! **Invariant.** No call waits for the network. Checked by
//! `a_receiver_that_does_not_read_blocks_no_sender_and_later_gets_what_was_kept_in_order`.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::{Clock as _, SystemClock};
use skerry_proto::metapb::DiskUsage;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::tikvpb::BatchRaftMessage;
use skerry_raftstore::transport::{BatchLimit, FairQueue, SendWindow};
use skerry_storage::storage::DiskSpace;
use tokio::io::AsyncWrite;
use tokio::sync::Notify;

use crate::transport::framing::{self, Ack};

/// Enough for the fields around the payload of most messages.
const ENVELOPE_BYTES: usize = 128;
/// A connection keeps a buffer of up to this size between batches.
const RETAINED_BUFFER_BYTES_MAX: usize = 1 << 20;
/// A burst is written after every this many messages, or it would overflow the queue even on an idle link.
const MESSAGES_PER_WRITE: usize = 1_024;

/// A monotonic clock that starts at the wall clock's time, so that the windows of all stores probe at the same moments.
#[derive(Clone, Copy)]
pub(super) struct WindowClock {
    offset: Duration,
}

impl WindowClock {
    pub(super) fn start() -> WindowClock {
        let wall_time = Duration::from_millis(SystemClock.wall_ms());
        WindowClock { offset: wall_time.saturating_sub(SystemClock.monotonic()) }
    }

    pub(super) fn now(self) -> Duration {
        self.offset + SystemClock.monotonic()
    }
}

/// What the sender may use on a connection.
#[derive(Clone, Copy)]
pub(super) struct Features {
    pub(super) has_flow_control: bool,
    pub(super) has_compression: bool,
}

/// A bounded queue of outgoing messages, shared by the sending threads and the connection's task.
pub(super) struct SendQueue {
    state: Mutex<State>,
    /// Wakes the connection's task when messages arrive while no connection is open.
    arrived: Notify,
    /// This store's disk space, which every batch reports.
    disk_space: Arc<DiskSpace>,
    clock: WindowClock,
}

struct State {
    pending: FairQueue,
    connection: Option<ConnectionWriter>,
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
    window: Option<SendWindow>,
    has_compression: bool,
    /// Whether anything was sent since the receiver's latest acknowledgement.
    has_sent_since_ack: bool,
}

impl SendQueue {
    pub(super) fn new(disk_space: Arc<DiskSpace>) -> SendQueue {
        SendQueue {
            state: Mutex::new(State { pending: FairQueue::default(), connection: None }),
            arrived: Notify::new(),
            disk_space,
            clock: WindowClock::start(),
        }
    }

    /// Accepts the messages that fit, and returns the rest.
    pub(super) fn enqueue(&self, messages: Vec<RaftMessage>) -> Vec<RaftMessage> {
        let mut state = self.state.lock();
        let State { pending, connection } = &mut *state;
        let now = self.clock.now();
        if let Some(connection) = connection
            && let Some(limit) = connection.batch_limit(now)
            && pending.may_bypass(&messages, limit)
        {
            connection.send(messages, self.disk_space.local_usage(), now);
            return Vec::new();
        }

        let mut refused = Vec::new();
        for (index, message) in messages.into_iter().enumerate() {
            refused.extend(state.pending.push(message, now));
            if (index + 1).is_multiple_of(MESSAGES_PER_WRITE) {
                self.write(&mut state, now);
            }
        }

        if state.connection.is_some() {
            self.write(&mut state, now);
        } else {
            self.arrived.notify_one();
        }
        refused
    }

    /// Resolves when a message is queued. Call it only while there is no connection; otherwise it is never woken.
    pub(super) async fn wait_for_messages(&self) {
        while self.state.lock().pending.is_empty() {
            self.arrived.notified().await;
        }
    }

    /// Closes the connection, if there is one, and takes all messages.
    pub(super) fn clear(&self) -> Vec<RaftMessage> {
        let mut state = self.state.lock();
        state.connection = None;
        state.pending.clear()
    }

    /// Writes all messages to `socket` from now on, until [`SendQueue::clear`]. Never resolves: the caller learns of a
    /// broken connection from its reading half, which also has the reason.
    pub(super) async fn write_to<Never>(
        &self,
        socket: impl AsyncWrite + Send + 'static,
        features: Features,
    ) -> Never {
        self.state.lock().connection = Some(ConnectionWriter {
            socket: Box::pin(socket),
            frame: Vec::new(),
            written: 0,
            // The first poll below replaces this with the task's own waker.
            waker: Waker::noop().clone(),
            window: features.has_flow_control.then(SendWindow::default),
            has_compression: features.has_compression,
            has_sent_since_ack: false,
        });

        poll_fn(|context| {
            let mut state = self.state.lock();
            if let Some(connection) = &mut state.connection {
                connection.waker.clone_from(context.waker());
                connection.flush();
            }
            self.write(&mut state, self.clock.now());
            Poll::Pending
        })
        .await
    }

    /// Records an acknowledgement. A receipt makes room in the window.
    pub(super) fn on_ack(&self, ack: &Ack) {
        let mut state = self.state.lock();
        let Some(connection) = &mut state.connection else { return };
        connection.has_sent_since_ack = false;

        if let (Ack::Receipt, Some(window)) = (ack, &mut connection.window) {
            let now = self.clock.now();
            window.on_receipt(now);
            self.write(&mut state, now);
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.state.lock().connection.is_some()
    }

    /// Whether the receiver has reason to respond, so that its silence is suspicious.
    pub(super) fn expects_ack(&self) -> bool {
        self.state.lock().connection.as_ref().is_some_and(|connection| {
            connection.has_sent_since_ack
                || !connection.frame.is_empty()
                || connection.window.as_ref().is_some_and(SendWindow::awaits_receipt)
        })
    }

    /// Sends an empty batch, unless the connection is busy with another.
    pub(super) fn ping(&self) {
        let mut state = self.state.lock();
        if let Some(connection) = &mut state.connection
            && connection.frame.is_empty()
        {
            framing::encode(&BatchRaftMessage::default(), &mut connection.frame);
            connection.has_sent_since_ack = true;
            connection.flush();
        }
    }

    /// Writes until the queue is empty, or the socket or the window is full.
    fn write(&self, state: &mut State, now: Duration) {
        let State { pending, connection: Some(connection) } = state else { return };
        while !pending.is_empty()
            && let Some(limit) = connection.batch_limit(now)
        {
            connection.send(pending.take_batch(limit, now), self.disk_space.local_usage(), now);
        }
    }
}

impl ConnectionWriter {
    /// Returns how much may be sent now, or `None` if the socket or the window is full.
    fn batch_limit(&self, now: Duration) -> Option<BatchLimit> {
        if !self.frame.is_empty() {
            return None;
        }
        match &self.window {
            Some(window) => window.batch_limit(now),
            None => Some(BatchLimit::WHOLE_MESSAGES),
        }
    }

    /// Encodes a batch, and writes as much of it as the socket accepts.
    fn send(&mut self, msgs: Vec<RaftMessage>, disk_usage: DiskUsage, now: Duration) {
        assert!(self.frame.is_empty(), "the previous batch is still being written");
        // An estimate is much cheaper than the exact length.
        self.frame.reserve(msgs.iter().map(|message| message.message.len() + ENVELOPE_BYTES).sum());
        framing::encode(&BatchRaftMessage { msgs, disk_usage: disk_usage.into() }, &mut self.frame);
        if self.has_compression {
            framing::compress(&mut self.frame);
        }
        if let Some(window) = &mut self.window
            && window.on_sent(self.frame.len(), now)
        {
            framing::request_receipt(&mut self.frame);
        }

        self.has_sent_since_ack = true;
        self.flush();
    }

    fn flush(&mut self) {
        // A full socket wakes the connection's task later. Errors are left for the reading half to detect.
        let _ = self.poll_frame();
    }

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
