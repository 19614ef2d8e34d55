//! Gathers the writes of an HTTP/2 connection, so that responses that are ready together share one system call.
//!
//! The crate `h2` flushes after each response, and after each data frame of 256 bytes or more. Under load that is one
//! system call and one TCP segment per request, at both ends. So here a write only fills a buffer, and a flush is
//! deferred. It becomes due when the runtime has run the other ready tasks, which may add their responses. That wakes
//! the connection's task, whose next read or flush sends the buffer.
//!
//! No timer is involved: on an idle runtime a flush is due at once. But the wake-up comes from one thread, which may be
//! blocked on the disk. So a flush also counts as due if the connection is polled after [`DELAY_MAX`].
//!
//! **Invariant.** The bytes of a flush are sent if the task keeps polling the connection, or shuts it down. That holds
//! for `h2`, which always reads. It does not hold for a task that writes, flushes and then drops the connection.
//! Checked by `flushes_of_one_turn_arrive_together_while_the_task_only_reads` and
//! `a_slow_peer_gets_small_and_large_writes_in_order_up_to_the_last_before_shutdown`.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The size of the buffer. Larger writes bypass it.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// The age at which a deferred flush is due even without its wake-up.
const DELAY_MAX: Duration = Duration::from_millis(5);

/// Wraps a stream, and sends many small writes to it as one.
pub(crate) struct WriteCoalescer<T> {
    io: T,
    /// Allocated only while it holds something, because most connections are idle.
    buffer: Vec<u8>,
    /// How much of `buffer` has been sent.
    sent: usize,
    /// Set from a flush until its bytes are sent.
    pending_flush: Option<Arc<DeferredFlush>>,
}

/// A flush that waits until the runtime has run its other ready tasks.
struct DeferredFlush {
    scheduled_at: Instant,
    is_due: AtomicBool,
    waker: AtomicWaker,
}

impl DeferredFlush {
    #[allow(clippy::disallowed_methods, reason = "the simulator has no sockets")]
    fn schedule() -> Arc<DeferredFlush> {
        let flush = Arc::new(DeferredFlush {
            scheduled_at: Instant::now(),
            is_due: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        });

        // Tokio wakes a yielding task after the others. Waking it directly would also wake a second thread for it.
        let waker = Waker::from(Arc::clone(&flush));
        let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
        flush
    }

    /// Whether the flush is due. If it is not, the calling task is woken once it is.
    fn is_due(&self, context: &Context<'_>) -> bool {
        self.waker.register(context.waker());
        self.is_due.load(Ordering::SeqCst) || self.scheduled_at.elapsed() >= DELAY_MAX
    }
}

impl Wake for DeferredFlush {
    fn wake(self: Arc<Self>) {
        self.is_due.store(true, Ordering::SeqCst);
        self.waker.wake();
    }
}

impl<T: AsyncWrite + Unpin> WriteCoalescer<T> {
    pub(crate) fn new(io: T) -> WriteCoalescer<T> {
        WriteCoalescer { io, buffer: Vec::new(), sent: 0, pending_flush: None }
    }

