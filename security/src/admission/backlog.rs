//! Counts the *backlog* of a connection: what HTTP/2 has received for calls that do not read on. It can reach the
//! flow-control window, a megabyte on each of thousands of connections, and the library does not tell its size.
//!
//! 1. [`Backlog`] sees the connection's bytes, and adds up its DATA frames. Each [`Reader`] subtracts those it takes.
//! 2. What is left over from one check to the next is reserved. If that fails, the connection is closed.
//! 3. If every reader is waiting for more, nothing is buffered: the rest belonged to calls that ended unread.
//!
//! Trailers would be buffered too, at up to a hundred times their size. No client sends any, so they are refused.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use hyper::body::Body as _;
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

use super::{Client, Reservation};
use crate::connection::PREFACE_BYTES;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A smaller backlog is part of the cost of a connection.
const BYTES_MIN: i64 = 16 << 10;
/// hyper's window, and the half that it allows for the overhead of small frames.
const BYTES_MAX: i64 = 3 << 19;
const FRAME_OVERHEAD_BYTES: i64 = 256;
/// Types of frames.
const DATA: u8 = 0;
const HEADERS: u8 = 1;

/// What the readers of a connection have in common.
#[derive(Default)]
pub(super) struct Readers {
    taken: AtomicI64,
    /// How many are not waiting for a frame.
    busy: AtomicI64,
}

/// See the module docs. Its errors are reasons to close the connection.
pub(crate) struct Backlog {
    client: Arc<Client>,
    /// The bytes up to the next frame, and the part of its header that has arrived.
    skip: usize,
    header: Vec<u8>,
    last_stream: u32,
    received: i64,
    /// The next check, and `received` at the one before.
    check: Option<(Pin<Box<Sleep>>, i64)>,
    memory: Option<Reservation>,
}

impl Backlog {
    pub(crate) fn new(client: Arc<Client>) -> Backlog {
        Backlog {
            client,
            skip: PREFACE_BYTES,
            header: Vec::new(),
            last_stream: 0,
            received: 0,
            check: None,
            memory: None,
        }
    }

    /// Counts the frames that begin in the connection's next bytes.
    pub(crate) fn receive(&mut self, mut bytes: &[u8]) -> Result<(), &'static str> {
        while let Some([byte, rest @ ..]) = bytes.get(self.skip..) {
            (bytes, self.skip) = (rest, 0);
            self.header.push(*byte);
            let [l2, l1, l0, kind, _flags, s3, s2, s1, s0] = self.header[..] else { continue };
            self.header.clear();
            self.skip = u32::from_be_bytes([0, l2, l1, l0]) as usize;
            match (kind, u32::from_be_bytes([s3 & 0x7F, s2, s1, s0])) {
                (DATA, _) => self.received += cost(self.skip),
                (HEADERS, stream) if stream > self.last_stream => self.last_stream = stream,
                (HEADERS, _) => return Err("a request has trailers"),
                _ => {}
            }
        }
        self.skip -= bytes.len();
        Ok(())
    }

    /// Steps 2 and 3, if they are due.
    pub(crate) fn check(&mut self, task: &mut Context<'_>) -> Result<(), &'static str> {
        let Client { readers, tenant, shares, .. } = &*self.client;
        loop {
            if let Some((timer, received)) = &mut self.check {
                if timer.as_mut().poll(task).is_pending() {
                    return Ok(());
                }
                // In this order, so that a frame that is being taken is not subtracted twice.
                let shares = shares.get().filter(|_| readers.busy.load(SeqCst) > 0);
                let left = (*received - readers.taken.load(SeqCst)).max(0);
                if let Some(shares) = shares {
                    let memory =
                        self.memory.get_or_insert_with(|| shares.backlogs.nothing(*tenant));
                    if !memory.try_resize(left.min(BYTES_MAX) as usize) {
                        return Err(
                            "too many connections of this client have requests that wait to be read",
                        );
                    }
                } else {
                    (self.received, self.memory) = (self.received - left, None);
                }
            }
            // The rest of a frame that was only announced at a check is subtracted twice.
            let taken = readers.taken.load(SeqCst);
            self.received = self.received.max(taken);
            if self.received - taken <= BYTES_MIN {
                (self.check, self.memory) = (None, None);
                return Ok(());
            }
            self.check = Some((Box::pin(sleep(CHECK_INTERVAL)), self.received));
        }
    }
}

fn cost(frame_bytes: usize) -> i64 {
    if frame_bytes == 0 { 0 } else { frame_bytes as i64 + FRAME_OVERHEAD_BYTES }
}

/// The body of a request.
pub(super) struct Reader {
    body: Body,
    state: Arc<ReaderState>,
}

/// Is the body's waker: a reader is busy from its wake-up on, even if its handler never polls it again.
struct ReaderState {
    client: Arc<Client>,
    is_busy: AtomicBool,
    task: AtomicWaker,
}

impl Reader {
    pub(super) fn new(client: Arc<Client>, body: Body) -> Reader {
        let state = ReaderState { client, is_busy: false.into(), task: AtomicWaker::new() };
        state.set_busy(true);
        Reader { body, state: Arc::new(state) }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.body.is_end_stream()
    }

    /// Returns the content of the next frame.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let frame = poll_fn(|task| {
            let waker = Waker::from(self.state.clone());
            self.state.task.register(task.waker());
            let mut poll = || Pin::new(&mut self.body).poll_frame(&mut Context::from_waker(&waker));
            let frame = poll();
            if frame.is_ready() {
                return frame;
            }
            // A frame that has arrived just now has found the reader still busy, so look once more.
            self.state.set_busy(false);
            poll()
        });
        let frame = frame.await;
        self.state.set_busy(true);
        let bytes = frame.transpose()?.map(|frame| frame.into_data().unwrap_or_default());
        self.state
            .client
            .readers
            .taken
            .fetch_add(cost(bytes.as_ref().map_or(0, Bytes::len)), SeqCst);
        Ok(bytes)
    }
}

impl ReaderState {
    fn set_busy(&self, is_busy: bool) {
        if self.is_busy.swap(is_busy, SeqCst) != is_busy {
            self.client.readers.busy.fetch_add(if is_busy { 1 } else { -1 }, SeqCst);
        }
    }
}

impl Wake for ReaderState {
    fn wake(self: Arc<Self>) {
        self.set_busy(true);
        self.task.wake();
    }
}

impl Drop for ReaderState {
    fn drop(&mut self) {
        self.set_busy(false);
    }
}
