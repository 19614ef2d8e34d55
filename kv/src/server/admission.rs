//! Bounds the memory that requests occupy while they arrive and are served.
//!
//! Clients may send many messages at a time, so a per-message size cap does not bound memory. [`AdmissionLayer`]
//! inspects each request's bytes as they pass:
//!
//! 1. every gRPC message starts with a five-byte header: a flag and the length;
//! 2. a message of up to [`FREE_BYTES`] passes at once: small requests are bounded by the number of streams, and large
//!    ones cannot delay them;
//! 3. a larger message is held before its last header byte until its whole length is reserved from the budget. None of
//!    it is buffered yet, so two half-received messages cannot deadlock, and HTTP/2 flow control keeps the rest at the
//!    client;
//! 4. the reservation is released when the message is consumed and the response is ready or, on a stream, when the next
//!    message starts.
//!
//! Snapshots are exempt: see `SNAPSHOT`. A `BatchCommands` stream reads the next message while
//! earlier commands still run, so it takes over the reservation ([`Reservation::take`]) and holds it until they finish.
//!
//! **Invariant.** The total length of large messages in the server never exceeds the budget, except that a message
//! larger than the whole budget is admitted alone.
//!
//! What it does not do: it does not reject a message over the cap (the decoder does, before allocating). It counts a
//! compressed message as [`COMPRESSION_FACTOR`] times its length, not by its real size, and it does not count
//! responses.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::BodyDataStream;
use axum::http::{Request, Response};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_stream::Stream;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

/// Messages up to this length need no reservation.
pub const FREE_BYTES: usize = 64 << 10;

/// The assumed ratio of uncompressed to compressed size.
pub const COMPRESSION_FACTOR: usize = 8;

/// How long a message may wait for memory. Clients that set a deadline give up sooner.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Snapshots bound their own memory and bypass admission. Client writes hold their reservations until they are
/// replicated, so making raft wait for the same budget would deadlock.
pub(super) const SNAPSHOT: &str = "/tikvpb.Tikv/Snapshot";

/// The stream whose messages are served concurrently. It gets its [`Reservation`] from the request's extensions.
const BATCH_COMMANDS: &str = "/tikvpb.Tikv/BatchCommands";

/// The unit of the semaphore, chosen so that the permit count fits its counter.
const BYTES_PER_PERMIT: usize = 1 << 10;

/// Length of the header of a gRPC message.
pub(super) const HEADER_BYTES: usize = 5;

/// Wraps every service of a server in an [`AdmissionService`].
#[derive(Clone)]
pub struct AdmissionLayer {
    budget: Arc<Budget>,
}

impl AdmissionLayer {
    /// A budget of `bytes_max` for all connections together.
    pub fn new(bytes_max: usize) -> AdmissionLayer {
        let permits = (bytes_max / BYTES_PER_PERMIT).clamp(1, Semaphore::MAX_PERMITS);
        let permits = u32::try_from(permits).unwrap_or(u32::MAX);
        let semaphore = Arc::new(Semaphore::new(permits as usize));
        AdmissionLayer { budget: Arc::new(Budget { semaphore, permits }) }
    }
}

impl<S> Layer<S> for AdmissionLayer {
    type Service = AdmissionService<S>;

    fn layer(&self, inner: S) -> AdmissionService<S> {
        AdmissionService { inner, budget: Arc::clone(&self.budget) }
    }
}

/// Lets requests through to `inner` while the budget has room.
#[derive(Clone)]
pub struct AdmissionService<S> {
    inner: S,
    budget: Arc<Budget>,
}

impl<S, B> Service<Request<Body>> for AdmissionService<S>
where
    S: Service<Request<Body>, Response = Response<B>>,
    S::Future: Send + 'static,
    S::Error: 'static,
    B: 'static,
{
    type Response = Response<B>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<B>, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.uri().path() == SNAPSHOT {
            return Box::pin(self.inner.call(request));
        }
        let room = Reservation::default();
        let (mut parts, body) = request.into_parts();
        if parts.uri.path() == BATCH_COMMANDS {
            parts.extensions.insert(room.clone());
        }
        let measured = MeasuredBody {
            inner: axum::body::Body::new(body).into_data_stream(),
            frames: FrameReader::default(),
            chunk: Bytes::new(),
            waiting: None,
            budget: Arc::clone(&self.budget),
            room: room.clone(),
        };
        let body = Body::new(axum::body::Body::from_stream(measured));
        let answer = self.inner.call(Request::from_parts(parts, body));
        Box::pin(async move {
            // A unary handler drops its body long before it responds, so this clone holds the reservation.
            let _room = room;
            answer.await
        })
    }
}

