//! The client-facing store: storage, the raw and transactional APIs, the gRPC server, and the embedded database.
//!
//! Layers, from the bottom. A module uses only those of earlier rows.
//!
//! | module | purpose |
//! | --- | --- |
//! | `error`, `logging`, `planted` | the one error enum and its wire forms; logs; bugs that a test plants |
//! | `storage` | the seam between requests and regions |
//! | `metrics` | Prometheus metrics, the slow log and the slow score |
//! | `mvcc` | versions of keys: locks, write records, values, and how they are read |
//! | `txn` | the commands of transactions, and their executor |
//! | `raw`, `gc` | keys without transactions; garbage collection |
//! | `config` | one TOML file, one struct |
//! | `scheduler_client` | heartbeats and reports to the scheduler, and its instructions |
//! | `transport` | raft messages and snapshots between stores |
//! | `tasks` | the background tasks of a store |
//! | `server` | gRPC and HTTP: services, limits, status pages |
//! | `node` | a store: everything assembled in order and stopped in reverse |
//! | `embedded` | the library: a database in this process |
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
pub mod planted;
pub mod raw;
pub mod scheduler_client;
pub mod server;
pub mod storage;
pub mod tasks;
pub mod transport;
pub mod txn;

pub use error::{Error, Result};
