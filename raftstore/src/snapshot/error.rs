//! The reasons for which a snapshot is rejected, or cannot be built.

use super::Busy;

/// Why a file list or a table is invalid. For a local file this is corruption; a received one is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidSnapshot {
    #[error("it has {found} bytes of {expected}")]
    TableSize { found: u64, expected: u64 },
    #[error("its checksum is {found:08x} instead of {expected:08x}")]
    TableChecksum { found: u32, expected: u32 },
    #[error("it has format version {found}, but this build supports {supported}")]
    Version { found: u64, supported: u64 },
    #[error("it is for region {found:?} instead of {expected}")]
    Region { found: Option<u64>, expected: u64 },
    #[error("it has a file for {0:?}, which is not part of a region")]
    UnknownPart(String),
    #[error("its file of {0} is empty")]
    EmptyPart(String),
    #[error("its total size overflows")]
    SizeOverflow,
    #[error("its files have {found} bytes instead of {expected}")]
    TotalSize { found: u64, expected: u64 },
    #[error("its files do not ascend")]
    Unsorted,
    #[error("it ends early")]
    ListTruncated,
    #[error("its checksum is wrong")]
    ListChecksum,
    #[error(transparent)]
    ListEncoding(#[from] prost::DecodeError),
}

/// The disk is too full for a large snapshot.
#[derive(Debug, thiserror::Error)]
#[error("it needs {needed_mib} MiB of disk space, and {free_mib} MiB are free")]
pub struct InsufficientSpace {
    pub(super) needed_mib: u64,
    pub(super) free_mib: u64,
}

/// Why a snapshot was not built. This is never fatal: raft asks again.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error(transparent)]
    Busy(#[from] Busy),
    #[error("this replica no longer leads")]
    NotLeader,
    #[error(transparent)]
    InsufficientSpace(#[from] InsufficientSpace),
    #[error(transparent)]
    Store(#[from] crate::Error),
}
