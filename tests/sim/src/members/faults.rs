//! The faults of a simulated group, and the commands of its operator. Most aim at the leader.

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
    pub(super) fn inject_fault(&mut self) {
        if (self.now..self.now + STEP).contains(&self.network_heals_at) {
            self.network.heal_partition();
            self.network.restore_quality();
        }
        if self.rng.below(MEAN_FAULT_INTERVAL) >= STEP {
            return;
        }
        let any = self.rng.index(MACHINES);
        let victim = self.leader().filter(|_| self.rng.percent(70)).unwrap_or(any);
        let until = self.now + self.rng.between(100 * MILLISECOND, 3 * SECOND);
        let name = match self.rng.below(10) {
            _ if !self.machines[victim].is_active() => None,
            0..5 => self.inject_machine_fault(victim, until),
            5..7 => Some(self.inject_network_fault(victim, until)),
            _ => self.run_operator_command(victim),
        };
        for name in name {
            self.checker.record_event(name, victim);
        }
    }

    fn inject_machine_fault(&mut self, victim: usize, until: Moment) -> Option<&'static str> {
        let is_whole = self.is_healthy();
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
            9 if is_whole => {
                self.checker.record_event(
                    self.machines[BAD_CLOCK_MACHINE].wall_clock.jump(rng),
                    BAD_CLOCK_MACHINE,
                );
                "fault: clock jump"
            }
            10.. if is_whole => {
                machine.lose_power(until, rng);
                machine.node = Node::new(victim, StoreId::default());
                "fault: wipe"
            }
            _ => return None,
        })
    }

    fn inject_network_fault(&mut self, victim: usize, until: Moment) -> &'static str {
        self.network_heals_at = until;
        match self.rng.below(4) {
            0 => self.network.degrade(),
            1 => {
                self.network.partition(PartitionKind::ALL[self.rng.index(PartitionKind::ALL.len())])
            }
            _ => self.network.partition_in_two(&std::array::from_fn::<_, MACHINES, _>(|number| {
                number == victim
            })),
        }
        "fault: network"
    }

    /// Transfers leadership, changes a priority, or removes the leader of more than three.
    fn run_operator_command(&mut self, leader: usize) -> Option<&'static str> {
        let leader_state = self.machines[leader].leader_state()?;
        let group = self.machines[leader].group()?.clone();
        let report = group.report()?;
        let member_list = leader_state.cluster().member_list().clone();
        if self.rng.percent(60) {
            let transfer = member_list.plan_leader_transfer(&report, |_| true)?;
            self.machines[leader]
                .spawn(async move { drop(group.propose_admin(&report, transfer).await) });
            return Some("operator: transfer");
        }
        let removes = self.is_healthy()
            && report.region.peers.iter().filter(|peer| !peer.is_learner()).count() > 3;
        self.machines[leader].spawn(async move {
            let edited = leader_state.edit_member_list(|member_list, report| {
                if removes && member_list.members.len() > 3 {
                    member_list.remove(group.member_id, report)
                } else {
                    member_list.member_mut(group.member_id).map(|member| member.priority -= 1)
                }
            });
            let _ = edited.await;
        });
        Some(if removes { "operator: remove the leader" } else { "operator: priority" })
    }

    pub(super) fn heal(&mut self) {
        self.network.heal_partition();
        self.network.restore_quality();
        for machine in &mut self.machines {
            (machine.node.paused_until, machine.tasks_stalled_until) = (0, 0);
            machine.node.stalled_until.fill(0);
            if let MachineState::Down { until } = &mut machine.state
                && *until != Moment::MAX
            {
                *until = self.now;
            }
        }
    }
}
