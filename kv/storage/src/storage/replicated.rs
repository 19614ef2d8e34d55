//! [`Storage`] over replicated regions: converts requests to raftstore commands, and their outcomes to results.
//!
//! # Reads
//!
//! 1. A leader with a valid lease serves reads entirely on the caller's thread: point reads directly from the engine,
//!    others from a view.
//! 2. Otherwise the read goes to the region's worker, which uses its lease or confirms leadership with the other
//!    replicas, and responds from its own thread.
//! 3. A `replica_read` goes to the local replica's worker, which asks the leader for a read index. A transactional read
//!    includes its timestamp, so that the leader can ensure that the read misses no commit below it.
//!
//! # Writes
//!
//! The region's worker proposes a write, and responds once it is applied here, which is after a majority has synced it.
//! The permit is released just before the response.
//!
//! **Invariant.** Each outcome of raftstore keeps its meaning: *done*, *refused* (certainly not done) or *unknown*,
//! which alone becomes [`Error::Unknown`]. Checked by `done_refused_and_unknown_outcomes_are_passed_through_unchanged`.
//!
//! Requests are never retried here. Clients follow redirects themselves.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::metapb::{self, DiskUsage};
use skerry_proto::types::{RegionId, StoreId, Ts};
use skerry_raftstore::engine::{ColumnFamily, Operation, WriteBatch};
use skerry_raftstore::message::reply::{Outcome, ReplyTracker};
use skerry_raftstore::message::{Command, CommandKind, Consistency};
use skerry_raftstore::region::pessimistic_locks::PessimisticLocks;
use skerry_raftstore::shared::changes::ChangeLog;
use skerry_raftstore::shared::local_reader::{LocalReader, UnconfirmedView};
use skerry_raftstore::store::threads::StoreHandle;

use super::permits::{Permit, Permits};
use super::{DiskSpace, RegionView, RequestContext, Storage, StorageFuture, check_store};
use crate::error::{Error, Refusal, Result};
use crate::mvcc::{RecordKind, RecordRef};

/// The storage of a replicated store.
pub struct ReplicatedStorage {
    pub(super) store_id: StoreId,
    pub(super) store: StoreHandle,
    /// Serves reads under a leader's lease, without involving the region's worker.
    reader: LocalReader,
    permits: Arc<Permits>,
    disk_space: Arc<DiskSpace>,
    replies: Arc<ReplyTracker>,
}

impl ReplicatedStorage {
    /// Creates a storage over a store, whether threads or a simulator drive it.
    pub fn new(
        store_id: StoreId,
        store: StoreHandle,
        permits: Arc<Permits>,
        disk_space: Arc<DiskSpace>,
    ) -> Arc<ReplicatedStorage> {
        let reader = store.reader();
        let replies = ReplyTracker::new();
        Arc::new(ReplicatedStorage { store_id, store, reader, permits, disk_space, replies })
    }

    /// Returns the number of commands that were dropped without a response; 0 in a healthy store.
    pub fn dropped_replies(&self) -> u64 {
        self.replies.dropped()
    }

    /// Checks that a write is meant for this store, and that there is disk space to log it.
    fn admit_write(&self, context: &RequestContext, batch: &WriteBatch) -> Result<()> {
        check_store(context, self.store_id)?;

        let region = || self.reader.region(context.region_id);
        if is_deletion_step(batch) {
            // A range deletion frees space, so even an exhausted disk accepts it within a budget.
            self.disk_space.admit_range_deletion(batch.byte_size(), region())?;
        } else {
            self.disk_space.admit(DiskUsage::Exhausted, region)?;
        }
        Ok(())
    }

    /// Requests a view from the region's worker.
    fn request_view(
        &self,
        context: RequestContext,
        consistency: Consistency,
    ) -> StorageFuture<RegionView> {
        let (sender, future) = StorageFuture::channel();
        let reply = self.replies.reply(move |outcome| {
            let _ = sender.send(outcome_to_result(outcome));
        });
        self.store
            .send_command(Command { context, kind: CommandKind::Read { consistency, reply } });
        future
    }
}

