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
//!    to another store and back (`faults`).
//! 4. [`TxnInvariants`] checks the invariants after every step.
//! 5. Old versions are collected throughout (`gc`), so slow transactions are refused.
//! 6. Stores report lock waits to the detector (`deadlocks`), and no cycle may last.
//! 7. At the end a last client resolves leftover locks and reads everything, once before the final garbage collection
//!    and once after. Unknown outcomes are filled in from the records, and [`crate::checker::isolation`] checks the
//!    history.
//!
//! In every third seed clients also pipeline and share locks, and replicas are read without leaders (`stale_reads`).
//! Not in all: `resolved_ts` of resolved timestamps raise `max_ts`, which would hide a command that fails to.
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
use skerry_client_core::ClientExt as _;
use skerry_proto::gcpb::{RangeDeletion, ReportResponse};
use skerry_proto::kvrpcpb;
use skerry_proto::metapb::Peer;
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::BackupStatus;

use super::invariants::cycles::DeadlockInvariants;
use super::invariants::records::TxnInvariants;
use super::invariants::{
    CLIENT_RESULTS_VALID, InvariantViolation, OUTCOME_IS_FINAL, SNAPSHOT_ISOLATION, ensure,
};
use super::queue::Event;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;
use crate::checker::isolation::{CheckStats, check};

mod backup_log;
mod backups;
mod client;
mod deadlocks;
pub(crate) mod deletions;
mod dialect;
mod faults;
mod gc;
pub(crate) mod hostile;
mod mailbox;
mod observe;
mod raw_pairs;
mod resolved_ts;
pub mod server;
mod stale_reads;
mod stores;
mod transport;
mod watches;
mod workloads;

use self::client::{App, ClientProgress, SharedState};
use self::deadlocks::DetectorEvent;
use self::gc::StatusQuery;
use self::mailbox::{Delivery, Effect, Outbox, Rpc, Slot};
use self::resolved_ts::RoundEvent;
use self::server::TimestampRequest;
use self::transport::{ClientLink, SimTransport};
use self::workloads::WorkloadProfile;

/// How long a connection may be silent before it breaks.
const CONNECTION_TIMEOUT: Moment = 1_200 * MILLISECOND;

/// How long a store works on a request before dropping it.
const REQUEST_TIMEOUT: Moment = 4 * SECOND;

/// Client deaths per thousand deliveries.
const CLIENT_CRASH_PER_MILLE: u64 = 4;

/// Per thousand requests: those delayed by up to two seconds, and those whose connection breaks at once. The client
/// repeats these, so that two copies are in flight.
const DELAY_PER_MILLE: u64 = 40;
const DISCONNECT_PER_MILLE: u64 = 25;

/// Per thousand prewrites: those that lag behind the rest of their transaction. By the time they arrive other clients
/// may have rolled it back, while its own client still waits.
const STRAGGLER_PER_MILLE: u64 = 200;

/// Draws from [`STRAGGLER_PER_MILLE`] up to this give a prewrite that a leader change overtakes.
const LEADER_CHANGE_THRESHOLD: u64 = 300;

/// A future event in a run with transactions.
pub(super) enum TxnEvent {
    /// A client starts or restarts.
    StartClient { client: usize },
    /// Something reaches a client.
    Deliver { client: usize, incarnation: u64, delivery: Delivery },
    /// A client wants a timestamp.
    ClientTimestamp { client: usize, incarnation: u64, slot: Slot<Ts> },
    /// A store wants a timestamp.
    StoreTimestamp(TimestampRequest),
    /// A request reaches a store.
    Request { client: usize, incarnation: u64, rpc: Box<Rpc> },
    /// An executor's tasks are polled.
    Poll { node: usize, incarnation: u64 },
    /// A pause in an executor is over.
    TimerFires { node: usize, incarnation: u64, timer: Slot<()> },
    /// A request's deadline passes.
    Deadline { node: usize, incarnation: u64, task: u64 },
    /// A fault may be injected.
    InjectFault,
    /// A region's leadership is transferred to `transferee`.
    TransferLeader { region: u64, transferee: Peer },
    /// The scheduler advances garbage collection.
    GcTick,
    /// A store reports its GC progress to the scheduler.
    GcReport { node: usize },
    /// The scheduler's GC order reaches the store.
    GcResponse {
        node: usize,
        incarnation: u64,
        response: Box<ReportResponse>,
        requested_at: Duration,
    },
    /// A GC query about a transaction reaches a leader.
    StatusQuery { to: Box<kvrpcpb::Context>, query: StatusQuery },
    /// A step of a store's round of resolved timestamps.
    ResolvedTs { node: usize, incarnation: u64, event: Box<RoundEvent> },
    /// A step of deadlock detection.
    Detector(DetectorEvent),
}

