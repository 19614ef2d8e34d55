//! The `[rocksdb]` section: settings of the data engine.

use serde::{Deserialize, Serialize};
use skerry_base::config::{ByteSize, SectionValidator};

use crate::Result;

/// How blocks of table files are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// Uncompressed.
    None,
    /// Fast, and halves the size of ordinary text.
    Lz4,
    /// Slower than LZ4, but compresses better.
    Zstd,
}

/// The number of levels in RocksDB's LSM tree. [`RocksConfig::compression_per_level`] has one entry for each.
pub const LEVELS: usize = 7;

skerry_base::section! {
    /// The data engine of a store.
    pub struct RocksConfig in "rocksdb" {
        /// Memory for blocks read from table files, shared by all column families. It grows with use. The first thing
        /// to raise when there is memory to spare.
        stable block_cache_size: ByteSize = ByteSize::mib(128),
        /// Memory for the newest writes of one column family (`default`, `write` and `raw`; `lock` takes a sixteenth,
        /// `raft` a thirty-second). When it is full it becomes a table file.
        advanced write_buffer_size: ByteSize = ByteSize::mib(32),
        /// How many write buffers a column family may have, the one being filled included. Writers wait when all others
        /// are still being written out.
        advanced write_buffers_max: u32 = 4,
        /// Memory for all write buffers of all column families. Near this limit, the largest buffer is flushed early.
        /// At least `write-buffer-size`.
        advanced write_buffers_total_size: ByteSize = ByteSize::mib(128),
        /// Maximum number of open table files. The server lowers it if the operating system's limit is too low.
        advanced open_files_max: u32 = 512,
        /// Threads for flushes and compactions.
        advanced background_jobs_max: u32 = 2,
        /// Compression by level: `none`, `lz4` or `zstd`. The first entry is for level 0, the second for the first
        /// level below it that is in use.
        advanced compression_per_level: [Compression; LEVELS] = {
            use Compression::{Lz4, None};
            [None, None, Lz4, Lz4, Lz4, Lz4, Lz4]
        },
        /// Compression of the last level, which holds most of the data. `zstd` saves disk space but uses more CPU time.
        advanced bottommost_compression: Compression = Compression::Lz4,
        /// Unit in which table files are read, compressed and cached.
        advanced block_size: ByteSize = ByteSize::kib(16),
        /// Bloom filter bits per key; in `write`, all versions of a key count as one. The filters avoid disk reads for
        /// keys that do not exist. 0 turns them off.
        advanced bloom_filter_bits: u32 = 10,
        /// Size at which compaction starts a new table file.
        advanced target_file_size: ByteSize = ByteSize::mib(16),
        /// Size of the first level below level 0. Each level is ten times the one above it.
        advanced level_base_size: ByteSize = ByteSize::mib(128),
        /// Files in level 0 of one column family at which writers are slowed down.
        advanced level0_slowdown_files: u32 = 20,
        /// Files in level 0 of one column family at which writers wait. At least `level0-slowdown-files`.
        advanced level0_stop_files: u32 = 36,
        /// Bytes awaiting compaction at which writers are slowed down.
        advanced pending_compaction_slowdown_size: ByteSize = ByteSize::gib(64),
        /// Bytes awaiting compaction at which writers wait. At least `pending-compaction-slowdown-size`.
        advanced pending_compaction_stop_size: ByteSize = ByteSize::gib(256),
        /// Table files are passed to the disk in steps of this size while they are written, which smooths the load. 0
        /// leaves it to the operating system.
        advanced bytes_per_sync: ByteSize = ByteSize::mib(1),
        /// The write-ahead log is passed to the disk in steps of this size. This does not make a write durable.
        advanced wal_bytes_per_sync: ByteSize = ByteSize::kib(512),
        /// Size of all write-ahead logs, which bounds how much a restart has to replay. At least `write-buffer-size`.
        advanced wal_total_size_max: ByteSize = ByteSize::mib(256),
        /// Keeps transactional values of 32 KiB or more out of compactions. See [large
        /// values](../operate/sizing.md#large-values).
        advanced enable_blob_files: bool = false,
    }
    without keys {
        /// Maximum size of a compaction, which needs that much free space while it runs. `None` means 25 files. Set
        /// only for small disks, never from the configuration file.
        merge_size_max: Option<ByteSize> = None,
    }
}

impl RocksConfig {
    /// Returns settings for an engine that holds little data and is rarely read, such as the scheduler's.
    pub fn small() -> RocksConfig {
        RocksConfig {
            block_cache_size: ByteSize::mib(4),
            write_buffer_size: ByteSize::mib(1),
            write_buffers_total_size: ByteSize::mib(4),
            open_files_max: 64,
            target_file_size: ByteSize::mib(4),
            level_base_size: ByteSize::mib(8),
            wal_total_size_max: ByteSize::mib(8),
            ..RocksConfig::default()
        }
    }

    /// Rejects values that RocksDB would refuse, misread or crash on. The error names the key and its allowed values.
    pub fn validate(&self) -> Result<()> {
        super::problems_to_result(&self.problems())
    }

    /// Returns one sentence per invalid value.
    pub fn problems(&self) -> Vec<String> {
        let mut check = SectionValidator::new(Self::SECTION);
        let tebibyte = ByteSize::gib(1024);

        check.within("block-cache-size", self.block_cache_size, ByteSize::mib(1)..=tebibyte);
        check.within(
            "write-buffer-size",
            self.write_buffer_size,
            ByteSize::kib(256)..=ByteSize::gib(1),
        );
        check.within("write-buffers-max", self.write_buffers_max, 2..=32);
        check.at_least(
            "write-buffers-total-size",
            self.write_buffers_total_size,
            self.write_buffer_size..=tebibyte,
            "the value of write-buffer-size",
        );

        check.within("open-files-max", self.open_files_max, 32..=1_000_000);
        check.within("background-jobs-max", self.background_jobs_max, 2..=64);
        check.within("block-size", self.block_size, ByteSize::kib(1)..=ByteSize::mib(1));
        check.within("bloom-filter-bits", self.bloom_filter_bits, 0..=20);
        check.within(
            "target-file-size",
            self.target_file_size,
            ByteSize::mib(1)..=ByteSize::gib(1),
        );
        check.at_least(
            "level-base-size",
            self.level_base_size,
            self.target_file_size..=tebibyte,
            "the value of target-file-size",
        );

        check.within("level0-slowdown-files", self.level0_slowdown_files, 4..=1_000);
        check.at_least(
            "level0-stop-files",
            self.level0_stop_files,
            self.level0_slowdown_files..=1_000,
            "the value of level0-slowdown-files",
        );
        check.within(
            "pending-compaction-slowdown-size",
            self.pending_compaction_slowdown_size,
            ByteSize::gib(1)..=tebibyte,
        );
        check.at_least(
            "pending-compaction-stop-size",
            self.pending_compaction_stop_size,
            self.pending_compaction_slowdown_size..=tebibyte,
            "the value of pending-compaction-slowdown-size",
        );

        check.within("bytes-per-sync", self.bytes_per_sync, ByteSize(0)..=ByteSize::gib(1));
        check.within("wal-bytes-per-sync", self.wal_bytes_per_sync, ByteSize(0)..=ByteSize::gib(1));
        check.at_least(
            "wal-total-size-max",
            self.wal_total_size_max,
            self.write_buffer_size..=tebibyte,
            "the value of write-buffer-size",
        );

        check.problems
    }
}
