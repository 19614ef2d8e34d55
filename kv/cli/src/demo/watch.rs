//! `skerry demo watch`: the leader of an etcd tenant is killed while clients write to it and watch it.
//!
//! 1. Each store gets a writer and some watchers, which use etcd's API.
//! 2. The leader's store is killed. Its watchers resume on the next store after their last event, as etcd's clients do.
//!    The other watches go on.
//! 3. Every watcher must have got each acknowledged write at its revision, in order, and once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use skerry_base::time::{Clock as _, SystemClock};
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

use super::balance::is_fully_replicated;
use super::clients::ClientStats;
use super::cluster_view::ClusterView;
use super::failover::{WRITE_DURATION, milliseconds};
use super::runner::{DemoRunner, STEP_TIMEOUT, StopReason};
use crate::error::Error;
use crate::security;

const KEY: &str = "/demo";
const WATCHERS_PER_STORE: usize = 4;
/// Between a client's calls.
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// A revision, and the value that it has written.
type Write = (i64, Bytes);

struct Clients {
    /// To each store.
    channels: Vec<Channel>,
    history: Mutex<WatchHistory>,
}

#[derive(Default)]
struct WatchHistory {
    stats: ClientStats,
    acknowledged: BTreeSet<Write>,
    /// By watcher.
    events: Vec<Vec<Write>>,
    resumed: usize,
    /// The longest time between two events of a watcher.
    gap_max: Duration,
}

pub(super) async fn run(director: &mut DemoRunner, stores: u16) -> Result<String, StopReason> {
    let stores = usize::from(stores);
    let watchers = WATCHERS_PER_STORE * stores;
    let is_well =
        |view: &ClusterView| view.up_stores().count() == stores && is_fully_replicated(view);
    director.set_caption(format!("a scheduler and {stores} stores start, with a region or two"));
    director.run_until(|view, _| is_well(view)).await?;

    director
        .set_caption(format!("{stores} clients write to an etcd tenant, and {watchers} watch it"));
    let clients = Arc::new(Clients::new(director.cluster().etcd_addresses(), watchers));
    let mut writers: JoinSet<_> = (0..stores).map(|it| clients.clone().write(it)).collect();
    let _watchers: JoinSet<_> = (0..watchers).map(|it| clients.clone().watch(it)).collect();
    clients.run_until(director, WRITE_DURATION, 1, is_well).await?;

    let leader = clients.leader().await?;
    let victim = director.view().stores.iter().find(|store| store.id == leader);
    let address = victim.map(|store| store.address.clone()).unwrap_or_default();
    director.set_caption(format!(
        "store {leader}, which leads the tenant, is killed; its watchers resume elsewhere"
    ));
    director.cluster().kill(&address);
    // Each writer may have one write in flight. The next is a new leader's.
    let after = clients.revision() + stores as i64 + 1;
    clients
        .run_until(director, WRITE_DURATION, after, |view| view.up_stores().count() < stores)
        .await?;

    director.set_caption(format!("store {leader} is started again and catches up"));
    director.cluster().start_server(&address)?;
    clients.run_until(director, SAMPLE_INTERVAL, after, is_well).await?;
    director
        .set_caption("the writing has stopped; each watcher's events are compared with the writes");
    writers.shutdown().await;
    clients.run_until(director, SAMPLE_INTERVAL, clients.revision(), is_well).await?;
    director.run_until_quiet(is_fully_replicated).await?;

    let record = clients.history.lock();
    let writes = record.acknowledged.len();
    let resumed = record.resumed;
    let gap = milliseconds(record.gap_max);
    let events = record.stats.events;
    let (missed, repeated) = record.count_missed_and_repeated();
    director.record_result("killed_store", leader);
    director.record_result("writes_acknowledged", writes);
    director.record_result("events", events);
    director.record_result("watches_resumed", resumed);
    director.record_result("gap_ms", gap);
    director.record_result("missed", missed);
    director.record_result("repeated", repeated);
    Ok(format!(
        "{watchers} watchers got {events} events for {writes} acknowledged writes. Store {leader} was killed, and \
         {resumed} watches resumed elsewhere; the longest pause was {gap} ms. Events missed: {missed}, repeated or out \
         of order: {repeated}"
    ))
}

impl WatchHistory {
    /// Returns how many events were missed, and how many were not newer than the one before.
    fn count_missed_and_repeated(&self) -> (usize, usize) {
        self.events.iter().fold((0, 0), |(missed, repeated), events| {
            let got: BTreeSet<_> = events.iter().cloned().collect();
            let old = events.windows(2).filter(|pair| pair[1].0 <= pair[0].0);
            (missed + self.acknowledged.difference(&got).count(), repeated + old.count())
        })
    }
}

