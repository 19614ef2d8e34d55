//! The dialling end of a connection, plain or with TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::credentials::PeerTrust;
use crate::ping_monitor::PingMonitor;
use crate::protocol::Protocol;
use crate::write_coalescer::WriteCoalescer;

/// A byte stream, such as a TCP socket or a TLS session.
pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A connection that a dialer has opened. It fails once the server is no longer trusted.
pub struct ClientConnection {
    io: Box<dyn Io>,
    /// `None` without TLS.
    peer_trust: Option<Arc<PeerTrust>>,
    /// `None` unless the protocol is HTTP/2.
    pings: Option<PingMonitor>,
    /// Held while the connection is open, for an owner that counts its connections.
    pub(crate) counter: Option<Arc<()>>,
}

impl ClientConnection {
    pub(crate) fn new(
        io: Box<dyn Io>,
        protocol: Protocol,
        peer_trust: Option<Arc<PeerTrust>>,
    ) -> ClientConnection {
        let io = if protocol == Protocol::Http2 { Box::new(WriteCoalescer::new(io)) } else { io };
        let pings = (protocol == Protocol::Http2).then(PingMonitor::new);
        ClientConnection { io, peer_trust, pings, counter: None }
    }

    /// Passes the first `count` bytes of `parts`, which were just written, to the ping monitor.
    fn record_write(&mut self, context: &mut Context<'_>, parts: &[IoSlice<'_>], mut count: usize) {
        let Some(pings) = &mut self.pings else { return };
        for part in parts {
            let written = count.min(part.len());
            pings.on_write(&part[..written]);
            count -= written;
        }

        // This only arranges the wake-up. The next read reports the failure, unless it finds a response.
        let _ = pings.check(context);
    }

    /// Returns the stream, unless the server is no longer trusted.
    fn trusted_io(&mut self) -> io::Result<Pin<&mut Box<dyn Io>>> {
        if let Some(peer_trust) = &self.peer_trust {
            peer_trust.check()?;
        }
        Ok(Pin::new(&mut self.io))
    }
}

impl AsyncRead for ClientConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Register before the check, so that a revocation in between still wakes this reader.
        if let Some(peer_trust) = &self.peer_trust {
            peer_trust.read_waker.register(context.waker());
        }

        let read = self.trusted_io()?.poll_read(context, buffer);
        if let (Poll::Ready(Err(error)), Some(peer_trust)) = (&read, &self.peer_trust) {
            peer_trust.log_refusal(error);
        }

        if let Some(pings) = &mut self.pings {
            if read.is_ready() {
                pings.on_read();
            } else {
                pings.check(context)?;
            }
        }
        read
    }
}

impl AsyncWrite for ClientConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.trusted_io()?.poll_write(context, bytes))?;
        self.record_write(context, &[IoSlice::new(bytes)], count);
        Poll::Ready(Ok(count))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.trusted_io()?.poll_write_vectored(context, parts))?;
        self.record_write(context, parts, count);
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.trusted_io()?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.trusted_io()?.poll_shutdown(context)
    }
}
