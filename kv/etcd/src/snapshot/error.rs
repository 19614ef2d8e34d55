//! The errors of reading a snapshot file.

pub(super) type Result<T> = std::result::Result<T, SnapshotError>;

/// Why a snapshot file cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("it is not an etcd snapshot file; if it is compressed, unpack it first")]
    NotASnapshot,
    #[error("the file is incomplete: it has {actual} of at least {expected} bytes")]
    Truncated { actual: u64, expected: u64 },
    #[error("the file does not end with a checksum")]
    NoChecksum,
    #[error("the file is damaged: its content does not match its SHA-256 checksum")]
    WrongChecksum,
    #[error("the file is damaged: page {0} is invalid")]
    InvalidPage(u64),
    #[error("the file is damaged: the bucket `{0}` has an invalid record")]
    InvalidRecord(&'static str),
    #[error("the file is damaged, or is not from etcd: it has no bucket `{0}`")]
    MissingBucket(&'static str),
    #[error(
        "the file has the storage version {0}, and only those of etcd 3.4 to 3.7 are supported"
    )]
    UnsupportedVersion(String),
    #[error(
        "the file has more users, roles and permissions than a tenant may have; delete some in etcd"
    )]
    TooManyUsers,
    #[error(transparent)]
    Refused(crate::error::Error),
}
