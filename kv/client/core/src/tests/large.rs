//! Operations on many keys, against stores that serve one request at a time. Time moves only while the client waits.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::BatchProgress;

const FULL_BATCH_KEYS: usize = 4_096;
const SECOND: Duration = Duration::from_secs(1);
/// How far the clock moves each time that the client has to wait.
const TICK: Duration = Duration::from_millis(10);

type Responder = Box<dyn FnMut(&Request) -> Result<Response> + Send>;

struct QueueingCluster {
    now: Arc<Mutex<Duration>>,
    /// How long store 1 needs for a request. Store 2 needs twice as long.
    service_time: Duration,
    respond: Mutex<Responder>,
    sent: Mutex<Vec<SentRequest>>,
}

struct SentRequest {
    store: StoreId,
    request: Request,
    sent_at: Duration,
    served_at: Duration,
}

impl QueueingCluster {
    /// Returns a client with a timeout of 10 seconds. Region `n` has the keys that begin with the two digits of `n`.
    /// Store 1 leads regions 0 to 49, and store 2 the others.
    fn start(
        service_time: Duration,
        respond: impl FnMut(&Request) -> Result<Response> + Send + 'static,
    ) -> (Client, Arc<QueueingCluster>) {
        let cluster = Arc::new(QueueingCluster {
            now: Arc::default(),
            service_time,
            respond: Mutex::new(Box::new(respond)),
            sent: Mutex::default(),
        });

        let client = Client::new(cluster.clone(), None);
        for number in 0..99 {
            let region = region(1, &format!("{number:02}"), &format!("{:02}", number + 1));
            let leader = peer(if number < 50 { 1 } else { 2 });
            client.region_cache().insert(Route::new(region, Some(leader)));
        }

        let options =
            Options::default().with_timeout(10 * SECOND).with_attempt_timeout(10 * SECOND);
        (client.with_options(options), cluster)
    }

    fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        loop {
            if let Some(output) = work.as_mut().now_or_never() {
                return output;
            }
            *self.now.lock() += TICK;
            assert!(self.now() < 600 * SECOND, "the operation does not end");
        }
    }

    /// Returns the most requests that were in flight at the same time, by store id.
    fn peak_in_flight(&self) -> BTreeMap<u64, usize> {
        let sent = self.sent.lock();
        let mut peaks = BTreeMap::new();
        for SentRequest { store, sent_at, .. } in sent.iter() {
            let in_flight = sent.iter().filter(|other| {
                other.store == *store && (other.sent_at..other.served_at).contains(sent_at)
            });
            let peak = peaks.entry(store.get()).or_default();
            *peak = in_flight.count().max(*peak);
        }
        peaks
    }
}

impl Transport for QueueingCluster {
    fn send(&self, store: StoreId, request: Request) -> BoxFuture<'_, Result<Response>> {
        let response = (self.respond.lock())(&request);
        let sent_at = self.now();

        let mut sent = self.sent.lock();
        let previous = sent.iter().rfind(|previous| previous.store == store);
        let idle_at = previous.map_or(sent_at, |previous| previous.served_at.max(sent_at));
        let served_at = idle_at + self.service_time * store.get() as u32;
        sent.push(SentRequest { store, request, sent_at, served_at });

        Box::pin(self.sleep(served_at - sent_at).map(|()| response))
    }

    fn region<'a>(&'a self, _: &'a [u8]) -> BoxFuture<'a, Result<(Region, Option<Peer>)>> {
        Box::pin(async { refused() })
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Ts>> {
        Box::pin(async { Ok(Ts::compose(self.now().as_millis() as u64 + 1, 0)) })
    }

    fn runtime(self: Arc<Self>) -> Arc<dyn Runtime> {
        self
    }
}

impl Runtime for QueueingCluster {
    fn now(&self) -> Duration {
        *self.now.lock()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        let now = Arc::clone(&self.now);
        let wake_at = self.now() + time;
        Box::pin(poll_fn(
            move |_| if *now.lock() >= wake_at { Poll::Ready(()) } else { Poll::Pending },
        ))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        task.now_or_never().expect("only probes are spawned, and they take no time");
    }
}

/// Responds like a cluster without data, in which every other transaction has rolled back.
fn succeed(request: &Request) -> Result<Response> {
    Ok(match request {
        Request::RawBatchPut(_) => Response::RawBatchPut(Box::default()),
        Request::BatchGet(_) => Response::BatchGet(Box::default()),
        Request::Scan(_) => Response::Scan(Box::default()),
        Request::Prewrite(_) => Response::Prewrite(Box::default()),
        Request::HeartBeat(_) => Response::HeartBeat(Box::default()),
        Request::Commit(_) => Response::Commit(Box::default()),
        Request::Rollback(_) => Response::Rollback(Box::default()),
        Request::Status(_) => Response::Status(Box::default()),
        Request::Resolve(_) => Response::Resolve(Box::default()),
        other => panic!("unexpected request {}", other.name()),
    })
}

