//! Maps our configuration to RocksDB options. Choices that are not configurable are explained here.

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, LogLevel,
    Options, SliceTransform, WriteBufferManager,
};
use skerry_base::config::ByteSize;

use super::blobs;
use super::expiry::RawExpiry;
use crate::config::{Compression, RocksConfig};
use crate::engine::{ColumnFamily, TIMESTAMP_BYTES};

/// The write buffers of a column family. Writers wait when all but the one being filled are still being flushed.
const WRITE_BUFFERS_MAX: i32 = 4;
/// The files in level 0 of one column family at which writers are slowed down. This is RocksDB's default.
pub(super) const LEVEL0_SLOWDOWN_FILES: i32 = 20;
/// The bytes awaiting compaction at which writers are slowed down. This is RocksDB's default.
pub(super) const PENDING_COMPACTION_SLOWDOWN_SIZE: ByteSize = ByteSize::gib(64);

/// Table files are passed to the disk in steps of this size while they are written, which smooths the load.
pub(crate) const BYTES_PER_SYNC: u64 = 1 << 20;
/// The same for the write-ahead log. This does not make a write durable.
pub(crate) const WAL_BYTES_PER_SYNC: u64 = 512 << 10;

/// With this many bits per key, a bloom filter avoids 99 % of the disk reads for keys that do not exist.
const BLOOM_FILTER_BITS: f64 = 10.0;

/// Limits for RocksDB's info log (`LOG`): enough for the last few days.
const INFO_LOG_FILE_BYTES: usize = 4 << 20;
const INFO_LOG_FILES: usize = 4;

/// A manifest is rewritten once it exceeds this size.
const MANIFEST_BYTES_MAX: usize = 16 << 20;

/// A memtable's allocation unit. Small because five memtables are mostly idle.
const ARENA_BLOCK_BYTES_MAX: u64 = 256 << 10;

/// Files of family `raw` are compacted at least this often, to drop expired pairs even in ranges without writes.
const RAW_PERIODIC_COMPACTION_SECONDS: u64 = 7 * 24 * 3600;

/// Memory limits shared by all column families.
pub(super) struct SharedMemory {
    pub(super) block_cache: Cache,
    pub(super) write_buffers: WriteBufferManager,
}

impl SharedMemory {
    pub(super) fn new(config: &RocksConfig) -> SharedMemory {
        let allow_stall = false;
        SharedMemory {
            block_cache: Cache::new_lru_cache(config.block_cache_size.as_usize()),
            // The manager never stalls writes. It flushes early near its limit, and each family's own limits slow
            // writers down.
            write_buffers: WriteBufferManager::new_write_buffer_manager(
                config.write_buffers_total_size.as_usize(),
                allow_stall,
            ),
        }
    }
}

/// A memtable with this many range tombstones is flushed. After each new one, the next read sorts all of them again.
const RANGE_TOMBSTONES_MAX: &str = "memtable_max_range_deletions=128";
/// The share of a memtable used for its bloom filter: 30 bits per key with a short value. It is allocated up front and
/// held even while idle.
const MEMTABLE_BLOOM_RATIO: f64 = 0.02;

/// Returns the database-wide options. With `create`, RocksDB creates the database if it is missing.
pub(super) fn database(config: &RocksConfig, shared: &SharedMemory, create: bool) -> Options {
    let mut options = Options::default();
    options.create_if_missing(create);
    options.create_missing_column_families(true);

    options.set_write_buffer_manager(&shared.write_buffers);
    options.set_max_open_files(i32::try_from(config.open_files_max).unwrap_or(i32::MAX));
    options.set_max_background_jobs(i32::try_from(config.background_jobs_max).unwrap_or(i32::MAX));
    options.set_bytes_per_sync(BYTES_PER_SYNC);
    options.set_wal_bytes_per_sync(WAL_BYTES_PER_SYNC);
    options.set_max_total_wal_size(config.wal_total_size_max.bytes());

    // Recover up to the first torn record, since a power loss can tear unsynced writes. A synced WAL that is missing or
    // truncated is an error.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);

    options.set_keep_log_file_num(INFO_LOG_FILES);
    options.set_max_log_file_size(INFO_LOG_FILE_BYTES);
    options.set_log_level(LogLevel::Info);

    // Statistics are exported through `/metrics`, so RocksDB need not keep their history in memory or in its info log.
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options
}

