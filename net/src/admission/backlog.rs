//! Reserves memory for the *backlog* of a connection: the request data that `h2` holds for calls that are not reading.
//!
//! The backlog can fill the flow-control window, a megabyte on each of thousands of connections. `h2` does not report
//! its size, so it is estimated:
//!
//! 1. [`Backlog::receive`] counts the DATA frames that arrive, and the [readers](super::body_reader) count those that
//!    they consume. The difference is *unread*.
//! 2. An unread frame keeps the whole buffer alive into which it was read. So the bytes that arrived between the frames
//!    of a stream count too. They are called *interleaved*. A client could otherwise put one unread byte into each
//!    buffer, and fill the rest with other frames.
//! 3. Most data is read at once. [`Backlog::check`] reserves memory only for what stays unread for a whole interval,
//!    and the connection is closed if there is no memory for that.
//! 4. `h2` discards the frames of a call that has ended, and no reader counts those. A reader is *busy* unless it is
//!    waiting for a frame, and only a busy reader can have unread frames. So if no reader is busy at the end of an
//!    interval, what has stayed unread was discarded.
//!
//! Trailers would be buffered too, at up to a hundred times their size. No client sends any, so they are refused.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Sleep, sleep};

use super::{AdmissionClient, Budget, Holder, Reservation};
use crate::frames::{FrameHeader, FrameScanner, HEADER_BYTES, kind};

/// How long data may stay unread before it needs a reservation.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A smaller backlog is part of the cost of a connection.
const BYTES_MIN: usize = 16 << 10;
/// The most that can be unread: hyper's window of 1 MiB, plus half as much for the overhead of small frames.
const UNREAD_BYTES_MAX: usize = 1_536 << 10;
/// The memory that a buffered frame takes in addition to its payload.
const FRAME_OVERHEAD_BYTES: usize = 256;
/// The largest payload of a *small* frame.
pub(super) const SMALL_FRAME_BYTES: usize = 8 << 10;
/// How much of the read buffer a small frame can keep alive. A larger frame keeps about its own size again.
const BUFFER_BYTES: usize = 32 << 10;
/// A connection is congested at this many unread small frames. `h2` would close it at about twice as many.
const CONGESTION_FRAMES: usize = 1_024;

/// Why a connection must be closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BacklogError {
    #[error("a request has trailers")]
    Trailers,

    #[error("this client has too much request data waiting to be read")]
    TooLarge,
}

/// Tracks the unread data of one HTTP/2 connection, and reserves memory for it.
pub(crate) struct Backlog {
    client: Arc<AdmissionClient>,
    scanner: FrameScanner,
    received: ReceivedFrames,
    /// `None` while the backlog is too small to need a reservation.
    interval: Option<Interval>,
}

/// The time between two updates of a backlog's reservation.
struct Interval {
    timer: Pin<Box<Sleep>>,
    /// The amount that has stayed unread throughout the interval.
    unread_min: FrameTally,
    /// The connection's interleaved bytes at the start of the interval.
    interleaved_bytes: u64,
    /// The memory for what stayed unread throughout the previous interval.
    memory: Option<Reservation>,
}

impl Backlog {
    pub(crate) fn new(client: Arc<AdmissionClient>) -> Backlog {
        Backlog {
            client,
            scanner: FrameScanner::after_preface(),
            received: ReceivedFrames::default(),
            interval: None,
        }
    }

    /// Records that the connection's window exceeds the usual one by `bytes`.
    pub(crate) fn set_extra_window(&self, bytes: u32) {
        self.client.connection.readers.lock().extra_window_bytes = bytes as usize;
    }

    /// Counts the frames that begin in the connection's next bytes.
    pub(crate) fn receive(&mut self, bytes: &[u8]) -> Result<(), BacklogError> {
        self.scanner.scan(bytes, |header, _| self.received.count(header));
        if self.received.has_trailers { Err(BacklogError::Trailers) } else { Ok(()) }
    }

    /// Subtracts the frames that readers have consumed, and updates the reservation if an interval has ended. After an
    /// error, the caller must close the connection.
    pub(crate) fn check(&mut self, context: &mut Context<'_>) -> Result<(), BacklogError> {
        let received = &mut self.received;
        let mut readers = self.client.connection.readers.lock();
        let has_busy_readers = readers.has_busy_readers();
        received.unread = received.unread.saturating_sub(std::mem::take(&mut readers.consumed));
        readers.is_congested =
            has_busy_readers && received.unread.small_frames >= CONGESTION_FRAMES;

        let mut memory = None;
        if let Some(interval) = &mut self.interval {
            interval.unread_min = interval.unread_min.min(received.unread);
            if interval.timer.as_mut().poll(context).is_pending() {
                return Ok(());
            }

            // The interval has ended. A connection without a budget has had no call, and so has no reader.
            if has_busy_readers && let Some(budget) = self.client.connection.backlogs.get() {
                let bytes = readers.backlog_bytes(interval.unread_min, interval.interleaved_bytes);
                memory = Some(interval.reserve(bytes, budget, self.client.backlog_holder())?);
            } else {
                // No reader is holding this data up, so it was discarded with calls that have ended.
                received.unread = received.unread.saturating_sub(interval.unread_min);
            }
            readers.interleaved_bytes = interval.interleaved_bytes;
        }

        if readers.backlog_bytes(received.unread, received.interleaved_bytes) > BYTES_MIN {
            self.interval = Some(Interval::start(received, memory, context));
        } else {
            // A small backlog needs neither a timer nor a reservation.
            self.interval = None;
            readers.interleaved_bytes = received.interleaved_bytes;
        }
        Ok(())
    }
}

