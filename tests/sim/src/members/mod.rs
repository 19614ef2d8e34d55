//! Runs in which the nodes are the members of a scheduler group: `make sim KIND=member SEED=7`.
//!
//! Each `machine` runs the production raftstore, leader state, member list, clock, founding rule and conversion. Three
//! start empty and found a cluster; in even seeds two more join, and members are removed again. Meanwhile `faults`
//! kill, freeze, wipe and isolate them, mostly the leader. `clients` ask every leader state that exists, including
//! deposed ones.
//!
//! Time advances in fixed steps, because a leader state's futures are polled rather than woken.
//!
//! What it does not do: it has no gateway, and hello messages are function calls. `tests/tests/drills/members.rs`
//! covers those.

use std::collections::BTreeMap;
use std::rc::Rc;

use skerry_base::random::Rng;
use skerry_proto::memberpb::HelloMessage;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::snapshot::is_snapshot;
use skerry_scheduler::members::discovery::DiscoveryDecision;
use skerry_scheduler::members::group::{REGION, raft_config};

use self::clients::GroupChecker;
use self::machine::{Machine, MachineState};
use super::invariants::{BOOTSTRAPPED_ONCE, GROUP_HEALS, InvariantViolation, ensure};
use super::network::Network;
use super::snapshots::{TransferResult, transfer_snapshot};
use super::trace::{MILLISECOND, Moment, SECOND};
use super::{Failure, Settings, Summary};

mod clients;
mod faults;
mod machine;

const STEP: Moment = 2 * MILLISECOND;
const MACHINES: usize = 5;

/// After healing, timestamps must flow within the first time, and the group must be whole within the second.
const SERVING_TIMEOUT: Moment = 4 * SECOND;
const RECOVERY_TIMEOUT: Moment = 10 * SECOND;

struct GroupWorld {
    now: Moment,
    machines: Vec<Machine>,
    config: RaftConfig,
    network: Network,
    /// When the network is healed next.
    network_heals_at: Moment,
    /// Raft messages by arrival time, with their senders.
    in_flight: BTreeMap<Moment, Vec<(usize, RaftMessage)>>,
    is_bootstrapped: bool,
    checker: Rc<GroupChecker>,
    rng: Rng,
}

pub(super) fn run(settings: &Settings) -> Result<Summary, Failure> {
    let seed = settings.seed;
    let checker = GroupChecker::new(settings.prints_trace);
    let mut rng = Rng::for_purpose(seed, "members");
    let machine = |number| {
        let starts = match number {
            0..3 => rng.below(SECOND),
            _ if seed.is_multiple_of(2) => rng.between(15 * SECOND, 25 * SECOND),
            _ => Moment::MAX,
        };
        Machine::new(number, starts, checker.clone())
    };
    let machines = (0..MACHINES).map(machine).collect();
    // A short log, so that members that were away need snapshots.
    let config = RaftConfig {
        log_gc_count_max: 60,
        log_gc_threshold: 10,
        ..raft_config(seed.is_multiple_of(3))
    };
    let network = Network::new(MACHINES, seed);
    let in_flight = BTreeMap::new();
    let mut world = GroupWorld {
        now: 0,
        machines,
        config,
        network,
        network_heals_at: 0,
        in_flight,
        is_bootstrapped: false,
        checker,
        rng,
    };
    world.run_phases(settings.fault_duration).map_err(|broken| Failure {
        seed,
        at: world.now,
        message: broken.to_string(),
    })?;
    let trace = world.checker.trace.borrow();
    let faults = trace
        .counts()
        .iter()
        .filter(|(name, _)| name.starts_with("fault"))
        .map(|(_, count)| count)
        .sum();
    let (linearizability, isolation) = Default::default();
    Ok(Summary {
        seed,
        simulated_time: world.now,
        steps: world.now / STEP,
        trace_hash: trace.hash(),
        faults,
        counts: trace.counts().clone(),
        linearizability,
        isolation,
    })
}

impl GroupWorld {
    fn run_phases(&mut self, dangerous: Moment) -> Result<(), InvariantViolation> {
        while self.now < dangerous {
            self.inject_fault();
            self.step()?;
        }
        self.heal();
        while self.now < dangerous + RECOVERY_TIMEOUT {
            self.step()?;
            let silence = self.now - self.checker.served_at.get().max(dangerous);
            ensure(silence < SERVING_TIMEOUT, GROUP_HEALS, || {
                "there are no timestamps".to_string()
            })?;
        }
        let is_empty = |machine: &Machine| matches!(machine.state, MachineState::Empty);
        let report = self.leader().and_then(|leader| self.machines[leader].group()?.report());
        ensure(self.is_healthy() && !self.machines.iter().any(is_empty), GROUP_HEALS, || {
            format!("{report:?}")
        })
    }

