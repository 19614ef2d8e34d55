//! Scheduler invariants: its region records, decisions, instructions and timestamps.
//!
//! They are checked on every report, tick and instruction. [`SchedulerInvariants::verdict`] returns the first
//! violation. Guarantees that do not span restarts are reset when the scheduler loses power.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{Peer, PeerRole, Region, RegionEpoch};
use skerry_proto::pdpb::{ChangePeer, SplitId};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{PeerId, RegionId, StoreId, Ts};
use skerry_scheduler::cluster::{Cluster, Instruction};
use skerry_scheduler::schedule::operator::{Kind, Order};
use skerry_scheduler::state::region_tree::RegionRecord;

use super::{
    ADDED_ONCE, BALANCE_KNOWS, Broken, EPOCH_KNOWN_GROWS, ID_ONCE, ONE_OPERATOR, STAMPS_GROW,
    TERM_KNOWN_GROWS, VOTERS_STAY, VOTES_HAVE_DATA, hold,
};

/// Voters that a region should have. It begins with one.
const WANTED: usize = 3;

/// How many finished operators are searched for one that overlaps a running one.
const RECENT: usize = 100;

/// Percent of the regions that must have reported before stores are compared.
const MOST: usize = 80;

/// The scheduler's last record of a region.
#[derive(Clone, Copy)]
struct Known {
    epoch: RegionEpoch,
    term: u64,
    /// Capped at [`WANTED`].
    voters: usize,
}

#[derive(Default)]
pub struct SchedulerInvariants {
    /// Regions reported since the last restart.
    known: BTreeMap<RegionId, Known>,
    /// Whether most regions have reported since the last restart.
    most_have_reported: bool,
    /// The region or replica that each id was allocated for.
    named: BTreeMap<u64, (RegionId, Option<StoreId>)>,
    /// The `conf_ver` at which each replica was to be added.
    added_at: BTreeMap<PeerId, u64>,
    /// Replicas that a leader has reported as caught up. They get any later entries from its log.
    caught_up: BTreeSet<PeerId>,
    /// Replicas that their stores have asked to be released from. They may go without a replacement.
    corrupted: BTreeSet<(RegionId, PeerId)>,
    /// When the last operator of each region that was checked against the zones was created.
    checked_operators: BTreeMap<RegionId, Duration>,
    /// The newest timestamp, across restarts.
    newest: Ts,
    broken: Option<Broken>,
}

impl SchedulerInvariants {
    /// Takes the first violation, if any.
    pub fn verdict(&mut self) -> Result<(), Broken> {
        self.broken.take().map_or(Ok(()), Err)
    }

    pub(crate) fn keep(&mut self, outcome: Result<(), Broken>) {
        if self.broken.is_none() {
            self.broken = outcome.err();
        }
    }

