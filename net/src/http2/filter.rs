//! The layer between an accepted socket and `h2`. It decides when to read, and closes the connection of an abuser.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::abuse::{AbuseMeter, ClientBuckets};
use super::inbound::InboundBuffer;
use super::streams::StreamExecutor;
use crate::calls::Access;
use crate::counters::RefusalReason;
use crate::frames::{self, FrameScanner, code, kind};
use crate::peer::Peer;

/// The most bytes that are read from the socket at once.
const READ_BYTES: usize = 32 << 10;
/// The frames that are read while the client accepts no output. `h2` may queue a reply to each, which the meter cannot
/// see before it is written.
const FRAMES_WHILE_BLOCKED_MAX: usize = 1_024;
/// How long reading stops for handlers that are far behind. It cannot stop for good: they may be waiting for a window
/// update that lies behind the unread input.
const CONGESTION_WAIT_MAX: Duration = Duration::from_secs(2);
/// The interval of checks during [`CONGESTION_WAIT_MAX`], and of reads after it. Small frames collect meanwhile, and
/// are then merged.
const CONGESTION_PAUSE: Duration = Duration::from_millis(10);
/// A read of at least this size has enough frames to merge without a [`CONGESTION_PAUSE`].
const SMALL_READ_BYTES: usize = 4 << 10;
/// The calls that may wait to be admitted before the connection pauses.
const PENDING_CALLS_MAX: usize = 512;

/// Wraps the stream of an HTTP/2 connection, meters the frames in both directions, and paces reading.
pub(crate) struct FrameFilter<T> {
    io: T,
    peer: Peer,
    streams: StreamExecutor,
    inbound: InboundBuffer,
    outbound: FrameScanner,
    meter: AbuseMeter,
    /// Nothing is read until this timer expires.
    pause: Option<Pin<Box<Sleep>>>,
    /// Set while a write waits for the client: the frames that were read since it began.
    frames_while_blocked: Option<usize>,
    /// When the handlers fell far behind, if they still are.
    congested_since: Option<Instant>,
    is_closed: bool,
}

impl<T: AsyncRead + AsyncWrite + Unpin> FrameFilter<T> {
    /// Wraps `io`. `received` has the bytes that were already read from it.
    pub(crate) fn new(
        io: T,
        received: &[u8],
        peer: Peer,
        streams: StreamExecutor,
        client_buckets: &ClientBuckets,
    ) -> FrameFilter<T> {
        let client_bucket = if !peer.has_certificate() {
            Some(client_buckets.get(peer.ip()))
        } else if peer.has_access(Access::Node) {
            // A node passes on the cancellations of many clients. One of them must not cost the others their calls.
            None
        } else {
            Some(client_buckets.get(peer.name()))
        };

        FrameFilter {
            io,
            peer,
            streams,
            inbound: InboundBuffer::new(received),
            outbound: FrameScanner::default(),
            meter: AbuseMeter::new(client_bucket),
            pause: None,
            frames_while_blocked: None,
            congested_since: None,
            is_closed: false,
        }
    }

    /// Waits until the connection may read, and returns how many frames it may read.
    #[allow(clippy::disallowed_methods, reason = "the simulator has no sockets")]
    fn poll_read_quota(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.is_closed {
            return Poll::Ready(Err(ErrorKind::ConnectionAborted.into()));
        }

        loop {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(context));
                self.pause = None;
            }

