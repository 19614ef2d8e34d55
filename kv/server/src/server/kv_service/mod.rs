//! The `tikvpb.Tikv` gRPC service. Each call has one short method, and the raw calls all take the same three steps:
//!
//! 1. `Call::open` takes region, version and deadline out of the request.
//! 2. The call runs on [`RawStore`]; writes first wait for their permit.
//! 3. `finish` turns the result into a reply: a value, a `region_error`, an `error` text, or a gRPC status if the
//!    outcome is unknown. A reply without an `error` field carries the text in its first pair, where clients look for
//!    it.
//!
//! Transactional calls take the same steps on [`TxnStore`], in `txn`. Region and store calls are in `store`, backup
//! calls in `backup`, and watch calls in `watch`. `BatchCommands` streams are handled by `batch`, which calls the
//! methods here.
//!
//! Unsupported calls return UNIMPLEMENTED, the default of the generated trait. This module only translates: the
//! semantics are in [`skerry_storage::raw`] and [`skerry_storage::txn`].

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::Either;
use skerry_net::Peer;
use skerry_proto::backuppb::{
    CutRequest, CutResponse, ExportRequest, ExportResponse, JobRequest, JobResponse,
};
use skerry_proto::errorpb;
use skerry_proto::kvrpcpb::*;
use skerry_proto::metapb::Region;
use skerry_proto::raft_serverpb::{Done, SnapshotChunk};
use skerry_proto::tikvpb::tikv_server::Tikv;
use skerry_proto::watchpb;
use skerry_storage::error::Error;
use skerry_storage::raw::put::expand_ttls;
use skerry_storage::raw::{CompareAndSwap, Put, RawStore, Scan, Swap, WriteOrdering};
use skerry_storage::txn::TxnStore;
use tonic::{Request, Response, Status, Streaming};

use crate::transport::receiver::RaftReceiver;

mod backup;
pub(super) mod batch;
mod call;
mod commands;
mod destroy_range;
mod isolation;
mod lock_wait_history;
mod scope;
mod store;
mod txn;
mod txn_wire;
mod watch;

pub use backup::BackupWorker;
use call::{Call, CallEnv, finish};
pub use store::StoreContext;
use store::StoreHandler;
use txn::{TxnHandler, is_skerry_client};

/// Serves client calls. Cheap to clone.
#[derive(Clone)]
pub struct KvService {
    raw: Arc<RawStore>,
    txn: TxnHandler,
    /// Handles the calls about regions and the store itself.
    store: Arc<StoreHandler>,
    env: CallEnv,
    /// The client of the `BatchCommands` stream that this clone serves, if the client has a certificate.
    caller: Option<Peer>,
}

impl KvService {
    /// Serves raw calls from `raw`, transactional calls from `txn`, and the rest from `store`.
    pub fn new(raw: Arc<RawStore>, txn: Arc<TxnStore>, store: StoreContext) -> KvService {
        let store = Arc::new(StoreHandler::new(store, Arc::clone(&txn)));
        let env = store.env.clone();
        KvService { raw, txn: TxnHandler::new(txn, env.clone()), store, env, caller: None }
    }

    /// Returns the regions that have a replica on this store.
    pub(crate) fn regions(&self) -> Vec<Arc<Region>> {
        self.store.storage.regions()
    }

    /// Returns the safe point below which this store refuses reads.
    pub fn safe_point(&self) -> skerry_proto::types::Ts {
        self.store.txn.safe_points().enforced()
    }

    /// Returns a clone that serves a `BatchCommands` stream of `peer`.
    pub(super) fn for_peer(&self, peer: &Peer) -> KvService {
        KvService { caller: peer.has_certificate().then(|| peer.clone()), ..self.clone() }
    }

    /// Returns the size limit of a response.
    pub(super) fn reply_bytes_max(&self) -> usize {
        self.store.txn.response_bytes_max()
    }

    /// Returns the receiver of raft messages and snapshots. Fails in a store without a network.
    pub(super) fn raft_receiver(&self) -> Result<&RaftReceiver, Status> {
        let receiver = self.store.receiver.as_ref();
        receiver.ok_or_else(|| Status::unimplemented("this service receives no raft messages"))
    }
}

