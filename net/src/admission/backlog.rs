//! Accounts for the *backlog* of a connection: the data that HTTP/2 has buffered for calls that are not reading it. The
//! backlog can fill the flow-control window, a megabyte on each of thousands of connections, and `h2` does not report
//! its size.
//!
//! 1. [`Backlog`] adds up the DATA frames that arrive. Each [`BodyReader`] subtracts the frames that it consumes.
//! 2. Memory is reserved for data that stays unread between two checks. If that fails, the connection is closed.
//! 3. If every reader is waiting for more data, nothing is buffered: the remainder belonged to calls that have ended.
//!
//! An unread frame also keeps alive the buffer that it was read into. So the bytes that are *interleaved* with the
//! frames of a stream count too, from the time when a reader last had nothing to read.
//!
//! Trailers would be buffered too, at up to a hundred times their size. No client sends any, so they are refused.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Sleep, sleep};

use super::{AdmissionClient, Reservation};
use crate::protocol::PREFACE_BYTES;

/// How long data may stay unread before it needs a reservation.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A smaller backlog is part of the cost of a connection.
const BYTES_MIN: i64 = 16 << 10;
/// The most that can be unread: hyper's window of 1 MiB, plus half as much for the overhead of small frames.
const BYTES_MAX: i64 = 3 << 19;
const FRAME_HEADER_BYTES: usize = 9;
/// The memory that a buffered frame takes in addition to its payload.
const FRAME_OVERHEAD_BYTES: i64 = 256;
/// How much of the read buffer a small frame can keep alive. A larger frame keeps about its own size again.
const BUFFER_BYTES: i64 = 32 << 10;
pub(super) const SMALL_FRAME_BYTES: usize = 8 << 10;
/// A connection is congested at this many unread small frames. `h2` would close it at about twice as many.
const CONGESTION_FRAMES: i64 = 1_024;
// HTTP/2 frame types.
const DATA: u8 = 0;
const HEADERS: u8 = 1;

/// The total size of some DATA frames, and how many of them are small. Neither field is ever negative.
#[derive(Clone, Copy, Default)]
pub(super) struct FrameTally {
    bytes: i64,
    small_frames: i64,
}

impl FrameTally {
    pub(super) fn add(&mut self, length: usize) {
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

/// The state that the [`BodyReader`]s of a connection share with its [`Backlog`].
#[derive(Default)]
pub(super) struct BodyReaders {
    /// The frames that were consumed since the last [`Backlog::check`].
    pub(super) consumed: FrameTally,
    /// A recent value of the connection's total of interleaved bytes.
    pub(super) interleaved_bytes: i64,
    /// Counts the *busy* readers, which are not waiting for a frame, by `interleaved_bytes` when they became busy.
    pub(super) busy: BTreeMap<i64, usize>,
    /// How much more than [`BYTES_MAX`] can be unread, because the connection has a larger window.
    extra_window_bytes: i64,
    /// Whether very many small frames are waiting for busy readers.
    pub(super) is_congested: bool,
}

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
    /// The bytes that remain before the next frame begins.
    skip: usize,
    /// The part of the next frame's header that has arrived.
    header: Vec<u8>,
    /// The stream of the latest HEADERS frame, or 0 before the first.
    last_stream: u32,
    current_run: DataRun,
    unread: FrameTally,
    /// The total size of all completed runs, and of all frames other than DATA.
    interleaved_bytes: i64,
    /// `None` while the backlog is too small to need a reservation.
    interval: Option<CheckInterval>,
    memory: Option<Reservation>,
}

/// DATA frames of one stream, with no DATA frame of another stream between them.
#[derive(Default)]
struct DataRun {
    stream: u32,
    bytes: i64,
}

/// The time between two updates of a backlog's reservation.
struct CheckInterval {
    timer: Pin<Box<Sleep>>,
    /// The amount that has stayed unread throughout the interval.
    unread_min: FrameTally,
    /// The connection's interleaved bytes at the start of the interval.
    interleaved_bytes: i64,
}

impl Backlog {
    pub(crate) fn new(client: Arc<AdmissionClient>) -> Backlog {
        Backlog {
            client,
            skip: PREFACE_BYTES,
            header: Vec::new(),
            last_stream: 0,
            current_run: DataRun::default(),
            unread: FrameTally::default(),
            interleaved_bytes: 0,
            interval: None,
            memory: None,
        }
    }

    /// Records that the connection's window exceeds the usual one by `bytes`.
    pub(crate) fn set_extra_window(&self, bytes: u32) {
        self.client.connection.readers.lock().extra_window_bytes = bytes.into();
    }

