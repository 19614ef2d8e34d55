//! Errors of requests, grouped by the action they call for.
//!
//! * **The client redirects**: it contacted the wrong store, or its cached region is stale. Sent as a `region_error`;
//!   client libraries look the region up again and retry.
//! * **The client waits and retries**: also a `region_error`.
//! * **The application changes its request**: it can never succeed as it is. Sent as a raw response's `error` text.
//! * **The outcome is unknown** ([`Error::Unknown`], [`Error::DeadlineExceeded`]): the request may have taken effect,
//!   or may still do so. Sent as a gRPC status. Clients would take a region error as proof that nothing happened, and
//!   retry a compare-and-swap.
//! * **The operator acts**: the message is a full sentence for a terminal.
//!
//! **Invariant.** Every other variant means *certainly not done*. All conversions to the wire are in this file.
//! Checked by `no_write_with_an_unknown_outcome_gets_a_response`.

use std::sync::Arc;

use skerry_proto::{error_text, errorpb, metapb};
pub use skerry_raftstore::message::reply::Refusal;
use skerry_raftstore::shared::disk_space::NoSpace;

pub type Result<T> = std::result::Result<T, Error>;

/// An error of a request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The replica refused. In most cases the client looks the region up again and retries.
    #[error(transparent)]
    Refused(#[from] Refusal),

    /// Retry later: the request was queued until its deadline. Common clients pass this on to the application, so it is
    /// never returned before the deadline.
    #[error("the store is busy: {0}")]
    ServerIsBusy(&'static str),

    /// Retry later: no majority of the region has disk space. Common clients retry up to their usual limit,
    /// then pass the error on to the application.
    #[error(
        "out of disk space on {}{}: only writes that free space, such as deletes, are accepted",
        format_stores(.stores),
        format_unresponsive(.unresponsive)
    )]
    DiskFull {
        /// The stores that lack space.
        stores: Vec<u64>,
        /// The stores that cannot help to form a majority, because they are not responding.
        unresponsive: Vec<u64>,
    },

    /// Retry later: the store is shutting down and accepts no new requests.
    #[error("the store is stopping")]
    Stopping,

    /// Delete data, or have the quota raised. Not a region error, which clients would retry for many seconds.
    #[error("this {0}{suffix}", suffix = error_text::QUOTA_EXCEEDED)]
    QuotaExceeded(&'static str),

    /// Change the request: client and cluster speak different API versions.
    #[error(
        "the request is {request}, this cluster was bootstrapped with API V{cluster}: use {client}"
    )]
    ApiVersionNotMatch {
        /// The request's version, for example "API V1".
        request: &'static str,
        cluster: u32,
        /// Describes the right kind of client.
        client: &'static str,
    },

    /// Change the request: a key over the limit.
    #[error("a key of {bytes} bytes is over the limit of {bytes_max} bytes")]
    KeyTooLong {
        /// Bytes of the key as the client sent it.
        bytes: usize,
        bytes_max: usize,
    },

    /// Change the request: a key of API V2 that lacks its prefix.
    #[error(
        "a {kind} key of API V2 starts with '{mode}' and three bytes of keyspace id; this one starts with {start}"
    )]
    InvalidKeyMode { kind: &'static str, mode: char, start: String },

    /// Change the request: a range of API V2 that leaves its keyspace.
    #[error(
        "a raw range of API V2 starts in a keyspace and ends in it or at its upper bound; this \
         one goes from {start} to {end}"
    )]
    InvalidRangeMode {
        /// The prefix of the lower bound.
        start: String,
        /// The prefix of the upper bound.
        end: String,
    },

    /// Change the request: a column family that raw requests cannot name here.
    #[error(
        "column family {family:?} is not served: use \"default\" (or \"\"), or with API V1 \"lock\" or \"write\""
    )]
    UnknownColumnFamily { family: String },

    /// Change the request: the number of TTLs does not match the number of pairs.
    #[error("{ttls} TTLs for {pairs} keys: give none, one for all, or one for each")]
    TtlCountMismatch { ttls: usize, pairs: usize },

    /// Change the request: the response is so large that it would endanger the store. It is not truncated, because
    /// clients take a short response for the end of the region.
    #[error(
        "the response would exceed {bytes_max} bytes: ask for fewer keys at a time {}",
        error_text::RESPONSE_TOO_LARGE
    )]
    ResponseTooLarge { bytes_max: usize },

    /// Change the request: a checksum of an unknown kind.
    #[error("unknown checksum algorithm {0}: only 0 (Crc64_Xor) is supported")]
    UnknownAlgorithm(i32),

    /// The backup must start a new [cut](crate::raw::cut): the store no longer has the requested one.
    #[error("the store has no such cut: it has restarted, or a write or the backup took too long")]
    CutNotFound,

    /// The request was accepted, but its outcome was not observed.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),

    /// The call's deadline passed during a read, or during a write that may still happen.
    #[error("{0}")]
    DeadlineExceeded(&'static str),

    /// A storage error that needs the operator, or is unrecoverable (see [`skerry_raftstore::Error`]).
    #[error(transparent)]
    Store(#[from] skerry_raftstore::Error),

    /// Retry later: the request needs a call to the scheduler, which failed.
    #[error(transparent)]
    Scheduler(Box<dyn std::error::Error + Send + Sync>),
}

impl From<NoSpace> for Error {
    fn from(refusal: NoSpace) -> Error {
        match refusal {
            NoSpace::InMajority { full, silent: unresponsive } => {
                Error::DiskFull { stores: full, unresponsive }
            }
            NoSpace::OnLeader(region_id) => Refusal::NotLeader { region_id, leader: None }.into(),
        }
    }
}

/// How an error is sent to the client.
#[derive(Debug)]
pub enum WireError {
    /// In the response's `region_error` field.
    Region(Box<errorpb::Error>),
    /// In the response's `error` field.
    Text(String),
    /// As a gRPC status: the outcome is unknown.
    Unknown(String),
    /// As a gRPC status: the deadline has passed, and the outcome is unknown.
    DeadlineExceeded(String),
    /// As a gRPC status: not done, and this store will not do it.
    Unavailable(String),
    /// As a gRPC status: not done, the store's data could not be read.
    Corrupted(String),
}

impl Error {
    /// Whether the request may have happened. `false` is a promise that it did not and will not.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Error::Unknown(_) | Error::DeadlineExceeded(_))
    }

    /// Converts the error to its wire form.
    pub fn into_wire(self) -> WireError {
        let text = self.to_string();
        match self {
            Error::Unknown(_) => WireError::Unknown(text),
            Error::DeadlineExceeded(_) => WireError::DeadlineExceeded(text),
            Error::Stopping | Error::Scheduler(_) => WireError::Unavailable(text),
            Error::Store(_) => WireError::Corrupted(text),
            other => match other.region_error() {
                Some(region_error) => WireError::Region(Box::new(region_error)),
                None => WireError::Text(text),
            },
        }
    }

    /// Returns the region error, for errors that make a client redirect, wait or give up on a region.
    fn region_error(&self) -> Option<errorpb::Error> {
        let mut wire = errorpb::Error { message: self.to_string(), ..Default::default() };
        match self {
            Error::Refused(refusal) => return refusal_to_wire(refusal, wire),
            Error::ServerIsBusy(reason) => {
                let reason = reason.to_string();
                wire.server_is_busy = Some(errorpb::ServerIsBusy { reason, ..Default::default() });
            }
            Error::DiskFull { stores, .. } => {
                wire.disk_full =
                    Some(errorpb::DiskFull { store_id: stores.clone(), reason: self.to_string() });
            }
            _ => return None,
        }
        Some(wire)
    }
}

