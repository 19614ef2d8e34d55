//! The scheduler as a service: gRPC (`pdpb.PD`, `keyspacepb.Keyspace`, `gcpb.Gc`, [`health`], `etcd_compat.rs`) and
//! HTTP/1.1 with JSON on one port, over the pure [`crate::cluster`] and [`crate::tso`].
//!
//! # How
//!
//! 1. [`Scheduler::open`] reads the rows, restores cluster and oracle, and chooses a cluster id if the
//!    engine is new.
//! 2. [`Scheduler::serve`] takes a bound listener. Connections that speak HTTP/2 with gRPC reach the
//!    services; HTTP/1.1 reaches [`crate::api`]; anything else gets 400 and is closed, and an unknown
//!    gRPC method gets UNIMPLEMENTED. Requests that a browser sends for a foreign site get 403 (`guard.rs`).
//! 3. Queries and heartbeats hold the cluster's mutex for microseconds; large scans take it once per chunk
//!    (`parts.rs`). A decision also waits for the write permit, and is written before it is answered
//!    (`leader_state.rs`).
//! 4. Timestamps have a mutex of their own; one task keeps their window ahead (`timestamps.rs`).
//! 5. A second task writes changed regions once a second.
//! 6. A third ticks the cluster ten times a second; the resulting instructions go out on the heartbeat streams.
//! 7. On shutdown, streams end with UNAVAILABLE and open calls are answered. Any still open after a grace period are
//!    dropped.
//!
//! A member of a group uses the same two parts directly: one [`Gateway`], and a [`LeaderState`] for each term that it
//! leads.
//!
//! **Invariants.**
//!
//! 1. No mutex is held across an await, which clippy denies, and no disk is touched under one.
//!    Checked by `nothing_is_told_or_seen_before_a_loss_of_power_would_leave_it`.
//! 2. A failed write ends the process, or in a group the [`LeaderState`], before any client sees its result.
//!    Checked by `member_seeds_hold`.
//! 3. Every `pdpb` response has a header with the cluster id, including errors and stream messages.
//!    Checked by `every_answer_has_a_header_with_the_cluster_id_also_a_refusal`.
//!
//! What it does not do: the methods that `proto/proto/pdpb/service.proto` lists
//! beyond those in `placement.rs`.

mod etcd_compat;
pub(crate) mod gateway;
mod gc;
mod guard;
pub mod health;
mod keyspaces;
pub(crate) mod members;
pub(crate) mod moves;
mod parts;
mod placement;
mod relay;
mod reply;
mod startup;
mod streams;
#[cfg(test)]
mod tests;

use std::future::{Future, pending};
use std::sync::Arc;

use skerry_base::time::{Clock, entropy};
use skerry_proto::etcdserverpb::cluster_server::ClusterServer;
use skerry_proto::etcdserverpb::kv_server::KvServer;
use skerry_proto::gcpb::gc_server::GcServer;
use skerry_proto::keyspacepb::keyspace_server::KeyspaceServer;
use skerry_proto::meta_storagepb::meta_storage_server::MetaStorageServer;
use skerry_proto::pdpb::pd_server::PdServer;
use skerry_proto::types::{ClusterId, Ts};
use skerry_raftstore::engine::{Durability, Engine};
use skerry_security::Security;
use slog::{Logger, info, warn};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_stream::Stream;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic::transport::server::Connected;

pub use self::gateway::Gateway;
pub use self::guard::refusing_foreign_sites;
pub(crate) use self::reply::COMPATIBLE_VERSION;
use crate::config::SchedulerConfig;
use crate::config::names::Pair;
use crate::leader_state::Home;
pub use crate::leader_state::LeaderState;
use crate::members::clock::MajorityClock;
use crate::persist::{self, Change, Storage};
use crate::{Error, Result, api};

/// A single scheduler that has read its state and is ready to serve.
#[derive(Clone)]
pub struct Scheduler {
    pub leader_state: Arc<LeaderState>,
}

impl Scheduler {
    /// Restores the state from `engine`, which belongs to this scheduler alone. Blocks on the disk; needs no
    /// async runtime.
    pub fn open(
        config: SchedulerConfig,
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        logger: Logger,
    ) -> Result<Scheduler> {
        config.validate()?;
        let storage = Storage::new(engine);
        let mut rows = storage.load()?;
        let id = match persist::cluster_id(&rows) {
            Some(id) => id,
            None => {
                let id = new_cluster_id();
                storage.write(&[Change::ClusterId(id)], Durability::Synced)?;
                rows.push(Change::ClusterId(id));
                info!(logger, "new cluster"; "cluster_id" => id.get());
                id
            }
        };
        let leader_state = LeaderState::new(config, id, rows, Home::Single(storage), clock, logger);
        Ok(Scheduler { leader_state: Arc::new(leader_state) })
    }

    /// Like [`Scheduler::open`], for a scheduler whose clock the stores may outvote.
    pub fn open_with_votes(
        config: SchedulerConfig,
        engine: Arc<dyn Engine>,
        clock: Arc<MajorityClock>,
        logger: Logger,
    ) -> Result<Scheduler> {
        let mut scheduler = Scheduler::open(config, engine, clock.clone(), logger)?;
        Arc::get_mut(&mut scheduler.leader_state).expect("it is new").majority_clock = Some(clock);
        Ok(scheduler)
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.leader_state.id
    }

