//! The extra faults of runs with transactions, and how such a run ends.
//!
//! * *Scheduler crash*: the scheduler loses power, and serves no timestamps or region lookups until it is back.
//! * *Clock jump*: the scheduler's clock jumps, so that locks expire early or late.
//! * *Hang*: a leader's executor freezes while it holds views. Followers take over, and hand the leadership back before
//!   it resumes. Writes computed from the old views must then be refused.
//! * *Stall*, in runs with watches and stale reads: a store's raft workers stop, while it keeps running rounds of
//!   resolved timestamps for leaders that have been deposed.
//! * *Transfer to the lowest `max_ts`*: while a prewrite is in flight, leadership moves to the store with the lowest
//!   `max_ts`. Its async and one-phase commits must still be above every read that the former leader served.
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

/// The chance of each fault in one [`FAULT_INTERVAL`].
const SCHEDULER_CRASH_PER_MILLE: u64 = 6;
const HANG_PER_MILLE: u64 = 25;
const CLOCK_JUMP_PER_MILLE: u64 = 4;
const STALL_PER_MILLE: u64 = 12;

/// How often a fault may be injected.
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
            && self.count_if_enabled("fault: scheduler crash")
        {
            let duration = self.rng.between(50 * MILLISECOND, 2 * SECOND);
            self.scheduler.crash(self.now, duration);
            self.trace.log(self.now, "scheduler", || "fault: power loss".to_string());
        }

        if self.rng.below(1_000) < CLOCK_JUMP_PER_MILLE
            && self.count_if_enabled("fault: wrong scheduler clock")
        {
            self.scheduler.jump_clock();
        }
        if self.rng.below(1_000) < HANG_PER_MILLE
            && self.settings.is_enabled("fault: executor hangs")
        {
            self.hang_executor();
        }

        if self.settings.watches
            && self.txns().profile.has_extended_features
            && self.rng.below(1_000) < STALL_PER_MILLE
            && self.count_if_enabled("fault: leaders deposed unawares")
        {
            let node = self.rng.index(self.nodes.len());
            let end = self.now + 4 * SECOND;
            self.last_fault_at = self.last_fault_at.max(end);
            self.stall(node, ActorKind::Workers, end);
        }
        Ok(())
    }

    /// Freezes a leader's executor, and moves its leaderships away and back before it resumes.
    fn hang_executor(&mut self) {
        let mut leaders = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            if !node.is_active(self.now) || node.server.is_none() {
                continue;
            }
            let led_regions: Vec<_> = self
                .invariants
                .statuses(number)
                .filter(|status| status.is_leader)
                .map(|status| (status.region.clone(), status.peer))
                .collect();
            if !led_regions.is_empty() {
                leaders.push((number, led_regions));
            }
        }
        let Some((node, led_regions)) = self.rng.choose(&leaders) else { return };

        // The hang is long enough for waiting clients to time out and try another store.
        let duration = self.rng.between(2_000 * MILLISECOND, 3_000 * MILLISECOND);
        let server = self.nodes[node].server.as_mut().expect("the store is running");
        server.delays_views_until = self.now + VIEW_DELAY_PHASE;
        server.hangs_until = self.now + duration;
        self.trace.count("fault: executor hangs");

        for (region, leader) in led_regions {
            let Some(transferee) = self.rng.choose(&transfer_candidates(&region, leader)) else {
                continue;
            };
            self.trace.log(self.now, self.nodes[node].id, || {
                format!(
                    "its executor hangs for {} ms, {region} goes to {transferee}",
                    duration / MILLISECOND
                )
            });

            let transfer_at = self.now + VIEW_DELAY_PHASE;
            let transfer_back_at = self.now + duration - TRANSFER_BACK_MARGIN;
            self.schedule_txn_event(
                transfer_at,
                TxnEvent::TransferLeader { region: region.id, transferee },
            );
            self.schedule_txn_event(
                transfer_back_at,
                TxnEvent::TransferLeader { region: region.id, transferee: leader },
            );
        }
    }

    /// Transfers a region's leadership to the voter whose store has the lowest `max_ts`.
    pub(super) fn transfer_to_lowest_max_ts(&mut self, region_id: u64) {
        let regions = self.led_regions();
        let Some(region) = regions.into_iter().find(|region| region.id == region_id) else {
            return;
        };

        let mut candidates = Vec::new();
        for peer in region.peers.iter().filter(|peer| !peer.is_learner()) {
            if let Some(node) = self.node_of(peer.store_id)
                && let Some(server) = &self.nodes[node].server
                && self.nodes[node].is_active(self.now)
            {
                candidates.push((server.max_ts(), *peer));
            }
        }
        let lowest = candidates.into_iter().min_by_key(|(max_ts, peer)| (*max_ts, peer.id));
        let Some((_, transferee)) = lowest else { return };

        self.trace.count("fault: leader with the lowest max_ts");
        self.trace.log(self.now, "!", || {
            format!("{region} goes to {transferee}, which has the lowest max_ts")
        });
        self.transfer_region_leader(region.id, transferee);
    }

    /// Asks a region's current leader to transfer leadership to `transferee`.
    pub(crate) fn transfer_region_leader(&mut self, region_id: u64, transferee: Peer) {
        let leadership = (0..self.nodes.len()).find_map(|node| {
            let mut statuses = self.invariants.statuses(node);
            let leader =
                statuses.find(|status| status.region.id == region_id && status.is_leader)?;
            Some((leader.region.clone(), leader.peer))
        });
        let Some((region, leader)) = leadership.filter(|(_, leader)| leader.id != transferee.id)
        else {
            return;
        };

        let request = TransferLeaderRequest { peer: Some(transferee), peers: Vec::new() };
        self.schedule_step(Step {
            region: (*region).clone(),
            leader,
            command: Command::TransferLeader(request),
        });
    }

    /// Checks that every client finishes a few transactions soon after healing, then runs the final cleanup and reads.
    pub(crate) fn check_transactions_finish(&mut self) -> Result<(), InvariantViolation> {
        let Some(txns) = &self.transactions else { return Ok(()) };
        let goals: Vec<u64> = txns.finished_counts().iter().map(|count| count + 3).collect();
        let description = "every client finishes more transactions";
        self.run_until_txns(description, |txns| {
            txns.finished_counts().iter().zip(&goals).all(|(count, goal)| count >= goal)
        })?;

        self.txns().set_clients_active(false);
        let description = "all running transactions finish";
        self.run_until_txns(description, |txns| {
            let clients = &txns.clients[..txns.clients.len() - 1];
            clients.iter().all(|client| client.progress.current_start_ts.get() == Ts::ZERO)
        })?;

        // This must precede the final client, which would resolve the locks for the watches.
        if self.settings.watches {
            self.check_watches_pass_locks()?;
        }

        let final_client = self.txns().clients.len() - 1;
        self.schedule_txn_event(self.now, TxnEvent::StartClient { client: final_client });
        let description = "the final client commits, resolves all locks and reads all keys";
        self.run_until_txns(description, |txns| {
            txns.clients[final_client].progress.final_reads.get() > 0
        })?;

        self.check_gc_completes()?;
        self.schedule_txn_event(self.now, TxnEvent::StartClient { client: final_client });
        let description = "the final client reads all keys after garbage collection";
        self.run_until_txns(description, |txns| {
            txns.clients[final_client].progress.final_reads.get() > 1
        })
    }

    /// Runs the world until `condition` holds. Reports a liveness violation after [`SETTLE_TIMEOUT`].
    pub(super) fn run_until_txns(
        &mut self,
        description: &str,
        condition: impl Fn(&Transactions) -> bool,
    ) -> Result<(), InvariantViolation> {
        let deadline = self.now + SETTLE_TIMEOUT;
        while self.now < deadline {
            self.run_until(self.now + SECOND / 10)?;
            if condition(self.txns()) {
                return Ok(());
            }
        }

        let details = format!("timed out waiting until {description}\n{}", self.describe_cluster());
        Err(InvariantViolation { invariant: "liveness", details })
    }
}
