//! Runs with transactions: the shipped client commits across regions, through the stores' real gRPC handlers, under all
//! the faults of other runs.
//!
//! ```text
//!   workload ──► shipped client ──► dialect ── requests ──► Server: tasks over KvService ── commands ──► Store
//!                     │  ▲                                      │
//!                     │  └───────────── responses ──────────────┘
//!                     └── timestamps, look-ups ──► scheduler, whose oracle loses power too
//! ```
//!
//! 1. `workloads` picks the reads and writes, `client` records them, and `transport` connects the shipped client to the
//!    world. Most transactions speak a `dialect`, to send what only other clients do. [`server`] is the layer above a
//!    store; `stores` drives it, and `observe` reads its responses.
//! 2. Requests are delayed, connections break, and responses are lost. A client may die whenever it receives something:
//!    its transaction is abandoned, its requests in flight still arrive, and it restarts with no state.
//! 3. In addition the scheduler loses power, its clock jumps, and a leader's executor hangs while the leadership moves
//!    to another store and back (`trouble`).
//! 4. [`Records`] checks the invariants after every step.
//! 5. Old versions are collected throughout (`garbage`), so slow transactions are refused.
//! 6. Stores report lock waits to the detector (`deadlocks`), and no cycle may last.
//! 7. At the end a last client resolves leftover locks and reads everything, once before the final garbage collection
//!    and once after. Unknown outcomes are filled in from the records, and [`crate::checker::isolation`] checks the
//!    history.
//!
//! In every third seed clients also pipeline and share locks, and replicas are read without leaders (`stale_reads`).
//! Not in all: `rounds` of resolved timestamps raise `max_ts`, which would hide a command that fails to.
//!
//! In a run with *backups*, the first client also backs up the cluster (`backups`), and the second deletes ranges
//! (`deletions`). In a `hostile` run, the first client attacks the others. In others, some clients follow `watches`.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use skerry_base::random::Rng;
use skerry_proto::gcpb::{RangeDeletion, ReportResponse};
use skerry_proto::kvrpcpb;
use skerry_proto::metapb::Peer;
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::Status;

use super::invariants::cycles::Cycles;
use super::invariants::records::Records;
use super::invariants::{Broken, CLIENTS_CONTENT, SNAPSHOTS, TOLD_STAYS, hold};
use super::queue::Event;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;
use crate::checker::isolation::{Checked, check};

mod backup_log;
mod backups;
mod client;
mod deadlocks;
pub(crate) mod deletions;
mod dialect;
mod garbage;
pub(crate) mod hostile;
mod mailbox;
mod observe;
mod raw_pairs;
mod rounds;
pub mod server;
mod stale_reads;
mod stores;
mod transport;
mod trouble;
mod watches;
mod workloads;

use self::client::{App, Progress, Shared};
use self::deadlocks::DetectorEvent;
use self::garbage::Question;
use self::mailbox::{Delivery, Effect, Outbox, Rpc, Slot};
use self::rounds::RoundEvent;
use self::server::StampRequest;
use self::transport::{Link, SimTransport};
use self::workloads::Profile;

/// How long a connection may be silent before it breaks.
const PATIENCE: Moment = 1_200 * MILLISECOND;

/// How long a store works on a request before dropping it.
const DEADLINE: Moment = 4 * SECOND;

/// Client deaths per thousand deliveries.
const DEATHS: u64 = 4;

/// Per thousand requests: those delayed by up to two seconds, and those whose connection breaks at once. The client
/// repeats these, so that two copies are in flight.
const LATE: u64 = 40;
const CUT_OFF: u64 = 25;

/// Per thousand prewrites: those that lag behind the rest of their transaction. By the time they arrive other clients
/// may have rolled it back, while its own client still waits.
const STRAGGLERS: u64 = 200;

/// Draws from [`STRAGGLERS`] up to this give a prewrite that a leader change overtakes.
const OVERTAKEN: u64 = 300;

