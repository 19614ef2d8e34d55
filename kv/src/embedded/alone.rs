//! An embedded database of one store, without sockets. It opens in this order, and stops in reverse:
//!
//! 1. The placement, whose lock protects the whole directory.
//! 2. The store's engine; on the first start also its ids and regions. The layout is that of a standalone server
//!    (`kv/src/node/identity.rs`), so `skerry playground --standalone` can serve the same directory.
//! 3. The raw and transactional APIs, and a client of them.
//! 4. Garbage collection ([`super::collector`]), unless versions are kept forever.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use skerry_client::Client;
use skerry_proto::metapb::{Region, Store, StoreLabel};
use skerry_proto::store::standalone_label;
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::Engine;
use skerry_raftstore::engine::directory::{DataDirectory, Identity, Purpose};
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::time::{Clock, SystemClock};
use skerry_scheduler::keyspace::VERSION_LABEL;
use slog::Logger;

use super::carrier::{InProcess, Stores};
use super::collector::{Collected, Collector};
use super::placement::Placement;
use crate::config::Config;
use crate::error::Result;
use crate::node::identity::{read_regions, write_regions};
use crate::node::opened::open_engine;
use crate::node::{Mode, PROTOCOL_VERSION, VIEWS_TIMEOUT};
use crate::raw::RawStore;
use crate::server::kv_service::{KvService, StoreContext};
use crate::storage::regions::fixed_regions;
use crate::storage::{ApiVersion, LocalStorage, Storage};
use crate::txn::SafePoints;
use crate::txn::{Timestamps, TxnStore};

/// Embedded databases store keys without a keyspace prefix.
const VERSION: ApiVersion = ApiVersion::V1;

pub(super) struct Alone {
    pub(super) carrier: Arc<InProcess>,
    storage: Arc<LocalStorage>,
    raw: Arc<RawStore>,
    engine: Arc<RocksEngine>,
    pub(super) placement: Arc<Placement>,
    /// None if everything is kept.
    collector: Option<Collector>,
    /// Released last: the lock must outlive everything that writes below it.
    _directory: DataDirectory,
}

impl Alone {
    /// Opens or creates the database in `path`, and returns it with a client. Timestamps come from `clock`.
    pub(super) fn open(
        path: &Path,
        config: &Config,
        clock: Arc<dyn Clock>,
        logger: &Logger,
    ) -> Result<(Alone, Client)> {
        let placement = Placement::open(&path.join("scheduler"), &config.scheduler, clock)?;
        let directory = DataDirectory::open(&path.join("store-1"), Purpose::STANDALONE_STORE)?;
        let engine = Arc::new(open_engine(config, Mode::Standalone, &directory, logger)?);
        let (store_id, regions) = establish(&directory, &engine, &placement)?;
        placement.register(record(store_id, directory.path()), &regions)?;
        let storage = LocalStorage::start(
            Arc::clone(&engine) as Arc<dyn Engine>,
            store_id,
            regions,
            config.storage.local_limits(),
        );
        let (clock, limits) = (Arc::new(SystemClock), config.storage.raw_limits());
        let shared = Arc::clone(&storage) as Arc<dyn Storage>;
        let raw = Arc::new(RawStore::new(Arc::clone(&shared), VERSION, clock, limits));
        let timestamps = Arc::clone(&placement) as Arc<dyn Timestamps>;
        let reads = Arc::clone(raw.read_pool());
        let limits = config.storage.txn_limits();
        let safe_points = SafePoints::none();
        // Earlier runs may have collected up to here.
        safe_points.update(placement.safe_point()?, Duration::ZERO, None);
        let txn =
            TxnStore::new(Arc::clone(&shared), VERSION, limits, Arc::clone(&timestamps), reads);
        let txn = Arc::new(txn.with_safe_points(safe_points));
        let context = StoreContext::bare(store_id, engine.clone(), Arc::clone(&shared));
        let services =
            [(store_id, KvService::new(Arc::clone(&raw), Arc::clone(&txn), context))].into();
        // Only this process can write here, so all earlier transactions died with theirs.
        let (carrier, client) =
            InProcess::open(Stores { services, timestamps, dead_before: placement.timestamp() });
        let collected = Collected { store_id, storage: shared, txn, client: client.clone() };
        let collector = (config.scheduler.gc_life_time_ms > 0).then(|| {
            Collector::start(collected, Arc::clone(&placement), &config.gc, logger.clone())
        });
        Ok((
            Alone { carrier, storage, raw, engine, placement, collector, _directory: directory },
            client,
        ))
    }

    /// Finishes the accepted requests and closes the engines.
    pub(super) fn stop(self) -> Result<()> {
        if let Some(collector) = self.collector {
            collector.stop();
        }
        self.carrier.close();
        self.raw.stop();
        self.storage.stop();
        let closed = self.engine.close(VIEWS_TIMEOUT);
        self.placement.close()?;
        Ok(closed?)
    }
}

/// The store's id and regions, acquired on the first start.
fn establish(
    directory: &DataDirectory,
    engine: &RocksEngine,
    placement: &Placement,
) -> Result<(StoreId, Vec<Region>)> {
    let cluster_id = Some(placement.cluster_id());
    let api_version = Some(VERSION.number());
    let known = directory.manifest().identity.store_id.map(StoreId::new);
    let (store_id, regions) = match known {
        Some(store_id) => (store_id, None),
        None => {
            let ids = placement.allocate_ids(1 + 2 * VERSION.region_count() as u64)?;
            let store_id = StoreId::new(ids[0]);
            let regions = fixed_regions(VERSION, store_id, &ids[1..]);
            write_regions(engine, &regions)?;
            (store_id, Some(regions))
        }
    };
    // Refuses a directory of another cluster or version.
    let store = Some(store_id.get());
    directory.ensure_identity(Identity { cluster_id, store_id: store, api_version })?;
    let regions = regions.map_or_else(|| read_regions(engine, store_id), Ok)?;
    Ok((store_id, regions))
}

/// Returns the store's record for the scheduler. It has no network address.
fn record(store_id: StoreId, directory: &Path) -> Store {
    let version =
        StoreLabel { key: VERSION_LABEL.to_string(), value: VERSION.number().to_string() };
    let deploy_path = PathBuf::from(directory).display().to_string();
    Store {
        id: store_id.get(),
        address: "in-process".to_string(),
        version: PROTOCOL_VERSION.to_string(),
        git_hash: format!("skerry-{}", env!("CARGO_PKG_VERSION")),
        deploy_path,
        labels: vec![version, standalone_label()],
        ..Store::default()
    }
}
