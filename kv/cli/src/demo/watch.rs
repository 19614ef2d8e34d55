//! `skerry demo watch`: the leader of an etcd tenant is killed while clients write to it and watch it.
//!
//! 1. Each store gets a writer and some watchers, which use etcd's API.
//! 2. The leader's store is killed. Its watchers resume on the next store after their last event, as etcd's clients do.
//!    The other watches continue.
//! 3. Every watcher must have received each acknowledged write at its revision, in order, and once.
//!
//! A *tenant* is one virtual etcd cluster inside Skerry, with its own keys, revisions and leases.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use skerry_net::DialerExt as _;
use skerry_proto::etcdserverpb::kv_client::KvClient;
use skerry_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use skerry_proto::etcdserverpb::watch_client::WatchClient;
use skerry_proto::etcdserverpb::watch_request::RequestUnion;
use skerry_proto::etcdserverpb::{
    Event, PutRequest, StatusRequest, WatchCreateRequest, WatchRequest,
};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};

use super::balance::wait_for_startup;
use super::clients::ClientStats;
use super::cluster_view::ClusterView;
use super::failover::{WRITE_DURATION, milliseconds};
use super::runner::{DemoRunner, STEP_TIMEOUT, StopReason};
use crate::error::Error;
use crate::security;

/// The only key that is written and watched.
const KEY: &str = "/demo";
const WATCHERS_PER_STORE: usize = 4;
/// The delay between a client's requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);
/// How often throughput is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// A write of [`KEY`]. Writes are ordered by revision.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Write {
    revision: i64,
    value: Bytes,
}

/// The state that the writers and watchers share.
struct Clients {
    /// One channel to each store's etcd API.
    channels: Vec<Channel>,
    history: Mutex<WatchHistory>,
}

/// The writes and events that the clients have observed.
#[derive(Default)]
struct WatchHistory {
    stats: ClientStats,
    acknowledged: BTreeSet<Write>,
    /// For each watcher, its events in the order of arrival.
    events: Vec<Vec<Write>>,
    /// How many times a watch was resumed after its stream broke.
    resumed: usize,
    /// The longest time between two events of a watcher.
    gap_max: Duration,
}

/// Runs the demo and returns its summary.
pub(super) async fn run(runner: &mut DemoRunner, stores: u16) -> Result<String, StopReason> {
    let stores = usize::from(stores);
    let watchers = WATCHERS_PER_STORE * stores;
    let is_all_up = |view: &ClusterView| view.is_healthy(stores);
    wait_for_startup(runner, stores).await?;

    runner
        .set_caption(format!("{stores} clients write to an etcd tenant, and {watchers} watch it"));
    let clients = Arc::new(Clients::new(&runner.cluster.etcd_addresses(), watchers));
    let mut writers: JoinSet<_> = (0..stores).map(|index| clients.clone().write(index)).collect();
    let _watchers: JoinSet<_> = (0..watchers).map(|index| clients.clone().watch(index)).collect();
    let first_revision = 1;
    clients.run_until(runner, WRITE_DURATION, first_revision, is_all_up).await?;

    let leader = clients.leader().await?;
    let address = runner.store_address(leader);
    runner.set_caption(format!(
        "store {leader}, which leads the tenant, is killed; its watchers resume elsewhere"
    ));
    runner.kill(&address)?;
    // Each writer may have one write in flight. A revision beyond those must come from a new leader.
    let failover_revision = clients.revision() + stores as i64 + 1;
    clients
        .run_until(runner, WRITE_DURATION, failover_revision, |view| {
            view.up_stores().count() < stores
        })
        .await?;

    runner.set_caption(format!("store {leader} is started again and catches up"));
    runner.restart(&address)?;
    clients.run_until(runner, SAMPLE_INTERVAL, failover_revision, is_all_up).await?;

    runner.set_caption("writes have stopped; each watcher's events are compared with the writes");
    writers.shutdown().await;
    clients.run_until(runner, SAMPLE_INTERVAL, clients.revision(), is_all_up).await?;
    runner.run_until_quiet(ClusterView::is_fully_replicated).await?;

    let history = clients.history.lock();
    let writes = history.acknowledged.len();
    let resumed = history.resumed;
    let gap_ms = milliseconds(history.gap_max);
    let events = history.stats.events;
    let (missed, repeated) = history.count_missed_and_repeated();

    runner.record_result("killed_store", leader);
    runner.record_result("writes_acknowledged", writes);
    runner.record_result("events", events);
    runner.record_result("watches_resumed", resumed);
    runner.record_result("gap_ms", gap_ms);
    runner.record_result("missed", missed);
    runner.record_result("repeated", repeated);
    Ok(format!(
        "{watchers} watchers got {events} events for {writes} acknowledged writes. Store {leader} was killed, and \
         {resumed} watches resumed elsewhere; the longest pause was {gap_ms} ms. Events missed: {missed}, repeated or \
         out of order: {repeated}"
    ))
}

impl WatchHistory {
    /// Returns how many events were missed, and how many were not newer than the one before.
    fn count_missed_and_repeated(&self) -> (usize, usize) {
        let mut missed = 0;
        let mut repeated = 0;
        for events in &self.events {
            let received: BTreeSet<_> = events.iter().cloned().collect();
            missed += self.acknowledged.difference(&received).count();
            repeated +=
                events.windows(2).filter(|pair| pair[1].revision <= pair[0].revision).count();
        }
        (missed, repeated)
    }
}

