//! `skerry demo watch`: the leader of an etcd tenant is killed while clients write to it and watch it.
//!
//! 1. Each store gets a writer and some watchers, which use etcd's API.
//! 2. The leader's store is killed. Its watchers resume on the next store after their last event, as etcd's clients do.
//!    The other watches go on.
//! 3. Every watcher must have got each acknowledged write at its revision, in order, and once.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use skerry_base::time::{Clock as _, SystemClock};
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

use super::balance::is_whole;
use super::cluster_view::ClusterView;
use super::crowd::ClientStats;
use super::director::{Director, PATIENCE, Stop};
use super::failover::{WRITING, milliseconds};
use crate::error::Error;
use crate::security;

const KEY: &str = "/demo";
const WATCHERS_PER_STORE: usize = 4;
/// Between a client's calls.
const PAUSE: Duration = Duration::from_millis(40);
const SAMPLE: Duration = Duration::from_millis(250);

/// A revision, and the value that it has written.
type Write = (i64, Bytes);

struct Clients {
    /// To each store.
    channels: Vec<Channel>,
    record: Mutex<Record>,
}

#[derive(Default)]
struct Record {
    stats: ClientStats,
    acknowledged: BTreeSet<Write>,
    /// By watcher.
    events: Vec<Vec<Write>>,
    resumed: usize,
    /// The longest time between two events of a watcher.
    gap: Duration,
}

pub(super) async fn play(director: &mut Director, stores: u16) -> Result<String, Stop> {
    let stores = usize::from(stores);
    let watchers = WATCHERS_PER_STORE * stores;
    let is_well = |view: &ClusterView| view.up().count() == stores && is_whole(view);
    director.act(format!("a scheduler and {stores} stores start, with a region or two"));
    director.until(|view, _| is_well(view)).await?;

    director.act(format!("{stores} clients write to an etcd tenant, and {watchers} watch it"));
    let clients = Arc::new(Clients::new(director.stage().etcd_addresses(), watchers));
    let mut writers = JoinSet::from_iter((0..stores).map(|it| clients.clone().write(it)));
    let _watchers = JoinSet::from_iter((0..watchers).map(|it| clients.clone().watch(it)));
    clients.show(director, WRITING, 1, is_well).await?;

    let leader = clients.leader().await?;
    let victim = director.view().stores.iter().find(|store| store.id == leader);
    let address = victim.map(|store| store.address.clone()).unwrap_or_default();
    director.act(format!(
        "store {leader}, which leads the tenant, is killed; its watchers resume elsewhere"
    ));
    director.stage().kill(&address);
    // Each writer may have one write in flight. The next is a new leader's.
    let after = clients.revision() + stores as i64 + 1;
    clients.show(director, WRITING, after, |view| view.up().count() < stores).await?;

    director.act(format!("store {leader} is started again and catches up"));
    director.stage().revive(&address)?;
    clients.show(director, SAMPLE, after, is_well).await?;
    director.act("the writing has stopped; each watcher's events are compared with the writes");
    writers.shutdown().await;
    clients.show(director, SAMPLE, clients.revision(), is_well).await?;
    director.until_quiet(is_whole).await?;

    let record = clients.record();
    let (writes, resumed, gap) =
        (record.acknowledged.len(), record.resumed, milliseconds(record.gap));
    let (events, (missed, repeated)) = (record.stats.events, record.faults());
    director.note("killed_store", leader);
    director.note("writes_acknowledged", writes);
    director.note("events", events);
    director.note("watches_resumed", resumed);
    director.note("gap_ms", gap);
    director.note("missed", missed);
    director.note("repeated", repeated);
    Ok(format!(
        "{watchers} watchers got {events} events for {writes} acknowledged writes. Store {leader} was killed, and \
         {resumed} watches resumed elsewhere; the longest pause was {gap} ms. Events missed: {missed}, repeated or out \
         of order: {repeated}"
    ))
}

impl Record {
    /// Returns how many events were missed, and how many were not newer than the one before.
    fn faults(&self) -> (usize, usize) {
        self.events.iter().fold((0, 0), |(missed, repeated), events| {
            let got = BTreeSet::from_iter(events.iter().cloned());
            let old = events.windows(2).filter(|pair| pair[1].0 <= pair[0].0);
            (missed + self.acknowledged.difference(&got).count(), repeated + old.count())
        })
    }
}