/// A future event in a run with transactions.
pub(super) enum TxnEvent {
    /// A client starts or restarts.
    Begin { client: usize },
    /// Something reaches a client.
    Reach { client: usize, life: u64, delivery: Delivery },
    /// A client wants a timestamp.
    Stamp { client: usize, life: u64, slot: Slot<Ts> },
    /// A store wants a timestamp.
    StampStore(StampRequest),
    /// A request reaches a store.
    Arrive { client: usize, life: u64, rpc: Box<Rpc> },
    /// An executor's tasks are polled.
    Poll { node: usize, life: u64 },
    /// A pause in an executor is over.
    TimerFires { node: usize, life: u64, timer: Slot<()> },
    /// A request's deadline passes.
    Deadline { node: usize, life: u64, task: u64 },
    /// A fault may be injected.
    Disturb,
    /// A region's leadership is transferred to `heir`.
    HandOver { region: u64, heir: Peer },
    /// The scheduler advances garbage collection.
    Collect,
    /// A store reports its GC progress to the scheduler.
    Confer { node: usize },
    /// The scheduler's GC order reaches the store.
    Ordered { node: usize, life: u64, order: Box<ReportResponse>, asked_at: Duration },
    /// A GC query about a transaction reaches a leader.
    Inquire { to: Box<kvrpcpb::Context>, question: Question },
    /// A step of a store's round of resolved timestamps.
    Round { node: usize, life: u64, event: Box<RoundEvent> },
    /// A step of deadlock detection.
    DetectorEvent(DetectorEvent),
}

impl std::fmt::Debug for TxnEvent {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("an event of transactions")
    }
}

/// The transactional clients and the state of their invariants.
pub(super) struct Transactions {
    lives: Vec<Life>,
    shared: Rc<Shared>,
    profile: Profile,
    pub(super) records: Records,
    cycles: Cycles,
    rng: Rng,
}

/// The world's handle on a client.
struct Life {
    /// How often it has started. Events for an earlier life are dropped.
    number: u64,
    /// Its future, while it is alive.
    going: Option<Pin<Box<dyn Future<Output = ()>>>>,
    outbox: Outbox,
    progress: Rc<Progress>,
}

impl Transactions {
    pub(super) fn new(clients: usize, stores: usize, seed: u64) -> Transactions {
        let life =
            |_| Life { number: 0, going: None, outbox: Outbox::default(), progress: Rc::default() };
        Transactions {
            // One extra client does the final cleanup and reads.
            lives: (0..=clients).map(life).collect(),
            shared: Rc::default(),
            profile: Profile::of_seed(seed),
            records: Records::new(stores),
            cycles: Cycles::default(),
            rng: Rng::for_purpose(seed, "happenings"),
        }
    }

    /// Returns how many transactions each client has finished, except for the extra one.
    pub(super) fn ended(&self) -> Vec<u64> {
        let clients = &self.lives[..self.lives.len() - 1];
        clients.iter().map(|life| life.progress.ended.get()).collect()
    }

    pub(super) fn set_busy(&self, is_busy: bool) {
        self.shared.is_busy.set(is_busy);
    }

    pub(super) fn last_backup(&self) -> Option<(Status, Option<String>)> {
        self.shared.last_backup.borrow().clone()
    }

    /// Checks the clients' history for snapshot isolation, and the backups of deleted ranges.
    pub(super) fn check(&self) -> Result<Checked, Broken> {
        self.shared.deletions.borrow().check(&self.records)?;
        watches::commits::check(&self.shared, &self.records)?;
        let mut history = self.shared.history.borrow().clone();
        for transaction in &mut history {
            let recorded = self.records.commit_of(transaction.start_ts);
            let reported = self.shared.reported.borrow().get(&transaction.start_ts).copied();
            // A one-phase commit whose response was lost may be repeated in two phases, with a later timestamp.
            let tried_one_phase = self.shared.one_phase.borrow().contains(&transaction.start_ts);
            let is_as_accepted = |accepted| {
                recorded.is_some_and(|at| at == accepted || tried_one_phase && at < accepted)
            };
            let is_true = reported != Some(recorded.is_none())
                && transaction.commit_ts.is_none_or(is_as_accepted);
            hold(is_true, TOLD_STAYS, || format!("recorded is {recorded:?}: {transaction}"))?;
            transaction.commit_ts = recorded;
        }
        let judged = check(&history);
        judged.map_err(|wrong| Broken { invariant: SNAPSHOTS, what: wrong.to_string() })
    }
}

impl World {
    /// The clients of a run with transactions; other runs have none.
    fn txns(&mut self) -> &mut Transactions {
        self.transactions.as_mut().expect("only runs with transactions have such events")
    }

    fn plan_txn_event(&mut self, at: Moment, event: TxnEvent) {
        self.queue.plan(at, Event::Transactions(Box::new(event)));
    }

