//! Starts the servers on a store's ports, as a step of [`Node::start`].

use std::sync::Arc;

use skerry_net::Security;
use skerry_net::admission::Admission;
use skerry_storage::storage::Storage as _;
use skerry_storage::storage::etcd::EtcdReplicas;

use super::memory::MemorySources;
use super::raftstore::RaftstoreRuntime;
use super::stats::StoreStatsSource;
use super::{Listeners, Node, leader_check};
use crate::config::Config;
use crate::metrics::Metrics;
use crate::scheduler_client::keyspaces::poll_keyspace_ids;
use crate::server::deadlocks::{DeadlockService, IsDetector};
use crate::server::etcd::{self, EtcdService};
use crate::server::repair::RepairService;
use crate::server::{self, Services, status};
use crate::tasks::shutdown_signal;

impl Node {
    /// Starts the gRPC server, the status server and, if the store has a port for it, the etcd server.
    pub(super) fn start_servers(
        &mut self,
        config: &Config,
        listeners: Listeners,
        stats_source: &Arc<StoreStatsSource>,
    ) {
        let scopes = listeners.security.scopes();
        let deadlocks =
            DeadlockService::new(is_detector(&self.raftstore), scopes, self.stopping.subscribe());
        let repair = RepairService {
            identity: self.repair_identity(),
            store: self.raftstore.handle(),
            scheduler: self.scheduler(),
        };
        let resolver = self.raftstore.resolver.clone();
        let admission = server::admission(&config.server);
        let etcd_service = self.start_etcd(config, admission.clone());
        self.etcd = Some(Arc::clone(&etcd_service));

        let memory = MemorySources {
            engine: self.engine.clone(),
            store: self.raftstore.handle(),
            admission: admission.clone(),
            etcd: etcd_service.clone(),
        };
        self.metrics.add_source(Box::new({
            let memory = memory.clone();
            move || memory.metrics()
        }));

        let services = Services {
            store: self.service(),
            deadlocks,
            repair,
            resolver,
            admission,
            etcd: self.etcd.clone(),
        };

        let status_state =
            status_state(config, stats_source, memory, &self.metrics, &listeners.security);
        let security = listeners.security;
        self.tasks.push(tokio::spawn({
            let security = security.clone();
            let scheduler = self.scheduler();
            async move { poll_keyspace_ids(&security, &scheduler).await }
        }));
        for (listener, declared) in listeners.etcd {
            let service = etcd_service.clone();
            let server =
                etcd::port::serve(listener, declared, security.clone(), service, config.clone());
            self.etcd_servers.push(tokio::spawn(server));
        }

        let store_listener = listeners.store;
        let server_config = config.server.clone();
        let metrics = Arc::clone(&self.metrics);
        let stop = shutdown_signal(&self.stopping);
        let grpc_server = async move {
            server::serve(store_listener, &security, services, &server_config, metrics, stop).await;
        };
        let status_server =
            status::serve(listeners.status, status_state, shutdown_signal(&self.stopping));
        self.servers = vec![tokio::spawn(grpc_server), tokio::spawn(status_server)];
    }

    /// Starts the etcd service, which both the store's port and the etcd port use.
    fn start_etcd(&self, config: &Config, admission: Arc<Admission>) -> Arc<EtcdService> {
        let deps = etcd::EtcdServiceDeps {
            identity: self.repair_identity(),
            clock: self.raftstore.sources.clock.clone(),
            replicas: EtcdReplicas::new(self.raftstore.storage.clone()),
            scheduler: self.scheduler(),
            resolver: self.raftstore.resolver.clone(),
            reporter: self.raftstore.reporter.clone(),
            read_pool: self.raw.read_pool().clone(),
            admission,
            metrics: self.metrics.clone(),
        };
        EtcdService::start(deps, config)
    }
}

/// Returns a predicate for whether this store is the deadlock detector, that is, leads the first region.
fn is_detector(raftstore: &RaftstoreRuntime) -> IsDetector {
    let storage = raftstore.storage.clone();
    let is_leader = leader_check(raftstore);
    Arc::new(move || {
        let first = storage.regions().into_iter().find(|region| region.start_key.is_empty());
        first.is_some_and(|region| is_leader(region.region_id()))
    })
}

/// Collects the state that the status pages show.
fn status_state(
    config: &Config,
    stats_source: &Arc<StoreStatsSource>,
    memory: MemorySources,
    metrics: &Arc<Metrics>,
    security: &Security,
) -> status::StatusState {
    let stats_source = Arc::clone(stats_source);
    status::StatusState {
        metrics: Arc::clone(metrics),
        security: security.clone(),
        config: stats_source.settings.subscribe(),
        status: Arc::new(move || {
            let mut status = stats_source.status();
            status["memory"] = memory.status();
            status
        }),
        address: config.server.advertised_status(),
        allowed_hosts: config.scheduler.allowed_hosts.clone(),
    }
}
