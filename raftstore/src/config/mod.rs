//! Settings for the two engines and for replication: their defaults, limits and reference text.
//!
//! These structs are the sections `[rocksdb]`, `[raft-engine]` and `[raftstore]` of the TOML file. Each has fields,
//! defaults, `validate` (whose errors name the key and its allowed values) and `reference` (one [`Knob`] per field).
//! `docs/reference/configuration.md` is generated from the reference, and a test checks its names and defaults against
//! serde's.
//!
//! Defaults suit a laptop: caches and write buffers stay within a quarter of a gigabyte under load
//! and cost next to nothing while idle, because none of them is filled in advance.

use std::fmt;

use crate::{Error, Result};

mod raft_engine;
mod raft_reference;
mod raftstore;
mod rocks;
mod small_disks;
#[cfg(test)]
mod tests;

pub use raft_engine::RaftEngineConfig;
pub use raftstore::RaftConfig;
pub use rocks::{Compression, LEVELS, RocksConfig};

/// A TOML string.
fn quoted(value: impl fmt::Display) -> String {
    format!("\"{value}\"")
}

/// Joins any problems into one error.
fn refuse(problems: &[String]) -> Result<()> {
    if problems.is_empty() { Ok(()) } else { Err(Error::Config(problems.join("; "))) }
}
