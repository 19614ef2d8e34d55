//! Injects the planned faults into the simulated world, and ends them.

use skerry_raftstore::peer::PeerStatus;

use super::faults::{ActorKind, Fault};
use super::invariants::{HANGING_LEADS_NOTHING, InvariantViolation, ensure};
use super::queue::Event;
use super::store_events::actor_kind;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;

/// How long a hanging disk must be the only fault before its store must have given up all leadership.
const SOLE_FAULT_DURATION_MIN: Moment = 12 * SECOND;

/// How long a store with a hanging disk must have had unapplied entries before it must have noticed the hang.
const HANG_DETECTION_TIME: Moment = 6 * SECOND;

/// How many times slower a slow disk is.
const SLOW_DISK_FACTOR: u64 = 40;

/// The percentage of starts that a power loss interrupts.
const INTERRUPTED_START_PERCENT: u64 = 10;

/// Enough draws to get even the rarest fault.
const DRAWS_MAX: usize = 2_000;

impl World {
    /// Injects a fault and schedules the next.
    pub(super) fn inject_next_fault(&mut self) -> Result<(), InvariantViolation> {
        if !self.is_fault_phase {
            return Ok(());
        }

        let Some((fault, duration)) = self.draw_enabled_fault() else { return Ok(()) };
        // No other fault starts while a disk hangs, so that the store's reaction can be checked in isolation.
        let exclusive_duration = if matches!(fault, Fault::HangingDisk(_)) { duration } else { 0 };
        let pause = exclusive_duration + self.fault_generator.next_interval();
        self.queue.schedule(self.now + pause, Event::Fault);

        if !self.inject(fault, duration) {
            return Ok(());
        }

        self.last_fault_at = self.now;
        self.trace.count(fault.name());
        self.trace.hash_event(self.now, 4, duration);
        self.trace.log(self.now, "!", || {
            format!("{} for {} ms", self.describe_fault(fault), duration / MILLISECOND)
        });
        Ok(())
    }

    /// Draws a fault and its duration. Returns `None` if the run has disabled all that it could draw.
    fn draw_enabled_fault(&mut self) -> Option<(Fault, Moment)> {
        let draws = std::iter::repeat_with(|| {
            if self.settings.leases {
                self.fault_generator.next_lease_fault()
            } else {
                self.fault_generator.next_fault()
            }
        });
        draws.take(DRAWS_MAX).find(|(fault, _)| self.settings.is_enabled(fault.name()))
    }

    /// Describes a fault for the trace, which names stores by id and never by node number.
    fn describe_fault(&self, fault: Fault) -> String {
        let name = fault.name().trim_start_matches("fault: ");
        match fault {
            Fault::PowerLoss(node)
            | Fault::Kill(node)
            | Fault::Pause(node)
            | Fault::SlowDisk(node)
            | Fault::FullDisk(node)
            | Fault::ClockJump(node)
            | Fault::HangingDisk(node)
            | Fault::LostTraffic(node, _)
            | Fault::LateTraffic(node, _)
            | Fault::HungWorker(node) => format!("{}: {name}", self.nodes[node].id),
            Fault::PowerLossAtWrite(node, writes) | Fault::FailingDisk(node, writes) => {
                format!("{}: {name} (after {writes} writes)", self.nodes[node].id)
            }
            Fault::Stall(node, actors) => format!("{}: {name} ({actors:?})", self.nodes[node].id),
            Fault::Partition(kind) => format!("{name} ({kind:?})"),
            _ => name.to_string(),
        }
    }

    /// Lists the stores with these node numbers.
    pub(super) fn store_names(&self, nodes: &[usize]) -> String {
        let names: Vec<String> =
            nodes.iter().map(|node| self.nodes[*node].id.to_string()).collect();
        names.join(", ")
    }

