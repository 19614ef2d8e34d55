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
//! 4. Every 100 ms the waits of all stores are checked ([`Cycles`](crate::invariants::cycles::Cycles)).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use skerry_base::time::Clock;
use skerry_proto::deadlock::{DeadlockRequest, DeadlockResponse};
use skerry_raftstore::engine::keys::region_key;
use skerry_security::Scopes;
use skerry_storage::storage::answer::{Answer, Sender};
use skerry_storage::txn::deadlock::Detector;
use skerry_storage::txn::deadlock_reporter::{
    DeadlockReporter, DetectorTransport, Pause, ReportedWaits,
};
use skerry_storage::txn::lock_waits::{DeadlockWatcher, Edge, Waiting, Watch};

use super::TxnEvent;
use crate::invariants::Broken;
use crate::invariants::cycles::{ActiveWait, LeaderTerm};
use crate::trace::{MILLISECOND, Moment};
use crate::world::World;

/// A connection that does not deliver a message within this time is closed.
const TIMEOUT: Moment = 1_000 * MILLISECOND;

/// The delay before reconnecting.
const PAUSE: Moment = 200 * MILLISECOND;

/// The approximate size of a message.
const MESSAGE_BYTES: u64 = 100;

/// The range of retransmission delays.
const AGAIN: (Moment, Moment) = (200 * MILLISECOND, 400 * MILLISECOND);

/// How often all waits are checked.
const LOOK: Moment = 100 * MILLISECOND;

pub(crate) enum DetectorEvent {
    /// It is time to report a wait again.
    Again { node: usize, life: u64, timer: Sender<()> },
    /// A report reaches the other end of a connection.
    Hear { conn: ConnectionId, message: DeadlockRequest },
    /// An answer comes back.
    Answer { conn: ConnectionId, answer: DeadlockResponse },
    /// A connection breaks.
    Break { conn: ConnectionId },
    /// All waits are checked.
    Look,
}

/// Uniquely identifies a connection: the number and life of the store at each end, and the sender's connection number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionId {
    from: (usize, u64),
    number: u64,
    to: (usize, u64),
}

/// A store's deadlock detection state.
pub(super) struct Deadlocks {
    messages: Arc<SimTransport>,
    watched: Arc<ReportedWaits>,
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
    there: Moment,
    here: Moment,
    /// The earliest time to reconnect.
    rests_until: Moment,
}

impl Deadlocks {
    pub(super) fn new(clock: Arc<dyn Clock>, scopes: Scopes) -> (Deadlocks, impl DeadlockWatcher) {
        let messages = Arc::new(SimTransport { clock, said: Mutex::default() });
        let reporter = DeadlockReporter::new(messages.clone());
        let detector = Detector::new(scopes);
        let watched = reporter.watched();
        let watcher = RecordingWatcher { reporter, messages: messages.clone() };
        (Deadlocks { messages, watched, detector, conn: Connection::default() }, watcher)
    }

    /// Takes the pending reports and timers.
    pub(super) fn take(&self) -> Outgoing {
        std::mem::take(&mut *self.messages.said.lock().expect("no holder panics"))
    }

    /// Whether reports are waiting to be sent.
    pub(super) fn has_messages(&self) -> bool {
        !self.messages.said.lock().expect("no holder panics").messages.is_empty()
    }
}

/// Reports to send and timers to start.
#[derive(Default)]
pub(super) struct Outgoing {
    messages: Vec<DeadlockRequest>,
    pauses: Vec<(Duration, Sender<()>)>,
    /// The edge of each wait whenever it could have been reported. The wait may end, or the lock change hands, before
    /// the world next looks at the queues.
    pub(super) edges: Vec<Edge>,
}

/// Fills [`Outgoing::edges`].
struct RecordingWatcher {
    reporter: DeadlockReporter,
    messages: Arc<SimTransport>,
}

impl DeadlockWatcher for RecordingWatcher {
    fn watch(&self, waiting: Waiting) -> Watch {
        let (mut watch, messages) = (self.reporter.watch(waiting.clone()), self.messages.clone());
        Box::pin(std::future::poll_fn(move |task| {
            let Waiting { waiter, key, tag, .. } = waiting.clone();
            let edge = |holder| Edge { waiter, holder, key, tag, waited_ms: 0 };
            let edge = waiting.holder().map(edge);
            messages.said.lock().expect("no holder panics").edges.extend(edge);
            watch.as_mut().poll(task)
        }))
    }
}

/// Queues a store's outgoing reports and timers for the world.
struct SimTransport {
    clock: Arc<dyn Clock>,
    said: Mutex<Outgoing>,
}

impl DetectorTransport for SimTransport {
    fn send(&self, message: DeadlockRequest) {
        self.said.lock().expect("no holder panics").messages.push(message);
    }

    fn pause(&self, span: Duration) -> Pause {
        let (timer, fired) = Answer::channel();
        self.said.lock().expect("no holder panics").pauses.push((span, timer));
        Box::pin(async move {
            if fired.await.is_err() {
                std::future::pending().await
            }
        })
    }