            let now = Instant::now();
            let pause = match self.meter.settle(now) {
                Ok(Duration::ZERO) if self.is_waiting_for_handlers(now) => CONGESTION_PAUSE,
                Ok(Duration::ZERO) => break,
                Ok(pause) => pause,
                Err(abuse) => {
                    return Poll::Ready(Err(self.close(code::ENHANCE_YOUR_CALM, &abuse, context)));
                }
            };
            self.pause = Some(Box::pin(sleep(pause)));
        }

        if self.is_waiting_for_write() {
            return Poll::Pending;
        }
        self.streams.poll_frames_allowed(context).map(Ok)
    }

    /// Returns true if the client sends faster than it is served, and must be held back.
    fn is_waiting_for_handlers(&mut self, now: Instant) -> bool {
        let client = self.peer.admission_client();
        if client.is_congested() {
            self.congested_since.get_or_insert(now);
        } else {
            self.congested_since = None;
        }

        self.congested_since.is_some_and(|since| now < since + CONGESTION_WAIT_MAX)
            || client.pending_calls() >= PENDING_CALLS_MAX
    }

    /// Whether reading must stop until the client accepts more output.
    fn is_waiting_for_write(&self) -> bool {
        self.frames_while_blocked.is_some_and(|count| count >= FRAMES_WHILE_BLOCKED_MAX)
    }

    /// Reads from the socket. Returns false at the end of its input.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let mut space = [MaybeUninit::uninit(); READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.io).poll_read(context, &mut buffer))?;
        self.inbound.push(buffer.filled());

        if buffer.filled().len() < SMALL_READ_BYTES && self.congested_since.is_some() {
            self.pause = Some(Box::pin(sleep(CONGESTION_PAUSE)));
        }
        Poll::Ready(Ok(!buffer.filled().is_empty()))
    }

    /// Counts and logs the reason, and returns the error that ends the connection.
    fn close(&mut self, code: u32, reason: &dyn Display, context: &mut Context<'_>) -> io::Error {
        self.is_closed = true;
        record_refusal(&self.peer, reason);

        // The client learns the reason only if that needs no waiting.
        let reason = reason.to_string();
        if self.outbound.is_between_frames() {
            let _ = Pin::new(&mut self.io).poll_write(context, &frames::go_away(code, &reason));
            let _ = Pin::new(&mut self.io).poll_flush(context);
        }
        io::Error::new(ErrorKind::ConnectionAborted, reason)
    }

    /// Notes whether a write or flush has to wait for the client.
    fn set_blocked(&mut self, is_blocked: bool, context: &Context<'_>) {
        if is_blocked {
            self.frames_while_blocked.get_or_insert(0);
            return;
        }
        if self.is_waiting_for_write() {
            // The same task reads, and has registered no waker for that.
            context.waker().wake_by_ref();
        }
        self.frames_while_blocked = None;
    }

    /// Accounts for the frames in `bytes`, which were just written to the socket.
    fn on_written(&mut self, bytes: &[u8]) {
        self.outbound.scan(bytes, |header, error_code| {
            self.meter.on_sent(header, error_code);
            if header.kind == kind::RST_STREAM {
                self.inbound.on_reset_sent(header.stream);
            }
            // `h2` itself ends a connection that violates the protocol, for example with endless CONTINUATION frames.
            if header.kind == kind::GOAWAY
                && let Some(error_code) = error_code
                && error_code != code::NO_ERROR
            {
                record_refusal(
                    &self.peer,
                    &format_args!("a violation of the protocol (error code {error_code})"),
                );
            }
        });
    }
}

/// Counts and logs why the connection of `peer` is closed.
fn record_refusal(peer: &Peer, reason: &dyn Display) {
    let detail = if peer.has_certificate() {
        format!("{reason}, with the certificate {}", peer.name())
    } else {
        reason.to_string()
    };
    peer.0.counters.record_refusal(RefusalReason::Http2, peer.0.address, &detail);
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for FrameFilter<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while !this.inbound.pop(buffer) {
            let frames_max = ready!(this.poll_read_quota(context))?;
            let processed =
                this.inbound.process(frames_max, |header| this.meter.on_received(header));
            let count =
                processed.map_err(|error| this.close(code::FRAME_SIZE_ERROR, &error, context))?;

            this.streams.count_frames(count);
            if let Some(frames) = &mut this.frames_while_blocked {
                *frames += count;
            }
            if count == 0 && !ready!(this.poll_fill(context))? {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for FrameFilter<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.io).poll_write(context, bytes);
        this.set_blocked(written.is_pending(), context);

        let count = ready!(written)?;
        this.on_written(&bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.io).poll_flush(context);
        self.set_blocked(flushed.is_pending(), context);
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
