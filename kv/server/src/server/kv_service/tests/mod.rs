//! Tests where each reply carries its value, region error, error text or status. The semantics of the calls are tested
//! in `raw/scripts`.

use std::pin::Pin;
use std::time::Duration;

use skerry_base::time::ManualClock;
use skerry_proto::kvrpcpb::*;
use skerry_proto::metapb::{Peer, RegionEpoch};
use skerry_proto::tikvpb::tikv_server::Tikv;
use skerry_proto::types::{StoreId, Ts};
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_storage::raw::RawLimits;
use skerry_storage::storage::ApiVersion;
use skerry_storage::storage::local::{LocalStorage, ManualWriter, two_regions};
use skerry_storage::txn::{TimestampSource, TxnLimits};
use tonic::{Code, Request};

use super::*;

mod backups;
mod batch;
mod outcomes;
mod served;

/// These tests need no timestamps from a scheduler.
struct NoScheduler;

impl TimestampSource for NoScheduler {
    fn fetch_ts(&self) -> Pin<Box<dyn Future<Output = Ts> + Send + '_>> {
        Box::pin(std::future::pending())
    }

    fn monotonic(&self) -> Duration {
        Duration::ZERO
    }
}

/// An API V1 service over a storage with one write permit and a manually driven writer.
struct World {
    service: KvService,
    storage: Arc<LocalStorage>,
    writer: ManualWriter,
    raw: Arc<RawStore>,
    txn: Arc<TxnStore>,
    engine: Arc<MemoryEngine>,
}

impl World {
    fn new() -> World {
        World::with_lock_wait(Duration::from_secs(60))
    }

    fn with_lock_wait(lock_wait: Duration) -> World {
        World::with(lock_wait, 1)
    }

    /// A world with `pending_commands_max` write permits.
    fn with(lock_wait: Duration, pending_commands_max: usize) -> World {
        World::with_read_threads(lock_wait, pending_commands_max, RawLimits::default().read_threads)
    }

    /// Without read threads, the test drives the read pool.
    fn with_read_threads(
        lock_wait_timeout: Duration,
        pending_commands_max: usize,
        read_threads: usize,
    ) -> World {
        let regions = two_regions(StoreId::new(1));
        let engine = Arc::new(MemoryEngine::new());
        let (storage, writer) =
            LocalStorage::with_manual_writer(engine.clone(), regions, pending_commands_max);

        let clock = Arc::new(ManualClock::at(1_000_000));
        let limits = RawLimits { response_bytes_max: 10_000, read_threads, ..RawLimits::default() };
        let raw = RawStore::new(storage.clone(), ApiVersion::V1, clock, limits);

        let limits =
            TxnLimits { key_bytes_max: 100, response_bytes_max: 10_000, lock_wait_timeout };
        let version = ApiVersion::V1;
        let reads = raw.read_pool().clone();
        let txn = TxnStore::new(storage.clone(), version, limits, Arc::new(NoScheduler), reads);

        let raw = Arc::new(raw);
        let txn = Arc::new(txn);
        let bare = StoreContext::standalone(StoreId::new(1), engine.clone(), storage.clone());
        let service = KvService::new(raw.clone(), txn.clone(), bare);
        World { service, storage, writer, raw, txn, engine }
    }

    /// Another service over the same data, with a modified store context.
    fn service_in(&self, change: impl FnOnce(&mut StoreContext)) -> KvService {
        let engine = self.engine.clone();
        let storage = self.storage.clone();
        let mut store = StoreContext::standalone(StoreId::new(1), engine, storage);
        change(&mut store);
        KvService::new(self.raw.clone(), self.txn.clone(), store)
    }

    /// Runs a write, driving the writer once the write is accepted.
    async fn write<T>(&mut self, call: impl Future<Output = Reply<T>>) -> T {
        let mut call = std::pin::pin!(call);
        // The call may wait for the read pool before it writes.
        loop {
            tokio::select! {
                biased;
                reply = &mut call => return reply.expect("a reply").into_inner(),
                () = tokio::task::yield_now() => {}
            }
            self.writer.flush();
        }
    }

