//! The requests that the client sends to stores. One table ties each to its response and its gRPC method.

use prost::Message;
use skerry_proto::backuppb::{
    CutRequest, CutResponse, ExportRequest, ExportResponse, JobRequest, JobResponse,
};
use skerry_proto::errorpb;
use skerry_proto::kvrpcpb::*;
use skerry_proto::tikvpb::batch_commands_request::request::Cmd as StreamedRequest;
use skerry_proto::tikvpb::batch_commands_response::response::Cmd as StreamedResponse;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_proto::tikvpb::tikv_server::Tikv;
use skerry_proto::watchpb::{
    DeletionsRequest, DeletionsResponse, LocksRequest, LocksResponse, LogRequest, LogResponse,
    PageRequest, PageResponse, RegionsRequest, RegionsResponse,
};
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::error::{Error, Result};
use crate::wire::local_status_error;

/// Identifies this client to stores, which then skip their workarounds for other clients.
pub const REQUEST_SOURCE: &str = "skerry-client";

/// A larger request gets a call of its own: if the store refused it for its size, the whole stream would break.
const STREAMED_BYTES_MAX: usize = 1 << 20;

/// What happens if a request is executed twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetrySafety {
    /// Nothing that the caller could notice.
    Harmless,
    /// The store recognizes the second copy by its transaction.
    Idempotent,
    /// The second copy could overwrite a later write of another client.
    Overwrites,
    /// The second copy could report failure because the first one succeeded.
    Swaps,
}

/// A request with the type of its response.
pub(crate) trait StoreRequest: Into<Request> + Send {
    type Response: TryFrom<Response, Error = Error> + Send;
    /// What happens if the request is executed twice.
    const RETRY_SAFETY: RetrySafety;
    /// The name of the gRPC method.
    const METHOD: &'static str;
}

/// Wraps a message in a gRPC request with a copy of `headers`.
pub(crate) fn with_headers<T>(message: T, headers: &MetadataMap) -> tonic::Request<T> {
    tonic::Request::from_parts(headers.clone(), Default::default(), message)
}

impl Request {
    /// Whether the response carries values, so that the client's limit on its size applies.
    pub(crate) fn returns_values(&self) -> bool {
        use Request::*;
        matches!(
            self,
            RawGet(_) | RawBatchGet(_) | RawScan(_) | RawSwap(_) | BatchGet(_) | Scan(_) | Mvcc(_)
        )
    }
}

/// Generates [`Request`], [`Response`] and their conversions from a table with one row per kind of request.
macro_rules! messages {
    ($($name:ident $safety:ident $method:ident $request:ident $response:ident $($streamed:ident)?;)*) => {
        /// Any request to a store.
        #[derive(Clone, Debug)]
        #[allow(missing_docs)]
        pub enum Request {
            $($name(Box<$request>),)*
        }

        /// The response to the [`Request`] of the same name.
        #[derive(Clone, Debug)]
        #[allow(missing_docs)]
        pub enum Response {
            $($name(Box<$response>),)*
        }

        impl Request {
            /// Returns the name of the gRPC method.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Request::$name(_) => stringify!($method),)*
                }
            }

            pub(crate) fn retry_safety(&self) -> RetrySafety {
                match self {
                    $(Request::$name(_) => RetrySafety::$safety,)*
                }
            }

            /// Returns the part of the request that names its region and replica.
            pub fn context(&mut self) -> &mut Context {
                match self {
                    $(Request::$name(request) => request.context.get_or_insert_default(),)*
                }
            }

            /// Hands the request to a store in this process.
            pub async fn serve(self, store: &impl Tikv) -> Result<Response> {
                let result = match self {
                    $(Request::$name(request) => {
                        let result = store.$method(tonic::Request::new(*request)).await;
                        result.map(|response| Response::$name(response.into_inner().into()))
                    })*
                };
                result.map_err(local_status_error)
            }

            /// Sends the request as a gRPC call of its own.
            pub(crate) async fn call(self, mut store: TikvClient, headers: &MetadataMap) -> Result<Response, Status> {
                Ok(match self {
                    $(Request::$name(request) => {
                        Response::$name(store.$method(with_headers(*request, headers)).await?.into_inner().into())
                    })*
                })
            }

            /// Converts the request for a `BatchCommands` stream, or gives it back if streams cannot carry it.
            pub(crate) fn into_streamed(self) -> Result<StreamedRequest, Request> {
                match self {
                    $($(Request::$name(request) if request.encoded_len() <= STREAMED_BYTES_MAX => {
                        Ok(StreamedRequest::$streamed(request))
                    })?)*
                    other => Err(other),
                }
            }
        }

        impl Response {
            /// Returns the part of the response that redirects or refuses the request.
            pub fn region_error(&mut self) -> &mut Option<errorpb::Error> {
                match self {
                    $(Response::$name(response) => &mut response.region_error,)*
                }
            }

            /// Converts a response from a `BatchCommands` stream. Returns `None` if this client never requests its
            /// kind.
            pub(crate) fn from_streamed(response: StreamedResponse) -> Option<Response> {
                match response {
                    $($(StreamedResponse::$streamed(response) => Some(Response::$name(response)),)?)*
                    _ => None,
                }
            }
        }

        $(
            impl StoreRequest for $request {
                type Response = $response;
                const RETRY_SAFETY: RetrySafety = RetrySafety::$safety;
                const METHOD: &'static str = stringify!($method);
            }

            impl From<$request> for Request {
                fn from(request: $request) -> Request {
                    Request::$name(request.into())
                }
            }

            impl TryFrom<Response> for $response {
                type Error = Error;

                fn try_from(response: Response) -> Result<$response> {
                    match response {
                        Response::$name(response) => Ok(*response),
                        _ => Err(Error::Unknown("the response belongs to another request".into())),
                    }
                }
            }
        )*
    };
}

