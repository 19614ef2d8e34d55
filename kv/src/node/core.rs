//! A store's storage backend: standalone or replicated regions.
//!
//! **Invariant.** The backend stops before its engines close, and responds to all pending requests.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use skerry_proto::metapb;
use skerry_proto::pdpb::RegionHeartbeatRequest;
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::engine::Engine;
use skerry_raftstore::engine::log::LogEngine;
use skerry_raftstore::environment::Counters;
use skerry_raftstore::outside::ReadGuard;
use skerry_raftstore::store::threads::{RunningStore, StoreHandle};
use skerry_raftstore::store::{Store, StoreParts};
use skerry_raftstore::stored::StoredReplicas;
use skerry_raftstore::time::{Clock, SystemClock, splitmix64};
use slog::Logger;
use tokio::sync::{mpsc, watch};

use super::hand_over::hand_over;
use super::identity::StoreIdentity;
use crate::config::Config;
use crate::error::Result;
use crate::metrics::Reading;
use crate::net::SchedulerClient;
use crate::net::inlet::RaftInlet;
use crate::net::reporter::{ReportTo, Reporter, ReporterSettings};
use crate::net::resolver::Resolver;
use crate::net::transport::RaftTransport;
use crate::storage::{LocalStorage, Permits, ReplicatedStorage, Room, Storage};

/// The storage backend.
pub(super) enum Core {
    Standalone(Arc<LocalStorage>),
    Replicated(Box<Replicas>),
}

/// A running raftstore and the components around it.
pub(super) struct Replicas {
    running: RunningStore,
    storage: Arc<ReplicatedStorage>,
    room: Arc<Room>,
    reporter: Arc<Reporter>,
    inlet: RaftInlet,
    transport: Arc<RaftTransport>,
    /// The log engine closes when dropped.
    _log: Arc<dyn LogEngine>,
}

/// The engines and snapshot directory of a replicated store.
pub(super) struct Engines<'a> {
    pub(super) data: Arc<dyn Engine>,
    pub(super) log: Arc<dyn LogEngine>,
    pub(super) snapshots: &'a Path,
}

impl Core {
    /// Starts a standalone backend.
    pub(super) fn standalone(
        engine: Arc<dyn Engine>,
        identity: &StoreIdentity,
        regions: Vec<metapb::Region>,
        config: &Config,
    ) -> Core {
        let limits = config.storage.local_limits();
        Core::Standalone(LocalStorage::start(engine, identity.store_id, regions, limits))
    }

    /// Starts a store's replicas, which accept raft messages until `stopping` is true. Also returns the receiver of
    /// their heartbeats.
    pub(super) fn replicated(
        engines: Engines<'_>,
        identity: &StoreIdentity,
        scheduler: &Arc<SchedulerClient>,
        config: &Config,
        stopping: watch::Receiver<bool>,
        logger: &Logger,
    ) -> Result<(Core, mpsc::Receiver<RegionHeartbeatRequest>)> {
        let Engines { data, log, snapshots } = engines;
        let &StoreIdentity { cluster_id, store_id, api_version } = identity;
        let limits = config.storage.local_limits();
        let raft = RaftConfig {
            entry_size_max: config.storage.entry_size_max,
            ..config.raftstore.clone()
        };
        let settings = ReporterSettings {
            fixed_cuts: api_version.boundaries(),
            right_derive: raft.right_derive,
            tick: Duration::from_millis(raft.tick_ms),
        };
        let resolver = Arc::new(Resolver::kept(scheduler.clone(), data.clone())?);
        let store = Store::open(StoreParts {
            store_id,
            engine: data,
            log: log.clone(),
            snapshots: snapshots.to_path_buf(),
            clock: Arc::new(SystemClock),
            config: raft,
            // Stores need different seeds, so that they do not campaign at the same time.
            seed: splitmix64(cluster_id ^ SystemClock.wall_ms()).wrapping_add(store_id.get()),
            logger: logger.clone(),
            planted: None,
        })?;
        let own = (store_id, config.server.advertised());
        let room = Room::new(store_id);
        let transport =
            RaftTransport::new(cluster_id, own, resolver.clone(), room.clone(), logger.clone());
        let (reporter, heartbeats) = Reporter::new(scheduler.clone(), settings, logger.clone());
        let running = store.run(transport.clone(), Arc::new(ReportTo(reporter.clone())));
        let handle = running.handle();
        transport.serve(&handle);
        reporter.serve(&handle);
        let permits = Permits::new(limits.pending_commands_max, limits.pending_bytes_max);
        let storage = ReplicatedStorage::new(store_id, handle.clone(), permits, room.clone());
        let (known, logger) = (room.clone(), logger.clone());
        let inlet = RaftInlet::new(cluster_id, store_id, handle, resolver, known, stopping, logger);
        let replicas = Replicas { running, storage, room, reporter, inlet, transport, _log: log };
        Ok((Core::Replicated(Box::new(replicas)), heartbeats))
    }

