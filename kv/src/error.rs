//! Errors of requests and of process startup, grouped by the action they call for.
//!
//! * **The client redirects**: it asked the wrong store, or its cached region is stale. Sent as a `region_error`;
//!   client libraries look the region up again and retry.
//! * **The client waits and retries**: also a `region_error`.
//! * **The application changes its request**: it can never succeed as it is. Sent as the `error` text of a raw reply.
//! * **The outcome is unknown** ([`Error::Unknown`]): the request may have taken effect, or may still do so. Sent as a
//!   gRPC status. Clients would take a region error as proof that nothing happened, and retry a compare-and-swap.
//! * **The operator acts**: the message is a full sentence for a terminal.
//!
//! **Invariant.** Every variant but [`Error::Unknown`] means *certainly not done*. All conversions to the wire are in
//! this file.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::{errorpb, metapb};

use crate::storage::ApiVersion;

pub type Result<T> = std::result::Result<T, Error>;

/// An error of a request or of the process.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Redirect: the request was meant for another store.
    #[error("the request is for store {requested}, this is store {actual}")]
    StoreNotMatch {
        /// The store of the request's peer; 0 if the request names none.
        requested: u64,
        actual: u64,
    },

    /// Redirect: another replica leads the region.
    #[error("region {region_id} is led by another replica")]
    NotLeader {
        region_id: u64,
        /// The leader, if known.
        leader: Option<metapb::Peer>,
    },

    /// Redirect: this store has no such region.
    #[error("region {0} is not on this store")]
    RegionNotFound(u64),

    /// Redirect: the region is on this store, but its peer id differs from the request's.
    #[error("the request is for peer {requested}, the peer on this store is {actual}")]
    PeerNotMatch { requested: u64, actual: u64 },

    /// Redirect: the region was split or merged since the client looked it up.
    #[error("the region's version is not that of the request")]
    EpochNotMatch {
        /// The regions that now cover the requested region's range.
        current: Vec<Arc<metapb::Region>>,
    },

    /// Redirect: a key to be read or written, or the start of a range, lies outside the region.
    /// Never returned for the end of a range, which is clamped instead.
    #[error("a key is not in region {}", .region.id)]
    KeyNotInRegion {
        /// Encoded like a region boundary.
        key: Bytes,
        region: Arc<metapb::Region>,
    },

    /// Retry: leadership changed after the request's view was taken.
    #[error("the term of the request has passed")]
    StaleCommand,

    /// Retry soon: the region is in transition, for example between leaders. Common clients retry this error
    /// themselves, whereas they pass `ServerIsBusy` on to the application.
    #[error("not now: {0}")]
    NotNow(&'static str),

    /// Retry later: the request was queued until its deadline. Common clients pass this on to the application, so it is
    /// never returned before the deadline.
    #[error("the store is busy: {0}")]
    ServerIsBusy(&'static str),

    /// Retry later: a disk that would store the write is nearly full. Common clients retry up to their usual limit,
    /// then pass the error on to the application.
    #[error(
        "no room on the disk of {}: only what frees space is taken, such as deletes, until there is more",
        named(.stores)
    )]
    DiskFull {
        /// The stores that lack space.
        stores: Vec<u64>,
    },

    /// Retry later: the store is shutting down and accepts no new requests.
    #[error("the store is stopping")]
    Stopping,

    /// Change the request: one write may not be larger than one entry of the raft log.
    #[error(
        "a write of {bytes} bytes is over the limit of {bytes_max} bytes (setting storage.entry-size-max)"
    )]
    EntryTooLarge {
        region_id: u64,
        /// Total size of the keys and values.
        bytes: usize,
        bytes_max: usize,
    },

    /// Change the request: client and cluster speak different API versions.
    #[error(
        "the request is {request}, this cluster was bootstrapped with {cluster}: use {}",
        cluster.client_hint()
    )]
    ApiVersionNotMatch {
        /// The request's version, for example "API V1".
        request: &'static str,
        cluster: ApiVersion,
    },

    /// Change the request: an empty key.
    #[error("the key is empty: a key must have at least one byte (0-byte keys are refused)")]
    EmptyKey,

    /// Change the request: a key over the limit.
    #[error("a key of {bytes} bytes is over the limit of {bytes_max} bytes")]
    KeyTooLong {
        /// Bytes of the key as the client sent it.
        bytes: usize,
        bytes_max: usize,
    },

    /// Change the request: a key that cannot be a raw key of API V2.
    #[error(
        "a raw key of API V2 starts with 'r' and three bytes of keyspace id; this one starts \
         with {0}"
    )]
    KeyMode(String),

    /// Change the request: a range of API V2 that leaves its keyspace.
    #[error(
        "a raw range of API V2 starts in a keyspace and ends in it or at its upper bound; this \
         one goes from {start} to {end}"
    )]
    RangeMode {
        /// The prefix of the lower bound.
        start: String,
        /// The prefix of the upper bound.
        end: String,
    },

    /// Change the request: a column family that raw requests cannot name here.
    #[error(
        "column family {family:?} is not served: there is \"default\" (or \"\"), and with API V1 \"lock\" and \"write\""
    )]
    UnknownFamily { family: String },

    /// Change the request: the number of TTLs does not match the number of pairs.
    #[error("{ttls} TTLs for {pairs} pairs: give none, one for all, or one for each")]
    TtlCount { ttls: usize, pairs: usize },

    /// Change the request: the response is so large that it would endanger the store. It is not truncated, because
    /// clients take a short response for the end of the region.
    #[error("the answer would be over {bytes_max} bytes: ask for fewer pairs at a time")]
    ReplyTooLarge { bytes_max: usize },

    /// Change the request: a checksum of an unknown kind.
    #[error("checksum algorithm {0} is not known: the only one is 0 (Crc64_Xor)")]
    UnknownAlgorithm(i32),

    /// Change the request: an admin command that is invalid in the region's current state.
    #[error("{0}")]
    Admin(String),

    /// The request was accepted, but its outcome was not observed.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),

    /// A storage error that needs the operator, or is unrecoverable (see [`skerry_raftstore::Error`]).
    #[error(transparent)]
    Store(#[from] skerry_raftstore::Error),

    /// The operator must act before the process can start. A full sentence.
    #[error("{0}")]
    Startup(String),
}

