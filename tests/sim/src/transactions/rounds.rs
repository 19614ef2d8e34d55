//! Production's rounds of resolved timestamps, with the world as their clock and network. The counterpart of
//! `kv/server/src/tasks/resolved.rs`.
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
use crate::invariants::Broken;
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

/// The percentage of requests that outlive their connection, and of responses that are slow.
const LATE: u64 = 2;

/// The rounds of one store.
#[derive(Default)]
pub(super) struct Rounds {
    /// Whether one is planned or running.
    is_busy: bool,
    running: Option<Round>,
    /// The stores whose response is awaited, perhaps since an earlier round.
    asked: BTreeSet<u64>,
    ts: Option<Ts>,
    began: Moment,
    next_regular: Moment,
    /// Whether the latest round is followed by stale reads. Those for watches are too many.
    is_regular: bool,
}

pub(crate) enum RoundEvent {
    Begin,
    Check {
        request: CheckLeaderRequest,
        is_awaited: bool,
    },
    /// `None` if the connection broke.
    Answer(CheckLeaderRequest, Option<CheckLeaderResponse>),
}

impl World {
    /// Runs after every event at a store, its ticks included.
    pub(super) fn plan_round_if_due(&mut self, node: usize) {
        let has_regular = self.transactions.as_ref().is_some_and(|txns| txns.profile.is_modern);
        let server = self.nodes[node].server.as_mut();
        let Some(server) = server.filter(|it| !it.rounds.is_busy) else { return };
        let (resolved, rounds) = (server.resolved(), &server.rounds);
        let interval = if resolved.has_pending() { SECOND / 10 } else { SECOND };
        let is_regular = has_regular && self.is_dangerous && rounds.next_regular <= self.now;
        let is_wanted = resolved.demand().now_or_never().is_some()
            || rounds.began + interval <= self.now && resolved.watched().now_or_never().is_some();
        if is_regular {
            server.rounds.next_regular = self.now + self.rng.below(400 * MILLISECOND);
        }
        if is_regular || is_wanted {
            (server.rounds.is_busy, server.rounds.is_regular) = (true, is_regular);
            self.plan_round_event(50 * MILLISECOND, node, RoundEvent::Begin);
        }
    }

    fn plan_round_event(&mut self, delay_max: Moment, node: usize, event: RoundEvent) {
        let (at, life) = (self.now + self.rng.between(50, delay_max), self.nodes[node].life);
        self.plan_txn_event(at, TxnEvent::Round { node, life, event: Box::new(event) });
    }

    pub(super) fn round_goes_on(
        &mut self,
        node: usize,
        life: u64,
        event: Box<RoundEvent>,
    ) -> Result<(), Broken> {
        if let Some(until) = self.sleeps(node) {
            self.plan_txn_event(until, TxnEvent::Round { node, life, event });
            return Ok(());
        }
        match (*event, self.server_of(node, life)) {
            (RoundEvent::Check { request, is_awaited }, server) => {
                let awaiting = server.filter(|_| is_awaited).map(|it| it.rounds.is_regular);
                let response = self.check_leader(node, &request, awaiting != Some(false));
                let is_late = self.is_dangerous && self.rng.percent(LATE);
                let delay_max =
                    if is_late || response.is_none() { SECOND / 3 } else { MILLISECOND };
                if awaiting.is_some() {
                    self.plan_round_event(delay_max, node, RoundEvent::Answer(request, response));
                }
            }
            (_, None) => {}
            (RoundEvent::Begin, Some(_)) => self.begin_round(node)?,
            (RoundEvent::Answer(request, response), Some(server)) => {
                server.rounds.asked.remove(&request.store_id);
                response.into_iter().for_each(|it| server.resolved().answered(&request, it));
                self.ask_or_finish(node);
            }
        }
        Ok(())
    }

    fn begin_round(&mut self, node: usize) -> Result<(), Broken> {
        let (fresh, now) = (self.timestamp()?, self.now);
        let server = self.running_server(node);
        // Without a scheduler, there is a round a second at the old timestamp.
        match fresh.or(server.rounds.ts.filter(|_| server.rounds.began + SECOND <= now)) {
            Some(ts) => {
                server.rounds.running = Some(server.resolved().begin(ts).expect("memory is read"));
                (server.rounds.ts, server.rounds.began) = (Some(ts), now);
                self.ask_or_finish(node);
            }
            None => self.plan_round_event(SECOND / 10, node, RoundEvent::Begin),
        }
        Ok(())
    }

    fn ask_or_finish(&mut self, node: usize) {
        let Rounds { running: Some(round), asked, .. } = &mut self.running_server(node).rounds
        else {
            return;
        };
        let due = round.questions.extract_if(.., |store, _| asked.insert(store.get()));
        for (_, request) in Vec::from_iter(due) {
            let is_awaited = !(self.is_dangerous && self.rng.percent(LATE));
            if !is_awaited {
                self.plan_round_event(MILLISECOND, node, RoundEvent::Answer(request.clone(), None));
            }
            let delay_max = if is_awaited { MILLISECOND } else { 2 * SECOND };
            self.plan_round_event(delay_max, node, RoundEvent::Check { request, is_awaited });
        }
        let server = self.running_server(node);
        let is_over = server.resolved().is_confirmed() || server.rounds.asked.is_empty();
        let Some(round) = server.rounds.running.take_if(|_| is_over) else { return };
        server.resolved().finish(round);
        server.rounds.is_busy = false;
        if server.rounds.is_regular {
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
        if !self.network.is_open(from, to) || !self.nodes[to].is_awake(self.now) {
            return None;
        }
        let response = self.running_server(to).resolved().check(request);
        if reads {
            self.read_stale(to);
        }
        self.network.is_open(to, from).then_some(response)
    }

    fn running_server(&mut self, node: usize) -> &mut Server {
        self.nodes[node].server.as_mut().expect("the caller has looked")
    }
}
