//! Tests split checks on regions of tens of megabytes in RocksDB, with keys that are hard to bisect.

use std::ops::Range;
use std::sync::atomic::Ordering;

use proptest::prelude::*;
use skerry_base::config::ByteSize;
use skerry_base::time::splitmix64;
use tempfile::TempDir;

use super::*;
use crate::config::{RawBoundaries, RocksConfig};
use crate::engine::keys::{DataSpace, data_key};
use crate::engine::memory::{MemoryEngine, VALUE_BYTES_READ};
use crate::engine::rocks::RocksEngine;
use crate::engine::{Durability, WriteBatch};

const MIB: u64 = 1 << 20;
const FAMILY: ColumnFamily = ColumnFamily::Default;

/// Maps a number to a key.
type Name = fn(u64) -> Vec<u8>;

/// A store with one region, which has all keys.
struct Case {
    engine: Box<dyn Engine>,
    /// The engine's directory, if it is RocksDB.
    _directory: Option<TempDir>,
    config: RaftConfig,
    counters: StoreCounters,
    region: metapb::Region,
}

impl Case {
    fn on(engine: Box<dyn Engine>, directory: Option<TempDir>) -> Case {
        let config = RaftConfig {
            region_size_max: ByteSize::mib(24),
            split_size: ByteSize::mib(16),
            ..RaftConfig::default()
        };
        let counters = StoreCounters::default();
        let region = metapb::Region::default();
        Case { engine, _directory: directory, config, counters, region }
    }

    /// One case per engine, populated by `fill`. For RocksDB, `after` then creates table files.
    fn each(fill: impl Fn(&dyn Engine), after: impl Fn(&RocksEngine)) -> [Case; 2] {
        let memory = MemoryEngine::new();
        fill(&memory);
        [rocks(&RocksConfig::small(), fill, after), Case::on(Box::new(memory), None)]
    }

    fn check(&self) -> SplitCheck<'_> {
        let Case { engine, config, counters, region, .. } = self;
        SplitCheck {
            engine: engine.as_ref(),
            config,
            counters,
            policies: Default::default(),
            region,
        }
    }

    /// Runs a split check with no previous estimate.
    fn run(&self) -> (Vec<Bytes>, SizeEstimate) {
        self.check().run(SizeEstimate::default()).expect("split check")
    }

    fn scans(&self) -> u64 {
        self.counters.region_scans.load(Ordering::Relaxed)
    }

    /// How many checks used samples.
    fn samples(&self) -> u64 {
        self.counters.region_samples.load(Ordering::Relaxed)
    }

    /// Returns the exact size of each part between the split keys.
    fn parts(&self, family: ColumnFamily, keys: &[Bytes]) -> Vec<DataAmount> {
        let view = self.engine.view();
        let starts = std::iter::once(Bytes::new()).chain(keys.iter().cloned());
        let ends = keys.iter().cloned().chain(std::iter::once(Bytes::new()));
        let part = |(start, end): (Bytes, Bytes)| {
            let range = DataSpace::Main.range(&start, &end);
            let family_range = FamilyRange { family, range };
            SizeDistribution::from_scan(view.as_ref(), &family_range).expect("scan").total
        };
        starts.zip(ends).map(part).collect()
    }
}

fn rocks(config: &RocksConfig, fill: impl Fn(&dyn Engine), after: impl Fn(&RocksEngine)) -> Case {
    let directory = tempfile::tempdir().expect("a directory");
    let engine = RocksEngine::open(directory.path(), config, None).expect("open");
    fill(&engine);
    after(&engine);
    Case::on(Box::new(engine), Some(directory))
}

/// A key with the timestamp of a version.
fn version(user_key: &[u8], timestamp: u64) -> Bytes {
    let key = [&codec::encode_bytes(user_key)[..], &(!timestamp).to_be_bytes()].concat();
    data_key(&key)
}

/// Incompressible bytes.
fn noise(seed: u64, length: usize) -> Vec<u8> {
    let words =
        (0..length as u64 / 8 + 1).flat_map(|word| splitmix64(seed ^ word << 32).to_be_bytes());
    words.take(length).collect()
}

