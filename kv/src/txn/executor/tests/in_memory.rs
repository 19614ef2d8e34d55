//! Pessimistic locks in the leader's memory.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use skerry_proto::kvrpcpb::prewrite_request::PessimisticAction;
use skerry_raftstore::engine::{ColumnFamily, Engine as _};

use super::*;
use crate::error::Refusal;
use crate::storage::Answer;
use crate::txn::pessimistic_lock::LockMode;

/// Storage whose term the test sets, and that refuses writes when the test says so.
struct Elected {
    inner: Arc<LocalStorage>,
    term: AtomicU64,
    refuses: AtomicBool,
}

impl Storage for Elected {
    fn permits(&self) -> &Arc<Permits> {
        self.inner.permits()
    }

    fn async_get(&self, _: &RequestContext, _: ColumnFamily, _: &[u8]) -> Answer<Option<Bytes>> {
        unreachable!("transactions read from views")
    }

    fn async_snapshot(&self, context: &RequestContext) -> Answer<RegionView> {
        let view = futures_executor::block_on(self.inner.async_snapshot(context));
        let term = Term::new(self.term.load(Ordering::Relaxed));
        Answer::ready(view.map(|view| RegionView { term, ..view }))
    }

    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> Answer<()> {
        if self.refuses.load(Ordering::Relaxed) {
            return Answer::ready(Err(Refusal::StaleCommand.into()));
        }
        self.inner.async_write(&RequestContext { term: None, ..*context }, batch, permit)
    }

    fn regions(&self) -> Vec<Arc<skerry_proto::metapb::Region>> {
        self.inner.regions()
    }
}

/// Two stores over the same data, which lead it in turns. `world.store` is the present leader.
struct Pair {
    world: World,
    follower: Arc<TxnStore>,
    storage: Arc<Elected>,
    safe_points: Arc<SafePoints>,
}

impl Pair {
    fn with_room(bytes_max: usize) -> Pair {
        let mut world = World::new();
        let (inner, term) = (world.storage.clone(), AtomicU64::new(1));
        let storage = Arc::new(Elected { inner, term, refuses: AtomicBool::new(false) });
        let safe_points = SafePoints::none();
        let store = || {
            let store = world.store_over(storage.clone()).with_leader_locks(bytes_max);
            Arc::new(store.with_safe_points(safe_points.clone()))
        };
        let (leader, follower) = (store(), store());
        world.store = leader;
        Pair { world, follower, storage, safe_points }
    }

    fn new() -> Pair {
        Pair::with_room(1 << 20)
    }

    fn elect_the_other(&mut self) {
        std::mem::swap(&mut self.world.store, &mut self.follower);
        self.storage.term.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether the request got its locks, rather than having to wait.
    fn locks(&mut self, request: PessimisticLock) -> bool {
        matches!(self.world.lock(request, None).unwrap(), LockOutcome::Done(_))
    }

    fn prewrite(&mut self, user: &'static str, start_ts: u64) -> Result<Prewritten> {
        self.world.write(reserved_put(user, start_ts, CommitMode::TwoPhases))
    }

    /// Runs a whole pessimistic transaction on key `k`.
    fn commit_k(&mut self, start_ts: u64) {
        assert!(self.locks(lock("k", start_ts, start_ts)));
        self.prewrite("k", start_ts).unwrap();
        self.world.write(commit("k", start_ts, start_ts + 1)).unwrap();
    }

    fn is_in_engine(&self, user: &str) -> bool {
        self.world.engine.get(ColumnFamily::Lock, key(user).as_bytes()).unwrap().is_some()
    }

    fn bytes(&self) -> usize {
        self.world.store.leader_locks().bytes()
    }
}

fn reserved_put(user: &'static str, start_ts: u64, way: CommitMode) -> Prewrite {
    let mut prewrite = Prewrite { for_update_ts: Ts::from(start_ts), ..put(user, start_ts, way) };
    prewrite.mutations[0].pessimistic = PessimisticAction::DoPessimisticCheck;
    prewrite
}

#[test]
fn locking_and_unlocking_write_nothing_and_keep_others_out() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("k", 10, 10)));
    assert!(pair.locks(lock("k", 10, 12)), "a later statement");
    let optimistic = pair.world.write(put("k", 11, CommitMode::TwoPhases));
    assert!(matches!(optimistic, Ok(Prewritten::Locked(_))));
    let mut waiting = pair.world.wait(lock("k", 11, 11));
    pair.world.write(unlock("k", 10)).unwrap();
    assert!(poll(&mut waiting).is_some());
    assert_eq!((pair.world.storage.written(), pair.bytes()), (0, 0));
}

