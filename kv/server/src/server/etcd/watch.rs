//! Serves the methods that need a replica on this store: Watch, and the Lock and Election services.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use prost::Message;
use skerry_etcd::concurrency::ConcurrencyService;
use skerry_etcd::watch::ResponsePart;
use skerry_etcd::{Error, Result};
use skerry_net::admission::{GRPC_HEADER_BYTES, Reservation};

use super::call::EtcdCall;
use super::memory::allowance;
use super::messages::{MessageStream, decode, unary_request};
use super::watch_memory::{RetainedMemory, WatchMemory};

/// Ready responses are batched up to this size, because an HTTP/2 frame costs more than a small response.
const FRAME_BYTES: usize = 16 << 10;

impl EtcdCall {
    /// Serves Watch. A large response spans several stream items, each of which ends after an event.
    pub(super) fn watch(self, requests: MessageStream) -> MessageStream {
        let requests = requests.map(|request| decode(request?)).boxed();
        let memory = self.watch_memory();
        let parts = self.service.watches.open_in_parts(
            self.tenant,
            &self.credentials,
            memory.clone(),
            requests,
        );
        let framer = Framer { parts, memory, is_inside_message: false };

        Box::pin(stream::try_unfold(framer, |mut framer| async {
            let framing = match framer.parts.try_next().await? {
                // Boxed, so that an idle stream needs no space for it.
                Some(first) => Box::pin(framer.frame(first)),
                None => return Ok(None),
            };
            Ok(Some((framing.await, framer)))
        }))
    }

    /// Serves a method of Lock or Election that has one response.
    pub(super) fn serve_concurrency_method<Req, Resp, F>(
        self,
        requests: MessageStream,
        method: fn(ConcurrencyService, Req) -> F,
    ) -> MessageStream
    where
        Req: Message + Default + 'static,
        Resp: Message + 'static,
        F: Future<Output = Result<Resp>> + Send + 'static,
    {
        Box::pin(stream::once(async move {
            let (request, _retained) = self.retain(unary_request(requests).await?)?;
            let response = method(self.concurrency(self.watch_memory()), request).await?;
            Ok(self.reserve_and_encode(&response).await)
        }))
    }

    /// Serves Observe, which streams the successive leaders of an election.
    pub(super) fn observe(self, requests: MessageStream) -> MessageStream {
        let opening = unary_request(requests).map(move |request| {
            let (request, retained) = self.retain(request?)?;
            let memory = self.watch_memory();
            let leaders = self.concurrency(memory.clone()).observe(request);

            Ok(leaders.and_then(move |leader| {
                // Capture the reservation, so that it lasts as long as the stream.
                let _retained = &retained;
                // Release the events first, so that the response does not wait for its own call's memory.
                drop(memory.take_events());
                let call = self.clone();
                async move { Ok(call.reserve_and_encode(&leader).await) }
            }))
        });
        Box::pin(opening.try_flatten_stream())
    }

    /// Decodes a request that may wait for days. The request is copied into retained memory, which frees the buffer in
    /// which it arrived.
    fn retain<Req: Message + Default>(&self, request: Bytes) -> Result<(Req, RetainedMemory)> {
        let mut retained = RetainedMemory::new(&self.admitted, &self.service.retained_budget);
        // The call keeps the request, and copies of the lock's name in the keys that it writes and reads.
        if !retained.try_resize(4 * request.len()) {
            return Err(Error::TOO_MANY_REQUESTS);
        }
        Ok((decode(Bytes::copy_from_slice(&request))?, retained))
    }

    fn watch_memory(&self) -> Arc<WatchMemory> {
        WatchMemory::new(self.admitted.clone(), &self.service.retained_budget)
    }

    /// Returns the Lock and Election service for this call's tenant.
    fn concurrency(&self, memory: Arc<WatchMemory>) -> ConcurrencyService {
        let service = self.service.clone();
        let holder = self.admitted.holder().clone();
        ConcurrencyService {
            etcd: service.etcd.clone(),
            watches: service.watches.clone(),
            tenant: self.tenant,
            credentials: self.credentials.clone(),
            new_allowance: Arc::new(move || allowance(&service.response_account(&holder))),
            memory,
        }
    }
}

/// Encodes the responses of a watch stream as gRPC messages.
struct Framer {
    parts: BoxStream<'static, Result<ResponsePart>>,
    memory: Arc<WatchMemory>,
    /// Whether the next part continues a message.
    is_inside_message: bool,
}

impl Framer {
    /// Encodes `first`, and any further parts that are ready, into one frame.
    async fn frame(&mut self, first: ResponsePart) -> Bytes {
        let mut bytes = Vec::new();
        self.append(&mut bytes, first);

        // A large part comes with its own reservation. For a small part, wait for memory now: once a later part has
        // been polled, it may hold memory without being ready, and then this frame must not wait for any.
        let mut memory = self.memory.take_events().resize(bytes.len()).await;
        let mut part_reservations: Vec<Reservation> = Vec::new();
        while bytes.len() < FRAME_BYTES && memory.try_resize(2 * FRAME_BYTES) {
            match self.parts.next().now_or_never().flatten() {
                Some(Ok(part)) => {
                    self.append(&mut bytes, part);
                    let reservation = self.memory.take_events();
                    if reservation.bytes() > 0 {
                        part_reservations.push(reservation);
                    }
                }
                Some(error) => {
                    // Send the parts encoded so far, and report the error at the next poll.
                    self.parts = stream::iter([error]).boxed();
                    break;
                }
                None => break,
            }
        }

        bytes.shrink_to_fit();
        let covered_bytes = part_reservations.iter().map(Reservation::bytes).sum();
        memory.resize_best_effort(bytes.len().saturating_sub(covered_bytes));
        self.memory.call.track_outgoing(bytes, (memory, part_reservations))
    }

    /// Appends a part to `bytes`. The first part of a message is preceded by the gRPC header for the whole message.
    fn append(&mut self, bytes: &mut Vec<u8>, part: ResponsePart) {
        let ResponsePart { response, remaining_bytes } = part;
        let length = response.encoded_len();
        bytes.reserve(GRPC_HEADER_BYTES + length);

        if !self.is_inside_message {
            let message_length =
                u32::try_from(length + remaining_bytes).expect("a response is below 2 GiB");
            bytes.put_u8(0); // The message is not compressed.
            bytes.put_u32(message_length);
        }
        response.encode_raw(bytes);
        self.is_inside_message = remaining_bytes > 0;
    }
}
