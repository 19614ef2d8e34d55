//! The scheduler as a service: gRPC (`pdpb.PD`, `keyspacepb.Keyspace`, `gcpb.Gc`, [`health`], `etcd_compat.rs`) and
//! HTTP/1.1 with JSON on one port, over the pure [`crate::cluster`] and [`crate::tso`].
//!
//! # How
//!
//! 1. [`Scheduler::open`] reads the [durable state](crate::persist), restores cluster and oracle, and chooses a cluster
//!    id if the engine is new. Many regions are loaded later, in the background (`leader_state/loading.rs`).
//! 2. [`Scheduler::serve`] takes a bound listener. Connections that speak HTTP/2 with gRPC reach the
//!    services; HTTP/1.1 reaches [`crate::api`]; anything else gets 400 and is closed, and an unknown
//!    gRPC method gets UNIMPLEMENTED. Requests that a browser sends for a foreign site get 403 (`cross_site.rs`).
//! 3. Lookups read a route table with its own lock (`leader_state/regions.rs`). Other requests need the cluster's
//!    mutex, and run on a thread of their own (`scheduling_thread.rs`). A decision also waits for the write permit, and
//!    is written before its response is sent ([`LeaderState`]).
//! 4. Timestamps have a mutex of their own; one task keeps their window ahead (`leader_state/timestamps.rs`).
//! 5. A second task writes changed regions once a second.
//! 6. A third ticks the cluster ten times a second; the resulting instructions go out on the heartbeat streams.
//! 7. On shutdown, streams end with UNAVAILABLE and open calls complete. Any still open after a grace period are
//!    dropped.
//!
//! A member of a group uses the same two parts directly: one [`Gateway`], and a [`LeaderState`] for each term that it
//! leads.
//!
//! **Invariants.**
//!
//! 1. No mutex is held across an await, which clippy denies, and no disk is touched under one.
//!    Checked by `no_decision_is_visible_before_it_is_durable`.
//! 2. A failed write ends the process, or in a group the [`LeaderState`], before any client sees its result.
//!    Checked by `member_seeds_hold`.
//! 3. Every `pdpb` response has a header with the cluster id, including errors and stream messages.
//!    Checked by `every_response_has_a_header_with_the_cluster_id_even_a_refusal`.
//!
//! Only some methods of `proto/proto/pdpb/service.proto` are implemented: see `pd_service.rs` and `relay.rs`.

mod cross_site;
mod etcd_compat;
mod etcd_tenants;
mod gateway;
mod gc;
pub mod health;
mod keyspaces;
mod leader;
mod pd_service;
mod relay;
mod reply;
mod scheduling_thread;
mod streams;
#[cfg(test)]
mod tests;

use std::future::{Future, pending};
use std::sync::Arc;

use skerry_base::time::{Clock, entropy};
use skerry_net::{Connection, Security};
use skerry_proto::types::{ClusterId, Ts};
use skerry_raftstore::engine::{Durability, Engine};
use slog::{Logger, info};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_stream::Stream;
use tonic::service::Routes;

pub use self::cross_site::with_cross_site_guard;
pub use self::gateway::{Gateway, ProbeLocation};
pub use self::scheduling_thread::scheduling_stall;
use crate::config::SchedulerConfig;
use crate::leader_state::loading::SavedRegions;
use crate::leader_state::{LeaderState, StorageBackend};
use crate::members::clock::MajorityClock;
use crate::persist::{self, Change, Layout, Storage};
use crate::{Error, Result};

/// A single scheduler that has read its state and is ready to serve.
#[derive(Clone)]
pub struct Scheduler {
    pub leader_state: Arc<LeaderState>,
    /// Lets `backup every` test a location. Without it, no backups can be scheduled.
    pub probe_location: Option<ProbeLocation>,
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
        let view = engine.view();
        let mut rows = Layout::Single.load_without_regions(&*view)?;
        let storage = Storage::new(engine);

        let cluster_id = match persist::cluster_id(&rows) {
            Some(cluster_id) => cluster_id,
            None => {
                let cluster_id = new_cluster_id();
                storage.write(&[Change::ClusterId(cluster_id)], Durability::Synced)?;
                rows.push(Change::ClusterId(cluster_id));
                info!(logger, "new cluster"; "cluster_id" => cluster_id.get());
                cluster_id
            }
        };

