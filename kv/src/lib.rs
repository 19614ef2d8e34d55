//! The client-facing store: storage, the raw and transactional APIs, the gRPC server, and the embedded database.
//!
//! Layer map, from the bottom:
//!
//! | module | purpose | may depend on |
//! | --- | --- | --- |
//! | [`error`] | the one error enum of the crate and its wire forms | `storage` for one type |
//! | [`storage`] | the seam between requests and regions | `error` |
//! | [`mvcc`] | versions of keys: locks, records, values, and how they are read | `error` |
//! | [`txn`] | the commands of transactions, as functions of a view | `mvcc`, `storage`, `error` |
//! | [`gc`] | garbage collection: safe points, lock resolution, dropping old versions | `txn`, `storage` |
//! | [`raw`] | the raw API: pairs without transactions | `storage`, `error` |
//! | [`logging`], [`metrics`] | logs, the slow log and Prometheus metrics | `storage` for its stages |
//! | [`config`] | one TOML file, one struct | `logging`, limits of `raw` and `storage` |
//! | [`net`] | the client of the scheduler | `error`, `metrics` |
//! | [`server`] | gRPC and HTTP: services, limits, status pages | all above |
//! | [`node`] | a store: everything assembled in order and stopped in reverse | all above |
//! | [`embedded`] | the library: a database in this process | all above, and the scheduler |
//!
//! **Invariant.** Only `server`, `transport`, `scheduler_client`, `tasks` and the assembly code in `node` and
//! `embedded` use tokio, tonic and axum, so every layer below them can run in a simulator. Checked by
//! `only_the_edge_knows_the_wire`.

pub mod config;
pub mod embedded;
pub mod error;
#[cfg(test)]
mod fixtures;
pub mod gc;
pub mod logging;
pub mod metrics;
pub mod mvcc;
pub mod node;
pub mod raw;
pub mod scheduler_client;
pub mod server;
pub mod storage;
pub mod tasks;
pub mod transport;
pub mod txn;

pub use error::{Error, Result};
