//! The verdict, and the evidence behind it, on a cluster of one store.

use std::time::Duration;

use skerry_proto::etcdpb::Tenant;
use skerry_proto::gcpb::{RangeDeletion, ReportRequest};
use skerry_proto::metapb::{DiskUsage, Peer, Region, RegionEpoch, Store};
use skerry_proto::nodepb::{
    EtcdTlsReport, NodeReport, OldLock, Share, StoreReport, Usage, Watermark,
};
use skerry_proto::pdpb::{RegionHeartbeatRequest, StoreStats};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{ClusterId, StoreId, Ts};
use skerry_raftstore::engine::format;

use super::{HealthInputs, RegionClassifier, RegionCondition};
use crate::cluster::Cluster;
use crate::config::SchedulerConfig;
use crate::persist::Change;
use crate::state::backup::StandbyRecord;
use crate::state::moment::Moment;
use crate::state::records::Record;
use crate::state::region_tree::RegionRecord;

mod fault_tolerance;

const STORE: StoreId = StoreId::new(1);

fn at(seconds: u64) -> Moment {
    Moment { monotonic: Duration::from_secs(seconds), wall_ms: 1_000 * seconds }
}

fn store(generation: u64) -> Store {
    Store {
        id: 1,
        address: "a:1".into(),
        generation,
        newest_format: format::NEWEST,
        ..Store::default()
    }
}

/// Returns a cluster whose only region, with id 2, has the keys before `end`.
fn cluster(end: &'static str) -> Cluster {
    let settings = skerry_proto::metapb::Cluster { id: 7, max_peer_count: 1 };
    let rows = vec![
        Change::Cluster(settings),
        Change::Format(format::NEWEST),
        Change::Store(store(5)),
        Change::IdBound(100),
        Change::TimestampLimit(1_000),
    ];
    let mut cluster = Cluster::restore(ClusterId::new(7), &SchedulerConfig::default(), rows, at(0));

    let peer = Peer { id: 3, store_id: 1, ..Peer::default() };
    let region_epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
    let region = Some(Region {
        id: 2,
        end_key: end.into(),
        region_epoch,
        peers: vec![peer],
        ..Region::default()
    });

    cluster
        .placement
        .region_heartbeat(
            RegionHeartbeatRequest { region, leader: Some(peer), ..Default::default() },
            at(0),
        )
        .unwrap();
    cluster
}

fn leading() -> StoreReport {
    StoreReport { led_regions: vec![2], ..StoreReport::default() }
}

fn inputs(cluster: &Cluster, seconds: u64) -> HealthInputs {
    let regions = cluster.placement.scan(KeyBounds::ALL, 9).unwrap();
    HealthInputs::new(
        cluster,
        RegionClassifier::new(cluster, at(seconds)).unwrap().classify_all(regions),
        at(seconds),
    )
}

fn titles(inputs: &HealthInputs) -> String {
    inputs
        .evaluate()
        .findings
        .iter()
        .map(|finding| format!("{:?}: {}", finding.level, finding.title))
        .collect::<Vec<_>>()
        .join("; ")
}

/// Sends a heartbeat, and returns the findings.
fn after(cluster: &mut Cluster, seconds: u64, report: StoreReport) -> String {
    cluster
        .store_heartbeat(
            StoreStats { store_id: 1, report: Some(report), ..Default::default() },
            at(seconds),
        )
        .unwrap();
    titles(&inputs(cluster, seconds))
}

#[test]
fn a_hole_and_a_lost_leader_are_faults_once_a_report_is_overdue() {
    for (end, report, title) in [
        ("m", leading(), "Fault: 1 range of keys has no region"),
        ("", StoreReport::default(), "Fault: 1 region has no leader"),
    ] {
        let mut cluster = cluster(end);
        assert_eq!(
            [1, 3, 12].map(|seconds| after(&mut cluster, seconds, report.clone())),
            ["", "", title]
        );
    }
}

fn voter(store_id: u64) -> Peer {
    Peer { id: 2 + store_id, store_id, ..Peer::default() }
}

