//! Checks that settings reach RocksDB, by reading the options it records.

use skerry_base::config::ByteSize;

use super::*;
use crate::config::Compression;

/// A configuration with distinctive values.
fn unusual() -> RocksConfig {
    RocksConfig {
        write_buffer_size: ByteSize(1_000_003),
        open_files_max: 333,
        background_jobs_max: 5,
        compression_per_level: [Compression::Zstd; 7],
        bottommost_compression: Compression::None,
        block_size: ByteSize(5_003),
        target_file_size: ByteSize(2_000_003),
        level_base_size: ByteSize(9_000_011),
        wal_total_size_max: ByteSize(10_000_019),
        merge_size_max: Some(ByteSize(30_000_001)),
        ..RocksConfig::small()
    }
}

#[test]
fn every_setting_of_files_buffers_and_limits_reaches_rocksdb() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let config = unusual();
    config.validate().expect("unusual, but allowed");

    let shared = options::SharedMemory::new(&config);
    let families = [ColumnFamily::Default, ColumnFamily::Raw].map(|family| {
        let options = options::family(&config, family, Some(&shared), None);
        ColumnFamilyDescriptor::new(family.name(), options)
    });
    let options = options::database(&config, &shared, true);
    drop(DB::open_cf_descriptors(&options, directory.path(), families).expect("open"));

    let written = files(directory.path(), "").into_iter().rfind(|path| {
        path.file_name().expect("a file has a name").to_string_lossy().starts_with("OPTIONS-")
    });
    let written = fs::read_to_string(written.expect("RocksDB writes them down")).expect("read");
    let lines: BTreeSet<&str> = written.lines().map(str::trim).collect();

    for expected in [
        "write_buffer_size=1000003",
        "max_write_buffer_number=4",
        "max_open_files=333",
        "memtable_max_range_deletions=128",
        "partition_filters=true",
        "max_background_jobs=5",
        "bottommost_compression=kNoCompression",
        "block_size=5003",
        "target_file_size_base=2000003",
        "max_bytes_for_level_base=9000011",
        "level0_slowdown_writes_trigger=20",
        "level0_stop_writes_trigger=36",
        "soft_pending_compaction_bytes_limit=68719476736",
        "hard_pending_compaction_bytes_limit=274877906944",
        "bytes_per_sync=1048576",
        "wal_bytes_per_sync=524288",
        "max_total_wal_size=10000019",
        "max_compaction_bytes=30000001",
    ] {
        assert!(lines.contains(expected), "{expected} in {written}");
    }
    assert!(written.contains("compression_per_level=kZSTD"), "{written}");
    assert!(written.contains("filter_policy=bloomfilter"), "{written}");
}
