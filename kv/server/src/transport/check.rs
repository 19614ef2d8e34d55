//! Both ends of the call that a [store check](skerry_raftstore::shared::store_check) makes.
//!
//! The caller opens a new raft connection, and so passes through the same port, TLS handshake and limits as a client.
//!
//! ```text
//! caller                       receiver
//! the handshake, with `check`  upgraded\n
//! a frame of padding           receipt\n
//!                              ok\n         after a read from the disk,  or  refused: REASON\n
//!                              the same frame
//! ```

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use skerry_base::time::{Clock as _, SystemClock};
use skerry_raftstore::message::external::CheckRequest;
use skerry_raftstore::shared::store_check::CHECK_BYTES;
use skerry_raftstore::store::threads::StoreHandle;
use skerry_scheduler::server::scheduling_stall;
use skerry_storage::storage::ReadPool;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::TransportState;
use super::connection::{self, ConnectionError, check_ack};
use super::framing::{self, Ack, Upgrade};

/// How long the padding may take in one direction.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long reading one block may take, without any wait for a thread.
const BLOCK_READ_MAX: Duration = Duration::from_millis(500);
/// How long it may take with those waits.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The scheduling thread is stuck after this long. With millions of regions, some of its work takes seconds.
const HUNG_SCHEDULING_AGE: Duration = Duration::from_secs(10);

#[derive(prost::Message)]
struct Padding {
    #[prost(bytes = "bytes", tag = "1")]
    bytes: Bytes,
}

/// Why a store has failed a check. `health` shows the message.
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckError {
    #[error("new connections time out; check firewalls, the MTU, and the limit on open files")]
    ConnectTimeout,

    #[error("new connections fail: {0}")]
    Connect(ConnectionError),

    #[error("small packets arrive, but large ones do not; check the MTU of the network")]
    TransferTimeout,

    #[error("{reason}")]
    Refused { reason: String },
}

impl From<ConnectionError> for CheckError {
    fn from(error: ConnectionError) -> CheckError {
        match error {
            ConnectionError::ConnectTimeout { .. } => CheckError::ConnectTimeout,
            other => CheckError::Connect(other),
        }
    }
}

/// Checks another store.
pub(super) async fn call(shared: &TransportState, request: CheckRequest) -> Result<(), CheckError> {
    let opened = connection::open(shared, request.store_id, Some(Upgrade::Check)).await;
    let mut connection = match opened {
        Ok((connection, features)) if features.has_flow_control => connection,
        // A store of release 0.2.0 refuses the upgrade, and one that stops is giving up its leaders anyway.
        Ok(_) | Err(ConnectionError::RemoteStopping) => return Ok(()),
        Err(error) => return Err(error.into()),
    };

    let sending = async {
        let padding = Padding { bytes: vec![0; request.bytes as usize].into() };
        write_padding(&mut connection, &padding).await.map_err(|_| ConnectionError::Broken)?;
        check_ack(Ack::read(&mut connection).await)
    };
    timeout(TRANSFER_TIMEOUT, sending).await.map_err(|_| CheckError::TransferTimeout)??;

    // The receiver reports a read that takes too long, so only the network can make this time out.
    let receiving = async {
        match Ack::read(&mut connection).await {
            Some(Ack::Refused(reason)) => return Err(CheckError::Refused { reason }),
            ack => check_ack(ack)?,
        };
        read_padding(&mut connection).await.map_err(|_| ConnectionError::Broken)?;
        Ok(())
    };
    let received = timeout(READ_TIMEOUT + TRANSFER_TIMEOUT, receiving).await;
    received.map_err(|_| CheckError::TransferTimeout)?
}

/// Why a store cannot respond to a check.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResponseError {
    #[error("reads from its disk hang or are very slow; check the disk")]
    ReadTimeout,

    #[error("its scheduling thread is stuck; restart it")]
    SchedulingStuck,

    #[error(transparent)]
    Read(#[from] skerry_raftstore::Error),

    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The threads that serve a node's clients, apart from those of the network.
#[derive(Clone, Default)]
pub(crate) enum ServingThreads {
    #[default]
    None,
    Store(Weak<ReadPool>),
    Scheduler,
}

impl ServingThreads {
    pub(crate) fn of_store(read_pool: &Arc<ReadPool>) -> ServingThreads {
        ServingThreads::Store(Arc::downgrade(read_pool))
    }

    /// Fails, or does not return, if a client's request would hang on these threads.
    async fn check(&self) -> Result<(), ResponseError> {
        match self {
            ServingThreads::Store(read_pool) => {
                let Some(read_pool) = read_pool.upgrade() else { return Ok(()) };
                // A sample would rarely hit the one bad block, or the bad moment, that clients' reads meet.
                if read_pool.do_reads_stall() {
                    return Err(ResponseError::ReadTimeout);
                }
                read_pool.wait_for_turn().await;
                Ok(())
            }
            ServingThreads::Scheduler if scheduling_stall() > HUNG_SCHEDULING_AGE => {
                Err(ResponseError::SchedulingStuck)
            }
            ServingThreads::Scheduler | ServingThreads::None => Ok(()),
        }
    }
}

/// Responds to the checks of other stores. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Responder {
    pub(super) threads: ServingThreads,
    /// Held during a read, so that a hung disk blocks only one thread.
    reading: Arc<Mutex<()>>,
}

impl Responder {
    /// Serves a connection whose handshake has asked for a check.
    pub(super) async fn respond(
        &self,
        connection: &mut (impl AsyncRead + AsyncWrite + Unpin),
        store: &StoreHandle,
    ) -> Result<(), ResponseError> {
        // The caller must time out first, because a refusal would look like a fault of the disk.
        let padding = timeout(2 * TRANSFER_TIMEOUT, read_padding(connection)).await;
        let padding = padding.map_err(io::Error::from)??;
        Ack::Receipt.write(connection).await?;

        let read = timeout(READ_TIMEOUT, self.read_from_disk(store.clone())).await;
        read.map_err(|_| ResponseError::ReadTimeout)??;

        Ack::Ok.write(connection).await?;
        Ok(write_padding(connection, &padding).await?)
    }

    async fn read_from_disk(&self, store: StoreHandle) -> Result<(), ResponseError> {
        self.threads.check().await?;

        let guard = self.reading.clone().lock_owned().await;
        let read = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            let started_at = SystemClock.monotonic();
            store.read_sample().map(|()| SystemClock.monotonic().saturating_sub(started_at))
        });
        let took = read.await.map_err(io::Error::from)??;
        if took > BLOCK_READ_MAX { Err(ResponseError::ReadTimeout) } else { Ok(()) }
    }
}

async fn write_padding(
    connection: &mut (impl AsyncWrite + Unpin),
    padding: &Padding,
) -> io::Result<()> {
    let mut frame = Vec::new();
    framing::encode(padding, &mut frame);
    connection.write_all(&frame).await?;
    connection.flush().await
}

async fn read_padding(connection: &mut (impl AsyncRead + Unpin)) -> io::Result<Padding> {
    let mut received = BytesMut::new();
    loop {
        let frame = framing::decode(&mut received, 2 * CHECK_BYTES as usize);
        if let Some(frame) = frame.map_err(io::Error::other)? {
            return Ok(frame.message);
        }
        if connection.read_buf(&mut received).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}
