//! Forwards a call to another server, the *upstream*, without decoding its messages.
//!
//! Callers choose the upstream and the headers, account for memory, and decide from the [`ProxyError`] whether to
//! retry. Except in [`send_buffered`], a response is read only as fast as the caller takes it, so that backpressure
//! reaches the upstream.

use std::error::Error;
use std::future::{poll_fn, ready};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, BodyStream, Full, StreamBody};
use hyper::body::{Body as _, Frame};
use hyper::{Request, Response};
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, ConnectError, Status};
use tower::ServiceExt as _;

use crate::protocol::NOT_FORWARDED;

/// Why a forwarded call has failed.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// No connection could be opened, so the call has had no effect.
    #[error("{NOT_FORWARDED}: {reason}")]
    NotSent { reason: String },

    /// The upstream may have executed the call.
    #[error("the outcome is unknown: the call was forwarded, and its response is missing")]
    OutcomeUnknown,

    /// The upstream has ended the call with this status.
    #[error(transparent)]
    Upstream(Status),
}

impl ProxyError {
    /// Classifies a transport error. Only a failure to connect proves that the call was not sent.
    fn from_transport(error: &(dyn Error + 'static)) -> ProxyError {
        let mut causes = std::iter::successors(Some(error), |error| (*error).source());
        match causes.find(|cause| cause.is::<ConnectError>()) {
            Some(cause) => ProxyError::NotSent { reason: cause.to_string() },
            None => ProxyError::OutcomeUnknown,
        }
    }

    /// Returns the status for a gRPC client, which may repeat a call that was not sent.
    pub fn into_status(self) -> Status {
        match self {
            ProxyError::NotSent { .. } => Status::unavailable(self.to_string()),
            ProxyError::OutcomeUnknown => Status::unknown(self.to_string()),
            ProxyError::Upstream(status) => status,
        }
    }
}

/// Sends a request, and returns the response as soon as its headers have arrived, whatever its status.
pub async fn send(channel: Channel, request: Request<Body>) -> Result<Response<Body>, ProxyError> {
    channel.oneshot(request).await.map_err(|error| ProxyError::from_transport(&error))
}

/// Like [`send`], but ends the call when `until` resolves.
pub async fn send_until(
    channel: Channel,
    request: Request<Body>,
    until: impl Future<Output = ()> + Send + 'static,
) -> Result<Response<Body>, ProxyError> {
    let mut until = Box::pin(until);
    let response = tokio::select! {
        response = send(channel, request) => response?,
        () = &mut until => return Err(ProxyError::OutcomeUnknown),
    };
    Ok(response.map(|body| Body::new(StreamBody::new(BodyStream::new(body).take_until(until)))))
}

/// Like [`send`], but reads the whole response. This is for a channel that many clients share: a response that waited
/// for a slow client would fill its window.
pub async fn send_buffered(
    channel: Channel,
    request: Request<Body>,
) -> Result<Response<Body>, ProxyError> {
    let (head, body) = send(channel, request).await?.into_parts();
    if body.is_end_stream() {
        return Ok(Response::from_parts(head, Body::empty()));
    }

    let collected = body.collect().await.map_err(|_| ProxyError::OutcomeUnknown)?;
    let trailers = ready(collected.trailers().cloned().map(Ok));
    Ok(Response::from_parts(
        head,
        Body::new(Full::new(collected.to_bytes()).with_trailers(trailers)),
    ))
}

/// The bytes of an upstream's gRPC responses. A chunk need not begin or end with a message.
pub struct ResponseChunks(Body);

impl ResponseChunks {
    pub fn new(body: Body) -> ResponseChunks {
        ResponseChunks(body)
    }

    /// Sends a gRPC request, and returns once the upstream has accepted the call.
    pub async fn open(channel: Channel, request: Request<Body>) -> Result<Self, ProxyError> {
        let response = send(channel, request).await?;
        match Status::from_header_map(response.headers()) {
            Some(status) => Err(ProxyError::Upstream(status)),
            None => Ok(ResponseChunks(response.into_body())),
        }
    }

    /// Returns the next chunk, or `None` if the upstream has ended the call with the status OK.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, ProxyError> {
        poll_fn(|context| self.poll_chunk(context)).await
    }

    /// Like [`ResponseChunks::next_chunk`], for a caller that implements a stream.
    pub fn poll_chunk(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, ProxyError>> {
        Pin::new(&mut self.0).poll_frame(context).map(|frame| match frame {
            Some(Ok(frame)) => into_chunk(frame),
            Some(Err(_)) | None => Err(ProxyError::OutcomeUnknown),
        })
    }
}

/// Returns the data of a frame or, for trailers, the outcome of the call.
fn into_chunk(frame: Frame<Bytes>) -> Result<Option<Bytes>, ProxyError> {
    match frame.into_data() {
        Ok(bytes) => Ok(Some(bytes)),
        Err(frame) => match frame.trailers_ref().and_then(Status::from_header_map) {
            Some(status) if status.code() == Code::Ok => Ok(None),
            Some(status) => Err(ProxyError::Upstream(status)),
            None => Err(ProxyError::OutcomeUnknown),
        },
    }
}

#[cfg(test)]
mod tests {
    use hyper::HeaderMap;
    use tonic::transport::Endpoint;

    use super::*;

    /// Returns what follows the data of a response that ends with `status`.
    async fn end_of_response(status: Option<Status>) -> Result<Option<Bytes>, Code> {
        let trailers = status.map(|status| {
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).unwrap();
            Ok(trailers)
        });
        let body = Full::new(Bytes::from("data")).with_trailers(ready(trailers));
        let mut chunks = ResponseChunks::new(Body::new(body));
        assert_eq!(chunks.next_chunk().await.unwrap().unwrap(), "data");
        chunks.next_chunk().await.map_err(|error| error.into_status().code())
    }

    #[tokio::test]
    async fn a_response_is_complete_only_with_the_status_ok() {
        assert_eq!(end_of_response(Some(Status::ok(""))).await, Ok(None));
        assert_eq!(end_of_response(Some(Status::aborted(""))).await, Err(Code::Aborted));
        assert_eq!(end_of_response(None).await, Err(Code::Unknown));
    }

    #[tokio::test]
    async fn a_call_that_finds_no_connection_is_not_sent() {
        let channel = Endpoint::from_static("http://127.0.0.1:1").connect_lazy();
        let result = send(channel, Request::new(Body::empty())).await;
        assert!(matches!(result, Err(ProxyError::NotSent { .. })));
    }
}
