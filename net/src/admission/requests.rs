//! Reads the gRPC messages of a call, each within its reservations.
//!
//! 1. The header gives the length, which is reserved. Meanwhile HTTP/2's flow control keeps the rest at the client.
//! 2. The message must then arrive within a timeout.
//! 3. Memory is reserved for decompressing the message, and for its decoded form, which is estimated from its fields.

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

use super::body_reader::BodyReader;
use super::{AdmittedCall, Reservation, UNACCOUNTED_BYTES_MAX, attach_guard};

/// The header of a gRPC message: whether it is compressed, and its length.
pub const GRPC_HEADER_BYTES: usize = 5;
/// How long a client may take to send a message for which memory is reserved.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// gzip is decompressed in chunks of this size, so that the task can yield in time: crafted blocks take 7 µs a byte.
const GZIP_CHUNK_BYTES: usize = 128;
const YIELD_INTERVAL: Duration = Duration::from_micros(500);
/// The window and the tables of a gzip decoder.
const DECODER_BYTES: usize = 96 << 10;

/// An uncompressed message whose decoded form has memory reserved. Keep it for as long as the decoded form lives.
#[derive(Clone, Debug)]
pub struct ReceivedMessage {
    pub bytes: Bytes,
    /// The memory of the decoded message, as estimated by [`Shape::decoded_bytes`].
    pub decoded_bytes: usize,
}

impl ReceivedMessage {
    /// Returns a gRPC header and the message, as two chunks of a body.
    pub fn framed(&self) -> [Result<Bytes, Status>; 2] {
        let length = u32::try_from(self.bytes.len()).expect("an admitted message is under 4 GiB");
        // The first byte is the compression flag.
        let header = [&[0][..], &length.to_be_bytes()].concat();
        [Ok(header.into()), Ok(self.bytes.clone())]
    }

    /// Returns the body of a call with only this message.
    pub fn body(&self) -> Body {
        Body::new(axum::body::Body::from_stream(stream::iter(self.framed())))
    }
}

/// Reads and admits the request messages of one call.
pub struct RequestReader {
    call: Arc<AdmittedCall>,
    pub(super) shape: Shape,
    is_gzip: bool,
    /// An additional limit on the length of a message, set by [`RequestReader::with_etcd_size_limit`].
    bytes_max: usize,
    body: BodyReader,
    /// The bytes that were taken from `body` but not yet consumed.
    chunk: Bytes,
    /// Covers the buffer in which tonic decodes the messages of a stream.
    buffer: Option<Reservation>,
}

impl RequestReader {
    pub fn new(
        call: &Arc<AdmittedCall>,
        shape: Shape,
        headers: &HeaderMap,
        body: Body,
    ) -> RequestReader {
        RequestReader {
            call: call.clone(),
            shape,
            is_gzip: headers.get("grpc-encoding").is_some_and(|name| name == "gzip"),
            bytes_max: usize::MAX,
            body: BodyReader::new(&call.client, body),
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
        let is_at_end = self.chunk.is_empty() && self.body.is_at_end();
        let has_more = !is_at_end && with_receive_timeout(self.fill()).await?;

        match message {
            Some(message) if !has_more => Ok(message),
            _ => Err(Status::internal("the call must have exactly one message")),
        }
    }

    /// Admits a message that was converted from `source`. The message keeps the reservation of `source` alive.
    pub async fn admit_converted(
        mut self,
        message: Vec<u8>,
        source: Bytes,
    ) -> Result<ReceivedMessage, Status> {
        self.check_length(message.len().try_into().unwrap_or(u32::MAX))?;
        let is_compressed = false;
        self.reserve_decoded(attach_guard(message.into(), source), is_compressed).await
    }

    /// Returns the messages of a streaming call, up to the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<ReceivedMessage, Status>> + Send {
        // Both the reader and its future are boxed, so that an idle stream holds only the small future of `fill`.
        stream::try_unfold(Box::new(self), async |mut reader| {
            if !reader.fill().await? {
                return Ok(None);
            }
            Ok(Box::pin(reader.next()).await?.map(|message| (message, reader)))
        })
    }