    async fn put(&mut self, key: &'static str, value: &'static str) {
        let service = self.service.clone();
        let reply = self.write(service.raw_put(put(key, value))).await;
        assert_eq!(reply, RawPutResponse::default());
    }
}

fn context() -> Option<Context> {
    Some(Context {
        region_id: 2,
        region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peer: Some(Peer { id: 3, store_id: 1, ..Default::default() }),
        ..Default::default()
    })
}

/// A context that does not match this store.
fn other_store_context() -> Option<Context> {
    Some(Context::default())
}

fn put(key: &'static str, value: &'static str) -> Request<RawPutRequest> {
    let key = key.into();
    let value = value.into();
    Request::new(RawPutRequest { context: context(), key, value, ..Default::default() })
}

fn get(key: &'static str) -> Request<RawGetRequest> {
    Request::new(RawGetRequest { context: context(), key: key.into(), ..Default::default() })
}

#[tokio::test]
async fn a_value_an_empty_value_and_a_missing_key_are_distinguished() {
    let mut world = World::new();
    world.put("k", "v").await;
    world.put("empty", "").await;
    let service = &world.service;
    let reply = service.raw_get(get("k")).await.expect("a reply").into_inner();
    assert_eq!((reply.not_found, &reply.value[..]), (false, &b"v"[..]));
    let reply = service.raw_get(get("empty")).await.expect("a reply").into_inner();
    assert_eq!((reply.not_found, &reply.value[..]), (false, &b""[..]));
    let reply = service.raw_get(get("nothing")).await.expect("a reply").into_inner();
    assert_eq!((reply.not_found, &reply.value[..]), (true, &b""[..]));
    assert!(reply.error.is_empty() && reply.region_error.is_none());
}

#[tokio::test]
async fn a_request_for_another_store_is_redirected_in_every_reply() {
    let world = World::new();
    let service = &world.service;
    let redirected = |error: Option<skerry_proto::errorpb::Error>| {
        assert!(error.expect("a region error").store_not_match.is_some());
    };
    let request =
        RawGetRequest { context: other_store_context(), key: "k".into(), ..Default::default() };
    let reply = service.raw_get(Request::new(request)).await.expect("a reply").into_inner();
    assert!(!reply.not_found && reply.error.is_empty());
    redirected(reply.region_error);

    let keys = vec!["k".into()];
    let ranges = vec![KeyRange::default()];
    let request = RawBatchGetRequest { context: None, keys: keys.clone(), ..Default::default() };
    let reply = service.raw_batch_get(Request::new(request)).await.expect("a reply").into_inner();
    assert!(reply.pairs.is_empty());
    redirected(reply.region_error);

    let request = RawScanRequest { context: other_store_context(), limit: 1, ..Default::default() };
    let reply = service.raw_scan(Request::new(request)).await.expect("a reply").into_inner();
    assert!(reply.kvs.is_empty());
    redirected(reply.region_error);

    let request = RawBatchDeleteRequest { context: None, keys, ..Default::default() };
    let reply =
        service.raw_batch_delete(Request::new(request)).await.expect("a reply").into_inner();
    redirected(reply.region_error);

    let request = RawChecksumRequest { context: None, ranges, ..Default::default() };
    let reply = service.raw_checksum(Request::new(request)).await.expect("a reply").into_inner();
    redirected(reply.region_error);
}

fn too_long() -> &'static str {
    "k".repeat(9_000).leak()
}

