//! Tests the responses to writes that time out, and the effects of acknowledged writes.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use skerry_base::time::{Clock as _, SystemClock};
use skerry_proto::errorpb;
use skerry_proto::tikvpb::batch_commands_request::request::Cmd as Command;
use skerry_proto::tikvpb::batch_commands_response::Response as BatchedResponse;
use skerry_proto::tikvpb::batch_commands_response::response::Cmd as CommandResponse;
use skerry_proto::txn_status::{StatusError, StatusResult, TxnStatusClient};
use skerry_raftstore::engine::{Durability, Engine};
use skerry_storage::mvcc::{Changes, Key, Lock, LockKind};
use skerry_storage::txn::resolver::ASYNC_COMMITS_MAX;

use super::super::commands::{self, UnknownOutcome};
use super::*;

/// Runs a call to completion, driving the writer as needed.
async fn served<T>(world: &mut World, call: impl Future<Output = Reply<T>>) -> T {
    let mut call = std::pin::pin!(call);
    let end = SystemClock.monotonic() + Duration::from_secs(10);
    loop {
        assert!(SystemClock.monotonic() < end, "the call does not end");
        tokio::select! {
            biased;
            reply = &mut call => return reply.expect("a reply").into_inner(),
            () = tokio::task::yield_now() => {
                world.writer.flush();
            }
        }
    }
}

/// A pessimistic lock request.
fn pessimistic_lock(key: &'static str) -> Request<PessimisticLockRequest> {
    let mut request = lock(10, 0);
    request.get_mut().mutations[0].key = key.into();
    request.get_mut().primary_lock = key.into();
    request
}

/// Commands with a deadline. Each one writes, provided that transaction 10 has prewritten `k` and locked `p`.
#[allow(clippy::needless_update)] // Some of these requests have no other fields.
fn writes() -> Vec<Command> {
    let context = || {
        let mut context = context();
        // Real time counts towards the deadline too. Only the paused clock may reach it, which takes no time.
        context.get_or_insert_default().max_execution_duration_ms = 30_000;
        context
    };
    macro_rules! command {
        ($command:ident $request:ident { $($field:ident: $value:expr),* $(,)? }) => {
            Command::$command(Box::new($request {
                context: context(),
                $($field: $value,)*
                ..Default::default()
            }))
        };
    }

    let k = Bytes::from("k");
    let p = Bytes::from("p");
    let new = Bytes::from("new");
    let pair = KvPair { key: new.clone(), ..Default::default() };
    let mut prewrite = prewrite("new", "v", 10).into_inner();
    prewrite.context = context();
    let mut lock = pessimistic_lock("new").into_inner();
    lock.context = context();

    vec![
        command!(RawPut RawPutRequest { key: new.clone(), value: k.clone() }),
        command!(RawBatchPut RawBatchPutRequest { pairs: vec![pair] }),
        command!(RawDelete RawDeleteRequest { key: k.clone() }),
        command!(RawBatchDelete RawBatchDeleteRequest { keys: vec![k.clone()] }),
        command!(RawDeleteRange RawDeleteRangeRequest { start_key: k.clone(), end_key: p.clone() }),
        Command::Prewrite(Box::new(prewrite)),
        Command::PessimisticLock(Box::new(lock)),
        command!(Commit CommitRequest {
            start_version: 10, keys: vec![k.clone()], commit_version: 20
        }),
        command!(Cleanup CleanupRequest { key: k.clone(), start_version: 10 }),
        command!(BatchRollback BatchRollbackRequest { start_version: 10, keys: vec![k.clone()] }),
        command!(ResolveLock ResolveLockRequest { start_version: 10, keys: vec![k.clone()] }),
        command!(DeleteRange DeleteRangeRequest { start_key: k.clone(), end_key: p.clone() }),
        command!(PessimisticRollback PessimisticRollbackRequest {
            start_version: 10, for_update_ts: 10, keys: vec![p]
        }),
        command!(CheckTxnStatus CheckTxnStatusRequest {
            primary_key: k.clone(), lock_ts: 10, current_ts: u64::MAX
        }),
        command!(CheckSecondaryLocks CheckSecondaryLocksRequest {
            start_version: 10, keys: vec![new]
        }),
        command!(TxnHeartBeat TxnHeartBeatRequest {
            primary_lock: k, start_version: 10, advise_lock_ttl: 9_000
        }),
    ]
}