#[test]
fn a_one_phase_transaction_is_one_write() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("k", 10, 10)));
    let going = pair.world.begin(reserved_put("k", 10, CommitMode::OnePhase));
    pair.world.scheduler.answer(20);
    pair.world.finish(going).unwrap();
    assert_eq!((pair.world.storage.written(), pair.bytes()), (1, 0));
    assert!(pair.world.get("k", 30).unwrap().is_some());
    assert!(pair.locks(lock("k", 30, 30)));
}

#[test]
fn a_promise_about_a_lock_is_replicated_and_the_lock_stays_in_the_engine_from_then_on() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("k", 10, 10)));
    pair.world.write(heart_beat(Ts::from(50))).unwrap();
    assert!(pair.locks(lock("k", 10, 12)));
    assert_eq!((pair.world.storage.written(), pair.bytes()), (2, 0));
    pair.world.write(unlock("k", 10)).unwrap();
    assert!(!pair.is_in_engine("k"));
}

#[test]
fn shared_locks_and_those_without_room_are_replicated() {
    let mut pair = Pair::with_room(300);
    assert!(pair.locks(PessimisticLock { mode: LockMode::SHARED, ..lock("shared", 10, 10) }));
    assert!(pair.locks(lock("fits", 10, 10)) && pair.locks(lock("does not", 10, 10)));
    assert_eq!(["shared", "fits", "does not"].map(|it| pair.is_in_engine(it)), [true, false, true]);
}

#[test]
fn a_lock_counts_again_if_no_other_leader_has_touched_its_key() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("k", 10, 10)));
    pair.elect_the_other();
    pair.elect_the_other();
    assert!(!pair.locks(lock("k", 11, 11)));
}

#[test]
fn a_transaction_cannot_commit_over_what_was_written_while_its_lock_was_out_of_sight() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("k", 10, 10)));
    pair.elect_the_other();
    pair.commit_k(20);
    for leader in ["the new leader", "the first again"] {
        let refused = pair.prewrite("k", 10);
        assert!(matches!(refused, Err(Error::PessimisticLockNotFound { .. })), "{leader}");
        assert_eq!(pair.bytes(), 0);
        pair.elect_the_other();
    }
}

#[test]
fn a_lock_does_not_hide_one_that_another_leader_has_written() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("k", 10, 10)));
    let mut waiting = pair.world.wait(lock("k", 11, 11));
    pair.elect_the_other();
    pair.world.write(put("k", 20, CommitMode::TwoPhases)).unwrap();
    pair.elect_the_other();
    assert!(matches!(pair.prewrite("k", 10), Err(Error::PessimisticLockNotFound { .. })));
    assert!(poll(&mut waiting).is_some(), "it has to learn of the new holder");
    pair.world.write(commit("k", 20, 21)).unwrap();
}

#[test]
fn a_lock_does_not_outlive_its_rollback_at_another_leader() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("k", 10, 15)));
    pair.elect_the_other();
    pair.world.write(Rollback { keys: vec![key("k")], start_ts: Ts::from(10) }).unwrap();
    // This record replaces the first.
    pair.world.write(Rollback { keys: vec![key("k")], start_ts: Ts::from(12) }).unwrap();
    pair.elect_the_other();
    assert!(pair.prewrite("k", 10).is_err());
}

/// The reason why leader locks are off by default: the Rust client `tikv-client` locks a key again before it writes it.
#[test]
fn a_transaction_that_locks_a_key_again_does_not_notice_that_it_had_lost_it() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("k", 10, 10)));
    pair.elect_the_other();
    pair.commit_k(20);
    assert!(pair.locks(lock("k", 10, 30)));
    assert!(matches!(pair.prewrite("k", 10), Ok(Prewritten::Done { .. })));
}

