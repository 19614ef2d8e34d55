//! The texts that identify errors for which TiKV's protocol has no field.
//!
//! Stores build their messages from these constants, and Skerry's client recognizes the errors by them. They are part
//! of the protocol and must never be reworded: released clients depend on them. See also
//! [`REPLACED_REFUSAL`](crate::REPLACED_REFUSAL).

/// Begins the error for a prewrite whose pessimistic lock is gone.
pub const PESSIMISTIC_LOCK_NOT_FOUND: &str = "PessimisticLockNotFound";

/// Precedes the key in the error for a lock request that arrives after its transaction has ended.
pub const TXN_ALREADY_ENDED: &str = " is over at key ";

/// Begins the error for a timestamp below the GC safe point.
pub const BELOW_SAFE_POINT: &str = "GC life time is shorter than transaction duration";

/// Begins the error for a timestamp in the future.
pub const TS_NOT_ISSUED: &str = "the scheduler has not issued timestamp";

/// Ends the error for a response above the size limit.
pub const RESPONSE_TOO_LARGE: &str = "(storage.response-size-max)";

/// Ends the error for a write above a quota. It follows [`KEYSPACE_QUOTA`] or [`CLIENT_QUOTA`].
pub const QUOTA_EXCEEDED: &str =
    " is over its quota of stored bytes: it can read and delete, but not write values";

/// Says that the exceeded quota is that of a keyspace.
pub const KEYSPACE_QUOTA: &str = "keyspace";

/// Says that the exceeded quota belongs to a client in `security.limited-clients`.
pub const CLIENT_QUOTA: &str = "client";
