//! Reports the store's liveness, disk usage and regions to the scheduler.
//!
//! One task runs for the life of the store:
//!
//! 1. after every scheduler outage, it registers the store again (the address may have changed, or the scheduler
//!    restarted) and opens a new region heartbeat stream to the leader, or else to a member that forwards it;
//! 2. on a new stream it reports all regions, at a limited rate, and then periodically those that are not hibernating;
//! 3. it sends store heartbeats on their own, shorter interval;
//! 4. it forwards replicas' reports as they arrive. If a full queue drops one, all regions report at the next interval;
//! 5. it dispatches the instructions that the scheduler sends on the stream.
//!
//! An outage is logged once when it starts and once when it ends; reads and writes continue. A scheduler of another
//! cluster gets no reports: that error needs an operator.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use skerry_base::time::{Clock as _, SystemClock, fatal};
use skerry_proto::{metapb, pdpb};
use skerry_raftstore::corruption::raise_alarm;
use slog::{Logger, error, info, warn};
use tokio::sync::mpsc;

use crate::scheduler_client::{
    RegionHeartbeatStream, SchedulerClient, SchedulerError, SchedulerResult, check_old_copy,
};

/// The pause before a stream that has ended is reopened. Clients may be waiting to learn of new leaders.
const REOPEN_DELAY: Duration = Duration::from_millis(50);
/// After this many streams in a row have ended early, reopening waits for a whole heartbeat interval.
const STREAM_FAILURES_MAX: u32 = 20;
/// The pause between attempts while no scheduler responds.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Supplies the contents of heartbeats.
pub(crate) trait StatsSource: Send + Sync {
    /// Returns the capacity, disk usage and load of the store.
    fn store_stats(&self) -> pdpb::StoreStats;

    /// Prompts the leaders to report. Hibernating ones are needed only on a new stream, whose scheduler may not know
    /// their regions.
    fn request_region_reports(&self, include_hibernating: bool);

    /// Returns the record with which the store registers at the scheduler.
    fn registration(&self) -> metapb::Store;

    /// Saves the schedulers' addresses for the next start.
    fn save_schedulers(&self, addresses: String);

    /// Handles the response to a store heartbeat, whose round trip took `delay`.
    fn on_store_heartbeat_response(&self, response: pdpb::StoreHeartbeatResponse, delay: Duration);

    /// Whether the configuration has changed since the last call. If so, the next heartbeat follows at once, because
    /// an operator is waiting to see the change.
    fn take_config_changed(&self) -> bool;

    /// Handles the scheduler's response to a region heartbeat.
    fn on_region_heartbeat_response(&self, response: pdpb::RegionHeartbeatResponse);
}

/// Regions that are awake and unchanged report with one of this many store heartbeats. A change is reported at once.
const HEARTBEATS_PER_REGION_REPORT: u32 = 4;

/// The result of a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HeartbeatResult {
    Accepted,
    Unreachable,
    /// The scheduler serves another cluster or another store, or has tombstoned this store.
    Refused,
}

/// The heartbeat task.
pub(crate) struct Heartbeats {
    scheduler: Arc<SchedulerClient>,
    pub(crate) stats_source: Arc<dyn StatsSource>,
    interval: Duration,
    logger: Logger,
    /// Reports from replicas. May be closed.
    reports: mpsc::Receiver<pdpb::RegionHeartbeatRequest>,
    /// The region heartbeat stream, or `None` if a new one has to be opened.
    stream: Option<RegionHeartbeatStream>,
    /// Heartbeats until the next periodic region report.
    region_report_countdown: u32,
    /// The result of the last heartbeat, so that only changes are logged.
    last_result: HeartbeatResult,
    /// The addresses last passed to [`StatsSource::save_schedulers`].
    saved_schedulers: String,
    /// How many streams in a row have ended before the next heartbeat.
    stream_failures: u32,
    /// Whether a full queue may have dropped a report. An idle region would not repeat it for a long time.
    has_dropped_reports: bool,
}

