//! Errors that keep a server from starting, or that stop it. Each message is a full sentence for the operator.
//!
//! A request fails with a [`skerry_storage::Error`] instead.

/// The result of starting, running or stopping a server.
pub type Result<T> = std::result::Result<T, Error>;

/// An error of the server as a whole.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A storage error that needs the operator, or is unrecoverable.
    #[error(transparent)]
    Store(#[from] skerry_raftstore::Error),

    /// The operator must act before the process can start.
    #[error("{0}")]
    Startup(String),

    /// A file or a socket that the process needs at startup cannot be used.
    #[error("cannot {action}: {source}")]
    Io { action: String, source: std::io::Error },

    /// A port cannot be bound. `flag` is the flag that sets its address.
    #[error("cannot listen on {address}: {}; choose another with {flag}", describe_bind_error(.source))]
    Listen { address: String, flag: String, source: std::io::Error },

    /// A new store cannot start yet, because the cluster still needs an old store that is registered at its address.
    #[error("{0}")]
    AddressTaken(String),

    /// The store was removed from the cluster, and its directory has no replica left.
    #[error("{0}")]
    Drained(String),
}

fn describe_bind_error(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::AddrInUse => "address in use".to_string(),
        _ => error.to_string(),
    }
}

/// A store is a client of the scheduler. Client errors can stop it only during startup.
impl From<skerry_client::Error> for Error {
    fn from(error: skerry_client::Error) -> Error {
        Error::Startup(error.to_string())
    }
}

/// Scheduler errors are full sentences and become startup errors. Engine errors keep their type.
impl From<skerry_scheduler::Error> for Error {
    fn from(error: skerry_scheduler::Error) -> Error {
        match error {
            skerry_scheduler::Error::Engine(error) => Error::Store(error),
            other => Error::Startup(other.to_string()),
        }
    }
}
