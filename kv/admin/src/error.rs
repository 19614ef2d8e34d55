//! The errors of admin calls, grouped by what the caller should do next.

use skerry_client::{ErrorDetails, ErrorKind};
use skerry_client_core::grpc::scheduler_client::SchedulerError;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No response came, or no leader could give one. The call may have been executed.
    #[error("{0}")]
    Unavailable(String),

    /// The caller's certificate lacks a role.
    #[error("{0}")]
    Denied(String),

    /// The cluster has refused the call.
    #[error("{0}")]
    Refused(String),

    #[error("no scheduler answers at that address; is it the port of a store?")]
    NoScheduler,

    /// The response has another shape than expected.
    #[error(transparent)]
    Json(#[from] serde_json::Error),

    #[error(transparent)]
    Scheduler(#[from] SchedulerError),

    #[error(transparent)]
    Client(#[from] skerry_client::Error),
}

impl Error {
    /// Whether the same call may succeed a little later. A scheduler that dies amid a call looks like none at all.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self, Error::Unavailable(_) | Error::NoScheduler)
    }
}

impl From<Error> for skerry_backup::Error {
    fn from(error: Error) -> skerry_backup::Error {
        let of_cluster = match error {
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
        of_cluster.into()
    }
}
