//! The calls with which a client runs a [watch](skerry_storage::watch). Each is a read that returns one response.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use skerry_proto::watchpb::*;
use skerry_raftstore::store::stored::StoredReplica;
use skerry_storage::account;
use skerry_storage::error::{Error, Refusal};
use skerry_storage::storage::check_store;
use skerry_storage::txn::resolved::ResolvedTs;
use skerry_storage::txn::{self, Result};
use skerry_storage::watch::{self, WatchRange};
use tonic::Request;

use super::call::{Call, finish_txn};
use super::{Handlers, Reply};

/// How long `WatchRegions` waits for a change. It is shorter than the timeout after which a client retries.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// The size at which the changes in a `WatchRegions` response end. The client reads the rest with `WatchLog`.
const ATTACHED_BYTES_MAX: u64 = 8 << 10;

/// Builds a reply of type `$response` from a result, and charges its memory to the request.
macro_rules! reply {
    ($response:ident, $result:expr) => {
        finish_txn(
            $result.and_then(charge_memory),
            |response| response,
            |region_error, error| $response { region_error, error, ..Default::default() },
        )
    };
}

fn charge_memory<T: Message>(response: T) -> Result<T> {
    account::charge(response.encoded_len())?;
    Ok(response)
}

fn watches_unsupported() -> txn::Error {
    txn::Error::Invalid("this store does not support watches".to_string())
}

impl Handlers {
    /// Checks a request's store, API version and subject. Returns the watched range and the resolved timestamps.
    fn validate_watch(
        &self,
        call: &Call<'_>,
        subject: &Option<Subject>,
    ) -> Result<(WatchRange, Arc<ResolvedTs>)> {
        let txn = &self.txn;
        check_store(&call.context, self.store.store_id)?;
        txn.key_codec().version.check(call.context.api_version)?;

        let range = WatchRange::new(subject.clone().unwrap_or_default(), txn.key_codec())?;
        let resolved = txn.resolved_ts().ok_or_else(watches_unsupported)?;
        Ok((range, Arc::clone(resolved)))
    }

    /// Returns the state of the watched regions, after a long poll if there is nothing new.
    pub(super) async fn watch_regions(
        &self,
        request: Request<RegionsRequest>,
    ) -> Reply<RegionsResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let validated = self.validate_watch(&call, &request.subject);
        // End the call before waiting, or every long poll would be recorded as a slow read.
        drop(call);

        let read = async {
            let (range, resolved) = validated?;
            let region_states =
                |may_wait| resolved.region_states(range.space, range.bounds(), &request, may_wait);
            let may_wait = true;
            let (mut response, wait) = region_states(may_wait);
            if let Some(wait) = wait {
                // Do not hold the memory of the outdated response during the wait.
                drop(response);
                tokio::select! {
                    biased;
                    _ = wait => {}
                    () = self.store.stopped() => return Err(txn::Error::from(Error::Stopping)),
                    () = self.store.sleep(LONG_POLL_TIMEOUT) => {}
                }
                let may_wait = false;
                (response, _) = region_states(may_wait);
            }

            if !response.regions.is_empty() && !request.reads.is_empty() {
                response.batches = self.read_attached(range, resolved, &request).await;
            }
            Ok(RegionsResponse { cluster_id: self.store.cluster_id, ..response })
        };
        reply!(RegionsResponse, read.await)
    }

    /// Serves the log reads of a `WatchRegions` request. Returns nothing after a failure or for a large value, which
    /// the client then meets in a `WatchLog` call, under that call's limits.
    async fn read_attached(
        &self,
        range: WatchRange,
        resolved: Arc<ResolvedTs>,
        request: &RegionsRequest,
    ) -> Vec<log_response::Batch> {
        let request = LogRequest {
            reads: request.reads.clone(),
            after_ts: request.after_ts,
            bytes_max: ATTACHED_BYTES_MAX,
            ..LogRequest::default()
        };
        let engine = self.store.engine.clone();
        let read = move || watch::log::read(&**resolved.replicas(), &*engine, &range, &request);

        match self.txn.run_on_read_pool(read).await {
            // The last change may exceed the limit by any amount.
            Ok(log) if log.encoded_len() as u64 <= 2 * ATTACHED_BYTES_MAX => log.batches,
            _ => Vec::new(),
        }
    }

    /// Reads the changes to the watched range from the raft log.
    pub(super) async fn watch_log(&self, request: Request<LogRequest>) -> Reply<LogResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let read = async {
            let (range, resolved) = self.validate_watch(&call, &request.subject)?;
            let engine = self.store.engine.clone();
            let read = move || watch::log::read(&**resolved.replicas(), &*engine, &range, &request);
            self.txn.run_on_read_pool(read).await
        };
        reply!(LogResponse, call.read(read).await)
    }

    /// Reads one page of the watched range from a region's data.
    pub(super) async fn watch_page(&self, request: Request<PageRequest>) -> Reply<PageResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let read = async {
            let (range, resolved) = self.validate_watch(&call, &request.subject)?;
            let now = self.raw.now_seconds();
            self.read_at_leader(&call, resolved, move |replica| {
                watch::page::read(replica, &range, &request, now)
            })
            .await
        };
        reply!(PageResponse, call.read(read).await)
    }

    /// Lists a region's locks in the watched range.
    pub(super) async fn watch_locks(&self, request: Request<LocksRequest>) -> Reply<LocksResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let read = async {
            let (range, resolved) = self.validate_watch(&call, &request.subject)?;
            // Read the in-memory locks before taking the view. A lock leaves memory only once new views contain it, so
            // this order misses none.
            let memory_locks = self.txn.concurrency().locks_in(&range.data_range(range.bounds()));
            self.read_at_leader(&call, resolved, move |replica| {
                watch::locks::read(replica, &range, &request, &memory_locks)
            })
            .await
        };
        reply!(LocksResponse, call.read(read).await)
    }

    /// Lists the range deletions that have affected the watched range since a timestamp.
    pub(super) async fn watch_deletions(
        &self,
        request: Request<DeletionsRequest>,
    ) -> Reply<DeletionsResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let read = async {
            let (range, _) = self.validate_watch(&call, &request.subject)?;
            let log = self.txn.deletion_log().ok_or_else(watches_unsupported)?;
            range.list_deletions(log, request.after_ts.into()).await
        };
        reply!(DeletionsResponse, call.read(read).await)
    }

    /// Runs `read` on a view that has all acknowledged writes, and whose applied index is known.
    async fn read_at_leader<T: Send + 'static>(
        &self,
        call: &Call<'_>,
        resolved: Arc<ResolvedTs>,
        read: impl Fn(&StoredReplica) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let txn = &self.txn;
        let context = call.context;
        // This view proves that the replica has applied all acknowledged writes. The one below is at least as new.
        let region = txn.view(&context).await?.region;

        txn.run_on_read_pool(move || {
            let replica = resolved
                .replicas()
                .replica(context.region_id)?
                .filter(|replica| replica.view.region == region);
            read(&replica.ok_or(Error::Refused(Refusal::Busy("the region has just changed")))?)
        })
        .await
    }
}
