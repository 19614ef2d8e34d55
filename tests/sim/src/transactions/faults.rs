//! The extra faults of runs with transactions, and how such a run ends.
//!
//! * *Scheduler crash*: it loses power, and there are no timestamps or region lookups until it is back.
//! * *Jump*: the scheduler's clock jumps, so that locks expire early or late.
//! * *Hang*: a leader's executor freezes while it holds views. Followers take over, and hand the leadership back before
//!   it resumes. Writes computed from the old views must then be refused.
//! * *Stall*, with watches and stale reads: a store's raft workers stop, and its rounds go on for deposed leaders.
//! * *Ignorant heir*: while a prewrite is in flight, leadership moves to the store with the lowest `max_ts`. Its async
//!   and one-phase commits must still be above every read that the former leader served.
//!
//! After healing, clients must make progress and finish their transactions; then the last client resolves all locks.

use skerry_proto::metapb::{Peer, Region};
use skerry_proto::raft_cmdpb::TransferLeaderRequest;
use skerry_proto::raft_cmdpb::admin_request::Command;
use skerry_proto::types::Ts;

use super::{Transactions, TxnEvent};
use crate::faults::ActorKind;
use crate::invariants::InvariantViolation;
use crate::scheduler::Step;
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

/// Faults of the scheduler and of executors, per thousand intervals.
const SCHEDULER_CRASH_PER_MILLE: u64 = 6;
const HANG_PER_MILLE: u64 = 25;
const CLOCK_JUMP_PER_MILLE: u64 = 4;
const STALL_PER_MILLE: u64 = 12;
const FAULT_INTERVAL: Moment = 100 * MILLISECOND;

/// The first phase of a hang: the executor still accepts requests, but their views are held until the hang ends.
const VIEW_DELAY_PHASE: Moment = 400 * MILLISECOND;

/// How long before the end of a hang the leadership is handed back.
const TRANSFER_BACK_MARGIN: Moment = 300 * MILLISECOND;

/// How long a healed cluster may take for each of the final steps.
pub(super) const SETTLE_TIMEOUT: Moment = 40 * SECOND;

/// Returns a region's voters other than its leader.
fn transfer_candidates(region: &Region, leader: Peer) -> Vec<Peer> {
    let others = region.peers.iter().filter(|peer| peer.id != leader.id && !peer.is_learner());
    others.copied().collect()
}

impl World {
    /// Runs every [`FAULT_INTERVAL`] and sometimes injects a fault.
    pub(super) fn inject_txn_fault(&mut self) -> Result<(), InvariantViolation> {
        if !self.is_fault_phase {
            return Ok(());
        }
        self.schedule_txn_event(self.now + FAULT_INTERVAL, TxnEvent::InjectFault);
        if self.rng.below(1_000) < SCHEDULER_CRASH_PER_MILLE
            && !self.scheduler.is_unavailable(self.now)
        {
            let lasts = self.rng.between(50 * MILLISECOND, 2 * SECOND);
            self.scheduler.crash(self.now, lasts);
            self.trace.count("fault: scheduler crash");
            self.trace.log(self.now, "scheduler", || "loses power".to_string());
        }
        if self.rng.below(1_000) < CLOCK_JUMP_PER_MILLE {
            self.scheduler.jump_clock();
        }
        if self.rng.below(1_000) < HANG_PER_MILLE {
            self.hang_executor();
        }
        if self.settings.watches
            && self.txns().profile.has_extended_features
            && self.rng.below(1_000) < STALL_PER_MILLE
        {
            let node = self.rng.index(self.nodes.len());
            let end = self.now + 4 * SECOND;
            self.trace.count("fault: leaders deposed unawares");
            self.last_fault_at = self.last_fault_at.max(end);
            self.stall(node, ActorKind::Workers, end);
        }
        Ok(())
    }

