//! The dialling end of a connection, plain or with TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::credentials::PeerTrust;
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
}

impl ClientConnection {
    pub(crate) fn new(
        io: Box<dyn Io>,
        protocol: Protocol,
        peer_trust: Option<Arc<PeerTrust>>,
    ) -> ClientConnection {
        let io = if protocol == Protocol::Http2 { Box::new(WriteCoalescer::new(io)) } else { io };
        ClientConnection { io, peer_trust }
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
        read
    }
}

impl AsyncWrite for ClientConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.trusted_io()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.trusted_io()?.poll_write_vectored(context, parts)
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
