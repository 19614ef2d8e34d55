//! The errors of the client, grouped by what the caller should do next.

use skerry_proto::kvrpcpb::KeyError;
use skerry_proto::redaction::Redacted;

/// The result of every operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation failed. Only after [`Error::Unknown`] may it have taken effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request can never succeed. Change it.
    #[error("{0}")]
    Invalid(String),

    /// The transaction lost against another one. Run it again.
    #[error("{0}")]
    Conflict(String),

    /// The transaction has outlived the versions that it reads. Run it again, faster.
    #[error("{0}")]
    TooOld(String),

    /// The cluster could not serve the request in time. Try again later.
    #[error("{0}")]
    Busy(String),

    /// The write may have happened, or may still happen. Read before you repeat it.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),

    /// The database cannot be opened or reached. Check the path, address or configuration.
    #[error("{0}")]
    Open(String),

    /// A store cannot read its data.
    #[error("{0}")]
    Corrupted(String),
}

impl From<skerry_net::Error> for Error {
    fn from(error: skerry_net::Error) -> Error {
        Error::Open(error.to_string())
    }
}

impl Error {
    /// Returns whether it is both safe and promising to run the transaction again.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Error::Conflict(_) | Error::Busy(_))
    }

    /// For a failure that follows a lost write, which may have succeeded.
    pub(crate) fn into_unknown(self) -> Error {
        match self {
            Error::Unknown(_) => self,
            other => Error::Unknown(other.to_string()),
        }
    }

    /// For a request that cannot change what readers see, such as a lookup: its fate does not matter.
    pub(crate) fn unknown_to_busy(self) -> Error {
        match self {
            Error::Unknown(reason) => Error::Busy(reason),
            other => other,
        }
    }
}

#[doc(hidden)]
impl From<KeyError> for Error {
    fn from(error: KeyError) -> Error {
        if let Some(deadlock) = error.deadlock {
            let key = Redacted(&deadlock.lock_key);
            return Error::Conflict(format!("deadlock while waiting for key \"{key}\""));
        }
        // The protocol has only words for some errors (docs/reference/error_words.md).
        match &error.abort {
            _ if !error.retryable.is_empty() => Error::Conflict(error.retryable),
            text if text.starts_with("PessimisticLockNotFound") => Error::Conflict(error.abort),
            text if text.contains(" is over at key ") => Error::Conflict(error.abort),
            text if text.starts_with("GC life time is shorter") => Error::TooOld(error.abort),
            text if text.is_empty() => Error::Invalid(format!("unexpected response: {error:?}")),
            _ => Error::Invalid(error.abort),
        }
    }
}
