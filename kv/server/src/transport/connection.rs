//! The task that keeps the connection of one traffic class to one store open.
//!
//! 1. When there is a message, it opens a raft connection ([`crate::transport::framing`]).
//! 2. When the connection breaks, the address is marked stale, because the store may have moved. Messages are dropped
//!    and reported as lost during a backoff, and then the task starts over.
//! 3. After a data connection has timed out, the link must pass a [`check`] first. A link with a wrong MTU passes
//!    heartbeats but no entries, so it would look healthy while its leaders commit nothing. While the check times out,
//!    all messages to the store are dropped, and elections and link health treat the link as broken.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use skerry_base::backoff::Backoff;
use skerry_base::time::entropy;
use skerry_net::ClientConnection;
use skerry_proto::types::StoreId;
use skerry_raftstore::message::external::CheckRequest;
use skerry_raftstore::shared::store_check::CHECK_BYTES;
use skerry_raftstore::transport::TrafficClass;
use slog::{info, warn};
use tokio::io::{AsyncBufRead, BufReader};
use tokio::time::timeout;

use super::check::{self, CheckError};
use super::queue::{Features, SendQueue};
use super::{StoreQueues, TransportState};
use crate::config::address::{host_of, is_loopback};
use crate::scheduler_client::SchedulerError;
use crate::transport::framing::{self, Ack, IDLE_KEEP_ALIVE, KEEP_ALIVE, Upgrade};

/// How long a store may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The initial reconnect backoff. It doubles each time.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// The maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How often a failure to connect may recur before it is logged again.
const SILENT_REPEATS_MAX: u32 = 30;

/// Why a raft connection to another store could not be opened, or has ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error(transparent)]
    Resolve(#[from] SchedulerError),

    #[error("{address}: {source}")]
    Connect { address: String, source: std::io::Error },

    #[error("{address} is not responding")]
    ConnectTimeout { address: String },

    #[error("the remote node is not responding")]
    AckTimeout,

    #[error(transparent)]
    Blocked(Box<CheckError>),

    #[error("the remote node is stopping")]
    RemoteStopping,

    #[error("the connection is broken")]
    Broken,

    #[error("{reason}")]
    Refused { reason: String },
}

/// Fails if the receiver has closed or refused the connection.
pub(super) fn check_ack(ack: Option<Ack>) -> Result<Ack, ConnectionError> {
    match ack {
        Some(Ack::Stopping) => Err(ConnectionError::RemoteStopping),
        Some(Ack::Refused(reason)) => Err(ConnectionError::Refused { reason }),
        Some(ack) => Ok(ack),
        None => Err(ConnectionError::Broken),
    }
}

/// Opens a raft connection to a store, and returns what may be used on it.
pub(super) async fn open(
    shared: &TransportState,
    store_id: StoreId,
    upgrade: Option<Upgrade>,
) -> Result<(BufReader<ClientConnection>, Features), ConnectionError> {
    let address = shared.resolver.address(store_id).await?;
    let sender = format!("{}{}", shared.sender, upgrade.map_or("", Upgrade::suffix));
    let opening = framing::open(&shared.dialer, &address, shared.cluster_id, &sender);
    let (connection, ack) = timeout(CONNECT_TIMEOUT, opening)
        .await
        .map_err(|_| ConnectionError::ConnectTimeout { address: address.clone() })?
        .map_err(|source| ConnectionError::Connect { address: address.clone(), source })?;
    let is_upgraded = check_ack(ack)? == Ack::Upgraded;

    // Within one machine, compression would only cost CPU time.
    let has_compression = is_upgraded && !is_loopback(host_of(&address));
    Ok((connection, Features { has_flow_control: is_upgraded, has_compression }))
}

/// Connects to one store, and reconnects after failures.
pub(super) struct ConnectionTask {
    shared: Arc<TransportState>,
    store_id: StoreId,
    class: TrafficClass,
    queues: Arc<StoreQueues>,
    backoff: Backoff,
    /// The reason that was last logged since an acknowledgement.
    logged_failure: Option<String>,
    /// How often that reason has recurred since it was logged.
    silent_repeats: u32,
    /// Whether the other store has announced its shutdown, so that failures to reconnect are expected.
    is_remote_stopping: bool,
    /// Whether the previous data connection timed out.
    needs_check: bool,
}

impl ConnectionTask {
    pub(super) fn new(
        shared: Arc<TransportState>,
        store_id: StoreId,
        class: TrafficClass,
        queues: Arc<StoreQueues>,
    ) -> Self {
        let backoff = Backoff::exponential(BACKOFF_MIN, BACKOFF_MAX);
        ConnectionTask {
            shared,
            store_id,
            class,
            queues,
            backoff,
            logged_failure: None,
            silent_repeats: 0,
            is_remote_stopping: false,
            needs_check: false,
        }
    }

    fn queue(&self) -> &SendQueue {
        self.queues.of(self.class)
    }

