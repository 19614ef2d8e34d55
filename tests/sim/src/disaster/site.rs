//! A *site* is one cluster of a disaster seed. It consists of its disks and, while it runs, its store. A copy of the
//! disks is another site.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_client_core::keys::KeyCodec;
use skerry_proto::codec::{KeyMode, encode_bytes};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::metapb::{self, Peer, Region, RegionEpoch, StoreLabel};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{KeyspaceId, Ts};
use skerry_raftstore::engine::log::memory::MemoryLog;
use skerry_raftstore::engine::log::{LogEngine as _, LogOperation};
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::{Durability, format};
use skerry_raftstore::store::bootstrap::bootstrap;
use skerry_scheduler::health::{Finding, FindingLevel, backups};
use skerry_scheduler::state::backup::BackupState;
use skerry_scheduler::state::keyspace::VERSION_LABEL;
use skerry_storage::storage::ApiVersion;

use super::history::{ACCOUNTS, History};
use super::lock;
use super::runtime::{Process, unique_number};
use super::scheduler::{Scheduler, current_moment};
use super::store::{RunningStore, STORE_ID};
use super::tenants::Tenants;

/// A cluster with one scheduler and one store.
pub(super) struct Site {
    /// A unique name for the trace.
    pub(super) name: String,
    pub(super) cluster_id: u64,
    pub(super) api_version: ApiVersion,
    /// The path that the store reports to the scheduler. A clone may run at a different one.
    pub(super) deploy_path: String,
    /// Whether requests to this site are exempt from faults.
    pub(super) is_reliable: bool,
    /// The site's two regions, which never change.
    pub(super) regions: Vec<Region>,
    pub(super) disk: Mutex<StoreDisk>,
    pub(super) scheduler: Mutex<Scheduler>,
    pub(super) tenants: Mutex<Tenants>,
    pub(super) history: Mutex<History>,
    pub(super) running: Mutex<Option<RunningSite>>,
}

/// The data and the raft log of a site's store. A clone shares them.
#[derive(Clone)]
pub(super) struct StoreDisk {
    pub(super) engine: Arc<MemoryEngine>,
    pub(super) log: Arc<MemoryLog>,
}

impl StoreDisk {
    pub(super) fn copy(&self) -> StoreDisk {
        StoreDisk {
            engine: Arc::new(self.engine.reopen()),
            log: Arc::new(copy_log(&self.log).expect("memory does not fail")),
        }
    }
}

/// The parts of a site that are lost when it stops.
pub(super) struct RunningSite {
    /// Owns all tasks that end when the site stops.
    pub(super) process: Process,
    pub(super) store: Arc<RunningStore>,
}

impl Site {
    /// Bootstraps an empty cluster, but does not start it. `role` becomes part of its name.
    pub(super) fn new(role: &str, api_version: ApiVersion) -> Site {
        let cluster_id = unique_number();
        let mut history = History::default();
        history.lineage.branch = cluster_id;
        let disk = StoreDisk { engine: Arc::new(MemoryEngine::new()), log: Arc::default() };
        let mut site = Site {
            name: format!("{role} {cluster_id}"),
            cluster_id,
            api_version,
            deploy_path: "/data".to_string(),
            is_reliable: false,
            regions: Vec::new(),
            disk: Mutex::new(disk.clone()),
            scheduler: Mutex::new(Scheduler::load(cluster_id, Arc::new(MemoryEngine::new()))),
            tenants: Mutex::default(),
            history: Mutex::new(history),
            running: Mutex::default(),
        };

        // The accounts span two regions, so that some transfers leave locks.
        let split_key = Bytes::from(encode_bytes(&site.txn_keys().to_wire(ACCOUNTS[2].as_bytes())));
        site.regions =
            vec![region(2, Bytes::new(), split_key.clone()), region(4, split_key, Bytes::new())];
        for region in &site.regions {
            bootstrap(&*disk.engine, &*disk.log, region).expect("in-memory writes succeed");
        }

        let first_region = region(2, Bytes::new(), Bytes::new());
        lock(&site.scheduler)
            .decide(|cluster| {
                cluster.bootstrap(Some(site.store_record()), Some(first_region), current_moment())
            })
            .expect("the cluster is new");
        site
    }

    /// Takes an atomic snapshot of all disks. Returns it as a stopped site with the same cluster id, on a new branch
    /// of history.
    pub(super) fn copy(&self, role: &str) -> Site {
        let mut history = lock(&self.history).clone();
        history.lineage.ancestors.insert(history.lineage.branch, self.timestamp().get());
        history.lineage.branch = unique_number();

        let scheduler_engine = Arc::new(lock(&self.scheduler).engine.reopen());
        Site {
            name: format!("{role} {}", history.lineage.branch),
            deploy_path: self.deploy_path.clone(),
            regions: self.regions.clone(),
            disk: Mutex::new(lock(&self.disk).copy()),
            scheduler: Mutex::new(Scheduler::load(self.cluster_id, scheduler_engine)),
            tenants: Mutex::new(lock(&self.tenants).clone()),
            history: Mutex::new(history),
            running: Mutex::default(),
            ..*self
        }
    }

