//! The errors of admin calls, grouped by what the caller should do next.

use skerry_client::{ErrorDetails, ErrorKind};
use skerry_client_core::grpc::scheduler_client::SchedulerError;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an admin call has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// There was no response, or no leader. The call may still have been executed.
    #[error("{0}")]
    Unavailable(String),

    /// The caller's certificate lacks a role.
    #[error("{0}")]
    Denied(String),

    /// The cluster has refused the call.
    #[error("{0}")]
    Refused(String),

    /// The server at the address does not speak the scheduler's JSON API.
    #[error("no scheduler responds at that address; is it the port of a store?")]
    NotAScheduler,

    /// The response is not the expected JSON.
    #[error(transparent)]
    Json(#[from] serde_json::Error),

    #[error(transparent)]
    Scheduler(#[from] SchedulerError),

    #[error(transparent)]
    Client(#[from] skerry_client::Error),
}

impl Error {
    /// Whether a retry may succeed. This includes `NotAScheduler`, because a scheduler that dies during a call causes
    /// that error too.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self, Error::Unavailable(_) | Error::NotAScheduler)
    }
}

impl From<Error> for skerry_backup::Error {
    fn from(error: Error) -> skerry_backup::Error {
        let client_error = match error {
            Error::Denied(reason) | Error::Scheduler(SchedulerError::PermissionDenied(reason)) => {
                return skerry_backup::Error::Denied(reason);
            }
            Error::Scheduler(failure) => failure.into(),
            Error::Client(error) => error,
            error if error.is_temporary() => {
                skerry_client::Error::Busy(ErrorDetails::from_source(ErrorKind::Unavailable, error))
            }
            error => {
                skerry_client::Error::Invalid(ErrorDetails::from_source(ErrorKind::Other, error))
            }
        };
        client_error.into()
    }
}