impl Storage for ReplicatedStorage {
    fn permits(&self) -> &Arc<Permits> {
        &self.permits
    }

    fn check_disk_space(&self, context: &RequestContext) -> Result<()> {
        check_store(context, self.store_id)?;
        Ok(self.disk_space.admit(DiskUsage::Full, || self.reader.region(context.region_id))?)
    }

    fn try_get(
        &self,
        context: &RequestContext,
        family: ColumnFamily,
        key: &[u8],
    ) -> Option<Result<Option<Bytes>>> {
        if context.replica_read || context.store_id != self.store_id {
            return None;
        }

        match self.reader.get(context, family, key)? {
            Ok(result) => Some(result.map_err(Error::from)),
            Err(error) => Some(Err(error.into())),
        }
    }

    fn async_snapshot(&self, context: &RequestContext) -> StorageFuture<RegionView> {
        if let Err(error) = check_store(context, self.store_id) {
            return StorageFuture::ready(Err(error));
        }

        if !context.replica_read
            && let Some(read) = self.reader.read(context)
        {
            return StorageFuture::ready(read.map_err(Error::from));
        }
        let consistency =
            if context.replica_read { Consistency::Replica } else { Consistency::Leader };
        self.request_view(*context, consistency)
    }

    fn async_snapshot_at(&self, context: &RequestContext, ts: Ts) -> StorageFuture<RegionView> {
        // A read of the latest version (`Ts::MAX`) needs the leader.
        if !context.replica_read || ts == Ts::MAX {
            return self.async_snapshot(&RequestContext { replica_read: false, ..*context });
        }
        if let Err(error) = check_store(context, self.store_id) {
            return StorageFuture::ready(Err(error));
        }

        if let Some(read) = self.reader.read(context) {
            return StorageFuture::ready(read.map_err(Error::from));
        }
        self.request_view(*context, Consistency::ReplicaAt(ts.get()))
    }

    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> StorageFuture<()> {
        assert!(permit.belongs_to(&self.permits), "the permit belongs to another storage");
        permit.mark_submitted();
        if let Err(error) = self.admit_write(context, &batch) {
            return StorageFuture::ready(Err(error));
        }

        let context = *context;
        let (sender, future) = StorageFuture::channel();
        let reply = self.replies.reply(move |outcome| {
            let result = outcome_to_result(outcome).map(|receipt| permit.mark_written(receipt));
            // Release the permit's guards first, so that the client cannot run into its own in-memory locks.
            drop(permit);
            let _ = sender.send(result);
        });
        self.store.send_command(Command { context, kind: CommandKind::Write { batch, reply } });
        future
    }

    fn pessimistic_locks(&self, region_id: RegionId) -> Option<Arc<PessimisticLocks>> {
        self.reader.pessimistic_locks(region_id)
    }

    fn unconfirmed_views(&self) -> Vec<UnconfirmedView> {
        self.reader.unconfirmed_views()
    }

    fn change_log(&self) -> Arc<ChangeLog> {
        self.reader.changes().clone()
    }

    fn regions(&self) -> Vec<Arc<metapb::Region>> {
        let mut regions = self.store.regions();
        regions.sort_by(|one, other| one.start_key.cmp(&other.start_key));
        regions
    }
}

impl std::fmt::Debug for ReplicatedStorage {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "replicated storage of {}", self.store_id)
    }
}

/// Converts a raftstore outcome to this crate's result.
pub fn outcome_to_result<T>(outcome: Outcome<T>) -> Result<T> {
    match outcome {
        Outcome::Done(value) => Ok(value),
        Outcome::Refused(Refusal::DiskFull { full, silent }) => {
            Err(Error::DiskFull { stores: full, unresponsive: silent })
        }
        Outcome::Refused(refusal) => Err(Error::from(refusal)),
        Outcome::Unknown(reason) => Err(Error::Unknown(reason.to_string())),
    }
}

