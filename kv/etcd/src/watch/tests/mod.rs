//! Watches on one store. A response is shown as `id@revision`, its flags and its events.

mod catch_up;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_channel::mpsc;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use skerry_base::random::Rng;
use skerry_proto::etcdserverpb::watch_request::RequestUnion;
use skerry_proto::etcdserverpb::{WatchCreateRequest as Create, *};
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine as _, KeyRange, WriteBatch};

use super::interval_tree::IntervalTree;
use super::stream::WATCHERS_MAX;
use super::{NO_REPLICA, PART_COMPACTED, REVISION_REGRESSED, StreamMemory, Watches};
use crate::auth::TRUSTED;
use crate::reader::key_range;
use crate::rows::{CONTINUE, LogPosition};
use crate::tests::fixture::{Fixture, TENANT, UnlimitedMemory, put};
use crate::{Credentials, Error, Host, Request, Result};

const NOTHING: [&str; 0] = [];
const SECOND: Duration = Duration::from_secs(1);

struct Client<'a> {
    fixture: &'a Fixture,
    requests: mpsc::Sender<Result<WatchRequest>>,
    responses: BoxStream<'static, Result<WatchResponse>>,
    allowed_bytes: Arc<AtomicUsize>,
}

/// Grants any reservation up to a size.
struct Limited {
    bytes_max: Arc<AtomicUsize>,
    host: Arc<Host>,
}

impl StreamMemory for Limited {
    fn try_reserve_watchers(&self, bytes: usize) -> bool {
        self.try_reserve_events(bytes)
    }

    fn try_reserve_events(&self, bytes: usize) -> bool {
        bytes <= self.bytes_max.load(Relaxed)
    }

    fn reserve_events(&self, bytes: usize) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            while !self.try_reserve_events(bytes) {
                super::sleep_before_retry(&self.host).await;
            }
        })
    }

    fn is_under_pressure(&self) -> bool {
        !self.try_reserve_events(1 << 20)
    }
}

impl Fixture {
    pub(crate) fn watched() -> (Fixture, Arc<Watches>) {
        Fixture::watch(Fixture::new())
    }

    fn watch(fixture: Fixture) -> (Fixture, Arc<Watches>) {
        let watches = Watches::new(fixture.etcd.host.clone());
        let notified = watches.clone();
        fixture.world().on_apply = Some(Arc::new(move || notified.notify(TENANT)));
        (fixture, watches)
    }

    /// Returns the output of `future`, if that needs no time to pass.
    pub(crate) fn at_once<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let host = &self.etcd.host;
        self.run(host.timeout_at(host.runtime.now() + Duration::from_micros(1), future))
    }

    fn client(&self, watches: &Arc<Watches>) -> Client<'_> {
        self.client_as(watches, &TRUSTED)
    }

    fn client_as(&self, watches: &Arc<Watches>, credentials: &Credentials) -> Client<'_> {
        let (requests, received) = mpsc::channel(1_000);
        let allowed_bytes = Arc::new(AtomicUsize::new(usize::MAX));
        let memory = Limited { bytes_max: allowed_bytes.clone(), host: self.etcd.host.clone() };
        let responses = watches.open(TENANT, credentials, Arc::new(memory), received.boxed());
        Client { fixture: self, requests, responses, allowed_bytes }
    }

    fn set(&self, key: &str, value: &str) {
        self.execute(Request::Put(put(key.to_string(), value.to_string()))).unwrap();
    }

    fn set_many(&self, count: usize, bytes: usize) {
        self.execute_all(
            (0..count).map(|index| Request::Put(put(format!("k{index}"), vec![b'v'; bytes]))),
        );
    }

    fn delete(&self, Create { key, range_end, .. }: Create) {
        self.execute(Request::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false }))
            .unwrap();
    }

    pub(crate) fn compact(&self, revision: i64, physical: bool) {
        self.execute(Request::Compact(CompactionRequest { revision, physical })).unwrap();
    }
}

impl Client<'_> {
    fn send(&mut self, request: RequestUnion) -> &mut Self {
        self.requests.try_send(Ok(WatchRequest { request_union: Some(request) })).unwrap();
        self
    }

    fn create(&mut self, request: Create) -> &mut Self {
        self.send(RequestUnion::CreateRequest(request))
    }

    fn cancel(&mut self, watch_id: i64) -> &mut Self {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
    }

    fn progress(&mut self) -> &mut Self {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}))
    }

    fn take(&mut self, count: usize) -> Vec<WatchResponse> {
        let next = || self.fixture.at_once(self.responses.next())?;
        std::iter::from_fn(next).take(count).map(Result::unwrap).collect()
    }

    fn read(&mut self) -> Vec<String> {
        self.take(usize::MAX).into_iter().map(show).collect()
    }
}