#[test]
fn a_refused_prewrite_keeps_its_locks() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("k", 10, 10)));
    pair.storage.refuses.store(true, Ordering::Relaxed);
    assert!(pair.prewrite("k", 10).is_err());
    assert!(!pair.locks(lock("k", 11, 11)));
}

#[test]
fn a_cancelled_commit_leaves_no_lock_behind() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("k", 10, 10)));
    let mut going = pair.world.begin(reserved_put("k", 10, CommitMode::OnePhase));
    pair.world.scheduler.answer(20);
    assert!(poll(&mut going).is_none(), "it is being written");
    drop(going);
    assert!(pair.world.writer.flush());
    assert!(pair.locks(lock("k", 30, 30)));
}

#[test]
fn a_leader_that_leaves_takes_no_lock_along() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("old", 10, 10)));
    let (store, region) = (pair.world.store.clone(), pair.storage.regions()[0].clone());
    let going = begin(async move { store.hand_over_locks(&region, StoreId::new(1)).await });
    pair.world.finish(going).unwrap();
    assert!(pair.locks(lock("new", 11, 11)));
    assert_eq!(pair.bytes(), 0);
    pair.elect_the_other();
    assert!(!pair.locks(lock("old", 12, 12)) && !pair.locks(lock("new", 12, 12)));

    pair.elect_the_other();
    pair.world.store.concurrency().raise_max_ts(Ts::compose(60_000, 0));
    assert!(pair.locks(lock("a minute later", 13, 13)));
    assert!(!pair.is_in_engine("a minute later"));
}

#[test]
fn a_search_has_only_the_locks_replicated_that_it_wants() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("a", 10, 10)) && pair.locks(lock("b", 11, 11)));
    let (store, wanted) = (pair.world.store.clone(), |lock: &Lock| lock.start_ts == Ts::from(10));
    let going = begin(async move { store.replicate_locks(&context(), wanted).await });
    pair.world.finish(going).unwrap();
    assert!(pair.is_in_engine("a") && !pair.is_in_engine("b"));
}

#[test]
fn a_deleted_range_takes_its_locks_along_and_no_others() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("a", 10, 10)) && pair.locks(lock("b", 10, 10)));
    let (store, range) =
        (pair.world.store.clone(), DeleteRange { start: "a".into(), end: "b".into() });
    let going = begin(async move {
        store.delete_range(&context(), &range, store.permits().acquire(1).await).await
    });
    pair.world.finish(going).unwrap();
    assert!(pair.locks(lock("a", 11, 11)) && !pair.locks(lock("b", 11, 11)));
}

#[test]
fn a_lost_lock_is_forgiven_unless_the_prewrite_asks_for_that_very_lock() {
    let mut pair = Pair::new();
    assert!(pair.locks(lock("k", 10, 10)));
    pair.elect_the_other();
    let mut exact = reserved_put("k", 10, CommitMode::TwoPhases);
    exact.mutations[0].expected_for_update_ts = Some(Ts::from(10));
    assert!(matches!(pair.world.write(exact), Err(Error::PessimisticLockNotFound { .. })));
    assert!(matches!(pair.prewrite("k", 10), Ok(Prewritten::Done { .. })));
}

#[test]
fn many_locks_are_replicated_in_several_writes_at_once() {
    let mut pair = Pair::new();
    let keys = (0..1_000).map(|number| (key(&format!("k{number}")), false)).collect();
    assert!(pair.locks(PessimisticLock { keys, ..lock("k0", 10, 10) }));
    let store = pair.world.store.clone();
    let mut going = begin(async move { store.replicate_locks(&context(), |_| true).await });
    pair.world.writer.flush();
    assert!(matches!(poll(&mut going), Some(Ok(()))));
    assert!(pair.world.storage.written() > 1 && pair.bytes() == 0);
}

#[test]
fn the_locks_of_a_dead_client_go_with_the_safe_point() {
    let mut pair = Pair::with_room(300);
    assert!(pair.locks(lock("dead", 10, 10)));
    let mut waiting = pair.world.wait(lock("dead", 25, 25));
    pair.safe_points.update(Ts::from(20), Duration::ZERO, None);
    assert!(pair.locks(lock("live", 30, 30)));
    assert_eq!(pair.world.storage.written(), 0, "there was room again");
    assert!(poll(&mut waiting).is_some());
}
