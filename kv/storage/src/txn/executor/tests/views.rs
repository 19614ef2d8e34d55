//! Races in the gap between a command's view and its write.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use skerry_proto::kvrpcpb;
use skerry_proto::region::KeyBounds;
use skerry_proto::txn_status::{StatusError, StatusResult, TxnStatusClient};

use super::*;
use crate::error::Refusal;
use crate::storage::future::{ResultSender, StorageFuture};
use crate::storage::tests::deposed::Deposed;

/// Storage that returns views only when the test says so.
struct DelayedViews {
    inner: Arc<LocalStorage>,
    is_late: AtomicBool,
    held: Mutex<Vec<(ResultSender<RegionView>, RegionView)>>,
}

impl Storage for DelayedViews {
    fn permits(&self) -> &Arc<Permits> {
        self.inner.permits()
    }

    fn async_snapshot(&self, context: &RequestContext) -> StorageFuture<RegionView> {
        let shown = self.inner.async_snapshot(context);
        let StorageFuture::Ready(Some(Ok(view))) = shown else { return shown };
        if !self.is_late.load(Ordering::Relaxed) {
            return StorageFuture::ready(Ok(view));
        }
        let (reply, answer) = StorageFuture::channel();
        self.held.lock().push((reply, view));
        answer
    }

    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> StorageFuture<()> {
        self.inner.async_write(context, batch, permit)
    }

    fn regions(&self) -> Vec<Arc<skerry_proto::metapb::Region>> {
        self.inner.regions()
    }
}

impl World {
    /// Replaces the storage.
    fn over(self, storage: Arc<dyn Storage>) -> World {
        World { store: Arc::new(self.store_over(storage)), ..self }
    }
}

#[test]
fn a_commit_during_the_creation_of_a_view_gets_a_timestamp_above_the_reader() {
    let world = World::new();
    let inner = world.storage.clone();
    let is_late = AtomicBool::new(true);
    let storage = Arc::new(DelayedViews { inner, is_late, held: Mutex::default() });
    let mut world = world.over(storage.clone());
    let store = world.store.clone();
    let get = Get { key: key("k"), rules: ReadRules::at(Ts::from(50)) };
    let reading = begin(async move { store.read(&context(), get).await });
    storage.is_late.store(false, Ordering::Relaxed);

    let going = world.begin(put("k", 10, CommitMode::OnePhase));
    assert_eq!(world.scheduler.answer(20), 1);
    let Ok(PrewriteResult::Done { one_phase_commit_ts, .. }) = world.finish(going) else {
        panic!("there is no conflict")
    };
    let (reply, view) = storage.held.lock().remove(0);
    let _ = reply.send(Ok(view));
    assert_eq!(world.finish(reading).unwrap(), None, "its view was taken before");
    assert!(one_phase_commit_ts > Ts::from(50), "a read at 50 must be repeatable");
}

/// Another store leads the region when the write arrives, and may have changed the keys it depends on.
#[test]
fn a_write_decided_in_a_former_term_is_refused() {
    let world = World::new();
    let storage = Arc::new(Deposed(world.storage.clone()));
    let mut world = world.over(storage);

    let all = DeleteRange { start: Bytes::from_static(b"a"), end: Bytes::new() };
    let store = world.store.clone();
    let delete = begin(async move {
        let permit = store.permits().acquire(1).await;
        store.delete_range(&context(), &all, |_: &crate::mvcc::Lock| true, permit).await
    });

    for write in [
        delete,
        without_output(world.begin(put("k", 10, CommitMode::TwoPhase))),
        without_output(world.begin(Rollback { keys: vec![key("k")], start_ts: Ts::from(10) })),
        without_output(world.begin_lock(lock("k", 10, 10), None)),
    ] {
        let refused = world.finish(write).expect_err("it is late");
        assert!(
            matches!(refused.to_wire(), Err(crate::Error::Refused(Refusal::StaleCommand))),
            "{refused}"
        );
    }

    assert!(!world.writer.flush());
}

/// Otherwise the commit record would have no value, and every read of it would fail.
#[test]
fn no_range_is_removed_between_the_decision_of_a_commit_and_its_record() {
    let mut world = World::new();
    let long = Bytes::from(vec![b'v'; 300]);
    let mut prewrite = put("k", 10, CommitMode::TwoPhase);
    prewrite.mutations[0].op = MutationOp::Put(long);
    world.write(prewrite).unwrap();

    let committing = world.begin(commit("k", 10, 20));
    let store = world.store.clone();
    let all = DeleteRange { start: "a".into(), end: Bytes::new() };
    let deleting = begin(async move {
        let permit = store.permits().acquire(1).await;
        store.delete_range(&context(), &all, |_: &crate::mvcc::Lock| true, permit).await
    });

    // Nor does the next transaction decide before the range is gone.
    let late = world.begin(put("k", 30, CommitMode::TwoPhase));

    // Let the three finish in the order in which they began.
    world.finish(committing).unwrap();
    world.finish(deleting).unwrap();
    world.finish(late).unwrap();
    world.write(commit("k", 30, 40)).unwrap();

    assert_eq!(world.get("k", 25).unwrap(), None);
    assert!(world.get("k", 50).unwrap().is_some());
}

