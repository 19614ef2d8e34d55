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
//! Raw pairs and transactional pairs do not see each other. `docs/use/client.md` is the guide.
//!
//! # How it is built
//!
//! The client has no socket, clock or thread of its own: a [`Transport`] provides them. So the same code runs over
//! gRPC, inside the process of an embedded store, and in the simulator.
//!
//! | file | what it does |
//! | --- | --- |
//! | `raw`, `transaction`, `scan` | the operations that applications call |
//! | `bulk` | the calls of backups and restores |
//! | `commit` | Percolator's two phases, one-phase commit and async commit |
//! | [`locks`] | resolves the locks of other transactions |
//! | `call`, `batch`, `backoff` | send requests to the leaders of regions, and retry |
//! | [`regions`], [`keys`] | the region cache; the three forms of a key |
//! | [`transport`], [`message`] | the interface to the outside |
//! | [`grpc`] | the transport for a cluster on the network |
//!
//! **Invariant.** Every error except [`Error::Unknown`] means that the write did not happen and never will. The
//! exceptions are raw writes of many keys, which are not atomic. Checked by
//! `a_lost_raw_write_is_repeated_only_on_request_and_a_swap_never` and
//! `a_transaction_is_rolled_back_only_if_it_cannot_have_committed`.

#![warn(missing_docs)]

mod backoff;
mod batch;
pub mod blocking;
mod bulk;
mod call;
mod client;
mod commit;
mod error;
pub mod grpc;
pub mod keys;
pub mod locks;
pub mod message;
mod raw;
pub mod regions;
mod scan;
#[cfg(test)]
mod tests;
mod transaction;
pub mod transport;

pub use client::{Client, CommitMode, Options};
pub use error::{Error, Result};
pub use raw::Swapped;
pub use scan::{Pair, Scan};
pub use skerry_security::Dialer;
pub use transaction::Transaction;
pub use transport::Transport;

/// Tells stores that a scan comes from this client, which needs none of their workarounds for other clients.
pub const REQUEST_SOURCE: &str = "skerry-client";
