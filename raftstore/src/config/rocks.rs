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
const LEVELS: usize = 7;

skerry_base::section! {
    /// The data engine of a store.
    pub struct RocksConfig in "rocksdb" {
        /// Memory for blocks read from table files, shared by all column families. It grows with use. The first thing
        /// to raise when there is memory to spare.
        stable block_cache_size: ByteSize = ByteSize::mib(128),
        /// Memory for the newest writes of one column family (`default`, `write` and `raw`; `lock` takes a sixteenth,
        /// `raft` a thirty-second). When it is full it becomes a table file. All write buffers together get four times
        /// this size, and the write-ahead logs eight times.
        advanced write_buffer_size: ByteSize = ByteSize::mib(32),
        /// Compression of the last level, which holds most of the data. `zstd` saves disk space but uses more CPU time.
        advanced bottommost_compression: Compression = Compression::Lz4,
        /// Keeps transactional values of 32 KiB or more out of compactions. See [large
        /// values](../operate/sizing.md#large-values).
        advanced enable_blob_files: bool = false,
    }
    without keys {
        /// Memory for all write buffers of all column families. Near this limit, the largest buffer is flushed early.
        write_buffers_total_size: ByteSize = ByteSize::mib(128),
        /// Size of all write-ahead logs, which bounds how much a restart has to replay.
        wal_total_size_max: ByteSize = ByteSize::mib(256),
        /// Size at which compaction starts a new table file.
        target_file_size: ByteSize = ByteSize::mib(16),
        /// Size of the first level below level 0. Each level is ten times the one above it.
        level_base_size: ByteSize = ByteSize::mib(128),
        /// Maximum number of open table files. It follows from the memory budget and the operating system's limit.
        open_files_max: u32 = 512,
        /// Threads for flushes and compactions. Their number follows from the cores.
        background_jobs_max: u32 = 2,
        /// Compression by level. The data of the first two is soon rewritten, so it is not worth the CPU time.
        compression_per_level: [Compression; LEVELS] = {
            use Compression::{Lz4, None};
            [None, None, Lz4, Lz4, Lz4, Lz4, Lz4]
        },
        /// Unit in which table files are read, compressed and cached.
        block_size: ByteSize = ByteSize::kib(16),
        /// Maximum size of a compaction, which needs that much free space while it runs. `None` means 25 files. Set
        /// only for small disks, never from the configuration file.
        merge_size_max: Option<ByteSize> = None,
    }
}

impl RocksConfig {
    /// Sets the sizes that follow from that of a write buffer. The defaults yield the defaults.
    pub fn derive_values(&mut self) {
        let buffers = |count| ByteSize(self.write_buffer_size.bytes().saturating_mul(count));
        self.write_buffers_total_size = buffers(4);
        self.wal_total_size_max = buffers(8);
        // The base level is as large as level 0 is when its compaction begins.
        self.level_base_size = buffers(4);
        self.target_file_size = ByteSize(self.write_buffer_size.bytes() / 2).max(ByteSize::mib(1));
    }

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
        check.within(
            "block-cache-size",
            self.block_cache_size,
            ByteSize::mib(1)..=ByteSize::gib(1_024),
        );
        check.within(
            "write-buffer-size",
            self.write_buffer_size,
            ByteSize::kib(256)..=ByteSize::gib(1),
        );
        check.problems
    }
}
