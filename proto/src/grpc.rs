//! The clients and servers of all gRPC services, over tonic. `build.rs` adds one short method for each call.
//!
//! tonic's own generated code is generic over the transport, the handler and both messages. Its framing, compression
//! and limits are then compiled again for each of a hundred calls, in every crate that makes or serves one
//! (`docs/decisions/building.md`). Here they are compiled once:
//!
//! 1. a client has a [`Channel`], and a server has a trait object;
//! 2. tonic sends every message as a `Box<dyn Encode>`, and delivers the message of a unary call as [`Bytes`];
//! 3. only decoding and encoding are left for each message, and they are compiled in this crate.
//!
//! Not supported: interceptors, transports other than a channel, and calls that stream only their requests.

use std::convert::Infallible;
use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use prost::Message;
use prost::bytes::{Buf as _, Bytes};
use tonic::body::Body;
use tonic::codec::{CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::{self, uri::PathAndQuery};
use tonic::codegen::tokio_stream::{Stream, StreamExt as _};
use tonic::codegen::{BoxStream, StdError};
use tonic::server::{Grpc, NamedService};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};
use tower::{Service, service_fn};

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A call in progress.
pub type Reply<'a, T> = BoxFuture<'a, Result<Response<T>, Status>>;

/// The messages that a client streams.
pub(crate) type Messages<T> = Pin<Box<dyn Stream<Item = T> + Send>>;

/// A message of any type, ready to be sent.
trait Encode: Send + Sync {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>);
}

impl<M: Message> Encode for M {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) {
        self.encode(buffer).expect("the buffer grows");
    }
}

/// Erases the type of a message, so that tonic's sending code is compiled only once.
fn erase(message: impl Message + 'static) -> Box<dyn Encode> {
    Box::new(message)
}

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// Decodes a `BatchCommands` request for a store, which does its own framing. This function is neither generic nor
/// inlined, so that the decoders of all commands are compiled only in this crate.
#[inline(never)]
pub fn decode_commands(bytes: Bytes) -> Result<crate::tikvpb::BatchCommandsRequest, Status> {
    decode(bytes)
}

/// A codec that encodes any message, and decodes with the function that it wraps.
struct Codec<T>(fn(Bytes) -> Result<T, Status>);

/// A codec that delivers the received bytes, and leaves decoding to the caller.
const UNDECODED: Codec<Bytes> = Codec(Ok);

impl<T: Send + 'static> tonic::codec::Codec for Codec<T> {
    type Encode = Box<dyn Encode>;
    type Decode = T;
    type Encoder = Codec<Bytes>;
    type Decoder = Codec<T>;

    fn encoder(&mut self) -> Codec<Bytes> {
        UNDECODED
    }

    fn decoder(&mut self) -> Codec<T> {
        Codec(self.0)
    }
}

impl Encoder for Codec<Bytes> {
    type Item = Box<dyn Encode>;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_into(buffer);
        Ok(())
    }
}

impl<T> Decoder for Codec<T> {
    type Item = T;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<T>, Status> {
        // Shares the connection's buffer: nothing is copied.
        self.0(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }
}

/// A client of the service whose trait is `S`. Cheap to clone.
pub struct Client<S: ?Sized> {
    pub(crate) caller: Caller,
    service: PhantomData<fn(&S)>,
}

impl<S: ?Sized> Clone for Client<S> {
    fn clone(&self) -> Self {
        Client::from_grpc(self.caller.0.clone())
    }
}

impl<S: Methods + ?Sized> fmt::Debug for Client<S> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "a client of {}", S::NAME)
    }
}

impl<S: ?Sized> Client<S> {
    fn from_grpc(grpc: tonic::client::Grpc<Channel>) -> Self {
        Client { caller: Caller(grpc), service: PhantomData }
    }

    pub fn new(channel: Channel) -> Self {
        Client::from_grpc(tonic::client::Grpc::new(channel))
    }

    /// Connects to `url`, without TLS.
    pub async fn connect(url: String) -> Result<Self, tonic::transport::Error> {
        Ok(Client::new(Endpoint::from_shared(url)?.connect().await?))
    }

    /// Sets the maximum size of a response. The default is 4 MiB.
    pub fn max_decoding_message_size(self, bytes: usize) -> Self {
        Client::from_grpc(self.caller.0.max_decoding_message_size(bytes))
    }