#[tokio::test]
async fn a_region_error_comes_before_that_of_a_malformed_key() {
    let world = World::new();

    macro_rules! assert_redirected {
        ($method:ident, $request:expr) => {
            let mut request = $request;
            request.get_mut().context = other_store_context();
            let reply = world.service.$method(request).await.expect("a reply").into_inner();
            assert!(reply.region_error.is_some(), "{reply:?}");
        };
    }

    let keys = vec![too_long().into()];
    let mutations = vec![Mutation {
        op: Op::PessimisticLock.into(),
        key: too_long().into(),
        ..Default::default()
    }];
    let lock = PessimisticLockRequest { mutations, ..Default::default() };

    assert_redirected!(raw_get, get(too_long()));
    assert_redirected!(raw_put, put(too_long(), "v"));
    assert_redirected!(kv_get, get_at(too_long(), 9));
    assert_redirected!(kv_prewrite, prewrite(too_long(), "v", 9));
    assert_redirected!(kv_pessimistic_lock, Request::new(lock));
    assert_redirected!(kv_commit, Request::new(CommitRequest { keys, ..Default::default() }));
}

#[tokio::test]
async fn an_invalid_request_gets_an_error_string_or_an_error_in_its_first_pair() {
    let world = World::new();
    let service = &world.service;
    let reply = service.raw_get(get(too_long())).await.expect("a reply").into_inner();
    assert!(reply.error.contains("over the limit") && reply.region_error.is_none());
    let reply = service.raw_put(put(too_long(), "v")).await.expect("a reply").into_inner();
    assert!(reply.error.contains("over the limit"));

    let keys = vec!["k".into(), too_long().into()];
    let request = RawBatchGetRequest { context: context(), keys, ..Default::default() };
    let reply = service.raw_batch_get(Request::new(request)).await.expect("a reply").into_inner();
    let [KvPair { error: Some(error), .. }] = &reply.pairs[..] else { panic!("{reply:?}") };
    assert!(error.abort.contains("over the limit"));

    let request = RawScanRequest { context: context(), cf: "other".into(), ..Default::default() };
    let reply = service.raw_scan(Request::new(request)).await.expect("a reply").into_inner();
    let [KvPair { error: Some(error), .. }] = &reply.kvs[..] else { panic!("{reply:?}") };
    assert!(error.abort.contains("\"other\" is not served"));

    let pair = |key: &'static str| KvPair { key: key.into(), ..Default::default() };
    let request = RawBatchPutRequest {
        context: context(),
        pairs: vec![pair("a"), pair("b"), pair("c")],
        ttls: vec![1, 2],
        ..Default::default()
    };
    let reply = service.raw_batch_put(Request::new(request)).await.expect("a reply").into_inner();
    assert!(reply.error.starts_with("2 TTLs for 3 keys"), "{}", reply.error);
}

#[tokio::test]
async fn fields_with_two_meanings_are_read_as_clients_mean_them() {
    let mut world = World::new();
    let service = world.service.clone();
    let pair =
        |key: &'static str| KvPair { key: key.into(), value: "v".into(), ..Default::default() };
    // One TTL for all, besides the old field that some clients still fill.
    let request = RawBatchPutRequest {
        context: context(),
        pairs: vec![pair("a"), pair("b"), pair("c")],
        ttl: 9,
        ttls: vec![5],
        ..Default::default()
    };
    world.write(service.raw_batch_put(Request::new(request))).await;
    let request = RawGetKeyTtlRequest { context: context(), key: "b".into(), ..Default::default() };
    let reply = service.raw_get_key_ttl(Request::new(request)).await.expect("a reply").into_inner();
    assert_eq!((reply.ttl, reply.not_found), (5, false));

    // A reverse scan begins at its upper bound.
    let request = RawScanRequest {
        context: context(),
        start_key: "c".into(),
        end_key: "a".into(),
        limit: 10,
        reverse: true,
        ..Default::default()
    };
    let reply = service.raw_scan(Request::new(request)).await.expect("a reply").into_inner();
    let keys: Vec<_> = reply.kvs.iter().map(|pair| pair.key.clone()).collect();
    assert_eq!(keys, ["b", "a"]);

    // An expected value counts only if one is expected.
    let mut request = RawCasRequest {
        context: context(),
        key: "a".into(),
        value: "w".into(),
        previous_not_exist: true,
        previous_value: "v".into(),
        ..Default::default()
    };
    let reply = service.raw_compare_and_swap(Request::new(request.clone())).await;
    let reply = reply.expect("a reply").into_inner();
    assert!(!reply.succeed && !reply.previous_not_exist);
    assert_eq!(reply.previous_value, "v");
    request.previous_not_exist = false;
    request.delete = true;
    let reply = world.write(service.raw_compare_and_swap(Request::new(request))).await;
    assert!(reply.succeed && !reply.previous_not_exist);
    let reply = service.raw_get(get("a")).await.expect("a reply").into_inner();
    assert!(reply.not_found);
}

