//! Concurrent commands over local storage. The writer is driven by hand, so a write stays in flight for exactly as long
//! as the test wants.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context as TaskContext, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_proto::kvrpcpb::{
    self, CheckSecondaryLocksResponse, CheckTxnStatusRequest, CheckTxnStatusResponse,
    CommitRequest, CommitResponse,
};
use skerry_proto::metapb::DiskUsage;
use skerry_proto::txn_status::TxnStatusClient;
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::memory::MemoryEngine;

use super::*;
use crate::mvcc::{ReadRules, Version};
use crate::storage::local::{LocalStorage, ManualWriter, two_regions};
use crate::txn::commands::check_secondary_locks::CheckSecondaryLocks;
use crate::txn::commands::check_txn_status::CheckTxnStatus;
use crate::txn::commands::commit::Commit;
use crate::txn::commands::delete_range::DeleteRange;
use crate::txn::commands::get::{BatchGet, Get};
use crate::txn::commands::heartbeat::TxnHeartBeat;
use crate::txn::commands::pessimistic_lock::PessimisticLock;
use crate::txn::commands::pessimistic_rollback::PessimisticRollback;
use crate::txn::commands::prewrite::{CommitMode, Mutation, MutationOp, Prewrite, PrewriteResult};
use crate::txn::commands::read_index::ReadIndex;
use crate::txn::commands::resolve_lock::{ResolveLockLite, ResolveLocks, ResolveRegion};
use crate::txn::commands::rollback::{Cleanup, Rollback};
use crate::txn::commands::scan::Scan;
use crate::txn::commands::scan_lock::ScanLock;
use crate::txn::lock_waits::LockTurn;

mod collecting;
mod contention;
mod faulty;
mod in_memory_locks;
mod safe_point;
mod scheduler_waits;
mod sharing;
mod views;
mod waits;

type InFlight<T> = Pin<Box<dyn Future<Output = T>>>;

/// A scheduler that responds only when the test says so.
#[derive(Default)]
struct Scheduler {
    asked: Mutex<Vec<oneshot::Sender<Ts>>>,
}

impl Scheduler {
    /// Responds to all pending requests, and returns their number.
    fn answer(&self, ts: u64) -> usize {
        let asked = std::mem::take(&mut *self.asked.lock());
        let count = asked.len();
        for sender in asked {
            sender.send(Ts::from(ts)).unwrap();
        }
        count
    }
}

impl TimestampSource for Scheduler {
    fn fetch_ts(&self) -> Pin<Box<dyn Future<Output = Ts> + Send + '_>> {
        let (sender, receiver) = oneshot::channel();
        self.asked.lock().push(sender);
        Box::pin(async { receiver.await.unwrap() })
    }

    fn monotonic(&self) -> Duration {
        Duration::ZERO
    }
}

struct World {
    store: Arc<TxnStore>,
    scheduler: Arc<Scheduler>,
    engine: Arc<MemoryEngine>,
    storage: Arc<LocalStorage>,
    writer: ManualWriter,
    reads: Arc<ReadPool>,
}

impl World {
    fn new() -> World {
        World::keeping(SafePoints::disabled())
    }

    fn keeping(safe_points: Arc<SafePoints>) -> World {
        let regions = two_regions(StoreId::new(1));
        let engine = Arc::new(MemoryEngine::new());
        let (storage, writer) = LocalStorage::with_manual_writer(engine.clone(), regions, 4);
        let scheduler = Arc::new(Scheduler::default());
        let limits = TxnLimits {
            key_bytes_max: 100,
            response_bytes_max: 1_000,
            lock_wait_timeout: Duration::from_secs(60),
        };
        let reads = ReadPool::start(0, 1);
        let version = ApiVersion::V1;
        let timestamps = scheduler.clone();
        let store = TxnStore::new(storage.clone(), version, limits, timestamps, reads.clone());
        let store = Arc::new(store.with_safe_points(safe_points));
        World { store, scheduler, engine, storage, writer, reads }
    }