    /// Injects a fault. Returns false if it found no target.
    fn inject(&mut self, fault: Fault, duration: Moment) -> bool {
        let end = self.now + duration;
        match fault {
            Fault::PowerLoss(node)
            | Fault::Kill(node)
            | Fault::PowerLossAtWrite(node, _)
            | Fault::FailingDisk(node, _)
            | Fault::Pause(node)
                if !self.nodes[node].is_active(self.now) =>
            {
                return false;
            }
            Fault::PowerLoss(node) => self.lose_power_until(node, end),
            Fault::PowerLossAtWrite(node, writes) => {
                self.nodes[node].disk().fail_after_writes(writes);
            }
            Fault::FailingDisk(node, writes) => {
                self.nodes[node].disk().fail_after_writes(writes);
                self.nodes[node].disk_fails_until = end;
            }
            Fault::ClockJump(node) => self.nodes[node].jump_clock(self.now, &mut self.rng),
            Fault::Congestion => {
                self.network.throttle(self.now);
                self.queue.schedule(end, Event::FaultEnd(fault));
            }
            Fault::Kill(node) => self.kill_until(node, end),
            Fault::Blackout => self.black_out(end),
            Fault::Pause(node) => self.nodes[node].paused_until = end,
            Fault::Partition(kind) => {
                self.network.partition(kind);
                self.queue.schedule(end, Event::FaultEnd(fault));
            }
            Fault::DegradedNetwork => {
                self.network.degrade();
                self.queue.schedule(end, Event::FaultEnd(fault));
            }
            Fault::ClockDrift => {
                for node in &mut self.nodes {
                    node.drift(self.now, &mut self.rng);
                }
            }
            Fault::Stall(node, kind) => return self.stall(node, kind, end),
            Fault::HangingDisk(node) => return self.hang_disk(node, end),
            Fault::SlowDisk(node) => {
                self.nodes[node].disk_slowdown = SLOW_DISK_FACTOR;
                self.queue.schedule(end, Event::FaultEnd(fault));
            }
            Fault::FullDisk(node) => {
                self.nodes[node].disk().set_full(true);
                self.queue.schedule(end, Event::FaultEnd(fault));
            }
            Fault::PausedFollowers => return self.pause_followers(end),
            Fault::RivalCandidate => return self.create_rival_candidate(end),
            Fault::SendOnlyLeader => return self.drop_messages_to_leader(end),
            Fault::DelayedResponses => return self.delay_follower_responses(end),
            Fault::LostTraffic(node, traffic) => self.drop_traffic(node, traffic, end),
            Fault::LateTraffic(node, traffic) => self.delay_traffic(node, traffic, end),
            Fault::ReturningLeader => return self.isolate_leader_and_restore_liveness(end),
            Fault::LateSupport => return self.delay_support(end),
            Fault::HungWorker(node) => return self.hang_worker(node, end),
        }
        true
    }

    /// Cuts the power of all stores. They restart one after the other, from `end` on.
    fn black_out(&mut self, end: Moment) {
        for node in 0..self.nodes.len() {
            let stagger = self.fault_generator.stagger();
            if self.nodes[node].store.is_some() {
                self.lose_power_until(node, end + stagger);
            }
        }
    }

    /// Stalls a store's actors of one kind until `end`. Returns whether the store is running.
    pub(super) fn stall(&mut self, node: usize, kind: ActorKind, end: Moment) -> bool {
        let duration_ms = end.saturating_sub(self.now) / MILLISECOND;
        self.trace.log(self.now, self.nodes[node].id, || {
            format!("{kind:?} stalled for {duration_ms} ms")
        });

        for (actor, until) in self.nodes[node].stalled_until.iter_mut().enumerate() {
            if actor_kind(&self.config, actor) == kind {
                *until = end;
            }
        }
        self.nodes[node].store.is_some()
    }

    /// Stalls a store's log writer until `end`. Returns false if the store is down or paused.
    fn hang_disk(&mut self, node: usize, end: Moment) -> bool {
        if !self.nodes[node].is_active(self.now) || !self.stall(node, ActorKind::LogWriter, end) {
            return false;
        }

        // Check just before the hang ends.
        self.queue.schedule(end - MILLISECOND, Event::FaultEnd(Fault::HangingDisk(node)));
        true
    }

    /// Reverts a fault. A hanging disk recovers by itself, so for that fault this only checks the store's reaction.
    pub(super) fn end_fault(&mut self, fault: Fault) -> Result<(), InvariantViolation> {
        self.trace.log(self.now, "!", || format!("{} ends", self.describe_fault(fault)));
        if let Fault::HangingDisk(node) = fault {
            // Healing ends the hang early.
            let is_sole_fault = self.is_fault_phase
                && self.now.saturating_sub(self.last_fault_at) >= SOLE_FAULT_DURATION_MIN;
            return if is_sole_fault {
                self.check_hanging_store_has_no_leaders(node)
            } else {
                Ok(())
            };
        }

        self.last_fault_at = self.now;
        match fault {
            Fault::Partition(_) => self.network.heal_partition(),
            Fault::DegradedNetwork | Fault::Congestion => self.network.restore_quality(),
            Fault::SlowDisk(node) => self.nodes[node].disk_slowdown = 1,
            Fault::FullDisk(node) => self.nodes[node].disk().set_full(false),
            _ => {}
        }
        Ok(())
    }

