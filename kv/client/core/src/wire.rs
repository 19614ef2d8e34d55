//! Classifies the errors that servers send: key errors, region errors, error strings and gRPC statuses.
//!
//! For some errors TiKV's protocol has only a string. This module recognizes them, mostly by the constants of
//! [`error_text`], from which stores build their messages, so that all other code can decide by [`ErrorKind`].

use skerry_net::{NOT_FORWARDED, TLS_REQUIRED};
use skerry_proto::grpc::{FORWARDED_HOST_HEADER, RETRY_HEADER};
use skerry_proto::kvrpcpb::KeyError;
use skerry_proto::kvrpcpb::write_conflict::Reason;
use skerry_proto::txn_status::describe_key_error;
use skerry_proto::{REPLACED_REFUSAL, error_text, errorpb};
use tonic::{Code, Status};

use crate::error::{Error, ErrorDetails, ErrorKind, Quota, RUN_AGAIN};
use crate::keys::KeyCodec;

/// End the messages for a write above the limit of a raft entry, and above that of a request.
const VALUE_TOO_LARGE: [&str; 2] = ["(setting storage.entry-size-max)", "(request-size-max)"];
/// Begins the message for a key above the size limit.
const KEY_TOO_LARGE: &str = "a key of ";

/// Converts the error of a request that can conflict. The store's message hides the key, so this writes a new one.
pub(crate) fn key_error(error: KeyError, codec: KeyCodec) -> Error {
    if let Some(deadlock) = &error.deadlock {
        let key = codec.to_user(&deadlock.lock_key);
        return Error::Conflict(ErrorDetails::about_key(ErrorKind::Deadlock, key, |key| {
            format!(
                "deadlock: the transaction that has locked key {key} is waiting for this one; {RUN_AGAIN}"
            )
        }));
    }

    // The only assertion of this client is that a key which it has read still exists.
    if let Some(assertion) = &error.assertion_failed {
        return Error::key_changed(codec.to_user(&assertion.key));
    }

    match &error.conflict {
        Some(conflict) if conflict.reason() != Reason::SelfRolledBack => {
            let key = codec.to_user(&conflict.key);
            Error::Conflict(ErrorDetails::about_key(ErrorKind::WriteConflict, key, |key| {
                format!(
                    "another transaction has written or locked key {key} since this one began; {RUN_AGAIN}"
                )
            }))
        }
        _ => error.into(),
    }
}

/// Returns the error of a transaction that has lost its locks.
fn aborted_error() -> Error {
    let message = format!(
        "the transaction was rolled back, usually because its locks had expired or were lost; {RUN_AGAIN}"
    );
    Error::Conflict(ErrorDetails::new(ErrorKind::Aborted, message))
}

/// Leaves [`Error::key`] unset, because the form of the key depends on the client's keyspace.
impl From<KeyError> for Error {
    fn from(error: KeyError) -> Error {
        if !error.retryable.is_empty() {
            let kind = match &error.conflict {
                Some(conflict) if conflict.reason() == Reason::SelfRolledBack => {
                    return aborted_error();
                }
                Some(_) => ErrorKind::WriteConflict,
                None if error.txn_lock_not_found.is_some() => return aborted_error(),
                None => ErrorKind::Other,
            };
            return Error::Conflict(ErrorDetails::new(kind, error.retryable));
        }

        if error.abort.is_empty() {
            return Error::Invalid(describe_key_error(&error).into());
        }

        let message = error.abort;
        if message.starts_with(error_text::PESSIMISTIC_LOCK_NOT_FOUND)
            || message.contains(error_text::TXN_ALREADY_ENDED)
        {
            aborted_error()
        } else if message.starts_with(error_text::BELOW_SAFE_POINT) {
            Error::TooOld(message.into())
        } else {
            refusal_error(message)
        }
    }
}

/// Converts a refusal that consists only of a message, such as the error of a raw response.
pub(crate) fn refusal_error(message: String) -> Error {
    let kind = refusal_kind(&message).unwrap_or(ErrorKind::Other);
    Error::Invalid(ErrorDetails::new(kind, message))
}

/// Recognizes a refusal by its message. Looks only at the ends, because the middle may quote a user's key.
fn refusal_kind(message: &str) -> Option<ErrorKind> {
    if let Some(subject) = message.strip_suffix(error_text::QUOTA_EXCEEDED) {
        let is_keyspace = subject.ends_with(error_text::KEYSPACE_QUOTA);
        let quota = if is_keyspace { Quota::Keyspace } else { Quota::Client };
        Some(ErrorKind::QuotaExceeded(quota))
    } else if message.ends_with(error_text::RESPONSE_TOO_LARGE) {
        Some(ErrorKind::ResponseTooLarge)
    } else if VALUE_TOO_LARGE.iter().any(|suffix| message.ends_with(suffix)) {
        Some(ErrorKind::ValueTooLarge)
    } else if message.starts_with(KEY_TOO_LARGE) {
        Some(ErrorKind::KeyTooLarge)
    } else if message.ends_with(REPLACED_REFUSAL) {
        Some(ErrorKind::ClusterReplaced)
    } else if message.starts_with(error_text::TS_NOT_ISSUED) {
        Some(ErrorKind::FutureTimestamp)
    } else {
        None
    }
}

