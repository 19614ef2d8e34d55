//! Calls about regions and the store itself, and the service's handles to its store.
//!
//! * SplitRegion splits a region at the client's keys. This store must lead it; the new ids come from the scheduler.
//! * GetStoreSafeTS returns, and CheckLeader advances, [resolved timestamps](skerry_storage::txn::resolved).
//! * Health is reported as a [slow score](crate::metrics::slow_score).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use skerry_base::runtime::Runtime;
use skerry_proto::codec::encode_bytes;
use skerry_proto::kvrpcpb::*;
use skerry_proto::types::{StoreId, Ts};
use skerry_proto::{boundary, errorpb, metapb, split_limits};
use skerry_raftstore::config::RawBoundaries;
use skerry_raftstore::engine::Engine;
use skerry_raftstore::engine::keys::data_key;
use skerry_storage::error::{Error, Refusal, Result};
use skerry_storage::storage::quotas::Quotas;
use skerry_storage::storage::{ApiVersion, RequestContext, Storage, check_not_reserved};
use skerry_storage::txn::commands::read_index::ReadIndex;
use skerry_storage::txn::error::WaitEdge;
use slog::{Discard, Logger, o};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::call::{Call, finish, finish_txn};
use super::{Handlers, Reply, txn_wire};
use crate::metrics::Metrics;
use crate::metrics::slow_score::slow_score;
use crate::scheduler_client::Fence;
use crate::scheduler_client::reporter::Reporter;
use crate::tasks::wait_for;
use crate::transport::receiver::RaftReceiver;

/// The time limit of a split. Splits run one at a time, so this bounds how long a region without a quorum can delay the
/// splits of other regions.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The store that a service belongs to.
pub struct StoreContext {
    /// The id of the store's cluster, or 0 to serve clients of any cluster.
    pub cluster_id: u64,
    pub store_id: StoreId,
    pub engine: Arc<dyn Engine>,
    pub storage: Arc<dyn Storage>,
    /// Receives raft messages. `None` in tests without a network.
    pub receiver: Option<RaftReceiver>,
    /// Gets split ids from the scheduler. `None` in tests without a network.
    pub reporter: Option<Arc<Reporter>>,
    /// Set to true at shutdown.
    pub stopping: watch::Receiver<bool>,
    pub metrics: Arc<Metrics>,
    pub quotas: Arc<Quotas>,
    /// Says whether the cluster is a standby, or has been replaced by one.
    pub fence: Arc<Fence>,
    /// The simulator's timers. With `None`, calls use tokio's directly, which saves an allocation for each.
    pub runtime: Option<Arc<dyn Runtime>>,
}

impl StoreContext {
    /// Creates the context of a store without a network or scheduler. It never stops, and its metrics are not exported.
    pub fn standalone(
        store_id: StoreId,
        engine: Arc<dyn Engine>,
        storage: Arc<dyn Storage>,
    ) -> StoreContext {
        StoreContext {
            cluster_id: 0,
            store_id,
            engine,
            storage,
            receiver: None,
            reporter: None,
            stopping: watch::channel(false).1,
            metrics: Metrics::new(Logger::root(Discard, o!())),
            quotas: Arc::default(),
            fence: Arc::default(),
            runtime: None,
        }
    }

    /// Sleeps on the simulator's timers, or on tokio's.
    pub(super) async fn sleep(&self, duration: Duration) {
        match &self.runtime {
            None => tokio::time::sleep(duration).await,
            Some(runtime) => runtime.sleep(duration).await,
        }
    }

    /// Resolves when the store stops.
    pub(super) async fn stopped(&self) {
        wait_for(&self.stopping, |stopping| *stopping).await;
    }
}

impl Handlers {
    /// Returns the store's current health.
    pub(super) fn health_feedback(&self) -> HealthFeedback {
        let store = self.store.reporter.as_ref().and_then(|reporter| reporter.store());
        let score = slow_score(self.store.storage.as_ref(), store.as_ref());
        HealthFeedback {
            store_id: self.store.store_id.get(),
            feedback_seq_no: 1 + self.feedback_seq_no.fetch_add(1, Ordering::Relaxed),
            slow_score: i32::try_from(score).expect("a slow score is at most 100"),
        }
    }

