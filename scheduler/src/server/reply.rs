//! Checks request headers, builds response headers, and decides which errors become gRPC statuses.
//! Used by every method of both services.

use skerry_proto::pdpb::{RequestHeader, ResponseHeader};
use tonic::{Code, Response, Status};

use crate::leader_state::LeaderState;
use crate::{Error, Result};

pub(super) type Reply<T> = std::result::Result<Response<T>, Status>;

/// Refuses a request for another cluster, and one that names none.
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

/// Turns `result` into a response. `build` gets the header and, on success, the value.
pub(super) fn reply<T, R>(
    leader_state: &LeaderState,
    result: Result<T>,
    build: impl FnOnce(Option<ResponseHeader>, Option<T>) -> R,
) -> Reply<R> {
    let (error, value) = match result {
        Ok(value) => (None, Some(value)),
        Err(error) => (Some(error.to_header().ok_or_else(|| to_status(&error))?), None),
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

/// The status that ends open streams at shutdown, or with their leader state.
pub(super) fn stopping_status() -> Status {
    Status::unavailable("the scheduler is stopping, or is not leader any more")
}

/// The answers to a batch of requests, of which the last may be a refusal; or why the leader has not answered.
pub(super) type BatchResult<A> = std::result::Result<Vec<std::result::Result<A, Status>>, Status>;
