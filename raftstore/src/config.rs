//! Settings for the two engines and for replication: their defaults, limits and reference text.
//!
//! These structs are the sections `[rocksdb]`, `[raft-engine]` and `[raftstore]` of the TOML file. Each has fields,
//! defaults, `validate` (whose errors name the key and its allowed values) and `reference` (one [`Knob`] per field).
//! `docs/configuration.md` is generated from the reference, and a test checks its names and defaults against serde's.
//!
//! Defaults suit a laptop: caches and write buffers stay within a quarter of a gigabyte under load
//! and cost next to nothing while idle, because none of them is filled in advance.

use std::fmt;

mod byte_size;
mod check;
mod raft_engine;
mod raft_reference;
mod raftstore;
mod rocks;
mod small_disks;
pub mod spelling;
#[cfg(test)]
mod tests;

pub use byte_size::ByteSize;
pub use check::Check;
pub use raft_engine::RaftEngineConfig;
pub use raftstore::RaftConfig;
pub use rocks::{Compression, LEVELS, RocksConfig};

/// One line of the configuration reference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Knob {
    /// The TOML table, such as `rocksdb`.
    pub section: &'static str,
    /// The key in that table.
    pub name: &'static str,
    /// The default as a TOML value.
    pub default: String,
    /// What it does and when to change it.
    pub description: &'static str,
}

/// A TOML string.
fn quoted(value: impl fmt::Display) -> String {
    format!("\"{value}\"")
}
