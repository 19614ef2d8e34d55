//! The syntax of the verbs, which is the same for every kind of key, in `ctl` and in the shell.

use std::ffi::OsString;
use std::time::{Duration, UNIX_EPOCH};

use clap::{Args, Subcommand};
use skerry_client::Scan;

use crate::ctl::notation::Notation;
use crate::duration_flags::parse_seconds;

#[derive(Debug, Subcommand)]
pub(in crate::ctl) enum Verb {
    /// Print the value of KEY, or fail if it does not exist; with several keys, print those that exist
    Get(GetArguments),
    /// Set KEY to VALUE
    #[command(visible_alias = "set")]
    Put(PutArguments),
    /// Delete each KEY; a key need not exist
    #[command(visible_alias = "del")]
    Delete {
        /// The keys
        #[arg(allow_negative_numbers = true, required = true, value_name = "KEY")]
        keys: Vec<OsString>,
        /// Delete every key that begins with KEY
        #[arg(long)]
        prefix: bool,
        #[command(flatten)]
        notation: Notation,
    },
    /// Print keys in order, with their values
    Scan(ScanArguments),
    /// Print the number of keys in a range
    Count {
        #[command(flatten)]
        range: RangeArguments,
        #[command(flatten)]
        past: PastFlag,
    },
    /// Compare and swap: set KEY to VALUE if its value equals --old; without --old, if KEY does not exist
    Cas {
        #[command(flatten)]
        pair: PairArguments,
        /// The expected current value
        #[arg(long, allow_negative_numbers = true, value_name = "VALUE")]
        old: Option<OsString>,
        /// Expire a raw key after this long, or never with 0; without this, the key keeps its expiry
        #[arg(long, value_name = "TIME", value_parser = parse_seconds::<u64>)]
        ttl: Option<u64>,
    },
    /// Print the changes of a key, a range or a prefix as they happen
    Watch(WatchArguments),
    /// Load keys from a file, one per line: KEY, a tab and VALUE as `scan` prints them, or JSON as `export` writes it
    Load {
        /// The file to read; - is standard input
        file: String,
        #[command(flatten)]
        notation: Notation,
    },
    /// Show the region, leader, versions and lock of KEY
    Inspect {
        /// The key
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        /// Show at most this many versions, newest first; 0 means all
        #[arg(long, default_value_t = 20, value_name = "COUNT")]
        limit: usize,
        #[command(flatten)]
        notation: Notation,
    },
    /// Print the remaining TTL of a raw key in seconds; 0 means that it never expires
    Ttl {
        /// The key
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        #[command(flatten)]
        notation: Notation,
    },
}

impl Verb {
    pub(in crate::ctl) fn is_write(&self) -> bool {
        matches!(self, Verb::Put(_) | Verb::Delete { .. } | Verb::Cas { .. } | Verb::Load { .. })
    }
}

#[derive(Debug, Args)]
pub(in crate::ctl) struct GetArguments {
    /// The keys
    #[arg(allow_negative_numbers = true, required = true, value_name = "KEY")]
    pub(super) keys: Vec<OsString>,
    /// Print only the exact bytes of the value, even to a terminal or in the shell; `ctl` always does so to a pipe
    #[arg(long, conflicts_with_all = ["prefix", "keys_only"])]
    pub(super) bytes: bool,
    /// Print every key that begins with KEY, with its value
    #[arg(long)]
    pub(super) prefix: bool,
    /// Print the keys without their values
    #[arg(long)]
    pub(super) keys_only: bool,
    /// Lock the keys until the open transaction ends, and read their latest values; keys that it has already written
    /// are not locked, and one that has changed since it was read is a conflict
    #[arg(long, conflicts_with_all = ["prefix", "at"])]
    pub(super) for_update: bool,
    #[command(flatten)]
    pub(super) notation: Notation,
    #[command(flatten)]
    pub(super) past: PastFlag,
}

#[derive(Debug, Args)]
pub(in crate::ctl) struct PairArguments {
    /// The key
    #[arg(allow_negative_numbers = true)]
    pub(super) key: OsString,
    /// The new value
    #[arg(allow_negative_numbers = true, required_unless_present = "file")]
    pub(super) value: Option<OsString>,
    /// Read the exact bytes of the value from FILE; - is standard input
    #[arg(long, conflicts_with = "value")]
    pub(super) file: Option<String>,
    #[command(flatten)]
    pub(super) notation: Notation,
}

#[derive(Debug, Args)]
pub(in crate::ctl) struct PutArguments {
    #[command(flatten)]
    pub(super) first: PairArguments,
    /// More keys, each followed by its value. All are written atomically, unless they are raw keys
    #[arg(allow_negative_numbers = true)]
    pub(super) more: Vec<OsString>,
    /// Expire a raw key after this long, such as 10m or 1h30m; 0 means never
    #[arg(long, value_name = "TIME", value_parser = parse_seconds::<u64>)]
    pub(super) ttl: Option<u64>,
}

