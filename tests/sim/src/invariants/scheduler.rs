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

/// The number of voters that a region should have. The first region starts with only one.
const EXPECTED_VOTERS: usize = 3;

/// How many finished operators are searched for one that overlaps a running one.
const RECENT_OPERATORS: usize = 100;

/// The percentage of regions that must have reported before the scheduler balances stores.
const REPORTED_PERCENT_MIN: usize = 80;

/// The scheduler's last record of a region.
#[derive(Clone, Copy)]
struct KnownRegion {
    epoch: RegionEpoch,
    term: u64,
    /// The number of voters, capped at [`EXPECTED_VOTERS`].
    voters: usize,
}

/// The scheduler's past records and decisions, against which each new one is checked.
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
    /// Replicas that their stores have found corrupted. They may be removed without a replacement.
    corrupted: BTreeSet<(RegionId, PeerId)>,
    /// For each region, the creation time of the last operator that was checked against the zones.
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

    /// Records the result of a check. Only the first violation is kept.
    pub(crate) fn record_result(&mut self, outcome: Result<(), InvariantViolation>) {
        if self.violation.is_none() {
            self.violation = outcome.err();
        }
    }

    /// Forgets the state that the scheduler may lose in a restart.
    pub fn on_restart(&mut self) {
        self.known.clear();
        self.most_have_reported = false;
        self.caught_up.clear();
    }

    /// Records that `store` has found its replica of `region` corrupted.
    pub fn corrupted(&mut self, region: &Region, store: StoreId) {
        if let Some(peer) = region.peer_on_store(store) {
            self.corrupted.insert((region.region_id(), peer.peer_id()));
        }
    }

    /// Checks the scheduler's record of `region` after a heartbeat, whether or not the heartbeat was accepted.
    pub fn check_region_heartbeat(&mut self, cluster: &Cluster, region: &Region) {
        // Counting only at ticks could miss the threshold: a merge may lower the share again before the next tick.
        if !self.most_have_reported {
            self.count_reports(cluster);
        }

        let Ok(Some(record)) = cluster.placement.region_by_id(region.region_id()) else { return };
        let healthy_peers = record.region.peers.iter().filter(|peer| record.is_peer_healthy(peer));
        self.caught_up.extend(healthy_peers.map(Peer::peer_id));

        let epoch = record.region.epoch();
        let (before_leaving, after_leaving) = voter_counts(&record.region);
        let voters = before_leaving.min(after_leaving).min(EXPECTED_VOTERS);
        let current = KnownRegion { epoch, term: record.term, voters };
        let Some(previous) = self.known.insert(record.id(), current) else { return };

        let evidence = || format!("{} after {}", record.region, previous.epoch);
        self.record_result(ensure(!epoch.is_stale(&previous.epoch), EPOCH_KNOWN_GROWS, evidence));

        // A region that was evicted and comes back with another epoch may be reported by its previous leader.
        let is_older = epoch == previous.epoch && record.term < previous.term;
        let evidence =
            || format!("{} at term {} after {}", record.region, record.term, previous.term);
        self.record_result(ensure(!is_older, TERM_KNOWN_GROWS, evidence));

        let evidence = || format!("{} had {} voters before", record.region, previous.voters);
        let corrupted_count =
            self.corrupted.iter().filter(|(region, _)| *region == record.id()).count();
        self.record_result(ensure(
            voters + corrupted_count >= previous.voters,
            VOTERS_STAY,
            evidence,
        ));
    }

    /// Updates `most_have_reported`. Returns how many regions have reported, and how many there are.
    fn count_reports(&mut self, cluster: &Cluster) -> (usize, usize) {
        let regions = cluster
            .placement
            .scan(KeyBounds::ALL, usize::MAX)
            .expect("the cluster is bootstrapped");
        let reported = regions.iter().filter(|record| record.leader.is_some()).count();
        self.most_have_reported |= reported * 100 >= regions.len() * REPORTED_PERCENT_MIN;
        (reported, regions.len())
    }

    /// Checks the running operators after a tick.
    pub fn check_operators(&mut self, cluster: &Cluster) {
        self.check_new_operators(cluster);

        let (reported, total) = self.count_reports(cluster);
        let Ok(running) = cluster.placement.operators() else { return };
        for operator in running {
            let mut recent = cluster
                .placement
                .finished_operators()
                .expect("the cluster is bootstrapped")
                .take(RECENT_OPERATORS);
            let since = operator.created_at.monotonic;
            let overlapping = recent.find(|finished| {
                finished.operator.region == operator.region
                    && finished.finished_at.monotonic > since
            });
            self.record_result(ensure(overlapping.is_none(), ONE_OPERATOR, || {
                format!("{operator} and {}", overlapping.expect("the check failed").operator)
            }));

            let is_balancing = matches!(
                operator.kind,
                OperatorKind::Region | OperatorKind::Leader | OperatorKind::HotRegion
            );
            let is_allowed = !is_balancing || self.most_have_reported;
            let evidence =
                || format!("{operator}, when {reported} of {total} regions have reported");
            self.record_result(ensure(is_allowed, BALANCE_AFTER_REPORTS, evidence));
        }
    }

    /// Checks the operators that have started since the last call, which must follow each decision that starts any.
    pub fn check_new_operators(&mut self, cluster: &Cluster) {
        for operator in cluster.placement.operators().expect("the cluster is bootstrapped") {
            let created = operator.created_at.monotonic;
            let is_new = self.checked_operators.insert(operator.region, created) != Some(created);
            if is_new
                && operator.steps_done == 0
                && let Ok(Some(record)) = cluster.placement.region_by_id(operator.region)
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

        let (_, voters_before) = voter_counts(&record.region);
        let mut voters = voters_before;
        for change in changes {
            let Some(peer) = change.peer else { continue };
            self.check_unique_id(peer.id, record.id(), Some(peer.store()));

            let existing = record.region.peer_by_id(peer.peer_id());
            if existing.is_none() {
                let conf_ver = instruction.epoch.conf_ver;
                let first = *self.added_at.entry(peer.peer_id()).or_insert(conf_ver);
                let evidence = || format!("{peer} at conf_ver {first}, and to {}", record.region);
                self.record_result(ensure(first == conf_ver, ADDED_ONCE, evidence));
            }

            let is_voter = existing.is_some_and(|existing| !existing.is_learner());
            match change.change_type() {
                ConfChangeType::AddNode => {
                    voters += 1;
                    let has_data = self.caught_up.contains(&peer.peer_id());
                    let evidence = || format!("{peer} of {}", record.region);
                    self.record_result(ensure(has_data && !is_voter, VOTES_HAVE_DATA, evidence));
                }
                ConfChangeType::AddLearnerNode | ConfChangeType::RemoveNode => {
                    let is_corrupted = self.corrupted.contains(&(record.id(), peer.peer_id()));
                    voters -= usize::from(is_voter && !is_corrupted);
                }
            }
        }

        let evidence = || format!("{instruction:?} of {}", record.region);
        self.record_result(ensure(
            voters >= voters_before.min(EXPECTED_VOTERS),
            VOTERS_STAY,
            evidence,
        ));
    }

    /// Checks the ids allocated for a split of `region`.
    pub fn check_split_ids(&mut self, region: &Region, parts: &[SplitId]) {
        for part in parts {
            let id = RegionId::new(part.new_region_id);
            self.check_unique_id(part.new_region_id, id, None);
            for (peer_id, parent_peer) in part.new_peer_ids.iter().zip(&region.peers) {
                self.check_unique_id(*peer_id, id, Some(parent_peer.store()));
            }
        }
    }

    /// Checks that `id` has only ever named this region or, if `store` is given, its replica on that store.
    fn check_unique_id(&mut self, id: u64, region: RegionId, store: Option<StoreId>) {
        let owner = *self.id_owners.entry(id).or_insert((region, store));
        let evidence = || format!("{id} for {region} {store:?} and {owner:?}");
        self.record_result(ensure(owner == (region, store), UNIQUE_IDS, evidence));
    }

    /// Checks an allocation of `count` timestamps that ends at `last`.
    pub fn check_timestamps(&mut self, last: Ts, count: u32) {
        let first = last.get() + 1 - u64::from(count);
        let evidence = || format!("{} was issued after {}", Ts::from(first), self.newest_ts);
        let outcome = ensure(first > self.newest_ts.get(), TIMESTAMPS_GROW, evidence);
        self.record_result(outcome);
        self.newest_ts = self.newest_ts.max(last);
    }
}

/// Returns the number of voters before and after leaving a joint configuration. Outside one, both are equal.
fn voter_counts(region: &Region) -> (usize, usize) {
    let count = |excluded_role: PeerRole| {
        let is_voter = |peer: &&Peer| !peer.is_learner() && peer.role() != excluded_role;
        region.peers.iter().filter(is_voter).count()
    };
    (count(PeerRole::IncomingVoter), count(PeerRole::DemotingVoter))
}
