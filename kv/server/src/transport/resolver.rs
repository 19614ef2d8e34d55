//! Resolves store ids to addresses.
//!
//! 1. An address is fetched from the scheduler once and cached. Incoming streams also carry their sender's address.
//! 2. If an address is unreachable, or another store responds there, it is marked stale and fetched again. If the
//!    scheduler is unreachable too, the old address stays in use; a receiver rejects messages for another store.
//! 3. Addresses can be persisted in the store's engine, so stores find each other after a restart even if the scheduler
//!    is gone for good.
//!
//! **Invariant.** An address is forgotten only when the scheduler says that the store has left. Checked by
//! `an_invalidated_address_stays_in_use_while_the_scheduler_is_away_and_survives_a_restart` and
//! `a_store_that_has_left_is_forgotten_for_good`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_proto::metapb::NodeState;
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, WriteBatch, keys};
use tokio::runtime::Handle;

use crate::scheduler_client::{SchedulerClient, SchedulerError, SchedulerResult};

/// How long to wait for the scheduler when there is a stale address to fall back on.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// Finds and caches the addresses of stores. It is shared by all components that connect to them.
pub struct AddressResolver {
    /// `None` if addresses come only from [`AddressResolver::set_address`], as in the schedulers' own raft group.
    scheduler: Option<Arc<SchedulerClient>>,
    cache: Arc<AddressCache>,
}

/// The known addresses, shared with the background tasks that persist them.
#[derive(Default)]
struct AddressCache {
    /// This lock is never held across a remote call.
    entries: Mutex<BTreeMap<StoreId, CachedAddress>>,
    /// Where addresses are persisted, if anywhere.
    engine: Option<Arc<dyn Engine>>,
    /// Serializes writes, so that the latest change is written last.
    write_lock: Mutex<()>,
}

#[derive(Clone)]
struct CachedAddress {
    address: String,
    /// Whether the address should be fetched again before its next use.
    is_stale: bool,
}

impl AddressResolver {
    /// Creates a resolver with an empty in-memory cache.
    pub fn new(scheduler: Arc<SchedulerClient>) -> AddressResolver {
        AddressResolver { scheduler: Some(scheduler), cache: Arc::default() }
    }

    /// Creates a resolver that loads its cache from `engine` and persists it there.
    pub fn persistent(
        scheduler: Option<Arc<SchedulerClient>>,
        engine: Arc<dyn Engine>,
    ) -> skerry_raftstore::Result<AddressResolver> {
        let entries = Mutex::new(load_addresses(&*engine)?);
        let cache = AddressCache { entries, engine: Some(engine), write_lock: Mutex::default() };
        Ok(AddressResolver { scheduler, cache: Arc::new(cache) })
    }

    /// Returns `store 3` or `scheduler 3`, for logs. Only the schedulers' own raft group has no scheduler client.
    pub(super) fn display_name(&self, id: StoreId) -> String {
        let kind = if self.scheduler.is_some() { "store" } else { "scheduler" };
        format!("{kind} {}", id.get())
    }

    /// Returns the address of a store. A stale address is refreshed, but still used if the scheduler is unreachable.
    pub async fn address(&self, store_id: StoreId) -> SchedulerResult<String> {
        let cached = self.cache.entries.lock().get(&store_id).cloned();
        let Some(cached) = cached else {
            return self.fetch(store_id).await;
        };
        if !cached.is_stale {
            return Ok(cached.address);
        }

        match tokio::time::timeout(REFRESH_TIMEOUT, self.fetch(store_id)).await {
            Ok(Err(SchedulerError::Unreachable(_))) | Err(_) => Ok(cached.address),
            Ok(result) => result,
        }
    }

    /// Fetches an address from the scheduler and updates the cache.
    async fn fetch(&self, store_id: StoreId) -> SchedulerResult<String> {
        let Some(scheduler) = &self.scheduler else {
            return Err(SchedulerError::Unreachable("its address is not known yet".to_string()));
        };

        let store = scheduler.store(store_id).await?;
        if store.node_state() == NodeState::Removed || store.address.is_empty() {
            if self.cache.entries.lock().remove(&store_id).is_some() {
                self.persist(store_id);
            }
            return Err(SchedulerError::NotFound(format!("{store_id} has left the cluster")));
        }

        self.set_address(store_id, &store.address);
        Ok(store.address)
    }

    /// Returns the addresses of all stores that have not left, if the scheduler responds.
    pub(crate) async fn fetch_all(&self) -> Option<Vec<String>> {
        let mut stores = self.scheduler.as_ref()?.stores().await.ok()?;
        stores.retain(|store| store.node_state() != NodeState::Removed);
        Some(stores.into_iter().map(|store| store.address).collect())
    }

    /// Returns the stores whose addresses are known.
    pub(crate) fn stores(&self) -> Vec<StoreId> {
        self.cache.entries.lock().keys().copied().collect()
    }

    /// Whether a store was last known to be at `address`.
    pub(crate) fn has_address(&self, address: &str) -> bool {
        self.cache.entries.lock().values().any(|entry| entry.address == address)
    }

