//! Starts the servers on a store's ports, as a step of [`Node::start`].

use std::sync::Arc;

use skerry_net::Security;
use skerry_net::admission::Admission;
use skerry_storage::storage::Storage as _;
use skerry_storage::storage::etcd::EtcdReplicas;

use super::raftstore::RaftstoreRuntime;
use super::stats::StoreStatsSource;
use super::{Listeners, Node, leader_check, shutdown_signal};
use crate::config::Config;
use crate::metrics::Metrics;
use crate::server::deadlocks::{DeadlockService, IsDetector};
use crate::server::etcd::{self, EtcdService};
use crate::server::repair::RepairService;
use crate::server::{self, Services, status};

impl Node {
    pub(super) fn start_servers(
        &mut self,
        config: &Config,
        listeners: Listeners,
        stats_source: &Arc<StoreStatsSource>,
    ) {
        let deadlocks =
            DeadlockService::new(is_detector(&self.raftstore), self.stopping.subscribe())
                .with_scopes(listeners.security.scopes());
        let repair =
            RepairService::new(self.repair_identity(), self.raftstore.handle(), self.scheduler());
        let resolver = self.raftstore.receiver.resolver.clone();
        let admission = server::admission(&config.server);
        let service = self.etcd.insert(self.start_etcd(config, admission.clone())).clone();
        let services = Services {
            store: self.service(),
            deadlocks,
            repair,
            resolver,
            admission,
            etcd: self.etcd.clone(),
        };
        let server = config.server.clone();
        let metrics = Arc::clone(&self.metrics);
        let stop = shutdown_signal(&self.stopping);
        let pages = status_state(config, stats_source, &metrics, &listeners.security);
        let Listeners { store, status, etcd, security } = listeners;
        self.etcd_server = etcd.map(|port| {
            tokio::spawn(etcd::port::serve(port, security.clone(), service, config.clone()))
        });
        let pages = status::serve(status, pages, shutdown_signal(&self.stopping));
        self.servers = vec![
            tokio::spawn(async move {
                server::serve(store, &security, services, &server, metrics, stop).await;
            }),
            tokio::spawn(pages),
        ];
    }

    fn start_etcd(&self, config: &Config, admission: Arc<Admission>) -> Arc<EtcdService> {
        let parts = etcd::EtcdServiceDeps {
            identity: self.repair_identity(),
            replicas: EtcdReplicas::new(self.raftstore.storage.clone()),
            scheduler: self.scheduler(),
            resolver: self.raftstore.receiver.resolver.clone(),
            reporter: self.raftstore.reporter.clone(),
            read_pool: self.raw.read_pool().clone(),
            admission,
            metrics: self.metrics.clone(),
        };
        EtcdService::start(parts, config)
    }
}

/// Returns a predicate for whether this store is the deadlock detector, that is, leads the first region.
fn is_detector(replicas: &RaftstoreRuntime) -> IsDetector {
    let storage = replicas.storage.clone();
    let leads = leader_check(replicas);
    Arc::new(move || {
        let first = storage.regions().into_iter().find(|region| region.start_key.is_empty());
        first.is_some_and(|region| leads(region.region_id()))
    })
}

fn status_state(
    config: &Config,
    stats_source: &Arc<StoreStatsSource>,
    metrics: &Arc<Metrics>,
    security: &Security,
) -> status::StatusState {
    let stats_source = Arc::clone(stats_source);
    status::StatusState {
        metrics: Arc::clone(metrics),
        security: security.clone(),
        config: stats_source.settings.subscribe(),
        status: Arc::new(move || stats_source.status()),
        address: config.server.advertised_status(),
        allowed_hosts: config.scheduler.allowed_hosts.clone(),
    }
}
