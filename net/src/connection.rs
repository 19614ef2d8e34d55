//! The server's end of a connection, plain or with TLS.
//!
//! Reads and writes fail when the peer is no longer trusted, sends no first request, does not authenticate, or stops
//! reading. The HTTP server has timeouts for all other kinds of inactivity.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, DuplexStream, ReadBuf};
use tokio::time::{Sleep, sleep};
use tonic::transport::server::Connected;

use crate::admission::Backlog;
use crate::calls::Access;
use crate::client_connection::Io;
use crate::config::SecurityConfig;
use crate::counters::RefusalReason;
use crate::credentials::PeerTrust;
use crate::http2::{ClientBuckets, FrameFilter, StreamExecutor};
use crate::limits::ConnectionSlot;
use crate::peer::Peer;
use crate::protocol::{PREFACE_BYTES, Protocol};
use crate::write_coalescer::WriteCoalescer;

/// How long a connection may stay without an identity.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(30);
/// How much is read from it at a time meanwhile. This bounds the memory of its buffers.
const UNAUTHENTICATED_BYTES_MAX: usize = 32 << 10;
/// How often it is checked whether those bytes are gone. This also bounds the rate at which it is read.
const UNAUTHENTICATED_PAUSE: Duration = Duration::from_millis(10);

/// A byte stream from a client, which checks the peer's trust and timeouts whenever it is polled.
pub struct Connection {
    io: Box<dyn Io>,
    /// Bytes that were read to recognise the protocol. The next read returns them again.
    peeked: Vec<u8>,
    protocol: Protocol,
    peer_trust: Option<Arc<PeerTrust>>,
    accepted: Option<ServerState>,
}

/// The state of an accepted connection. A connection within the process has none.
pub(crate) struct ServerState {
    peer: Peer,
    /// How many bytes of the preface are still missing, and the deadline for their arrival.
    pending_preface: Option<(usize, Pin<Box<Sleep>>)>,
    /// Runs while a write makes no progress.
    stall_timer: Option<Pin<Box<Sleep>>>,
    /// A marker that lives as long as a batch of responses is unsent, and the deadline for sending that batch.
    unsent: Option<(Weak<()>, Pin<Box<Sleep>>)>,
    /// Accounts for unread request data. `None` unless the connection is served as HTTP/2.
    backlog: Option<Backlog>,
    write_timeout: Duration,
    /// `None` once the peer has an identity.
    probation: Option<Probation>,
    slot: Arc<ConnectionSlot>,
}

/// What a peer may still use before it has an identity.
struct Probation {
    bytes_left: usize,
    /// Runs while no bytes are left.
    pause: Option<Pin<Box<Sleep>>>,
    deadline: Pin<Box<Sleep>>,
}

impl ServerState {
    pub(crate) fn new(
        peer: Peer,
        slot: Arc<ConnectionSlot>,
        config: &SecurityConfig,
    ) -> ServerState {
        let deadline = sleep(Duration::from_millis(config.handshake_timeout_ms.into()));
        let probation = (!slot.is_authenticated()).then(|| Probation {
            bytes_left: UNAUTHENTICATED_BYTES_MAX,
            pause: None,
            deadline: Box::pin(sleep(AUTHENTICATION_TIMEOUT)),
        });
        ServerState {
            peer,
            pending_preface: Some((PREFACE_BYTES, Box::pin(deadline))),
            stall_timer: None,
            unsent: None,
            backlog: None,
            write_timeout: Duration::from_millis(config.write_timeout_ms.into()),
            probation,
            slot,
        }
    }

