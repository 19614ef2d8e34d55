//! The scheduler of an embedded database, which other schedulers cannot join.

use std::convert::Infallible;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use skerry_base::time::{Clock, MonotonicTime, SystemClock};
use skerry_net::Connection;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::Engine;
use skerry_raftstore::engine::directory::{DataDirectory, DirectoryIdentity};
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_scheduler::api::format_rfc3339;
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::leader_state::LeaderState;
use skerry_scheduler::members::identity;
use skerry_scheduler::server::Scheduler;
use skerry_server::node::{ENGINE_CLOSE_TIMEOUT, member};
use skerry_server::{Error, Result};
use skerry_storage::txn::TimestampSource;
use slog::{Logger, warn};
use tokio::io::{DuplexStream, duplex};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

/// The buffer size of an in-process connection.
const PIPE_BYTES: usize = 64 << 10;
/// How often the current time is saved, so that the next start can detect a clock that has gone back.
const SAVE_TIME_INTERVAL: Duration = Duration::from_secs(60);

/// The source of a scheduler's connections.
pub(super) enum SchedulerListener {
    Tcp(TcpListener),
    /// Receives the server's end of each in-memory connection.
    InProcess(mpsc::Receiver<DuplexStream>),
}

/// Returns a listener that needs no socket, and a channel that connects to it.
pub(super) fn in_process_listener() -> (SchedulerListener, Channel) {
    let (sender, receiver) = mpsc::channel(1);
    let connector = tower::service_fn(move |_| {
        let sender = sender.clone();
        let (client, server) = duplex(PIPE_BYTES);
        async move { sender.send(server).await.map(|()| TokioIo::new(client)) }
    });

    let channel = Endpoint::from_static("http://scheduler").connect_with_connector_lazy(connector);
    (SchedulerListener::InProcess(receiver), channel)
}

/// Takes timestamps directly from the scheduler in this process, without an RPC.
pub(super) struct LocalTimestamps(pub(super) Scheduler);

impl TimestampSource for LocalTimestamps {
    fn fetch_ts(&self) -> BoxFuture<'_, Ts> {
        Box::pin(self.0.timestamp())
    }

    fn monotonic(&self) -> MonotonicTime {
        SystemClock.monotonic()
    }
}

/// A scheduler with its data, ready to serve.
pub(super) struct EmbeddedScheduler {
    pub(super) scheduler: Scheduler,
    engine: Arc<RocksEngine>,
    /// Holds the directory's lock. It is dropped last, because the lock must outlive the engine.
    _directory: DataDirectory,
}

impl EmbeddedScheduler {
    /// Opens or creates the data in `directory`.
    pub(super) fn open(
        config: &SchedulerConfig,
        directory: &Path,
        clock: Arc<dyn Clock>,
        logger: Logger,
    ) -> Result<EmbeddedScheduler> {
        let (directory, engine) = member::open_data(directory)?;
        if identity::read(&*engine)?.is_some() {
            let path = directory.path().display();
            return Err(Error::Startup(format!(
                "{path} belongs to one of several schedulers; run them, and use Db::connect"
            )));
        }

        let shared_engine = Arc::clone(&engine) as Arc<dyn Engine>;
        let scheduler = Scheduler::open(config.clone(), shared_engine, clock, logger)?;
        let cluster_id = Some(scheduler.cluster_id().get());
        directory
            .ensure_identity(DirectoryIdentity { cluster_id, ..DirectoryIdentity::default() })?;
        Ok(EmbeddedScheduler { scheduler, engine, _directory: directory })
    }

    /// Refuses a clock that is behind the saved time. Unlike a cluster, the database has no other clock to go by.
    pub(super) fn check_clock(&self) -> Result<()> {
        let leader_state = &self.scheduler.leader_state;
        let Some(saved_ms) = leader_state.saved_time_ahead_of_clock() else { return Ok(()) };

        Err(Error::Startup(format!(
            "the clock shows {}, but this database was already open at {}, so keys written with a TTL would expire \
             early. Set the clock. If it is right, or if you use no TTL, open the database with `trustClock: true` \
             (`Settings::trust_clock`)",
            format_rfc3339(leader_state.now().wall_ms),
            format_rfc3339(saved_ms)
        )))
    }

    /// Serves until `stop` is ready, then closes the engine.
    pub(super) async fn serve(
        self,
        listener: SchedulerListener,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<()> {
        match listener {
            SchedulerListener::Tcp(listener) => self.scheduler.serve(listener, stop).await?,
            SchedulerListener::InProcess(pipes) => {
                let incoming = ReceiverStream::new(pipes).map(Connection::in_process).map(Ok);
                self.scheduler.serve_connections(incoming, String::new(), stop).await;
            }
        }
        Ok(self.engine.close(ENGINE_CLOSE_TIMEOUT)?)
    }
}

/// Keeps the saved time up to date for [`EmbeddedScheduler::check_clock`], for as long as it is polled.
pub(super) async fn keep_saving_time(
    leader_state: &Weak<LeaderState>,
    logger: &Logger,
) -> Infallible {
    loop {
        tokio::time::sleep(SAVE_TIME_INTERVAL).await;
        if let Some(leader_state) = leader_state.upgrade()
            && let Err(error) = leader_state.save_trusted_time().await
        {
            warn!(logger, "failed to save the current time: {}", error);
        }
    }
}
