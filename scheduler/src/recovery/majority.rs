//! Plans the recovery of regions that have lost their majority permanently. A pure function of the inventories (lists
//! of replicas) of all remaining stores; `skerry ctl recover` and the simulator call it repeatedly, until the plan is
//! empty.
//!
//! 1. A region still has a quorum if most voters of its newest known configuration remain. Raft repairs such regions.
//! 2. Every other key goes to the best replica that has it: the one with the highest version, and then the newest log.
//!    An older replica provides only the keys that no better one has.
//! 3. That replica is replaced by a new region on its store alone (`raftstore/src/peer/replace.rs`), at a version far
//!    above all others. The remaining replicas are destroyed, and the scheduler adds new ones.
//! 4. Keys that no replica has get an empty region, if the operator asks for that.
//! 5. Last, the tombstones are marked, so that they destroy any replica on a lost store that comes back.
//!
//! **Invariant.** No replica is destroyed while its data may still be needed, so the recovery can be
//! interrupted anywhere. Checked by `recovery_seeds_hold`.
//!
//! The caller must act only on a plan that two consecutive rounds of inventories have produced: stores are not listed
//! at the same moment, and raft may still be finishing what it can.
//!
//! Recovery cannot know which writes only the lost stores had. A transaction whose keys were in several
//! regions may be left half committed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::metapb::{Peer, PeerRole, Region, RegionEpoch, Store};
use skerry_proto::region::{KeyBounds, compare_ends};
use skerry_proto::repairpb::replica::State;
use skerry_proto::repairpb::{Inventory, Order, Replacement, Replica, order};
use skerry_proto::types::{RegionId, StoreId};
use skerry_raftstore::engine::KeyRange;

use crate::planted::planted_bug;

/// How far new regions are above the highest known version. The lost stores may have split further.
const VERSION_MARGIN: u64 = 100_000;

/// A store whose last heartbeat is this far behind the newest of any store may be lost, in nanoseconds.
const HEARTBEAT_LAG_NS_MAX: i64 = 20_000_000_000;

/// Whether most voters of `region` are on stores that still report. If not, an outdated replica of its keys may be the
/// best one that is left, and must not be destroyed because the scheduler knows this newer region.
pub fn has_live_majority(region: &Region, stores: &[Store]) -> bool {
    let newest = stores.iter().map(|store| store.last_heartbeat).max().unwrap_or(0);
    let is_reporting =
        |store: &Store| newest.saturating_sub(store.last_heartbeat) < HEARTBEAT_LAG_NS_MAX;
    let is_live =
        |peer: &&Peer| stores.iter().any(|store| store.id == peer.store_id && is_reporting(store));

    let voters = region.peers.iter().filter(|peer| !peer.is_learner());
    2 * voters.clone().filter(is_live).count() > voters.count()
}

/// The remaining work of a recovery.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RecoveryPlan {
    /// The replicas of regions that have lost their majority, the best first.
    pub survivors: Vec<Survivor>,
    /// Keys that no replica has, each with the store on which to create an empty region for them.
    pub holes: Vec<(KeyRange, StoreId)>,
    /// The tombstones of regions without a majority that are not marked yet.
    unmarked_tombstones: Vec<(StoreId, RegionId)>,
    /// Regions whose replicas may still change. No order is issued while there is one.
    pub unstable_regions: BTreeSet<RegionId>,
}

/// A remaining replica of a region that has lost its majority.
#[derive(Clone, Debug, PartialEq)]
pub struct Survivor {
    pub store: StoreId,
    pub replica: Replica,
    /// The keys for which it is the best replica.
    pub provided_ranges: Vec<KeyRange>,
}

/// Determines when a survivor is replaced. Lower stages go first, and `false` sorts before `true`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Stage {
    /// The frozen source of a merge goes after its target, which could otherwise still try to absorb it.
    is_frozen: bool,
    /// A replica that provides no keys is kept until the better ones have been rebuilt.
    provides_nothing: bool,
}

impl Survivor {
    fn stage(&self) -> Stage {
        Stage {
            is_frozen: self.replica.merge.as_ref().is_some_and(|step| step.target().is_some()),
            provides_nothing: self.provided_ranges.is_empty(),
        }
    }
}