fn write(engine: &dyn Engine, family: ColumnFamily, pairs: impl Iterator<Item = (Bytes, Vec<u8>)>) {
    let mut batch = WriteBatch::new();
    for (key, value) in pairs {
        batch.put(family, key, value);
        if batch.byte_size() > 256 << 10 {
            engine.write(std::mem::take(&mut batch), Durability::Buffered).expect("write");
        }
    }
    engine.write(batch, Durability::Buffered).expect("write");
}

/// Writes a 1 KiB pair at `name(number)` for each number.
fn fill(engine: &dyn Engine, numbers: Range<u64>, name: impl Fn(u64) -> Vec<u8>) {
    write(engine, FAMILY, numbers.map(|number| (version(&name(number), 1), noise(number, 1000))));
}

fn ordered(number: u64) -> Vec<u8> {
    format!("a prefix that is shared by all of the keys of this table {number:012}").into_bytes()
}

/// Uniformly distributed keys.
fn uniform(number: u64) -> Vec<u8> {
    splitmix64(number).to_be_bytes().to_vec()
}

/// Three clusters in the ratio 1:2:5, under different long prefixes.
fn clustered(number: u64) -> Vec<u8> {
    let prefix = [b'a', b'b', b'b', b'z', b'z', b'z', b'z', b'z'][number as usize % 8];
    let mut key = vec![prefix; 70];
    key.extend_from_slice(&[0; 20]);
    key.extend_from_slice(format!("{number:08}").as_bytes());
    key
}

/// Exponentially skewed keys: half in one half of the key space, a quarter in the next quarter, and so on.
fn skewed(number: u64) -> Vec<u8> {
    let places = number.trailing_ones().min(40);
    (splitmix64(number) >> places >> 8).to_be_bytes().to_vec()
}

/// Nearly all under one prefix, whose keys differ in their last bytes.
fn mostly_one_prefix(number: u64) -> Vec<u8> {
    match number % 50 {
        0 => uniform(number),
        _ => [&[0x80; 33][..], &(number as u32).to_be_bytes()].concat(),
    }
}

fn assert_within(part: u64, share: u64, percent: u64, what: &str) {
    let is_near = part.abs_diff(share) * 100 <= share * percent;
    assert!(is_near, "{part} is not within {percent}% of {share}: {what}");
}

fn assert_equal_parts(case: &Case, keys: &[Bytes], weigh: impl Fn(&DataAmount) -> u64, what: &str) {
    let parts: Vec<u64> = case.parts(FAMILY, keys).iter().map(weigh).collect();
    let share = parts.iter().sum::<u64>() / parts.len() as u64;
    for part in parts.iter() {
        assert_within(*part, share, 25, &format!("{what} {parts:?}"));
    }
}

#[test]
fn data_that_is_only_in_memtables_is_counted_and_split() {
    let config = RocksConfig { write_buffer_size: ByteSize::mib(64), ..RocksConfig::default() };
    let case = rocks(&config, |engine| fill(engine, 0..32 << 10, ordered), |_| ());
    let (keys, size) = case.run();
    assert_eq!((case.scans(), case.samples()), (1, 0));
    assert_eq!(size.region_size, case.parts(FAMILY, &[])[0], "counted exactly");
    assert_eq!(keys.len(), 1);
    assert_equal_parts(&case, &keys, |part| part.bytes, "counted");
}

#[test]
fn data_in_memtables_beyond_the_last_table_file_is_counted() {
    let config = RocksConfig { write_buffer_size: ByteSize::mib(64), ..RocksConfig::default() };
    let grow = |engine: &RocksEngine| {
        engine.flush(FAMILY);
        fill(engine, 20 << 10..32 << 10, ordered);
    };
    let case = rocks(&config, |engine| fill(engine, 0..20 << 10, ordered), grow);
    let (keys, size) = case.run();
    assert_eq!((case.scans(), case.samples()), (0, 1));
    assert_within(size.region_size.bytes, case.parts(FAMILY, &[])[0].bytes, 5, "with the buffers");
    assert_equal_parts(&case, &keys, |part| part.bytes, "with the buffers");
}

/// A store in memory whose region is from `start` to `end`, and has this many raw pairs of 1 KiB with one prefix.
fn with_sessions(count: u64, start: &[u8], end: &[u8]) -> Case {
    let mut case = Case::on(Box::new(MemoryEngine::new()), None);
    let pair = |number| (data_key(format!("session/{number:04}").as_bytes()), noise(number, 1000));
    write(&*case.engine, ColumnFamily::Raw, (0..count).map(pair));
    (case.config.split_size, case.config.region_size_max) = (ByteSize(100_000), ByteSize(150_000));
    (case.region.start_key, case.region.end_key) = (start.to_vec().into(), end.to_vec().into());
    case
}