    pub fn send_compressed(self, encoding: CompressionEncoding) -> Self {
        Client::from_grpc(self.caller.0.send_compressed(encoding))
    }

    pub fn accept_compressed(self, encoding: CompressionEncoding) -> Self {
        Client::from_grpc(self.caller.0.accept_compressed(encoding))
    }
}

/// The part of a client that is the same for all services. It has one method for each kind of call that they have.
pub(crate) struct Caller(tonic::client::Grpc<Channel>);

impl Caller {
    /// Waits until the channel can accept a call, and returns the parsed `path`.
    async fn ready(&mut self, path: &'static str) -> Result<PathAndQuery, Status> {
        let not_ready = |error| Status::unknown(format!("Service was not ready: {error}"));
        self.0.ready().await.map_err(not_ready)?;
        Ok(PathAndQuery::from_static(path))
    }

    /// The non-generic part of [`Caller::unary`].
    fn unary_undecoded(
        &mut self,
        path: &'static str,
        request: Request<Box<dyn Encode>>,
    ) -> Reply<'_, Bytes> {
        Box::pin(async move {
            let path = self.ready(path).await?;
            self.0.unary(request, path, UNDECODED).await
        })
    }

    pub(crate) fn unary<Output: Message + Default>(
        &mut self,
        path: &'static str,
        request: Request<impl Message + 'static>,
    ) -> Reply<'_, Output> {
        let reply = self.unary_undecoded(path, request.map(erase));
        Box::pin(async move {
            let (metadata, bytes, extensions) = reply.await?.into_parts();
            Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
        })
    }

    pub(crate) fn server_streaming<Output: Message + Default + 'static>(
        &mut self,
        path: &'static str,
        request: Request<impl Message + 'static>,
    ) -> Reply<'_, Streaming<Output>> {
        let once = |message| Box::pin(tonic::codegen::tokio_stream::once(message)) as Messages<_>;
        self.streaming(path, request.map(once))
    }

    pub(crate) fn streaming<Output: Message + Default + 'static>(
        &mut self,
        path: &'static str,
        request: Request<Messages<impl Message + 'static>>,
    ) -> Reply<'_, Streaming<Output>> {
        Box::pin(async move {
            let path = self.ready(path).await?;
            self.0.streaming(request.map(erase_all), path, Codec(decode)).await
        })
    }
}

fn erase_all(messages: Messages<impl Message + 'static>) -> Messages<Box<dyn Encode>> {
    Box::pin(messages.map(erase))
}

/// The methods of a service, implemented for its trait object.
pub trait Methods: Send + Sync + 'static {
    /// The full name of the service as it appears in paths, such as `tikvpb.Tikv`.
    const NAME: &'static str;

    /// Hands `call` to the method that its path names.
    fn route(self: Arc<Self>, call: Call) -> Responding;
}

/// A call that is being served.
pub type Responding = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

/// Serves the service whose trait is `S`. Cheap to clone.
pub struct Server<S: ?Sized> {
    handler: Arc<S>,
    settings: Settings,
}

/// The options of a [`Server`]. `None` keeps tonic's default.
#[derive(Clone, Copy, Default)]
struct Settings {
    request_bytes_max: Option<usize>,
    accept_encoding: Option<CompressionEncoding>,
    send_encoding: Option<CompressionEncoding>,
}

impl<S: ?Sized> Clone for Server<S> {
    fn clone(&self) -> Self {
        Server { handler: Arc::clone(&self.handler), settings: self.settings }
    }
}

impl<S: ?Sized> Server<S> {
    pub fn from_arc(handler: Arc<S>) -> Self {
        Server { handler, settings: Settings::default() }
    }

    /// Sets the maximum size of a request. The default is 4 MiB.
    pub fn max_decoding_message_size(mut self, bytes: usize) -> Self {
        self.settings.request_bytes_max = Some(bytes);
        self
    }

    pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
        self.settings.accept_encoding = Some(encoding);
        self
    }

    /// Compresses responses for the clients that accept it.
    pub fn send_compressed(mut self, encoding: CompressionEncoding) -> Self {
        self.settings.send_encoding = Some(encoding);
        self
    }
}

impl<S: Methods + ?Sized> NamedService for Server<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B> Service<http::Request<B>> for Server<S>
where
    S: Methods + ?Sized,
    B: tonic::codegen::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Responding;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Responding {
        let request = request.map(Body::new);
        Arc::clone(&self.handler).route(Call { request, settings: self.settings })
    }
}

