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

/// How long such a store must also have had unapplied entries.
const HANG_DETECTION_TIME: Moment = 6 * SECOND;

/// How many times slower a slow disk is.
const SLOW_DISK_FACTOR: u64 = 40;

/// The percentage of starts that a power loss interrupts.
const INTERRUPTED_START_PERCENT: u64 = 10;

impl World {
    /// Injects a fault and schedules the next.
    pub(super) fn inject_next_fault(&mut self) -> Result<(), InvariantViolation> {
        if !self.is_fault_phase {
            return Ok(());
        }
        let (fault, lasts) = self.fault_generator.next_fault();
        let alone = if matches!(fault, Fault::HangingDisk(_)) { lasts } else { 0 };
        let pause = alone + self.fault_generator.next_interval();
        self.queue.schedule(self.now + pause, Event::Fault);
        if !self.inject(fault, lasts) {
            return Ok(());
        }
        self.last_fault_at = self.now;
        self.trace.count(fault.name());
        self.trace.hash_event(self.now, 4, lasts);
        self.trace.log(self.now, "!", || format!("{fault:?} for {} ms", lasts / MILLISECOND));
        Ok(())
    }

    /// Injects a fault. Returns false if it found no target.
    fn inject(&mut self, fault: Fault, lasts: Moment) -> bool {
        let end = self.now + lasts;
        match fault {
            Fault::PowerLoss(node)
            | Fault::Kill(node)
            | Fault::PowerLossAtWrite(node, _)
            | Fault::FailingDisk(node, _)
                if !self.nodes[node].is_active(self.now) =>
            {
                return false;
            }
            Fault::PowerLoss(node) => self.lose_power_until(node, end),
            Fault::PowerLossAtWrite(node, writes) => {
                self.nodes[node].disk().fail_after_writes(writes);
                return true;
            }
            Fault::FailingDisk(node, writes) => {
                self.nodes[node].disk().fail_after_writes(writes);
                self.nodes[node].disk_fails_until = end;
                return true;
            }
            Fault::ClockJump(node) => self.nodes[node].jump_clock(self.now, &mut self.rng),
            Fault::Congestion => {
                self.network.throttle(self.now);
                self.queue.schedule(end, Event::FaultEnd(fault));
            }
            Fault::Kill(node) => self.kill_until(node, end),
            Fault::Blackout => self.black_out(end),
            Fault::Pause(node) => {
                if !self.nodes[node].is_active(self.now) {
                    return false;
                }
                self.nodes[node].paused_until = end;
            }
            Fault::Partition(shape) => {
                self.network.partition(shape);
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
            Fault::Stall(node, part) => return self.stall(node, part, end),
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
        }
        true
    }

    /// All stores lose power, and come back one after the other.
    fn black_out(&mut self, end: Moment) {
        for node in 0..self.nodes.len() {
            let stagger = self.fault_generator.stagger();
            if self.nodes[node].store.is_some() {
                self.lose_power_until(node, end + stagger);
            }
        }
    }

    /// The actors of one kind do nothing until `end`.
    pub(super) fn stall(&mut self, node: usize, part: ActorKind, end: Moment) -> bool {
        let stalled = self.nodes[node].stalled_until.iter_mut().enumerate();
        for (_, until) in stalled.filter(|(actor, _)| actor_kind(&self.config, *actor) == part) {
            *until = end;
        }
        self.nodes[node].store.is_some()
    }

    /// The log writer of a store does nothing until `end`.
    fn hang_disk(&mut self, node: usize, end: Moment) -> bool {
        if !self.nodes[node].is_active(self.now) || !self.stall(node, ActorKind::LogWriter, end) {
            return false;
        }
        // Check just before the hang ends.
        self.queue.schedule(end - MILLISECOND, Event::FaultEnd(Fault::HangingDisk(node)));
        true
    }

    pub(super) fn end_fault(&mut self, fault: Fault) -> Result<(), InvariantViolation> {
        self.trace.log(self.now, "!", || format!("{fault:?} is over"));
        if let Fault::HangingDisk(node) = fault {
            // Healing ends the hang early.
            let is_alone = self.is_fault_phase
                && self.now.saturating_sub(self.last_fault_at) >= SOLE_FAULT_DURATION_MIN;
            return if is_alone { self.check_hanging_store_has_no_leaders(node) } else { Ok(()) };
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
        let has_work = self.invariants.unapplied_since(node);
        if has_work.is_none_or(|since| self.now - since < HANG_DETECTION_TIME) {
            return Ok(());
        }
        self.trace.count("hanging disk seen through");
        let others = (0..self.nodes.len()).filter(|other| *other != node);
        let elsewhere: Vec<PeerStatus> =
            others.flat_map(|other| self.invariants.statuses(other).cloned()).collect();
        for led in self.invariants.statuses(node).filter(|status| status.is_leader) {
            let could_lead = |other: &&PeerStatus| {
                let votes =
                    led.region.peer_by_id(other.peer.peer_id()).is_some_and(|it| !it.is_learner());
                votes
                    && !other.is_installing
                    && !other.is_destroying
                    && other.last_index >= led.last_index
            };
            let heir = elsewhere.iter().find(could_lead);
            ensure(heir.is_none(), HANGING_LEADS_NOTHING, || {
                format!("{led:?} leads, {:?} could", heir.expect("there is one"))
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
        self.trace.log(self.now, id, || "ends, because its disk fails".to_string());
        self.trace.count("ended by its disk");
        self.nodes[node].disk().fail_after_writes(u64::MAX);
        self.last_fault_at = until;
        self.kill_until(node, until);
    }

    /// Cuts a store's power for a random time.
    pub(super) fn lose_power(&mut self, node: usize) {
        let end = self.now + self.rng.between(100 * MILLISECOND, 3_000 * MILLISECOND);
        self.lose_power_until(node, end);
    }

    pub(super) fn lose_power_until(&mut self, node: usize, end: Moment) {
        self.lose_power_now(node);
        self.last_fault_at = end;
        self.queue.schedule(end, Event::Start { node });
    }

    pub(super) fn lose_power_now(&mut self, node: usize) {
        let id = self.nodes[node].id;
        self.trace.log(self.now, id, || "loses power".to_string());
        self.trace.count("power loss");
        self.nodes[node].lose_power(&mut self.rng);
        self.outbox.lock().clear();
        self.invariants.on_store_stopped(node);
    }

    /// A store starts, or loses power while it does.
    pub(super) fn start_store(&mut self, node: usize) -> Result<(), InvariantViolation> {
        if self.nodes[node].store.is_some() || self.nodes[node].is_lost {
            return Ok(());
        }
        let seed = self.settings.seed;
        if self.is_operator_active() && self.rng.percent(INTERRUPTED_START_PERCENT) {
            let writes = self.rng.below(4);
            self.nodes[node].disk().fail_after_writes(writes);
        }
        if !self.nodes[node].start(&self.config, seed, self.now, &mut self.rng) {
            self.trace.count("power loss at start");
            self.lose_power(node);
            return Ok(());
        }
        self.nodes[node].disk().fail_after_writes(u64::MAX);
        let id = self.nodes[node].id;
        let incarnation = self.nodes[node].incarnation;
        self.trace.log(self.now, id, || "starts".to_string());
        if incarnation > 1 {
            self.trace.count("restart");
        }
        let first = self.rng.between(0, self.config.tick_ms * MILLISECOND);
        self.queue.schedule(self.now + first, Event::Tick { node, incarnation });
        self.start_etcd(node);
        self.after_store_event(node)
    }
}
