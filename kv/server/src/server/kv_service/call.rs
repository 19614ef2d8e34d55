//! The handling common to all calls: deadline, write permit, timing and error conversion.
//!
//! A call's time limit is the minimum of its gRPC deadline, the limit in its context, and [`TIMEOUT_MAX`]. The result
//! of a timeout depends on how far the call got:
//!
//! * a write still waiting for its permit, latches, a view or the scheduler has certainly not happened: `ServerIsBusy`;
//! * a write submitted to the storage has an unknown outcome: DEADLINE_EXCEEDED;
//! * a read has changed nothing: DEADLINE_EXCEEDED. Its work stops at the next slice.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use skerry_net::Peer;
use skerry_net::calls::{self, ClientRequest, Cost, OnStandby, OnceReplaced};
use skerry_proto::codec::is_decodable;
use skerry_proto::{REPLACED_REFUSAL, errorpb, kvrpcpb};
use skerry_storage::account::{self, ResourceGroup};
use skerry_storage::error::{Error, WireError};
use skerry_storage::raw::RawStore;
use skerry_storage::storage::stages::StageTimer;
use skerry_storage::storage::{Permit, Permits, RequestContext, SubmitFlag};
use skerry_storage::txn;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::{StoreContext, scope};
use crate::metrics::requests::RequestInfo;

/// The time limit of a call without a deadline, so that calls do not pile up forever behind a stuck disk.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How long a large write may hold its part of the capacity for large writes. After that it lets others proceed,
/// because it may be waiting for a latch or for a region without a quorum.
const SHARE_TIME_MAX: Duration = Duration::from_millis(500);

/// The error of a raw or a transactional call.
pub(super) trait CallError: From<Error> {
    /// Whether the request was rejected for the length or the format of a key.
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
    /// The caller, if it is a *limited client*: one that may use only certain key ranges.
    pub(super) limited_peer: Option<Peer>,
    /// The deadline, on the monotonic clock.
    deadline: MonotonicTime,
    store: &'a StoreContext,
    /// Identifies the request in the metrics.
    info: RequestInfo,
    /// Measures the time that the call spends in each stage.
    pub(super) stage_timer: StageTimer<SystemClock>,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let started_at = self.stage_timer.started_at();
        let times = self.stage_timer.times();
        self.store.metrics.requests.record(&self.info, started_at, &times);
    }
}

impl<'a> Call<'a> {
    /// Extracts the context and deadline from a request. Rejects a request for another cluster (id 0 matches any), or
    /// for keys that its sender may not use. A request without a context names no store, so the storage rejects it
    /// later.
    pub(super) fn open<T: ClientRequest>(
        store: &'a StoreContext,
        request: Request<T>,
    ) -> Result<(Call<'a>, T), Status> {
        let row = const { calls::store_call(T::METHOD) };
        let client_timeout = grpc_timeout(request.metadata());
        let limited_peer = scope::check(&request)?;
        let request = request.into_inner();
        let default_context = kvrpcpb::Context::default();
        let wire_context = request.context().unwrap_or(&default_context);

        let requested_id = wire_context.cluster_id;
        let cluster_id = store.cluster_id;
        if requested_id != 0 && cluster_id != 0 && requested_id != cluster_id {
            let reason = format!("the request is for cluster {requested_id}, this is {cluster_id}");
            return Err(Status::invalid_argument(reason));
        }
        // Locks show keys, and only the promotion checks that a limited client may see those in its scope.
        let on_standby = if limited_peer.is_some() { OnStandby::Writer } else { row.on_standby };
        check_standby(on_standby, wire_context.standby_writer, store.fence.standby_writer())?;
        if store.fence.is_replaced() && row.once_replaced == OnceReplaced::Refuse {
            return Err(Status::permission_denied(REPLACED_REFUSAL));
        }

        let stage_timer = StageTimer::start(SystemClock);
        let deadline = stage_timer.started_at()
            + call_timeout(client_timeout, wire_context.max_execution_duration_ms);
        let deadline = account::begin_request(
            resource_group(row.cost, wire_context, limited_peer.is_some()),
            deadline,
        );
        // 0 means that the client sets no limit of its own.
        if wire_context.response_bytes_max != 0 {
            account::lower_limit(wire_context.response_bytes_max as usize);
        }

        let key = request.keys().first().cloned().unwrap_or_default();
        let info = RequestInfo {
            method: T::METHOD.descriptor().name,
            effect: row.effect,
            region_id: wire_context.region_id,
            key,
        };
        let context = RequestContext::from(wire_context);
        let call = Call { context, limited_peer, deadline, store, info, stage_timer };
        Ok((call, request))
    }

    /// Returns the time until the deadline.
    pub(super) fn remaining_time(&self) -> Duration {
        self.deadline.saturating_sub(SystemClock.monotonic())
    }

