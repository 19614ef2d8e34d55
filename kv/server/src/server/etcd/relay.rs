//! Relays a call to the tenant's leader, and passes its responses back undecoded, as fast as the client reads them.
//!
//! * A stream that needs a replica, such as a watch, is relayed by a store without one. The streams of one user from
//!   one client host share connections, whose window is large enough that a stalled client delays no other.
//! * A call with a [large response](super::large_response) is relayed by a store without a replica if it reads, and by
//!   any store but the leader if it writes. It has its own connection, so it delays no watch or other response.

use std::net::IpAddr;
use std::time::Duration;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Request};
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint, message};
use skerry_base::time::{Clock as _, SystemClock};
use skerry_etcd::{Error, Request as Command, Result, TenantId, is_write};
use skerry_net::admission::{GRPC_HEADER_BYTES, ReceivedMessage};
use skerry_net::pool::ConnectionPool;
use skerry_net::proxy::{ProxyError, ResponseChunks};
use skerry_proto::etcdserverpb::ResponseHeader;
use skerry_proto::method::EtcdMethod;
use skerry_proto::types::StoreId;
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::transport::{Channel, Endpoint};

use super::auth::CREDENTIALS_HEADER;
use super::call::{EtcdCall, REQUIRE_LEADER_HEADER};
use super::messages::{MessageStream, grpc_header, single_message};
use super::watch_memory::RetainedMemory;
use super::{from_status, to_status};

/// The header that carries the tenant id of a relayed call.
pub(super) const TENANT_HEADER: &str = "skerry-etcd-tenant";
/// The header that identifies the user whose share a relayed call uses.
pub(super) const USER_HEADER: &str = "skerry-etcd-user";
/// The limit on streams per connection. The streams of one Kubernetes control plane fit on one connection.
pub(super) const STREAMS_MAX: u32 = 64;
/// The HTTP/2 window of a stream: how far the leader may send ahead of what the client has read.
const STREAM_WINDOW_BYTES: u32 = 32 << 10;
/// The window of a snapshot, and of a watch whose leader is distant. A window is renewed when half of it is used, so
/// this allows at least 1 MiB per round trip.
const LARGE_WINDOW_BYTES: u32 = 2 << 20;
/// The window of a call with a large response.
const RESPONSE_WINDOW_BYTES: u32 = 512 << 10;
/// A leader counts as distant if it takes this long to accept a call.
const DISTANT_LATENCY: Duration = Duration::from_millis(2);
/// A large watch response is passed on in parts, each of which ends with the first event beyond this size.
const WATCH_PART_BYTES: usize = 128 << 10;
/// The maximum size of a protobuf field's key and length.
const FIELD_HEAD_BYTES_MAX: usize = 15;
/// The field number of the header with which every etcd response begins.
const HEADER_TAG: u32 = 1;
/// How often the leader is pinged. A hung leader is otherwise indistinguishable from a quiet watch. If a ping gets no
/// response, the streams end, and their clients resume them at the new leader.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// A relay mostly receives, and pings only while nothing arrives. So its pings need little allowance for queued data.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The relay connections, by tenant, user, client address, destination store and stream window.
pub(super) type RelayPool = ConnectionPool<(TenantId, u64, IpAddr, StoreId, u32)>;

/// A call that the leader has accepted. The client's requests are attached only afterwards, so that failed attempts to
/// open the call consume none of them.
pub(super) struct Relay {
    requests: oneshot::Sender<MessageStream>,
    responses: RelayedResponses,
}

