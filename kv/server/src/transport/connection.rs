//! The task that keeps the connection to one store open.
//!
//! 1. When there is a message, it opens a raft connection ([`crate::transport::framing`]).
//! 2. When the connection breaks, the address is marked stale, because the store may have moved. Messages are dropped
//!    and reported as lost during a backoff, and then the task starts over.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use skerry_base::backoff::Backoff;
use skerry_base::time::entropy;
use skerry_proto::types::StoreId;
use slog::{info, warn};
use tokio::io::{AsyncBufRead, BufReader};
use tokio::time::timeout;

use super::queue::SendQueue;
use super::{CONNECT_TIMEOUT, TransportState};
use crate::scheduler_client::SchedulerError;
use crate::transport::framing::{self, Ack, KEEP_ALIVE};

/// The initial reconnect backoff. It doubles each time.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// The maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Why a raft connection to another store could not be opened, or has ended.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error(transparent)]
    Resolve(#[from] SchedulerError),

    #[error("{address}: {source}")]
    Connect { address: String, source: std::io::Error },

    #[error("{address} is not responding")]
    ConnectTimeout { address: String },

    #[error("the remote node is not responding")]
    AckTimeout,

    #[error("the remote node is stopping")]
    RemoteStopping,

    #[error("the connection is broken")]
    Broken,

    #[error("{reason}")]
    Refused { reason: String },
}

/// Connects to one store, and reconnects after failures.
pub(super) struct ConnectionTask {
    shared: Arc<TransportState>,
    store_id: StoreId,
    queue: Arc<SendQueue>,
    backoff: Backoff,
    /// Whether the other store has announced its shutdown, so that failures to reconnect are expected.
    is_remote_stopping: bool,
}

impl ConnectionTask {
    pub(super) fn new(
        shared: Arc<TransportState>,
        store_id: StoreId,
        queue: Arc<SendQueue>,
    ) -> Self {
        let backoff = Backoff::exponential(BACKOFF_MIN, BACKOFF_MAX);
        ConnectionTask { shared, store_id, queue, backoff, is_remote_stopping: false }
    }

    /// Runs until it is aborted.
    pub(super) async fn run(mut self) {
        loop {
            self.queue.wait_for_messages().await;
            let Err(reason) = self.connect_and_send().await;

            self.shared.resolver.invalidate(self.store_id);
            let delay = self.backoff.next_delay_with_jitter(entropy());
            self.log_failure(&reason, delay);

            // Report messages as lost during the backoff, so that raft sends less to the unreachable peers.
            let drop_messages = async {
                loop {
                    self.shared.report_lost(self.queue.clear().make_contiguous());
                    self.queue.wait_for_messages().await;
                }
            };
            let _: Result<(), _> = timeout(delay, drop_messages).await;
        }
    }

    fn log_failure(&self, reason: &ConnectionError, delay: Duration) {
        let logger = &self.shared.logger;
        let name = self.shared.resolver.display_name(self.store_id);
        let next_try_ms = u64::try_from(delay.as_millis()).expect("at most a second");
        if self.is_remote_stopping || self.shared.is_shutting_down.load(Ordering::Relaxed) {
            info!(logger, "cannot reach {} after a stop", name; "reason" => %reason);
        } else {
            warn!(logger, "cannot reach {}", name; "reason" => %reason, "next_try_ms" => next_try_ms);
        }
    }

    /// Connects, and carries messages until the connection breaks. Returns the reason.
    async fn connect_and_send(&mut self) -> Result<Infallible, ConnectionError> {
        let address = self.shared.resolver.address(self.store_id).await?;
        let TransportState { dialer, cluster_id, sender, .. } = &*self.shared;
        let opening = framing::open(dialer, &address, *cluster_id, sender);
        let (connection, ack) = match timeout(CONNECT_TIMEOUT, opening).await {
            Ok(Ok(opened)) => opened,
            Ok(Err(source)) => {
                return Err(ConnectionError::Connect { address: address.clone(), source });
            }
            Err(_) => return Err(ConnectionError::ConnectTimeout { address: address.clone() }),
        };
        self.check_ack(ack)?;

        info!(
            self.shared.logger,
            "raft connection to {} is open",
            self.shared.resolver.display_name(self.store_id)
        );
        self.is_remote_stopping = false;

        let (reader, socket) = tokio::io::split(connection);
        let queue = self.queue.clone();
        tokio::select! {
            biased;
            never = queue.write_to(socket) => never,
            broken = self.read_acks(BufReader::new(reader)) => broken,
        }
    }

    /// Reads acknowledgements until the receiver ends the connection, or stays silent even after a ping.
    async fn read_acks(
        &mut self,
        mut reader: impl AsyncBufRead + Unpin,
    ) -> Result<Infallible, ConnectionError> {
        loop {
            // Both timeouts wait on the same read, so that a partly received line is not lost.
            let mut next_ack = pin!(Ack::read(&mut reader));
            let mut ack = timeout(KEEP_ALIVE, &mut next_ack).await;
            if ack.is_err() {
                self.queue.ping();
                ack = timeout(KEEP_ALIVE, &mut next_ack).await;
            }
            self.check_ack(ack.map_err(|_| ConnectionError::AckTimeout)?)?;

            // The handshake alone must not reset the backoff: another store at a stale address accepts the handshake,
            // and refuses only the first message.
            self.backoff.reset();
        }
    }

    /// Fails for anything but [`Ack::Ok`], and remembers whether the other store is stopping.
    fn check_ack(&mut self, ack: Option<Ack>) -> Result<(), ConnectionError> {
        self.is_remote_stopping |= ack == Some(Ack::Stopping);
        match ack {
            Some(Ack::Ok) => Ok(()),
            Some(Ack::Stopping) => Err(ConnectionError::RemoteStopping),
            Some(Ack::Refused(reason)) => Err(ConnectionError::Refused { reason }),
            None => Err(ConnectionError::Broken),
        }
    }
}
