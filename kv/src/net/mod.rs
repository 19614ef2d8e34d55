//! Connections between processes: to the scheduler, and between stores.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`scheduler_client`] | calls to the scheduler |
//! | [`claim`] | registers a replicated store before it starts, and detects copied directories |
//! | [`heartbeats`] | store and region heartbeats to the scheduler |
//! | [`collector`] | the garbage collection task |
//! | [`deadlocks`] | reports local lock waits to the cluster's deadlock detector |
//! | [`reporter`] | raftstore's reports to the scheduler, and the scheduler's instructions to regions |
//! | [`resolved`] | advances resolved timestamps |
//! | [`resolver`] | resolves store ids to addresses |
//! | [`scrub`] | reads all data once in a while, and compares it with the other replicas |
//! | [`timestamps`] | fetches timestamps, retrying until it succeeds |
//! | [`transport`] | raft messages to other stores |
//! | [`receiver`] | raft messages from other stores |
//! | `framing` | the format in which raft messages travel |
//! | `snapshots` | snapshots, both ways |

pub mod claim;
pub mod collector;
pub mod deadlocks;
pub mod framing;
pub mod heartbeats;
pub mod receiver;
pub mod reporter;
pub mod resolved;
pub mod resolver;
pub mod scheduler_client;
pub mod scrub;
mod snapshots;
#[cfg(test)]
pub(crate) mod stage;
pub mod timestamps;
pub mod transport;

pub use scheduler_client::{Failure, SchedulerClient, patiently};