/// Returns `wire` with the field for `refusal` set, or `None` if the refusal is not a region error.
fn refusal_to_wire(refusal: &Refusal, mut wire: errorpb::Error) -> Option<errorpb::Error> {
    match refusal.clone() {
        Refusal::StoreMismatch { requested, actual } => {
            wire.store_not_match = Some(errorpb::StoreNotMatch {
                request_store_id: requested.get(),
                actual_store_id: actual.get(),
            });
        }
        Refusal::NotLeader { region_id, leader } => {
            wire.not_leader = Some(errorpb::NotLeader { region_id: region_id.get(), leader });
        }
        Refusal::RegionNotFound(id) => {
            wire.region_not_found = Some(errorpb::RegionNotFound { region_id: id.get() });
        }
        Refusal::PeerMismatch { requested, actual } => {
            wire.mismatch_peer_id = Some(errorpb::MismatchPeerId {
                request_peer_id: requested.get(),
                store_peer_id: actual.get(),
            });
        }
        Refusal::EpochNotMatch(current) => {
            let current_regions = current.into_iter().map(Arc::unwrap_or_clone).collect();
            wire.epoch_not_match = Some(errorpb::EpochNotMatch { current_regions });
        }
        Refusal::KeyNotInRegion { key, region } => {
            let metapb::Region { id, start_key, end_key, .. } = Arc::unwrap_or_clone(region);
            wire.key_not_in_region =
                Some(errorpb::KeyNotInRegion { key, region_id: id, start_key, end_key });
        }
        Refusal::StaleCommand => wire.stale_command = Some(errorpb::StaleCommand {}),
        Refusal::EntryTooLarge { region_id, bytes, .. } => {
            wire.raft_entry_too_large = Some(errorpb::RaftEntryTooLarge {
                region_id: region_id.get(),
                entry_size: bytes as u64,
            });
        }
        Refusal::DiskFull { full, .. } => {
            wire.disk_full =
                Some(errorpb::DiskFull { store_id: full, reason: refusal.to_string() });
        }
        // Clients retry a region error that has only a message, whereas they pass `ServerIsBusy` on to the application.
        Refusal::Busy(_) => {}
        Refusal::Admin(_) => return None,
    }
    Some(wire)
}

/// Formats store ids as `store 4` or `stores 4, 7`.
fn format_stores(stores: &[u64]) -> String {
    let ids: Vec<String> = stores.iter().map(u64::to_string).collect();
    format!("store{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}

fn format_unresponsive(stores: &[u64]) -> String {
    if stores.is_empty() {
        String::new()
    } else {
        format!(", and no response from {}", format_stores(stores))
    }
}
