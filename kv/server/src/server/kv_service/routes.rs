//! Names the handler of each unary call. A call without a route returns UNIMPLEMENTED, the default of the generated
//! trait.

use skerry_proto::method::{requests, responses};
use skerry_proto::tikvpb::tikv_server::Tikv;
use tonic::Request;

use super::{KvService, Reply};

/// Implements [`Tikv`] from rows of: method, its function in the trait, and its handler in a field of [`KvService`].
macro_rules! routes {
    ($($method:ident $function:ident $field:ident.$handler:ident;)*) => {
        #[tonic::async_trait]
        impl Tikv for KvService {
            $(async fn $function(&self, request: Request<requests::$method>) -> Reply<responses::$method> {
                self.$field.$handler(request).await
            })*
        }
    };
}

routes! {
    RawGet                raw_get                  raw.get;
    RawGetKeyTtl          raw_get_key_ttl          raw.get_key_ttl;
    RawBatchGet           raw_batch_get            raw.batch_get;
    RawScan               raw_scan                 raw.scan;
    RawBatchScan          raw_batch_scan           raw.batch_scan;
    RawChecksum           raw_checksum             raw.checksum;
    RawPut                raw_put                  raw.put;
    RawBatchPut           raw_batch_put            raw.batch_put;
    RawDelete             raw_delete               raw.delete;
    RawBatchDelete        raw_batch_delete         raw.batch_delete;
    RawDeleteRange        raw_delete_range         raw.delete_range;
    RawCompareAndSwap     raw_compare_and_swap     raw.compare_and_swap;

    KvGet                 kv_get                   txn.get;
    KvBatchGet            kv_batch_get             txn.batch_get;
    KvBufferBatchGet      kv_buffer_batch_get      txn.buffer_batch_get;
    KvScan                kv_scan                  txn.scan;
    KvScanLock            kv_scan_lock             txn.scan_lock;
    KvPessimisticLock     kv_pessimistic_lock      txn.pessimistic_lock;
    KvPessimisticRollback kv_pessimistic_rollback  txn.pessimistic_rollback;
    KvFlush               kv_flush                 txn.flush;
    KvPrewrite            kv_prewrite              txn.prewrite;
    KvCommit              kv_commit                txn.commit;
    KvBatchRollback       kv_batch_rollback        txn.batch_rollback;
    KvCleanup             kv_cleanup               txn.cleanup;
    KvTxnHeartBeat        kv_txn_heart_beat        txn.txn_heart_beat;
    KvCheckTxnStatus      kv_check_txn_status      txn.check_txn_status;
    KvCheckSecondaryLocks kv_check_secondary_locks txn.check_secondary_locks;
    KvResolveLock         kv_resolve_lock          txn.resolve_lock;
    KvDeleteRange         kv_delete_range          txn.delete_range;
    MvccGetByKey          mvcc_get_by_key          txn.mvcc_get_by_key;
    MvccGetByStartTs      mvcc_get_by_start_ts     txn.mvcc_get_by_start_ts;
    BroadcastTxnStatus    broadcast_txn_status     txn.broadcast_txn_status;
    GetLockWaitHistory    get_lock_wait_history    txn.get_lock_wait_history;

    SplitRegion           split_region             store.split_region;
    ReadIndex             read_index               store.read_index;
    UnsafeDestroyRange    unsafe_destroy_range     store.unsafe_destroy_range;
    GetStoreSafeTs        get_store_safe_ts        store.get_store_safe_ts;
    CheckLeader           check_leader             store.check_leader;
    GetHealthFeedback     get_health_feedback      store.get_health_feedback;
    GetLockWaitInfo       get_lock_wait_info       store.get_lock_wait_info;
    Export                export                   store.export;
    Cut                   cut                      store.cut;
    BackupJob             backup_job               store.backup_job;
    WatchRegions          watch_regions            store.watch_regions;
    WatchLog              watch_log                store.watch_log;
    WatchPage             watch_page               store.watch_page;
    WatchLocks            watch_locks              store.watch_locks;
    WatchDeletions        watch_deletions          store.watch_deletions;
}
