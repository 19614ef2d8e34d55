//! The implementation of `skerry-client`.
//!
//! This crate is internal to Skerry. Applications use `skerry-client`, which exports only the public types. Every
//! `pub` method of those types is public API, so methods for Skerry's own crates belong in the `...Ext` traits.
//!
//! The client has no socket, clock or thread of its own: a `Transport` provides them. So the same code runs over gRPC,
//! inside the process of an embedded store, and in the simulator.
//!
//! Layers, from the bottom:
//!
//! | module | purpose |
//! | --- | --- |
//! | `planted` | the bugs that a test plants |
//! | `error`, `keys`, `regions` | the errors; the three forms of a key; the region cache |
//! | `wire` | classifies the errors that servers send |
//! | `message` | the requests to stores, and their responses |
//! | `pins` | the oldest snapshot that is still read, for an embedded database |
//! | `transport` | the interface to the outside |
//! | `stores` | the state of each store: whether it is down, how far away it is, and its proxy |
//! | `client` | the client and its options |
//! | `background` | finishes the commits and rollbacks that no caller waits for |
//! | `backoff` | the pauses between retries |
//! | `send` | sends one request to one store, and probes stores |
//! | `call` | sends a request to the leader of a region, and retries |
//! | `batch`, `scan` | divide many keys, or a range, among regions |
//! | `locks` | resolves the locks of other transactions |
//! | `range_locks` | resolves or lists all locks of a range, for watches, backups and operators |
//! | `snapshot` | reads as of one timestamp |
//! | `read_set` | what a transaction has read |
//! | `validation` | repeats those reads, to make a transaction serializable |
//! | `commit` | Percolator's two phases, one-phase commit and async commit |
//! | `raw`, `transaction` | the operations that applications call |
//! | `delete_range` | deletes a range of all kinds of keys, for stores |
//! | `inspect` | a key's region, versions and lock, and reads in the past |
//! | `backup` | the calls of backups and restores |
//! | `watch` | the changes of a range, in order |
//! | `grpc` | the transport for a cluster on the network |
//! | `blocking` | the client for code that is not async |

#![warn(missing_docs)]

mod background;
mod backoff;
mod backup;
mod batch;
pub mod blocking;
mod call;
mod client;
mod commit;
mod delete_range;
mod error;
pub mod grpc;
mod inspect;
pub mod keys;
mod locks;
pub mod message;
mod pins;
pub mod planted;
mod range_locks;
mod raw;
mod read_set;
pub mod regions;
mod scan;
mod send;
mod snapshot;
mod stores;
#[cfg(test)]
mod tests;
mod transaction;
pub mod transport;
mod validation;
mod watch;
mod wire;

pub use backup::BackupExt;
pub use client::{BatchProgress, Client, ClientExt, CommitMode, Isolation, Options};
pub use delete_range::DeleteRangeExt;
pub use error::{Error, ErrorDetails, ErrorExt, ErrorKind, Quota, Result};
pub use futures_util::stream::TryStreamExt;
pub use inspect::{InspectExt, KeyHistory, KeyLocation, KeyLock, KeyVersion};
pub use pins::SnapshotPins;
pub use range_locks::LocksExt;
pub use raw::{ColumnFamilyExt, RawKeys, Swapped};
pub use scan::{Pair, Scan};
pub use skerry_net::Dialer;
pub use skerry_proto::types::{KeyspaceId, Ts};
pub use transaction::{Transaction, TransactionExt};
pub use transport::Transport;
pub use validation::CONCURRENT_READS_MAX;
pub use watch::{Change, Event, Start, Watch, WatchExt, WatchOptions, WatchOptionsExt};
