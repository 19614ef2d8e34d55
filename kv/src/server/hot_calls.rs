//! A short way for the most frequent calls, past tonic's router, layers and codec.
//!
//! 1. A call takes it if its method is listed here and its body is one uncompressed message in one HTTP/2 frame, which
//!    holds 16 KiB. Any other call is returned whole, for the router.
//! 2. The caller's role is checked as for a command of a stream. The message is decoded where HTTP/2 has put it.
//! 3. The usual handler runs, and the response is encoded into a buffer of its own size.
//!
//! **Invariant.** A client cannot tell which way its call took: handlers, errors and metrics are the same. Messages are
//! too small to need [`admission`](super::admission), and no method here is audited.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response};
use bytes::{BufMut as _, Bytes};
use futures_util::{StreamExt as _, stream};
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use skerry_proto::tikvpb::tikv_server::Tikv as _;
use skerry_raftstore::time::{Clock as _, SystemClock};
use skerry_security::Peer;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};

use super::admission::{FREE_BYTES, HEADER_BYTES};
use super::kv_service::KvService;
use crate::config::{AnswerCompression, ServerConfig};
use crate::metrics::Metrics;

/// Generates [`HotCall`] from rows of: method, handler.
macro_rules! hot_calls {
    ($($method:ident $handler:ident;)*) => {
        #[derive(Clone, Copy)]
        enum HotCall { $($method,)* }

        impl HotCall {
            fn of(path: &str) -> Option<HotCall> {
                match path.strip_prefix("/tikvpb.Tikv/")? {
                    $(stringify!($method) => Some(HotCall::$method),)*
                    _ => None,
                }
            }

            fn method(self) -> &'static str {
                match self { $(HotCall::$method => stringify!($method),)* }
            }

            /// Decodes `request`, runs the handler, and encodes its response.
            async fn run(self, service: &KvService, request: tonic::Request<Bytes>) -> Result<Bytes, Status> {
                match self {
                    $(HotCall::$method => {
                        let handling = service.$handler(decoded(request)?);
                        Ok(encoded(handling.await?.get_ref()))
                    })*
                }
            }
        }
    };
}

hot_calls! {
    RawGet raw_get;
    RawBatchGet raw_batch_get;
    RawScan raw_scan;
    RawPut raw_put;
    RawBatchPut raw_batch_put;
    RawDelete raw_delete;
    KvGet kv_get;
    KvBatchGet kv_batch_get;
    KvScan kv_scan;
    KvPessimisticLock kv_pessimistic_lock;
    KvPrewrite kv_prewrite;
    KvCommit kv_commit;
}

pub(super) struct HotCalls {
    service: KvService,
    metrics: Arc<Metrics>,
    /// The longest message that takes the short way. `None` if responses may need compression.
    bytes_max: Option<usize>,
}

impl HotCalls {
    pub(super) fn new(
        service: KvService,
        metrics: Arc<Metrics>,
        config: &ServerConfig,
    ) -> HotCalls {
        let bytes_max = FREE_BYTES.min(config.request_size_max.length());
        let is_plain = config.answer_compression != AnswerCompression::Gzip;
        HotCalls { service, metrics, bytes_max: is_plain.then_some(bytes_max) }
    }

    /// Serves a hot call, or returns the request with all of its body.
    pub(super) async fn serve<B: RequestBody>(
        &self,
        peer: &Peer,
        request: Request<B>,
    ) -> Result<Response<Body>, Box<Request<Body>>> {
        let is_usual =
            request.method() == Method::POST && !request.headers().contains_key("grpc-encoding");
        let call = HotCall::of(request.uri().path()).filter(|_| is_usual);
        let Some((call, bytes_max)) = call.zip(self.bytes_max) else {
            return Err(Box::new(request.map(Body::new)));
        };
        if let Err(refusal) = peer.check_command(request.uri().path()) {
            return Ok(refusal.into_http());
        }
        let began = SystemClock.monotonic();
        let (mut head, body) = request.into_parts();
        let message = match read_small(body, bytes_max).await {
            Ok(message) => message,
            Err(body) => return Err(Box::new(Request::from_parts(head, body))),
        };
        // Handlers need the peer only to check its scope, and an extension costs an allocation.
        if peer.scope().is_some() {
            head.extensions.insert(peer.clone());
        }
        let metadata = MetadataMap::from_headers(head.headers);
        let request = tonic::Request::from_parts(metadata, head.extensions, message);
        let response = match call.run(&self.service, request).await {
            Ok(message) => success(message),
            Err(status) => status.into_http(),
        };
        let took = SystemClock.monotonic().saturating_sub(began);
        self.metrics.rpc_answered(call.method(), super::observe::code_of(&response), took);
        Ok(response)
    }
}

/// The body of a request, as HTTP/2 or a test delivers it.
pub(super) trait RequestBody:
    HttpBody<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + Unpin + 'static
{
}

impl<B> RequestBody for B where
    B: HttpBody<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + Unpin + 'static
{
}

