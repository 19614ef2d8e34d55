//! Plans the recovery of regions that have lost their majority for good. A pure function of the inventories of all
//! stores that are left; `skerry ctl recover` and the simulator call it again and again, until the plan is empty.
//!
//! 1. A region *lives* if most voters of its newest known configuration are left. Raft takes care of those.
//! 2. Every other key goes to the best replica that has it: that of the highest version, then with the newest log. An
//!    older replica provides only the keys that no better one has.
//! 3. That replica is replaced by a new region on its store alone (`raftstore/src/peer/replace.rs`), at a version far
//!    above all others. The remaining replicas are destroyed, and the scheduler adds new ones.
//! 4. Keys that no replica has get an empty region, if the operator asks for that.
//! 5. Last, the tombstones are marked, so that they end any replica on a lost store that comes back.
//!
//! **Invariant.** No replica is destroyed while a better use for its data is pending, so the recovery can be
//! interrupted anywhere. Checked by `recovery_seeds_hold`.
//!
//! The caller must act only on a plan that two surveys in a row have produced: stores are not listed at the same
//! moment, and raft may still be finishing what it can.
//!
//! What it does not do: it cannot know which writes the lost stores alone had. A transaction whose keys were in several
//! regions may be left half committed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::metapb::{Peer, PeerRole, Region, RegionEpoch, Store};
use skerry_proto::region::{KeyBounds, compare_ends};
use skerry_proto::repairpb::replica::State;
use skerry_proto::repairpb::{Inventory, Order, Replacement, Replica, order};
use skerry_proto::types::{RegionId, StoreId};
use skerry_raftstore::engine::KeyRange;

use crate::planted::planted;

/// How far new regions are above the highest known version. The lost stores may have split further.
const VERSION_MARGIN: u64 = 100_000;

/// A store whose last heartbeat is this far behind the newest of any store may be lost, in nanoseconds.
const HEARTBEAT_LAG_NS_MAX: i64 = 20_000_000_000;

/// Whether most voters of `region` are on stores that still report. If not, an outdated replica of its keys may be the
/// best one that is left, and must not be destroyed because the scheduler knows this newer region.
pub fn has_live_majority(region: &Region, stores: &[Store]) -> bool {
    let newest = stores.iter().map(|store| store.last_heartbeat).max().unwrap_or(0);
    let reports =
        |store: &&Store| newest.saturating_sub(store.last_heartbeat) < HEARTBEAT_LAG_NS_MAX;
    let is_live =
        |peer: &&Peer| stores.iter().filter(reports).any(|store| store.id == peer.store_id);
    let voters = region.peers.iter().filter(|peer| !peer.is_learner());
    2 * voters.clone().filter(is_live).count() > voters.count()
}

/// What is left to do.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RecoveryPlan {
    /// The replicas of regions that have lost their majority, the best first.
    pub survivors: Vec<Survivor>,
    /// Keys that no replica has, each with a store that has space for them.
    pub holes: Vec<(KeyRange, StoreId)>,
    /// Tombstones of those regions that are not marked yet.
    unmarked_tombstones: Vec<(StoreId, RegionId)>,
    /// Regions that must come to rest before anything is done.
    pub unstable_regions: BTreeSet<RegionId>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Survivor {
    pub store: StoreId,
    pub replica: Replica,
    /// The keys for which it is the best replica.
    pub provided_ranges: Vec<KeyRange>,
}

/// A replica or tombstone on a store that is left.
#[derive(Clone, Copy)]
struct StoreReplica<'a> {
    store: StoreId,
    replica: &'a Replica,
    region: &'a Region,
}

impl StoreReplica<'_> {
    fn is_tombstone(&self) -> bool {
        matches!(self.replica.state(), State::Tombstone | State::Gone)
    }

    fn peer_id(&self) -> u64 {
        self.replica.peer.map_or(0, |peer| peer.id)
    }
}

