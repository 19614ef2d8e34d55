//! An operator is a change to a region, as a sequence of steps that are sent to its leader one at a time.
//!
//! # The life of an operator
//!
//! 1. A checker, a balancer or a user makes a [`Plan`] from the region's current state. [`OperatorController::start`]
//!    turns it into an operator, unless the region has one of at least equal priority.
//! 2. The current step is sent to the leader immediately, and again with every heartbeat: stores do not remember
//!    instructions, and messages may be lost.
//! 3. Only heartbeats show progress (`Operator::advance`). A step is done when the region has exactly the expected
//!    peers. Any other change of peers came from elsewhere, and cancels the operator. A learner that has fallen behind
//!    again is not promoted until it catches up.
//! 4. The operator ends as done, timed out, cancelled with a reason, or replaced, and moves to the history.
//!
//! Store scores count a running operator as if it had finished ([`StoreInfluence`]). Otherwise concurrent decisions
//! would all choose the same store.
//!
//! **Invariants.**
//!
//! 1. A region has at most one operator. Asserted in `start`.
//! 2. Operators are in memory only: a scheduler restart drops them, and half-finished work is detected from the
//!    regions' state. Checked by `replicas_restart`.
//! 3. A peer id is added once. Otherwise the replica would apply its earlier removal and be destroyed, while its leader
//!    considers it caught up. Checked by `operator_learner_removed`.

use std::fmt;
use std::time::Duration;

use skerry_proto::metapb::{Peer, Region};
use skerry_proto::types::{RegionId, StoreId};

use crate::planted::planted_bug;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;

pub(crate) mod build;
mod controller;
pub(crate) mod limits;
mod step;

pub use self::build::{TargetPlacement, VoterSwap};
pub use self::controller::{FinishedOperator, OperatorController};
pub use self::step::{Step, StepCommand, sorted_peers};

/// How long a leader may take to execute and report a step. This normally takes milliseconds; the instruction is resent
/// meanwhile.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a [temporary leader](Operator::temporary_leader) may take to become the leader.
const TEMPORARY_LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The base timeout for a new replica to receive its data.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);

/// The additional timeout per MiB, enough for a poor network under load.
const CATCH_UP_PER_MIB: Duration = Duration::from_secs(6);

/// How long a new replica of this size may take to get its data.
pub fn catch_up_timeout(size_mib: u64) -> Duration {
    let size = u32::try_from(size_mib).unwrap_or(u32::MAX);
    CATCH_UP_TIMEOUT.saturating_add(CATCH_UP_PER_MIB.saturating_mul(size))
}

/// The purpose of an operator, which selects its concurrency limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperatorKind {
    /// Requested manually.
    Admin,
    /// A region has too few, too many or badly placed replicas.
    Replica,
    /// Replicas are spread evenly.
    Region,
    /// Leaders are spread evenly.
    Leader,
    /// Hot regions are spread.
    HotRegion,
    /// A region is split.
    Split,
    /// A small region is merged into a neighbour.
    Merge,
}

impl OperatorKind {
    /// The name used in the APIs.
    pub fn name(self) -> &'static str {
        match self {
            OperatorKind::Admin => "admin",
            OperatorKind::Replica => "replica",
            OperatorKind::Region => "region",
            OperatorKind::Leader => "leader",
            OperatorKind::HotRegion => "hot-region",
            OperatorKind::Split => "split",
            OperatorKind::Merge => "merge",
        }
    }
}

/// An operator replaces one of lower priority on the same region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// An optimisation.
    Balance,
    /// A repair that keeps the data safe.
    Repair,
    /// Requested manually.
    Admin,
}

/// A proposed operator, before ids are allocated.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    pub region: RegionId,
    /// Identifies the origin and purpose, such as `balance-leader`.
    pub name: &'static str,
    /// Selects the concurrency limit.
    pub kind: OperatorKind,
    pub priority: Priority,
    pub task: OperatorTask,
}

impl Plan {
    /// Returns a plan with the usual priority of its `kind`.
    pub fn new(
        region: RegionId,
        name: &'static str,
        kind: OperatorKind,
        task: OperatorTask,
    ) -> Plan {
        let priority = match kind {
            OperatorKind::Admin => Priority::Admin,
            OperatorKind::Replica | OperatorKind::Split => Priority::Repair,
            OperatorKind::Region
            | OperatorKind::Leader
            | OperatorKind::HotRegion
            | OperatorKind::Merge => Priority::Balance,
        };
        Plan { region, name, kind, priority, task }
    }
}

