//! The errors of the client. The variant of an [`Error`] says what to do next, and its [`ErrorKind`] what happened.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use skerry_proto::codec::next_prefix;
use skerry_proto::redaction::{Redacted, Redaction};

/// The advice with which the message of a conflict ends.
pub(crate) const RUN_AGAIN: &str = "run the transaction again";

/// The result of every operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed operation, grouped by what the caller should do next. Only after [`Error::Unknown`] may the operation have
/// taken effect.
///
/// To tell the errors of a group apart, use [`Error::kind`]. The message is human-readable, and may change in any
/// release.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The request cannot succeed as it is. Change it.
    Invalid(ErrorDetails),
    /// The transaction lost against another one. Run it again.
    Conflict(ErrorDetails),
    /// The transaction has outlived the versions that it reads. Run it again, faster.
    TooOld(ErrorDetails),
    /// The cluster could not serve the request in time. Try again later.
    Busy(ErrorDetails),
    /// The write may have happened, or may still happen. Read before you repeat it.
    Unknown(ErrorDetails),
    /// The database cannot be opened or reached. Check the path, disk, address or configuration.
    Open(ErrorDetails),
    /// A store cannot read its data.
    Corrupted(ErrorDetails),
}

/// What caused an [`Error`]. If the client has retried, this describes the last attempt.
///
/// The kind does not say whether a write took effect: once a response is lost, the error is [`Error::Unknown`],
/// whatever stops the later attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Another transaction has written [`Error::key`] since this one began.
    WriteConflict,
    /// Another transaction has changed what this one has read: [`Error::key`], or a scanned range that starts there.
    ReadConflict,
    /// Waiting for [`Error::key`] would have closed a cycle of waiting transactions.
    Deadlock,
    /// Another transaction holds a lock on [`Error::key`].
    KeyLocked,
    /// The transaction was rolled back or has lost a lock, usually because its locks expired or their store failed.
    Aborted,
    /// The scheduler has not issued the timestamp of the request.
    FutureTimestamp,
    /// A quota on stored bytes is used up. Reads and deletes still work.
    QuotaExceeded(Quota),
    /// A key exceeds the size limit, which is 8 KiB by default. The message gives the size and the limit.
    KeyTooLarge,
    /// A value, with its key and some overhead, exceeds the size limit of a write, which is 8 MiB by default. The
    /// message gives the size and the limit.
    ValueTooLarge,
    /// The response would exceed the size limit. Read fewer keys at a time.
    ResponseTooLarge,
    /// A serializable transaction has read more than its commit can check.
    TransactionTooLarge,
    /// The client is not allowed to make the request.
    PermissionDenied,
    /// The cluster refuses writes because its standby was promoted.
    ClusterReplaced,
    /// There is not enough disk space.
    DiskFull,
    /// A store has more requests than it can serve.
    Overloaded,
    /// A server cannot be reached, or a region cannot serve requests, for example during an election.
    Unavailable,
    /// No response arrived in time.
    TimedOut,
    /// The directory of an embedded database is open already, in this process or in another one.
    AlreadyOpen,
    /// The embedded database was closed.
    Closed,
    /// The embedded database has a record that only a newer version of Skerry can read.
    NewerVersion,
    /// Any other cause. Do not match on it: a later release may give the error a kind of its own.
    Other,
}

/// The quota that a write has exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Quota {
    /// The quota of the keyspace, which all its clients share.
    Keyspace,
    /// The quota of the client that the certificate names.
    Client,
}

impl Error {
    /// Returns what caused the error.
    pub fn kind(&self) -> ErrorKind {
        self.details().0.kind
    }

    /// Returns the key of a conflict, a deadlock or a lock, as the application wrote it. Unlike the output of
    /// `Display` and `Debug`, it is never redacted.
    pub fn key(&self) -> Option<&[u8]> {
        self.details().0.key.as_deref()
    }