/// A method of the trait `S`.
type Method<S, Input, Output> = for<'a> fn(&'a S, Request<Input>) -> Reply<'a, Output>;

/// A method together with its handler, as returned by [`bind`].
type BoundHandler<Input, Output> = Box<dyn FnMut(Request<Input>) -> Reply<'static, Output> + Send>;

/// Returns a closure that converts a request, calls `method` on `handler`, and converts the response.
fn bind<
    S: Methods + ?Sized,
    WireInput: Send + 'static,
    Input: Send + 'static,
    Output: 'static,
    WireOutput: 'static,
>(
    handler: Arc<S>,
    convert_request: fn(WireInput) -> Result<Input, Status>,
    method: Method<S, Input, Output>,
    convert_response: fn(Output) -> WireOutput,
) -> BoundHandler<WireInput, WireOutput> {
    Box::new(move |request| {
        let handler = Arc::clone(&handler);
        Box::pin(async move {
            let (metadata, extensions, message) = request.into_parts();
            let request = Request::from_parts(metadata, extensions, convert_request(message)?);
            let reply = method(&handler, request);
            Ok(reply.await?.map(convert_response))
        })
    })
}

fn erase_replies(replies: BoxStream<impl Message + 'static>) -> BoxStream<Box<dyn Encode>> {
    Box::pin(replies.map(|reply| reply.map(erase)))
}

/// A call that has arrived, to be served as one of gRPC's four kinds.
pub struct Call {
    request: http::Request<Body>,
    settings: Settings,
}

impl Call {
    pub(crate) fn path(&self) -> &str {
        self.request.uri().path()
    }

    /// Creates tonic's server for this call, with the configured limit and compression.
    fn grpc<T: Send + 'static>(&self, codec: Codec<T>) -> Grpc<Codec<T>> {
        let mut grpc = Grpc::new(codec);
        if let Some(bytes) = self.settings.request_bytes_max {
            grpc = grpc.max_decoding_message_size(bytes);
        }
        if let Some(encoding) = self.settings.accept_encoding {
            grpc = grpc.accept_compressed(encoding);
        }
        if let Some(encoding) = self.settings.send_encoding {
            grpc = grpc.send_compressed(encoding);
        }
        grpc
    }

    pub(crate) fn unimplemented(self) -> Responding {
        Box::pin(async { Ok(Status::unimplemented("").into_http()) })
    }

    /// The non-generic part of [`Call::unary`].
    fn unary_undecoded(self, handle: BoundHandler<Bytes, Box<dyn Encode>>) -> Responding {
        let mut grpc = self.grpc(UNDECODED);
        Box::pin(async move { Ok(grpc.unary(service_fn(handle), self.request).await) })
    }

    pub(crate) fn unary<S: Methods + ?Sized>(
        self,
        handler: Arc<S>,
        method: Method<S, impl Message + Default + 'static, impl Message + 'static>,
    ) -> Responding {
        self.unary_undecoded(bind(handler, decode, method, erase))
    }

    pub(crate) fn server_streaming<S: Methods + ?Sized>(
        self,
        handler: Arc<S>,
        method: Method<S, impl Message + Default + 'static, BoxStream<impl Message + 'static>>,
    ) -> Responding {
        let mut grpc = self.grpc(UNDECODED);
        let handle = bind(handler, decode, method, erase_replies);
        Box::pin(async move { Ok(grpc.server_streaming(service_fn(handle), self.request).await) })
    }

    pub(crate) fn streaming<S: Methods + ?Sized>(
        self,
        handler: Arc<S>,
        method: Method<
            S,
            Streaming<impl Message + Default + 'static>,
            BoxStream<impl Message + 'static>,
        >,
    ) -> Responding {
        let mut grpc = self.grpc(Codec(decode));
        let handle = bind(handler, Ok, method, erase_replies);
        Box::pin(async move { Ok(grpc.streaming(service_fn(handle), self.request).await) })
    }
}

/// The header with the id of the store that opens a region heartbeat stream. When the stream breaks, that store has
/// probably died.
pub const STORE_HEADER: &str = "skerry-store-id";

/// gRPC's header for the delay before a retry. It is set only if the call was rejected before it began.
pub const RETRY_HEADER: &str = "grpc-retry-pushback-ms";

/// The header with the address of the store to which a call should be forwarded.
pub const FORWARDED_HOST_HEADER: &str = "tikv-forwarded-host";