/// Returns a heartbeat of a region that has voters on `stores`, and its leader on the first.
fn heartbeat_with_voters(stores: &[u64]) -> RegionHeartbeatRequest {
    let peers = stores.iter().copied().map(voter).collect();
    let region = Some(Region { id: 2, peers, ..Region::default() });
    RegionHeartbeatRequest { region, leader: Some(voter(stores[0])), ..Default::default() }
}

#[test]
fn a_stopping_store_gets_time_to_transfer_its_leaders() {
    let mut cluster = cluster("");
    let stats = StoreStats { store_id: 1, is_stopping: true, ..Default::default() };
    cluster.store_heartbeat(stats, at(1)).unwrap();
    let condition = |stores: &[u64], seconds| {
        let record = RegionRecord::from_heartbeat(heartbeat_with_voters(stores), None, at(0));
        RegionClassifier::new(&cluster, at(seconds)).unwrap().condition(&record)
    };

    assert_eq!(condition(&[1, 2, 3], 2), RegionCondition::Degraded);
    assert_eq!(condition(&[1, 2, 3], 7), RegionCondition::Leaderless, "no successor has reported");
    assert_eq!(condition(&[1, 2], 2), RegionCondition::Leaderless, "no majority remains");
}

#[test]
fn a_region_without_a_majority_that_has_space_is_named() {
    let mut cluster = cluster("");
    let disk_usage = DiskUsage::Full.into();
    let stats =
        StoreStats { store_id: 1, report: Some(leading()), disk_usage, ..Default::default() };
    cluster.store_heartbeat(stats, at(1)).unwrap();

    let titles = titles(&inputs(&cluster, 1));
    assert!(titles.starts_with("Fault: 1 region refuses new data; "), "{titles}");
}

#[test]
fn an_old_lock_is_named_for_as_long_as_its_store_reports_it() {
    let cluster = &mut cluster("");
    let lock =
        OldLock { region_id: 2, start_ts: 77, age_ms: 40_000, tenants: vec!["client/a".into()] };
    let report = StoreReport { oldest_lock: Some(lock), ..leading() };
    assert_eq!(after(cluster, 1, report), "Warning: A transaction holds an old lock");

    let advice = inputs(cluster, 1).evaluate().findings.remove(0).advice;
    assert!(advice.contains("Transaction 77") && advice.contains("client/a"), "{advice}");
    assert_eq!(after(cluster, 2, leading()), "");
}

#[test]
fn replicas_that_disagree_and_a_broken_stream_are_faults_at_once() {
    let cluster = &mut cluster("");
    let differs = StoreReport { inconsistent_regions: vec![2], ..leading() };
    assert_eq!(after(cluster, 1, differs), "Fault: 1 region has replicas that disagree");
    assert_eq!(after(cluster, 1, leading()), "");
    let healthy = [1, 1, -1, -1].map(|change| {
        cluster.placement.adjust_stream_count(STORE, change);
        inputs(cluster, 1).evaluate().healthy
    });
    assert_eq!(healthy, [true, true, true, false]);
}

#[test]
fn a_collection_or_a_safe_point_that_stands_still_is_a_warning() {
    let cluster = &mut cluster("");
    let mut unfinished_at = |seconds| {
        let _ = cluster
            .record_gc_report(
                STORE,
                ReportRequest { regions_left: 1, ..ReportRequest::default() },
                at(seconds),
            )
            .unwrap();
        after(cluster, seconds, leading())
    };

    assert_eq!(
        [unfinished_at(1), unfinished_at(4_000)],
        ["", "Warning: Garbage collection on store 1 does not finish"]
    );

    cluster.install(vec![Change::TxnSafePoint(9)], at(4_000));
    let _ = cluster.tick_gc(None, at(4_000)).unwrap();
    assert_eq!(after(cluster, 6_000, leading()), "Warning: The GC safe point stands still");
}