/// Raw clients check only region errors, and take any other reply for the complete result.
#[tokio::test]
async fn an_oversized_response_of_pairs_becomes_a_region_error() {
    let mut world = World::new();
    for key in ["a", "b"] {
        let value = vec![b'v'; 6_000].into();
        let put =
            RawPutRequest { context: context(), key: key.into(), value, ..Default::default() };
        let service = world.service.clone();
        assert_eq!(
            world.write(service.raw_put(Request::new(put))).await,
            RawPutResponse::default()
        );
    }

    let service = &world.service;
    let seen = |error: Option<skerry_proto::errorpb::Error>, pairs: Vec<KvPair>| {
        let error = error.expect("it is too large");
        assert!(error.raft_entry_too_large.is_some() && pairs.is_empty(), "{error:?}");
        assert!(error.message.contains("ask for fewer keys"), "{error:?}");
    };

    let scan = RawScanRequest { context: context(), limit: 9, ..Default::default() };
    let reply = service.raw_scan(Request::new(scan)).await.expect("a reply").into_inner();
    seen(reply.region_error, reply.kvs);

    let keys = vec!["a".into(), "b".into()];
    let get = RawBatchGetRequest { context: context(), keys, ..Default::default() };
    let reply = service.raw_batch_get(Request::new(get)).await.expect("a reply").into_inner();
    seen(reply.region_error, reply.pairs);

    let ranges = vec![KeyRange::default()];
    let each_limit = 9;
    let scan = RawBatchScanRequest { context: context(), ranges, each_limit, ..Default::default() };
    let reply = service.raw_batch_scan(Request::new(scan)).await.expect("a reply").into_inner();
    seen(reply.region_error, reply.kvs);
}

/// The deadlines are real and short. The result does not depend on which expires first.
#[tokio::test]
async fn a_write_that_times_out_is_busy_before_admission_and_unknown_after_it() {
    let mut world = World::new();
    let service = world.service.clone();
    let mut by_header = put("k", "v");
    by_header.metadata_mut().insert("grpc-timeout", "2m".parse().expect("a header"));
    let mut by_context = put("k", "v");
    by_context.get_mut().context.get_or_insert_default().max_execution_duration_ms = 1;

    // The writer is not driven: the first write takes the only permit and times out holding it.
    let (accepted, waiting) = tokio::join!(service.raw_put(by_header), service.raw_put(by_context));

    let status = accepted.expect_err("its outcome is unknown");
    assert_eq!(status.code(), Code::DeadlineExceeded);
    assert!(status.message().contains("outcome is unknown"), "{status}");
    let error = waiting.expect("a reply").into_inner().region_error.expect("certainly not done");
    assert!(error.server_is_busy.is_some());

    // The first write is applied later, the second never.
    assert!(world.writer.flush());
    assert!(!world.writer.flush());
    assert_eq!(world.storage.write_count(), 1);
}

/// The write picks its own commit timestamp, which needs the scheduler, and there is none.
#[tokio::test(start_paused = true)]
async fn a_write_that_times_out_before_it_begins_is_busy_and_releases_its_capacity() {
    let mut world = World::new();
    let service = world.service.clone();
    let mut waiting = prewrite("k", "v", 10);
    waiting.get_mut().try_one_pc = true;
    // Real time counts towards the deadline too. Only the paused clock may reach it.
    waiting.get_mut().context.get_or_insert_default().max_execution_duration_ms = 30_000;

    let mut waiting = std::pin::pin!(service.kv_prewrite(waiting));
    tokio::select! {
        biased;
        reply = &mut waiting => panic!("there is no scheduler: {reply:?}"),
        () = async {} => {}
    }

    world.put("other", "v").await;

    let error = waiting.await.expect("a reply").into_inner().region_error;
    let busy = error.and_then(|error| error.server_is_busy).expect("certainly not done");
    assert!(busy.reason.contains("before the write began"), "{busy:?}");
    assert_eq!(world.storage.write_count(), 1, "only the other was written");
}

