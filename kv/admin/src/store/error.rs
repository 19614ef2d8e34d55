//! The reasons for which a store does not start, or stops without the scheduler's consent.

use std::path::PathBuf;

use skerry_raftstore::Corruption;

/// Why a store has not started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Server(#[from] skerry_server::Error),

    /// The directory does not record its store id, so the scheduler cannot release its replicas.
    #[error("{0}")]
    UnknownOwner(Corruption),

    /// The scheduler has not removed the corrupted replicas from their regions.
    #[error("{corruption}. Its replicas are not given up: {reason}")]
    NotReleased { corruption: Corruption, reason: String },

    /// The store may have the only copy of acknowledged writes. An operator must decide whether to keep them.
    #[error("{corruption}. {advice}")]
    Diverged { corruption: Corruption, advice: String },

    /// The marker file records corruption that makes it unsafe to serve, and healing is disabled.
    #[error(
        "{corruption}. The store cannot run until the corruption recorded in {} is resolved; start it with \
         storage.heal-corruption = true",
        .marker.display()
    )]
    HealingDisabled { corruption: Corruption, marker: PathBuf },

    /// The marker file has a kind of corruption that this version does not know.
    #[error(
        "{corruption}. This version cannot heal what {} records, and has deleted nothing; start the version that \
         wrote that file",
        .marker.display()
    )]
    UnknownKind { corruption: Corruption, marker: PathBuf },
}

impl From<skerry_raftstore::Error> for StartError {
    fn from(error: skerry_raftstore::Error) -> StartError {
        StartError::Server(error.into())
    }
}

/// Why a store has not obtained the restart lock.
#[derive(Debug, thiserror::Error)]
pub enum StopError {
    #[error("--safe-stop-timeout has passed")]
    TimedOut,

    #[error(transparent)]
    Scheduler(#[from] crate::Error),
}