impl EtcdCall {
    /// Opens a stream at the leader, retrying until the request timeout. Returns `None` if this store has a replica, or
    /// gets one meanwhile, as can happen for a new tenant.
    pub(super) async fn relay(&self, method: EtcdMethod) -> Result<Option<Relay>> {
        let host = &self.service.host;
        let leaders = &self.service.leaders;
        let attempts = async {
            while host.replicas.status(self.tenant).is_none() {
                if self.session.is_relayed {
                    return Err(Error::REFUSED);
                }

                if let Some(leader) = leaders.leader(self.tenant).await {
                    let relay = tokio::select! {
                        relay = self.open_relay(leader, method) => relay,
                        () = leaders.wait_for_leader_change(self.tenant, leader) => Err(Error::REFUSED),
                    };
                    match relay {
                        Err(error) if error.code == Error::REFUSED.code => {
                            leaders.stores.invalidate(leader)
                        }
                        relay => return relay.map(Some),
                    }
                    leaders.invalidate(self.tenant);
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Ok(None)
        };

        tokio::time::timeout(host.config.request_timeout, attempts)
            .await
            .unwrap_or(Err(Error::NO_LEADER))
    }

    /// Makes one attempt to open the call at `leader`.
    async fn open_relay(&self, leader: StoreId, method: EtcdMethod) -> Result<Relay> {
        let started_at = SystemClock.monotonic();
        let relay = self.open_with_window(leader, method, STREAM_WINDOW_BYTES).await?;
        let is_distant = SystemClock.monotonic().saturating_sub(started_at) >= DISTANT_LATENCY;
        let needs_large_window =
            method == EtcdMethod::Snapshot || (method == EtcdMethod::Watch && is_distant);
        if !needs_large_window {
            return Ok(relay);
        }

        // A client that stops reading leaves a full window here, so a large one must be reserved in advance.
        let budget = &self.service.retained_budget;
        let Some(memory) =
            RetainedMemory::if_spare(&self.admitted, budget, LARGE_WINDOW_BYTES as usize)
        else {
            return Ok(relay);
        };

        // The window of an open stream cannot change. No request was sent yet, so the stream can be replaced.
        drop(relay);
        let mut relay = self.open_with_window(leader, method, LARGE_WINDOW_BYTES).await?;
        relay.responses.guards.push(Box::new(memory));
        Ok(relay)
    }

    /// Opens the call on a connection whose streams have a window of `window_bytes`.
    async fn open_with_window(
        &self,
        leader: StoreId,
        method: EtcdMethod,
        window_bytes: u32,
    ) -> Result<Relay> {
        let stores = &self.service.leaders.stores;
        // Stalled streams can fill the connection's window only halfway.
        let settings = |endpoint| configure(endpoint, window_bytes, 2 * STREAMS_MAX * window_bytes);
        let address = stores.address(leader).await.or(Err(Error::REFUSED))?;
        let key = (self.tenant, self.admitted.holder().user, self.session.ip, leader, window_bytes);
        let connect = |address: &str| stores.dial_address(address, settings);
        let channel =
            self.service.relays.get_or_connect(&key, &address, connect).or(Err(Error::REFUSED))?;

        // The body stays pending until `Relay::serve` supplies the client's requests.
        let (requests, request_receiver) = oneshot::channel::<MessageStream>();
        let messages =
            request_receiver.map(stream::iter).flatten_stream().flatten().map_err(to_status);
        let framed = messages
            .map_ok(|bytes| stream::iter(ReceivedMessage { bytes, decoded_bytes: 0 }.framed()));
        let body = Body::new(axum::body::Body::from_stream(framed.try_flatten()));

        let unit = if method == EtcdMethod::Watch { Unit::WatchPart } else { Unit::Message };
        let mut responses = match self.send(leader, channel.connection(), method, body, unit).await
        {
            Ok(responses) => responses,
            Err(ProxyError::Upstream(status)) => return Err(from_status(status)),
            // No message has been sent yet, so another attempt is safe.
            Err(_) => return Err(Error::REFUSED),
        };
        responses.guards.push(Box::new(channel));
        Ok(Relay { requests, responses })
    }

    /// Makes one attempt to relay a call with a large response. `request` is the encoded form of `command`. Fails with
    /// [`Error::REFUSED`] if a retry is safe.
    pub(super) async fn relay_large(
        &self,
        method: EtcdMethod,
        request: &Bytes,
        command: &Command,
    ) -> Result<MessageStream> {
        let window = self.reserve_buffer(RESPONSE_WINDOW_BYTES as usize).await;
        let leader = self.service.leaders.leader(self.tenant).await.ok_or(Error::REFUSED)?;
        let stores = &self.service.leaders.stores;
        let settings = |endpoint| configure(endpoint, RESPONSE_WINDOW_BYTES, RESPONSE_WINDOW_BYTES);
        let channel = stores.dial(leader, settings).await.ok_or(Error::REFUSED)?;

        let opening = async {
            let body = ReceivedMessage { bytes: request.clone(), decoded_bytes: 0 }.body();
            let sent = self.send(leader, &channel, method, body, Unit::Chunk).await;
            if matches!(sent, Err(ProxyError::NotSent { .. } | ProxyError::OutcomeUnknown)) {
                // The connection has failed, so the leader's address may be stale.
                stores.invalidate(leader);
            }

            let mut responses = sent.map_err(from_proxy_error)?;
            Ok((responses.read_header(command).await?, responses))
        };
        let (start, mut responses) =
            opening.await.map_err(|error| refuse_if_retryable(error, command))?;

        responses.guards.push(Box::new((channel, window)));
        Ok(single_message(start).chain(responses.into_stream()).boxed())
    }

    /// Sends this call to `leader`, and returns once the leader has accepted it.
    async fn send(
        &self,
        leader: StoreId,
        channel: &Channel,
        method: EtcdMethod,
        body: Body,
        unit: Unit,
    ) -> std::result::Result<RelayedResponses, ProxyError> {
        let request = Request::post(method.descriptor().path)
            .header(CONTENT_TYPE, GRPC_CONTENT_TYPE)
            .header(CREDENTIALS_HEADER, self.encoded_credentials())
            .header(TENANT_HEADER, self.tenant.0)
            .header(USER_HEADER, self.admitted.holder().user);
        let mut request = request.body(body).expect("a method's path is a valid URI");

        let (receiver_metadata, _, ()) =
            self.service.leaders.stores.request(leader, ()).into_parts();
        request.headers_mut().extend(receiver_metadata.into_headers());
        if self.requires_leader {
            request.headers_mut().insert(REQUIRE_LEADER_HEADER, HeaderValue::from_static("true"));
        }

        Ok(RelayedResponses {
            call: self.clone(),
            chunks: ResponseChunks::open(channel.clone(), request).await?,
            unit,
            buffer: BytesMut::new(),
            remaining_bytes: 0,
            guards: Vec::new(),
        })
    }
}

/// Sets the pings and the HTTP/2 windows of a connection to a leader.
fn configure(
    endpoint: Endpoint,
    stream_window_bytes: u32,
    connection_window_bytes: u32,
) -> Endpoint {
    endpoint
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .initial_stream_window_size(stream_window_bytes)
        .initial_connection_window_size(connection_window_bytes)
}

impl Relay {
    /// Sends the client's requests to the leader, and returns the leader's responses.
    pub(super) fn serve(self, requests: MessageStream) -> MessageStream {
        // If the stream has already broken, the response stream reports the error.
        let _ = self.requests.send(requests);
        self.responses.into_stream()
    }
}

/// The pieces in which responses are passed on.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    Message,
    /// A message, or a part of a large watch response.
    WatchPart,
    /// The bytes that have arrived, because the message may not fit into memory.
    Chunk,
}

/// Cuts the leader's bytes into pieces, and reserves memory for each.
struct RelayedResponses {
    call: EtcdCall,
    chunks: ResponseChunks,
    unit: Unit,
    /// The bytes that have been received but not yet passed on.
    buffer: BytesMut,
    /// The bytes of the current message that have not been passed on yet, or 0 between messages.
    remaining_bytes: usize,
    /// Keeps the connection open, and the memory for its window reserved.
    guards: Vec<Box<dyn Send>>,
}

impl RelayedResponses {
    fn into_stream(self) -> MessageStream {
        Box::pin(stream::try_unfold(self, |mut responses| async {
            let piece = match responses.unit {
                Unit::Chunk => responses.next_chunk().await?,
                Unit::Message | Unit::WatchPart => responses.next_message().await?,
            };
            Ok(piece.map(|piece| (piece, responses)))
        }))
    }