    /// Checks that a store with a hanging disk has handed over its leaders. All other stores have long been healthy.
    fn check_hanging_store_has_no_leaders(
        &mut self,
        node: usize,
    ) -> Result<(), InvariantViolation> {
        // A restart ends the hang.
        if self.nodes[node].stalled_until.iter().all(|until| *until <= self.now) {
            return Ok(());
        }

        // A store cannot notice the hang while it has nothing to write.
        let unapplied_since = self.invariants.unapplied_since(node);
        if unapplied_since.is_none_or(|since| self.now - since < HANG_DETECTION_TIME) {
            return Ok(());
        }

        self.trace.count("hanging disk: leader handover checked");

        // The store may keep leading a region only if no other replica is able to take over.
        let others = (0..self.nodes.len()).filter(|other| *other != node);
        let other_replicas: Vec<PeerStatus> =
            others.flat_map(|other| self.invariants.statuses(other).cloned()).collect();
        for leader in self.invariants.statuses(node).filter(|status| status.is_leader) {
            let could_lead = |other: &&PeerStatus| {
                let is_voter = leader
                    .region
                    .peer_by_id(other.peer.peer_id())
                    .is_some_and(|peer| !peer.is_learner());
                is_voter
                    && !other.is_installing
                    && !other.is_destroying
                    && other.last_index >= leader.last_index
            };
            let successor = other_replicas.iter().find(could_lead);
            ensure(successor.is_none(), HANGING_LEADS_NOTHING, || {
                let successor = successor.expect("the check fails only with a successor");
                format!("{leader:?} still leads, although {successor:?} could take over")
            })?;
        }
        Ok(())
    }

    /// Kills a store and restarts it at `end`. Its disk keeps everything written.
    pub(super) fn kill_until(&mut self, node: usize, end: Moment) {
        self.nodes[node].kill();
        self.invariants.on_store_stopped(node);
        self.queue.schedule(end, Event::Start { node });
    }

    /// Handles a failed write, caused by a scheduled power loss or a failing disk.
    pub(super) fn on_write_failed(&mut self, node: usize) {
        let until = self.nodes[node].disk_fails_until;
        if until <= self.now {
            return self.lose_power(node);
        }

        let id = self.nodes[node].id;
        self.trace.log(self.now, id, || "exits after a disk failure".to_string());
        self.trace.count("exit after a disk failure");
        self.nodes[node].disk().fail_after_writes(u64::MAX);
        self.last_fault_at = until;
        self.kill_until(node, until);
    }

    /// Cuts a store's power for a random time.
    pub(super) fn lose_power(&mut self, node: usize) {
        let end = self.now + self.rng.between(100 * MILLISECOND, 3_000 * MILLISECOND);
        self.lose_power_until(node, end);
    }

    /// Cuts a store's power, and restarts the store at `end`.
    pub(super) fn lose_power_until(&mut self, node: usize, end: Moment) {
        self.lose_power_now(node);
        self.last_fault_at = end;
        self.queue.schedule(end, Event::Start { node });
    }

    /// Cuts a store's power without scheduling a restart.
    pub(super) fn lose_power_now(&mut self, node: usize) {
        let id = self.nodes[node].id;
        self.trace.log(self.now, id, || "loses power".to_string());
        self.trace.count("power loss");

        self.nodes[node].lose_power(&mut self.rng);
        self.outbox.lock().clear();
        self.invariants.on_store_stopped(node);
    }

    /// Starts a store, unless it is running or permanently lost. A power loss may interrupt the start.
    pub(super) fn start_store(&mut self, node: usize) -> Result<(), InvariantViolation> {
        if self.nodes[node].store.is_some() || self.nodes[node].is_lost {
            return Ok(());
        }

        let seed = self.settings.seed;
        if self.is_operator_active()
            && self.rng.percent(INTERRUPTED_START_PERCENT)
            && self.count_if_enabled("fault: interrupted start")
        {
            let writes = self.rng.below(4);
            self.nodes[node].disk().fail_after_writes(writes);
        }
        if !self.nodes[node].start(&self.config, seed, self.now, &mut self.rng) {
            self.trace.count("power loss at start");
            self.lose_power(node);
            return Ok(());
        }

        // The start succeeded, so cancel the power loss that may have been aimed at it.
        self.nodes[node].disk().fail_after_writes(u64::MAX);

        let id = self.nodes[node].id;
        let incarnation = self.nodes[node].incarnation;
        self.trace.log(self.now, id, || "starts".to_string());
        if incarnation > 1 {
            self.trace.count("restart");
        }

        let first_tick_delay = self.rng.between(0, self.config.tick_ms * MILLISECOND);
        self.queue.schedule(self.now + first_tick_delay, Event::Tick { node, incarnation });
        self.start_etcd(node);
        self.after_store_event(node)
    }
}