    /// Writes the whole buffer to the stream, and then frees it.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.buffer.len() {
            match ready!(Pin::new(&mut self.io).poll_write(context, &self.buffer[self.sent..]))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                count => self.sent += count,
            }
        }

        self.buffer = Vec::new();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }

    /// Carries out the deferred flush, if there is one and it is due.
    fn poll_pending_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.pending_flush.as_ref().is_some_and(|flush| flush.is_due(context)) {
            ready!(self.poll_send(context))?;
            ready!(Pin::new(&mut self.io).poll_flush(context))?;
            self.pending_flush = None;
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for WriteCoalescer<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Reading goes on while the peer is slow. After a failed write, the read may still bring the peer's reason.
        let _ = self.poll_pending_flush(context);
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for WriteCoalescer<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // While the peer does not read, a write must not look like progress.
        ready!(self.poll_pending_flush(context))?;

        let length: usize = parts.iter().map(|part| part.len()).sum();
        if self.buffer.len() + length > BUFFER_BYTES_MAX {
            ready!(self.poll_send(context))?;
        }
        if length > BUFFER_BYTES_MAX {
            return Pin::new(&mut self.io).poll_write_vectored(context, parts);
        }

        for part in parts {
            self.buffer.extend_from_slice(part);
        }
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.pending_flush.is_none() {
            if self.buffer.is_empty() {
                return Pin::new(&mut self.io).poll_flush(context);
            }
            self.pending_flush = Some(DeferredFlush::schedule());
        }
        self.poll_pending_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;

    /// Returns a coalescer and its peer, joined by a pipe that holds `space` bytes.
    fn pair(space: usize) -> (WriteCoalescer<DuplexStream>, DuplexStream) {
        let (coalescer, peer) = duplex(space);
        (WriteCoalescer::new(coalescer), peer)
    }

    async fn respond(coalescer: &mut WriteCoalescer<DuplexStream>, bytes: &[u8]) -> io::Result<()> {
        coalescer.write_all(bytes).await?;
        coalescer.flush().await
    }

    #[tokio::test(start_paused = true)]
    async fn an_alarm_whose_thread_is_stuck_does_not_silence_the_connection() {
        let (mut coalescer, mut peer) = pair(100);
        respond(&mut coalescer, b"one").await.unwrap();
        let DeferredFlush { scheduled_at, .. } = **coalescer.pending_flush.as_ref().unwrap();
        coalescer.pending_flush = Some(Arc::new(DeferredFlush {
            scheduled_at,
            is_due: false.into(),
            waker: AtomicWaker::new(),
        }));
        tokio::time::advance(DELAY_MAX).await;
        assert!(coalescer.read_u8().now_or_never().is_none());
        assert_eq!(peer.read_u8().now_or_never().unwrap().unwrap(), b'o');
    }

    #[tokio::test(start_paused = true)]
    async fn flushes_of_one_turn_arrive_together_while_the_task_only_reads() {
        let (mut coalescer, mut peer) = pair(100);
        tokio::spawn(async move {
            respond(&mut coalescer, b"one ").await?;
            respond(&mut coalescer, b"two").await?;
            assert_eq!(coalescer.buffer, b"one two", "nothing is sent yet");
            coalescer.read_u8().await
        });
        let mut bytes = Vec::new();
        peer.read_buf(&mut bytes).await.unwrap();
        assert_eq!(bytes, b"one two");
    }

    #[tokio::test]
    async fn a_peer_that_does_not_read_holds_up_the_writer_after_one_buffer() {
        let (mut coalescer, _peer) = pair(10);
        let accepted =
            (0..1_000).take_while(|_| coalescer.write_all(&[0; 1_000]).now_or_never().is_some());
        assert_eq!(accepted.count(), BUFFER_BYTES_MAX / 1_000);
    }

    #[tokio::test(start_paused = true)]
    async fn no_write_is_accepted_while_a_flush_waits_for_the_peer() {
        let (mut coalescer, _peer) = pair(1);
        respond(&mut coalescer, b"two").await.unwrap();
        tokio::time::advance(DELAY_MAX).await;
        assert!(coalescer.write(b"more").now_or_never().is_none());
    }

    #[tokio::test]
    async fn a_slow_peer_gets_small_and_large_writes_in_order_up_to_the_last_before_shutdown() {
        let (mut coalescer, mut peer) = pair(999);
        let lengths = [1, BUFFER_BYTES_MAX, 7, 3 * BUFFER_BYTES_MAX, BUFFER_BYTES_MAX - 1, 2, 5];
        let writes: Vec<Vec<u8>> =
            lengths.iter().zip(0..).map(|(length, byte)| vec![byte; *length]).collect();
        let expected = writes.concat();

        tokio::spawn(async move {
            for write in writes {
                respond(&mut coalescer, &write).await?;
            }
            coalescer.shutdown().await
        });

        let mut arrived = Vec::new();
        peer.read_to_end(&mut arrived).await.unwrap();
        assert!(arrived == expected);
    }

    #[tokio::test]
    async fn a_write_to_a_closed_peer_fails_a_later_flush() {
        let (mut coalescer, _) = pair(10);
        let flushing = tokio::spawn(async move {
            respond(&mut coalescer, b"lost").await.unwrap();
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
            coalescer.flush().await
        });
        assert_eq!(flushing.await.unwrap().unwrap_err().kind(), ErrorKind::BrokenPipe);
    }
}
