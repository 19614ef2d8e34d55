//! Keeps responses reserved until they are sent.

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
        self.admission.watches.slow_readers.reclaim(1, &|group| {
            group == self.client.resource_group || matches!(group, ResourceGroup::Connection(_))
        });
    }

    /// Returns an empty reservation for a response.
    pub fn response_memory(&self) -> Reservation {
        let budget = match self.stream_budget.get() {
            Some(streams) => &streams.responses,
            None => &self.admission.responses,
        };
        budget.empty_reservation(self.client.resource_group)
    }

    /// Reserves a buffer for responses, or refuses a call that has not begun. `what` names the buffer.
    pub fn reserve(&self, bytes: usize, what: &str) -> Result<Reservation, Status> {
        let mut memory = self.response_memory();
        if memory.try_resize(bytes) { Ok(memory) } else { Err(self.admission.refusal(what)) }
    }

    /// Returns bytes for the connection, which keep `memory` until they are sent.
    pub fn track_outgoing(
        self: &Arc<Self>,
        bytes: impl Into<Bytes>,
        memory: impl Send + 'static,
    ) -> Bytes {
        let bytes = bytes.into();
        let tracked = self
            .stream_budget
            .get()
            .map(|streams| streams.slow_readers.track(self.client.clone(), bytes.len()));
        attach_guard(
            bytes,
            (memory, tracked, self.clone(), self.client.connection.unsent.lock().clone()),
        )
    }

    /// Reserves each piece of a response; `memory` is what the first one has already. A piece for which there is no
    /// memory is dropped, and fails the call.
    pub fn track_response(
        self: Arc<Self>,
        response: Response<Body>,
        memory: Reservation,
    ) -> Response<Body> {
        let kind = response.headers().get("content-type");
        let is_grpc = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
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

struct AccountedBody {
    call: Arc<AdmittedCall>,
    inner: Body,
    is_grpc: bool,
    first: Option<Reservation>,
    /// tonic keeps the buffer of a stream's largest message.
    largest: Option<Arc<Reservation>>,
}

impl AccountedBody {
    fn reserve(&mut self, bytes: Bytes) -> Result<Frame<Bytes>, Status> {
        let mut memory = match self.first.take() {
            Some(_) if bytes.len() <= UNACCOUNTED_BYTES_MAX => {
                return Ok(Frame::data(self.call.track_outgoing(bytes, ())));
            }
            first => first.unwrap_or_else(|| self.call.response_memory()),
        };
        if !memory.try_resize(bytes.len()) {
            self.inner = Body::empty();
            let status = self
                .call
                .admission
                .exhausted_error(&format!("a response of {} bytes", bytes.len()));
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers)?;
            return if self.is_grpc { Ok(Frame::trailers(trailers)) } else { Err(status) };
        }
        let memory = Arc::new(memory);
        self.largest =
            self.largest.take().into_iter().chain([memory.clone()]).max_by_key(|it| it.bytes());
        Ok(Frame::data(self.call.track_outgoing(bytes, memory)))
    }
}

impl hyper::body::Body for AccountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(task));
        Poll::Ready(
            frame.map(|frame| frame?.into_data().map_or_else(Ok, |bytes| self.reserve(bytes))),
        )
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
