//! The read states of the regions that this store leads. A round acts as a read of all of them at `round_ts`, and follows
//! the same steps as any other read ([`crate::txn::timestamps::concurrency`]).
//!
//! | a transaction that has not committed up to the index | commits above the resolved timestamp, because |
//! | --- | --- |
//! | has a lock in memory or in the table | the timestamp is kept below that lock |
//! | locks later, in two phases | it fetches its commit timestamp after `round_ts` |
//! | locks later, with async or one-phase commit | `max_ts` was raised to `round_ts` |
//! | locks at a newer leader | a majority confirms that there is none yet, and a new one refreshes its `max_ts` |
//!
//! Every change has a sequence number, so that followers and watches can ask for the difference to what they have.
//!
//! **Invariant.** Before the store's timestamp rises, each region for which it does not hold is marked as changed.
//! Checked by `a_region_that_is_not_confirmed_stops_following_its_store`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::backuppb::Space;
use skerry_proto::kvrpcpb::{
    CheckLeaderRequest, CheckLeaderResponse, LeaderInfo, LeaderUpdate, ReadState,
};
use skerry_proto::metapb::{PeerRole, Region};
use skerry_proto::region::{KeyBounds, is_before_end};
use skerry_proto::types::{RegionId, StoreId, Ts};
use skerry_proto::watchpb::{Position, RegionState, RegionsRequest, RegionsResponse};
use skerry_raftstore::engine::keys::region_key;
use skerry_raftstore::shared::lock_table::Locks;
use skerry_raftstore::shared::replica_table::PublishedLeader;

use super::ResolvedTsHold;
use crate::planted::planted;

/// The former leaders that are remembered. A request from before them gets all regions.
pub(super) const REMOVALS_MAX: usize = 1_024;
/// The pause between two scans of a region that has too many locks.
const RESCAN_INTERVAL_MS: u64 = 1_000;

/// The stores and roles of a region's peers.
type Members = Vec<(StoreId, PeerRole)>;
type ChangedLeaders = BTreeMap<RegionId, Option<PublishedLeader>>;

#[derive(Default)]
pub(super) struct Leaders {
    /// The timestamp of the first round, which no other start of this store has.
    session: u64,
    sequence: u64,
    /// The timestamps of the latest round, and of the latest that has finished.
    pub(super) round_ts: Ts,
    pub(super) confirmed_ts: Ts,
    regions: BTreeMap<RegionId, LedRegion>,
    by_start: BTreeMap<Bytes, RegionId>,
    by_members: BTreeMap<Members, BTreeSet<RegionId>>,
    by_sequence: BTreeSet<(u64, RegionId)>,
    removals: VecDeque<(u64, Arc<Region>)>,
    /// The sequence of the newest removal that was dropped.
    truncated_sequence: u64,
    /// The regions whose read state the next confirmation replaces, with the limits of the latest round.
    pending: BTreeMap<RegionId, Limits>,
    responses: BTreeMap<StoreId, StoreResponse>,
}

/// A leader in one term and epoch.
struct LedRegion {
    latest: Arc<PublishedLeader>,
    confirmed: Option<(Arc<PublishedLeader>, Limits)>,
    sequence: u64,
    scan_after_ms: u64,
}

/// What holds a region back, besides its stored locks.
#[derive(Clone, Default, PartialEq)]
struct Limits {
    memory_locks: Locks,
    /// That of a [`ResolvedTsHold`], or the last that a majority has confirmed.
    ts_max: Option<Ts>,
}

/// A store's latest response.
#[derive(Default)]
struct StoreResponse {
    /// The request that the next one builds on.
    acknowledged: u64,
    /// The round that it confirms.
    sequence: u64,
    rejected: BTreeSet<RegionId>,
}

impl Leaders {
    /// Returns the regions whose locks are to be scanned now.
    pub(super) fn take_unscanned(&mut self, changed: ChangedLeaders, now: Ts) -> Vec<RegionId> {
        self.update(changed);
        let is_due = |id: &RegionId| {
            let led = self.regions.get_mut(id).expect("a pending region is led");
            let is_due = led.latest.locks.is_none() && led.scan_after_ms <= now.physical_ms();
            if is_due {
                led.scan_after_ms = now.physical_ms() + RESCAN_INTERVAL_MS;
            }
            is_due
        };
        self.pending.keys().copied().filter(is_due).collect()
    }