    pub(super) async fn split_region(
        &self,
        request: Request<SplitRegionRequest>,
    ) -> Reply<SplitRegionResponse> {
        let (call, mut request) = Call::open(&self.store, request)?;
        if request.split_keys.is_empty() {
            request.split_keys.push(request.split_key);
        }

        let version = self.txn.key_codec().version;
        // Region boundaries are encoded keys, except for the raw keys of API V1.
        let is_raw = request.is_raw_kv;
        let is_unencoded = is_raw && version == ApiVersion::V1;
        let to_boundary =
            |key: Bytes| if is_unencoded { key } else { Bytes::from(encode_bytes(&key)) };
        let split = async {
            for key in &request.split_keys {
                self.check_split_key(&call, key)?;
            }
            let keys = request
                .split_keys
                .into_iter()
                .filter(|key| !key.is_empty())
                .map(to_boundary)
                .collect();
            self.split(&call.context, keys).await
        };

        finish(
            call.read(split).await,
            |regions| {
                let (left, right) = match &regions[..] {
                    [left, right] => (Some(left.clone()), Some(right.clone())),
                    _ => (None, None),
                };
                SplitRegionResponse { left, right, regions, ..Default::default() }
            },
            |region_error, abort| {
                if region_error.is_some() {
                    return SplitRegionResponse { region_error, ..Default::default() };
                }

                // The Java client, which splits raw keys, ignores `errors` and swallows most region errors. This kind
                // it throws at once, with the message.
                let region_error = is_raw.then(|| errorpb::Error {
                    message: abort.clone(),
                    raft_entry_too_large: Some(errorpb::RaftEntryTooLarge::default()),
                    ..Default::default()
                });
                let errors = vec![KeyError { abort, ..Default::default() }];
                SplitRegionResponse { region_error, errors, ..Default::default() }
            },
        )
    }

    /// Checks that the caller may split at `key`, and that the key is not too long. A missing permission is reported in
    /// the response, because clients would treat a gRPC status as a sign of a broken store.
    fn check_split_key(&self, call: &Call<'_>, key: &[u8]) -> Result<()> {
        if call.limited_peer.as_ref().is_some_and(|peer| !peer.may_split_at(key)) {
            let reason = "this client may not split regions; that needs split = true in security.limited-clients";
            return Err(Error::Refused(Refusal::Admin(reason.to_string())));
        }
        self.txn.key_codec().check_size(key)
    }

    /// Splits a region at `keys`, ignoring its own start key. Returns the resulting regions in key order.
    async fn split(
        &self,
        context: &RequestContext,
        keys: Vec<Bytes>,
    ) -> Result<Vec<metapb::Region>> {
        self.txn.key_codec().version.check(context.api_version)?;
        let context = RequestContext { replica_read: false, ..*context };
        // Taking a view checks that the client's region is current and that this store leads it.
        let region = self.store.storage.async_snapshot(&context).await?.region;

        let keys = self.new_boundaries(&region, keys)?;
        if keys.is_empty() {
            return Ok(vec![metapb::Region::clone(&region)]);
        }

        for key in &keys {
            check_not_reserved(&data_key(key))?;
        }
        split_limits::check_keys(&keys).map_err(|error| Refusal::Admin(error.to_string()))?;
        let reporter = self.store.reporter.as_ref().ok_or_else(|| {
            Error::Refused(Refusal::Admin("a split needs a scheduler".to_string()))
        })?;

        // The replica limit must count the replicas of all earlier splits. So splits run one at a time, each in a task
        // that holds the lock and finishes even if the caller disconnects.
        let split_guard = self.split_lock.clone().lock_owned().await;
        split_limits::check_replicas(&keys, self.store.storage.regions().len())
            .map_err(|error| Refusal::Admin(error.to_string()))?;

        let reporter = reporter.clone();
        let split = async move {
            let result = tokio::time::timeout(SPLIT_TIMEOUT, reporter.split(&region, keys)).await;
            (result, split_guard)
        };
        let Ok((Ok(parts), _)) = tokio::spawn(split).await else {
            return Err(Error::DeadlineExceeded(
                "the split has not finished: its outcome is unknown",
            ));
        };
        Ok(parts?.into_iter().map(|part| metapb::Region::clone(&part)).collect())
    }