/// Whether `batch` is a step of a range deletion: it deletes a range of raw pairs or of transactional values, or only
/// removes the data of versions.
pub(crate) fn is_deletion_step(batch: &WriteBatch) -> bool {
    let deletes_range = |operation: &Operation| {
        matches!(operation, Operation::DeleteRange(ColumnFamily::Default, _))
    };
    let removes_data = |operation: &Operation| match operation {
        Operation::Delete(ColumnFamily::Default, _)
        | Operation::DeleteRange(ColumnFamily::Raw, _) => true,
        Operation::Put(ColumnFamily::Write, _, record) => {
            RecordRef::decode(record).is_ok_and(|record| record.kind == RecordKind::Lock)
        }
        _ => false,
    };

    let operations = batch.operations();
    operations.iter().any(deletes_range)
        || (!operations.is_empty() && operations.iter().all(removes_data))
}

#[cfg(test)]
mod tests {
    //! Tests a request's path to the region's worker and back. The test plays the worker.

    use std::cell::RefCell;
    use std::future::Future;
    use std::pin::{Pin, pin};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Poll, Wake, Waker};
    use std::time::Duration;

    use skerry_base::time::ManualClock;
    use skerry_proto::metapb::{DiskUsage, Peer, RegionEpoch};
    use skerry_proto::types::Term;
    use skerry_raftstore::config::RaftConfig;
    use skerry_raftstore::engine::log::memory::MemoryLog;
    use skerry_raftstore::engine::memory::MemoryEngine;
    use skerry_raftstore::message::{self, reply};
    use skerry_raftstore::store::bootstrap::bootstrap;
    use skerry_raftstore::store::{Store, StoreOptions};
    use slog::{Discard, Logger, o};
    use tempfile::TempDir;

    use super::*;
    use crate::error::Refusal;
    use crate::storage::SubmitFlag;

    /// A store whose commands the test takes, before its raft worker can.
    struct Worker {
        store: RefCell<Store>,
        _directory: TempDir,
    }

    impl Worker {
        /// Takes the only command received since the last call.
        fn asked(&self) -> Command {
            let mut commands = self.store.borrow_mut().take_commands();
            assert_eq!(commands.len(), 1);
            commands.remove(0)
        }

        /// Runs the store until it leads its region.
        fn elect(&self) {
            let mut store = self.store.borrow_mut();
            for _ in 0..100 {
                store.tick();
                while let Some(actor) =
                    (0..store.actor_count()).find(|actor| store.has_work(*actor))
                {
                    store.run_actor(actor).unwrap();
                }
            }
            assert_eq!(store.handle().leader_count(), 1);
        }

        /// Takes the pending read and returns its consistency level.
        fn consistency(&self) -> Consistency {
            match self.asked().kind {
                CommandKind::Read { consistency, .. } => consistency,
                other => panic!("no read: {other:?}"),
            }
        }

        fn written(&self) -> reply::Reply<message::WriteReceipt> {
            match self.asked().kind {
                CommandKind::Write { reply, .. } => reply,
                other => panic!("no write: {other:?}"),
            }
        }
    }

    const STORE: StoreId = StoreId::new(7);
    const WRITTEN: message::WriteReceipt = message::WriteReceipt {
        index: 9,
        term: Term::new(6),
        proposed_at: Duration::ZERO,
        committed_at: Duration::ZERO,
    };

    /// The region `[b, d)`.
    fn region() -> Arc<metapb::Region> {
        let peer = Peer { id: 5, store_id: STORE.get(), ..Peer::default() };
        let region_epoch = Some(RegionEpoch { conf_ver: 1, version: 3 });
        let start_key = "b".into();
        let end_key = "d".into();
        Arc::new(metapb::Region { id: 2, start_key, end_key, region_epoch, peers: vec![peer] })
    }

    /// A storage with one write permit, over a store that leads nothing yet.
    fn setting() -> (Arc<ReplicatedStorage>, Worker) {
        let directory = TempDir::new().unwrap();
        let parts = StoreOptions {
            store_id: STORE,
            engine: Arc::new(MemoryEngine::new()),
            log: Arc::new(MemoryLog::new()),
            snapshots: directory.path().to_path_buf(),
            clock: Arc::new(ManualClock::default()),
            config: RaftConfig::default(),
            policies: Default::default(),
            seed: 1,
            logger: Logger::root(Discard, o!()),
        };
        bootstrap(&*parts.engine, &*parts.log, &region()).unwrap();
        let store = Store::open(parts).unwrap();
        let permits = Permits::new(1, 100);
        let space = DiskSpace::new(STORE);
        let storage = ReplicatedStorage::new(STORE, store.handle().clone(), permits, space);
        (storage, Worker { store: RefCell::new(store), _directory: directory })
    }

    fn context() -> RequestContext {
        RequestContext::for_local_leader(&region(), STORE, crate::storage::ApiVersion::V1)
    }

    fn poll<F: Future>(future: F) -> Option<F::Output> {
        match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    fn permit(storage: &dyn Storage) -> Permit {
        poll(storage.permits().acquire(1)).expect("there is space")
    }

    #[test]
    fn the_region_context_of_a_request_is_passed_to_raftstore() {
        let (storage, worker) = setting();
        let asked = RequestContext { term: Some(Term::new(6)), ..context() };
        let submitted = SubmitFlag::default();
        let permitted = permit(&*storage).notify_on_submit(&submitted);
        drop(storage.async_write(&asked, WriteBatch::new(), permitted));
        assert!(submitted.is_set(), "a caller that gives up now cannot know the outcome");
        assert_eq!(worker.asked().context, asked, "what has changed since must refuse it");

        let elsewhere = RequestContext { store_id: StoreId::new(8), ..context() };
        let refused = poll(storage.async_write(&elsewhere, WriteBatch::new(), permit(&*storage)));
        assert!(matches!(refused, Some(Err(Error::Refused(Refusal::StoreMismatch { .. })))));
        assert!(matches!(poll(storage.async_snapshot(&elsewhere)), Some(Err(_))));
    }

    #[test]
    fn another_replica_serves_only_reads_that_allow_it_and_a_transaction_passes_its_timestamp() {
        let (storage, worker) = setting();
        let at_leader = context();
        let anywhere = RequestContext { replica_read: true, ..context() };
        drop(storage.async_snapshot(&at_leader));
        assert_eq!(worker.consistency(), Consistency::Leader);
        drop(storage.async_snapshot_at(&at_leader, Ts::from(50)));
        assert_eq!(worker.consistency(), Consistency::Leader);

        drop(storage.async_snapshot(&anywhere));
        assert_eq!(worker.consistency(), Consistency::Replica);
        drop(storage.async_snapshot_at(&anywhere, Ts::from(50)));
        assert_eq!(worker.consistency(), Consistency::ReplicaAt(50), "or a commit is missed");
        drop(storage.async_snapshot_at(&anywhere, Ts::MAX));
        assert_eq!(worker.consistency(), Consistency::Leader, "the newest is what the leader has");
    }

    #[test]
    fn done_refused_and_unknown_outcomes_are_passed_through_unchanged() {
        let (storage, worker) = setting();
        type End = fn(reply::Reply<message::WriteReceipt>);
        let ends: [(&str, End); 4] = [
            ("done", |reply| reply.done(WRITTEN)),
            ("certainly not done", |reply| reply.refuse(Refusal::StaleCommand)),
            ("unknown", |reply| reply.unknown("its leader is gone")),
            ("unknown", drop),
        ];

        for (how, end) in ends {
            let answer = storage.async_write(&context(), WriteBatch::new(), permit(&*storage));
            end(worker.written());
            let outcome = match poll(answer).expect("it was answered") {
                Ok(()) => "done",
                Err(error) if error.is_unknown() => "unknown",
                Err(_) => "certainly not done",
            };
            assert_eq!(outcome, how);
        }
    }

    /// Checks whether a permit is free at the moment a response is sent.
    struct CapacityProbe {
        permits: Arc<Permits>,
        found_capacity: AtomicBool,
    }

    impl Wake for CapacityProbe {
        fn wake(self: Arc<Self>) {
            self.found_capacity.store(poll(self.permits.acquire(1)).is_some(), Ordering::Relaxed);
        }
    }

    /// Otherwise a client would run into its own latches and in-memory locks.
    #[test]
    fn a_write_releases_its_permit_before_its_client_is_woken() {
        let has_space = |storage: Arc<dyn Storage>,
                         context: RequestContext,
                         write: &mut dyn FnMut()| {
            let permits = storage.permits().clone();
            let found_capacity = AtomicBool::new(false);
            let probe = Arc::new(CapacityProbe { permits, found_capacity });
            let waker = Waker::from(probe.clone());

            let mut answer = storage.async_write(&context, WriteBatch::new(), permit(&*storage));
            assert!(Pin::new(&mut answer).poll(&mut Context::from_waker(&waker)).is_pending());

            write();
            assert!(matches!(poll(answer), Some(Ok(()))));
            probe.found_capacity.load(Ordering::Relaxed)
        };

        let (storage, worker) = setting();
        assert!(has_space(storage, context(), &mut || worker.written().done(WRITTEN)));
    }

    #[test]
    fn a_leader_with_a_full_disk_refuses_new_data_without_proposing_it() {
        let (storage, worker) = setting();
        worker.elect();
        storage.disk_space.set_local_usage(DiskUsage::Full);
        assert!(matches!(storage.check_disk_space(&context()), Err(Error::DiskFull { .. })));
        let frees = storage.async_write(&context(), WriteBatch::new(), permit(&*storage));
        worker.written().done(WRITTEN);
        assert!(matches!(poll(frees), Some(Ok(()))), "it may free space");
        storage.disk_space.set_local_usage(DiskUsage::Exhausted);
        let refused = storage.async_write(&context(), WriteBatch::new(), permit(&*storage));
        assert!(matches!(poll(refused), Some(Err(Error::DiskFull { .. }))));
        assert!(worker.store.borrow_mut().take_commands().is_empty());
    }

    #[test]
    fn each_outcome_of_a_tenants_write_has_its_error() {
        use skerry_etcd::Error;
        use skerry_etcd::host::Replicas as _;

        let (storage, worker) = setting();
        let replicas = crate::storage::etcd::EtcdReplicas::new(storage.clone());
        let write = || replicas.write(&region(), None, WriteBatch::new());
        let too_large =
            Refusal::EntryTooLarge { region_id: region().region_id(), bytes: 2, bytes_max: 1 };
        for (outcome, expected) in [
            (Outcome::Done(WRITTEN), Ok(())),
            (Outcome::Unknown("lost"), Err(Error::TIMEOUT)),
            (Outcome::Refused(too_large), Err(Error::REQUEST_TOO_LARGE)),
            (Outcome::Refused(Refusal::StaleCommand), Err(Error::REFUSED)),
        ] {
            let mut written = write();
            assert_eq!(poll(&mut written), None);
            worker.written().respond(outcome);
            assert_eq!(poll(written), Some(expected));
        }
        worker.elect();
        assert!(replicas.has_space(&region()));
        storage.disk_space.set_local_usage(DiskUsage::Full);
        assert!(!replicas.has_space(&region()));
        storage.disk_space.set_local_usage(DiskUsage::Exhausted);
        assert_eq!(poll(write()), Some(Err(Error::NO_SPACE)));
    }

    #[test]
    fn an_exhausted_disk_accepts_a_range_deletion_within_its_budget() {
        use skerry_raftstore::shared::disk_space::AppendLimits;

        let (storage, worker) = setting();
        worker.elect();
        storage.disk_space.set_local_usage(DiskUsage::Exhausted);
        let delete_with_budget = |caught_up| {
            storage.disk_space.set_append_limits(Some(AppendLimits { general: 0, caught_up }));
            let mut batch = WriteBatch::new();
            batch.delete_range(ColumnFamily::Default, crate::txn::encode_range(b"a", b"b"));
            storage.async_write(&context(), batch, permit(&*storage))
        };
        assert!(matches!(poll(delete_with_budget(0)), Some(Err(Error::DiskFull { .. }))));

        let accepted = delete_with_budget(1 << 10);
        worker.written().done(WRITTEN);
        assert!(matches!(poll(accepted), Some(Ok(()))));
    }
}
