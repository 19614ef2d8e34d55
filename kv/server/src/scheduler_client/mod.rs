//! A store's side of the scheduler's protocol. Single calls, including the store heartbeat, go through the shared
//! [`SchedulerClient`]. This file adds retries while the scheduler is down, and the region heartbeat stream.
//!
//! | module | purpose |
//! | --- | --- |
//! | `etcd` | the records of etcd's tenants |
//! | `heartbeats` | the task that sends store and region heartbeats |
//! | `keyspaces` | looks up the keyspaces of limited clients |
//! | `reporter` | raftstore's reports to the scheduler, and the scheduler's instructions to regions |
//! | `timestamps` | fetches timestamps, retrying until it succeeds |

use std::time::Duration;

use skerry_base::backoff::Backoff;
use skerry_base::time::entropy;
pub use skerry_client_core::grpc::scheduler_client::{
    Fence, SchedulerClient, SchedulerError, SchedulerResult,
};
use skerry_proto::grpc::STORE_HEADER;
use skerry_proto::pdpb::{self, ErrorType};
use skerry_raftstore::CorruptionKind;
use slog::Logger;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::error::Error;

pub mod etcd;
pub(crate) mod heartbeats;
pub(crate) mod keyspaces;
pub(crate) mod reporter;
pub(crate) mod timestamps;

/// The file that lets the scheduler detect a store that runs on an old copy of its data directory.
pub const GENERATION_FILE: &str = "generation";

/// The initial pause between attempts. It doubles up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
const ATTEMPTS_PER_WARNING: u32 = 5;
/// Region heartbeats that may wait for the stream. Further ones are dropped.
const QUEUED_HEARTBEATS_MAX: usize = 16_384;

impl From<SchedulerError> for Error {
    fn from(error: SchedulerError) -> Error {
        Error::Startup(error.to_string())
    }
}

/// Repeats `call` for as long as the scheduler is unreachable, and logs that it is waiting.
pub async fn retry_while_unreachable<T, F>(
    logger: &Logger,
    call: impl Fn() -> F,
) -> SchedulerResult<T>
where
    F: Future<Output = SchedulerResult<T>>,
{
    let mut backoff = Backoff::exponential(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    let mut attempts = 0;
    loop {
        let reason = match call().await {
            Err(SchedulerError::Unreachable(reason)) => reason,
            result => return result,
        };

        attempts += 1;
        if attempts % ATTEMPTS_PER_WARNING == 0 {
            slog::warn!(logger, "waiting for the scheduler"; "reason" => reason);
        }
        tokio::time::sleep(backoff.next_delay_with_jitter(entropy())).await;
    }
}

/// Fails with corruption if the scheduler has refused this store's directory as an old copy.
pub fn check_old_copy(failure: &SchedulerError) -> skerry_raftstore::Result<()> {
    match failure {
        SchedulerError::Refused(error) if error.r#type() == ErrorType::DataCompacted => {
            Err(skerry_raftstore::Error::corrupted(
                CorruptionKind::OldCopy,
                "the data directory",
                format!(
                    "{}. Put the current directory back; or, to go on without the writes since the copy, delete its \
                     file `{GENERATION_FILE}`",
                    error.message
                ),
            ))
        }
        _ => Ok(()),
    }
}

/// An open stream for heartbeats of regions.
pub struct RegionHeartbeatStream {
    /// The value of [`SchedulerClient::current_index`] when the stream was opened.
    pub address_index: usize,
    sender: mpsc::Sender<pdpb::RegionHeartbeatRequest>,
    /// The task that makes the call and reads its responses.
    task: tokio::task::JoinHandle<std::result::Result<(), Status>>,
}

impl RegionHeartbeatStream {
    /// Opens the stream. `on_response` is called with each of the scheduler's responses.
    pub fn open(
        scheduler: &SchedulerClient,
        store_id: u64,
        on_response: impl Fn(pdpb::RegionHeartbeatResponse) + Send + 'static,
    ) -> RegionHeartbeatStream {
        let (sender, receiver) = mpsc::channel(QUEUED_HEARTBEATS_MAX);
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        request.metadata_mut().insert(STORE_HEADER, store_id.into());
        let mut client = scheduler.connection();

        // PD sends its headers only with its first response, perhaps a minute later, so the caller must not wait.
        let task = tokio::spawn(async move {
            let mut responses = client.region_heartbeat(request).await?.into_inner();
            while let Some(response) = responses.message().await? {
                on_response(response);
            }
            Ok(())
        });
        RegionHeartbeatStream { address_index: scheduler.current_index(), sender, task }
    }

    /// Sends a heartbeat unless the queue is full. Returns whether it was queued.
    pub fn try_send(&self, heartbeat: pdpb::RegionHeartbeatRequest) -> bool {
        self.sender.try_send(heartbeat).is_ok()
    }

    pub fn is_closed(&self) -> bool {
        self.sender.is_closed() || self.task.is_finished()
    }

    /// Resolves when the stream has ended. The caller must then drop the stream, because waiting again would panic.
    pub async fn closed(&mut self) {
        let _ = (&mut self.task).await;
    }
}

impl Drop for RegionHeartbeatStream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests;
