//! Opens a store's data directory and engines. This needs no other server, so the stores of a process are opened in
//! parallel (see [`super::multi_store`]).

use std::path::Path;
use std::sync::Arc;

use skerry_base::time::{cores, run_in_parallel};
use skerry_raftstore::corruption::Alarm;
use skerry_raftstore::engine::directory::{DataDirectory, DirectoryPurpose};
use skerry_raftstore::engine::log::LogEngine;
use skerry_raftstore::engine::rocks::{RawExpiry, RocksEngine};
use skerry_storage::raw::value::expiry_of;
use slog::{Logger, info, warn};

use super::report::ReportSources;
use super::{Connectivity, ENGINE_CLOSE_TIMEOUT, limits};
use crate::config::Config;
use crate::error::Result;

/// A store's open data directory and engines.
pub struct StoreEngines {
    /// Is called before corruption in a replica of this store ends the process.
    pub(super) corruption_recorder: Option<Alarm>,
    pub(super) engine: Arc<RocksEngine>,
    pub(super) log: Arc<dyn LogEngine>,
    pub(super) sources: ReportSources,
    /// Dropped last: the directory lock must outlive all writers.
    pub(super) directory: DataDirectory,
}

impl StoreEngines {
    /// Opens or creates the store at `path`. Any error aborts startup. Blocks on the disk.
    pub fn open(
        config: &Config,
        connectivity: &Connectivity,
        path: &Path,
        logger: &Logger,
    ) -> Result<StoreEngines> {
        let purpose = DirectoryPurpose::replicated_store(&config.raft_engine);
        let directory = DataDirectory::open(path, purpose)?;
        let log_engine = directory.manifest().log;
        if log_engine != purpose.log {
            warn!(logger, "raft-engine.enable applies only to a new store; this one keeps its log engine";
                "engine" => ?log_engine);
        }
        let sources = ReportSources::new(connectivity, directory.path());

        // The clock reads 0 until the scheduler has sent the time, so no compaction expires a key before then.
        let expiry = RawExpiry { clock: sources.clock.clone(), expiry_seconds: expiry_of };
        let open_log = || directory.open_log(&config.raft_engine, &config.rocksdb);
        // Open both in parallel, because both are slow: a new engine syncs many files, and an old one replays its logs.
        let (log, engine) = run_in_parallel("open-log", open_log, || {
            open_engine(config, &directory, expiry, logger)
        });

        let engine = match connectivity {
            // Exiting lets the other replicas take over.
            Connectivity::Network(_) => engine?.with_exit_on_corruption(),
            Connectivity::InProcess(_) => engine?,
        };
        Ok(StoreEngines {
            corruption_recorder: None,
            engine: Arc::new(engine),
            log: log?,
            sources,
            directory,
        })
    }

    /// Closes a store that was never started. Blocks on the disk.
    pub(super) fn close(self) -> Result<()> {
        Ok(self.engine.close(ENGINE_CLOSE_TIMEOUT)?)
    }
}

/// Opens the data engine within the process's open file limit, and logs its resource limits.
fn open_engine(
    config: &Config,
    directory: &DataDirectory,
    expiry: RawExpiry,
    logger: &Logger,
) -> Result<RocksEngine> {
    let process_limit = limits::raise_open_files_limit();
    let mut rocks = config.rocksdb.clone();
    rocks.open_files_max = limits::engine_open_files_max(process_limit, rocks.open_files_max);
    info!(logger, "open files"; "allowed" => process_limit, "engine_max" => rocks.open_files_max);

    info!(logger, "sizes"; "memory_usage_limit" => %config.storage.memory_usage_limit, "cores" => cores(),
        "block_cache" => %rocks.block_cache_size, "write_buffers" => %rocks.write_buffers_total_size,
        "requests_in_flight" => %config.server.requests_in_flight_size_max,
        "read_threads" => config.storage.read_threads, "raft_workers" => config.raftstore.workers,
        "background_jobs" => rocks.background_jobs_max);
    Ok(RocksEngine::open(&directory.data_path(), &rocks, Some(expiry))?)
}
