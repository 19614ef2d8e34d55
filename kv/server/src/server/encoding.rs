//! Encodes gRPC responses without tonic. Each message gets a buffer of its own size, which is freed once it is sent;
//! tonic would keep a buffer of the largest message's size for as long as the stream lives.

use std::io::Write as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue, Response};
use bytes::Bytes;
use flate2::write::GzEncoder;
use futures_util::{Stream, StreamExt as _};
use hyper::body::Frame;
use prost::Message;
use skerry_net::admission::GRPC_HEADER_BYTES;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;

use crate::config::ResponseCompression;

/// The first byte of a message's gRPC header if the message is compressed. The other four bytes hold its length.
const COMPRESSED_FLAG: u8 = 1;

/// How the responses of one call are encoded.
#[derive(Clone, Copy)]
pub(super) struct Encoding {
    is_gzip: bool,
}

impl Encoding {
    pub(super) const PLAIN: Encoding = Encoding { is_gzip: false };

    /// Chooses gzip if it is configured and the request's `headers` say that the client accepts it.
    pub(super) fn negotiate(configured: ResponseCompression, headers: &HeaderMap) -> Encoding {
        Encoding { is_gzip: configured == ResponseCompression::Gzip && accepts_gzip(headers) }
    }

    /// Encodes a message with its gRPC header.
    pub(super) fn encode(self, message: &impl Message) -> Bytes {
        let mut bytes = Vec::with_capacity(GRPC_HEADER_BYTES + message.encoded_len());
        bytes.resize(GRPC_HEADER_BYTES, 0);
        message.encode_raw(&mut bytes);

        if self.is_gzip {
            let header = vec![COMPRESSED_FLAG; GRPC_HEADER_BYTES];
            let mut encoder = GzEncoder::new(header, flate2::Compression::default());
            encoder
                .write_all(&bytes[GRPC_HEADER_BYTES..])
                .expect("writing to a vector cannot fail");
            bytes = encoder.finish().expect("writing to a vector cannot fail");
        }

        let length = u32::try_from(bytes.len() - GRPC_HEADER_BYTES)
            .expect("storage.response-size-max is at most 1 GiB");
        bytes[1..GRPC_HEADER_BYTES].copy_from_slice(&length.to_be_bytes());
        bytes.into()
    }

    /// Builds a response that sends the encoded `messages` up to the first error, followed by the gRPC status.
    pub(super) fn response(
        self,
        messages: impl Stream<Item = Result<Bytes, Status>> + Send + Unpin + 'static,
    ) -> Response<Body> {
        let mut response = Response::new(body(messages));
        response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        if self.is_gzip {
            response.headers_mut().insert("grpc-encoding", HeaderValue::from_static("gzip"));
        }
        response
    }
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    let Some(encodings) = headers.get("grpc-accept-encoding") else { return false };
    encodings.to_str().is_ok_and(|names| names.split(',').any(|name| name.trim() == "gzip"))
}

/// Builds a body that sends `bytes` up to the first error, followed by the gRPC status.
pub(super) fn body(
    bytes: impl Stream<Item = Result<Bytes, Status>> + Send + Unpin + 'static,
) -> Body {
    Body::new(GrpcBody { messages: Some(bytes) })
}

/// A response body that ends with the gRPC status in its trailers.
struct GrpcBody<S> {
    /// The messages that remain to be sent, or `None` once the status has been sent.
    messages: Option<S>,
}

impl<S: Stream<Item = Result<Bytes, Status>> + Unpin> hyper::body::Body for GrpcBody<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(messages) = &mut self.messages else { return Poll::Ready(None) };

        let mut trailers = HeaderMap::new();
        match ready!(messages.poll_next_unpin(context)) {
            Some(Ok(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
            Some(Err(status)) => status.add_header(&mut trailers)?,
            None => {
                trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
            }
        }

        self.messages = None;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
