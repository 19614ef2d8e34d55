//! The client of Skerry: raw pairs and transactions, async ([`Client`]) or [`blocking`].
//!
//! ```no_run
//! # async fn run() -> skerry_client::Result<()> {
//! let client = skerry_client::Client::connect("127.0.0.1:2379").await?;
//! client.raw().put("apple", "red").await?;
//!
//! let mut txn = client.begin().await?;
//! let motto = txn.get("draft").await?.unwrap_or_default();
//! txn.delete("draft")?;
//! txn.put("motto", motto)?;
//! txn.commit().await?;
//! client.close().await;
//! # Ok(()) }
//! ```
//!
//! Transactions are [serializable](Isolation) by default. Raw pairs and transactional pairs do not see each other.
//! `docs/use/rust.md` is the guide.
//!
//! **Invariant.** Every error except [`Error::Unknown`] means that the write did not happen and never will. The
//! exceptions are raw writes of many keys, which are not atomic. Checked by
//! `a_lost_raw_write_is_repeated_only_on_request_and_a_swap_never` and
//! `a_transaction_is_rolled_back_only_if_it_cannot_have_committed`.

pub use skerry_client_core::{
    Change, Client, CommitMode, Dialer, Error, ErrorDetails, ErrorKind, Event, Isolation,
    KeyspaceId, Options, Pair, Quota, RawKeys, Result, Scan, Start, Swapped, Transaction,
    TryStreamExt, Ts, Watch, WatchOptions,
};

/// The same client for code that is not async. Each method waits for the one of the same name in [`crate::Client`].
///
/// ```no_run
/// # fn main() -> skerry_client::Result<()> {
/// let client = skerry_client::blocking::Client::connect("127.0.0.1:2379")?;
/// client.transaction(|txn| txn.put("apple", "red"))?;
/// for pair in client.begin()?.iter("a".."b") {
///     println!("{:?}", pair?);
/// }
/// # Ok(())
/// # }
/// ```
///
/// Operations run on the caller's thread. One background thread per process drives timers and connections.
pub mod blocking {
    pub use skerry_client_core::blocking::{Client, Pairs, RawKeys, Transaction, Watch};
}

// Compiles the programs of the guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/use/rust.md")]
struct Guide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/use/watch.md")]
struct WatchGuide;