/// How an error is sent to the client.
#[derive(Debug)]
pub enum WireError {
    /// In the reply's `region_error`.
    Region(Box<errorpb::Error>),
    /// In the reply's `error`.
    Text(String),
    /// As a gRPC status: the outcome is unknown.
    Unknown(String),
    /// As a gRPC status: not done, and this store will not do it.
    Unavailable(String),
    /// As a gRPC status: not done, the store's data could not be read.
    Damaged(String),
}

/// A store is a client of the scheduler, and its own client errors stop it only at startup.
impl From<skerry_client::Error> for Error {
    fn from(error: skerry_client::Error) -> Error {
        Error::Startup(error.to_string())
    }
}

impl Error {
    /// Whether the request may have happened. `false` is a promise that it did not and will not.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Error::Unknown(_))
    }

    /// Converts the error to its wire form.
    pub fn into_wire(self) -> WireError {
        let text = self.to_string();
        match self {
            Error::Unknown(_) => WireError::Unknown(text),
            Error::Stopping | Error::Startup(_) => WireError::Unavailable(text),
            Error::Store(_) => WireError::Damaged(text),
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
            &Error::StoreNotMatch { requested, actual } => {
                let (request_store_id, actual_store_id) = (requested, actual);
                wire.store_not_match =
                    Some(errorpb::StoreNotMatch { request_store_id, actual_store_id });
            }
            &Error::NotLeader { region_id, leader } => {
                wire.not_leader = Some(errorpb::NotLeader { region_id, leader });
            }
            // Message only: clients look the region up again and retry.
            Error::NotNow(_) => {}
            &Error::RegionNotFound(region_id) => {
                wire.region_not_found = Some(errorpb::RegionNotFound { region_id });
            }
            &Error::PeerNotMatch { requested, actual } => {
                let (request_peer_id, store_peer_id) = (requested, actual);
                wire.mismatch_peer_id =
                    Some(errorpb::MismatchPeerId { request_peer_id, store_peer_id });
            }
            Error::EpochNotMatch { current } => {
                let current_regions = current.iter().map(|region| (**region).clone()).collect();
                wire.epoch_not_match = Some(errorpb::EpochNotMatch { current_regions });
            }
            Error::KeyNotInRegion { key, region } => {
                wire.key_not_in_region = Some(errorpb::KeyNotInRegion {
                    key: key.clone(),
                    region_id: region.id,
                    start_key: region.start_key.clone(),
                    end_key: region.end_key.clone(),
                });
            }
            Error::StaleCommand => wire.stale_command = Some(errorpb::StaleCommand {}),
            Error::ServerIsBusy(reason) => {
                let reason = reason.to_string();
                wire.server_is_busy = Some(errorpb::ServerIsBusy { reason, ..Default::default() });
            }
            Error::DiskFull { stores } => {
                let (store_id, reason) = (stores.clone(), self.to_string());
                wire.disk_full = Some(errorpb::DiskFull { store_id, reason });
            }
            &Error::EntryTooLarge { region_id, bytes, .. } => {
                let entry_size = bytes as u64;
                wire.raft_entry_too_large =
                    Some(errorpb::RaftEntryTooLarge { region_id, entry_size });
            }
            _ => return None,
        }
        Some(wire)
    }
}

/// `store 4`, `stores 4, 7`.
fn named(stores: &[u64]) -> String {
    let ids: Vec<String> = stores.iter().map(u64::to_string).collect();
    format!("store{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}
