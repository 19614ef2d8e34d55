//! Encodes gRPC responses without tonic. Each message gets a buffer of its own size, which is freed once it is sent;
//! tonic would keep the largest for as long as its stream lives.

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

/// How the responses of one call are encoded.
#[derive(Clone, Copy)]
pub(super) struct Encoding {
    is_gzip: bool,
}

impl Encoding {
    pub(super) const PLAIN: Encoding = Encoding { is_gzip: false };

    pub(super) fn negotiate(wanted: ResponseCompression, request: &HeaderMap) -> Encoding {
        let accepted = || request.get("grpc-accept-encoding")?.to_str().ok();
        let has_gzip = |names: &str| names.split(',').any(|name| name.trim() == "gzip");
        Encoding {
            is_gzip: wanted == ResponseCompression::Gzip && accepted().is_some_and(has_gzip),
        }
    }

    /// Encodes a message with its gRPC header.
    pub(super) fn encode(self, message: &impl Message) -> Bytes {
        let mut bytes = Vec::with_capacity(GRPC_HEADER_BYTES + message.encoded_len());
        bytes.resize(GRPC_HEADER_BYTES, 0);
        message.encode_raw(&mut bytes);
        self.finish(bytes)
    }

    fn finish(self, mut bytes: Vec<u8>) -> Bytes {
        if self.is_gzip {
            let mut packer =
                GzEncoder::new(vec![1; GRPC_HEADER_BYTES], flate2::Compression::default());
            bytes = packer
                .write_all(&bytes[GRPC_HEADER_BYTES..])
                .and_then(|()| packer.finish())
                .expect("a vector has space");
        }
        let length = u32::try_from(bytes.len() - GRPC_HEADER_BYTES)
            .expect("storage.response-size-max is at most 1 GiB");
        bytes[1..GRPC_HEADER_BYTES].copy_from_slice(&length.to_be_bytes());
        bytes.into()
    }

    /// Returns the response that has these encoded messages, up to the first error, and then the status.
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

/// Returns the body that has these bytes, up to the first error, and then the status.
pub(super) fn body(
    bytes: impl Stream<Item = Result<Bytes, Status>> + Send + Unpin + 'static,
) -> Body {
    Body::new(GrpcBody(Some(bytes)))
}

/// `None` after the status.
struct GrpcBody<S>(Option<S>);

impl<S: Stream<Item = Result<Bytes, Status>> + Unpin> hyper::body::Body for GrpcBody<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(messages) = &mut self.0 else { return Poll::Ready(None) };
        let mut trailers = HeaderMap::new();
        match ready!(messages.poll_next_unpin(task)) {
            Some(Ok(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
            Some(Err(status)) => status.add_header(&mut trailers)?,
            None => drop(trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"))),
        }
        self.0 = None;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