    /// Schedules the initial events of a run with transactions.
    pub(super) fn begin_transactions(&mut self) {
        self.txns().set_busy(true);
        for client in 0..self.txns().lives.len() - 1 {
            let at = self.rng.between(SECOND, 2 * SECOND);
            self.plan_txn_event(at, TxnEvent::Begin { client });
        }
        self.plan_txn_event(5 * SECOND, TxnEvent::Disturb);
        self.plan_txn_event(SECOND / 2, TxnEvent::Collect);
        self.plan_detector_event(SECOND, DetectorEvent::Look);
        for node in 0..self.nodes.len() {
            self.plan_txn_event(SECOND / 2, TxnEvent::Confer { node });
        }
    }

    pub(super) fn happens(&mut self, event: TxnEvent) -> Result<(), Broken> {
        match event {
            TxnEvent::Begin { client } => self.client_begins(client),
            TxnEvent::Reach { client, life, delivery } => self.reach(client, life, delivery),
            TxnEvent::Stamp { client, life, slot } => match self.timestamp()? {
                Some(ts) => {
                    self.answer_client(client, life, Box::new(move || slot.fill(ts)));
                    Ok(())
                }
                None => {
                    let again = TxnEvent::Stamp { client, life, slot };
                    self.plan_txn_event(self.now + 20 * MILLISECOND, again);
                    Ok(())
                }
            },
            TxnEvent::StampStore(request) => self.stamp_store(request),
            TxnEvent::Arrive { client, life, rpc } => self.arrive(client, life, rpc),
            TxnEvent::Poll { node, life } => self.poll(node, life),
            TxnEvent::TimerFires { node, life, timer } => {
                if let Some(server) = self.server_of(node, life) {
                    server.fire(timer);
                    self.wake_executor(node);
                }
                Ok(())
            }
            TxnEvent::Deadline { node, life, task } => {
                if let Some(server) = self.server_of(node, life) {
                    server.abandon(task);
                    // Other tasks may have been waiting for something that it held.
                    self.wake_executor(node);
                }
                Ok(())
            }
            TxnEvent::Disturb => self.disturb_transactions(),
            TxnEvent::HandOver { region, heir } => {
                self.hand_over(region, heir);
                Ok(())
            }
            TxnEvent::Collect => self.drive_collection(),
            TxnEvent::Confer { node } => {
                self.confer(node);
                Ok(())
            }
            TxnEvent::Ordered { node, life, order, asked_at } => {
                self.ordered(node, life, *order, asked_at);
                Ok(())
            }
            TxnEvent::Inquire { to, question } => {
                self.inquire(to, question);
                Ok(())
            }
            TxnEvent::Round { node, life, event } => self.round_goes_on(node, life, event),
            TxnEvent::DetectorEvent(talk) => self.talk(talk),
        }
    }

    fn stamp_store(&mut self, request: StampRequest) -> Result<(), Broken> {
        let Some(ts) = self.timestamp()? else {
            self.plan_txn_event(self.now + 20 * MILLISECOND, TxnEvent::StampStore(request));
            return Ok(());
        };
        match request {
            StampRequest::Plain(reply) => drop(reply.send(Ok(ts))),
            StampRequest::Record(deletion, reply) => {
                let deletion = RangeDeletion { ts: ts.get(), ..deletion };
                self.trace.tell(self.now, "scheduler", || {
                    format!("{} is deleted at {ts}", deletion.bounds())
                });
                self.txns().shared.deletions.borrow_mut().announced.push(deletion.clone());
                self.scheduler.record_range_deletion(deletion);
                drop(reply.send(Ok(ts)));
            }
            StampRequest::List(after, reply) => {
                let (listed, safe_point) =
                    (self.scheduler.range_deletions(&after), self.scheduler.safe_point());
                let recorded = listed.iter().filter(|it| it.ts > safe_point.get()).cloned();
                self.txns().shared.watches.borrow_mut().listed.extend(recorded);
                drop(reply.send(Ok((listed, safe_point))));
            }
        }
        (0..self.nodes.len()).for_each(|node| self.wake_executor(node));
        Ok(())
    }

    fn server_of(&mut self, node: usize, life: u64) -> Option<&mut server::Server> {
        let node = self.nodes.get_mut(node).filter(|node| node.life == life)?;
        node.server.as_mut()
    }