    /// The scheduler has lost power.
    pub fn restarted(&mut self) {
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
    pub fn heard(&mut self, cluster: &Cluster, region: &Region) {
        // Not only at ticks: a merge may lower the share again before the next.
        if !self.most_have_reported {
            self.count_reports(cluster);
        }
        let Ok(Some(record)) = cluster.region_by_id(region.region_id()) else { return };
        let follows = record.region.peers.iter().filter(|peer| record.is_well(peer));
        self.caught_up.extend(follows.map(Peer::peer_id));
        let epoch = record.region.epoch();
        let (before_leaving, after_leaving) = voters_of(&record.region);
        let voters = before_leaving.min(after_leaving).min(WANTED);
        let now = Known { epoch, term: record.term, voters };
        let Some(known) = self.known.insert(record.id(), now) else { return };
        let what = || format!("{} after {}", record.region, known.epoch);
        self.keep(hold(!epoch.is_stale(&known.epoch), EPOCH_KNOWN_GROWS, what));
        // A region that was evicted and comes back with another epoch may be reported by its previous leader.
        let is_older = epoch == known.epoch && record.term < known.term;
        let what = || format!("{} at term {} after {}", record.region, record.term, known.term);
        self.keep(hold(!is_older, TERM_KNOWN_GROWS, what));
        let what = || format!("{} had {}", record.region, known.voters);
        let given_up = self.corrupted.iter().filter(|(region, _)| *region == record.id()).count();
        self.keep(hold(voters + given_up >= known.voters, VOTERS_STAY, what));
    }

    /// Returns how many regions have reported, and how many there are.
    fn count_reports(&mut self, cluster: &Cluster) -> (usize, usize) {
        let regions = cluster.scan(KeyBounds::ALL, usize::MAX).expect("it is bootstrapped");
        let spoken = regions.iter().filter(|record| record.leader.is_some()).count();
        self.most_have_reported |= spoken * 100 >= regions.len() * MOST;
        (spoken, regions.len())
    }

    /// Checks the running operators after a tick.
    pub fn looks_at(&mut self, cluster: &Cluster) {
        self.check_new_operators(cluster);
        let (spoken, all) = self.count_reports(cluster);
        let Ok(running) = cluster.operators() else { return };
        for operator in running {
            let mut ended = cluster.ended_operators().expect("it is bootstrapped").take(RECENT);
            let since = operator.created.monotonic;
            let other =
                ended.find(|it| it.operator.region == operator.region && it.at.monotonic > since);
            self.keep(hold(other.is_none(), ONE_OPERATOR, || {
                format!("{operator} and {}", other.expect("it was found").operator)
            }));
            let compares = matches!(operator.kind, Kind::Region | Kind::Leader | Kind::HotRegion);
            let what = || format!("{operator}, when {spoken} of {all} have");
            self.keep(hold(!compares || self.most_have_reported, BALANCE_KNOWS, what));
        }
    }

    /// Checks the operators that have started since the last call, which must follow each decision that starts any.
    pub fn check_new_operators(&mut self, cluster: &Cluster) {
        for operator in cluster.operators().expect("it is bootstrapped") {
            let created = operator.created.monotonic;
            let is_new = self.checked_operators.insert(operator.region, created) != Some(created);
            if is_new
                && operator.done == 0
                && let Ok(Some(record)) = cluster.region_by_id(operator.region)
            {
                self.keep(super::zones::check(cluster, &record, operator));
            }
        }
    }

    /// Checks an instruction to the leader of the region last known as `record`.
    pub fn told(&mut self, record: &RegionRecord, instruction: &Instruction) {
        let changes: &[ChangePeer] = match &instruction.order {
            Order::Change(change) => std::slice::from_ref(change),
            Order::ChangeJointly(changes) => changes,
            Order::Transfer(_) | Order::Split { .. } | Order::Merge(_) => &[],
        };
        let before = voters_of(&record.region).1;
        let mut voters = before;
        for change in changes {
            let Some(peer) = change.peer else { continue };
            self.name(peer.id, record.id(), Some(peer.store()));
            let known = record.region.peer_by_id(peer.peer_id());
            if known.is_none() {
                let conf_ver = instruction.epoch.conf_ver;
                let first = *self.added_at.entry(peer.peer_id()).or_insert(conf_ver);
                let what = || format!("{peer} at conf_ver {first}, and to {}", record.region);
                self.keep(hold(first == conf_ver, ADDED_ONCE, what));
            }
            let votes = known.is_some_and(|known| !known.is_learner());
            match change.change_type() {
                ConfChangeType::AddNode => {
                    voters += 1;
                    let has_data = self.caught_up.contains(&peer.peer_id());
                    let what = || format!("{peer} of {}", record.region);
                    self.keep(hold(has_data && !votes, VOTES_HAVE_DATA, what));
                }
                ConfChangeType::AddLearnerNode | ConfChangeType::RemoveNode => {
                    let is_corrupted = self.corrupted.contains(&(record.id(), peer.peer_id()));
                    voters -= usize::from(votes && !is_corrupted);
                }
            }
        }
        let what = || format!("{instruction:?} of {}", record.region);
        self.keep(hold(voters >= before.min(WANTED), VOTERS_STAY, what));
    }

    /// Checks the ids allocated for a split of `region`.
    pub fn split(&mut self, region: &Region, parts: &[SplitId]) {
        for part in parts {
            let id = RegionId::new(part.new_region_id);
            self.name(part.new_region_id, id, None);
            for (peer, beside) in part.new_peer_ids.iter().zip(&region.peers) {
                self.name(*peer, id, Some(beside.store()));
            }
        }
    }

    fn name(&mut self, id: u64, region: RegionId, store: Option<StoreId>) {
        let known = *self.named.entry(id).or_insert((region, store));
        let what = || format!("{id} for {region} {store:?} and {known:?}");
        self.keep(hold(known == (region, store), ID_ONCE, what));
    }

    /// Checks an allocation of `count` timestamps that ends at `last`.
    pub fn stamped(&mut self, last: Ts, count: u32) {
        let first = last.get() + 1 - u64::from(count);
        let what = || format!("{first} after {}", self.newest.get());
        let outcome = hold(first > self.newest.get(), STAMPS_GROW, what);
        self.keep(outcome);
        self.newest = self.newest.max(last);
    }
}

/// Returns the number of voters before and after leaving a joint configuration. Outside one, both are equal.
fn voters_of(region: &Region) -> (usize, usize) {
    let count = |gone: PeerRole| {
        let votes = |peer: &&Peer| !peer.is_learner() && peer.role() != gone;
        region.peers.iter().filter(votes).count()
    };
    (count(PeerRole::IncomingVoter), count(PeerRole::DemotingVoter))
}