impl Heartbeats {
    pub(crate) fn new(
        scheduler: Arc<SchedulerClient>,
        stats_source: Arc<dyn StatsSource>,
        interval: Duration,
        reports: mpsc::Receiver<pdpb::RegionHeartbeatRequest>,
        logger: Logger,
    ) -> Heartbeats {
        Heartbeats {
            saved_schedulers: String::new(),
            stream_failures: 0,
            has_dropped_reports: false,
            scheduler,
            stats_source,
            interval,
            logger,
            reports,
            stream: None,
            region_report_countdown: 0,
            last_result: HeartbeatResult::Accepted,
        }
    }

    /// Runs until the future is dropped.
    pub(crate) async fn run(mut self) {
        let mut ticks = tokio::time::interval(self.interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let closed =
                OptionFuture::from(self.stream.as_mut().map(RegionHeartbeatStream::closed));
            tokio::select! {
                Some(()) = closed => {
                    self.stream = None;
                    ticks.reset_after(self.next_reopen_delay());
                }
                _ = ticks.tick() => {
                    let result = self.tick().await;
                    self.record_result(result);

                    // Drain the reports here, or they could starve: while the scheduler's leader is unreachable, a
                    // tick takes so long that the next one is always due.
                    self.has_dropped_reports |= self.reports.capacity() == 0;
                    for _ in 0..self.reports.len() {
                        let Ok(report) = self.reports.try_recv() else { break };
                        self.forward(report);
                    }

                    if self.last_result == HeartbeatResult::Unreachable {
                        ticks.reset_after(RETRY_DELAY.min(self.interval));
                    } else if self.stats_source.take_config_changed() {
                        ticks.reset_immediately();
                    }
                }
                Some(report) = self.reports.recv() => self.forward(report),
            }
        }
    }

    /// Counts a stream that has ended, and returns the pause before the next.
    fn next_reopen_delay(&mut self) -> Duration {
        self.stream_failures += 1;
        if self.stream_failures == STREAM_FAILURES_MAX {
            warn!(self.logger, "region reports are refused; can this store reach every scheduler?");
        }
        if self.stream_failures < STREAM_FAILURES_MAX { REOPEN_DELAY } else { self.interval }
    }

    /// Forwards a replica's report. Drops it if the stream is missing or full.
    fn forward(&mut self, mut report: pdpb::RegionHeartbeatRequest) {
        report.header = self.scheduler.header();
        if let Some(stream) = &self.stream {
            self.has_dropped_reports |= !stream.try_send(report);
        }
    }

    /// Sends one heartbeat. After an outage, first registers the store and reports all regions.
    async fn tick(&mut self) -> SchedulerResult<()> {
        // Check on every tick: a frozen leader does not close its streams, and the membership may have changed.
        self.scheduler.update_leader().await;
        let addresses = self.scheduler.addresses();
        if self.saved_schedulers != addresses {
            self.saved_schedulers.clone_from(&addresses);
            self.stats_source.save_schedulers(addresses);
        }

        if self.stream.is_some() {
            self.stream_failures = 0;
        }
        let mut needs_stream = !self.has_stream();
        if needs_stream {
            self.scheduler.put_store(self.stats_source.registration()).await?;
            // If the leader is unreachable, that call has failed over to another member. If that member already
            // forwards the existing stream, the stream can stay.
            needs_stream = !self.has_stream();
        }

        if needs_stream {
            let store_id = self.stats_source.registration().id;
            let stats_source = self.stats_source.clone();
            let on_response = move |response| stats_source.on_region_heartbeat_response(response);
            self.stream = Some(RegionHeartbeatStream::open(&self.scheduler, store_id, on_response));
        }

        if needs_stream || self.region_report_countdown == 0 {
            let include_hibernating = std::mem::take(&mut self.has_dropped_reports) || needs_stream;
            self.stats_source.request_region_reports(include_hibernating);
            self.region_report_countdown = HEARTBEATS_PER_REGION_REPORT;
        }
        self.region_report_countdown -= 1;

        let stats = self.stats_source.store_stats();
        let sent_at = SystemClock.monotonic();
        let response = self.scheduler.store_heartbeat(stats).await?;
        self.stats_source.on_store_heartbeat_response(response, SystemClock.monotonic() - sent_at);
        Ok(())
    }