/// The result of a unary gRPC handler.
type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Tikv for KvService {
    async fn snapshot(&self, request: Request<Streaming<SnapshotChunk>>) -> Reply<Done> {
        self.raft_receiver()?.snapshot(request).await
    }

    async fn raw_get(&self, request: Request<RawGetRequest>) -> Reply<RawGetResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let result = call.read(self.raw.get(&call.context, &request.cf, &request.key)).await;
        finish(
            result,
            |value| RawGetResponse {
                not_found: value.is_none(),
                value: value.unwrap_or_default(),
                ..Default::default()
            },
            |region_error, error| RawGetResponse { region_error, error, ..Default::default() },
        )
    }

    async fn raw_batch_get(
        &self,
        request: Request<RawBatchGetRequest>,
    ) -> Reply<RawBatchGetResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let read = self.raw.batch_get(&call.context, &request.cf, request.keys);
        finish_pairs(call.read(read).await, |region_error, pairs| RawBatchGetResponse {
            region_error,
            pairs,
        })
    }

    async fn raw_put(&self, request: Request<RawPutRequest>) -> Reply<RawPutResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let RawPutRequest { key, value, cf, ttl, for_cas, .. } = request;
        let bytes = key.len() + value.len();
        let puts = vec![Put { key, value, ttl_seconds: ttl }];
        let ordering = WriteOrdering::from_wire(for_cas);

        let write = |permit| self.raw.put(&call.context, &cf, puts, ordering, permit);
        finish(
            call.write_raw(&self.raw, bytes, write).await,
            |()| RawPutResponse::default(),
            |region_error, error| RawPutResponse { region_error, error },
        )
    }

    async fn raw_batch_put(
        &self,
        request: Request<RawBatchPutRequest>,
    ) -> Reply<RawBatchPutResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let RawBatchPutRequest { pairs, cf, ttl, ttls, for_cas, .. } = request;
        let bytes = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
        let ordering = WriteOrdering::from_wire(for_cas);

        let write = async |permit| {
            let ttls = expand_ttls(&ttls, ttl, pairs.len())?;
            let puts = pairs.into_iter().zip(ttls).map(|(pair, ttl_seconds)| Put {
                key: pair.key,
                value: pair.value,
                ttl_seconds,
            });
            self.raw.put(&call.context, &cf, puts.collect(), ordering, permit).await
        };

        finish(
            call.write_raw(&self.raw, bytes, write).await,
            |()| RawBatchPutResponse::default(),
            |region_error, error| RawBatchPutResponse { region_error, error },
        )
    }

    async fn raw_delete(&self, request: Request<RawDeleteRequest>) -> Reply<RawDeleteResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let RawDeleteRequest { key, cf, for_cas, .. } = request;
        let bytes = key.len();
        let ordering = WriteOrdering::from_wire(for_cas);

        let write = |permit| self.raw.delete(&call.context, &cf, vec![key], ordering, permit);
        finish(
            call.write_raw(&self.raw, bytes, write).await,
            |()| RawDeleteResponse::default(),
            |region_error, error| RawDeleteResponse { region_error, error },
        )
    }

    async fn raw_batch_delete(
        &self,
        request: Request<RawBatchDeleteRequest>,
    ) -> Reply<RawBatchDeleteResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let RawBatchDeleteRequest { keys, cf, for_cas, .. } = request;
        let bytes = keys.iter().map(Bytes::len).sum();
        let ordering = WriteOrdering::from_wire(for_cas);

        let write = |permit| self.raw.delete(&call.context, &cf, keys, ordering, permit);
        finish(
            call.write_raw(&self.raw, bytes, write).await,
            |()| RawBatchDeleteResponse::default(),
            |region_error, error| RawBatchDeleteResponse { region_error, error },
        )
    }

    async fn raw_scan(&self, request: Request<RawScanRequest>) -> Reply<RawScanResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let scan = Scan {
            ranges: vec![(request.start_key, request.end_key)],
            limit: request.limit,
            key_only: request.key_only,
            reverse: request.reverse,
        };

        let result = call.read(self.raw.scan(&call.context, &request.cf, scan)).await;
        finish_pairs(result, |region_error, kvs| RawScanResponse { region_error, kvs })
    }

    async fn raw_batch_scan(
        &self,
        request: Request<RawBatchScanRequest>,
    ) -> Reply<RawBatchScanResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let scan = Scan {
            ranges: to_key_pairs(request.ranges),
            limit: request.each_limit,
            key_only: request.key_only,
            reverse: request.reverse,
        };

        let result = call.read(self.raw.scan(&call.context, &request.cf, scan)).await;
        finish_pairs(result, |region_error, kvs| RawBatchScanResponse { region_error, kvs })
    }

    async fn raw_delete_range(
        &self,
        request: Request<RawDeleteRangeRequest>,
    ) -> Reply<RawDeleteRangeResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let RawDeleteRangeRequest { context, start_key, end_key, cf } = request;
        let bytes = start_key.len() + end_key.len();
        let range = (&start_key[..], &end_key[..]);

        // TiKV's clients stay within one keyspace, but another store that serves `UnsafeDestroyRange` may not.
        let write = |permit| {
            if is_skerry_client(&context) {
                Either::Left(self.raw.delete_range_across_keyspaces(
                    &call.context,
                    &cf,
                    range,
                    permit,
                ))
            } else {
                Either::Right(self.raw.delete_range(&call.context, &cf, range, permit))
            }
        };
        finish(
            call.write_raw(&self.raw, bytes, write).await,
            |()| RawDeleteRangeResponse::default(),
            |region_error, error| RawDeleteRangeResponse { region_error, error },
        )
    }

    async fn raw_get_key_ttl(
        &self,
        request: Request<RawGetKeyTtlRequest>,
    ) -> Reply<RawGetKeyTtlResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let result = call.read(self.raw.key_ttl(&call.context, &request.cf, &request.key)).await;
        finish(
            result,
            |ttl| RawGetKeyTtlResponse {
                not_found: ttl.is_none(),
                ttl: ttl.unwrap_or_default(),
                ..Default::default()
            },
            |region_error, error| RawGetKeyTtlResponse {
                region_error,
                error,
                ..Default::default()
            },
        )
    }

    async fn raw_compare_and_swap(&self, request: Request<RawCasRequest>) -> Reply<RawCasResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let RawCasRequest { key, value, cf, ttl, .. } = request;
        let bytes = key.len() + value.len();
        let expected = if request.previous_not_exist { None } else { Some(request.previous_value) };
        let swap = if request.delete {
            Swap::Delete
        } else if request.keep_ttl {
            Swap::PutKeepingTtl { value }
        } else {
            Swap::Put { value, ttl_seconds: ttl }
        };
        let command = CompareAndSwap { key, expected, swap };

        let write = |permit| self.raw.compare_and_swap(&call.context, &cf, command, permit);
        finish(
            call.write_raw(&self.raw, bytes, write).await,
            |swapped| RawCasResponse {
                succeed: swapped.succeeded,
                previous_not_exist: swapped.previous.is_none(),
                previous_value: swapped.previous.unwrap_or_default(),
                ..Default::default()
            },
            |region_error, error| RawCasResponse { region_error, error, ..Default::default() },
        )
    }

    async fn raw_checksum(
        &self,
        request: Request<RawChecksumRequest>,
    ) -> Reply<RawChecksumResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let ranges = to_key_pairs(request.ranges);
        let result = call.read(self.raw.checksum(&call.context, request.algorithm, ranges)).await;
        finish(
            result,
            |sum| RawChecksumResponse {
                checksum: sum.checksum,
                total_kvs: sum.total_pairs,
                total_bytes: sum.total_bytes,
                ..Default::default()
            },
            |region_error, error| RawChecksumResponse { region_error, error, ..Default::default() },
        )
    }

    async fn kv_get(&self, request: Request<GetRequest>) -> Reply<GetResponse> {
        self.txn.get(request).await
    }

    async fn kv_batch_get(&self, request: Request<BatchGetRequest>) -> Reply<BatchGetResponse> {
        self.txn.batch_get(request).await
    }

    async fn kv_scan(&self, request: Request<ScanRequest>) -> Reply<ScanResponse> {
        self.txn.scan(request).await
    }

    async fn kv_prewrite(&self, request: Request<PrewriteRequest>) -> Reply<PrewriteResponse> {
        self.txn.prewrite(request).await
    }

    async fn kv_flush(&self, request: Request<FlushRequest>) -> Reply<FlushResponse> {
        self.txn.flush(request).await
    }

    async fn kv_buffer_batch_get(
        &self,
        request: Request<BufferBatchGetRequest>,
    ) -> Reply<BufferBatchGetResponse> {
        self.txn.buffer_batch_get(request).await
    }

    async fn kv_pessimistic_lock(
        &self,
        request: Request<PessimisticLockRequest>,
    ) -> Reply<PessimisticLockResponse> {
        self.txn.pessimistic_lock(request).await
    }

    async fn kv_pessimistic_rollback(
        &self,
        request: Request<PessimisticRollbackRequest>,
    ) -> Reply<PessimisticRollbackResponse> {
        self.txn.pessimistic_rollback(request).await
    }

    async fn kv_commit(&self, request: Request<CommitRequest>) -> Reply<CommitResponse> {
        self.txn.commit(request).await
    }

    async fn kv_batch_rollback(
        &self,
        request: Request<BatchRollbackRequest>,
    ) -> Reply<BatchRollbackResponse> {
        self.txn.batch_rollback(request).await
    }

    async fn kv_cleanup(&self, request: Request<CleanupRequest>) -> Reply<CleanupResponse> {
        self.txn.cleanup(request).await
    }

    async fn kv_txn_heart_beat(
        &self,
        request: Request<TxnHeartBeatRequest>,
    ) -> Reply<TxnHeartBeatResponse> {
        self.txn.txn_heart_beat(request).await
    }

    async fn kv_check_txn_status(
        &self,
        request: Request<CheckTxnStatusRequest>,
    ) -> Reply<CheckTxnStatusResponse> {
        self.txn.check_txn_status(request).await
    }

    async fn kv_check_secondary_locks(
        &self,
        request: Request<CheckSecondaryLocksRequest>,
    ) -> Reply<CheckSecondaryLocksResponse> {
        self.txn.check_secondary_locks(request).await
    }

    async fn kv_scan_lock(&self, request: Request<ScanLockRequest>) -> Reply<ScanLockResponse> {
        self.txn.scan_lock(request).await
    }

    async fn kv_resolve_lock(
        &self,
        request: Request<ResolveLockRequest>,
    ) -> Reply<ResolveLockResponse> {
        self.txn.resolve_lock(request).await
    }

    async fn kv_delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Reply<DeleteRangeResponse> {
        self.txn.delete_range(request, &self.raw).await
    }

    async fn mvcc_get_by_key(
        &self,
        request: Request<MvccGetByKeyRequest>,
    ) -> Reply<MvccGetByKeyResponse> {
        self.txn.mvcc_get_by_key(request).await
    }

    async fn mvcc_get_by_start_ts(
        &self,
        request: Request<MvccGetByStartTsRequest>,
    ) -> Reply<MvccGetByStartTsResponse> {
        self.txn.mvcc_get_by_start_ts(request).await
    }

    async fn broadcast_txn_status(
        &self,
        _: Request<BroadcastTxnStatusRequest>,
    ) -> Reply<BroadcastTxnStatusResponse> {
        // Ignored: this is a hint for stores that cache transaction statuses.
        Ok(Response::new(BroadcastTxnStatusResponse {}))
    }

    async fn unsafe_destroy_range(
        &self,
        request: Request<UnsafeDestroyRangeRequest>,
    ) -> Reply<UnsafeDestroyRangeResponse> {
        self.store.unsafe_destroy_range(request, &self.raw).await
    }

    async fn export(&self, request: Request<ExportRequest>) -> Reply<ExportResponse> {
        self.export_page(request).await
    }

    async fn backup_job(&self, request: Request<JobRequest>) -> Reply<JobResponse> {
        self.run_job(request).await
    }

    async fn cut(&self, request: Request<CutRequest>) -> Reply<CutResponse> {
        self.step_cut(request).await
    }

    async fn watch_regions(
        &self,
        request: Request<watchpb::RegionsRequest>,
    ) -> Reply<watchpb::RegionsResponse> {
        watch::regions(self, request).await
    }

    async fn watch_log(
        &self,
        request: Request<watchpb::LogRequest>,
    ) -> Reply<watchpb::LogResponse> {
        watch::log(self, request).await
    }

    async fn watch_page(
        &self,
        request: Request<watchpb::PageRequest>,
    ) -> Reply<watchpb::PageResponse> {
        watch::page(self, request).await
    }

    async fn watch_locks(
        &self,
        request: Request<watchpb::LocksRequest>,
    ) -> Reply<watchpb::LocksResponse> {
        watch::locks(self, request).await
    }

    async fn watch_deletions(
        &self,
        request: Request<watchpb::DeletionsRequest>,
    ) -> Reply<watchpb::DeletionsResponse> {
        watch::deletions(self, request).await
    }

    async fn split_region(
        &self,
        request: Request<SplitRegionRequest>,
    ) -> Reply<SplitRegionResponse> {
        self.store.split_region(request).await
    }

    async fn read_index(&self, request: Request<ReadIndexRequest>) -> Reply<ReadIndexResponse> {
        self.store.read_index(request).await
    }

    async fn get_store_safe_ts(
        &self,
        request: Request<StoreSafeTsRequest>,
    ) -> Reply<StoreSafeTsResponse> {
        self.store.get_store_safe_ts(request.into_inner())
    }

    async fn check_leader(
        &self,
        request: Request<CheckLeaderRequest>,
    ) -> Reply<CheckLeaderResponse> {
        self.store.check_leader(request.into_inner())
    }

    async fn get_health_feedback(
        &self,
        _: Request<GetHealthFeedbackRequest>,
    ) -> Reply<GetHealthFeedbackResponse> {
        self.store.get_health_feedback()
    }

    async fn get_lock_wait_info(
        &self,
        _: Request<GetLockWaitInfoRequest>,
    ) -> Reply<GetLockWaitInfoResponse> {
        self.store.get_lock_wait_info()
    }

    async fn get_lock_wait_history(
        &self,
        _: Request<GetLockWaitHistoryRequest>,
    ) -> Reply<GetLockWaitHistoryResponse> {
        self.txn.get_lock_wait_history()
    }
}

