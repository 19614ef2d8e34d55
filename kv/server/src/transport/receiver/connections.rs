//! The receiving end of raft connections ([`crate::transport::framing`]). Each connection has its own task, whose final
//! [`Ack`] gives the reason for closing it.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::{Stream, TryStreamExt as _, future};
use skerry_base::time::{Clock as _, SystemClock};
use skerry_net::{Connection, Protocol};
use skerry_proto::metapb::DiskUsage;
use skerry_proto::raft_serverpb::SnapshotChunk;
use skerry_proto::tikvpb::BatchRaftMessage;
use skerry_raftstore::transport::{QUEUE_BYTES_MAX, Reassembler};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::{RaftReceiver, ReceiveError};
use crate::transport::framing::{
    self, ACK_INTERVAL, Ack, IDLE_KEEP_ALIVE, KEEP_ALIVE, PREFACE, Upgrade, read_line,
};
use crate::transport::snapshots::{self, SnapshotRefusal};

/// A sender that is silent for this long has vanished: an idle one would have sent an empty batch.
const IDLE_TIMEOUT: Duration = KEEP_ALIVE.saturating_mul(5);
/// The same for a data connection, whose sender stays silent for longer.
const DATA_IDLE_TIMEOUT: Duration = IDLE_KEEP_ALIVE.saturating_mul(2);
/// How long input is drained after the final [`Ack`], so that the sender can read it. Closing a socket with unread
/// input would reset the connection.
const LINGER: Duration = Duration::from_secs(1);

type RaftConnection = BufReader<Connection>;

/// Serves the raft connections among a port's connections, and returns the others. `bytes_max` limits a batch.
pub(crate) fn divert_raft_connections(
    incoming: impl Stream<Item = io::Result<Connection>>,
    bytes_max: usize,
    receiver: impl Fn() -> Option<RaftReceiver>,
) -> impl Stream<Item = io::Result<Connection>> {
    incoming.try_filter_map(move |connection| {
        if connection.protocol() != Protocol::Raft {
            return future::ok(Some(connection));
        }
        tokio::spawn(serve(BufReader::new(connection), receiver(), bytes_max));
        future::ok(None)
    })
}

/// Serves one connection until it fails or the store stops. `receiver` is `None` if the store is not running yet.
async fn serve(mut connection: RaftConnection, receiver: Option<RaftReceiver>, bytes_max: usize) {
    let final_ack = match (connection.get_ref().check_node(), receiver) {
        (Err(status), _) => Ack::Refused(status.message().to_string()),
        (Ok(()), None) => Ack::Refused("this port receives no raft messages yet".to_string()),
        (Ok(()), Some(receiver)) => {
            let mut stopping = receiver.stopping.clone();
            tokio::select! {
                biased;
                // An error means that the node is gone.
                _ = stopping.wait_for(|stopping| *stopping) => Ack::Stopping,
                result = receive(&mut connection, &receiver, bytes_max) => match result {
                    Ok(()) => Ack::Done,
                    Err(reason) => Ack::Refused(reason.to_string()),
                },
            }
        }
    };

    let closing = async {
        final_ack.write(&mut connection).await.ok()?;
        connection.shutdown().await.ok()?;
        tokio::io::copy(&mut connection, &mut tokio::io::sink()).await.ok()
    };
    // The sender may be gone already.
    let _ = timeout(LINGER, closing).await;
}

/// Reads the handshake, and then messages, a snapshot or a check. Messages never end without an error.
async fn receive(
    connection: &mut RaftConnection,
    receiver: &RaftReceiver,
    bytes_max: usize,
) -> Result<(), ReceiveError> {
    let handshake = timeout(IDLE_TIMEOUT, read_handshake(connection)).await.ok().flatten();
    let handshake = handshake.ok_or(ReceiveError::Handshake)?;
    let (identity, upgrade) = Upgrade::split(&handshake);
    let (cluster_id, sender) = identity.split_once(' ').unzip();
    receiver.admit(cluster_id, sender)?;
    let ack = if upgrade.is_some() { Ack::Upgraded } else { Ack::Ok };
    let next_ack_at = SystemClock.monotonic() + ACK_INTERVAL;
    ack.write(connection).await?;

    let idle_timeout = match upgrade {
        Some(Upgrade::Snapshot) => return receive_snapshot(connection, receiver, bytes_max).await,
        Some(Upgrade::Check) => {
            return Ok(receiver.responder.respond(connection, &receiver.store).await?);
        }
        Some(Upgrade::Data) => DATA_IDLE_TIMEOUT,
        None => IDLE_TIMEOUT,
    };
    let Err(reason) =
        receive_messages(connection, receiver, bytes_max, idle_timeout, next_ack_at).await;
    Err(reason)
}

