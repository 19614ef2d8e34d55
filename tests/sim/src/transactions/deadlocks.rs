//! How simulated stores report their lock waits to the deadlock detector.
//!
//! Both ends are production code ([`DeadlockReporter`], [`Detector`]). This file replaces the transport between them,
//! which in production is a tonic stream and its task (`kv/server/src/tasks/deadlocks.rs`):
//!
//! 1. A store with a report and no connection asks the scheduler which store leads the region of the empty key, and
//!    connects to that store in its current life.
//! 2. A connection delivers in order. Lost messages are retransmitted and arrive later. If a link is closed, or a
//!    message would take longer than [`TIMEOUT`], the connection is dead; its store notices after that time.
//! 3. A connection breaks when the other store is gone or no longer leads that region, in which case it clears its
//!    detector. The store may reconnect after a short pause. Reports made meanwhile are dropped.
//! 4. Every 100 ms the waits of all stores are checked ([`DeadlockInvariants`](crate::invariants::cycles::Cycles)).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::key_scope::KeyScopes;
use skerry_base::runtime::{BoxFuture, Runtime};
use skerry_base::time::Clock;
use skerry_proto::deadlock::{DeadlockRequest, DeadlockResponse};
use skerry_raftstore::engine::keys::region_key;
use skerry_storage::storage::future::{ResultSender, StorageFuture};
use skerry_storage::txn::deadlock::Detector;
use skerry_storage::txn::deadlock_reporter::{DeadlockReporter, DetectorTransport, ReportedWaits};
use skerry_storage::txn::lock_waits::{DeadlockFuture, DeadlockWatcher, LockWaitEdge, WaitInfo};

use super::TxnEvent;
use crate::invariants::InvariantViolation;
use crate::invariants::cycles::{ActiveWait, LeaderTerm};
use crate::trace::{MILLISECOND, Moment};
use crate::world::World;

/// A connection that does not deliver a message within this time is closed.
const TIMEOUT: Moment = 1_000 * MILLISECOND;

/// The delay before reconnecting.
const RECONNECT_DELAY: Moment = 200 * MILLISECOND;

/// The approximate size of a message.
const MESSAGE_BYTES: u64 = 100;

/// The range of retransmission delays.
const RETRANSMIT_DELAY_RANGE: (Moment, Moment) = (200 * MILLISECOND, 400 * MILLISECOND);

/// How often all waits are checked.
const CYCLE_CHECK_INTERVAL: Moment = 100 * MILLISECOND;

pub(crate) enum DetectorEvent {
    /// It is time to report a wait again.
    ResendTimer { node: usize, incarnation: u64, timer: ResultSender<()> },
    /// A report reaches the other end of a connection.
    Request { conn: ConnectionId, message: DeadlockRequest },
    /// An answer comes back.
    Response { conn: ConnectionId, response: DeadlockResponse },
    /// A connection breaks.
    Disconnect { conn: ConnectionId },
    /// All waits are checked.
    CheckCycles,
}

/// Uniquely identifies a connection: the number and life of the store at each end, and the sender's connection number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionId {
    from: (usize, u64),
    number: u64,
    to: (usize, u64),
}

/// A store's deadlock detection state.
pub(super) struct DeadlockState {
    transport: Arc<SimDetectorTransport>,
    reported_waits: Arc<ReportedWaits>,
    /// The waits of all stores, while this store is the detector.
    detector: Detector,
    conn: Connection,
}

/// A store's connection to the detector.
#[derive(Default)]
struct Connection {
    /// The other end, while there is one.
    to: Option<(usize, u64)>,
    /// Counts this store's connections.
    number: u64,
    /// Whether it drops all messages. The store has not noticed yet.
    is_dead: bool,
    /// When the newest report arrives at the detector, and the newest answer back here.
    last_request_at: Moment,
    last_response_at: Moment,
    /// The earliest time to reconnect.
    reconnect_at: Moment,
}

impl DeadlockState {
    pub(super) fn new(
        clock: Arc<dyn Clock>,
        scopes: KeyScopes,
    ) -> (DeadlockState, impl DeadlockWatcher) {
        let transport = Arc::new(SimDetectorTransport { clock, outgoing: Mutex::default() });
        let reporter = DeadlockReporter::new(transport.clone(), transport.clone());
        let detector = Detector::new(scopes);
        let reported_waits = reporter.reported_waits();
        let watcher = RecordingWatcher { reporter, transport: transport.clone() };
        (
            DeadlockState { transport, reported_waits, detector, conn: Connection::default() },
            watcher,
        )
    }

