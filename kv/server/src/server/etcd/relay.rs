//! Passes a call that needs a replica, such as a watch, from a store without one to the tenant's leader.
//!
//! Messages go on undecoded, and come back as fast as the client reads them. The streams of one tenant from one host
//! share connections, whose windows are large enough that a client that does not read holds up no other.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Request};
use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use prost::encoding::{WireType, decode_key, decode_varint};
use skerry_etcd::{Error, Result, TenantId};
use skerry_net::admission::{GRPC_HEADER_BYTES, ReceivedMessage};
use skerry_net::pool::{ConnectionPool, Pooled};
use skerry_net::proxy::{ProxyError, ResponseChunks};
use skerry_proto::types::StoreId;
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::transport::Endpoint;

use super::call::{EtcdCall, MessageStream, REQUIRE_LEADER_HEADER};
use super::watch::WATCH_PATH;
use super::{from_status, to_status};

/// Has the id of the tenant that a relayed call is for.
pub(super) const TENANT_HEADER: &str = "skerry-etcd-tenant";
/// The streams of one control plane fit one connection.
const STREAMS_MAX: u32 = 64;
/// What the leader may send ahead of the clients' reading: for a stream, and for a connection.
const STREAM_WINDOW_BYTES: u32 = 32 << 10;
const WINDOW_BYTES: u32 = 2 * STREAMS_MAX * STREAM_WINDOW_BYTES;
/// A large watch response is passed on in parts, each of which ends with the first event beyond this size.
const WATCH_PART_BYTES: usize = 128 << 10;
/// The longest tag and length of a field.
const FIELD_HEAD_BYTES_MAX: usize = 15;
/// A leader that hangs sends nothing, just like a quiet watch. Without a response to a ping its streams end, and their
/// clients resume them at its successor.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The connections of each tenant and host to each store.
pub(super) type RelayPool = ConnectionPool<(TenantId, IpAddr, StoreId)>;

/// Returns the pool for stores that accept `streams_max` streams on a connection.
pub(super) fn new_pool(streams_max: u32) -> RelayPool {
    ConnectionPool::for_streams(streams_max.min(STREAMS_MAX) as usize)
}

/// A call that the leader has accepted. It has got no request yet, so the attempts before it have used up none.
pub(super) struct Relay {
    requests: oneshot::Sender<MessageStream>,
    responses: RelayedResponses,
}

impl EtcdCall {
    /// Returns `None` if there is a replica here after all: that of a new tenant may come in a moment.
    pub(super) async fn relay(&self, path: &str) -> Result<Option<Relay>> {
        let host = &self.service.host;
        let leaders = &self.service.leaders;
        let attempts = async {
            while host.replicas.status(self.tenant).is_none() {
                if self.session.is_relayed {
                    return Err(Error::REFUSED);
                }
                if let Some(leader) = leaders.leader(self.tenant).await {
                    let relay = tokio::select! {
                        relay = self.open_relay(leader, path) => relay,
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

    /// Returns the request with which `leader` serves this call.
    pub(super) fn relayed_request(&self, leader: StoreId, path: &str, body: Body) -> Request<Body> {
        let stores = &self.service.leaders.stores;
        let request = Request::post(path)
            .header(CONTENT_TYPE, GRPC_CONTENT_TYPE)
            .header(TENANT_HEADER, self.tenant.0);
        let mut request = request.body(body).expect("the path is that of a method");
        request.headers_mut().extend(stores.request(leader, ()).into_parts().0.into_headers());
        if self.requires_leader {
            request.headers_mut().insert(REQUIRE_LEADER_HEADER, HeaderValue::from_static("true"));
        }
        request
    }

    async fn open_relay(&self, leader: StoreId, path: &str) -> Result<Relay> {
        let stores = &self.service.leaders.stores;
        let settings = |endpoint: Endpoint| {
            endpoint
                .http2_keep_alive_interval(PING_INTERVAL)
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(WINDOW_BYTES)
        };
        let address = stores.address(leader).await.or(Err(Error::REFUSED))?;
        let key = (self.tenant, self.session.ip, leader);
        let connect = |address: &str| stores.dial_address(address, settings);
        let channel =
            self.service.relays.get_or_connect(&key, &address, connect).or(Err(Error::REFUSED))?;

        let (requests, later) = oneshot::channel::<MessageStream>();
        let messages = later.map(stream::iter).flatten_stream().flatten().map_err(to_status);
        let framed = messages
            .map_ok(|bytes| stream::iter(ReceivedMessage { bytes, decoded_bytes: 0 }.framed()));
        let body = Body::new(axum::body::Body::from_stream(framed.try_flatten()));
        let request = self.relayed_request(leader, path, body);
        let chunks = match ResponseChunks::open(channel.connection().clone(), request).await {
            Ok(chunks) => chunks,
            Err(ProxyError::Upstream(status)) => return Err(from_status(status)),
            // No message has been sent yet, so another attempt is safe.
            Err(_) => return Err(Error::REFUSED),
        };
        let call = self.clone();
        Ok(Relay {
            requests,
            responses: RelayedResponses {
                call,
                chunks,
                buffer: BytesMut::new(),
                is_watch: path == WATCH_PATH,
                remaining_bytes: 0,
                _channel: channel,
            },
        })
    }
}

impl Relay {
    pub(super) fn serve(self, requests: MessageStream) -> MessageStream {
        // If the stream has broken, the responses say so.
        let _ = self.requests.send(requests);
        Box::pin(stream::try_unfold(self.responses, RelayedResponses::next))
    }
}

struct RelayedResponses {
    call: EtcdCall,
    chunks: ResponseChunks,
    buffer: BytesMut,
    is_watch: bool,
    /// What is missing of a watch response whose first parts were passed on.
    remaining_bytes: usize,
    _channel: Arc<Pooled>,
}

impl RelayedResponses {
    async fn next(mut self) -> Result<Option<(Bytes, RelayedResponses)>> {
        let mut length = 0;
        if self.remaining_bytes == 0 {
            self.fill(GRPC_HEADER_BYTES).await?;
            let Some(&[_, announced @ ..]) = self.buffer.first_chunk::<GRPC_HEADER_BYTES>() else {
                return Ok(None);
            };
            length = GRPC_HEADER_BYTES;
            self.remaining_bytes = GRPC_HEADER_BYTES + u32::from_be_bytes(announced) as usize;
        }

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
        // A copy of the rest, so that an idle stream keeps no large buffer.
        let rest = BytesMut::from(self.buffer.get(length..).ok_or(Error::TIMEOUT)?);
        let message = std::mem::replace(&mut self.buffer, rest).split_to(length);
        Ok(Some((self.call.admitted.track_outgoing(message, memory), self)))
    }

    /// Returns where the field ends that begins at `offset` in the buffer. It reads only the field's head.
    async fn end_of_field(&mut self, offset: usize) -> Result<usize> {
        self.fill(self.remaining_bytes.min(offset + FIELD_HEAD_BYTES_MAX)).await?;
        let mut rest = self.buffer.get(offset..).ok_or(Error::TIMEOUT)?;
        let (_, wire_type) = decode_key(&mut rest).or(Err(Error::CORRUPT))?;
        let number = decode_varint(&mut rest).or(Err(Error::CORRUPT))?;
        let content = if wire_type == WireType::LengthDelimited { number as usize } else { 0 };
        Ok((self.buffer.len() - rest.len()).saturating_add(content))
    }

    /// Reads until the buffer has `length` bytes, or the call has ended well.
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
