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
use skerry_scheduler::members::founding::Verdict;
use skerry_scheduler::members::group::{REGION, raft_config};

use self::clients::Ledger;
use self::machine::{Machine, Stage};
use super::invariants::{Broken, FOUNDED_ONCE, GROUP_HEALS, hold};
use super::network::Network;
use super::snapshots::{Transfer, carry};
use super::trace::{MILLISECOND, Moment, SECOND};
use super::{Failure, Settings, Summary};

mod clients;
mod faults;
mod machine;

const STEP: Moment = 2 * MILLISECOND;
const MACHINES: usize = 5;

/// After healing, timestamps must flow within the first time, and the group must be whole within the second.
const SERVED_WITHIN: Moment = 4 * SECOND;
const WHOLE_WITHIN: Moment = 10 * SECOND;

struct Members {
    now: Moment,
    machines: Vec<Machine>,
    config: RaftConfig,
    network: Network,
    /// When the network is healed next.
    network_until: Moment,
    /// Raft messages by arrival time, with their senders.
    in_flight: BTreeMap<Moment, Vec<(usize, RaftMessage)>>,
    is_founded: bool,
    ledger: Rc<Ledger>,
    rng: Rng,
}

pub(super) fn run(settings: &Settings) -> Result<Summary, Failure> {
    let (seed, ledger) = (settings.seed, Ledger::new(settings.tells));
    let mut rng = Rng::for_purpose(seed, "members");
    let machine = |number| {
        let starts = match number {
            0..3 => rng.below(SECOND),
            _ if seed.is_multiple_of(2) => rng.between(15 * SECOND, 25 * SECOND),
            _ => Moment::MAX,
        };
        Machine::new(number, starts, ledger.clone())
    };
    let machines = (0..MACHINES).map(machine).collect();
    // A short log, so that members that were away need snapshots.
    let config = RaftConfig {
        log_gc_count_max: 60,
        log_gc_threshold: 10,
        ..raft_config(seed.is_multiple_of(3))
    };
    let (network, in_flight) = (Network::new(MACHINES, seed), BTreeMap::new());
    let mut world = Members {
        now: 0,
        machines,
        config,
        network,
        network_until: 0,
        in_flight,
        is_founded: false,
        ledger,
        rng,
    };
    world.live(settings.dangerous).map_err(|broken| Failure {
        seed,
        at: world.now,
        what: broken.to_string(),
    })?;
    let trace = world.ledger.trace.borrow();
    let faults = trace
        .counts()
        .iter()
        .filter(|(name, _)| name.starts_with("fault"))
        .map(|(_, count)| count)
        .sum();
    let (checked, isolated) = Default::default();
    Ok(Summary {
        seed,
        simulated: world.now,
        steps: world.now / STEP,
        trace: trace.value(),
        faults,
        counts: trace.counts().clone(),
        checked,
        isolated,
    })
}

impl Members {
    fn live(&mut self, dangerous: Moment) -> Result<(), Broken> {
        while self.now < dangerous {
            self.inject_fault();
            self.step()?;
        }
        self.heal();
        while self.now < dangerous + WHOLE_WITHIN {
            self.step()?;
            let silence = self.now - self.ledger.served_at.get().max(dangerous);
            hold(silence < SERVED_WITHIN, GROUP_HEALS, || "there are no timestamps".to_string())?;
        }
        let is_empty = |machine: &Machine| matches!(machine.stage, Stage::Empty);
        let report = self.leader().and_then(|leader| self.machines[leader].group()?.report());
        hold(self.is_whole() && !self.machines.iter().any(is_empty), GROUP_HEALS, || {
            format!("{report:?}")
        })
    }

    fn step(&mut self) -> Result<(), Broken> {
        self.now += STEP;
        self.ledger.set_time(self.now);
        self.deliver();
        for number in 0..MACHINES {
            for message in self.machines[number].step(&self.config, &mut self.rng)? {
                self.send(number, message);
            }
            if self.machines[number].is_awake() && self.rng.percent(1) {
                self.probe(number)?;
            }
            if let Some(leader_state) = self.machines[number].leader_state()
                && self.rng.percent(10)
            {
                let (machine, ledger) = (&mut self.machines[number], self.ledger.clone());
                match self.rng.percent(15) {
                    true => machine.spawn(clients::instruct(leader_state, ledger)),
                    false => machine.spawn(clients::request(leader_state, ledger, &mut self.rng)),
                }
            }
        }
        self.ledger.verdict()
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
    fn is_whole(&self) -> bool {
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
                        && carry(disk(from), disk(*to), &message, false, &mut self.rng)
                            == Transfer::Arrived
                });
                if let Some(sender) = &self.machines[from].node.store {
                    sender.handle().snapshot_sent(REGION, peer.peer_id(), to.is_some());
                }
            }
            if let Some(store) = to.and_then(|to| self.machines[to].node.store.as_mut()) {
                store.receive(message);
            }
        }
    }

    /// One round of discovery from a machine to all that it reaches.
    fn probe(&mut self, from: usize) -> Result<(), Broken> {
        let (own, mut answers) = (self.machines[from].hello(), BTreeMap::new());
        for to in (0..MACHINES).filter(|to| *to != from) {
            if self.machines[to].is_awake()
                && self.network.is_open(from, to)
                && self.network.is_open(to, from)
            {
                self.machines[to].heard(&own);
                let answer = self.machines[to].hello();
                self.machines[from].heard(&answer);
                answers.insert(answer.address.clone(), answer);
            }
        }
        if !matches!(self.machines[from].stage, Stage::Empty) {
            return Ok(());
        }
        match self.machines[from].known.verdict(&own, &answers) {
            Verdict::Found => {
                hold(!std::mem::replace(&mut self.is_founded, true), FOUNDED_ONCE, || {
                    format!("again by machine {from}")
                })?;
                self.machines[from].found();
            }
            Verdict::Join(leader) => {
                self.join(from, own, leader.parse().expect("an address is a number"))
            }
            Verdict::Wait(_) => {}
        }
        Ok(())
    }

    fn join(&mut self, from: usize, newcomer: HelloMessage, leader: usize) {
        let Some(leader_state) = self.machines[leader].leader_state() else {
            return self.machines[leader].become_group(&mut self.rng);
        };
        let (offer, is_lost) = (self.machines[from].offer.clone(), self.rng.percent(20));
        self.machines[leader].spawn(async move {
            // The leader calls back first. A machine that has restarted has dropped its end.
            if offer.is_open.get()
                && let Ok(identity) = leader_state.admit(&newcomer).await
                && !is_lost
            {
                offer.identity.set(Some(identity));
            }
        });
    }
}
