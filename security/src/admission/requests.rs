//! Reads the gRPC messages of a call, each within its reservations.
//!
//! 1. The header gives the length, which is reserved. Meanwhile HTTP/2's flow control keeps the rest at the client.
//! 2. The message must then arrive in time.
//! 3. It is unpacked and its fields are counted, and the memory for both is reserved.

use std::io::Write as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, stream};
use hyper::HeaderMap;
use skerry_proto::shape::Shape;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::body::Body;

use super::backlog::Reader;
use super::{Admitted, FREE_BYTES, Reservation, holding};

/// The header of a gRPC message: whether it is compressed, and its length.
pub const HEADER_BYTES: usize = 5;
/// How long a client may take to send a message for which memory is reserved.
const ARRIVAL_MAX: Duration = Duration::from_secs(60);
/// gzip is unpacked in pieces of this size, with a yield every so often: crafted blocks take 7 µs a byte.
const PIECE_BYTES: usize = 128;
const YIELD_INTERVAL: Duration = Duration::from_micros(500);
/// The window and the tables of a gzip decoder.
const DECODER_BYTES: usize = 96 << 10;

/// An uncompressed message that may be decoded. Keep it for as long as the result.
#[derive(Clone, Debug)]
pub struct Received {
    pub bytes: Bytes,
    /// See [`Shape::decoded_bytes`].
    pub decoded_bytes: usize,
}

impl Received {
    /// Returns the message with a header again.
    pub fn framed(&self) -> [Result<Bytes, Status>; 2] {
        let length = u32::try_from(self.bytes.len()).expect("it is within the limit");
        [Ok([&[0][..], &length.to_be_bytes()].concat().into()), Ok(self.bytes.clone())]
    }

    /// Returns the body of a call with only this message.
    pub fn body(&self) -> Body {
        Body::new(axum::body::Body::from_stream(stream::iter(self.framed())))
    }
}

/// The request messages of one call.
pub struct Requests {
    call: Arc<Admitted>,
    pub(super) shape: Shape,
    is_gzip: bool,
    /// See [`Requests::limited_like_etcd`].
    bytes_max: usize,
    body: Reader,
    /// Received, but not yet consumed.
    chunk: Bytes,
    /// See [`Requests::keep_buffer`].
    buffer: Option<Reservation>,
}

impl Requests {
    pub fn new(call: &Arc<Admitted>, shape: Shape, headers: &HeaderMap, body: Body) -> Requests {
        let is_gzip = headers.get("grpc-encoding").is_some_and(|name| name == "gzip");
        let body = Reader::new(&call.client, body);
        Requests {
            call: call.clone(),
            shape,
            is_gzip,
            bytes_max: usize::MAX,
            body,
            chunk: Bytes::new(),
            buffer: None,
        }
    }

    /// Refuses longer messages with the status of Go's gRPC server, which clients of etcd look for.
    pub fn limited_like_etcd(self, bytes_max: usize) -> Requests {
        Requests { bytes_max, ..self }
    }

    pub fn is_stream(&self) -> bool {
        self.shape.is_stream
    }

    /// Returns the message of a unary call.
    pub async fn only(mut self) -> Result<Received, Status> {
        let message = self.next().await?;
        let is_over =
            self.chunk.is_empty() && self.body.is_at_end() || !in_time(self.fill()).await?;
        message
            .filter(|_| is_over)
            .ok_or_else(|| Status::internal("the call must have exactly one message"))
    }

    /// Admits a message that was made from `source`, whose reservation it keeps.
    pub async fn converted(mut self, message: Vec<u8>, source: Bytes) -> Result<Received, Status> {
        self.check_length(message.len().try_into().unwrap_or(u32::MAX))?;
        self.reserve_decoded(holding(message.into(), source), false).await
    }

    /// Returns the messages of a streaming call, up to the first error.
    pub fn all(self) -> impl Stream<Item = Result<Received, Status>> + Send {
        // Boxed, so that an idle stream needs only the space for its wait.
        stream::try_unfold(Box::new(self), async |mut this| {
            if !this.fill().await? {
                return Ok(None);
            }
            Ok(Box::pin(this.next()).await?.map(|message| (message, this)))
        })
    }

    pub(super) async fn next(&mut self) -> Result<Option<Received>, Status> {
        if !self.fill().await? {
            return Ok(None);
        }
        let header = self.take(HEADER_BYTES).await?;
        let length =
            self.check_length(u32::from_be_bytes([header[1], header[2], header[3], header[4]]))?;
        let is_packed = match header[0] {
            0 => false,
            1 if self.is_gzip => true,
            _ => return Err(Status::unimplemented("a request may be compressed only with gzip")),
        };
        // Boxed, so that the futures of small requests need no space for these steps.
        let bytes = match length <= FREE_BYTES {
            true => self.take(length).await?,
            false => Box::pin(self.take_reserved(length)).await?,
        };
        match (!is_packed).then(|| self.shape.decoded_bytes(&bytes, FREE_BYTES)).flatten() {
            Some(decoded_bytes @ ..=FREE_BYTES) => Ok(Some(Received { bytes, decoded_bytes })),
            _ => Box::pin(self.reserve_decoded(bytes, is_packed)).await.map(Some),
        }
    }

    /// Reserves `length` bytes until the call ends: tonic keeps the buffer of a stream's longest message.
    pub(super) fn keep_buffer(&mut self, length: usize) -> Result<(), Status> {
        let Admitted { admission, client, .. } = &*self.call;
        let buffer = self.buffer.get_or_insert_with(|| admission.received.nothing(client.tenant));
        let is_kept = length <= buffer.bytes() || buffer.try_resize(length);
        if is_kept { Ok(()) } else { Err(admission.exhausted("the buffer of a stream")) }
    }

