//! Drives the production rounds that advance resolved timestamps, with the world as their clock and network. This is
//! the counterpart of `kv/server/src/tasks/resolved_ts.rs`.
//!
//! A store begins a round when a watch waits for one, and a few times a second in runs with
//! [stale reads](super::stale_reads). Its requests to other stores are sometimes late, and are lost on a closed link.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt as _;
use skerry_proto::kvrpcpb::{CheckLeaderRequest, CheckLeaderResponse};
use skerry_proto::types::Ts;
use skerry_storage::txn::resolved::Round;

use super::TxnEvent;
use super::server::Server;
use crate::invariants::InvariantViolation;
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

/// The percentage of requests that outlive their connection, and of responses that are slow.
const DELAY_PERCENT: u64 = 2;

/// The rounds of one store.
#[derive(Default)]
pub(super) struct ResolvedTsRounds {
    /// Whether a round is scheduled or running.
    is_active: bool,
    running: Option<Round>,
    /// The stores whose response is awaited, perhaps since an earlier round.
    awaited_stores: BTreeSet<u64>,
    /// The timestamp of the latest round.
    ts: Option<Ts>,
    /// When the latest round began.
    started_at: Moment,
    next_periodic_at: Moment,
    /// Whether the latest round is periodic. Stale reads follow only those, because watches cause too many rounds.
    is_periodic: bool,
}

/// A step in the round of one store.
pub(crate) enum RoundEvent {
    /// The store begins a round.
    Begin,
    /// The store's request reaches another store.
    CheckLeader {
        request: CheckLeaderRequest,
        /// False if the connection has already broken, so that the response is discarded.
        is_awaited: bool,
    },
    /// The response to a request arrives. It is `None` if the connection broke.
    Response(CheckLeaderRequest, Option<CheckLeaderResponse>),
}

impl World {
    /// Schedules a round if a periodic one is due or a watch needs one. Runs after every event and tick of a store.
    pub(super) fn schedule_round_if_due(&mut self, node: usize) {
        let has_stale_reads =
            self.transactions.as_ref().is_some_and(|txns| txns.profile.has_extended_features);
        let server = self.nodes[node].server.as_mut();
        let Some(server) = server.filter(|server| !server.rounds.is_active) else { return };

        let resolved = server.resolved();
        let rounds = &server.rounds;
        let interval = if resolved.has_pending() { SECOND / 10 } else { SECOND };
        let is_periodic =
            has_stale_reads && self.is_fault_phase && rounds.next_periodic_at <= self.now;
        let is_needed_by_watch = resolved.wait_for_demand().now_or_never().is_some()
            || (rounds.started_at + interval <= self.now
                && resolved.wait_for_watcher().now_or_never().is_some());

        if is_periodic {
            server.rounds.next_periodic_at = self.now + self.rng.below(400 * MILLISECOND);
        }
        if is_periodic || is_needed_by_watch {
            server.rounds.is_active = true;
            server.rounds.is_periodic = is_periodic;
            self.schedule_round_event(50 * MILLISECOND, node, RoundEvent::Begin);
        }
    }

    fn schedule_round_event(&mut self, delay_max: Moment, node: usize, event: RoundEvent) {
        let at = self.now + self.rng.between(50, delay_max);
        let incarnation = self.nodes[node].incarnation;
        self.schedule_txn_event(
            at,
            TxnEvent::ResolvedTs { node, incarnation, event: Box::new(event) },
        );
    }

