//! The errors of etcd's API. Its clients recognise them by their texts, so an error is a gRPC code and a text. It
//! passes between stores in that form, and compares equal to its constant afterwards.
//!
//! Only [`Error::TIMEOUT`] leaves the outcome unknown. A write that fails with [`Error::RESPONSE_LOST`] has been
//! committed. Every other error means that the request certainly had no effect.

use std::borrow::Cow;

pub type Result<T> = std::result::Result<T, Error>;

/// The gRPC status of a failed request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// gRPC's status code.
    pub code: i32,
    pub message: Cow<'static, str>,
}

// gRPC status codes.
pub(crate) const UNKNOWN: i32 = 2;
pub(crate) const INVALID_ARGUMENT: i32 = 3;
pub(crate) const NOT_FOUND: i32 = 5;
pub(crate) const PERMISSION_DENIED: i32 = 7;
pub(crate) const RESOURCE_EXHAUSTED: i32 = 8;
pub(crate) const FAILED_PRECONDITION: i32 = 9;
pub(crate) const OUT_OF_RANGE: i32 = 11;
pub(crate) const UNIMPLEMENTED: i32 = 12;
pub(crate) const UNAVAILABLE: i32 = 14;
pub(crate) const DATA_LOSS: i32 = 15;
pub(crate) const UNAUTHENTICATED: i32 = 16;

