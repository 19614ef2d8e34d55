//! The client of Skerry: raw pairs and transactions, async ([`Client`]) or [`blocking`].
//!
//! ```no_run
//! # async fn run() -> skerry_client::Result<()> {
//! let client = skerry_client::Client::connect("127.0.0.1:2379").await?;
//! client.put("apple", "red").await?;
//!
//! let mut txn = client.begin().await?;
//! let motto = txn.get("draft").await?.unwrap_or_default();
//! txn.delete("draft")?;
//! txn.put("motto", motto)?;
//! txn.commit().await
//! # }
//! ```
//!
//! Raw pairs and transactional pairs do not see each other. `docs/use/rust.md` is the guide.
//!
//! **Invariant.** Every error except [`Error::Unknown`] means that the write did not happen and never will. The
//! exceptions are raw writes of many keys, which are not atomic. Checked by
//! `a_lost_raw_write_is_repeated_only_on_request_and_a_swap_never` and
//! `a_transaction_is_rolled_back_only_if_it_cannot_have_committed`.

// The client has no socket, clock or thread of its own: a `Transport` provides them. So the same code runs over gRPC,
// inside the process of an embedded store, and in the simulator. Hidden items are public only for Skerry's own crates.
//
// Layers, from the bottom:
//
// | module | purpose |
// | --- | --- |
// | `planted` | the bugs that a test plants |
// | `error`, `keys`, `regions` | the errors; the three forms of a key; the region cache |
// | `wire` | classifies the errors that servers send |
// | `message` | the requests to stores, and their responses |
// | `transport` | the interface to the outside |
// | `forwarding` | the choice of a store through which to reach another |
// | `client` | the client and its options |
// | `backoff` | the pauses between retries |
// | `call` | sends a request to the leader of a region, and retries |
// | `batch`, `scan` | divide many keys, or a range, among regions |
// | `locks` | resolves the locks of other transactions |
// | `range_locks` | resolves or lists all locks of a range, for watches, backups and operators |
// | `commit` | Percolator's two phases, one-phase commit and async commit |
// | `raw`, `transaction` | the operations that applications call |
// | `delete_range` | deletes a range of transactional keys, for stores |
// | `backup` | the calls of backups and restores |
// | `watch` | the changes of a range, in order |
// | `grpc` | the transport for a cluster on the network |
// | `blocking` | the client for code that is not async |

#![warn(missing_docs)]

mod backoff;
mod backup;
mod batch;
pub mod blocking;
mod call;
mod client;
mod commit;
mod delete_range;
mod error;
mod forwarding;
#[doc(hidden)]
pub mod grpc;
#[doc(hidden)]
pub mod keys;
mod locks;
#[doc(hidden)]
pub mod message;
#[doc(hidden)]
pub mod planted;
mod range_locks;
mod raw;
#[doc(hidden)]
pub mod regions;
mod scan;
#[cfg(test)]
mod tests;
mod transaction;
#[doc(hidden)]
pub mod transport;
mod watch;
mod wire;

pub use client::{Client, CommitMode, Options};
pub use error::{Error, ErrorDetails, ErrorKind, Quota, Result};
pub use raw::Swapped;
pub use scan::{Pair, Scan};
pub use skerry_net::Dialer;
pub use skerry_proto::types::{KeyspaceId, Ts};
pub use transaction::Transaction;
#[doc(hidden)]
pub use transport::Transport;
pub use watch::{Change, Event, Start, Watch, WatchOptions};

// Compiles the programs of the guide.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/use/rust.md")]
struct Guide;

#[cfg(doctest)]
#[doc = include_str!("../../../../docs/use/watch.md")]
struct WatchGuide;