    /// Takes the pending reports and timers.
    pub(super) fn take_outgoing(&self) -> DetectorOutput {
        std::mem::take(&mut *self.transport.outgoing.lock())
    }

    /// Whether reports are waiting to be sent.
    pub(super) fn has_messages(&self) -> bool {
        !self.transport.outgoing.lock().messages.is_empty()
    }
}

/// Reports to send and timers to start.
#[derive(Default)]
pub(super) struct DetectorOutput {
    messages: Vec<DeadlockRequest>,
    timers: Vec<(Duration, ResultSender<()>)>,
    /// The edge of each wait whenever it could have been reported. The wait may end, or the lock change hands, before
    /// the world next looks at the queues.
    pub(super) edges: Vec<LockWaitEdge>,
}

/// Fills [`DetectorOutput::edges`].
struct RecordingWatcher {
    reporter: DeadlockReporter,
    transport: Arc<SimDetectorTransport>,
}

impl DeadlockWatcher for RecordingWatcher {
    fn watch(&self, waiting: WaitInfo) -> DeadlockFuture {
        let mut watch = self.reporter.watch(waiting.clone());
        let messages = self.transport.clone();
        Box::pin(std::future::poll_fn(move |task| {
            let WaitInfo { waiter, key, tag, .. } = waiting.clone();
            let edge = |holder| LockWaitEdge { waiter, holder, key, tag, waited_ms: 0 };
            let edge = waiting.holder().map(edge);
            messages.outgoing.lock().edges.extend(edge);
            watch.as_mut().poll(task)
        }))
    }
}

/// Queues a store's outgoing reports and timers for the world.
struct SimDetectorTransport {
    clock: Arc<dyn Clock>,
    outgoing: Mutex<DetectorOutput>,
}

impl DetectorTransport for SimDetectorTransport {
    fn send(&self, message: DeadlockRequest) {
        self.outgoing.lock().messages.push(message);
    }
}

impl Runtime for SimDetectorTransport {
    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        let (timer, fired) = StorageFuture::channel();
        self.outgoing.lock().timers.push((span, timer));
        Box::pin(async move {
            if fired.await.is_err() {
                std::future::pending().await
            }
        })
    }

    fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    fn spawn(&self, _: BoxFuture<'static, ()>) {
        unreachable!("the deadlock reporter spawns no tasks");
    }
}

impl World {
    pub(super) fn handle_detector_event(
        &mut self,
        talk: DetectorEvent,
    ) -> Result<(), InvariantViolation> {
        match talk {
            DetectorEvent::ResendTimer { node, incarnation, timer } => {
                if self.txn_server(node, incarnation).is_some() {
                    let _ = timer.send(Ok(()));
                    self.wake_executor(node);
                }
                Ok(())
            }
            DetectorEvent::Request { conn, message } => {
                self.deliver_detector_request(conn, message)
            }
            DetectorEvent::Response { conn, response } => {
                self.deliver_detector_response(conn, response);
                Ok(())
            }
            DetectorEvent::Disconnect { conn } => {
                self.disconnect_detector(conn);
                Ok(())
            }
            DetectorEvent::CheckCycles => {
                self.schedule_detector_event(
                    self.now + CYCLE_CHECK_INTERVAL,
                    DetectorEvent::CheckCycles,
                );
                self.check_cycles()
            }
        }
    }

    pub(super) fn schedule_detector_event(&mut self, at: Moment, talk: DetectorEvent) {
        self.schedule_txn_event(at, TxnEvent::Detector(talk));
    }

    /// Starts a store's timers and sends its reports.
    pub(super) fn send_detector_output(&mut self, node: usize, said: DetectorOutput) {
        let incarnation = self.nodes[node].incarnation;
        for (span, timer) in said.timers {
            let span = Moment::try_from(span.as_micros()).expect("pauses are short");
            self.schedule_detector_event(
                self.now + span,
                DetectorEvent::ResendTimer { node, incarnation, timer },
            );
        }
        for message in said.messages {
            self.send_to_detector(node, message);
        }
    }