/// Returns `count` pairs in each of `regions`.
fn pairs(regions: impl IntoIterator<Item = u32>, count: usize) -> Vec<(String, &'static str)> {
    let mut pairs = Vec::new();
    for region in regions {
        pairs.extend((0..count).map(|index| (format!("{region:02}/{index:06}"), "v")));
    }
    pairs
}

/// Returns the error for a lock of an old transaction with `txn_size` keys.
fn locked(key: impl Into<Bytes>, txn_size: u64) -> KeyError {
    let lock = LockInfo {
        key: key.into(),
        primary_lock: "00/primary".into(),
        lock_version: 7,
        txn_size,
        ..Default::default()
    };
    KeyError { locked: Some(lock), ..Default::default() }
}

fn blocked_scan(error: KeyError) -> Result<Response> {
    Ok(Response::Scan(ScanResponse { error: Some(error), ..Default::default() }.into()))
}

fn scan_one_region(client: &Client, cluster: &QueueingCluster) -> Result<Vec<crate::Pair>> {
    cluster.run(async { client.begin().await?.scan("00/".."00/z", 10).await })
}

#[test]
fn a_large_operation_keeps_a_few_batches_in_flight_at_each_store() {
    let (client, cluster) = QueueingCluster::start(SECOND, succeed);
    let reports = Arc::new(Mutex::new(Vec::new()));
    let shared_reports = Arc::clone(&reports);
    let client = client.with_progress(move |progress| shared_reports.lock().push(progress));

    // Store 1 has one large region, and store 2 many that are almost a batch each.
    let all = [pairs([0], 12 * FULL_BATCH_KEYS), pairs(50..62, FULL_BATCH_KEYS - 1)].concat();
    let total = all.len();
    assert_eq!(cluster.run(client.raw().put_many(all)), Ok(()));

    assert_eq!(cluster.peak_in_flight(), [(1, 3), (2, 3)].into());
    let sent = cluster.sent.lock();
    let last_served_at =
        |store| sent.iter().rfind(|sent| sent.store.get() == store).unwrap().served_at;
    assert_eq!([1, 2].map(last_served_at), [12 * SECOND, 24 * SECOND], "no store was ever idle");

    let reports = reports.lock();
    assert_eq!(reports.len(), 24);
    assert_eq!(reports[23], BatchProgress { method: "raw_batch_put", done: total, total });
}

#[test]
fn small_batches_do_not_wait_for_each_other_up_to_the_limit_on_requests() {
    let (client, cluster) = QueueingCluster::start(TICK, succeed);
    assert_eq!(cluster.run(client.raw().put_many(pairs(0..90, 2))), Ok(()));

    let sent = cluster.sent.lock();
    assert_eq!(sent.len(), 90);
    assert_eq!(sent.iter().filter(|sent| sent.sent_at.is_zero()).count(), 64);
}

#[test]
fn a_batch_that_exceeds_the_window_is_sent_alone() {
    let (client, cluster) = QueueingCluster::start(SECOND, succeed);
    let value = vec![0; 4 << 20];
    assert_eq!(cluster.run(client.raw().put_many([("00/a", &value), ("00/b", &value)])), Ok(()));
    assert_eq!(cluster.peak_in_flight(), [(1, 1)].into());
}

#[test]
fn a_failure_stops_further_batches_and_hides_no_unknown_outcome() {
    let mut failures = vec![lost(), Err(Error::Invalid("refused".into()))];
    let respond = move |request: &Request| failures.pop().unwrap_or_else(|| succeed(request));
    let (client, cluster) = QueueingCluster::start(SECOND, respond);

    let result = cluster.run(client.raw().put_many(pairs([0], 6 * FULL_BATCH_KEYS)));
    assert!(matches!(result, Err(Error::Unknown(_))), "{result:?}");
    assert_eq!(cluster.sent.lock().len(), 3);
    assert_eq!(cluster.now(), 3 * SECOND, "the last batch was awaited");
}

#[test]
fn a_lock_does_not_fail_a_prewrite_that_has_taken_longer_than_the_timeout() {
    let mut lock = Some(locked("00/000000", 1));
    let mut alive_status = Some(alive(Action::NoAction));
    let (client, cluster) = QueueingCluster::start(SECOND, move |request| match request {
        Request::Prewrite(_) => prewritten(|response| response.errors.extend(lock.take())),
        Request::Status(_) => alive_status.take().unwrap_or_else(|| succeed(request)),
        _ => succeed(request),
    });

    let mut txn = cluster.run(client.begin()).unwrap();
    txn.put_many(pairs([0], 12 * FULL_BATCH_KEYS)).unwrap();
    cluster.run(txn.commit()).unwrap();
}

