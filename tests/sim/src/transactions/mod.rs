//! Runs with transactions: the shipped client commits across regions, through the stores' real gRPC handlers, under all
//! the faults of other runs.
//!
//! ```text
//!   workload ──► shipped client ──► dialect ── requests ──► Server: tasks over KvService ── commands ──► Store
//!                     │  ▲                                      │
//!                     │  └───────────── responses ──────────────┘
//!                     └── timestamps, region lookups ──► scheduler, which can lose power too
//! ```
//!
//! 1. `workloads` picks the reads and writes, `client` records them, and `transport` connects the shipped client to the
//!    world. Most transactions use a `dialect`, which adds requests that only other clients send. [`server`] is the
//!    transaction layer of a store; `stores` drives it, and `observe` checks its responses.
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
//! In every third seed, clients also pipeline their writes and share locks, and replicas serve `stale_reads`. The other
//! seeds do without them, because the rounds in `resolved_ts` raise `max_ts`, and so would hide a command that fails
//! to raise it.
//!
//! In a run with `backups`, the first client also backs up the cluster, and the second deletes ranges (`deletions`).
//! In a `hostile` run, the first client attacks the others. In a run with `watches`, some clients watch key ranges.
//! In a `serializable` run, most transactions are random programs that read keys and `ranges`, and faults are aimed at
//! their `commit_steps`. [`crate::checker::serializability`] checks them too.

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
use skerry_proto::types::{StoreId, Ts};
use skerry_scheduler::state::backup::BackupStatus;

use super::invariants::cycles::DeadlockInvariants;
use super::invariants::records::TxnInvariants;
use super::invariants::{
    InvariantViolation, OUTCOME_IS_FINAL, SERIALIZABLE, SNAPSHOT_ISOLATION, ensure,
};
use super::queue::Event;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;
use crate::Settings;
use crate::checker::isolation::{self, CheckStats};
use crate::checker::serializability;
use crate::timeline::{Category, hooks};

mod backup_log;
mod backups;
mod client;
mod commit_steps;
mod deadlocks;
pub(crate) mod deletions;
mod dialect;
mod faults;
mod gc;
pub(crate) mod hostile;
mod in_memory_locks;
mod mailbox;
mod observe;
mod ranges;
mod raw_pairs;
mod resolved_ts;
mod serializable;
pub mod server;
mod service;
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
use self::server::{Timer, TimestampRequest};
use self::transport::{ClientLink, SimTransport};
use self::workloads::WorkloadProfile;

/// How long a connection may be silent before it breaks.
const CONNECTION_TIMEOUT: Moment = 1_200 * MILLISECOND;

/// How long a store works on a request before dropping it.
const REQUEST_TIMEOUT: Moment = 4 * SECOND;

/// How long to wait before retrying if the scheduler cannot issue a timestamp.
const TIMESTAMP_RETRY_DELAY: Moment = 20 * MILLISECOND;

/// Client crashes per thousand deliveries.
const CLIENT_CRASH_PER_MILLE: u64 = 4;

/// The share of requests that are delayed by up to two seconds.
const DELAY_PER_MILLE: u64 = 40;

/// The share of requests whose connection breaks at once. The client retries them, so that two copies are in flight.
const DISCONNECT_PER_MILLE: u64 = 25;

/// The share of prewrites that lag behind the rest of their transaction. By the time they arrive, other clients may
/// have rolled the transaction back, while its own client still waits.
const STRAGGLER_PER_MILLE: u64 = 200;

/// A random draw from [`STRAGGLER_PER_MILLE`] up to this value transfers the leadership while a prewrite is in flight.
const LEADER_CHANGE_THRESHOLD: u64 = 300;

