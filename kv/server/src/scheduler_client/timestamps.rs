//! Fetches timestamps from the scheduler, retrying until it succeeds, and periodically polls the scheduler's time.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_storage::txn::commands::delete_range::DeletionLog;
use skerry_storage::txn::{TimestampSource, TxnStore};
use slog::{Logger, warn};

use crate::scheduler_client::{SchedulerClient, SchedulerError, retry_while_unreachable};

/// The pause after a rejection or an empty response.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often the scheduler's time is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// A timestamp source that retries forever. Callers enforce their own deadlines.
pub(crate) struct RetryingTimestamps {
    scheduler: Arc<SchedulerClient>,
    logger: Logger,
}

impl RetryingTimestamps {
    pub(crate) fn new(scheduler: Arc<SchedulerClient>, logger: Logger) -> Arc<RetryingTimestamps> {
        Arc::new(RetryingTimestamps { scheduler, logger })
    }

    pub(crate) fn scheduler(&self) -> Arc<SchedulerClient> {
        Arc::clone(&self.scheduler)
    }
}

impl TimestampSource for RetryingTimestamps {
    fn fetch_ts(&self) -> BoxFuture<'_, Ts> {
        Box::pin(async {
            loop {
                let request = retry_while_unreachable(&self.logger, || self.scheduler.timestamp());
                let reason = match request.await {
                    Ok(ts) => return ts,
                    Err(error) => error.to_string(),
                };

                // The refusal may come from a scheduler of another cluster. A different one may respond next time.
                warn!(self.logger, "the scheduler refuses timestamps; retrying"; "reason" => reason);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        })
    }

    fn monotonic(&self) -> MonotonicTime {
        SystemClock.monotonic()
    }
}

fn storage_error(error: SchedulerError) -> skerry_storage::Error {
    skerry_storage::Error::Scheduler(Box::new(error))
}

impl DeletionLog for RetryingTimestamps {
    fn record<'a>(&'a self, range: KeyBounds<'a>) -> BoxFuture<'a, skerry_storage::Result<Ts>> {
        Box::pin(async move {
            retry_while_unreachable(&self.logger, || self.scheduler.record_range_deletion(range))
                .await
                .map_err(storage_error)
        })
    }

    fn list<'a>(
        &'a self,
        range: KeyBounds<'a>,
        after: Ts,
    ) -> BoxFuture<'a, skerry_storage::Result<(Vec<RangeDeletion>, Ts)>> {
        Box::pin(async move {
            let list = || self.scheduler.list_range_deletions(range, after.get());
            let response =
                retry_while_unreachable(&self.logger, list).await.map_err(storage_error)?;
            Ok((response.deletions, response.safe_point.into()))
        })
    }
}

/// Keeps a store close to the scheduler's time, so that it can judge locally whether a timestamp could have been
/// issued, even before any read. Runs until the future is dropped.
pub(crate) async fn poll_timestamps(store: Arc<TxnStore>) {
    loop {
        store.fetch_ts().await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use skerry_proto::pdpb::pd_server::{Pd, PdServer};
    use skerry_proto::pdpb::{ResponseHeader, Timestamp, TsoRequest, TsoResponse};
    use slog::{Discard, o};
    use tonic::codegen::BoxStream;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;
    use tonic::{Request, Response, Status, Streaming};

    use super::*;
    use crate::fixtures::{PausedTime, bind_free_port};

    /// A scheduler that first rejects, then sends an empty response, then a timestamp.
    #[derive(Default)]
    struct FlakyScheduler {
        calls: AtomicU32,
    }

    #[tonic::async_trait]
    impl Pd for FlakyScheduler {
        async fn tso(
            &self,
            _: Request<Streaming<TsoRequest>>,
        ) -> Result<Response<BoxStream<TsoResponse>>, Status> {
            let header = Some(ResponseHeader::default());
            let timestamp = match self.calls.fetch_add(1, Ordering::SeqCst) {
                0 => return Err(Status::failed_precondition("of another cluster")),
                1 => None,
                _ => Some(Timestamp { physical: 7, logical: 3, suffix_bits: 0 }),
            };
            let answer = TsoResponse { header, count: 1, timestamp };
            Ok(Response::new(Box::pin(tokio_stream::once(Ok(answer)))))
        }
    }

    #[tokio::test]
    async fn a_refused_timestamp_request_is_retried_until_it_succeeds() {
        let (listener, address) = bind_free_port().await;
        let service = Server::builder().add_service(PdServer::new(FlakyScheduler::default()));
        tokio::spawn(service.serve_with_incoming(TcpIncoming::from(listener)));
        let scheduler =
            SchedulerClient::with_dialer(&[address], Default::default()).expect("an address");
        let timestamps = RetryingTimestamps::new(Arc::new(scheduler), Logger::root(Discard, o!()));
        let time = PausedTime::new();
        tokio::select! {
            newest = timestamps.fetch_ts() => assert_eq!(newest, Ts::compose(7, 3)),
            () = time.advance(Duration::from_secs(6)) => panic!("transactions wait for this"),
        }
    }
}
