//! Which faults occur, and when. They are drawn from the seed as the run goes: about one a second, each with a
//! duration.
//!
//! Faults may overlap, for example a partition with a crash and a slow disk. None is permanent: every store restarts,
//! and all faults end with the fault phase.

use skerry_base::random::Rng;

use super::message_filters::Traffic;
use super::network::PartitionKind;
use super::trace::{MILLISECOND, Moment, SECOND};

/// A fault to inject. A `usize` field is the number of the affected node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A store loses power at once.
    PowerLoss(usize),
    /// A store loses power in the middle of a turn, after the given number of further writes.
    PowerLossAtWrite(usize, u64),
    /// All stores lose power at the same moment.
    Blackout,
    /// A store's process dies; its disk keeps everything written.
    Kill(usize),
    /// A store freezes for a while, then resumes as if nothing had happened.
    Pause(usize),
    /// The network is partitioned.
    Partition(PartitionKind),
    /// Links drop, duplicate, reorder and delay messages.
    DegradedNetwork,
    /// The clocks and ticks of all stores change their pace.
    ClockDrift,
    /// A store's disk becomes slow.
    SlowDisk(usize),
    /// A store's disk has no space for another snapshot.
    FullDisk(usize),
    /// A disk fails all writes after the given number. The store exits, and restarts when the disk has recovered.
    FailingDisk(usize, u64),
    /// A store's clocks jump: the monotonic clock forward, the wall clock either way.
    ClockJump(usize),
    /// Some links have little bandwidth, and their connections break.
    Congestion,
    /// Some actors of a store stop while the others go on.
    Stall(usize, ActorKind),
    /// A store's raft log writes hang for a long time, during which no other fault starts.
    HangingDisk(usize),
    /// Both followers of a leader pause for about an election timeout.
    PausedFollowers,
    /// One follower is cut off from its leader for a while. Then the leader is isolated, and the follower that gave it
    /// its quorum restarts.
    RivalCandidate,
    /// A leader can send to its followers but receives nothing from them.
    SendOnlyLeader,
    /// A leader is cut off, but keeps receiving delayed messages from before.
    DelayedResponses,
    /// One class of a store's messages is dropped.
    LostTraffic(usize, Traffic),
    /// One class of a store's messages is delayed.
    LateTraffic(usize, Traffic),
    /// A leader is isolated, and its store's liveness returns before the regions' messages do.
    ReturningLeader,
    /// A leader with a slow clock is isolated, but still receives the support that it has requested.
    LateSupport,
    /// One raft worker of a store stops.
    HungWorker(usize),
}

/// A kind of actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActorKind {
    /// Raft workers.
    Workers,
    /// The log writer.
    LogWriter,
    /// Apply workers.
    Appliers,
    /// The store worker.
    Store,
    /// Background tasks.
    Background,
}

impl Fault {
    /// Returns the name of the fault's counter.
    pub fn name(self) -> &'static str {
        match self {
            Fault::PowerLoss(_) => "fault: power loss",
            Fault::PowerLossAtWrite(..) => "fault: power loss at a write",
            Fault::Blackout => "fault: blackout",
            Fault::Kill(_) => "fault: kill",
            Fault::Pause(_) => "fault: pause",
            Fault::Partition(_) => "fault: partition",
            Fault::DegradedNetwork => "fault: bad network",
            Fault::ClockDrift => "fault: clock drift",
            Fault::SlowDisk(_) => "fault: slow disk",
            Fault::FullDisk(_) => "fault: full disk",
            Fault::FailingDisk(..) => "fault: failing disk",
            Fault::ClockJump(_) => "fault: clock jump",
            Fault::Congestion => "fault: congestion",
            Fault::Stall(..) => "fault: stall",
            Fault::HangingDisk(_) => "fault: hanging disk",
            Fault::PausedFollowers => "fault: paused followers",
            Fault::RivalCandidate => "fault: rival candidate",
            Fault::SendOnlyLeader => "fault: send-only leader",
            Fault::DelayedResponses => "fault: delayed responses",
            Fault::LostTraffic(_, Traffic::Liveness) => "fault: lost liveness",
            Fault::LateTraffic(_, Traffic::Liveness) => "fault: late liveness",
            Fault::LostTraffic(..) => "fault: lost region messages",
            Fault::LateTraffic(..) => "fault: late region messages",
            Fault::ReturningLeader => "fault: returning leader",
            Fault::LateSupport => "fault: late support",
            Fault::HungWorker(_) => "fault: hung worker",
        }
    }

    /// The names of all fault counters, for checking that every fault occurs.
    pub const NAMES: [&'static str; 26] = [
        "fault: power loss",
        "fault: power loss at a write",
        "fault: blackout",
        "fault: kill",
        "fault: pause",
        "fault: partition",
        "fault: bad network",
        "fault: clock drift",
        "fault: slow disk",
        "fault: full disk",
        "fault: failing disk",
        "fault: clock jump",
        "fault: congestion",
        "fault: stall",
        "fault: hanging disk",
        "fault: paused followers",
        "fault: rival candidate",
        "fault: send-only leader",
        "fault: delayed responses",
        "fault: lost liveness",
        "fault: late liveness",
        "fault: lost region messages",
        "fault: late region messages",
        "fault: returning leader",
        "fault: late support",
        "fault: hung worker",
    ];
}

/// The actors that can stall. Apply workers are listed twice: most hazards come from other actors running ahead of
/// them.
const STALLABLE_ACTORS: [ActorKind; 6] = [
    ActorKind::Appliers,
    ActorKind::Appliers,
    ActorKind::LogWriter,
    ActorKind::Workers,
    ActorKind::Store,
    ActorKind::Background,
];

