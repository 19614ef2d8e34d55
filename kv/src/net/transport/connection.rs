//! The task that keeps the connection to one store open.
//!
//! 1. When there is a message, it opens a raft line ([`crate::net::line`]).
//! 2. If the other end does not know that protocol, it opens a `BatchRaft` stream of gRPC instead. That is how the
//!    version before this one receives messages.
//! 3. When the connection breaks, the address is marked stale, because the store may have moved. Messages are dropped
//!    and reported for a while, and then it starts over.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use skerry_client::grpc::describe;
use skerry_proto::types::StoreId;
use skerry_security::Connection;
use slog::{info, warn};
use tokio::io::{AsyncBufRead, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

use super::queue::Queue;
use super::{CONNECT_TIMEOUT, Shared};
use crate::net::line::{Answer, KEEP_ALIVE, PREFACE};

/// The initial reconnect backoff. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The maximum backoff.
const PAUSE_MAX: Duration = Duration::from_secs(1);

const STOPPING: &str = "the other store is stopping";

pub(super) struct ConnectionTask {
    shared: Arc<Shared>,
    store_id: StoreId,
    queue: Arc<Queue>,
    /// The backoff before the next attempt.
    pause: Duration,
    /// The other store has said that it stops, so failures to reconnect are expected.
    has_stopped: bool,
}

impl ConnectionTask {
    pub(super) fn new(shared: Arc<Shared>, store_id: StoreId, queue: Arc<Queue>) -> Self {
        ConnectionTask { shared, store_id, queue, pause: PAUSE_MIN, has_stopped: false }
    }

    /// Runs until it is aborted.
    pub(super) async fn run(mut self) {
        loop {
            self.queue.has_messages().await;
            let Err(reason) = self.carry().await;
            self.shared.resolver.doubt(self.store_id);
            self.log_failure(&reason);
            let dropping = async {
                loop {
                    self.shared.report_lost(self.queue.clear().make_contiguous());
                    self.queue.has_messages().await;
                }
            };
            let _: Result<(), _> = timeout(self.pause, dropping).await;
            self.pause = (2 * self.pause).min(PAUSE_MAX);
        }
    }

    fn log_failure(&self, reason: &str) {
        let (logger, store) = (&self.shared.logger, self.store_id.get());
        let next_try_ms = u64::try_from(self.pause.as_millis()).expect("at most a second");
        if self.has_stopped || self.shared.is_ending.load(Ordering::Relaxed) {
            info!(logger, "no connection to a store after a stop"; "store" => store, "reason" => reason);
        } else {
            warn!(logger, "no connection to a store"; "store" => store, "reason" => reason,
                "next_try_ms" => next_try_ms);
        }
    }

    fn note_open(&mut self, protocol: &str) {
        info!(self.shared.logger, "a connection to a store is open";
            "store" => self.store_id.get(), "protocol" => protocol);
        self.has_stopped = false;
    }

    /// Connects, and carries messages until the connection breaks. Returns the reason.
    async fn carry(&mut self) -> Result<Infallible, String> {
        let address = self.shared.address(self.store_id).await?;
        let (connection, answer) = match timeout(CONNECT_TIMEOUT, self.greet(&address)).await {
            Ok(greeted) => greeted.map_err(|error| format!("{address}: {error}"))?,
            Err(_) => return Err(format!("{address} does not answer")),
        };
        if answer.is_none() {
            drop(connection);
            return self.carry_by_grpc().await;
        }
        self.check(answer)?;
        self.note_open("raft line");
        let ((answers, socket), queue) = (tokio::io::split(connection), self.queue.clone());
        tokio::select! {
            biased;
            never = queue.write_to(socket) => never,
            broken = self.listen(BufReader::new(answers)) => broken,
        }
    }

    /// Returns the connection, and the answer if the other end has understood.
    async fn greet(
        &self,
        address: &str,
    ) -> std::io::Result<(BufReader<Connection>, Option<Answer>)> {
        let Shared { dialer, cluster_id, sender, .. } = &*self.shared;
        let mut connection = BufReader::new(dialer.raft(address).await?);
        connection.write_all(format!("{PREFACE}\n{cluster_id} {sender}\n").as_bytes()).await?;
        connection.flush().await?;
        let answer = Answer::read(&mut connection).await;
        Ok((connection, answer))
    }

    /// Reads a line's answers until one ends it, or none comes.
    async fn listen(
        &mut self,
        mut answers: impl AsyncBufRead + Unpin,
    ) -> Result<Infallible, String> {
        loop {
            let mut next = pin!(Answer::read(&mut answers));
            let mut answer = timeout(KEEP_ALIVE, &mut next).await;
            if answer.is_err() {
                self.queue.ping();
                answer = timeout(KEEP_ALIVE, &mut next).await;
            }
            self.check(answer.map_err(|_| "the other store has fallen silent")?)?;
            // Only now: a store at a stale address accepts the greeting, and refuses the first message.
            self.pause = PAUSE_MIN;
        }
    }

    fn check(&mut self, answer: Option<Answer>) -> Result<(), String> {
        self.has_stopped |= answer == Some(Answer::Stopping);
        match answer {
            Some(Answer::Ok) => Ok(()),
            Some(Answer::Stopping) => Err(STOPPING.to_string()),
            Some(Answer::Refused(reason)) => Err(reason),
            None => Err("the connection is broken".to_string()),
        }
    }

    async fn carry_by_grpc(&mut self) -> Result<Infallible, String> {
        let mut client = self.shared.connect(self.store_id).await?;
        self.note_open("gRPC");
        // The stream may outlive the call, and must not take messages from the next connection.
        let (batches, outgoing) = tokio::sync::mpsc::channel(1);
        let request = self.shared.request(tokio_stream::wrappers::ReceiverStream::new(outgoing));
        let feeding = async {
            for count in 0_u64.. {
                let Ok(room) = batches.reserve().await else { break };
                self.queue.has_messages().await;
                room.send(self.queue.take_batch());
                if count > 0 {
                    self.pause = PAUSE_MIN;
                }
            }
            // The call is about to end, and has the reason.
            std::future::pending().await
        };
        let ended = tokio::select! {
            biased;
            ended = client.batch_raft(request) => ended,
            never = feeding => never,
        };
        self.has_stopped = ended.is_ok();
        Err(ended.map_or_else(|status| describe(&status), |_| STOPPING.to_string()))
    }
}