fn show(response: WatchResponse) -> String {
    let text = |bytes: &Bytes| format!("{:.4}", String::from_utf8_lossy(bytes));
    let event = |bytes: &Bytes| {
        let Event { r#type, kv, prev_kv } = Event::decode(&**bytes).unwrap();
        let kv = kv.unwrap();
        let before = prev_kv.map(|kv| format!("({})", text(&kv.value)));
        [&text(&kv.key), ["=", "-"][r#type as usize], &text(&kv.value), &before.unwrap_or_default()]
            .concat()
    };

    let mut words = vec![format!("{}@{}", response.watch_id, response.header.unwrap().revision)];
    let flags = [
        (response.created, "created".into()),
        (response.canceled, "canceled".into()),
        (response.fragment, "fragment".into()),
        (response.compact_revision != 0, format!("compacted={}", response.compact_revision)),
        (!response.cancel_reason.is_empty(), response.cancel_reason),
        (response.events.len() > 5, format!("{} events", response.events.len())),
    ];
    words.extend(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, word)| word));
    words.extend(response.events.iter().filter(|_| response.events.len() <= 5).map(event));
    words.join(" ")
}

fn keys(key: &str, end: &str) -> Create {
    Create { key: key.to_string().into(), range_end: end.to_string().into(), ..Create::default() }
}

fn all_from(start_revision: i64) -> Create {
    Create { start_revision, ..keys("\0", "\0") }
}

#[test]
fn new_revisions_are_sent_singly_and_old_ones_in_batches_with_the_options_of_each_watcher() {
    let (fixture, watches) = Fixture::watched();
    let mut client = fixture.client(&watches);
    client.create(Create { prev_kv: true, ..keys("a", "") });
    client.create(Create { filters: vec![0], ..keys("a", "c") });
    client.create(Create { filters: vec![1, 7], ..keys("", "b") });
    client.requests.close_channel();
    assert_eq!(client.read(), ["0@1 created", "1@1 created", "2@1 created"]);
    for (key, value) in [("a", "1"), ("a", "2"), ("b", "3"), ("c", "4")] {
        fixture.set(key, value);
    }
    fixture.delete(all_from(0));
    assert_eq!(
        client.read(),
        ["0@2 a=1", "2@2 a=1", "0@3 a=2(1)", "2@3 a=2", "0@6 a-(2)", "1@6 a- b-"]
    );
    assert_eq!((fixture.world().blocking_reads, watches.cached_bytes.load(Relaxed)), (0, 0));

    let old = Create { start_revision: 3, prev_kv: true, ..keys("a", "c") };
    assert_eq!(
        fixture.client(&watches).create(old).read(),
        ["0@6 created", "0@6 a=2(1) b=3 a-(2) b-(3)"]
    );
    fixture.wait(100 * SECOND);
    assert_eq!((watches.watcher_count(TENANT), fixture.has_timers()), (3, false));
    drop(client);
    assert!(watches.groups.lock().is_empty());
}

#[test]
fn watch_ids_cancellations_and_refusals_match_etcd() {
    let (fixture, watches) = Fixture::watched();
    let mut client = fixture.client(&watches);

    for watch_id in [1, 0, 0, 1, -1] {
        client.create(Create { watch_id, ..all_from(0) });
    }
    client.create(keys("a", "a")).create(all_from(-1)).cancel(0).cancel(0).cancel(2);

    let expected = [
        "1@1 created",
        "0@1 created",
        "2@1 created",
        "-1@1 created canceled mvcc: duplicate watch ID provided on the WatchStream",
        "-1@1 created",
        "-1@1 created canceled mvcc: watcher range is empty",
        "-1@1 created canceled etcdserver: mvcc: required revision has been compacted",
        "0@1 canceled",
        "2@1 canceled",
    ];
    assert_eq!(client.read(), expected);

    fixture.set("a", "");
    assert_eq!(client.read(), ["-1@2 a=", "1@2 a="]);
}

#[test]
fn progress_is_sent_only_to_watchers_that_have_started_and_periodically_only_to_quiet_ones() {
    let (fixture, watches) = Fixture::watched();
    fixture.world().record.progress_notify_interval_ms = 900;
    let mut client = fixture.client(&watches);
    assert_eq!(client.progress().read(), NOTHING);

    let notified = |request| Create { progress_notify: true, ..request };
    client
        .create(notified(keys("q", "")))
        .create(notified(all_from(3)))
        .create(keys("q", ""))
        .read();
    fixture.set("a", "");
    assert_eq!(client.progress().read(), NOTHING);

    fixture.wait(SECOND);
    assert_eq!(client.read(), ["0@2"]);

    fixture.set("b", "");
    assert_eq!(client.progress().read(), ["1@3 b=", "-1@3"]);

    for expected in [&["0@3"][..], &["0@3", "1@3"]] {
        fixture.wait(SECOND);
        assert_eq!(client.read(), expected);
    }

    // The write is acknowledged, but not yet dispatched.
    fixture.world().on_apply = None;
    fixture.set("c", "");
    assert_eq!(client.progress().read(), NOTHING);

    assert_eq!(fixture.client(&watches).create(all_from(0)).read(), ["0@4 created"]);
    assert_eq!(client.read(), ["1@4 c=", "-1@4"]);
}

#[test]
fn compaction_cancels_new_watchers_at_once_and_others_only_when_their_events_are_gone() {
    let (fixture, watches) = Fixture::watched();
    let [mut slow, mut slower, mut quiet] = [(); 3].map(|()| fixture.client(&watches));
    slow.create(all_from(0)).read();
    slower.create(all_from(0)).read();
    quiet.create(keys("q", "")).read();
    fixture.set_many(30, 5_000);
    assert!(watches.cached_bytes.load(Relaxed) < 110_000);
    fixture.compact(31, false);
    assert_eq!(
        fixture.client(&watches).create(all_from(30)).create(all_from(31)).read(),
        ["0@31 created", "0@0 canceled compacted=31", "1@31 created", "1@31 k29=vvvv"]
    );
    assert_eq!(slow.read()[..3], ["0@13 12 events", "0@14 k12=vvvv", "0@15 k13=vvvv"]);
    // Long enough for the events to expire that `slow` has read.
    fixture.wait(100 * SECOND);
    assert_eq!(slower.read(), ["0@0 canceled compacted=31"]);
    assert_eq!(slower.cancel(0).cancel(0).read(), ["0@31 canceled"]);
    assert_eq!(quiet.progress().read(), ["-1@31"]);

    // A snapshot brings a log that no longer begins where the watchers are.
    quiet.create(all_from(34)).read();
    fixture.world().on_apply = None;
    fixture.set_many(3, 0);
    fixture.compact(34, true);
    fixture.world().has_no_views = true;
    watches.notify(TENANT);
    assert_eq!(quiet.read(), NOTHING);
    fixture.world().has_no_views = false;
    fixture.wait(SECOND);
    let mut responses = quiet.read();
    responses.sort();
    assert_eq!(responses, ["0@0 canceled compacted=34", "1@34 k2="]);
}

#[test]
fn canceling_a_watcher_that_was_compacted_at_its_creation_reports_the_revision() {
    let (fixture, watches) = Fixture::watched();
    fixture.set_many(3, 0);
    fixture.compact(4, false);
    let responses = fixture.client(&watches).create(all_from(2)).cancel(0).read();
    assert_eq!(responses, ["0@4 created", "0@0 canceled compacted=4", "0@4 canceled"]);
}

#[test]
fn only_the_events_of_the_compacted_revision_lack_prev_kv() {
    let (fixture, watches) = Fixture::watched();
    for bytes in 1..4 {
        fixture.set_many(1, bytes);
    }
    fixture.compact(3, false);
    let responses = fixture.client(&watches).create(Create { prev_kv: true, ..all_from(3) }).read();
    assert_eq!(responses, ["0@4 created", "0@4 k0=vv k0=vvv(vv)"]);
}

#[test]
fn a_huge_revision_comes_whole_or_in_fragments_and_nothing_comes_between_them() {
    let (fixture, watches) = Fixture::watched();
    fixture.set_many(200, 3_000);
    let [mut whole, mut parts] = [(); 2].map(|()| fixture.client(&watches));
    let request = Create { prev_kv: true, ..all_from(0) };
    whole.create(all_from(0)).create(request.clone()).read();
    parts.create(Create { fragment: true, ..request }).read();
    fixture.delete(all_from(0));
    assert_eq!(whole.read(), ["0@202 200 events", "1@202 200 events"]);
    assert_eq!(show(parts.take(1).remove(0)), "0@202 fragment k0-(vvvv)");
    let rest = parts.cancel(0).read();
    assert!(rest[..198].iter().all(|line| line.starts_with("0@202 fragment ")));
    assert_eq!(rest[198..], ["0@202 k99-(vvvv)", "0@202 canceled"]);

    // Beyond the largest message.
    fixture.set_many(400, 3_000);
    whole.cancel(0).read();
    fixture.delete(all_from(0));
    let canceled = "1@0 canceled skerry: the events of revision 603 take over 1048576 bytes: watch with `fragment`";
    assert_eq!(whole.read(), [canceled]);
}

#[test]
fn a_huge_response_is_read_as_it_is_sent_and_never_completed_wrongly() {
    // The first compaction removes only the `prev_kv` of the events, and the second the events too.
    for compacted in [202, 203] {
        let (fixture, watches) = Fixture::watched();
        fixture.set_many(200, 3_000);
        fixture.delete(all_from(0));
        fixture.set("a", "");
        let create = RequestUnion::CreateRequest(Create { prev_kv: true, ..all_from(202) });
        let requests = stream::iter([Ok(WatchRequest { request_union: Some(create) })]);
        let mut parts = watches
            .open_in_parts(TENANT, &TRUSTED, Arc::new(UnlimitedMemory), requests.boxed())
            .skip(1);

        let first = fixture.run(parts.next()).unwrap().unwrap();
        assert!(first.response.encoded_len() < 4_000 && first.remaining_bytes > 199 * 3_000);

        fixture.compact(compacted, true);
        let rest = fixture.run(parts.collect::<Vec<_>>());
        assert!(rest.iter().flatten().all(|part| part.remaining_bytes > 0));
        assert_eq!(rest.last().unwrap().as_ref().err(), Some(&PART_COMPACTED));
    }
}

#[test]
fn a_watcher_far_behind_gets_bounded_responses_and_holds_up_no_other() {
    let (fixture, watches) = Fixture::watched();
    fixture.set_many(3_100, 0);
    let mut client = fixture.client(&watches);
    client.create(keys("a", "")).read();
    client.create(all_from(2)).take(1);
    fixture.set("a", "");
    let mut responses = client.read();
    responses[..2].sort();
    assert_eq!(responses[..3], ["0@3102 a=", "1@13 12 events", "1@25 12 events"]);
    fixture.set_many(200, 0);
    assert_eq!(client.read()[0], "1@3114 12 events");
}

#[test]
fn responses_wait_for_memory_and_watchers_are_refused() {
    let (fixture, watches) = Fixture::watched();
    fixture.set_many(3, 5_000);
    let mut client = fixture.client(&watches);
    client.allowed_bytes.store(0, Relaxed);
    assert!(client.create(keys(&"k".repeat(2_000), "")).read()[0].contains("no memory"));
    assert_eq!(client.create(all_from(1)).read(), ["0@4 created"]);
    client.allowed_bytes.store(13_000, Relaxed);
    fixture.wait(SECOND);
    assert_eq!(client.read(), ["0@2 k0=vvvv", "0@3 k1=vvvv", "0@4 k2=vvvv"]);

    let mut other = fixture.client(&watches);
    assert!(other.create(keys(&"k".repeat(1 << 19), "")).read()[0].contains("no memory"));
    let refused =
        |_: &usize| other.create(all_from(i64::MAX)).read()[0].contains("too many watchers");
    assert_eq!((1..=WATCHERS_MAX).find(refused), Some(WATCHERS_MAX));

    // The limit is not used up for other users.
    let user = Credentials { common_name: "user".into(), ..Default::default() };
    let mut of_user = fixture.client_as(&watches, &user);
    let refused =
        |_: &usize| of_user.create(all_from(i64::MAX)).read()[0].contains("too many watchers");
    assert_eq!((0..WATCHERS_MAX).find(refused), Some(WATCHERS_MAX / 16));
}

#[test]
fn streams_end_when_the_replica_cannot_continue_them() {
    let erase: fn(&Fixture) = |fixture| {
        let mut batch = WriteBatch::default();
        batch.delete_range(ColumnFamily::Raw, KeyRange::default());
        fixture.engine().write(batch, Durability::Synced).unwrap();
    };

    for (change, error) in [
        (erase, REVISION_REGRESSED),
        (|fixture| fixture.world().has_no_replica = true, NO_REPLICA),
        (|fixture| fixture.world().record.is_deleted = true, Error::TENANT_DELETED),
    ] {
        let (fixture, watches) = Fixture::watched();
        fixture.set("a", "");
        let mut client = fixture.client(&watches);
        client.create(all_from(0)).read();

        change(&fixture);
        watches.notify(TENANT);

        assert_eq!(fixture.run(client.responses.collect::<Vec<_>>()), [Err(error)]);
    }
}

fn random_keys(random: &mut Rng) -> Create {
    let start = 10 + random.below(20);
    let ends = ["", "\0", &(start + 1 + random.below(9)).to_string()];
    keys(&start.to_string(), ends[random.index(3)])
}

/// Checks the responses for one watcher against the log.
fn check(fixture: &Fixture, request: &Create, responses: &[WatchResponse]) {
    let id = request.watch_id;
    let revision = |response: &WatchResponse| response.header.unwrap().revision;
    let mut own = responses
        .iter()
        .skip_while(|response| response.watch_id != id)
        .filter(|response| [id, -1].contains(&response.watch_id));
    let created = revision(own.next().unwrap());
    let start = if request.start_revision == 0 { created + 1 } else { request.start_revision };

    let reader = fixture.reader();
    let range = key_range(&request.key, &request.range_end);
    let mut log = Vec::new();
    let visited = reader.scan_changes(LogPosition::revision_start(start), |change| {
        if range.contains(&change.kv.key) {
            log.push((
                change.position.revision,
                reader.event(&change, request.prev_kv)?.encode_to_vec(),
            ));
        }
        CONTINUE
    });
    visited.unwrap();

    let mut got = 0;
    for response in own {
        assert!(
            response
                .events
                .iter()
                .eq(log[got..][..response.events.len()].iter().map(|entry| &entry.1))
        );
        got += response.events.len();
        assert!(
            response.fragment || got == log.partition_point(|entry| entry.0 <= revision(response))
        );
    }
    assert_eq!(got, log.len());
}

fn run_randomly(seed: u64) {
    let (fixture, watches) = Fixture::watched();
    let mut random = Rng::new(seed);
    fixture.world().record.progress_notify_interval_ms = 100;
    let mut clients =
        [1, 4, 30].map(|slowness| (fixture.client(&watches), slowness, Vec::new(), Vec::new()));

    for watch_id in 1..400 {
        let (client, slowness, requests, responses) = &mut clients[random.index(3)];
        match random.below(20) {
            0 => {
                let start_revision = random.below(2) as i64 * random.below(watch_id as u64) as i64;
                let [prev_kv, fragment, progress_notify] = [(); 3].map(|()| random.one_in(3));
                let keys = random_keys(&mut random);
                let request =
                    Create { watch_id, start_revision, prev_kv, fragment, progress_notify, ..keys };
                requests.push(request.clone());
                client.create(request);
            }
            1 | 2 => _ = client.progress(),
            3 => fixture.delete(random_keys(&mut random)),
            4 => fixture.wait(SECOND / 10),
            _ => fixture.set(&random.between(10, 30).to_string(), &"v".repeat(random.index(4_000))),
        }
        if random.one_in(*slowness) {
            responses.extend(client.take(random.index(12)));
            // This leaves reads of the log half done.
            responses.extend(client.responses.next().now_or_never().flatten().map(Result::unwrap));
        }
    }

    for (client, _, requests, responses) in &mut clients {
        responses.extend(client.take(usize::MAX));
        for request in requests.iter() {
            check(&fixture, request, responses);
        }
    }

    fixture.wait(100 * SECOND);
    assert_eq!(watches.cached_bytes.load(Relaxed), 0);
}

#[test]
fn slow_and_fast_streams_get_every_event_once_and_progress_never_lies() {
    for seed in 0..10 {
        run_randomly(seed);
    }
}

#[test]
fn the_interval_tree_finds_the_same_watchers_as_a_linear_scan() {
    let mut random = Rng::new(1);
    let mut index = IntervalTree::EMPTY;
    let mut all = Vec::new();

    for id in 0..1_000 {
        let Create { key, range_end, .. } = random_keys(&mut random);
        index.insert(key_range(&key, &range_end), id, random.next_u64());
        all.push((key_range(&key, &range_end), id));

        if all.len() > 30 {
            let (range, id) = all.remove(random.index(30));
            index.remove(&range, id);
        }

        let key = random_keys(&mut random).key;
        let mut found = Vec::new();
        index.find(&key, &mut |id| found.push(id));
        found.sort();
        assert!(all.iter().filter(|(range, _)| range.contains(&key)).map(|(_, id)| *id).eq(found));
    }
}
