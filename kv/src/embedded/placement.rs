//! The scheduler of a single-server database: ids, timestamps and the metadata of the only store. It uses the same pure
//! core as the scheduler process, without sockets or tasks.
//!
//! 1. [`Cluster`] and [`Oracle`] make the decisions. Neither touches a disk or a clock.
//! 2. The calling thread syncs a decision, installs it and returns it, all under one mutex. That is enough for one
//!    store, which needs few decisions. Timestamps are requested constantly, but need the disk only once a second.
//! 3. The store's GC worker reports here ([`Placement::confer`]), and runs the same rounds as in a cluster.
//!
//! The data has the same location and format as that of a playground's scheduler.

use std::future::{Future, ready};
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skerry_proto::gcpb::{ReportRequest, ReportResponse};
use skerry_proto::metapb::{Region, Store};
use skerry_proto::types::{ClusterId, StoreId, Ts};
use skerry_raftstore::config::RocksConfig;
use skerry_raftstore::engine::directory::{DataDirectory, Identity, Purpose};
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::engine::{Durability, Engine};
use skerry_raftstore::time::{Clock, entropy, fatal};
use skerry_scheduler::cluster::{Cluster, Decision};
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::moment::Moment;
use skerry_scheduler::persist::{Change, Storage};
use skerry_scheduler::tso::{Allocation, Oracle};

use crate::error::{Error, Result};
use crate::node::VIEWS_TIMEOUT;
use crate::txn::Timestamps;

/// The wait when the timestamps of a millisecond are used up.
const USED_UP_WAIT: Duration = Duration::from_millis(1);

/// The in-process scheduler.
pub(super) struct Placement {
    state: Mutex<State>,
    storage: Storage,
    engine: Arc<RocksEngine>,
    clock: Arc<dyn Clock>,
    /// Released last: the lock must outlive the engine.
    _directory: DataDirectory,
}

struct State {
    cluster: Cluster,
    oracle: Oracle,
}

impl Placement {
    /// Opens or creates the scheduler's data in `path`.
    pub(super) fn open(
        path: &Path,
        config: &SchedulerConfig,
        clock: Arc<dyn Clock>,
    ) -> Result<Arc<Placement>> {
        let directory = DataDirectory::open(path, Purpose::SCHEDULER)?;
        let engine =
            Arc::new(RocksEngine::open(&directory.data_path(), &RocksConfig::small(), None)?);
        let storage = Storage::new(Arc::clone(&engine) as Arc<dyn Engine>);
        let mut rows = storage.load().map_err(convert_error)?;
        let known = rows.iter().find_map(|row| match row {
            Change::ClusterId(id) => Some(*id),
            _ => None,
        });
        let id = match known {
            Some(id) => id,
            None => {
                // Non-zero, and positive even for clients that read it as a signed number.
                let id = ClusterId::new((entropy() >> 1).max(1));
                storage
                    .write(&[Change::ClusterId(id)], Durability::Synced)
                    .map_err(convert_error)?;
                rows.push(Change::ClusterId(id));
                id
            }
        };
        directory
            .ensure_identity(Identity { cluster_id: Some(id.get()), ..Identity::default() })?;
        let limit_ms = rows.iter().find_map(|row| match row {
            Change::TimestampLimit(limit_ms) => Some(*limit_ms),
            _ => None,
        });
        let now = Moment::now(&*clock);
        let oracle = Oracle::restore(limit_ms.unwrap_or(0), config.tso_window_ms, now);
        let cluster = Cluster::restore(id, config, rows, now);
        let state = Mutex::new(State { cluster, oracle });
        Ok(Arc::new(Placement { state, storage, engine, clock, _directory: directory }))
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.state().cluster.id().get()
    }

    /// Returns `count` unused ids.
    pub(super) fn allocate_ids(&self, count: u64) -> Result<Vec<u64>> {
        let last = self.decide(|cluster, _| cluster.allocate_ids(count))?;
        Ok((last + 1 - count..=last).collect())
    }