/// The change that a plan makes to its region.
#[derive(Clone, Debug, PartialEq)]
pub enum OperatorTask {
    /// Reach this placement.
    Placement(TargetPlacement),
    /// Run one step that needs no new replica.
    Step(Step),
    /// Reach the placement of this neighbouring region, and then merge into it.
    Merge(TargetPlacement, Region),
}

/// How an operator ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EndStatus {
    /// All steps are done.
    Done,
    /// The step described here took too long.
    TimedOut(String),
    /// The operator became obsolete or was cancelled manually, for this reason.
    Cancelled(String),
    /// An operator of higher priority took over.
    Replaced,
}

impl fmt::Display for EndStatus {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EndStatus::Done => formatter.write_str("done"),
            EndStatus::TimedOut(step) => write!(formatter, "timed out: {step}"),
            EndStatus::Cancelled(reason) => write!(formatter, "cancelled: {reason}"),
            EndStatus::Replaced => formatter.write_str("replaced by a more important one"),
        }
    }
}

/// The changes that operators will make to a store, beyond those that heartbeats already show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreInfluence {
    /// The change in the number of replicas.
    pub regions: i64,
    /// The change in the total size of replicas.
    pub size_mib: i64,
    /// MiB of incoming replicas only, since removals free disk space with a delay.
    pub incoming_mib: i64,
    /// The change in the number of leaders.
    pub leaders: i64,
    /// The change in the load of the regions that the store leads, in bytes per second.
    pub rate: i64,
    /// The change in the bytes per second that are written to hot replicas.
    pub write_rate: i64,
    /// Replicas that are being added to the store and have no data yet.
    pub incoming_replicas: i64,
    /// New replicas that get their snapshot from this store.
    pub sending_snapshots: i64,
}

/// A running change to one region.
#[derive(Clone, Debug)]
pub struct Operator {
    pub region: RegionId,
    /// Identifies the origin and purpose, such as `balance-leader`.
    pub name: &'static str,
    pub kind: OperatorKind,
    pub priority: Priority,
    pub steps: Vec<Step>,
    /// The number of completed steps.
    pub steps_done: usize,
    pub created_at: Moment,
    /// When the current step began, or started to wait for a replica to catch up. Timeouts count from here.
    step_started_at: Moment,
    /// Whether the current step is only waiting for a replica to catch up.
    is_waiting: bool,
    /// When an instruction was last sent.
    pub sent_at: Option<Moment>,
    /// The region's peers before the current step, sorted by id.
    peers: Vec<Peer>,
    /// The region's `conf_ver` before the current step.
    conf_ver: u64,
    /// The region's peers after the last step.
    final_peers: Vec<Peer>,
    /// The region's epoch version when the operator began.
    version: u64,
    /// The outstanding effect on each store.
    influence: Vec<(StoreId, StoreInfluence)>,
}

impl Operator {
    fn new(plan: Plan, steps: Vec<Step>, record: &RegionRecord, now: Moment) -> Operator {
        let peers = sorted_peers(&record.region.peers);
        let final_peers = steps.iter().fold(peers.clone(), |peers, step| step.apply_to(&peers));

        let Plan { region, name, kind, priority, .. } = plan;
        let mut operator = Operator {
            region,
            name,
            kind,
            priority,
            steps,
            steps_done: 0,
            created_at: now,
            step_started_at: now,
            is_waiting: false,
            sent_at: None,
            peers,
            conf_ver: record.region.epoch().conf_ver,
            final_peers,
            version: record.region.epoch().version,
            influence: Vec::new(),
        };
        operator.influence = operator.remaining_influence(record);
        operator
    }

    /// The current step; `None` if all are done.
    pub fn current_step(&self) -> Option<&Step> {
        self.steps.get(self.steps_done)
    }

    /// The replicas that the operator has yet to remove.
    pub fn peers_to_remove(&self) -> impl Iterator<Item = &Peer> {
        let stays =
            |peer: &Peer| self.final_peers.iter().any(|final_peer| final_peer.id == peer.id);
        self.peers.iter().filter(move |peer| !stays(peer))
    }

