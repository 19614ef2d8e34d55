//! What the client repeats and what it reports, against a scripted cluster with a manual clock.
//!
//! Against real stores it is tested in `kv/src/embedded/tests/mod.rs`, and under faults by the simulator's
//! transactions.

mod background;
mod large;
mod silent_stores;
mod validation;

use std::collections::{BTreeSet, VecDeque};
use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use pollster::block_on;
use skerry_base::runtime::Runtime;
use skerry_proto::codec::encode_bytes;
use skerry_proto::errorpb::{self, EpochNotMatch, NotLeader};
use skerry_proto::kvrpcpb::*;
use skerry_proto::metapb::{Peer, Region, RegionEpoch};
use skerry_proto::txn_status::{TxnStatus, txn_status};
use skerry_proto::types::{StoreId, Ts};
use skerry_proto::watchpb::{Cursor, LocksRequest, LocksResponse, Position};

use crate::backoff::Backoff;
use crate::client::ClientExt as _;
use crate::delete_range::Keys;
use crate::message::{REQUEST_SOURCE, Request, Response};
use crate::range_locks::{ABORT_AFTER, CHECK_INTERVAL, OnBlocking};
use crate::regions::{RegionCache, Route};
use crate::transport::BoxFuture;
use crate::{Client, CommitMode, Error, Options, Result, Transport};

/// Gives the scripted responses in order, and then refuses. Its scheduler knows only the scripted regions.
#[derive(Default)]
struct Script(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    responses: VecDeque<Result<Response>>,
    sent: Vec<(u64, Request)>,
    /// The proxy of each request, or 0.
    proxies: Vec<u64>,
    /// How often the stores were listed.
    lists: usize,
    regions: Vec<Region>,
    /// The store that the scheduler names as the leader of all regions.
    leader: Option<u64>,
    lookups: usize,
    /// The stores that never respond to a request.
    hung: Vec<u64>,
    /// The stores to which a ping fails.
    unreachable: Vec<u64>,
    /// The stores that were pinged.
    pings: Vec<u64>,
    is_disconnected: bool,
    now: Duration,
    ts: u64,
    /// Whether each response is pending once, so that a test can drop a future while it waits.
    is_slow: bool,
    /// Whether background tasks do not even start by themselves.
    holds_tasks: bool,
    /// The background tasks that have not finished at once. They go on only if a test takes them.
    spawned: Vec<BoxFuture<'static, ()>>,
}

impl Script {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Returns the names of the requests, without immediate repetitions.
    fn steps(&self) -> Vec<&'static str> {
        let mut names: Vec<_> =
            self.state().sent.iter().map(|(_, request)| request.name()).collect();
        names.dedup();
        names
    }
}

impl Transport for Script {
    fn send(&self, store: StoreId, request: Request) -> BoxFuture<'_, Result<Response>> {
        self.forward(StoreId::new(0), store, request)
    }

    fn forward(
        &self,
        proxy: StoreId,
        store: StoreId,
        request: Request,
    ) -> BoxFuture<'_, Result<Response>> {
        self.state().proxies.push(proxy.get());
        self.state().sent.push((store.get(), request));
        if self.state().hung.contains(&store.get()) {
            return Box::pin(pending());
        }

        let is_slow = self.state().is_slow;
        Box::pin(async move {
            if is_slow {
                yield_once().await;
            }
            self.state().responses.pop_front().unwrap_or_else(refused)
        })
    }

    fn ping(&self, store: StoreId) -> BoxFuture<'_, Result<()>> {
        self.state().pings.push(store.get());
        let is_reachable = !self.state().unreachable.contains(&store.get());
        Box::pin(async move {
            if is_reachable { Ok(()) } else { Err(Error::Unknown("no pong".into())) }
        })
    }

    fn is_connected(&self, _: StoreId) -> bool {
        !self.state().is_disconnected
    }

    fn stores(&self) -> BoxFuture<'_, Result<BTreeSet<StoreId>>> {
        self.state().lists += 1;
        let is_first = self.state().lists == 1;
        Box::pin(async move {
            if is_first { Ok([1, 2, 3].map(StoreId::new).into()) } else { refused() }
        })
    }

    fn region<'a>(&'a self, boundary: &'a [u8]) -> BoxFuture<'a, Result<(Region, Option<Peer>)>> {
        Box::pin(async {
            let mut state = self.state();
            state.lookups += 1;
            let region = state.regions.iter().find(|region| region.contains_key(boundary));
            region.map_or_else(refused, |region| Ok((region.clone(), state.leader.map(peer))))
        })
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Ts>> {
        self.state().ts += 1;
        Box::pin(async { Ok(self.state().ts.into()) })
    }

    fn runtime(self: Arc<Self>) -> Arc<dyn Runtime> {
        self
    }
}

