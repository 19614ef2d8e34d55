//! Serves etcd's API on a store. This is the network layer around [`skerry_etcd`]. A *tenant* is one etcd that the
//! cluster serves, with its own keys, revisions and leases.
//!
//! | module | purpose |
//! | --- | --- |
//! | `port` | accepts gRPC and HTTP/1.1 |
//! | `gateway` | converts between JSON and protobuf |
//! | `caller` | finds the tenant and the user of a request |
//! | `call` | admits a request within its tenant's share of memory and threads |
//! | `messages` | the encoded requests and responses of a call |
//! | `methods` | dispatches a call, usually to [`Etcd::execute`] |
//! | `auth`, `logins` | serve the Auth methods; hash passwords within a share of the CPU |
//! | `members` | serves the membership methods |
//! | `watch` | serves the methods that need a local replica |
//! | `large_response` | sends a large response in chunks |
//! | `memory`, `watch_memory` | account for the memory of responses and watches |
//! | `leaders`, `stores` | find a tenant's leader and connect to it, for work that this store cannot do |
//! | `forward` | sends commands to the leader |
//! | `relay` | passes streams, and calls with large responses, to the leader |
//! | `receiver` | handles forwarded and relayed work on the leader's main port |
//! | `activity` | counts each tenant's calls, and ends its streams when they cannot continue |
//! | `metrics` | counts a tenant's calls as etcd does, for the gateway's `/metrics` |
//! | `export` | exports a tenant for a backup |
//! | `snapshot` | streams a tenant as one of etcd's snapshot files |
//! | `runtime` | runs tasks and blocking reads |
//!
//! **Invariant.** A call reaches only the tenant of its caller. Only nodes and admins may select a tenant by its id, as
//! calls between stores do. Checked by `a_certificate_reaches_only_its_tenant_on_any_store_and_port`.
//!
//! Client deadlines are not tracked, because a client resets the stream of a call that it abandons.

use std::sync::Arc;
use std::time::Duration;

use skerry_base::time::{ClusterClock, cores};
use skerry_etcd::watch::Watches;
use skerry_etcd::{Error, Etcd, Host, Result, TenantId, host};
use skerry_net::admission::{Admission, Budget, Reclaim, new_budget};
use skerry_proto::etcdpb::Tenant;
use skerry_proto::metapb::Store;
use skerry_proto::repairpb::Receiver as StoreIdentity;
use skerry_proto::types::StoreId;
use skerry_storage::storage::ReadPool;
use skerry_storage::storage::etcd::{EtcdReplicas, Observer, RangeId};
use tokio::sync::watch::Sender;
use tonic::Status;

use self::activity::{ActivityRegistry, TenantStatus};
use self::forward::CommandForwarder;
use self::leaders::LeaderCache;
use self::logins::Logins;
use self::relay::RelayPool;
use self::runtime::EtcdRuntime;
use self::stores::StoreClients;
use crate::config::{Config, ServerConfig};
use crate::metrics::Metrics;
use crate::scheduler_client::SchedulerClient;
use crate::scheduler_client::etcd::EtcdTenants;
use crate::scheduler_client::reporter::Reporter;
use crate::tasks::shutdown_signal;
use crate::transport::resolver::AddressResolver;

mod activity;
mod auth;
mod call;
mod caller;
mod export;
mod forward;
mod gateway;
mod large_response;
mod leaders;
mod logins;
mod members;
mod memory;
mod messages;
mod methods;
mod metrics;
pub(crate) mod port;
mod receiver;
mod relay;
mod runtime;
mod snapshot;
mod stores;
mod watch;
mod watch_memory;

pub(super) use self::export::ExportService;
pub(super) use self::receiver::ForwardService;

/// The minimum budget of streams. Even if few connections are allowed, each may have many streams.
const STREAMS_MIN: usize = 1_024;

const STOPPED: Error = Error::new(tonic::Code::Unavailable as i32, "etcdserver: server stopped");

/// The components of a store that the service uses.
pub(crate) struct EtcdServiceDeps {
    /// The ids of this store and of its cluster.
    pub(crate) identity: StoreIdentity,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) replicas: Arc<EtcdReplicas>,
    pub(crate) scheduler: Arc<SchedulerClient>,
    pub(crate) resolver: Arc<AddressResolver>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) read_pool: Arc<ReadPool>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) metrics: Arc<Metrics>,
}

