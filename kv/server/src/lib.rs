//! A store as a server: its configuration, ports, connections and background tasks, around [`skerry_storage`].
//!
//! This crate is internal to Skerry. Applications use `skerry-client`, or the embedded database in `skerry-kv`.
//!
//! Layers, from the bottom. A module uses only those of earlier rows.
//!
//! | module | purpose |
//! | --- | --- |
//! | `error`, `logging` | errors that stop a server; logs |
//! | `metrics` | Prometheus metrics, the slow log and the slow score |
//! | `config` | one TOML file, one struct |
//! | `scheduler_client` | heartbeats and reports to the scheduler, and its instructions |
//! | `transport` | raft messages and snapshots between stores |
//! | `tasks` | the background tasks of a store |
//! | `server` | gRPC and HTTP: services, limits, status pages |
//! | `http_api` | keys over HTTP, on the port of a scheduler |
//! | `node` | a store: everything assembled in order and stopped in reverse |

pub mod config;
mod error;
#[cfg(test)]
mod fixtures;
pub mod http_api;
pub mod logging;
pub mod metrics;
pub mod node;
pub mod scheduler_client;
pub mod server;
pub mod tasks;
pub mod transport;

pub use error::{Error, Result};