impl Runtime for Script {
    fn now(&self) -> Duration {
        self.state().now
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        // A timer would otherwise always win against a pending response.
        if self.state().is_slow {
            return Box::pin(pending());
        }

        let state = Arc::clone(&self.0);
        Box::pin(async move { state.lock().now += time })
    }

    fn spawn(&self, mut task: BoxFuture<'static, ()>) {
        let holds_tasks = self.state().holds_tasks;
        if holds_tasks || task.as_mut().now_or_never().is_none() {
            self.state().spawned.push(task);
        }
    }
}

async fn yield_once() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if has_yielded {
            return Poll::Ready(());
        }
        has_yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

fn refused<T>() -> Result<T> {
    Err(Error::Busy("connection refused".into()))
}

fn lost() -> Result<Response> {
    Err(Error::Unknown("connection reset".into()))
}

fn peer(id: u64) -> Peer {
    Peer { id, store_id: id, ..Peer::default() }
}

fn region(version: u64, start: &str, end: &str) -> Region {
    let bound =
        |key: &str| if key.is_empty() { Vec::new() } else { encode_bytes(key.as_bytes()) }.into();
    let region_epoch = Some(RegionEpoch { conf_ver: 1, version });
    Region {
        id: 1,
        start_key: bound(start),
        end_key: bound(end),
        region_epoch,
        peers: (1..=3).map(peer).collect(),
    }
}

/// Returns a client that knows two regions, split at `m`.
fn scripted(responses: impl IntoIterator<Item = Result<Response>>) -> (Client, Arc<Script>) {
    let script = Arc::new(Script::default());
    script.state().responses.extend(responses);
    let client = Client::new(script.clone(), None);
    client.region_cache().insert(Route::new(region(1, "", "m"), None));
    client.region_cache().insert(Route::new(region(1, "m", ""), None));
    (client, script)
}

fn put(region_error: Option<errorpb::Error>) -> Result<Response> {
    Ok(Response::RawPut(RawPutResponse { region_error, ..Default::default() }.into()))
}

fn prewritten(change: impl FnOnce(&mut PrewriteResponse)) -> Result<Response> {
    let mut response = PrewriteResponse::default();
    change(&mut response);
    Ok(Response::Prewrite(response.into()))
}

fn committed(error: Option<KeyError>) -> Result<Response> {
    Ok(Response::Commit(CommitResponse { error, ..Default::default() }.into()))
}

fn write(client: &Client, commit: CommitMode, keys: &[&str]) -> Result<()> {
    let mut txn = block_on(client.with_options(Options { commit, ..Options::default() }).begin())?;
    txn.put_many(keys.iter().map(|key| (key, "v")))?;
    block_on(txn.commit()).map(drop)
}

#[test]
fn without_a_scheduler_the_leader_is_found_by_hints_and_by_trying_each_replica() {
    let hint = |leader| {
        let not_leader = Some(NotLeader { region_id: 1, leader });
        put(Some(errorpb::Error { not_leader, ..Default::default() }))
    };
    let (client, script) =
        scripted([refused(), hint(None), hint(Some(peer(2))), put(None), put(None)]);
    for _ in 0..2 {
        block_on(client.raw().put("k", "v")).unwrap();
    }
    let stores: Vec<u64> = script.state().sent.iter().map(|(store, _)| *store).collect();
    assert_eq!((stores, client.retries()), (vec![1, 2, 3, 2, 2], 3));
}

