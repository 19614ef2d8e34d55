//! The state that the scheduler's gRPC services share. This module also checks request headers, builds response
//! headers, and decides which errors become gRPC statuses.

use std::sync::Arc;

use skerry_base::key_scope::KeyScopes;
use skerry_proto::pdpb::{RequestHeader, ResponseHeader};
use tonic::{Code, Response, Status};

use crate::leader_state::LeaderState;
use crate::{Error, Result};

/// The result of a gRPC method.
pub(super) type Reply<T> = std::result::Result<Response<T>, Status>;

/// The responses to a batch of requests. An inner error rejects one request and ends the list. The outer error means
/// that no leader has served the batch.
pub(super) type BatchResult<T> = std::result::Result<Vec<std::result::Result<T, Status>>, Status>;

/// Implements all gRPC services that a leader state serves.
#[derive(Clone)]
pub(super) struct Service {
    pub(super) leader_state: Arc<LeaderState>,
    /// The advertised address of this scheduler.
    pub(super) address: String,
    /// The key ranges to which clients are limited. Records of range deletions are never merged across their bounds.
    pub(super) scopes: KeyScopes,
}

impl Service {
    pub(super) fn check_cluster_id(&self, header: Option<&RequestHeader>) -> tonic::Result<()> {
        check_cluster_id(&self.leader_state, header)
    }

    pub(super) fn reply<T, R>(
        &self,
        result: Result<T>,
        build: impl FnOnce(Option<ResponseHeader>, Option<T>) -> R,
    ) -> Reply<R> {
        reply(&self.leader_state, result, build)
    }
}

/// Rejects a request whose header has another cluster's id, or none.
pub(super) fn check_cluster_id(
    leader_state: &LeaderState,
    header: Option<&RequestHeader>,
) -> std::result::Result<(), Status> {
    let own = leader_state.cluster_id.get();
    let requested = header.map_or(0, |header| header.cluster_id);
    if requested == own { Ok(()) } else { Err(Error::WrongCluster { own, requested }.into()) }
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
            None => return Err(error.into()),
        },
    };

    let header = ResponseHeader { cluster_id: leader_state.cluster_id.get(), error };
    Ok(Response::new(build(Some(header), value)))
}

/// Converts an error that cannot be sent in a response header.
impl From<Error> for Status {
    fn from(error: Error) -> Status {
        let code = match error {
            Error::WrongCluster { .. } => Code::FailedPrecondition,
            Error::Malformed(_) => Code::InvalidArgument,
            Error::NotLeader | Error::TimeUnknown => Code::Unavailable,
            Error::OutcomeUnknown => Code::Unknown,
            _ => Code::Internal,
        };
        Status::new(code, error.to_string())
    }
}

/// The status that ends open streams when the server stops or the leader state ends.
pub(super) fn stopping_status() -> Status {
    Status::unavailable("the scheduler is stopping, or is not leader any more")
}