    /// Registers the store and its regions. Idempotent. Fails if the cluster was bootstrapped without this store.
    pub(super) fn register(&self, store: Store, regions: &[Region]) -> Result<()> {
        if !self.state().cluster.is_bootstrapped() {
            // Bootstrap needs one region over all keys. The real regions replace it below.
            let mut first = regions.first().expect("a store has a region").clone();
            (first.start_key, first.end_key) = Default::default();
            let store = store.clone();
            self.decide(|cluster, now| cluster.bootstrap(Some(store), Some(first), now))?;
        }
        if self.state().cluster.store(StoreId::new(store.id)).is_err() {
            return Err(Error::Startup(
                "the data belongs to a cluster of other stores: it cannot be opened alone"
                    .to_string(),
            ));
        }
        self.decide(|cluster, now| cluster.put_store(Some(store), now))?;
        let mut state = self.state();
        let told = state.cluster.report_split(regions.to_vec(), self.now());
        told.map_err(convert_error)?;
        let changes = state.cluster.take_region_changes();
        self.storage.write(&changes, Durability::Buffered).map_err(convert_error)
    }

    /// Returns a timestamp above all earlier ones, even across restarts.
    pub(super) fn timestamp(&self) -> Ts {
        loop {
            let mut state = self.state();
            let now = self.now();
            match state.oracle.allocate(1, now) {
                Allocation::Granted(ts) => return ts,
                Allocation::NeedsWindow => self.save_limit(&mut state, now),
                Allocation::NeedsTime => {
                    drop(state);
                    // The channel never delivers, so this is a sleep.
                    let _ = crossbeam_channel::never::<()>().recv_timeout(USED_UP_WAIT);
                }
            }
        }
    }

    /// Returns the safe point, below which reads are refused. If garbage collection has never run, requests a round
    /// now: many processes exit before the first interval ends.
    pub(super) fn safe_point(&self) -> Result<Ts> {
        let mut state = self.state();
        let safe_point = state.cluster.marks().map_err(convert_error)?.txn();
        if safe_point == 0 {
            state.cluster.want_collection().map_err(convert_error)?;
        }
        Ok(Ts::from(safe_point))
    }

    /// Records the store's GC progress, advances the round or starts one that is due, and returns the store's next
    /// task.
    pub(super) fn confer(&self, report: ReportRequest) -> Result<ReportResponse> {
        let store = StoreId::new(report.store_id);
        self.decide(|cluster, now| cluster.collection_report(store, report.into(), now))?;
        let is_due = self.state().cluster.collection_is_due(self.now());
        let drawn = is_due.then(|| self.timestamp());
        self.decide(|cluster, now| cluster.collection_tick(drawn, now))?;
        self.state().cluster.collection_order().map(ReportResponse::from).map_err(convert_error)
    }

    /// Keeps everything from `ts` on for `seconds`. Returns the lowest timestamp that is kept.
    pub(super) fn set_barrier(&self, name: &str, ts: u64, seconds: i64) -> Result<u64> {
        let lowest = self
            .decide(|cluster, now| cluster.update_service_safe_point(None, name, seconds, ts, now));
        Ok(lowest?.ts)
    }

    /// Persists a higher timestamp limit. No timestamp is issued until it is on disk.
    fn save_limit(&self, state: &mut State, now: Moment) {
        let Some(limit_ms) = state.oracle.wanted_limit(now) else { return };
        let change = vec![Change::TimestampLimit(limit_ms)];
        if let Err(error) = self.storage.write(&change, Durability::Synced) {
            fatal(&format!("the limit of timestamps cannot be saved: {error}"));
        }
        state.cluster.install(change, now);
        state.oracle.saved(limit_ms);
    }

    /// Runs `event`, syncs and installs its changes, and only then returns its result.
    fn decide<T>(
        &self,
        event: impl FnOnce(&mut Cluster, Moment) -> skerry_scheduler::Result<Decision<T>>,
    ) -> Result<T> {
        let mut state = self.state();
        let now = self.now();
        let Decision { answer, changes } = event(&mut state.cluster, now).map_err(convert_error)?;
        if !changes.is_empty() {
            self.storage.write(&changes, Durability::Synced).map_err(convert_error)?;
            state.cluster.install(changes, now);
        }
        Ok(answer)
    }

    /// Closes the engine. No calls may follow.
    pub(super) fn close(&self) -> Result<()> {
        Ok(self.engine.close(VIEWS_TIMEOUT)?)
    }

    fn now(&self) -> Moment {
        Moment::now(&*self.clock)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Timestamps for Placement {
    fn newest(&self) -> Pin<Box<dyn Future<Output = Ts> + Send + '_>> {
        Box::pin(ready(self.timestamp()))
    }

    fn passed(&self) -> Duration {
        self.clock.monotonic()
    }
}

/// Converts a scheduler error to its message. Engine errors keep their kind.
fn convert_error(error: skerry_scheduler::Error) -> Error {
    match error {
        skerry_scheduler::Error::Engine(error) => Error::Store(error),
        other => Error::Startup(other.to_string()),
    }
}