/// The memory budget shared by all connections.
struct Budget {
    semaphore: Arc<Semaphore>,
    permits: u32,
}

impl Budget {
    /// Waits to reserve memory for a message of `bytes`.
    async fn take(self: Arc<Self>, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
        let wanted = u32::try_from(bytes.div_ceil(BYTES_PER_PERMIT)).unwrap_or(u32::MAX);
        let permits = wanted.min(self.permits);
        let acquired = Arc::clone(&self.semaphore).acquire_many_owned(permits);
        match tokio::time::timeout(WAIT_MAX, acquired).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) => Err(Status::unavailable("the server is stopping")),
            Err(_) => Err(Status::resource_exhausted(format!(
                "no memory for a request of {bytes} bytes: requests in flight have held all {} bytes \
                 of server.requests-in-flight-size-max for {} s",
                self.permits as usize * BYTES_PER_PERMIT,
                WAIT_MAX.as_secs(),
            ))),
        }
    }
}

/// The memory reserved for a request's current message. Shared by the request body and the response future.
#[derive(Clone, Default)]
pub struct Reservation(Arc<Mutex<Option<OwnedSemaphorePermit>>>);

impl Reservation {
    /// Takes over the reservation of the last received message. Returns `None` for a small message.
    pub fn take(&self) -> Option<OwnedSemaphorePermit> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn replace(&self, permit: Option<OwnedSemaphorePermit>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = permit;
    }
}

type Waiting = Pin<Box<dyn Future<Output = Result<OwnedSemaphorePermit, Status>> + Send>>;

/// A request body that is forwarded piece by piece as the budget allows.
struct MeasuredBody {
    inner: BodyDataStream,
    frames: FrameReader,
    /// Bytes received but not yet forwarded.
    chunk: Bytes,
    /// Set while a large message waits for memory.
    waiting: Option<Waiting>,
    budget: Arc<Budget>,
    room: Reservation,
}

impl Stream for MeasuredBody {
    type Item = Result<Bytes, Status>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let this = &mut *self;
        loop {
            if let Some(waiting) = &mut this.waiting {
                match std::task::ready!(waiting.as_mut().poll(context)) {
                    Ok(permit) => this.room.replace(Some(permit)),
                    Err(status) => return Poll::Ready(Some(Err(status))),
                }
                this.waiting = None;
            }
            if !this.chunk.is_empty() {
                let step = this.frames.advance(&this.chunk);
                if step.starts_message {
                    // The previous message has been consumed, or this one would not be read.
                    this.room.replace(None);
                }
                if step.room_needed > 0 {
                    this.waiting = Some(Box::pin(Arc::clone(&this.budget).take(step.room_needed)));
                }
                let passed = this.chunk.split_to(step.passed);
                if !passed.is_empty() {
                    return Poll::Ready(Some(Ok(passed)));
                }
                continue;
            }
            match std::task::ready!(Pin::new(&mut this.inner).poll_next(context)) {
                Some(Ok(chunk)) => this.chunk = chunk,
                Some(Err(error)) => {
                    return Poll::Ready(Some(Err(Status::from_error(error.into()))));
                }
                None => return Poll::Ready(None),
            }
        }
    }
}

/// What [`FrameReader::advance`] found at the front of a chunk.
#[derive(Debug, Default, PartialEq, Eq)]
struct Step {
    /// The number of bytes that may be forwarded.
    passed: usize,
    /// If not 0, the bytes to reserve before forwarding the rest.
    room_needed: usize,
    /// Whether a header began among the bytes passed.
    starts_message: bool,
}

/// Follows the gRPC framing of a body, which may be cut into chunks anywhere.
#[derive(Default)]
struct FrameReader {
    header: [u8; HEADER_BYTES],
    /// How much of `header` has been read.
    header_filled: usize,
    /// Remaining bytes of the current message.
    payload_left: usize,
    /// Set from when a large message requests memory (with its last header byte withheld) until it has passed.
    holds_room: bool,
}

