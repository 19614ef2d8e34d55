//! etcd's API on one simulated store: the production code, over a [`Host`] whose timers, threads and connections are
//! [`Effect`]s that the world carries out.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake as _, Waker};
use std::time::Duration;

use futures_util::future::{BoxFuture, LocalBoxFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use skerry_base::random::Rng;
use skerry_base::time::Clock;
use skerry_etcd::host::{
    Allowance, Cluster, Config, Consistency, Lane, RaftStatus, Replicas, Runtime,
};
use skerry_etcd::watch::Watches;
use skerry_etcd::{Error, Etcd, Host, Request, Response, Result, TenantId};
use skerry_proto::etcdpb::Tenant;
use skerry_proto::metapb::Region;
use skerry_proto::types::Term;
use skerry_raftstore::engine::WriteBatch;
use skerry_raftstore::message::RegionView;
use skerry_storage::storage::etcd::{EtcdReplicas, Observer};
use skerry_storage::storage::{DiskSpace, Permits, ReplicatedStorage};
use tokio::sync::oneshot;

use crate::Settings;
use crate::invariants::Broken;
use crate::node::Node;
use crate::trace::{MILLISECOND, Moment};
use crate::transactions::server::{Cold, Woken};

/// Fewer than there are tenants, so that a batch sometimes waits for its permit.
const WRITES_MAX: usize = 2;
/// At one in this many of a leader's steps, its task hangs while the leadership moves away and back.
const HANGS: u64 = 120;

pub(super) type Reply = oneshot::Sender<Result<Response>>;
type Verdict = std::result::Result<(), Broken>;

pub(crate) struct Forwarded {
    pub(super) tenant: TenantId,
    pub(super) request: Request,
    pub(super) allowance: Allowance,
    pub(super) reply: Reply,
}

pub(super) enum Effect {
    Spawn(BoxFuture<'static, ()>),
    Sleep(Moment, oneshot::Sender<()>),
    Forward(Box<Forwarded>),
    /// To the store with this number.
    Respond(usize, Reply, Box<Result<Response>>),
    Hang(TenantId, Moment),
    Trace(String),
}

pub(crate) struct Server {
    pub(super) service: Arc<Service>,
    pub(super) space: Arc<DiskSpace>,
    tasks: FuturesUnordered<LocalBoxFuture<'static, Verdict>>,
    /// Whether a poll is scheduled.
    pub(super) is_due: bool,
    /// The number of disk writes when the tenants were last read.
    pub(super) observed_writes: u64,
}

pub(super) struct Service {
    pub(super) etcd: Arc<Etcd>,
    pub(super) watches: Arc<Watches>,
    pub(super) link: Arc<Link>,
}

/// All three parts of a [`Host`].
pub(super) struct Link {
    replicas: Arc<EtcdReplicas>,
    records: Vec<Arc<Tenant>>,
    clock: Arc<dyn Clock>,
    rng: Mutex<Rng>,
    effects: Mutex<Vec<Effect>>,
    woken: Arc<Woken>,
    is_dangerous: AtomicBool,
    /// Whether the next task that gets a leader's view hangs with it.
    pub(super) hangs_next: AtomicBool,
    pub(super) tells: bool,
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
        let space =
            if settings.full_disks { store.disk_space().clone() } else { DiskSpace::new(node.id) };
        let tells = settings.tells;
        let link = Arc::new(Link {
            replicas: EtcdReplicas::new(ReplicatedStorage::new(
                node.id,
                store,
                permits,
                space.clone(),
            )),
            records,
            clock: node.clock.clone(),
            rng: Mutex::new(rng),
            effects: Mutex::default(),
            woken: Arc::new(Woken(true.into())),
            is_dangerous: false.into(),
            hangs_next: false.into(),
            tells,
        });
        let host = Arc::new(Host {
            store_id: node.id,
            config,
            replicas: link.clone(),
            cluster: link.clone(),
            runtime: link.clone(),
            acknowledged: Default::default(),
        });
        let service =
            Arc::new(Service { etcd: Etcd::new(host.clone()), watches: Watches::new(host), link });
        service.link.replicas.observe(Arc::<Service>::downgrade(&service));
        Server { service, space, tasks: FuturesUnordered::new(), is_due: false, observed_writes: 0 }
    }

    pub(super) fn spawn(&self, task: impl Future<Output = Verdict> + 'static) {
        self.tasks.push(task.boxed_local());
        self.service.link.woken.wake_by_ref();
    }

    pub(super) fn has_woken(&self) -> bool {
        self.service.link.woken.0.load(Relaxed) || !self.service.link.effects().is_empty()
    }

    /// Polls the tasks that were woken.
    pub(super) fn poll(&mut self, is_dangerous: bool) -> (Vec<Effect>, Verdict) {
        let link = &self.service.link;
        link.is_dangerous.store(is_dangerous, Relaxed);
        link.woken.0.store(false, Relaxed);
        let (waker, mut verdict) = (Waker::from(link.woken.clone()), Ok(()));
        while let Poll::Ready(Some(ended)) =
            self.tasks.poll_next_unpin(&mut Context::from_waker(&waker))
        {
            verdict = verdict.and(ended);
        }
        (std::mem::take(&mut link.effects()), verdict)
    }
}

impl Drop for Server {
    /// A task that was not yet started holds the link that holds it, and would keep the store's disk in use.
    fn drop(&mut self) {
        self.service.link.effects().clear();
    }
}

impl Observer for Service {
    fn on_apply(&self, tenant: TenantId) {
        self.watches.notify(tenant);
    }

    fn on_role_change(&self, tenant: TenantId) {
        self.etcd.wake(tenant);
    }

    fn on_remove(&self, tenant: TenantId) {
        self.etcd.wake(tenant);
        self.watches.notify(tenant);
    }
}

impl Link {
    fn effects(&self) -> MutexGuard<'_, Vec<Effect>> {
        self.effects.lock().expect("no holder panics")
    }

    pub(super) fn push(&self, effect: Effect) {
        self.effects().push(effect);
    }

    pub(super) fn pause(&self, span: Moment) -> BoxFuture<'static, ()> {
        let (sender, receiver) = oneshot::channel();
        self.push(Effect::Sleep(span, sender));
        receiver.map(drop).boxed()
    }

    async fn hang(&self, tenant: TenantId) {
        let span = 50 * MILLISECOND + self.random() % (400 * MILLISECOND);
        self.push(Effect::Hang(tenant, span));
        self.pause(span).await;
    }

    /// Sometimes holds a task up, as a busy thread would.
    async fn delay(&self, tenant: TenantId, may_hang: bool) {
        if may_hang && self.is_dangerous.load(Relaxed) && self.random().is_multiple_of(HANGS) {
            self.hang(tenant).await;
        } else if self.random().is_multiple_of(10) {
            self.pause(self.random() % (10 * MILLISECOND)).await;
        }
    }
}