/// A replica or tombstone on a remaining store.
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

    /// Returns the replica's peer id, or 0 if the inventory names no peer.
    fn peer_id(&self) -> u64 {
        self.replica.peer.map_or(0, |peer| peer.id)
    }
}

/// Derives a [`RecoveryPlan`] from the inventories of the remaining stores, which it indexes by region.
pub struct RecoveryPlanner<'a> {
    stores: BTreeSet<StoreId>,
    regions: BTreeMap<RegionId, Vec<StoreReplica<'a>>>,
}

impl<'a> RecoveryPlanner<'a> {
    pub fn new(inventories: &'a [Inventory]) -> RecoveryPlanner<'a> {
        let mut planner = RecoveryPlanner { stores: BTreeSet::new(), regions: BTreeMap::new() };
        for inventory in inventories {
            let store = StoreId::new(inventory.store_id);
            planner.stores.insert(store);
            for replica in &inventory.replicas {
                let Some(region) = &replica.region else { continue };
                planner.regions.entry(region.region_id()).or_default().push(StoreReplica {
                    store,
                    replica,
                    region,
                });
            }
        }
        planner
    }

    /// Finds the regions that have lost their majority, and assigns each of their keys to the best remaining replica.
    pub fn plan(&self) -> RecoveryPlan {
        let mut plan = RecoveryPlan::default();
        let mut unclaimed = UnclaimedRanges::all();

        // Regions with a quorum claim their keys first, so that no stale replica is rebuilt over them.
        let mut without_quorum: Vec<StoreReplica<'_>> = Vec::new();
        for entries in self.regions.values() {
            // If only the region's id is known, it may be the child of a split that is still to be applied.
            let Some(region) = newest_region(entries) else { continue };
            if self.has_quorum(region) {
                unclaimed.take(region.bounds());
            } else {
                without_quorum.extend(entries);
            }
        }

        let (tombstones, mut replicas): (Vec<_>, Vec<_>) =
            without_quorum.into_iter().partition(StoreReplica::is_tombstone);
        plan.unmarked_tombstones = tombstones
            .iter()
            .filter(|tombstone| tombstone.replica.state() == State::Tombstone)
            .map(|tombstone| (tombstone.store, tombstone.region.region_id()))
            .collect();

        // Sort the best replica first, because each takes the keys that are still unclaimed. Within a version, logs
        // compare as in an election.
        replicas.sort_by_key(|entry| {
            Reverse((
                entry.region.epoch().version,
                entry.replica.last_term,
                entry.replica.last_index,
            ))
        });
        planted_bug!(OldestReplicaChosen, replicas.reverse());

        for entry in replicas {
            let StoreReplica { store, replica, region } = entry;
            // The rank of a replica that may still change is not final.
            let may_change = replica.leads
                || replica.state() == State::Installing
                || self.has_pending_merge(entry);
            if may_change {
                plan.unstable_regions.insert(region.region_id());
            }

            let provided_ranges = if replica.state() == State::Empty {
                vec![]
            } else {
                unclaimed.take(region.bounds())
            };
            plan.survivors.push(Survivor { store, replica: replica.clone(), provided_ranges });
        }

        plan.holes = unclaimed.ranges.into_iter().filter_map(|hole| self.store_for(hole)).collect();
        plan
    }

    /// Returns the regions that have a quorum but no leader yet.
    pub fn leaderless(&self) -> Vec<RegionId> {
        let is_leaderless = |entries: &[StoreReplica<'_>]| {
            newest_region(entries).is_some_and(|region| self.has_quorum(region))
                && !entries.iter().any(|entry| entry.replica.leads)
        };
        self.regions
            .iter()
            .filter(|(_, entries)| is_leaderless(entries))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the version for new regions. `known_version` is the highest one that the scheduler has seen.
    pub fn next_version(&self, known_version: u64) -> u64 {
        let versions = self.regions.values().flatten().map(|entry| entry.region.epoch().version);
        versions.fold(known_version, u64::max).saturating_add(VERSION_MARGIN)
    }

    /// Whether the remaining voters of `region` can elect a leader. A voter that has not been created yet counts,
    /// because any candidate creates it.
    fn has_quorum(&self, region: &Region) -> bool {
        let entries = &self.regions[&region.region_id()];
        let remains = |peer: &&Peer| {
            // A higher peer id on the store, or a tombstone, shows that this voter was destroyed.
            let is_destroyed =
                entries.iter().filter(|entry| entry.store == peer.store()).any(|entry| {
                    entry.peer_id() > peer.id
                        || (entry.is_tombstone() && entry.peer_id() == peer.id)
                });
            self.stores.contains(&peer.store()) && !is_destroyed
        };
        let has_majority = |joint_role: PeerRole| {
            let voters = region
                .peers
                .iter()
                .filter(|peer| [PeerRole::Voter, joint_role].contains(&peer.role()));
            2 * voters.clone().filter(remains).count() > voters.count()
        };
        let can_lead = |entry: &StoreReplica<'_>| {
            let is_voter =
                region.peers.iter().any(|peer| peer.id == entry.peer_id() && !peer.is_learner());
            is_voter && matches!(entry.replica.state(), State::Whole | State::Installing)
        };

        // A joint configuration needs both majorities. Empty replicas can vote, but one with data must lead.
        has_majority(PeerRole::IncomingVoter)
            && has_majority(PeerRole::DemotingVoter)
            && entries.iter().any(can_lead)
    }

    /// Whether `source` is frozen for a merge, and the target's replica on the same store may still absorb it.
    fn has_pending_merge(&self, source: StoreReplica<'_>) -> bool {
        let Some(target) = source.replica.merge.as_ref().and_then(|step| step.target()) else {
            return false;
        };
        let Some(target_entries) = self.regions.get(&target.region_id()) else { return false };

        let may_absorb = target_entries.iter().any(|entry| {
            entry.store == source.store
                && !entry.is_tombstone()
                && entry.region.epoch() == target.epoch()
        });
        may_absorb && newest_region(target_entries).is_some_and(|region| self.has_quorum(region))
    }

    /// Pairs a hole with the store that has the fewest stale replicas overlapping it.
    fn store_for(&self, hole: KeyRange) -> Option<(KeyRange, StoreId)> {
        let bounds = KeyBounds::new(&hole.start, &hole.end);
        let overlapping = self.regions.values().flatten().filter(|entry| {
            entry.replica.state() == State::Whole && entry.region.bounds().overlaps(&bounds)
        });
        let store = self
            .stores
            .iter()
            .min_by_key(|id| overlapping.clone().filter(|entry| entry.store == **id).count())?;
        Some((hole.clone(), *store))
    }
}

/// Returns the newest metadata among the replicas and tombstones of one region. At equal epochs a replica wins, because
/// a tombstone may list one peer more.
fn newest_region<'a>(entries: &[StoreReplica<'a>]) -> Option<&'a Region> {
    let newest = entries
        .iter()
        .filter(|entry| entry.replica.state() != State::Empty && entry.region.epoch().version > 0)
        .max_by_key(|entry| {
            let epoch = entry.region.epoch();
            (epoch.version, epoch.conf_ver, !entry.is_tombstone())
        })?;
    Some(newest.region)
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
        let rebuilt_ranges: usize =
            self.survivors.iter().map(|survivor| survivor.provided_ranges.len()).sum();
        // Each new region needs an id for itself and one for its only peer.
        2 * (rebuilt_ranges + self.holes.len())
    }

    /// Returns the orders of the first stage that has any. The next inventories show whether they were carried out.
    pub fn orders(
        &self,
        fills_holes: bool,
        version: u64,
        mut ids: impl Iterator<Item = u64>,
    ) -> Vec<(StoreId, Order)> {
        if !self.unstable_regions.is_empty() {
            return Vec::new();
        }

        let mut new_region = |range: &KeyRange, store: StoreId| {
            let mut next_id = || ids.next().expect("the caller has allocated enough ids");
            Region {
                id: next_id(),
                start_key: range.start.clone(),
                end_key: range.end.clone(),
                region_epoch: Some(RegionEpoch { conf_ver: 1, version }),
                peers: vec![Peer { id: next_id(), store_id: store.get(), ..Peer::default() }],
            }
        };

        let mut kinds = Vec::new();
        if let Some(first_stage) = self.survivors.iter().map(Survivor::stage).min() {
            for survivor in self.survivors.iter().filter(|survivor| survivor.stage() == first_stage)
            {
                let successors = survivor
                    .provided_ranges
                    .iter()
                    .map(|range| new_region(range, survivor.store))
                    .collect();
                let replacement =
                    Replacement { replica: Some(survivor.replica.clone()), successors };
                kinds.push((survivor.store, order::Kind::Replace(replacement)));
            }
        } else if fills_holes && !self.holes.is_empty() {
            for (hole, store) in &self.holes {
                kinds.push((*store, order::Kind::Create(new_region(hole, *store))));
            }
        } else {
            for (store, region_id) in &self.unmarked_tombstones {
                kinds.push((*store, order::Kind::Bury(region_id.get())));
            }
        }

        kinds.into_iter().map(|(store, kind)| (store, Order { kind: Some(kind) })).collect()
    }
}

