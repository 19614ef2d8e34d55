//! The format of a *raft connection*, which carries raft messages from one store to another, without gRPC.
//!
//! A connection uses the store's usual port, with TLS if the port has it. The listener distinguishes the connection
//! from HTTP by its first byte, or by the protocol named in the TLS handshake ([`skerry_net::Protocol`]).
//!
//! ```text
//! sender                                        receiver
//! skerry raft messages v1\n
//! CLUSTER-ID STORE-ID HOST:PORT\n               ok\n               or  refused: REASON\n
//! length | checksum | BatchRaftMessage          ok\n               once a second, while bytes arrive
//! length | checksum | BatchRaftMessage          stopping\n         or  refused: REASON\n
//! ```
//!
//! Length and checksum (CRC-32C) are those of the batch, and have four bytes each, big-endian. A sender that has heard
//! nothing for a while sends an empty batch, so either end notices if the other has vanished.
//!
//! The protocol has no flow control of its own. The receiver drops what its store has no space for.

use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use prost::Message as _;
use skerry_net::{ClientConnection, Dialer, DialerExt as _};
use skerry_proto::tikvpb::BatchRaftMessage;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader,
};

/// The first line that a sender writes.
pub(super) const PREFACE: &str = "skerry raft messages v1";
/// The minimum interval at which a receiver sends [`Ack::Ok`].
pub(crate) const ACK_INTERVAL: Duration = Duration::from_secs(1);
/// After this long without an [`Ack`], a sender sends an empty batch. After twice as long, it closes the connection.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// The size of the length and the checksum that precede a batch.
const HEADER_BYTES: usize = 8;
/// The limit for a line of text.
const LINE_BYTES_MAX: u64 = 1 << 10;
/// A step beyond [`READ_BYTES`] grows the receiver's buffer by at most this multiple of the bytes in it.
const GROWTH_FACTOR: usize = 8;
/// The receiver's buffer grows in steps of this size at least.
const READ_BYTES: usize = 64 << 10;

/// A line that the receiver sends back. Any but `Ok` ends the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ack {
    Ok,
    Stopping,
    Refused(String),
}

impl Ack {
    pub(super) fn encode(&self) -> String {
        match self {
            Ack::Ok => "ok\n".to_string(),
            Ack::Stopping => "stopping\n".to_string(),
            Ack::Refused(reason) => format!("refused: {reason}\n"),
        }
    }

    /// Reads one acknowledgement. Returns `None` if the connection ends or the line is invalid.
    pub(crate) async fn read(reader: &mut (impl AsyncBufRead + Unpin)) -> Option<Ack> {
        match read_line(reader).await?.as_str() {
            "ok" => Some(Ack::Ok),
            "stopping" => Some(Ack::Stopping),
            text => text.strip_prefix("refused: ").map(|reason| Ack::Refused(reason.to_string())),
        }
    }
}

/// Connects to `address` and sends the handshake. Returns the connection, and the receiver's acknowledgement if it
/// sent a valid one.
pub(crate) async fn open(
    dialer: &Dialer,
    address: &str,
    cluster_id: u64,
    sender: &str,
) -> std::io::Result<(BufReader<ClientConnection>, Option<Ack>)> {
    let mut connection = BufReader::new(dialer.connect_raft(address).await?);
    connection.write_all(format!("{PREFACE}\n{cluster_id} {sender}\n").as_bytes()).await?;
    connection.flush().await?;

    let ack = Ack::read(&mut connection).await;
    Ok((connection, ack))
}

/// Reads a line and strips its newline. Returns `None` if the read fails, or the line is incomplete or too long.
pub(super) async fn read_line(reader: &mut (impl AsyncBufRead + Unpin)) -> Option<String> {
    let mut text = String::new();
    reader.take(LINE_BYTES_MAX).read_line(&mut text).await.ok()?;
    (text.pop() == Some('\n')).then_some(text)
}

