//! etcd's API on a store: the network around [`skerry_etcd`].
//!
//! 1. `port` accepts gRPC and HTTP/1.1, and `caller` finds the tenant of each request. The `gateway` converts JSON.
//! 2. The request becomes a `call`, which has its tenant's share of the store's `memory` and threads.
//! 3. `methods` serves it, mostly by [`Etcd::execute`]; `members` has those that are about the tenant's stores, and
//!    `watch` those that need a replica. `large` sends a large response in pieces.
//! 4. A command that needs the leader is sent there by `forward`, and `leaders` knows where that is. A stream that
//!    needs a replica goes there by `relay`, and a call with a large response by `large_relay`. All arrive at the
//!    other store's main port, in `receiver`.
//! 5. `activity` counts each tenant's calls, and ends its streams when they cannot go on.
//! 6. `export` sends a tenant to a backup.
//!
//! **Invariant.** A call reaches only the tenant of its caller. Between stores a tenant is named by its id, which only
//! nodes and admins may do. Checked by `a_certificate_reaches_only_its_tenant_on_any_store_and_port`.
//!
//! What it does not do: it tracks no deadline of a client, which resets the stream of a call that it gives up.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use skerry_etcd::watch::Watches;
use skerry_etcd::{Error, Etcd, Host, TenantId, host};
use skerry_proto::repairpb::Receiver;
use skerry_proto::types::StoreId;
use skerry_security::admission::{Admission, Budget};
use skerry_storage::storage::ReadPool;
use skerry_storage::storage::etcd::{EtcdReplicas, Observer};
use tokio::sync::watch::Sender;
use tonic::Status;

use self::activity::{Activities, Condition};
use self::forward::Forwarder;
use self::leaders::Leaders;
use self::relay::Relays;
use self::runtime::Tasks;
use self::stores::Stores;
use crate::config::Config;
use crate::metrics::Metrics;
use crate::scheduler_client::SchedulerClient;
use crate::scheduler_client::etcd::EtcdTenants;
use crate::scheduler_client::reporter::Reporter;
use crate::transport::resolver::Resolver;

mod activity;
mod call;
mod caller;
mod export;
mod forward;
mod gateway;
mod large;
mod large_relay;
mod leaders;
mod members;
mod memory;
mod methods;
pub(crate) mod port;
mod receiver;
mod relay;
mod runtime;
mod stores;
mod watch;
mod watch_memory;

pub(super) use self::export::Exports;
pub(super) use self::receiver::Forwarded;

/// Streams and waiting calls for each allowed connection: one for watches, and one for leases.
const STREAMS_PER_CONNECTION: usize = 2;
/// However few connections are allowed, each may have many streams.
const STREAMS_MIN: usize = 1_024;

const STOPPED: Error = Error::new(tonic::Code::Unavailable as i32, "etcdserver: server stopped");

/// The components of a store that the service uses.
pub(crate) struct Parts {
    pub(crate) own: Receiver,
    pub(crate) replicas: Arc<EtcdReplicas>,
    pub(crate) scheduler: Arc<SchedulerClient>,
    pub(crate) resolver: Arc<Resolver>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) reads: Arc<ReadPool>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) metrics: Arc<Metrics>,
}

/// One for each store, also if its etcd port is off: it may still lead tenants.
pub struct EtcdService {
    host: Arc<Host>,
    etcd: Arc<Etcd>,
    watches: Arc<Watches>,
    tenants: Arc<EtcdTenants>,
    leaders: Arc<Leaders>,
    relays: Relays,
    activities: Activities,
    tasks: Arc<Tasks>,
    reporter: Arc<Reporter>,
    admission: Arc<Admission>,
    streams: Arc<Budget>,
    /// The part of the memory for decoded requests that watchers and the waiters of locks may keep.
    retained: Arc<Budget>,
    /// For sorting and relaying large responses. They hold it for long, which must not block the queue for pieces.
    buffers: Arc<Budget>,
    /// The most memory of a response that is built, and of what a streamed one keeps of its evaluation.
    response_bytes_max: usize,
    kept_bytes_max: usize,
    /// The advertised address of the etcd port.
    address: Option<String>,
    scheme: &'static str,
    metrics: Arc<Metrics>,
    stopping: Sender<bool>,
}