    fn check_length(&self, length: u32) -> Result<usize, Status> {
        let (length, limit) = (length as usize, self.call.admission.request_bytes_max);
        if length > self.bytes_max {
            return Err(Status::resource_exhausted(format!(
                "grpc: received message larger than max ({length} vs. {})",
                self.bytes_max
            )));
        }
        if length > limit {
            return Err(Status::out_of_range(format!(
                "a request of {length} bytes is over the limit of {limit} bytes (request-size-max)"
            )));
        }
        Ok(length)
    }

    async fn take_reserved(&mut self, length: usize) -> Result<Bytes, Status> {
        let (_arriving, memory) = self.call.reserve_arrival(length).await?;
        Ok(holding(in_time(self.take(length)).await?, memory))
    }

    async fn reserve_decoded(
        &mut self,
        message: Bytes,
        is_packed: bool,
    ) -> Result<Received, Status> {
        // A gzip stream ends with its unpacked length.
        let trailer = message.last_chunk().filter(|_| is_packed);
        let unpacked =
            self.check_length(trailer.map_or(0, |length| u32::from_le_bytes(*length)))?;
        let Admitted { admission, client, .. } = &*self.call.clone();
        let (mut memory, mut wanted) = (admission.decoded.nothing(client.tenant), unpacked);
        loop {
            memory = memory.resized(wanted + if is_packed { DECODER_BYTES } else { 0 }).await;
            let mut bytes = message.clone();
            if is_packed {
                (bytes, memory) = unpack(self.call.clone(), bytes, unpacked, memory).await?;
            }
            let limit = admission.decoded.bytes_max();
            let decoded_bytes = self.shape.decoded_bytes(&bytes, limit);
            let decoded_bytes = decoded_bytes
                .ok_or_else(|| Status::internal("the request is not valid protobuf"))?;
            if decoded_bytes > limit {
                return Err(Status::out_of_range(format!(
                    "the request would take over {limit} bytes of memory, half of {}: send fewer keys at a time",
                    admission.limit
                )));
            }
            // If this fails, the unpacked bytes are dropped for the wait, and unpacked once more.
            wanted = unpacked + decoded_bytes;
            if memory.try_resize(wanted) {
                return Ok(Received { bytes: holding(bytes, memory), decoded_bytes });
            }
        }
    }

    /// Returns the next `length` bytes, without a copy if they came in one piece.
    async fn take(&mut self, length: usize) -> Result<Bytes, Status> {
        if self.chunk.len() >= length {
            return Ok(self.chunk.split_to(length));
        }
        let mut bytes = BytesMut::with_capacity(length);
        while bytes.len() < length {
            if !self.fill().await? {
                return Err(Status::internal("the request ends inside a message"));
            }
            bytes.extend_from_slice(
                &self.chunk.split_to(self.chunk.len().min(length - bytes.len())),
            );
        }
        Ok(bytes.freeze())
    }

    /// Waits for more bytes. Returns `false` at the end of the body.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.body.next().await? else { return Ok(false) };
            self.chunk = chunk;
        }
        Ok(true)
    }
}

impl Admitted {
    /// Reserves `length` bytes for a message. The first result must be kept until the message has arrived.
    pub(super) async fn reserve_arrival(
        &self,
        length: usize,
    ) -> Result<(Arc<()>, Reservation), Status> {
        let Admitted { admission, client, .. } = self;
        let (arriving, mut memory) =
            (client.link.arriving.clone(), admission.received.nothing(client.tenant));
        if !memory.try_resize(length) {
            // A message that waits fills the window of its whole connection. Another one that is half here could then
            // never end, nor release the memory that this one waits for.
            if Arc::strong_count(&arriving) > 2 {
                return Err(admission.refusal(&format!("a request of {length} bytes")));
            }
            memory = memory.resized(length).await;
        }
        Ok((arriving, memory))
    }
}

pub(super) async fn in_time<T>(
    arrival: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let late = |_| {
        Status::deadline_exceeded(format!("the request has not arrived within {ARRIVAL_MAX:?}"))
    };
    timeout(ARRIVAL_MAX, arrival).await.map_err(late)?
}

/// Unpacks exactly `length` bytes. That has a task of its own, because not every caller runs in time slices.
#[allow(clippy::disallowed_methods, reason = "the simulator has no sockets")]
async fn unpack(
    call: Arc<Admitted>,
    packed: Bytes,
    length: usize,
    memory: Reservation,
) -> Result<(Bytes, Reservation), Status> {
    let work = async move {
        let (mut bytes, mut began) = (vec![0; length], Instant::now());
        let mut decoder = flate2::write::GzDecoder::new(&mut bytes[..]);
        for piece in packed.chunks(PIECE_BYTES) {
            decoder.write_all(piece).ok()?;
            if began.elapsed() > YIELD_INTERVAL {
                yield_now().await;
                began = Instant::now();
            }
        }
        // This verifies the checksum and the length.
        decoder.finish().ok()?;
        Some((bytes.into(), memory))
    };
    // Dropping the set stops the task.
    let mut task = JoinSet::from_iter([async move { call.time().run(pin!(work)).await }]);
    let unpacked = task.join_next().await.and_then(|ended| ended.ok()?);
    unpacked.ok_or_else(|| Status::internal("the request is not valid gzip"))
}
