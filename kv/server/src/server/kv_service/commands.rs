//! Dispatches the commands of a `BatchCommands` stream to the unary handlers, and converts their results.
//!
//! A unary call can fail with a gRPC status, but on a stream a status would end all commands in flight. So where
//! possible, a status becomes a region error that makes clients react in the same way:
//!
//! | status | command | region error | the client |
//! | --- | --- | --- | --- |
//! | UNKNOWN, DEADLINE_EXCEEDED | a write | none: the stream ends | retries, knowing that the write may be done |
//! | DEADLINE_EXCEEDED | a read | `server_is_busy` | retries, perhaps elsewhere |
//! | UNIMPLEMENTED | any | none: an empty response | knows that the command is unsupported |
//! | PERMISSION_DENIED | any | `raft_entry_too_large` | gives up, and shows the message |
//! | any other | any | message only | looks the region up and retries |
//!
//! The region error for an unknown outcome, `undetermined_result`, is not used. The Go client gives up on it, although
//! retrying a transaction's command would reveal the first attempt's outcome. Older clients take it for *not done*.
//!
//! **Invariant.** A command that may have taken effect never gets an error that says it did not. Checked by
//! `a_write_with_an_unknown_outcome_ends_its_stream_after_the_other_responses`.

use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_net::calls::{self, Effect};
use skerry_proto::errorpb;
use skerry_proto::method::{Method, StoreMethod, responses};
use skerry_proto::tikvpb::BatchCommandsEmptyResponse;
use skerry_proto::tikvpb::batch_commands_request::request::Cmd as Command;
use skerry_proto::tikvpb::batch_commands_response::Response;
use skerry_proto::tikvpb::batch_commands_response::response::Cmd as CommandResponse;
use skerry_proto::tikvpb::tikv_server::Tikv;
use tonic::{Code, Request, Status};

use super::{KvService, Reply};

/// The longest delay that an `Empty` command may request.
const DELAY_MAX: Duration = Duration::from_secs(60);

/// A write's outcome is unknown, so its stream must end without a response to it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UnknownOutcome;

/// Generates [`run`] from rows of: command, the method that it stands for, and that method's handler.
macro_rules! dispatch_commands {
    ($($command:ident $method:ident $handler:ident;)*) => {
        /// Runs one command and returns its response.
        pub(super) async fn run(
            service: &KvService,
            command: Command,
        ) -> Result<Response, UnknownOutcome> {
            let started_at = SystemClock.monotonic();
            let (name, code, cmd) = match command {
                $(Command::$command(request) => {
                    let method = StoreMethod::$method;
                    let result = match unary_request(service, method, *request) {
                        Ok(request) => service.$handler(request).await,
                        Err(refusal) => Err(refusal),
                    };
                    let on_error = |error| {
                        responses::$method { region_error: Some(error), ..Default::default() }
                    };
                    let effect = calls::store_call(method).effect;
                    let (code, response) = to_stream_response(result, effect, on_error);
                    let wrap = |response| CommandResponse::$command(Box::new(response));
                    (method.descriptor().name, code, response.map(|response| response.map(wrap)))
                })*
                Command::BroadcastTxnStatus(request) => {
                    let result = service.broadcast_txn_status(Request::new(*request)).await;
                    let response = result.map(|response| response.into_inner()).unwrap_or_default();
                    let response = Some(CommandResponse::BroadcastTxnStatus(Box::new(response)));
                    (StoreMethod::BroadcastTxnStatus.descriptor().name, Code::Ok, Ok(response))
                }
                Command::Empty(request) => {
                    let delay = Duration::from_millis(request.delay_time).min(DELAY_MAX);
                    if !delay.is_zero() {
                        tokio::time::sleep(delay).await;
                    }
                    let response = BatchCommandsEmptyResponse { test_id: request.test_id };
                    ("Empty", Code::Ok, Ok(Some(CommandResponse::Empty(Box::new(response)))))
                }
            };

            let duration = SystemClock.monotonic().saturating_sub(started_at);
            service.handlers.store.metrics.record_rpc(name, code_text(code), duration);
            cmd.map(|cmd| Response { cmd })
        }
    };
}