    /// Sleeps for `duration`, but not beyond the deadline.
    pub(super) async fn sleep(&self, duration: Duration) {
        self.store.sleep(duration.min(self.remaining_time())).await;
    }

    /// Sleeps for `duration`, but leaves half of the remaining time to the request itself. Use it for optional waits.
    pub(super) async fn backoff(&self, duration: Duration) {
        self.sleep(duration.min(self.remaining_time() / 2)).await;
    }

    /// Replaces the error of a malformed key by the region's error, if there is one. The Java client takes any replica
    /// that reports no region error for the leader.
    pub(super) async fn prefer_region_error<T, E: CallError>(
        &self,
        result: Result<T, E>,
    ) -> Result<T, E> {
        if result.as_ref().is_err_and(E::is_malformed_key) {
            // Boxed, so that this rare step does not enlarge the future of every call.
            Box::pin(self.with_deadline(self.store.storage.async_snapshot(&self.context))).await?;
        }
        result
    }

    /// Runs a read until the deadline. A region error takes precedence over a malformed key.
    pub(super) fn read<T, E: CallError>(
        &self,
        read: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, E>> {
        self.with_deadline(read).then(|result| self.prefer_region_error(result))
    }

    /// Runs and times `read`, and cancels it at the deadline.
    async fn with_deadline<T, E: From<Error>>(
        &self,
        read: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let read = pin!(read);
        tokio::select! {
            biased;
            result = self.stage_timer.measure(read) => result,
            () = self.sleep(TIMEOUT_MAX) => {
                Err(Error::DeadlineExceeded("the deadline passed before the read was done").into())
            }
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
            // Boxed, so that this rare step does not enlarge the future of every write.
            Box::pin(self.wait_for_cut(raw, released)).await;
        }

        let result = self.write(raw.permits(), bytes, write).await;
        self.prefer_region_error(result).await
    }

    /// Waits until the backup releases writes. If that takes too long, abandons its hold so that the write can proceed.
    async fn wait_for_cut(&self, raw: &RawStore, released: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = released => {}
            () = self.backoff(raw.cuts().hold_timeout()) => raw.cuts().abandon_holds(),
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
            let share = permits.acquire_large_write_share(bytes).await;
            let permit = permits.acquire(bytes).await;
            (share, permit)
        });
        let (share, permit) = tokio::select! {
            biased;
            acquired = self.stage_timer.measure(acquire) => acquired,
            () = &mut deadline => {
                let error = Error::ServerIsBusy("no capacity for the write before its deadline");
                return Err(error.into());
            }
        };

        let client_names = self.limited_peer.as_ref().map_or(&[][..], Peer::limited_names);
        let exceeded_quota = self.store.quotas.exceeded_scope_kind(&self.info.key, client_names);
        let permit = permit.with_exceeded_quota(exceeded_quota);

        // The timer owns the share, so the share is released after `SHARE_TIME_MAX` even if the write still runs.
        let deadline = async {
            if let Some(_share) = share {
                self.sleep(SHARE_TIME_MAX).await;
            }
            deadline.await;
        };

        // Once the write is submitted to the storage it may take effect, so a timeout must then report an unknown
        // outcome.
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
            () = deadline => {
                let error = if submitted.is_set() {
                    Error::DeadlineExceeded("the deadline passed during the write: its outcome is unknown")
                } else {
                    Error::ServerIsBusy("the deadline passed before the write began")
                };
                Err(E::from(error))
            }
        }
    }
}

/// Refuses a call that a standby does not accept from its sender. A former writer is refused in any cluster.
///
/// `claimed_writer` is the writer id in the request, which is 0 for ordinary clients. `current_writer` is 0 if the
/// cluster is not a standby.
fn check_standby(rule: OnStandby, claimed_writer: u64, current_writer: u64) -> Result<(), Status> {
    if claimed_writer == current_writer {
        return Ok(());
    }

    let is_former_writer = claimed_writer != 0;
    match rule {
        OnStandby::Anyone => Ok(()),
        _ if is_former_writer => {
            Err(Status::permission_denied("this command is not the writer of a standby"))
        }
        OnStandby::Clients => Ok(()),
        OnStandby::Writer => Err(Status::permission_denied(
            "this cluster is a standby; `skerry ctl backup promote` opens it",
        )),
    }
}

/// Returns the resource group to charge for a request, or `None` to charge the group of its connection.
fn resource_group(
    cost: Cost,
    context: &kvrpcpb::Context,
    is_limited: bool,
) -> Option<ResourceGroup> {
    // The keyspace of a limited client is ignored, because that client could name any keyspace.
    let has_keyspace = context.api_version() == kvrpcpb::ApiVersion::V2 && !is_limited;
    match cost {
        Cost::Background => Some(ResourceGroup::Background),
        _ if has_keyspace => context.keyspace_id.map(ResourceGroup::Keyspace),
        _ => None,
    }
}