impl Interval {
    /// Starts an interval, which keeps the `memory` that the previous one has reserved.
    fn start(
        received: &ReceivedFrames,
        memory: Option<Reservation>,
        context: &mut Context<'_>,
    ) -> Interval {
        // The timer must be polled once, or it would not wake this task.
        let mut timer = Box::pin(sleep(CHECK_INTERVAL));
        if timer.as_mut().poll(context).is_ready() {
            context.waker().wake_by_ref();
        }

        let ReceivedFrames { unread, interleaved_bytes, .. } = *received;
        Interval { timer, unread_min: unread, interleaved_bytes, memory }
    }

    /// Takes this interval's reservation, or a new one, and resizes it to `bytes`.
    fn reserve(
        &mut self,
        bytes: usize,
        budget: &Arc<Budget>,
        holder: Holder,
    ) -> Result<Reservation, BacklogError> {
        let mut memory = self.memory.take().unwrap_or_else(|| budget.empty_reservation(holder));
        // A reservation would silently cap a larger size at `bytes_max`.
        if bytes > budget.bytes_max() || !memory.resize_or_reclaim(bytes) {
            return Err(BacklogError::TooLarge);
        }
        Ok(memory)
    }
}

/// The counts of the frames that a connection has received.
#[derive(Default)]
struct ReceivedFrames {
    unread: FrameTally,
    /// The size of all frames so far, except for the current run. It only grows.
    interleaved_bytes: u64,
    current_run: DataRun,
    /// The stream of the latest HEADERS frame, or 0 before the first.
    last_stream: u32,
    has_trailers: bool,
}

/// DATA frames of one stream, with no DATA frame of another stream between them.
#[derive(Default)]
struct DataRun {
    stream: u32,
    bytes: u64,
}

impl ReceivedFrames {
    fn count(&mut self, header: FrameHeader) {
        if header.kind == kind::HEADERS {
            // Each new request has a higher stream id, so any other HEADERS frame carries trailers.
            self.has_trailers |= header.stream <= self.last_stream;
            self.last_stream = header.stream;
        }

        let bytes = (HEADER_BYTES + header.length) as u64;
        if header.kind != kind::DATA {
            self.interleaved_bytes += bytes;
            return;
        }

        // A run counts as interleaved only once another stream follows it.
        if header.stream != self.current_run.stream {
            self.interleaved_bytes += self.current_run.bytes;
            self.current_run = DataRun { stream: header.stream, bytes: 0 };
        }
        self.current_run.bytes += bytes;
        self.unread.add(header.length);
    }
}

/// The memory of some DATA frames, and how many of them are small.
#[derive(Clone, Copy, Default)]
struct FrameTally {
    bytes: usize,
    small_frames: usize,
}

impl FrameTally {
    fn add(&mut self, payload_bytes: usize) {
        if payload_bytes > 0 {
            self.bytes += payload_bytes + FRAME_OVERHEAD_BYTES;
            self.small_frames += usize::from(payload_bytes <= SMALL_FRAME_BYTES);
        }
    }

    fn min(self, other: FrameTally) -> FrameTally {
        FrameTally {
            bytes: self.bytes.min(other.bytes),
            small_frames: self.small_frames.min(other.small_frames),
        }
    }

    fn saturating_sub(self, other: FrameTally) -> FrameTally {
        FrameTally {
            bytes: self.bytes.saturating_sub(other.bytes),
            small_frames: self.small_frames.saturating_sub(other.small_frames),
        }
    }
}

/// The state that the readers of a connection share with its [`Backlog`].
#[derive(Default)]
pub(super) struct BodyReaders {
    /// The frames that were consumed since the last [`Backlog::check`].
    consumed: FrameTally,
    /// The connection's interleaved bytes as of a recent check. An older value can only raise the estimate.
    interleaved_bytes: u64,
    /// The number of busy readers, by when they became busy. No entry is 0.
    busy: BTreeMap<BusySince, usize>,
    /// How much more than [`UNREAD_BYTES_MAX`] can be unread, because the connection has a larger window.
    extra_window_bytes: usize,
    /// Whether very many small frames are waiting for busy readers.
    pub(super) is_congested: bool,
}

/// The connection's interleaved bytes when a reader became busy. Its unread frames cannot keep earlier bytes alive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BusySince(u64);

impl BodyReaders {
    pub(super) fn record_consumed(&mut self, payload_bytes: usize) {
        self.consumed.add(payload_bytes);
    }

    pub(super) fn has_busy_readers(&self) -> bool {
        !self.busy.is_empty()
    }

    /// Counts a reader as busy, until the result is passed to [`BodyReaders::remove_busy`].
    pub(super) fn add_busy(&mut self) -> BusySince {
        let since = BusySince(self.interleaved_bytes);
        *self.busy.entry(since).or_default() += 1;
        since
    }

    pub(super) fn remove_busy(&mut self, since: BusySince) {
        let count = self.busy.get_mut(&since).expect("every busy reader is counted");
        *count -= 1;
        if *count == 0 {
            self.busy.remove(&since);
        }
    }

    /// Returns the memory that the `unread` frames take and keep alive, given the connection's `interleaved_bytes`.
    fn backlog_bytes(&self, unread: FrameTally, interleaved_bytes: u64) -> usize {
        let frame_bytes = unread.bytes.min(UNREAD_BYTES_MAX + self.extra_window_bytes);

        // The rest of their buffers has two bounds: what was interleaved since the first reader became busy, and what
        // this many frames can keep alive.
        let earliest = self.busy.keys().next().map_or(self.interleaved_bytes, |since| since.0);
        let interleaved_since = interleaved_bytes.saturating_sub(earliest);
        let kept_alive_max = frame_bytes + BUFFER_BYTES * unread.small_frames;
        frame_bytes + interleaved_since.min(kept_alive_max as u64) as usize
    }
}
