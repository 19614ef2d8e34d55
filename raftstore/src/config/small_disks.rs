//! Scales engine settings down for small disks. By default, logs, write buffers and compactions can temporarily use a
//! gigabyte on top of the data. That is too much for a disk of a few gigabytes, so each is limited to a fraction of the
//! disk's capacity. Only the raft log's purge threshold also grows with a large disk.
//!
//! **Invariant.** A disk of [`FULL_SIZE_DISK_BYTES_MIN`] or more reduces no default. Checked by
//! `scaling_changes_nothing_on_a_large_disk_and_stays_valid_on_a_tiny_one`.

use skerry_base::config::ByteSize;

use super::{RaftEngineConfig, RocksConfig};

/// The smallest disk that has space for the defaults.
const FULL_SIZE_DISK_BYTES_MIN: u64 = 4 << 30;

/// Caps `size` at `disk_share` bytes, but does not reduce it below `minimum`, the setting's smallest valid value.
fn at_most(size: ByteSize, disk_share: u64, minimum: ByteSize) -> ByteSize {
    size.min(ByteSize(disk_share).max(minimum))
}

impl RocksConfig {
    /// Scales the settings down for a disk of `capacity` bytes.
    pub fn scaled_for_disk(mut self, capacity: u64) -> RocksConfig {
        self.write_buffer_size =
            at_most(self.write_buffer_size, capacity / 128, ByteSize::kib(256));
        self.target_file_size = at_most(self.target_file_size, capacity / 128, ByteSize::mib(1));

        // The minimums of these settings depend on the two sizes above.
        self.level_base_size = at_most(self.level_base_size, capacity / 32, self.target_file_size);
        self.wal_total_size_max =
            at_most(self.wal_total_size_max, capacity / 16, self.write_buffer_size);
        if capacity < FULL_SIZE_DISK_BYTES_MIN {
            self.merge_size_max = Some(ByteSize(capacity / 32).max(self.target_file_size));
        }
        self
    }
}

impl RaftEngineConfig {
    /// Scales the settings for a disk of `capacity` bytes.
    pub fn scaled_for_disk(mut self, capacity: u64) -> RaftEngineConfig {
        // The later files are purged, the fewer of the entries for an absent follower must be rewritten.
        let large_disk_share = ByteSize(capacity / 256).min(self.purge_threshold_max);
        if large_disk_share > self.purge_threshold {
            self.purge_threshold = large_disk_share;
            self.derive_values();
        }

        self.target_file_size = at_most(self.target_file_size, capacity / 128, ByteSize::kib(64));
        let two_files = ByteSize(2 * self.target_file_size.bytes());
        self.purge_threshold = at_most(self.purge_threshold, capacity / 8, two_files);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scaling_changes_nothing_on_a_large_disk_and_stays_valid_on_a_tiny_one() {
        let rocks = RocksConfig::default();
        let raft_engine = RaftEngineConfig::default();
        assert_eq!(rocks.clone().scaled_for_disk(FULL_SIZE_DISK_BYTES_MIN), rocks);
        assert_eq!(raft_engine.clone().scaled_for_disk(FULL_SIZE_DISK_BYTES_MIN), raft_engine);
        for capacity in [0, 24 << 20, 700 << 20] {
            let rocks = rocks.clone().scaled_for_disk(capacity);
            let log = raft_engine.clone().scaled_for_disk(capacity);
            assert_eq!((rocks.problems(), log.problems()), (Vec::new(), Vec::new()), "{capacity}");
        }
    }

    #[test]
    fn the_purge_threshold_grows_with_the_disk_only_if_it_may() {
        let fixed = RaftEngineConfig::default();
        let growing = RaftEngineConfig { purge_threshold_max: ByteSize::gib(4), ..fixed.clone() };
        let threshold = |config: &RaftEngineConfig, capacity_gib: u64| {
            config.clone().scaled_for_disk(capacity_gib << 30).purge_threshold
        };

        assert_eq!(threshold(&fixed, 512), ByteSize::mib(512));
        assert_eq!(threshold(&growing, 1), ByteSize::mib(128));
        assert_eq!(threshold(&growing, 64), ByteSize::mib(512));
        assert_eq!(threshold(&growing, 512), ByteSize::gib(2));
        assert_eq!(threshold(&growing, 8_192), ByteSize::gib(4));
    }

    #[test]
    fn on_a_small_disk_logs_buffers_and_merges_leave_most_of_it_to_the_data() {
        let capacity = 700 << 20;
        let rocks = RocksConfig::default().scaled_for_disk(capacity);
        let log = RaftEngineConfig::default().scaled_for_disk(capacity);
        let merge = rocks.merge_size_max.expect("a merge takes as much again");
        // At worst, every family flushes a buffer while every compaction and log starts a file.
        let at_once = 4 * rocks.write_buffer_size.bytes()
            + 2 * (rocks.target_file_size.bytes() + log.target_file_size.bytes());
        let logs = rocks.wal_total_size_max.bytes() + log.purge_threshold.bytes();
        let taken = at_once + logs + merge.bytes();
        assert!(taken < capacity / 3, "{taken} bytes: {rocks:?} {log:?}");
        assert!(rocks.level_base_size < RocksConfig::default().level_base_size);
    }
}
