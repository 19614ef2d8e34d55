//! The store's errors, grouped by the action they require.
//!
//! * **Operator:** a problem with the data directory. The message says what was found, where, and what to do. The store
//!   has not started and nothing was changed.
//! * **Other store:** data that it sent was rejected and must be resent. This store is unharmed.
//! * **Fatal:** a failed write or a corrupt file. Below raft, an error is either a deterministic refusal or fatal, and
//!   engines never refuse. The caller exits (see [`skerry_base::time::fatal`]); nothing is retried on a broken disk.

use std::fmt::{self, Display};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The result of everything in this crate that can fail.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of the store. It is displayed as a full sentence, suitable for a terminal.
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
        /// How the received data differs from what was expected.
        reason: String,
    },

    /// Fatal: no space is left for a write. Nothing acknowledged is harmed.
    #[error("the disk under {} is full: {reason}; free some space and start again, nothing acknowledged is lost", .path.display())]
    DiskFull {
        /// The file or directory that was being written.
        path: PathBuf,
        /// The engine's message.
        reason: String,
    },

    /// Fatal: bytes on disk are not what was written there.
    #[error("{0}")]
    Corrupted(Box<Corruption>),

    /// Fatal: the log has an entry that this version does not understand, and must not skip.
    #[error("{what} was written by a newer version of skerry; start it with that version again")]
    NewerVersion {
        /// Identifies the log entry.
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
    /// Corruption of the given kind. `what` names the data and `reason` says what was found; both only form the
    /// human-readable message.
    #[cold]
    pub fn corrupted(kind: CorruptionKind, what: impl Display, reason: impl Display) -> Error {
        let message = format!("{what} is corrupted: {reason}");
        Error::Corrupted(Box::new(Corruption { kind, message }))
    }

    /// Corruption of a stored key or value.
    pub(crate) fn corrupted_record(what: impl Display, reason: impl Display) -> Error {
        Error::corrupted(CorruptionKind::Record, what, reason)
    }

    /// Corruption of the file or directory at `path`.
    pub(crate) fn corrupted_file(path: &Path, reason: impl Display) -> Error {
        let kind = CorruptionKind::File { path: path.display().to_string() };
        Error::corrupted(kind, path.display(), reason)
    }

    /// Corruption that RocksDB or raft-engine has reported for its files in `directory`.
    pub(crate) fn corrupted_engine(directory: &Path, message: &str) -> Error {
        let kind = CorruptionKind::from_engine_message(directory, message);
        Error::corrupted(kind, directory.display(), message)
    }

    /// Returns what is corrupted, or `None` if this error is not corruption.
    #[cfg(test)]
    pub(crate) fn corruption_kind(&self) -> Option<&CorruptionKind> {
        match self {
            Error::Corrupted(corruption) => Some(&corruption.kind),
            _ => None,
        }
    }

    /// Converts an I/O error that occurred while preparing `path`, before any engine was opened.
    pub fn directory(path: &Path, error: std::io::Error) -> Error {
        Error::DirectoryUnusable { path: path.to_path_buf(), reason: error.to_string() }
    }

    /// Converts an engine's failure during `operation` under `path`. A full disk and corruption are recognised by the
    /// message, because RocksDB and raft-engine report nothing else.
    pub fn engine(operation: &'static str, path: &Path, error: impl Display) -> Error {
        let reason = error.to_string();
        if reason.contains("No space left") || reason.contains("Disk quota exceeded") {
            return Error::DiskFull { path: path.to_path_buf(), reason };
        }

        // Unlike a missing table, a missing blob file is not noticed until it is read.
        if reason.contains("Corruption") || reason.contains(".blob: No such file") {
            return Error::corrupted_engine(path, &reason);
        }

        Error::Engine { operation, reason }
    }
}

/// Describes corrupted data. The kind decides how the store heals; the message is only displayed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corruption {
    #[serde(flatten)]
    pub kind: CorruptionKind,
    pub message: String,
}

impl Display for Corruption {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} [{}]", self.message, self.kind)
    }
}

