//! Production's rounds of resolved timestamps, with the world as their clock and network. The counterpart of
//! `kv/server/src/tasks/resolved_ts.rs`.
//!
//! A store begins a round when a watch waits for one, and a few times a second in runs with
//! [stale reads](super::stale_reads). Its requests reach the other stores late at times, and never over a closed link.

use std::collections::BTreeSet;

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
    /// Whether one is planned or running.
    is_active: bool,
    running: Option<Round>,
    /// The stores whose response is awaited, perhaps since an earlier round.
    awaited_stores: BTreeSet<u64>,
    ts: Option<Ts>,
    started_at: Moment,
    next_periodic_at: Moment,
    /// Whether the latest round is followed by stale reads. Those for watches are too many.
    is_periodic: bool,
}

pub(crate) enum RoundEvent {
    Begin,
    CheckLeader {
        request: CheckLeaderRequest,
        is_awaited: bool,
    },
    /// `None` if the connection broke.
    Response(CheckLeaderRequest, Option<CheckLeaderResponse>),
}

impl World {
    /// Runs after every event at a store, its ticks included.
    pub(super) fn schedule_round_if_due(&mut self, node: usize) {
        let has_regular =
            self.transactions.as_ref().is_some_and(|txns| txns.profile.has_extended_features);
        let server = self.nodes[node].server.as_mut();
        let Some(server) = server.filter(|it| !it.rounds.is_active) else { return };
        let resolved = server.resolved();
        let rounds = &server.rounds;
        let interval = if resolved.has_pending() { SECOND / 10 } else { SECOND };
        let is_regular = has_regular && self.is_fault_phase && rounds.next_periodic_at <= self.now;
        let is_wanted = resolved.wait_for_demand().now_or_never().is_some()
            || rounds.started_at + interval <= self.now
                && resolved.wait_for_watcher().now_or_never().is_some();
        if is_regular {
            server.rounds.next_periodic_at = self.now + self.rng.below(400 * MILLISECOND);
        }
        if is_regular || is_wanted {
            (server.rounds.is_active, server.rounds.is_periodic) = (true, is_regular);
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
                let awaiting = server.filter(|_| is_awaited).map(|it| it.rounds.is_periodic);
                let response = self.check_leader(node, &request, awaiting != Some(false));
                let is_late = self.is_fault_phase && self.rng.percent(DELAY_PERCENT);
                let delay_max =
                    if is_late || response.is_none() { SECOND / 3 } else { MILLISECOND };
                if awaiting.is_some() {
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
                for it in response {
                    server.resolved().on_response(&request, it);
                }
                self.advance_round(node);
            }
        }
        Ok(())
    }

    fn begin_round(&mut self, node: usize) -> Result<(), InvariantViolation> {
        let fresh = self.timestamp()?;
        let now = self.now;
        let server = self.running_server(node);
        // Without a scheduler, there is a round a second at the old timestamp.
        match fresh.or(server.rounds.ts.filter(|_| server.rounds.started_at + SECOND <= now)) {
            Some(ts) => {
                server.rounds.running =
                    Some(server.resolved().begin_round(ts).expect("memory is read"));
                (server.rounds.ts, server.rounds.started_at) = (Some(ts), now);
                self.advance_round(node);
            }
            None => self.schedule_round_event(SECOND / 10, node, RoundEvent::Begin),
        }
        Ok(())
    }

    fn advance_round(&mut self, node: usize) {
        let ResolvedTsRounds { running: Some(round), awaited_stores, .. } =
            &mut self.running_server(node).rounds
        else {
            return;
        };
        let due = round.requests.extract_if(.., |store, _| awaited_stores.insert(store.get()));
        for (_, request) in due.into_iter().collect::<Vec<_>>() {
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

    /// Delivers a request of store `from`, and returns the response that gets back.
    fn check_leader(
        &mut self,
        from: usize,
        request: &CheckLeaderRequest,
        reads: bool,
    ) -> Option<CheckLeaderResponse> {
        let to = self.node_of(request.store_id)?;
        if !self.network.is_open(from, to) || !self.nodes[to].is_active(self.now) {
            return None;
        }
        let response = self.running_server(to).resolved().check_leader(request);
        if reads {
            self.read_stale(to);
        }
        self.network.is_open(to, from).then_some(response)
    }

    fn running_server(&mut self, node: usize) -> &mut Server {
        self.nodes[node].server.as_mut().expect("the caller has looked")
    }
}
