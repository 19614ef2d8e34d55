//! The scheduler, known in TiKV as the placement driver (PD), is the only component that sees the whole cluster. It
//! assigns ids to stores, regions and peers, hands out timestamps, and maps keys to regions.
//!
//! Layers, from the bottom. A module uses only those of earlier rows. Only the last three have tasks or sockets.
//!
//! | module | purpose |
//! | --- | --- |
//! | `error`, `planted` | the one error enum, and its form on the wire; bugs that a test plants |
//! | `state` | stores, regions, ids, keyspaces and members |
//! | `tso`, `gc` | timestamps; the safe points and rounds of garbage collection |
//! | `config` | the configuration file, and the settings that change at runtime |
//! | `schedule` | checkers, balancers, and the operators that they start |
//! | `persist` | durable state and its key layout |
//! | `recovery` | after the loss of all schedulers, or of a region's majority |
//! | `cluster` | owner of all state but timestamps: events in, responses and writes out |
//! | `health`, `members` | the cluster's health report; several schedulers as one raft group |
//! | `leader_state` | the cluster and the timestamps while this scheduler leads; persists their decisions |
//! | `api` | the JSON interface over HTTP |
//! | `server` | gRPC and HTTP on one port |
//!
//! **Invariant.** A response is sent only once its changes are on disk. Heartbeat data is the exception, because later
//! heartbeats repeat it. Checked by `no_decision_is_visible_before_it_is_durable`.

pub mod api;
pub mod cluster;
pub mod config;
pub mod error;
pub mod gc;
pub mod health;
pub mod leader_state;
pub mod members;
pub mod persist;
pub mod planted;
pub mod recovery;
pub mod schedule;
pub mod server;
pub mod state;
pub mod tso;

pub use error::{Error, Result};