/// The keys that no region or replica has claimed yet.
struct UnclaimedRanges {
    /// Disjoint, and in key order.
    ranges: Vec<KeyRange>,
}

impl UnclaimedRanges {
    fn all() -> UnclaimedRanges {
        UnclaimedRanges { ranges: vec![KeyRange::default()] }
    }

    /// Removes and returns the parts that lie within `bounds`.
    fn take(&mut self, bounds: KeyBounds<'_>) -> Vec<KeyRange> {
        // The bounds come from a store's disk, unchecked.
        if bounds.is_empty() {
            return Vec::new();
        }

        let first =
            self.ranges.partition_point(|range| !range.end.is_empty() && range.end <= bounds.start);
        let count = self.ranges[first..]
            .partition_point(|range| bounds.end.is_empty() || range.start < bounds.end);

        let mut claimed = Vec::new();
        let mut remainders = Vec::new();
        for range in &self.ranges[first..first + count] {
            let part: KeyRange = KeyBounds::new(&range.start, &range.end)
                .clamp(&bounds)
                .expect("the ranges overlap")
                .into();
            if range.start < part.start {
                remainders.push(KeyRange { start: range.start.clone(), end: part.start.clone() });
            }
            if compare_ends(&part.end, &range.end).is_lt() {
                remainders.push(KeyRange { start: part.end.clone(), end: range.end.clone() });
            }
            claimed.push(part);
        }

        self.ranges.splice(first..first + count, remainders);
        claimed
    }
}