/// The etcd service of a store. It runs even if the etcd port is disabled, because the store may still lead tenants.
pub struct EtcdService {
    host: Arc<Host>,
    etcd: Arc<Etcd>,
    watches: Arc<Watches>,
    tenants: Arc<EtcdTenants>,
    leaders: Arc<LeaderCache>,
    relays: RelayPool,
    activities: ActivityRegistry,
    logins: Logins,
    runtime: Arc<EtcdRuntime>,
    reporter: Arc<Reporter>,
    admission: Arc<Admission>,
    /// Admits the calls that need no user, such as logins.
    unauthenticated: Arc<Admission>,
    /// Limits the number of open streams and long-waiting calls.
    stream_budget: Arc<Budget>,
    /// The part of the memory for decoded requests that watchers, and calls that wait for a lock, may keep.
    retained_budget: Arc<Budget>,
    /// The memory for sorting and relaying large responses. A response holds this memory until its last chunk is sent.
    /// In the budget for responses, it could leave no memory for those chunks.
    buffer_budget: Arc<Budget>,
    /// The memory limit of a response that is built as a whole.
    response_bytes_max: usize,
    /// Evaluating a command leaves state behind that a streamed response needs until it is sent. This limits the size
    /// of that state.
    evaluation_bytes_max: usize,
    /// This store's record, with only the advertised addresses of its etcd ports.
    addresses: Store,
    /// The scheme of member URLs: `http` or `https`.
    scheme: &'static str,
    metrics: Arc<Metrics>,
    /// Becomes true when the store begins to shut down.
    stopping: Sender<bool>,
}

impl EtcdService {
    /// Returns the bytes that the service holds outside the budgets of admission, by their purpose.
    pub(crate) fn memory_usage(&self) -> [(&'static str, usize); 4] {
        [
            ("etcd_value_cache", self.etcd.cached_bytes()),
            ("etcd_watch_cache", self.watches.cached_bytes()),
            ("etcd_streams", self.stream_budget.used_bytes()),
            ("etcd_buffers", self.buffer_budget.used_bytes()),
        ]
    }

    /// Starts the service and its background tasks. To shut it down, the owner must call
    /// [`EtcdService::begin_shutdown`] and then [`EtcdService::stop`].
    pub(crate) fn start(deps: EtcdServiceDeps, config: &Config) -> Arc<EtcdService> {
        let EtcdServiceDeps { identity, replicas, scheduler, resolver, .. } = deps;
        let store_id = StoreId::new(identity.store_id);
        let tenants = EtcdTenants::new(scheduler.clone(), store_id);
        // Keys take more space in memory than on the wire.
        let response_bytes_max = 2 * config.storage.response_size_max.as_usize();
        let stores = StoreClients::new(identity, scheduler, resolver);
        let leaders = Arc::new(LeaderCache::new(replicas.clone(), stores));
        let runtime = Arc::new(EtcdRuntime::new(deps.read_pool));

        let host = Arc::new(Host {
            store_id,
            config: host_config(config),
            replicas: replicas.clone(),
            // The forwarder is the host's access to the rest of the cluster: leaders and tenant records.
            cluster: Arc::new(CommandForwarder::new(
                tenants.clone(),
                leaders.clone(),
                response_bytes_max,
            )),
            runtime: runtime.clone(),
            acknowledged: Default::default(),
            policies: Default::default(),
        });

        // Each connection is expected to have one stream for watches, and one for leases.
        let streams_max = 2 * config.security.etcd_connections_max as usize;
        let in_flight_bytes = config.server.requests_in_flight_size_max.as_usize();
        let service = Arc::new(EtcdService {
            etcd: Etcd::new(host.clone()),
            watches: Watches::new(host.clone()),
            host,
            tenants,
            leaders,
            relays: RelayPool::for_streams(relay::STREAMS_MAX as usize),
            activities: ActivityRegistry::default(),
            logins: Logins::new(cores(), deps.clock),
            runtime,
            reporter: deps.reporter,
            unauthenticated: deps.admission.for_unauthenticated(),
            admission: deps.admission,
            stream_budget: Admission::budget_for_calls(streams_max.max(STREAMS_MIN)),
            retained_budget: new_budget(in_flight_bytes / 2, Reclaim::LargestHolders),
            buffer_budget: new_budget(buffer_bytes(&config.server), Reclaim::StalledHolders),
            response_bytes_max,
            // This is the largest reservation in the budget for encoded requests.
            evaluation_bytes_max: in_flight_bytes / 2,
            addresses: config.server.etcd_addresses(),
            scheme: if config.security.tls_mode().is_some() { "https" } else { "http" },
            metrics: deps.metrics,
            stopping: Sender::new(false),
        });

        replicas.set_observer(Arc::<EtcdService>::downgrade(&service));
        let record_listener = service.clone();
        let metrics_source = service.clone();
        let on_change = move |tenant| record_listener.on_record_change(tenant);
        let sync_records = service.tenants.clone().run(
            service.host.clone(),
            move || replicas.tenants(),
            on_change,
        );
        service.host.runtime.spawn(Box::pin(sync_records));
        service.metrics.add_source(Box::new(move || metrics_source.metric_samples()));
        service.host.runtime.spawn(Box::pin(service.clone().check_leaders()));
        service.host.runtime.spawn(Box::pin(service.clone().refresh_stores()));
        service
    }

    /// Returns the tenant record, the scheduler's entry for a tenant, which this store must already have looked up.
    /// Fails if the tenant has been deleted.
    fn tenant_record(&self, tenant: TenantId) -> Result<Arc<Tenant>> {
        self.tenants.get(tenant).filter(|record| !record.is_deleted).ok_or(Error::TENANT_DELETED)
    }

    /// Reacts to a change of a tenant's record. If the tenant was deleted, its streams end.
    fn on_record_change(&self, tenant: TenantId) {
        if self.tenant_record(tenant).is_err() {
            self.activities.end_streams(tenant, TenantStatus::Deleted);
            self.leaders.remove(tenant);
            self.logins.remove(tenant);
        }
        self.etcd.wake(tenant);
    }

    /// Closes the port, and ends all streams. Raft must keep running, so that the calls in progress can finish.
    pub(crate) fn begin_shutdown(&self) {
        self.stopping.send_replace(true);
        self.activities.end_all_streams();
    }

    /// Resolves after [`EtcdService::begin_shutdown`].
    fn shutdown_begun(&self) -> impl Future<Output = ()> + Send + use<> {
        shutdown_signal(&self.stopping)
    }

    /// Waits briefly until the new leaders of this store's tenants have the remaining times of their leases.
    pub(crate) async fn finish_handovers(&self) {
        self.etcd.finish_handovers().await;
    }

    /// Ends all tasks, so that they hold no view of the engine.
    pub(crate) async fn stop(&self) {
        self.runtime.stop().await;
    }
}

impl Observer for EtcdService {
    fn on_apply(&self, range: RangeId) {
        let tenant = TenantId(range.0);
        self.watches.notify(tenant);
        self.tenants.mark_dirty(tenant);
    }