    /// Marks the address for refresh: it was unreachable, or another store responded there.
    pub fn invalidate(&self, store_id: StoreId) {
        if let Some(entry) = self.cache.entries.lock().get_mut(&store_id) {
            entry.is_stale = true;
        }
    }

    /// Records an address reported by the scheduler or by the store itself.
    pub fn set_address(&self, store_id: StoreId, address: &str) {
        let entry = CachedAddress { address: address.to_string(), is_stale: false };
        let previous = self.cache.entries.lock().insert(store_id, entry);
        if previous.is_none_or(|previous| previous.address != address) {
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
    /// Writes a store's current address to the engine, or deletes it if the store is no longer cached.
    fn write(&self, store_id: StoreId) {
        let Some(engine) = &self.engine else { return };
        let _write_guard = self.write_lock.lock();

        let mut batch = WriteBatch::new();
        let key = keys::store_address(store_id.get());
        match self.entries.lock().get(&store_id) {
            Some(entry) => batch.put(ColumnFamily::Raft, key, entry.address.clone()),
            None => batch.delete(ColumnFamily::Raft, key),
        }

        // A lost address is learned again. If the engine is broken, a more important write terminates the process.
        let _ = engine.write(batch, Durability::Synced);
    }
}

/// Reads the persisted addresses from the engine.
fn load_addresses(
    engine: &dyn Engine,
) -> skerry_raftstore::Result<BTreeMap<StoreId, CachedAddress>> {
    let range = keys::store_address_range();
    let view = engine.view();
    let mut cursor = view.cursor(ColumnFamily::Raft, &range)?;

    let mut addresses = BTreeMap::new();
    let mut is_valid = cursor.seek_to_first()?;
    while is_valid {
        let address = String::from_utf8_lossy(cursor.value()).into_owned();
        if let Some(store_id) = keys::decode_store_address_key(cursor.key()) {
            addresses.insert(StoreId::new(store_id), CachedAddress { address, is_stale: false });
        }
        is_valid = cursor.next()?;
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use skerry_proto::metapb::Store;
    use skerry_raftstore::engine::memory::MemoryEngine;

    use super::*;
    use crate::fixtures::{
        FakeScheduler, PausedTime, bind_free_port, new_scheduler_client, unreachable_scheduler,
        wait_until,
    };

    const STORE: StoreId = StoreId::new(8);

    /// A resolver whose scheduler is unreachable.
    fn resolver(engine: &Arc<dyn Engine>) -> AddressResolver {
        AddressResolver::persistent(Some(unreachable_scheduler()), Arc::clone(engine))
            .expect("memory is read")
    }

    /// Regression test: a broken connection was never restored while the scheduler was down.
    #[tokio::test]
    async fn an_invalidated_address_stays_in_use_while_the_scheduler_is_away_and_survives_a_restart()
     {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let first = resolver(&engine);
        assert!(matches!(first.address(STORE).await, Err(SchedulerError::Unreachable(_))));
        first.set_address(STORE, "a:1");
        first.invalidate(STORE);
        assert_eq!(first.address(STORE).await.expect("it is known"), "a:1");
        first.set_address(STORE, "b:2");
        assert_eq!(first.address(STORE).await.expect("the store has sent it"), "b:2");
        // It is written in the background.
        while resolver(&engine).address(STORE).await.ok().as_deref() != Some("b:2") {
            tokio::task::yield_now().await;
        }
    }

    /// The address must be forgotten, because another store may reuse it.
    #[tokio::test]
    async fn a_store_that_has_left_is_forgotten_for_good() {
        let scheduler = FakeScheduler::default();
        let engine = Arc::new(MemoryEngine::new());
        let resolver = AddressResolver::persistent(Some(scheduler.client().await), engine.clone())
            .expect("memory");
        resolver.set_address(STORE, "a:1");
        wait_until("it is kept", || load_addresses(&*engine).expect("memory").contains_key(&STORE))
            .await;

        let node_state = NodeState::Removed.into();
        let left = Store { id: 8, address: "a:1".to_string(), node_state, ..Default::default() };
        scheduler.state().stores.insert(8, left);
        assert_eq!(resolver.address(STORE).await.expect("the address is not in doubt"), "a:1");

        resolver.invalidate(STORE);
        assert!(matches!(resolver.address(STORE).await, Err(SchedulerError::NotFound(_))));
        wait_until("it is not kept", || load_addresses(&*engine).expect("memory").is_empty()).await;

        scheduler.state().is_unavailable = true;
        assert!(matches!(resolver.address(STORE).await, Err(SchedulerError::Unreachable(_))));
    }

    #[tokio::test]
    async fn a_scheduler_that_hangs_does_not_block_a_resolver_with_an_old_address() {
        let (_silent, scheduler) = bind_free_port().await;
        let resolver = AddressResolver::new(new_scheduler_client(&[scheduler]));
        resolver.set_address(STORE, "a:1");
        resolver.invalidate(STORE);
        let time = PausedTime::new();
        tokio::select! {
            address = resolver.address(STORE) => assert_eq!(address.expect("it was there"), "a:1"),
            () = time.advance(Duration::from_secs(2)) => panic!("raft waits for this"),
        }
    }
}
