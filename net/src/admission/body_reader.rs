//! Reads the body of a request, and reports to the connection's [`backlog`](super::backlog) what it has consumed and
//! whether it is busy. Every admitted request is read this way.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use hyper::body::Body as _;
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

use super::AdmissionClient;
use super::backlog::{BusySince, SMALL_FRAME_BYTES};

/// Reads the body of one request.
pub(super) struct BodyReader {
    body: Body,
    /// The result of the first read, if it was ready when the call began and has not been returned yet.
    first: Option<Result<Option<Bytes>, Status>>,
    /// `None` if the first read reached the end of the body, as it does for most calls.
    state: Option<Arc<ReaderState>>,
}

/// Tracks whether a reader is busy. It serves as the body's waker, so a reader counts as busy from the moment it is
/// woken, even if its handler never polls it again.
struct ReaderState {
    client: Arc<AdmissionClient>,
    /// `None` while the reader waits for a frame.
    busy_since: Mutex<Option<BusySince>>,
    waker: AtomicWaker,
}

impl BodyReader {
    pub(super) fn new(client: &Arc<AdmissionClient>, mut body: Body) -> BodyReader {
        let first = match poll_content(client, &mut body, Waker::noop()) {
            Poll::Ready(first) => Some(first),
            Poll::Pending => None,
        };
        if body.is_end_stream() {
            return BodyReader { body, first, state: None };
        }

        let state = ReaderState {
            client: client.clone(),
            busy_since: Mutex::default(),
            waker: AtomicWaker::new(),
        };
        state.set_busy(true);
        BodyReader { body, first, state: Some(Arc::new(state)) }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.first.is_none() && self.body.is_end_stream()
    }

    /// Returns the content of the next frame, or `None` at the end of the body.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if let Some(first) = self.first.take() {
            return first;
        }
        let Some(state) = &self.state else { return Ok(None) };

        let waker = Waker::from(state.clone());
        let content = poll_fn(|context| {
            state.waker.register(context.waker());
            let content = poll_content(&state.client, &mut self.body, &waker);
            if content.is_ready() {
                return content;
            }

            // A frame may have arrived since the poll above, while the reader was still marked as busy. Poll again
            // after clearing the mark, so that the frame is not missed.
            state.set_busy(false);
            poll_content(&state.client, &mut self.body, &waker)
        })
        .await;

        state.set_busy(true);
        content
    }
}

/// Polls `body` for the content of its next frame, and records that frame as consumed.
fn poll_content(
    client: &AdmissionClient,
    body: &mut Body,
    waker: &Waker,
) -> Poll<Result<Option<Bytes>, Status>> {
    let frame = ready!(Pin::new(body).poll_frame(&mut Context::from_waker(waker))).transpose()?;
    let Some(frame) = frame else { return Poll::Ready(Ok(None)) };
    let mut bytes = frame.into_data().unwrap_or_default();
    client.connection.readers.lock().record_consumed(bytes.len());

    if bytes.len() <= SMALL_FRAME_BYTES {
        // Unlike a slice, a copy does not keep the whole read buffer alive.
        bytes = Bytes::copy_from_slice(&bytes);
    }
    Poll::Ready(Ok(Some(bytes)))
}

impl ReaderState {
    fn set_busy(&self, is_busy: bool) {
        let mut busy_since = self.busy_since.lock();
        if busy_since.is_some() == is_busy {
            return;
        }

        let mut readers = self.client.connection.readers.lock();
        match busy_since.take() {
            Some(since) => readers.remove_busy(since),
            None => *busy_since = Some(readers.add_busy()),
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