    /// Runs until it is aborted.
    pub(super) async fn run(mut self) {
        loop {
            // A blocked link queues no messages, so it must be checked without waiting for one.
            let is_blocking = self.needs_check && self.queues.is_blocked.load(Ordering::Relaxed);
            if !is_blocking {
                self.queue().wait_for_messages().await;
            }
            let Err(reason) = self.connect_and_send().await;
            self.is_remote_stopping |= matches!(reason, ConnectionError::RemoteStopping);
            if self.class == TrafficClass::Control {
                // An idle data connection has probably broken too, and would not notice by itself.
                self.queues.data.ping();
            } else {
                self.needs_check = matches!(
                    reason,
                    ConnectionError::Blocked(_)
                        | ConnectionError::ConnectTimeout { .. }
                        | ConnectionError::AckTimeout
                );
            }

            self.shared.resolver.invalidate(self.store_id);
            let delay = self.backoff.next_delay_with_jitter(entropy());
            self.log_failure(&reason, delay);

            // Report messages as lost during the backoff, so that raft sends less to the unreachable peers.
            let drop_messages = async {
                loop {
                    self.shared.report_lost(&self.queue().clear());
                    self.queue().wait_for_messages().await;
                }
            };
            let _: Result<(), _> = timeout(delay, drop_messages).await;
        }
    }

    fn log_failure(&mut self, reason: &ConnectionError, delay: Duration) {
        // If both connections are down, the control connection reports it.
        if self.class == TrafficClass::Data && !self.queues.control.is_connected() {
            return;
        }

        let description = Some(reason.to_string());
        if self.logged_failure == description && self.silent_repeats < SILENT_REPEATS_MAX {
            self.silent_repeats += 1;
            return;
        }
        self.logged_failure = description;
        self.silent_repeats = 0;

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
        if self.needs_check {
            self.check_link().await?;
        }

        let upgrade = (self.class == TrafficClass::Data).then_some(Upgrade::Data);
        let (connection, features) = open(&self.shared, self.store_id, upgrade).await?;
        if self.class == TrafficClass::Control {
            let name = self.shared.resolver.display_name(self.store_id);
            info!(self.shared.logger, "raft connection to {} is open", name);
        }
        self.is_remote_stopping = false;

        // Without an upgrade, the receiver soon closes a connection that is silent.
        let idle_max = if features.has_flow_control { IDLE_KEEP_ALIVE } else { KEEP_ALIVE };
        let (reader, socket) = tokio::io::split(connection);
        let queues = self.queues.clone();
        let queue = queues.of(self.class);
        tokio::select! {
            biased;
            never = queue.write_to(socket, features) => never,
            broken = self.read_acks(BufReader::new(reader), idle_max) => broken,
        }
    }

    /// Blocks the link and fails if it loses large packets, and otherwise unblocks it.
    async fn check_link(&self) -> Result<(), ConnectionError> {
        let request = CheckRequest { store_id: self.store_id, number: 0, bytes: CHECK_BYTES };
        let failure =
            check::call(&self.shared, request).await.err().filter(|failure| match failure {
                CheckError::TransferTimeout => true,
                // A TLS handshake needs large packets too. But if not even small ones pass, the store is merely gone.
                CheckError::ConnectTimeout => self.queues.control.is_connected(),
                CheckError::Connect(_) | CheckError::Refused { .. } => false,
            });
        self.queues.is_blocked.store(failure.is_some(), Ordering::Relaxed);

        let Some(failure) = failure else { return Ok(()) };
        self.shared.report_check(request, Some(&failure));
        Err(ConnectionError::Blocked(Box::new(failure)))
    }

    /// Reads acknowledgements until the receiver ends the connection or falls silent.
    async fn read_acks(
        &mut self,
        mut reader: impl AsyncBufRead + Unpin,
        idle_max: Duration,
    ) -> Result<Infallible, ConnectionError> {
        loop {
            let ack = next_ack(&mut reader, self.queue(), idle_max).await?;
            self.queue().on_ack(&ack);

            // The handshake alone must not reset the backoff: another store at a stale address accepts the handshake,
            // and refuses only the first message.
            self.backoff.reset();
            self.logged_failure = None;
        }
    }
}

/// Waits for an acknowledgement. Pings the receiver if one is overdue, or after `idle_max`. The receiver acknowledges
/// any bytes, so a connection that makes progress stays open however long the ping would have to wait.
async fn next_ack(
    reader: &mut (impl AsyncBufRead + Unpin),
    queue: &SendQueue,
    idle_max: Duration,
) -> Result<Ack, ConnectionError> {
    // All timeouts wait on the same read, so that a partly received line is not lost.
    let mut reading = pin!(Ack::read(reader));
    let mut silence = Duration::ZERO;
    loop {
        if let Ok(ack) = timeout(KEEP_ALIVE, &mut reading).await {
            return check_ack(ack);
        }
        silence += KEEP_ALIVE;
        if queue.expects_ack() || silence >= idle_max {
            break;
        }
    }

    queue.ping();
    check_ack(timeout(KEEP_ALIVE, reading).await.map_err(|_| ConnectionError::AckTimeout)?)
}