    /// Returns another executor like this world's, over `storage`.
    fn store_over(&self, storage: Arc<dyn Storage>) -> TxnStore {
        let keys = self.store.key_codec();
        let limits = TxnLimits {
            key_bytes_max: keys.key_bytes_max,
            response_bytes_max: self.store.response_bytes_max(),
            lock_wait_timeout: self.store.lock_wait_timeout(),
        };
        TxnStore::new(storage, keys.version, limits, self.scheduler.clone(), self.reads.clone())
    }

    /// Starts a write and runs it until it blocks.
    fn begin<C>(&self, command: C) -> InFlight<Result<C::Output>>
    where
        C: WriteCommand + 'static,
    {
        let store = self.store.clone();
        begin(async move {
            let permit = store.permits().acquire(1).await;
            store.write(&context(), &command, permit).await
        })
    }

    fn begin_read<C>(&self, command: C) -> InFlight<Result<()>>
    where
        C: ReadCommand + 'static,
    {
        let store = self.store.clone();
        begin(async move { store.read(&context(), command).await.map(drop) })
    }

    fn begin_lock(
        &self,
        command: PessimisticLock,
        turn: Option<LockTurn>,
    ) -> InFlight<Result<LockOutcome>> {
        let store = self.store.clone();
        begin(async move {
            let permit = store.permits().acquire(1).await;
            store.lock(&context(), &command, &Bytes::new(), turn, permit).await
        })
    }

    /// Runs a write to its end.
    fn write<C: WriteCommand + 'static>(&mut self, command: C) -> Result<C::Output> {
        let mut going = self.begin(command);
        self.writer.flush();
        poll(&mut going).expect("nothing is in its way")
    }

    fn lock(&mut self, command: PessimisticLock, turn: Option<LockTurn>) -> Result<LockOutcome> {
        let mut going = self.begin_lock(command, turn);
        self.writer.flush();
        poll(&mut going).expect("nothing is in its way")
    }

    /// Drives the store until the task completes.
    fn finish<T>(&mut self, mut going: InFlight<T>) -> T {
        loop {
            if let Some(done) = poll(&mut going) {
                return done;
            }
            let has_written = self.writer.flush();
            assert!(self.reads.run_next_slice() || has_written, "it waits for something else");
        }
    }

    /// Starts waiting for another transaction's lock.
    fn wait(&mut self, command: PessimisticLock) -> InFlight<LockTurn> {
        match self.lock(command, None) {
            Ok(LockOutcome::Wait { wait, .. }) => begin(wait.turn()),
            Ok(LockOutcome::Done(_)) => panic!("the key is free"),
            Err(error) => panic!("{error}"),
        }
    }

    fn get(&self, user: &str, ts: u64) -> Result<Option<Bytes>> {
        let store = self.store.clone();
        let key = key(user);
        let get = Get { key, rules: ReadRules::at(Ts::from(ts)) };
        let mut going: InFlight<Result<Option<Version>>> =
            begin(async move { store.read(&context(), get).await });
        let gotten = poll(&mut going).expect("a read of local storage does not wait");
        gotten.map(|gotten| gotten.map(|version| version.value))
    }
}

/// Polls a future once, so that it runs up to its first wait.
fn begin<T: 'static>(future: impl Future<Output = T> + 'static) -> InFlight<T> {
    let mut future = Box::pin(future) as InFlight<T>;
    match poll(&mut future) {
        Some(done) => Box::pin(async { done }),
        None => future,
    }
}

fn poll<T>(going: &mut InFlight<T>) -> Option<T> {
    match going.as_mut().poll(&mut TaskContext::from_waker(Waker::noop())) {
        Poll::Ready(done) => Some(done),
        Poll::Pending => None,
    }
}

