//! Injects the planned faults into the simulated world, and ends them.

use skerry_raftstore::peer::PeerStatus;

use super::faults::{Fault, Part};
use super::handling::part_of;
use super::invariants::{Broken, HANGING_LEADS_NOTHING, hold};
use super::queue::Event;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;

/// How long a hanging disk must be the only fault before its store must have given up all leadership.
const ALONE: Moment = 12 * SECOND;

/// How long such a store must also have had unapplied entries.
const NOTICED: Moment = 6 * SECOND;

/// How many times slower a slow disk is.
const SLOWNESS: u64 = 40;

/// The percentage of starts that a power loss interrupts.
const STARTS_CUT: u64 = 10;

impl World {
    /// Injects a fault and schedules the next.
    pub(super) fn fault(&mut self) -> Result<(), Broken> {
        if !self.is_dangerous {
            return Ok(());
        }
        let (fault, lasts) = self.plan.next_fault();
        let alone = if matches!(fault, Fault::HangingDisk(_)) { lasts } else { 0 };
        let pause = alone + self.plan.pause();
        self.queue.plan(self.now + pause, Event::Fault);
        if !self.inject(fault, lasts) {
            return Ok(());
        }
        self.troubled_at = self.now;
        self.trace.count(fault.name());
        self.trace.mix(self.now, 4, lasts);
        self.trace.tell(self.now, "!", || format!("{fault:?} for {} ms", lasts / MILLISECOND));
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
                if !self.nodes[node].is_awake(self.now) =>
            {
                return false;
            }
            Fault::PowerLoss(node) => self.lose_power_until(node, end),
            Fault::PowerLossAtWrite(node, writes) => {
                self.nodes[node].disk().pull_plug_after(writes);
                return true;
            }
            Fault::FailingDisk(node, writes) => {
                self.nodes[node].disk().pull_plug_after(writes);
                self.nodes[node].fails_until = end;
                return true;
            }
            Fault::ClockLeap(node) => self.nodes[node].leap(self.now, &mut self.rng),
            Fault::Congestion => {
                self.network.narrow(self.now);
                self.queue.plan(end, Event::Over(fault));
            }
            Fault::Kill(node) => self.kill_until(node, end),
            Fault::Blackout => self.black_out(end),
            Fault::Pause(node) => {
                if !self.nodes[node].is_awake(self.now) {
                    return false;
                }
                self.nodes[node].paused_until = end;
            }
            Fault::Partition(shape) => {
                self.network.cut(shape);
                self.queue.plan(end, Event::Over(fault));
            }
            Fault::Spoil => {
                self.network.spoil();
                self.queue.plan(end, Event::Over(fault));
            }
            Fault::Drift => {
                for node in &mut self.nodes {
                    node.drift(self.now, &mut self.rng);
                }
            }
            Fault::Stall(node, part) => return self.stall(node, part, end),
            Fault::HangingDisk(node) => return self.hang_disk(node, end),
            Fault::SlowDisk(node) => {
                self.nodes[node].disk_slowness = SLOWNESS;
                self.queue.plan(end, Event::Over(fault));
            }
            Fault::FullDisk(node) => {
                self.nodes[node].disk().set_full(true);
                self.queue.plan(end, Event::Over(fault));
            }
            Fault::Doze => return self.doze(end),
            Fault::Rival => return self.raise_rival(end),
            Fault::DeafLeader => return self.deafen(end),
            Fault::Echo => return self.echo(end),
        }
        true
    }

    /// All stores lose power, and come back one after the other.
    fn black_out(&mut self, end: Moment) {
        for node in 0..self.nodes.len() {
            let stagger = self.plan.stagger();
            if self.nodes[node].store.is_some() {
                self.lose_power_until(node, end + stagger);
            }
        }
    }

    /// The actors of one kind do nothing until `end`.
    pub(super) fn stall(&mut self, node: usize, part: Part, end: Moment) -> bool {
        let stalled = self.nodes[node].stalled.iter_mut().enumerate();
        stalled
            .filter(|(actor, _)| part_of(&self.config, *actor) == part)
            .for_each(|(_, until)| *until = end);
        self.nodes[node].store.is_some()
    }

    /// The log writer of a store does nothing until `end`.
    fn hang_disk(&mut self, node: usize, end: Moment) -> bool {
        if !self.nodes[node].is_awake(self.now) || !self.stall(node, Part::LogWriter, end) {
            return false;
        }
        // Check just before the hang ends.
        self.queue.plan(end - MILLISECOND, Event::Over(Fault::HangingDisk(node)));
        true
    }

    pub(super) fn fault_is_over(&mut self, fault: Fault) -> Result<(), Broken> {
        self.trace.tell(self.now, "!", || format!("{fault:?} is over"));
        if let Fault::HangingDisk(node) = fault {
            // Healing ends the hang early.
            let is_alone = self.is_dangerous && self.now.saturating_sub(self.troubled_at) >= ALONE;
            return if is_alone { self.hanging_store_leads_nothing(node) } else { Ok(()) };
        }
        self.troubled_at = self.now;
        match fault {
            Fault::Partition(_) => self.network.heal(),
            Fault::Spoil | Fault::Congestion => self.network.repair(),
            Fault::SlowDisk(node) => self.nodes[node].disk_slowness = 1,
            Fault::FullDisk(node) => self.nodes[node].disk().set_full(false),
            _ => {}
        }
        Ok(())
    }

    /// Checks that a store with a hanging disk has handed over its leaders. All other stores have long been healthy.
    fn hanging_store_leads_nothing(&mut self, node: usize) -> Result<(), Broken> {
        // A restart ends the hang.
        if self.nodes[node].stalled.iter().all(|until| *until <= self.now) {
            return Ok(());
        }
        // A store cannot notice the hang while it has nothing to write.
        let has_work = self.invariants.unfinished_since(node);
        if has_work.is_none_or(|since| self.now - since < NOTICED) {
            return Ok(());
        }
        self.trace.count("hanging disk seen through");
        let others = (0..self.nodes.len()).filter(|other| *other != node);
        let elsewhere: Vec<PeerStatus> =
            others.flat_map(|other| self.invariants.shown(other).cloned()).collect();
        for led in self.invariants.shown(node).filter(|status| status.is_leader) {
            let could_lead = |other: &&PeerStatus| {
                let votes =
                    led.region.peer_by_id(other.peer.peer_id()).is_some_and(|it| !it.is_learner());
                votes && !other.is_installing && !other.is_ending && other.last >= led.last
            };
            let heir = elsewhere.iter().find(could_lead);
            hold(heir.is_none(), HANGING_LEADS_NOTHING, || {
                format!("{led:?} leads, {:?} could", heir.expect("there is one"))
            })?;
        }
        Ok(())
    }

    /// Kills a store and restarts it at `end`. Its disk keeps everything written.
    pub(super) fn kill_until(&mut self, node: usize, end: Moment) {
        self.nodes[node].kill();
        self.invariants.stopped(node);
        self.queue.plan(end, Event::Start { node });
    }

    /// Handles a failed write, caused by a scheduled power loss or a failing disk.
    pub(super) fn write_failed(&mut self, node: usize) {
        let until = self.nodes[node].fails_until;
        if until <= self.now {
            return self.lose_power(node);
        }
        let id = self.nodes[node].id;
        self.trace.tell(self.now, id, || "ends, because its disk fails".to_string());
        self.trace.count("ended by its disk");
        self.nodes[node].disk().pull_plug_after(u64::MAX);
        self.troubled_at = until;
        self.kill_until(node, until);
    }

    /// Cuts a store's power for a random time.
    pub(super) fn lose_power(&mut self, node: usize) {
        let end = self.now + self.rng.between(100 * MILLISECOND, 3_000 * MILLISECOND);
        self.lose_power_until(node, end);
    }

    pub(super) fn lose_power_until(&mut self, node: usize, end: Moment) {
        self.lose_power_now(node);
        self.troubled_at = end;
        self.queue.plan(end, Event::Start { node });
    }

    pub(super) fn lose_power_now(&mut self, node: usize) {
        let id = self.nodes[node].id;
        self.trace.tell(self.now, id, || "loses power".to_string());
        self.trace.count("power loss");
        self.nodes[node].lose_power(&mut self.rng);
        self.letters.lock().expect("no holder panics").clear();
        self.invariants.stopped(node);
    }

    /// A store starts, or loses power while it does.
    pub(super) fn start(&mut self, node: usize) -> Result<(), Broken> {
        if self.nodes[node].store.is_some() || self.nodes[node].is_lost {
            return Ok(());
        }
        let seed = self.settings.seed;
        if self.is_restless() && self.rng.percent(STARTS_CUT) {
            let writes = self.rng.below(4);
            self.nodes[node].disk().pull_plug_after(writes);
        }
        if !self.nodes[node].start(&self.config, seed, self.now, &mut self.rng) {
            self.trace.count("power loss at start");
            self.lose_power(node);
            return Ok(());
        }
        self.nodes[node].disk().pull_plug_after(u64::MAX);
        let (id, life) = (self.nodes[node].id, self.nodes[node].life);
        self.trace.tell(self.now, id, || "starts".to_string());
        if life > 1 {
            self.trace.count("restart");
        }
        let first = self.rng.between(0, self.config.tick_ms * MILLISECOND);
        self.queue.plan(self.now + first, Event::Tick { node, life });
        self.start_etcd(node);
        self.after(node)
    }
}
