//! The interface between a transactional client and the world: effects go out, and results fill slots.
//!
//! A client is a future that awaits only [`Slot`]s. There are no wakers: the world polls a client after it has filled
//! one of its slots, and at no other time.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use skerry_kv::storage::RequestContext;
use skerry_kv::txn;
use skerry_kv::txn::pessimistic_lock::{KeyLocked, PessimisticLock};
use skerry_kv::txn::{ReadCommand, WriteCommand};
use skerry_proto::kvrpcpb;
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::types::{StoreId, Ts};

use super::server::{Server, TaskFuture};
use crate::sim::trace::Moment;

/// A one-shot cell for a future value.
pub(in crate::sim) struct Slot<T>(Rc<RefCell<Option<T>>>);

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
    pub(super) fn fill(&self, thing: T) {
        self.0.borrow_mut().get_or_insert(thing);
    }

    /// Waits for the value.
    pub(super) async fn take(self) -> T {
        poll_fn(|_| match self.0.borrow_mut().take() {
            Some(thing) => Poll::Ready(thing),
            None => Poll::Pending,
        })
        .await
    }
}

/// A region as a client knows it.
#[derive(Clone, Debug)]
pub(super) struct Route {
    pub(super) region: Region,
    pub(super) leader: Option<Peer>,
}

/// A closure that runs when a result reaches its client.
pub(in crate::sim) type Delivery = Box<dyn FnOnce()>;

/// A request on its way to a store.
pub(in crate::sim) struct Rpc {
    /// Its name in the story.
    pub(super) name: &'static str,
    pub(super) store: StoreId,
    pub(super) region: u64,
    /// How long it may wait for locks, in addition to the usual timeout.
    pub(super) waits: Moment,
    /// Starts the task that serves it. Called twice if the request is duplicated.
    pub(super) begin: Box<dyn Fn(&Server) -> TaskFuture>,
    /// Delivers a timeout to the client.
    pub(super) give_up: RefCell<Option<Delivery>>,
}

/// An action that a client asks the world to perform.
pub(super) enum Effect {
    /// Sleep.
    Pause(Moment, Slot<()>),
    /// Get a timestamp.
    Stamp(Slot<Ts>),
    /// Look up the region and leader of a key, encoded like a region boundary.
    LookUp(Vec<u8>, Slot<Option<Route>>),
    /// Keep versions from a timestamp on for some seconds. Yields whether they are kept, unless the scheduler is away.
    Barrier(Ts, i64, Slot<Option<bool>>),
    /// Send a request.
    Send(Rpc),
    /// Add a line to the story.
    Tell(String),
    /// Count an event.
    Count(&'static str),
}

/// A store's answer, or the lack of one.
pub(super) enum Response<T> {
    Answer(txn::Result<T>),
    /// The request timed out.
    Silence,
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

    /// Does nothing for a while.
    pub(super) async fn pause(&self, span: Moment) {
        let slot = Slot::new();
        self.push(Effect::Pause(span, slot.clone()));
        slot.take().await;
    }

    /// A new timestamp.
    pub(super) async fn stamp(&self) -> Ts {
        let slot = Slot::new();
        self.push(Effect::Stamp(slot.clone()));
        slot.take().await
    }

    /// Sends a read.
    pub(super) fn read<C>(
        &self,
        name: &'static str,
        to: &Address,
        command: C,
    ) -> Slot<Response<C::Answer>>
    where
        C: ReadCommand + Clone + 'static,
    {
        let context = to.context;
        self.send(name, to, move |server| {
            let (store, command) = (server.store(), command.clone());
            Box::pin(async move { store.read(&context, command).await })
        })
    }

    /// Sends a write.
    pub(super) fn write<C>(&self, to: &Address, command: C) -> Slot<Response<C::Answer>>
    where
        C: WriteCommand + Clone + 'static,
    {
        let context = to.context;
        self.send(command.name(), to, move |server| {
            let (store, command) = (server.store(), command.clone());
            Box::pin(async move {
                let permit = store.permits().acquire(super::WRITE_BYTES).await;
                store.write(&context, &command, permit).await
            })
        })
    }

    /// Asks for locks, and waits at the store for at most `patience`.
    pub(super) fn lock(
        &self,
        to: &Address,
        command: PessimisticLock,
        patience: Moment,
    ) -> Slot<Response<Vec<KeyLocked>>> {
        let context = to.context;
        let run = move |server: &Server| server.lock(context, command.clone(), patience);
        self.send_to_wait("lock", to, patience, run)
    }

    /// Sends a request that `run` serves.
    pub(super) fn send<T: 'static>(
        &self,
        name: &'static str,
        to: &Address,
        run: impl Fn(&Server) -> Pin<Box<dyn Future<Output = txn::Result<T>>>> + 'static,
    ) -> Slot<Response<T>> {
        self.send_to_wait(name, to, 0, run)
    }

    /// Sends a request that may block at the store for up to `waits`.
    fn send_to_wait<T: 'static>(
        &self,
        name: &'static str,
        to: &Address,
        waits: Moment,
        run: impl Fn(&Server) -> Pin<Box<dyn Future<Output = txn::Result<T>>>> + 'static,
    ) -> Slot<Response<T>> {
        let slot = Slot::new();
        let (answered, late) = (slot.clone(), slot.clone());
        let begin = move |server: &Server| {
            let (running, answered) = (run(server), answered.clone());
            Box::pin(async move {
                let answer = running.await;
                Box::new(move || answered.fill(Response::Answer(answer))) as Delivery
            }) as TaskFuture
        };
        let give_up: Delivery = Box::new(move || late.fill(Response::Silence));
        self.push(Effect::Send(Rpc {
            name,
            store: to.store,
            region: to.region,
            waits,
            begin: Box::new(begin),
            give_up: RefCell::new(Some(give_up)),
        }));
        slot
    }
}

/// The store and region that a request goes to.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim) struct Address {
    pub(super) store: StoreId,
    pub(super) region: u64,
    context: RequestContext,
}

impl Address {
    pub(super) fn of(region: &Region, peer: Peer) -> Address {
        let context = RequestContext {
            region_id: region.region_id(),
            epoch: region.epoch(),
            peer_id: peer.peer_id(),
            store_id: peer.store(),
            term: None,
            api_version: 0,
            replica_read: false,
            stale_read: false,
        };
        Address { store: peer.store(), region: region.id, context }
    }

    pub(super) fn of_context(wire: &kvrpcpb::Context) -> Address {
        let context = RequestContext::from(wire);
        Address { store: context.store_id, region: wire.region_id, context }
    }

    pub(super) fn context(&self) -> RequestContext {
        self.context
    }
}
