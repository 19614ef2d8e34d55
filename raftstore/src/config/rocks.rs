//! `[rocksdb]`: the data engine.

use std::fmt;

use serde::{Deserialize, Serialize};
use skerry_base::config::{ByteSize, Check, Knob};

use super::quoted;
use crate::Result;

/// How blocks of table files are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// Uncompressed.
    None,
    /// Fast, saves half of ordinary text.
    Lz4,
    /// Slower, saves more.
    Zstd,
}

impl fmt::Display for Compression {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Compression::None => "none",
            Compression::Lz4 => "lz4",
            Compression::Zstd => "zstd",
        })
    }
}

/// Levels of a RocksDB tree; [`RocksConfig::compression_per_level`] has one entry for each.
pub const LEVELS: usize = 7;

/// `[rocksdb]`: the data engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct RocksConfig {
    /// Uncompressed blocks of table files in memory, over all families.
    pub block_cache_size: ByteSize,
    /// Memory of one family's writes before they become a table file; `lock` and `raft` take less.
    pub write_buffer_size: ByteSize,
    /// Full and filling write buffers of one family; at the limit, writers wait.
    pub write_buffers_max: u32,
    /// All write buffers of all families together.
    pub write_buffers_total_size: ByteSize,
    /// Table files held open.
    pub open_files_max: u32,
    /// Threads for flush and compaction.
    pub background_jobs_max: u32,
    /// By distance from the newest: entry 0 is level 0, entry 1 the first level below it in use,
    /// and so on.
    pub compression_per_level: [Compression; LEVELS],
    /// Compression of the last level, which holds most of the data.
    pub bottommost_compression: Compression,
    /// Unit of reading, compression and caching.
    pub block_size: ByteSize,
    /// Bits of Bloom filter for every key; 0 for none.
    pub bloom_filter_bits: u32,
    /// Size at which compaction begins a new table file.
    pub target_file_size: ByteSize,
    /// Size of the first level below level 0; each further one is ten times larger.
    pub level_base_size: ByteSize,
    /// Files in level 0 at which writers are slowed down.
    pub level0_slowdown_files: u32,
    /// Files in level 0 at which writers stop.
    pub level0_stop_files: u32,
    /// Compaction debt at which writers are slowed down.
    pub pending_compaction_slowdown_size: ByteSize,
    /// Compaction debt at which writers stop.
    pub pending_compaction_stop_size: ByteSize,
    /// Table files are handed to the disk in steps of this size while they are written.
    pub bytes_per_sync: ByteSize,
    /// The same for the write-ahead log.
    pub wal_bytes_per_sync: ByteSize,
    /// Write-ahead logs in all; beyond it the family that holds the oldest is flushed.
    pub wal_total_size_max: ByteSize,
    /// Whether large transactional values go into blob files.
    pub enable_blob_files: bool,
    /// Largest compaction; one needs as much free space again while it runs. `None` means 25 files. Set only for small
    /// disks, never from the configuration file.
    #[serde(skip)]
    pub merge_size_max: Option<ByteSize>,
}

impl Default for RocksConfig {
    fn default() -> RocksConfig {
        use Compression::{Lz4, None};
        RocksConfig {
            block_cache_size: ByteSize::mib(128),
            write_buffer_size: ByteSize::mib(32),
            write_buffers_max: 4,
            write_buffers_total_size: ByteSize::mib(128),
            open_files_max: 512,
            background_jobs_max: 2,
            compression_per_level: [None, None, Lz4, Lz4, Lz4, Lz4, Lz4],
            bottommost_compression: Lz4,
            block_size: ByteSize::kib(16),
            bloom_filter_bits: 10,
            target_file_size: ByteSize::mib(16),
            level_base_size: ByteSize::mib(128),
            level0_slowdown_files: 20,
            level0_stop_files: 36,
            pending_compaction_slowdown_size: ByteSize::gib(64),
            pending_compaction_stop_size: ByteSize::gib(256),
            bytes_per_sync: ByteSize::mib(1),
            wal_bytes_per_sync: ByteSize::kib(512),
            wal_total_size_max: ByteSize::mib(256),
            enable_blob_files: false,
            merge_size_max: Option::None,
        }
    }
}

impl RocksConfig {
    /// The TOML table.
    pub const SECTION: &'static str = "rocksdb";