impl Replicas for Link {
    fn status(&self, tenant: TenantId) -> Option<RaftStatus> {
        self.replicas.status(tenant)
    }

    fn view(
        &self,
        tenant: TenantId,
        consistency: Consistency,
    ) -> BoxFuture<'_, Result<RegionView>> {
        Box::pin(async move {
            self.delay(tenant, consistency == Consistency::Leader).await;
            let mut view = self.replicas.view(tenant, consistency).await?;
            if consistency == Consistency::Leader && self.hangs_next.swap(false, Relaxed) {
                self.hang(tenant).await;
            }
            self.delay(tenant, consistency == Consistency::Leader).await;
            if self.random().is_multiple_of(5) {
                view.view =
                    Arc::new(Cold { view: view.view, hits_left: (self.random() % 12).into() });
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

impl Cluster for Link {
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
        allowance: Allowance,
    ) -> BoxFuture<'_, Result<Response>> {
        let (reply, response) = oneshot::channel();
        self.push(Effect::Forward(Box::new(Forwarded { tenant, request, allowance, reply })));
        response.map(|response| response.unwrap_or(Err(Error::TIMEOUT))).boxed()
    }
}

impl Runtime for Link {
    fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    fn random(&self) -> u64 {
        self.rng.lock().expect("no holder panics").draw()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.pause(duration.as_micros() as Moment)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.push(Effect::Spawn(task));
    }

    fn spawn_blocking(&self, _: TenantId, _: Lane, work: Box<dyn FnOnce() + Send>) {
        self.spawn(self.pause(self.random() % (5 * MILLISECOND)).map(|()| work()).boxed());
    }
}