impl Clients {
    fn new(addresses: &[String], watchers: usize) -> Clients {
        let dial = |address| {
            let endpoint = Endpoint::from_shared(format!("http://{address}"));
            security::dialer().connect_lazy(&endpoint.expect("the stage has made the address"))
        };
        let record = WatchHistory { events: vec![Vec::new(); watchers], ..WatchHistory::default() };
        Clients { channels: addresses.iter().map(dial).collect(), history: Mutex::new(record) }
    }

    /// Returns the newest revision that was acknowledged.
    fn revision(&self) -> i64 {
        self.history.lock().acknowledged.last().map_or(0, |write| write.0)
    }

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

    /// Displays the cluster and the clients for `time`, and on until `holds` and all watchers have reached `revision`.
    async fn run_until(
        &self,
        director: &mut DemoRunner,
        time: Duration,
        revision: i64,
        holds: impl Fn(&ClusterView) -> bool,
    ) -> Result<(), StopReason> {
        let began = SystemClock.monotonic();
        loop {
            let before = self.history.lock().stats.acknowledged;
            let sampled_at = SystemClock.monotonic();
            director.run_for(SAMPLE_INTERVAL).await?;
            let mut record = self.history.lock();
            let now = SystemClock.monotonic();
            let rate = (record.stats.acknowledged - before) * 1000 / milliseconds(now - sampled_at);
            record.stats.rates.push(rate);
            director.set_client_stats(record.stats.clone());
            let reached = record.events.iter().map(|it| it.last().map_or(0, |write| write.0)).min();
            if now >= began + time && reached >= Some(revision) && holds(director.view()) {
                return Ok(());
            } else if now > began + STEP_TIMEOUT {
                return Err(director.timeout_error());
            }
        }
    }

    async fn write(self: Arc<Self>, writer: usize) {
        let mut store = writer;
        for number in 0_u64.. {
            let value = Bytes::from(format!("{writer}-{number}"));
            let began = SystemClock.monotonic();
            let put = PutRequest { key: KEY.into(), value: value.clone(), ..PutRequest::default() };
            if let Ok(done) = KvClient::new(self.channels[store].clone()).put(put).await {
                let mut record = self.history.lock();
                record
                    .acknowledged
                    .insert((done.get_ref().header.unwrap_or_default().revision, value));
                record.stats.acknowledged += 1;
                record.stats.latency_max =
                    record.stats.latency_max.max(SystemClock.monotonic() - began);
            } else {
                self.history.lock().stats.failed += 1;
                store = (store + 1) % self.channels.len();
            }
            sleep(REQUEST_INTERVAL).await;
        }
    }

    async fn watch(self: Arc<Self>, watcher: usize) {
        let mut last_at = None;
        for channel in self.channels.iter().cycle().skip(watcher) {
            self.watch_at(channel.clone(), watcher, &mut last_at).await;
            sleep(REQUEST_INTERVAL).await;
        }
    }

    /// Returns when the stream breaks.
    async fn watch_at(
        &self,
        channel: Channel,
        watcher: usize,
        last_at: &mut Option<Duration>,
    ) -> Option<()> {
        let start_revision =
            self.history.lock().events[watcher].last().map_or(1, |write| write.0 + 1);
        let create = WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let responses =
            WatchClient::new(channel).watch(futures_util::stream::iter([request])).await;
        let mut responses = responses.ok()?.into_inner();
        loop {
            let response = responses.message().await.ok()??;
            let mut record = self.history.lock();
            let now = SystemClock.monotonic();
            record.resumed += usize::from(response.created && last_at.is_some());
            for event in response.events {
                let kv = Event::decode(event).ok()?.kv?;
                record.events[watcher].push((kv.mod_revision, kv.value));
                record.stats.events += 1;
                record.gap_max = record.gap_max.max(now - last_at.replace(now).unwrap_or(now));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_and_a_repeated_event_are_counted_but_not_a_write_whose_response_was_lost() {
        let writes =
            |revisions: &[i64]| revisions.iter().map(|it| (*it, Bytes::new())).collect::<Vec<_>>();
        let events = vec![writes(&[2, 3, 4]), writes(&[4]), writes(&[2, 2, 4, 3])];
        let record = WatchHistory {
            acknowledged: writes(&[2, 4]).into_iter().collect(),
            events,
            ..WatchHistory::default()
        };
        assert_eq!(record.count_missed_and_repeated(), (1, 2));
    }
}