    pub(super) fn handle_round_event(
        &mut self,
        node: usize,
        incarnation: u64,
        event: Box<RoundEvent>,
    ) -> Result<(), InvariantViolation> {
        if let Some(until) = self.paused_until(node) {
            self.schedule_txn_event(until, TxnEvent::ResolvedTs { node, incarnation, event });
            return Ok(());
        }

        match (*event, self.txn_server(node, incarnation)) {
            (RoundEvent::CheckLeader { request, is_awaited }, server) => {
                // The request arrives even if its sender has crashed or stopped waiting. Stale reads then follow.
                let waiting_sender = server.filter(|_| is_awaited);
                let needs_response = waiting_sender.is_some();
                let reads_stale = waiting_sender.is_none_or(|server| server.rounds.is_periodic);
                let response = self.check_leader(node, &request, reads_stale);

                let is_late = self.is_fault_phase && self.rng.percent(DELAY_PERCENT);
                let delay_max =
                    if is_late || response.is_none() { SECOND / 3 } else { MILLISECOND };
                if needs_response {
                    self.schedule_round_event(
                        delay_max,
                        node,
                        RoundEvent::Response(request, response),
                    );
                }
            }
            (_, None) => {}
            (RoundEvent::Begin, Some(_)) => self.begin_round(node)?,
            (RoundEvent::Response(request, response), Some(server)) => {
                server.rounds.awaited_stores.remove(&request.store_id);
                if let Some(response) = response {
                    server.resolved().on_response(&request, response);
                }
                self.advance_round(node);
            }
        }
        Ok(())
    }

    /// Begins a round, or postpones it if no timestamp is available.
    fn begin_round(&mut self, node: usize) -> Result<(), InvariantViolation> {
        let fresh_ts = self.timestamp()?;
        let now = self.now;
        let server = self.running_server(node);

        // While the scheduler is unavailable, one round per second reuses the previous timestamp.
        let previous_ts = server.rounds.ts.filter(|_| server.rounds.started_at + SECOND <= now);
        let Some(ts) = fresh_ts.or(previous_ts) else {
            self.schedule_round_event(SECOND / 10, node, RoundEvent::Begin);
            return Ok(());
        };

        let round = server.resolved().begin_round(ts).expect("in-memory reads do not fail");
        // Half of the rounds may use leases, so that seeds cover both kinds of confirmation.
        if ts.physical_ms().is_multiple_of(2) {
            server.resolved().confirm_by_leases(Duration::MAX);
        }
        server.rounds.running = Some(round);
        server.rounds.ts = Some(ts);
        server.rounds.started_at = now;
        self.advance_round(node);
        Ok(())
    }

    /// Sends the running round's remaining requests, and finishes it once it is confirmed or awaits no response.
    fn advance_round(&mut self, node: usize) {
        let ResolvedTsRounds { running: Some(round), awaited_stores, .. } =
            &mut self.running_server(node).rounds
        else {
            return;
        };

        // Only one request to each store is awaited at a time. The others stay in the round until that store responds.
        let requests: Vec<_> =
            round.requests.extract_if(.., |store, _| awaited_stores.insert(store.get())).collect();
        for (_, request) in requests {
            let is_awaited = !(self.is_fault_phase && self.rng.percent(DELAY_PERCENT));
            if !is_awaited {
                self.schedule_round_event(
                    MILLISECOND,
                    node,
                    RoundEvent::Response(request.clone(), None),
                );
            }
            let delay_max = if is_awaited { MILLISECOND } else { 2 * SECOND };
            self.schedule_round_event(
                delay_max,
                node,
                RoundEvent::CheckLeader { request, is_awaited },
            );
        }

        let server = self.running_server(node);
        let is_over = server.resolved().is_confirmed() || server.rounds.awaited_stores.is_empty();
        let Some(round) = server.rounds.running.take_if(|_| is_over) else { return };
        server.resolved().finish_round(round);
        server.rounds.is_active = false;

        if server.rounds.is_periodic {
            self.read_stale(node);
        }
        self.wake_executor(node);
    }

    /// Delivers a request from node `from`, and returns the response unless either is lost. If `reads_stale` is set,
    /// the receiver then serves stale reads.
    fn check_leader(
        &mut self,
        from: usize,
        request: &CheckLeaderRequest,
        reads_stale: bool,
    ) -> Option<CheckLeaderResponse> {
        let to = self.node_of(request.store_id)?;
        if !self.network.is_open(from, to) || !self.nodes[to].is_active(self.now) {
            return None;
        }

        let response = self.running_server(to).resolved().check_leader(request);
        if reads_stale {
            self.read_stale(to);
        }
        self.network.is_open(to, from).then_some(response)
    }

    fn running_server(&mut self, node: usize) -> &mut Server {
        self.nodes[node].server.as_mut().expect("the store is running")
    }
}
