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
//! Length and checksum (CRC-32C) are those of the batch, and have four bytes each, big-endian. A sender that misses an
//! acknowledgement sends an empty batch, so either end notices if the other has vanished.
//!
//! # Upgrades
//!
//! The sender may end its second line with `data`, `snapshot` or `check`, and the receiver agrees with `upgraded\n`.
//! A connection for control messages is not upgraded. After an upgrade:
//!
//! * The two highest bits of the length are flags, and are also XORed into the checksum. One marks a batch that is
//!   compressed with LZ4. The other requests `receipt\n`, for flow control ([`skerry_raftstore::transport`]).
//! * With `data`, a batch may hold fragments of messages.
//! * With `snapshot`, each frame holds a `SnapshotChunk`, and an empty one is the last. The receiver responds `done\n`.
//! * With `check`, the connection carries one [store check](skerry_raftstore::shared::store_check).
//!
//! Flow control protects the network only. The receiver drops the messages that its store has no space for.

use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use prost::Message;
use skerry_net::{ClientConnection, Dialer, DialerExt as _};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
    BufReader,
};

/// The first line that a sender writes.
pub(super) const PREFACE: &str = "skerry raft messages v1";
/// The minimum interval at which a receiver sends [`Ack::Ok`].
pub(crate) const ACK_INTERVAL: Duration = Duration::from_secs(1);
/// After this long without an [`Ack`], a sender sends an empty batch. After twice as long, it closes the connection.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// The interval of empty batches on an idle `data` connection. They keep firewalls from forgetting it.
pub(super) const IDLE_KEEP_ALIVE: Duration = Duration::from_secs(60);

/// The flag of a frame whose content is an LZ4 block, preceded by its uncompressed size.
pub const COMPRESSED: u32 = 1 << 31;
/// The flag of a frame that the receiver confirms with [`Ack::Receipt`].
const WANTS_RECEIPT: u32 = 1 << 30;
/// Compressing a smaller frame would not save a packet.
const COMPRESSED_BYTES_MIN: usize = 2 << 10;
/// The highest compression ratio that LZ4 can reach.
const COMPRESSION_RATIO_MAX: usize = 255;

/// The size of the length and the checksum that precede a batch.
const HEADER_BYTES: usize = 8;
/// The limit for a line of text.
const LINE_BYTES_MAX: u64 = 1 << 10;
/// The receiver's buffer grows in steps of this size at least.
const READ_BYTES: usize = 64 << 10;

/// What a sender may ask for in its handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Upgrade {
    Data,
    Snapshot,
    Check,
}

impl Upgrade {
    /// The end of a handshake that asks for this upgrade.
    pub(super) fn suffix(self) -> &'static str {
        match self {
            Upgrade::Data => " data",
            Upgrade::Snapshot => " snapshot",
            Upgrade::Check => " check",
        }
    }

    /// Splits a handshake into the part that identifies the sender, and the upgrade that it asks for.
    pub(super) fn split(handshake: &str) -> (&str, Option<Upgrade>) {
        for upgrade in [Upgrade::Data, Upgrade::Snapshot, Upgrade::Check] {
            if let Some(identity) = handshake.strip_suffix(upgrade.suffix()) {
                return (identity, Some(upgrade));
            }
        }
        (handshake, None)
    }
}

/// A line that the receiver sends back. `Done`, `Stopping` and `Refused` end the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ack {
    Ok,
    /// The receiver agrees to the [`Upgrade`].
    Upgraded,
    /// The next frame that requested a receipt has arrived.
    Receipt,
    /// The snapshot is stored, or is not needed.
    Done,
    Stopping,
    Refused(String),
}

impl Ack {
    pub(super) fn encode(&self) -> String {
        match self {
            Ack::Ok => "ok\n".to_string(),
            Ack::Upgraded => "upgraded\n".to_string(),
            Ack::Receipt => "receipt\n".to_string(),
            Ack::Done => "done\n".to_string(),
            Ack::Stopping => "stopping\n".to_string(),
            Ack::Refused(reason) => format!("refused: {reason}\n"),
        }
    }