    /// Counts the frames that begin in the connection's next bytes.
    pub(crate) fn receive(&mut self, mut bytes: &[u8]) -> Result<(), BacklogError> {
        while let Some([byte, rest @ ..]) = bytes.get(self.skip..) {
            bytes = rest;
            self.skip = 0;
            self.header.push(*byte);

            // A header has a 24-bit length, a type, flags, and a 31-bit stream id.
            let [l2, l1, l0, kind, _flags, s3, s2, s1, s0] = self.header[..] else { continue };
            self.header.clear();
            self.skip = u32::from_be_bytes([0, l2, l1, l0]) as usize;
            let stream = u32::from_be_bytes([s3 & 0x7F, s2, s1, s0]);
            self.count_frame(kind, stream, self.skip)?;
        }

        assert!(self.header.len() < FRAME_HEADER_BYTES, "a complete frame header was not counted");
        self.skip -= bytes.len();
        Ok(())
    }

    fn count_frame(&mut self, kind: u8, stream: u32, length: usize) -> Result<(), BacklogError> {
        if kind == HEADERS {
            // Each new request has a higher stream id, so any other HEADERS frame carries trailers.
            let previous_stream = std::mem::replace(&mut self.last_stream, stream);
            if stream <= previous_stream {
                return Err(BacklogError::Trailers);
            }
        }

        let bytes = (FRAME_HEADER_BYTES + length) as i64;
        if kind != DATA {
            self.interleaved_bytes += bytes;
            return Ok(());
        }

        if stream != self.current_run.stream {
            self.interleaved_bytes += self.current_run.bytes;
            self.current_run = DataRun { stream, bytes: 0 };
        }
        self.current_run.bytes += bytes;
        self.unread.add(length);
        Ok(())
    }

    /// Subtracts the frames that readers have consumed, and updates the reservation if an interval has ended. After an
    /// error, the caller must close the connection.
    pub(crate) fn check(&mut self, context: &mut Context<'_>) -> Result<(), BacklogError> {
        let AdmissionClient { connection, resource_group, .. } = &*self.client;
        let mut readers = connection.readers.lock();
        self.unread = self.unread.saturating_sub(std::mem::take(&mut readers.consumed));
        readers.is_congested =
            self.unread.small_frames >= CONGESTION_FRAMES && !readers.busy.is_empty();

        // Loop so that the timer of a new interval is polled, and wakes this task when it expires.
        loop {
            if let Some(interval) = &mut self.interval {
                interval.unread_min = interval.unread_min.min(self.unread);
                if interval.timer.as_mut().poll(context).is_pending() {
                    return Ok(());
                }
                assert!(
                    interval.interleaved_bytes <= self.interleaved_bytes,
                    "the total of interleaved bytes has decreased"
                );

                if let Some(budget) = connection.backlogs.get()
                    && !readers.busy.is_empty()
                {
                    let memory = self
                        .memory
                        .get_or_insert_with(|| budget.empty_reservation(*resource_group));
                    let bytes =
                        readers.backlog(interval.unread_min, interval.interleaved_bytes) as usize;
                    // `try_resize` would silently cap a larger size at `bytes_max`.
                    if bytes > budget.bytes_max() || !memory.try_resize(bytes) {
                        return Err(BacklogError::TooLarge);
                    }
                } else {
                    // No reader is holding this data up, so it was discarded with calls that have ended.
                    self.unread = self.unread.saturating_sub(interval.unread_min);
                    self.memory = None;
                }
                readers.interleaved_bytes = interval.interleaved_bytes;
            } else {
                assert!(self.memory.is_none(), "a backlog holds memory that no timer will release");
            }

            if readers.backlog(self.unread, self.interleaved_bytes) <= BYTES_MIN {
                self.interval = None;
                self.memory = None;
                readers.interleaved_bytes = self.interleaved_bytes;
                return Ok(());
            }

            self.interval = Some(CheckInterval {
                timer: Box::pin(sleep(CHECK_INTERVAL)),
                unread_min: self.unread,
                interleaved_bytes: self.interleaved_bytes,
            });
        }
    }
}

impl BodyReaders {
    /// Returns how much memory the `unread` frames can keep alive, given the connection's total of `interleaved_bytes`.
    fn backlog(&self, unread: FrameTally, interleaved_bytes: i64) -> i64 {
        assert!(unread.bytes >= 0 && unread.small_frames >= 0, "the backlog is negative");

        let frame_bytes = unread.bytes.min(BYTES_MAX + self.extra_window_bytes);
        let buffer_bytes_max = frame_bytes + BUFFER_BYTES * unread.small_frames;
        let busy_since = self.busy.keys().next().unwrap_or(&self.interleaved_bytes);
        frame_bytes + (interleaved_bytes - busy_since).clamp(0, buffer_bytes_max)
    }
}
