//! Commands treat a pessimistic lock in memory like a stored one. The simulator tests how long the table lasts.

use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::region::pessimistic_locks::PessimisticLocks;

use super::collecting::{LocalStatusClient, free_up_to};
use super::*;
use crate::storage::future::StorageFuture;
use crate::txn::commands::pessimistic_lock::LockMode;
use crate::txn::commands::pessimistic_rollback::PessimisticRollbackRegion;

/// Storage whose views have a table. Unlike a leader, it does not remove the locks that a write replaces.
struct WithTable {
    inner: Arc<LocalStorage>,
    table: Arc<PessimisticLocks>,
}

impl Storage for WithTable {
    fn permits(&self) -> &Arc<Permits> {
        self.inner.permits()
    }

    fn async_snapshot(&self, context: &RequestContext) -> StorageFuture<RegionView> {
        let view = futures_executor::block_on(self.inner.async_snapshot(context));
        let pessimistic_locks = Some(self.table.clone());
        StorageFuture::ready(view.map(|view| RegionView { pessimistic_locks, ..view }))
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

/// Returns a world in which transaction 10 has locked `k` in memory, and its table.
fn locked_in_memory(mode: LockMode) -> (World, Arc<PessimisticLocks>) {
    let mut world = World::new();
    let table = PessimisticLocks::new(&RaftConfig::default(), Arc::default());
    let storage = WithTable { inner: world.storage.clone(), table: table.clone() };
    world.store = Arc::new(world.store_over(Arc::new(storage)));

    world.lock(PessimisticLock { mode, ..lock("k", 10, 10) }, None).map(drop).unwrap();
    assert!(!table.is_empty() && world.storage.write_count() == 0);
    (world, table)
}

#[test]
fn searches_of_a_region_find_and_release_a_lock_in_memory() {
    let searches: [fn(&mut World); 3] = [
        |world| free_up_to(world, 50, LocalStatusClient(world.store.clone())).unwrap(),
        |world| run_search(world, ResolveRegion::new([(Ts::from(10), Ts::from(20))].into())),
        |world| run_search(world, PessimisticRollbackRegion::new(Ts::from(10), Ts::MAX)),
    ];
    for search in searches {
        let (mut world, table) = locked_in_memory(LockMode::Exclusive);
        let mut waiting = world.wait(lock("k", 60, 60));
        search(&mut world);
        assert!(table.is_empty() && world.storage.write_count() == 0);
        assert!(poll(&mut waiting).is_some());
    }
}

fn run_search(world: &mut World, search: impl RegionCommand) {
    let store = world.store.clone();
    world.finish(begin(async move { store.run_region_command(&context(), search).await })).unwrap();
}

#[test]
fn heartbeats_status_checks_and_inspections_see_a_lock_in_memory() {
    let (mut world, _table) = locked_in_memory(LockMode::Exclusive);
    world.write(TxnHeartBeat { ttl_ms: 5_000, ..heart_beat(Ts::ZERO) }).unwrap();
    let status = world.write(status_of("k", 10)).unwrap();
    assert_eq!(status.to_wire(&Bytes::from("k")).lock_ttl, 5_000);

    let store = world.store.clone();
    let found =
        world.finish(begin(async move { store.mvcc_by_start_ts(&context(), Ts::from(10)).await }));
    let (_, info) = found.unwrap().expect("the transaction has a lock");
    assert_eq!(info.lock.unwrap().start_ts, 10);
    assert_eq!(world.storage.write_count(), 0);
}

#[test]
fn the_prewrite_of_one_holder_stores_all_holders_of_a_shared_lock() {
    let (mut world, _table) = locked_in_memory(LockMode::SHARED);
    let second = PessimisticLock { mode: LockMode::SHARED, ..lock("k", 11, 11) };
    world.lock(second, None).map(drop).unwrap();
    assert_eq!(world.storage.write_count(), 0);

    let mutations = vec![Mutation {
        pessimistic_action: kvrpcpb::prewrite_request::PessimisticAction::DoPessimisticCheck,
        ..Mutation::new(key("k"), MutationOp::SharedLock)
    }];
    let for_update_ts = Ts::from(10);
    world
        .write(Prewrite { mutations, for_update_ts, ..put("k", 10, CommitMode::TwoPhase) })
        .unwrap();

    let view = skerry_raftstore::engine::Engine::view(&*world.engine);
    assert_eq!(crate::mvcc::MvccReader::new(&*view).locks(&key("k")).unwrap().len(), 2);
}