/// A scheduled event in a run with transactions.
pub(super) enum TxnEvent {
    /// A client starts or restarts.
    StartClient { client: usize },
    /// A response or an expired timer reaches a client.
    Deliver { client: usize, incarnation: u64, delivery: Delivery },
    /// A client's timestamp request reaches the scheduler.
    ClientTimestamp { client: usize, incarnation: u64, slot: Slot<Ts> },
    /// A store's timestamp request reaches the scheduler.
    StoreTimestamp(TimestampRequest),
    /// A request reaches a store.
    Request { client: usize, incarnation: u64, rpc: Box<Rpc> },
    /// An executor's tasks are polled.
    Poll { node: usize, incarnation: u64 },
    /// A timer of an executor expires.
    TimerFires { node: usize, timer: Timer },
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
    /// The scheduler's response to a GC report reaches the store.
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
        formatter.write_str("TxnEvent")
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
    /// How often the client has started. Events for an earlier incarnation are dropped.
    incarnation: u64,
    /// The client's main future, while the client is running.
    future: Option<Pin<Box<dyn Future<Output = ()>>>>,
    /// Until when the client is frozen. Its requests in flight still arrive, but it sends no heartbeats.
    stalled_until: Moment,
    outbox: Outbox,
    progress: Rc<ClientProgress>,
}

impl Transactions {
    pub(super) fn new(settings: &Settings) -> Transactions {
        let Settings { clients, stores, seed, .. } = *settings;
        let new_client = |_| ClientHandle {
            incarnation: 0,
            future: None,
            stalled_until: 0,
            outbox: Outbox::default(),
            progress: Rc::default(),
        };
        Transactions {
            // One extra client does the final cleanup and reads.
            clients: (0..=clients).map(new_client).collect(),
            shared: Rc::new(SharedState {
                interrupts_commits: settings.serializable,
                ..SharedState::default()
            }),
            profile: WorkloadProfile::new(settings),
            records: TxnInvariants::new(stores),
            cycles: DeadlockInvariants::default(),
            rng: Rng::for_purpose(seed, "happenings"),
        }
    }

    /// Returns how many transactions each client has finished, except for the extra one.
    pub(super) fn finished_counts(&self) -> Vec<u64> {
        let clients = &self.clients[..self.clients.len() - 1];
        clients.iter().map(|client| client.progress.finished_txns.get()).collect()
    }

    /// Sets whether clients begin new transactions.
    pub(super) fn set_clients_active(&self, is_active: bool) {
        self.shared.has_active_clients.set(is_active);
    }

    /// Returns the status of the last backup attempt, and any corruption that the newest backup had at that time.
    pub(super) fn last_backup(&self) -> Option<(BackupStatus, Option<String>)> {
        self.shared.last_backup.borrow().clone()
    }

    /// Runs the checks that need all outcomes: of range deletions, watches, reported commits and isolation.
    pub(super) fn check(&self) -> Result<CheckStats, InvariantViolation> {
        self.shared.deletions.borrow().check(&self.records)?;
        watches::commits::check(&self.shared, &self.records)?;

        let mut history = self.shared.history.borrow().clone();
        for transaction in &mut history {
            let recorded_ts = self.records.commit_ts(transaction.start_ts);
            let reported_as_committed =
                self.shared.reported_outcomes.borrow().get(&transaction.start_ts).copied();

            // A one-phase commit whose response was lost may be repeated in two phases, with a later timestamp.
            let tried_one_phase =
                self.shared.one_phase_txns.borrow().contains(&transaction.start_ts);
            let matches_record = |accepted_ts| {
                recorded_ts
                    .is_some_and(|ts| ts == accepted_ts || (tried_one_phase && ts < accepted_ts))
            };
            let is_consistent = reported_as_committed
                .is_none_or(|is_committed| is_committed == recorded_ts.is_some())
                && transaction.commit_ts.is_none_or(matches_record);
            ensure(is_consistent, OUTCOME_IS_FINAL, || {
                format!("the stores recorded the commit timestamp {recorded_ts:?}: {transaction}")
            })?;

            // The isolation checker also needs the outcomes that no client has learned.
            transaction.commit_ts = recorded_ts;
            ranges::settle_deleted_ranges(transaction, &self.shared, &self.records);
        }

        let stats = isolation::check(&history).map_err(|anomaly| InvariantViolation {
            invariant: SNAPSHOT_ISOLATION,
            details: anomaly.to_string(),
        })?;
        serializability::check(&history).map_err(|anomaly| InvariantViolation {
            invariant: SERIALIZABLE,
            details: anomaly.to_string(),
        })?;
        Ok(stats)
    }
}