    /// Freezes a leader's executor, and moves its leaderships away and back before it resumes.
    fn hang_executor(&mut self) {
        let mut leaders = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            let is_awake = node.is_active(self.now) && node.server.is_some();
            let led =
                self.invariants.statuses(number).filter(|status| status.is_leader && is_awake);
            let led: Vec<_> = led.map(|status| (status.region.clone(), status.peer)).collect();
            if !led.is_empty() {
                leaders.push((number, led));
            }
        }
        let Some((node, led)) = self.rng.choose(&leaders) else { return };
        // Long enough for waiting clients to time out and try another store.
        let lasts = self.rng.between(2_000 * MILLISECOND, 3_000 * MILLISECOND);
        let server = self.nodes[node].server.as_mut().expect("looked at above");
        server.delays_views_until = self.now + VIEW_DELAY_PHASE;
        server.hangs_until = self.now + lasts;
        self.trace.count("fault: executor hangs");
        for (region, leader) in led {
            let Some(transferee) = self.rng.choose(&transfer_candidates(&region, leader)) else {
                continue;
            };
            self.trace.log(self.now, self.nodes[node].id, || {
                format!(
                    "its executor hangs for {} ms, {region} goes to {transferee}",
                    lasts / MILLISECOND
                )
            });
            let away = self.now + VIEW_DELAY_PHASE;
            let back = self.now + lasts - TRANSFER_BACK_MARGIN;
            self.schedule_txn_event(
                away,
                TxnEvent::TransferLeader { region: region.id, transferee },
            );
            self.schedule_txn_event(
                back,
                TxnEvent::TransferLeader { region: region.id, transferee: leader },
            );
        }
    }

    /// Transfers a region's leadership to the voter whose store has the lowest `max_ts`.
    pub(super) fn transfer_to_lowest_max_ts(&mut self, region: u64) {
        let regions = self.led_regions();
        let Some(region) = regions.into_iter().find(|led| led.id == region) else { return };
        let ignorance = |heir: &Peer| {
            let node = self.node_of(heir.store_id)?;
            let server = self.nodes[node].server.as_ref()?;
            self.nodes[node].is_active(self.now).then(|| (server.max_ts(), heir.id))
        };
        let known = region.peers.iter().filter(|peer| !peer.is_learner());
        let known = known.filter_map(|peer| Some((ignorance(peer)?, *peer)));
        let Some((_, heir)) = known.min_by_key(|(ignorance, _)| *ignorance) else { return };
        self.trace.count("fault: ignorant heir");
        self.trace.log(self.now, "!", || format!("{region} goes to {heir}, which has read least"));
        self.transfer_region_leader(region.id, heir);
    }

    /// Asks a region's current leader to transfer leadership to `transferee`.
    pub(crate) fn transfer_region_leader(&mut self, region: u64, heir: Peer) {
        let leads = (0..self.nodes.len()).find_map(|node| {
            let mut shown = self.invariants.statuses(node);
            let leader = shown.find(|status| status.region.id == region && status.is_leader)?;
            Some((leader.region.clone(), leader.peer))
        });
        let Some((region, leader)) = leads.filter(|(_, leader)| leader.id != heir.id) else {
            return;
        };
        let request = TransferLeaderRequest { peer: Some(heir), peers: Vec::new() };
        let region = (*region).clone();
        let command = Command::TransferLeader(request);
        self.schedule_step(Step { region, leader, command });
    }

    /// Checks that every client finishes a few transactions soon after healing, then runs the final cleanup and reads.
    pub(crate) fn check_transactions_finish(&mut self) -> Result<(), InvariantViolation> {
        let Some(txns) = &self.transactions else { return Ok(()) };
        let goals: Vec<u64> = txns.finished_counts().iter().map(|ended| ended + 3).collect();
        let what = "clients of transactions get on";
        self.run_until_txns(what, |txns| {
            txns.finished_counts().iter().zip(&goals).all(|(ended, goal)| ended >= goal)
        })?;
        self.txns().set_clients_active(false);
        let what = "transactions end, and no other begins";
        self.run_until_txns(what, |txns| {
            let clients = &txns.clients[..txns.clients.len() - 1];
            clients.iter().all(|life| life.progress.current_start_ts.get() == Ts::ZERO)
        })?;
        if self.settings.watches {
            self.check_watches_pass_locks()?;
        }
        let last = self.txns().clients.len() - 1;
        self.schedule_txn_event(self.now, TxnEvent::StartClient { client: last });
        let what = "all locks end, and everything can be read";
        self.run_until_txns(what, |txns| txns.clients[last].progress.final_reads.get() > 0)?;
        self.check_gc_completes()?;
        self.schedule_txn_event(self.now, TxnEvent::StartClient { client: last });
        let what = "everything can be read when all garbage is gone";
        self.run_until_txns(what, |txns| txns.clients[last].progress.final_reads.get() > 1)
    }

    pub(super) fn run_until_txns(
        &mut self,
        details: &str,
        is_so: impl Fn(&Transactions) -> bool,
    ) -> Result<(), InvariantViolation> {
        let end = self.now + SETTLE_TIMEOUT;
        while self.now < end {
            self.run_until(self.now + SECOND / 10)?;
            if is_so(self.txns()) {
                return Ok(());
            }
        }
        let details = format!("not in time: {details}\n{}", self.describe_cluster());
        Err(InvariantViolation { invariant: "liveness", details })
    }
}