fn context() -> RequestContext {
    let id = 3;
    let store_id = 1;
    RequestContext::from(&kvrpcpb::Context {
        region_id: 2,
        region_epoch: Some(skerry_proto::metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peer: Some(skerry_proto::metapb::Peer { id, store_id, ..Default::default() }),
        ..Default::default()
    })
}

fn key(user: &str) -> Key {
    Key::from_user_key(user.as_bytes())
}

fn put(user: &'static str, start_ts: u64, commit_mode: CommitMode) -> Prewrite {
    Prewrite {
        mutations: vec![Mutation::new(key(user), MutationOp::Put(Bytes::from_static(b"v")))],
        primary: Bytes::from_static(user.as_bytes()),
        start_ts: Ts::from(start_ts),
        ttl_ms: 1_000,
        txn_size: 1,
        for_update_ts: Ts::ZERO,
        min_commit_ts: Ts::ZERO,
        max_commit_ts: Ts::ZERO,
        assertion_level: kvrpcpb::AssertionLevel::Off,
        commit_mode,
    }
}

fn status_of(user: &str, start_ts: u64) -> CheckTxnStatus {
    CheckTxnStatus {
        primary: key(user),
        start_ts: Ts::from(start_ts),
        caller_start_ts: Ts::ZERO,
        current_ts: Ts::ZERO,
        rollback_if_not_exist: false,
        force_sync_commit: false,
        resolving_pessimistic_lock: false,
        verify_is_primary: false,
        is_optimistic: false,
    }
}

fn heart_beat(min_commit_ts: Ts) -> TxnHeartBeat {
    TxnHeartBeat { primary: key("k"), start_ts: Ts::from(10), ttl_ms: 1, min_commit_ts }
}

fn scan_at(ts: Ts) -> Scan {
    Scan::new(Bytes::new(), Bytes::new(), 1, ReadRules::at(ts))
}

/// Discards the answer, keeping only success or failure.
fn without_output<T: 'static>(going: InFlight<Result<T>>) -> InFlight<Result<()>> {
    Box::pin(async { going.await.map(drop) })
}

fn commit(user: &str, start_ts: u64, commit_ts: u64) -> Commit {
    Commit { keys: vec![key(user)], start_ts: Ts::from(start_ts), commit_ts: Ts::from(commit_ts) }
}

fn lock(user: &'static str, start_ts: u64, for_update_ts: u64) -> PessimisticLock {
    PessimisticLock {
        keys: vec![(key(user), false)],
        primary: Bytes::from_static(user.as_bytes()),
        start_ts: Ts::from(start_ts),
        ttl_ms: 1_000,
        for_update_ts: Ts::from(for_update_ts),
        min_commit_ts: Ts::ZERO,
        return_values: true,
        check_existence: false,
        lock_only_if_exists: false,
        force: false,
        no_wait: false,
        mode: Default::default(),
    }
}

fn unlock(user: &str, start_ts: u64) -> PessimisticRollback {
    let start_ts = Ts::from(start_ts);
    let for_update_ts = Ts::MAX;
    PessimisticRollback { keys: vec![key(user)], start_ts, for_update_ts }
}

#[test]
fn the_second_of_two_racing_prewrites_finds_the_lock_of_the_first() {
    let mut world = World::new();
    let mut first = world.begin(put("k", 10, CommitMode::TwoPhase));
    let mut second = world.begin(put("k", 11, CommitMode::TwoPhase));
    let mut other = world.begin(put("other", 12, CommitMode::TwoPhase));

    assert!(world.writer.flush(), "the first and the other are written");
    assert!(matches!(poll(&mut first), Some(Ok(PrewriteResult::Done { .. }))));
    assert!(matches!(poll(&mut other), Some(Ok(PrewriteResult::Done { .. }))));

    let Some(Ok(PrewriteResult::Locked(in_the_way))) = poll(&mut second) else {
        panic!("it had to wait for the latch, and then to find the lock");
    };
    assert!(
        matches!(&in_the_way[..], [Error::Locked { lock, .. }] if lock.start_ts == Ts::from(10))
    );

    world.write(commit("k", 10, 20)).unwrap();
    assert!(matches!(
        world.write(put("k", 11, CommitMode::TwoPhase)),
        Err(Error::WriteConflict(_))
    ));

    assert_eq!(world.get("k", 20).unwrap(), Some(Bytes::from_static(b"v")));
    assert_eq!(world.get("k", 19).unwrap(), None, "it was not committed then");
}

