//! `[raft-engine]`: the storage of log entries and raft states.

use serde::{Deserialize, Serialize};
use skerry_base::config::{ByteSize, Check, Knob};

use super::quoted;
use crate::Result;

/// `[raft-engine]`: the raft log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct RaftEngineConfig {
    /// Whether the log lives in raft-engine; otherwise in a RocksDB of its own.
    pub enable: bool,
    /// Size of all log files at which old ones are cleared.
    pub purge_threshold: ByteSize,
    /// Size at which a new log file is started.
    pub target_file_size: ByteSize,
    /// Threads that read the log at start.
    pub recovery_threads: u32,
    /// Batches above it are compressed; 0 for none.
    pub batch_compression_threshold: ByteSize,
}

impl Default for RaftEngineConfig {
    fn default() -> RaftEngineConfig {
        RaftEngineConfig {
            enable: true,
            purge_threshold: ByteSize::mib(512),
            target_file_size: ByteSize::mib(32),
            recovery_threads: 2,
            batch_compression_threshold: ByteSize(0),
        }
    }
}

impl RaftEngineConfig {
    /// The TOML table.
    pub const SECTION: &'static str = "raft-engine";

    /// Rejects invalid values. The error names the key and its allowed values.
    pub fn validate(&self) -> Result<()> {
        super::refuse(&self.problems())
    }

    /// Returns one sentence per invalid value.
    pub fn problems(&self) -> Vec<String> {
        let mut check = Check::of(Self::SECTION);
        let file = ByteSize::kib(64)..=ByteSize::gib(4);
        check.within("target-file-size", self.target_file_size, file);
        // Purging needs at least one file besides the one being written.
        let purge = ByteSize(self.target_file_size.bytes().saturating_mul(2))..=ByteSize::gib(1024);
        check.at_least("purge-threshold", self.purge_threshold, purge, "twice target-file-size");
        check.within("recovery-threads", self.recovery_threads, 1..=64);
        let batch = ByteSize(0)..=ByteSize::gib(1);
        check.within("batch-compression-threshold", self.batch_compression_threshold, batch);
        check.problems
    }

    /// One line for every field, in order.
    pub fn reference() -> Vec<Knob> {
        let default = RaftEngineConfig::default();
        let knob = |name, default, description| Knob {
            section: Self::SECTION,
            name,
            default,
            description,
        };
        vec![
            knob("enable", default.enable.to_string(), ENABLE),
            knob("purge-threshold", quoted(default.purge_threshold), PURGE),
            knob("target-file-size", quoted(default.target_file_size), LOG_FILE),
            knob("recovery-threads", default.recovery_threads.to_string(), RECOVERY),
            knob(
                "batch-compression-threshold",
                quoted(default.batch_compression_threshold),
                LOG_COMPRESSION,
            ),
        ]
    }
}

const ENABLE: &str = "Keep the raft log in raft-engine. `false` keeps it in a RocksDB of its own.";
const PURGE: &str = "Size of the log files at which old ones are cleared; regions that hold them \
    back are compacted. At least twice `target-file-size`.";
const LOG_FILE: &str = "Size at which a new log file is started.";
const RECOVERY: &str = "Threads that read the log when the store starts.";
const LOG_COMPRESSION: &str = "Batches of log entries above this size are compressed with lz4. 0 \
    turns it off, which saves processor time. Set it to 8 KiB if the disk is the limit.";
