//! Scheduler invariants: its region records, decisions, instructions and timestamps.
//!
//! They are checked on every report, tick and instruction. [`SchedulerInvariants::take_violation`] returns the first
//! violation. Guarantees that do not span restarts are reset when the scheduler loses power.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{Peer, PeerRole, Region, RegionEpoch};
use skerry_proto::pdpb::{ChangePeer, SplitId};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{PeerId, RegionId, StoreId, Ts};
use skerry_scheduler::cluster::{Cluster, Instruction};
use skerry_scheduler::schedule::operator::{OperatorKind, StepCommand};
use skerry_scheduler::state::region_tree::RegionRecord;

use super::{
    ADDED_ONCE, BALANCE_AFTER_REPORTS, EPOCH_KNOWN_GROWS, InvariantViolation, ONE_OPERATOR,
    TERM_KNOWN_GROWS, TIMESTAMPS_GROW, UNIQUE_IDS, VOTERS_STAY, VOTES_HAVE_DATA, ensure,
};

/// Voters that a region should have. It begins with one.
const EXPECTED_VOTERS: usize = 3;

/// How many finished operators are searched for one that overlaps a running one.
const RECENT_OPERATORS: usize = 100;

/// Percent of the regions that must have reported before stores are compared.
const REPORTED_PERCENT_MIN: usize = 80;

/// The scheduler's last record of a region.
#[derive(Clone, Copy)]
struct KnownRegion {
    epoch: RegionEpoch,
    term: u64,
    /// Capped at [`EXPECTED_VOTERS`].
    voters: usize,
}

#[derive(Default)]
pub struct SchedulerInvariants {
    /// Regions reported since the last restart.
    known: BTreeMap<RegionId, KnownRegion>,
    /// Whether most regions have reported since the last restart.
    most_have_reported: bool,
    /// The region or replica that each id was allocated for.
    id_owners: BTreeMap<u64, (RegionId, Option<StoreId>)>,
    /// The `conf_ver` at which each replica was to be added.
    added_at: BTreeMap<PeerId, u64>,
    /// Replicas that a leader has reported as caught up. They get any later entries from its log.
    caught_up: BTreeSet<PeerId>,
    /// Replicas that their stores have asked to be released from. They may go without a replacement.
    corrupted: BTreeSet<(RegionId, PeerId)>,
    /// When the last operator of each region that was checked against the zones was created.
    checked_operators: BTreeMap<RegionId, Duration>,
    /// The newest timestamp, across restarts.
    newest_ts: Ts,
    violation: Option<InvariantViolation>,
}

impl SchedulerInvariants {
    /// Takes the first violation, if any.
    pub fn take_violation(&mut self) -> Result<(), InvariantViolation> {
        self.violation.take().map_or(Ok(()), Err)
    }

    pub(crate) fn record_result(&mut self, outcome: Result<(), InvariantViolation>) {
        if self.violation.is_none() {
            self.violation = outcome.err();
        }
    }

    /// The scheduler has lost power.
    pub fn on_restart(&mut self) {
        self.known.clear();
        self.most_have_reported = false;
        self.caught_up.clear();
    }

    /// `store` has found its replica of `region` corrupted.
    pub fn corrupted(&mut self, region: &Region, store: StoreId) {
        let replica = region.peer_on_store(store).map(|peer| (region.region_id(), peer.peer_id()));
        self.corrupted.extend(replica);
    }

    /// A leader has reported `region`, whether or not that was accepted.
    pub fn check_region_heartbeat(&mut self, cluster: &Cluster, region: &Region) {
        // Not only at ticks: a merge may lower the share again before the next.
        if !self.most_have_reported {
            self.count_reports(cluster);
        }
        let Ok(Some(record)) = cluster.region_by_id(region.region_id()) else { return };
        let follows = record.region.peers.iter().filter(|peer| record.is_peer_healthy(peer));
        self.caught_up.extend(follows.map(Peer::peer_id));
        let epoch = record.region.epoch();
        let (before_leaving, after_leaving) = voter_counts(&record.region);
        let voters = before_leaving.min(after_leaving).min(EXPECTED_VOTERS);
        let now = KnownRegion { epoch, term: record.term, voters };
        let Some(known) = self.known.insert(record.id(), now) else { return };
        let what = || format!("{} after {}", record.region, known.epoch);
        self.record_result(ensure(!epoch.is_stale(&known.epoch), EPOCH_KNOWN_GROWS, what));
        // A region that was evicted and comes back with another epoch may be reported by its previous leader.
        let is_older = epoch == known.epoch && record.term < known.term;
        let what = || format!("{} at term {} after {}", record.region, record.term, known.term);
        self.record_result(ensure(!is_older, TERM_KNOWN_GROWS, what));
        let what = || format!("{} had {}", record.region, known.voters);
        let given_up = self.corrupted.iter().filter(|(region, _)| *region == record.id()).count();
        self.record_result(ensure(voters + given_up >= known.voters, VOTERS_STAY, what));
    }

    /// Returns how many regions have reported, and how many there are.
    fn count_reports(&mut self, cluster: &Cluster) -> (usize, usize) {
        let regions = cluster.scan(KeyBounds::ALL, usize::MAX).expect("it is bootstrapped");
        let spoken = regions.iter().filter(|record| record.leader.is_some()).count();
        self.most_have_reported |= spoken * 100 >= regions.len() * REPORTED_PERCENT_MIN;
        (spoken, regions.len())
    }

