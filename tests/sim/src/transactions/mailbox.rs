//! The interface between a transactional client and the world: effects go out, and results fill slots.
//!
//! A client is a future that awaits only [`Slot`]s. There are no wakers: the world polls a client after it has filled
//! one of its slots, and at no other time.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use skerry_client::Result;
use skerry_client_core::message::Response;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::types::{StoreId, Ts};
use skerry_scheduler::cluster::ownership::{OwnerCheck, OwnerVerdict};
use tokio::sync::oneshot;

use super::commit_steps::CommitStep;
use super::server::Message;
use crate::trace::Moment;

/// A one-shot cell for a future value.
pub(crate) struct Slot<T>(Rc<RefCell<Option<T>>>);

impl<T> Clone for Slot<T> {
    fn clone(&self) -> Slot<T> {
        Slot(self.0.clone())
    }
}

impl<T> Slot<T> {
    pub(super) fn new() -> Slot<T> {
        Slot(Rc::default())
    }

    /// Stores the value, unless the slot already has one.
    pub(super) fn fill(&self, value: T) {
        self.0.borrow_mut().get_or_insert(value);
    }

    /// Waits for the value.
    pub(super) async fn take(self) -> T {
        poll_fn(|_| match self.0.borrow_mut().take() {
            Some(value) => Poll::Ready(value),
            None => Poll::Pending,
        })
        .await
    }
}

/// A closure that runs when a result reaches its client.
pub(crate) type Delivery = Box<dyn FnOnce()>;

/// A request on its way to a store.
pub(crate) struct Rpc {
    pub(super) message: Message,
    /// Filled by the response, or by a broken connection.
    pub(super) response: Slot<Result<Response>>,
}

/// An action that a client asks the world to perform.
pub(super) enum Effect {
    /// Sleep for the given time.
    Sleep(Moment, Slot<()>),
    /// Get a timestamp.
    GetTimestamp(Slot<Ts>),
    /// Look up the region and leader of a key, encoded like a region boundary.
    LookUpRegion(Vec<u8>, Slot<Option<(Region, Option<Peer>)>>),
    /// Set a named GC barrier at a timestamp for some seconds. Yields whether it is set, or `None` if the scheduler is
    /// unavailable.
    SetBarrier(&'static str, Ts, i64, Slot<Option<bool>>),
    /// List the deletions in a range and above a timestamp. Yields `None` if the scheduler is unavailable.
    /// This needs a channel, because a slot has no waker, and a backup polls its subtasks only when they are woken.
    ListDeletions(RangeDeletion, oneshot::Sender<Option<Vec<RangeDeletion>>>),
    /// Check whether the cluster owns a backup location. Yields `None` if the scheduler is unavailable.
    CheckOwner(OwnerCheck, oneshot::Sender<Option<OwnerVerdict>>),
    /// Send a request.
    Send(Rpc),
    /// Ping a store. Yields whether it has responded.
    Ping(StoreId, Slot<bool>),
    /// Go on with a commit, unless the world crashes or stalls the client at this step.
    ReachStep(CommitStep, Slot<()>),
    /// Add a line to the trace.
    Trace(String),
    /// Count an event.
    Count(&'static str),
}

/// A client's pending effects.
#[derive(Clone, Default)]
pub(super) struct Outbox(Rc<RefCell<Vec<Effect>>>);

impl Outbox {
    pub(super) fn push(&self, effect: Effect) {
        self.0.borrow_mut().push(effect);
    }

    pub(super) fn take(&self) -> Vec<Effect> {
        std::mem::take(&mut self.0.borrow_mut())
    }

    /// Sleeps for a `duration` of simulated time.
    pub(super) async fn sleep(&self, duration: Moment) {
        let slot = Slot::new();
        self.push(Effect::Sleep(duration, slot.clone()));
        slot.take().await;
    }

    /// Fetches a new timestamp, waiting for the scheduler if necessary.
    pub(super) async fn timestamp(&self) -> Ts {
        let slot = Slot::new();
        self.push(Effect::GetTimestamp(slot.clone()));
        slot.take().await
    }

    /// Looks up the region that contains an encoded key, and its leader. Returns `None` if the scheduler is
    /// unavailable or knows no such region.
    pub(super) async fn look_up_region(&self, boundary: Vec<u8>) -> Option<(Region, Option<Peer>)> {
        let slot = Slot::new();
        self.push(Effect::LookUpRegion(boundary, slot.clone()));
        slot.take().await
    }

    /// Pings a store, and returns whether it has responded.
    pub(super) async fn ping(&self, store: StoreId) -> bool {
        let slot = Slot::new();
        self.push(Effect::Ping(store, slot.clone()));
        slot.take().await
    }

    /// Sends a request, and waits for its response.
    pub(super) async fn send(&self, message: Message) -> Result<Response> {
        let response = Slot::new();
        self.push(Effect::Send(Rpc { message, response: response.clone() }));
        response.take().await
    }
}