    fn send_to_detector(&mut self, node: usize, message: DeadlockRequest) {
        let now = self.now;
        let life = self.nodes[node].incarnation;
        let Some(conn) = self.detector_connection(node) else { return };
        if conn.is_dead || conn.reconnect_at > now {
            return;
        }
        if conn.to.is_none() {
            let found = self.known_detector();
            let conn = self.detector_connection(node).expect("looked at above");
            conn.number += 1;
            (conn.to, conn.last_request_at, conn.last_response_at) = (found, now, now);
            if found.is_none() {
                conn.reconnect_at = now + RECONNECT_DELAY;
                return;
            }
        }
        let conn = self.detector_connection(node).expect("looked at above");
        let to = conn.to.expect("it was made above");
        let number = conn.number;
        let ends = ConnectionId { from: (node, life), number, to };
        let way = self.detector_message_delay(node, to.0);
        let conn = self.detector_connection(node).expect("looked at above");
        match way {
            Some(way) => {
                // Never overtake an earlier message.
                conn.last_request_at = conn.last_request_at.max(now + way);
                let at = conn.last_request_at;
                self.schedule_detector_event(at, DetectorEvent::Request { conn: ends, message });
            }
            None => {
                conn.is_dead = true;
                self.schedule_detector_event(
                    now + TIMEOUT,
                    DetectorEvent::Disconnect { conn: ends },
                );
            }
        }
    }

    fn detector_connection(&mut self, node: usize) -> Option<&mut Connection> {
        self.nodes[node].server.as_mut().map(|server| &mut server.deadlocks.conn)
    }

    /// Returns the detector according to the scheduler, if both are up.
    fn known_detector(&self) -> Option<(usize, u64)> {
        if self.scheduler.is_unavailable(self.now) {
            return None;
        }
        let (_, leader) = self.scheduler.look_up(b"")?;
        let node = self.node_of(leader?.store_id)?;
        self.nodes[node].server.as_ref().map(|_| (node, self.nodes[node].incarnation))
    }

    /// Returns the delay of a message, or `None` if the connection times out.
    fn detector_message_delay(&mut self, from: usize, to: usize) -> Option<Moment> {
        if from == to {
            return Some(self.rng.between(20, 200));
        }
        // Acknowledgements need the reverse link.
        if !self.network.is_open(from, to) || !self.network.is_open(to, from) {
            return None;
        }
        let again = self.rng.between(RETRANSMIT_DELAY_RANGE.0, RETRANSMIT_DELAY_RANGE.1);
        let [way, _] = self.network.send(from, to, MESSAGE_BYTES, self.now);
        way.or(Some(again)).filter(|way| *way <= TIMEOUT)
    }

    fn first_region_leader_term(&self, node: usize) -> Option<u64> {
        let mut led = self.invariants.statuses(node).filter(|status| status.is_leader);
        led.find(|status| status.region.start_key.is_empty()).map(|status| status.term)
    }

    /// Delivers a report to a store, which may no longer be the detector.
    fn deliver_detector_request(
        &mut self,
        conn: ConnectionId,
        message: DeadlockRequest,
    ) -> Result<(), InvariantViolation> {
        let (node, life) = conn.to;
        let now = self.now;
        if let Some(until) = self.paused_until(node) {
            if until <= now + TIMEOUT {
                self.schedule_detector_event(until, DetectorEvent::Request { conn, message })
            } else {
                self.schedule_detector_event(now + TIMEOUT, DetectorEvent::Disconnect { conn })
            }
            return Ok(());
        }
        let leads = self.first_region_leader_term(node).is_some();
        self.nodes[node].advance_clock(now);
        let shows = self.nodes[node].clock_at(now);
        let Some(server) = self.txn_server(node, life) else {
            self.schedule_detector_event(now + MILLISECOND, DetectorEvent::Disconnect { conn });
            return Ok(());
        };
        if !leads {
            server.deadlocks.detector.clear();
            self.trace.count("txn: redirected by a former detector");
            self.send_from_detector(conn, |conn| DetectorEvent::Disconnect { conn });
            return Ok(());
        }
        let response = server.deadlocks.detector.handle_request(message, shows);
        self.trace.hash_event(now, 8, node as u64);
        let Some(response) = response else { return Ok(()) };
        self.trace.count("txn: deadlock over stores");
        if response.wait_chain.len() >= 2 {
            self.trace.count("txn: deadlock over stores, of three or more");
        }
        self.trace.log(now, self.nodes[node].id, || format!("finds a deadlock: {response:?}"));
        self.txns().cycles.check_reported_cycle(&response, now)?;
        self.send_from_detector(conn, |conn| DetectorEvent::Response { conn, response });
        Ok(())
    }

