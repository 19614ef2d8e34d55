//! The errors of certificates, keys and roles.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of a TLS or X.509 library. It is boxed, so that the library is not part of this crate's API.
type LibraryError = Box<dyn std::error::Error + Send + Sync>;

/// Why a certificate, a key or the roles cannot be read, written or used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("cannot read {path}: {source}")]
    Read { path: PathBuf, source: io::Error },

    #[error("cannot write {path}: {source}")]
    Write { path: PathBuf, source: io::Error },

    #[error("{path} is malformed")]
    MalformedCertificate { path: PathBuf },

    #[error("cannot issue the certificate: {0}")]
    Issue(#[source] LibraryError),

    #[error("{certificate} is missing; put it back, or move {key} aside to create a new authority")]
    MissingAuthority { certificate: PathBuf, key: PathBuf },

    #[error("{path} is not from this authority")]
    ForeignCertificate { path: PathBuf },

    #[error("{path}: {source}")]
    RevocationList { path: PathBuf, source: LibraryError },

    #[error("{path} has no {kind} in PEM format, or is truncated")]
    InvalidPem { path: PathBuf, kind: String },

    #[error("{path} has no admin.key, client.key, metrics.key or tls.key")]
    NoClientKey { path: PathBuf },

    #[error(
        "{path} is encrypted with a password; write an unencrypted key with `openssl pkey -in {path} -out FILE`"
    )]
    EncryptedKey { path: PathBuf },

    #[error("{path} cannot be used: {reason}")]
    UnusableCertificate { path: PathBuf, reason: String },

    #[error("{path} cannot be used for a node: {reason}")]
    UnusableForNode { path: PathBuf, reason: String },

    #[error("{key} cannot be used as the key of {certificate}: {reason}")]
    UnusableKey { key: PathBuf, certificate: PathBuf, reason: String, source: LibraryError },

    #[error("every authority in {path} has expired or is malformed")]
    NoValidAuthority { path: PathBuf },

    #[error(transparent)]
    RoleFile(RoleFileError),
}

/// Why the roles in a changed configuration file are not applied.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RoleFileError {
    #[error(transparent)]
    Parse(Arc<dyn std::error::Error + Send + Sync>),

    #[error("{path} is empty; write [security] into it to get the default roles")]
    Empty { path: PathBuf },

    #[error("{path}: {}", .problems.join("; "))]
    Invalid { path: PathBuf, problems: Vec<String> },
}