    /// Waits until the connection may be read. Fails if its peer has not authenticated in time.
    fn poll_probation(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(probation) = &mut self.probation else { return Poll::Ready(Ok(())) };

        if self.slot.is_authenticated() {
            self.probation = None;
            return Poll::Ready(Ok(()));
        }

        if probation.deadline.as_mut().poll(context).is_ready() {
            // This is not logged: a client connects to all its endpoints, and may never use some of them.
            self.peer.0.counters.count(RefusalReason::Timeout);
            return Poll::Ready(Err(ErrorKind::TimedOut.into()));
        }

        // A client whose token has expired must get rid of its refused request, to log in on the same connection.
        while probation.bytes_left == 0 {
            let pause =
                probation.pause.get_or_insert_with(|| Box::pin(sleep(UNAUTHENTICATED_PAUSE)));
            ready!(pause.as_mut().poll(context));
            probation.pause = None;
            if !self.peer.admission_client().may_hold_input() {
                probation.bytes_left = UNAUTHENTICATED_BYTES_MAX;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Fails if a response has waited for too long. A peer that reads its socket but keeps HTTP/2's window closed never
    /// blocks a write.
    fn check_unsent(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        // Loop so that a new deadline is polled, and wakes this task when it expires.
        loop {
            if let Some((responses, deadline)) = &mut self.unsent {
                if deadline.as_mut().poll(context).is_pending() {
                    return Ok(());
                }
                if responses.strong_count() > 0 {
                    return Err(self.abort(
                        RefusalReason::SlowReader,
                        "the peer does not accept its responses",
                    ));
                }
            }

            let responses = self.peer.admission_client().take_unsent();
            self.unsent = responses.map(|marker| (marker, Box::pin(sleep(self.write_timeout))));
            if self.unsent.is_none() {
                return Ok(());
            }
        }
    }

    /// Adds the `received` bytes to the backlog, and fails if that requires closing the connection.
    fn check_backlog(&mut self, received: &[u8], context: &mut Context<'_>) -> io::Result<()> {
        let Some(backlog) = &mut self.backlog else { return Ok(()) };
        let result = backlog.receive(received).and_then(|()| backlog.check(context));
        result.map_err(|error| self.abort(RefusalReason::Backlog, &error.to_string()))
    }

    /// Counts and logs a refusal, and returns the error that closes the connection.
    fn abort(&self, reason: RefusalReason, message: &str) -> io::Error {
        self.peer.0.counters.record_refusal(reason, self.peer.0.address, &message);
        io::Error::new(ErrorKind::TimedOut, message)
    }
}

impl Connection {
    pub(crate) fn new(
        io: Box<dyn Io>,
        protocol: Protocol,
        peer_trust: Option<Arc<PeerTrust>>,
        accepted: ServerState,
    ) -> Connection {
        Connection { io, peeked: Vec::new(), protocol, peer_trust, accepted: Some(accepted) }
    }

    /// Returns the server's end of a connection within the process. It has no [`Peer`], and its client is trusted.
    pub fn in_process(pipe: DuplexStream) -> Connection {
        Connection {
            io: Box::new(pipe),
            peeked: Vec::new(),
            protocol: Protocol::Http2,
            peer_trust: None,
            accepted: None,
        }
    }

    pub(crate) fn peer(&self) -> Option<&Peer> {
        self.accepted.as_ref().map(|accepted| &accepted.peer)
    }

    /// Waits for the client's first bytes. [`Connection::protocol`] cannot replace that: a client may name one protocol
    /// in the TLS handshake, or none, and then speak another.
    pub(crate) async fn begins_with_http2(&mut self) -> io::Result<bool> {
        let mut first_bytes = [0; 3];
        self.read_exact(&mut first_bytes).await?;
        self.peeked = first_bytes.to_vec();
        Ok(&first_bytes == b"PRI")
    }

    /// Adds the layers that an accepted connection needs to be served as HTTP/2.
    pub(crate) fn into_http2(
        mut self,
        streams: &StreamExecutor,
        client_buckets: &ClientBuckets,
    ) -> Connection {
        let Some(accepted) = &mut self.accepted else { return self };
        accepted.backlog = Some(Backlog::new(accepted.peer.admission_client().clone()));

        // The filter returns the peeked bytes again, and they must not count twice.
        let peeked = std::mem::take(&mut self.peeked);
        if let Some((missing, _)) = &mut accepted.pending_preface {
            *missing += peeked.len();
        }
        let filter = FrameFilter::new(
            self.io,
            &peeked,
            accepted.peer.clone(),
            streams.clone(),
            client_buckets,
        );
        self.io = Box::new(WriteCoalescer::new(filter));
        self
    }

    /// Records that this HTTP/2 connection may buffer `bytes` more than usual.
    pub(crate) fn set_extra_window(&self, bytes: u32) {
        if let Some(ServerState { backlog: Some(backlog), .. }) = &self.accepted {
            backlog.set_extra_window(bytes);
        }
    }

    /// Returns the protocol that the peer announced in its TLS handshake or, without TLS, by its first bytes.
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Fails, and counts the refusal, unless the peer of this accepted connection may do what nodes may.
    pub fn check_node(&self) -> Result<(), tonic::Status> {
        self.connect_info().check(Some(Access::Node), "raft messages")
    }

    fn check_peer_trust(&self) -> io::Result<()> {
        self.peer_trust.as_deref().map_or(Ok(()), PeerTrust::check)
    }

    /// Polls a write, flush or shutdown, and fails if the peer has blocked it for too long.
    fn write_with<T>(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut dyn Io>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.check_peer_trust()?;
        let written = write(Pin::new(&mut *self.io), context);
        let Some(accepted) = &mut self.accepted else { return written };
        if written.is_ready() {
            return written;
        }

        // HTTP/2 does not read while it cannot write, so this check cannot be left to `poll_read`.
        accepted.check_backlog(&[], context)?;

        let stall =
            accepted.stall_timer.get_or_insert_with(|| Box::pin(sleep(accepted.write_timeout)));
        ready!(stall.as_mut().poll(context));
        Poll::Ready(Err(accepted.abort(RefusalReason::SlowReader, "the peer has stopped reading")))
    }

    /// Resets the write timeout after a successful write. A flush does not count: on a plain socket it succeeds even if
    /// the peer reads nothing.
    fn record_progress(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let (Poll::Ready(Ok(bytes)), Some(accepted)) = (&written, &mut self.accepted) {
            accepted.peer.admission_client().record_written(*bytes);
            accepted.stall_timer = None;
        }
        written
    }
}

impl Connected for Connection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.accepted.as_ref().expect("a server has only accepted connections").peer.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.peeked.is_empty() {
            let count = self.peeked.len().min(buffer.remaining());
            buffer.put_slice(self.peeked.drain(..count).as_slice());
            return Poll::Ready(Ok(()));
        }

        // Register before the check, so that a revocation in between still wakes this reader.
        if let Some(peer_trust) = &self.peer_trust {
            peer_trust.read_waker.register(context.waker());
        }
        self.check_peer_trust()?;
        if let Some(accepted) = &mut self.accepted {
            accepted.check_unsent(context)?;
            ready!(accepted.poll_probation(context))?;
        }

        let filled_before = buffer.filled().len();
        let read = Pin::new(&mut self.io).poll_read(context, buffer);
        let Some(accepted) = &mut self.accepted else { return read };
        if let Some(Probation { bytes_left, .. }) = &mut accepted.probation {
            *bytes_left = bytes_left.saturating_sub(buffer.filled().len() - filled_before);
        }
        accepted.check_backlog(&buffer.filled()[filled_before..], context)?;

        // hyper would wait for the preface forever, so its deadline is enforced here.
        let Some((missing, deadline)) = &mut accepted.pending_preface else { return read };
        if read.is_pending() {
            ready!(deadline.as_mut().poll(context));
            let error = accepted.abort(RefusalReason::Timeout, "timed out waiting for a request");
            return Poll::Ready(Err(error));
        }
        *missing = missing.saturating_sub(buffer.filled().len() - filled_before);
        if *missing == 0 {
            accepted.pending_preface = None;
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = self.write_with(context, |io, context| io.poll_write(context, bytes));
        self.record_progress(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written =
            self.write_with(context, |io, context| io.poll_write_vectored(context, parts));
        self.record_progress(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write_with(context, |io, context| io.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write_with(context, |io, context| io.poll_shutdown(context))
    }
}
