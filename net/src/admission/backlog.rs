//! Counts the *backlog* of a connection: what HTTP/2 has received for calls that do not read on. It can reach the
//! flow-control window, a megabyte on each of thousands of connections, and the library does not tell its size.
//!
//! 1. [`Backlog`] sees the connection's bytes, and adds up its DATA frames. Each [`BodyReader`] subtracts those it takes.
//! 2. What stays from one check to the next is reserved. If that fails, the connection is closed.
//! 3. If every reader is waiting for more, nothing is buffered: the rest belonged to calls that ended unread.
//!
//! An unread frame also keeps the buffer that it was read into. So the *filler* between the frames of a stream counts
//! too, from the time when a reader last had nothing to read.
//!
//! Trailers would be buffered too, at up to a hundred times their size. No client sends any, so they are refused.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use hyper::body::Body as _;
use parking_lot::Mutex;
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

use super::{AdmissionClient, Reservation};
use crate::protocol::PREFACE_BYTES;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A smaller backlog is part of the cost of a connection.
const BYTES_MIN: i64 = 16 << 10;
/// hyper's window, and the half that it allows for the overhead of small frames.
const BYTES_MAX: i64 = 3 << 19;
const FRAME_HEADER_BYTES: usize = 9;
const FRAME_OVERHEAD_BYTES: i64 = 256;
/// What a small frame can keep of the read buffer. A larger one keeps about its own size again.
const BUFFER_BYTES: i64 = 32 << 10;
const SMALL_FRAME_BYTES: usize = 8 << 10;
/// Half of the unread small frames at which `h2` closes a connection.
const CONGESTION_FRAMES: i64 = 1_024;
/// Types of frames.
const DATA: u8 = 0;
const HEADERS: u8 = 1;

/// An amount of DATA frames.
#[derive(Clone, Copy, Default)]
struct FrameTally {
    bytes: i64,
    small_frames: i64,
}

impl FrameTally {
    fn add(&mut self, length: usize) {
        if length > 0 {
            self.bytes += length as i64 + FRAME_OVERHEAD_BYTES;
            self.small_frames += i64::from(length <= SMALL_FRAME_BYTES);
        }
    }

    fn min(self, other: FrameTally) -> FrameTally {
        self.saturating_sub(self.saturating_sub(other))
    }

    fn saturating_sub(self, other: FrameTally) -> FrameTally {
        FrameTally {
            bytes: (self.bytes - other.bytes).max(0),
            small_frames: (self.small_frames - other.small_frames).max(0),
        }
    }
}

/// What the readers of a connection have in common.
#[derive(Default)]
pub(super) struct BodyReaders {
    /// Since the connection last looked.
    consumed: FrameTally,
    /// A recent value of the connection's filler.
    interleaved_bytes: i64,
    /// How many are not waiting for a frame, by `interleaved_bytes` when they last were.
    busy: BTreeMap<i64, usize>,
    /// See [`AdmissionClient::is_congested`].
    pub(super) is_congested: bool,
}

/// Why a connection must be closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BacklogError {
    #[error("a request has trailers")]
    Trailers,

    #[error("too many requests of this client wait to be read")]
    TooLarge,
}

/// See the module docs. Its errors are reasons to close the connection.
pub(crate) struct Backlog {
    client: Arc<AdmissionClient>,
    /// The bytes up to the next frame, and the part of its header that has arrived.
    skip: usize,
    header: Vec<u8>,
    last_stream: u32,
    /// The stream of the last DATA frame, and its bytes since one of another.
    current_run: (u32, i64),
    unread: FrameTally,
    interleaved_bytes: i64,
    /// The next check, the least `unread` since the last one, and `interleaved_bytes` at that one.
    check: Option<(Pin<Box<Sleep>>, FrameTally, i64)>,
    memory: Option<Reservation>,
}

impl Backlog {
    pub(crate) fn new(client: Arc<AdmissionClient>) -> Backlog {
        Backlog {
            client,
            skip: PREFACE_BYTES,
            header: Vec::new(),
            last_stream: 0,
            current_run: (0, 0),
            unread: FrameTally::default(),
            interleaved_bytes: 0,
            check: None,
            memory: None,
        }
    }

    /// Counts the frames that begin in the connection's next bytes.
    pub(crate) fn receive(&mut self, mut bytes: &[u8]) -> Result<(), BacklogError> {
        while let Some([byte, rest @ ..]) = bytes.get(self.skip..) {
            (bytes, self.skip) = (rest, 0);
            self.header.push(*byte);
            let [l2, l1, l0, kind, _flags, s3, s2, s1, s0] = self.header[..] else { continue };
            self.header.clear();
            self.skip = u32::from_be_bytes([0, l2, l1, l0]) as usize;
            self.count(kind, u32::from_be_bytes([s3 & 0x7F, s2, s1, s0]), self.skip)?;
        }
        self.skip -= bytes.len();
        Ok(())
    }

    fn count(&mut self, kind: u8, stream: u32, length: usize) -> Result<(), BacklogError> {
        if kind == HEADERS && stream <= std::mem::replace(&mut self.last_stream, stream) {
            return Err(BacklogError::Trailers);
        }
        let bytes = (FRAME_HEADER_BYTES + length) as i64;
        if kind != DATA {
            self.interleaved_bytes += bytes;
            return Ok(());
        }
        if stream != self.current_run.0 {
            self.interleaved_bytes += std::mem::replace(&mut self.current_run, (stream, 0)).1;
        }
        self.current_run.1 += bytes;
        self.unread.add(length);
        Ok(())
    }

