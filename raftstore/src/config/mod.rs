//! Settings for the two engines and for replication: their defaults, limits and reference text.
//!
//! These structs are the sections `[rocksdb]`, `[raft-engine]` and `[raftstore]` of the TOML file. The errors of
//! their `validate` name the key and its allowed values.
//!
//! Defaults suit a laptop: caches and write buffers stay within a quarter of a gigabyte under load
//! and cost next to nothing while idle, because none of them is filled in advance.

use crate::{Error, Result};

mod raft_engine;
mod raftstore;
mod rocks;
mod small_disks;
#[cfg(test)]
mod tests;

pub use raft_engine::RaftEngineConfig;
pub use raftstore::{RaftConfig, RawBoundaries};
pub use rocks::{Compression, RocksConfig};

/// Joins any problems into one error.
fn problems_to_result(problems: &[String]) -> Result<()> {
    if problems.is_empty() { Ok(()) } else { Err(Error::Config(problems.join("; "))) }
}