#[test]
fn a_certificate_is_judged_by_the_share_of_its_lifetime_that_is_left() {
    const HOUR: u64 = 3_600;
    const DAY: u64 = 24 * HOUR;

    for (lifetime_s, left_s, expected) in [
        (365 * DAY, 30 * DAY, ""),
        (365 * DAY, 29 * DAY, "Warning: The certificate of a has 29 days left"),
        (365 * DAY, 23 * HOUR, "Fault: The certificate of a has 23 hours left"),
        (7 * DAY, 2 * DAY, ""),
        (DAY, 8 * HOUR, ""),
        (DAY, 4 * HOUR, "Warning: The certificate of a has 4 hours left"),
        (DAY, HOUR, "Fault: The certificate of a has 60 minutes left"),
        (HOUR, HOUR / 3, ""),
    ] {
        let node = NodeReport {
            certificate_expiry_s: left_s + 1,
            certificate_lifetime_s: lifetime_s,
            authority_expiry_s: 3_650 * DAY,
            authority_lifetime_s: 3_650 * DAY,
            ..Default::default()
        };
        let inputs = HealthInputs { nodes: vec![("a".into(), node)], ..inputs(&cluster(""), 0) };
        assert_eq!(titles(&inputs), expected);
    }
}

#[test]
fn a_tenant_with_its_own_ca_needs_a_server_name_or_a_port() {
    const UNREACHABLE: &str =
        "Warning: Clients with their own CA cannot reach the etcd tenant shop";
    const REFUSED: &str = "Warning: Store 1 refuses etcd clients that name no tenant";

    for (named, declared, has_refused, expected) in [
        (None, "bank", false, ""),
        (Some("bank"), "bank", false, UNREACHABLE),
        (Some("bank"), "shop", false, ""),
        (Some("shop"), "bank", false, ""),
        (Some("*"), "bank", false, ""),
        (Some("*"), "bank", true, REFUSED),
    ] {
        let mut cluster = cluster("");
        let allowed_names = Some(Default::default());
        let tenant = Tenant {
            id: 1,
            name: "shop".into(),
            quota_bytes: 1 << 20,
            trusted_ca: "ca".into(),
            allowed_names,
            ..Tenant::default()
        };
        cluster.install(vec![Change::EtcdTenant(tenant)], at(0));

        let mut inputs = inputs(&cluster, 0);
        let record = &mut inputs.stores[0].record;
        record.store.etcd_address = "a:2".into();
        record.store.etcd_tenant_addresses.insert(declared.into(), "a:3".into());
        record.report.etcd_tls = named.map(|name| EtcdTlsReport {
            named_tenants: vec![name.into()],
            has_refused_unnamed_client: has_refused,
        });
        assert_eq!(titles(&inputs), expected, "{named:?}, {declared}");
    }
}

#[test]
fn a_fresh_certificate_that_ends_sooner_does_not_hide_an_overdue_authority() {
    let node = NodeReport {
        certificate_expiry_s: 3_600,
        certificate_lifetime_s: 3_600,
        authority_expiry_s: 10 * 86_400 + 1,
        authority_lifetime_s: 3_650 * 86_400,
        ..Default::default()
    };
    let inputs = HealthInputs { nodes: vec![("a".into(), node)], ..inputs(&cluster(""), 0) };
    assert_eq!(titles(&inputs), "Warning: The certificate of the authority has 10 days left");
}

#[test]
fn timestamps_stand_in_for_a_saved_time_unless_they_were_ahead() {
    let mut cluster = cluster("");

    for (row, saved_ms) in [
        (Change::TimestampLimit(970_000), 900_000),
        (Change::TimestampLead([500_000, 970_000]), 500_000),
        (Change::Record(Record::SavedTime(600_000)), 600_000),
    ] {
        cluster.install(vec![row], at(0));
        assert_eq!(cluster.saved_time_ms(), saved_ms);
    }

    assert_eq!(
        [100, 610, 640].map(|seconds| cluster.save_time(at(seconds)).changes.len()),
        [1, 0, 1]
    );
}