impl Clients {
    fn new(addresses: &[String], watchers: usize) -> Clients {
        let dial = |address| {
            let endpoint = Endpoint::from_shared(format!("http://{address}"));
            security::dialer().lazy(&endpoint.expect("the stage has made the address"))
        };
        let record = Record { events: vec![Vec::new(); watchers], ..Record::default() };
        Clients { channels: addresses.iter().map(dial).collect(), record: Mutex::new(record) }
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().expect("no holder panics")
    }

    /// Returns the newest revision that was acknowledged.
    fn revision(&self) -> i64 {
        self.record().acknowledged.last().map_or(0, |write| write.0)
    }

    async fn leader(&self) -> Result<u64, Error> {
        loop {
            let status =
                MaintenanceClient::new(self.channels[0].clone()).status(StatusRequest {}).await;
            match status.map_err(|status| Error(status.to_string()))?.get_ref().leader {
                0 => sleep(PAUSE).await,
                leader => return Ok(leader),
            }
        }
    }

    /// Displays the cluster and the clients for `time`, and on until `holds` and all watchers have reached `revision`.
    async fn show(
        &self,
        director: &mut Director,
        time: Duration,
        revision: i64,
        holds: impl Fn(&ClusterView) -> bool,
    ) -> Result<(), Stop> {
        let began = SystemClock.monotonic();
        loop {
            let (before, sampled_at) = (self.record().stats.acknowledged, SystemClock.monotonic());
            director.pass(SAMPLE).await?;
            let (mut record, now) = (self.record(), SystemClock.monotonic());
            let rate = (record.stats.acknowledged - before) * 1000 / milliseconds(now - sampled_at);
            record.stats.rates.push(rate);
            director.show_count(record.stats.clone());
            let reached = record.events.iter().map(|it| it.last().map_or(0, |write| write.0)).min();
            if now >= began + time && reached >= Some(revision) && holds(director.view()) {
                return Ok(());
            } else if now > began + PATIENCE {
                return Err(director.timed_out());
            }
        }
    }

    async fn write(self: Arc<Self>, writer: usize) {
        let mut store = writer;
        for number in 0_u64.. {
            let (value, began) =
                (Bytes::from(format!("{writer}-{number}")), SystemClock.monotonic());
            let put = PutRequest { key: KEY.into(), value: value.clone(), ..PutRequest::default() };
            if let Ok(done) = KvClient::new(self.channels[store].clone()).put(put).await {
                let mut record = self.record();
                record
                    .acknowledged
                    .insert((done.get_ref().header.unwrap_or_default().revision, value));
                record.stats.acknowledged += 1;
                record.stats.longest = record.stats.longest.max(SystemClock.monotonic() - began);
            } else {
                self.record().stats.failed += 1;
                store = (store + 1) % self.channels.len();
            }
            sleep(PAUSE).await;
        }
    }

    async fn watch(self: Arc<Self>, watcher: usize) {
        let mut last_at = None;
        for channel in self.channels.iter().cycle().skip(watcher) {
            self.watch_at(channel.clone(), watcher, &mut last_at).await;
            sleep(PAUSE).await;
        }
    }

    /// Returns when the stream breaks.
    async fn watch_at(
        &self,
        channel: Channel,
        watcher: usize,
        last_at: &mut Option<Duration>,
    ) -> Option<()> {
        let start_revision = self.record().events[watcher].last().map_or(1, |write| write.0 + 1);
        let create = WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let responses =
            WatchClient::new(channel).watch(futures_util::stream::iter([request])).await;
        let mut responses = responses.ok()?.into_inner();
        loop {
            let response = responses.message().await.ok()??;
            let (mut record, now) = (self.record(), SystemClock.monotonic());
            record.resumed += usize::from(response.created && last_at.is_some());
            for event in response.events {
                let kv = Event::decode(event).ok()?.kv?;
                record.events[watcher].push((kv.mod_revision, kv.value));
                record.stats.events += 1;
                record.gap = record.gap.max(now - last_at.replace(now).unwrap_or(now));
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
            |revisions: &[i64]| Vec::from_iter(revisions.iter().map(|it| (*it, Bytes::new())));
        let events = vec![writes(&[2, 3, 4]), writes(&[4]), writes(&[2, 2, 4, 3])];
        let record = Record {
            acknowledged: writes(&[2, 4]).into_iter().collect(),
            events,
            ..Record::default()
        };
        assert_eq!(record.faults(), (1, 2));
    }
}
