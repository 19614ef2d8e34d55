//! The encoded messages of a call, in the form in which all methods read their requests and return their responses.

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, stream};
use prost::Message;
use skerry_etcd::{Error, Result};
use tonic::Code;

/// A stream of encoded requests or responses.
///
/// Each request is one item, without the gRPC message header. Responses include that header. Several watch responses
/// may share an item, and a large response spans several items.
pub(super) type MessageStream = BoxStream<'static, Result<Bytes>>;

/// Returns the gRPC header of an uncompressed message: a zero flag byte, and the length.
pub(super) fn grpc_header(length: usize) -> Vec<u8> {
    [&[0][..], &(length as u32).to_be_bytes()].concat()
}

/// Returns a stream whose only item is `bytes`.
pub(super) fn single_message(bytes: Bytes) -> MessageStream {
    stream::iter([Ok(bytes)]).boxed()
}

/// Reads the request of a method that takes exactly one.
pub(super) async fn unary_request(mut requests: MessageStream) -> Result<Bytes> {
    requests
        .next()
        .await
        .unwrap_or(Err(Error::new(Code::Internal as i32, "the call has no request")))
}

/// Decodes a protobuf message. A malformed message fails with the gRPC code `Internal`.
pub(super) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M> {
    M::decode(bytes)
        .map_err(|error| Error { code: Code::Internal.into(), message: error.to_string().into() })
}