    /// Returns a timestamp if the scheduler is up and can issue one immediately.
    fn timestamp(&mut self) -> Result<Option<Ts>, Broken> {
        let ts = self.scheduler.timestamp(self.now);
        self.scheduler.overseer.verdict()?;
        self.txns().shared.newest_ts.update(|newest| ts.unwrap_or(newest));
        Ok(ts)
    }

    // ---- Clients ------------------------------------------------------------------------------------

    fn client_begins(&mut self, number: usize) -> Result<(), Broken> {
        let crate::Settings { seed, backups, hostile, watches, .. } = self.settings;
        let txns = self.txns();
        let closes = number + 1 == txns.lives.len();
        let (shared, profile) = (txns.shared.clone(), txns.profile.clone());
        // Not in all seeds: watches raise `max_ts`, which hides other bugs.
        shared.log.borrow_mut().is_on = matches!(seed % 4, 0 | 3);
        let life = &mut txns.lives[number];
        life.number += 1;
        life.outbox = Outbox::default();
        life.progress.current.set(Ts::ZERO);
        let link =
            Rc::new(Link { outbox: life.outbox.clone(), shared, dialect: RefCell::default() });
        let transport = Arc::new(SimTransport::default());
        let app = App {
            number,
            rng: workloads::rng_of(seed, number, life.number),
            client: skerry_client::Client::new(transport.clone(), None),
            link: link.clone(),
            progress: life.progress.clone(),
        };
        let main: Pin<Box<dyn Future<Output = ()>>> = match closes {
            true => Box::pin(workloads::close(app, profile)),
            false if hostile && number == 0 => Box::pin(hostile::live(app)),
            false if watches && number < watches::CLIENTS => Box::pin(watches::live(app, profile)),
            false => Box::pin(workloads::live(app, profile, backups, hostile)),
        };
        life.going = Some(Box::pin(async move { transport.drive(main, link).await }));
        self.go_on(number)
    }

    /// Starts the stores' work for transactions in a scripted world, and returns a client for the script.
    pub(crate) fn script_client(&mut self) -> skerry_client::Client {
        self.begin_transactions();
        let txns = self.txns();
        let (outbox, shared) = (txns.lives[0].outbox.clone(), txns.shared.clone());
        let link = Rc::new(Link { outbox: outbox.clone(), shared, dialect: RefCell::default() });
        let transport = Arc::new(SimTransport::default());
        let client = skerry_client::Client::new(transport.clone(), None);
        // The script's calls are taken up only when the transport is polled.
        let main = Box::pin(async move {
            loop {
                outbox.pause(MILLISECOND).await;
            }
        });
        txns.lives[0].going = Some(Box::pin(async move { transport.drive(main, link).await }));
        self.answer_client(0, 0, Box::new(|| {}));
        client
    }

    /// Delivers to a client if it is still in the same life, or occasionally kills it instead.
    fn reach(&mut self, number: usize, life: u64, delivery: Delivery) -> Result<(), Broken> {
        let (is_dangerous, now) = (self.is_dangerous, self.now);
        // A consumer gets far more deliveries than other clients.
        let draws =
            if self.settings.watches && number < watches::CONSUMERS { 20_000 } else { 1_000 };
        let txns = self.txns();
        let client = &mut txns.lives[number];
        if client.number != life || client.going.is_none() {
            return Ok(());
        }
        if is_dangerous && txns.rng.below(draws) < DEATHS {
            client.going = None;
            let current = client.progress.current.get();
            txns.shared.dead.borrow_mut().insert(current);
            let again = now + txns.rng.between(20 * MILLISECOND, 800 * MILLISECOND);
            self.trace.count("txn: client died");
            self.trace.tell(now, format_args!("t{number}"), || format!("dies over {current}"));
            self.plan_txn_event(again, TxnEvent::Begin { client: number });
            return Ok(());
        }
        delivery();
        self.go_on(number)
    }

    /// Polls a client until it blocks, and carries out its effects.
    fn go_on(&mut self, number: usize) -> Result<(), Broken> {
        let (steps, now, is_dangerous) = (self.steps, self.now, self.is_dangerous);
        let txns = self.txns();
        txns.shared.now.set(steps);
        txns.shared.time.set(now);
        txns.shared.is_dangerous.set(is_dangerous);
        let client = &mut txns.lives[number];
        let Some(going) = &mut client.going else { return Ok(()) };
        let mut context = Context::from_waker(Waker::noop());
        if going.as_mut().poll(&mut context).is_ready() {
            client.going = None;
        }
        let (life, effects) = (client.number, client.outbox.take());
        let wrong = txns.shared.wrong.borrow_mut().take();
        for effect in effects {
            self.run_effect(number, life, effect);
        }
        let trace = wrong.clone().unwrap_or_default();
        hold(wrong.is_none(), CLIENTS_CONTENT, || trace)
    }