#[test]
fn raw_keys_with_one_prefix_are_split_apart_from_transactional_keys() {
    let above = codec::encode_bytes(b"session/");
    let below = codec::encode_bytes(&[&b"session."[..], &[0xff; 16]].concat());
    assert_eq!(with_sessions(200, b"", b"").run().0, [&above[..]]);
    assert_eq!(with_sessions(200, b"", &above).run().0, [&below[..]]);

    let mut case = with_sessions(400, &below, &above);
    assert_eq!(case.run().0, [""; 0]);
    assert!(boundary::is_indivisible(case.region.bounds(), RawBoundaries::Keep.into()));

    case.config.raw_boundaries = RawBoundaries::Allow;
    let (keys, _) = case.run();
    assert!(keys.len() == 3 && keys.iter().all(|key| key.starts_with(b"session/0")), "{keys:?}");
    for part in case.parts(ColumnFamily::Raw, &keys) {
        assert_within(part.bytes, 100_000, 25, "between raw keys");
    }
}

#[test]
fn a_prefix_that_is_already_split_goes_on_splitting_until_its_boundaries_are_to_be_removed() {
    let mut case = with_sessions(400, b"session/0000", b"session/9");
    assert_eq!(case.run().0.len(), 3);

    case.config.raw_boundaries = RawBoundaries::Remove;
    assert_eq!(case.run().0, [""; 0]);
}

#[test]
fn raw_keys_that_look_like_versions_of_one_key_get_one_region() {
    let start = codec::encode_bytes(b"k");
    let case = with_sessions(0, &start, b"");
    let pairs = (0..400).map(|number| (version(b"k", number), noise(number, 1000)));
    write(&*case.engine, ColumnFamily::Raw, pairs);

    assert_eq!(case.run().0, [codec::encode_bytes(b"k\0")]);
}

#[test]
fn a_small_region_is_halved_at_a_raw_key_only_if_it_has_such_a_boundary() {
    let above = codec::encode_bytes(b"session/");
    let halve = |start: &[u8]| {
        with_sessions(20, start, &above).check().find_middle_key().expect("split check").0
    };
    assert_eq!(halve(b""), [""; 0]);
    assert_eq!(halve(b"session/0000"), ["session/0010"]);
}

#[test]
fn a_size_distribution_has_marks_between_large_pairs_that_follow_many_small_ones() {
    let mut distribution = SizeDistribution::default();
    let bytes = |number: u64| if number < 100_000 { 20 } else { 100_000 };
    for number in 0..100_100 {
        distribution.add(&u64::to_be_bytes(number), DataAmount::from_pair(FAMILY, bytes(number)));
    }
    assert_eq!(distribution.total.bytes, 100_000 * 20 + 100 * 100_000);
    let points = &distribution.points;
    assert!(points.len() <= 1024, "{} points", points.len());
    let gap =
        |pair: &[distribution::SizePoint]| pair[1].size_before.bytes - pair[0].size_before.bytes;
    let widest = points.windows(2).map(gap).max().expect("points");
    assert!(widest <= 130_000, "{widest} bytes without a point");
}

proptest! {
    #[test]
    fn the_midpoint_of_two_keys_lies_between_them(
        shared in prop::collection::vec(any::<u8>(), 0..4),
        low in prop::collection::vec(0..4_u8, 0..20),
        high in prop::collection::vec(0..4_u8, 0..20),
    ) {
        let [one, other] = [low, high].map(|tail| [&shared[..], &tail].concat());
        let low = one.clone().min(other.clone());
        let high = one.max(other);
        if let Some(key) = samples::midpoint(&low, &high) {
            prop_assert!(low < key && key < high, "{low:?} {key:?} {high:?}");
        } else {
            prop_assert!(high.len() > 16 || high.starts_with(&low) || low == high, "{low:?} {high:?}");
        }
    }
}

