//! Unit tests of `state::region_tree`.

use proptest::prelude::*;
use skerry_proto::metapb::RegionEpoch;

use super::*;

const NOW: Moment = Moment { monotonic: Duration::from_secs(50), wall_ms: 0 };

/// Checks the totals against a scan of all regions.
fn assert_totals_match(tree: &RegionTree) {
    for store in (1..=3).map(StoreId::new) {
        let here = || {
            tree.iter_after(RegionId::new(0), usize::MAX)
                .filter(|record| record.region.peer_on_store(store).is_some())
        };
        let led = || {
            tree.iter_after(RegionId::new(0), usize::MAX)
                .filter(|record| record.has_leader_on(store))
        };

        let totals = tree.store_totals(store);
        assert_eq!(totals.replicas.len(), here().count());
        assert_eq!(totals.leaders.len(), led().count());
        assert!(here().all(|record| totals.replicas.iter().any(|id| id == record.id())));
        assert_eq!(totals.size_mib, here().map(|record| record.weight()).sum::<u64>());
    }

    assert_eq!(
        tree.reported_count(),
        tree.iter_after(RegionId::new(0), usize::MAX)
            .filter(|record| record.leader.is_some())
            .count()
    );
}

fn record(id: u64, version: u64, start: &[u8], end: &[u8], reported: bool) -> RegionRecord {
    let store_id = 1 + (id + version) % 3;
    let peer = Peer { id: id + 100, store_id, ..Peer::default() };
    let region = Region {
        id,
        start_key: Bytes::copy_from_slice(start),
        end_key: Bytes::copy_from_slice(end),
        region_epoch: Some(RegionEpoch { conf_ver: 1, version }),
        peers: vec![peer],
    };
    let size_mib = id * version;
    RegionRecord {
        leader: reported.then_some(peer),
        size_mib,
        ..RegionRecord::without_leader(region)
    }
}

/// One report with small ids, keys and versions, so that collisions of every kind are common.
fn reports() -> impl Strategy<Value = RegionRecord> {
    let key = || prop::collection::vec(b'a'..=b'd', 0..=1);
    (1..5u64, 1..5u64, key(), key(), any::<bool>())
        .prop_map(|(id, version, start, end, reported)| record(id, version, &start, &end, reported))
        .prop_filter("a region is not empty", |record| !record.region.bounds().is_empty())
}

/// The regions that contain `key`, by brute force.
fn owners(tree: &RegionTree, key: &[u8]) -> Vec<RegionId> {
    let all = tree.by_id.values().filter(|record| record.region.contains_key(key));
    all.map(|record| record.id()).collect()
}

proptest! {
    #[test]
    fn every_key_has_at_most_one_region_and_its_version_never_falls(
        reports in prop::collection::vec(reports(), 1..40),
    ) {
        let probes: [&[u8]; 6] = [b"", b"a", b"b", b"c", b"d", b"z"];
        let mut tree = RegionTree::default();
        let mut newest = probes.map(|_| 0);

        for report in reports {
            let id = report.id();
            let bounds = report.region.clone();
            let accepted = tree.accept(report).is_ok();

            for (key, newest) in probes.iter().zip(&mut newest) {
                let owners = owners(&tree, key);
                prop_assert!(owners.len() <= 1, "{:?} at {:?}", owners, key);
                prop_assert_eq!(tree.by_key(key).map(|record| record.id()), owners.first().copied());

                // A key may fall into a hole, but never back to an older region.
                let version = tree.by_key(key).map_or(*newest, |record| record.region.epoch().version);
                prop_assert!(version >= *newest, "{:?}: {} to {}", key, newest, version);
                prop_assert_eq!(tree.version_at(key), version);
                *newest = version;
                if accepted && bounds.contains_key(key) {
                    prop_assert_eq!(owners, vec![id]);
                }
            }

            assert_totals_match(&tree);
        }
    }

    #[test]
    fn a_scan_agrees_with_a_check_of_every_region(
        reports in prop::collection::vec(reports(), 1..20),
        start in prop::collection::vec(b'a'..=b'd', 0..=1),
        end in prop::collection::vec(b'a'..=b'd', 0..=1),
    ) {
        let mut tree = RegionTree::default();
        for report in reports {
            let _ = tree.accept(report);
        }

        let range = KeyBounds::new(&start, &end);
        let mut expected: Vec<_> =
            tree.by_id.values().filter(|record| record.region.bounds().overlaps(&range)).collect();
        expected.sort_by(|a, b| a.region.start_key.cmp(&b.region.start_key));
        let expected: Vec<_> = expected.into_iter().map(|record| record.id()).collect();

        let ids = |records: Vec<Arc<RegionRecord>>| -> Vec<RegionId> {
            records.iter().map(|record| record.id()).collect()
        };
        prop_assert_eq!(ids(tree.scan(range, usize::MAX)), expected.clone());
        prop_assert_eq!(ids(tree.scan(range, 1)), expected.into_iter().take(1).collect::<Vec<_>>());
    }
}

