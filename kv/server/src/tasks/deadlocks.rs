//! Sends this store's lock waits to the cluster's deadlock detector ([`skerry_storage::txn::deadlock`]), and receives
//! the responses.
//!
//! The detector is the store that leads the first region. One task keeps one stream to it (`deadlock.Deadlock/Detect`):
//!
//! 1. When there is a message but no stream, the task asks the scheduler for that region's leader and connects.
//! 2. When the stream breaks or times out, or the other store no longer leads that region, the task pauses, discards
//!    the queued messages (waits are reported repeatedly) and starts over.
//!
//! While no transaction waits, the task neither sends nor connects.

use std::sync::Arc;
use std::time::Duration;

use skerry_client_core::grpc::describe_status;
use skerry_net::{DialerExt as _, TokioRuntime};
use skerry_proto::deadlock::DeadlockRequest;
use skerry_proto::deadlock::deadlock_client::DeadlockClient;
use skerry_storage::txn::deadlock_reporter::{DeadlockReporter, DetectorTransport, ReportedWaits};
use slog::{Logger, debug};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Endpoint;

use crate::scheduler_client::{SchedulerClient, SchedulerError};
use crate::transport::resolver::AddressResolver;

/// Capacity of the message queue.
const QUEUED_MAX: usize = 4_096;
/// The pause after a stream breaks.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// The keep-alive interval and timeout. Short, so that reports do not go to a dead machine for minutes.
const KEEP_ALIVE: Duration = Duration::from_millis(500);

/// Spawns the streaming task on the current runtime. It exits when the last clone of the reporter is dropped.
pub(crate) fn start(scheduler: Arc<SchedulerClient>, logger: Logger) -> DeadlockReporter {
    let (sender, receiver) = mpsc::channel(QUEUED_MAX);
    let transport = Arc::new(DetectorQueue { queue: sender });
    let reporter = DeadlockReporter::new(transport, Arc::new(TokioRuntime::current()));

    let task = StreamTask {
        resolver: AddressResolver::new(scheduler.clone()),
        scheduler,
        queue: receiver,
        reported_waits: reporter.reported_waits(),
        logger,
    };
    tokio::spawn(task.run());
    reporter
}

/// Queues messages for the streaming task.
struct DetectorQueue {
    queue: mpsc::Sender<DeadlockRequest>,
}

impl DetectorTransport for DetectorQueue {
    fn send(&self, message: DeadlockRequest) {
        // Safe to drop if the queue is full: waits are reported again, and stale ones expire.
        let _ = self.queue.try_send(message);
    }
}

/// Why the stream to the detector could not be opened, or has ended.
#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error(transparent)]
    Scheduler(#[from] SchedulerError),

    #[error(transparent)]
    Connect(#[from] tonic::transport::Error),

    #[error("{}", describe_status(.0))]
    Rpc(#[from] Status),

    #[error("the first region has no leader")]
    NoLeader,

    #[error("the detector closed the stream")]
    Closed,
}

/// The task that owns the stream.
struct StreamTask {
    scheduler: Arc<SchedulerClient>,
    resolver: AddressResolver,
    queue: mpsc::Receiver<DeadlockRequest>,
    /// The waits that this store has reported. They are notified of the deadlocks that the detector finds.
    reported_waits: Arc<ReportedWaits>,
    logger: Logger,
}

impl StreamTask {
    /// Runs until the queue closes.
    async fn run(mut self) {
        while let Some(first) = self.queue.recv().await {
            if let Err(reason) = self.stream(first).await {
                debug!(self.logger, "no connection to the deadlock detector"; "reason" => %reason);
                tokio::time::sleep(RECONNECT_DELAY).await;
                // Discard the backlog. Waits that still exist are reported again.
                while self.queue.try_recv().is_ok() {}
            }
        }
    }

    /// Opens a stream and sends `first`, then the queued messages, until the stream breaks or the queue closes.
    async fn stream(&mut self, first: DeadlockRequest) -> Result<(), StreamError> {
        let mut client = self.connect().await?;
        let (requests, outgoing) = mpsc::channel(QUEUED_MAX);
        let _ = requests.try_send(first);
        let mut responses = client.detect(ReceiverStream::new(outgoing)).await?.into_inner();

        loop {
            tokio::select! {
                response = responses.message() => match response? {
                    None => return Err(StreamError::Closed),
                    Some(response) => self.reported_waits.on_deadlock(&response),
                },
                request = self.queue.recv() => match request {
                    None => return Ok(()),
                    // If the stream is full, drop the message: waits are reported again.
                    Some(request) => {
                        let _ = requests.try_send(request);
                    }
                },
            }
        }
    }

    /// Connects to the store that currently leads the first region.
    async fn connect(&self) -> Result<DeadlockClient, StreamError> {
        let first_region = self.scheduler.region(b"").await?;
        let leader = first_region.leader.ok_or(StreamError::NoLeader)?.store();

        // Refresh the address, in case the store has moved.
        self.resolver.invalidate(leader);
        let address = self.resolver.address(leader).await?;

        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .tcp_nodelay(true);
        let channel = self.scheduler.dialer().connect(&endpoint).await?;
        Ok(DeadlockClient::new(channel))
    }
}

#[cfg(test)]
mod tests {
    //! Tests how long a store waits for an unresponsive detector.

    use skerry_proto::metapb::{Peer, Region, Store};

    use super::*;
    use crate::fixtures::{FakeScheduler, PausedTime, bind_free_port, discard_logger};

    /// Returns a task for a detector on store 1 at `address`.
    async fn task_for(scheduler: &FakeScheduler, address: String) -> StreamTask {
        let peer = Peer { id: 11, store_id: 1, ..Default::default() };
        let region = Region { id: 2, peers: vec![peer], ..Default::default() };
        scheduler.state().regions.push((region, peer));
        scheduler.state().stores.insert(1, Store { id: 1, address, ..Default::default() });
        let scheduler = scheduler.client().await;
        let resolver = AddressResolver::new(scheduler.clone());
        let (_sender, queue) = mpsc::channel(1);
        StreamTask {
            scheduler,
            resolver,
            queue,
            reported_waits: Arc::default(),
            logger: discard_logger(),
        }
    }

    /// The detector's machine is gone. Deadlocks persist until the waits reach a new detector.
    #[tokio::test]
    async fn a_silent_deadlock_detector_is_abandoned_within_seconds() {
        let (_silent, address) = bind_free_port().await;
        let mut task = task_for(&FakeScheduler::default(), address).await;
        let time = PausedTime::new();
        tokio::select! {
            ended = task.stream(DeadlockRequest::default()) => drop(ended.expect_err("it is not responding")),
            () = time.advance(Duration::from_secs(4)) => panic!("it is still waited for"),
        }
    }

    #[tokio::test]
    async fn a_deadlock_detector_that_has_moved_is_found_again() {
        let scheduler = FakeScheduler::default();
        let (gone, address) = bind_free_port().await;
        drop(gone);
        let task = task_for(&scheduler, address).await;
        task.connect().await.expect_err("the port is closed");
        let (_there, address) = bind_free_port().await;
        scheduler.state().stores.insert(1, Store { id: 1, address, ..Default::default() });
        task.connect().await.expect("it is there");
    }
}