/// The inventories, by region.
pub struct RecoveryPlanner<'a> {
    stores: BTreeSet<StoreId>,
    regions: BTreeMap<RegionId, Vec<StoreReplica<'a>>>,
}

impl<'a> RecoveryPlanner<'a> {
    pub fn new(inventories: &'a [Inventory]) -> RecoveryPlanner<'a> {
        let mut survey = RecoveryPlanner { stores: BTreeSet::new(), regions: BTreeMap::new() };
        for inventory in inventories {
            let store = StoreId::new(inventory.store_id);
            survey.stores.insert(store);
            for replica in &inventory.replicas {
                let Some(region) = &replica.region else { continue };
                survey.regions.entry(region.region_id()).or_default().push(StoreReplica {
                    store,
                    replica,
                    region,
                });
            }
        }
        survey
    }

    /// Steps 1 and 2.
    pub fn plan(&self) -> RecoveryPlan {
        let mut plan = RecoveryPlan::default();
        let mut free = UnclaimedRanges::all();
        let mut dead: Vec<StoreReplica<'_>> = Vec::new();
        // Living regions claim their keys first, so that no stale replica is rebuilt over them.
        for found in self.regions.values() {
            match newest_region(found) {
                Some(region) if self.has_quorum(region) => drop(free.take(region.bounds())),
                Some(_) => dead.extend(found),
                // Only its id is known, so it may be the child of a split that is still to be applied.
                None => {}
            }
        }
        let (tombstones, mut replicas): (Vec<_>, Vec<_>) =
            dead.into_iter().partition(StoreReplica::is_tombstone);
        let unmarked = tombstones.iter().filter(|it| it.replica.state() == State::Tombstone);
        plan.unmarked_tombstones = unmarked.map(|it| (it.store, it.region.region_id())).collect();
        // The best first, because each takes the keys that are left. Within a version, logs compare as in an election.
        replicas.sort_by_key(|it| {
            Reverse((it.region.epoch().version, it.replica.last_term, it.replica.last_index))
        });
        planted!(OldestReplicaChosen, replicas.reverse());
        for found in replicas {
            let StoreReplica { store, replica, region } = found;
            // Such a replica may still change, so its place in the order is not final.
            if replica.leads
                || replica.state() == State::Installing
                || self.has_pending_merge(found)
            {
                plan.unstable_regions.insert(region.region_id());
            }
            let provided_ranges =
                if replica.state() == State::Empty { vec![] } else { free.take(region.bounds()) };
            plan.survivors.push(Survivor { store, replica: replica.clone(), provided_ranges });
        }
        plan.holes = free.0.into_iter().filter_map(|hole| self.store_for(hole)).collect();
        plan
    }

    /// The regions that live, and have no leader yet.
    pub fn leaderless(&self) -> Vec<RegionId> {
        let is_leaderless = |found: &[StoreReplica<'_>]| {
            newest_region(found).is_some_and(|it| self.has_quorum(it))
                && !found.iter().any(|it| it.replica.leads)
        };
        self.regions.iter().filter(|(_, found)| is_leaderless(found)).map(|(id, _)| *id).collect()
    }

    /// The version for new regions. `known` is the highest one that the scheduler has heard of.
    pub fn next_version(&self, known: u64) -> u64 {
        let versions = self.regions.values().flatten().map(|it| it.region.epoch().version);
        versions.fold(known, u64::max).saturating_add(VERSION_MARGIN)
    }

    /// Whether a majority is left. A voter that has not been created yet counts, because any candidate creates it.
    fn has_quorum(&self, region: &Region) -> bool {
        let found = &self.regions[&region.region_id()];
        let is_left = |peer: &&Peer| {
            // A higher peer id on the store, or a tombstone, shows that this voter was destroyed.
            let ends_it = |it: &StoreReplica<'_>| {
                it.peer_id() > peer.id || it.is_tombstone() && it.peer_id() == peer.id
            };
            self.stores.contains(&peer.store())
                && !found.iter().any(|it| it.store == peer.store() && ends_it(it))
        };
        let has_majority = |side: PeerRole| {
            let voters =
                region.peers.iter().filter(|peer| [PeerRole::Voter, side].contains(&peer.role()));
            2 * voters.clone().filter(is_left).count() > voters.count()
        };
        let has_data = |it: &StoreReplica<'_>| {
            let votes =
                region.peers.iter().any(|peer| peer.id == it.peer_id() && !peer.is_learner());
            votes && matches!(it.replica.state(), State::Whole | State::Installing)
        };
        // A joint configuration needs both majorities. Empty replicas can vote, but one with data must lead.
        has_majority(PeerRole::IncomingVoter)
            && has_majority(PeerRole::DemotingVoter)
            && found.iter().any(has_data)
    }

    /// Whether this is a frozen replica that the target on its store may still absorb.
    fn has_pending_merge(&self, source: StoreReplica<'_>) -> bool {
        let Some(target) = source.replica.merge.as_ref().and_then(|step| step.target()) else {
            return false;
        };
        let Some(found) = self.regions.get(&target.region_id()) else { return false };
        let may_absorb = |it: &StoreReplica<'_>| {
            it.store == source.store && !it.is_tombstone() && it.region.epoch() == target.epoch()
        };
        found.iter().any(may_absorb) && newest_region(found).is_some_and(|it| self.has_quorum(it))
    }

    /// Pairs a hole with the store that has the fewest stale replicas in its way.
    fn store_for(&self, hole: KeyRange) -> Option<(KeyRange, StoreId)> {
        let bounds = KeyBounds::new(&hole.start, &hole.end);
        let all = self.regions.values().flatten();
        let blocking = all.filter(|it| {
            it.replica.state() == State::Whole && it.region.bounds().overlaps(&bounds)
        });
        let store = self
            .stores
            .iter()
            .min_by_key(|id| blocking.clone().filter(|it| it.store == **id).count())?;
        Some((hole.clone(), *store))
    }
}