    /// Returns the sequence of the new round.
    pub(super) fn begin_round(
        &mut self,
        now: Ts,
        changed: ChangedLeaders,
        in_memory: impl Iterator<Item = (Bytes, Ts)>,
        holds: &[Arc<ResolvedTsHold>],
    ) -> u64 {
        if self.session == 0 {
            self.session = now.get();
        }
        self.round_ts = self.round_ts.max(now);
        self.update(changed);
        for limits in self.pending.values_mut() {
            *limits = Limits::default();
        }
        for (key, ts) in in_memory {
            let boundary = region_key(&key).expect("a lock has a data key");
            for id in self.overlapping(KeyBounds::new(boundary, &[boundary, &[0]].concat())) {
                self.pending.entry(id).or_default().memory_locks.push((key.clone(), ts));
            }
        }
        // The holds are in the order of their timestamps.
        for hold in holds {
            for id in self.overlapping(KeyBounds::new(&hold.range.start, &hold.range.end)) {
                self.pending.entry(id).or_default().ts_max.get_or_insert(hold.ts);
            }
        }
        self.sequence
    }

    fn overlapping(&self, range: KeyBounds<'_>) -> Vec<RegionId> {
        let before = self.by_start.range::<[u8], _>((Unbounded, Included(range.start))).next_back();
        let first = before.map_or(range.start, |(start, _)| start);
        let later = self.by_start.range::<[u8], _>((Included(first), Unbounded));
        let ids = later.take_while(|(start, _)| is_before_end(start, range.end)).map(|(_, id)| *id);
        ids.filter(|id| self.regions[id].region().bounds().overlaps(&range)).collect()
    }

    fn update(&mut self, changed: ChangedLeaders) {
        self.sequence += 1;
        // Removals first: a new region may have the start of an old one.
        for (id, leader) in &changed {
            let claim = |it: &PublishedLeader| (it.term, it.applied.region.epoch());
            if self
                .regions
                .get(id)
                .is_some_and(|led| leader.as_ref().map(claim) != Some(claim(&led.latest)))
            {
                self.remove(*id);
            }
        }
        for (id, leader) in changed {
            let Some(latest) = leader.map(Arc::new) else { continue };
            self.pending.entry(id).or_default();
            if let Some(led) = self.regions.get_mut(&id) {
                if latest.locks.is_some() {
                    led.scan_after_ms = 0;
                }
                led.latest = latest;
                continue;
            }
            let led =
                LedRegion { latest, confirmed: None, sequence: self.sequence, scan_after_ms: 0 };
            self.by_start.insert(led.region().start_key.clone(), id);
            self.by_members.entry(led.members()).or_default().insert(id);
            self.by_sequence.insert((led.sequence, id));
            self.regions.insert(id, led);
        }
    }