    fn now(&self) -> Duration {
        self.clock.monotonic()
    }
}

impl World {
    pub(super) fn talk(&mut self, talk: DetectorEvent) -> Result<(), Broken> {
        match talk {
            DetectorEvent::Again { node, life, timer } => {
                if self.server_of(node, life).is_some() {
                    let _ = timer.send(Ok(()));
                    self.wake_executor(node);
                }
                Ok(())
            }
            DetectorEvent::Hear { conn, message } => self.hear(conn, message),
            DetectorEvent::Answer { conn, answer } => {
                self.hear_answer(conn, answer);
                Ok(())
            }
            DetectorEvent::Break { conn } => {
                self.disconnect(conn);
                Ok(())
            }
            DetectorEvent::Look => {
                self.plan_detector_event(self.now + LOOK, DetectorEvent::Look);
                self.check_cycles()
            }
        }
    }

    pub(super) fn plan_detector_event(&mut self, at: Moment, talk: DetectorEvent) {
        self.plan_txn_event(at, TxnEvent::DetectorEvent(talk));
    }

    /// Starts a store's timers and sends its reports.
    pub(super) fn send_outgoing(&mut self, node: usize, said: Outgoing) {
        let life = self.nodes[node].life;
        for (span, timer) in said.pauses {
            let span = Moment::try_from(span.as_micros()).expect("pauses are short");
            self.plan_detector_event(self.now + span, DetectorEvent::Again { node, life, timer });
        }
        for message in said.messages {
            self.send_to_detector(node, message);
        }
    }

    fn send_to_detector(&mut self, node: usize, message: DeadlockRequest) {
        let (now, life) = (self.now, self.nodes[node].life);
        let Some(conn) = self.connection_of(node) else { return };
        if conn.is_dead || conn.rests_until > now {
            return;
        }
        if conn.to.is_none() {
            let found = self.known_detector();
            let conn = self.connection_of(node).expect("looked at above");
            conn.number += 1;
            (conn.to, conn.there, conn.here) = (found, now, now);
            if found.is_none() {
                conn.rests_until = now + PAUSE;
                return;
            }
        }
        let conn = self.connection_of(node).expect("looked at above");
        let (to, number) = (conn.to.expect("it was made above"), conn.number);
        let ends = ConnectionId { from: (node, life), number, to };
        let way = self.way(node, to.0);
        let conn = self.connection_of(node).expect("looked at above");
        match way {
            Some(way) => {
                // Never overtake an earlier message.
                conn.there = conn.there.max(now + way);
                let at = conn.there;
                self.plan_detector_event(at, DetectorEvent::Hear { conn: ends, message });
            }
            None => {
                conn.is_dead = true;
                self.plan_detector_event(now + TIMEOUT, DetectorEvent::Break { conn: ends });
            }
        }
    }

    fn connection_of(&mut self, node: usize) -> Option<&mut Connection> {
        self.nodes[node].server.as_mut().map(|server| &mut server.deadlocks.conn)
    }

    /// Returns the detector according to the scheduler, if both are up.
    fn known_detector(&self) -> Option<(usize, u64)> {
        if self.scheduler.is_away(self.now) {
            return None;
        }
        let (_, leader) = self.scheduler.look_up(b"")?;
        let node = self.node_of(leader?.store_id)?;
        self.nodes[node].server.as_ref().map(|_| (node, self.nodes[node].life))
    }

    /// Returns the delay of a message, or `None` if the connection times out.
    fn way(&mut self, from: usize, to: usize) -> Option<Moment> {
        if from == to {
            return Some(self.rng.between(20, 200));
        }
        // Acknowledgements need the reverse link.
        if !self.network.is_open(from, to) || !self.network.is_open(to, from) {
            return None;
        }
        let again = self.rng.between(AGAIN.0, AGAIN.1);
        let [way, _] = self.network.send(from, to, MESSAGE_BYTES, self.now);
        way.or(Some(again)).filter(|way| *way <= TIMEOUT)
    }

    fn leads_first(&self, node: usize) -> Option<u64> {
        let mut led = self.invariants.shown(node).filter(|status| status.is_leader);
        led.find(|status| status.region.start_key.is_empty()).map(|status| status.term)
    }

