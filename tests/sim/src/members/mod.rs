//! Runs in which the nodes are the members of a scheduler group: `make sim KIND=member SEED=7`.
//!
//! Each `machine` runs the production code for raftstore, the leader state, the member list, the clock, discovery, and
//! the conversion of a single scheduler into a group. Three machines start empty and bootstrap a cluster. In even seeds
//! two more join, and members are removed again. Meanwhile `faults` kill, pause, wipe and isolate machines, mostly the
//! leader. `clients` send requests to every leader state that exists, including deposed ones.
//!
//! Time advances in fixed steps, because a leader state's futures are polled rather than woken.
//!
//! The simulation has no gateway, and hello messages are function calls. `tests/tests/drills/members.rs`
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
use crate::timeline::hooks;

mod clients;
mod faults;
mod machine;

/// The simulated time that passes in each step.
const STEP: Moment = 2 * MILLISECOND;
const MACHINES: usize = 5;

/// The longest time without a timestamp once all faults have ended.
const SERVING_TIMEOUT: Moment = 4 * SECOND;
/// The time that the group has to become healthy once all faults have ended.
const RECOVERY_TIMEOUT: Moment = 10 * SECOND;

/// The machines of a run, and the network between them.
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

/// Returns a machine's name in the trace. Like stores, machines count from 1 there.
fn machine_name(number: usize) -> String {
    format!("scheduler {}", number + 1)
}

/// Runs one seed.
pub(super) fn run(settings: &Settings) -> Result<Summary, Failure> {
    let seed = settings.seed;
    let checker = GroupChecker::new();
    let mut rng = Rng::for_purpose(seed, "members");

    let new_machine = |number| {
        let starts_at = match number {
            0..3 => rng.below(SECOND),
            _ if seed.is_multiple_of(2) => rng.between(15 * SECOND, 25 * SECOND),
            _ => Moment::MAX,
        };
        Machine::new(number, starts_at, checker.clone())
    };
    let machines = (0..MACHINES).map(new_machine).collect();

    // A short log, so that members that were away need snapshots.
    let config = RaftConfig {
        log_gc_count_max: 60,
        log_gc_threshold: 10,
        ..raft_config(seed.is_multiple_of(3))
    };
    let mut world = GroupWorld {
        now: 0,
        machines,
        config,
        network: Network::new(MACHINES, seed),
        network_heals_at: 0,
        in_flight: BTreeMap::new(),
        is_bootstrapped: false,
        checker,
        rng,
    };

    world.run_phases(settings.fault_duration).map_err(|violation| Failure {
        seed,
        at: world.now,
        message: violation.to_string(),
    })?;

    let trace = world.checker.trace.borrow();
    let faults = trace
        .counts()
        .iter()
        .filter(|(name, _)| name.starts_with("fault"))
        .map(|(_, count)| count)
        .sum();
    Ok(Summary {
        seed,
        simulated_time: world.now,
        steps: world.now / STEP,
        trace_hash: trace.hash(),
        faults,
        counts: trace.counts().clone(),
        linearizability: Default::default(),
        isolation: Default::default(),
    })
}

impl GroupWorld {
    /// Injects faults until `faults_end_at`, and then checks that the group recovers.
    fn run_phases(&mut self, faults_end_at: Moment) -> Result<(), InvariantViolation> {
        while self.now < faults_end_at {
            self.inject_fault();
            self.step()?;
        }

        self.heal();
        while self.now < faults_end_at + RECOVERY_TIMEOUT {
            self.step()?;
            let silence = self.now - self.checker.served_at.get().max(faults_end_at);
            ensure(silence < SERVING_TIMEOUT, GROUP_HEALS, || {
                "no timestamp was issued in time".to_string()
            })?;
        }

        let is_empty = |machine: &Machine| matches!(machine.state, MachineState::Empty);
        let report = self.leader().and_then(|leader| self.machines[leader].group()?.report());
        ensure(self.is_healthy() && !self.machines.iter().any(is_empty), GROUP_HEALS, || {
            format!("{report:?}")
        })
    }

