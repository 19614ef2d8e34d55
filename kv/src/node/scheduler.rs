//! Runs a scheduler in this process, for `skerry scheduler`, playgrounds and the library.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use skerry_proto::types::Ts;
use skerry_raftstore::config::RocksConfig;
use skerry_raftstore::engine::Engine;
use skerry_raftstore::engine::directory::{DataDirectory, Identity, Purpose};
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::time::{Clock, SystemClock};
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::persist::Storage;
use skerry_scheduler::recover::{self, Witness};
use skerry_scheduler::server::Scheduler;
use slog::Logger;
use tokio::io::{DuplexStream, duplex};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

use super::disk::{DiskMonitor, Limits};
use crate::config::StorageConfig;
use crate::error::{Error, Result};
use crate::server;
use crate::txn::Timestamps;

/// The buffer of an in-process connection.
const PIPE_BYTES: usize = 64 << 10;

/// The source of a scheduler's connections.
pub enum Port {
    Tcp(TcpListener),
    InProcess(mpsc::Receiver<DuplexStream>),
}

/// Returns a port without a socket, and a channel to it.
pub(crate) fn in_process_port() -> (Port, Channel) {
    let (connect, accept) = mpsc::channel(1);
    let connector = tower::service_fn(move |_| {
        let (connect, (client, server)) = (connect.clone(), duplex(PIPE_BYTES));
        async move { connect.send(server).await.map(|()| TokioIo::new(client)) }
    });
    (
        Port::InProcess(accept),
        Endpoint::from_static("http://scheduler").connect_with_connector_lazy(connector),
    )
}

impl Timestamps for Scheduler {
    fn newest(&self) -> BoxFuture<'_, Ts> {
        Box::pin(self.timestamp())
    }

    fn passed(&self) -> Duration {
        SystemClock.monotonic()
    }
}

/// Binds a scheduler's port, and replaces port 0 in `config` with the assigned port. `flag` is the address flag to name
/// in errors.
pub async fn bind(config: &mut SchedulerConfig, flag: &str) -> Result<Port> {
    let bound = server::listen(&mut config.addr, flag).await?;
    server::settle_port(&mut config.advertise_addr, &bound)?;
    Ok(Port::Tcp(bound))
}

/// A scheduler with its data, ready to serve.
pub struct Opened {
    pub(crate) scheduler: Scheduler,
    engine: Arc<RocksEngine>,
    /// `None` if another component monitors the disk.
    disk_monitor: Option<DiskMonitor>,
    logger: Logger,
    /// Released last: the lock must outlive the engine.
    directory: DataDirectory,
}

impl Opened {
    /// Opens or creates the data in `directory`.
    pub fn open(config: &SchedulerConfig, directory: &Path, logger: Logger) -> Result<Opened> {
        Opened::with_clock(config, directory, Arc::new(SystemClock), logger)
    }

    pub(crate) fn with_clock(
        config: &SchedulerConfig,
        directory: &Path,
        clock: Arc<dyn Clock>,
        logger: Logger,
    ) -> Result<Opened> {
        let (directory, engine) = data_in(directory)?;
        let shared = Arc::clone(&engine) as Arc<dyn Engine>;
        let scheduler =
            Scheduler::open(config.clone(), shared, clock, logger.clone()).map_err(convert)?;
        let cluster_id = Some(scheduler.cluster_id().get());
        directory.ensure_identity(Identity { cluster_id, ..Identity::default() })?;
        Ok(Opened { scheduler, engine, disk_monitor: None, logger, directory })
    }

    /// Enables the configured disk reserve, for a scheduler in its own process.
    pub fn keeping_reserve(self, config: &StorageConfig) -> Opened {
        let (limits, logger) = (Limits::of_scheduler(config), self.logger.clone());
        let disk_monitor = Some(DiskMonitor::new(self.directory.path(), limits, logger));
        Opened { disk_monitor, ..self }
    }

    /// Serves until `stop` is ready, then closes the engine.
    pub async fn serve(self, port: Port, stop: impl Future<Output = ()> + Send) -> Result<()> {
        let keeping = self.disk_monitor.map(|monitor| tokio::spawn(monitor.run_scheduler()));
        let served = match port {
            Port::Tcp(listener) => self.scheduler.serve(listener, stop).await,
            Port::InProcess(pipes) => {
                self.scheduler
                    .serve_connections(ReceiverStream::new(pipes).map(Ok), String::new(), stop)
                    .await
            }
        };
        keeping.iter().for_each(JoinHandle::abort);
        served.map_err(convert)?;
        Ok(self.engine.close(super::VIEWS_TIMEOUT)?)
    }
}

fn data_in(directory: &Path) -> Result<(DataDirectory, Arc<RocksEngine>)> {
    let directory = DataDirectory::open(directory, Purpose::SCHEDULER)?;
    let path = directory.data_path();
    let engine = Arc::new(RocksEngine::open(&path, &RocksConfig::small(), None)?);
    Ok((directory, engine))
}

/// Rebuilds a lost scheduler's data from the stores' reports. `directory` must be empty.
pub fn recover(
    witnesses: &[Witness],
    lost: &BTreeSet<u64>,
    config: &SchedulerConfig,
    directory: &Path,
) -> Result<()> {
    let rows = recover::rows(witnesses, lost, config.replicas_max, SystemClock.wall_ms());
    let rows = rows.map_err(convert)?;
    let (_directory, engine) = data_in(directory)?;
    recover::write(&Storage::new(engine.clone()), &rows).map_err(convert)?;
    Ok(engine.close(super::VIEWS_TIMEOUT)?)
}

/// Scheduler errors are full sentences and become startup errors. Engine errors keep their type.
pub(crate) fn convert(error: skerry_scheduler::Error) -> Error {
    match error {
        skerry_scheduler::Error::Engine(error) => Error::Store(error),
        other => Error::Startup(other.to_string()),
    }
}