    pub(super) fn storage(&self) -> Arc<dyn Storage> {
        match self {
            Core::Standalone(storage) => storage.clone(),
            Core::Replicated(replicas) => replicas.storage.clone(),
        }
    }

    /// The replicas' state as stored in the engines.
    pub(super) fn stored(&self) -> Arc<dyn StoredReplicas> {
        match self {
            Core::Standalone(storage) => storage.clone(),
            Core::Replicated(replicas) => replicas.running.handle().stored(),
        }
    }

    /// Disk space of this store, and as reported by the others.
    pub(super) fn room(&self) -> Arc<Room> {
        match self {
            Core::Standalone(storage) => storage.room().clone(),
            Core::Replicated(replicas) => replicas.room.clone(),
        }
    }

    /// Installs the guard that prepares transactional reads served by other replicas.
    pub(super) fn guard_reads(&self, guard: Arc<dyn ReadGuard>) {
        if let Core::Replicated(replicas) = self {
            replicas.running.handle().guard_reads(guard);
        }
    }

    /// `None` for a standalone store.
    pub(super) fn reporter(&self) -> Option<Arc<Reporter>> {
        match self {
            Core::Standalone(_) => None,
            Core::Replicated(replicas) => Some(replicas.reporter.clone()),
        }
    }

    /// The receiver of raft messages; `None` for a standalone store.
    pub(super) fn inlet(&self) -> Option<RaftInlet> {
        match self {
            Core::Standalone(_) => None,
            Core::Replicated(replicas) => Some(replicas.inlet.clone()),
        }
    }

    /// Returns the backend's source for `/metrics`.
    pub(super) fn source(&self) -> Box<dyn Fn() -> Vec<Reading> + Send + Sync> {
        match self {
            Core::Standalone(storage) => {
                let storage = storage.clone();
                Box::new(move || {
                    let counts = storage.counts();
                    vec![
                        Reading::new("skerry_storage_writes_total", WRITES, counts.commands),
                        Reading::new(
                            "skerry_storage_synced_batches_total",
                            BATCHES,
                            counts.engine_writes,
                        ),
                        Reading::new(UNANSWERED_NAME, UNANSWERED, storage.unanswered()),
                    ]
                })
            }
            Core::Replicated(replicas) => {
                let handle = replicas.running.handle();
                let (counters, store) = (handle.counters(), handle.downgrade());
                let (storage, inlet) = (replicas.storage.clone(), replicas.inlet.clone());
                let transport = replicas.transport.clone();
                Box::new(move || {
                    let mut readings = of_log(&counters);
                    readings.extend(store.upgrade().iter().flat_map(of_replicas));
                    readings.push(Reading::new(UNANSWERED_NAME, UNANSWERED, storage.unanswered()));
                    let misdirected = inlet.misdirected();
                    readings.push(Reading::new(
                        "skerry_raft_misdirected_messages_total",
                        MISDIRECTED,
                        misdirected,
                    ));
                    readings.push(Reading::new(
                        "skerry_raft_unsent_messages_total",
                        UNSENT,
                        transport.unsent(),
                    ));
                    readings
                })
            }
        }
    }

    /// Transfers leadership to other stores, unless they are stopping too.
    pub(super) async fn hand_over(&self, logger: &Logger) {
        if let Core::Replicated(replicas) = self
            && !replicas.transport.expects_shutdown()
        {
            hand_over(&replicas.running.handle(), logger).await;
        }
    }

    /// Announces that this store or its peers are shutting down.
    pub(super) fn expect_shutdown(&self) {
        if let Core::Replicated(replicas) = self {
            replicas.transport.expect_shutdown();
        }
    }

