//! How simulated stores report their lock waits to the deadlock detector.
//!
//! Both ends are production code ([`DeadlockReporter`], [`Detector`]). This file replaces the transport between them,
//! which in production is a tonic stream and its task (`kv/server/src/tasks/deadlocks.rs`):
//!
//! 1. A store with a report and no connection asks the scheduler which store leads the region of the empty key, and
//!    connects to the current incarnation of that store.
//! 2. A connection delivers in order. Lost messages are retransmitted and arrive later. If a link is closed, or a
//!    message would take longer than [`TIMEOUT`], the connection is dead; its store notices after that time.
//! 3. A connection breaks when the other store is gone or no longer leads that region, in which case it clears its
//!    detector. The store may reconnect after a short pause. Reports made meanwhile are dropped.
//! 4. Every 100 ms, [`DeadlockInvariants`](crate::invariants::cycles::DeadlockInvariants) checks all stores' waits.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::key_scope::KeyScopes;
use skerry_base::runtime::{BoxFuture, Runtime};
use skerry_base::time::Clock;
use skerry_proto::deadlock::{DeadlockRequest, DeadlockResponse};
use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::region_key;
use skerry_storage::storage::future::{ResultSender, StorageFuture};
use skerry_storage::txn::deadlock::Detector;
use skerry_storage::txn::deadlock_reporter::{DeadlockReporter, DetectorTransport, ReportedWaits};
use skerry_storage::txn::error::WaitEdge;
use skerry_storage::txn::lock_waits::{DeadlockFuture, DeadlockWatcher, WaitInfo};

use super::TxnEvent;
use super::server::Server;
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

/// The bounds of the delay after which a lost message is retransmitted.
const RETRANSMIT_DELAY_MIN: Moment = 200 * MILLISECOND;
const RETRANSMIT_DELAY_MAX: Moment = 400 * MILLISECOND;

/// How often all waits are checked.
const CYCLE_CHECK_INTERVAL: Moment = 100 * MILLISECOND;

/// A scheduled event of deadlock detection.
pub(crate) enum DetectorEvent {
    /// It is time to report a wait again.
    ResendTimer { node: usize, incarnation: u64, timer: ResultSender<()> },
    /// A report reaches the other end of a connection.
    Request { conn: ConnectionId, message: DeadlockRequest },
    /// The detector's response reaches the reporting store.
    Response { conn: ConnectionId, response: DeadlockResponse },
    /// A connection breaks.
    Disconnect { conn: ConnectionId },
    /// All waits are checked.
    CheckCycles,
}

/// One end of a connection: a store between two restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Endpoint {
    node: usize,
    incarnation: u64,
}

/// Uniquely identifies a connection by its two ends and the sender's connection number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionId {
    from: Endpoint,
    number: u64,
    to: Endpoint,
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
    /// The detector's end, or `None` while the store is disconnected.
    to: Option<Endpoint>,
    /// Counts this store's connections.
    number: u64,
    /// Whether the connection drops all messages, without the store having noticed yet.
    is_dead: bool,
    /// When the newest report arrives at the detector.
    last_request_at: Moment,
    /// When the newest response arrives at this store.
    last_response_at: Moment,
    /// The earliest time to reconnect.
    reconnect_at: Moment,
}

