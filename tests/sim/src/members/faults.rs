//! The faults of a simulated scheduler group, and the commands of its operator. Most of them target the leader.

use skerry_proto::types::StoreId;

use super::machine::MachineState;
use super::{GroupWorld, MACHINES, STEP};
use crate::network::PartitionKind;
use crate::node::Node;
use crate::trace::{MILLISECOND, Moment, SECOND};

/// The mean time between faults.
const MEAN_FAULT_INTERVAL: Moment = SECOND;
/// Only this machine's clock is ever wrong: a majority of wrong clocks cannot be outvoted.
const BAD_CLOCK_MACHINE: usize = 1;

impl GroupWorld {
    /// Runs at each step of the fault phase: ends a network fault that has expired, and sometimes starts a new fault.
    pub(super) fn inject_fault(&mut self) {
        if (self.now..self.now + STEP).contains(&self.network_heals_at) {
            self.network.heal_partition();
            self.network.restore_quality();
        }
        if self.rng.below(MEAN_FAULT_INTERVAL) >= STEP {
            return;
        }

        let random_machine = self.rng.index(MACHINES);
        let victim = self.leader().filter(|_| self.rng.percent(70)).unwrap_or(random_machine);
        let until = self.now + self.rng.between(100 * MILLISECOND, 3 * SECOND);
        let name = match self.rng.below(10) {
            _ if !self.machines[victim].is_active() => None,
            0..5 => self.inject_machine_fault(victim, until),
            5..7 => Some(self.inject_network_fault(victim, until)),
            _ => self.run_operator_command(victim),
        };
        if let Some(name) = name {
            self.checker.record_event(name, victim);
        }
    }

    /// Injects a random machine fault and returns its name, or `None` if the fault that was drawn is not possible now.
    fn inject_machine_fault(&mut self, victim: usize, until: Moment) -> Option<&'static str> {
        let is_healthy = self.is_healthy();
        let machine = &mut self.machines[victim];
        let rng = &mut self.rng;

        Some(match rng.below(12) {
            0..3 => {
                machine.lose_power(until, rng);
                "fault: power loss"
            }
            3..5 => {
                machine.node.paused_until = until;
                "fault: pause"
            }
            5..7 if machine.group().is_some() => {
                let actor = rng.index(machine.node.stalled_until.len());
                machine.node.stalled_until[actor] = until + SECOND;
                "fault: stall"
            }
            7 => {
                machine.tasks_stalled_until = until;
                machine.node.drift(self.now, rng);
                "fault: leader state stalls"
            }
            8 => {
                let running = self.machines.iter_mut().filter(|machine| machine.is_active());
                for machine in running {
                    machine.lose_power(until, rng);
                }
                "fault: blackout"
            }
            9 if is_healthy => {
                let event = self.machines[BAD_CLOCK_MACHINE].wall_clock.jump(rng);
                self.checker.record_event(event, BAD_CLOCK_MACHINE);
                "fault: clock jump"
            }
            10.. if is_healthy => {
                machine.lose_power(until, rng);
                machine.node = Node::new(victim, StoreId::default());
                "fault: wipe"
            }
            _ => return None,
        })
    }

    /// Degrades the network, partitions it at random, or isolates `victim`. Returns the fault's name.
    fn inject_network_fault(&mut self, victim: usize, until: Moment) -> &'static str {
        self.network_heals_at = until;
        match self.rng.below(4) {
            0 => self.network.degrade(),
            1 => {
                let kind = PartitionKind::ALL[self.rng.index(PartitionKind::ALL.len())];
                self.network.partition(kind);
            }
            _ => {
                let mut is_isolated = [false; MACHINES];
                is_isolated[victim] = true;
                self.network.partition_in_two(&is_isolated);
            }
        }
        "fault: network"
    }

    /// Transfers leadership, lowers the leader's priority, or removes the leader if there are more than three voters.
    /// Returns the command's name, or `None` if no command was started.
    fn run_operator_command(&mut self, leader: usize) -> Option<&'static str> {
        let leader_state = self.machines[leader].leader_state()?;
        let group = self.machines[leader].group()?.clone();
        let report = group.report()?;
        let member_list = leader_state.cluster().member_list().clone();

        if self.rng.percent(60) {
            let transfer = member_list.plan_leader_transfer(&report, |_| true)?;
            self.machines[leader].spawn(async move {
                let _ = group.propose_admin(&report, transfer).await;
            });
            return Some("operator: transfer");
        }

        let removes_leader = self.is_healthy()
            && report.region.peers.iter().filter(|peer| !peer.is_learner()).count() > 3;
        self.machines[leader].spawn(async move {
            let edit = leader_state.edit_member_list(|member_list, report| {
                if removes_leader && member_list.members.len() > 3 {
                    member_list.remove(group.member_id, report)
                } else {
                    member_list.member_mut(group.member_id).map(|member| member.priority -= 1)
                }
            });
            let _ = edit.await;
        });
        Some(if removes_leader { "operator: remove the leader" } else { "operator: priority" })
    }

    /// Heals the network, ends all pauses and stalls, and restarts the machines that are down, except the unused ones.
    pub(super) fn heal(&mut self) {
        self.network.heal_partition();
        self.network.restore_quality();

        for machine in &mut self.machines {
            machine.node.paused_until = 0;
            machine.tasks_stalled_until = 0;
            machine.node.stalled_until.fill(0);
            if let MachineState::Down { until } = &mut machine.state
                && *until != Moment::MAX
            {
                *until = self.now;
            }
        }
    }
}