/// The newest known form of a region. Of equal epochs a replica's counts, since a tombstone may list one peer more.
fn newest_region<'a>(found: &[StoreReplica<'a>]) -> Option<&'a Region> {
    let known = found
        .iter()
        .filter(|it| it.replica.state() != State::Empty && it.region.epoch().version > 0);
    let age = |it: &&StoreReplica<'_>| {
        (it.region.epoch().version, it.region.epoch().conf_ver, !it.is_tombstone())
    };
    known.max_by_key(age).map(|it| it.region)
}

impl RecoveryPlan {
    /// Whether nothing is left to do, apart from the holes unless they are to be filled.
    pub fn is_done(&self, fills_holes: bool) -> bool {
        self.survivors.is_empty()
            && self.unmarked_tombstones.is_empty()
            && (self.holes.is_empty() || !fills_holes)
    }

    /// How many ids [`RecoveryPlan::orders`] takes at most.
    pub fn ids_needed(&self) -> usize {
        2 * (self.survivors.iter().map(|it| it.provided_ranges.len()).sum::<usize>()
            + self.holes.len())
    }

    /// Returns the orders of the first stage that has any. The next survey shows whether they were carried out.
    pub fn orders(
        &self,
        fills_holes: bool,
        version: u64,
        mut ids: impl Iterator<Item = u64>,
    ) -> Vec<(StoreId, Order)> {
        let mut region = |range: &KeyRange, store: StoreId| {
            let mut id = || ids.next().expect("the caller has taken enough ids");
            Region {
                id: id(),
                start_key: range.start.clone(),
                end_key: range.end.clone(),
                region_epoch: Some(RegionEpoch { conf_ver: 1, version }),
                peers: vec![Peer { id: id(), store_id: store.get(), ..Peer::default() }],
            }
        };
        // A frozen replica goes after its target, which could otherwise still try to absorb it.
        let stage = |it: &Survivor| {
            (it.replica.merge.iter().any(|it| it.target().is_some()), it.provided_ranges.is_empty())
        };
        // One stage at a time, so that replicas that provide nothing outlast those that are rebuilt before them.
        let kinds: Vec<(StoreId, order::Kind)> = match self.survivors.iter().map(stage).min() {
            _ if !self.unstable_regions.is_empty() => Vec::new(),
            Some(first) => {
                let replace = |it: &Survivor| {
                    let successors =
                        it.provided_ranges.iter().map(|range| region(range, it.store)).collect();
                    (
                        it.store,
                        order::Kind::Replace(Replacement {
                            replica: Some(it.replica.clone()),
                            successors,
                        }),
                    )
                };
                self.survivors.iter().filter(|it| stage(it) == first).map(replace).collect()
            }
            None if fills_holes && !self.holes.is_empty() => self
                .holes
                .iter()
                .map(|(hole, store)| (*store, order::Kind::Create(region(hole, *store))))
                .collect(),
            None => self
                .unmarked_tombstones
                .iter()
                .map(|(store, id)| (*store, order::Kind::Bury(id.get())))
                .collect(),
        };
        kinds.into_iter().map(|(store, kind)| (store, Order { kind: Some(kind) })).collect()
    }
}