    /// Returns whether it is both safe and promising to run the transaction again.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Error::Conflict(_) | Error::Busy(_))
    }

    /// Returns whether the request was refused, without any effect, because its response would be too large.
    pub fn is_response_too_large(&self) -> bool {
        matches!(self, Error::Invalid(_)) && self.kind() == ErrorKind::ResponseTooLarge
    }

    /// Returns the conflict of a transaction that has read `user_key`.
    pub(crate) fn key_changed(user_key: Vec<u8>) -> Error {
        Error::Conflict(ErrorDetails::about_key(ErrorKind::ReadConflict, user_key, |key| {
            format!("another transaction has changed key {key} since this one read it; {RUN_AGAIN}")
        }))
    }

    /// Returns the conflict of a transaction that has scanned this range of user keys.
    pub(crate) fn range_changed(start: &[u8], end: &[u8]) -> Error {
        let describe = |quote: Quote| {
            let range = match (start, end) {
                ([], []) => "a key".to_string(),
                _ if end == next_prefix(start) => format!("a key with the prefix {}", quote(start)),
                (_, []) => format!("a key from {} on", quote(start)),
                _ => format!("a key between {} and {}", quote(start), quote(end)),
            };
            format!(
                "another transaction has added, changed or deleted {range} since this one scanned that range; \
                 {RUN_AGAIN}"
            )
        };
        Error::Conflict(
            ErrorDetails::quoting(ErrorKind::ReadConflict, describe).with_key(start.to_vec()),
        )
    }

    /// Converts any error to [`Error::Unknown`]. Used for a failure after a lost write, which may have succeeded.
    pub(crate) fn into_unknown(self) -> Error {
        Error::Unknown(self.details().clone())
    }

    /// Converts [`Error::Unknown`] to [`Error::Busy`]. Used where it does not matter whether the request was executed,
    /// as for a lookup.
    pub(crate) fn unknown_to_busy(self) -> Error {
        match self {
            Error::Unknown(details) => Error::Busy(details),
            other => other,
        }
    }

    fn message_prefix(&self) -> &'static str {
        if matches!(self, Error::Unknown(_)) { "the outcome is unknown: " } else { "" }
    }

    fn details(&self) -> &ErrorDetails {
        match self {
            Error::Invalid(details)
            | Error::Conflict(details)
            | Error::TooOld(details)
            | Error::Busy(details)
            | Error::Unknown(details)
            | Error::Open(details)
            | Error::Corrupted(details) => details,
        }
    }
}

/// Reports an error on behalf of another program. Only for Skerry's own crates.
pub trait ErrorExt {
    /// Returns the text of the error with its keys, even if this process hides keys. Never log it.
    fn unredacted_message(&self) -> String;
}

impl ErrorExt for Error {
    fn unredacted_message(&self) -> String {
        let DetailsInner { message, unredacted_message, .. } = &*self.details().0;
        format!("{}{}", self.message_prefix(), unredacted_message.as_ref().unwrap_or(message))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", self.message_prefix(), self.details())
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        let source = self.details().0.source.as_deref()?;
        Some(source)
    }
}

impl From<skerry_net::Error> for Error {
    fn from(error: skerry_net::Error) -> Error {
        Error::Open(ErrorDetails::from_source(ErrorKind::Other, error))
    }
}

/// The kind, message, key and source of an [`Error`]. Comparisons ignore the source.
///
/// A string converts to details of [`ErrorKind::Other`], as in `Error::Invalid("no such account".into())`.
#[derive(Clone)]
pub struct ErrorDetails(Box<DetailsInner>);

/// The fields of [`ErrorDetails`], which boxes them to keep every `Result` small.
#[derive(Clone)]
struct DetailsInner {
    kind: ErrorKind,
    message: String,
    /// The message with its keys, if `message` hides them.
    unredacted_message: Option<String>,
    key: Option<Vec<u8>>,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

impl ErrorDetails {
    /// Creates details without a source.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> ErrorDetails {
        let message = message.into();
        let inner =
            DetailsInner { kind, message, unredacted_message: None, key: None, source: None };
        ErrorDetails(Box::new(inner))
    }