/// Draws the sequence of faults from a seed.
#[derive(Debug)]
pub struct FaultGenerator {
    rng: Rng,
    stores: usize,
}

impl FaultGenerator {
    pub fn new(stores: usize, seed: u64) -> FaultGenerator {
        FaultGenerator { rng: Rng::for_purpose(seed, "faults"), stores }
    }

    /// Draws the time until the next fault begins.
    pub fn next_interval(&mut self) -> Moment {
        self.rng.between(300 * MILLISECOND, 5 * SECOND / 2)
    }

    /// Draws the next fault and its duration.
    pub fn next_fault(&mut self) -> (Fault, Moment) {
        let store = self.rng.index(self.stores);

        // The width of each range is the fault's relative frequency.
        let fault = match self.rng.below(154) {
            0..12 => Fault::PowerLoss(store),
            12..28 => Fault::PowerLossAtWrite(store, self.rng.between(0, 30)),
            28..31 => Fault::Blackout,
            31..42 => Fault::Kill(store),
            42..53 => Fault::Pause(store),
            53..70 => Fault::Partition(
                self.rng.choose(&PartitionKind::ALL).expect("the list is not empty"),
            ),
            70..77 => Fault::DegradedNetwork,
            77..83 => Fault::ClockDrift,
            83..90 => Fault::SlowDisk(store),
            90..98 => Fault::Stall(
                store,
                self.rng.choose(&STALLABLE_ACTORS).expect("the list is not empty"),
            ),
            98..100 => Fault::HangingDisk(store),
            100..103 => Fault::FullDisk(store),
            103..108 => Fault::PausedFollowers,
            108..112 => Fault::RivalCandidate,
            112..116 => Fault::SendOnlyLeader,
            116..120 => Fault::DelayedResponses,
            120..125 => Fault::FailingDisk(store, self.rng.between(0, 30)),
            125..128 => Fault::ClockJump(store),
            128..134 => Fault::Congestion,
            134.. => self.liveness_fault(store),
        };
        (fault, self.duration(fault))
    }

    /// Draws the next fault and its duration from those that endanger leases.
    pub fn next_lease_fault(&mut self) -> (Fault, Moment) {
        let store = self.rng.index(self.stores);
        let fault = match self.rng.below(26) {
            0 => Fault::PowerLoss(store),
            1..3 => Fault::Kill(store),
            3..5 => Fault::Pause(store),
            5..8 => Fault::Partition(
                self.rng.choose(&PartitionKind::ALL).expect("the list is not empty"),
            ),
            8 => Fault::DegradedNetwork,
            9 => Fault::ClockDrift,
            10 => Fault::ClockJump(store),
            11 => Fault::Stall(
                store,
                self.rng.choose(&STALLABLE_ACTORS).expect("the list is not empty"),
            ),
            12 => Fault::PausedFollowers,
            13 => Fault::SendOnlyLeader,
            14..17 => Fault::RivalCandidate,
            17.. => self.liveness_fault(store),
        };

        // Shorter faults overlap less, so that leases have time to return between them.
        (fault, self.duration(fault).min(4 * SECOND))
    }

    /// Draws a fault that makes store liveness disagree with what the regions experience.
    fn liveness_fault(&mut self, store: usize) -> Fault {
        let traffic = if self.rng.percent(50) { Traffic::Liveness } else { Traffic::Regions };
        match self.rng.below(10) {
            0..3 => Fault::LostTraffic(store, traffic),
            3..5 => Fault::LateTraffic(store, traffic),
            5..7 => Fault::ReturningLeader,
            7..9 => Fault::LateSupport,
            9.. => Fault::HungWorker(store),
        }
    }

    fn duration(&mut self, fault: Fault) -> Moment {
        match fault {
            // The other stores notice only the longer pauses.
            Fault::Pause(_) => self.rng.between(300 * MILLISECOND, 4 * SECOND),
            Fault::Kill(_) | Fault::PowerLoss(_) if self.rng.percent(40) => {
                // The store restarts before the others notice.
                self.rng.between(MILLISECOND, 300 * MILLISECOND)
            }
            Fault::Blackout => self.rng.between(200 * MILLISECOND, 2 * SECOND),
            Fault::PausedFollowers => self.rng.between(SECOND, 17 * SECOND / 10),
            Fault::SendOnlyLeader => self.rng.between(SECOND, 5 * SECOND / 2),
            Fault::DelayedResponses => self.rng.between(7 * SECOND / 2, 5 * SECOND),
            Fault::RivalCandidate => self.rng.between(3 * SECOND / 2, 3 * SECOND),
            Fault::HangingDisk(_) => self.rng.between(15 * SECOND, 25 * SECOND),
            Fault::ReturningLeader | Fault::LateSupport => {
                self.rng.between(2 * SECOND, 7 * SECOND / 2)
            }
            _ => self.rng.between(200 * MILLISECOND, 6 * SECOND),
        }
    }

    /// Draws the extra delay of one store's restart after a blackout.
    pub fn stagger(&mut self) -> Moment {
        self.rng.below(SECOND)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_plan_draws_every_fault_by_a_name_that_is_listed() {
        let mut plan = FaultGenerator::new(5, 1);
        let drawn: BTreeSet<_> = (0..1_000).map(|_| plan.next_fault().0.name()).collect();
        assert_eq!(drawn, BTreeSet::from(Fault::NAMES));
    }
}