/// The keys that no region has been found for yet, in order.
struct UnclaimedRanges(Vec<KeyRange>);

impl UnclaimedRanges {
    fn all() -> UnclaimedRanges {
        UnclaimedRanges(vec![KeyRange::default()])
    }

    /// Removes and returns the parts that lie within `bounds`.
    fn take(&mut self, bounds: KeyBounds<'_>) -> Vec<KeyRange> {
        // The bounds come from a store's disk, unchecked.
        if bounds.is_empty() {
            return Vec::new();
        }
        let first = self.0.partition_point(|free| !free.end.is_empty() && free.end <= bounds.start);
        let count = self.0[first..]
            .partition_point(|free| bounds.end.is_empty() || free.start < bounds.end);
        let mut taken = Vec::new();
        let mut kept = Vec::new();
        for free in &self.0[first..first + count] {
            let part: KeyRange =
                KeyBounds::new(&free.start, &free.end).clamp(&bounds).expect("they overlap").into();
            if free.start < part.start {
                kept.push(KeyRange { start: free.start.clone(), end: part.start.clone() });
            }
            if compare_ends(&part.end, &free.end).is_lt() {
                kept.push(KeyRange { start: part.end.clone(), end: free.end.clone() });
            }
            taken.push(part);
        }
        self.0.splice(first..first + count, kept);
        taken
    }
}

#[cfg(test)]
mod tests {
    //! Runs the golden scripts of `scripts/majority`. The simulator carries such plans out, under faults.
    //!
    //! * `stores ID...` names the stores that are left, and forgets all replicas.
    //! * `replica store=1 region=7 keys="a..m" version=3 conf=5 peers="1,2,3l"` lists one. A peer is named by its store,
    //!   with `l`, `i` or `d` for a learner, incoming or demoting voter. Further arguments: `log=TERM,INDEX`, `state=...`,
    //!   `leads=true`, `frozen_for=REGION`.
    //! * `plan` prints the orders of the next stage; `plan empty` also fills holes.

    use std::error::Error;
    use std::fmt::Write as _;

    use goldenscript::{Argument, Command, Context, Runner};
    use skerry_proto::mergepb::Step;
    use skerry_proto::mergepb::step::Kind;

    use super::*;

    type Outcome<T> = Result<T, Box<dyn Error>>;

    #[derive(Default)]
    struct Stores(Vec<Inventory>);

    impl Runner for Stores {
        type Command = Command;

        fn run(&mut self, command: &Command, _: &Context) -> Outcome<String> {
            match command.name.as_str() {
                "stores" => {
                    let store = |id| Inventory { store_id: id, replicas: Vec::new() };
                    self.0 = command
                        .args
                        .iter()
                        .map(|it| it.to_string().parse().map(store))
                        .collect::<Result<_, _>>()?;
                    Ok(String::new())
                }
                "replica" => self.add(command).map(|()| String::new()),
                "plan" => self.plan(!command.args.is_empty()),
                other => Err(format!("no command is called {other}").into()),
            }
        }
    }