    /// The outstanding effect on each store.
    pub fn influence(&self) -> impl Iterator<Item = (StoreId, StoreInfluence)> {
        self.influence.iter().copied()
    }

    /// Returns the command for the leader, or `None` if the current step needs none now.
    pub fn command(&self, record: &RegionRecord) -> Option<StepCommand> {
        let step = self.current_step()?;
        if self.is_waiting_for(step, record) {
            return None;
        }

        // A frozen source has accepted the merge, and the stores finish it without further commands.
        let is_frozen = matches!(step, Step::Merge(_)) && self.version_delta(record) > 0;
        // A report of a split may show an external change before a heartbeat cancels the operator.
        if is_frozen || self.has_external_change(step, record) {
            return None;
        }
        Some(step.command())
    }

    /// Whether the region's peers are neither those from before `step` nor those from after it.
    fn has_external_change(&self, step: &Step, record: &RegionRecord) -> bool {
        planted_bug!(ForeignChangeIgnored, return false);
        let current = sorted_peers(&record.region.peers);
        // Equal peers are not enough: a deposed scheduler may have removed the learner that the step added.
        let is_untouched = record.region.epoch().conf_ver == self.conf_ver;
        planted_bug!(LearnerAddedTwice, let is_untouched = true);

        let is_before_step = is_untouched && current == self.peers;
        !is_before_step && current != step.apply_to(&self.peers)
    }

    /// The store that is made leader only to send a snapshot, until that snapshot has arrived.
    pub fn temporary_leader(&self) -> Option<StoreId> {
        match &self.steps[..] {
            [Step::TransferLeader(sender), Step::AddLearner(_), ..] if self.steps_done < 2 => {
                Some(sender.store())
            }
            _ => None,
        }
    }

    /// Lets the present leader send the snapshot if the temporary one does not take over. That transfer only saves
    /// traffic, and must not hold up a repair.
    fn skip_overdue_transfer(&mut self, now: Moment) {
        let is_transferring = self.steps_done == 0 && self.temporary_leader().is_some();
        if is_transferring && now.since(self.step_started_at) > TEMPORARY_LEADER_TIMEOUT {
            self.steps.remove(0);
            self.step_started_at = now;
            self.sent_at = None;
        }
    }

    /// The neighbour that the operator merges its region into.
    pub fn merge_target(&self) -> Option<&Region> {
        if let Some(Step::Merge(target)) = self.steps.last() { Some(target) } else { None }
    }

    /// By how much the region's version has risen since the operator began. Freezing for a merge adds one, and rolling
    /// the merge back adds another.
    pub fn version_delta(&self, record: &RegionRecord) -> u64 {
        record.region.epoch().version.saturating_sub(self.version)
    }

    /// Whether `step` is only waiting for a replica to catch up.
    fn is_waiting_for(&self, step: &Step, record: &RegionRecord) -> bool {
        planted_bug!(PromoteBeforeData if !matches!(step, Step::AddLearner(_)), return false);
        step.is_waiting(record)
    }

    /// Advances past the steps that `record` shows as done, then checks for conflicts and timeouts. Returns the status
    /// if the operator has ended.
    fn advance(&mut self, record: &RegionRecord, now: Moment) -> Option<EndStatus> {
        // One report may complete several steps.
        while let Some(step) = self.steps.get(self.steps_done) {
            let is_done = step.is_done(record, &self.peers, self.version);
            planted_bug!(PromoteBeforeData if self.is_waiting_for(step, record), let is_done = true);
            if !is_done {
                break;
            }

            self.peers = step.apply_to(&self.peers);
            self.conf_ver = record.region.epoch().conf_ver;
            self.steps_done += 1;
            self.step_started_at = now;
            self.is_waiting = false;
        }

        self.influence = self.remaining_influence(record);
        let Some(step) = self.steps.get(self.steps_done) else {
            planted_bug!(DoneStays, return None);
            return Some(EndStatus::Done);
        };

        // The leader has done its part. From here the longer timeout for the snapshot counts.
        if !self.is_waiting && self.is_waiting_for(step, record) {
            self.is_waiting = true;
            self.step_started_at = now;
        }

        if self.has_external_change(step, record) {
            let reason = format!("the peers were changed outside this operator: {}", record.region);
            return Some(EndStatus::Cancelled(reason));
        }

        // The steps assume another leader, and a leader is never demoted or removed.
        let is_leader = |peer: &Peer| record.leader.is_some_and(|leader| leader.id == peer.id);
        if step.outgoing_voter().is_some_and(is_leader) {
            let reason = format!("the replica being removed has become leader: {}", record.region);
            return Some(EndStatus::Cancelled(reason));
        }

        self.check_timeout(record.size_mib, now)
    }