/// Describes a region error. The caller decides whether to retry.
pub(crate) fn region_error_details(error: errorpb::Error) -> ErrorDetails {
    let kind = if error.disk_full.is_some() {
        ErrorKind::DiskFull
    } else if error.server_is_busy.is_some() {
        ErrorKind::Overloaded
    } else if error.raft_entry_too_large.is_some() {
        // Raw scans and batch gets have no error field, so stores report an oversized response in this way.
        refusal_kind(&error.message).unwrap_or(ErrorKind::Other)
    } else {
        ErrorKind::Unavailable
    };
    ErrorDetails::new(kind, error.message)
}

/// Converts the status of a failed call. In doubt, the request may have been executed.
pub(crate) fn status_error(status: Status) -> Error {
    if causes(&status).any(|cause| cause.is::<tonic::ConnectError>()) {
        return Error::Busy(status_details(ErrorKind::Unavailable, status));
    }

    let refusal = refusal_kind(status.message());
    match status.code() {
        Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented => {
            Error::Invalid(status_details(refusal.unwrap_or(ErrorKind::Other), status))
        }
        Code::PermissionDenied => {
            Error::Invalid(status_details(refusal.unwrap_or(ErrorKind::PermissionDenied), status))
        }
        Code::ResourceExhausted if status.metadata().contains_key(RETRY_HEADER) => {
            Error::Busy(status_details(ErrorKind::Overloaded, status))
        }
        Code::DataLoss => Error::Corrupted(status_details(ErrorKind::Other, status)),
        Code::DeadlineExceeded => Error::Unknown(status_details(ErrorKind::TimedOut, status)),
        Code::Unavailable => Error::Unknown(status_details(ErrorKind::Unavailable, status)),
        _ => Error::Unknown(status_details(ErrorKind::Other, status)),
    }
}

/// Like [`status_error`], for a call that went through another store.
pub(crate) fn forwarded_status_error(status: Status) -> Error {
    if status.message().contains(FORWARDED_HOST_HEADER)
        || status.message().starts_with(NOT_FORWARDED)
    {
        // The proxy cannot connect to the target, or does not know it because it has moved or was removed.
        Error::Busy(status_details(ErrorKind::Unavailable, status))
    } else {
        status_error(status)
    }
}

/// Like [`status_error`], for a call to a store in this process.
pub(crate) fn local_status_error(status: Status) -> Error {
    if status.code() == Code::Unavailable {
        // With no network in between, only a store that is stopping says this.
        Error::Busy(status_details(ErrorKind::Unavailable, status))
    } else {
        status_error(status)
    }
}

fn status_details(kind: ErrorKind, status: Status) -> ErrorDetails {
    ErrorDetails::new(kind, describe_status(&status)).with_source(status)
}

/// Describes a status with its causes: *transport error* alone says nothing.
pub fn describe_status(status: &Status) -> String {
    // A port that needs TLS says so in a GOAWAY frame, which four layers wrap in words of their own.
    if causes(status).any(|cause| cause.to_string().contains(TLS_REQUIRED)) {
        return TLS_REQUIRED.to_string();
    }

    let mut description = status.message().to_string();
    for cause in causes(status) {
        let reason = cause.to_string();
        if !description.contains(&reason) {
            description = format!("{description}: {reason}");
        }
    }
    description
}

/// Iterates over the chain of errors that led to `status`.
fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(status), |error| error.source())
}

#[cfg(test)]
mod tests {
    use skerry_proto::codec::KeyMode;
    use skerry_proto::kvrpcpb::{Deadlock, LockInfo, WriteConflict};
    use skerry_proto::txn_status::StatusError;
    use skerry_proto::types::KeyspaceId;

    use super::*;