    /// Advances time by one [`STEP`]: delivers messages, runs each machine, and sometimes starts probes and requests.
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
                let checker = self.checker.clone();
                if self.rng.percent(15) {
                    machine.spawn(clients::instruct(leader_state, checker))
                } else {
                    machine.spawn(clients::request(leader_state, checker, &mut self.rng))
                }
            }
        }

        if hooks::is_recording() {
            self.record_machines();
        }
        self.checker.take_violation()
    }

    /// Adds the state of all machines and their replicas to the timeline.
    fn record_machines(&self) {
        let nodes = self.machines.iter().map(|machine| &machine.node);
        hooks::machines(self.now, nodes.clone(), &self.network, machine_name);
        for node in nodes {
            for status in node.store.iter().flat_map(|store| store.peer_statuses()) {
                hooks::replica(self.now, machine_name(node.number), &status);
            }
        }
    }

    /// Returns the number of the running machine that has this member id.
    fn machine_of(&self, member: u64) -> Option<usize> {
        self.machines
            .iter()
            .position(|machine| machine.group().is_some_and(|group| group.member_id == member))
    }

    /// Returns the number of the machine whose leader state has the highest term.
    fn leader(&self) -> Option<usize> {
        let leaders = (0..MACHINES).filter_map(|number| {
            let leader_state = self.machines[number].leader_state()?;
            let (_, term) = leader_state.group()?;
            Some((term, number))
        });
        leaders.max().map(|(_, number)| number)
    }

    /// Whether there are at least three voters, and all members run with the same, final configuration.
    fn is_healthy(&self) -> bool {
        let Some(leader_state) =
            self.leader().and_then(|leader| self.machines[leader].leader_state())
        else {
            return false;
        };
        let report = leader_state.group().and_then(|(group, _)| group.report());
        let report = report.expect("a leader has reported its region");
        let region = &report.region;

        let agrees =
            |number: usize| self.machines[number].region().is_some_and(|local| *local == *region);
        let is_final = leader_state.cluster().member_list().next_step(&report).is_none();
        is_final
            && region.peers.iter().filter(|peer| !peer.is_learner()).count() >= 3
            && region.peers.iter().all(|peer| self.machine_of(peer.id).is_some_and(agrees))
    }

    /// Schedules the delivery of a message. The network may drop or duplicate it. A snapshot always stays in flight,
    /// because its sender must learn the outcome.
    fn send(&mut self, from: usize, message: RaftMessage) {
        let delays = match self.machine_of(message.to_peer.unwrap_or_default().store_id) {
            _ if is_snapshot(&message) => [Some(self.rng.below(800 * MILLISECOND)), None],
            Some(to) => self.network.send(from, to, message.message.len() as u64, self.now),
            None => [None, None],
        };
        if hooks::is_recording()
            && let Some(to) = self.machine_of(message.to_peer.unwrap_or_default().store_id)
        {
            let arrives_at = delays[0].map(|delay| self.now + delay);
            hooks::message(machine_name(from), machine_name(to), &message, arrives_at);
        }
        for delay in delays.into_iter().flatten() {
            self.in_flight.entry(self.now + delay).or_default().push((from, message.clone()));
        }
    }

    /// Delivers the messages whose arrival time has passed.
    fn deliver(&mut self) {
        let later = self.in_flight.split_off(&self.now);
        let arrived = std::mem::replace(&mut self.in_flight, later);

        for (from, message) in arrived.into_values().flatten() {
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

    /// Runs one round of discovery: a machine exchanges hello messages with all that it can reach. If it is empty, it
    /// then decides whether to bootstrap, join or wait.
    fn probe(&mut self, from: usize) -> Result<(), InvariantViolation> {
        let hello = self.machines[from].hello();
        let mut responses = BTreeMap::new();
        for to in (0..MACHINES).filter(|to| *to != from) {
            if self.machines[to].is_active()
                && self.network.is_open(from, to)
                && self.network.is_open(to, from)
            {
                self.machines[to].on_hello(&hello);
                let response = self.machines[to].hello();
                self.machines[from].on_hello(&response);
                responses.insert(response.address.clone(), response);
            }
        }

        if !matches!(self.machines[from].state, MachineState::Empty) {
            return Ok(());
        }
        match self.machines[from].known.decide(&hello, &responses) {
            DiscoveryDecision::Bootstrap => {
                ensure(!self.is_bootstrapped, BOOTSTRAPPED_ONCE, || {
                    format!("machine {from} bootstraps it again")
                })?;
                self.is_bootstrapped = true;
                self.machines[from].bootstrap();
            }
            DiscoveryDecision::Join(leader) => {
                self.join(from, hello, leader.parse().expect("an address is a number"))
            }
            DiscoveryDecision::Wait(_) => {}
        }
        Ok(())
    }

    /// Sends a request to join to `leader`. The response is sometimes lost.
    fn join(&mut self, from: usize, newcomer: HelloMessage, leader: usize) {
        let Some(leader_state) = self.machines[leader].leader_state() else {
            // A single scheduler must become a group first. The newcomer retries at a later probe.
            return self.machines[leader].become_group(&mut self.rng);
        };

        let response = self.machines[from].join_response.clone();
        let is_lost = self.rng.percent(20);
        self.machines[leader].spawn(async move {
            // A real leader first calls the newcomer back, which fails if that process has restarted.
            if response.is_open.get()
                && let Ok(identity) = leader_state.admit_member(&newcomer).await
                && !is_lost
            {
                response.identity.set(Some(identity));
            }
        });
    }
}
