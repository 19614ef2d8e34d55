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

use super::backlog::BodyReader;
use super::{AdmittedCall, Reservation, UNACCOUNTED_BYTES_MAX, attach_guard};

/// The header of a gRPC message: whether it is compressed, and its length.
pub const GRPC_HEADER_BYTES: usize = 5;
/// How long a client may take to send a message for which memory is reserved.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// gzip is unpacked in pieces of this size, with a yield every so often: crafted blocks take 7 µs a byte.
const GZIP_CHUNK_BYTES: usize = 128;
const YIELD_INTERVAL: Duration = Duration::from_micros(500);
/// The window and the tables of a gzip decoder.
const DECODER_BYTES: usize = 96 << 10;

/// An uncompressed message that may be decoded. Keep it for as long as the result.
#[derive(Clone, Debug)]
pub struct ReceivedMessage {
    pub bytes: Bytes,
    /// See [`Shape::decoded_bytes`].
    pub decoded_bytes: usize,
}

impl ReceivedMessage {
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
pub struct RequestReader {
    call: Arc<AdmittedCall>,
    pub(super) shape: Shape,
    is_gzip: bool,
    /// See [`RequestReader::with_etcd_size_limit`].
    bytes_max: usize,
    body: BodyReader,
    /// Received, but not yet consumed.
    chunk: Bytes,
    /// See [`RequestReader::reserve_stream_buffer`].
    buffer: Option<Reservation>,
}

impl RequestReader {
    pub fn new(
        call: &Arc<AdmittedCall>,
        shape: Shape,
        headers: &HeaderMap,
        body: Body,
    ) -> RequestReader {
        let is_gzip = headers.get("grpc-encoding").is_some_and(|name| name == "gzip");
        let body = BodyReader::new(&call.client, body);
        RequestReader {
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
    pub fn with_etcd_size_limit(self, bytes_max: usize) -> RequestReader {
        RequestReader { bytes_max, ..self }
    }

    pub fn is_stream(&self) -> bool {
        self.shape.is_stream
    }

    /// Returns the message of a unary call.
    pub async fn read_unary(mut self) -> Result<ReceivedMessage, Status> {
        let message = self.next().await?;
        let is_over = self.chunk.is_empty() && self.body.is_at_end()
            || !with_receive_timeout(self.fill()).await?;
        message
            .filter(|_| is_over)
            .ok_or_else(|| Status::internal("the call must have exactly one message"))
    }

    /// Admits a message that was made from `source`, whose reservation it keeps.
    pub async fn admit_converted(
        mut self,
        message: Vec<u8>,
        source: Bytes,
    ) -> Result<ReceivedMessage, Status> {
        self.check_length(message.len().try_into().unwrap_or(u32::MAX))?;
        self.reserve_decoded(attach_guard(message.into(), source), false).await
    }

    /// Returns the messages of a streaming call, up to the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<ReceivedMessage, Status>> + Send {
        // Boxed, so that an idle stream needs only the space for its wait.
        stream::try_unfold(Box::new(self), async |mut this| {
            if !this.fill().await? {
                return Ok(None);
            }
            Ok(Box::pin(this.next()).await?.map(|message| (message, this)))
        })
    }

    pub(super) async fn next(&mut self) -> Result<Option<ReceivedMessage>, Status> {
        if !self.fill().await? {
            return Ok(None);
        }
        let header = self.take(GRPC_HEADER_BYTES).await?;
        let length =
            self.check_length(u32::from_be_bytes([header[1], header[2], header[3], header[4]]))?;
        let is_packed = match header[0] {
            0 => false,
            1 if self.is_gzip => true,
            _ => return Err(Status::unimplemented("a request may be compressed only with gzip")),
        };
        // Boxed, so that the futures of small requests need no space for these steps.
        let bytes = if length <= UNACCOUNTED_BYTES_MAX {
            self.take(length).await?
        } else {
            Box::pin(self.take_reserved(length)).await?
        };
        match (!is_packed)
            .then(|| self.shape.decoded_bytes(&bytes, UNACCOUNTED_BYTES_MAX))
            .flatten()
        {
            Some(decoded_bytes @ ..=UNACCOUNTED_BYTES_MAX) => {
                Ok(Some(ReceivedMessage { bytes, decoded_bytes }))
            }
            _ => Box::pin(self.reserve_decoded(bytes, is_packed)).await.map(Some),
        }
    }

    /// Reserves `length` bytes until the call ends: tonic keeps the buffer of a stream's longest message.
    pub(super) fn reserve_stream_buffer(&mut self, length: usize) -> Result<(), Status> {
        let AdmittedCall { admission, client, .. } = &*self.call;
        let buffer = self
            .buffer
            .get_or_insert_with(|| admission.received.empty_reservation(client.resource_group));
        let is_kept = length <= buffer.bytes() || buffer.try_resize(length);
        if is_kept { Ok(()) } else { Err(admission.exhausted_error("the buffer of a stream")) }
    }

    fn check_length(&self, length: u32) -> Result<usize, Status> {
        let length = length as usize;
        let limit = self.call.admission.request_bytes_max;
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
        let (_arriving, memory) = self.call.reserve_incoming(length).await?;
        Ok(attach_guard(with_receive_timeout(self.take(length)).await?, memory))
    }

    async fn reserve_decoded(
        &mut self,
        message: Bytes,
        is_packed: bool,
    ) -> Result<ReceivedMessage, Status> {
        // A gzip stream ends with its unpacked length.
        let trailer = message.last_chunk().filter(|_| is_packed);
        let unpacked =
            self.check_length(trailer.map_or(0, |length| u32::from_le_bytes(*length)))?;
        let AdmittedCall { admission, client, .. } = &*self.call.clone();
        let mut memory = admission.decoded.empty_reservation(client.resource_group);
        let mut wanted = unpacked;
        loop {
            memory = memory.resize(wanted + if is_packed { DECODER_BYTES } else { 0 }).await;
            let mut bytes = message.clone();
            if is_packed {
                (bytes, memory) = decompress(self.call.clone(), bytes, unpacked, memory).await?;
            }
            let limit = admission.decoded.bytes_max();
            let decoded_bytes = self.shape.decoded_bytes(&bytes, limit);
            let decoded_bytes = decoded_bytes
                .ok_or_else(|| Status::internal("the request is not valid protobuf"))?;
            if decoded_bytes > limit {
                return Err(Status::out_of_range(format!(
                    "the request would take over {limit} bytes of memory, half of {}: send fewer keys at a time",
                    admission.limit_name
                )));
            }
            // If this fails, the unpacked bytes are dropped for the wait, and unpacked once more.
            wanted = unpacked + decoded_bytes;
            if memory.try_resize(wanted) {
                return Ok(ReceivedMessage { bytes: attach_guard(bytes, memory), decoded_bytes });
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

impl AdmittedCall {
    /// Reserves `length` bytes for a message. The first result must be kept until the message has arrived.
    pub(super) async fn reserve_incoming(
        &self,
        length: usize,
    ) -> Result<(Arc<()>, Reservation), Status> {
        let AdmittedCall { admission, client, .. } = self;
        let arriving = client.connection.arriving.clone();
        let mut memory = admission.received.empty_reservation(client.resource_group);
        if !memory.try_resize(length) {
            // A message that waits fills the window of its whole connection. Another one that is half here could then
            // never end, nor release the memory that this one waits for.
            if Arc::strong_count(&arriving) > 2 {
                return Err(admission.refusal(&format!("a request of {length} bytes")));
            }
            memory = memory.resize(length).await;
        }
        Ok((arriving, memory))
    }
}

pub(super) async fn with_receive_timeout<T>(
    arrival: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let late = |_| {
        Status::deadline_exceeded(format!("the request has not arrived within {RECEIVE_TIMEOUT:?}"))
    };
    timeout(RECEIVE_TIMEOUT, arrival).await.map_err(late)?
}

/// Unpacks exactly `length` bytes. That has a task of its own, because not every caller runs in time slices.
#[allow(clippy::disallowed_methods, reason = "the simulator has no sockets")]
async fn decompress(
    call: Arc<AdmittedCall>,
    packed: Bytes,
    length: usize,
    memory: Reservation,
) -> Result<(Bytes, Reservation), Status> {
    let work = async move {
        let mut bytes = vec![0; length];
        let mut began = Instant::now();
        let mut decoder = flate2::write::GzDecoder::new(&mut bytes[..]);
        for piece in packed.chunks(GZIP_CHUNK_BYTES) {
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
    let mut task: JoinSet<_> =
        [async move { call.time_slices().run(pin!(work)).await }].into_iter().collect();
    let unpacked = task.join_next().await.and_then(|ended| ended.ok()?);
    unpacked.ok_or_else(|| Status::internal("the request is not valid gzip"))
}