    /// Starts the site from its disks. A running site is restarted.
    pub(super) fn start(self: &Arc<Site>) {
        self.stop();
        self.reload_scheduler();
        lock(&self.scheduler)
            .decide(|cluster| cluster.put_store(Some(self.store_record()), current_moment()))
            .expect("the store belongs to this cluster");

        let store = Arc::new(RunningStore::open(self));
        let process = Process::start(Box::pin(store.clone().run_background_tasks(self.clone())));
        *lock(&self.running) = Some(RunningSite { process, store });
    }

    /// Kills the store and all tasks of the site.
    pub(super) fn stop(&self) {
        // The lock is released before the destructors of the tasks run.
        let running = lock(&self.running).take();
        drop(running);
    }

    /// Returns the store's data engine.
    pub(super) fn engine(&self) -> Arc<MemoryEngine> {
        lock(&self.disk).engine.clone()
    }

    pub(super) fn is_running(&self) -> bool {
        lock(&self.running).is_some()
    }

    /// Restarts the scheduler, which loses all state that it has not persisted.
    pub(super) fn reload_scheduler(&self) {
        let mut scheduler = lock(&self.scheduler);
        *scheduler = Scheduler::load(self.cluster_id, scheduler.engine.clone());
    }

    pub(super) fn timestamp(&self) -> Ts {
        lock(&self.scheduler).timestamp()
    }

    pub(super) fn backup_state(&self) -> BackupState {
        lock(&self.scheduler).cluster.backup_state()
    }

    /// Returns the faults that `health` reports about backups.
    pub(super) fn health_faults(&self) -> Vec<Finding> {
        let leading_since_ms = lock(&self.scheduler).cluster.placement.started_at().wall_ms;
        let mut findings =
            backups::findings(&self.backup_state(), leading_since_ms, current_moment().wall_ms);
        findings.retain(|finding| finding.level == FindingLevel::Fault);
        findings
    }

    /// Returns why the cluster may not write to the location of its schedule.
    pub(super) fn location_refusal(&self) -> Option<String> {
        self.backup_state().window?.refusal
    }

    /// Records a range deletion in the scheduler, and returns its timestamp. It deletes no keys.
    pub(super) fn record_range_deletion(&self, range: KeyBounds<'_>) -> Ts {
        let ts = self.timestamp();
        lock(&self.scheduler)
            .decide(|cluster| {
                cluster.record_range_deletion(RangeDeletion::new(range, ts.get()), &[])
            })
            .expect("the cluster is bootstrapped");
        ts
    }

    /// Returns the recorded deletions in `range` after `ts`.
    pub(super) fn range_deletions(&self, range: KeyBounds<'_>, ts: u64) -> Vec<RangeDeletion> {
        lock(&self.scheduler)
            .cluster
            .range_deletions(range, ts)
            .expect("the cluster is bootstrapped")
    }

    pub(super) fn default_keyspace(&self) -> Option<KeyspaceId> {
        (self.api_version == ApiVersion::V2).then_some(KeyspaceId::DEFAULT)
    }

    /// Returns the codec for transactional keys in the default keyspace.
    pub(super) fn txn_keys(&self) -> KeyCodec {
        KeyCodec::new(KeyMode::Transactional, self.default_keyspace())
    }

    /// Returns the record with which the store registers at the scheduler.
    fn store_record(&self) -> metapb::Store {
        let version = if self.api_version == ApiVersion::V2 { "2" } else { "1" };
        metapb::Store {
            id: STORE_ID,
            address: "store:20160".to_string(),
            version: "8.5.0".to_string(),
            deploy_path: self.deploy_path.clone(),
            labels: vec![StoreLabel { key: VERSION_LABEL.to_string(), value: version.to_string() }],
            newest_format: format::NEWEST,
            ..metapb::Store::default()
        }
    }
}

/// Returns a region with a single peer, whose id is `id + 1`.
fn region(id: u64, start_key: Bytes, end_key: Bytes) -> Region {
    let peers = vec![Peer { id: id + 1, store_id: STORE_ID, ..Peer::default() }];
    Region {
        id,
        start_key,
        end_key,
        region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peers,
    }
}

/// Copies the raft entries and the raft state of every region into a new log.
fn copy_log(log: &MemoryLog) -> skerry_raftstore::Result<MemoryLog> {
    let mut batch = Vec::new();
    for region in log.regions()? {
        if let Some(bounds) = log.bounds(region)? {
            let entries = log.entries(region, bounds.first, bounds.last + 1, usize::MAX)?;
            batch.push(LogOperation::Append(region, entries));
        }
        if let Some(state) = log.state(region)? {
            batch.push(LogOperation::State(region, state));
        }
    }

    let copy = MemoryLog::new();
    copy.write(batch, Durability::Synced)?;
    Ok(copy)
}