/// On a stream, a response means that the command is either done or certainly not done.
#[tokio::test(start_paused = true)]
async fn no_write_with_an_unknown_outcome_gets_a_response() {
    for write in writes() {
        // The paused clock would not wait for a read thread.
        let mut world = World::with_read_threads(Duration::from_secs(60), 1, 0);
        let service = world.service.clone();
        served(&mut world, service.kv_prewrite(prewrite("k", "v", 10))).await;
        served(&mut world, service.kv_pessimistic_lock(pessimistic_lock("p"))).await;
        let name = format!("{write:?}");

        // The writer is not driven.
        let mut running = std::pin::pin!(commands::run(&service, write));
        assert_eq!(running.as_mut().now_or_never(), None, "{name}");

        world.raw.read_pool().run_next_slice();
        assert_eq!(running.await, Err(UnknownOutcome), "{name}");

        assert!(world.writer.flush(), "in the end it has happened: {name}");
    }
}

/// The client sets no deadline, and the disk hangs.
#[tokio::test(start_paused = true)]
async fn a_client_waits_only_a_limited_time_for_a_disk_that_hangs() {
    let world = World::new();
    let reply = world.service.raw_put(put("k", "v"));
    let reply = tokio::time::timeout(Duration::from_secs(120), reply).await;
    let status = reply.expect("it is answered").expect_err("the outcome is unknown");
    assert_eq!(status.code(), Code::DeadlineExceeded);
}

#[tokio::test]
async fn a_request_for_another_cluster_changes_nothing_here() {
    let mut world = World::new();
    let service = world.service_in(|store| store.cluster_id = 7);
    let asks_for = |cluster_id| {
        let mut context = context();
        context.get_or_insert_default().cluster_id = cluster_id;
        context
    };

    for (cluster_id, is_served) in [(8, false), (7, true), (0, true)] {
        let mut raw = put("k", "v");
        raw.get_mut().context = asks_for(cluster_id);
        let mut txn = prewrite("t", "v", 10);
        txn.get_mut().context = asks_for(cluster_id);

        if is_served {
            served(&mut world, service.raw_put(raw)).await;
            served(&mut world, service.kv_prewrite(txn)).await;
            continue;
        }

        let raw = service.raw_put(raw).await.expect_err("it is for others");
        let txn = service.kv_prewrite(txn).await.expect_err("it is for others");
        assert_eq!([raw.code(), txn.code()], [Code::InvalidArgument; 2]);
    }
}

/// The store's own client is not the writer, and must be able to record the outcome of an async commit.
#[tokio::test]
async fn a_standby_accepts_a_commit_from_any_client_but_a_former_writer() {
    let mut world = World::new();
    let service = world.service.clone();
    served(&mut world, service.kv_prewrite(prewrite("k", "v", 10))).await;
    let standby = world.service_in(|store| store.fence.set(7, false));
    let commit = |standby_writer| {
        let context = context().map(|context| Context { standby_writer, ..context });
        let keys = vec!["k".into()];
        let request = CommitRequest { context, keys, start_version: 10, ..Default::default() };
        standby.kv_commit(Request::new(CommitRequest { commit_version: 20, ..request }))
    };

    let new_write = standby.kv_prewrite(prewrite("new", "v", 10)).await.expect_err("refused");
    let former = commit(6).now_or_never().expect("it is not written").expect_err("refused");
    assert_eq!([new_write.code(), former.code()], [Code::PermissionDenied; 2]);

    served(&mut world, commit(0)).await;
    assert_eq!(served(&mut world, service.kv_get(get_at("k", 30))).await.value, "v");
}