#[test]
fn a_lock_does_not_fail_a_read_that_has_taken_longer_than_the_timeout() {
    let mut lock = Some(locked("00/000000", 1));
    let (client, cluster) = QueueingCluster::start(SECOND, move |request| match request {
        Request::BatchGet(_) => {
            let response = BatchGetResponse { error: lock.take(), ..Default::default() };
            Ok(Response::BatchGet(response.into()))
        }
        Request::Status(_) => alive(Action::MinCommitTsPushed),
        _ => succeed(request),
    });

    let txn = cluster.run(client.begin()).unwrap();
    let keys = pairs([0], 12 * FULL_BATCH_KEYS).into_iter().map(|(key, _)| key);
    assert_eq!(cluster.run(txn.get_many(keys)), Ok(BTreeMap::new()));
}

#[test]
fn slow_heartbeats_keep_the_primary_lock_alive() {
    // A heartbeat waits behind three batches, for almost as long as a lock normally lives.
    let (client, cluster) = QueueingCluster::start(Duration::from_millis(600), succeed);
    let mut txn = cluster.run(client.begin()).unwrap();
    txn.put_many(pairs([0], 20 * FULL_BATCH_KEYS)).unwrap();
    cluster.run(txn.commit()).unwrap();

    let mut heartbeats = Vec::new();
    for sent in cluster.sent.lock().iter() {
        if let Request::HeartBeat(heartbeat) = &sent.request {
            heartbeats.push((sent.served_at, Duration::from_millis(heartbeat.advise_lock_ttl)));
        }
    }

    // The first heartbeat only finds out how slow the store is.
    assert!(heartbeats.len() >= 4, "{heartbeats:?}");
    for ((_, expires_at), (renewed_at, _)) in heartbeats[1..].iter().zip(&heartbeats[2..]) {
        assert!(renewed_at < expires_at, "{heartbeats:?}");
    }
}

#[test]
fn a_reader_that_keeps_resolving_locks_does_not_time_out() {
    let mut locks = (0..20).map(|index| locked(format!("00/{index:02}"), 1));
    let (client, cluster) = QueueingCluster::start(SECOND, move |request| match request {
        Request::Scan(_) => locks.next().map_or_else(|| succeed(request), blocked_scan),
        _ => succeed(request),
    });

    assert_eq!(scan_one_region(&client, &cluster), Ok(Vec::new()));
    assert!(cluster.now() > client.options().timeout);
}

#[test]
fn a_lock_that_stays_after_its_resolution_is_no_progress() {
    let (client, cluster) = QueueingCluster::start(SECOND, |request| match request {
        Request::Scan(_) => blocked_scan(locked("00/stuck", 1)),
        _ => succeed(request),
    });

    let error = scan_one_region(&client, &cluster).unwrap_err();
    assert_eq!(error.kind(), crate::ErrorKind::KeyLocked);
}

#[test]
fn a_reader_ignores_the_locks_of_a_large_transaction_only_if_it_was_rolled_back() {
    for (commit_version, is_ignored) in [(0, true), (8, false)] {
        let mut lock = Some(locked("00/first", 1_000_000));
        let (client, cluster) = QueueingCluster::start(SECOND, move |request| match request {
            Request::Scan(_) => lock.take().map_or_else(|| succeed(request), blocked_scan),
            Request::Status(_) => {
                let status = CheckTxnStatusResponse { commit_version, ..Default::default() };
                Ok(Response::Status(status.into()))
            }
            _ => succeed(request),
        });
        scan_one_region(&client, &cluster).unwrap();

        let mut last_scan = cluster.sent.lock().pop().unwrap().request;
        assert_eq!(last_scan.context().resolved_locks.contains(&7), is_ignored);
    }
}

#[test]
fn a_reader_waits_before_it_resolves_a_lock_only_if_the_transaction_is_small() {
    for (txn_size, second_request) in [(2, "kv_scan"), (1_000_000, "kv_check_txn_status")] {
        let mut lock = Some(locked("00/first", txn_size));
        let (client, cluster) = QueueingCluster::start(TICK, move |request| match request {
            Request::Scan(_) => lock.take().map_or_else(|| succeed(request), blocked_scan),
            _ => succeed(request),
        });

        scan_one_region(&client, &cluster).unwrap();
        assert_eq!(cluster.sent.lock()[1].request.name(), second_request);
    }
}