    /// Returns the boundaries that a split of `region` at `keys` adds, in order.
    fn new_boundaries(&self, region: &Arc<metapb::Region>, keys: Vec<Bytes>) -> Result<Vec<Bytes>> {
        let store = self.store.reporter.as_ref().and_then(|reporter| reporter.store());
        let policy = store.map_or(RawBoundaries::Keep, |store| store.raw_boundaries());

        let mut boundaries = Vec::new();
        for key in keys {
            let boundary = boundary::for_request(&key, region.bounds(), policy.into())
                .map_err(|error| Refusal::Admin(error.to_string()))?;
            // If the key is in the region but its boundary is not, the boundary was moved to an end of the region, and
            // no split is needed.
            if region.contains_key(&boundary) {
                boundaries.push(boundary);
            } else if !region.contains_key(&key) {
                return Err(Error::Refused(Refusal::KeyNotInRegion {
                    key,
                    region: region.clone(),
                }));
            }
        }

        boundaries.sort();
        boundaries.dedup();
        boundaries.retain(|boundary| *boundary != region.start_key);
        Ok(boundaries)
    }

    pub(super) async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Reply<ReadIndexResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let read = async {
            let rules = txn_wire::read_rules(&request.context, request.start_ts)?;
            let ranges = request.ranges;
            let read =
                |rules| self.txn.read(&call.context, ReadIndex { rules, ranges: ranges.clone() });
            call.read_with_rules(&self.txn, rules, read).await
        };

        finish_txn(
            call.read(read).await,
            |read_index| ReadIndexResponse { read_index, ..Default::default() },
            |region_error, error| {
                let KeyError { locked, abort, .. } = error.unwrap_or_default();
                // The response has no field for an error text, so the text is sent as a region error. Without any
                // error, the client would accept the read index.
                let region_error = if region_error.is_none() && locked.is_none() {
                    Some(errorpb::Error { message: abort, ..Default::default() })
                } else {
                    region_error
                };
                ReadIndexResponse { region_error, locked, ..Default::default() }
            },
        )
    }

    pub(super) async fn get_store_safe_ts(
        &self,
        request: Request<StoreSafeTsRequest>,
    ) -> Reply<StoreSafeTsResponse> {
        let KeyRange { start_key, end_key } = request.into_inner().key_range.unwrap_or_default();
        let ts = self
            .txn
            .resolved_ts()
            .map_or(Ts::ZERO, |resolved| resolved.for_range(&start_key, &end_key));
        Ok(Response::new(StoreSafeTsResponse { safe_ts: ts.get() }))
    }

    pub(super) async fn check_leader(
        &self,
        request: Request<CheckLeaderRequest>,
    ) -> Reply<CheckLeaderResponse> {
        let request = request.into_inner();
        let is_for_this_store = request.cluster_id == self.store.cluster_id
            && request.store_id == self.store.store_id.get();
        if is_for_this_store && let Some(resolved) = self.txn.resolved_ts() {
            return Ok(Response::new(resolved.check_leader(&request)));
        }

        let reason =
            format!("this is {} of cluster {}", self.store.store_id, self.store.cluster_id);
        Err(Status::failed_precondition(reason))
    }

    pub(super) async fn get_health_feedback(
        &self,
        _: Request<GetHealthFeedbackRequest>,
    ) -> Reply<GetHealthFeedbackResponse> {
        let health_feedback = Some(self.health_feedback());
        Ok(Response::new(GetHealthFeedbackResponse { health_feedback, ..Default::default() }))
    }

    pub(super) async fn get_lock_wait_info(
        &self,
        _: Request<GetLockWaitInfoRequest>,
    ) -> Reply<GetLockWaitInfoResponse> {
        let entries = self.txn.wait_for_edges().iter().map(WaitEdge::to_wire).collect();
        Ok(Response::new(GetLockWaitInfoResponse { entries, ..Default::default() }))
    }
}