#[tokio::test]
async fn a_lost_request_is_unknown_and_a_stopped_store_is_unavailable() {
    let World { service, writer, .. } = World::new();
    // Drop the queue with the accepted write in it: this is the only way to lose a request.
    let lose = async {
        writer.crash();
    };
    let (lost, ()) = tokio::join!(service.raw_put(put("k", "v")), lose);
    assert_eq!(lost.expect_err("the outcome is unknown").code(), Code::Unknown);
    let refused = service.raw_put(put("k", "v")).await.expect_err("not done");
    assert_eq!(refused.code(), Code::Unavailable);
}

#[tokio::test]
async fn an_unsupported_call_returns_unimplemented() {
    let world = World::new();
    let status = world.service.kv_gc(Request::new(GcRequest::default())).await;
    assert_eq!(status.expect_err("not yet").code(), Code::Unimplemented);
}

/// A prewrite of one pair, optimistic and in two phases.
fn prewrite(
    key: &'static str,
    value: &'static str,
    start_version: u64,
) -> Request<PrewriteRequest> {
    let mutation = Mutation { key: key.into(), value: value.into(), ..Default::default() };
    Request::new(PrewriteRequest {
        context: context(),
        mutations: vec![mutation],
        primary_lock: key.into(),
        start_version,
        lock_ttl: 1_000,
        ..Default::default()
    })
}

fn get_at(key: &'static str, version: u64) -> Request<GetRequest> {
    let key = key.into();
    Request::new(GetRequest { context: context(), key, version, ..Default::default() })
}

#[tokio::test]
async fn a_read_sees_the_lock_before_the_commit_and_the_value_after_it() {
    let mut world = World::new();
    let service = world.service.clone();
    let reply = world.write(service.kv_prewrite(prewrite("k", "v", 10))).await;
    assert_eq!(reply, PrewriteResponse::default());
    let reply = service.kv_get(get_at("k", 11)).await.expect("a reply").into_inner();
    let locked = reply.error.expect("it is locked").locked.expect("by a lock");
    assert_eq!((locked.lock_version, locked.lock_ttl, &locked.key[..]), (10, 1_000, &b"k"[..]));
    let keys = vec!["k".into(), "other".into()];
    let many = BatchGetRequest { context: context(), keys, version: 11, ..Default::default() };
    let reply = service.kv_batch_get(Request::new(many)).await.expect("a reply").into_inner();
    assert!(reply.pairs.len() == 1 && reply.pairs[0].error.is_some(), "{reply:?}");

    let commit = CommitRequest {
        context: context(),
        start_version: 10,
        keys: vec!["k".into()],
        commit_version: 20,
        ..Default::default()
    };
    let reply = world.write(service.kv_commit(Request::new(commit))).await;
    assert_eq!(reply, CommitResponse { commit_version: 20, ..Default::default() });
    let reply = service.kv_get(get_at("k", 20)).await.expect("a reply").into_inner();
    assert_eq!((reply.not_found, &reply.value[..], reply.commit_ts), (false, &b"v"[..], 0));
    let reply = service.kv_get(get_at("k", 19)).await.expect("a reply").into_inner();
    assert!(reply.not_found && reply.error.is_none());

    // RCCheckTS is rejected, because the store does not report newer versions.
    let mut checked = get_at("k", 15);
    checked.get_mut().context.get_or_insert_default().isolation_level =
        IsolationLevel::RcCheckTs.into();
    let reply = service.kv_get(checked).await.expect("a reply").into_inner();
    let words = reply.error.expect("it is refused").abort;
    assert!(words.contains("isolation level 2"), "{words:?}");

    let late = service.kv_prewrite(prewrite("k", "late", 15)).await.expect("a reply").into_inner();
    assert_eq!(late.errors[0].conflict.as_ref().map(|found| found.conflict_commit_ts), Some(20));
}

