//! A scheduler's port, and the library's scheduler, which others cannot join. The program runs [`super::member`].

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use skerry_base::time::{Clock, SystemClock};
use skerry_proto::types::Ts;
use skerry_raftstore::engine::Engine;
use skerry_raftstore::engine::directory::{DataDirectory, Identity};
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::members::identity;
use skerry_scheduler::server::Scheduler;
use slog::Logger;
use tokio::io::{DuplexStream, duplex};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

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
pub async fn bind(config: &mut SchedulerConfig, flag: &str) -> Result<TcpListener> {
    let bound = server::listen(&mut config.addr, flag).await?;
    server::settle_port(&mut config.advertise_addr, &bound)?;
    Ok(bound)
}

/// A scheduler with its data, ready to serve.
pub struct Opened {
    pub(crate) scheduler: Scheduler,
    engine: Arc<RocksEngine>,
    /// Released last: the lock must outlive the engine.
    _directory: DataDirectory,
}

impl Opened {
    /// Opens or creates the data in `directory`.
    pub fn open(
        config: &SchedulerConfig,
        directory: &Path,
        clock: Arc<dyn Clock>,
        logger: Logger,
    ) -> Result<Opened> {
        let (directory, engine) = super::member::open_data(directory)?;
        if identity::read(&*engine)?.is_some() {
            let path = directory.path().display();
            return Err(Error::Startup(format!(
                "{path} belongs to one of several schedulers; run them, and use Db::connect"
            )));
        }
        let shared = Arc::clone(&engine) as Arc<dyn Engine>;
        let scheduler = Scheduler::open(config.clone(), shared, clock, logger)?;
        let cluster_id = Some(scheduler.cluster_id().get());
        directory.ensure_identity(Identity { cluster_id, ..Identity::default() })?;
        Ok(Opened { scheduler, engine, _directory: directory })
    }

    /// Serves until `stop` is ready, then closes the engine.
    pub async fn serve(self, port: Port, stop: impl Future<Output = ()> + Send) -> Result<()> {
        let served = match port {
            Port::Tcp(listener) => self.scheduler.serve(listener, stop).await,
            Port::InProcess(pipes) => {
                self.scheduler
                    .serve_connections(ReceiverStream::new(pipes).map(Ok), String::new(), stop)
                    .await
            }
        };
        served?;
        Ok(self.engine.close(super::VIEWS_TIMEOUT)?)
    }
}
