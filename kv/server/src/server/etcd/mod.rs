//! Serves etcd's API on a store. This is the network layer around [`skerry_etcd`].
//!
//! 1. `port` accepts gRPC and HTTP/1.1, and `caller` finds the tenant of each request. The `gateway` converts JSON.
//! 2. The request is admitted as a `call`, which uses its tenant's share of the store's `memory` and threads.
//! 3. `methods` dispatches the call, usually to [`Etcd::execute`]. `members` serves the membership methods, and
//!    `watch` the methods that need a local replica. `large_response` sends a large response in chunks.
//! 4. Work that this store cannot do goes to the leader, which `leaders` finds: commands through `forward`, streams
//!    through `relay`, and calls with large responses through `large_relay`. `receiver` handles all three on the
//!    leader's main port.
//! 5. `activity` counts each tenant's calls, and ends its streams when they cannot continue.
//! 6. `export` exports a tenant for a backup.
//!
//! **Invariant.** A call reaches only the tenant of its caller. Between stores a tenant is named by its id, which only
//! nodes and admins may do. Checked by `a_certificate_reaches_only_its_tenant_on_any_store_and_port`.
//!
//! Client deadlines are not tracked, because a client resets the stream of a call that it abandons.

use std::sync::Arc;
use std::time::Duration;

use skerry_etcd::watch::Watches;
use skerry_etcd::{Error, Etcd, Host, Result, TenantId, host};
use skerry_net::admission::{Admission, Budget};
use skerry_proto::etcdpb::Tenant;
use skerry_proto::repairpb::Receiver as StoreIdentity;
use skerry_proto::types::StoreId;
use skerry_storage::storage::ReadPool;
use skerry_storage::storage::etcd::{EtcdReplicas, Observer, RangeId};
use tokio::sync::watch::Sender;
use tonic::Status;

use self::activity::{ActivityRegistry, TenantStatus};
use self::forward::CommandForwarder;
use self::leaders::LeaderCache;
use self::relay::RelayPool;
use self::runtime::EtcdRuntime;
use self::stores::StoreClients;
use crate::config::Config;
use crate::metrics::Metrics;
use crate::scheduler_client::SchedulerClient;
use crate::scheduler_client::etcd::EtcdTenants;
use crate::scheduler_client::reporter::Reporter;
use crate::transport::resolver::AddressResolver;

mod activity;
mod call;
mod caller;
mod export;
mod forward;
mod gateway;
mod large_relay;
mod large_response;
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

pub(super) use self::export::ExportService;
pub(super) use self::receiver::ForwardService;

/// The streams and waiting calls budgeted for each allowed connection: one for watches, and one for leases.
const STREAMS_PER_CONNECTION: usize = 2;
/// The minimum budget of streams. Even if few connections are allowed, each may have many streams.
const STREAMS_MIN: usize = 1_024;

const STOPPED: Error = Error::new(tonic::Code::Unavailable as i32, "etcdserver: server stopped");

/// The components of a store that the service uses.
pub(crate) struct EtcdServiceDeps {
    /// The ids of this store and of its cluster.
    pub(crate) identity: StoreIdentity,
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
    runtime: Arc<EtcdRuntime>,
    reporter: Arc<Reporter>,
    admission: Arc<Admission>,
    /// Limits the number of open streams and long-waiting calls.
    stream_budget: Arc<Budget>,
    /// The part of the memory for decoded requests that watchers and the waiters of locks may keep.
    retained_budget: Arc<Budget>,
    /// The memory for sorting and relaying large responses. It is held for a long time, so it has a separate budget,
    /// where it cannot block chunks that wait for memory.
    buffer_budget: Arc<Budget>,
    /// The memory limit of a response that is built as a whole.
    response_bytes_max: usize,
    /// The memory limit of the state that a streamed response retains from evaluating its command.
    evaluation_bytes_max: usize,
    /// The advertised address of the etcd port.
    address: Option<String>,
    /// The scheme of member URLs: `http` or `https`.
    scheme: &'static str,
    metrics: Arc<Metrics>,
    /// Becomes true when the store begins to shut down.
    stopping: Sender<bool>,
}

