//! The simulated network as a [`Transport`] of the shipped client.
//!
//! A transport must be `Send`, and the simulator's mailbox is not. So the transport only queues jobs, and
//! [`SimTransport::drive`] runs them beside the client's own future. Dropping that future kills the client with all its
//! background tasks.
//!
//! The transport also checks that a silent store costs a client no more than a dead one: once a request to it is lost,
//! no request for any region follows until a ping succeeds.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::{Either, select};
use parking_lot::{Mutex, MutexGuard};
use skerry_base::runtime::Runtime;
use skerry_base::time::splitmix64;
use skerry_client::{Error, Result};
use skerry_client_core::Transport;
use skerry_client_core::message::{Request, Response};
use skerry_client_core::transport::BoxFuture;
use skerry_proto::kvrpcpb::PrewriteRequest;
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::types::{StoreId, Ts};
use tokio::sync::oneshot;

use super::client::SharedState;
use super::commit_steps::CommitProgress;
use super::dialect::{self, Dialect};
use super::mailbox::Outbox;
use super::server::{Message, WakeFlag};
use crate::invariants::FAILED_STORE_AVOIDED;
use crate::trace::Moment;

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// The part of a transport that is not `Send`: a client's connection to the world.
pub(super) struct ClientLink {
    pub(super) outbox: Outbox,
    pub(super) shared: Rc<SharedState>,
    /// The dialect of the running transaction.
    pub(super) dialect: RefCell<Dialect>,
    /// How far the commit of the running transaction has come.
    pub(super) commit: RefCell<CommitProgress>,
}

/// The transport and runtime that the shipped client uses in the simulator.
#[derive(Default)]
pub(super) struct SimTransport(Mutex<State>);

#[derive(Default)]
struct State {
    /// The simulated time of the latest poll.
    now: Moment,
    /// The jobs that [`SimTransport::drive`] has not started yet.
    jobs: Vec<Box<dyn FnOnce(Rc<ClientLink>) -> Task + Send>>,
    stores: BTreeMap<StoreId, StoreHistory>,
}

/// What the client has been told about a store.
#[derive(Default)]
struct StoreHistory {
    /// When a ping last succeeded.
    pinged_at: Moment,
    /// When the client first learned of the loss of a request that it had sent after that ping.
    lost_at: Option<Moment>,
}

/// Discards the jobs that the destructors of a crashed client queue. They hold the transport, so they would leak it.
struct DiscardJobsOnDrop<'a>(&'a SimTransport);

impl Drop for DiscardJobsOnDrop<'_> {
    fn drop(&mut self) {
        loop {
            // Dropping a job may queue another, so the lock is released first.
            let job = self.0.state().jobs.pop();
            if job.is_none() {
                return;
            }
        }
    }
}

impl SimTransport {
    /// Runs `main` and the transport's jobs, forever.
    pub(super) async fn drive(&self, main: Task, link: Rc<ClientLink>) {
        let _discard_jobs = DiscardJobsOnDrop(self);
        let mut tasks = vec![main];
        let woken = Arc::new(WakeFlag(AtomicBool::new(false)));
        let waker = Waker::from(woken.clone());

        let poll_all = poll_fn(|_| {
            let context = &mut Context::from_waker(&waker);
            self.state().now = link.shared.time.get();

            // The world polls a client only after a delivery, so all work that is possible now must be done now.
            loop {
                tasks.retain_mut(|task| task.as_mut().poll(context).is_pending());
                let jobs = std::mem::take(&mut self.state().jobs);
                if !woken.0.swap(false, Ordering::Relaxed) && jobs.is_empty() {
                    return Poll::Pending;
                }
                tasks.extend(jobs.into_iter().map(|job| job(link.clone())));
            }
        });
        poll_all.await
    }

