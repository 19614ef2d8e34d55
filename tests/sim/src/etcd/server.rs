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
use skerry_etcd::{Error, Etcd, Host, Request, Response, Result, TenantId};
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

/// Fewer than there are tenants, so that a batch sometimes waits for its permit.
const WRITES_MAX: usize = 2;
/// At one in this many of a leader's steps, its task hangs while the leadership moves away and back.
const HANG_ONE_IN: u64 = 120;

pub(super) type Reply = oneshot::Sender<Result<Response>>;
type CheckResult = std::result::Result<(), InvariantViolation>;

pub(crate) struct ForwardedRequest {
    pub(super) tenant: TenantId,
    pub(super) request: Request,
    pub(super) allowance: MemoryAllowance,
    pub(super) reply: Reply,
}

pub(super) enum Effect {
    Spawn(BoxFuture<'static, ()>),
    Sleep(Moment, oneshot::Sender<()>),
    Forward(Box<ForwardedRequest>),
    /// To the store with this number.
    Respond(usize, Reply, Box<Result<Response>>),
    Hang(TenantId, Moment),
    Trace(String),
}

pub(crate) struct Server {
    pub(super) service: Arc<Service>,
    pub(super) disk_space: Arc<DiskSpace>,
    tasks: FuturesUnordered<LocalBoxFuture<'static, CheckResult>>,
    /// Whether a poll is scheduled.
    pub(super) is_poll_scheduled: bool,
    /// The number of disk writes when the tenants were last read.
    pub(super) observed_writes: u64,
}

pub(super) struct Service {
    pub(super) etcd: Arc<Etcd>,
    pub(super) watches: Arc<Watches>,
    pub(super) host: Arc<SimHost>,
}

/// All three parts of a [`Host`].
pub(super) struct SimHost {
    replicas: Arc<EtcdReplicas>,
    records: Vec<Arc<Tenant>>,
    clock: Arc<dyn Clock>,
    rng: Mutex<Rng>,
    effects: Mutex<Vec<Effect>>,
    woken: Arc<WakeFlag>,
    is_fault_phase: AtomicBool,
    /// Whether the next task that gets a leader's view hangs with it.
    pub(super) hangs_on_next_view: AtomicBool,
    pub(super) prints_trace: bool,
}

impl Server {
    /// For a store that has just started.
    pub(super) fn new(
        node: &Node,
        config: Config,
        records: Vec<Arc<Tenant>>,
        rng: Rng,
        settings: &Settings,
    ) -> Server {
        let store = node.store.as_ref().expect("it has started").handle().clone();
        let permits = Permits::new(WRITES_MAX, 1 << 20);
        // In other runs a full disk only refuses requests, and the replicas do not know of it.
        let disk_space =
            if settings.full_disks { store.disk_space().clone() } else { DiskSpace::new(node.id) };
        let prints_trace = settings.prints_trace;
        let link = Arc::new(SimHost {
            replicas: EtcdReplicas::new(ReplicatedStorage::new(
                node.id,
                store,
                permits,
                disk_space.clone(),
            )),
            records,
            clock: node.clock.clone(),
            rng: Mutex::new(rng),
            effects: Mutex::default(),
            woken: Arc::new(WakeFlag(true.into())),
            is_fault_phase: false.into(),
            hangs_on_next_view: false.into(),
            prints_trace,
        });
        let host = Arc::new(Host {
            store_id: node.id,
            config,
            replicas: link.clone(),
            cluster: link.clone(),
            runtime: link.clone(),
            acknowledged: Default::default(),
        });
        let service = Arc::new(Service {
            etcd: Etcd::new(host.clone()),
            watches: Watches::new(host),
            host: link,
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

    /// Polls the tasks that were woken.
    pub(super) fn poll(&mut self, is_dangerous: bool) -> (Vec<Effect>, CheckResult) {
        let link = &self.service.host;
        link.is_fault_phase.store(is_dangerous, Relaxed);
        link.woken.0.store(false, Relaxed);
        let waker = Waker::from(link.woken.clone());
        let mut verdict = Ok(());
        while let Poll::Ready(Some(ended)) =
            self.tasks.poll_next_unpin(&mut Context::from_waker(&waker))
        {
            verdict = verdict.and(ended);
        }
        (std::mem::take(&mut link.effects.lock()), verdict)
    }
}

impl Drop for Server {
    /// A task that was not yet started holds the link that holds it, and would keep the store's disk in use.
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

    pub(super) fn sleep_for(&self, span: Moment) -> BoxFuture<'static, ()> {
        let (sender, receiver) = oneshot::channel();
        self.push(Effect::Sleep(span, sender));
        receiver.map(drop).boxed()
    }

    async fn hang(&self, tenant: TenantId) {
        let span = 50 * MILLISECOND + self.random() % (400 * MILLISECOND);
        self.push(Effect::Hang(tenant, span));
        self.sleep_for(span).await;
    }

    /// Sometimes holds a task up, as a busy thread would.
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
            self.maybe_delay(tenant, consistency == Consistency::Leader).await;
            let mut view = self.replicas.view(tenant, consistency).await?;
            if consistency == Consistency::Leader && self.hangs_on_next_view.swap(false, Relaxed) {
                self.hang(tenant).await;
            }
            self.maybe_delay(tenant, consistency == Consistency::Leader).await;
            if self.random().is_multiple_of(5) {
                view.view = Arc::new(ColdCacheView {
                    view: view.view,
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
        request: Request,
        allowance: MemoryAllowance,
    ) -> BoxFuture<'_, Result<Response>> {
        let (reply, response) = oneshot::channel();
        self.push(Effect::Forward(Box::new(ForwardedRequest {
            tenant,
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
        self.spawn(self.sleep_for(self.random() % (5 * MILLISECOND)).map(|()| work()).boxed());
    }
}