impl EtcdService {
    /// Starts the service and its background tasks. To shut it down, the owner must call [`EtcdService::end_streams`]
    /// and then [`EtcdService::stop`].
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
            cluster: Arc::new(CommandForwarder::new(
                tenants.clone(),
                leaders.clone(),
                response_bytes_max,
            )),
            runtime: runtime.clone(),
            acknowledged: Default::default(),
        });

        let streams_max = STREAMS_PER_CONNECTION * config.security.etcd_connections_max as usize;
        let in_flight_bytes = config.server.requests_in_flight_size_max.as_usize();
        let service = Arc::new(EtcdService {
            etcd: Etcd::new(host.clone()),
            watches: Watches::new(host.clone()),
            host,
            tenants,
            leaders,
            relays: relay::new_pool(config.server.streams_per_connection_max),
            activities: ActivityRegistry::default(),
            runtime,
            reporter: deps.reporter,
            admission: deps.admission,
            stream_budget: Admission::budget_for_calls(streams_max.max(STREAMS_MIN)),
            retained_budget: Budget::new(in_flight_bytes / 2),
            buffer_budget: Budget::new(in_flight_bytes / 2),
            response_bytes_max,
            evaluation_bytes_max: in_flight_bytes / 2,
            address: config.server.advertised_etcd(),
            scheme: if config.security.tls_mode().is_some() { "https" } else { "http" },
            metrics: deps.metrics,
            stopping: Sender::new(false),
        });

        replicas.set_observer(Arc::<EtcdService>::downgrade(&service));
        let observer = service.clone();
        let metrics_source = service.clone();
        let on_change = move |tenant| observer.on_record_change(tenant);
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

    /// Returns the cached record of a tenant that this store has already looked up. Fails if the tenant has been
    /// deleted.
    fn tenant_record(&self, tenant: TenantId) -> Result<Arc<Tenant>> {
        self.tenants.get(tenant).filter(|record| !record.is_deleted).ok_or(Error::TENANT_DELETED)
    }

    /// Reacts to a change of a tenant's record. If the tenant was deleted, its streams end.
    fn on_record_change(&self, tenant: TenantId) {
        if self.tenant_record(tenant).is_err() {
            self.activities.end_streams(tenant, TenantStatus::Deleted);
            self.leaders.remove(tenant);
        }
        self.etcd.wake(tenant);
    }

    /// Closes the port, and ends all streams. Raft must keep running, so that the calls in progress can finish.
    pub(crate) fn end_streams(&self) {
        self.stopping.send_replace(true);
        self.activities.end_all_streams();
    }

    /// Resolves after [`EtcdService::end_streams`].
    fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stopping = self.stopping.subscribe();
        async move {
            let _ = stopping.wait_for(|is_stopping| *is_stopping).await;
        }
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
        self.on_apply(range);
    }

    fn on_remove(&self, range: RangeId) {
        self.on_role_change(range);
    }
}

/// Derives the settings of [`skerry_etcd`] from the store's configuration.
fn host_config(Config { server, storage, raftstore, .. }: &Config) -> host::Config {
    let election_timeout = Duration::from_millis(raftstore.election_ms());
    let defaults = host::Config::new(storage.entry_size_max.as_usize(), election_timeout);
    // The caches scale with the store's memory budget. Each gets at most a 64th of it.
    let share_bytes = server.requests_in_flight_size_max.as_usize() / 4;
    let checkpoint_interval = Duration::from_secs(server.etcd_lease_checkpoint_seconds.into());

    host::Config {
        request_bytes_max: server.etcd_request_size_max.as_usize().min(defaults.load_bytes_max),
        lease_checkpoint_interval: (!checkpoint_interval.is_zero()).then_some(checkpoint_interval),
        leases_bytes: share_bytes,
        watch_cache_bytes: share_bytes,
        value_cache_bytes: share_bytes,
        // The largest reservation of `buffer_budget` must also hold the bounds of a sort window.
        sort_bytes: share_bytes / 4 * 3,
        ..defaults
    }
}

fn to_status(error: Error) -> Status {
    Status::new(error.code.into(), error.message)
}

fn from_status(status: Status) -> Error {
    Error { code: status.code().into(), message: status.message().to_string().into() }
}