#[test]
fn beyond_a_quota_a_new_value_is_refused_but_not_the_retry_of_a_written_one() {
    let mut world = World::new();
    world.write(put("old", 10, CommitMode::TwoPhase)).unwrap();

    for (user, is_refused) in [("old", false), ("new", true)] {
        let store = world.store.clone();
        let written = world.finish(begin(async move {
            let permit = store.permits().acquire(1).await.with_exceeded_quota(Some("client"));
            let mut polls = [Poll::Pending, Poll::Ready(())].into_iter();
            let wait = std::future::poll_fn(|_| polls.next().unwrap());
            let (permit, ()) = permit.release_while(wait).await;
            store.write(&context(), &put(user, 10, CommitMode::TwoPhase), permit).await
        }));
        assert_eq!(
            written.err().map(|error| error.to_string().contains("quota")),
            is_refused.then_some(true)
        );
    }
}

#[test]
fn on_a_full_disk_transactions_can_end_and_delete_but_not_write_values() {
    let mut world = World::new();
    for (user, ts) in [("committed", 10), ("prewritten", 11), ("rolled back", 12)] {
        world.write(put(user, ts, CommitMode::TwoPhase)).unwrap();
    }
    world.write(commit("committed", 10, 20)).unwrap();
    world.storage.disk_space.set_local_usage(DiskUsage::Full);
    let refused = world.write(put("k", 30, CommitMode::TwoPhase)).map(drop);
    let refused = refused.expect_err("there is no space");
    assert!(matches!(refused.to_wire(), Err(crate::Error::DiskFull { .. })), "{refused}");
    assert_eq!(world.get("k", 40).unwrap(), None, "nothing is locked");
    // A duplicate of a completed request still succeeds.
    world.write(put("committed", 10, CommitMode::TwoPhase)).expect("it was committed");

    world.write(commit("prewritten", 11, 21)).expect("it has its space already");
    world.write(Rollback { keys: vec![key("rolled back")], start_ts: Ts::from(12) }).unwrap();
    assert!(matches!(world.lock(lock("committed", 31, 31), None), Ok(LockOutcome::Done(_))));
    world.write(unlock("committed", 31)).unwrap();
    let delete = Mutation::new(key("committed"), MutationOp::Delete);
    let delete = Prewrite { mutations: vec![delete], ..put("committed", 32, CommitMode::TwoPhase) };
    world.write(delete).expect("that frees space in time");
    world.write(commit("committed", 32, 33)).unwrap();
    assert_eq!(world.get("committed", 40).unwrap(), None);
}

#[test]
fn a_disconnected_client_releases_nothing_before_its_write_is_applied() {
    let mut world = World::new();
    let gone = world.begin(put("k", 10, CommitMode::TwoPhase));
    drop(gone);
    let mut next = world.begin(put("k", 11, CommitMode::TwoPhase));
    assert!(poll(&mut next).is_none(), "the latch is held by the write");
    assert!(world.writer.flush());
    assert!(matches!(poll(&mut next), Some(Ok(PrewriteResult::Locked(_)))));
}