    /// The messages are spelled out, so that rewording a constant fails this test.
    #[test]
    fn the_messages_of_released_stores_are_classified() {
        let abort =
            |message: &str| Error::from(KeyError { abort: message.into(), ..Default::default() });
        let cases = [
            (
                "this keyspace is over its quota of stored bytes: it can read and delete, but not write values",
                ErrorKind::QuotaExceeded(Quota::Keyspace),
            ),
            (
                "this client is over its quota of stored bytes: it can read and delete, but not write values",
                ErrorKind::QuotaExceeded(Quota::Client),
            ),
            (
                "the answer would be over 9 bytes: ask for fewer keys at a time (storage.response-size-max)",
                ErrorKind::ResponseTooLarge,
            ),
            (
                "the scheduler has not issued timestamp 9; its newest is 5",
                ErrorKind::FutureTimestamp,
            ),
            ("a key of 20000 bytes is over the limit of 8192 bytes", ErrorKind::KeyTooLarge),
            (
                "a write of 9000198 bytes is over the limit of 8388608 bytes (setting storage.entry-size-max)",
                ErrorKind::ValueTooLarge,
            ),
            (
                "a request of 90000059 bytes is over the limit of 67108864 bytes (request-size-max)",
                ErrorKind::ValueTooLarge,
            ),
            ("PessimisticLockNotFound: it has expired", ErrorKind::Aborted),
            ("the transaction that began at 5 is over at key \"k\"", ErrorKind::Aborted),
            ("key \"(storage.response-size-max)\" is invalid", ErrorKind::Other),
        ];
        for (message, kind) in cases {
            let error = abort(message);
            assert_eq!(error.kind(), kind, "{message}");
            assert_eq!(error.is_retryable(), kind == ErrorKind::Aborted, "{message}");
            assert_eq!(error.to_string() == message, kind != ErrorKind::Aborted, "{message}");
        }

        let too_old = abort("GC life time is shorter than transaction duration: timestamp 5");
        assert!(matches!(too_old, Error::TooOld(_)));
    }

    #[test]
    fn conflicts_and_deadlocks_have_their_key_without_the_keyspace_prefix() {
        let codec = KeyCodec::new(KeyMode::Transactional, KeyspaceId::try_from(7).ok());
        let conflict = KeyError {
            conflict: Some(WriteConflict { key: codec.to_wire(b"apple"), ..Default::default() }),
            retryable: "write conflict".into(),
            ..Default::default()
        };
        let deadlock = KeyError {
            deadlock: Some(Deadlock { lock_key: codec.to_wire(b"apple"), ..Default::default() }),
            ..Default::default()
        };

        for (sent, kind) in [(conflict, ErrorKind::WriteConflict), (deadlock, ErrorKind::Deadlock)]
        {
            let error = key_error(sent, codec);
            assert_eq!(error.kind(), kind);
            assert_eq!(error.key(), Some(&b"apple"[..]));
            assert!(error.to_string().contains("key \"apple\""), "{error}");
        }
    }

    #[test]
    fn an_unexpected_key_error_is_described_without_its_keys() {
        let lock =
            LockInfo { key: "secret".into(), primary_lock: "secret".into(), ..Default::default() };
        let error = KeyError { locked: Some(lock), ..Default::default() };

        let expected = "unexpected response: KeyIsLocked";
        assert_eq!(Error::from(error.clone()), Error::Invalid(expected.into()));
        assert_eq!(StatusError::from(error).to_string(), expected);
    }

    #[test]
    fn an_oversized_raw_scan_differs_from_an_oversized_write() {
        let too_large = |message: &str| {
            let sent = errorpb::Error {
                message: message.into(),
                raft_entry_too_large: Some(Default::default()),
                ..Default::default()
            };
            Error::Invalid(region_error_details(sent))
        };
        assert!(too_large(error_text::RESPONSE_TOO_LARGE).is_response_too_large());
        assert!(!too_large("the entry is too large").is_response_too_large());
    }

    #[test]
    fn a_full_disk_differs_from_overload() {
        let kind = |error| Error::Busy(region_error_details(error)).kind();
        let full = errorpb::Error { disk_full: Some(Default::default()), ..Default::default() };
        let busy =
            errorpb::Error { server_is_busy: Some(Default::default()), ..Default::default() };
        assert_eq!(kind(full), ErrorKind::DiskFull);
        assert_eq!(kind(busy), ErrorKind::Overloaded);
    }

    #[test]
    fn a_call_that_a_proxy_could_not_send_is_not_unknown() {
        let unsent = Status::unavailable("cannot forward the call: timed out");
        assert!(matches!(forwarded_status_error(unsent), Error::Busy(_)));
        assert!(matches!(forwarded_status_error(Status::unavailable("reset")), Error::Unknown(_)));
    }

    #[test]
    fn a_status_is_classified_and_kept_as_the_source() {
        let replaced = status_error(Status::permission_denied(REPLACED_REFUSAL));
        assert_eq!(replaced.kind(), ErrorKind::ClusterReplaced);

        let denied = status_error(Status::permission_denied("only for admins"));
        assert_eq!(denied.kind(), ErrorKind::PermissionDenied);
        assert!(std::error::Error::source(&denied).unwrap().is::<Status>());
    }
}