impl std::fmt::Debug for TxnEvent {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("an event of transactions")
    }
}

/// The transactional clients and the state of their invariants.
pub(super) struct Transactions {
    clients: Vec<ClientHandle>,
    shared: Rc<SharedState>,
    profile: WorkloadProfile,
    pub(super) records: TxnInvariants,
    cycles: DeadlockInvariants,
    rng: Rng,
}

/// The world's handle on a client.
struct ClientHandle {
    /// How often it has started. Events for an earlier life are dropped.
    incarnation: u64,
    /// Its future, while it is alive.
    future: Option<Pin<Box<dyn Future<Output = ()>>>>,
    outbox: Outbox,
    progress: Rc<ClientProgress>,
}

impl Transactions {
    pub(super) fn new(clients: usize, stores: usize, seed: u64) -> Transactions {
        let life = |_| ClientHandle {
            incarnation: 0,
            future: None,
            outbox: Outbox::default(),
            progress: Rc::default(),
        };
        Transactions {
            // One extra client does the final cleanup and reads.
            clients: (0..=clients).map(life).collect(),
            shared: Rc::default(),
            profile: WorkloadProfile::from_seed(seed),
            records: TxnInvariants::new(stores),
            cycles: DeadlockInvariants::default(),
            rng: Rng::for_purpose(seed, "happenings"),
        }
    }

    /// Returns how many transactions each client has finished, except for the extra one.
    pub(super) fn finished_counts(&self) -> Vec<u64> {
        let clients = &self.clients[..self.clients.len() - 1];
        clients.iter().map(|life| life.progress.finished_txns.get()).collect()
    }

    pub(super) fn set_clients_active(&self, is_busy: bool) {
        self.shared.has_active_clients.set(is_busy);
    }

    pub(super) fn last_backup(&self) -> Option<(BackupStatus, Option<String>)> {
        self.shared.last_backup.borrow().clone()
    }

    /// Checks the clients' history for snapshot isolation, and the backups of deleted ranges.
    pub(super) fn check(&self) -> Result<CheckStats, InvariantViolation> {
        self.shared.deletions.borrow().check(&self.records)?;
        watches::commits::check(&self.shared, &self.records)?;
        let mut history = self.shared.history.borrow().clone();
        for transaction in &mut history {
            let recorded = self.records.commit_ts(transaction.start_ts);
            let reported =
                self.shared.reported_outcomes.borrow().get(&transaction.start_ts).copied();
            // A one-phase commit whose response was lost may be repeated in two phases, with a later timestamp.
            let tried_one_phase =
                self.shared.one_phase_txns.borrow().contains(&transaction.start_ts);
            let is_as_accepted = |accepted| {
                recorded.is_some_and(|at| at == accepted || tried_one_phase && at < accepted)
            };
            let is_true = reported != Some(recorded.is_none())
                && transaction.commit_ts.is_none_or(is_as_accepted);
            ensure(is_true, OUTCOME_IS_FINAL, || {
                format!("recorded is {recorded:?}: {transaction}")
            })?;
            transaction.commit_ts = recorded;
        }
        let judged = check(&history);
        judged.map_err(|wrong| InvariantViolation {
            invariant: SNAPSHOT_ISOLATION,
            details: wrong.to_string(),
        })
    }
}

impl World {
    /// The clients of a run with transactions; other runs have none.
    fn txns(&mut self) -> &mut Transactions {
        self.transactions.as_mut().expect("only runs with transactions have such events")
    }

    fn schedule_txn_event(&mut self, at: Moment, event: TxnEvent) {
        self.queue.schedule(at, Event::Transactions(Box::new(event)));
    }

    /// Schedules the initial events of a run with transactions.
    pub(super) fn begin_transactions(&mut self) {
        self.txns().set_clients_active(true);
        for client in 0..self.txns().clients.len() - 1 {
            let at = self.rng.between(SECOND, 2 * SECOND);
            self.schedule_txn_event(at, TxnEvent::StartClient { client });
        }
        self.schedule_txn_event(5 * SECOND, TxnEvent::InjectFault);
        self.schedule_txn_event(SECOND / 2, TxnEvent::GcTick);
        self.schedule_detector_event(SECOND, DetectorEvent::CheckCycles);
        for node in 0..self.nodes.len() {
            self.schedule_txn_event(SECOND / 2, TxnEvent::GcReport { node });
        }
    }