    /// Whether a stream is open to the scheduler member that currently receives this store's calls.
    fn has_stream(&self) -> bool {
        let current = self.scheduler.current_index();
        self.stream
            .as_ref()
            .is_some_and(|stream| !stream.is_closed() && stream.address_index == current)
    }

    /// Records a heartbeat's result, and drops the stream on failure. Logs only changes, since an outage may last days.
    fn record_result(&mut self, result: SchedulerResult<()>) {
        // A store that runs on an old copy of its data directory has lost writes, and must not keep serving.
        if let Err(error) = &result
            && let Err(corruption) = check_old_copy(error)
        {
            raise_alarm(&corruption);
            fatal(&corruption.to_string());
        }

        let outcome = match &result {
            Ok(()) => HeartbeatResult::Accepted,
            Err(SchedulerError::Unreachable(_)) => HeartbeatResult::Unreachable,
            Err(
                SchedulerError::Refused(_)
                | SchedulerError::NotFound(_)
                | SchedulerError::WrongCluster(_)
                | SchedulerError::PermissionDenied(_),
            ) => HeartbeatResult::Refused,
        };
        if outcome != HeartbeatResult::Accepted {
            self.stream = None;
        }

        if self.last_result == outcome {
            return;
        }
        self.last_result = outcome;
        match result {
            Ok(()) => info!(self.logger, "the scheduler is responding again"),
            Err(SchedulerError::Unreachable(reason)) => {
                warn!(self.logger, "the scheduler is not responding; serving without it";
                    "reason" => reason);
            }
            Err(refusal) => {
                error!(self.logger, "the scheduler refuses this store; serving without it";
                    "reason" => %refusal);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Tests the contents of each heartbeat. The tests drive the ticks.

    use parking_lot::Mutex;

    use super::*;
    use crate::fixtures::{
        CLUSTER_ID, FakeScheduler, discard_logger, new_scheduler_client, wait_until,
    };

    /// A store with one region. Records on which tick its regions are requested, and whether the stream is new.
    #[derive(Default)]
    struct FakeStore {
        beats: Mutex<u32>,
        report_requests: Mutex<Vec<(u32, bool)>>,
        /// How long each tick takes.
        delay: Duration,
    }

    fn region(id: u64) -> metapb::Region {
        let peers = vec![metapb::Peer { id: 11, store_id: 1, ..Default::default() }];
        metapb::Region { id, peers, ..Default::default() }
    }

    impl StatsSource for FakeStore {
        fn store_stats(&self) -> pdpb::StoreStats {
            *self.beats.lock() += 1;
            std::thread::park_timeout(self.delay);
            pdpb::StoreStats { store_id: 1, ..Default::default() }
        }

        fn request_region_reports(&self, is_new_stream: bool) {
            let beat = *self.beats.lock();
            self.report_requests.lock().push((beat, is_new_stream));
        }

        fn registration(&self) -> metapb::Store {
            metapb::Store { id: 1, ..Default::default() }
        }

        fn save_schedulers(&self, _: String) {}

        fn on_store_heartbeat_response(&self, _: pdpb::StoreHeartbeatResponse, _: Duration) {}

        fn take_config_changed(&self) -> bool {
            false
        }

        fn on_region_heartbeat_response(&self, _: pdpb::RegionHeartbeatResponse) {}
    }

    /// Regions are reported on every fourth tick.
    async fn heartbeats() -> (Heartbeats, FakeScheduler, Arc<FakeStore>) {
        let scheduler = FakeScheduler::default();
        let store = Arc::new(FakeStore::default());
        let interval = Duration::from_secs(1);
        let (_, reports) = mpsc::channel(1);
        let stats_source = Arc::clone(&store) as Arc<dyn StatsSource>;
        let client = scheduler.client().await;
        (
            Heartbeats::new(client, stats_source, interval, reports, discard_logger()),
            scheduler,
            store,
        )
    }

    #[tokio::test]
    async fn a_store_sends_its_heartbeat_on_every_tick_and_reports_regions_at_once_and_then_periodically()
     {
        let (mut heartbeats, scheduler, store) = heartbeats().await;
        let report = |id| pdpb::RegionHeartbeatRequest {
            region: Some(region(id)),
            ..pdpb::RegionHeartbeatRequest::default()
        };

        heartbeats.forward(report(3));
        for _ in 0..9 {
            heartbeats.tick().await.expect("the scheduler is there");
        }
        heartbeats.forward(report(4));
        assert_eq!(*store.report_requests.lock(), [(0, true), (4, false), (8, false)]);
        assert_eq!(
            (scheduler.call_count("put_store"), scheduler.call_count("store_heartbeat")),
            (1, 9)
        );

        wait_until("the reports are there", || scheduler.state().heartbeats.len() == 1).await;
        let result = scheduler.state().heartbeats.clone();
        let regions: Vec<u64> =
            result.iter().flat_map(|beat| &beat.region).map(|region| region.id).collect();
        assert_eq!(regions, [4], "what had no stream is dropped");
        let of_cluster = |beat: &pdpb::RegionHeartbeatRequest| {
            beat.header.as_ref().is_some_and(|header| header.cluster_id == CLUSTER_ID)
        };
        assert!(result.iter().all(of_cluster));
    }

    #[tokio::test]
    async fn a_stream_at_another_member_is_kept_while_the_leader_is_out_of_reach() {
        let (mut heartbeats, member, store) = heartbeats().await;
        heartbeats.scheduler = new_scheduler_client(&[member.serve().await, "127.0.0.1:1".into()]);
        let client_urls = vec!["http://127.0.0.1:1".into()];
        member.state().leader = Some(pdpb::Member { client_urls, ..Default::default() });
        for _ in 0..3 {
            heartbeats.tick().await.expect("the member passes it on");
        }
        assert_eq!(member.call_count("put_store"), 3, "each tick has tried the leader");
        assert_eq!(*store.report_requests.lock(), [(0, true)]);
    }

    #[tokio::test]
    async fn ticks_that_outlast_their_interval_do_not_starve_the_reports() {
        let (mut heartbeats, scheduler, _) = heartbeats().await;
        let (sender, reports) = mpsc::channel(10_000);
        while sender.try_send(pdpb::RegionHeartbeatRequest::default()).is_ok() {}
        heartbeats.reports = reports;
        heartbeats.interval = Duration::from_millis(1);
        heartbeats.stats_source =
            Arc::new(FakeStore { delay: Duration::from_millis(20), ..FakeStore::default() });
        tokio::spawn(heartbeats.run());
        wait_until("two ticks are over", || scheduler.call_count("store_heartbeat") > 2).await;
        assert_eq!(sender.capacity(), sender.max_capacity());
    }

    #[tokio::test]
    async fn all_regions_report_once_more_after_a_full_stream_has_dropped_a_report() {
        let (mut heartbeats, _scheduler, store) = heartbeats().await;
        for _ in 0..3 {
            heartbeats.tick().await.expect("the scheduler is there");
        }
        // The stream's task cannot run meanwhile, because the test has only one thread.
        for _ in 0..=crate::scheduler_client::QUEUED_HEARTBEATS_MAX {
            heartbeats.forward(pdpb::RegionHeartbeatRequest::default());
        }
        for _ in 0..6 {
            heartbeats.tick().await.expect("the scheduler is there");
        }
        assert_eq!(*store.report_requests.lock(), [(0, true), (4, true), (8, false)]);
    }

    /// The scheduler may have restarted and know nothing.
    #[tokio::test]
    async fn a_scheduler_that_was_away_gets_the_registration_and_all_reports_again() {
        let (mut heartbeats, scheduler, store) = heartbeats().await;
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

        let report_requests = store.report_requests.lock().clone();
        assert_eq!(
            report_requests.iter().map(|(_, is_new)| *is_new).collect::<Vec<_>>(),
            [true, true]
        );
        wait_until("there is a new stream", || scheduler.call_count("region_heartbeat") == 2).await;
        assert_eq!(scheduler.call_count("put_store"), 3, "one of them in vain");
    }
}
