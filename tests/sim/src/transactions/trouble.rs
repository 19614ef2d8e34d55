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
use crate::faults::Part;
use crate::invariants::Broken;
use crate::scheduler::Step;
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

/// Faults of the scheduler and of executors, per thousand intervals.
const CRASHES: u64 = 6;
const HANGS: u64 = 25;
const JUMPS: u64 = 4;
const STALLS: u64 = 12;
const INTERVAL: Moment = 100 * MILLISECOND;

/// The first phase of a hang: the executor still accepts requests, but their views are held until the hang ends.
const DROWSY: Moment = 400 * MILLISECOND;

/// How long before the end of a hang the leadership is handed back.
const BACK_BEFORE: Moment = 300 * MILLISECOND;

/// How long a healed cluster may take for each of the final steps.
pub(super) const END_MAX: Moment = 40 * SECOND;

/// Returns a region's voters other than its leader.
fn heirs(region: &Region, leader: Peer) -> Vec<Peer> {
    let others = region.peers.iter().filter(|peer| peer.id != leader.id && !peer.is_learner());
    others.copied().collect()
}

impl World {
    /// Runs every [`INTERVAL`] and sometimes injects a fault.
    pub(super) fn disturb_transactions(&mut self) -> Result<(), Broken> {
        if !self.is_dangerous {
            return Ok(());
        }
        self.plan_txn_event(self.now + INTERVAL, TxnEvent::Disturb);
        if self.rng.below(1_000) < CRASHES && !self.scheduler.is_away(self.now) {
            let lasts = self.rng.between(50 * MILLISECOND, 2 * SECOND);
            self.scheduler.crash(self.now, lasts);
            self.trace.count("fault: scheduler crash");
            self.trace.tell(self.now, "scheduler", || "loses power".to_string());
        }
        if self.rng.below(1_000) < JUMPS {
            self.scheduler.jump();
        }
        if self.rng.below(1_000) < HANGS {
            self.hang();
        }
        if self.settings.watches && self.txns().profile.is_modern && self.rng.below(1_000) < STALLS
        {
            let (node, end) = (self.rng.index(self.nodes.len()), self.now + 4 * SECOND);
            self.trace.count("fault: leaders deposed unawares");
            self.troubled_at = self.troubled_at.max(end);
            self.stall(node, Part::Workers, end);
        }
        Ok(())
    }

    /// Freezes a leader's executor, and moves its leaderships away and back before it resumes.
    fn hang(&mut self) {
        let mut leaders = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            let is_awake = node.is_awake(self.now) && node.server.is_some();
            let led = self.invariants.shown(number).filter(|status| status.is_leader && is_awake);
            let led: Vec<_> = led.map(|status| (status.region.clone(), status.peer)).collect();
            if !led.is_empty() {
                leaders.push((number, led));
            }
        }
        let Some((node, led)) = self.rng.pick(&leaders) else { return };
        // Long enough for waiting clients to time out and try another store.
        let lasts = self.rng.between(2_000 * MILLISECOND, 3_000 * MILLISECOND);
        let server = self.nodes[node].server.as_mut().expect("looked at above");
        server.drowsy_until = self.now + DROWSY;
        server.hangs_until = self.now + lasts;
        self.trace.count("fault: executor hangs");
        for (region, leader) in led {
            let Some(heir) = self.rng.pick(&heirs(&region, leader)) else { continue };
            self.trace.tell(self.now, self.nodes[node].id, || {
                format!(
                    "its executor hangs for {} ms, {region} goes to {heir}",
                    lasts / MILLISECOND
                )
            });
            let (away, back) = (self.now + DROWSY, self.now + lasts - BACK_BEFORE);
            self.plan_txn_event(away, TxnEvent::HandOver { region: region.id, heir });
            self.plan_txn_event(back, TxnEvent::HandOver { region: region.id, heir: leader });
        }
    }

    /// Transfers a region's leadership to the voter whose store has the lowest `max_ts`.
    pub(super) fn hand_to_ignorant(&mut self, region: u64) {
        let regions = self.led_regions();
        let Some(region) = regions.into_iter().find(|led| led.id == region) else { return };
        let ignorance = |heir: &Peer| {
            let node = self.node_of(heir.store_id)?;
            let server = self.nodes[node].server.as_ref()?;
            self.nodes[node].is_awake(self.now).then(|| (server.max_ts(), heir.id))
        };
        let known = region.peers.iter().filter(|peer| !peer.is_learner());
        let known = known.filter_map(|peer| Some((ignorance(peer)?, *peer)));
        let Some((_, heir)) = known.min_by_key(|(ignorance, _)| *ignorance) else { return };
        self.trace.count("fault: ignorant heir");
        self.trace.tell(self.now, "!", || format!("{region} goes to {heir}, which has read least"));
        self.hand_over(region.id, heir);
    }

    /// Asks a region's current leader to transfer leadership to `heir`.
    pub(crate) fn hand_over(&mut self, region: u64, heir: Peer) {
        let leads = (0..self.nodes.len()).find_map(|node| {
            let mut shown = self.invariants.shown(node);
            let leader = shown.find(|status| status.region.id == region && status.is_leader)?;
            Some((leader.region.clone(), leader.peer))
        });
        let Some((region, leader)) = leads.filter(|(_, leader)| leader.id != heir.id) else {
            return;
        };
        let request = TransferLeaderRequest { peer: Some(heir), peers: Vec::new() };
        let (region, command) = ((*region).clone(), Command::TransferLeader(request));
        self.plan_step(Step { region, leader, command });
    }

    /// Checks that every client finishes a few transactions soon after healing, then runs the final cleanup and reads.
    pub(crate) fn transactions_must_end(&mut self) -> Result<(), Broken> {
        let Some(txns) = &self.transactions else { return Ok(()) };
        let goals: Vec<u64> = txns.ended().iter().map(|ended| ended + 3).collect();
        let what = "clients of transactions get on";
        self.until(what, |txns| {
            txns.ended().iter().zip(&goals).all(|(ended, goal)| ended >= goal)
        })?;
        self.txns().set_busy(false);
        let what = "transactions end, and no other begins";
        self.until(what, |txns| {
            let clients = &txns.lives[..txns.lives.len() - 1];
            clients.iter().all(|life| life.progress.current.get() == Ts::ZERO)
        })?;
        if self.settings.watches {
            self.watches_must_pass_locks()?;
        }
        let last = self.txns().lives.len() - 1;
        self.plan_txn_event(self.now, TxnEvent::Begin { client: last });
        let what = "all locks end, and everything can be read";
        self.until(what, |txns| txns.lives[last].progress.closings.get() > 0)?;
        self.must_collect()?;
        self.plan_txn_event(self.now, TxnEvent::Begin { client: last });
        let what = "everything can be read when all garbage is gone";
        self.until(what, |txns| txns.lives[last].progress.closings.get() > 1)
    }

    pub(super) fn until(
        &mut self,
        what: &str,
        is_so: impl Fn(&Transactions) -> bool,
    ) -> Result<(), Broken> {
        let end = self.now + END_MAX;
        while self.now < end {
            self.run_until(self.now + SECOND / 10)?;
            if is_so(self.txns()) {
                return Ok(());
            }
        }
        let what = format!("not in time: {what}\n{}", self.describe_cluster());
        Err(Broken { invariant: "liveness", what })
    }
}