    fn step(&mut self) -> Result<(), InvariantViolation> {
        self.now += STEP;
        self.checker.set_time(self.now);
        self.deliver();
        for number in 0..MACHINES {
            for message in self.machines[number].step(&self.config, &mut self.rng)? {
                self.send(number, message);
            }
            if self.machines[number].is_active() && self.rng.percent(1) {
                self.probe(number)?;
            }
            if let Some(leader_state) = self.machines[number].leader_state()
                && self.rng.percent(10)
            {
                let machine = &mut self.machines[number];
                let ledger = self.checker.clone();
                if self.rng.percent(15) {
                    machine.spawn(clients::instruct(leader_state, ledger))
                } else {
                    machine.spawn(clients::request(leader_state, ledger, &mut self.rng))
                }
            }
        }
        self.checker.take_violation()
    }

    fn machine_of(&self, member: u64) -> Option<usize> {
        self.machines
            .iter()
            .position(|machine| machine.group().is_some_and(|group| group.member_id == member))
    }

    /// The machine with the newest leader state.
    fn leader(&self) -> Option<usize> {
        let term = |number: usize| Some((self.machines[number].leader_state()?.group()?.1, number));
        (0..MACHINES).filter_map(term).max().map(|(_, number)| number)
    }

    /// Whether there are at least three voters, and all members run with the same, final configuration.
    fn is_healthy(&self) -> bool {
        let Some(leader_state) =
            self.leader().and_then(|leader| self.machines[leader].leader_state())
        else {
            return false;
        };
        let report = leader_state.group().and_then(|(group, _)| group.report()).expect("it leads");
        let region = &report.region;
        let agrees =
            |number: usize| self.machines[number].region().is_some_and(|own| *own == *region);
        let is_final = leader_state.cluster().member_list().next_step(&report).is_none();
        is_final
            && region.peers.iter().filter(|peer| !peer.is_learner()).count() >= 3
            && region.peers.iter().all(|peer| self.machine_of(peer.id).is_some_and(agrees))
    }

    fn send(&mut self, from: usize, message: RaftMessage) {
        let delays = match self.machine_of(message.to_peer.unwrap_or_default().store_id) {
            _ if is_snapshot(&message) => [Some(self.rng.below(800 * MILLISECOND)), None],
            Some(to) => self.network.send(from, to, message.message.len() as u64, self.now),
            None => [None, None],
        };
        for delay in delays.into_iter().flatten() {
            self.in_flight.entry(self.now + delay).or_default().push((from, message.clone()));
        }
    }

    fn deliver(&mut self) {
        let later = self.in_flight.split_off(&self.now);
        for (from, message) in std::mem::replace(&mut self.in_flight, later).into_values().flatten()
        {
            let peer = message.to_peer.unwrap_or_default();
            let mut to = self.machine_of(peer.store_id);
            if is_snapshot(&message) {
                let disk = |number: usize| self.machines[number].node.disk();
                to = to.filter(|to| {
                    self.network.is_open(from, *to)
                        && transfer_snapshot(disk(from), disk(*to), &message, false, &mut self.rng)
                            == TransferResult::Arrived
                });
                if let Some(sender) = &self.machines[from].node.store {
                    sender.handle().report_snapshot_sent(REGION, peer.peer_id(), to.is_some());
                }
            }
            if let Some(store) = to.and_then(|to| self.machines[to].node.store.as_mut()) {
                store.receive(message);
            }
        }
    }

    /// One round of discovery from a machine to all that it reaches.
    fn probe(&mut self, from: usize) -> Result<(), InvariantViolation> {
        let own = self.machines[from].hello();
        let mut answers = BTreeMap::new();
        for to in (0..MACHINES).filter(|to| *to != from) {
            if self.machines[to].is_active()
                && self.network.is_open(from, to)
                && self.network.is_open(to, from)
            {
                self.machines[to].on_hello(&own);
                let answer = self.machines[to].hello();
                self.machines[from].on_hello(&answer);
                answers.insert(answer.address.clone(), answer);
            }
        }
        if !matches!(self.machines[from].state, MachineState::Empty) {
            return Ok(());
        }
        match self.machines[from].known.decide(&own, &answers) {
            DiscoveryDecision::Bootstrap => {
                ensure(
                    !std::mem::replace(&mut self.is_bootstrapped, true),
                    BOOTSTRAPPED_ONCE,
                    || format!("again by machine {from}"),
                )?;
                self.machines[from].bootstrap();
            }
            DiscoveryDecision::Join(leader) => {
                self.join(from, own, leader.parse().expect("an address is a number"))
            }
            DiscoveryDecision::Wait(_) => {}
        }
        Ok(())
    }

    fn join(&mut self, from: usize, newcomer: HelloMessage, leader: usize) {
        let Some(leader_state) = self.machines[leader].leader_state() else {
            return self.machines[leader].become_group(&mut self.rng);
        };
        let offer = self.machines[from].join_response.clone();
        let is_lost = self.rng.percent(20);
        self.machines[leader].spawn(async move {
            // The leader calls back first. A machine that has restarted has dropped its end.
            if offer.is_open.get()
                && let Ok(identity) = leader_state.admit_member(&newcomer).await
                && !is_lost
            {
                offer.identity.set(Some(identity));
            }
        });
    }
}
