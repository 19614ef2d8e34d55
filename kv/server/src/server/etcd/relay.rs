//! Relays a call that needs a replica, such as a watch, from a store without one to the tenant's leader.
//!
//! Messages are not decoded, and responses flow only as fast as the client reads them. The streams of one tenant from
//! one client host share connections. The connection window is large enough that a stalled client delays no other.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Request};
use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use prost::encoding::{WireType, decode_key, decode_varint};
use skerry_base::time::{Clock as _, SystemClock};
use skerry_etcd::{Error, Result, TenantId};
use skerry_net::admission::{GRPC_HEADER_BYTES, ReceivedMessage};
use skerry_net::pool::{ConnectionPool, Pooled};
use skerry_net::proxy::{ProxyError, ResponseChunks};
use skerry_proto::method::EtcdMethod;
use skerry_proto::types::StoreId;
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::transport::Endpoint;

use super::auth::CREDENTIALS_HEADER;
use super::call::{EtcdCall, REQUIRE_LEADER_HEADER};
use super::messages::MessageStream;
use super::watch_memory::RetainedMemory;
use super::{from_status, to_status};

/// The header that carries the tenant id of a relayed call.
pub(super) const TENANT_HEADER: &str = "skerry-etcd-tenant";
/// The limit on streams per connection. The streams of one Kubernetes control plane fit on one connection.
const STREAMS_MAX: u32 = 64;
/// The HTTP/2 window of a stream: how far the leader may send ahead of what the client has read.
const STREAM_WINDOW_BYTES: u32 = 32 << 10;
/// The window of a snapshot, and of a watch whose leader is distant. A window is renewed when half of it is used, so
/// this allows at least 1 MiB per round trip.
const LARGE_WINDOW_BYTES: u32 = 2 << 20;
/// A leader counts as distant if it takes this long to accept a call.
const DISTANT_LATENCY: Duration = Duration::from_millis(2);
/// A large watch response is passed on in parts, each of which ends with the first event beyond this size.
const WATCH_PART_BYTES: usize = 128 << 10;
/// The maximum size of a protobuf field's key and length.
const FIELD_HEAD_BYTES_MAX: usize = 15;
/// How often the leader is pinged. A hung leader is otherwise indistinguishable from a quiet watch. If a ping gets no
/// response, the streams end, and their clients resume them at the new leader.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(2);
/// A relay mostly receives, and pings only while nothing arrives. So its pings need little allowance for queued data.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The relay connections, by tenant, client address, destination store and stream window.
pub(super) type RelayPool = ConnectionPool<(TenantId, IpAddr, StoreId, u32)>;

/// Returns the pool for stores that accept `streams_max` streams on a connection.
pub(super) fn new_pool(streams_max: u32) -> RelayPool {
    ConnectionPool::for_streams(streams_max.min(STREAMS_MAX) as usize)
}

/// A call that the leader has accepted. The client's requests are attached only afterwards, so that failed attempts to
/// open the call consume none of them.
pub(super) struct Relay {
    requests: oneshot::Sender<MessageStream>,
    responses: RelayedResponses,
}

impl EtcdCall {
    /// Opens the call at the leader, retrying until the request timeout. Returns `None` if this store has a replica, or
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

    /// Builds the HTTP request that relays this call to `leader`.
    pub(super) fn relayed_request(
        &self,
        leader: StoreId,
        method: EtcdMethod,
        body: Body,
    ) -> Request<Body> {
        let stores = &self.service.leaders.stores;
        let request = Request::post(method.descriptor().path)
            .header(CONTENT_TYPE, GRPC_CONTENT_TYPE)
            .header(CREDENTIALS_HEADER, self.encoded_credentials())
            .header(TENANT_HEADER, self.tenant.0);
        let mut request = request.body(body).expect("a method's path is a valid URI");

        let (receiver_metadata, _, ()) = stores.request(leader, ()).into_parts();
        request.headers_mut().extend(receiver_metadata.into_headers());
        if self.requires_leader {
            request.headers_mut().insert(REQUIRE_LEADER_HEADER, HeaderValue::from_static("true"));
        }
        request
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
        relay.responses._window = Some(memory);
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
        let settings = |endpoint: Endpoint| {
            endpoint
                .http2_keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_TIMEOUT)
                .initial_stream_window_size(window_bytes)
                // Stalled streams can fill the connection's window only halfway.
                .initial_connection_window_size(2 * STREAMS_MAX * window_bytes)
        };
        let address = stores.address(leader).await.or(Err(Error::REFUSED))?;
        let key = (self.tenant, self.session.ip, leader, window_bytes);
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

        let request = self.relayed_request(leader, method, body);
        let chunks = match ResponseChunks::open(channel.connection().clone(), request).await {
            Ok(chunks) => chunks,
            Err(ProxyError::Upstream(status)) => return Err(from_status(status)),
            // No message has been sent yet, so another attempt is safe.
            Err(_) => return Err(Error::REFUSED),
        };

        Ok(Relay {
            requests,
            responses: RelayedResponses {
                call: self.clone(),
                chunks,
                buffer: BytesMut::new(),
                is_watch: method == EtcdMethod::Watch,
                remaining_bytes: 0,
                _channel: channel,
                _window: None,
            },
        })
    }
}

impl Relay {
    /// Sends the client's requests to the leader, and returns the leader's responses.
    pub(super) fn serve(self, requests: MessageStream) -> MessageStream {
        // If the stream has already broken, the response stream reports the error.
        let _ = self.requests.send(requests);
        Box::pin(stream::try_unfold(self.responses, RelayedResponses::next))
    }
}

/// Reassembles the leader's bytes into messages, and reserves memory for each.
struct RelayedResponses {
    call: EtcdCall,
    chunks: ResponseChunks,
    /// The bytes that have been received but not yet passed on.
    buffer: BytesMut,
    is_watch: bool,
    /// The bytes of the current message that have not been passed on yet, or 0 between messages.
    remaining_bytes: usize,
    _channel: Arc<Pooled>,
    /// The memory for a window of [`LARGE_WINDOW_BYTES`].
    _window: Option<RetainedMemory>,
}

impl RelayedResponses {
    /// Returns the next message, or the next part of a large watch response, in the form that `try_unfold` expects.
    async fn next(mut self) -> Result<Option<(Bytes, RelayedResponses)>> {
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
        if self.is_watch && self.remaining_bytes > WATCH_PART_BYTES {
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
        Ok(Some((self.call.admitted.track_outgoing(message, memory), self)))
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
            let Some(bytes) = self.chunks.next_chunk().await.map_err(stream_error)? else { break };
            self.buffer.extend_from_slice(&bytes);
        }
        Ok(())
    }
}

/// Returns the error for a client whose call has failed after the leader accepted it.
pub(super) fn stream_error(error: ProxyError) -> Error {
    match error {
        ProxyError::Upstream(status) => from_status(status),
        ProxyError::NotSent { .. } | ProxyError::OutcomeUnknown => Error::TIMEOUT,
    }
}
