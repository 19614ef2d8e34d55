//! The errors of backups, restores and imports.

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error of any operation in this crate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster did not serve a request.
    #[error(transparent)]
    Cluster(#[from] skerry_client::Error),

    /// The caller's certificate lacks the role for an admin call.
    #[error("{0}")]
    Denied(String),

    /// The backup location does not respond, or lacks files that it should have.
    #[error("{0}")]
    Storage(String),

    /// A request to the directory or bucket of a repository has failed.
    #[error("cannot {action}: {}", single_line(.source))]
    ObjectStore { action: String, source: Box<dyn std::error::Error + Send + Sync> },

    /// A local file or directory cannot be read or written.
    #[error("cannot {action}: {source}")]
    Io { action: String, source: std::io::Error },

    /// A file of a backup is missing or has changed. The tag in the message is stable, for scripts and tests.
    #[error("{file} is corrupted: {reason} [corruption=backup-file]")]
    Corrupted { file: String, reason: String },

    /// The described keys were deleted with all their versions before the backup could read them.
    #[error("a range deletion has removed {0} while they were being read; try again")]
    RangeDeleted(String),

    /// This cluster may not write to the location.
    #[error("{location} {reason}")]
    NotOwner {
        location: String,
        #[source]
        reason: OwnershipError,
    },

    /// Two objects cannot be combined, because different clusters, or diverged copies of one cluster, wrote them.
    #[error("{one} and {other} belong to different histories")]
    MixedHistories { one: String, other: String },

    /// The standby has another writer now, or was promoted.
    #[error("another command has taken over the standby")]
    WriterReplaced,

    /// The scheduler takes the cluster for a standby, but the stores have the record of its promotion.
    #[error(
        "this cluster was promoted, and its scheduler has lost that record. Nothing was erased. Stop whatever runs \
         --follow; `skerry ctl backup promote` opens the cluster again, with all its data"
    )]
    AlreadyPromoted,

    /// A standby needs a restart, but may hold writes of its own clients.
    #[error(
        "nothing proves that this cluster's data is only a copy, so it is not erased. If it may have served clients, \
         `skerry ctl backup promote --as-is --force --detach` opens it with the data that it has, and leaves the other \
         cluster alone. Otherwise follow or restore with a new cluster"
    )]
    NotKnownToBeCopy,

    /// Expiry has deleted the backup that a restore has selected.
    #[error(
        "backup {number} has expired; restore a newer one, into an empty destination. A restore keeps its backup from \
         expiring only if it may write to the location"
    )]
    Expired { number: u64 },

    /// The command cannot be carried out as given.
    #[error("{0}")]
    Refused(String),

    /// The fault lies with one etcd tenant, so a job may go on with all other data.
    #[error(transparent)]
    Tenant(Box<Error>),

    /// Another error, with what the operator can do about it.
    #[error("{cause}. {advice}")]
    WithAdvice {
        #[source]
        cause: Box<Error>,
        advice: String,
    },
}

/// Formats an error as one line, although it may quote a response body of several.
fn single_line(error: &impl ToString) -> String {
    error.to_string().split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Why a cluster may not write to a location. Each message is printed after the name of the location.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OwnershipError {
    #[error("holds backups of cluster {found}, and this is cluster {own}; choose another location")]
    OtherCluster { found: u64, own: u64 },

    #[error(
        "holds a history that this cluster lacks: the cluster was rolled back or rebuilt, or a copy of it has written \
         there. Keep that location, which may have writes that are lost here, and back up to a new one"
    )]
    Diverged,

    #[error(
        "was last written while all stores had other hosts or directories. If this cluster is a copy, run `skerry ctl \
         backup stop`. If it was moved, and the original will never start again, run `skerry ctl backup confirm-move`"
    )]
    Moved,

    #[error(
        "was closed when its standby, cluster {by_cluster_id}, was promoted; choose another location"
    )]
    Replaced { by_cluster_id: u64 },

    #[error(
        "was last written by a release before 0.2.0, which recorded no history; choose another location"
    )]
    TooOld,

    #[error(
        "ignores conditional writes (If-None-Match), so two writers would overwrite each other's backups; use a \
          directory, or an object store that supports them"
    )]
    NoConditionalWrites,
}

impl Error {
    /// Whether the cluster may serve the same request a little later.
    pub fn is_temporary(&self) -> bool {
        use skerry_client::Error::{Busy, Conflict, Unknown};
        matches!(
            self.cause(),
            Error::Cluster(Busy(_) | Conflict(_) | Unknown(_)) | Error::RangeDeleted(_)
        )
    }

    /// Returns the error without any advice.
    pub fn cause(&self) -> &Error {
        match self {
            Error::WithAdvice { cause, .. } => cause.cause(),
            error => error,
        }
    }

    /// Whether a file of the location is missing, corrupted, or of another history.
    pub(crate) fn is_damage(&self) -> bool {
        matches!(self, Error::Corrupted { .. } | Error::MixedHistories { .. })
    }

    pub(crate) fn corrupted(file: impl Into<String>, reason: impl ToString) -> Error {
        Error::Corrupted { file: file.into(), reason: reason.to_string() }
    }

    pub(crate) fn refused(reason: impl Into<String>) -> Error {
        Error::Refused(reason.into())
    }

    pub(crate) fn with_advice(self, advice: impl Into<String>) -> Error {
        Error::WithAdvice { cause: Box::new(self), advice: advice.into() }
    }
}

/// Treats a corrupted file as missing.
pub(crate) fn ignore_corrupted<T>(read: Result<Option<T>>) -> Result<Option<T>> {
    match read {
        Err(Error::Corrupted { .. }) => Ok(None),
        other => other,
    }
}