impl FrameReader {
    /// Consumes as much of `chunk` as may be forwarded. The caller must pass the rest in again.
    fn advance(&mut self, chunk: &[u8]) -> Step {
        let mut step = Step::default();
        while step.passed < chunk.len() {
            if self.payload_left > 0 {
                let length = self.payload_left.min(chunk.len() - step.passed);
                self.payload_left -= length;
                step.passed += length;
                if self.payload_left == 0 && std::mem::take(&mut self.holds_room) {
                    // Do not start the next message until this one is consumed.
                    return step;
                }
                continue;
            }
            self.header[self.header_filled] = chunk[step.passed];
            step.starts_message |= self.header_filled == 0;
            if self.header_filled + 1 == HEADER_BYTES {
                let room = self.room_for_message();
                if room > FREE_BYTES && !self.holds_room {
                    // Withhold the last header byte, so that the decoder cannot allocate yet.
                    self.holds_room = true;
                    step.room_needed = room;
                    return step;
                }
                self.payload_left = self.message_bytes();
                self.header_filled = 0;
            } else {
                self.header_filled += 1;
            }
            step.passed += 1;
        }
        step
    }

    fn message_bytes(&self) -> usize {
        let [_, length @ ..] = self.header;
        u32::from_be_bytes(length) as usize
    }

    fn room_for_message(&self) -> usize {
        let compressed = self.header[0] != 0;
        let factor = if compressed { COMPRESSION_FACTOR } else { 1 };
        self.message_bytes().saturating_mul(factor)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::FutureExt as _;
    use proptest::prelude::*;
    use tokio::sync::Notify;
    use tokio_stream::StreamExt as _;

    use super::*;

    fn message(length: usize, compressed: bool) -> Vec<u8> {
        let mut bytes = vec![u8::from(compressed)];
        bytes.extend(u32::try_from(length).unwrap().to_be_bytes());
        bytes.extend(vec![7; length]);
        bytes
    }

    /// Feeds `bytes` in pieces of `piece` bytes. Returns the bytes passed, the reservations and the message starts.
    fn feed(bytes: &[u8], piece: usize) -> (usize, Vec<usize>, usize) {
        let mut reader = FrameReader::default();
        let (mut passed, mut rooms, mut starts) = (0, Vec::new(), 0);
        for chunk in bytes.chunks(piece) {
            let mut rest = chunk;
            while !rest.is_empty() {
                let step = reader.advance(rest);
                passed += step.passed;
                starts += usize::from(step.starts_message);
                rest = &rest[step.passed..];
                if step.room_needed > 0 {
                    rooms.push(step.room_needed);
                }
            }
        }
        (passed, rooms, starts)
    }

    #[test]
    fn only_long_messages_ask_for_room_and_compressed_ones_for_more() {
        let mut bytes = message(10, false);
        bytes.extend(message(FREE_BYTES, false));
        bytes.extend(message(FREE_BYTES + 1, false));
        bytes.extend(message(0, false));
        bytes.extend(message(FREE_BYTES, true));
        let (passed, rooms, _) = feed(&bytes, bytes.len());
        assert_eq!(passed, bytes.len());
        assert_eq!(rooms, [FREE_BYTES + 1, FREE_BYTES * COMPRESSION_FACTOR]);
    }

    #[test]
    fn the_last_header_byte_of_a_long_message_is_withheld_until_there_is_room() {
        let bytes = message(FREE_BYTES + 1, false);
        let mut reader = FrameReader::default();
        let first = reader.advance(&bytes);
        assert_eq!((first.passed, first.room_needed), (HEADER_BYTES - 1, FREE_BYTES + 1));
        let rest = reader.advance(&bytes[first.passed..]);
        assert_eq!((rest.passed, rest.room_needed), (bytes.len() - first.passed, 0));
    }

    proptest! {
        #[test]
        fn how_a_body_is_cut_into_chunks_changes_nothing(
            lengths in prop::collection::vec(0..2 * FREE_BYTES, 1..4),
            piece in 1..3 * FREE_BYTES,
        ) {
            let bytes: Vec<u8> = lengths.iter().flat_map(|&length| message(length, false)).collect();
            let long: Vec<usize> = lengths.into_iter().filter(|&length| length > FREE_BYTES).collect();
            let (passed, rooms, _) = feed(&bytes, piece);
            prop_assert_eq!(passed, bytes.len());
            prop_assert_eq!(rooms, long);
        }
    }

    #[tokio::test]
    async fn a_long_message_waits_for_another_and_one_beyond_the_budget_goes_alone() {
        let budget = AdmissionLayer::new(1 << 20).budget;
        let first = Arc::clone(&budget).take(5 << 20).await.expect("the budget is free");
        assert_eq!(budget.semaphore.available_permits(), 0, "it takes all there is");
        let mut second = Box::pin(Arc::clone(&budget).take(1));
        let waits = tokio::time::timeout(Duration::ZERO, &mut second).await;
        assert!(waits.is_err(), "there is no room yet");
        drop(first);
        let _room = second.await.expect("the first has gone");
    }

    /// Reads each request, and responds when the test allows. Holds the reservations of a `BatchCommands` stream.
    #[derive(Clone, Default)]
    struct Slow {
        read: Arc<AtomicUsize>,
        kept: Arc<Mutex<Vec<OwnedSemaphorePermit>>>,
        answers: Arc<Notify>,
    }

    impl Service<Request<Body>> for Slow {
        type Response = Response<()>;
        type Error = Infallible;
        type Future = Pin<Box<dyn Future<Output = Result<Response<()>, Infallible>> + Send>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: Request<Body>) -> Self::Future {
            let slow = self.clone();
            Box::pin(async move {
                let (parts, body) = request.into_parts();
                let mut body = axum::body::Body::new(body).into_data_stream();
                while let Some(Ok(bytes)) = body.next().await {
                    slow.read.fetch_add(bytes.len(), Ordering::Relaxed);
                }
                drop(body);
                let room = parts.extensions.get::<Reservation>().and_then(Reservation::take);
                slow.kept.lock().expect("no holder panics").extend(room);
                slow.answers.notified().await;
                Ok(Response::new(()))
            })
        }
    }

