//! Describes each kind of client request for [`super::call`]: its context, its name, and its first key.

use bytes::Bytes;
use skerry_proto::backuppb::{CutRequest, ExportRequest, JobRequest};
use skerry_proto::kvrpcpb::*;
use skerry_proto::watchpb::{
    DeletionsRequest, LocksRequest, LogRequest, PageRequest, RegionsRequest,
};

use crate::metrics::hot_keys::Access;

/// The properties that every request of a client has.
pub(super) trait ClientRequest {
    /// The name of the RPC.
    const METHOD: &'static str;
    /// Whether the request reads or writes.
    const ACCESS: Access;

    /// Returns the context, which names the request's region.
    fn context(&self) -> Option<&Context>;

    /// Returns the key by which the request is recorded and its quota is looked up.
    fn first_key(&self) -> Option<&Bytes>;
}

/// A field that holds keys.
trait KeyField {
    fn first_key(&self) -> Option<&Bytes>;
}

impl KeyField for Bytes {
    fn first_key(&self) -> Option<&Bytes> {
        Some(self)
    }
}

impl KeyField for KvPair {
    fn first_key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }
}

impl KeyField for Mutation {
    fn first_key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }
}

impl KeyField for KeyRange {
    fn first_key(&self) -> Option<&Bytes> {
        Some(&self.start_key)
    }
}

impl<T: KeyField> KeyField for Vec<T> {
    fn first_key(&self) -> Option<&Bytes> {
        self.first()?.first_key()
    }
}

/// Implements [`ClientRequest`] from rows of: request type, RPC name, access, and the field with the keys, if any.
macro_rules! client_requests {
    ($($request:ident $method:literal $access:ident $($keys:ident)?;)*) => {$(
        impl ClientRequest for $request {
            const METHOD: &'static str = $method;
            const ACCESS: Access = Access::$access;

            fn context(&self) -> Option<&Context> {
                self.context.as_ref()
            }

            fn first_key(&self) -> Option<&Bytes> {
                // Expands to just `None` for a request without a key field.
                None$(.or(self.$keys.first_key()))?
            }
        }
    )*};
}

client_requests! {
    RawGetRequest "RawGet" Read key;
    RawBatchGetRequest "RawBatchGet" Read keys;
    RawScanRequest "RawScan" Read start_key;
    RawBatchScanRequest "RawBatchScan" Read ranges;
    RawGetKeyTtlRequest "RawGetKeyTTL" Read key;
    RawChecksumRequest "RawChecksum" Read ranges;
    RawPutRequest "RawPut" Write key;
    RawBatchPutRequest "RawBatchPut" Write pairs;
    RawDeleteRequest "RawDelete" Write key;
    RawBatchDeleteRequest "RawBatchDelete" Write keys;
    RawDeleteRangeRequest "RawDeleteRange" Write start_key;
    RawCasRequest "RawCompareAndSwap" Write key;
    GetRequest "KvGet" Read key;
    BatchGetRequest "KvBatchGet" Read keys;
    BufferBatchGetRequest "KvBufferBatchGet" Read keys;
    ScanRequest "KvScan" Read start_key;
    ScanLockRequest "KvScanLock" Read start_key;
    MvccGetByKeyRequest "MvccGetByKey" Read key;
    MvccGetByStartTsRequest "MvccGetByStartTs" Read;
    ReadIndexRequest "ReadIndex" Read ranges;
    ExportRequest "Export" Read;
    CutRequest "Cut" Read;
    JobRequest "BackupJob" Read;
    RegionsRequest "WatchRegions" Read;
    LogRequest "WatchLog" Read;
    PageRequest "WatchPage" Read;
    LocksRequest "WatchLocks" Read;
    DeletionsRequest "WatchDeletions" Read;
    PrewriteRequest "KvPrewrite" Write mutations;
    FlushRequest "KvFlush" Write mutations;
    PessimisticLockRequest "KvPessimisticLock" Write mutations;
    PessimisticRollbackRequest "KVPessimisticRollback" Write keys;
    CommitRequest "KvCommit" Write keys;
    BatchRollbackRequest "KvBatchRollback" Write keys;
    CleanupRequest "KvCleanup" Write key;
    TxnHeartBeatRequest "KvTxnHeartBeat" Write primary_lock;
    CheckTxnStatusRequest "KvCheckTxnStatus" Write primary_key;
    CheckSecondaryLocksRequest "KvCheckSecondaryLocks" Write keys;
    ResolveLockRequest "KvResolveLock" Write keys;
    DeleteRangeRequest "KvDeleteRange" Write start_key;
    UnsafeDestroyRangeRequest "UnsafeDestroyRange" Write start_key;
    SplitRegionRequest "SplitRegion" Write split_keys;
}
