//! The store without its network layer: many raft groups over local engines. This crate has no sockets and no async
//! runtime.
//!
//! Layers, from the bottom. A module uses only those of earlier rows.
//!
//! | module | purpose |
//! | --- | --- |
//! | `error`, `planted` | the crate's error type; bugs that tests can enable |
//! | `out_of_space` | lets the program restart when a write finds the disk full |
//! | `corruption` | how a store exits when it detects corrupted data |
//! | `config` | the settings of the engines and of replication |
//! | `region_map` | a hash map by region id |
//! | `engine` | the ordered local store and the raft log, each behind a small trait; their keys and formats |
//! | `region` | a replica's state, size, garbage and policy; splits, merges and membership changes as pure functions |
//! | `lease` | the leader lease protocol as pure state machines |
//! | `snapshot` | the files of raft snapshots, and the `SnapManager` |
//! | `message` | what actors receive and return: messages, effects and replies |
//! | `transport` | what is sent to another store and when: traffic classes, fair queueing and flow control |
//! | `shared` | the state that the actors share, and reads under a lease |
//! | `apply`, `background` | applying committed entries; slow tasks such as snapshots and split checks |
//! | `peer` | one replica of one region, with its `RawNode` and `PeerStorage` |
//! | `store` | all actors of one store: the `Router`, the `RaftWorker`s and the `StoreWorker` |
//!
//! **Invariant.** Nothing here reads a clock, draws a random number, starts a thread or sleeps except through
//! [`skerry_base::time`]. Checked by `clippy.toml` and `a_seed_determines_its_run`.

pub mod apply;
pub mod background;
pub mod config;
pub mod corruption;
pub mod engine;
mod error;
pub mod lease;
pub mod message;
pub mod out_of_space;
pub mod peer;
pub mod planted;
pub mod region;
pub mod region_map;
pub mod shared;
pub mod snapshot;
pub mod store;
pub mod transport;

pub use error::{Corruption, CorruptionKind, Error, Result};
