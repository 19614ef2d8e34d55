//! The reasons for which a snapshot is rejected, or cannot be built.

use super::Busy;

/// Why a file list or a table is invalid. For a local file this is corruption; a received file is refused. Each message
/// is shown after the name of the file or snapshot.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidSnapshot {
    #[error("it has {found} bytes instead of {expected}")]
    TableSize { found: u64, expected: u64 },
    #[error("its checksum is {found:08x} instead of {expected:08x}")]
    TableChecksum { found: u32, expected: u32 },
    #[error("it has format version {found}, but this build supports {supported}")]
    Version { found: u64, supported: u64 },
    #[error("it is for region {found:?} instead of {expected}")]
    Region { found: Option<u64>, expected: u64 },
    #[error("it has a file for {0:?}, which is not part of a region")]
    UnknownPart(String),
    #[error("its file for part {0} is empty")]
    EmptyPart(String),
    #[error("its total size overflows")]
    SizeOverflow,
    #[error("its files have {found} bytes instead of {expected}")]
    TotalSize { found: u64, expected: u64 },
    #[error("its file list is not sorted")]
    Unsorted,
    #[error("it is truncated")]
    ListTruncated,
    #[error("its checksum is wrong")]
    ListChecksum,
    #[error(transparent)]
    ListEncoding(#[from] prost::DecodeError),
}

/// The disk is too full for a large snapshot.
#[derive(Debug, thiserror::Error)]
#[error("it needs {needed_mib} MiB of disk space, but only {free_mib} MiB are free")]
pub struct InsufficientSpace {
    pub(super) needed_mib: u64,
    pub(super) free_mib: u64,
}

/// Why a snapshot was not built. This is never fatal, because raft requests the snapshot again.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error(transparent)]
    Busy(#[from] Busy),
    #[error("this replica is no longer the leader")]
    NotLeader,
    #[error(transparent)]
    InsufficientSpace(#[from] InsufficientSpace),
    #[error(transparent)]
    Store(#[from] crate::Error),
}
