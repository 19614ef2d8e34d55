//! Tests a store's reports to the scheduler, and how it carries out instructions.

use skerry_base::time::ManualClock;
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::pdpb::{CheckPolicy, RegionHeartbeatResponse};
use skerry_raftstore::config::{RaftConfig, RawBoundaries};
use skerry_raftstore::message::external::ReportSink;
use skerry_raftstore::region::size::{DataAmount, SizeEstimate};
use skerry_raftstore::store::bootstrap::bootstrap;
use skerry_raftstore::store::threads::RunningStore;
use skerry_raftstore::store::{Store, StoreOptions};
use tempfile::TempDir;

use super::*;
use crate::fixtures::{FakeScheduler, NoopCluster, discard_logger, store_parts, wait_until};

#[test]
fn flow_intervals_neither_overlap_nor_leave_gaps() {
    let clock = ManualClock::at(1_700_000_000_000);
    let counted = IntervalStart::now(&clock);
    let mut ends = Vec::new();
    for passed_ms in [10_000, 0, 12_500] {
        clock.advance_ms(passed_ms);
        let interval = to_unix_interval(&counted.take(&clock), &clock);
        ends.push((
            interval.start_timestamp - 1_700_000_000,
            interval.end_timestamp - 1_700_000_000,
        ));
    }
    assert_eq!(ends, [(0, 10), (10, 10), (10, 22)]);
}

#[test]
fn reported_intervals_add_up_even_if_the_wall_clock_jumps() {
    let clock = ManualClock::at(1_700_000_000_400);
    let mut from = clock.monotonic();
    let mut intervals = Vec::new();
    for passed_ms in [700, 700, 60_000, 10, 5_000] {
        clock.advance_ms(passed_ms);
        let until = clock.monotonic();
        intervals.push(to_unix_interval(&(from..until), &clock));
        from = until;
    }
    let seconds = |span: &pdpb::TimeInterval| span.end_timestamp - span.start_timestamp;
    assert!(intervals.windows(2).all(|pair| pair[0].end_timestamp == pair[1].start_timestamp));
    assert_eq!(intervals.iter().map(seconds).collect::<Vec<_>>(), [1, 0, 60, 0, 5]);
    assert_eq!(intervals[0].start_timestamp, 1_700_000_000);

    clock.advance_ms(30_000);
    clock.set_wall_ms(1_000_000_000_000);
    let interval = to_unix_interval(&(from..clock.monotonic()), &clock);
    assert_eq!((seconds(&interval), interval.end_timestamp), (30, 1_000_000_000));
}