    impl Stores {
        fn add(&mut self, command: &Command) -> Outcome<()> {
            let text = |name: &str, default: &'static str| {
                let value = command.args.iter().find_map(|argument| match argument {
                    Argument::KeyValue(key, value) if key == name => Some(value.as_str()),
                    _ => None,
                });
                value.unwrap_or(default)
            };
            let store: u64 = text("store", "").parse()?;
            let id: u64 = text("region", "").parse()?;
            let peer = |name: &str| -> Outcome<Peer> {
                let store_id = name.trim_end_matches(char::is_alphabetic).parse()?;
                let role = match name.chars().last() {
                    Some('l') => PeerRole::Learner,
                    Some('i') => PeerRole::IncomingVoter,
                    Some('d') => PeerRole::DemotingVoter,
                    _ => PeerRole::Voter,
                };
                Ok(Peer { id: 10 * id + store_id, store_id, role: role.into() })
            };
            let (start, end) = text("keys", "..").split_once("..").ok_or("keys are START..END")?;
            let region = Region {
                id,
                start_key: start.to_string().into(),
                end_key: end.to_string().into(),
                region_epoch: Some(RegionEpoch {
                    conf_ver: text("conf", "1").parse()?,
                    version: text("version", "1").parse()?,
                }),
                peers: text("peers", "1,2,3").split(',').map(peer).collect::<Outcome<_>>()?,
            };
            let inventory =
                self.0.iter_mut().find(|it| it.store_id == store).ok_or("no such store")?;
            let target: u64 = text("frozen_for", "0").parse()?;
            let target = inventory
                .replicas
                .iter()
                .filter_map(|it| it.region.clone())
                .find(|it| it.id == target);
            let (term, index) = text("log", "6,10").split_once(',').ok_or("a log is TERM,INDEX")?;
            inventory.replicas.push(Replica {
                state: State::from_str_name(&text("state", "whole").to_uppercase())
                    .ok_or("no such state")?
                    .into(),
                peer: Some(peer(&store.to_string())?),
                region: Some(region),
                last_term: term.parse()?,
                last_index: index.parse()?,
                leads: text("leads", "false").parse()?,
                merge: target.map(|target| Step::new(Kind::Freeze, target)),
                ..Replica::default()
            });
            Ok(())
        }

        fn plan(&self, fills_holes: bool) -> Outcome<String> {
            let plan = RecoveryPlanner::new(&self.0).plan();
            let mut text = String::new();
            for id in &plan.unstable_regions {
                writeln!(text, "waits for {id}")?;
            }
            let keys = |region: &Region| region.bounds().to_string();
            for (store, order) in plan.orders(fills_holes, 100, 100..) {
                match order.kind.ok_or("an empty order")? {
                    order::Kind::Replace(Replacement { replica, successors }) => {
                        let id = replica.and_then(|it| it.region).unwrap_or_default().region_id();
                        match successors.iter().map(keys).collect::<Vec<_>>().join(" ").as_str() {
                            "" => writeln!(text, "{store} drops {id}")?,
                            ranges => writeln!(text, "{store} rebuilds {ranges} from {id}")?,
                        }
                    }
                    order::Kind::Create(region) => {
                        writeln!(text, "{store} creates {}", keys(&region))?
                    }
                    order::Kind::Bury(id) => writeln!(text, "{store} buries region {id}")?,
                }
            }
            Ok(if plan.is_done(fills_holes) {
                format!("done, with {} holes", plan.holes.len())
            } else {
                text
            })
        }
    }

    #[test]
    fn plans() {
        goldenscript::run(&mut Stores::default(), "src/recovery/scripts/majority")
            .expect("the script is there");
    }
}
