//! The handling common to all calls: deadline, write permit, timing and error conversion.
//!
//! A call's time limit is the minimum of its gRPC deadline, the limit in its context, and [`TIMEOUT_MAX`]. The result
//! of a timeout depends on how far the call got:
//!
//! * a write still waiting for its permit, latches, a view or the scheduler has certainly not happened: `ServerIsBusy`;
//! * a write submitted to the storage has an unknown outcome: DEADLINE_EXCEEDED;
//! * a read has changed nothing: DEADLINE_EXCEEDED. Its work stops at the next slice.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use skerry_base::runtime::Runtime;
use skerry_base::time::{Clock as _, SystemClock};
use skerry_net::Peer;
use skerry_proto::codec::is_decodable;
use skerry_proto::{REPLACED_REFUSAL, errorpb, kvrpcpb};
use skerry_storage::error::{Error, WireError};
use skerry_storage::raw::RawStore;
use skerry_storage::raw::cut::HOLD_TIMEOUT;
use skerry_storage::storage::account::{self, ResourceGroup};
use skerry_storage::storage::stages::StageTimer;
use skerry_storage::storage::{Permit, Permits, Quotas, RequestContext, Storage, SubmitFlag};
use skerry_storage::txn;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::client_request::ClientRequest;
use super::scope::{self, Keyed};
use crate::metrics::Metrics;
use crate::metrics::requests::{Access, RequestInfo};
use crate::scheduler_client::Fence;

/// The time limit of a call without a deadline, so that calls do not pile up forever behind a stuck disk.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// A large write then leaves its share to others. It may wait for a latch, or for a region without a quorum.
const SHARE_TIME_MAX: Duration = Duration::from_millis(500);

/// What all calls of a store have in common.
#[derive(Clone)]
pub(super) struct CallEnv {
    /// The cluster that requests may name.
    pub(super) cluster_id: u64,
    pub(super) runtime: Option<Arc<dyn Runtime>>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) quotas: Arc<Quotas>,
    pub(super) fence: Arc<Fence>,
    pub(super) storage: Arc<dyn Storage>,
}

impl CallEnv {
    pub(super) async fn sleep(&self, time: Duration) {
        match &self.runtime {
            None => tokio::time::sleep(time).await,
            Some(runtime) => runtime.sleep(time).await,
        }
    }
}

/// The error of a raw or a transactional call.
pub(super) trait CallError: From<Error> {
    fn is_malformed_key(&self) -> bool;
}

impl CallError for Error {
    fn is_malformed_key(&self) -> bool {
        matches!(
            self,
            Error::KeyTooLong { .. }
                | Error::InvalidKeyMode { .. }
                | Error::InvalidRangeMode { .. }
        )
    }
}

impl CallError for txn::Error {
    fn is_malformed_key(&self) -> bool {
        matches!(self, txn::Error::Other(error) if error.is_malformed_key())
    }
}

/// A call in progress. Dropping it records the request, so one that its client has cancelled is recorded too.
pub(super) struct Call<'a> {
    /// The target region, as the client knows it.
    pub(super) context: RequestContext,
    /// The caller, if it is a limited client.
    pub(super) limited_peer: Option<Peer>,
    /// The deadline, on the monotonic clock.
    deadline: Duration,
    setup: &'a CallEnv,
    info: RequestInfo,
    pub(super) stage_timer: StageTimer<SystemClock>,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let began = self.stage_timer.started_at();
        let times = self.stage_timer.times();
        self.setup.metrics.requests.record(&self.info, began, &times);
    }
}

impl<'a> Call<'a> {
    /// Extracts the context and deadline from a request. Rejects a request for another cluster (id 0 matches any), or
    /// for keys that its sender may not use. A request without a context names no store, so the storage rejects it
    /// later.
    pub(super) fn open<T: ClientRequest + Keyed>(
        setup: &'a CallEnv,
        request: Request<T>,
    ) -> Result<(Call<'a>, T), Status> {
        let from_client = grpc_timeout(request.metadata());
        let limited_peer = scope::check(&request)?;
        let request = request.into_inner();
        let none = kvrpcpb::Context::default();
        let wire = request.context().unwrap_or(&none);
        let named = wire.cluster_id;
        let cluster_id = setup.cluster_id;
        if named != 0 && cluster_id != 0 && named != cluster_id {
            let reason = format!("the request is for cluster {named}, this is {cluster_id}");
            return Err(Status::invalid_argument(reason));
        }
        check_standby(T::METHOD, wire.standby_writer, setup.fence.standby_writer())?;
        if setup.fence.is_replaced() && is_new_write(T::METHOD, T::ACCESS) {
            return Err(Status::permission_denied(REPLACED_REFUSAL));
        }
        let stage_timer = StageTimer::start(SystemClock);
        let deadline =
            stage_timer.started_at() + call_timeout(from_client, wire.max_execution_duration_ms);
        let deadline = account::begin_request(
            resource_group(T::METHOD, wire, limited_peer.is_some()),
            deadline,
        );
        if wire.response_bytes_max != 0 {
            account::lower_limit(wire.response_bytes_max as usize);
        }
        let key = request.first_key().cloned().unwrap_or_default();
        let info =
            RequestInfo { method: T::METHOD, access: T::ACCESS, region_id: wire.region_id, key };
        Ok((
            Call {
                context: RequestContext::from(wire),
                limited_peer,
                deadline,
                setup,
                info,
                stage_timer,
            },
            request,
        ))
    }

