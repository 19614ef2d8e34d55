//! Tests the defaults and the limits.

use proptest::prelude::*;
use skerry_base::config::ByteSize;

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
    assert_eq!(RaftEngineConfig::default().problems(), [""; 0]);
    let rocks = RocksConfig::default();
    let memory = rocks.block_cache_size.bytes() + rocks.write_buffers_total_size.bytes();
    assert!(memory <= ByteSize::mib(256).bytes(), "{memory}");
}

#[test]
fn a_value_out_of_range_is_refused_with_its_key_and_the_range() {
    let config = RocksConfig { block_cache_size: ByteSize::kib(1), ..RocksConfig::default() };
    assert_eq!(
        config.validate().expect_err("the cache is too small").to_string(),
        "configuration: rocksdb.block-cache-size is 1KiB; it must be from 1MiB to 1TiB"
    );
}

#[test]
fn all_invalid_settings_are_reported_together_with_their_reasons() {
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
fn an_invalid_setting_is_not_reported_again_as_the_limit_of_another() {
    let config = RaftConfig { split_size: ByteSize::gib(100), ..RaftConfig::default() };
    assert_eq!(config.problems().len(), 1, "{:?}", config.problems());
}