    /// Creates details about one key. `describe` gets that key in quotes, and returns the message.
    pub(crate) fn about_key(
        kind: ErrorKind,
        user_key: Vec<u8>,
        describe: impl Fn(String) -> String,
    ) -> ErrorDetails {
        ErrorDetails::quoting(kind, |quote| describe(quote(&user_key))).with_key(user_key)
    }

    /// Creates details whose message has keys, which it hides if this process does.
    fn quoting(kind: ErrorKind, describe: impl Fn(Quote) -> String) -> ErrorDetails {
        let readable = describe(quote_readably);
        if Redaction::current() == Redaction::Shown {
            return ErrorDetails::new(kind, readable);
        }

        let mut details = ErrorDetails::new(kind, describe(|key| format!("\"{}\"", Redacted(key))));
        details.0.unredacted_message = Some(readable);
        details
    }

    /// Wraps another error, and takes over its message.
    pub fn from_source(
        kind: ErrorKind,
        source: impl StdError + Send + Sync + 'static,
    ) -> ErrorDetails {
        ErrorDetails::new(kind, source.to_string()).with_source(source)
    }

    /// Sets the underlying error. The message stays as it is.
    #[must_use]
    pub fn with_source(mut self, source: impl StdError + Send + Sync + 'static) -> ErrorDetails {
        self.0.source = Some(Arc::new(source));
        self
    }

    /// Puts `context` and a colon before the message.
    #[must_use]
    pub fn with_context(mut self, context: impl fmt::Display) -> ErrorDetails {
        for message in std::iter::once(&mut self.0.message).chain(&mut self.0.unredacted_message) {
            *message = format!("{context}: {message}");
        }
        self
    }

    fn with_key(mut self, user_key: Vec<u8>) -> ErrorDetails {
        self.0.key = Some(user_key);
        self
    }

    pub(crate) fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns the message. It is complete, so there is no need to append the message of the source.
    pub fn message(&self) -> &str {
        &self.0.message
    }
}

/// Puts a key in quotes, for a message.
type Quote = fn(&[u8]) -> String;

/// Leaves text in any language as it is, and escapes all else.
fn quote_readably(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if !text.contains(char::is_control) => format!("{text:?}"),
        _ => format!("\"{}\"", key.escape_ascii()),
    }
}

impl From<String> for ErrorDetails {
    fn from(message: String) -> ErrorDetails {
        ErrorDetails::new(ErrorKind::Other, message)
    }
}

impl From<&str> for ErrorDetails {
    fn from(message: &str) -> ErrorDetails {
        ErrorDetails::new(ErrorKind::Other, message)
    }
}

impl PartialEq for ErrorDetails {
    fn eq(&self, other: &ErrorDetails) -> bool {
        self.0.kind == other.0.kind
            && self.0.message == other.0.message
            && self.0.key == other.0.key
    }
}

impl Eq for ErrorDetails {}

impl fmt::Display for ErrorDetails {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.message())
    }
}

/// Not derived, because errors end up in logs: the key, and the fields of the source, would escape redaction.
impl fmt::Debug for ErrorDetails {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = formatter.debug_struct("ErrorDetails");
        fields.field("kind", &self.0.kind).field("message", &self.0.message);
        if let Some(key) = &self.0.key {
            fields.field("key", &format_args!("\"{}\"", Redacted(key)));
        }
        fields.finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn error_details_survive_added_context_and_a_change_of_group() {
        let details = ErrorDetails::from_source(ErrorKind::DiskFull, io::Error::other("no space"))
            .with_key(b"apple".to_vec())
            .with_context("region 2");
        let error = Error::Busy(details).into_unknown().into_unknown();

        assert_eq!(error.to_string(), "the outcome is unknown: region 2: no space");
        assert_eq!(error.kind(), ErrorKind::DiskFull);
        assert_eq!(error.key(), Some(&b"apple"[..]));
        assert!(error.source().unwrap().is::<io::Error>());
    }

    #[test]
    fn a_write_that_may_have_happened_is_not_reported_as_refused_for_its_size() {
        let error = Error::Invalid(ErrorDetails::new(ErrorKind::ResponseTooLarge, "too large"));
        assert!(error.is_response_too_large());
        assert!(!error.into_unknown().is_response_too_large());
    }
}