impl EtcdService {
    /// The owner must call [`EtcdService::end_streams`] and then [`EtcdService::stop`].
    pub(crate) fn start(parts: Parts, config: &Config) -> Arc<EtcdService> {
        let Parts { own, replicas, scheduler, resolver, .. } = parts;
        let store_id = StoreId::new(own.store_id);
        let tenants = EtcdTenants::new(scheduler.clone(), store_id);
        // Keys take more in memory than on the wire.
        let response_bytes_max = 2 * config.storage.response_size_max.length();
        let stores = Stores::new(own, scheduler, resolver);
        let leaders = Arc::new(Leaders::new(replicas.clone(), stores));
        let tasks = Arc::new(Tasks::new(parts.reads));
        let host = Arc::new(Host {
            store_id,
            config: host_config(config),
            replicas: replicas.clone(),
            cluster: Arc::new(Forwarder::new(tenants.clone(), leaders.clone(), response_bytes_max)),
            runtime: tasks.clone(),
            acknowledged: Default::default(),
        });
        let streams = STREAMS_PER_CONNECTION * config.security.etcd_connections_max as usize;
        let in_flight_bytes = config.server.requests_in_flight_size_max.length();
        let service = Arc::new(EtcdService {
            etcd: Etcd::new(host.clone()),
            watches: Watches::new(host.clone()),
            host,
            tenants,
            leaders,
            relays: Relays::new(config.server.streams_per_connection_max),
            activities: Activities::default(),
            tasks,
            reporter: parts.reporter,
            admission: parts.admission,
            streams: Admission::budget_for_calls(streams.max(STREAMS_MIN)),
            retained: Budget::new(in_flight_bytes / 2),
            buffers: Budget::new(in_flight_bytes / 2),
            response_bytes_max,
            kept_bytes_max: in_flight_bytes / 2,
            address: config.server.advertised_etcd(),
            scheme: if config.security.tls().is_some() { "https" } else { "http" },
            metrics: parts.metrics,
            stopping: Sender::new(false),
        });
        replicas.observe(Arc::<EtcdService>::downgrade(&service));
        let (observer, source) = (service.clone(), service.clone());
        let changed = move |tenant| observer.on_record_change(tenant);
        let records =
            service.tenants.clone().run(service.host.clone(), move || replicas.tenants(), changed);
        service.host.runtime.spawn(Box::pin(records));
        service.metrics.add_source(Box::new(move || source.readings()));
        service.host.runtime.spawn(Box::pin(service.clone().check_leaders()));
        service.host.runtime.spawn(Box::pin(service.clone().learn_stores()));
        service
    }

    fn on_record_change(&self, tenant: TenantId) {
        if self.record(tenant).is_err() {
            self.activities.end(tenant, Condition::Deleted);
            self.leaders.forget(tenant);
        }
        self.etcd.wake(tenant);
    }

    /// Closes the port, and ends all streams. Calls in progress finish, for which they still need raft.
    pub(crate) fn end_streams(&self) {
        self.stopping.send_replace(true);
        self.activities.end_all();
    }

    /// Resolves after [`EtcdService::end_streams`].
    fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stopping = self.stopping.subscribe();
        async move { drop(stopping.wait_for(|it| *it).await) }
    }

    /// Ends all tasks, so that they hold no view of the engine.
    pub(crate) async fn stop(&self) {
        self.tasks.stop().await;
    }
}

impl Observer for EtcdService {
    fn on_apply(&self, tenant: TenantId) {
        self.watches.notify(tenant);
        self.tenants.touch(tenant);
    }

    fn on_role_change(&self, tenant: TenantId) {
        self.etcd.wake(tenant);
        self.on_apply(tenant);
    }

    fn on_remove(&self, tenant: TenantId) {
        self.on_role_change(tenant);
    }
}

fn host_config(Config { server, storage, raftstore, .. }: &Config) -> host::Config {
    let election_timeout = Duration::from_millis(raftstore.election_ms());
    let usual = host::Config::new(storage.entry_size_max.length(), election_timeout);
    // So it follows the memory budget: a 64th of it, at most.
    let share_bytes = server.requests_in_flight_size_max.length() / 4;
    host::Config {
        request_bytes_max: server.etcd_request_size_max.length().min(usual.load_bytes_max),
        lease_checkpoint: Some(Duration::from_secs(server.etcd_lease_checkpoint_seconds.into()))
            .filter(|it| !it.is_zero()),
        leases_bytes: share_bytes,
        watch_cache_bytes: share_bytes,
        value_cache_bytes: share_bytes,
        // Leaves room for the bounds of a window in the largest reservation of `buffers`.
        sort_bytes: share_bytes / 4 * 3,
        ..usual
    }
}

fn status_of(error: Error) -> Status {
    Status::new(error.code.into(), error.message)
}

fn error_of(status: Status) -> Error {
    Error { code: status.code().into(), message: status.message().to_string().into() }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder panics")
}