#[derive(Debug, Args)]
pub(in crate::ctl) struct RangeArguments {
    /// The first key; default: from the beginning
    start: Option<OsString>,
    /// The same as --end
    #[arg(value_name = "END", conflicts_with_all = ["end", "prefix"])]
    until: Option<OsString>,
    /// The end of the range, exclusive; default: no upper bound
    #[arg(long, value_name = "KEY")]
    end: Option<OsString>,
    /// Only keys that begin with START
    #[arg(long, requires = "start", conflicts_with = "end")]
    prefix: bool,
    #[command(flatten)]
    pub(super) notation: Notation,
}

impl RangeArguments {
    pub(super) fn into_scan(self) -> Scan {
        warn_about_wildcards(self.start.as_slice());
        let start = self.notation.parse(self.start.unwrap_or_default());
        if self.prefix {
            Scan::prefix(start)
        } else {
            Scan::range(start, self.notation.parse(self.end.or(self.until).unwrap_or_default()))
        }
    }
}

/// Warns if a key looks like a pattern. The command still runs, because a key may really end in `*`.
pub(super) fn warn_about_wildcards(keys: &[OsString]) {
    if keys.iter().any(|key| key.as_encoded_bytes().ends_with(b"*")) {
        eprintln!(
            "skerry: * is not a wildcard here; to match a prefix, leave it out and add --prefix"
        );
    }
}

#[derive(Debug, Args)]
pub(in crate::ctl) struct ScanArguments {
    #[command(flatten)]
    pub(super) range: RangeArguments,
    /// Print at most this many keys; 0 means all; default: 20
    #[arg(long, value_name = "COUNT")]
    pub(super) limit: Option<usize>,
    /// Scan in descending order; START remains the lower bound
    #[arg(long)]
    pub(super) reverse: bool,
    /// Print the keys without their values
    #[arg(long)]
    pub(super) keys_only: bool,
    #[command(flatten)]
    pub(super) past: PastFlag,
}

#[derive(Debug, Args)]
pub(in crate::ctl) struct WatchArguments {
    /// The key to watch, or the start of a range
    key: OsString,
    /// The end of the range, exclusive
    end: Option<OsString>,
    /// Watch all keys that begin with KEY
    #[arg(long, conflicts_with = "end")]
    prefix: bool,
    /// Start "now", with a "snapshot" of all pairs, after a timestamp or an etcd revision, or after a resume token
    /// printed by --json
    #[arg(long, value_name = "START", default_value = "now")]
    pub(super) from: String,
    /// Keep old versions of transactional keys under this name, so that --from can resume the watch for a day
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Stop after this many events, not counting checkpoints
    #[arg(long, value_name = "COUNT")]
    pub(super) limit: Option<u64>,
    #[command(flatten)]
    pub(super) notation: Notation,
}

impl WatchArguments {
    pub(super) fn range(&self) -> Scan {
        warn_about_wildcards(std::slice::from_ref(&self.key));
        let key = self.notation.parse(&self.key);
        match &self.end {
            Some(end) => Scan::range(key, self.notation.parse(end)),
            None if self.prefix => Scan::prefix(key),
            None => Scan::range(&key, [&key[..], b"\0"].concat()),
        }
    }
}

#[derive(Debug, Args)]
pub(in crate::ctl) struct PastFlag {
    /// Read the past: at a timestamp, at a time in UTC such as 2027-01-01T12:00:00Z, or a while ago, such as 30s.
    /// For etcd keys: at a revision
    #[arg(long, alias = "rev", value_name = "WHEN", value_parser = parse_read_point)]
    pub(super) at: Option<ReadPoint>,
}

/// The point in the past at which a command reads.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReadPoint {
    /// A timestamp of the cluster, or a revision of an etcd tenant.
    Version(u64),
    SinceUnixEpoch(Duration),
    Ago(Duration),
}

#[derive(Debug, thiserror::Error)]
#[error(
    "expected a timestamp, a revision, a time such as 2027-01-01T12:00:00Z, or an age such as 30s"
)]
struct InvalidReadPoint;

fn parse_read_point(text: &str) -> Result<ReadPoint, InvalidReadPoint> {
    if let Ok(version) = text.parse() {
        return Ok(ReadPoint::Version(version));
    }
    if let Ok(time) = humantime::parse_rfc3339_weak(text) {
        return Ok(ReadPoint::SinceUnixEpoch(time.duration_since(UNIX_EPOCH).unwrap_or_default()));
    }
    humantime::parse_duration(text).map(ReadPoint::Ago).map_err(|_| InvalidReadPoint)
}
