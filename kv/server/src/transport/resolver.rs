//! Resolves store ids to addresses.
//!
//! 1. An address is fetched from the scheduler once and cached. Incoming streams also carry their sender's address.
//! 2. If an address is unreachable, or another store responds there, it is marked stale and fetched again. If the
//!    scheduler is unreachable too, the old address stays in use; a receiver rejects messages for another store.
//! 3. Addresses can be persisted in the store's engine, so stores find each other after a restart even if the scheduler
//!    is gone for good.
//!
//! **Invariant.** An address is forgotten only when the scheduler says that the store has left. Checked by
//! `a_doubted_address_is_used_on_while_the_scheduler_is_away_and_outlives_a_start` and
//! `a_store_that_has_left_is_forgotten_for_good`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use skerry_proto::metapb::NodeState;
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, KeyRange, WriteBatch, keys};
use tokio::runtime::Handle;

use crate::scheduler_client::{Failure, Outcome, SchedulerClient};

/// Timeout for the scheduler when there is an old address to fall back on.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// Shared by all components that connect to stores.
pub struct Resolver {
    /// `None` if addresses are only learned.
    scheduler: Option<Arc<SchedulerClient>>,
    cache: Arc<AddressCache>,
}

/// The address cache.
#[derive(Default)]
struct AddressCache {
    /// Never held across a remote call.
    known: Mutex<BTreeMap<StoreId, Known>>,
    /// Where addresses are persisted, if anywhere.
    engine: Option<Arc<dyn Engine>>,
    /// Serializes writes, so that the latest change is written last.
    writing: Mutex<()>,
}

#[derive(Clone)]
struct Known {
    address: String,
    is_doubted: bool,
}

impl Resolver {
    /// Creates a resolver with an empty in-memory cache.
    pub fn new(scheduler: Arc<SchedulerClient>) -> Resolver {
        Resolver { scheduler: Some(scheduler), cache: Arc::default() }
    }

    /// Creates a resolver that loads its cache from `engine` and persists it there.
    pub fn kept(
        scheduler: Option<Arc<SchedulerClient>>,
        engine: Arc<dyn Engine>,
    ) -> skerry_raftstore::Result<Resolver> {
        let known = Mutex::new(read(&*engine)?);
        let cache = AddressCache { known, engine: Some(engine), writing: Mutex::default() };
        Ok(Resolver { scheduler, cache: Arc::new(cache) })
    }

    /// Returns `store 3` or `scheduler 3`, for logs. Only the schedulers' own group has no scheduler to ask.
    pub(super) fn name(&self, id: StoreId) -> String {
        let kind = if self.scheduler.is_some() { "store" } else { "scheduler" };
        format!("{kind} {}", id.get())
    }

    pub async fn address(&self, store_id: StoreId) -> Outcome<String> {
        let old = self.cache.known().get(&store_id).cloned();
        let Some(old) = old else {
            return self.ask(store_id).await;
        };
        if !old.is_doubted {
            return Ok(old.address);
        }
        match tokio::time::timeout(ANSWER_TIMEOUT, self.ask(store_id)).await {
            Ok(Err(Failure::Unreachable(_))) | Err(_) => Ok(old.address),
            Ok(answered) => answered,
        }
    }

    async fn ask(&self, store_id: StoreId) -> Outcome<String> {
        let unknown = || Failure::Unreachable("its address is not known yet".to_string());
        let store = self.scheduler.as_ref().ok_or_else(unknown)?.store(store_id).await?;
        if store.node_state() == NodeState::Removed || store.address.is_empty() {
            if self.cache.known().remove(&store_id).is_some() {
                self.persist(store_id);
            }
            return Err(Failure::Gone(format!("{store_id} has left the cluster")));
        }
        self.learn(store_id, &store.address);
        Ok(store.address)
    }

    /// Returns the addresses of all stores that have not left, if the scheduler responds.
    pub(crate) async fn ask_all(&self) -> Option<Vec<String>> {
        let mut stores = self.scheduler.as_ref()?.stores().await.ok()?;
        stores.retain(|store| store.node_state() != NodeState::Removed);
        Some(stores.into_iter().map(|store| store.address).collect())
    }

    /// Returns the stores whose addresses are known.
    pub(crate) fn stores(&self) -> Vec<StoreId> {
        self.cache.known().keys().copied().collect()
    }

    /// Whether a store was last known to be at `address`.
    pub(crate) fn knows(&self, address: &str) -> bool {
        self.cache.known().values().any(|known| known.address == address)
    }

    /// Marks the address for refresh: it was unreachable, or another store responded there.
    pub fn doubt(&self, store_id: StoreId) {
        if let Some(known) = self.cache.known().get_mut(&store_id) {
            known.is_doubted = true;
        }
    }

    /// Records an address reported by the scheduler or by the store itself.
    pub fn learn(&self, store_id: StoreId, address: &str) {
        let new = Known { address: address.to_string(), is_doubted: false };
        let old = self.cache.known().insert(store_id, new);
        if old.is_none_or(|old| old.address != address) {
            self.persist(store_id);
        }
    }