/// Returns the body's only message, if it is a small one in one piece. Otherwise returns a body with the same bytes.
async fn read_small<B: RequestBody>(mut body: B, bytes_max: usize) -> Result<Bytes, Body> {
    let (first, second) = match next_chunk(&mut body).await {
        Some(Ok(chunk)) if is_one_message(&chunk, bytes_max) => match next_chunk(&mut body).await {
            None => return Ok(chunk.slice(HEADER_BYTES..)),
            second => (Some(Ok(chunk)), second),
        },
        first => (first, None),
    };
    let read = stream::iter(first.into_iter().chain(second));
    let whole = read.chain(axum::body::Body::new(body).into_data_stream());
    Err(Body::new(axum::body::Body::from_stream(whole)))
}

/// Returns the next bytes of a body, or `None` at its end. Some clients mark the end with an empty chunk.
async fn next_chunk<B: RequestBody>(body: &mut B) -> Option<Result<Bytes, axum::Error>> {
    loop {
        match poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await? {
            Ok(frame) if frame.data_ref().is_none_or(Bytes::is_empty) => {}
            Ok(frame) => return frame.into_data().ok().map(Ok),
            Err(error) => return Some(Err(axum::Error::new(error))),
        }
    }
}

/// Whether `chunk` is exactly one uncompressed gRPC message of at most `bytes_max`.
fn is_one_message(chunk: &[u8], bytes_max: usize) -> bool {
    chunk.split_first_chunk::<HEADER_BYTES>().is_some_and(|([compressed, length @ ..], message)| {
        let length = u32::from_be_bytes(*length) as usize;
        *compressed == 0 && length == message.len() && length <= bytes_max
    })
}

fn decoded<T: Message + Default>(
    request: tonic::Request<Bytes>,
) -> Result<tonic::Request<T>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    let message = T::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
    Ok(tonic::Request::from_parts(metadata, extensions, message))
}

/// Encodes a message with its gRPC header.
fn encoded(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(HEADER_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).expect("storage.reply-size-max is at most 1 GiB"));
    message.encode(&mut bytes).expect("a vector has room");
    bytes.into()
}

fn success(message: Bytes) -> Response<Body> {
    let body = Success { message: Some(message), is_over: false };
    let mut response = Response::new(Body::new(body));
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// The body of a successful response: the message, then the status.
struct Success {
    message: Option<Bytes>,
    is_over: bool,
}

impl HttpBody for Success {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(message) = self.message.take() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        if std::mem::replace(&mut self.is_over, true) {
            return Poll::Ready(None);
        }
        let status = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
        Poll::Ready(Some(Ok(Frame::trailers(status))))
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use futures_executor::block_on;
    use proptest::prelude::*;

    use super::*;

    const BYTES_MAX: usize = 16;

    fn message(flag: u8, length: u8) -> Vec<u8> {
        [vec![flag, 0, 0, 0, length], vec![7; length.into()]].concat()
    }

    /// Returns the message that takes the short way, or else the bytes that the router gets.
    fn read(chunks: Vec<io::Result<Vec<u8>>>) -> Result<Bytes, Option<Bytes>> {
        let body = axum::body::Body::from_stream(stream::iter(chunks));
        block_on(read_small(body, BYTES_MAX)).map_err(|body| {
            block_on(axum::body::to_bytes(axum::body::Body::new(body), usize::MAX)).ok()
        })
    }

    #[test]
    fn only_one_small_plain_message_in_one_piece_takes_the_short_way() {
        assert_eq!(read(vec![Ok(message(0, 16)), Ok(vec![])]), Ok(vec![7; 16].into()));
        assert_eq!(read(vec![Ok(message(0, 0))]), Ok(Bytes::new()));
        for (chunks, why) in [
            (vec![], "no message"),
            (vec![message(0, 17)], "too long"),
            (vec![message(1, 3)], "compressed"),
            (vec![message(0, 3), message(0, 3)], "two messages"),
            (vec![[message(0, 3), message(0, 3)].concat()], "two in one chunk"),
            (message(0, 3).chunks(6).map(Vec::from).collect(), "in pieces"),
        ] {
            let whole = Bytes::from(chunks.concat());
            assert_eq!(read(chunks.into_iter().map(Ok).collect()), Err(Some(whole)), "{why}");
        }
    }

    #[test]
    fn a_message_whose_stream_breaks_is_not_served() {
        assert_eq!(read(vec![Ok(message(0, 3)), Err(io::Error::other("reset"))]), Err(None));
    }

    proptest! {
        #[test]
        fn no_byte_of_any_body_is_lost(chunks in prop::collection::vec(prop::collection::vec(0..3_u8, 0..8), 0..4)) {
            let whole = chunks.concat();
            match read(chunks.into_iter().map(Ok).collect()) {
                Ok(message) => prop_assert_eq!(&message[..], &whole[HEADER_BYTES..]),
                Err(passed) => prop_assert_eq!(passed, Some(whole.into())),
            }
        }
    }
}