#[test]
fn a_key_that_is_only_read_is_not_latched_during_the_write() {
    let mut world = World::new();
    let reading = |read, written, start_ts| {
        let mut command = put(written, start_ts, CommitMode::TwoPhase);
        command.mutations.insert(0, Mutation::new(key(read), MutationOp::CheckUnchanged));
        command
    };

    let mut writes =
        [world.begin(reading("shared", "a", 10)), world.begin(reading("shared", "b", 11))];
    assert!(world.writer.flush());
    assert!(writes.iter_mut().all(|write| poll(write).is_some()), "both were in flight together");

    // A request that also writes the key keeps its latch.
    let _first = world.begin(reading("shared", "shared", 12));
    let mut second = world.begin(put("shared", 13, CommitMode::TwoPhase));
    assert!(world.writer.flush());
    assert!(matches!(poll(&mut second), Some(Ok(PrewriteResult::Locked(_)))));
}

#[test]
fn a_commit_in_one_phase_first_learns_a_fresh_timestamp_and_shows_its_lock_while_it_is_written() {
    let mut world = World::new();
    let mut going = world.begin(put("k", 10, CommitMode::OnePhase));
    assert!(!world.writer.flush(), "nothing is written before max_ts is fresh");
    let mut free = world.begin(put("k", 5, CommitMode::TwoPhase));
    assert!(world.writer.flush(), "no latch is held while waiting for the scheduler");
    assert!(matches!(poll(&mut free), Some(Ok(_))));
    world.write(unlock("k", 5)).unwrap();
    world.write(Rollback { keys: vec![key("k")], start_ts: Ts::from(5) }).unwrap();

    assert_eq!(world.scheduler.answer(100), 1);
    assert!(poll(&mut going).is_none());
    assert!(matches!(world.get("k", 200), Err(Error::Locked { .. })), "it may commit below 200");
    assert_eq!(world.get("k", 100).unwrap(), None, "it commits above what others have read");
    assert!(world.writer.flush());
    let Some(Ok(PrewriteResult::Done { one_phase_commit_ts, .. })) = poll(&mut going) else {
        panic!("it is committed");
    };
    assert_eq!(one_phase_commit_ts, Ts::from(101));
    assert_eq!(world.get("k", 200).unwrap(), Some(Bytes::from_static(b"v")));

    let next = world.write(put("k", 201, CommitMode::OnePhase));
    assert!(matches!(next, Ok(PrewriteResult::Done { .. })), "once learnt it is not asked again");
    assert_eq!(world.scheduler.answer(0), 0);
}