    /// Persists a store's entry in the background, since the write blocks.
    fn persist(&self, store_id: StoreId) {
        if self.cache.engine.is_some() {
            let cache = Arc::clone(&self.cache);
            Handle::current().spawn_blocking(move || cache.write(store_id));
        }
    }
}

impl AddressCache {
    fn known(&self) -> MutexGuard<'_, BTreeMap<StoreId, Known>> {
        self.known.lock().expect("nothing panics while it holds this lock")
    }

    fn write(&self, store_id: StoreId) {
        let Some(engine) = &self.engine else { return };
        let _turn = self.writing.lock().expect("nothing panics while it holds this lock");
        let (mut batch, key) = (WriteBatch::new(), keys::store_address(store_id.get()));
        match self.known().get(&store_id) {
            Some(known) => batch.put(ColumnFamily::Raft, key, known.address.clone()),
            None => batch.delete(ColumnFamily::Raft, key),
        }
        // A lost address is learned again. If the engine is broken, a more important write terminates the process.
        let _ = engine.write(batch, Durability::Synced);
    }
}

fn read(engine: &dyn Engine) -> skerry_raftstore::Result<BTreeMap<StoreId, Known>> {
    let (start, end) = keys::store_addresses();
    let view = engine.view();
    let mut cursor = view.cursor(ColumnFamily::Raft, &KeyRange { start, end })?;
    let (mut known, mut standing) = (BTreeMap::new(), cursor.seek_to_first()?);
    while standing {
        let address = String::from_utf8_lossy(cursor.value()).into_owned();
        let store_id = keys::store_of_address(cursor.key()).map(StoreId::new);
        known.extend(store_id.map(|store_id| (store_id, Known { address, is_doubted: false })));
        standing = cursor.next()?;
    }
    Ok(known)
}

#[cfg(test)]
mod tests {
    use skerry_proto::metapb::Store;
    use skerry_raftstore::engine::memory::MemoryEngine;

    use super::*;
    use crate::fixtures::{StandIn, StoppedTime, client_of, port, unreachable_scheduler, until};

    const STORE: StoreId = StoreId::new(8);

    /// A resolver whose scheduler is unreachable.
    fn resolver(engine: &Arc<dyn Engine>) -> Resolver {
        Resolver::kept(Some(unreachable_scheduler()), Arc::clone(engine)).expect("memory is read")
    }

    /// Regression test: a broken connection was never restored while the scheduler was down.
    #[tokio::test]
    async fn a_doubted_address_is_used_on_while_the_scheduler_is_away_and_outlives_a_start() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let first = resolver(&engine);
        assert!(matches!(first.address(STORE).await, Err(Failure::Unreachable(_))));
        first.learn(STORE, "a:1");
        first.doubt(STORE);
        assert_eq!(first.address(STORE).await.expect("it is known"), "a:1");
        first.learn(STORE, "b:2");
        assert_eq!(first.address(STORE).await.expect("it has said so"), "b:2");
        // It is written in the background.
        while resolver(&engine).address(STORE).await.ok().as_deref() != Some("b:2") {
            tokio::task::yield_now().await;
        }
    }

    /// Another store may get its address.
    #[tokio::test]
    async fn a_store_that_has_left_is_forgotten_for_good() {
        let (scheduler, engine) = (StandIn::default(), Arc::new(MemoryEngine::new()));
        let resolver =
            Resolver::kept(Some(scheduler.client().await), engine.clone()).expect("memory");
        resolver.learn(STORE, "a:1");
        until("it is kept", || read(&*engine).expect("memory").contains_key(&STORE)).await;
        let node_state = NodeState::Removed.into();
        let left = Store { id: 8, address: "a:1".to_string(), node_state, ..Default::default() };
        scheduler.knows().stores.insert(8, left);
        assert_eq!(resolver.address(STORE).await.expect("the address is not in doubt"), "a:1");
        resolver.doubt(STORE);
        assert!(matches!(resolver.address(STORE).await, Err(Failure::Gone(_))));
        until("it is not kept", || read(&*engine).expect("memory").is_empty()).await;
        scheduler.knows().is_away = true;
        assert!(matches!(resolver.address(STORE).await, Err(Failure::Unreachable(_))));
    }

    #[tokio::test]
    async fn a_scheduler_that_hangs_does_not_block_a_resolver_with_an_old_address() {
        let (_silent, scheduler) = port().await;
        let resolver = Resolver::new(client_of(&[scheduler]));
        resolver.learn(STORE, "a:1");
        resolver.doubt(STORE);
        let time = StoppedTime::now();
        tokio::select! {
            address = resolver.address(STORE) => assert_eq!(address.expect("it was there"), "a:1"),
            () = time.pass(Duration::from_secs(2)) => panic!("raft waits for this"),
        }
    }
}