/// Lock resolution queries these keys. An invalid one would leave the lock in place and block GC forever.
#[tokio::test]
async fn a_prewrite_with_an_invalid_primary_or_secondary_key_is_refused() {
    let world = World::new();
    let long = &*"s".repeat(101);
    for (primary, secondary) in [(long, "s"), ("k", long)] {
        let mut request = prewrite("k", "v", 10);
        let wire = request.get_mut();
        wire.primary_lock = primary.to_string().into();
        wire.use_async_commit = true;
        wire.secondaries = vec![secondary.to_string().into()];
        let reply = world.service.kv_prewrite(request).await.expect("a reply").into_inner();
        assert!(!reply.errors[0].abort.is_empty(), "{primary:?} {secondary:?}: {reply:?}");
    }
}

/// A pessimistic lock request, always for the same key.
fn lock(start_version: u64, wait_timeout: i64) -> Request<PessimisticLockRequest> {
    let mutation =
        Mutation { op: Op::PessimisticLock.into(), key: "k".into(), ..Default::default() };
    Request::new(PessimisticLockRequest {
        context: context(),
        mutations: vec![mutation],
        primary_lock: "k".into(),
        start_version,
        for_update_ts: start_version,
        wait_timeout,
        return_values: true,
        ..Default::default()
    })
}

/// The holder may have died, or released its locks at a new leader. Only the client can find out, and only after it
/// gets a response.
#[tokio::test]
async fn the_store_caps_the_lock_wait_timeout_of_a_client() {
    let mut world = World::with_lock_wait(Duration::from_millis(1));
    let service = world.service.clone();
    let reply = world.write(service.kv_pessimistic_lock(lock(10, 0))).await;
    assert!(reply.errors.is_empty(), "{reply:?}");
    for wait_timeout in [0, 3_600_000, i64::MAX] {
        let reply = service.kv_pessimistic_lock(lock(11, wait_timeout)).await.expect("a reply");
        let locked = reply.into_inner().errors.remove(0).locked.expect("a lock error");
        assert_eq!(locked.lock_version, 10);
    }
}

/// A reader can read through the lock of a committed transaction, but the lock has no commit timestamp.
#[tokio::test]
async fn a_reader_that_needs_the_commit_timestamp_gets_the_lock() {
    let mut world = World::new();
    let service = world.service.clone();
    let reply = world.write(service.kv_prewrite(prewrite("k", "v", 10))).await;
    assert_eq!(reply, PrewriteResponse::default());

    let knowing = |need_commit_ts| {
        let mut get = get_at("k", 30);
        get.get_mut().context.get_or_insert_default().committed_locks = vec![10];
        get.get_mut().need_commit_ts = need_commit_ts;
        get
    };

    let reply = service.kv_get(knowing(false)).await.expect("a reply").into_inner();
    assert_eq!((&reply.value[..], reply.error), (&b"v"[..], None));

    let reply = service.kv_get(knowing(true)).await.expect("a reply").into_inner();
    assert!(reply.error.expect("a key error").locked.is_some());
}

