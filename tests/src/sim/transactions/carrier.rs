//! The simulated network as a [`Carrier`] of the shipped client.
//!
//! A carrier must be `Send`, and the simulator's mailbox is not. So the carrier only queues jobs, and
//! [`SimCarrier::drive`] runs them beside the client's own future. Dropping that future kills the client with all its
//! background tasks.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use skerry_client::carrier::BoxFuture;
use skerry_client::message::{Request, Response};
use skerry_client::{Carrier, Error, Result};
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::types::{StoreId, Ts};
use tokio::sync::oneshot;

use super::client::Shared;
use super::mailbox::{self, Address, Effect, Outbox, Slot};
use crate::sim::trace::Moment;

type Task = Pin<Box<dyn Future<Output = ()>>>;

#[derive(Default)]
pub(super) struct SimCarrier(Mutex<State>);

#[derive(Default)]
struct State {
    now: Moment,
    jobs: Vec<Box<dyn FnOnce(Outbox) -> Task + Send>>,
    for_update_ts: Ts,
}

impl SimCarrier {
    /// Returns the timestamp of the latest lock request, at which the history records its read.
    pub(super) fn for_update_ts(&self) -> Ts {
        self.state().for_update_ts
    }

    /// Runs `main` and the carrier's jobs, forever.
    pub(super) async fn drive(&self, main: Task, outbox: Outbox, shared: Rc<Shared>) {
        let mut tasks = vec![main];
        let poll_all = poll_fn(|context| {
            self.state().now = shared.time.get();
            loop {
                let before = tasks.len();
                tasks.retain_mut(|task| task.as_mut().poll(context).is_pending());
                let jobs = std::mem::take(&mut self.state().jobs);
                // Only a finished job can have unblocked another task.
                if tasks.len() == before && jobs.is_empty() {
                    return Poll::Pending;
                }
                tasks.extend(jobs.into_iter().map(|job| job(outbox.clone())));
            }
        });
        poll_all.await
    }

    fn run<T: Send + 'static>(
        &self,
        job: impl AsyncFnOnce(Outbox) -> T + Send + 'static,
    ) -> BoxFuture<'static, T> {
        let (sender, receiver) = oneshot::channel();
        let task = |outbox| Box::pin(async { drop(sender.send(job(outbox).await)) }) as Task;
        self.state().jobs.push(Box::new(task));
        Box::pin(async { receiver.await.expect("jobs die only with their client") })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no holder panics")
    }
}

impl Carrier for SimCarrier {
    fn send(&self, _: StoreId, mut request: Request) -> BoxFuture<'_, Result<Response>> {
        if let Request::Lock(lock) = &request {
            self.state().for_update_ts = lock.for_update_ts.into();
        }
        self.run(async move |outbox| {
            let (name, to) = (request.name(), Address::of_context(request.context()));
            outbox.push(Effect::Count(name));
            let slot = outbox.send(name.trim_start_matches("kv_"), &to, move |server| {
                let (service, request) = (server.service(), request.clone());
                Box::pin(async move { Ok(request.serve(&service).await) })
            });
            match slot.take().await {
                mailbox::Response::Answer(Ok(result)) => result,
                _ => Err(Error::Unknown("the connection broke".to_string())),
            }
        })
    }

    fn region<'a>(&'a self, boundary: &'a [u8]) -> BoxFuture<'a, Result<(Region, Option<Peer>)>> {
        let boundary = boundary.to_vec();
        self.run(async move |outbox| {
            let slot = Slot::new();
            outbox.push(Effect::LookUp(boundary, slot.clone()));
            let route = slot.take().await.ok_or(Error::Busy("no region is known".to_string()))?;
            Ok((route.region, route.leader))
        })
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Ts>> {
        self.run(async |outbox| Ok(outbox.stamp().await))
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.state().now)
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        self.run(async move |outbox| outbox.pause(time.as_micros() as Moment).await)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.state().jobs.push(Box::new(|_| task));
    }
}