/// Without the horizon, one client's reads could push another's commits into the future.
#[test]
fn a_read_at_a_timestamp_that_was_never_issued_is_refused_and_lifts_no_commit() {
    let mut world = World::new();
    let far = Ts::compose(1_000_000_000, 0);
    let rules = || ReadRules::at(far);
    let scan = ScanLock::new(far, Bytes::new(), Bytes::new(), 0);
    let index = ReadIndex { rules: rules(), ranges: Vec::new() };
    let status = CheckTxnStatus { caller_start_ts: far, ..status_of("k", 10) };
    let secondaries = CheckSecondaryLocks { keys: vec![key("k")], start_ts: far };
    let check = Mutation::new(key("k"), MutationOp::CheckNotExists);
    let check =
        Prewrite { mutations: vec![check], start_ts: far, ..put("k", 10, CommitMode::TwoPhase) };
    let mut attempts = vec![
        world.begin_read(Get { key: key("k"), rules: rules() }),
        world.begin_read(BatchGet { keys: vec![key("k")], rules: rules(), response_bytes_max: 9 }),
        world.begin_read(scan_at(far)),
        world.begin_read(scan),
        world.begin_read(index),
        without_output(world.begin(status)),
        without_output(world.begin(secondaries)),
        without_output(world.begin(check)),
        without_output(world.begin_lock(lock("k", 10, far.get()), None)),
        // These would leave locks or records that block all other transactions.
        without_output(world.begin_lock(lock("k", 10, u64::MAX), None)),
        without_output(world.begin(put("k", far.get(), CommitMode::TwoPhase))),
        without_output(
            world.begin(Prewrite { min_commit_ts: far, ..put("k", 10, CommitMode::OnePhase) }),
        ),
        without_output(
            world.begin(Prewrite { for_update_ts: far, ..put("k", 10, CommitMode::OnePhase) }),
        ),
        without_output(
            world.begin_lock(PessimisticLock { min_commit_ts: far, ..lock("k", 10, 10) }, None),
        ),
        without_output(world.begin(Rollback { keys: vec![key("k")], start_ts: far })),
        without_output(world.begin(Cleanup { key: key("k"), start_ts: far, current_ts: Ts::ZERO })),
        without_output(world.begin(heart_beat(far))),
        without_output(world.begin(ResolveLockLite {
            keys: vec![key("k")],
            start_ts: far,
            commit_ts: Ts::ZERO,
        })),
    ];
    let permits: Vec<_> = (0..4).map(|_| begin(acquire(world.storage.permits().clone()))).collect();
    assert!(
        permits.into_iter().all(|mut permit| poll(&mut permit).is_some()),
        "a waiting request holds no permit"
    );
    assert_eq!(world.scheduler.answer(100), 1);
    let first = poll(&mut attempts[0]).map(|answer| answer.map_err(|error| error.to_string()));
    assert!(first.is_some_and(|answer| answer.is_err()));
    assert!(attempts[1..].iter_mut().all(|attempt| poll(attempt).is_none()));
    assert_eq!(world.scheduler.answer(100), 1, "the others share a request");
    for mut attempt in attempts.drain(1..) {
        let refused = poll(&mut attempt).expect("the scheduler has answered").unwrap_err();
        assert!(matches!(refused, Error::TsNotIssued { ts, .. } if ts >= far), "{refused}");
    }

    let mut going = world.begin(put("k", 110, CommitMode::OnePhase));
    assert_eq!(world.scheduler.answer(120), 1);
    assert!(poll(&mut going).is_none() && world.writer.flush());
    let Some(Ok(PrewriteResult::Done { one_phase_commit_ts, .. })) = poll(&mut going) else {
        panic!("it is committed");
    };
    assert_eq!(one_phase_commit_ts, Ts::from(121), "where its readers are");
    assert_eq!(world.get("k", 130).unwrap(), Some(Bytes::from_static(b"v")));
    assert!(world.get("k", u64::MAX).unwrap().is_some(), "a read at u64::MAX is always allowed");
}

#[test]
fn a_commit_may_be_seconds_ahead_but_not_in_the_far_future() {
    let mut world = World::new();
    world.write(put("k", 10, CommitMode::TwoPhase)).unwrap();

    let keys = || vec![key("k")];
    let start_ts = Ts::from(10);
    let commit_ts = Ts::compose(5_001, 0);
    let outcomes = [(Ts::from(5), Ts::from(6)), (start_ts, commit_ts)].into();
    let attempts = [
        without_output(world.begin(Commit { keys: keys(), start_ts, commit_ts })),
        without_output(world.begin(ResolveLockLite { keys: keys(), start_ts, commit_ts })),
        without_output(world.begin(ResolveLocks { keys: keys(), outcomes })),
    ];

    for mut attempt in attempts {
        let refused = (0..2).find_map(|_| {
            world.scheduler.answer(100);
            poll(&mut attempt)
        });
        let refused = refused.expect("it writes nothing").unwrap_err();
        assert!(matches!(refused, Error::TsNotIssued { ts, .. } if ts == commit_ts), "{refused}");
    }

    world.write(Commit { keys: keys(), start_ts, commit_ts: Ts::compose(5_000, 0) }).unwrap();
}

#[test]
fn a_request_that_waits_for_the_scheduler_releases_its_permit() {
    let mut world = World::new();
    let mut going: Vec<_> = ["a", "b", "c", "d"]
        .into_iter()
        .map(|user| world.begin(put(user, 10, CommitMode::OnePhase)))
        .collect();
    world.write(put("k", 11, CommitMode::TwoPhase)).unwrap();
    assert_eq!(world.scheduler.answer(100), 1);
    assert!(going.iter_mut().all(|going| poll(going).is_none()));
    assert_eq!(world.scheduler.answer(100), 1, "the others share a request");
    assert!(going.iter_mut().all(|going| poll(going).is_none()));
    assert!(world.writer.flush());
    assert!(going.iter_mut().all(|going| matches!(poll(going), Some(Ok(_)))));
}

