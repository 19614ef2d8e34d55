//! What a store does with a request: raw keys, MVCC, transactions, garbage collection and watches, on top of regions.
//!
//! This crate is internal to Skerry. Applications use `skerry-client`, or the embedded database in `skerry-kv`.
//!
//! Layers, lowest first. A module uses only the modules of earlier rows.
//!
//! | module | purpose |
//! | --- | --- |
//! | `error`, `planted` | the errors of requests and their wire forms; bugs that a test plants |
//! | `account` | the resource group and the memory of the request that is being served |
//! | `mvcc` | versions of keys: locks, write records, values, and how they are read |
//! | `storage` | the interface between requests and regions |
//! | `txn` | the commands of transactions, and their executor |
//! | `raw`, `gc` | keys without transactions; garbage collection |
//! | `watch` | the changes of a range, from raft logs and stored data |
//!
//! **Invariant.** Nothing here uses tokio, tonic or axum, so all of it runs in the simulator. Checked by
//! `only_the_network_layer_uses_networking_libraries`.

pub mod account;
pub mod error;
#[cfg(test)]
mod fixtures;
pub mod gc;
pub mod mvcc;
pub mod planted;
pub mod raw;
pub mod storage;
pub mod txn;
pub mod watch;

pub use error::{Error, Result};
