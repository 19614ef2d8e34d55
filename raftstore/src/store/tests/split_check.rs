//! Split checks must rarely scan a whole region.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use skerry_base::config::ByteSize;

use super::*;
use crate::engine::memory::VALUE_BYTES_READ;

impl Cluster {
    fn reopen_with_limits(&mut self, split_check: ByteSize, size_max: ByteSize, keys_max: u64) {
        let limits = RaftConfig {
            split_check_size: split_check,
            split_size: ByteSize(size_max.0 / 2),
            region_size_max: size_max,
            split_keys: keys_max / 2,
            region_keys_max: keys_max,
            // As while a store's measurements are behind.
            measure_bytes_per_second: ByteSize(0),
            ..config()
        };
        self.reopen(1, limits);
        self.run(2);
    }

    fn fill(&mut self, keys: std::ops::Range<u64>, value: ByteSize) {
        for number in keys {
            done(self.put(1, &format!("k{number:06}"), &"v".repeat(value.as_usize())));
        }
        self.settle();
    }

    /// Writes a record for each number, all at one timestamp.
    fn commit(&mut self, numbers: std::ops::Range<u64>) {
        for number in numbers {
            let key = [&encode(&record_key(number))[..], &[0xFF; 8]].concat();
            done(self.put_in(1, ColumnFamily::Write, &key, "P"));
        }
        self.settle();
    }

    fn scans(&self) -> u64 {
        self.machines[&1].store.handle().counters().region_scans.load(Ordering::Relaxed)
    }

    fn split_requests(&mut self) -> usize {
        self.machine(1).store.take_split_requests().len()
    }
}

fn record_key(number: u64) -> String {
    format!("k{number:06}")
}

fn encode(key: &str) -> Bytes {
    skerry_proto::codec::encode_bytes(key.as_bytes()).into()
}

#[test]
fn a_growing_region_is_scanned_only_when_it_may_be_too_large() {
    let mut cluster = Cluster::new(1, 1);
    cluster.reopen_with_limits(ByteSize::kib(8), ByteSize::mib(1), 1_000_000);

    cluster.fill(0..100, ByteSize::kib(1));
    assert_eq!(cluster.scans(), 0, "twelve looks at less than an eighth of the limit");

    cluster.fill(100..1_000, ByteSize::kib(1));
    assert_eq!(
        cluster.scans(),
        1,
        "it was counted when it might have been too large, and then added to"
    );
    assert_eq!(cluster.split_requests(), 0);

    cluster.fill(1_000..1_040, ByteSize::kib(1));
    assert!(cluster.split_requests() > 0, "it is too large");
    assert!(cluster.scans() <= 1 + 40 / 8 + 1, "{}", cluster.scans());
}

/// Regression: the split was requested again only after another `split_check_size` bytes were written.
#[test]
fn a_lost_split_request_is_repeated_without_another_write() {
    let mut cluster = Cluster::new(1, 1);
    cluster.reopen_with_limits(ByteSize::kib(8), ByteSize::kib(64), 1_000_000);
    cluster.fill(0..100, ByteSize::kib(1));
    assert!(cluster.split_requests() > 0, "it is too large");
    for _ in 0..2 {
        // It falls asleep meanwhile.
        cluster.run(6 * config().report_ticks as usize);
        assert!(cluster.split_requests() > 0, "it is still too large");
    }
}

#[test]
fn a_region_whose_pairs_are_overwritten_is_not_taken_for_a_large_one() {
    let mut cluster = Cluster::new(1, 1);
    cluster.reopen_with_limits(ByteSize::kib(8), ByteSize::mib(1), 1_000_000);
    for _ in 0..40 {
        cluster.fill(0..100, ByteSize::kib(1));
    }
    assert_eq!((cluster.scans(), cluster.split_requests()), (0, 0));
}

#[test]
fn a_region_with_too_many_commit_records_is_found_by_their_number_and_cut_into_parts() {
    let mut cluster = Cluster::new(1, 1);
    cluster.reopen_with_limits(ByteSize(512), ByteSize::mib(64), 600);
    cluster.commit(0..550);
    assert_eq!(cluster.split_requests(), 0);
    assert!((1..3).contains(&cluster.scans()), "{}", cluster.scans());
    cluster.commit(550..1_000);
    let asks = cluster.machine(1).store.take_split_requests();
    let keys = &asks.last().expect("more than six hundred").keys;
    let cuts: Vec<Bytes> = [333, 666].map(record_key).map(|key| encode(&key)).into();
    assert_eq!(keys, &cuts, "a thousand make three parts of three hundred and more");
}

#[test]
fn raw_pairs_locks_and_long_values_are_not_commit_records() {
    let mut cluster = Cluster::new(1, 1);
    cluster.reopen_with_limits(ByteSize(512), ByteSize::mib(64), 600);
    cluster.fill(0..700, ByteSize(8));
    for family in [ColumnFamily::Lock, ColumnFamily::Default] {
        for number in 0..700 {
            done(cluster.put_in(1, family, &encode(&record_key(number)), "v"));
        }
    }
    cluster.settle();
    assert_eq!(cluster.split_requests(), 0);
}

