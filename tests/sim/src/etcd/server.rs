//! etcd's API on one simulated store: the production code, over a [`Host`] whose timers, threads and connections are
//! [`Effect`]s that the world carries out.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Wake as _, Waker};
use std::time::Duration;

use futures_util::future::{BoxFuture, LocalBoxFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use skerry_base::random::Rng;
use skerry_base::runtime::Runtime;
use skerry_base::time::Clock;
use skerry_etcd::host::{
    Cluster, Config, Consistency, HostRuntime, Lane, MemoryAllowance, RaftStatus, Replicas,
};
use skerry_etcd::watch::Watches;
use skerry_etcd::{Credentials, Error, Etcd, Host, Request, Response, Result, TenantId};
use skerry_proto::etcdpb::Tenant;
use skerry_proto::metapb::Region;
use skerry_proto::types::Term;
use skerry_raftstore::engine::WriteBatch;
use skerry_raftstore::message::RegionView;
use skerry_storage::storage::etcd::{EtcdReplicas, Observer, RangeId};
use skerry_storage::storage::{DiskSpace, Permits, ReplicatedStorage};
use tokio::sync::oneshot;

use crate::Settings;
use crate::invariants::InvariantViolation;
use crate::node::Node;
use crate::trace::{MILLISECOND, Moment};
use crate::transactions::server::{ColdCacheView, WakeFlag};

/// The limit on a store's concurrent writes. It is below the number of tenants, so that a batch sometimes waits for
/// its permit.
const WRITES_MAX: usize = 2;
/// At one in this many of a leader's steps, its task hangs while the leadership moves away and back.
const HANG_ONE_IN: u64 = 120;

/// The channel that returns the result of a forwarded request.
pub(super) type Reply = oneshot::Sender<Result<Response>>;
type CheckResult = std::result::Result<(), InvariantViolation>;

/// A request on its way to the tenant's leader.
pub(crate) struct ForwardedRequest {
    pub(super) tenant: TenantId,
    pub(super) credentials: Credentials,
    pub(super) request: Request,
    pub(super) allowance: MemoryAllowance,
    pub(super) reply: Reply,
}

/// An action that a task requests, and that the world carries out after the poll.
pub(super) enum Effect {
    /// Starts a task on this store.
    Spawn(BoxFuture<'static, ()>),
    /// Drops `timer` after `duration`, which wakes the sleeping task.
    Sleep { duration: Moment, timer: oneshot::Sender<()> },
    /// Sends a request to the tenant's leader.
    Forward(Box<ForwardedRequest>),
    /// Sends the result of a forwarded request back to the store with index `to`.
    Respond { to: usize, reply: Reply, result: Box<Result<Response>> },
    /// Moves the tenant's leadership away and back while a task hangs for `duration`.
    Hang { tenant: TenantId, duration: Moment },
    /// Adds a line to the trace.
    Trace(String),
}

/// The etcd server of one store, with its own tasks and those of its clients.
pub(crate) struct Server {
    pub(super) service: Arc<Service>,
    pub(super) disk_space: Arc<DiskSpace>,
    tasks: FuturesUnordered<LocalBoxFuture<'static, CheckResult>>,
    /// Whether a poll is scheduled.
    pub(super) is_poll_scheduled: bool,
    /// The number of disk writes when the tenants were last read.
    pub(super) observed_writes: u64,
}

/// The parts of a [`Server`] that its tasks share.
pub(super) struct Service {
    pub(super) etcd: Arc<Etcd>,
    pub(super) watches: Arc<Watches>,
    pub(super) host: Arc<SimHost>,
}

/// The simulated replicas, cluster and runtime of a [`Host`].
pub(super) struct SimHost {
    replicas: Arc<EtcdReplicas>,
    records: Vec<Arc<Tenant>>,
    clock: Arc<dyn Clock>,
    rng: Mutex<Rng>,
    /// The effects that the world has yet to carry out.
    effects: Mutex<Vec<Effect>>,
    /// Set if a task has been woken since the last poll began.
    woken: Arc<WakeFlag>,
    is_fault_phase: AtomicBool,
    /// Whether the next task that gets a leader's view hangs with it.
    pub(super) hangs_on_next_view: AtomicBool,
}

impl Server {
    /// Creates the server for a store that has just started.
    pub(super) fn new(
        node: &Node,
        config: Config,
        records: Vec<Arc<Tenant>>,
        rng: Rng,
        settings: &Settings,
    ) -> Server {
        let store = node.store.as_ref().expect("the store has started").handle().clone();
        let permits = Permits::new(WRITES_MAX, 1 << 20);
        // Without `full_disks`, a full disk only makes this server refuse requests. The replicas do not know of it.
        let disk_space =
            if settings.full_disks { store.disk_space().clone() } else { DiskSpace::new(node.id) };
        let storage = ReplicatedStorage::new(node.id, store, permits, disk_space.clone());

        let sim_host = Arc::new(SimHost {
            replicas: EtcdReplicas::new(storage),
            records,
            clock: node.clock.clone(),
            rng: Mutex::new(rng),
            effects: Mutex::default(),
            woken: Arc::new(WakeFlag(true.into())),
            is_fault_phase: false.into(),
            hangs_on_next_view: false.into(),
        });
        let host = Arc::new(Host {
            store_id: node.id,
            config,
            replicas: sim_host.clone(),
            cluster: sim_host.clone(),
            runtime: sim_host.clone(),
            acknowledged: Default::default(),
            policies: Default::default(),
        });
        let service = Arc::new(Service {
            etcd: Etcd::new(host.clone()),
            watches: Watches::new(host),
            host: sim_host,
        });
        service.host.replicas.set_observer(Arc::<Service>::downgrade(&service));

        Server {
            service,
            disk_space,
            tasks: FuturesUnordered::new(),
            is_poll_scheduled: false,
            observed_writes: 0,
        }
    }

    pub(super) fn spawn(&self, task: impl Future<Output = CheckResult> + 'static) {
        self.tasks.push(task.boxed_local());
        self.service.host.woken.wake_by_ref();
    }

    pub(super) fn has_runnable_tasks(&self) -> bool {
        self.service.host.woken.0.load(Relaxed) || !self.service.host.effects.lock().is_empty()
    }

    /// Polls the tasks that were woken. Returns their effects, and the first violation that a task ended with.
    pub(super) fn poll(&mut self, is_fault_phase: bool) -> (Vec<Effect>, CheckResult) {
        let host = &self.service.host;
        host.is_fault_phase.store(is_fault_phase, Relaxed);
        host.woken.0.store(false, Relaxed);

        let waker = Waker::from(host.woken.clone());
        let mut check_result = Ok(());
        while let Poll::Ready(Some(task_result)) =
            self.tasks.poll_next_unpin(&mut Context::from_waker(&waker))
        {
            check_result = check_result.and(task_result);
        }
        (std::mem::take(&mut host.effects.lock()), check_result)
    }
}

impl Drop for Server {
    /// Breaks a reference cycle: the host holds the tasks that have not started yet, and they hold the host. The
    /// cycle would keep the store's disk in use.
    fn drop(&mut self) {
        self.service.host.effects.lock().clear();
    }
}

impl Observer for Service {
    fn on_apply(&self, range: RangeId) {
        let tenant = TenantId(range.0);
        self.watches.notify(tenant);
    }

    fn on_role_change(&self, range: RangeId) {
        let tenant = TenantId(range.0);
        self.etcd.wake(tenant);
    }

    fn on_remove(&self, range: RangeId) {
        let tenant = TenantId(range.0);
        self.etcd.wake(tenant);
        self.watches.notify(tenant);
    }
}

impl SimHost {
    pub(super) fn push(&self, effect: Effect) {
        self.effects.lock().push(effect);
    }

    pub(super) fn sleep_for(&self, duration: Moment) -> BoxFuture<'static, ()> {
        let (sender, receiver) = oneshot::channel();
        self.push(Effect::Sleep { duration, timer: sender });
        receiver.map(drop).boxed()
    }

    /// Suspends the calling task while the world moves the tenant's leadership away and back.
    async fn hang(&self, tenant: TenantId) {
        let duration = 50 * MILLISECOND + self.random() % (400 * MILLISECOND);
        self.push(Effect::Hang { tenant, duration });
        self.sleep_for(duration).await;
    }

    /// Sometimes delays the calling task, as a busy thread would.
    async fn maybe_delay(&self, tenant: TenantId, may_hang: bool) {
        if may_hang
            && self.is_fault_phase.load(Relaxed)
            && self.random().is_multiple_of(HANG_ONE_IN)
        {
            self.hang(tenant).await;
        } else if self.random().is_multiple_of(10) {
            self.sleep_for(self.random() % (10 * MILLISECOND)).await;
        }
    }
}

impl Replicas for SimHost {
    fn status(&self, tenant: TenantId) -> Option<RaftStatus> {
        self.replicas.status(tenant)
    }

    fn view(
        &self,
        tenant: TenantId,
        consistency: Consistency,
    ) -> BoxFuture<'_, Result<RegionView>> {
        Box::pin(async move {
            let is_leader_view = consistency == Consistency::Leader;
            self.maybe_delay(tenant, is_leader_view).await;
            let mut view = self.replicas.view(tenant, consistency).await?;

            // A delay at this point lets the view go stale before it is used.
            if is_leader_view && self.hangs_on_next_view.swap(false, Relaxed) {
                self.hang(tenant).await;
            }
            self.maybe_delay(tenant, is_leader_view).await;

            // Some views miss the cache after a few reads.
            if self.random().is_multiple_of(5) {
                view.data = Arc::new(ColdCacheView {
                    view: view.data,
                    hits_left: (self.random() % 12).into(),
                });
            }
            Ok(view)
        })
    }

    fn write(
        &self,
        region: &Region,
        term: Option<Term>,
        batch: WriteBatch,
    ) -> BoxFuture<'_, Result<()>> {
        self.replicas.write(region, term, batch)
    }

    fn has_space(&self, region: &Region) -> bool {
        self.replicas.has_space(region)
    }
}

