//! Drives the executors of the simulated stores: delivers requests, polls tasks and forwards their output.

use super::mailbox::{Delivery, Rpc};
use super::server::{Observation, Polled, VIEW_DELAY_MAX};
use super::{DEADLINE, TxnEvent};
use crate::handling::ANSWERS_LOST;
use crate::invariants::records::Records;
use crate::invariants::{ANSWERED, Broken, hold};
use crate::trace::MILLISECOND;
use crate::world::World;

impl World {
    pub(super) fn arrive(
        &mut self,
        client: usize,
        life: u64,
        mut rpc: Box<Rpc>,
    ) -> Result<(), Broken> {
        let Some(node) = self.node_of(rpc.message.context().peer.unwrap_or_default().store_id)
        else {
            return Ok(());
        };
        if let Some(until) = self.sleeps(node) {
            self.plan_txn_event(until, TxnEvent::Arrive { client, life, rpc });
            return Ok(());
        }
        self.trace.mix(self.now, 6, client as u64);
        let node_life = self.nodes[node].life;
        let Some(server) = &mut self.nodes[node].server else { return Ok(()) };
        let Rpc { message, response } = *rpc;
        let (waits, serving) = (message.waits(), server.serve(message));
        let going = async move {
            let served = serving.await;
            Box::new(move || response.fill(served)) as Delivery
        };
        let task = server.begin(Some((client, life)), Box::pin(going));
        let deadline = TxnEvent::Deadline { node, life: node_life, task };
        self.plan_txn_event(self.now + DEADLINE + waits, deadline);
        self.wake_executor(node);
        Ok(())
    }

    /// Schedules a poll if a task is runnable, and a round if one is due.
    pub(crate) fn wake_executor(&mut self, node: usize) {
        self.plan_round_if_due(node);
        let (now, life) = (self.now, self.nodes[node].life);
        let Some(server) = &mut self.nodes[node].server else { return };
        if server.is_due || !server.has_woken() {
            return;
        }
        server.is_due = true;
        let at = server.stands_until(now) + self.rng.between(10, 200);
        self.plan_txn_event(at, TxnEvent::Poll { node, life });
    }

    pub(super) fn poll(&mut self, node: usize, life: u64) -> Result<(), Broken> {
        let (sleeps, now) = (self.sleeps(node), self.now);
        self.nodes[node].move_clock(now);
        let Some(server) = self.server_of(node, life) else { return Ok(()) };
        let stands = server.stands_until(now);
        if let Some(until) = sleeps.or((stands > now).then_some(stands)) {
            self.plan_txn_event(until, TxnEvent::Poll { node, life });
            return Ok(());
        }
        server.is_due = false;
        let server = self.nodes[node].server.as_mut().expect("looked at above");
        let txns = self.transactions.as_mut().expect("an executor is for transactions");
        let rng = &mut txns.rng;
        let hangs = if now < server.drowsy_until { server.hangs_until - now } else { 0 };
        let polled = server.poll(|| match rng.below(10) {
            _ if hangs > 0 => hangs,
            0..6 => 0,
            6..9 => rng.below(300),
            _ => rng.below(VIEW_DELAY_MAX),
        });
        self.carry_polled(node, life, polled)?;
        self.after(node)
    }

    fn carry_polled(&mut self, node: usize, life: u64, polled: Polled) -> Result<(), Broken> {
        let Polled { ended, pauses, observed, stamps, questions, outgoing } = polled;
        for (span, timer) in pauses {
            self.plan_txn_event(self.now + span, TxnEvent::TimerFires { node, life, timer });
        }
        for request in stamps {
            self.trace.count("txn: fresh timestamp for a store");
            let at = self.now + self.rng.between(100, 5 * MILLISECOND);
            self.plan_txn_event(at, TxnEvent::StampStore(request));
        }
        for question in questions {
            self.carry_question(question);
        }
        for observation in observed {
            self.check_observation(node, observation)?;
        }
        let now = self.now;
        self.txns().cycles.saw(&outgoing.edges, now);
        self.note_waits(node);
        self.send_outgoing(node, outgoing);
        for (client, delivery) in ended {
            let Some((client, life)) = client else {
                delivery();
                (0..self.nodes.len()).for_each(|node| self.wake_executor(node));
                continue;
            };
            self.trace.mix(self.now, 7, client as u64);
            if self.rng.below(1_000) >= ANSWERS_LOST {
                self.answer_client(client, life, delivery);
            }
        }
        let server = self.nodes[node].server.as_ref().expect("it was polled");
        let (unanswered, max_ts) = (server.unanswered(), server.max_ts());
        hold(unanswered == 0, ANSWERED, || format!("{unanswered} requests of transactions"))?;
        let txns = self.txns();
        txns.records.showed(node, life, max_ts)
    }

    fn check_observation(&mut self, node: usize, observation: Observation) -> Result<(), Broken> {
        match observation {
            Observation::Read(key, at, found) => self.txns().records.read(&key, at, found),
            Observation::ReadAtFollower => {
                self.trace.count("txn: stale read at a follower");
                Ok(())
            }
            Observation::Ended(start_ts, commit_ts) => {
                self.txns().records.reported(start_ts, commit_ts)
            }
            Observation::Waits(wait) => {
                self.trace.count("txn: waited for a lock");
                let server = self.nodes[node].server.as_ref().expect("it was polled");
                let view = self.nodes[node].disk().engine().view();
                let waits: Vec<_> = server.waits().values().cloned().collect();
                Records::waits(|key| super::server::holder_of(&*view, key), &wait, &waits)
            }
        }
    }

    /// Checks a store's recent data engine writes against the invariants.
    pub(crate) fn check_records(&mut self, node: usize) -> Result<(), Broken> {
        let Some(transactions) = &mut self.transactions else { return Ok(()) };
        let disk = self.nodes[node].disk();
        let written = disk.take_noted();
        if written.is_empty() {
            return Ok(());
        }
        transactions.records.written(&*disk.engine().view(), &written)
    }
}