    /// Sends this acknowledgement at once.
    pub(super) async fn write(
        &self,
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> std::io::Result<()> {
        writer.write_all(self.encode().as_bytes()).await?;
        writer.flush().await
    }

    /// Reads one acknowledgement. Returns `None` if the connection ends or the line is invalid.
    pub(crate) async fn read(reader: &mut (impl AsyncBufRead + Unpin)) -> Option<Ack> {
        match read_line(reader).await?.as_str() {
            "ok" => Some(Ack::Ok),
            "upgraded" => Some(Ack::Upgraded),
            "receipt" => Some(Ack::Receipt),
            "done" => Some(Ack::Done),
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

/// Replaces the contents of `frame` with a message and its header.
pub(crate) fn encode(message: &impl Message, frame: &mut Vec<u8>) {
    frame.clear();
    frame.extend([0; HEADER_BYTES]);
    message.encode_raw(frame);
    write_header(frame);
}

/// Compresses a frame that has no flags yet, if it is large and becomes smaller.
pub(super) fn compress(frame: &mut Vec<u8>) {
    if frame.len() < COMPRESSED_BYTES_MIN {
        return;
    }

    let compressed = lz4_flex::block::compress_prepend_size(&frame[HEADER_BYTES..]);
    if HEADER_BYTES + compressed.len() < frame.len() {
        frame.truncate(HEADER_BYTES);
        frame.extend_from_slice(&compressed);
        write_header(frame);
        set_flag(frame, COMPRESSED);
    }
}

/// Marks a frame as one that the receiver must confirm.
pub(super) fn request_receipt(frame: &mut [u8]) {
    set_flag(frame, WANTS_RECEIPT);
}

fn write_header(frame: &mut [u8]) {
    let (header, content) = frame.split_at_mut(HEADER_BYTES);
    assert!(content.len() < WANTS_RECEIPT as usize, "an entry is smaller than 1 GiB");
    header[..4].copy_from_slice(&(content.len() as u32).to_be_bytes());
    header[4..].copy_from_slice(&crc32c::crc32c(content).to_be_bytes());
}

fn set_flag(frame: &mut [u8], flag: u32) {
    let [high_byte, ..] = flag.to_be_bytes();
    frame[0] |= high_byte;
    frame[4] ^= high_byte;
}

/// A decoded frame.
#[derive(Debug, PartialEq, Eq)]
pub struct Frame<M> {
    pub message: M,
    pub wants_receipt: bool,
}

/// Why received bytes are not a batch.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    #[error("a batch has {length} bytes, and the limit is {bytes_max}")]
    TooLarge { length: usize, bytes_max: usize },

    #[error("a batch does not match its checksum")]
    Checksum,

    #[error("a batch cannot be decompressed")]
    Compression,

    #[error(transparent)]
    Decode(prost::DecodeError),
}

/// Takes the first frame out of `received`. If it is not complete yet, returns `None` and makes room for more.
pub fn decode<M: Message + Default>(
    received: &mut BytesMut,
    bytes_max: usize,
) -> Result<Option<Frame<M>>, FrameError> {
    // An incomplete header is read as that of an empty batch, so that only the rest of the header counts as missing.
    let mut header = received.get(..HEADER_BYTES).unwrap_or(&[0; HEADER_BYTES]);
    let flags_and_length = header.get_u32();
    let flags = flags_and_length & (COMPRESSED | WANTS_RECEIPT);
    let length = (flags_and_length & !flags) as usize;
    let checksum = header.get_u32() ^ flags;
    if length > bytes_max {
        return Err(FrameError::TooLarge { length, bytes_max });
    }

    let missing = (HEADER_BYTES + length).saturating_sub(received.len());
    if missing > 0 {
        if received.capacity() - received.len() < missing.min(READ_BYTES) {
            // Grow in proportion to the bytes received, so that a false length cannot allocate much memory.
            received.reserve(missing.min(8 * received.len()).max(READ_BYTES));
        }
        return Ok(None);
    }

    received.advance(HEADER_BYTES);
    let bytes = received.split_to(length).freeze();
    if crc32c::crc32c(&bytes) != checksum {
        return Err(FrameError::Checksum);
    }

    let bytes = if flags & COMPRESSED == 0 { bytes } else { decompress(&bytes, bytes_max)? };
    let message = M::decode(bytes).map_err(FrameError::Decode)?;
    Ok(Some(Frame { message, wants_receipt: flags & WANTS_RECEIPT != 0 }))
}

/// Decompresses a frame's content. The size that it claims is checked before that much memory is allocated.
fn decompress(content: &[u8], bytes_max: usize) -> Result<Bytes, FrameError> {
    let (length, block) =
        lz4_flex::block::uncompressed_size(content).map_err(|_| FrameError::Compression)?;
    if length > bytes_max {
        return Err(FrameError::TooLarge { length, bytes_max });
    }
    if length > COMPRESSION_RATIO_MAX * block.len() {
        return Err(FrameError::Compression);
    }
    lz4_flex::block::decompress(block, length).map(Bytes::from).map_err(|_| FrameError::Compression)
}

#[cfg(test)]
mod tests {
    use skerry_proto::raft_serverpb::RaftMessage;
    use skerry_proto::tikvpb::BatchRaftMessage;

    use super::*;

    fn decode_batch(
        received: &mut BytesMut,
        bytes_max: usize,
    ) -> Result<Option<BatchRaftMessage>, FrameError> {
        Ok(decode(received, bytes_max)?.map(|frame| frame.message))
    }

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
                found.extend(std::iter::from_fn(|| decode_batch(&mut received, 1_000).unwrap()));
            }
            assert_eq!(found, sent, "in steps of {step}");
        }
    }

    #[test]
    fn a_compressed_batch_is_limited_by_its_uncompressed_size() {
        let mut bytes = frame(&batch(100_000));
        compress(&mut bytes);
        request_receipt(&mut bytes);
        assert!(bytes.len() < 1_000);

        let expected = Frame { message: batch(100_000), wants_receipt: true };
        assert_eq!(decode(&mut BytesMut::from(&bytes[..]), 200_000), Ok(Some(expected)));
        let refused = decode_batch(&mut BytesMut::from(&bytes[..]), 50_000);
        assert!(matches!(refused, Err(FrameError::TooLarge { .. })));
    }

    #[test]
    fn no_flipped_bit_yields_a_batch() {
        let whole = frame(&batch(20));
        for bit in 0..8 * whole.len() {
            let mut received = BytesMut::from(&whole[..]);
            received[bit / 8] ^= 1 << (bit % 8);
            assert!(!matches!(decode_batch(&mut received, 1_000), Ok(Some(_))), "bit {bit}");
        }
    }

    #[test]
    fn a_claimed_length_takes_no_memory_and_one_over_the_limit_is_refused() {
        let mut received = BytesMut::from(&[4, 0, 0, 0, 0, 0, 0, 0][..]);
        assert_eq!(decode_batch(&mut received, 64 << 20), Ok(None));
        assert!(received.capacity() <= 2 * READ_BYTES);
        assert!(decode_batch(&mut received, 63 << 20).is_err());
    }
}