/// Builds a call's response with `on_success` from a value, or with `on_error` from a region error or an error text.
/// Other errors become a gRPC status.
pub(super) fn finish<T, R>(
    result: skerry_storage::Result<T>,
    on_success: impl FnOnce(T) -> R,
    on_error: impl FnOnce(Option<errorpb::Error>, String) -> R,
) -> Result<Response<R>, Status> {
    let error = match result {
        Ok(value) => return Ok(Response::new(on_success(value))),
        Err(error) => error,
    };

    match error.into_wire() {
        WireError::Region(region_error) => {
            Ok(Response::new(on_error(Some(*region_error), String::new())))
        }
        WireError::Text(text) => Ok(Response::new(on_error(None, text))),
        WireError::Unknown(text) => Err(Status::unknown(text)),
        WireError::DeadlineExceeded(text) => Err(Status::deadline_exceeded(text)),
        WireError::Unavailable(text) => Err(Status::unavailable(text)),
        WireError::Corrupted(text) => Err(Status::data_loss(text)),
    }
}

/// Like [`finish`], for clients that decode region boundaries: omits regions that they cannot decode from the error.
pub(super) fn finish_encoded<T, R>(
    result: skerry_storage::Result<T>,
    on_success: impl FnOnce(T) -> R,
    on_error: impl FnOnce(Option<errorpb::Error>, String) -> R,
) -> Result<Response<R>, Status> {
    finish(result, on_success, |mut region_error, text| {
        // The Go client treats a boundary at a raw key as a broken response, and retries with its old region.
        if let Some(stale) = region_error.as_mut().and_then(|error| error.epoch_not_match.as_mut())
        {
            stale
                .current_regions
                .retain(|region| is_decodable(&region.start_key) && is_decodable(&region.end_key));
        }
        on_error(region_error, text)
    })
}

/// Like [`finish_encoded`], for replies that carry a `KeyError`. An error text becomes its `abort` field.
pub(super) fn finish_txn<T, R>(
    result: txn::Result<T>,
    on_success: impl FnOnce(T) -> R,
    on_error: impl FnOnce(Option<errorpb::Error>, Option<kvrpcpb::KeyError>) -> R,
) -> Result<Response<R>, Status> {
    let result = match result {
        Ok(value) => Ok(value),
        Err(txn::Error::Other(error)) => Err(*error),
        Err(key_error) => {
            let error = key_error.to_wire().expect("every key error has a wire form");
            return Ok(Response::new(on_error(None, Some(error))));
        }
    };

    finish_encoded(result, on_success, |region_error, text| {
        let error = match region_error {
            Some(_) => None,
            None => Some(kvrpcpb::KeyError { abort: text, ..Default::default() }),
        };
        on_error(region_error, error)
    })
}

/// Returns a call's time limit. A `max_execution_duration_ms` of 0 sets no limit.
fn call_timeout(client_timeout: Option<Duration>, max_execution_duration_ms: u64) -> Duration {
    let mut timeout = TIMEOUT_MAX;
    if let Some(client_timeout) = client_timeout {
        // Leave time for the response to travel back: a precise error is more useful than a client-side timeout.
        timeout = timeout.min(client_timeout / 10 * 9);
    }
    if max_execution_duration_ms > 0 {
        timeout = timeout.min(Duration::from_millis(max_execution_duration_ms));
    }
    timeout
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
        assert_eq!(resource_group(Cost::Caller, &v2, false), Some(ResourceGroup::Keyspace(7)));
        assert_eq!(
            [resource_group(Cost::Caller, &v2, true), resource_group(Cost::Caller, &v1, false)],
            [None; 2]
        );
        assert_eq!(resource_group(Cost::Background, &v2, false), Some(ResourceGroup::Background));
    }

    #[test]
    fn a_transactional_client_gets_only_regions_whose_bounds_it_can_decode() {
        use skerry_proto::metapb::Region;
        use skerry_raftstore::message::reply::Refusal;

        let region = |(start, end): (&'static str, &'static str)| {
            Arc::new(Region { start_key: start.into(), end_key: end.into(), ..Region::default() })
        };
        let current = [("", "raw"), ("raw", ""), ("", "")].map(region).to_vec();
        let stale = Error::from(Refusal::EpochNotMatch(current));
        let response = finish_txn(Err(stale.into()), |()| None, |error, _| error?.epoch_not_match);
        let response = response.expect("a response").into_inner().expect("a region error");
        assert_eq!(response.current_regions, [Region::default()]);
    }

    #[test]
    fn the_call_timeout_is_the_lowest_of_all_limits() {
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