fn send(client: &Client, request: impl Into<Request>) {
    let _ = block_on(client.send(StoreId::new(1), request.into(), Duration::from_secs(1), None));
}

#[test]
fn proxies_take_turns_until_a_probe_of_the_direct_link_succeeds() {
    let invalid = || Err(Error::Invalid("too large".into()));
    let (client, script) =
        scripted([lost(), refused(), lost(), invalid(), put(None), put(None), put(None)]);
    let client = client.with_forwarding();
    let check = |times| {
        for _ in 0..times {
            send(&client, CheckTxnStatusRequest::default());
        }
    };

    script.state().unreachable = vec![1];
    check(5);

    // The scheduler is down by then, so its last list serves.
    script.state().now += Duration::from_secs(30);
    script.state().unreachable.clear();
    check(2);

    assert_eq!(script.state().proxies, [0, 2, 3, 2, 2, 2, 0]);
    assert_eq!(script.state().lists, 2);
}

#[test]
fn a_request_without_time_left_does_not_count_against_the_link() {
    let (client, script) = scripted([]);
    let client = client.with_forwarding();
    let request = CommitRequest::default();
    let late = client.send(StoreId::new(1), request.clone().into(), Duration::ZERO, None);
    assert!(matches!(block_on(late), Err(Error::Busy(_))));
    send(&client, request);
    assert_eq!(script.state().proxies, [0]);
}

#[test]
fn a_raw_write_is_never_forwarded() {
    let (plain, script) = scripted([]);
    for client in [plain.with_forwarding(), plain] {
        send(&client, CommitRequest::default());
        send(&client, RawPutRequest::default());
        send(&client, RawCasRequest::default());
        send(&client, CommitRequest::default());
    }
    assert_eq!(script.state().proxies, [0, 0, 0, 2, 0, 0, 0, 0]);
}

#[test]
fn the_scheduler_is_asked_if_a_region_has_none_of_its_former_keys() {
    let epoch_not_match = Some(EpochNotMatch { current_regions: vec![region(3, "m", "")] });
    let (client, script) =
        scripted([put(Some(errorpb::Error { epoch_not_match, ..Default::default() })), put(None)]);
    script.state().regions = vec![Region { id: 2, ..region(3, "", "m") }];
    block_on(client.raw().put("c", "v")).unwrap();
    let ids: Vec<_> =
        script.state().sent.iter_mut().map(|(_, request)| request.context().region_id).collect();
    assert_eq!(ids, [1, 2]);
}

#[test]
fn a_lost_raw_write_is_repeated_only_on_request_and_a_swap_never() {
    let repeating = Options { repeat_raw_writes: true, ..Options::default() };
    let (client, script) = scripted([lost(), lost(), put(None), lost(), lost(), lost()]);

    assert!(matches!(block_on(client.raw().put("k", "v")), Err(Error::Unknown(_))));

    let client = client.with_options(repeating);
    assert_eq!(block_on(client.raw().put("k", "v")), Ok(()));
    assert!(matches!(
        block_on(client.raw().compare_and_swap("k", None, None, 0)),
        Err(Error::Unknown(_))
    ));
    assert_eq!(script.state().sent.len(), 4);

    let refused_later = block_on(client.raw().put("k", "v"));
    assert!(matches!(refused_later, Err(Error::Unknown(_))), "the first attempt may have worked");

    assert!(matches!(block_on(scripted([lost()]).0.raw().get("k")), Err(Error::Busy(_))));
}

#[test]
fn retries_end_at_the_deadline_and_nothing_is_sent_after_it() {
    let (client, script) = scripted([]);
    let client = client.with_deadline(Duration::from_secs(2));
    assert!(matches!(block_on(client.raw().put("k", "v")), Err(Error::Busy(_))));
    assert!((1_700..=2_000).contains(&script.now().as_millis()));
    *script.state() = State { now: Duration::from_secs(2), ..State::default() };
    assert!(matches!(block_on(client.raw().put("k", "v")), Err(Error::Busy(_))));
    assert!(script.steps().is_empty());
}