    /// Delivers a report to a store, which may no longer be the detector.
    fn hear(&mut self, conn: ConnectionId, message: DeadlockRequest) -> Result<(), Broken> {
        let (node, life) = conn.to;
        let now = self.now;
        if let Some(until) = self.sleeps(node) {
            match until <= now + TIMEOUT {
                true => self.plan_detector_event(until, DetectorEvent::Hear { conn, message }),
                false => self.plan_detector_event(now + TIMEOUT, DetectorEvent::Break { conn }),
            }
            return Ok(());
        }
        let leads = self.leads_first(node).is_some();
        self.nodes[node].move_clock(now);
        let shows = self.nodes[node].shows_at(now);
        let Some(server) = self.server_of(node, life) else {
            self.plan_detector_event(now + MILLISECOND, DetectorEvent::Break { conn });
            return Ok(());
        };
        if !leads {
            server.deadlocks.detector.clear();
            self.trace.count("txn: redirected by a former detector");
            self.answer_on(conn, |conn| DetectorEvent::Break { conn });
            return Ok(());
        }
        let answer = server.deadlocks.detector.take(message, shows);
        self.trace.mix(now, 8, node as u64);
        let Some(answer) = answer else { return Ok(()) };
        self.trace.count("txn: deadlock over stores");
        if answer.wait_chain.len() >= 2 {
            self.trace.count("txn: deadlock over stores, of three or more");
        }
        self.trace.tell(now, self.nodes[node].id, || format!("finds a deadlock: {answer:?}"));
        self.txns().cycles.named(&answer, now)?;
        self.answer_on(conn, |conn| DetectorEvent::Answer { conn, answer });
        Ok(())
    }

    /// Sends an event back to the store that opened the connection.
    fn answer_on(&mut self, conn: ConnectionId, talk: impl FnOnce(ConnectionId) -> DetectorEvent) {
        let now = self.now;
        let Some(way) = self.way(conn.to.0, conn.from.0) else {
            return self.plan_detector_event(now + TIMEOUT, DetectorEvent::Break { conn });
        };
        let Some(open) = self.conn(conn) else { return };
        open.here = open.here.max(now + way);
        let at = open.here;
        self.plan_detector_event(at, talk(conn));
    }

    /// Returns the connection if it is still open.
    fn conn(&mut self, ends: ConnectionId) -> Option<&mut Connection> {
        let server = self.server_of(ends.from.0, ends.from.1)?;
        Some(&mut server.deadlocks.conn)
            .filter(|conn| conn.to.is_some() && conn.number == ends.number)
    }

    fn hear_answer(&mut self, conn: ConnectionId, answer: DeadlockResponse) {
        let node = conn.from.0;
        if let Some(until) = self.sleeps(node) {
            return self.plan_detector_event(until, DetectorEvent::Answer { conn, answer });
        }
        if self.conn(conn).is_some()
            && let Some(server) = self.server_of(node, conn.from.1)
        {
            server.deadlocks.watched.on_deadlock(&answer);
            self.wake_executor(node);
        }
    }

    fn disconnect(&mut self, conn: ConnectionId) {
        let now = self.now;
        if let Some(open) = self.conn(conn) {
            (open.to, open.is_dead, open.rests_until) = (None, false, now + PAUSE);
            self.trace.count("txn: connection to the detector broke");
        }
    }

    /// Records a store's current waits.
    pub(super) fn note_waits(&mut self, node: usize) {
        let now = self.now;
        let Some(server) = &self.nodes[node].server else { return };
        let store = server.store();
        if store.waiting() > 0 {
            let edges = store.lock_waits();
            self.txns().cycles.saw(&edges, now);
        }
    }

    /// Checks that no cycle among the waits of all stores lasts too long.
    fn check_cycles(&mut self) -> Result<(), Broken> {
        let now = self.now;
        (0..self.nodes.len()).for_each(|node| self.note_waits(node));
        let running = |node: &usize| self.nodes[*node].server.is_some();
        let hosts = (0..self.nodes.len()).filter(running).filter_map(|node| {
            let term = self.leads_first(node)?;
            Some((node, self.nodes[node].life, term))
        });
        let hosts: Vec<_> = hosts.collect();
        // While a deposed leader still thinks it leads, there is no reliable detector.
        let host = match hosts[..] {
            [host] if self.nodes[host.0].is_awake(now) => Some(host),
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
            let lags = |to: usize| self.network.lags(number, to) || self.network.lags(to, number);
            let is_slow = host.is_some_and(|(to, ..)| lags(to));
            let stands = node.is_awake(now) && server.stands_until(now) == now;
            let is_well = stands && !conn.is_dead && !is_slow;
            conns.push((ends_there && is_well).then_some((node.life, conn.number)));
            let waits = server.waits().clone();
            if waits.is_empty() {
                continue;
            }
            let view = node.disk().engine().view();
            for (wait, place) in waits {
                let holder = super::server::holder_of(&*view, &place.key);
                // A duplicated request may wait for the lock that its first copy acquired.
                let holder = holder.filter(|holder| *holder != place.waiter);
                // A wait without a holder is in no cycle, but stays known: its store may lose the region meanwhile.
                let holder = holder.unwrap_or(0.into());
                let boundary = region_key(place.key.as_bytes()).expect("a user's key");
                let mut led = self.invariants.shown(number).filter(|status| status.is_leader);
                let led = led.find(|status| status.region.contains_key(boundary));
                let led = led.filter(|_| !place.follows_hang);
                let leader_term = led.map(|status| LeaderTerm(status.region.id, status.term));
                let wait = (number, node.life, wait);
                standing.push(ActiveWait {
                    wait,
                    waiter: place.waiter,
                    key: place.key,
                    holder,
                    leader_term,
                });
            }
        }
        let cycles = &mut self.txns().cycles;
        cycles.look(now, host, conns, standing)
    }
}