    /// Reads and admits the next message. Returns `None` at the end of the body.
    pub(super) async fn next(&mut self) -> Result<Option<ReceivedMessage>, Status> {
        if !self.fill().await? {
            return Ok(None);
        }

        let header = self.take(GRPC_HEADER_BYTES).await?;
        let length =
            self.check_length(u32::from_be_bytes([header[1], header[2], header[3], header[4]]))?;
        let is_compressed = match header[0] {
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

        // The call's own reservation covers a message whose decoded form is small.
        if !is_compressed
            && let Some(decoded_bytes) = self.shape.decoded_bytes(&bytes, UNACCOUNTED_BYTES_MAX)
            && decoded_bytes <= UNACCOUNTED_BYTES_MAX
        {
            return Ok(Some(ReceivedMessage { bytes, decoded_bytes }));
        }
        Box::pin(self.reserve_decoded(bytes, is_compressed)).await.map(Some)
    }

    /// Reserves `length` bytes until the call ends: tonic keeps the buffer of a stream's longest message.
    pub(super) fn reserve_stream_buffer(&mut self, length: usize) -> Result<(), Status> {
        let AdmittedCall { admission, client, .. } = &*self.call;
        let buffer = self
            .buffer
            .get_or_insert_with(|| admission.received.empty_reservation(client.holder.clone()));

        if length > buffer.bytes() && !buffer.resize_or_reclaim(length) {
            return Err(admission.exhausted_error("the buffer of a stream"));
        }
        Ok(())
    }

    /// Returns `length` if a message of that size is allowed.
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

    /// Reserves memory for the next `length` bytes, and then reads them.
    async fn take_reserved(&mut self, length: usize) -> Result<Bytes, Status> {
        let (_arriving, memory) = self.call.reserve_incoming(length).await?;
        let bytes = with_receive_timeout(self.take(length)).await?;
        assert_eq!(bytes.len(), length, "a message differs in size from its reservation");
        Ok(attach_guard(bytes, memory))
    }

    /// Decompresses `message` if necessary, and reserves memory for the result and for its decoded form.
    async fn reserve_decoded(
        &mut self,
        message: Bytes,
        is_compressed: bool,
    ) -> Result<ReceivedMessage, Status> {
        // A gzip stream ends with its decompressed length. A client may lie about it, but then `decompress` fails.
        let trailer = message.last_chunk().filter(|_| is_compressed);
        let decompressed_bytes =
            self.check_length(trailer.map_or(0, |length| u32::from_le_bytes(*length)))?;

        let AdmittedCall { admission, client, .. } = &*self.call.clone();
        let mut memory = admission.decoded.empty_reservation(client.holder.clone());
        let mut required_bytes = decompressed_bytes;
        let decoder_bytes = if is_compressed { DECODER_BYTES } else { 0 };
        loop {
            // The decoded size is known only after decompression, so the first round reserves just for that step.
            memory = memory.resize(required_bytes + decoder_bytes).await;
            let mut bytes = message.clone();
            if is_compressed {
                (bytes, memory) =
                    decompress(self.call.clone(), bytes, decompressed_bytes, memory).await?;
            }

            let limit = admission.decoded.bytes_max();
            let Some(decoded_bytes) = self.shape.decoded_bytes(&bytes, limit) else {
                return Err(Status::internal("the request is not valid protobuf"));
            };
            if decoded_bytes > limit {
                return Err(Status::out_of_range(format!(
                    "the request would take over {limit} bytes of memory, half of {}: send fewer keys at a time",
                    admission.limit_name
                )));
            }

            // Waiting while holding part of the budget could deadlock. So if the reservation cannot grow at once, drop
            // the decompressed bytes, wait for the full amount, and decompress again.
            required_bytes = decompressed_bytes + decoded_bytes;
            if memory.try_resize(required_bytes) {
                assert!(memory.bytes() >= decoded_bytes, "a decoded message is not fully reserved");
                return Ok(ReceivedMessage { bytes: attach_guard(bytes, memory), decoded_bytes });
            }
        }
    }

    /// Returns the next `length` bytes, without a copy if they arrived in one chunk.
    async fn take(&mut self, length: usize) -> Result<Bytes, Status> {
        if self.chunk.len() >= length {
            return Ok(self.chunk.split_to(length));
        }

        let mut bytes = BytesMut::with_capacity(length);
        while bytes.len() < length {
            if !self.fill().await? {
                return Err(Status::internal("the request ends inside a message"));
            }
            let count = self.chunk.len().min(length - bytes.len());
            bytes.extend_from_slice(&self.chunk.split_to(count));
        }
        Ok(bytes.freeze())
    }

    /// Waits until `chunk` is not empty. Returns `false` at the end of the body.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.body.next().await? else { return Ok(false) };
            self.chunk = chunk;
        }
        Ok(true)
    }
}