// The columns are: variant, `RetrySafety`, gRPC method, request type, response type, and the variant in `BatchCommands`
// if there is one.
messages! {
    RawGet Harmless raw_get RawGetRequest RawGetResponse RawGet;
    RawBatchGet Harmless raw_batch_get RawBatchGetRequest RawBatchGetResponse RawBatchGet;
    RawScan Harmless raw_scan RawScanRequest RawScanResponse RawScan;
    RawTtl Harmless raw_get_key_ttl RawGetKeyTtlRequest RawGetKeyTtlResponse;
    RawPut Overwrites raw_put RawPutRequest RawPutResponse RawPut;
    RawBatchPut Overwrites raw_batch_put RawBatchPutRequest RawBatchPutResponse RawBatchPut;
    RawBatchDelete Overwrites raw_batch_delete RawBatchDeleteRequest RawBatchDeleteResponse RawBatchDelete;
    RawDeleteRange Overwrites raw_delete_range RawDeleteRangeRequest RawDeleteRangeResponse RawDeleteRange;
    RawSwap Swaps raw_compare_and_swap RawCasRequest RawCasResponse;
    BatchGet Harmless kv_batch_get BatchGetRequest BatchGetResponse BatchGet;
    Scan Harmless kv_scan ScanRequest ScanResponse Scan;
    Lock Harmless kv_pessimistic_lock PessimisticLockRequest PessimisticLockResponse PessimisticLock;
    Unlock Harmless kv_pessimistic_rollback PessimisticRollbackRequest PessimisticRollbackResponse PessimisticRollback;
    HeartBeat Harmless kv_txn_heart_beat TxnHeartBeatRequest TxnHeartBeatResponse TxnHeartBeat;
    Prewrite Idempotent kv_prewrite PrewriteRequest PrewriteResponse Prewrite;
    Commit Idempotent kv_commit CommitRequest CommitResponse Commit;
    Rollback Harmless kv_batch_rollback BatchRollbackRequest BatchRollbackResponse BatchRollback;
    Status Harmless kv_check_txn_status CheckTxnStatusRequest CheckTxnStatusResponse CheckTxnStatus;
    Secondaries Harmless kv_check_secondary_locks CheckSecondaryLocksRequest CheckSecondaryLocksResponse
        CheckSecondaryLocks;
    Resolve Harmless kv_resolve_lock ResolveLockRequest ResolveLockResponse ResolveLock;
    DeleteRange Overwrites kv_delete_range DeleteRangeRequest DeleteRangeResponse;
    ScanLock Harmless kv_scan_lock ScanLockRequest ScanLockResponse;
    Mvcc Harmless mvcc_get_by_key MvccGetByKeyRequest MvccGetByKeyResponse;
    Export Harmless export ExportRequest ExportResponse;
    Cut Harmless cut CutRequest CutResponse;
    BackupJob Overwrites backup_job JobRequest JobResponse;
    WatchRegions Harmless watch_regions RegionsRequest RegionsResponse;
    WatchLog Harmless watch_log LogRequest LogResponse;
    WatchPage Harmless watch_page PageRequest PageResponse;
    WatchLocks Harmless watch_locks LocksRequest LocksResponse;
    WatchDeletions Harmless watch_deletions DeletionsRequest DeletionsResponse;
}