/// Returns a reporter for a store without regions, and the receiver of its heartbeats.
async fn reporter(
    scheduler: &FakeScheduler,
    fixed_cuts: &[&'static str],
) -> (Arc<Reporter>, mpsc::Receiver<RegionHeartbeatRequest>) {
    let settings = ReporterSettings {
        fixed_boundaries: fixed_cuts.iter().map(|cut| Bytes::from(*cut)).collect(),
        right_derive: true,
        tick: Duration::from_millis(100),
    };
    Reporter::new(scheduler.client().await, settings, discard_logger())
}

/// A region with replicas 71 to 74, led by the first, of which the third needs a snapshot and the last is silent.
fn report() -> RegionReport {
    let peer = |id| metapb::Peer { id, store_id: id - 70, ..Default::default() };
    let region_size = |bytes, keys| DataAmount { bytes, keys, commit_records: 0 };
    RegionReport {
        region: metapb::Region {
            id: 7,
            peers: (71..=74).map(peer).collect(),
            ..Default::default()
        },
        leader: peer(71),
        term: 6,
        pending: vec![PeerId::new(73)],
        down: vec![(PeerId::new(74), 1_200)],
        size: Some(SizeEstimate::measured(region_size(1_000, 50))),
        written: region_size(100, 5),
        read: region_size(200, 8),
        interval: Duration::ZERO..Duration::from_secs(60),
    }
}

/// The scheduler uses these to decide which replicas to remove or replace.
#[tokio::test]
async fn a_region_report_carries_what_the_leader_knows() {
    let (reporter, mut heartbeats) = reporter(&FakeScheduler::default(), &[]).await;
    let report_to = ReporterSink(reporter.clone());
    let empty = RegionReport { size: Some(SizeEstimate::default()), ..report() };
    report_to.report(vec![report(), empty, RegionReport { size: None, ..report() }]);
    let heartbeat = heartbeats.try_recv().expect("it is sent on");
    let report = report();
    assert_eq!(
        (heartbeat.region.as_ref(), heartbeat.leader),
        (Some(&report.region), Some(report.leader))
    );
    assert_eq!((heartbeat.term, heartbeat.pending_peers), (6, vec![report.region.peers[2]]));
    let down = pdpb::PeerStats { peer: Some(report.region.peers[3]), down_seconds: 120 };
    assert_eq!(heartbeat.down_peers, [down]);
    assert_eq!((heartbeat.approximate_size, heartbeat.approximate_keys), (1_000, 50));
    assert_eq!((heartbeat.bytes_written, heartbeat.keys_written), (100, 5));
    assert_eq!((heartbeat.bytes_read, heartbeat.keys_read), (200, 8));
    let interval = heartbeat.interval.expect("without it there is no rate");
    assert_eq!(interval.end_timestamp - interval.start_timestamp, 60);
    let heartbeat = heartbeats.try_recv().expect("it is sent on");
    assert!(heartbeat.approximate_size > 0, "0 is a size that is not known");
    assert_eq!(heartbeats.try_recv().expect("it is sent on").approximate_size, 0);

    let flow = reporter.take_flow(pdpb::StoreStats { capacity: 5, ..Default::default() });
    assert_eq!(flow.capacity, 5, "the other statistics are kept");
    assert!(flow.interval.is_some());
    assert_eq!((flow.bytes_written, flow.keys_written), (300, 15), "of all regions");
    assert_eq!((flow.bytes_read, flow.keys_read), (600, 24));
    let flow = reporter.take_flow(Default::default());
    assert_eq!((flow.bytes_written, flow.keys_written), (0, 0), "it is reported once");
}

/// A leader keeps asking until its region is split.
#[tokio::test]
async fn split_ids_for_a_region_are_requested_once_at_a_time_and_again_later() {
    let scheduler = FakeScheduler::default();
    let (reporter, _heartbeats) = reporter(&scheduler, &["k"]).await;
    let report_to = ReporterSink(reporter.clone());
    for asked in 1..=3 {
        report_to.report(vec![report(), report()]);
        let is_over = || reporter.pending_splits.lock().is_empty();
        assert!(!is_over(), "it spans a place where every cluster is cut");
        wait_until("the request is answered", is_over).await;
        assert_eq!(scheduler.call_count("ask_batch_split"), asked);
    }
}

/// The only replica of the only region.
const LEADER: metapb::Peer = metapb::Peer { id: 71, store_id: 1, role: 0 };

/// A store that leads one region alone, and reports through this reporter.
async fn leading(directory: &TempDir, reporter: &Arc<Reporter>) -> RunningStore {
    let region = metapb::Region {
        id: 7,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![LEADER],
        ..Default::default()
    };
    let config = RaftConfig {
        tick_ms: 10,
        report_ticks: 1_000_000,
        raw_boundaries: RawBoundaries::Allow,
        ..RaftConfig::default()
    };
    let parts =
        StoreOptions { config, clock: Arc::new(SystemClock), ..store_parts(directory.path()) };

    bootstrap(&*parts.engine, &*parts.log, &region).expect("memory does not fail");
    let store = Store::open(parts).expect("it was begun");
    let running = store.run(Arc::new(NoopCluster), Arc::new(ReporterSink(reporter.clone())));
    reporter.attach_store(&running.handle());

    wait_until("it leads", || running.handle().local_leader(RegionId::new(7)).is_some()).await;
    running
}

/// Regression: a new cluster waited for the next periodic report, and was not ready for a minute.
#[tokio::test]
async fn a_split_at_a_fixed_boundary_is_repeated_until_it_is_done() {
    let scheduler = FakeScheduler::default();
    let directory = tempfile::tempdir().expect("a directory");
    let (reporter, _heartbeats) = reporter(&scheduler, &["k"]).await;
    scheduler.state().last_id = 100;
    scheduler.state().is_unavailable = true;
    let store = leading(&directory, &reporter).await;
    let is_over = || reporter.pending_splits.lock().is_empty();
    wait_until("it has failed twice", || scheduler.call_count("ask_batch_split") > 1 && is_over())
        .await;
    scheduler.state().is_unavailable = false;
    wait_until("it is split", || store.handle().regions().len() == 2).await;
    store.stop();
}

/// An instruction from a scheduler that saw the region at this epoch.
fn instruction(conf_ver: u64, version: u64) -> RegionHeartbeatResponse {
    RegionHeartbeatResponse {
        region_id: 7,
        region_epoch: Some(metapb::RegionEpoch { conf_ver, version }),
        target_peer: Some(LEADER),
        ..RegionHeartbeatResponse::default()
    }
}

/// A stale instruction may already have been carried out, or undone.
#[tokio::test]
async fn only_instructions_based_on_the_newest_region_state_are_executed() {
    let scheduler = FakeScheduler::default();
    let directory = tempfile::tempdir().expect("a directory");
    scheduler.state().last_id = 100;
    let (reporter, _heartbeats) = reporter(&scheduler, &[]).await;
    let store = leading(&directory, &reporter).await;
    let regions = || store.handle().regions();
    let add = |id| {
        let role = metapb::PeerRole::Learner.into();
        let peer = Some(metapb::Peer { id, store_id: 2, role });
        let change_type = ConfChangeType::AddLearnerNode.into();
        Some(pdpb::ChangePeer { peer, change_type })
    };
    reporter.on_heartbeat_response(RegionHeartbeatResponse {
        change_peer: add(81),
        ..instruction(0, 1)
    });
    reporter.on_heartbeat_response(RegionHeartbeatResponse {
        change_peer: add(82),
        ..instruction(1, 1)
    });
    wait_until("a replica is added", || regions()[0].peers.len() > 1).await;
    assert_eq!(regions()[0].peers[1].id, 82);

    let cut = |key: &'static str| {
        let policy = CheckPolicy::Usekey.into();
        let keys = vec![key.into()];
        Some(pdpb::SplitRegion { policy, keys })
    };
    reporter.on_heartbeat_response(RegionHeartbeatResponse {
        split_region: cut("k"),
        ..instruction(1, 1)
    });
    reporter.on_heartbeat_response(RegionHeartbeatResponse {
        split_region: cut("m"),
        ..instruction(2, 1)
    });
    wait_until("it is cut", || regions().len() > 1).await;
    assert!(regions().iter().any(|region| region.start_key == "m"), "{:?}", regions());
    wait_until("clients find the parts", || scheduler.call_count("report_batch_split") == 1).await;
    store.stop();
}