    pub(super) fn handle_txn_event(&mut self, event: TxnEvent) -> Result<(), InvariantViolation> {
        match event {
            TxnEvent::StartClient { client } => self.start_txn_client(client),
            TxnEvent::Deliver { client, incarnation, delivery } => {
                self.deliver_to_txn_client(client, incarnation, delivery)
            }
            TxnEvent::ClientTimestamp { client, incarnation, slot } => match self.timestamp()? {
                Some(ts) => {
                    self.schedule_client_delivery(
                        client,
                        incarnation,
                        Box::new(move || slot.fill(ts)),
                    );
                    Ok(())
                }
                None => {
                    let again = TxnEvent::ClientTimestamp { client, incarnation, slot };
                    self.schedule_txn_event(self.now + 20 * MILLISECOND, again);
                    Ok(())
                }
            },
            TxnEvent::StoreTimestamp(request) => self.serve_store_timestamp(request),
            TxnEvent::Request { client, incarnation, rpc } => {
                self.deliver_txn_request(client, incarnation, rpc)
            }
            TxnEvent::Poll { node, incarnation } => self.poll_executor(node, incarnation),
            TxnEvent::TimerFires { node, incarnation, timer } => {
                if let Some(server) = self.txn_server(node, incarnation) {
                    server.fire_timer(timer);
                    self.wake_executor(node);
                }
                Ok(())
            }
            TxnEvent::Deadline { node, incarnation, task } => {
                if let Some(server) = self.txn_server(node, incarnation) {
                    server.cancel(task);
                    // Other tasks may have been waiting for something that it held.
                    self.wake_executor(node);
                }
                Ok(())
            }
            TxnEvent::InjectFault => self.inject_txn_fault(),
            TxnEvent::TransferLeader { region, transferee } => {
                self.transfer_region_leader(region, transferee);
                Ok(())
            }
            TxnEvent::GcTick => self.tick_gc(),
            TxnEvent::GcReport { node } => {
                self.send_gc_report(node);
                Ok(())
            }
            TxnEvent::GcResponse { node, incarnation, response, requested_at } => {
                self.handle_gc_response(node, incarnation, *response, requested_at);
                Ok(())
            }
            TxnEvent::StatusQuery { to, query } => {
                self.deliver_status_query(to, query);
                Ok(())
            }
            TxnEvent::ResolvedTs { node, incarnation, event } => {
                self.handle_round_event(node, incarnation, event)
            }
            TxnEvent::Detector(talk) => self.handle_detector_event(talk),
        }
    }

    fn serve_store_timestamp(
        &mut self,
        request: TimestampRequest,
    ) -> Result<(), InvariantViolation> {
        let Some(ts) = self.timestamp()? else {
            self.schedule_txn_event(self.now + 20 * MILLISECOND, TxnEvent::StoreTimestamp(request));
            return Ok(());
        };
        match request {
            TimestampRequest::Plain(reply) => drop(reply.send(Ok(ts))),
            TimestampRequest::RecordDeletion(deletion, reply) => {
                let deletion = RangeDeletion { ts: ts.get(), ..deletion };
                self.trace.log(self.now, "scheduler", || {
                    format!("{} is deleted at {ts}", deletion.bounds())
                });
                self.txns().shared.deletions.borrow_mut().announced.push(deletion.clone());
                self.scheduler.record_range_deletion(deletion);
                drop(reply.send(Ok(ts)));
            }
            TimestampRequest::ListDeletions(after, reply) => {
                let listed = self.scheduler.range_deletions(&after);
                let safe_point = self.scheduler.safe_point();
                let recorded = listed.iter().filter(|it| it.ts > safe_point.get()).cloned();
                self.txns().shared.watches.borrow_mut().listed_deletions.extend(recorded);
                drop(reply.send(Ok((listed, safe_point))));
            }
        }
        for node in 0..self.nodes.len() {
            self.wake_executor(node);
        }
        Ok(())
    }

    fn txn_server(&mut self, node: usize, life: u64) -> Option<&mut server::Server> {
        let node = self.nodes.get_mut(node).filter(|node| node.incarnation == life)?;
        node.server.as_mut()
    }

    /// Returns a timestamp if the scheduler is up and can issue one immediately.
    fn timestamp(&mut self) -> Result<Option<Ts>, InvariantViolation> {
        let ts = self.scheduler.timestamp(self.now);
        self.scheduler.invariants.take_violation()?;
        self.txns().shared.newest_ts.update(|newest| ts.unwrap_or(newest));
        Ok(ts)
    }

    // ---- Clients ------------------------------------------------------------------------------------

