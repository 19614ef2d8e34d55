//! Writes one snapshot to an upgraded raft connection ([`super::framing`]), as fast as its [`SendWindow`] allows.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_proto::raft_serverpb::SnapshotChunk;
use skerry_raftstore::transport::SendWindow;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use super::connection::{ConnectionError, check_ack};
use super::framing::{self, ACK_INTERVAL, Ack};
use super::queue::WindowClock;

/// A receiver that is silent for this long has vanished. It acknowledges unasked, so no data can hold that up.
const SILENCE_TIMEOUT: Duration = ACK_INTERVAL.saturating_mul(10);

/// Sends `chunks`, and waits until the receiver has stored them. Counts every frame in `progress`.
pub(super) async fn send(
    connection: impl AsyncRead + AsyncWrite,
    chunks: mpsc::Receiver<SnapshotChunk>,
    progress: &AtomicU64,
) -> Result<(), ConnectionError> {
    let (reader, writer) = tokio::io::split(connection);
    let transfer = Transfer {
        window: Mutex::default(),
        receipt_arrived: Notify::new(),
        clock: WindowClock::start(),
    };

    let writing = async {
        // A write fails if the receiver has ended the transfer. The reading half has the reason.
        let _ = transfer.write_chunks(writer, chunks, progress).await;
        std::future::pending().await
    };
    tokio::select! {
        result = transfer.read_acks(reader) => result,
        never = writing => never,
    }
}

/// The state that both halves of the connection share.
struct Transfer {
    window: Mutex<SendWindow>,
    receipt_arrived: Notify,
    clock: WindowClock,
}

impl Transfer {
    async fn write_chunks(
        &self,
        mut writer: impl AsyncWrite + Unpin,
        mut chunks: mpsc::Receiver<SnapshotChunk>,
        progress: &AtomicU64,
    ) -> io::Result<()> {
        let mut frame = Vec::new();
        while let Some(mut chunk) = chunks.recv().await {
            // An empty chunk is never written here, because the receiver would take it for the end of the snapshot.
            while chunk.message.is_some() || !chunk.data.is_empty() {
                while !self.encode_next(&mut chunk, &mut frame) {
                    // `notify_one` stores its signal, so a receipt that has arrived since the check is not missed.
                    self.receipt_arrived.notified().await;
                }
                writer.write_all(&frame).await?;
                writer.flush().await?;
                progress.fetch_add(1, Ordering::Relaxed);
            }
        }

        framing::encode(&SnapshotChunk::default(), &mut frame);
        writer.write_all(&frame).await?;
        writer.flush().await
    }

    /// Moves the next part of `chunk` into `frame`. Returns false if the window is full.
    fn encode_next(&self, chunk: &mut SnapshotChunk, frame: &mut Vec<u8>) -> bool {
        let mut window = self.window.lock();
        let now = self.clock.now();
        let Some(limit) = window.batch_limit(now) else { return false };

        // A chunk may be larger than the window allows. Only its first frame carries the raft message.
        let data = chunk.data.split_to(limit.bytes.min(chunk.data.len()));
        framing::encode(&SnapshotChunk { message: chunk.message.take(), data }, frame);
        if window.on_sent(frame.len(), now) {
            framing::request_receipt(frame);
        }
        true
    }

    async fn read_acks(&self, reader: impl AsyncRead + Unpin) -> Result<(), ConnectionError> {
        let mut reader = BufReader::new(reader);
        loop {
            let ack = timeout(SILENCE_TIMEOUT, Ack::read(&mut reader)).await;
            match check_ack(ack.map_err(|_| ConnectionError::AckTimeout)?)? {
                Ack::Done => return Ok(()),
                Ack::Receipt => {
                    self.window.lock().on_receipt(self.clock.now());
                    self.receipt_arrived.notify_one();
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_receiver_gets_one_window_and_then_the_transfer_fails() {
        let (near, mut far) = tokio::io::duplex(8 << 20);
        let (chunks, stream) = mpsc::channel(1);
        chunks.try_send(SnapshotChunk { message: None, data: vec![0; 1 << 20].into() }).unwrap();

        let result = send(near, stream, &AtomicU64::new(0)).await;
        assert!(matches!(result, Err(ConnectionError::AckTimeout)));
        let bytes = far.read_to_end(&mut Vec::new()).await.unwrap();
        assert!((16 << 10..256 << 10).contains(&bytes), "{bytes}");
    }
}