impl Clients {
    fn new(addresses: &[String], watchers: usize) -> Clients {
        let dial = |address| {
            let endpoint = Endpoint::from_shared(format!("http://{address}"));
            security::dialer().connect_lazy(&endpoint.expect("a loopback address is valid"))
        };
        let history =
            WatchHistory { events: vec![Vec::new(); watchers], ..WatchHistory::default() };
        Clients { channels: addresses.iter().map(dial).collect(), history: Mutex::new(history) }
    }

    /// Returns the newest revision that was acknowledged, or 0 if there is none.
    fn revision(&self) -> i64 {
        self.history.lock().acknowledged.last().map_or(0, |write| write.revision)
    }

    /// Waits until the tenant has a leader, and returns the id of its store.
    async fn leader(&self) -> Result<u64, Error> {
        loop {
            let status =
                MaintenanceClient::new(self.channels[0].clone()).status(StatusRequest {}).await;
            match status.map_err(|status| Error(status.to_string()))?.get_ref().leader {
                0 => sleep(REQUEST_INTERVAL).await,
                leader => return Ok(leader),
            }
        }
    }

    /// Displays the cluster and the clients for at least `duration`, until `condition` holds and all watchers have
    /// reached `revision`.
    async fn run_until(
        &self,
        runner: &mut DemoRunner,
        duration: Duration,
        revision: i64,
        condition: impl Fn(&ClusterView) -> bool,
    ) -> Result<(), StopReason> {
        let started_at = SystemClock.monotonic();
        loop {
            let acknowledged_before = self.history.lock().stats.acknowledged;
            let sampled_at = SystemClock.monotonic();
            runner.run_for(SAMPLE_INTERVAL).await?;

            let mut history = self.history.lock();
            let now = SystemClock.monotonic();
            let rate = (history.stats.acknowledged - acknowledged_before) * 1000
                / milliseconds(now - sampled_at);
            history.stats.rates.push(rate);
            runner.set_client_stats(history.stats.clone());

            let slowest_revision = history
                .events
                .iter()
                .map(|events| events.last().map_or(0, |write| write.revision))
                .min();
            if now >= started_at + duration
                && slowest_revision >= Some(revision)
                && condition(runner.view())
            {
                return Ok(());
            }
            if now > started_at + STEP_TIMEOUT {
                return Err(runner.timeout_error());
            }
        }
    }

    /// Writes unique values until aborted. Moves to the next store after a failure.
    async fn write(self: Arc<Self>, writer: usize) {
        let mut store = writer;
        for number in 0_u64.. {
            let value = Bytes::from(format!("{writer}-{number}"));
            let started_at = SystemClock.monotonic();
            let put = PutRequest { key: KEY.into(), value: value.clone(), ..PutRequest::default() };
            if let Ok(response) = KvClient::new(self.channels[store].clone()).put(put).await {
                let mut history = self.history.lock();
                let revision = response.get_ref().header.unwrap_or_default().revision;
                history.acknowledged.insert(Write { revision, value });
                history.stats.acknowledged += 1;
                history.stats.latency_max =
                    history.stats.latency_max.max(SystemClock.monotonic() - started_at);
            } else {
                self.history.lock().stats.failed += 1;
                store = (store + 1) % self.channels.len();
            }
            sleep(REQUEST_INTERVAL).await;
        }
    }

    /// Watches until aborted. Moves to the next store whenever the stream breaks.
    async fn watch(self: Arc<Self>, watcher: usize) {
        let mut last_event_at = None;
        for channel in self.channels.iter().cycle().skip(watcher) {
            self.watch_at(channel.clone(), watcher, &mut last_event_at).await;
            sleep(REQUEST_INTERVAL).await;
        }
    }

    /// Records events from one store, starting after the watcher's last event. Returns `None` when the stream breaks.
    async fn watch_at(
        &self,
        channel: Channel,
        watcher: usize,
        last_event_at: &mut Option<MonotonicTime>,
    ) -> Option<()> {
        let start_revision =
            self.history.lock().events[watcher].last().map_or(1, |write| write.revision + 1);
        let create = WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let responses =
            WatchClient::new(channel).watch(futures_util::stream::iter([request])).await;
        let mut responses = responses.ok()?.into_inner();

        loop {
            let response = responses.message().await.ok()??;
            let mut history = self.history.lock();
            let now = SystemClock.monotonic();
            if response.created && last_event_at.is_some() {
                history.resumed += 1;
            }

            for event in response.events {
                let kv = Event::decode(event).ok()?.kv?;
                history.events[watcher].push(Write { revision: kv.mod_revision, value: kv.value });
                history.stats.events += 1;
                if let Some(previous_at) = last_event_at.replace(now) {
                    history.gap_max = history.gap_max.max(now - previous_at);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_and_a_repeated_event_are_counted_but_not_a_write_whose_response_was_lost() {
        let writes = |revisions: &[i64]| {
            revisions
                .iter()
                .map(|&revision| Write { revision, value: Bytes::new() })
                .collect::<Vec<_>>()
        };

        let events = vec![writes(&[2, 3, 4]), writes(&[4]), writes(&[2, 2, 4, 3])];
        let history = WatchHistory {
            acknowledged: writes(&[2, 4]).into_iter().collect(),
            events,
            ..WatchHistory::default()
        };

        assert_eq!(history.count_missed_and_repeated(), (1, 2));
    }
}
