//! Skerry as a library: [`embedded`] opens a database in this process, or connects to a cluster.

// The other modules are the store. Those that are public are so only for the program and the simulator.
//
// Layers, from the bottom. A module uses only those of earlier rows.
//
// | module | purpose |
// | --- | --- |
// | `error`, `logging`, `planted` | the one error enum and its wire forms; logs; bugs that a test plants |
// | `storage` | the seam between requests and regions |
// | `metrics` | Prometheus metrics, the slow log and the slow score |
// | `mvcc` | versions of keys: locks, write records, values, and how they are read |
// | `txn` | the commands of transactions, and their executor |
// | `raw`, `gc` | keys without transactions; garbage collection |
// | `watch` | the changes of a range, from raft logs and stored data |
// | `config` | one TOML file, one struct |
// | `scheduler_client` | heartbeats and reports to the scheduler, and its instructions |
// | `transport` | raft messages and snapshots between stores |
// | `tasks` | the background tasks of a store |
// | `server` | gRPC and HTTP: services, limits, status pages |
// | `http_api` | keys over HTTP, on the port of a scheduler |
// | `node` | a store: everything assembled in order and stopped in reverse |
// | `embedded` | the library: a database in this process |
//
// **Invariant.** Only `server`, `http_api`, `transport`, `scheduler_client`, `tasks` and the assembly code in `node`
// and `embedded` use tokio, tonic and axum, so every layer below them can run in a simulator. Checked by
// `only_the_edge_knows_the_wire`.

#[doc(hidden)]
pub mod config;
pub mod embedded;
#[doc(hidden)]
pub mod error;
#[cfg(test)]
mod fixtures;
#[doc(hidden)]
pub mod gc;
#[doc(hidden)]
pub mod http_api;
#[doc(hidden)]
pub mod logging;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod mvcc;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod planted;
#[doc(hidden)]
pub mod raw;
#[doc(hidden)]
pub mod scheduler_client;
#[doc(hidden)]
pub mod server;
#[doc(hidden)]
pub mod storage;
#[doc(hidden)]
pub mod tasks;
#[doc(hidden)]
pub mod transport;
#[doc(hidden)]
pub mod txn;
mod watch;

#[doc(hidden)]
pub use error::{Error, Result};