#[test]
fn a_transaction_is_rolled_back_only_if_it_cannot_have_committed() {
    use CommitMode::{Async, OnePhase, TwoPhase};
    let done = || prewritten(|response| response.min_commit_ts = 9);
    let error = KeyError {
        retryable: "conflict".into(),
        conflict: Some(Default::default()),
        ..Default::default()
    };
    let conflict = prewritten(|response| response.errors.push(error));
    let gone =
        committed(Some(KeyError { retryable: "TxnLockNotFound".into(), ..Default::default() }));
    let cases = [
        (TwoPhase, &["a"][..], vec![lost()], false),
        (TwoPhase, &["a"], vec![done()], false),
        (TwoPhase, &["a"], vec![done(), lost()], true),
        (TwoPhase, &["a"], vec![done(), gone.clone()], false),
        (TwoPhase, &["a"], vec![done(), lost(), gone], true),
        (OnePhase, &["a"], vec![], false),
        (OnePhase, &["a"], vec![lost()], true),
        (OnePhase, &["a"], vec![lost(), conflict], false),
        (OnePhase, &["a", "z"], vec![done(), lost()], false),
        (Async, &["a", "z"], vec![done()], false),
        (Async, &["a", "z"], vec![done(), lost()], true),
    ];

    for (case, (mode, keys, responses, is_unknown)) in cases.into_iter().enumerate() {
        let (client, script) = scripted(responses);
        let error = write(&client, mode, keys).unwrap_err();

        assert_eq!(matches!(error, Error::Unknown(_)), is_unknown, "case {case}: {error}");
        assert_eq!(script.steps().contains(&"kv_batch_rollback"), !is_unknown, "case {case}");

        // Stores trust the rollbacks of this client, so each must identify it.
        for (_, request) in &mut script.state().sent {
            if matches!(request, Request::Rollback(_)) {
                assert_eq!(request.context().request_source, REQUEST_SOURCE, "case {case}");
            }
        }
    }
}

#[test]
fn a_split_turns_one_phase_into_two_and_a_pushed_commit_takes_a_new_timestamp() {
    let epoch_not_match =
        Some(EpochNotMatch { current_regions: vec![region(2, "", "b"), region(2, "b", "m")] });
    let split = prewritten(|response| {
        response.region_error = Some(errorpb::Error { epoch_not_match, ..Default::default() })
    });
    let pushed = committed(Some(KeyError {
        commit_ts_expired: Some(Default::default()),
        ..Default::default()
    }));
    let (client, script) = scripted([
        split,
        prewritten(|_| {}),
        prewritten(|_| {}),
        pushed,
        committed(None),
        committed(None),
    ]);

    write(&client, CommitMode::OnePhase, &["a", "c"]).unwrap();

    let describe = |(_, request): &(u64, Request)| match request {
        Request::Prewrite(prewrite) => {
            format!("{} {}", prewrite.mutations.len(), prewrite.try_one_pc)
        }
        Request::Commit(commit) => {
            format!("{} at {}", commit.keys.concat().escape_ascii(), commit.commit_version)
        }
        other => other.name().to_string(),
    };
    let sent: Vec<String> = script.state().sent.iter().map(describe).collect();
    assert_eq!(sent, ["2 true", "1 false", "1 false", "a at 3", "a at 4", "c at 4"]);
}