fn to_key_pairs(ranges: Vec<KeyRange>) -> Vec<(Bytes, Bytes)> {
    ranges.into_iter().map(|range| (range.start_key, range.end_key)).collect()
}

/// Builds the reply of a call that returns raw pairs. Clients do not check these pairs for errors, and would take an
/// error pair for the complete result. So an oversized reply becomes a region error of a kind that clients pass on to
/// the application without retrying.
fn finish_pairs<R>(
    result: skerry_storage::Result<Vec<KvPair>>,
    build_response: impl Fn(Option<errorpb::Error>, Vec<KvPair>) -> R,
) -> Reply<R> {
    if let Err(error @ Error::ResponseTooLarge { bytes_max }) = &result {
        let error = errorpb::Error {
            message: error.to_string(),
            raft_entry_too_large: Some(errorpb::RaftEntryTooLarge {
                entry_size: *bytes_max as u64,
                ..Default::default()
            }),
            ..Default::default()
        };
        return Ok(Response::new(build_response(Some(error), Vec::new())));
    }

    finish(
        result,
        |pairs| build_response(None, pairs),
        |region_error, error| build_response(region_error, error_pair(error)),
    )
}

/// Wraps an error text in a pair. Returns no pair if the text is empty.
fn error_pair(error: String) -> Vec<KvPair> {
    if error.is_empty() {
        return Vec::new();
    }
    let error = KeyError { abort: error, ..Default::default() };
    vec![KvPair { error: Some(Box::new(error)), ..Default::default() }]
}

#[cfg(test)]
mod tests;