    /// Checks the running operators after a tick.
    pub fn check_operators(&mut self, cluster: &Cluster) {
        self.check_new_operators(cluster);
        let (spoken, all) = self.count_reports(cluster);
        let Ok(running) = cluster.operators() else { return };
        for operator in running {
            let mut ended =
                cluster.finished_operators().expect("it is bootstrapped").take(RECENT_OPERATORS);
            let since = operator.created_at.monotonic;
            let other = ended.find(|it| {
                it.operator.region == operator.region && it.finished_at.monotonic > since
            });
            self.record_result(ensure(other.is_none(), ONE_OPERATOR, || {
                format!("{operator} and {}", other.expect("it was found").operator)
            }));
            let compares = matches!(
                operator.kind,
                OperatorKind::Region | OperatorKind::Leader | OperatorKind::HotRegion
            );
            let what = || format!("{operator}, when {spoken} of {all} have");
            self.record_result(ensure(
                !compares || self.most_have_reported,
                BALANCE_AFTER_REPORTS,
                what,
            ));
        }
    }

    /// Checks the operators that have started since the last call, which must follow each decision that starts any.
    pub fn check_new_operators(&mut self, cluster: &Cluster) {
        for operator in cluster.operators().expect("it is bootstrapped") {
            let created = operator.created_at.monotonic;
            let is_new = self.checked_operators.insert(operator.region, created) != Some(created);
            if is_new
                && operator.steps_done == 0
                && let Ok(Some(record)) = cluster.region_by_id(operator.region)
            {
                self.record_result(super::zones::check(cluster, &record, operator));
            }
        }
    }

    /// Checks an instruction to the leader of the region last known as `record`.
    pub fn check_instruction(&mut self, record: &RegionRecord, instruction: &Instruction) {
        let changes: &[ChangePeer] = match &instruction.command {
            StepCommand::ChangePeer(change) => std::slice::from_ref(change),
            StepCommand::ChangePeerV2(changes) => changes,
            StepCommand::TransferLeader(_) | StepCommand::Split { .. } | StepCommand::Merge(_) => {
                &[]
            }
        };
        let before = voter_counts(&record.region).1;
        let mut voters = before;
        for change in changes {
            let Some(peer) = change.peer else { continue };
            self.check_unique_id(peer.id, record.id(), Some(peer.store()));
            let known = record.region.peer_by_id(peer.peer_id());
            if known.is_none() {
                let conf_ver = instruction.epoch.conf_ver;
                let first = *self.added_at.entry(peer.peer_id()).or_insert(conf_ver);
                let what = || format!("{peer} at conf_ver {first}, and to {}", record.region);
                self.record_result(ensure(first == conf_ver, ADDED_ONCE, what));
            }
            let votes = known.is_some_and(|known| !known.is_learner());
            match change.change_type() {
                ConfChangeType::AddNode => {
                    voters += 1;
                    let has_data = self.caught_up.contains(&peer.peer_id());
                    let what = || format!("{peer} of {}", record.region);
                    self.record_result(ensure(has_data && !votes, VOTES_HAVE_DATA, what));
                }
                ConfChangeType::AddLearnerNode | ConfChangeType::RemoveNode => {
                    let is_corrupted = self.corrupted.contains(&(record.id(), peer.peer_id()));
                    voters -= usize::from(votes && !is_corrupted);
                }
            }
        }
        let what = || format!("{instruction:?} of {}", record.region);
        self.record_result(ensure(voters >= before.min(EXPECTED_VOTERS), VOTERS_STAY, what));
    }

    /// Checks the ids allocated for a split of `region`.
    pub fn check_split_ids(&mut self, region: &Region, parts: &[SplitId]) {
        for part in parts {
            let id = RegionId::new(part.new_region_id);
            self.check_unique_id(part.new_region_id, id, None);
            for (peer, beside) in part.new_peer_ids.iter().zip(&region.peers) {
                self.check_unique_id(*peer, id, Some(beside.store()));
            }
        }
    }

    fn check_unique_id(&mut self, id: u64, region: RegionId, store: Option<StoreId>) {
        let known = *self.id_owners.entry(id).or_insert((region, store));
        let what = || format!("{id} for {region} {store:?} and {known:?}");
        self.record_result(ensure(known == (region, store), UNIQUE_IDS, what));
    }

    /// Checks an allocation of `count` timestamps that ends at `last`.
    pub fn check_timestamps(&mut self, last: Ts, count: u32) {
        let first = last.get() + 1 - u64::from(count);
        let what = || format!("{first} after {}", self.newest_ts.get());
        let outcome = ensure(first > self.newest_ts.get(), TIMESTAMPS_GROW, what);
        self.record_result(outcome);
        self.newest_ts = self.newest_ts.max(last);
    }
}

/// Returns the number of voters before and after leaving a joint configuration. Outside one, both are equal.
fn voter_counts(region: &Region) -> (usize, usize) {
    let count = |gone: PeerRole| {
        let votes = |peer: &&Peer| !peer.is_learner() && peer.role() != gone;
        region.peers.iter().filter(votes).count()
    };
    (count(PeerRole::IncomingVoter), count(PeerRole::DemotingVoter))
}
