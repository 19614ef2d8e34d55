//! The options with which an application opens a watch, and the events that it receives.

use std::time::Duration;

use skerry_proto::backuppb::Space;
use skerry_proto::types::Ts;

use crate::scan::Scan;

/// The keys to watch, and since when.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchOptions {
    /// The first key.
    pub start: Vec<u8>,
    /// The first key beyond the range; empty for the end of the keyspace.
    pub end: Vec<u8>,
    /// Where the watch begins. Default: [`Start::Now`].
    pub from: Start,
    /// The name under which the cluster keeps old versions for this watch. See [`WatchOptions::named`].
    pub name: Option<String>,
    /// The memory for commits that wait for earlier ones. Beyond it, the newer half is dropped and read again later.
    /// A single transaction may exceed it. Default: 64 MiB.
    pub buffer_bytes_max: usize,
    /// A transaction whose changes take more memory than this, and than the buffer, is delivered as [`Event::Reload`]s
    /// of the range from its first to its last key. Default: 256 MiB.
    pub commit_bytes_max: usize,
    /// Each overflow of the buffer costs a scan of the whole range. After this many in a row, the watch skips the rest
    /// of its backlog, and reloads the range. Default: 16.
    pub rescans_max: usize,
    /// The watch ends with [`Error::Busy`](crate::Error::Busy) once the scheduler or a part of its range has been
    /// unreachable for about this long. With `Duration::MAX` it outlasts any outage. Default: 60 seconds.
    pub stall_timeout: Duration,
    /// Whether transactional or raw keys are watched.
    pub(super) space: Space,
    /// Whether this is the watch of a backup. See [`WatchOptionsExt::bulk`].
    pub(super) is_bulk: bool,
}

/// Where a watch begins.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// Begin with the writes that start after the watch was opened.
    Now,
    /// Begin with all existing pairs, which arrive as [`Event::Reload`]s.
    Snapshot,
    /// Begin with the commits above this timestamp. This does not work for raw keys, which have no timestamps.
    /// Unlike a token, a timestamp does not reveal that it is from another cluster, or was undone by a rollback.
    After(Ts),
    /// Resume after the event for which [`Watch::token`](super::Watch::token) returned this token.
    Token(String),
}

/// Parses `now` and `snapshot`. Any other text is taken as a token.
impl From<&str> for Start {
    fn from(text: &str) -> Start {
        match text {
            "now" => Start::Now,
            "snapshot" => Start::Snapshot,
            token => Start::Token(token.to_string()),
        }
    }
}

impl WatchOptions {
    /// Watches the transactional keys from `start` up to `end`.
    pub fn range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> WatchOptions {
        WatchOptions {
            start: start.as_ref().to_vec(),
            end: end.as_ref().to_vec(),
            from: Start::Now,
            name: None,
            buffer_bytes_max: 64 << 20,
            commit_bytes_max: 256 << 20,
            rescans_max: 16,
            stall_timeout: Duration::from_secs(60),
            space: Space::Transactional,
            is_bulk: false,
        }
    }

    /// Watches the transactional keys that begin with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> WatchOptions {
        let Scan { start, end, .. } = Scan::prefix(prefix.as_ref());
        WatchOptions::range(start, end)
    }

    /// Watches one transactional key.
    pub fn key(key: impl AsRef<[u8]>) -> WatchOptions {
        WatchOptions::range(&key, [key.as_ref(), &[0]].concat())
    }

    /// Watches raw keys instead of transactional ones.
    pub fn raw(self) -> WatchOptions {
        WatchOptions { space: Space::Raw, ..self }
    }

    /// Sets where the watch begins.
    pub fn from(self, from: Start) -> WatchOptions {
        WatchOptions { from, ..self }
    }

    /// Keeps old versions, so that the watch can be resumed from its token until that is a day old, or until
    /// [`Client::remove_watch`](crate::Client::remove_watch). Not for raw keys, and not for clients whose certificates
    /// allow only some keys.
    pub fn named(self, name: impl Into<String>) -> WatchOptions {
        WatchOptions { name: Some(name.into()), ..self }
    }

    /// Whether raw keys are watched.
    pub fn is_raw(&self) -> bool {
        self.space != Space::Transactional
    }
}

/// The watch options of backups. Only for Skerry's own crates.
pub trait WatchOptionsExt {
    /// For backups: watches `space` across keyspaces, with keys as requests carry them, and reads twice a second.
    ///
    /// Commits are not held back. They come in parts, in any order, perhaps twice, and perhaps before a range deletion
    /// or a reload with a lower timestamp. Checkpoints have the same meaning as in other watches.
    ///
    /// Such a watch aborts transactions, and delays range deletions, that hold its checkpoint back for too long.
    fn bulk(self, space: Space) -> WatchOptions;
}

impl WatchOptionsExt for WatchOptions {
    fn bulk(self, space: Space) -> WatchOptions {
        WatchOptions { space, is_bulk: true, stall_timeout: Duration::MAX, ..self }
    }
}

/// An event of a watch.
///
/// A copy that applies all events in their order equals the transactional keys at each checkpoint, and the raw keys
/// once writes have ended. In a range, an empty `end` is the end of the keyspace. Raw changes have the timestamp 0.
///
/// This enum is exhaustive on purpose: a copy that ignored a new kind of event would silently diverge.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Event {
    /// All changes at one timestamp, by key: one transaction, or several that tie. For raw keys: some changes, in the
    /// order in which each key had them.
    Commit { ts: Ts, changes: Vec<Change> },
    /// All keys of the range were deleted. It follows a commit with the same timestamp.
    DeleteRange { ts: Ts, start: Vec<u8>, end: Vec<u8> },
    /// The range has exactly these pairs: a page of a snapshot, or of a range whose history is gone or too large. The
    /// commits since the last checkpoint may have lacked their keys in this range.
    Reload { ts: Ts, start: Vec<u8>, end: Vec<u8>, pairs: Vec<Change> },
    /// All commits up to this timestamp were delivered, or all raw writes that were acknowledged before it. One comes
    /// about every second, also without changes.
    Checkpoint(Ts),
}

/// The new state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The key.
    pub key: Vec<u8>,
    /// `None` if it was deleted.
    pub value: Option<Vec<u8>>,
    /// When a raw pair expires, in seconds since 1970. Its expiry makes no event.
    pub expires_at: Option<u64>,
}