impl Cluster for SimHost {
    fn is_replaced(&self) -> bool {
        false
    }

    fn tenant(&self, tenant: TenantId) -> Option<Arc<Tenant>> {
        self.records.iter().find(|record| record.id == tenant.0).cloned()
    }

    fn forward(
        &self,
        tenant: TenantId,
        credentials: &Credentials,
        request: Request,
        allowance: MemoryAllowance,
    ) -> BoxFuture<'_, Result<Response>> {
        let (reply, response) = oneshot::channel();
        self.push(Effect::Forward(Box::new(ForwardedRequest {
            tenant,
            credentials: credentials.clone(),
            request,
            allowance,
            reply,
        })));
        response.map(|response| response.unwrap_or(Err(Error::TIMEOUT))).boxed()
    }
}

impl Runtime for SimHost {
    fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.sleep_for(duration.as_micros() as Moment)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.push(Effect::Spawn(task));
    }
}

impl HostRuntime for SimHost {
    fn random(&self) -> u64 {
        self.rng.lock().next_u64()
    }

    fn spawn_blocking(&self, _: TenantId, _: Lane, work: Box<dyn FnOnce() + Send>) {
        let delay = self.random() % (5 * MILLISECOND);
        self.spawn(self.sleep_for(delay).map(|()| work()).boxed());
    }
}