    /// Steps 2 and 3, if they are due.
    pub(crate) fn check(&mut self, task: &mut Context<'_>) -> Result<(), BacklogError> {
        let AdmissionClient { connection, resource_group, .. } = &*self.client;
        let mut readers = connection.readers.lock();
        self.unread = self.unread.saturating_sub(std::mem::take(&mut readers.consumed));
        readers.is_congested =
            self.unread.small_frames >= CONGESTION_FRAMES && !readers.busy.is_empty();
        loop {
            if let Some((timer, old, filler)) = &mut self.check {
                *old = old.min(self.unread);
                if timer.as_mut().poll(task).is_pending() {
                    return Ok(());
                }
                if let Some(backlogs) =
                    connection.backlogs.get().filter(|_| !readers.busy.is_empty())
                {
                    let memory = self
                        .memory
                        .get_or_insert_with(|| backlogs.empty_reservation(*resource_group));
                    let bytes = readers.backlog(*old, *filler) as usize;
                    if bytes > backlogs.bytes_max() || !memory.try_resize(bytes) {
                        return Err(BacklogError::TooLarge);
                    }
                } else {
                    self.unread = self.unread.saturating_sub(*old);
                    self.memory = None;
                }
                readers.interleaved_bytes = *filler;
            }
            if readers.backlog(self.unread, self.interleaved_bytes) <= BYTES_MIN {
                (self.check, self.memory, readers.interleaved_bytes) =
                    (None, None, self.interleaved_bytes);
                return Ok(());
            }
            self.check =
                Some((Box::pin(sleep(CHECK_INTERVAL)), self.unread, self.interleaved_bytes));
        }
    }
}

impl BodyReaders {
    /// Returns the memory that `unread` can take, if the connection has had so much `interleaved_bytes`.
    fn backlog(&self, unread: FrameTally, filler: i64) -> i64 {
        let bytes = unread.bytes.min(BYTES_MAX);
        let since = self.busy.keys().next().unwrap_or(&self.interleaved_bytes);
        bytes + (filler - since).clamp(0, bytes + BUFFER_BYTES * unread.small_frames)
    }
}

/// The body of a request.
pub(super) struct BodyReader {
    body: Body,
    /// What had arrived with the headers.
    first: Option<Result<Option<Bytes>, Status>>,
    /// `None` if that was all, as it is for most calls.
    state: Option<Arc<ReaderState>>,
}

/// Is the body's waker: a reader is busy from its wake-up on, even if its handler never polls it again.
struct ReaderState {
    client: Arc<AdmissionClient>,
    /// Its key in [`BodyReaders::busy`].
    busy_since: Mutex<Option<i64>>,
    waker: AtomicWaker,
}

impl BodyReader {
    pub(super) fn new(client: &Arc<AdmissionClient>, mut body: Body) -> BodyReader {
        let first = match poll_content(client, &mut body, Waker::noop()) {
            Poll::Ready(first) => Some(first),
            Poll::Pending => None,
        };
        let state = (!body.is_end_stream()).then(|| {
            let state = ReaderState {
                client: client.clone(),
                busy_since: Mutex::default(),
                waker: AtomicWaker::new(),
            };
            state.set_busy(true);
            Arc::new(state)
        });
        BodyReader { body, first, state }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.first.is_none() && self.body.is_end_stream()
    }

    /// Returns the content of the next frame.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if let Some(first) = self.first.take() {
            return first;
        }
        let Some(state) = &self.state else { return Ok(None) };
        let waker = Waker::from(state.clone());
        let content = poll_fn(|task| {
            state.waker.register(task.waker());
            let content = poll_content(&state.client, &mut self.body, &waker);
            if content.is_ready() {
                return content;
            }
            // A frame that has arrived just now has found the reader still busy, so look once more.
            state.set_busy(false);
            poll_content(&state.client, &mut self.body, &waker)
        });
        let content = content.await;
        state.set_busy(true);
        content
    }
}

fn poll_content(
    client: &AdmissionClient,
    body: &mut Body,
    waker: &Waker,
) -> Poll<Result<Option<Bytes>, Status>> {
    let frame = ready!(Pin::new(body).poll_frame(&mut Context::from_waker(waker))).transpose()?;
    Poll::Ready(Ok(frame.map(|frame| {
        let bytes = frame.into_data().unwrap_or_default();
        client.connection.readers.lock().consumed.add(bytes.len());
        // A copy does not keep the read buffer.
        if bytes.len() <= SMALL_FRAME_BYTES { Bytes::copy_from_slice(&bytes) } else { bytes }
    })))
}

impl ReaderState {
    fn set_busy(&self, is_busy: bool) {
        let mut since = self.busy_since.lock();
        if since.is_some() == is_busy {
            return;
        }
        let BodyReaders { busy, interleaved_bytes, .. } =
            &mut *self.client.connection.readers.lock();
        match since.take() {
            None => *busy.entry(*since.insert(*interleaved_bytes)).or_default() += 1,
            Some(since) if busy[&since] == 1 => drop(busy.remove(&since)),
            Some(since) => *busy.entry(since).or_default() -= 1,
        }
    }
}

impl Wake for ReaderState {
    fn wake(self: Arc<Self>) {
        self.set_busy(true);
        self.waker.wake();
    }
}

impl Drop for ReaderState {
    fn drop(&mut self) {
        self.set_busy(false);
    }
}