    fn request(path: &str, length: usize) -> Request<Body> {
        let body = Body::new(axum::body::Body::from(message(length, false)));
        Request::builder().uri(path).body(body).expect("a request")
    }

    #[tokio::test]
    async fn a_long_request_keeps_its_room_until_it_is_answered_and_replication_needs_none() {
        let (layer, slow) = (AdmissionLayer::new(1 << 20), Slow::default());
        let mut service = layer.layer(slow.clone());
        let long = 700_000;
        let mut read_before = 0;
        let mut read = || {
            let read = slow.read.load(Ordering::Relaxed);
            read - std::mem::replace(&mut read_before, read)
        };
        let mut first = service.call(request("/tikvpb.Tikv/RawPut", long));
        assert!((&mut first).now_or_never().is_none());
        assert_eq!(read(), HEADER_BYTES + long);
        let mut second = service.call(request("/tikvpb.Tikv/RawPut", long));
        assert!((&mut second).now_or_never().is_none());
        assert_eq!(read(), HEADER_BYTES - 1, "the first is served still");
        for (path, length) in [(SNAPSHOT, long), ("/x", 9)] {
            let mut passes = service.call(request(path, length));
            assert!((&mut passes).now_or_never().is_none());
            assert_eq!(read(), HEADER_BYTES + length, "{path}");
        }
        slow.answers.notify_waiters();
        assert!(first.now_or_never().is_some());
        assert!((&mut second).now_or_never().is_none());
        assert_eq!(read(), 1 + long, "now there is room");
        slow.answers.notify_waiters();
        assert!(second.now_or_never().is_some());
        assert!(slow.kept.lock().expect("no panic").is_empty(), "their room is not theirs to keep");

        let mut commands = service.call(request(BATCH_COMMANDS, long));
        assert!((&mut commands).now_or_never().is_none());
        slow.answers.notify_waiters();
        assert!(commands.now_or_never().is_some());
        let kept = || layer.budget.permits as usize - layer.budget.semaphore.available_permits();
        assert_eq!(kept(), long.div_ceil(BYTES_PER_PERMIT), "its commands may still be served");
        slow.kept.lock().expect("no panic").clear();
        assert_eq!(kept(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_hears_within_seconds_that_there_is_no_room() {
        let budget = AdmissionLayer::new(1 << 20).budget;
        let _all = Arc::clone(&budget).take(1 << 20).await.expect("the budget is free");
        let refused = tokio::time::timeout(Duration::from_secs(20), Arc::clone(&budget).take(1));
        let refused = refused.await.expect("an answer").expect_err("there is no room");
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
    }
}