/// Returns the region error in the response to a write that does not belong to the end of a transaction.
fn region_error_of_new_write(response: BatchedResponse) -> Option<errorpb::Error> {
    match response.cmd? {
        CommandResponse::RawPut(response) => response.region_error,
        CommandResponse::RawBatchPut(response) => response.region_error,
        CommandResponse::RawDelete(response) => response.region_error,
        CommandResponse::RawBatchDelete(response) => response.region_error,
        CommandResponse::RawDeleteRange(response) => response.region_error,
        CommandResponse::Prewrite(response) => response.region_error,
        CommandResponse::PessimisticLock(response) => response.region_error,
        CommandResponse::DeleteRange(response) => response.region_error,
        other => panic!("unexpected response: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_replaced_cluster_only_lets_transactions_end() {
    for write in writes() {
        let mut world = World::new();
        let service = world.service.clone();
        served(&mut world, service.kv_prewrite(prewrite("k", "v", 10))).await;
        served(&mut world, service.kv_pessimistic_lock(pessimistic_lock("p"))).await;
        let name = format!("{write:?}");
        let is_new = matches!(
            write,
            Command::RawPut(_)
                | Command::RawBatchPut(_)
                | Command::RawDelete(_)
                | Command::RawBatchDelete(_)
                | Command::RawDeleteRange(_)
                | Command::Prewrite(_)
                | Command::PessimisticLock(_)
                | Command::DeleteRange(_)
        );

        let replaced = world.service_in(|store| store.fence.set(0, true));
        let response = commands::run(&replaced, write).await;

        if is_new {
            let error = region_error_of_new_write(response.expect(&name)).expect(&name);
            assert_eq!(error.message, skerry_proto::REPLACED_REFUSAL, "{name}");
        } else {
            // The write was accepted. It timed out because the writer is not driven.
            assert_eq!(response, Err(UnknownOutcome), "{name}");
        }
        assert_eq!(world.writer.flush(), !is_new, "{name}");
    }
}

/// A client handles conflicting transactions: it scans for their locks, checks their status, and resolves the locks
/// accordingly.
#[tokio::test]
async fn blocking_transactions_are_found_and_resolved_according_to_their_status() {
    let mut world = World::new();
    let service = world.service.clone();
    for (key, start_version) in [("a", 10), ("b", 11), ("c", 12)] {
        served(&mut world, service.kv_prewrite(prewrite(key, "v", start_version))).await;
    }

    let beat = TxnHeartBeatRequest {
        context: context(),
        primary_lock: "a".into(),
        start_version: 10,
        advise_lock_ttl: 5_000,
        min_commit_ts: 25,
    };
    assert_eq!(
        served(&mut world, service.kv_txn_heart_beat(Request::new(beat))).await.lock_ttl,
        5_000
    );

    let mut scan = async |max_version, limit| {
        let scan = ScanLockRequest { context: context(), max_version, limit, ..Default::default() };
        let found = served(&mut world, service.kv_scan_lock(Request::new(scan))).await.locks;
        found.iter().map(|lock| (lock.lock_version, lock.lock_ttl)).collect::<Vec<_>>()
    };
    assert_eq!(scan(11, 0).await, [(10, 5_000), (11, 1_000)]);
    assert_eq!(scan(20, 1).await, [(10, 5_000)]);

    let cleanup =
        CleanupRequest { context: context(), key: "a".into(), start_version: 10, current_ts: 50 };
    let alive = served(&mut world, service.kv_cleanup(Request::new(cleanup))).await;
    assert!(alive.error.expect("it lives").locked.is_some());

    let infos = [(10, 30), (11, 0)].map(|(txn, status)| TxnInfo { txn, status });
    let resolve =
        ResolveLockRequest { context: context(), txn_infos: infos.to_vec(), ..Default::default() };
    let reply = served(&mut world, service.kv_resolve_lock(Request::new(resolve))).await;
    assert_eq!(reply, ResolveLockResponse::default());

    let mut read = async |key| served(&mut world, service.kv_get(get_at(key, 30))).await;
    assert_eq!(read("a").await.value, "v", "it has committed elsewhere");
    assert!(read("b").await.not_found, "it was rolled back");
    assert!(read("c").await.error.is_some(), "nothing is known of this one");
}

/// Counts status checks, and answers none.
#[derive(Default)]
struct NoPrimary {
    checks: AtomicUsize,
    /// Otherwise they fail at once.
    hangs: bool,
}

impl TxnStatusClient for NoPrimary {
    fn check_txn_status(
        &self,
        _: CheckTxnStatusRequest,
    ) -> BoxFuture<'_, StatusResult<CheckTxnStatusResponse>> {
        self.checks.fetch_add(1, Ordering::Relaxed);
        if self.hangs {
            Box::pin(std::future::pending())
        } else {
            Box::pin(async { Err(StatusError::Request("no leader".into())) })
        }
    }

    fn check_secondary_locks(
        &self,
        _: Ts,
        _: Vec<Bytes>,
    ) -> BoxFuture<'_, StatusResult<(usize, CheckSecondaryLocksResponse)>> {
        panic!("the primary key comes first")
    }

    fn commit_primary(&self, _: CommitRequest) -> BoxFuture<'_, StatusResult<CommitResponse>> {
        panic!("the primary key comes first")
    }
}