    fn run_effect(&mut self, client: usize, life: u64, effect: Effect) {
        match effect {
            Effect::Pause(span, slot) => {
                let delivery: Delivery = Box::new(move || slot.fill(()));
                self.plan_txn_event(self.now + span, TxnEvent::Reach { client, life, delivery });
            }
            Effect::Stamp(slot) => {
                let at = self.now + self.rng.between(50, 500);
                self.plan_txn_event(at, TxnEvent::Stamp { client, life, slot });
            }
            Effect::LookUp(key, slot) => {
                let found = match self.scheduler.is_away(self.now) {
                    true => None,
                    false => self.scheduler.look_up(&key),
                };
                self.answer_client(client, life, Box::new(move || slot.fill(found)));
            }
            Effect::Barrier(name, ts, seconds, slot) => {
                let is_there = !self.scheduler.is_away(self.now);
                let stands =
                    is_there.then(|| self.scheduler.set_barrier(name, ts, seconds, self.now));
                self.answer_client(client, life, Box::new(move || slot.fill(stands)));
            }
            Effect::Deletions(after, reply) => {
                let is_there = !self.scheduler.is_away(self.now);
                let found = is_there.then(|| self.scheduler.range_deletions(&after));
                self.answer_client(client, life, Box::new(move || drop(reply.send(found))));
            }
            Effect::CheckOwner(check, reply) => {
                let is_there = !self.scheduler.is_away(self.now);
                let verdict = is_there.then(|| self.scheduler.check_owner(&check));
                self.answer_client(client, life, Box::new(move || drop(reply.send(verdict))));
            }
            Effect::Send(rpc) => self.send_rpc(client, life, rpc),
            Effect::Trace(line) => {
                self.trace.tell(self.now, format_args!("t{client}"), || line);
            }
            Effect::Count(what) => self.trace.count(what),
        }
    }

    fn send_rpc(&mut self, client: usize, life: u64, mut rpc: Rpc) {
        let (name, context) = (rpc.message.name(), rpc.message.context());
        let (region, store) = (context.region_id, context.peer.unwrap_or_default().store());
        self.trace.tell(self.now, format_args!("t{client}"), || format!("asks {store} for {name}"));
        let mut delay = self.rng.between(100, MILLISECOND);
        let mut breaks_after = PATIENCE + rpc.message.waits();
        if self.is_dangerous && matches!(name, "prewrite" | "flush") {
            match self.rng.below(1_000) {
                0..STRAGGLERS => {
                    self.trace.count("txn: prewrite straggles");
                    delay += self.rng.below(PATIENCE - 100 * MILLISECOND);
                }
                STRAGGLERS..OVERTAKEN => {
                    self.hand_to_ignorant(region);
                    delay += self.rng.below(100 * MILLISECOND);
                }
                _ => {}
            }
        }
        if self.is_dangerous && self.rng.below(1_000) < LATE {
            self.trace.count("txn: request late");
            delay += self.rng.below(2 * SECOND);
        }
        if self.is_dangerous && self.rng.below(1_000) < CUT_OFF {
            self.trace.count("txn: request outlives its connection");
            (breaks_after, delay) = (delay, self.rng.between(100, SECOND));
        }
        let (response, broken) = (rpc.response.clone(), "the connection broke".to_string());
        let delivery = Box::new(move || response.fill(Err(skerry_client::Error::Unknown(broken))));
        self.plan_txn_event(self.now + breaks_after, TxnEvent::Reach { client, life, delivery });
        self.plan_txn_event(
            self.now + delay,
            TxnEvent::Arrive { client, life, rpc: Box::new(rpc) },
        );
    }

    /// Schedules a delivery to a client.
    fn answer_client(&mut self, client: usize, life: u64, delivery: Delivery) {
        let at = self.now + self.rng.between(100, MILLISECOND);
        self.plan_txn_event(at, TxnEvent::Reach { client, life, delivery });
    }
}