/// What is corrupted. The names of the variants and their fields are stored on disk and sent to the scheduler, so they
/// must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum CorruptionKind {
    /// A table file of RocksDB is changed or missing.
    Table { path: String },
    /// Any other file or directory is changed or missing.
    File { path: String },
    /// A stored key or value cannot be decoded, or contradicts another.
    Record,
    /// A region's raft log is incomplete, or has an entry that cannot be read or applied.
    RaftLog { region_id: u64 },
    /// The leader knows that this replica has acknowledged entries which it no longer has.
    LostEntries { region_id: u64 },
    /// The *leader* lacks entries that this replica has committed, so this may be their only copy.
    Diverged { region_id: u64 },
    /// The replica's data differs from that of all other replicas, which agree.
    Outvoted { region_id: u64 },
    /// The scheduler has seen a later state of this data directory.
    OldCopy,
    /// A stored kind that this version cannot read.
    #[serde(other)]
    Unknown,
}

impl CorruptionKind {
    /// Finds the affected file in a message of RocksDB or raft-engine, which report it in no other way.
    fn from_engine_message(directory: &Path, message: &str) -> CorruptionKind {
        let prefix = format!("{}/", directory.display());
        let ends_name = |letter: char| !letter.is_ascii_alphanumeric() && !".-_".contains(letter);
        let names: Vec<&str> = message
            .split(&prefix)
            .skip(1)
            .filter_map(|rest| rest.split(ends_name).next())
            .map(|name| name.trim_end_matches('.'))
            .collect();

        let is_table = |name: &str| {
            name.strip_suffix(".sst").is_some_and(|number| number.parse::<u64>().is_ok())
        };
        if let Some(name) = names.iter().find(|name| is_table(name)) {
            return CorruptionKind::Table { path: format!("{prefix}{name}") };
        }

        match names.first() {
            Some(name) => CorruptionKind::File { path: format!("{prefix}{name}") },
            None => CorruptionKind::File { path: directory.display().to_string() },
        }
    }

    fn name(&self) -> &'static str {
        match self {
            CorruptionKind::Table { .. } => "table",
            CorruptionKind::File { .. } => "file",
            CorruptionKind::Record => "record",
            CorruptionKind::RaftLog { .. } => "raft-log",
            CorruptionKind::LostEntries { .. } => "lost-entries",
            CorruptionKind::Diverged { .. } => "diverged",
            CorruptionKind::Outvoted { .. } => "outvoted",
            CorruptionKind::OldCopy => "old-copy",
            CorruptionKind::Unknown => "unknown",
        }
    }
}

/// A stable tag for scripts and tests, such as `corruption=raft-log region=7`.
impl Display for CorruptionKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "corruption={}", self.name())?;
        match self {
            Self::Table { path } | Self::File { path } => {
                write!(formatter, " name={}", path.rsplit('/').next().unwrap_or_default())
            }
            Self::RaftLog { region_id }
            | Self::LostEntries { region_id }
            | Self::Diverged { region_id }
            | Self::Outvoted { region_id } => write!(formatter, " region={region_id}"),
            Self::Record | Self::OldCopy | Self::Unknown => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_corrupted_file_is_found_in_the_message_of_an_engine() {
        let table = || CorruptionKind::Table { path: "/my data/000012.sst".into() };
        let file = |path: &str| CorruptionKind::File { path: path.into() };
        let cases = [
            ("Corruption: block checksum mismatch in /my data/000012.sst offset 0", table()),
            ("Corruption: Sst file size mismatch: /my data/000012.sst. Size recorded", table()),
            ("Corruption: /my data/MANIFEST-000005 needs /my data/000012.sst", table()),
            ("IO error: /my data/000013.blob: No such file", file("/my data/000013.blob")),
            ("Corruption: in /elsewhere/000012.sst", file("/my data")),
        ];

        for (message, kind) in cases {
            let error = Error::engine("reading", Path::new("/my data"), message);
            assert_eq!(error.corruption_kind(), Some(&kind), "{message}");
        }
    }
}