    /// Sleeps for `wanted`, but not beyond the deadline.
    pub(super) async fn sleep(&self, wanted: Duration) {
        let time = wanted.min(self.deadline.saturating_sub(SystemClock.monotonic()));
        self.setup.sleep(time).await;
    }

    /// Like [`Call::sleep`], for a wait that is optional: it leaves half of the time to the request itself.
    pub(super) async fn backoff(&self, wanted: Duration) {
        self.sleep(wanted.min(self.deadline.saturating_sub(SystemClock.monotonic()) / 2)).await;
    }

    /// Replaces the error of a malformed key by the region's error, if there is one. The Java client takes any replica
    /// that reports no region error for the leader.
    pub(super) async fn prefer_region_error<T, E: CallError>(
        &self,
        result: Result<T, E>,
    ) -> Result<T, E> {
        if result.as_ref().is_err_and(E::is_malformed_key) {
            // Boxed, so that the futures of all calls need no space for this rare step.
            Box::pin(self.with_deadline(self.setup.storage.async_snapshot(&self.context))).await?;
        }
        result
    }

    /// Runs a read until the deadline.
    pub(super) fn read<T, E: CallError>(
        &self,
        read: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, E>> {
        self.with_deadline(read).then(|result| self.prefer_region_error(result))
    }

    async fn with_deadline<T, E: From<Error>>(
        &self,
        read: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let read = pin!(read);
        tokio::select! {
            biased;
            result = self.stage_timer.measure(read) => result,
            () = self.sleep(TIMEOUT_MAX) => Err(Error::DeadlineExceeded("the deadline passed before the read was done").into()),
        }
    }

    /// Waits while a backup delays range deletions, until the deadline.
    pub(super) async fn wait_until_deletions_allowed(&self, raw: &RawStore) -> txn::Result<()> {
        const CHECK_INTERVAL: Duration = Duration::from_millis(100);
        while raw.are_deletions_delayed() {
            if SystemClock.monotonic() + 2 * CHECK_INTERVAL >= self.deadline {
                return Err(Error::ServerIsBusy("range deletions wait for a backup").into());
            }
            self.sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Like [`Call::write`], for a raw write. It first waits if a backup is taking its [cut](skerry_storage::raw::cut).
    pub(super) async fn write_raw<T, F>(
        &self,
        raw: &RawStore,
        bytes: usize,
        write: impl FnOnce(Permit) -> F,
    ) -> skerry_storage::Result<T>
    where
        F: Future<Output = skerry_storage::Result<T>>,
    {
        if let Some(released) = raw.cuts().wait_for_release() {
            // Boxed, so that the futures of all writes need no space for this rare step.
            Box::pin(self.wait_for_cut(raw, released)).await;
        }
        self.prefer_region_error(self.write(raw.permits(), bytes, write).await).await
    }

    async fn wait_for_cut(&self, raw: &RawStore, released: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = released => {}
            () = self.backoff(HOLD_TIMEOUT) => raw.cuts().abandon_holds(),
        }
    }

    /// Waits for a permit for a write of `bytes`, then runs the write.
    pub(super) async fn write<T, E, F>(
        &self,
        permits: &Arc<Permits>,
        bytes: usize,
        write: impl FnOnce(Permit) -> F,
    ) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let mut deadline = pin!(self.sleep(TIMEOUT_MAX));
        let acquire = pin!(async {
            (permits.acquire_large_write_share(bytes).await, permits.acquire(bytes).await)
        });
        let (share, permit) = tokio::select! {
            biased;
            permit = self.stage_timer.measure(acquire) => permit,
            () = &mut deadline => {
                let error = Error::ServerIsBusy("no capacity for the write before its deadline");
                return Err(error.into());
            }
        };
        let names = self.limited_peer.as_ref().map_or(&[][..], Peer::limited_names);
        let permit = permit
            .with_exceeded_quota(self.setup.quotas.exceeded_scope_kind(&self.info.key, names));
        let deadline = async {
            if let Some(_share) = share {
                self.sleep(SHARE_TIME_MAX).await;
            }
            deadline.await;
        };
        let submitted = SubmitFlag::default();
        let write = pin!(write(permit.notify_on_submit(&submitted)));
        tokio::select! {
            biased;
            result = self.stage_timer.measure(write) => {
                if let Some((submitted_at, written)) = submitted.written() {
                    self.stage_timer.split_write_time(submitted_at, written);
                }
                result
            }
            () = deadline => Err(E::from(match submitted.is_set() {
                true => Error::DeadlineExceeded("the deadline passed during the write: its outcome is unknown"),
                false => Error::ServerIsBusy("the deadline passed before the write began"),
            })),
        }
    }
}

/// Refuses all clients of a standby but its `writer`, and a former writer in any cluster.
fn check_standby(method: &str, named: u64, writer: u64) -> Result<(), Status> {
    // Garbage collection resolves the locks of a writer that has died.
    const FOR_ALL: [&str; 5] =
        ["KvScanLock", "KvCheckTxnStatus", "KvCheckSecondaryLocks", "KvResolveLock", "SplitRegion"];
    Err(Status::permission_denied(match named {
        _ if named == writer || FOR_ALL.contains(&method) => return Ok(()),
        // The store itself sends this to resolve an async commit. A former writer must not commit.
        0 if method == "KvCommit" => return Ok(()),
        0 => "this cluster is a standby; `skerry ctl backup promote` opens it",
        _ => "this command is not the writer of a standby",
    }))
}

/// Whether a replaced cluster refuses a call. A restore job counts as a read, but sends its pairs as ordinary writes.
fn is_new_write(method: &str, access: Access) -> bool {
    // Transactions that hold locks must be able to end, or their locks would block readers. A split changes no key.
    const EXCEPTIONS: [&str; 9] = [
        "KvCommit",
        "KvBatchRollback",
        "KVPessimisticRollback",
        "KvCleanup",
        "KvTxnHeartBeat",
        "KvCheckTxnStatus",
        "KvCheckSecondaryLocks",
        "KvResolveLock",
        "SplitRegion",
    ];
    !matches!(access, Access::Read) && !EXCEPTIONS.contains(&method)
}

/// Returns the resource group of a request, unless it is that of its connection.
fn resource_group(
    method: &str,
    context: &kvrpcpb::Context,
    is_limited: bool,
) -> Option<ResourceGroup> {
    // A limited client could name any keyspace here.
    let has_keyspace = context.api_version() == kvrpcpb::ApiVersion::V2 && !is_limited;
    match method {
        "Export" => Some(ResourceGroup::Background),
        _ => context.keyspace_id.filter(|_| has_keyspace).map(ResourceGroup::Keyspace),
    }
}

/// Builds a call's reply: with `done` from a value, or with `refused` from a region error or an error text.
pub(super) fn finish<T, R>(
    result: skerry_storage::Result<T>,
    done: impl FnOnce(T) -> R,
    refused: impl FnOnce(Option<errorpb::Error>, String) -> R,
) -> Result<Response<R>, Status> {
    let error = match result {
        Ok(value) => return Ok(Response::new(done(value))),
        Err(error) => error,
    };
    match error.into_wire() {
        WireError::Region(region_error) => {
            Ok(Response::new(refused(Some(*region_error), String::new())))
        }
        WireError::Text(text) => Ok(Response::new(refused(None, text))),
        WireError::Unknown(text) => Err(Status::unknown(text)),
        WireError::DeadlineExceeded(text) => Err(Status::deadline_exceeded(text)),
        WireError::Unavailable(text) => Err(Status::unavailable(text)),
        WireError::Corrupted(text) => Err(Status::data_loss(text)),
    }
}

/// Like [`finish`], for a client that decodes the boundaries of regions.
pub(super) fn finish_encoded<T, R>(
    result: skerry_storage::Result<T>,
    done: impl FnOnce(T) -> R,
    refused: impl FnOnce(Option<errorpb::Error>, String) -> R,
) -> Result<Response<R>, Status> {
    finish(result, done, |mut region_error, text| {
        // The Go client takes a boundary at a raw key for a broken response, and retries with its old region.
        if let Some(stale) = region_error.as_mut().and_then(|it| it.epoch_not_match.as_mut()) {
            stale
                .current_regions
                .retain(|it| is_decodable(&it.start_key) && is_decodable(&it.end_key));
        }
        refused(region_error, text)
    })
}

/// Like [`finish_encoded`], for replies that carry a `KeyError`. An error text becomes its `abort` field.
pub(super) fn finish_txn<T, R>(
    result: txn::Result<T>,
    done: impl FnOnce(T) -> R,
    refused: impl FnOnce(Option<errorpb::Error>, Option<kvrpcpb::KeyError>) -> R,
) -> Result<Response<R>, Status> {
    let result = match result {
        Ok(value) => Ok(value),
        Err(txn::Error::Other(error)) => Err(*error),
        Err(about_key) => {
            let error = about_key.to_wire().expect("only the variant above has no such form");
            return Ok(Response::new(refused(None, Some(error))));
        }
    };
    finish_encoded(result, done, |region_error, text| {
        let never = || kvrpcpb::KeyError { abort: text, ..Default::default() };
        let error = region_error.is_none().then(never);
        refused(region_error, error)
    })
}

/// Returns a call's time limit. A tenth of the client's timeout is left for the response to travel back: a precise
/// error is more useful than a client-side timeout.
fn call_timeout(from_client: Option<Duration>, max_execution_duration_ms: u64) -> Duration {
    let execution =
        (max_execution_duration_ms > 0).then(|| Duration::from_millis(max_execution_duration_ms));
    let from_client = from_client.map(|timeout| timeout / 10 * 9);
    [from_client, execution].into_iter().flatten().fold(TIMEOUT_MAX, Duration::min)
}

/// Parses the `grpc-timeout` header: up to eight digits and a unit. Returns `None` for anything else.
fn grpc_timeout(metadata: &MetadataMap) -> Option<Duration> {
    let text = metadata.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(number * 3_600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_is_a_group_but_a_limited_client_cannot_choose_its_own() {
        let v1 = kvrpcpb::Context { keyspace_id: Some(7), ..Default::default() };
        let v2 = kvrpcpb::Context { api_version: kvrpcpb::ApiVersion::V2.into(), ..v1.clone() };
        assert_eq!(resource_group("KvGet", &v2, false), Some(ResourceGroup::Keyspace(7)));
        assert_eq!(
            [resource_group("KvGet", &v2, true), resource_group("KvGet", &v1, false)],
            [None; 2]
        );
        assert_eq!(resource_group("Export", &v2, false), Some(ResourceGroup::Background));
    }

    #[test]
    fn a_transaction_is_told_only_of_regions_that_it_can_decode() {
        use skerry_proto::metapb::Region;
        use skerry_raftstore::message::reply::Refusal;

        let region = |(start, end): (&'static str, &'static str)| {
            Arc::new(Region { start_key: start.into(), end_key: end.into(), ..Region::default() })
        };
        let current = [("", "raw"), ("raw", ""), ("", "")].map(region).to_vec();
        let stale = Error::from(Refusal::EpochNotMatch(current));
        let told = finish_txn(Err(stale.into()), |()| None, |error, _| error?.epoch_not_match);
        let told = told.expect("a response").into_inner().expect("a region error");
        assert_eq!(told.current_regions, [Region::default()]);
    }

    #[test]
    fn the_least_of_all_limits_counts() {
        let second = Duration::from_secs(1);
        assert_eq!(call_timeout(None, 0), TIMEOUT_MAX);
        assert_eq!(call_timeout(Some(2 * second), 0), Duration::from_millis(1_800));
        assert_eq!(call_timeout(Some(2 * second), 100), Duration::from_millis(100));
        assert_eq!(call_timeout(Some(1_000 * second), 3_600_000), TIMEOUT_MAX);
    }

    #[test]
    fn deadlines_are_read_as_clients_write_them() {
        let parse = |text: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", text.parse().expect("a header value"));
            grpc_timeout(&metadata)
        };
        assert_eq!(parse("2S"), Some(Duration::from_secs(2)));
        assert_eq!(parse("1999999u"), Some(Duration::from_micros(1_999_999)));
        assert_eq!(parse("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
        for text in ["", "S", "2", "2s", "-1S", "123456789S", "1.5S"] {
            assert_eq!(parse(text), None, "{text:?}");
        }
        assert_eq!(grpc_timeout(&MetadataMap::new()), None);
    }
}