#[test]
fn a_rate_is_measured_over_a_second_at_least() {
    let at = |ms| Moment { monotonic: Duration::from_millis(ms), wall_ms: 0 };
    let report = |bytes_written| RegionHeartbeatRequest {
        bytes_written,
        ..RegionHeartbeatRequest::default()
    };
    let mut record = RegionRecord::from_heartbeat(report(9_999), None, at(0));
    let mut rates = Vec::new();
    for (bytes, ms) in [(1_000, 500), (3_000, 1_000), (0, 1_100), (0, 3_000)] {
        record = RegionRecord::from_heartbeat(report(bytes), Some(&record), at(ms));
        rates.push(record.rate());
    }
    assert_eq!(rates, [0, 2_000, 2_000, 1_000]);
}

/// Regression test: rates used arrival times, so a delayed or lost heartbeat distorted them.
#[test]
fn a_rate_uses_the_reported_interval_regardless_of_arrival_times() {
    let at = |ms| Moment { monotonic: Duration::from_millis(ms), wall_ms: 0 };
    let report = |bytes_read, start_timestamp, end_timestamp| RegionHeartbeatRequest {
        bytes_read,
        interval: Some(TimeInterval { start_timestamp, end_timestamp }),
        ..RegionHeartbeatRequest::default()
    };

    // A thousand bytes a second, and the first heartbeat counts like the others.
    let mut record = RegionRecord::from_heartbeat(report(10_000, 100, 110), None, at(0));
    assert_eq!(record.rate(), 500);

    let heartbeats = [
        // The one from 110 to 170 is lost.
        (report(60_000, 170, 230), 120_000),
        // Two within a second, because something has changed, and the rest of that minute.
        (report(400, 230, 230), 120_400),
        (report(59_600, 230, 290), 180_000),
        // Held up for long, and then two at once.
        (report(60_000, 290, 350), 900_000),
        (report(60_000, 350, 410), 900_000),
    ];

    let mut rates = Vec::new();
    for (report, ms) in heartbeats {
        record = RegionRecord::from_heartbeat(report, Some(&record), at(ms));
        rates.push(record.rate());
    }
    assert_eq!(rates, [750, 750, 875, 937, 968]);

    // An invalid interval falls back to arrival times.
    for (start, end) in [(0, 500), (500, 400)] {
        let late =
            RegionRecord::from_heartbeat(report(968_000, start, end), Some(&record), at(1_900_000));
        assert_eq!(late.rate(), 968);
    }
}

#[test]
fn the_rate_of_an_idle_region_decays_equally_however_seldom_it_is_reported() {
    let at = |seconds| Moment { monotonic: Duration::from_secs(seconds), wall_ms: 0 };
    let report = |bytes_written, start_timestamp, end_timestamp| RegionHeartbeatRequest {
        bytes_written,
        interval: Some(TimeInterval { start_timestamp, end_timestamp }),
        ..RegionHeartbeatRequest::default()
    };

    let busy = RegionRecord::from_heartbeat(report(960_000, 1, 61), None, at(60));
    assert_eq!(busy.rate(), 8_000);

    let calm = |reports: u64| {
        let each = 300 / reports;
        let mut record = busy.clone();
        for number in 0..reports {
            let start = 61 + number * each;
            let end = 61 + (number + 1) * each;
            record = RegionRecord::from_heartbeat(report(0, start, end), Some(&record), at(end));
        }
        record.rate()
    };

    assert_eq!((calm(5), calm(1)), (8_000 / 32, 8_000 / 32));
}

#[test]
fn sizes_are_kept_until_they_are_known_and_never_round_to_nothing() {
    let report = |size, keys| RegionHeartbeatRequest {
        approximate_size: size,
        approximate_keys: keys,
        ..RegionHeartbeatRequest::default()
    };
    let sizes = |record: &RegionRecord| (record.size_mib, record.keys);

    let empty = RegionRecord::from_heartbeat(report(1, 0), None, NOW);
    assert_eq!(sizes(&empty), (1, 0));

    let grown = RegionRecord::from_heartbeat(report(7 << 20, 30), Some(&empty), NOW);
    assert_eq!(sizes(&grown), (7, 30));

    let unknown = RegionRecord::from_heartbeat(report(0, 0), Some(&grown), NOW);
    assert_eq!(sizes(&unknown), (7, 30));

    assert_eq!(sizes(&RegionRecord::from_heartbeat(report(0, 0), None, NOW)), (0, 0));
}

#[test]
fn a_tree_built_in_bulk_equals_one_built_by_single_records() {
    // There is a hole from c to d. Region 4 is newer than the one that it overlaps, and region 6 is older.
    let rows = [
        (1, "b", "c", 2),
        (2, "", "b", 3),
        (3, "d", "g", 1),
        (4, "e", "g", 2),
        (5, "g", "", 4),
        (6, "h", "i", 3),
    ];
    let records = rows.map(|(id, start, end, version)| {
        RegionRecord::without_leader(Region {
            id,
            start_key: start.into(),
            end_key: end.into(),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version }),
            peers: vec![Peer { id: 10 + id, store_id: 1, ..Peer::default() }],
        })
    });

    let mut expected = RegionTree::default();
    for record in records.clone() {
        let _ = expected.accept(record);
    }

    let tree = RegionTree::from_records(records.map(Arc::new).into());
    assert_eq!(tree.by_id, expected.by_id);
    assert_eq!(*tree.routes.read(), *expected.routes.read());
    assert_eq!(tree.versions, expected.versions);
    assert_eq!(tree.replica_count(StoreId::new(1)), 4);
}