impl World {
    /// Returns the transactional state. Panics in a run without transactions.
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

    /// Makes a store that has joined the cluster serve transactions, if the run has them.
    pub(super) fn add_txn_store(&mut self, node: usize) {
        let Some(txns) = &mut self.transactions else { return };
        txns.records.add_store();
        self.nodes[node].serve_transactions(&self.settings);
        self.schedule_txn_event(self.now, TxnEvent::GcReport { node });
    }

    pub(super) fn handle_txn_event(&mut self, event: TxnEvent) -> Result<(), InvariantViolation> {
        match event {
            TxnEvent::StartClient { client } => self.start_txn_client(client)?,
            TxnEvent::Deliver { client, incarnation, delivery } => {
                self.deliver_to_txn_client(client, incarnation, delivery)?;
            }
            TxnEvent::ClientTimestamp { client, incarnation, slot } => match self.timestamp()? {
                Some(ts) => {
                    let delivery = Box::new(move || slot.fill(ts));
                    self.schedule_client_delivery(client, incarnation, delivery);
                }
                None => {
                    let retry = TxnEvent::ClientTimestamp { client, incarnation, slot };
                    self.schedule_txn_event(self.now + TIMESTAMP_RETRY_DELAY, retry);
                }
            },
            TxnEvent::StoreTimestamp(request) => self.serve_store_timestamp(request)?,
            TxnEvent::Request { client, incarnation, rpc } => {
                self.deliver_txn_request(client, incarnation, rpc)?;
            }
            TxnEvent::Poll { node, incarnation } => self.poll_executor(node, incarnation)?,
            TxnEvent::TimerFires { node, timer } => {
                drop(timer);
                self.wake_executor(node);
            }
            TxnEvent::Deadline { node, incarnation, task } => {
                if let Some(server) = self.txn_server(node, incarnation) {
                    server.cancel(task);
                    // Other tasks may have been waiting for something that the cancelled task held.
                    self.wake_executor(node);
                }
            }
            TxnEvent::InjectFault => self.inject_txn_fault()?,
            TxnEvent::TransferLeader { region, transferee } => {
                self.transfer_region_leader(region, transferee);
            }
            TxnEvent::GcTick => self.tick_gc()?,
            TxnEvent::GcReport { node } => self.send_gc_report(node),
            TxnEvent::GcResponse { node, incarnation, response, requested_at } => {
                self.handle_gc_response(node, incarnation, *response, requested_at);
            }
            TxnEvent::StatusQuery { to, query } => self.deliver_status_query(to, query),
            TxnEvent::ResolvedTs { node, incarnation, event } => {
                self.handle_round_event(node, incarnation, event)?;
            }
            TxnEvent::Detector(event) => self.handle_detector_event(event)?,
        }
        Ok(())
    }

    /// Serves a store's request to the scheduler, or postpones it until the scheduler can issue a timestamp.
    fn serve_store_timestamp(
        &mut self,
        request: TimestampRequest,
    ) -> Result<(), InvariantViolation> {
        let Some(ts) = self.timestamp()? else {
            let retry = TxnEvent::StoreTimestamp(request);
            self.schedule_txn_event(self.now + TIMESTAMP_RETRY_DELAY, retry);
            return Ok(());
        };

        match request {
            TimestampRequest::Plain(reply) => {
                let _ = reply.send(Ok(ts));
            }
            TimestampRequest::RecordDeletion(deletion, reply) => {
                let deletion = RangeDeletion { ts: ts.get(), ..deletion };
                self.trace.log(self.now, "scheduler", || {
                    format!("{} is deleted at {ts}", deletion.bounds())
                });
                self.txns().shared.deletions.borrow_mut().announced.push(deletion.clone());
                self.scheduler.record_range_deletion(deletion);
                let _ = reply.send(Ok(ts));
            }
            TimestampRequest::ListDeletions(after, reply) => {
                let deletions = self.scheduler.range_deletions(&after);
                let safe_point = self.scheduler.safe_point();
                let recorded =
                    deletions.iter().filter(|deletion| deletion.ts > safe_point.get()).cloned();
                self.txns().shared.watches.borrow_mut().listed_deletions.extend(recorded);
                let _ = reply.send(Ok((deletions, safe_point)));
            }
        }

        // The request does not say which store is waiting for the reply.
        for node in 0..self.nodes.len() {
            self.wake_executor(node);
        }
        Ok(())
    }