#[test]
fn a_run_of_zeros_in_a_sample_does_not_multiply_the_live_bytes() {
    let value = |number| if number < 100 { vec![0; 10 << 10] } else { noise(number, 10 << 10) };
    let pairs = || (0..2_500_u64).map(|number| (data_key(&number.to_be_bytes()), value(number)));
    let mut config = RocksConfig::default();
    config.compression_per_level.fill(crate::config::Compression::Lz4);
    let case =
        rocks(&config, |engine| write(engine, FAMILY, pairs()), |engine| engine.flush(FAMILY));
    let bytes = live_bytes(&*case.engine, FAMILY, &KeyRange::new("z", "{")).expect("a read");
    assert!((22 * MIB..28 * MIB).contains(&bytes), "{bytes}");
}

#[test]
fn no_boundary_is_the_encoded_empty_key() {
    let version = [&codec::encode_bytes(b"")[..], &[7; 8]].concat();
    for key in [&[][..], &version] {
        let mut boundaries: Vec<_> =
            candidate_boundaries(&keys::data_key(key), true, RegionPolicies::default()).collect();
        boundaries.dedup();
        assert_eq!(boundaries, [codec::encode_bytes(&[0])]);
    }
}

#[test]
fn no_boundary_lies_among_the_reserved_ranges() {
    let policies = crate::region::policy::tests::POLICIES;
    let after = keys::data_key(&[&[0xff; 9][..], b"rsw"].concat());
    assert_eq!(candidate_boundaries(&after, true, policies).count(), 2);
}