    /// Returns the first bytes of the response to `command`, with a header that names this store as the member.
    async fn read_header(&mut self, command: &Command) -> Result<Bytes> {
        let mut received = Vec::new();
        while received.len() < RESPONSE_WINDOW_BYTES as usize {
            received.extend_from_slice(&self.read().await?.ok_or(Error::TIMEOUT)?);
            let Some(ResponseStart { mut header, rest_length, rest }) = split_header(&received)
            else {
                continue;
            };
            self.call.service.etcd.on_forwarded_response(self.call.tenant, command, &mut header);

            let mut start = grpc_header(message::encoded_len(HEADER_TAG, &header) + rest_length);
            message::encode(HEADER_TAG, &header, &mut start);
            start.extend_from_slice(rest);
            return Ok(self.call.admitted.track_outgoing(start, ()));
        }
        Err(Error::TIMEOUT)
    }

    async fn next_chunk(&mut self) -> Result<Option<Bytes>> {
        let Some(chunk) = self.read().await? else { return Ok(None) };
        let memory = self.call.admitted.response_memory().resize(chunk.len()).await;
        Ok(Some(self.call.admitted.track_outgoing(chunk, memory)))
    }

    /// Returns the next message, or the next part of a large watch response.
    async fn next_message(&mut self) -> Result<Option<Bytes>> {
        let mut length = 0;
        if self.remaining_bytes == 0 {
            self.fill(GRPC_HEADER_BYTES).await?;
            let Some(&[_, length_prefix @ ..]) = self.buffer.first_chunk::<GRPC_HEADER_BYTES>()
            else {
                return Ok(None);
            };
            length = GRPC_HEADER_BYTES;
            self.remaining_bytes = GRPC_HEADER_BYTES + u32::from_be_bytes(length_prefix) as usize;
        }

        // A large watch response is split between fields, because the gateway converts each part on its own.
        let mut memory = self.call.admitted.response_memory();
        if self.unit == Unit::WatchPart && self.remaining_bytes > WATCH_PART_BYTES {
            memory = memory.resize(WATCH_PART_BYTES).await;
            while length < WATCH_PART_BYTES {
                length = self.end_of_field(length).await?;
            }
        } else {
            length = self.remaining_bytes;
        }
        self.remaining_bytes = self.remaining_bytes.checked_sub(length).ok_or(Error::CORRUPT)?;

        let memory = memory.resize(length).await;
        self.fill(length).await?;

        // Copy the remainder to a new buffer, so that an idle stream does not keep a large allocation.
        let rest = BytesMut::from(self.buffer.get(length..).ok_or(Error::TIMEOUT)?);
        let message = std::mem::replace(&mut self.buffer, rest).split_to(length);
        Ok(Some(self.call.admitted.track_outgoing(message, memory)))
    }