    /// For an engine that holds little and is read seldom, such as the scheduler's own.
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
        super::refuse(&self.problems())
    }

    /// Returns one sentence per invalid value.
    pub fn problems(&self) -> Vec<String> {
        let mut check = Check::of(Self::SECTION);
        let tebibyte = ByteSize::gib(1024);
        check.within("block-cache-size", self.block_cache_size, ByteSize::mib(1)..=tebibyte);
        let buffer = ByteSize::kib(256)..=ByteSize::gib(1);
        check.within("write-buffer-size", self.write_buffer_size, buffer);
        check.within("write-buffers-max", self.write_buffers_max, 2..=32);
        let total = self.write_buffer_size..=tebibyte;
        let reason = "the value of write-buffer-size";
        check.at_least("write-buffers-total-size", self.write_buffers_total_size, total, reason);
        check.within("open-files-max", self.open_files_max, 32..=1_000_000);
        check.within("background-jobs-max", self.background_jobs_max, 2..=64);
        check.within("block-size", self.block_size, ByteSize::kib(1)..=ByteSize::mib(1));
        check.within("bloom-filter-bits", self.bloom_filter_bits, 0..=20);
        let file = ByteSize::mib(1)..=ByteSize::gib(1);
        check.within("target-file-size", self.target_file_size, file);
        let level = self.target_file_size..=tebibyte;
        let file = "the value of target-file-size";
        check.at_least("level-base-size", self.level_base_size, level, file);
        check.within("level0-slowdown-files", self.level0_slowdown_files, 4..=1_000);
        let stop = self.level0_slowdown_files..=1_000;
        let slow = "the value of level0-slowdown-files";
        check.at_least("level0-stop-files", self.level0_stop_files, stop, slow);
        let slowdown = self.pending_compaction_slowdown_size;
        let debt = ByteSize::gib(1)..=tebibyte;
        check.within("pending-compaction-slowdown-size", slowdown, debt);
        let stop = self.pending_compaction_stop_size;
        let slow = "the value of pending-compaction-slowdown-size";
        check.at_least("pending-compaction-stop-size", stop, slowdown..=tebibyte, slow);
        let step = ByteSize(0)..=ByteSize::gib(1);
        check.within("bytes-per-sync", self.bytes_per_sync, step.clone());
        check.within("wal-bytes-per-sync", self.wal_bytes_per_sync, step);
        let logs = self.write_buffer_size..=tebibyte;
        check.at_least("wal-total-size-max", self.wal_total_size_max, logs, reason);
        check.problems
    }

    /// One line for every field, in order.
    pub fn reference() -> Vec<Knob> {
        let default = RocksConfig::default();
        let levels: Vec<String> = default.compression_per_level.iter().map(quoted).collect();
        let knob = |name, default, description| Knob {
            section: Self::SECTION,
            name,
            default,
            description,
        };
        vec![
            knob("block-cache-size", quoted(default.block_cache_size), CACHE),
            knob("write-buffer-size", quoted(default.write_buffer_size), BUFFER),
            knob("write-buffers-max", default.write_buffers_max.to_string(), BUFFERS),
            knob("write-buffers-total-size", quoted(default.write_buffers_total_size), TOTAL),
            knob("open-files-max", default.open_files_max.to_string(), OPEN_FILES),
            knob("background-jobs-max", default.background_jobs_max.to_string(), JOBS),
            knob("compression-per-level", format!("[{}]", levels.join(", ")), LEVEL_COMPRESSION),
            knob("bottommost-compression", quoted(default.bottommost_compression), BOTTOMMOST),
            knob("block-size", quoted(default.block_size), BLOCK),
            knob("bloom-filter-bits", default.bloom_filter_bits.to_string(), BLOOM),
            knob("target-file-size", quoted(default.target_file_size), TARGET),
            knob("level-base-size", quoted(default.level_base_size), BASE),
            knob("level0-slowdown-files", default.level0_slowdown_files.to_string(), SLOWDOWN),
            knob("level0-stop-files", default.level0_stop_files.to_string(), STOP),
            knob(
                "pending-compaction-slowdown-size",
                quoted(default.pending_compaction_slowdown_size),
                DEBT_SLOWDOWN,
            ),
            knob(
                "pending-compaction-stop-size",
                quoted(default.pending_compaction_stop_size),
                DEBT_STOP,
            ),
            knob("bytes-per-sync", quoted(default.bytes_per_sync), FILE_STEP),
            knob("wal-bytes-per-sync", quoted(default.wal_bytes_per_sync), WAL_STEP),
            knob("wal-total-size-max", quoted(default.wal_total_size_max), WAL_TOTAL),
            knob("enable-blob-files", default.enable_blob_files.to_string(), BLOBS),
        ]
    }
}

const CACHE: &str = "Memory for blocks read from table files, shared by all column families. It \
    grows with use. The first thing to raise when there is memory to spare.";
const BUFFER: &str = "Memory for the newest writes of one column family (`default`, `write` and \
    `raw`; `lock` takes a sixteenth, `raft` a thirty-second). When it is full it becomes a table file.";
const BUFFERS: &str = "How many write buffers a column family may have, the one being filled \
    included. Writers wait when all others are still being written out.";
const TOTAL: &str = "Memory for all write buffers of all column families. Near it the largest is \
    written out early. At least `write-buffer-size`.";
const OPEN_FILES: &str = "Table files kept open. The server lowers it when the limit of the \
    operating system leaves less.";
const JOBS: &str = "Threads for flushes and compactions.";
const LEVEL_COMPRESSION: &str = "Compression by level: `none`, `lz4` or `zstd`. The first entry \
    is for level 0, the second for the first level below it that is in use.";
const BOTTOMMOST: &str = "Compression of the last level, where most of the data lies. `zstd` \
    saves disk for more processor time.";
const BLOCK: &str = "Unit in which table files are read, compressed and cached.";
const BLOOM: &str = "Bits of Bloom filter for each key, in `write` for all its versions together; \
    they save disk reads for keys that are not there. 0 turns the filters off.";
const TARGET: &str = "Size at which compaction starts a new table file.";
const BASE: &str =
    "Size of the first level below level 0. Each level is ten times the one above it.";
const SLOWDOWN: &str = "Files in level 0 of one column family at which writers are slowed down.";
const STOP: &str = "Files in level 0 of one column family at which writers wait. At least `level0-slowdown-files`.";
const DEBT_SLOWDOWN: &str = "Bytes awaiting compaction at which writers are slowed down.";
const DEBT_STOP: &str =
    "Bytes awaiting compaction at which writers wait. At least `pending-compaction-slowdown-size`.";
const FILE_STEP: &str = "Table files are passed to the disk in steps of this size while they are \
    written, which smooths the load. 0 leaves it to the operating system.";
const BLOBS: &str = "Keeps transactional values of 32 KiB or more out of compactions. See \
    [large values](../operate/sizing.md#large-values).";
const WAL_STEP: &str = "The same for the write-ahead log. It does not make a write durable.";
const WAL_TOTAL: &str = "Size of all write-ahead logs, which bounds how much a restart has to replay. At least \
    `write-buffer-size`.";