#[test]
fn a_lock_request_waits_without_a_permit_and_must_retry_when_the_lock_is_released() {
    let mut world = World::new();
    assert!(matches!(world.lock(lock("k", 10, 10), None), Ok(LockOutcome::Done(_))));

    let mut waiting = world.wait(lock("k", 11, 11));
    assert!(poll(&mut waiting).is_none());
    assert_eq!(world.store.lock_waiter_count(), 1);

    // All permits are free for the commands that could end the wait.
    let permits: Vec<_> = (0..4).map(|_| begin(acquire(world.storage.permits().clone()))).collect();
    assert!(permits.into_iter().all(|mut permit| poll(&mut permit).is_some()));

    world.write(unlock("k", 10)).unwrap();
    let turn = poll(&mut waiting).expect("the lock is gone");
    let Err(Error::WriteConflict(conflict)) = world.lock(lock("k", 11, 11), Some(turn)) else {
        panic!("its client counts on that to run the statement again");
    };
    assert_eq!((conflict.conflict_start_ts, conflict.conflict_commit_ts), (Ts::from(10), Ts::ZERO));
    assert_eq!(world.store.lock_waiter_count(), 0);

    assert!(matches!(world.lock(lock("k", 11, 12), None), Ok(LockOutcome::Done(_))));
}

#[test]
fn a_forced_lock_request_acquires_the_lock_with_its_turn() {
    let mut world = World::new();
    assert!(matches!(world.lock(lock("k", 10, 10), None), Ok(LockOutcome::Done(_))));
    let forced = || PessimisticLock { force: true, ..lock("k", 11, 11) };
    let mut waiting = world.wait(forced());
    world.write(unlock("k", 10)).unwrap();
    let turn = poll(&mut waiting).expect("the lock is gone");
    let Ok(LockOutcome::Done(results)) = world.lock(forced(), Some(turn)) else {
        panic!("the key is free");
    };
    assert_eq!(results[0].exists, Some(false));
}

async fn acquire(permits: Arc<Permits>) -> Permit {
    permits.acquire(1).await
}

#[test]
fn a_waiter_woken_by_a_commit_meets_a_conflict_and_leaves_its_turn_to_the_next() {
    let mut world = World::new();
    assert!(matches!(world.lock(lock("k", 10, 10), None), Ok(LockOutcome::Done(_))));
    let mut young = world.wait(lock("k", 13, 13));
    let mut old = world.wait(lock("k", 12, 12));

    let prewrite = Prewrite { for_update_ts: Ts::from(10), ..put("k", 10, CommitMode::TwoPhase) };
    world.write(prewrite).unwrap();
    assert!(poll(&mut old).is_none(), "it is locked still");

    world.write(commit("k", 10, 20)).unwrap();
    assert!(poll(&mut young).is_none(), "the other transaction is older");
    let turn = poll(&mut old).expect("its turn");

    let conflict = world.lock(lock("k", 12, 12), Some(turn));
    assert!(matches!(conflict, Err(Error::WriteConflict(_))));
    assert!(poll(&mut young).is_some());
}

/// The first statement failed to lock its primary key and was abandoned. The next one locks its other keys again.
#[test]
fn a_lock_follows_its_transaction_to_another_primary_key_and_not_back() {
    let mut world = World::new();
    for (primary, for_update_ts, names) in [("n", 10, "n"), ("m", 11, "m"), ("n", 10, "m")] {
        let primary = Bytes::from_static(primary.as_bytes());
        let again = PessimisticLock { primary, ..lock("k", 10, for_update_ts) };
        assert!(matches!(world.lock(again, None), Ok(LockOutcome::Done(_))));
        let other = PessimisticLock { no_wait: true, ..lock("k", 20, 20) };
        let Err(Error::Locked { lock, .. }) = world.lock(other, None) else {
            panic!("it is locked");
        };
        assert_eq!(lock.primary, names, "others ask there what became of the transaction");
    }
}

