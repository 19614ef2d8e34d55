//! Drives the executors of the simulated stores: delivers requests, polls tasks and forwards their output.

use super::mailbox::{Delivery, Rpc};
use super::server::{Observation, PollOutput, VIEW_DELAY_MAX};
use super::{REQUEST_TIMEOUT, TxnEvent};
use crate::invariants::records::TxnInvariants;
use crate::invariants::{InvariantViolation, NO_DROPPED_REPLY, ensure};
use crate::store_events::RESPONSE_LOSS_PER_MILLE;
use crate::trace::MILLISECOND;
use crate::world::World;

impl World {
    /// Starts a task for a request that has reached its store. The request is lost if the store is down.
    pub(super) fn deliver_txn_request(
        &mut self,
        client: usize,
        incarnation: u64,
        mut rpc: Box<Rpc>,
    ) -> Result<(), InvariantViolation> {
        let store_id = rpc.message.context().peer.unwrap_or_default().store_id;
        let Some(node) = self.node_of(store_id) else { return Ok(()) };
        if let Some(until) = self.paused_until(node) {
            self.schedule_txn_event(until, TxnEvent::Request { client, incarnation, rpc });
            return Ok(());
        }

        self.trace.hash_event(self.now, 6, client as u64);
        let node_incarnation = self.nodes[node].incarnation;
        let Some(server) = &mut self.nodes[node].server else { return Ok(()) };
        let Rpc { message, response } = *rpc;
        let extra_timeout = message.extra_timeout();
        let serving = server.serve(message);
        let future = async move {
            let result = serving.await;
            Box::new(move || response.fill(result)) as Delivery
        };
        let task = server.spawn(Some((client, incarnation)), Box::pin(future));

        let deadline = TxnEvent::Deadline { node, incarnation: node_incarnation, task };
        self.schedule_txn_event(self.now + REQUEST_TIMEOUT + extra_timeout, deadline);
        self.wake_executor(node);
        Ok(())
    }

    /// Schedules a poll if a task is runnable, and a round of resolved timestamps if one is due.
    pub(crate) fn wake_executor(&mut self, node: usize) {
        self.schedule_round_if_due(node);

        let now = self.now;
        let incarnation = self.nodes[node].incarnation;
        let Some(server) = &mut self.nodes[node].server else { return };
        if server.is_poll_scheduled || !server.has_runnable_tasks() {
            return;
        }

        server.is_poll_scheduled = true;
        let at = server.blocked_until(now) + self.rng.between(10, 200);
        self.schedule_txn_event(at, TxnEvent::Poll { node, incarnation });
    }

    /// Runs a store's tasks until all are blocked. The poll is postponed while the store is paused or hangs.
    pub(super) fn poll_executor(
        &mut self,
        node: usize,
        incarnation: u64,
    ) -> Result<(), InvariantViolation> {
        let paused_until = self.paused_until(node);
        let now = self.now;
        self.nodes[node].advance_clock(now);
        let Some(server) = self.txn_server(node, incarnation) else { return Ok(()) };
        let blocked_until = server.blocked_until(now);
        let hangs_until = (blocked_until > now).then_some(blocked_until);
        if let Some(until) = paused_until.or(hangs_until) {
            self.schedule_txn_event(until, TxnEvent::Poll { node, incarnation });
            return Ok(());
        }

        server.is_poll_scheduled = false;
        let server = self.nodes[node].server.as_mut().expect("the store is running");
        let txns = self.transactions.as_mut().expect("only runs with transactions have executors");
        let rng = &mut txns.rng;
        let remaining_hang =
            if now < server.delays_views_until { server.hangs_until - now } else { 0 };
        // In the first phase of a hang, views are held until the hang ends. Otherwise most are not delayed at all.
        let output = server.poll(|| match rng.below(10) {
            _ if remaining_hang > 0 => remaining_hang,
            0..6 => 0,
            6..9 => rng.below(300),
            _ => rng.below(VIEW_DELAY_MAX),
        });

        self.handle_poll_output(node, incarnation, output)?;
        self.after_store_event(node)
    }

    /// Schedules the events that a poll has produced, and checks its observations against the invariants.
    fn handle_poll_output(
        &mut self,
        node: usize,
        incarnation: u64,
        output: PollOutput,
    ) -> Result<(), InvariantViolation> {
        let PollOutput {
            finished,
            timers,
            observations,
            timestamp_requests,
            status_queries,
            outgoing,
        } = output;

        for (duration, timer) in timers {
            self.schedule_txn_event(self.now + duration, TxnEvent::TimerFires { node, timer });
        }
        for request in timestamp_requests {
            self.trace.count("txn: fresh timestamp for a store");
            let at = self.now + self.rng.between(100, 5 * MILLISECOND);
            self.schedule_txn_event(at, TxnEvent::StoreTimestamp(request));
        }
        for query in status_queries {
            self.route_status_query(query);
        }

        for observation in observations {
            self.check_observation(node, observation)?;
        }

        let now = self.now;
        self.txns().cycles.record_edges(&outgoing.edges, now);
        self.record_lock_waits(node);
        self.send_detector_output(node, outgoing);

        for (owner, delivery) in finished {
            let Some((client, incarnation)) = owner else {
                // An internal task may have served a status query, for which another store is waiting.
                delivery();
                for node in 0..self.nodes.len() {
                    self.wake_executor(node);
                }
                continue;
            };
            self.trace.hash_event(self.now, 7, client as u64);
            if self.rng.below(1_000) >= RESPONSE_LOSS_PER_MILLE {
                self.schedule_client_delivery(client, incarnation, delivery);
            }
        }

        let server = self.nodes[node].server.as_ref().expect("a polled store is running");
        let dropped_replies = server.dropped_replies();
        let max_ts = server.max_ts();
        ensure(dropped_replies == 0, NO_DROPPED_REPLY, || {
            format!("{dropped_replies} transactional requests got no reply")
        })?;
        self.txns().records.check_max_ts(node, incarnation, max_ts)
    }

    fn check_observation(
        &mut self,
        node: usize,
        observation: Observation,
    ) -> Result<(), InvariantViolation> {
        match observation {
            Observation::Read(key, read_ts, commit_ts) => {
                self.txns().records.check_read(&key, read_ts, commit_ts)
            }
            Observation::ReadAtFollower => {
                self.trace.count("txn: stale read at a follower");
                Ok(())
            }
            Observation::GcStep => {
                self.trace.count("txn: step of garbage collection");
                Ok(())
            }
            Observation::TxnFinished(start_ts, commit_ts) => {
                self.txns().records.check_reported_outcome(start_ts, commit_ts)
            }
            Observation::LockWait(wait) => {
                self.trace.count("txn: waited for a lock");
                let server = self.nodes[node].server.as_ref().expect("a polled store is running");
                let view = self.nodes[node].disk().engine().view();
                let waits: Vec<_> = server.lock_waits().values().cloned().collect();
                TxnInvariants::check_no_wait_cycle(
                    |key| server.lock_holder(&*view, key),
                    &wait,
                    &waits,
                )
            }
        }
    }

    /// Checks a store's recent data engine writes against the invariants.
    pub(crate) fn check_records(&mut self, node: usize) -> Result<(), InvariantViolation> {
        let Some(transactions) = &mut self.transactions else { return Ok(()) };
        let disk = self.nodes[node].disk();
        let written = disk.take_recorded();
        if written.is_empty() {
            return Ok(());
        }
        transactions.records.check_writes(&*disk.engine().view(), &written)
    }
}
