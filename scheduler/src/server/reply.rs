//! Checks request headers, builds response headers, and decides which errors become gRPC statuses.
//! Shared by the scheduler's gRPC services.

use skerry_proto::pdpb::{RequestHeader, ResponseHeader};
use tonic::{Code, Response, Status};

use crate::leader_state::LeaderState;
use crate::{Error, Result};

/// The result of a gRPC method.
pub(super) type Reply<T> = std::result::Result<Response<T>, Status>;

/// The responses to a batch of requests. An inner error rejects one request and ends the list. The outer error means
/// that no leader has served the batch.
pub(super) type BatchResult<T> = std::result::Result<Vec<std::result::Result<T, Status>>, Status>;

/// Rejects a request whose header has another cluster's id, or none.
pub(super) fn check_cluster_id(
    leader_state: &LeaderState,
    header: Option<&RequestHeader>,
) -> std::result::Result<(), Status> {
    let own = leader_state.cluster_id.get();
    let requested = header.map_or(0, |header| header.cluster_id);
    if requested == own { Ok(()) } else { Err(to_status(&Error::WrongCluster { own, requested })) }
}

/// The header of a successful response.
pub(super) fn header(leader_state: &LeaderState) -> Option<ResponseHeader> {
    Some(ResponseHeader { cluster_id: leader_state.cluster_id.get(), error: None })
}

/// Turns `result` into a response. `build` gets the header and, on success, the value. An error goes into the header if
/// the protocol has a form for it, and otherwise becomes a gRPC status.
pub(super) fn reply<T, R>(
    leader_state: &LeaderState,
    result: Result<T>,
    build: impl FnOnce(Option<ResponseHeader>, Option<T>) -> R,
) -> Reply<R> {
    let (error, value) = match result {
        Ok(value) => (None, Some(value)),
        Err(error) => match error.to_header() {
            Some(header_error) => (Some(header_error), None),
            None => return Err(to_status(&error)),
        },
    };

    let header = ResponseHeader { cluster_id: leader_state.cluster_id.get(), error };
    Ok(Response::new(build(Some(header), value)))
}

/// Converts an error that cannot be sent in a response header.
pub(super) fn to_status(error: &Error) -> Status {
    let code = match error {
        Error::WrongCluster { .. } => Code::FailedPrecondition,
        Error::Malformed(_) => Code::InvalidArgument,
        Error::NotLeader | Error::TimeUnknown => Code::Unavailable,
        Error::OutcomeUnknown => Code::Unknown,
        _ => Code::Internal,
    };
    Status::new(code, error.to_string())
}

/// The status that ends open streams when the server stops or the leader state ends.
pub(super) fn stopping_status() -> Status {
    Status::unavailable("the scheduler is stopping, or is not leader any more")
}