    /// Returns a new timestamp to a caller in this process. Never returns once the scheduler has stopped.
    pub async fn timestamp(&self) -> Ts {
        match self.leader_state.timestamps(&[1]).await {
            Ok(granted) => granted[0],
            Err(_stopped) => pending().await,
        }
    }

    /// Requests a round of garbage collection if there has never been one. Later rounds are timed from the last one,
    /// but the first from the start of the process, which may never live that long.
    pub fn start_collecting(&self) -> Result<()> {
        let mut cluster = self.leader_state.cluster();
        if cluster.marks()?.txn() == 0 && self.leader_state.config.gc_life_time_ms > 0 {
            cluster.want_collection()?;
        }
        Ok(())
    }

    /// Serves `listener`, without TLS, until `shutdown` is ready. Returns when the last client is answered, or a grace
    /// period later.
    pub async fn serve(
        self,
        listener: TcpListener,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<()> {
        let address = advertised(&self.leader_state.config, &listener)?;
        let incoming = Security::default().accept(listener);
        self.serve_connections(incoming, address, shutdown).await
    }

    /// Like [`Scheduler::serve`], for connections of any kind. Clients are told to use `address`.
    pub async fn serve_connections<C>(
        self,
        incoming: impl Stream<Item = std::io::Result<C>>,
        address: String,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<()>
    where
        C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    {
        let gateway = Gateway::new(self.leader_state.config.clone(), address, Security::default());
        self.serve_through(gateway, incoming, shutdown).await
    }

    async fn serve_through<C>(
        self,
        gateway: Arc<Gateway>,
        incoming: impl Stream<Item = std::io::Result<C>>,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<()>
    where
        C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    {
        let (served, has_served) = oneshot::channel::<()>();
        let serving = async {
            let _served = served;
            gateway.serve(incoming, Routes::default(), shutdown).await
        };
        tokio::join!(
            gateway.lead(&self.leader_state, async { has_served.await.unwrap_or_default() }),
            serving
        )
        .1
    }
}

/// Logs each overridden setting, as a warning if the configuration file sets it explicitly.
fn log_overridden(leader_state: &LeaderState) {
    let (cluster, logger) = (leader_state.cluster(), &leader_state.logger);
    if let Some(reason) = cluster.schedule().contradiction() {
        warn!(logger, "settings from `skerry ctl config set` conflict with the configuration file; using only the \
            file"; "reason" => reason);
    }
    for setting in api::overridden(&cluster, &leader_state.config) {
        let name = &setting.name;
        let in_file = Pair::of_live(name).map_or(&name[..], |pair| pair.file);
        let (value, file) = (setting.value.to_string(), setting.file.to_string());
        let back = format!("skerry ctl config unset {name}");
        if leader_state.config.given.contains(in_file) {
            warn!(logger, "a setting that was changed while the cluster ran wins over the configuration file";
                "setting" => name, "value" => value, "file" => file, "to_take_the_file" => back);
        } else {
            info!(logger, "a setting that was changed while the cluster ran wins over the default";
                "setting" => name, "value" => value, "default" => file, "to_take_the_default" => back);
        }
    }
}

/// The services and the JSON interface, by path.
fn routes(leader_state: &Arc<LeaderState>, address: &str, security: &Security) -> Routes {
    let size = leader_state.config.request_size_max.length();
    let placement = placement::Placement::new(Arc::clone(leader_state), address.to_string());
    let placement = PdServer::new(placement)
        .max_decoding_message_size(size)
        .accept_compressed(CompressionEncoding::Gzip);
    let keyspaces = KeyspaceServer::new(keyspaces::Keyspaces::new(Arc::clone(leader_state)))
        .max_decoding_message_size(size)
        .accept_compressed(CompressionEncoding::Gzip);
    let etcd_compat = etcd_compat::EtcdCompat::new(Arc::clone(leader_state), address.to_string());
    let api = api::router(Arc::clone(leader_state), address, security.dialer());
    let rounds = GcServer::new(gc::GcService::new(Arc::clone(leader_state), &security.scopes()))
        .max_decoding_message_size(size);
    Routes::from(api)
        .add_service(placement)
        .add_service(keyspaces)
        .add_service(rounds)
        .add_service(ClusterServer::new(etcd_compat.clone()))
        .add_service(KvServer::new(etcd_compat.clone()))
        .add_service(MetaStorageServer::new(etcd_compat))
        .prepare()
}

/// `host:port` under which clients reach this scheduler.
fn advertised(config: &SchedulerConfig, listener: &TcpListener) -> Result<String> {
    if !config.advertise_addr.is_empty() {
        return Ok(config.advertise_addr.clone());
    }
    let address = listener.local_addr().map_err(|error| Error::Serve(error.to_string()))?;
    if address.ip().is_unspecified() {
        let reason = format!("clients cannot connect to {address}; set scheduler.advertise-addr");
        return Err(Error::Config(reason));
    }
    Ok(address.to_string())
}

/// Never 0, which means *none*, and positive even for clients that read it as signed.
fn new_cluster_id() -> ClusterId {
    ClusterId::new((entropy() >> 1).max(1))
}