#[test]
fn each_kind_of_evidence_reveals_a_rolled_back_scheduler() {
    let own = cluster("").watermark().incarnation;

    for (id_max, id_bound, incarnation, timestamp_limit_ms, is_old) in [
        (100, 100, 9, 1_000, false),
        (101, 0, 9, 0, true),
        (0, 101, 9, 0, true),
        (0, 0, 9, 1_001, true),
        (0, 0, own, 2_000, false),
        (0, 0, own, 2_001, true),
    ] {
        let cluster = &mut cluster("");
        cluster.install(vec![Change::TimestampLimit(2_000)], at(1));

        let report = StoreReport {
            id_max,
            watermark: Some(Watermark { incarnation, timestamp_limit_ms, id_bound }),
            ..leading()
        };
        let changes = cluster.recover_from_stale_copy(STORE, &report).unwrap().changes;
        assert_eq!(crate::persist::timestamp_limit(&changes) > timestamp_limit_ms, is_old);
        cluster.install(changes, at(1));

        let found = [
            !inputs(cluster, 1).evaluate().healthy,
            cluster.placement.allocate_ids(1).unwrap().response > 101,
            !cluster.range_deletions(KeyBounds::ALL, 1).unwrap().is_empty(),
        ];
        assert_eq!((found, cluster.is_stale_copy(&report)), ([is_old; 3], false), "{report:?}");
    }
}

#[test]
fn the_watermark_stands_still_until_a_store_has_reported() {
    let cluster = &mut cluster("");
    cluster.install(vec![Change::Watermark(1_000), Change::TimestampLimit(2_000)], at(1));
    assert_eq!(
        (cluster.watermark_change(3_000), cluster.watermark().timestamp_limit_ms),
        (None, 1_000)
    );
    after(cluster, 1, leading());
    assert_eq!(cluster.watermark_change(3_000), Some(Change::Watermark(3_000)));
}

#[test]
fn a_store_is_refused_below_the_generation_that_it_has_reported() {
    let cluster = &mut cluster("");
    after(cluster, 1, StoreReport { generation: 30, ..leading() });
    assert_eq!(
        [0, 29, 30].map(|generation| cluster.put_store(Some(store(generation)), at(1)).is_ok()),
        [true, false, true]
    );
    assert!(cluster.tick(at(1)).unwrap().changes.contains(&Change::Store(store(30))));
}

#[test]
fn range_deletions_that_are_dropped_stay_covered() {
    let cluster = &mut cluster("");
    let mut record = |safe_point, ts| {
        let range = if ts == 1 { KeyBounds::new(b"a", b"b") } else { KeyBounds::new(b"x", b"y") };
        cluster.install(vec![Change::GcSafePoint(safe_point)], at(0));
        let changes =
            cluster.record_range_deletion(RangeDeletion::new(range, ts), &[]).unwrap().changes;
        cluster.install(changes, at(0));
        let list = |end| cluster.range_deletions(KeyBounds::new(b"", end), 0).unwrap();
        (ts >= 10_000).then(|| (list(b"").len(), list(b"b")[0].ts))
    };

    let listings: Vec<_> = (1..=10_001).filter_map(|ts| record(0, ts)).collect();
    assert_eq!(listings, [(10_000, 1), (10_000, 2)]);

    assert_eq!(record(10_000, 10_002), Some((3, 10_000)));
}

#[test]
fn a_flood_of_range_deletions_widens_no_record_of_another_client() {
    let cluster = &mut cluster("");
    let bounds = [b"x".to_vec(), b"y".to_vec()];
    let others = [KeyBounds::new(b"a", b"b"), KeyBounds::new(b"e", b"f")];
    let flood = std::iter::repeat_n(KeyBounds::new(b"x", b"y"), 10_005);
    for (range, ts) in others.into_iter().chain(flood).zip(1..) {
        let recorded = cluster.record_range_deletion(RangeDeletion::new(range, ts), &bounds);
        cluster.install(recorded.unwrap().changes, at(0));
    }
    let list = |end| cluster.range_deletions(KeyBounds::new(b"", end), 0).unwrap();
    assert_eq!(list(b"x"), [RangeDeletion::new(others[0], 1), RangeDeletion::new(others[1], 2)]);
    assert_eq!(list(b"").len(), 10_000);
}