    /// Rejects new requests and responds to accepted ones. Blocks until all threads have exited.
    pub(super) fn stop(self) {
        match self {
            Core::Standalone(storage) => storage.stop(),
            Core::Replicated(replicas) => replicas.running.stop(),
        }
    }
}

fn of_replicas(store: &StoreHandle) -> [Reading; 4] {
    let microseconds = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let behind = store.behind().list();
    let bytes = behind.iter().map(|(_, _, lag)| lag.bytes).sum();
    [
        Reading::new("skerry_raft_log_sync_microseconds", SYNC, microseconds(store.sync_time())),
        Reading::new("skerry_disk_silent_microseconds", SILENT, microseconds(store.disk_silence())),
        Reading::new("skerry_raft_replicas_behind", BEHIND, behind.len() as u64),
        Reading::new("skerry_raft_behind_bytes", BEHIND_BYTES, bytes),
    ]
}

const BEHIND: &str = "Followers that lag far behind leaders on this store.";
const BEHIND_BYTES: &str = "Estimated bytes by which followers lag.";

const SYNC: &str = "How long a sync of the raft log takes, on average of the last ones.";
const SILENT: &str = "For how long the disk has finished nothing of what it was given.";

fn of_log(counters: &Counters) -> Vec<Reading> {
    let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    vec![
        Reading::new("skerry_raft_log_bytes_total", LOG_BYTES, read(&counters.log_bytes)),
        Reading::new("skerry_raft_log_writes_total", LOG_WRITES, read(&counters.log_writes)),
        Reading::new("skerry_raft_log_syncs_total", LOG_SYNCS, read(&counters.log_syncs)),
        Reading::new(
            "skerry_raft_refused_messages_total",
            REFUSED,
            read(&counters.messages_refused),
        ),
        Reading::new("skerry_region_scans_total", SCANS, read(&counters.region_scans)),
        Reading::new("skerry_region_samples_total", SAMPLES, read(&counters.region_samples)),
        Reading::new(
            "skerry_raft_dropped_messages_total",
            DROPPED,
            read(&counters.messages_dropped),
        ),
        Reading::new("skerry_raft_sleeping_replicas", ASLEEP, read(&counters.replicas_asleep)),
        Reading::new("skerry_raft_cached_bytes", CACHED, read(&counters.cached_bytes)),
        Reading::new("skerry_raft_leaders_fled_total", FLED, read(&counters.fled)),
        Reading::new(
            "skerry_raft_failed_transfers_total",
            FAILED_TRANSFERS,
            read(&counters.transfers_failed),
        ),
        Reading::new(
            "skerry_raft_unlike_election_times_total",
            UNLIKE,
            read(&counters.unlike_neighbours),
        ),
    ]
}

const WRITES: &str = "Write requests that were made durable.";
const BATCHES: &str = "Batches they were merged into, each with one sync of the disk.";
const UNANSWERED_NAME: &str = "skerry_storage_unanswered_total";
const UNANSWERED: &str = "Requests that were dropped without an answer. Not 0 is a bug.";
const MISDIRECTED: &str = "Raft messages that were for another store.";
const UNSENT: &str = "Outgoing raft messages dropped because a queue was full or a store unreachable; raft resends \
    them.";
const REFUSED: &str = "Raft messages that were malformed, asked for a vote right after a start, or found the disk too far behind.";
const SCANS: &str = "Regions that were read whole to see where they should be cut.";
const SAMPLES: &str = "Regions of which samples were read for that, because they are large.";
const DROPPED: &str = "Raft messages that found no room here; their senders repeat them.";
const ASLEEP: &str = "Replicas that hibernate, because nothing happens in their regions.";
const CACHED: &str = "Log entries in memory, of all replicas.";
const FLED: &str = "Leaderships that were handed over because the disk here hung or was slow.";
const FAILED_TRANSFERS: &str = "Leader transfers that did not complete; reads on those leaders are slower until \
    their next transfer.";
const UNLIKE: &str = "How often another store was found to use a different election timeout. Any value but 0 is a \
    configuration error.";
const LOG_BYTES: &str = "Bytes that were written to the raft log.";
const LOG_WRITES: &str = "Batches that were written to the raft log.";
const LOG_SYNCS: &str = "Batches that were synced.";