#[test]
fn an_expired_async_commit_is_decided_by_its_secondary_keys() {
    let lock = |min_commit_ts, use_async_commit| LockInfo {
        min_commit_ts,
        use_async_commit,
        ..Default::default()
    };
    let status = |lock_info| {
        Ok(Response::Status(CheckTxnStatusResponse { lock_info, ..Default::default() }.into()))
    };
    let keys = |locks, commit_ts| {
        Ok(Response::Secondaries(
            CheckSecondaryLocksResponse { locks, commit_ts, ..Default::default() }.into(),
        ))
    };

    let primary = LockInfo { secondaries: vec!["z".into(), "b".into()], ..lock(14, true) };
    let cases = [
        (keys(vec![lock(15, true)], 0), Some(15)),
        (keys(vec![lock(13, true)], 0), Some(14)),
        (keys(vec![], 21), Some(21)),
        (keys(vec![], 0), None),
        // It fell back to two phases.
        (keys(vec![lock(15, false)], 0), None),
    ];

    for (last, commit_ts) in cases {
        let mut responses =
            vec![status(Some(primary.clone())), keys(vec![lock(12, true)], 0), last];
        responses.extend(commit_ts.map(|_| Ok(Response::Commit(Box::default()))));
        // The primary key has the last word. Here its owner has rolled it back meanwhile.
        let (client, script) = scripted(responses.into_iter().chain([status(None)]));

        let found = block_on(txn_status::<Error>(&client, &primary, Ts::ZERO, Ts::MAX));
        assert_eq!(found, Ok(TxnStatus::Ended(Ts::ZERO)));
        match &script.state().sent[3].1 {
            Request::Commit(commit) => assert_eq!(Some(commit.commit_version), commit_ts),
            Request::Status(status) => assert!(status.force_sync_commit && commit_ts.is_none()),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_primary_lock_that_cannot_be_committed_is_not_tried_forever() {
    let primary = LockInfo { min_commit_ts: 14, use_async_commit: true, ..Default::default() };
    let status = CheckTxnStatusResponse { lock_info: Some(primary.clone()), ..Default::default() };
    let status = || Ok(Response::Status(status.clone().into()));
    let refusal = CommitResponse { error: Some(KeyError::default()), ..Default::default() };
    let (client, _) = scripted([status(), Ok(Response::Commit(refusal.into())), status()]);
    let found = block_on(txn_status::<Error>(&client, &primary, Ts::ZERO, Ts::MAX));
    assert_eq!(found, Ok(TxnStatus::Ended(14.into())));
}

/// Found by the simulator: garbage collection removed a committed transaction's records while a client was checking
/// them. That client's own transaction failed as `Invalid`.
#[test]
fn a_refused_resolution_is_no_error_of_the_blocked_transaction() {
    let error = Some(KeyError { abort: "it has committed".into(), ..Default::default() });
    let refusal = ResolveLockResponse { error, ..Default::default() };
    let (client, script) = scripted([]);
    let locks = [LockInfo { key: "a".into(), primary_lock: "z".into(), ..Default::default() }];
    let mut backoff = Backoff::new(&client);

    let mut wait_at = |now| {
        let responses =
            [Response::Status(Box::default()), Response::Resolve(refusal.clone().into())];
        *script.state() = State { now, responses: responses.map(Ok).into(), ..State::default() };
        let result = block_on(client.resolve_or_back_off(&locks, Ts::ZERO, &mut backoff));
        assert_eq!(script.steps(), ["kv_check_txn_status", "kv_resolve_lock"]);
        result
    };

    assert_eq!(wait_at(Duration::from_secs(1)), Ok(Vec::new()), "the caller looks again");

    let Err(Error::Busy(reason)) = wait_at(Options::default().timeout) else {
        panic!("time is up")
    };
    assert!(reason.message().ends_with("cannot be resolved: it has committed"), "{reason}");
}

#[test]
fn a_region_from_before_a_split_replaces_none_of_its_parts() {
    let cache = RegionCache::default();
    for region in [region(1, "", ""), region(2, "c", "m"), region(1, "", ""), region(2, "m", "")] {
        cache.insert(Route::new(region, None));
    }
    let versions = [b"a", b"d", b"z"].map(|key| Some(cache.find(key)?.region.epoch().version));
    assert_eq!((versions, cache.count()), ([None, Some(2), Some(2)], 2));
}

/// Returns a page at log position `index`, with a lock of each of these transactions.
fn locks_page(transactions: &[u64], next: &'static str, index: u64) -> Result<Response> {
    let lock = |start_ts: &u64| LockInfo { lock_version: *start_ts, ..Default::default() };
    let position = Some(Position { index, ..Default::default() });
    Ok(Response::WatchLocks(Box::new(LocksResponse {
        cursor: Some(Cursor { position, ..Default::default() }),
        locks: transactions.iter().map(lock).collect(),
        ts: 100,
        is_paged: true,
        next: next.into(),
        ..Default::default()
    })))
}

fn alive(action: Action) -> Result<Response> {
    Ok(Response::Status(Box::new(CheckTxnStatusResponse {
        lock_info: Some(LockInfo::default()),
        action: action.into(),
        ..Default::default()
    })))
}

/// Resolves a region up to timestamp 100. Returns the position, the timestamp, and the aborted transactions.
fn resolve_region(
    responses: Vec<Result<Response>>,
    on_blocking: OnBlocking,
) -> (u64, u64, Vec<u64>) {
    let (client, script) = scripted(responses);
    let request = LocksRequest { ts: 100, is_paged: true, ..Default::default() };
    let (cursor, ts) = block_on(client.resolve_region_locks(request, on_blocking)).unwrap();

    let state = script.state();
    let aborted: Vec<_> = state
        .sent
        .iter()
        .filter_map(|(_, request)| match request {
            Request::Status(status) if status.current_ts == u64::MAX => Some(status.lock_ts),
            _ => None,
        })
        .collect();
    (cursor.position.unwrap().index, ts.get(), aborted)
}

#[test]
fn a_watch_stays_below_a_live_transaction_on_a_later_page() {
    let responses = vec![
        locks_page(&[], "b", 1),
        locks_page(&[7], "", 2),
        alive(Action::NoAction),
        locks_page(&[], "", 3),
    ];
    assert_eq!(resolve_region(responses, OnBlocking::StayBelow), (3, 7, vec![]));
}

#[test]
fn a_backup_aborts_only_the_transaction_that_it_has_waited_for() {
    // Transaction 6 can be pushed, and 7 cannot.
    let mut responses = vec![locks_page(&[6, 7], "", 1), alive(Action::MinCommitTsPushed)];
    let checks = ABORT_AFTER.as_millis() / CHECK_INTERVAL.as_millis();
    responses.extend((0..=checks).map(|_| alive(Action::NoAction)));
    responses.push(Ok(Response::Status(Box::default())));

    // Transaction 5 is older, but has locked meanwhile.
    responses.extend([locks_page(&[5], "", 2), alive(Action::NoAction), locks_page(&[], "", 3)]);
    assert_eq!(resolve_region(responses, OnBlocking::WaitAndAbort), (3, 100, vec![7]));
}

#[test]
fn the_deletion_of_a_destroyed_range_goes_around_a_broken_link() {
    let (client, script) = scripted([
        lost(),
        Ok(Response::ScanLock(ScanLockResponse::default().into())),
        Ok(Response::DeleteRange(DeleteRangeResponse::default().into())),
    ]);
    let client = client.with_forwarding();
    send(&client, CheckTxnStatusRequest::default());

    block_on(client.delete_in_all_regions(Keys::Transactional, client.txn_codec(), b"a", b"b"))
        .unwrap();
    assert_eq!(script.state().proxies, [0, 2, 2]);
}

#[test]
fn the_deletion_of_a_destroyed_range_waits_for_disk_space_until_its_timeout() {
    let delete_after_refusals = |count| {
        let disk_full =
            errorpb::Error { disk_full: Some(Default::default()), ..Default::default() };
        let refusal = DeleteRangeResponse { region_error: Some(disk_full), ..Default::default() };
        let mut responses = vec![Ok(Response::ScanLock(Box::default()))];
        responses.extend((0..count).map(|_| Ok(Response::DeleteRange(refusal.clone().into()))));
        responses.push(Ok(Response::DeleteRange(Box::default())));

        let (client, _) = scripted(responses);
        block_on(client.delete_in_all_regions(Keys::Transactional, client.txn_codec(), b"a", b"b"))
    };

    assert_eq!(delete_after_refusals(3), Ok(()));
    assert_eq!(delete_after_refusals(1_000).unwrap_err().kind(), crate::ErrorKind::DiskFull);
}

fn no_pairs() -> Result<Response> {
    Ok(Response::BatchGet(Box::default()))
}

#[test]
fn the_regions_of_one_get_share_the_response_limit() {
    let (client, script) = scripted([no_pairs(), no_pairs(), no_pairs()]);
    let txn = block_on(client.with_response_limit(1_000).begin()).unwrap();
    block_on(txn.get_many(["a", "b"])).unwrap();
    block_on(txn.get_many(["a", "z"])).unwrap();

    let mut state = script.state();
    let limits = state.sent.iter_mut().map(|(_, request)| request.context().response_bytes_max);
    assert_eq!(limits.collect::<Vec<_>>(), [1_000, 500, 500]);
}

#[test]
fn reads_go_to_the_leader_then_to_the_nearest_replica_that_works() {
    let (client, script) = scripted([no_pairs(), no_pairs(), lost(), no_pairs()]);
    let client = client.with_options(Options::default().with_nearest_reads(true));
    let txn = block_on(client.begin()).unwrap();
    block_on(txn.get("k")).unwrap();

    for (store, millis) in [(1, 100), (2, 30), (3, 1)] {
        let mut stores = client.shared.stores.write();
        stores.get_mut(StoreId::new(store)).round_trip = Some(Duration::from_millis(millis));
    }
    for _ in 0..2 {
        block_on(txn.get("k")).unwrap();
    }
    let stores: Vec<u64> = script.state().sent.iter().map(|(store, _)| *store).collect();
    assert_eq!(stores, [1, 3, 3, 2]);
}

#[test]
fn a_stale_transaction_only_reads_and_never_passes_an_issued_timestamp() {
    let (client, script) = scripted([no_pairs()]);
    // The scheduler's clock stands still.
    script.state().ts = Ts::compose(60_000, 0).get();
    let begin_at = |seconds| {
        script.state().now = Duration::from_secs(seconds);
        block_on(client.begin_stale(Duration::from_secs(5))).unwrap()
    };
    assert_eq!(begin_at(0).start_ts(), Ts::compose(55_000, 1));
    assert_eq!(begin_at(4).start_ts(), Ts::compose(59_000, 1));

    let mut txn = begin_at(6);
    assert_eq!(txn.start_ts(), Ts::compose(55_000, 2));
    assert!(matches!(txn.put("k", "v"), Err(Error::Invalid(_))));
    assert!(matches!(block_on(txn.get_for_update("k")), Err(Error::Invalid(_))));
    assert_eq!(block_on(txn.get("k")), Ok(None));
    assert!(script.state().sent[0].1.context().stale_read);
}

#[test]
fn a_commit_that_is_dropped_at_any_request_finishes_in_the_background() {
    for requests_before_drop in 1..=3 {
        let (client, script) =
            scripted([prewritten(|_| {}), prewritten(|_| {}), committed(None), committed(None)]);
        script.state().is_slow = true;
        script.state().holds_tasks = true;

        let mut commit =
            Box::pin(client.transaction(async |txn| txn.put_many([("a", "1"), ("z", "2")])));
        while script.state().sent.len() < requests_before_drop {
            assert_eq!(commit.as_mut().now_or_never(), None);
        }
        drop(commit);

        // The commit leaves its secondary key to another task.
        for task in std::iter::from_fn(|| script.state().spawned.pop()) {
            block_on(task);
        }
        assert!(script.state().responses.is_empty(), "both keys are committed");
        assert_eq!(script.state().sent.len(), 4);
    }
}

#[test]
fn a_scheduler_address_without_a_port_gets_the_default_one() {
    let addresses =
        crate::grpc::scheduler_client::parse_addresses("a, http://b/,c:1,[::1],[::1]:2");
    assert_eq!(addresses, ["a:2379", "b:2379", "c:1", "[::1]:2379", "[::1]:2"]);
}