#[test]
fn samples_of_large_values_are_limited_by_bytes() {
    let case = Case::on(Box::new(MemoryEngine::new()), None);
    // All versions share one allocation.
    let value = Bytes::from(vec![0; 4 << 20]);
    let mut batch = WriteBatch::new();
    for timestamp in 0..512 {
        batch.put(FAMILY, version(b"k", timestamp), value.clone());
    }
    case.engine.write(batch, Durability::Synced).expect("write");

    VALUE_BYTES_READ.set(0);
    let (_, size) = case.run();
    let read = VALUE_BYTES_READ.get();
    assert!((1..=256 * MIB).contains(&read), "{read} bytes read");
    assert_within(size.region_size.bytes, 2048 * MIB, 5, "its size");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_large_region_is_cut_into_equal_parts_and_not_read_for_it() {
        let names: [(&str, Name); 5] = [
            ("ordered", ordered),
            ("uniform", uniform),
            ("clustered", clustered),
            ("skewed", skewed),
            ("mostly one prefix", mostly_one_prefix),
        ];

        for (shape, name) in names {
            let filled = |engine: &dyn Engine| fill(engine, 0..52 << 10, name);
            for case in Case::each(filled, |engine| engine.flush(FAMILY)) {
                let (keys, size) = case.run();
                let whole = case.parts(FAMILY, &[])[0];

                assert_eq!(keys.len(), 2, "52 MiB make three parts: {shape}");
                assert_equal_parts(&case, &keys, |part| part.bytes, shape);
                assert_within(size.region_size.bytes, whole.bytes, 5, shape);
                assert_within(size.region_size.keys, whole.keys, 5, shape);
                assert_eq!((case.scans(), case.samples()), (0, 1), "{shape}");
                assert!(size.is_upper_bound);
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_region_a_little_below_the_limit_is_left_as_it_is_without_being_read() {
        let filled = |engine: &dyn Engine| fill(engine, 0..22 << 10, uniform);
        for case in Case::each(filled, |engine| engine.flush(FAMILY)) {
            let (keys, size) = case.run();

            assert_eq!((keys.len(), case.scans()), (0, 0));
            // Nothing is sampled here, and the engine's range sizes are less accurate during compaction.
            assert_within(size.region_size.bytes, case.parts(FAMILY, &[])[0].bytes, 10, "its size");

            // A measured region that has not grown is not measured again, whatever size the engine reports.
            let other = Case {
                config: RaftConfig { region_size_max: ByteSize::mib(23), ..case.config },
                ..case
            };
            assert_eq!(other.check().run(size).expect("split check"), (Vec::new(), size));
        }
    }

    #[test]
    #[ignore = "slow"]
    fn versions_that_were_overwritten_and_not_merged_away_yet_do_not_make_a_region_large() {
        let config = RocksConfig { write_buffer_size: ByteSize::mib(64), ..RocksConfig::default() };
        let again = |engine: &RocksEngine| {
            engine.flush(FAMILY);
            for _ in 0..2 {
                fill(engine, 0..20 << 10, uniform);
                engine.flush(FAMILY);
            }
        };

        let case = rocks(&config, |engine| fill(engine, 0..20 << 10, uniform), again);
        let whole = case.check().family_ranges().next().expect("the first range").range;
        assert!(case.engine.table_size(FAMILY, &whole).expect("a size") > 55 * MIB);

        let (keys, size) = case.run();
        assert_eq!((keys.len(), case.scans()), (0, 0), "20 MiB of 24: {size:?}");
        assert_within(size.region_size.bytes, case.parts(FAMILY, &[])[0].bytes, 15, "its size");
    }

    #[test]
    #[ignore = "slow"]
    fn what_was_removed_and_compressed_does_not_count_as_it_lies_in_the_files() {
        let config = RocksConfig { write_buffer_size: ByteSize::mib(64), ..RocksConfig::default() };
        let filled = |engine: &dyn Engine| {
            let value = |number: u64| [noise(number, 500), vec![b'v'; 500]].concat();
            let pairs = (0..100 << 10).map(|number| (version(&ordered(number), 1), value(number)));
            write(engine, FAMILY, pairs);
        };

        let remove = |engine: &RocksEngine| {
            engine.compact_fully(FAMILY);
            let mut batch = WriteBatch::new();
            let ends = [0, 50 << 10].map(|number| version(&ordered(number), 1));
            batch.delete_range(FAMILY, KeyRange::new(ends[0].clone(), ends[1].clone()));
            engine.write(batch, Durability::Buffered).expect("write");
        };

        let case = rocks(&config, filled, remove);

        let (keys, size) = case.run();
        assert_eq!((keys.len(), case.scans()), (2, 0));
        assert_within(size.region_size.bytes, case.parts(FAMILY, &[])[0].bytes, 10, "its size");
        assert_equal_parts(&case, &keys, |part| part.bytes, "what is left");
    }

    #[test]
    #[ignore = "slow"]
    fn half_of_a_large_region_is_found_without_reading_it() {
        let filled = |engine: &dyn Engine| fill(engine, 0..20 << 10, clustered);
        for case in Case::each(filled, |engine| engine.flush(FAMILY)) {
            let (keys, _) = case.check().find_middle_key().expect("split check");
            assert_eq!((keys.len(), case.scans()), (1, 0));
            assert_equal_parts(&case, &keys, |part| part.bytes, "halves");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_large_region_with_too_many_records_is_cut_by_their_number() {
        const WRITE: ColumnFamily = ColumnFamily::Write;
        let filled = |engine: &dyn Engine| {
            let pairs =
                (0..100_000).map(|number| (version(&ordered(number), 1), noise(number, 200)));
            write(engine, WRITE, pairs);
        };

        for mut case in Case::each(filled, |engine| engine.flush(WRITE)) {
            case.config.region_size_max = ByteSize::gib(1);
            (case.config.region_keys_max, case.config.split_keys) = (60_000, 25_000);

            let (keys, size) = case.run();
            assert_within(size.region_size.commit_records, 100_000, 5, "records");
            assert!((2..=3).contains(&keys.len()), "{} keys", keys.len());
            let share = 100_000 / (keys.len() as u64 + 1);
            for part in case.parts(WRITE, &keys) {
                assert_within(part.commit_records, share, 25, "records of a part");
            }
            assert_eq!(case.scans(), 0);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn blobs_among_small_values_count_where_they_are() {
        let mixed = |engine: &dyn Engine| {
            fill(engine, 0..17_000, ordered);
            let large = |number| (version(&ordered(number), 2), noise(number, 64 << 10));
            write(engine, FAMILY, (3_000..3_600).map(large));
        };

        let case =
            rocks(&RocksConfig { enable_blob_files: true, ..RocksConfig::small() }, mixed, |_| ());

        let (keys, size) = case.run();
        assert!((50..61).contains(&(size.region_size.bytes / MIB)), "{size:?}");

        let parts = case.parts(FAMILY, &keys);
        assert!(
            parts.len() == 3 && parts.iter().all(|part| (15..22).contains(&(part.bytes / MIB))),
            "{parts:?}"
        );
        assert_eq!((case.scans(), case.samples()), (0, 1));
    }
}