    fn on_role_change(&self, range: RangeId) {
        let tenant = TenantId(range.0);
        self.etcd.wake(tenant);
        // As after a write, watches must check the replica again, and a new leader must report to the scheduler.
        self.on_apply(range);
    }

    fn on_remove(&self, range: RangeId) {
        // Wake the same tasks as for a role change, so that they find that the replica is gone.
        self.on_role_change(range);
    }
}

/// Returns the size of [`EtcdService::buffer_budget`], which is in addition to the budgets for requests.
fn buffer_bytes(config: &ServerConfig) -> usize {
    config.requests_in_flight_size_max.as_usize() / 2
}

/// Derives the settings of [`skerry_etcd`] from the store's configuration.
fn host_config(Config { server, storage, raftstore, .. }: &Config) -> host::Config {
    let election_timeout = Duration::from_millis(raftstore.election_ms());
    let defaults = host::Config::new(storage.entry_size_max.as_usize(), election_timeout);
    // The caches are additional memory, outside the budgets for requests.
    let cache_bytes = server.requests_in_flight_size_max.as_usize() / 4;

    // A sort must fit into the largest reservation of `buffer_budget`, which is half of that budget. A quarter of the
    // reservation is left for three pairs that `sort_bytes` excludes: the newest pair, and the two bounds of the window
    // that is being sorted.
    let reservation_bytes_max = buffer_bytes(server) / 2;
    let sort_bytes = reservation_bytes_max / 4 * 3;

    let checkpoint_interval = Duration::from_secs(server.etcd_lease_checkpoint_seconds.into());

    host::Config {
        request_bytes_max: server.etcd_request_size_max.as_usize().min(defaults.load_bytes_max),
        lease_checkpoint_interval: (!checkpoint_interval.is_zero()).then_some(checkpoint_interval),
        leases_bytes: cache_bytes,
        watch_cache_bytes: cache_bytes,
        value_cache_bytes: cache_bytes,
        sort_bytes,
        ..defaults
    }
}

fn to_status(error: Error) -> Status {
    Status::new(error.code.into(), error.message)
}

fn from_status(status: Status) -> Error {
    Error { code: status.code().into(), message: status.message().to_string().into() }
}