#[test]
fn two_transactions_that_wait_for_each_other_get_a_deadlock_error() {
    let mut world = World::new();
    assert!(matches!(world.lock(lock("a", 10, 10), None), Ok(LockOutcome::Done(_))));
    assert!(matches!(world.lock(lock("b", 11, 11), None), Ok(LockOutcome::Done(_))));
    let _waiting = world.wait(lock("b", 10, 12));

    // A request that does not wait closes no cycle.
    let refused = world.lock(PessimisticLock { no_wait: true, ..lock("a", 11, 13) }, None);
    assert!(matches!(refused, Err(Error::Locked { .. })));

    let Err(error) = world.lock(lock("a", 11, 13), None) else { panic!("they wait in a cycle") };
    let wire = error.to_wire().unwrap().deadlock.expect("a deadlock");
    assert_eq!(
        (wire.lock_ts, &wire.lock_key[..], &wire.deadlock_key[..]),
        (10, &b"a"[..], &b"b"[..])
    );
    let chain: Vec<_> = wire.wait_chain.iter().map(|edge| (edge.txn, edge.wait_for_txn)).collect();
    assert_eq!(chain, [(10, 11), (11, 10)]);
}

#[test]
fn resolving_a_region_ends_the_locks_of_the_given_transactions() {
    let mut world = World::new();
    for (user, start_ts) in [("a", 10), ("b", 10), ("c", 11)] {
        world.write(put(user, start_ts, CommitMode::TwoPhase)).unwrap();
    }

    let store = world.store.clone();
    let ends = [(Ts::from(10), Ts::from(20))].into();
    let mut walk =
        begin(async move { store.run_region_command(&context(), ResolveRegion::new(ends)).await });
    assert!(world.writer.flush());
    assert!(matches!(poll(&mut walk), Some(Ok(()))));

    for user in ["a", "b"] {
        assert_eq!(world.get(user, 30).unwrap(), Some(Bytes::from_static(b"v")));
    }
    assert!(matches!(world.get("c", 30), Err(Error::Locked { .. })), "another transaction's");
}

#[test]
fn a_client_of_the_other_api_version_is_refused() {
    let world = World::new();
    let store = world.store.clone();
    let get = Get { key: key("k"), rules: ReadRules::at(Ts::from(9)) };
    let of_two = RequestContext { api_version: kvrpcpb::ApiVersion::V2.into(), ..context() };
    let mut going = begin(async move { store.read(&of_two, get).await });
    let Some(Err(Error::Other(error))) = poll(&mut going) else { panic!("it is refused") };
    assert!(error.to_string().contains("API V1"), "{error}");
}

#[test]
fn a_command_without_memory_has_written_nothing() {
    let write = |bytes_max| {
        let mut world = World::new();
        let command = put("key", 10, CommitMode::TwoPhase);
        let is_done = account::with_keyspace_account(1, bytes_max, || world.write(command)).is_ok();
        assert_eq!(matches!(world.get("key", 20), Err(Error::Locked { .. })), is_done);
        is_done
    };
    let done: Vec<_> = (0..16).map(|power| write(1 << power)).collect();
    assert!(done.contains(&true) && done.contains(&false));
}

#[test]
fn a_key_error_leaves_the_other_keys_unwritten() {
    let mut world = World::new();
    world.write(put("k", 10, CommitMode::TwoPhase)).unwrap();
    let mut both = commit("k", 10, 20);
    both.keys.push(key("unlocked"));
    assert!(matches!(world.write(both), Err(Error::TxnLockNotFound { .. })));
    assert!(matches!(world.get("k", 20), Err(Error::Locked { .. })));
}
