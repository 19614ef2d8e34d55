//! Relays a call with a large response to the tenant's leader. `large_response` needs this for a read on a store
//! without a replica, and for a write on any store but the leader.
//!
//! The response is passed back undecoded, as fast as the client reads it. Each call has its own connection, so it
//! delays neither watches nor other responses.

use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use prost::encoding::{WireType, decode_key, message};
use skerry_etcd::{Error, Request, Result, is_write};
use skerry_net::admission::{GRPC_HEADER_BYTES, ReceivedMessage, Reservation};
use skerry_net::proxy::{ProxyError, ResponseChunks};
use skerry_proto::etcdserverpb::ResponseHeader;
use skerry_proto::method::EtcdMethod;
use skerry_proto::types::StoreId;
use tonic::transport::{Channel, Endpoint};

use super::call::EtcdCall;
use super::from_status;
use super::messages::{MessageStream, grpc_header, single_message};
use super::relay::{PING_INTERVAL, PING_TIMEOUT, stream_error};

/// The HTTP/2 flow control window: how far the leader may send ahead of what the client has read.
const WINDOW_BYTES: u32 = 512 << 10;
/// The field number of the header with which every etcd response begins.
const HEADER_TAG: u32 = 1;

impl EtcdCall {
    /// Makes one attempt to relay `request`, the encoded form of `command`. Fails with [`Error::REFUSED`] if a retry is
    /// safe.
    pub(super) async fn relay_large(
        &self,
        method: EtcdMethod,
        request: &Bytes,
        command: &Request,
    ) -> Result<MessageStream> {
        let window = self.reserve_buffer(WINDOW_BYTES as usize).await;
        let leader = self.service.leaders.leader(self.tenant).await.ok_or(Error::REFUSED)?;

        let opening = async {
            let mut upstream = self.call_leader(leader, method, request, window).await?;
            Ok((upstream.read_prefix(command).await?, upstream))
        };
        let (prefix, upstream) =
            opening.await.map_err(|error| refuse_if_retryable(error, command))?;
        Ok(single_message(prefix).chain(stream::try_unfold(upstream, Upstream::next)).boxed())
    }

    /// Sends the request on a new connection, and returns once the leader has accepted the call.
    async fn call_leader(
        &self,
        leader: StoreId,
        method: EtcdMethod,
        request: &Bytes,
        window: Reservation,
    ) -> Result<Upstream> {
        let stores = &self.service.leaders.stores;
        let settings = |endpoint: Endpoint| {
            endpoint
                .http2_keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_TIMEOUT)
                .initial_stream_window_size(WINDOW_BYTES)
                .initial_connection_window_size(WINDOW_BYTES)
        };
        let channel = stores.dial(leader, settings).await.ok_or(Error::REFUSED)?;

        let body = ReceivedMessage { bytes: request.clone(), decoded_bytes: 0 }.body();
        let request = self.relayed_request(leader, method, body);
        let chunks = match ResponseChunks::open(channel.clone(), request).await {
            Ok(chunks) => chunks,
            Err(error) => {
                if !matches!(error, ProxyError::Upstream(_)) {
                    // The connection has failed, so the leader's address may be stale.
                    stores.invalidate(leader);
                }
                return Err(open_error(error));
            }
        };
        Ok(Upstream { call: self.clone(), chunks, _channel: channel, _window: window })
    }
}

/// Converts a failure to open the call at the leader.
fn open_error(error: ProxyError) -> Error {
    match error {
        ProxyError::Upstream(status) => from_status(status),
        // No connection was established, so even a write is safe to retry.
        ProxyError::NotSent { .. } => Error::REFUSED,
        ProxyError::OutcomeUnknown => Error::TIMEOUT,
    }
}

/// Replaces a temporary error with [`Error::REFUSED`], which causes a retry, unless `command` may have been written.
fn refuse_if_retryable(error: Error, command: &Request) -> Error {
    let is_temporary = error.code == Error::REFUSED.code;
    let may_be_written = error == Error::TIMEOUT && is_write(command);
    if is_temporary && !may_be_written { Error::REFUSED } else { error }
}

/// The response that is being received from the leader.
struct Upstream {
    call: EtcdCall,
    chunks: ResponseChunks,
    _channel: Channel,
    /// The memory for the data that the connection may buffer.
    _window: Reservation,
}

impl Upstream {
    /// Returns the first bytes of the response, with a header that names this store as the member.
    async fn read_prefix(&mut self, command: &Request) -> Result<Bytes> {
        let mut received = Vec::new();
        while received.len() < WINDOW_BYTES as usize {
            received.extend_from_slice(&self.read_frame().await?.ok_or(Error::TIMEOUT)?);
            let Some(ResponseStart { mut header, rest_length, rest }) = split_header(&received)
            else {
                continue;
            };
            self.call.service.etcd.on_forwarded_response(self.call.tenant, command, &mut header);

            let mut prefix = grpc_header(message::encoded_len(HEADER_TAG, &header) + rest_length);
            message::encode(HEADER_TAG, &header, &mut prefix);
            prefix.extend_from_slice(rest);
            return Ok(self.call.admitted.track_outgoing(prefix, ()));
        }
        Err(Error::TIMEOUT)
    }

    /// Returns the next frame once memory is reserved for it, in the form that `try_unfold` expects.
    async fn next(mut self) -> Result<Option<(Bytes, Upstream)>> {
        let Some(frame) = self.read_frame().await? else { return Ok(None) };
        let memory = self.call.admitted.response_memory().resize(frame.len()).await;
        Ok(Some((self.call.admitted.track_outgoing(frame, memory), self)))
    }

    /// Reads the next frame. Returns `None` only if the leader has ended the call without an error.
    async fn read_frame(&mut self) -> Result<Option<Bytes>> {
        self.chunks.next_chunk().await.map_err(stream_error)
    }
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
    use tonic::body::Body;

    use super::*;

    #[tokio::test]
    async fn a_write_that_never_connected_is_retried() {
        let channel = Endpoint::from_static("http://127.0.0.1:1").connect_lazy();
        let request = axum::http::Request::new(Body::empty());
        let Err(error) = ResponseChunks::open(channel, request).await else {
            panic!("a closed port accepted the call");
        };

        let write = Request::DeleteRange(Default::default());
        assert_eq!(refuse_if_retryable(open_error(error), &write), Error::REFUSED);
    }

    #[test]
    fn only_a_read_is_retried_after_an_unknown_outcome() {
        let error = open_error(ProxyError::OutcomeUnknown);
        let read = Request::Range(Default::default());
        let write = Request::DeleteRange(Default::default());

        assert_eq!(refuse_if_retryable(error.clone(), &read), Error::REFUSED);
        assert_eq!(refuse_if_retryable(error, &write), Error::TIMEOUT);
    }
}