/// Recovering the region from a lost majority would need the outdated replica.
#[tokio::test]
async fn an_outdated_replica_stays_while_the_stores_of_its_successor_are_silent() {
    let scheduler = FakeScheduler::default();
    let directory = tempfile::tempdir().expect("a directory");
    let (reporter, _heartbeats) = reporter(&scheduler, &[]).await;
    let store = leading(&directory, &reporter).await;
    let successor = metapb::Peer { id: 90, store_id: 5, role: 0 };
    let region_epoch = Some(metapb::RegionEpoch { conf_ver: 1, version: 9 });
    let region =
        metapb::Region { id: 89, region_epoch, peers: vec![successor], ..Default::default() };
    let orphan = OrphanedPeer { region_id: RegionId::new(7), peer: LEADER };
    let last_seen = |id, seconds: i64| metapb::Store {
        id,
        last_heartbeat: seconds * 1_000_000_000,
        ..Default::default()
    };

    // It has been merged into another region, or removed from its own.
    for id in [89, 7] {
        scheduler.state().regions = vec![(metapb::Region { id, ..region.clone() }, successor)];
        for (seconds, goes) in [(70, false), (90, true)] {
            let verdict = reporter
                .tombstone_message(&orphan, &[last_seen(1, 100), last_seen(5, seconds)])
                .await;
            assert_eq!(verdict.ok().flatten().is_some(), goes, "region {id}");
        }
    }

    store.stop();
}

/// The group has moved on without the replica, and no peer is left to notify it.
#[tokio::test]
async fn a_replica_that_the_scheduler_no_longer_lists_is_destroyed() {
    let scheduler = FakeScheduler::default();
    let directory = tempfile::tempdir().expect("a directory");
    let (reporter, _heartbeats) = reporter(&scheduler, &[]).await;
    let store = leading(&directory, &reporter).await;
    let successor = metapb::Peer { id: 90, store_id: 5, role: 0 };
    let region = metapb::Region {
        id: 7,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 9, version: 1 }),
        peers: vec![successor],
        ..Default::default()
    };
    scheduler.state().regions.push((region, successor));
    let last_seen = |id, seconds: i64| metapb::Store {
        id,
        last_heartbeat: seconds * 1_000_000_000,
        ..Default::default()
    };
    scheduler.state().stores.insert(5, last_seen(5, 100));

    ReporterSink(reporter)
        .validate_peers(vec![OrphanedPeer { region_id: RegionId::new(7), peer: LEADER }]);
    wait_until("it has gone", || store.handle().regions().is_empty()).await;

    store.stop();
}
