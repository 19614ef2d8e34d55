//! Reserves memory for responses, and holds it until they are sent.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use hyper::{HeaderMap, Response};
use skerry_base::budget::Reclaimer as _;
use tonic::Status;
use tonic::body::Body;

use super::{AdmittedCall, Reservation, ResourceGroup, UNACCOUNTED_BYTES_MAX, attach_guard};

impl AdmittedCall {
    /// Makes the call's further responses count against the budget of watches.
    pub fn mark_as_watch(&self) {
        self.stream_budget.get_or_init(|| self.admission.watches.clone());
    }

    /// Makes the call's further responses count against the budget of lease keep-alives.
    pub fn mark_as_keep_alive(&self) {
        self.stream_budget.get_or_init(|| self.admission.keep_alives.clone());
    }

    /// Closes the connection whose watch response is most overdue, if any is. It spares other certificates and tenants.
    pub fn disconnect_slowest_watch(&self) {
        // Asking for a single byte stops after the first connection.
        self.admission.watches.slow_readers.reclaim(1, &|group| {
            group == self.client.holder.group || matches!(group, ResourceGroup::Connection(_))
        });
    }

    /// Returns an empty reservation for a response.
    pub fn response_memory(&self) -> Reservation {
        let budget = match self.stream_budget.get() {
            Some(streams) => &streams.responses,
            None => &self.admission.responses,
        };
        budget.empty_reservation(self.client.holder.clone())
    }

    /// Reserves a buffer for responses, or refuses a call that has not begun. `purpose` names the buffer in the error.
    pub fn reserve(&self, bytes: usize, purpose: &str) -> Result<Reservation, Status> {
        let mut memory = self.response_memory();
        if memory.resize_or_reclaim(bytes) {
            Ok(memory)
        } else {
            Err(self.admission.refusal(purpose))
        }
    }

    /// Wraps the bytes of a response so that they hold `memory`, and count as unsent, until the connection drops them.
    pub fn track_outgoing(
        self: &Arc<Self>,
        bytes: impl Into<Bytes>,
        memory: impl Send + 'static,
    ) -> Bytes {
        let bytes = bytes.into();
        let stream_guard = self
            .stream_budget
            .get()
            .map(|streams| streams.slow_readers.track(self.client.clone(), bytes.len()));
        let unsent = self.client.connection.unsent.lock();
        attach_guard(bytes, (memory, stream_guard, self.clone(), unsent.clone()))
    }

    /// Reserves memory for each chunk of a response. `memory` is already reserved for the first chunk. A chunk for
    /// which there is no memory is dropped, and fails the call.
    pub fn track_response(
        self: Arc<Self>,
        response: Response<Body>,
        memory: Reservation,
    ) -> Response<Body> {
        let content_type = response.headers().get("content-type");
        let is_grpc =
            content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));

        response.map(|inner| {
            Body::new(AccountedBody {
                call: self,
                inner,
                is_grpc,
                first: Some(memory),
                largest: None,
            })
        })
    }
}

/// A response body that attaches a reservation to each of its chunks.
struct AccountedBody {
    call: Arc<AdmittedCall>,
    inner: Body,
    is_grpc: bool,
    /// The reservation for the first chunk, until that chunk is produced.
    first: Option<Reservation>,
    /// The largest reservation so far. It is held because tonic keeps the buffer of a stream's largest message.
    largest: Option<Arc<Reservation>>,
}

impl AccountedBody {
    /// Returns the frame for a chunk. If there is no memory for it, ends the response with an error instead.
    fn reserve(&mut self, bytes: Bytes) -> Result<Frame<Bytes>, Status> {
        let mut memory = match self.first.take() {
            // The call's own reservation covers a small first chunk.
            Some(_) if bytes.len() <= UNACCOUNTED_BYTES_MAX => {
                return Ok(Frame::data(self.call.track_outgoing(bytes, ())));
            }
            Some(memory) => memory,
            None => self.call.response_memory(),
        };

        if !memory.resize_or_reclaim(bytes.len()) {
            self.inner = Body::empty();
            let purpose = format!("a response of {} bytes", bytes.len());
            let status = self.call.admission.exhausted_error(&purpose);
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers)?;
            return if self.is_grpc { Ok(Frame::trailers(trailers)) } else { Err(status) };
        }

        let memory = Arc::new(memory);
        if self.largest.as_ref().is_none_or(|largest| largest.bytes() <= memory.bytes()) {
            self.largest = Some(memory.clone());
        }
        Ok(Frame::data(self.call.track_outgoing(bytes, memory)))
    }
}

impl hyper::body::Body for AccountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        Poll::Ready(frame.map(|frame| match frame?.into_data() {
            Ok(bytes) => self.reserve(bytes),
            Err(trailers) => Ok(trailers),
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
