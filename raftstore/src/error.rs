//! The store's errors, grouped by the action they require.
//!
//! * **Operator:** a problem with the data directory. The message says what was found, where, and what to do. The store
//!   has not started and nothing was changed.
//! * **Other store:** data that it sent was rejected and must be resent. This store is unharmed.
//! * **Fatal:** a failed write or a corrupt file. Below raft, an error is either a deterministic refusal or fatal, and
//!   engines never refuse. The caller exits (see [`skerry_base::time::fatal`]); nothing is retried on a broken disk.

use std::path::{Path, PathBuf};

/// The result of everything in this crate that can fail.
pub type Result<T> = std::result::Result<T, Error>;

/// One error of the store. Display is a full sentence fit for a terminal.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Operator: another process has the directory open.
    #[error("{} is in use by another process; stop that one first or choose another --data-dir", .0.display())]
    DirectoryLocked(PathBuf),

    /// Operator: the directory cannot be created, read or written.
    #[error("cannot use {}: {reason}", .path.display())]
    DirectoryUnusable {
        /// The directory or the file in it.
        path: PathBuf,
        /// The operating system's message.
        reason: String,
    },

    /// Operator: the directory belongs to something else (format, engine, mode, cluster).
    #[error("{} cannot be opened: {reason}", .path.display())]
    DirectoryMismatch {
        /// The data directory.
        path: PathBuf,
        /// What was found, what was expected, and what to do.
        reason: String,
    },

    /// Operator: a setting is out of its range or contradicts another.
    #[error("configuration: {0}")]
    Config(String),

    /// Other store: an incoming snapshot does not match its metadata, or cannot be accepted here.
    #[error("{what} is refused: {reason}")]
    SnapshotRefused {
        /// The snapshot or its file.
        what: String,
        /// What was expected and what came.
        reason: String,
    },

    /// Fatal: no space is left for a write. Nothing acknowledged is harmed.
    #[error("the disk under {} is full: {reason}; free some space and start again, nothing acknowledged is lost", .path.display())]
    DiskFull {
        /// Where the write went.
        path: PathBuf,
        /// The engine's message.
        reason: String,
    },

    /// Fatal: bytes on disk are not what was written there.
    #[error("{what} is corrupted: {reason}")]
    Corrupted {
        /// File, region or record.
        what: String,
        /// What was expected and what was found.
        reason: String,
    },

    /// Fatal: the log has an entry that this version does not understand, and must not skip.
    #[error("{what} was written by a newer version of skerry; start it with that version again")]
    NewerVersion {
        /// The entry.
        what: String,
    },

    /// Fatal: any other engine failure.
    #[error("{operation} failed: {reason}")]
    Engine {
        operation: &'static str,
        /// The engine's message.
        reason: String,
    },
}

impl Error {
    /// An I/O error while preparing `path`, before anything was opened.
    pub fn directory(path: &Path, error: std::io::Error) -> Error {
        Error::DirectoryUnusable { path: path.to_path_buf(), reason: error.to_string() }
    }

    /// An engine failure during `operation` under `path`; recognises a full disk by its message, which
    /// is all that RocksDB and raft-engine pass on.
    pub fn engine(operation: &'static str, path: &Path, error: impl std::fmt::Display) -> Error {
        let reason = error.to_string();
        if reason.contains("No space left") || reason.contains("Disk quota exceeded") {
            return Error::DiskFull { path: path.to_path_buf(), reason };
        }
        // Unlike a table, a blob file is not missed until it is read.
        if reason.contains("Corruption") || reason.contains(".blob: No such file") {
            return Error::Corrupted { what: path.display().to_string(), reason };
        }
        Error::Engine { operation, reason }
    }
}
