//! The `[raft-engine]` section: settings of the engine that stores log entries and raft states.

use skerry_base::config::{ByteSize, SectionValidator};

use crate::Result;

skerry_base::section! {
    /// The raft log of a store.
    pub struct RaftEngineConfig in "raft-engine" {
        /// Keep the raft log in raft-engine. `false` keeps it in a RocksDB of its own.
        advanced enable: bool = true,
        /// Total size of the log files at which old files are purged. Regions that still have entries in them compact
        /// their logs. At least twice `target-file-size`.
        advanced purge_threshold: ByteSize = ByteSize::mib(512),
        /// Size at which a new log file is started.
        advanced target_file_size: ByteSize = ByteSize::mib(32),
        /// Threads that read the log when the store starts.
        advanced recovery_threads: u32 = 2,
        /// Batches of log entries above this size are compressed with lz4. 0 turns compression off, which saves CPU
        /// time. Set it to 8 KiB if the disk is the bottleneck.
        advanced batch_compression_threshold: ByteSize = ByteSize(0),
    }
}

impl RaftEngineConfig {
    /// Rejects invalid values. The error names the key and its allowed values.
    pub fn validate(&self) -> Result<()> {
        super::problems_to_result(&self.problems())
    }

    /// Returns one sentence per invalid value.
    pub fn problems(&self) -> Vec<String> {
        let mut check = SectionValidator::new(Self::SECTION);
        check.within(
            "target-file-size",
            self.target_file_size,
            ByteSize::kib(64)..=ByteSize::gib(4),
        );

        // Purging needs at least one file besides the one being written.
        let two_files = ByteSize(self.target_file_size.bytes().saturating_mul(2));
        check.at_least(
            "purge-threshold",
            self.purge_threshold,
            two_files..=ByteSize::gib(1024),
            "twice target-file-size",
        );

        check.within("recovery-threads", self.recovery_threads, 1..=64);
        check.within(
            "batch-compression-threshold",
            self.batch_compression_threshold,
            ByteSize(0)..=ByteSize::gib(1),
        );
        check.problems
    }
}