    /// Returns the end of the protobuf field that begins at `offset` in the buffer, without waiting for its content.
    async fn end_of_field(&mut self, offset: usize) -> Result<usize> {
        self.fill(self.remaining_bytes.min(offset + FIELD_HEAD_BYTES_MAX)).await?;
        let mut rest = self.buffer.get(offset..).ok_or(Error::TIMEOUT)?;
        let (_, wire_type) = decode_key(&mut rest).or(Err(Error::CORRUPT))?;
        let number = decode_varint(&mut rest).or(Err(Error::CORRUPT))?;
        let content_bytes =
            if wire_type == WireType::LengthDelimited { number as usize } else { 0 };
        Ok((self.buffer.len() - rest.len()).saturating_add(content_bytes))
    }

    /// Reads until the buffer has `length` bytes, or the call has ended successfully.
    async fn fill(&mut self, length: usize) -> Result<()> {
        while self.buffer.len() < length {
            let Some(bytes) = self.read().await? else { break };
            self.buffer.extend_from_slice(&bytes);
        }
        Ok(())
    }

    /// Reads the next bytes. Returns `None` only if the leader has ended the call without an error.
    async fn read(&mut self) -> Result<Option<Bytes>> {
        self.chunks.next_chunk().await.map_err(from_proxy_error)
    }
}

/// Converts the failure of a call whose request was handed to the connection.
fn from_proxy_error(error: ProxyError) -> Error {
    match error {
        ProxyError::Upstream(status) => from_status(status),
        // No connection was established, so even a write is safe to retry.
        ProxyError::NotSent { .. } => Error::REFUSED,
        ProxyError::OutcomeUnknown => Error::TIMEOUT,
    }
}

/// Replaces a temporary error with [`Error::REFUSED`], which causes a retry, unless `command` may have been written.
fn refuse_if_retryable(error: Error, command: &Command) -> Error {
    let is_temporary = error.code == Error::REFUSED.code;
    let may_be_written = error == Error::TIMEOUT && is_write(command);
    if is_temporary && !may_be_written { Error::REFUSED } else { error }
}

/// The beginning of an etcd response.
struct ResponseStart<'a> {
    header: ResponseHeader,
    /// The total length of the fields after the header.
    rest_length: usize,
    /// The bytes of those fields that have been received so far.
    rest: &'a [u8],
}

/// Parses the beginning of a gRPC message. Returns `None` if etcd's response header is incomplete.
fn split_header(received: &[u8]) -> Option<ResponseStart<'_>> {
    // The length follows the one-byte compression flag.
    let length = received.get(1..GRPC_HEADER_BYTES)?.get_u32() as usize;
    let mut rest = &received[GRPC_HEADER_BYTES..];
    if decode_key(&mut rest).ok()? != (HEADER_TAG, WireType::LengthDelimited) {
        return None;
    }

    let header = ResponseHeader::decode_length_delimited(&mut rest).ok()?;
    let header_length = received.len() - GRPC_HEADER_BYTES - rest.len();
    Some(ResponseStart { header, rest_length: length.checked_sub(header_length)?, rest })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_write_that_never_connected_is_retried() {
        let channel = Endpoint::from_static("http://127.0.0.1:1").connect_lazy();
        let request = Request::new(Body::empty());
        let Err(error) = ResponseChunks::open(channel, request).await else {
            panic!("a closed port accepted the call");
        };

        let write = Command::DeleteRange(Default::default());
        assert_eq!(refuse_if_retryable(from_proxy_error(error), &write), Error::REFUSED);
    }

    #[test]
    fn only_a_read_is_retried_after_an_unknown_outcome() {
        let error = from_proxy_error(ProxyError::OutcomeUnknown);
        let read = Command::Range(Default::default());
        let write = Command::DeleteRange(Default::default());

        assert_eq!(refuse_if_retryable(error.clone(), &read), Error::REFUSED);
        assert_eq!(refuse_if_retryable(error, &write), Error::TIMEOUT);
    }
}