    fn remove(&mut self, id: RegionId) {
        let led = self.regions.remove(&id).expect("the caller has looked");
        self.pending.remove(&id);
        self.by_start.remove(&led.region().start_key);
        self.by_sequence.remove(&(led.sequence, id));
        let members = led.members();
        if self.by_members.get_mut(&members).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            self.by_members.remove(&members);
        }
        planted!(RemovalForgotten, return);
        self.removals.push_back((self.sequence, led.region().clone()));
        if self.removals.len() > REMOVALS_MAX {
            self.truncated_sequence = self.removals.pop_front().expect("there are many").0;
        }
    }

    /// Returns the regions that may have a stored lock that can commit below `ts`.
    pub(super) fn locked_below(&self, ts: Ts) -> Vec<RegionId> {
        let has_old = |locks: &Locks| locks.iter().any(|(_, limit)| *limit < ts);
        let locked =
            self.regions.iter().filter(|(_, led)| led.latest.locks.as_ref().is_none_or(has_old));
        locked.map(|(id, _)| *id).collect()
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns the stores that have replicas of these regions.
    pub(super) fn stores(&self) -> BTreeSet<StoreId> {
        self.by_members.keys().flatten().map(|(store, _)| *store).collect()
    }

    /// Returns the wanted regions that have changed or were removed after `since`. If that is too old, returns 0 in its
    /// place and all wanted regions.
    fn changes_since(
        &self,
        since: u64,
        is_wanted: impl Fn(&Region) -> bool,
    ) -> (u64, Vec<&LedRegion>, Vec<u64>) {
        let since =
            if (self.truncated_sequence..=self.sequence).contains(&since) { since } else { 0 };
        let changed = self.by_sequence.range((since + 1, RegionId::new(0))..);
        let changed =
            changed.map(|(_, id)| &self.regions[id]).filter(|led| is_wanted(led.region()));
        let removed = self.removals.iter().rev().take_while(|(at, _)| (1..*at).contains(&since));
        let removed = removed.filter(|(_, region)| is_wanted(region)).map(|(_, region)| region.id);
        (since, changed.collect(), removed.collect())
    }

    pub(super) fn build_request(&self, from: StoreId, to: StoreId) -> CheckLeaderRequest {
        let since = self.responses.get(&to).map_or(0, |answer| answer.acknowledged);
        let (since, changed, removed) =
            self.changes_since(since, |it| it.peer_on_store(to).is_some());
        let store_id = from.get();
        let session = self.session;
        let sequence = self.sequence;
        let ts = self.confirmed_ts.get();
        CheckLeaderRequest {
            regions: changed.iter().map(|led| led.leader_info(self.confirmed_ts)).collect(),
            store_id: to.get(),
            cluster_id: 0,
            update: Some(LeaderUpdate { store_id, session, sequence, since, removed, ts }),
        }
    }

    pub(super) fn regions(
        &self,
        space: Space,
        range: KeyBounds<'_>,
        request: &RegionsRequest,
    ) -> RegionsResponse {
        let since = if request.session == self.session { request.sequence } else { 0 };
        let (since, changed, removed) =
            self.changes_since(since, |it| it.bounds().overlaps(&range));
        RegionsResponse {
            session: self.session,
            sequence: self.sequence,
            is_complete: since == 0,
            ts: self.confirmed_ts.get(),
            regions: changed.iter().filter_map(|led| led.region_state(space, range)).collect(),
            removed,
            ..RegionsResponse::default()
        }
    }

    pub(super) fn on_response(
        &mut self,
        request: &CheckLeaderRequest,
        response: CheckLeaderResponse,
    ) {
        let LeaderUpdate { sequence, since, .. } = *request.update.as_ref().expect("it is our own");
        let CheckLeaderResponse { sequence: acknowledged, mut rejected, regions } = response;
        if acknowledged == 0 {
            // An older store names the regions that it confirms.
            let confirmed: BTreeSet<_> = regions.into_iter().collect();
            rejected.extend(
                request.regions.iter().map(|it| it.region_id).filter(|id| !confirmed.contains(id)),
            );
        }
        // A store that has restarted knows nothing of the regions that the request leaves out.
        let sequence = if acknowledged == 0 && since != 0 { 0 } else { sequence };
        let rejected = rejected.into_iter().map(RegionId::new).collect();
        self.responses.insert(
            StoreId::new(request.store_id),
            StoreResponse { acknowledged, sequence, rejected },
        );
    }

    /// Returns the regions that have no majority in the latest round, some of them twice.
    pub(super) fn unconfirmed(&self, own: StoreId) -> impl Iterator<Item = RegionId> {
        let answer = |store| self.responses.get(&store).filter(|it| it.sequence == self.sequence);
        let unanswered = self.by_members.iter().filter(move |(members, _)| {
            !has_majority(members, |store| store == own || answer(store).is_some())
        });
        let rejected =
            self.responses.keys().filter_map(move |it| answer(*it)).flat_map(|it| &it.rejected);
        let rejected = rejected.filter(move |id| {
            let confirms =
                |store| store == own || answer(store).is_some_and(|it| !it.rejected.contains(id));
            self.regions.get(id).is_some_and(|led| !has_majority(&led.members(), confirms))
        });
        unanswered.flat_map(|(_, ids)| ids).chain(rejected).copied()
    }

    /// Returns the ranges that may have advanced without an entry, or `None` if a later round has begun.
    pub(super) fn finish_round(
        &mut self,
        own: StoreId,
        sequence: u64,
    ) -> Option<Vec<(Bytes, Bytes)>> {
        if sequence != self.sequence {
            return None;
        }
        let unconfirmed: BTreeSet<_> = self.unconfirmed(own).into_iter().collect();
        let mut advanced = Vec::new();
        self.pending.extend(unconfirmed.iter().map(|id| (*id, Limits::default())));
        self.sequence += 1;
        self.pending.retain(|id, limits| {
            let led = self.regions.get_mut(id).expect("a pending region is led");
            let confirmed = if unconfirmed.contains(id) {
                led.confirmed.clone().map(|(leader, limits)| {
                    (leader, Limits { ts_max: limits.ts_max.or(Some(self.confirmed_ts)), ..limits })
                })
            } else {
                Some((led.latest.clone(), limits.clone()))
            };
            if confirmed != led.confirmed {
                advanced.extend(led.held_ranges());
                self.by_sequence.remove(&(led.sequence, *id));
                self.by_sequence.insert((self.sequence, *id));
                (led.confirmed, led.sequence) = (confirmed, self.sequence);
            }
            !led.held_ranges().is_empty()
        });
        self.confirmed_ts = self.round_ts;
        Some(advanced)
    }
}

