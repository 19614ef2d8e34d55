//! Tests the contents of each heartbeat. The tests drive the ticks.

use std::sync::Mutex;

use super::*;
use crate::fixtures::{
    CLUSTER_ID, FakeScheduler, discard_logger, new_scheduler_client, wait_until,
};

/// A store with one region. Records on which tick its regions are requested, and whether the stream is new.
#[derive(Default)]
struct Present {
    beats: Mutex<u32>,
    asked: Mutex<Vec<(u32, bool)>>,
    /// How long each tick takes.
    delay: Duration,
}

fn region(id: u64) -> metapb::Region {
    let peers = vec![metapb::Peer { id: 11, store_id: 1, ..Default::default() }];
    metapb::Region { id, peers, ..Default::default() }
}

impl StatsSource for Present {
    fn store_stats(&self) -> pdpb::StoreStats {
        *self.beats.lock().expect("no holder panics") += 1;
        std::thread::park_timeout(self.delay);
        pdpb::StoreStats { store_id: 1, ..Default::default() }
    }

    fn request_region_reports(&self, is_new_stream: bool) {
        let beat = *self.beats.lock().expect("no holder panics");
        self.asked.lock().expect("no holder panics").push((beat, is_new_stream));
    }

    fn registration(&self) -> metapb::Store {
        metapb::Store { id: 1, ..Default::default() }
    }

    fn on_region_heartbeat_response(&self, _: pdpb::RegionHeartbeatResponse) {}
}

/// Regions are reported on every third tick.
async fn heartbeats() -> (Heartbeats, FakeScheduler, Arc<Present>) {
    let (scheduler, present) = (FakeScheduler::default(), Arc::new(Present::default()));
    let intervals =
        HeartbeatIntervals { store: Duration::from_secs(1), region: Duration::from_secs(3) };
    let (_, reports) = mpsc::channel(1);
    let stats_source = Arc::clone(&present) as Arc<dyn StatsSource>;
    let client = scheduler.client().await;
    (
        Heartbeats::new(client, stats_source, intervals, reports, discard_logger()),
        scheduler,
        present,
    )
}

#[tokio::test]
async fn a_store_tells_of_itself_with_each_beat_and_of_its_regions_at_once_and_then_now_and_then() {
    let (mut heartbeats, scheduler, present) = heartbeats().await;
    let report = |id| pdpb::RegionHeartbeatRequest {
        region: Some(region(id)),
        ..pdpb::RegionHeartbeatRequest::default()
    };
    heartbeats.forward(report(3));
    for _ in 0..7 {
        heartbeats.tick().await.expect("the scheduler is there");
    }
    heartbeats.forward(report(4));
    assert_eq!(*present.asked.lock().expect("no panic"), [(0, true), (3, false), (6, false)]);
    assert_eq!(
        (scheduler.call_count("put_store"), scheduler.call_count("store_heartbeat")),
        (1, 7)
    );
    wait_until("the reports are there", || scheduler.state().heartbeats.len() == 1).await;
    let result = scheduler.state().heartbeats.clone();
    let regions: Vec<u64> = result.iter().flat_map(|beat| &beat.region).map(|it| it.id).collect();
    assert_eq!(regions, [4], "what had no stream is dropped");
    let of_cluster = |beat: &pdpb::RegionHeartbeatRequest| {
        beat.header.as_ref().is_some_and(|header| header.cluster_id == CLUSTER_ID)
    };
    assert!(result.iter().all(of_cluster));
}

#[tokio::test]
async fn a_stream_at_another_member_is_kept_while_the_leader_is_out_of_reach() {
    let (mut heartbeats, member, present) = heartbeats().await;
    heartbeats.scheduler = new_scheduler_client(&[member.serve().await, "127.0.0.1:1".into()]);
    let client_urls = vec!["http://127.0.0.1:1".into()];
    member.state().leader = Some(pdpb::Member { client_urls, ..Default::default() });
    for _ in 0..3 {
        heartbeats.tick().await.expect("the member passes it on");
    }
    assert_eq!(member.call_count("put_store"), 3, "each tick has tried the leader");
    assert_eq!(*present.asked.lock().expect("no panic"), [(0, true)]);
}

#[tokio::test]
async fn ticks_that_outlast_their_interval_do_not_starve_the_reports() {
    let (mut heartbeats, scheduler, _) = heartbeats().await;
    let (sender, reports) = mpsc::channel(10_000);
    while sender.try_send(pdpb::RegionHeartbeatRequest::default()).is_ok() {}
    heartbeats.reports = reports;
    heartbeats.intervals.store = Duration::from_millis(1);
    heartbeats.stats_source =
        Arc::new(Present { delay: Duration::from_millis(20), ..Present::default() });
    tokio::spawn(heartbeats.run());
    wait_until("two ticks are over", || scheduler.call_count("store_heartbeat") > 2).await;
    assert_eq!(sender.capacity(), sender.max_capacity());
}

/// The scheduler may have restarted and know nothing.
#[tokio::test]
async fn a_scheduler_that_was_away_is_told_everything_anew() {
    let (mut heartbeats, scheduler, present) = heartbeats().await;
    let mut beat = async || {
        let result = heartbeats.tick().await;
        let is_delivered = result.is_ok();
        heartbeats.record_result(result);
        is_delivered
    };
    assert!(beat().await);
    scheduler.state().is_unavailable = true;
    assert!(!beat().await && !beat().await);
    scheduler.state().is_unavailable = false;
    assert!(beat().await && beat().await);
    let asked = present.asked.lock().expect("no panic").clone();
    assert_eq!(asked.iter().map(|(_, is_new)| *is_new).collect::<Vec<_>>(), [true, true]);
    wait_until("there is a new stream", || scheduler.call_count("region_heartbeat") == 2).await;
    assert_eq!(scheduler.call_count("put_store"), 3, "one of them in vain");
}