/// Returns the options of a column family that can change while it is open, under their RocksDB names.
pub(super) fn online(config: &RocksConfig, family: ColumnFamily) -> [(&'static str, String); 2] {
    let write_buffer = match family {
        // Locks are short-lived: a put and its delete cancel out in the memtable or the next flush. Both are inserts,
        // which are faster in a memtable that nearly fits in the CPU cache.
        ColumnFamily::Lock => ByteSize(config.write_buffer_size.bytes() / 16),
        // A few hot keys: every batch of every region writes its applied index. A memtable that fits in the CPU cache
        // makes these inserts much faster, and a flush keeps only one version of each key.
        ColumnFamily::Raft => ByteSize(config.write_buffer_size.bytes() / 32),
        _ => config.write_buffer_size,
    };

    // RocksDB measures how full a memtable is by its allocated memory, so it needs at least eight allocation units.
    [
        ("write_buffer_size", write_buffer.bytes()),
        ("arena_block_size", ARENA_BLOCK_BYTES_MAX.min(write_buffer.bytes() / 8)),
    ]
    .map(|(name, value)| (name, value.to_string()))
}

/// Returns the options of one column family. `shared` is `None` for table files that are written for ingestion.
pub(super) fn family(
    config: &RocksConfig,
    family: ColumnFamily,
    shared: Option<&SharedMemory>,
    raw_expiry: Option<&RawExpiry>,
) -> Options {
    let online = online(config, family).map(|(name, value)| format!("{name}={value};")).concat();
    let mut options = Options::default()
        .get_options_from_string(online + RANGE_TOMBSTONES_MAX)
        .expect("RocksDB accepts these option names");

    options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
    options.set_level_zero_slowdown_writes_trigger(LEVEL0_SLOWDOWN_FILES);
    options.set_soft_pending_compaction_bytes_limit(PENDING_COMPACTION_SLOWDOWN_SIZE.as_usize());

    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_target_file_size_base(config.target_file_size.bytes());
    options.set_max_bytes_for_level_base(config.level_base_size.bytes());
    if let Some(size) = config.merge_size_max {
        options.set_max_compaction_bytes(size.bytes());
    }

    options.set_compression_per_level(&config.compression_per_level.map(compression));
    options.set_bottommost_compression_type(compression(config.bottommost_compression));
    options.set_block_based_table_factory(&table(config, family, shared));

    match family {
        // Nearly every lookup is for the versions of a single user key, so the bloom filters ignore the timestamp.
        ColumnFamily::Write => {
            let extractor = SliceTransform::create("skerry.user-key", user_key, Some(has_user_key));
            options.set_prefix_extractor(extractor);
            options.set_memtable_prefix_bloom_ratio(MEMTABLE_BLOOM_RATIO);
        }
        // Every reader and every writer looks for a lock, and hardly ever finds one.
        ColumnFamily::Lock => {
            options.set_memtable_whole_key_filtering(true);
            options.set_memtable_prefix_bloom_ratio(MEMTABLE_BLOOM_RATIO);
        }
        _ => {}
    }

    if let (blobs::FAMILY, Some(shared)) = (family, shared) {
        set_blob_files(&mut options, config, shared);
    }
    if let (ColumnFamily::Raw, Some(expiry)) = (family, raw_expiry) {
        options.set_compaction_filter_factory(expiry.clone());
        options.set_periodic_compaction_seconds(RAW_PERIODIC_COMPACTION_SECONDS);
    }
    options
}

/// Configures blob files. Tables for ingestion do not use them: they hold their values until a compaction moves those.
fn set_blob_files(options: &mut Options, config: &RocksConfig, shared: &SharedMemory) {
    options.set_enable_blob_files(config.enable_blob_files);
    options.set_min_blob_size(blobs::BLOB_BYTES_MIN as u64);
    options.set_blob_file_size(2 * config.write_buffer_size.bytes());
    options.set_blob_compression_type(compression(config.bottommost_compression));
    options.set_blob_cache(&shared.block_cache);
    // Blob garbage collection does nothing until `RocksEngine::gc_blobs` raises the cutoff.
    options.set_enable_blob_gc(true);
    options.set_blob_gc_age_cutoff(0.0);
}

/// Options of [`blobs::SIZES_FAMILY`]. Each entry is an uncompressed block, so that the size of a range is exact.
pub(super) fn blob_sizes(config: &RocksConfig, shared: &SharedMemory) -> Options {
    let config = RocksConfig {
        block_size: ByteSize((blobs::BLOB_BYTES_MIN / blobs::SCALE) as u64),
        compression_per_level: config.compression_per_level.map(|_| Compression::None),
        bottommost_compression: Compression::None,
        // Keep the memtable small, because every size estimate scans it.
        write_buffer_size: ByteSize::kib(512),
        level_base_size: ByteSize::mib(4),
        ..config.clone()
    };
    family(&config, ColumnFamily::Raw, Some(shared), None)
}

/// Whether a key of family `write` is long enough for [`user_key`].
fn has_user_key(key: &[u8]) -> bool {
    key.len() > TIMESTAMP_BYTES
}

/// Strips the timestamp from a key of family `write`. That family's bloom filters use this prefix.
fn user_key(key: &[u8]) -> &[u8] {
    &key[..key.len() - TIMESTAMP_BYTES]
}

/// Returns the block, index and filter options for a family's table files.
fn table(
    config: &RocksConfig,
    family: ColumnFamily,
    shared: Option<&SharedMemory>,
) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    // Family `write` filters by prefix, so it need not add every version as well.
    table.set_whole_key_filtering(family != ColumnFamily::Write);
    table.set_block_size(config.block_size.as_usize());
    let is_block_based = false;
    table.set_bloom_filter(BLOOM_FILTER_BITS, is_block_based);

    // Partition the indexes and filters of the large families, so that a cache miss loads only 4 KiB of them.
    if !matches!(family, ColumnFamily::Lock | ColumnFamily::Raft) {
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_partition_filters(true);
    }

    match shared {
        Some(shared) => {
            table.set_block_cache(&shared.block_cache);
            // Indexes and filters count against the cache. Otherwise, every open file would add memory that no setting
            // bounds. Nearly every read needs those of level 0, so they are pinned.
            table.set_cache_index_and_filter_blocks(true);
            table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        }
        None => table.disable_cache(),
    }
    table
}

fn compression(compression: Compression) -> DBCompressionType {
    match compression {
        Compression::None => DBCompressionType::None,
        Compression::Lz4 => DBCompressionType::Lz4,
        Compression::Zstd => DBCompressionType::Zstd,
    }
}