    /// Sends an event back to the store that opened the connection.
    fn send_from_detector(
        &mut self,
        conn: ConnectionId,
        talk: impl FnOnce(ConnectionId) -> DetectorEvent,
    ) {
        let now = self.now;
        let Some(way) = self.detector_message_delay(conn.to.0, conn.from.0) else {
            return self.schedule_detector_event(now + TIMEOUT, DetectorEvent::Disconnect { conn });
        };
        let Some(open) = self.connection_if_open(conn) else { return };
        open.last_response_at = open.last_response_at.max(now + way);
        let at = open.last_response_at;
        self.schedule_detector_event(at, talk(conn));
    }

    /// Returns the connection if it is still open.
    fn connection_if_open(&mut self, ends: ConnectionId) -> Option<&mut Connection> {
        let server = self.txn_server(ends.from.0, ends.from.1)?;
        Some(&mut server.deadlocks.conn)
            .filter(|conn| conn.to.is_some() && conn.number == ends.number)
    }

    fn deliver_detector_response(&mut self, conn: ConnectionId, response: DeadlockResponse) {
        let node = conn.from.0;
        if let Some(until) = self.paused_until(node) {
            return self.schedule_detector_event(until, DetectorEvent::Response { conn, response });
        }
        if self.connection_if_open(conn).is_some()
            && let Some(server) = self.txn_server(node, conn.from.1)
        {
            server.deadlocks.reported_waits.on_deadlock(&response);
            self.wake_executor(node);
        }
    }

    fn disconnect_detector(&mut self, conn: ConnectionId) {
        let now = self.now;
        if let Some(open) = self.connection_if_open(conn) {
            (open.to, open.is_dead, open.reconnect_at) = (None, false, now + RECONNECT_DELAY);
            self.trace.count("txn: connection to the detector broke");
        }
    }

    /// Records a store's current waits.
    pub(super) fn record_lock_waits(&mut self, node: usize) {
        let now = self.now;
        let Some(server) = &self.nodes[node].server else { return };
        let store = server.store();
        if store.lock_waiter_count() > 0 {
            let edges = store.wait_for_edges();
            self.txns().cycles.record_edges(&edges, now);
        }
    }

    /// Checks that no cycle among the waits of all stores lasts too long.
    fn check_cycles(&mut self) -> Result<(), InvariantViolation> {
        let now = self.now;
        for node in 0..self.nodes.len() {
            self.record_lock_waits(node);
        }
        let running = |node: &usize| self.nodes[*node].server.is_some();
        let hosts = (0..self.nodes.len()).filter(running).filter_map(|node| {
            let term = self.first_region_leader_term(node)?;
            Some((node, self.nodes[node].incarnation, term))
        });
        let hosts: Vec<_> = hosts.collect();
        // While a deposed leader still thinks it leads, there is no reliable detector.
        let host = match hosts[..] {
            [host] if self.nodes[host.0].is_active(now) => Some(host),
            _ => None,
        };
        let mut conns = Vec::new();
        let mut standing = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            let Some(server) = &node.server else {
                conns.push(None);
                continue;
            };
            let conn = &server.deadlocks.conn;
            let ends_there = host.is_some_and(|(to, life, _)| conn.to == Some((to, life)));
            let lags = |to: usize| {
                self.network.is_lagging(number, to) || self.network.is_lagging(to, number)
            };
            let is_slow = host.is_some_and(|(to, ..)| lags(to));
            let stands = node.is_active(now) && server.blocked_until(now) == now;
            let is_well = stands && !conn.is_dead && !is_slow;
            conns.push((ends_there && is_well).then_some((node.incarnation, conn.number)));
            let waits = server.lock_waits().clone();
            if waits.is_empty() {
                continue;
            }
            let view = node.disk().engine().view();
            for (id, place) in waits {
                let holder = super::server::lock_holder(&*view, &place.key);
                // A duplicated request may wait for the lock that its first copy acquired.
                let holder = holder.filter(|holder| *holder != place.waiter);
                // A wait without a holder is in no cycle, but stays known: its store may lose the region meanwhile.
                let holder = holder.unwrap_or(0.into());
                let boundary = region_key(place.key.as_bytes()).expect("a user's key");
                let mut led = self.invariants.statuses(number).filter(|status| status.is_leader);
                let led = led.find(|status| status.region.contains_key(boundary));
                let led = led.filter(|_| !place.follows_hang);
                let leader_term = led.map(|status| LeaderTerm(status.region.id, status.term));
                let id = (number, node.incarnation, id);
                standing.push(ActiveWait {
                    id,
                    waiter: place.waiter,
                    key: place.key,
                    holder,
                    leader_term,
                });
            }
        }
        let cycles = &mut self.txns().cycles;
        cycles.check_waits(now, host, conns, standing)
    }
}
