//! The admin's client of a running cluster. It gives `skerry-backup` its sockets, clock and threads, for the command
//! line and for an embedded cluster alike. It also has the procedures in which a server acts as its own admin.
//!
//! Layers, from the bottom:
//!
//! | module | purpose |
//! | --- | --- |
//! | `error` | why a call has failed |
//! | `http1` | one HTTP request on a connection of its own |
//! | `http` | the client of the scheduler's JSON interface |
//! | `etcd` | the tenants of etcd's API, as an admin reaches them |
//! | `cluster` | all of these as the interface that backups, restores and standbys use |
//! | `service`, `worker` | run the backup schedule in a scheduler; run its jobs in a store |
//! | `store` | heals a store, lets it rejoin, and coordinates its restarts |
//! | `recover` | asks the stores for what a lost scheduler knew |
//!
//! What it does not do: it decides nothing about backups, so that the simulator can run every decision.

mod cluster;
mod error;
pub mod etcd;
pub mod http;
pub mod http1;
pub mod recover;
pub mod service;
pub mod store;
pub mod worker;

pub use cluster::{AdminClient, open_location, open_or_create_location};
pub use error::{Error, Result};