impl AdmittedCall {
    /// Reserves `length` bytes for a message. Also returns a marker, which must be kept until the message has arrived.
    pub(super) async fn reserve_incoming(
        &self,
        length: usize,
    ) -> Result<(Arc<()>, Reservation), Status> {
        let AdmittedCall { admission, client, .. } = self;
        assert!(length <= admission.request_bytes_max, "an oversized request was not refused");

        let arriving = client.connection.arriving.clone();
        let mut memory = admission.received.empty_reservation(client.holder.clone());

        // A waiting message fills the window of its whole connection. A partly received message could then never
        // complete, nor release the memory that this one waits for. Two references to the marker are expected: the
        // connection's and ours.
        let is_another_arriving = Arc::strong_count(&arriving) > 2;
        if !is_another_arriving {
            memory = memory.resize(length).await;
        } else if !memory.resize_or_reclaim(length) {
            return Err(admission.refusal(&format!("a request of {length} bytes")));
        }

        assert_eq!(
            memory.bytes(),
            length.min(admission.received.bytes_max()),
            "a message must be reserved before it is read"
        );
        Ok((arriving, memory))
    }
}

/// Fails if `receive` takes too long, so that a stalled client cannot hold reserved memory forever.
pub(super) async fn with_receive_timeout<T>(
    receive: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    timeout(RECEIVE_TIMEOUT, receive).await.map_err(|_| {
        Status::deadline_exceeded(format!("the request has not arrived within {RECEIVE_TIMEOUT:?}"))
    })?
}

/// Decompresses a message to exactly `length` bytes, which `memory` covers. The work gets a task of its own, because
/// not every caller runs in time slices.
#[allow(clippy::disallowed_methods, reason = "the simulator has no sockets")]
async fn decompress(
    call: Arc<AdmittedCall>,
    compressed: Bytes,
    length: usize,
    memory: Reservation,
) -> Result<(Bytes, Reservation), Status> {
    assert!(length <= call.admission.request_bytes_max, "the decompressed size was not checked");

    let work = async move {
        let mut bytes = vec![0; length];
        let mut resumed_at = Instant::now();
        let mut decoder = flate2::write::GzDecoder::new(&mut bytes[..]);
        for chunk in compressed.chunks(GZIP_CHUNK_BYTES) {
            decoder.write_all(chunk).ok()?;
            if resumed_at.elapsed() > YIELD_INTERVAL {
                yield_now().await;
                resumed_at = Instant::now();
            }
        }

        // This verifies the checksum and the length.
        decoder.finish().ok()?;
        Some((bytes.into(), memory))
    };

    // Dropping the set stops the task.
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { call.time_slices().run(pin!(work)).await });
    match tasks.join_next().await {
        Some(Ok(Some(output))) => Ok(output),
        _ => Err(Status::internal("the request is not valid gzip")),
    }
}