dispatch_commands! {
    RawGet RawGet raw_get;
    RawBatchGet RawBatchGet raw_batch_get;
    RawScan RawScan raw_scan;
    RawBatchScan RawBatchScan raw_batch_scan;
    RawPut RawPut raw_put;
    RawBatchPut RawBatchPut raw_batch_put;
    RawDelete RawDelete raw_delete;
    RawBatchDelete RawBatchDelete raw_batch_delete;
    RawDeleteRange RawDeleteRange raw_delete_range;
    Get KvGet kv_get;
    BatchGet KvBatchGet kv_batch_get;
    Scan KvScan kv_scan;
    ScanLock KvScanLock kv_scan_lock;
    Prewrite KvPrewrite kv_prewrite;
    Flush KvFlush kv_flush;
    BufferBatchGet KvBufferBatchGet kv_buffer_batch_get;
    Commit KvCommit kv_commit;
    Cleanup KvCleanup kv_cleanup;
    BatchRollback KvBatchRollback kv_batch_rollback;
    ResolveLock KvResolveLock kv_resolve_lock;
    Gc KvGc kv_gc;
    DeleteRange KvDeleteRange kv_delete_range;
    PessimisticLock KvPessimisticLock kv_pessimistic_lock;
    PessimisticRollback KvPessimisticRollback kv_pessimistic_rollback;
    CheckTxnStatus KvCheckTxnStatus kv_check_txn_status;
    CheckSecondaryLocks KvCheckSecondaryLocks kv_check_secondary_locks;
    TxnHeartBeat KvTxnHeartBeat kv_txn_heart_beat;
    GetHealthFeedback GetHealthFeedback get_health_feedback;
}

/// Checks the role of the stream's client for one command, and returns the request of the unary call.
fn unary_request<T>(
    service: &KvService,
    method: StoreMethod,
    command: T,
) -> Result<Request<T>, Status> {
    let mut request = Request::new(command);
    if let Some(caller) = &service.caller {
        caller.check_call(Method::Store(method))?;
        // The handler needs the caller only to check its scope, and an extension costs an allocation.
        if caller.scope().is_some() {
            request.extensions_mut().insert(caller.clone());
        }
    }
    Ok(request)
}

/// Converts a handler's result to its status code, for the metrics, and to its response on a stream. The response is
/// `None` for an unsupported command.
fn to_stream_response<R>(
    result: Reply<R>,
    effect: Effect,
    on_error: impl FnOnce(errorpb::Error) -> R,
) -> (Code, Result<Option<R>, UnknownOutcome>) {
    let status = match result {
        Ok(response) => return (Code::Ok, Ok(Some(response.into_inner()))),
        Err(status) => status,
    };

    let response = match (effect, status.code()) {
        (_, Code::Unimplemented) => Ok(None),
        (Effect::Write, Code::Unknown | Code::DeadlineExceeded) => Err(UnknownOutcome),
        _ => Ok(Some(on_error(region_error(effect, &status)))),
    };
    (status.code(), response)
}

/// Returns the region error that stands in for `status` on a stream.
fn region_error(effect: Effect, status: &Status) -> errorpb::Error {
    let mut error = errorpb::Error { message: status.message().to_string(), ..Default::default() };
    if effect == Effect::Read && status.code() == Code::DeadlineExceeded {
        // Clients match on this exact text.
        let reason = "deadline is exceeded".to_string();
        error.server_is_busy = Some(errorpb::ServerIsBusy { reason, ..Default::default() });
    }
    if status.code() == Code::PermissionDenied {
        // The only kind that clients pass on to the application without retrying.
        error.raft_entry_too_large = Some(errorpb::RaftEntryTooLarge::default());
    }
    error
}

/// Formats `code` as in the `grpc-status` header of a unary response.
fn code_text(code: Code) -> &'static str {
    match code {
        Code::Ok => "0",
        Code::Unknown => "2",
        Code::InvalidArgument => "3",
        Code::DeadlineExceeded => "4",
        Code::PermissionDenied => "7",
        Code::Unimplemented => "12",
        Code::Unavailable => "14",
        Code::DataLoss => "15",
        // All other codes count as INTERNAL.
        _ => "13",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_have_happened_is_not_answered() {
        let convert = |effect, status| to_stream_response(Err(status), effect, |error| error).1;
        for lost in [Status::deadline_exceeded("late"), Status::unknown("the outcome is unknown")] {
            assert_eq!(convert(Effect::Write, lost.clone()), Err(UnknownOutcome));
            assert!(convert(Effect::Read, lost).is_ok_and(|response| response.is_some()));
        }
        let busy = convert(Effect::Read, Status::deadline_exceeded("late")).expect("an answer");
        let busy = busy.and_then(|error| error.server_is_busy).expect("asked again");
        assert_eq!(busy.reason, "deadline is exceeded");
        let stopping = convert(Effect::Write, Status::unavailable("stopping"));
        let message_only = errorpb::Error { message: "stopping".into(), ..Default::default() };
        assert_eq!(stopping, Ok(Some(message_only)));
        assert_eq!(convert(Effect::Write, Status::unimplemented("never")), Ok(None));
    }
}