    fn start_txn_client(&mut self, number: usize) -> Result<(), InvariantViolation> {
        let crate::Settings { seed, backups, hostile, watches, .. } = self.settings;
        let txns = self.txns();
        let closes = number + 1 == txns.clients.len();
        let shared = txns.shared.clone();
        let profile = txns.profile.clone();
        // Not in all seeds: watches raise `max_ts`, which hides other bugs.
        shared.backup_log.borrow_mut().is_enabled = matches!(seed % 4, 0 | 3);
        let life = &mut txns.clients[number];
        life.incarnation += 1;
        life.outbox = Outbox::default();
        life.progress.current_start_ts.set(Ts::ZERO);
        let link = Rc::new(ClientLink {
            outbox: life.outbox.clone(),
            shared,
            dialect: RefCell::default(),
        });
        let transport = Arc::new(SimTransport::default());
        let app = App {
            number,
            rng: workloads::client_rng(seed, number, life.incarnation),
            client: skerry_client::Client::new(transport.clone(), None),
            link: link.clone(),
            progress: life.progress.clone(),
        };
        let main: Pin<Box<dyn Future<Output = ()>>> = match closes {
            true => Box::pin(workloads::run_final_client(app, profile)),
            false if hostile && number == 0 => Box::pin(hostile::run(app)),
            false if watches && number < watches::CLIENTS => Box::pin(watches::run(app, profile)),
            false => Box::pin(workloads::run_client(app, profile, backups, hostile)),
        };
        life.future = Some(Box::pin(async move { transport.drive(main, link).await }));
        self.poll_txn_client(number)
    }

    /// Starts the stores' work for transactions in a scripted world, and returns a client for the script.
    pub(crate) fn script_client(&mut self) -> skerry_client::Client {
        self.begin_transactions();
        let txns = self.txns();
        let outbox = txns.clients[0].outbox.clone();
        let shared = txns.shared.clone();
        let link =
            Rc::new(ClientLink { outbox: outbox.clone(), shared, dialect: RefCell::default() });
        let transport = Arc::new(SimTransport::default());
        let client = skerry_client::Client::new(transport.clone(), None);
        // The script's calls are taken up only when the transport is polled.
        let main = Box::pin(async move {
            loop {
                outbox.sleep(MILLISECOND).await;
            }
        });
        txns.clients[0].future = Some(Box::pin(async move { transport.drive(main, link).await }));
        self.schedule_client_delivery(0, 0, Box::new(|| {}));
        client
    }

    /// Delivers to a client if it is still in the same life, or occasionally kills it instead.
    fn deliver_to_txn_client(
        &mut self,
        number: usize,
        life: u64,
        delivery: Delivery,
    ) -> Result<(), InvariantViolation> {
        let is_dangerous = self.is_fault_phase;
        let now = self.now;
        // A consumer gets far more deliveries than other clients.
        let draws =
            if self.settings.watches && number < watches::CONSUMERS { 20_000 } else { 1_000 };
        let txns = self.txns();
        let client = &mut txns.clients[number];
        if client.incarnation != life || client.future.is_none() {
            return Ok(());
        }
        if is_dangerous && txns.rng.below(draws) < CLIENT_CRASH_PER_MILLE {
            client.future = None;
            let current = client.progress.current_start_ts.get();
            txns.shared.abandoned_txns.borrow_mut().insert(current);
            let again = now + txns.rng.between(20 * MILLISECOND, 800 * MILLISECOND);
            self.trace.count("txn: client died");
            self.trace.log(now, format_args!("t{number}"), || format!("dies over {current}"));
            self.schedule_txn_event(again, TxnEvent::StartClient { client: number });
            return Ok(());
        }
        delivery();
        self.poll_txn_client(number)
    }

    /// Polls a client until it blocks, and carries out its effects.
    fn poll_txn_client(&mut self, number: usize) -> Result<(), InvariantViolation> {
        let steps = self.steps;
        let now = self.now;
        let is_dangerous = self.is_fault_phase;
        let txns = self.txns();
        txns.shared.logical_time.set(steps);
        txns.shared.time.set(now);
        txns.shared.is_fault_phase.set(is_dangerous);
        let client = &mut txns.clients[number];
        let Some(going) = &mut client.future else { return Ok(()) };
        let mut context = Context::from_waker(Waker::noop());
        if going.as_mut().poll(&mut context).is_ready() {
            client.future = None;
        }
        let life = client.incarnation;
        let effects = client.outbox.take();
        let wrong = txns.shared.violation.borrow_mut().take();
        for effect in effects {
            self.run_effect(number, life, effect);
        }
        let trace = wrong.clone().unwrap_or_default();
        ensure(wrong.is_none(), CLIENT_RESULTS_VALID, || trace)
    }