/// The errors that etcd defines, with its exact messages.
impl Error {
    pub const EMPTY_KEY: Error = Error::new(INVALID_ARGUMENT, "etcdserver: key is not provided");
    pub const KEY_NOT_FOUND: Error = Error::new(INVALID_ARGUMENT, "etcdserver: key not found");
    pub const VALUE_PROVIDED: Error = Error::new(INVALID_ARGUMENT, "etcdserver: value is provided");
    pub const LEASE_PROVIDED: Error = Error::new(INVALID_ARGUMENT, "etcdserver: lease is provided");
    pub const TOO_MANY_OPS: Error =
        Error::new(INVALID_ARGUMENT, "etcdserver: too many operations in txn request");
    pub const DUPLICATE_KEY: Error =
        Error::new(INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request");
    pub const INVALID_SORT_OPTION: Error =
        Error::new(INVALID_ARGUMENT, "etcdserver: invalid sort option");
    pub const REQUEST_TOO_LARGE: Error =
        Error::new(INVALID_ARGUMENT, "etcdserver: request is too large");
    pub const COMPACTED: Error =
        Error::new(OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted");
    pub const FUTURE_REVISION: Error =
        Error::new(OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision");
    pub const NO_SPACE: Error =
        Error::new(RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded");
    pub const LEASE_NOT_FOUND: Error =
        Error::new(NOT_FOUND, "etcdserver: requested lease not found");
    pub const LEASE_EXISTS: Error =
        Error::new(FAILED_PRECONDITION, "etcdserver: lease already exists");
    pub const LEASE_TTL_TOO_LARGE: Error =
        Error::new(OUT_OF_RANGE, "etcdserver: too large lease TTL");
    pub const TOO_MANY_REQUESTS: Error =
        Error::new(RESOURCE_EXHAUSTED, "etcdserver: too many requests");
    pub const NO_LEADER: Error = Error::new(UNAVAILABLE, "etcdserver: no leader");
    pub const TIMEOUT: Error = Error::new(UNAVAILABLE, "etcdserver: request timed out");
    pub const CORRUPT: Error = Error::new(DATA_LOSS, "etcdserver: corrupt cluster");
    pub const STREAM_SORTED: Error =
        Error::new(UNIMPLEMENTED, "RangeStream does not support custom sort orders");
    pub const STREAM_FILTERED: Error =
        Error::new(UNIMPLEMENTED, "RangeStream does not support revision filters");
}

/// etcd's errors for users and roles.
impl Error {
    pub const ROOT_USER_MISSING: Error =
        Error::new(FAILED_PRECONDITION, "etcdserver: root user does not exist");
    pub const ROOT_ROLE_MISSING: Error =
        Error::new(FAILED_PRECONDITION, "etcdserver: root user does not have root role");
    pub const USER_EXISTS: Error =
        Error::new(FAILED_PRECONDITION, "etcdserver: user name already exists");
    pub const USER_EMPTY: Error = Error::new(INVALID_ARGUMENT, "etcdserver: user name is empty");
    pub const USER_NOT_FOUND: Error =
        Error::new(FAILED_PRECONDITION, "etcdserver: user name not found");
    pub const ROLE_EXISTS: Error =
        Error::new(FAILED_PRECONDITION, "etcdserver: role name already exists");
    pub const ROLE_NOT_FOUND: Error =
        Error::new(FAILED_PRECONDITION, "etcdserver: role name not found");
    pub const ROLE_EMPTY: Error = Error::new(INVALID_ARGUMENT, "etcdserver: role name is empty");
    pub const AUTH_FAILED: Error = Error::new(
        INVALID_ARGUMENT,
        "etcdserver: authentication failed, invalid user ID or password",
    );
    pub const PERMISSION_NOT_GIVEN: Error =
        Error::new(INVALID_ARGUMENT, "etcdserver: permission not given");
    pub const PERMISSION_DENIED: Error =
        Error::new(PERMISSION_DENIED, "etcdserver: permission denied");
    pub const ROLE_NOT_GRANTED: Error =
        Error::new(FAILED_PRECONDITION, "etcdserver: role is not granted to the user");
    pub const PERMISSION_NOT_GRANTED: Error =
        Error::new(FAILED_PRECONDITION, "etcdserver: permission is not granted to the role");
    pub const AUTH_NOT_ENABLED: Error =
        Error::new(FAILED_PRECONDITION, "etcdserver: authentication is not enabled");
    pub const INVALID_TOKEN: Error = Error::new(UNAUTHENTICATED, "etcdserver: invalid auth token");
    pub const INVALID_AUTH_CHANGE: Error =
        Error::new(INVALID_ARGUMENT, "etcdserver: invalid auth management");
    pub const NO_PASSWORD_USER: Error =
        Error::new(UNKNOWN, "auth: authentication failed, password was given for no password user");

    /// Whether a request for keys has failed because of who sent it.
    pub fn is_access_denied(&self) -> bool {
        [
            Error::USER_EMPTY,
            Error::INVALID_TOKEN,
            Error::PERMISSION_DENIED,
            Error::CERTIFICATE_REQUIRED,
        ]
        .contains(self)
    }
}

/// The errors that are specific to Skerry.
impl Error {
    /// The replica cannot serve the request now, because it is not the leader, is busy, or is not on this store.
    /// [`crate::Etcd::execute`] retries after this error.
    pub const REFUSED: Error = Error::new(UNAVAILABLE, "etcdserver: leader changed");
    /// The caller's [`crate::host::MemoryAllowance`] does not cover the response.
    pub const RESPONSE_TOO_LARGE: Error = Error::new(
        RESOURCE_EXHAUSTED,
        "skerry: the response is too large: set a limit, or use RangeStream",
    );
    /// The response exceeds [`crate::host::Config::response_bytes_max`].
    pub const MESSAGE_TOO_LARGE: Error = Error::new(
        RESOURCE_EXHAUSTED,
        "skerry: the response is larger than the 2 GiB that gRPC allows: set a limit, or use RangeStream",
    );
    /// As in etcd, the size of a write's response is known only after the write.
    pub const RESPONSE_LOST: Error = Error::new(
        RESOURCE_EXHAUSTED,
        "skerry: the write is done, but its response is larger than the 2 GiB that gRPC allows",
    );
    /// The response is too large or takes too long for a forwarded command. The caller of
    /// [`crate::Etcd::execute_streaming`] must pass the whole call to the leader.
    pub const NEEDS_RELAY: Error =
        Error::new(UNAVAILABLE, "skerry: only the tenant's leader can send this response");
    /// Compacted rows are still being removed. A Defragment request is retried until they are gone.
    pub const COMPACTING: Error =
        Error::new(UNAVAILABLE, "skerry: a compaction is still removing rows");
    pub const TOO_MANY_KEYS: Error = Error::new(
        RESOURCE_EXHAUSTED,
        "skerry: the request visits more keys than can be read in time: use smaller ranges",
    );
    pub const TOO_MANY_LEASES: Error = Error::new(
        RESOURCE_EXHAUSTED,
        "skerry: this etcd tenant has too many leases: let keys share them",
    );
    pub const INVALID_LOAD: Error = Error::new(
        FAILED_PRECONDITION,
        "skerry: only a new etcd tenant can be loaded, with valid revisions and leases",
    );
    pub const IMPORT_OUT_OF_RANGE: Error = Error::new(
        FAILED_PRECONDITION,
        "an import needs revisions and versions below 2^53, and an auth revision below 2^30",
    );
    pub const AUTH_STORE_FULL: Error = Error::new(
        RESOURCE_EXHAUSTED,
        "skerry: the users and roles are too large: delete some, or raise storage.entry-size-max",
    );
    pub const TOO_MANY_USERS: Error = Error::new(
        RESOURCE_EXHAUSTED,
        "skerry: this etcd tenant has too many users, roles and permissions: delete some",
    );
    pub const CERTIFICATE_REQUIRED: Error = Error::new(
        UNAUTHENTICATED,
        "skerry: this etcd tenant needs a client certificate while authentication is disabled",
    );
    pub const REPLACED: Error = Error::new(FAILED_PRECONDITION, skerry_proto::REPLACED_REFUSAL);
    pub const TENANT_DELETED: Error = Error::new(NOT_FOUND, "skerry: this etcd tenant was deleted");
    pub const TENANT_LOADING: Error =
        Error::new(UNAVAILABLE, "skerry: this etcd tenant is still being restored or imported");

    /// Converts an error that occurred while reading the response of a committed write. The client must not conclude
    /// from it that the write had no effect.
    pub fn after_write(self) -> Error {
        if self == Error::MESSAGE_TOO_LARGE { Error::RESPONSE_LOST } else { Error::TIMEOUT }
    }

    pub const fn new(code: i32, message: &'static str) -> Error {
        Error { code, message: Cow::Borrowed(message) }
    }
}

impl From<skerry_raftstore::Error> for Error {
    fn from(error: skerry_raftstore::Error) -> Error {
        Error { code: DATA_LOSS, message: format!("skerry: {error}").into() }
    }
}

/// Fails with `error` unless `condition` holds.
pub(crate) fn require(condition: bool, error: Error) -> Result<()> {
    if condition { Ok(()) } else { Err(error) }
}
