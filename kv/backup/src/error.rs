//! The errors of backups, grouped by where the trouble is.

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster did not serve a request.
    #[error(transparent)]
    Cluster(#[from] skerry_client::Error),

    /// The folder, bucket or file did not.
    #[error("{0}")]
    Storage(String),

    /// A file of a backup is not what was written.
    #[error("{file} is corrupted: {reason}")]
    Corrupted { file: String, reason: String },

    /// These keys were deleted with all their versions before they could be read.
    #[error("a range deletion has removed {0} while they were being read; try again")]
    Deleted(String),

    /// The command cannot be carried out as given.
    #[error("{0}")]
    Refused(String),
}

impl Error {
    /// Whether the cluster may serve the same request a little later.
    pub fn is_temporary(&self) -> bool {
        use skerry_client::Error::{Busy, Conflict, Unknown};
        matches!(self, Error::Cluster(Busy(_) | Conflict(_) | Unknown(_)) | Error::Deleted(_))
    }
}