    /// Returns a timeout if the current step has taken too long.
    fn check_timeout(&self, size_mib: u64, now: Moment) -> Option<EndStatus> {
        let step = self.current_step()?;
        let timeout = if self.is_waiting { catch_up_timeout(size_mib) } else { STEP_TIMEOUT };
        let is_overdue = now.since(self.step_started_at) > timeout;
        is_overdue.then(|| EndStatus::TimedOut(step.to_string()))
    }

    /// Computes each store's difference between `record` and the operator's final state.
    fn remaining_influence(&self, record: &RegionRecord) -> Vec<(StoreId, StoreInfluence)> {
        let mut effects: Vec<(StoreId, StoreInfluence)> = Vec::new();
        let size_mib = i64::try_from(record.weight()).unwrap_or(i64::MAX);
        let rate = i64::try_from(record.rate()).unwrap_or(i64::MAX);
        let write_rate = i64::try_from(record.write_rate()).unwrap_or(i64::MAX);
        let has_store = |peers: &[Peer], store| peers.iter().any(|peer| peer.store() == store);

        // Stores that gain or lose a replica.
        for peer in &self.final_peers {
            if !has_store(&record.region.peers, peer.store()) {
                let effect = influence_entry(&mut effects, peer.store());
                effect.regions = 1;
                effect.size_mib = size_mib;
                effect.incoming_mib = size_mib;
                effect.write_rate = write_rate;
            }
        }
        for peer in &record.region.peers {
            if !has_store(&self.final_peers, peer.store()) {
                let effect = influence_entry(&mut effects, peer.store());
                effect.regions = -1;
                effect.size_mib = -size_mib;
                effect.write_rate = -write_rate;
            }
        }

        // Only the last remaining transfer decides which store ends up leading.
        let remaining_steps = &self.steps[self.steps_done..];
        let final_leader = remaining_steps.iter().rev().find_map(|step| match step {
            Step::TransferLeader(transferee) => Some(transferee.store()),
            _ => None,
        });
        if let (Some(final_leader), Some(leader)) = (final_leader, record.leader) {
            for (store, sign) in [(final_leader, 1), (leader.store(), -1)] {
                let effect = influence_entry(&mut effects, store);
                effect.leaders += sign;
                effect.rate += sign * rate;
            }
        }

        // Snapshots that have yet to be sent, each by the store that leads at that step.
        let mut sender = record.leader;
        for step in remaining_steps {
            match step {
                Step::TransferLeader(transferee) => sender = Some(*transferee),
                Step::AddLearner(learner) => {
                    influence_entry(&mut effects, learner.store()).incoming_replicas += 1;
                    if let Some(sender) = sender {
                        influence_entry(&mut effects, sender.store()).sending_snapshots += 1;
                    }
                }
                _ => {}
            }
        }
        effects
    }
}

/// Returns the entry of `store`, appending an empty one if there is none.
fn influence_entry(
    effects: &mut Vec<(StoreId, StoreInfluence)>,
    store: StoreId,
) -> &mut StoreInfluence {
    let position = effects.iter().position(|(id, _)| *id == store);
    let index = position.unwrap_or_else(|| {
        effects.push((store, StoreInfluence::default()));
        effects.len() - 1
    });
    let (_, effect) = &mut effects[index];
    effect
}

/// Formats as `balance-region of region 4: add learner peer 9 on store 3, promote peer 9 on store 3 (1 of 2 done)`.
impl fmt::Display for Operator {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps: Vec<String> = self.steps.iter().map(Step::to_string).collect();
        write!(
            formatter,
            "{} of {}: {} ({} of {} done)",
            self.name,
            self.region,
            steps.join(", "),
            self.steps_done,
            self.steps.len()
        )
    }
}

#[cfg(test)]
mod tests;