    /// Returns a node's server, unless the node is down or has restarted since `incarnation`.
    fn txn_server(&mut self, node: usize, incarnation: u64) -> Option<&mut server::Server> {
        let node = self.nodes.get_mut(node).filter(|node| node.incarnation == incarnation)?;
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

    /// Starts a new incarnation of a client. Its number and the kind of run determine its role.
    fn start_txn_client(&mut self, number: usize) -> Result<(), InvariantViolation> {
        let Settings { seed, backups, backup_log, hostile, watches, .. } = self.settings;
        let txns = self.txns();
        let is_final_client = number + 1 == txns.clients.len();
        let shared = txns.shared.clone();
        let profile = txns.profile.clone();
        shared.backup_log.borrow_mut().is_enabled = backup_log;

        let handle = &mut txns.clients[number];
        handle.incarnation += 1;
        handle.outbox = Outbox::default();
        handle.progress.current_start_ts.set(Ts::ZERO);

        let link = ClientLink::new(handle.outbox.clone(), shared);
        let transport = Arc::new(SimTransport::default());
        let app = App {
            number,
            rng: workloads::client_rng(seed, number, handle.incarnation),
            client: skerry_client::Client::new(transport.clone(), None),
            link: link.clone(),
            progress: handle.progress.clone(),
        };

        let main: Pin<Box<dyn Future<Output = ()>>> = if is_final_client {
            Box::pin(workloads::run_final_client(app, profile))
        } else if hostile && number == 0 {
            Box::pin(hostile::run(app))
        } else if watches && number < watches::CLIENTS {
            Box::pin(watches::run(app, profile))
        } else {
            Box::pin(workloads::run_client(app, profile, backups, hostile))
        };
        handle.future = Some(Box::pin(async move { transport.drive(main, link).await }));
        self.poll_txn_client(number)
    }

    /// Starts the background events of transactions in a scripted world, and returns a client for the script.
    pub(crate) fn script_client(&mut self) -> skerry_client::Client {
        self.begin_transactions();

        let txns = self.txns();
        let outbox = txns.clients[0].outbox.clone();
        let shared = txns.shared.clone();
        let link = ClientLink::new(outbox.clone(), shared);
        let transport = Arc::new(SimTransport::default());
        let client = skerry_client::Client::new(transport.clone(), None);

        // The transport runs the script's requests only when it is polled, so a timer keeps waking it.
        let main = Box::pin(async move {
            loop {
                outbox.sleep(MILLISECOND).await;
            }
        });
        txns.clients[0].future = Some(Box::pin(async move { transport.drive(main, link).await }));
        self.schedule_client_delivery(0, 0, Box::new(|| {}));
        client
    }

    /// Runs a delivery unless the client has crashed since `incarnation`. Occasionally crashes the client instead.
    fn deliver_to_txn_client(
        &mut self,
        number: usize,
        incarnation: u64,
        delivery: Delivery,
    ) -> Result<(), InvariantViolation> {
        let may_crash = self.is_fault_phase && self.settings.is_enabled("txn: client died");
        let now = self.now;
        // The consumer of a watch gets far more deliveries than other clients, so each is less likely to crash it.
        let draw_range =
            if self.settings.watches && number < watches::CONSUMERS { 20_000 } else { 1_000 };
        let txns = self.txns();
        let client = &mut txns.clients[number];
        if client.incarnation != incarnation || client.future.is_none() {
            return Ok(());
        }

        let resumes_at = client.stalled_until;
        if now < resumes_at {
            let postponed = TxnEvent::Deliver { client: number, incarnation, delivery };
            self.schedule_txn_event(resumes_at, postponed);
            return Ok(());
        }

        if may_crash && txns.rng.below(draw_range) < CLIENT_CRASH_PER_MILLE {
            self.crash_txn_client(number);
            return Ok(());
        }

        delivery();
        self.poll_txn_client(number)
    }

    /// Kills a client, which abandons its transaction, and schedules its restart.
    fn crash_txn_client(&mut self, number: usize) {
        let now = self.now;
        let txns = self.txns();
        let client = &mut txns.clients[number];
        client.future = None;
        client.stalled_until = 0;
        let start_ts = client.progress.current_start_ts.get();
        txns.shared.abandoned_txns.borrow_mut().insert(start_ts);

        let restart_at = now + txns.rng.between(20 * MILLISECOND, 800 * MILLISECOND);
        self.trace.count("txn: client died");
        self.trace
            .log(now, format_args!("t{number}"), || format!("crashes in transaction {start_ts}"));
        self.schedule_txn_event(restart_at, TxnEvent::StartClient { client: number });
    }

    /// Polls a client until it blocks, and carries out its effects.
    fn poll_txn_client(&mut self, number: usize) -> Result<(), InvariantViolation> {
        let steps = self.steps;
        let now = self.now;
        let is_fault_phase = self.is_fault_phase;
        let txns = self.txns();
        txns.shared.logical_time.set(steps);
        txns.shared.time.set(now);
        txns.shared.is_fault_phase.set(is_fault_phase);

        let client = &mut txns.clients[number];
        let Some(future) = &mut client.future else { return Ok(()) };
        let mut context = Context::from_waker(Waker::noop());
        if future.as_mut().poll(&mut context).is_ready() {
            client.future = None;
        }

        let incarnation = client.incarnation;
        let effects = client.outbox.take();
        let violation = txns.shared.violation.borrow_mut().take();
        for effect in effects {
            self.run_effect(number, incarnation, effect);
        }
        violation.map_or(Ok(()), Err)
    }

    /// Performs an action for a client, and schedules the delivery of its result.
    fn run_effect(&mut self, client: usize, incarnation: u64, effect: Effect) {
        match effect {
            Effect::Sleep(duration, slot) => {
                let delivery: Delivery = Box::new(move || slot.fill(()));
                self.schedule_txn_event(
                    self.now + duration,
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
                let route = if self.scheduler.is_unavailable(self.now) {
                    None
                } else {
                    self.scheduler.look_up(&key)
                };
                self.schedule_client_delivery(
                    client,
                    incarnation,
                    Box::new(move || slot.fill(route)),
                );
            }
            Effect::SetBarrier(name, ts, seconds, slot) => {
                let is_available = !self.scheduler.is_unavailable(self.now);
                let is_set =
                    is_available.then(|| self.scheduler.set_barrier(name, ts, seconds, self.now));
                self.schedule_client_delivery(
                    client,
                    incarnation,
                    Box::new(move || slot.fill(is_set)),
                );
            }
            Effect::ListDeletions(after, reply) => {
                let is_available = !self.scheduler.is_unavailable(self.now);
                let deletions = is_available.then(|| self.scheduler.range_deletions(&after));
                let delivery = Box::new(move || {
                    let _ = reply.send(deletions);
                });
                self.schedule_client_delivery(client, incarnation, delivery);
            }
            Effect::CheckOwner(check, reply) => {
                let is_available = !self.scheduler.is_unavailable(self.now);
                let verdict = is_available.then(|| self.scheduler.check_owner(&check));
                let delivery = Box::new(move || {
                    let _ = reply.send(verdict);
                });
                self.schedule_client_delivery(client, incarnation, delivery);
            }
            Effect::Send(rpc) => self.send_rpc(client, incarnation, rpc),
            Effect::Ping(store, slot) => self.send_ping(client, incarnation, store, slot),
            Effect::ReachStep(step, slot) => self.reach_step(client, incarnation, step, slot),
            Effect::Trace(line) => {
                hooks::instant(self.now, Category::Client, format_args!("t{client}"), || line);
            }
            Effect::Count(event) => self.trace.count(event),
        }
    }

    /// Schedules the arrival of a request at its store. In the fault phase it may be late or lose its connection.
    fn send_rpc(&mut self, client: usize, incarnation: u64, mut rpc: Rpc) {
        let name = rpc.message.name();
        let context = rpc.message.context();
        let region = context.region_id;
        let store = context.peer.unwrap_or_default().store();
        hooks::instant(self.now, Category::Client, format_args!("t{client}"), || {
            format!("sends {name} to {store} for region {region}")
        });

        let mut delay = self.rng.between(100, MILLISECOND);
        let mut breaks_after = CONNECTION_TIMEOUT + rpc.message.extra_timeout();
        if self.is_fault_phase && matches!(name, "prewrite" | "flush") {
            match self.rng.below(1_000) {
                0..STRAGGLER_PER_MILLE if self.count_if_enabled("txn: prewrite straggles") => {
                    delay += self.rng.below(CONNECTION_TIMEOUT - 100 * MILLISECOND);
                }
                STRAGGLER_PER_MILLE..LEADER_CHANGE_THRESHOLD
                    if self.settings.is_enabled("fault: leader with the lowest max_ts") =>
                {
                    self.transfer_to_lowest_max_ts(region);
                    delay += self.rng.below(100 * MILLISECOND);
                }
                _ => {}
            }
        }

        if self.is_fault_phase
            && self.rng.below(1_000) < DELAY_PER_MILLE
            && self.count_if_enabled("txn: request late")
        {
            delay += self.rng.below(2 * SECOND);
        }
        if self.is_fault_phase
            && self.rng.below(1_000) < DISCONNECT_PER_MILLE
            && self.count_if_enabled("txn: request outlives its connection")
        {
            breaks_after = delay;
            delay = self.rng.between(100, SECOND);
        }

        // The connection error is always scheduled. It has no effect if the response fills the slot first.
        let response = rpc.response.clone();
        if self.loses_one_phase_response(&rpc.message) {
            rpc.response = Slot::new();
            breaks_after = breaks_after.min(delay + self.rng.below(200 * MILLISECOND));
        }
        let reason = "the connection broke".to_string();
        let delivery =
            Box::new(move || response.fill(Err(skerry_client::Error::Unknown(reason.into()))));
        self.schedule_txn_event(
            self.now + breaks_after,
            TxnEvent::Deliver { client, incarnation, delivery },
        );
        self.schedule_txn_event(
            self.now + delay,
            TxnEvent::Request { client, incarnation, rpc: Box::new(rpc) },
        );
    }

    /// Schedules the outcome of a ping. A paused store responds when it resumes, and one whose executor hangs at once.
    fn send_ping(&mut self, client: usize, incarnation: u64, store: StoreId, slot: Slot<bool>) {
        let node = self.node_of(store.get()).filter(|node| self.nodes[*node].server.is_some());
        let responds_at = node.map(|node| self.paused_until(node).unwrap_or(self.now));
        let breaks_at = self.now + CONNECTION_TIMEOUT;
        let responds_at = responds_at.filter(|at| *at < breaks_at);

        let delivery = Box::new(move || slot.fill(responds_at.is_some()));
        let at = responds_at.unwrap_or(breaks_at) + self.rng.between(100, MILLISECOND);
        self.schedule_txn_event(at, TxnEvent::Deliver { client, incarnation, delivery });
    }

    /// Schedules a delivery to a client after a random network delay.
    fn schedule_client_delivery(&mut self, client: usize, incarnation: u64, delivery: Delivery) {
        let at = self.now + self.rng.between(100, MILLISECOND);
        self.schedule_txn_event(at, TxnEvent::Deliver { client, incarnation, delivery });
    }
}