/// The deletion may have a lower timestamp than the export, which would then never hear of it.
#[test]
fn an_export_waits_for_a_range_deletion_in_flight() {
    let mut world = World::new();
    let store = world.store.clone();
    let all = DeleteRange { start: "a".into(), end: Bytes::new() };
    let mut deleting = begin(async move {
        store
            .delete_range(
                &context(),
                &all,
                |_: &crate::mvcc::Lock| true,
                store.permits().acquire(1).await,
            )
            .await
    });
    world.reads.run_next_slice();
    assert!(poll(&mut deleting).is_none());

    let store = world.store.clone();
    let export = crate::txn::commands::export::Export::default();
    let mut exporting = begin(async move { store.read(&context(), export).await });
    assert!(poll(&mut exporting).is_none());

    world.finish(deleting).unwrap();
    poll(&mut exporting).expect("it has gone on").unwrap();
}

/// A log of range deletions that responds at once, and keeps nothing.
pub(super) struct Log;

impl DeletionLog for Log {
    fn record<'a>(&'a self, _: KeyBounds<'a>) -> BoxFuture<'a, crate::Result<Ts>> {
        Box::pin(async { Ok(Ts::ZERO) })
    }

    fn list<'a>(
        &'a self,
        _: KeyBounds<'a>,
        _: Ts,
    ) -> BoxFuture<'a, crate::Result<(Vec<skerry_proto::gcpb::RangeDeletion>, Ts)>> {
        Box::pin(async { Ok(Default::default()) })
    }
}

/// Otherwise a backup would treat a later one-phase commit as deleted.
#[test]
fn a_range_deletion_raises_max_ts_above_its_own_timestamp() {
    let world = World::new();
    let store = world.store_over(world.storage.clone()).with_deletion_log(Arc::new(Log));
    let mut deleting =
        begin(
            async move { store.begin_deletion(&Default::default()).await.map(|_| store.max_ts()) },
        );
    world.scheduler.answer(70);
    assert_eq!(poll(&mut deleting).unwrap().unwrap(), Ts::from(70));
}

/// Reports that every transaction has committed at 20, if its primary key is reachable.
pub(super) struct Primary {
    pub(super) is_reachable: bool,
}

impl TxnStatusClient for Primary {
    fn check_txn_status(
        &self,
        _: kvrpcpb::CheckTxnStatusRequest,
    ) -> BoxFuture<'_, StatusResult<kvrpcpb::CheckTxnStatusResponse>> {
        Box::pin(async {
            if !self.is_reachable {
                return Err(StatusError::Request("no leader".into()));
            }
            Ok(kvrpcpb::CheckTxnStatusResponse { commit_version: 20, ..Default::default() })
        })
    }

    fn check_secondary_locks(
        &self,
        _: Ts,
        _: Vec<Bytes>,
    ) -> BoxFuture<'_, StatusResult<(usize, kvrpcpb::CheckSecondaryLocksResponse)>> {
        unreachable!("there is no async commit")
    }

    fn commit_primary(
        &self,
        _: kvrpcpb::CommitRequest,
    ) -> BoxFuture<'_, StatusResult<kvrpcpb::CommitResponse>> {
        unreachable!("there is no async commit")
    }
}

/// Starts a deletion that finds a lock on `k` once it has the latches.
fn delete_locked_key(world: &mut World, primary: Primary) -> InFlight<Result<()>> {
    world.write(put("k", 10, CommitMode::TwoPhase)).unwrap();
    world.store.set_status_client(Arc::new(primary));
    let store = world.store.clone();
    let all = DeleteRange { start: "a".into(), end: Bytes::new() };
    begin(async move {
        store
            .delete_range(
                &context(),
                &all,
                |_: &crate::mvcc::Lock| true,
                store.permits().acquire(1).await,
            )
            .await
    })
}

#[test]
fn a_range_deletion_commits_a_racing_lock_first_and_refuses_further_prewrites() {
    let mut world = World::new();
    let mut deleting = delete_locked_key(&mut world, Primary { is_reachable: true });
    world.reads.run_next_slice();
    assert!(poll(&mut deleting).is_none());

    let refused = world.write(put("j", 30, CommitMode::TwoPhase)).expect_err("it is fenced");
    assert!(matches!(refused.to_wire(), Err(crate::Error::Refused(Refusal::Busy(_)))));

    world.finish(deleting).unwrap();
    assert_eq!(world.get("k", 25).unwrap(), None);
    world.write(put("k", 30, CommitMode::TwoPhase)).expect("the lock and the fence are gone");
}

#[test]
fn a_range_deletion_leaves_the_value_of_a_lock_that_it_cannot_resolve() {
    let mut world = World::new();
    let deleting = delete_locked_key(&mut world, Primary { is_reachable: false });
    world.finish(deleting).expect_err("the outcome of the transaction is unknown");

    world.write(commit("k", 10, 20)).unwrap();
    assert!(world.get("k", 25).unwrap().is_some());
}
