//! The receiving end of raft connections ([`crate::transport::framing`]). Each connection has its own task, whose final
//! [`Ack`] gives the reason for closing it.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::{Stream, TryStreamExt as _, future};
use skerry_base::time::{Clock as _, SystemClock};
use skerry_net::{Connection, Protocol};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

use super::{RaftReceiver, ReceiveError};
use crate::transport::framing::{self, ACK_INTERVAL, Ack, KEEP_ALIVE, PREFACE, read_line};

/// A sender that is silent for this long has vanished: an idle one would have sent an empty batch.
const IDLE_TIMEOUT: Duration = KEEP_ALIVE.saturating_mul(5);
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
                Err(reason) = receive(&mut connection, &receiver, bytes_max) => Ack::Refused(reason.to_string()),
            }
        }
    };

    let closing = async {
        send_ack(&mut connection, &final_ack).await.ok()?;
        connection.shutdown().await.ok()?;
        tokio::io::copy(&mut connection, &mut tokio::io::sink()).await.ok()
    };
    // The sender may be gone already.
    let _ = timeout(LINGER, closing).await;
}

/// Delivers batches until the connection ends or is refused. Returns the reason.
async fn receive(
    connection: &mut RaftConnection,
    receiver: &RaftReceiver,
    bytes_max: usize,
) -> Result<Infallible, ReceiveError> {
    let handshake = timeout(IDLE_TIMEOUT, read_handshake(connection)).await.ok().flatten();
    let handshake = handshake.ok_or(ReceiveError::Handshake)?;
    let (cluster_id, sender) = handshake.split_once(' ').unzip();
    receiver.admit(cluster_id, sender)?;

    let mut received = BytesMut::new();
    let mut next_ack_at = Duration::ZERO;
    loop {
        while let Some(batch) = framing::decode(&mut received, bytes_max)? {
            receiver.deliver(batch)?;
        }

        // Acknowledge even in the middle of a batch: on a slow network, a large one outlasts the sender's timeout.
        let now = SystemClock.monotonic();
        if now >= next_ack_at {
            send_ack(connection, &Ack::Ok).await?;
            next_ack_at = now + ACK_INTERVAL;
        }

        let read = timeout(IDLE_TIMEOUT, connection.read_buf(&mut received)).await;
        if !matches!(read, Ok(Ok(1..))) {
            return Err(ReceiveError::Idle);
        }
    }
}

/// Checks the preface, and returns the line that follows it: `CLUSTER-ID STORE-ID HOST:PORT`.
async fn read_handshake(connection: &mut RaftConnection) -> Option<String> {
    if read_line(connection).await? != PREFACE {
        return None;
    }
    read_line(connection).await
}

async fn send_ack(connection: &mut RaftConnection, ack: &Ack) -> io::Result<()> {
    connection.write_all(ack.encode().as_bytes()).await?;
    connection.flush().await
}
