//! The admin client of a running cluster. It provides the network, clock and threads that `skerry-backup` needs, both
//! for the command line and for an embedded cluster. It also has the procedures in which a server uses the admin API
//! itself, such as healing (replacing a store's corrupted replicas).
//!
//! An application uses only [`BACKUPS`]. Everything else is internal to Skerry.
//!
//! Layers, from the bottom:
//!
//! | module | purpose |
//! | --- | --- |
//! | `error` | why a call has failed |
//! | `http1` | one HTTP request on a connection of its own |
//! | `http2` | HTTP requests on a shared connection |
//! | `http` | the client of the scheduler's JSON interface |
//! | `etcd` | the admin client for etcd tenants |
//! | `cluster` | combines these clients into the interface that backups, restores and standbys use |
//! | `worker` | runs backup jobs in a store |
//! | `service` | runs the backup schedule in a scheduler |
//! | `store` | heals a store, lets it rejoin, and coordinates its restarts |
//! | `recover` | collects the information from the stores that rebuilds a lost scheduler |
//!
//! All decisions about backups are left to `skerry-backup`, so that the simulator can run them.

mod cluster;
mod error;
pub mod etcd;
pub mod http;
pub mod http1;
mod http2;
pub mod recover;
pub mod service;
pub mod store;
pub mod worker;

pub use cluster::{AdminClient, open_location, open_or_create_location};
pub use error::{Error, Result};
pub use service::BACKUPS;
