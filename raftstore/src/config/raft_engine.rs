//! The `[raft-engine]` section: settings of the engine that stores log entries and raft states.

use skerry_base::config::{ByteSize, SectionValidator};

skerry_base::section! {
    /// The raft log of a store.
    pub struct RaftEngineConfig in "raft-engine" {
        /// Keep the raft log in raft-engine. `false` keeps it in a RocksDB of its own. Applies only to a new store.
        advanced enable: bool = true,
        /// Total size of the log files at which old files are purged. Entries that an absent replica still needs are
        /// moved to new files if they are cheaper than its snapshot. Each file has a sixteenth of this size. Unless
        /// this is set, it grows to 1/256 of a disk of over 128 GiB, up to 4 GiB.
        advanced purge_threshold: ByteSize = ByteSize::mib(512),
    }
    without keys {
        /// The size to which `purge_threshold` may grow with the disk. The binary raises it unless that key is set.
        purge_threshold_max: ByteSize = ByteSize(0),
        /// Size at which a new log file is started.
        target_file_size: ByteSize = ByteSize::mib(32),
        /// Threads that read the log when the store starts. Their number follows from the cores.
        recovery_threads: u32 = 2,
    }
}

impl RaftEngineConfig {
    /// Sets the size of a file. Only whole files are purged, so there must be many. The defaults yield the defaults.
    pub fn derive_values(&mut self) {
        let share = ByteSize(self.purge_threshold.bytes() / 16);
        self.target_file_size = share.clamp(ByteSize::kib(64), ByteSize::gib(1));
    }

    /// Returns one sentence per invalid value.
    pub fn problems(&self) -> Vec<String> {
        let mut check = SectionValidator::new(Self::SECTION);
        check.within(
            "purge-threshold",
            self.purge_threshold,
            ByteSize::kib(128)..=ByteSize::gib(1_024),
        );
        check.problems
    }
}