#[cfg(test)]
mod tests {
    //! Runs the golden scripts of `scripts/majority`. The simulator carries such plans out, under faults.
    //!
    //! * `stores ID...` names the stores that are left, and forgets all replicas.
    //! * `replica store=1 region=7 keys="a..m" version=3 conf=5 peers="1,2,3l"` adds a replica. A peer is named by its
    //!   store, with `l`, `i` or `d` for a learner, incoming or demoting voter. Further arguments: `log=TERM,INDEX`,
    //!   `state=...`, `leads=true`, `frozen_for=REGION`.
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
                        .map(|argument| argument.to_string().parse().map(store))
                        .collect::<Result<_, _>>()?;
                    Ok(String::new())
                }
                "replica" => self.add(command).map(|()| String::new()),
                "plan" => self.plan(!command.args.is_empty()),
                other => Err(format!("unknown command {other}").into()),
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

            let inventory = self
                .0
                .iter_mut()
                .find(|inventory| inventory.store_id == store)
                .ok_or("no such store")?;

            let target: u64 = text("frozen_for", "0").parse()?;
            let target = inventory
                .replicas
                .iter()
                .filter_map(|replica| replica.region.clone())
                .find(|region| region.id == target);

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
                        let id = replica
                            .and_then(|replica| replica.region)
                            .unwrap_or_default()
                            .region_id();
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
    fn recovery_plans_match_the_golden_script() {
        goldenscript::run(&mut Stores::default(), "src/recovery/scripts/majority")
            .expect("the script is there");
    }
}