impl LedRegion {
    fn region(&self) -> &Arc<Region> {
        &self.latest.applied.region
    }

    fn members(&self) -> Members {
        let mut members: Vec<_> =
            self.region().peers.iter().map(|it| (it.store(), it.role())).collect();
        members.sort_unstable();
        members
    }

    /// Returns the ranges that something other than a stored lock holds back.
    fn held_ranges(&self) -> Vec<(Bytes, Bytes)> {
        match &self.confirmed {
            Some((leader, Limits { memory_locks, ts_max: None })) if leader.locks.is_some() => {
                let keys = memory_locks.iter().filter_map(|(key, _)| region_key(key));
                keys.map(|key| (Bytes::copy_from_slice(key), [key, &[0]].concat().into())).collect()
            }
            _ => vec![(self.region().start_key.clone(), self.region().end_key.clone())],
        }
    }

    fn leader_info(&self, store_ts: Ts) -> LeaderInfo {
        let (applied_index, limit) =
            self.confirmed.as_ref().map_or((0, Some(Ts::ZERO)), |(leader, limits)| {
                let limit =
                    lock_ts(leader, limits, KeyBounds::ALL).into_iter().chain(limits.ts_max).min();
                (leader.applied.index, limit)
            });
        LeaderInfo {
            region_id: self.region().id,
            term: self.latest.term,
            region_epoch: self.region().region_epoch,
            read_state: Some(ReadState {
                applied_index,
                safe_ts: store_ts.min(limit.unwrap_or(Ts::MAX)).get(),
            }),
            follows_store: limit.is_none(),
        }
    }

    fn region_state(&self, space: Space, range: KeyBounds<'_>) -> Option<RegionState> {
        let (leader, limits) = self.confirmed.as_ref()?;
        let region = self.region();
        let inside = region.bounds().clamp(&range)?;
        Some(RegionState {
            start: Bytes::copy_from_slice(inside.start),
            end: Bytes::copy_from_slice(inside.end),
            position: Some(Position::new(region, leader.applied.index)),
            term: leader.term,
            stores: region.peers.iter().map(|peer| peer.store_id).collect(),
            ts_max: limits.ts_max.map(Ts::get),
            lock_ts: lock_ts(leader, limits, inside)
                .filter(|_| space == Space::Transactional)
                .map(Ts::get),
            written_index: leader.applied.written[space as usize],
            newest_commit: leader.applied.newest_commit,
        })
    }
}

/// Returns the highest timestamp at which no lock in `range` can commit.
fn lock_ts(leader: &PublishedLeader, limits: &Limits, range: KeyBounds<'_>) -> Option<Ts> {
    let Some(stored) = &leader.locks else { return Some(Ts::ZERO) };
    let locks = stored.iter().chain(&limits.memory_locks);
    locks
        .filter(|(key, _)| region_key(key).is_some_and(|key| range.contains(key)))
        .map(|(_, ts)| *ts)
        .min()
}

/// Joint consensus needs a majority of both the old and the new voters.
fn has_majority(members: &Members, confirms: impl Fn(StoreId) -> bool) -> bool {
    planted!(ResolvedUnconfirmed, return true);
    [PeerRole::DemotingVoter, PeerRole::IncomingVoter].into_iter().all(|side| {
        let voters = members.iter().filter(|(_, role)| [PeerRole::Voter, side].contains(role));
        2 * voters.clone().filter(|(store, _)| confirms(*store)).count() > voters.count()
    })
}
