//! Tests the defaults and the limits.

use proptest::prelude::*;
use serde::{Serialize, de};
use skerry_base::config::{ByteSize, Section};

use super::*;

#[test]
fn sizes_print_in_the_largest_unit_that_fits_whole() {
    let printed =
        [0, 1, 1023, 1024, 1536, 64 << 20, 3 << 40].map(|size| ByteSize(size).to_string());
    assert_eq!(printed, ["0B", "1B", "1023B", "1KiB", "1536B", "64MiB", "3TiB"]);
}

#[test]
fn sizes_that_could_mean_two_things_are_refused() {
    for text in ["", "64", "64MB", "64M", "1.5GiB", "-1KiB", "MiB", "64 mib", "99999999TiB"] {
        let refused = text.parse::<ByteSize>().expect_err(text).to_string();
        assert!(refused.contains("is not a size"), "{refused}");
    }
    assert_eq!("64 MiB".parse(), Ok(ByteSize::mib(64)));
    assert_eq!("0".parse(), Ok(ByteSize(0)));
}

proptest! {
    #[test]
    fn a_size_survives_printing_and_reading(size in any::<u64>()) {
        prop_assert_eq!(ByteSize(size).to_string().parse(), Ok(ByteSize(size)));
    }
}

#[test]
fn defaults_and_the_small_form_are_allowed_and_fit_a_laptop() {
    RocksConfig::default().validate().expect("default");
    RocksConfig::small().validate().expect("small");
    RaftEngineConfig::default().validate().expect("raft-engine");
    let rocks = RocksConfig::default();
    let memory = rocks.block_cache_size.bytes() + rocks.write_buffers_total_size.bytes();
    assert!(memory <= ByteSize::mib(256).bytes(), "{memory}");
}

#[test]
fn a_file_overrides_what_it_names_and_unknown_keys_are_refused() {
    let read: RocksConfig =
        toml::from_str("block-cache-size = \"1GiB\"\nbottommost-compression = \"zstd\"")
            .expect("two known keys");
    assert_eq!(read.block_cache_size, ByteSize::gib(1));
    assert_eq!(read.bottommost_compression, Compression::Zstd);
    assert_eq!(read.write_buffer_size, RocksConfig::default().write_buffer_size);
    let refused = toml::from_str::<RocksConfig>("block-cash-size = \"1GiB\"").expect_err("typo");
    assert!(refused.to_string().contains("block-cash-size"), "{refused}");
    let refused = toml::from_str::<RaftEngineConfig>("purge-threshold = \"9MB\"").expect_err("MB");
    assert!(refused.to_string().contains("is not a size"), "{refused}");
}

#[test]
fn a_value_out_of_range_is_refused_with_its_key_and_the_range() {
    let config = RocksConfig { background_jobs_max: 1, ..RocksConfig::default() };
    assert_eq!(
        config.validate().expect_err("one thread cannot flush and compact").to_string(),
        "configuration: rocksdb.background-jobs-max is 1; it must be from 2 to 64"
    );
    let config =
        RaftEngineConfig { purge_threshold: ByteSize::mib(33), ..RaftEngineConfig::default() };
    assert_eq!(
        config.validate().expect_err("less than two files").to_string(),
        "configuration: raft-engine.purge-threshold is 33MiB; it must be from 64MiB (twice target-file-size) to 1TiB"
    );
}

#[test]
fn all_that_is_wrong_is_said_at_once_with_its_reason() {
    let config = RaftConfig {
        tick_ms: 1,
        split_size: ByteSize::mib(96),
        region_size_max: ByteSize::mib(10),
        ..RaftConfig::default()
    };
    let expected = [
        "raftstore.tick-interval is 1ms; it must be from 10ms to 10s",
        "raftstore.region-size-max is 10MiB; it must be from 96MiB (the value of split-size) to 64GiB",
    ];
    assert_eq!(config.problems(), expected);
    let refused = config.validate().expect_err("two values are wrong").to_string();
    assert_eq!(refused, format!("configuration: {}", expected.join("; ")));
}

#[test]
fn a_limit_that_is_itself_wrong_is_the_only_problem() {
    let config = RaftConfig { split_size: ByteSize::gib(100), ..RaftConfig::default() };
    assert_eq!(config.problems().len(), 1, "{:?}", config.problems());
    let config = RaftEngineConfig { target_file_size: ByteSize(u64::MAX), ..Default::default() };
    assert_eq!(config.problems().len(), 1, "{:?}", config.problems());
}

/// Returns a section's numeric keys that have no upper limit, and those that allow 0.
fn unlimited<C>(section: &Section, problems: fn(&C) -> Vec<String>) -> [Vec<String>; 2]
where
    C: Default + Serialize + de::DeserializeOwned,
{
    let defaults = toml::Table::try_from(C::default()).expect("the defaults are TOML");
    let is_number = |value: &toml::Value| match value {
        toml::Value::String(text) => text.parse::<ByteSize>().is_ok(),
        value => value.is_integer(),
    };
    let most = |value: &toml::Value| {
        if value.is_integer() {
            toml::Value::Integer(i64::MAX)
        } else {
            toml::Value::String("16777215TiB".to_string())
        }
    };
    let is_refused = |name: &str, value: toml::Value| {
        let mut table = defaults.clone();
        table.insert(name.to_string(), value);
        let Ok(config) = table.try_into::<C>() else { return true };
        let setting = section.settings.iter().find(|setting| setting.wire_name == name);
        let key = setting.expect("every field is declared").key();
        problems(&config).iter().any(|said| said.starts_with(&format!("{key} is ")))
    };
    let numbers: Vec<_> = defaults.iter().filter(|(_, value)| is_number(value)).collect();
    let names = |value: &dyn Fn(&toml::Value) -> toml::Value| -> Vec<String> {
        let allowed = numbers.iter().filter(|(name, was)| !is_refused(name, value(was)));
        let mut names: Vec<String> = allowed.map(|(name, _)| name.to_string()).collect();
        names.sort_unstable();
        names
    };
    [names(&most), names(&|_| toml::Value::Integer(0))]
}

/// An interval of zero ticks would divide by zero, and an unbounded limit limits nothing.
#[test]
fn every_number_has_limits_and_is_0_only_where_that_means_something() {
    let nothing: [Vec<String>; 2] = Default::default();
    let [most, zero] = unlimited(&RocksConfig::reference(), RocksConfig::problems);
    assert_eq!(most, nothing[0]);
    assert_eq!(zero, ["bloom-filter-bits", "bytes-per-sync", "wal-bytes-per-sync"]);
    let [most, zero] = unlimited(&RaftEngineConfig::reference(), RaftEngineConfig::problems);
    assert_eq!(most, nothing[0]);
    assert_eq!(zero, ["batch-compression-threshold"]);
    let [most, zero] = unlimited(&RaftConfig::reference(), RaftConfig::problems);
    // These only control how much existing data is batched, cached or waited for.
    let free =
        ["apply-size-max", "entry-cache-size", "measure-bytes-per-second", "split-check-size"];
    assert_eq!(most, free);
    let off = [
        "apply-workers",
        "entry-caches-size-max",
        "hang-ticks-max",
        "hibernate-after-ticks",
        "snapshot-bytes-per-second",
        "workers",
    ];
    let mut expected = [&free[..], &off].concat();
    expected.sort_unstable();
    assert_eq!(zero, expected);
}