/// Replaces the contents of `frame` with a batch and its header.
pub(crate) fn encode(batch: &BatchRaftMessage, frame: &mut Vec<u8>) {
    let length = u32::try_from(batch.encoded_len()).expect("an entry is far smaller than 4 GiB");
    frame.clear();
    frame.reserve(HEADER_BYTES + length as usize);

    frame.extend(length.to_be_bytes());
    // Leave space for the checksum, which is known only after the batch is encoded.
    frame.extend([0; 4]);
    batch.encode_raw(frame);

    let checksum = crc32c::crc32c(&frame[HEADER_BYTES..]);
    frame[4..HEADER_BYTES].copy_from_slice(&checksum.to_be_bytes());
}

/// Why received bytes are not a batch.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    #[error("a batch has {length} bytes, and the limit is {bytes_max}")]
    TooLarge { length: usize, bytes_max: usize },

    #[error("a batch does not match its checksum")]
    Checksum,

    #[error(transparent)]
    Decode(prost::DecodeError),
}

/// Takes the first batch out of `received`. If it is not complete yet, returns `None` and makes room for more.
pub fn decode(
    received: &mut BytesMut,
    bytes_max: usize,
) -> Result<Option<BatchRaftMessage>, FrameError> {
    // An incomplete header is read as that of an empty batch, so that only the rest of the header counts as missing.
    let mut header = received.get(..HEADER_BYTES).unwrap_or(&[0; HEADER_BYTES]);
    let length = header.get_u32() as usize;
    let checksum = header.get_u32();
    if length > bytes_max {
        return Err(FrameError::TooLarge { length, bytes_max });
    }

    let missing = (HEADER_BYTES + length).saturating_sub(received.len());
    if missing > 0 {
        if received.capacity() - received.len() < missing.min(READ_BYTES) {
            // Grow in proportion to the bytes received, so that a false length cannot allocate much memory.
            received.reserve(missing.min(GROWTH_FACTOR * received.len()).max(READ_BYTES));
        }
        return Ok(None);
    }

    received.advance(HEADER_BYTES);
    let bytes = received.split_to(length).freeze();
    if crc32c::crc32c(&bytes) != checksum {
        return Err(FrameError::Checksum);
    }
    BatchRaftMessage::decode(bytes).map(Some).map_err(FrameError::Decode)
}

#[cfg(test)]
mod tests {
    use skerry_proto::raft_serverpb::RaftMessage;

    use super::*;

    fn batch(bytes: usize) -> BatchRaftMessage {
        let message = RaftMessage { message: vec![7; bytes].into(), ..Default::default() };
        BatchRaftMessage { msgs: vec![message], ..Default::default() }
    }

    fn frame(batch: &BatchRaftMessage) -> Vec<u8> {
        let mut frame = Vec::new();
        encode(batch, &mut frame);
        frame
    }

    #[test]
    fn batches_are_found_wherever_the_bytes_are_cut() {
        let sent = [batch(3), BatchRaftMessage::default(), batch(300)];
        let bytes: Vec<u8> = sent.iter().flat_map(frame).collect();
        for step in 1..=bytes.len() {
            let mut received = BytesMut::new();
            let mut found = Vec::new();
            for part in bytes.chunks(step) {
                received.extend_from_slice(part);
                found.extend(std::iter::from_fn(|| decode(&mut received, 1_000).unwrap()));
            }
            assert_eq!(found, sent, "in steps of {step}");
        }
    }

    #[test]
    fn no_flipped_bit_yields_a_batch() {
        let whole = frame(&batch(20));
        for bit in 0..8 * whole.len() {
            let mut received = BytesMut::from(&whole[..]);
            received[bit / 8] ^= 1 << (bit % 8);
            assert!(!matches!(decode(&mut received, 1_000), Ok(Some(_))), "bit {bit}");
        }
    }

    #[test]
    fn a_claimed_length_takes_no_memory_and_one_over_the_limit_is_refused() {
        let mut received = BytesMut::from(&[4, 0, 0, 0, 0, 0, 0, 0][..]);
        assert_eq!(decode(&mut received, 64 << 20), Ok(None));
        assert!(received.capacity() <= 2 * READ_BYTES);
        assert!(decode(&mut received, 63 << 20).is_err());
    }
}