        let leader_state = LeaderState::new(
            config,
            cluster_id,
            rows,
            StorageBackend::Single(storage),
            clock,
            logger,
        );
        leader_state.begin_loading(SavedRegions { layout: Layout::Single, view })?;
        Ok(Scheduler { leader_state: Arc::new(leader_state), probe_location: None })
    }

    /// Like [`Scheduler::open`], for a scheduler whose clock the stores may outvote.
    pub fn open_with_majority_clock(
        config: SchedulerConfig,
        engine: Arc<dyn Engine>,
        clock: Arc<MajorityClock>,
        logger: Logger,
    ) -> Result<Scheduler> {
        let mut scheduler = Scheduler::open(config, engine, clock.clone(), logger)?;
        clock.on_become_leader(scheduler.leader_state.cluster().saved_time_ms());
        let leader_state =
            Arc::get_mut(&mut scheduler.leader_state).expect("the leader state is not shared yet");
        leader_state.majority_clock = Some(clock);
        Ok(scheduler)
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.leader_state.cluster_id
    }

    /// Returns a new timestamp to a caller in this process. Never returns once the scheduler has stopped.
    pub async fn timestamp(&self) -> Ts {
        match self.leader_state.allocate_timestamps(&[1]).await {
            Ok(timestamps) => timestamps[0],
            Err(_stopped) => pending().await,
        }
    }

    /// Requests a round of garbage collection if there has never been one. Later rounds are timed from the last one,
    /// but the first from the start of the process, which may never live that long.
    pub fn request_initial_gc(&self) -> Result<()> {
        let mut cluster = self.leader_state.cluster();
        if cluster.safe_points()?.txn() == 0 && self.leader_state.config.gc_life_time_ms > 0 {
            cluster.request_gc()?;
        }
        Ok(())
    }

    /// Serves `listener`, without TLS, until `shutdown` resolves. Then returns once the last response is sent, or after
    /// a grace period.
    pub async fn serve(
        self,
        listener: TcpListener,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<()> {
        let address = advertised_address(&self.leader_state.config, &listener)?;
        let incoming = Security::default().accept(listener);
        self.serve_connections(incoming, address, shutdown).await;
        Ok(())
    }

    /// Like [`Scheduler::serve`], for connections of any kind. `address` is advertised to clients.
    pub async fn serve_connections(
        self,
        incoming: impl Stream<Item = std::io::Result<Connection>>,
        address: String,
        shutdown: impl Future<Output = ()> + Send,
    ) {
        let gateway = Gateway::new(self.leader_state.config.clone(), address, Security::default());
        if let Some(probe_location) = self.probe_location {
            gateway.set_probe_location(probe_location);
        }
        self.serve_through(gateway, incoming, shutdown).await;
    }

    /// Runs the leader state until `gateway` has stopped, so that open calls can complete during shutdown.
    async fn serve_through(
        self,
        gateway: Arc<Gateway>,
        incoming: impl Stream<Item = std::io::Result<Connection>>,
        shutdown: impl Future<Output = ()> + Send,
    ) {
        let (stopped_sender, stopped_receiver) = oneshot::channel::<()>();
        let serving = async {
            // Dropping the sender at the end of this block wakes the receiver.
            let _stopped_sender = stopped_sender;
            gateway.serve(incoming, Routes::default(), shutdown).await;
        };
        let until_stopped = async {
            let _ = stopped_receiver.await;
        };
        tokio::join!(gateway.lead(&self.leader_state, until_stopped), serving);
    }
}

/// Returns the `host:port` at which clients reach this scheduler.
fn advertised_address(config: &SchedulerConfig, listener: &TcpListener) -> Result<String> {
    if !config.advertise_addr.is_empty() {
        return Ok(config.advertise_addr.clone());
    }

    let address = listener.local_addr().map_err(Error::Serve)?;
    if address.ip().is_unspecified() {
        let reason = format!("clients cannot connect to {address}; set scheduler.advertise-addr");
        return Err(Error::Config(reason));
    }
    Ok(address.to_string())
}

/// Returns a random cluster id. It is never 0, which means *none*, and is positive even when read as a signed number.
fn new_cluster_id() -> ClusterId {
    ClusterId::new((entropy() >> 1).max(1))
}