#[test]
fn a_quota_is_compared_with_the_sum_of_all_stores_and_estimates_for_silent_ones() {
    let mut cluster = cluster("");
    cluster.install(vec![Change::Store(Store { id: 9, address: "b:1".into(), ..store(1) })], at(0));
    let report = |cluster: &mut Cluster, store_id, seconds, bytes: Option<u64>| {
        let share = |bytes| Share { bytes, in_place_of: [(1, bytes), (9, bytes)].into() };
        let usage =
            bytes.map(|bytes| Usage { tenants: [("client/a".into(), share(bytes))].into() });
        cluster
            .store_heartbeat(StoreStats { store_id, usage, ..Default::default() }, at(seconds))
            .unwrap();
        assert_eq!(
            cluster.placement.store(STORE).unwrap().heartbeat.as_ref().unwrap().stats.usage,
            None
        );
    };
    let is_over = |cluster: &Cluster, seconds| {
        Some(cluster.quotas_for_stores(at(seconds))?.is_exceeded["client/a"])
    };

    assert!(cluster.set_quota("client/a", Some(100), at(0)).is_err(), "no store knows it");
    report(&mut cluster, 1, 1, Some(50));
    cluster.install(cluster.set_quota("client/a", Some(100), at(1)).unwrap().changes, at(1));
    assert_eq!(
        [is_over(&cluster, 1), is_over(&cluster, 60)],
        [None, Some(false)],
        "one has not reported"
    );

    for (bytes, state) in [(Some(39), ""), (Some(49), "near"), (Some(50), "over"), (None, "over")] {
        report(&mut cluster, 9, 2, bytes);
        assert_eq!(is_over(&cluster, 2), Some(state == "over"));
        let title = format!("Warning: The quota scope client/a is {state} its quota");
        assert_eq!(titles(&inputs(&cluster, 2)), if state.is_empty() { "" } else { &title });
    }

    for (writer, is_enforced) in [(7, false), (0, true)] {
        let standby = StandbyRecord { writer, ..StandbyRecord::default() };
        cluster.install(vec![Change::Record(Record::Standby(Some(standby)))], at(2));
        assert_eq!(is_over(&cluster, 2), Some(is_enforced));
    }

    for bytes in [30, 70] {
        for seconds in 5..60 {
            report(&mut cluster, 1, seconds, Some(bytes));
        }
        assert_eq!(
            cluster.quota_usages(at(60))[0].stored_bytes,
            2 * bytes,
            "the other is not responding"
        );
    }
}

fn set_watch(cluster: &mut Cluster, name: &str, checkpoint_s: Option<u64>, now_s: u64) -> bool {
    let checkpoint = checkpoint_s.map(|seconds| Ts::compose(1_000 * seconds, 0));
    let decided = cluster.set_watch_barrier(name, checkpoint, at(now_s));
    decided.map(|decision| cluster.install(decision.changes, at(now_s))).is_ok()
}

#[test]
fn a_named_watch_holds_collection_until_its_checkpoint_is_a_day_old() {
    let cluster = &mut cluster("");
    let held_s = |cluster: &Cluster, now_s| {
        let (_, lowest) = cluster.safe_points().unwrap().lowest_barrier(at(now_s).wall_ms)?;
        Some(Ts::from(lowest.ts).physical_ms() / 1_000)
    };
    assert!(set_watch(cluster, "a", Some(1_000), 1_000));
    assert_eq!(after(cluster, 1_600, leading()), "");
    assert_eq!(after(cluster, 1_660, leading()), "Warning: The watch a is behind");
    assert!(inputs(cluster, 1_660).evaluate().findings[0].advice.contains("11 minutes"));
    assert!(set_watch(cluster, "a", Some(1_000), 87_000));
    assert_eq!([87_399, 87_400].map(|now| held_s(cluster, now)), [Some(700), None]);
    assert!(set_watch(cluster, "ahead", Some(999_999), 100_000));
    assert_eq!(held_s(cluster, 186_400), None);

    cluster.install(vec![Change::TxnSafePoint(Ts::compose(200_000_000, 0).get())], at(200_001));
    assert!(set_watch(cluster, "a", Some(200_001), 200_001));
    assert_eq!(held_s(cluster, 200_001), Some(200_000));
}

#[test]
fn the_names_of_watches_are_plain_and_few() {
    let cluster = &mut cluster("");
    for name in ["", "a/b", &"n".repeat(65)] {
        assert!(!set_watch(cluster, name, Some(1), 1), "{name}");
    }
    assert_eq!(
        (0..300).filter(|number| set_watch(cluster, &number.to_string(), Some(1), 1)).count(),
        256
    );
    for (name, checkpoint) in [("0", Some(2)), ("0", None), ("new", Some(2))] {
        assert!(set_watch(cluster, name, checkpoint, 2));
    }
}
