//! The store without its network layer: many raft groups over local engines. This crate has no sockets and no async
//! runtime.
//!
//! Layer map, from the bottom:
//!
//! | module | purpose | may use |
//! | --- | --- | --- |
//! | [`error`] | the one error enum of the crate | nothing |
//! | [`time`] | the only access to clocks, randomness and threads | `error` |
//! | [`corruption`] | how a store ends when it meets corrupted data | `error`, `time` |
//! | [`format`](mod@format) | the numbers of the data formats | nothing |
//! | [`keys`] | the table of local keys and the prefix of user data | nothing |
//! | [`config`] | engine and replication settings, with descriptions and limits | `error` |
//! | [`engine`] | the ordered local store and the raft log, each behind a small trait | leaves above |
//! | [`snapshot`] | the files of raft snapshots | leaves, `engine` |
//! | [`credits`], [`disk`] | limits on a raft worker's bytes in flight; disk health | leaves above |
//! | [`reply`], [`message`], [`effects`] | replies to requests; messages between actors; side effects | the above |
//! | [`state`], [`region`] | a replica's stored state; region changes as pure functions | `error` |
//! | [`behind`] | replicas that lag far behind | nothing |
//! | [`metrics`] | the parts of `/metrics` that stores and schedulers share | `time` |
//! | [`planted`] | bugs that a test plants | nothing |
//! | [`changes`] | recently written keys, for incremental backups | the above |
//! | [`meta`], [`registry`], [`environment`], [`outside`] | state and interfaces that the actors share | the above |
//! | [`stored`] | replicas read directly from the engines, without a worker | the above |
//! | [`peer`] | one replica of one region | the above |
//! | [`apply`] | from committed entries to data | the above but `peer` |
//! | [`background`] | slow work | the above but `peer` and `apply` |
//! | [`store`] | all actors of one store with their queues | all |
//!
//! **Invariant.** Nothing here reads a clock, draws a random number, starts a thread or sleeps except through [`time`].
//! Checked by `clippy.toml` and `a_seed_is_a_run`.

pub mod apply;
pub mod background;
pub mod config;
pub mod corruption;
pub mod engine;
pub mod error;
pub mod message;
pub mod peer;
pub mod planted;
pub mod region;
pub mod shared;
pub mod snapshot;
pub mod store;

pub use error::{Error, Result};
