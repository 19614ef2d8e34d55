//! Names the handler of each unary call. A call without a route returns UNIMPLEMENTED, the default of the generated
//! trait.

use skerry_proto::method::{requests, responses};
use skerry_proto::tikvpb::tikv_server::Tikv;
use tonic::Request;

use super::{KvService, Reply};

/// Implements [`Tikv`] from rows of: method, and the name of its function in both the trait and `Handlers`.
macro_rules! routes {
    ($($method:ident $function:ident;)*) => {
        #[tonic::async_trait]
        impl Tikv for KvService {
            $(async fn $function(&self, request: Request<requests::$method>) -> Reply<responses::$method> {
                self.handlers.$function(request).await
            })*
        }
    };
}

routes! {
    RawGet                raw_get;
    RawGetKeyTtl          raw_get_key_ttl;
    RawBatchGet           raw_batch_get;
    RawScan               raw_scan;
    RawBatchScan          raw_batch_scan;
    RawChecksum           raw_checksum;
    RawPut                raw_put;
    RawBatchPut           raw_batch_put;
    RawDelete             raw_delete;
    RawBatchDelete        raw_batch_delete;
    RawDeleteRange        raw_delete_range;
    RawCompareAndSwap     raw_compare_and_swap;

    KvGet                 kv_get;
    KvBatchGet            kv_batch_get;
    KvBufferBatchGet      kv_buffer_batch_get;
    KvScan                kv_scan;
    KvScanLock            kv_scan_lock;
    KvPessimisticLock     kv_pessimistic_lock;
    KvPessimisticRollback kv_pessimistic_rollback;
    KvFlush               kv_flush;
    KvPrewrite            kv_prewrite;
    KvCommit              kv_commit;
    KvBatchRollback       kv_batch_rollback;
    KvCleanup             kv_cleanup;
    KvTxnHeartBeat        kv_txn_heart_beat;
    KvCheckTxnStatus      kv_check_txn_status;
    KvCheckSecondaryLocks kv_check_secondary_locks;
    KvResolveLock         kv_resolve_lock;
    KvDeleteRange         kv_delete_range;
    MvccGetByKey          mvcc_get_by_key;
    MvccGetByStartTs      mvcc_get_by_start_ts;
    BroadcastTxnStatus    broadcast_txn_status;
    GetLockWaitHistory    get_lock_wait_history;

    SplitRegion           split_region;
    ReadIndex             read_index;
    UnsafeDestroyRange    unsafe_destroy_range;
    GetStoreSafeTs        get_store_safe_ts;
    CheckLeader           check_leader;
    GetHealthFeedback     get_health_feedback;
    GetLockWaitInfo       get_lock_wait_info;
    Export                export;
    Cut                   cut;
    BackupJob             backup_job;
    WatchRegions          watch_regions;
    WatchLog              watch_log;
    WatchPage             watch_page;
    WatchLocks            watch_locks;
    WatchDeletions        watch_deletions;
}