#[test]
fn parts_that_are_still_too_large_are_cut_without_another_write() {
    let mut cluster = Cluster::new(1, 1);
    cluster.reopen_with_limits(ByteSize(512), ByteSize::mib(64), 10);
    cluster.commit(0..250);

    let mut wanted = BTreeMap::new();
    for round in 1.. {
        for ask in cluster.machine(1).store.take_split_requests() {
            wanted.insert(ask.region.id, ask.keys);
        }
        let Some((region, keys)) = wanted.pop_first() else { break };
        assert!(keys.len() < 10, "one look asks for ten parts at most");
        cluster.split_at(region, keys, 100 * round);
        cluster.settle();
    }

    let records: Vec<Bytes> = (0..250).map(record_key).map(|key| encode(&key)).collect();
    for replica in cluster.machine(1).store.peer_statuses() {
        let held = records.iter().filter(|key| replica.region.contains_key(key)).count();
        assert!(held <= 10, "{held} in {}", replica.region);
    }
}

#[test]
fn a_leader_refuses_boundaries_that_clients_cannot_decode() {
    let version = Bytes::from([&encode("m")[..], &[7; 8]].concat());
    for (raw_boundaries, split_key, is_accepted) in [
        (RawBoundaries::Keep, encode("session/5"), true),
        (RawBoundaries::Keep, "session/5".into(), false),
        (RawBoundaries::Remove, "m".into(), false),
        (RawBoundaries::Allow, "session/5".into(), true),
        (RawBoundaries::Allow, version, false),
        (RawBoundaries::Allow, encode(""), false),
    ] {
        let mut cluster =
            Cluster::single_store_with(|config| RaftConfig { raw_boundaries, ..config });
        let split = SplitRequest { split_key, new_region_id: 2, new_peer_ids: vec![21] };
        let request = BatchSplitRequest { requests: vec![split.clone()], right_derive: true };

        let outcome = cluster.admin(1, admin_request::Command::Splits(request));
        assert_eq!(matches!(outcome, Outcome::Done(_)), is_accepted, "{split:?}: {outcome:?}");
    }
}

fn small_regions(raw_boundaries: RawBoundaries) -> RaftConfig {
    RaftConfig {
        split_check_size: ByteSize::kib(8),
        split_size: ByteSize::kib(32),
        region_size_max: ByteSize::kib(64),
        raw_boundaries,
        ..config()
    }
}

/// Returns one store with small regions, of which region 1 starts at `start_key`.
fn cluster_from(start_key: Bytes) -> Cluster {
    let mut cluster = Cluster::new(1, 1);
    cluster.reopen(1, small_regions(RawBoundaries::Keep));
    cluster.run(2);
    cluster.split_at(1, vec![start_key], 2);
    cluster
}

/// Writes 600 KiB under `prefix` and then idles. Asserts that no split key is found, and that little is read.
fn grow_without_split(cluster: &mut Cluster, region_id: u64, family: ColumnFamily, prefix: &[u8]) {
    VALUE_BYTES_READ.set(0);
    let value = "v".repeat(4 << 10);
    let mut written = 0;
    for number in 0..150_u64 {
        let key = [prefix, &number.to_be_bytes()].concat();
        done(cluster.put_in(region_id, family, &key, &value));
        written += value.len() as u64;
    }
    let read = VALUE_BYTES_READ.get();
    assert!((1..3 * written).contains(&read), "{read} bytes read for {written} written");

    cluster.run(6 * config().report_ticks as usize);
    assert_eq!(VALUE_BYTES_READ.get(), read, "an idle region is not read");
    assert_eq!(cluster.split_requests(), 0);
}

#[test]
fn a_huge_key_is_rarely_read_and_is_split_from_new_keys() {
    for family in [ColumnFamily::Default, ColumnFamily::Write, RAW] {
        let mut cluster = cluster_from(encode("huge"));
        grow_without_split(&mut cluster, 1, ColumnFamily::Default, &encode("huge"));

        for number in 0..16 {
            let key = [&encode(&record_key(number))[..], &[0xFF; 8]].concat();
            done(cluster.put_in(1, family, &key, &"v".repeat(1 << 10)));
        }
        cluster.run(2);
        let requests = cluster.machine(1).store.take_split_requests();
        assert_eq!(requests.last().expect("a split request").keys, [encode("huge\0")]);
    }
}

#[test]
fn a_raw_prefix_is_rarely_read_and_is_split_once_that_is_allowed() {
    let below = skerry_proto::codec::boundary_below(b"session/0").expect("a boundary");
    let mut cluster = cluster_from(below.into());
    cluster.split_at(1, vec![encode("session/")], 3);
    grow_without_split(&mut cluster, 3, RAW, b"session/0");

    cluster.machine(1).store.handle().reconfigure(&small_regions(RawBoundaries::Allow));
    cluster.run(2);
    assert!(cluster.split_requests() > 0);
}

#[test]
fn checks_do_not_queue_up_and_a_stale_one_is_repeated() {
    let mut cluster = cluster_from(encode("a"));
    cluster.hang(1, |actor| matches!(actor, Actor::Background));
    cluster.fill(0..200, ByteSize::kib(1));
    cluster.split_at(1, vec![encode("b")], 3);

    let router = cluster.machine(1).store.handle.router.clone();
    let checks: Vec<_> = router
        .background
        .drain()
        .into_iter()
        .filter(|task| matches!(task, BackgroundTask::CheckSplit { region, .. } if region.id == 1))
        .collect();
    assert_eq!(checks.len(), 1);

    router.background.push(checks);
    cluster.hanging = None;
    cluster.settle();
    assert_eq!(cluster.split_requests(), 1);
}
