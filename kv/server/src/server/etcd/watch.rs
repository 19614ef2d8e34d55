//! The methods that need a replica on this store, for `methods`: Watch, and the Lock and Election services.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use prost::Message;
use skerry_etcd::concurrency::ConcurrencyService;
use skerry_etcd::watch::ResponsePart;
use skerry_etcd::{Error, Result};
use skerry_net::admission::{GRPC_HEADER_BYTES, Reservation};

use super::call::{EtcdCall, MessageStream, decode, unary_request};
use super::watch_memory::{RetainedMemory, WatchMemory};

/// Responses that are ready together share a frame of HTTP/2, which costs more than a small response does.
const FRAME_BYTES: usize = 16 << 10;
/// A waiting call keeps its request, and its name again in the keys that it writes and reads.
const REQUEST_COPIES: usize = 4;

pub(super) const WATCH_PATH: &str = "/etcdserverpb.Watch/Watch";
pub(super) const OBSERVE_PATH: &str = "/v3electionpb.Election/Observe";

impl EtcdCall {
    /// A large response spans several items, each of which ends after an event.
    pub(super) fn watch(self, requests: MessageStream) -> MessageStream {
        let requests = requests.map(|request| decode(request?)).boxed();
        let memory = self.watch_memory();
        let parts = self.service.watches.open_in_parts(self.tenant, memory.clone(), requests);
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
    pub(super) fn serve_concurrency_method<Q, A, F>(
        self,
        requests: MessageStream,
        method: fn(ConcurrencyService, Q) -> F,
    ) -> MessageStream
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Future<Output = Result<A>> + Send + 'static,
    {
        Box::pin(stream::once(async move {
            let (request, _retained) = self.retain(unary_request(requests).await?)?;
            let response = method(self.concurrency(self.watch_memory()), request).await?;
            Ok(self.reserve_and_encode(&response).await)
        }))
    }

    pub(super) fn observe(self, requests: MessageStream) -> MessageStream {
        let opening = unary_request(requests).map(move |request| {
            let (request, retained) = self.retain(request?)?;
            let memory = self.watch_memory();
            let leaders = self.concurrency(memory.clone()).observe(request);
            Ok(leaders.and_then(move |leader| {
                let _held_by_the_stream = &retained;
                // The response must not wait for memory of which its own call holds a part.
                drop(memory.take_events());
                let call = self.clone();
                async move { Ok(call.reserve_and_encode(&leader).await) }
            }))
        });
        Box::pin(opening.try_flatten_stream())
    }

    /// Decodes a copy of a request that may wait for days, and so frees the memory in which it has arrived.
    fn retain<Q: Message + Default>(&self, request: Bytes) -> Result<(Q, RetainedMemory)> {
        let mut retained = RetainedMemory::new(&self.admitted, &self.service.retained_budget);
        if !retained.try_resize(REQUEST_COPIES * request.len()) {
            return Err(Error::TOO_MANY_REQUESTS);
        }
        Ok((decode(Bytes::copy_from_slice(&request))?, retained))
    }

    fn watch_memory(&self) -> Arc<WatchMemory> {
        WatchMemory::new(self.admitted.clone(), &self.service.retained_budget)
    }

    fn concurrency(&self, memory: Arc<WatchMemory>) -> ConcurrencyService {
        let service = self.service.clone();
        let tenant = self.tenant;
        ConcurrencyService {
            etcd: service.etcd.clone(),
            watches: service.watches.clone(),
            tenant,
            new_allowance: Arc::new(move || service.response_memory(tenant).allowance()),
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
    /// Encodes `first`, and the parts that are ready after it.
    async fn frame(&mut self, first: ResponsePart) -> Bytes {
        let mut bytes = Vec::new();
        self.append(&mut bytes, first);

        // A large part brings its memory. A small one waits now: a later part that is not ready may hold memory, and
        // then this frame must not wait for any.
        let mut memory = self.memory.take_events().resize(bytes.len()).await;
        let mut further: Vec<Reservation> = Vec::new();
        while bytes.len() < FRAME_BYTES && memory.try_resize(2 * FRAME_BYTES) {
            match self.parts.next().now_or_never().flatten() {
                Some(Ok(part)) => {
                    self.append(&mut bytes, part);
                    further
                        .extend(Some(self.memory.take_events()).filter(|taken| taken.bytes() > 0));
                }
                Some(error) => {
                    self.parts = stream::iter([error]).boxed();
                    break;
                }
                None => break,
            }
        }

        bytes.shrink_to_fit();
        let covered = further.iter().map(Reservation::bytes).sum();
        let _shrunk = memory.try_resize(bytes.len().saturating_sub(covered));
        self.memory.call.track_outgoing(bytes, (memory, further))
    }

    fn append(
        &mut self,
        bytes: &mut Vec<u8>,
        ResponsePart { response, remaining_bytes }: ResponsePart,
    ) {
        let length = response.encoded_len();
        bytes.reserve(GRPC_HEADER_BYTES + length);
        if !self.is_inside_message {
            bytes.put_u8(0);
            bytes
                .put_u32((length + remaining_bytes).try_into().expect("a response is below 2 GiB"));
        }
        response.encode_raw(bytes);
        self.is_inside_message = remaining_bytes > 0;
    }
}