#[tokio::test]
async fn without_its_primary_key_only_a_pessimistic_lock_is_ended() {
    let mut world = World::new();
    world.txn.set_status_client(Arc::new(NoPrimary::default()));
    let service = world.service.clone();
    let mut written = prewrite("k", "v", 10);
    let mut reserved = pessimistic_lock("p");
    written.get_mut().primary_lock = "z".into();
    reserved.get_mut().primary_lock = "z".into();
    served(&mut world, service.kv_prewrite(written)).await;
    served(&mut world, service.kv_pessimistic_lock(reserved)).await;
    let mut changes = Changes::default();
    let primary = Lock::new(LockKind::Lock, "z".into(), 10.into(), 1);
    changes.put_lock(&Key::from_user_key(b"z"), &Lock { use_async_commit: true, ..primary });
    world.engine.write(changes.into_batch(), Durability::Synced).expect("memory");

    let mut roll_back = async |key: &'static str| {
        let request =
            BatchRollbackRequest { context: context(), keys: vec![key.into()], start_version: 10 };
        served(&mut world, service.kv_batch_rollback(Request::new(request))).await
    };
    assert_eq!(roll_back("p").await, BatchRollbackResponse::default());
    let rolled_back = roll_back("k").await;
    let cleanup =
        CleanupRequest { context: context(), key: "z".into(), start_version: 10, current_ts: 0 };
    let cleaned = served(&mut world, service.kv_cleanup(Request::new(cleanup))).await;
    let resolve =
        ResolveLockRequest { context: context(), start_version: 10, ..Default::default() };
    let resolved = served(&mut world, service.kv_resolve_lock(Request::new(resolve))).await;
    for error in [rolled_back.region_error, cleaned.region_error, resolved.region_error] {
        assert!(error.expect("the client has to try again").server_is_busy.is_some());
    }
    let scan = ScanLockRequest { context: context(), max_version: 10, ..Default::default() };
    let left = served(&mut world, service.kv_scan_lock(Request::new(scan))).await.locks;
    let locked_keys: Vec<_> = left.into_iter().map(|lock| lock.key).collect();
    assert_eq!(locked_keys, ["k", "z"]);
}

/// Sends a Cleanup for each start timestamp of an async commit, all at once. Returns how many of them get a turn.
async fn decided_at_once(start_versions: Vec<u64>) -> usize {
    let world = World::with(Duration::ZERO, 1_000);
    let client = Arc::new(NoPrimary { hangs: true, ..Default::default() });
    world.txn.set_status_client(client.clone());

    let cleanups = start_versions.into_iter().enumerate().map(|(index, start_version)| {
        let key = Bytes::from(format!("k{index}"));
        let lock = Lock::new(LockKind::Lock, key.clone(), start_version.into(), 1);
        let mut changes = Changes::default();
        changes.put_lock(&Key::from_user_key(&key), &Lock { use_async_commit: true, ..lock });
        world.engine.write(changes.into_batch(), Durability::Synced).expect("memory");
        let request = CleanupRequest { context: context(), key, start_version, current_ts: 0 };
        world.service.kv_cleanup(Request::new(request))
    });

    let checks = || client.checks.load(Ordering::Relaxed);
    let settled = async {
        while checks() == 0 {
            tokio::task::yield_now().await;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    tokio::select! {
        replies = futures_util::future::join_all(cleanups) => panic!("{replies:?}"),
        () = settled => checks(),
    }
}

#[tokio::test]
async fn an_async_commit_is_decided_once_and_few_at_a_time() {
    assert_eq!(decided_at_once(vec![10; 20]).await, 1);
    assert!(decided_at_once((10..30).collect()).await <= ASYNC_COMMITS_MAX);
}

/// If the swap missed a write in flight, one of the two would be lost.
#[tokio::test]
async fn writes_marked_for_cas_are_serialized_with_swaps() {
    let key = || Bytes::from("k");
    let pair = KvPair { key: key(), value: "other".into(), ..Default::default() };
    let writes = [
        Command::RawPut(Box::new(RawPutRequest {
            context: context(),
            key: key(),
            value: "other".into(),
            for_cas: true,
            ..Default::default()
        })),
        Command::RawBatchPut(Box::new(RawBatchPutRequest {
            context: context(),
            pairs: vec![pair],
            for_cas: true,
            ..Default::default()
        })),
        Command::RawDelete(Box::new(RawDeleteRequest {
            context: context(),
            key: key(),
            for_cas: true,
            ..Default::default()
        })),
        Command::RawBatchDelete(Box::new(RawBatchDeleteRequest {
            context: context(),
            keys: vec![key()],
            for_cas: true,
            ..Default::default()
        })),
    ];

    for write in writes {
        let mut world = World::with(Duration::ZERO, 9);
        world.put("k", "v").await;
        let service = world.service.clone();
        let name = format!("{write:?}");

        let mut written = std::pin::pin!(commands::run(&service, write));
        assert!(written.as_mut().now_or_never().is_none(), "the writer has not run yet");

        let swap = RawCasRequest {
            context: context(),
            key: key(),
            value: "mine".into(),
            previous_value: "v".into(),
            ..Default::default()
        };
        let swapped = served(&mut world, service.raw_compare_and_swap(Request::new(swap)));

        let (written, swapped) = tokio::join!(written, swapped);
        assert!(written.is_ok() && !swapped.succeed, "{name}");
    }
}
