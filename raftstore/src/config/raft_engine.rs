//! `[raft-engine]`: the storage of log entries and raft states.

use skerry_base::config::{ByteSize, SectionValidator};

use crate::Result;

skerry_base::section! {
    /// The raft log of a store.
    pub struct RaftEngineConfig in "raft-engine" {
        /// Keep the raft log in raft-engine. `false` keeps it in a RocksDB of its own.
        advanced enable: bool = true,
        /// Size of the log files at which old ones are cleared; regions that hold them back are compacted. At least
        /// twice `target-file-size`.
        advanced purge_threshold: ByteSize = ByteSize::mib(512),
        /// Size at which a new log file is started.
        advanced target_file_size: ByteSize = ByteSize::mib(32),
        /// Threads that read the log when the store starts.
        advanced recovery_threads: u32 = 2,
        /// Batches of log entries above this size are compressed with lz4. 0 turns it off, which saves processor time.
        /// Set it to 8 KiB if the disk is the limit.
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
}