    fn run_effect(&mut self, client: usize, incarnation: u64, effect: Effect) {
        match effect {
            Effect::Sleep(span, slot) => {
                let delivery: Delivery = Box::new(move || slot.fill(()));
                self.schedule_txn_event(
                    self.now + span,
                    TxnEvent::Deliver { client, incarnation, delivery },
                );
            }
            Effect::GetTimestamp(slot) => {
                let at = self.now + self.rng.between(50, 500);
                self.schedule_txn_event(
                    at,
                    TxnEvent::ClientTimestamp { client, incarnation, slot },
                );
            }
            Effect::LookUpRegion(key, slot) => {
                let found = if self.scheduler.is_unavailable(self.now) {
                    None
                } else {
                    self.scheduler.look_up(&key)
                };
                self.schedule_client_delivery(
                    client,
                    incarnation,
                    Box::new(move || slot.fill(found)),
                );
            }
            Effect::SetBarrier(name, ts, seconds, slot) => {
                let is_there = !self.scheduler.is_unavailable(self.now);
                let stands =
                    is_there.then(|| self.scheduler.set_barrier(name, ts, seconds, self.now));
                self.schedule_client_delivery(
                    client,
                    incarnation,
                    Box::new(move || slot.fill(stands)),
                );
            }
            Effect::ListDeletions(after, reply) => {
                let is_there = !self.scheduler.is_unavailable(self.now);
                let found = is_there.then(|| self.scheduler.range_deletions(&after));
                self.schedule_client_delivery(
                    client,
                    incarnation,
                    Box::new(move || drop(reply.send(found))),
                );
            }
            Effect::CheckOwner(check, reply) => {
                let is_there = !self.scheduler.is_unavailable(self.now);
                let verdict = is_there.then(|| self.scheduler.check_owner(&check));
                self.schedule_client_delivery(
                    client,
                    incarnation,
                    Box::new(move || drop(reply.send(verdict))),
                );
            }
            Effect::Send(rpc) => self.send_rpc(client, incarnation, rpc),
            Effect::Trace(line) => {
                self.trace.log(self.now, format_args!("t{client}"), || line);
            }
            Effect::Count(what) => self.trace.count(what),
        }
    }

    fn send_rpc(&mut self, client: usize, incarnation: u64, mut rpc: Rpc) {
        let name = rpc.message.name();
        let context = rpc.message.context();
        let region = context.region_id;
        let store = context.peer.unwrap_or_default().store();
        self.trace.log(self.now, format_args!("t{client}"), || format!("asks {store} for {name}"));
        let mut delay = self.rng.between(100, MILLISECOND);
        let mut breaks_after = CONNECTION_TIMEOUT + rpc.message.extra_timeout();
        if self.is_fault_phase && matches!(name, "prewrite" | "flush") {
            match self.rng.below(1_000) {
                0..STRAGGLER_PER_MILLE => {
                    self.trace.count("txn: prewrite straggles");
                    delay += self.rng.below(CONNECTION_TIMEOUT - 100 * MILLISECOND);
                }
                STRAGGLER_PER_MILLE..LEADER_CHANGE_THRESHOLD => {
                    self.transfer_to_lowest_max_ts(region);
                    delay += self.rng.below(100 * MILLISECOND);
                }
                _ => {}
            }
        }
        if self.is_fault_phase && self.rng.below(1_000) < DELAY_PER_MILLE {
            self.trace.count("txn: request late");
            delay += self.rng.below(2 * SECOND);
        }
        if self.is_fault_phase && self.rng.below(1_000) < DISCONNECT_PER_MILLE {
            self.trace.count("txn: request outlives its connection");
            (breaks_after, delay) = (delay, self.rng.between(100, SECOND));
        }
        let response = rpc.response.clone();
        let broken = "the connection broke".to_string();
        let delivery =
            Box::new(move || response.fill(Err(skerry_client::Error::Unknown(broken.into()))));
        self.schedule_txn_event(
            self.now + breaks_after,
            TxnEvent::Deliver { client, incarnation, delivery },
        );
        self.schedule_txn_event(
            self.now + delay,
            TxnEvent::Request { client, incarnation, rpc: Box::new(rpc) },
        );
    }

    /// Schedules a delivery to a client.
    fn schedule_client_delivery(&mut self, client: usize, incarnation: u64, delivery: Delivery) {
        let at = self.now + self.rng.between(100, MILLISECOND);
        self.schedule_txn_event(at, TxnEvent::Deliver { client, incarnation, delivery });
    }
}