impl DeadlockState {
    /// Returns the state, and the watcher through which the store's executor reports its lock waits.
    pub(super) fn new(
        clock: Arc<dyn Clock>,
        scopes: KeyScopes,
    ) -> (DeadlockState, impl DeadlockWatcher) {
        let transport = Arc::new(SimDetectorTransport { clock, outgoing: Mutex::default() });
        let reporter = DeadlockReporter::new(transport.clone(), transport.clone());
        let state = DeadlockState {
            transport: transport.clone(),
            reported_waits: reporter.reported_waits(),
            detector: Detector::new(scopes),
            conn: Connection::default(),
        };
        (state, RecordingWatcher { reporter, transport })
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
    /// The edge of each wait, recorded at every point at which it could have been reported. Inspecting the queues
    /// later is not enough, because by then the wait may have ended or the lock may have another holder.
    pub(super) edges: Vec<WaitEdge>,
}

/// Wraps the production reporter to record each wait in [`DetectorOutput::edges`].
struct RecordingWatcher {
    reporter: DeadlockReporter,
    transport: Arc<SimDetectorTransport>,
}

impl DeadlockWatcher for RecordingWatcher {
    fn watch(&self, wait: WaitInfo) -> DeadlockFuture {
        let mut watch = self.reporter.watch(wait.clone());
        let transport = self.transport.clone();
        Box::pin(std::future::poll_fn(move |context| {
            let WaitInfo { waiter, key, tag, .. } = wait.clone();
            if let Some(holder) = wait.holder() {
                let key = key.user_key().expect("clients use valid keys");
                let edge = WaitEdge { waiter, holder, key, tag, waited_ms: 0 };
                transport.outgoing.lock().edges.push(edge);
            }
            watch.as_mut().poll(context)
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
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let (timer, fired) = StorageFuture::channel();
        self.outgoing.lock().timers.push((duration, timer));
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
        event: DetectorEvent,
    ) -> Result<(), InvariantViolation> {
        match event {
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

    pub(super) fn schedule_detector_event(&mut self, at: Moment, event: DetectorEvent) {
        self.schedule_txn_event(at, TxnEvent::Detector(event));
    }

    /// Starts a store's timers and sends its reports.
    pub(super) fn send_detector_output(&mut self, node: usize, output: DetectorOutput) {
        let incarnation = self.nodes[node].incarnation;
        for (duration, timer) in output.timers {
            let duration = Moment::try_from(duration.as_micros()).expect("pauses are short");
            self.schedule_detector_event(
                self.now + duration,
                DetectorEvent::ResendTimer { node, incarnation, timer },
            );
        }
        for message in output.messages {
            self.send_to_detector(node, message);
        }
    }

    /// Sends a report, connecting first if necessary. The report is dropped if no connection is possible.
    fn send_to_detector(&mut self, node: usize, message: DeadlockRequest) {
        let now = self.now;
        let from = Endpoint { node, incarnation: self.nodes[node].incarnation };
        let Some(conn) = self.detector_connection(node) else { return };
        if conn.is_dead || conn.reconnect_at > now {
            return;
        }

        if conn.to.is_none() {
            let detector = self.known_detector();
            let conn = self.detector_connection(node).expect("the store is running");
            conn.number += 1;
            conn.to = detector;
            conn.last_request_at = now;
            conn.last_response_at = now;
            if detector.is_none() {
                conn.reconnect_at = now + RECONNECT_DELAY;
                return;
            }
        }

        let conn = self.detector_connection(node).expect("the store is running");
        let to = conn.to.expect("the store is connected");
        let id = ConnectionId { from, number: conn.number, to };
        let delay = self.detector_message_delay(node, to.node);

        let conn = self.detector_connection(node).expect("the store is running");
        match delay {
            Some(delay) => {
                // Never overtake an earlier message.
                conn.last_request_at = conn.last_request_at.max(now + delay);
                let at = conn.last_request_at;
                self.schedule_detector_event(at, DetectorEvent::Request { conn: id, message });
            }
            None => {
                conn.is_dead = true;
                self.schedule_detector_event(now + TIMEOUT, DetectorEvent::Disconnect { conn: id });
            }
        }
    }

    fn detector_connection(&mut self, node: usize) -> Option<&mut Connection> {
        self.nodes[node].server.as_mut().map(|server| &mut server.deadlocks.conn)
    }

    /// Returns the detector according to the scheduler, if both are up.
    fn known_detector(&self) -> Option<Endpoint> {
        if self.scheduler.is_unavailable(self.now) {
            return None;
        }
        let (_, leader) = self.scheduler.look_up(b"")?;
        let node = self.node_of(leader?.store_id)?;
        let endpoint = Endpoint { node, incarnation: self.nodes[node].incarnation };
        self.nodes[node].server.is_some().then_some(endpoint)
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

        let retransmit_delay = self.rng.between(RETRANSMIT_DELAY_MIN, RETRANSMIT_DELAY_MAX);
        let [delay, _] = self.network.send(from, to, MESSAGE_BYTES, self.now);
        let delay = delay.unwrap_or(retransmit_delay);
        (delay <= TIMEOUT).then_some(delay)
    }

    /// Returns the term in which a store believes that it leads the first region, and so is the detector.
    fn first_region_leader_term(&self, node: usize) -> Option<u64> {
        self.invariants
            .statuses(node)
            .find(|status| status.is_leader && status.region.start_key.is_empty())
            .map(|status| status.term)
    }

    /// Delivers a report to a store, which may no longer be the detector.
    fn deliver_detector_request(
        &mut self,
        conn: ConnectionId,
        message: DeadlockRequest,
    ) -> Result<(), InvariantViolation> {
        let Endpoint { node, incarnation } = conn.to;
        let now = self.now;
        if let Some(until) = self.paused_until(node) {
            if until <= now + TIMEOUT {
                self.schedule_detector_event(until, DetectorEvent::Request { conn, message })
            } else {
                self.schedule_detector_event(now + TIMEOUT, DetectorEvent::Disconnect { conn })
            }
            return Ok(());
        }

        let is_detector = self.first_region_leader_term(node).is_some();
        self.nodes[node].advance_clock(now);
        let local_time = self.nodes[node].clock_at(now);
        let Some(server) = self.txn_server(node, incarnation) else {
            self.schedule_detector_event(now + MILLISECOND, DetectorEvent::Disconnect { conn });
            return Ok(());
        };
        if !is_detector {
            server.deadlocks.detector.clear();
            self.trace.count("txn: redirected by a former detector");
            self.send_from_detector(conn, DetectorEvent::Disconnect { conn });
            return Ok(());
        }

        let response = server.deadlocks.detector.handle_request(message, local_time);
        self.trace.hash_event(now, 8, node as u64);
        let Some(response) = response else { return Ok(()) };

        self.trace.count("txn: deadlock over stores");
        if response.wait_chain.len() >= 2 {
            self.trace.count("txn: deadlock over stores, of three or more");
        }
        self.trace.log(now, self.nodes[node].id, || format!("finds a deadlock: {response:?}"));
        self.txns().cycles.check_reported_cycle(&response, now)?;
        self.send_from_detector(conn, DetectorEvent::Response { conn, response });
        Ok(())
    }

    /// Sends an event back to the store that opened the connection.
    fn send_from_detector(&mut self, conn: ConnectionId, event: DetectorEvent) {
        let now = self.now;
        let Some(delay) = self.detector_message_delay(conn.to.node, conn.from.node) else {
            self.schedule_detector_event(now + TIMEOUT, DetectorEvent::Disconnect { conn });
            return;
        };

        let Some(connection) = self.connection_if_open(conn) else { return };
        connection.last_response_at = connection.last_response_at.max(now + delay);
        let at = connection.last_response_at;
        self.schedule_detector_event(at, event);
    }

    /// Returns the connection if it is still open.
    fn connection_if_open(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        let conn = &mut self.txn_server(id.from.node, id.from.incarnation)?.deadlocks.conn;
        let is_open = conn.to.is_some() && conn.number == id.number;
        is_open.then_some(conn)
    }

    fn deliver_detector_response(&mut self, conn: ConnectionId, response: DeadlockResponse) {
        let Endpoint { node, incarnation } = conn.from;
        if let Some(until) = self.paused_until(node) {
            self.schedule_detector_event(until, DetectorEvent::Response { conn, response });
            return;
        }

        if self.connection_if_open(conn).is_some()
            && let Some(server) = self.txn_server(node, incarnation)
        {
            server.deadlocks.reported_waits.on_deadlock(&response);
            self.wake_executor(node);
        }
    }

    fn disconnect_detector(&mut self, conn: ConnectionId) {
        let now = self.now;
        if let Some(connection) = self.connection_if_open(conn) {
            connection.to = None;
            connection.is_dead = false;
            connection.reconnect_at = now + RECONNECT_DELAY;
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

        let mut detectors = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            if node.server.is_some()
                && let Some(term) = self.first_region_leader_term(number)
            {
                detectors.push((number, node.incarnation, term));
            }
        }
        // While a deposed leader still thinks it leads, there is no reliable detector.
        let detector = match detectors[..] {
            [(node, incarnation, term)] if self.nodes[node].is_active(now) => {
                Some((node, incarnation, term))
            }
            _ => None,
        };
        let endpoint = detector.map(|(node, incarnation, _)| Endpoint { node, incarnation });

        let mut connections = Vec::new();
        let mut waits = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            let Some(server) = &node.server else {
                connections.push(None);
                continue;
            };
            let can_report = endpoint.is_some_and(|to| self.can_report_waits(number, server, to));
            connections
                .push(can_report.then_some((node.incarnation, server.deadlocks.conn.number)));
            waits.extend(self.active_waits(number, server));
        }
        self.txns().cycles.check_waits(now, detector, connections, waits)
    }

    /// Whether a store's reports currently reach `detector` without unusual delay.
    fn can_report_waits(&self, node: usize, server: &Server, detector: Endpoint) -> bool {
        let conn = &server.deadlocks.conn;
        let is_connected = conn.to == Some(detector) && !conn.is_dead;
        let is_running =
            self.nodes[node].is_active(self.now) && server.blocked_until(self.now) == self.now;
        let is_slow = self.network.is_lagging(node, detector.node)
            || self.network.is_lagging(detector.node, node);
        is_connected && is_running && !is_slow
    }

    /// Returns a store's lock waits, each with the transaction that holds the lock at that store now.
    fn active_waits(&self, node: usize, server: &Server) -> Vec<ActiveWait> {
        if server.lock_waits().is_empty() {
            return Vec::new();
        }

        let view = self.nodes[node].disk().engine().view();
        let mut waits = Vec::new();
        for (&id, wait) in server.lock_waits() {
            // A duplicated request may wait for the lock that its first copy acquired.
            let holder =
                server.lock_holder(&*view, &wait.key).filter(|holder| *holder != wait.waiter);
            let boundary = region_key(wait.key.as_bytes()).expect("user keys have the data prefix");
            let leader = self
                .invariants
                .statuses(node)
                .find(|status| status.is_leader && status.region.contains_key(boundary));
            // A wait that follows a hang may rest on a view from an earlier term.
            let leader = leader.filter(|_| !wait.follows_hang);

            waits.push(ActiveWait {
                id: (node, self.nodes[node].incarnation, id),
                waiter: wait.waiter,
                key: wait.key.clone(),
                // A wait without a holder is in no cycle, but is still tracked: its store may lose the region.
                holder: holder.unwrap_or(Ts::ZERO),
                leader_term: leader.map(|status| LeaderTerm(status.region.id, status.term)),
            });
        }
        waits
    }
}