#[tokio::test]
async fn a_lock_request_that_does_not_wait_is_answered_with_the_lock() {
    let mut world = World::new();
    let service = world.service.clone();

    let reply = world.write(service.kv_pessimistic_lock(lock(10, 0))).await;
    assert_eq!((reply.values.len(), reply.not_founds, reply.results.len()), (1, vec![true], 0));

    let reply = service.kv_pessimistic_lock(lock(11, -1)).await.expect("a reply").into_inner();
    assert_eq!(reply.errors[0].locked.as_ref().map(|lock| lock.lock_version), Some(10));

    // Force-lock clients expect a result for each key, even on failure.
    let mut force = lock(11, -1);
    force.get_mut().wake_up_mode = PessimisticLockWakeUpMode::WakeUpModeForceLock.into();
    let reply = service.kv_pessimistic_lock(force).await.expect("a reply").into_inner();
    assert!(reply.errors.len() == 1 && reply.errors[0].locked.is_some(), "{reply:?}");
    let kinds: Vec<_> = reply.results.iter().map(PessimisticLockKeyResult::r#type).collect();
    assert_eq!(kinds, [PessimisticLockKeyResultType::LockResultFailed]);

    // A request that does wait is woken when the lock is released.
    let mut waiting = Box::pin(service.kv_pessimistic_lock(lock(12, 60_000)));
    tokio::select! {
        biased;
        reply = &mut waiting => panic!("{reply:?}"),
        () = async {} => {}
    }

    let release = PessimisticRollbackRequest {
        context: context(),
        start_version: 10,
        for_update_ts: 10,
        keys: vec!["k".into()],
    };
    let reply = world.write(service.kv_pessimistic_rollback(Request::new(release))).await;
    assert!(reply.errors.is_empty() && reply.region_error.is_none());
    let reply = world.write(waiting).await;
    assert!(reply.errors[0].conflict.is_some(), "it is to ask again: {reply:?}");
}

/// Go clients poll the safe point every ten seconds, and then fail the scan themselves with a resumable error.
#[tokio::test(start_paused = true)]
async fn a_scan_below_the_safe_point_is_refused_only_once_clients_know_the_safe_point() {
    let world = World::new();
    world.txn.safe_points().update(Ts::from(50), Duration::ZERO, None);
    let scan = ScanRequest { context: context(), version: 40, limit: 1, ..Default::default() };
    let mut scanning = world.service.kv_scan(Request::new(scan));
    let early = tokio::time::timeout(Duration::from_secs(10), &mut scanning).await;
    assert!(early.is_err(), "{early:?}");
    let reply = scanning.await.expect("a reply").into_inner();
    assert!(reply.error.expect("it is refused").abort.contains("GC life time"));
}

/// The Go client takes an answer without locks for a rollback, and never looks at `error`.
#[tokio::test]
async fn an_invalid_check_of_secondary_locks_does_not_look_like_a_rollback() {
    let keys = vec![too_long().into()];
    let request = CheckSecondaryLocksRequest { context: context(), keys, start_version: 9 };
    let reply = World::new().service.kv_check_secondary_locks(Request::new(request)).await;
    let refusal = reply.expect("a reply").into_inner().region_error.expect("it is refused");
    assert!(refusal.message.contains("over the limit"), "{refusal:?}");
}

#[tokio::test]
async fn a_transaction_for_another_store_is_redirected_and_an_invalid_one_is_refused_with_a_message()
 {
    let world = World::new();
    let service = &world.service;
    let request = GetRequest {
        context: other_store_context(),
        key: "k".into(),
        version: 9,
        ..Default::default()
    };
    let reply = service.kv_get(Request::new(request)).await.expect("a reply").into_inner();
    assert!(reply.region_error.expect("a region error").store_not_match.is_some());
    let reply = service.kv_get(get_at(too_long(), 9)).await.expect("a reply").into_inner();
    assert!(reply.error.expect("it is refused").abort.contains("over the limit"));
    let mut request = prewrite("k", "v", 9);
    request.get_mut().mutations[0].op = 77;
    let reply = service.kv_prewrite(request).await.expect("a reply").into_inner();
    assert!(reply.errors[0].abort.contains("77"), "{reply:?}");
}

#[tokio::test]
async fn a_large_write_that_is_stuck_leaves_its_share_to_others() {
    let mut world = World::with(Duration::ZERO, 2);
    world.put("small", "v").await;
    let mut large = put("large", "");
    large.get_mut().value = vec![1; 1 << 20].into();

    let other = async {
        let share = || world.raw.permits().acquire_large_write_share(1 << 20);
        assert!(futures_util::FutureExt::now_or_never(share()).is_none(), "it has taken no share");
        share().await
    };

    tokio::select! {
        biased;
        reply = world.service.raw_put(large) => panic!("it has kept its share until {reply:?}"),
        _ = other => {}
    }
}