    /// Queues a job that needs the [`ClientLink`], and returns a future for its output. Dropping the future cancels it.
    fn run<T: Send + 'static>(
        &self,
        job: impl AsyncFnOnce(&ClientLink) -> T + Send + 'static,
    ) -> BoxFuture<'static, T> {
        let (mut sender, receiver) = oneshot::channel();
        let task = |link: Rc<ClientLink>| -> Task {
            Box::pin(async move {
                // A job that the client has given up on must not change the dialect of a later transaction.
                let output = match select(pin!(sender.closed()), pin!(job(&link))).await {
                    Either::Left(_) => return,
                    Either::Right((output, _)) => output,
                };
                let _ = sender.send(output);
            })
        };

        self.state().jobs.push(Box::new(task));
        Box::pin(async { receiver.await.expect("jobs are dropped only with their client") })
    }

    /// Fails the run if `request` is for a region, and goes to a store that the client must avoid.
    fn check_destination(&self, store: StoreId, request: &mut Request) {
        let mut state = self.state();
        let now = state.now;
        let lost_at = state.stores.entry(store).or_default().lost_at;
        let region = request.context().region_id;

        // A request may have been cleared for sending in the very moment of the loss.
        let Some(lost_at) = lost_at.filter(|lost_at| region != 0 && *lost_at < now) else { return };
        let details = format!(
            "{} for region {region} goes to {store}, {} µs after a request to it was lost",
            request.name(),
            now - lost_at
        );
        state.jobs.push(Box::new(|link| {
            link.report_broken(FAILED_STORE_AVOIDED, details);
            Box::pin(async {})
        }));
    }

    /// Records that a request to `store` from the moment `sent_at` has been lost.
    fn record_loss(&self, store: StoreId, sent_at: Moment) {
        let mut state = self.state();
        let now = state.now;
        let history = state.stores.entry(store).or_default();
        if sent_at > history.pinged_at {
            history.lost_at.get_or_insert(now);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl Transport for SimTransport {
    fn send(&self, store: StoreId, mut request: Request) -> BoxFuture<'_, Result<Response>> {
        self.check_destination(store, &mut request);

        let sent_at = self.state().now;
        let response = self.run(async move |link| link.exchange(request).await);
        Box::pin(async move {
            let result = response.await;
            if matches!(result, Err(Error::Unknown(_))) {
                self.record_loss(store, sent_at);
            }
            result
        })
    }

    fn ping(&self, store: StoreId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if !self.run(async move |link| link.outbox.ping(store).await).await {
                return Err(Error::Unknown("the connection broke".into()));
            }

            let mut state = self.state();
            let history = StoreHistory { pinged_at: state.now, lost_at: None };
            state.stores.insert(store, history);
            Ok(())
        })
    }

    fn region<'a>(&'a self, boundary: &'a [u8]) -> BoxFuture<'a, Result<(Region, Option<Peer>)>> {
        let boundary = boundary.to_vec();
        self.run(async move |link| {
            link.outbox
                .look_up_region(boundary)
                .await
                .ok_or(Error::Busy("no region is known".into()))
        })
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Ts>> {
        self.run(async |link| Ok(link.outbox.timestamp().await))
    }

    fn runtime(self: Arc<Self>) -> Arc<dyn Runtime> {
        self
    }
}

impl Runtime for SimTransport {
    fn now(&self) -> Duration {
        Duration::from_micros(self.state().now)
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        self.run(async move |link| link.outbox.sleep(time.as_micros() as Moment).await)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.state().jobs.push(Box::new(|_| task));
    }
}

impl ClientLink {
    pub(super) fn new(outbox: Outbox, shared: Rc<SharedState>) -> Rc<ClientLink> {
        let dialect = RefCell::default();
        Rc::new(ClientLink { outbox, shared, dialect, commit: RefCell::default() })
    }

    /// Sends a request in the dialect of the running transaction.
    async fn exchange(&self, mut request: Request) -> Result<Response> {
        if !self.dialect.borrow_mut().rewrite_request(&mut request) {
            // The only request that a dialect suppresses is a ResolveLock.
            return Ok(Response::Resolve(Box::default()));
        }
        if matches!(&request, Request::Prewrite(prewrite) if prewrite.mutations.is_empty()) {
            // The client only waits for its turn, which is no step of a commit.
            return self.outbox.send(Message::Plain(request)).await;
        }

        self.count(request.name());
        if let Some(event) = self.dialect.borrow().coverage_event(&request) {
            self.count(event);
        }
        if let Request::Prewrite(prewrite) = &request
            && prewrite.try_one_pc
        {
            self.shared.one_phase_txns.borrow_mut().insert(prewrite.start_version.into());
        }

        self.before_request(&request).await;

        let Dialect { is_pipelined, uses_point_get, .. } = *self.dialect.borrow();
        let mut response = match &request {
            Request::Prewrite(prewrite) if is_pipelined => self.flush(prewrite).await?,
            Request::BatchGet(get) if uses_point_get && get.keys.len() == 1 => {
                self.outbox.send(Message::Get(get.clone())).await?
            }
            _ => self.outbox.send(Message::Plain(request.clone())).await?,
        };

        self.inspect(&request, &mut response);
        match (&request, &response) {
            (Request::Status(request), Response::Status(status)) => {
                self.probe_rollback(request, status).await;
            }
            (Request::Rollback(request), Response::Rollback(response)) => {
                self.probe_late_prewrite(request, response).await;
            }
            _ => {}
        }
        self.dialect.borrow_mut().rewrite_response(&request, &mut response);
        self.after_response(&request, &response).await;
        Ok(response)
    }

    /// Sends a prewrite as two flushes: first draft values, and then the real ones. Sometimes the drafts follow once
    /// more, as a delayed duplicate would.
    async fn flush(&self, prewrite: &PrewriteRequest) -> Result<Response> {
        let repeats_drafts = splitmix64(prewrite.start_version).is_multiple_of(3);
        let generations: &[u64] = if repeats_drafts { &[1, 2, 1] } else { &[1, 2] };
        for &generation in generations {
            let flush = Box::new(dialect::to_flush_request(prewrite, generation));
            match self.outbox.send(Message::Flush(flush)).await? {
                Response::Prewrite(response)
                    if response.region_error.is_none() && response.errors.is_empty() => {}
                failure => return Ok(failure),
            }
        }

        self.count("txn: flushed again");
        Ok(Response::Prewrite(Box::default()))
    }
}