/// Delivers batches until the connection ends or is refused. Returns the reason.
async fn receive_messages(
    connection: &mut RaftConnection,
    receiver: &RaftReceiver,
    bytes_max: usize,
    idle_timeout: Duration,
    mut next_ack_at: Duration,
) -> Result<Infallible, ReceiveError> {
    let mut received = BytesMut::new();
    // Incomplete messages are still in the sender's queue, which may exceed its limit by one message.
    let mut reassembler = Reassembler::new(QUEUE_BYTES_MAX + bytes_max);
    loop {
        while let Some(mut frame) = framing::decode::<BatchRaftMessage>(&mut received, bytes_max)? {
            reassembler.reassemble(&mut frame.message.msgs)?;
            receiver.deliver(frame.message)?;
            if frame.wants_receipt {
                Ack::Receipt.write(connection).await?;
            }
        }

        // Acknowledge even in the middle of a batch: on a slow network, a large one outlasts the sender's timeout.
        let now = SystemClock.monotonic();
        if now >= next_ack_at {
            Ack::Ok.write(connection).await?;
            next_ack_at = now + ACK_INTERVAL;
        }

        let read = timeout(idle_timeout, connection.read_buf(&mut received)).await;
        if !matches!(read, Ok(Ok(1..))) {
            return Err(ReceiveError::Idle);
        }
    }
}

/// Receives and stores one snapshot.
async fn receive_snapshot(
    connection: &mut RaftConnection,
    receiver: &RaftReceiver,
    bytes_max: usize,
) -> Result<(), ReceiveError> {
    let RaftReceiver { shared, store, .. } = receiver;
    if shared.disk_space.local_usage() == DiskUsage::Exhausted {
        return Err(SnapshotRefusal::NoSpace.into());
    }

    let (chunks, stream) = mpsc::channel(1);
    tokio::select! {
        biased;
        stored = snapshots::receive(shared.store_id, store, &shared.logger, stream) => Ok(stored?),
        Err(reason) = read_chunks(connection, chunks, bytes_max) => Err(reason),
    }
}

/// Passes a snapshot's chunks on, and closes `chunks` after the last. Keeps acknowledging until it is dropped, so that
/// the sender can tell a slow disk from a dead store.
async fn read_chunks(
    connection: &mut RaftConnection,
    chunks: mpsc::Sender<SnapshotChunk>,
    bytes_max: usize,
) -> Result<Infallible, ReceiveError> {
    let mut ack_timer = interval(ACK_INTERVAL);
    ack_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut received = BytesMut::new();
    loop {
        // This future may be dropped at any point: the bytes that it has read stay in `received`.
        let next_frame = async {
            let permit = chunks.reserve().await.map_err(|_| ReceiveError::Idle)?;
            loop {
                if let Some(frame) = framing::decode::<SnapshotChunk>(&mut received, bytes_max)? {
                    return Ok((permit, frame));
                }
                if connection.read_buf(&mut received).await? == 0 {
                    return Err(ReceiveError::Idle);
                }
            }
        };

        let next = tokio::select! {
            next = next_frame => Some(next?),
            _ = ack_timer.tick() => None,
        };
        let Some((permit, frame)) = next else {
            Ack::Ok.write(connection).await?;
            continue;
        };

        if frame.message == SnapshotChunk::default() {
            break;
        }
        permit.send(frame.message);
        if frame.wants_receipt {
            Ack::Receipt.write(connection).await?;
        }
    }

    drop(chunks);
    loop {
        ack_timer.tick().await;
        Ack::Ok.write(connection).await?;
    }
}

/// Checks the preface, and returns the line that follows it: `CLUSTER-ID STORE-ID HOST:PORT`.
async fn read_handshake(connection: &mut RaftConnection) -> Option<String> {
    if read_line(connection).await? != PREFACE {
        return None;
    }
    read_line(connection).await
}
