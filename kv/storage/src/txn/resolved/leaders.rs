//! The [read states](super) of the regions that this store leads. A round acts as a read of all of them at `round_ts`,
//! and follows the same steps as any other read ([`crate::txn::timestamps::concurrency`]).
//!
//! | a transaction that has not committed up to the index | commits above the resolved timestamp, because |
//! | --- | --- |
//! | has a lock in memory or in the table | the timestamp is kept below that lock |
//! | locks later, in two phases | it fetches its commit timestamp after `round_ts` |
//! | locks later, with async or one-phase commit | `max_ts` was raised to `round_ts` |
//! | locks at a newer leader | a majority or a lease shows there is none yet, and a new one refreshes its `max_ts` |
//!
//! Every change has a sequence number, so that followers and watches can request only the changes they have not seen.
//!
//! **Invariant.** Before the store's timestamp rises, each region for which it does not hold is marked as changed.
//! Checked by `a_region_that_is_not_confirmed_stops_following_its_store`.

use std::cmp::Reverse;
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
use skerry_raftstore::engine::KeyRange;
use skerry_raftstore::engine::keys::region_key;
use skerry_raftstore::shared::lock_table::Locks;
use skerry_raftstore::shared::replica_table::PublishedLeader;

use super::ResolvedTsHold;
use crate::planted::planted_bug;

/// The number of removed leaders that are remembered. A request for older changes gets all regions instead.
pub(super) const REMOVALS_MAX: usize = 1_024;
/// The pause between two scans of a region that has too many locks.
const RESCAN_INTERVAL_MS: u64 = 1_000;

/// The stores and roles of a region's peers.
type Members = Vec<(StoreId, PeerRole)>;
/// The new state of each changed leader, or `None` if this store no longer leads the region.
type ChangedLeaders = BTreeMap<RegionId, Option<PublishedLeader>>;

/// The regions that this store leads, and the progress of the latest round.
#[derive(Default)]
pub(super) struct Leaders {
    /// Identifies this run of the store. It is the timestamp of the first round, so it differs after a restart.
    session: u64,
    /// The sequence number of the latest change.
    sequence: u64,
    /// The timestamp of the latest round.
    pub(super) round_ts: Ts,
    /// The timestamp of the latest finished round.
    pub(super) confirmed_ts: Ts,
    regions: BTreeMap<RegionId, LedRegion>,
    /// Indexes `regions` by start key.
    by_start: BTreeMap<Bytes, RegionId>,
    /// Groups `regions` by their members, so that one majority check covers a whole group.
    by_members: BTreeMap<Members, BTreeSet<RegionId>>,
    /// Indexes `regions` by the sequence number of their last change.
    by_sequence: BTreeSet<(u64, RegionId)>,
    /// The removed leaders with the sequence numbers of their removals, oldest first.
    removals: VecDeque<(u64, Arc<Region>)>,
    /// The sequence of the newest removal that was dropped.
    truncated_sequence: u64,
    /// The regions whose read state the next confirmation replaces, with the limits of the latest round.
    pending: BTreeMap<RegionId, Limits>,
    responses: BTreeMap<StoreId, StoreResponse>,
    /// The sequence number of the latest round in which every region had a lease.
    leased_sequence: Option<u64>,
    /// The number of responses so far.
    response_count: u64,
    /// The regions that have stored locks, or whose locks are unknown.
    locked: BTreeSet<RegionId>,
}

/// A leader in one term and epoch.
struct LedRegion {
    /// The newest state that the leader has published.
    latest: Arc<PublishedLeader>,
    /// The state and limits that a majority last confirmed.
    confirmed: Option<(Arc<PublishedLeader>, Limits)>,
    /// The sequence number at which the region was added, or `confirmed` last changed.
    sequence: u64,
    /// Like `sequence`, but counts only the changes that followers need. Raw writes matter only to watches.
    claim_sequence: u64,
    /// The earliest physical time at which the region's locks may be scanned again.
    scan_after_ms: u64,
}

/// The limits on a region's resolved timestamp, other than its stored locks.
#[derive(Clone, Default, PartialEq)]
struct Limits {
    memory_locks: Locks,
    /// An upper bound: the timestamp of a [`ResolvedTsHold`], or the last confirmed one if the region has no majority.
    ts_max: Option<Ts>,
}

/// A store's latest response.
#[derive(Default)]
struct StoreResponse {
    /// The sequence number of the round that the response confirms. The next request carries only later changes. It
    /// is 0 if the store has restarted, and so knows nothing of the regions that the request has left out.
    sequence: u64,
    rejected: BTreeSet<RegionId>,
    /// The response's position in the order of arrival.
    arrival: u64,
}

/// The changes to the led regions after a sequence number.
struct RegionChanges<'a> {
    /// The sequence number that the changes build on, or 0 if `changed` has all regions.
    since: u64,
    changed: Vec<&'a LedRegion>,
    /// The ids of the removed regions.
    removed: Vec<u64>,
}

impl Leaders {
    /// Applies `changed`, and returns the regions whose locks are untracked and due to be scanned.
    pub(super) fn take_unscanned(&mut self, changed: ChangedLeaders, now: Ts) -> Vec<RegionId> {
        self.update(changed);

        let mut unscanned = Vec::new();
        for id in self.pending.keys() {
            let led = self.regions.get_mut(id).expect("a pending region is led");
            if led.latest.locks.is_none() && led.scan_after_ms <= now.physical_ms() {
                led.scan_after_ms = now.physical_ms() + RESCAN_INTERVAL_MS;
                unscanned.push(*id);
            }
        }
        unscanned
    }

    /// Begins a round at `now`: applies `changed`, and recomputes the limits of the regions from the in-memory locks
    /// and holds. Returns the round's sequence number.
    pub(super) fn begin_round(
        &mut self,
        now: Ts,
        changed: ChangedLeaders,
        memory_locks: impl Iterator<Item = (Bytes, Ts)>,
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
        for (key, ts) in memory_locks {
            let boundary = region_key(&key).expect("a lock has a data key");
            let successor = [boundary, &[0]].concat();
            for id in self.overlapping(KeyBounds::new(boundary, &successor)) {
                self.pending.entry(id).or_default().memory_locks.push((key.clone(), ts));
            }
        }

        // The holds are ordered by timestamp, so the first one on a region is the lowest.
        for hold in holds {
            for id in self.overlapping(KeyBounds::new(&hold.range.start, &hold.range.end)) {
                self.pending.entry(id).or_default().ts_max.get_or_insert(hold.ts);
            }
        }

        self.sequence
    }

    /// Returns the led regions that overlap `range`.
    fn overlapping(&self, range: KeyBounds<'_>) -> Vec<RegionId> {
        // The first of them may start before the range.
        let preceding =
            self.by_start.range::<[u8], _>((Unbounded, Included(range.start))).next_back();
        let first_start = preceding.map_or(range.start, |(start, _)| start);
        let candidates = self.by_start.range::<[u8], _>((Included(first_start), Unbounded));
        let ids =
            candidates.take_while(|(start, _)| is_before_end(start, range.end)).map(|(_, id)| *id);
        ids.filter(|id| self.regions[id].region().bounds().overlaps(&range)).collect()
    }

    /// Records changed leaders, and marks them as pending. A leader with a new term or epoch is removed and added
    /// again, because its earlier confirmation no longer applies.
    fn update(&mut self, changed: ChangedLeaders) {
        self.sequence += 1;

        // Removals first: a new region may have the start of an old one.
        for (id, leader) in &changed {
            let Some(led) = self.regions.get(id) else { continue };
            let is_same_leadership = leader.as_ref().is_some_and(|leader| {
                leader.term == led.latest.term
                    && leader.applied.region.epoch() == led.region().epoch()
            });
            if !is_same_leadership {
                self.remove(*id);
            }
        }

        for (id, leader) in changed {
            let Some(latest) = leader.map(Arc::new) else { continue };
            self.pending.entry(id).or_default();
            if is_lock_free(&latest) {
                self.locked.remove(&id);
            } else {
                self.locked.insert(id);
            }

            if let Some(led) = self.regions.get_mut(&id) {
                if latest.locks.is_some() {
                    led.scan_after_ms = 0;
                }
                led.latest = latest;
                continue;
            }

            let led = LedRegion {
                latest,
                confirmed: None,
                sequence: self.sequence,
                claim_sequence: self.sequence,
                scan_after_ms: 0,
            };
            self.by_start.insert(led.region().start_key.clone(), id);
            self.by_members.entry(led.members()).or_default().insert(id);
            self.by_sequence.insert((led.sequence, id));
            self.regions.insert(id, led);
        }
    }

    /// Removes a led region from all indexes, and records the removal for followers and watches.
    fn remove(&mut self, id: RegionId) {
        let led = self.regions.remove(&id).expect("only a led region is removed");
        self.pending.remove(&id);
        self.locked.remove(&id);
        self.by_start.remove(&led.region().start_key);
        self.by_sequence.remove(&(led.sequence, id));
        let members = led.members();
        if let Some(ids) = self.by_members.get_mut(&members) {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_members.remove(&members);
            }
        }

        planted_bug!(RemovalForgotten, return);
        self.removals.push_back((self.sequence, led.region().clone()));
        if self.removals.len() > REMOVALS_MAX {
            let (sequence, _) = self.removals.pop_front().expect("the list of removals is full");
            self.truncated_sequence = sequence;
        }
    }

    /// Returns the regions that may have a stored lock that can commit below `ts`.
    pub(super) fn locked_below(&self, ts: Ts) -> Vec<RegionId> {
        let has_old_lock = |locks: &Locks| locks.iter().any(|(_, limit)| *limit < ts);
        let locked = self.locked.iter().copied();
        locked
            .filter(|id| self.regions[id].latest.locks.as_ref().is_none_or(has_old_lock))
            .collect()
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns the stores that have a replica of any led region.
    pub(super) fn stores(&self) -> BTreeSet<StoreId> {
        self.by_members.keys().flatten().map(|(store, _)| *store).collect()
    }

    /// Returns a small set of stores, including `local_store`, that has a majority of every led region. It prefers the
    /// stores that responded first in the most recent round.
    pub(super) fn quorum_stores(&self, local_store: StoreId) -> BTreeSet<StoreId> {
        let rank = |store: &StoreId| {
            self.responses.get(store).map(|response| (response.sequence, Reverse(response.arrival)))
        };

        let mut chosen = BTreeSet::from([local_store]);
        for members in self.by_members.keys() {
            while !has_majority(members, |store| chosen.contains(&store)) {
                let candidates = members
                    .iter()
                    .filter(|(store, role)| *role != PeerRole::Learner && !chosen.contains(store));
                let Some(best) = candidates.map(|(store, _)| *store).max_by_key(rank) else {
                    break;
                };
                chosen.insert(best);
            }
        }
        chosen
    }

    /// Returns the changes after `since` to the regions that match `filter`. If the history does not cover `since`,
    /// returns all matching regions.
    fn changes_since(&self, since: u64, filter: impl Fn(&Region) -> bool) -> RegionChanges<'_> {
        let is_in_history = (self.truncated_sequence..=self.sequence).contains(&since);
        let since = if is_in_history { since } else { 0 };

        let changed = self.by_sequence.range((since + 1, RegionId::new(0))..);
        let changed = changed.map(|(_, id)| &self.regions[id]).filter(|led| filter(led.region()));

        // A complete list replaces all that the receiver has, so it needs no removals.
        let removed = self
            .removals
            .iter()
            .rev()
            .take_while(|(removed_at, _)| since != 0 && *removed_at > since);
        let removed = removed.filter(|(_, region)| filter(region)).map(|(_, region)| region.id);
        RegionChanges { since, changed: changed.collect(), removed: removed.collect() }
    }

    /// Builds the request for store `to`, with the changes to its regions that it has not acknowledged.
    pub(super) fn build_request(&self, from: StoreId, to: StoreId) -> CheckLeaderRequest {
        let since = self.responses.get(&to).map_or(0, |response| response.sequence);
        let RegionChanges { since, changed, removed } =
            self.changes_since(since, |region| region.peer_on_store(to).is_some());
        let changed_claims = changed.iter().filter(|led| led.claim_sequence > since);

        CheckLeaderRequest {
            regions: changed_claims.map(|led| led.leader_info(self.confirmed_ts)).collect(),
            store_id: to.get(),
            cluster_id: 0,
            update: Some(LeaderUpdate {
                store_id: from.get(),
                session: self.session,
                sequence: self.sequence,
                since,
                removed,
                ts: self.confirmed_ts.get(),
            }),
        }
    }

    /// Builds the response for a watch of `range`, with the changes that the watch has not seen.
    pub(super) fn regions(
        &self,
        space: Space,
        range: KeyBounds<'_>,
        request: &RegionsRequest,
    ) -> RegionsResponse {
        let since = if request.session == self.session { request.sequence } else { 0 };
        let RegionChanges { since, changed, removed } =
            self.changes_since(since, |region| region.bounds().overlaps(&range));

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

    /// Records a store's response to a request from [`Leaders::build_request`].
    pub(super) fn on_response(
        &mut self,
        request: &CheckLeaderRequest,
        response: CheckLeaderResponse,
    ) {
        let CheckLeaderResponse { sequence, rejected } = response;
        let rejected = rejected.into_iter().map(RegionId::new).collect();
        self.response_count += 1;
        self.responses.insert(
            StoreId::new(request.store_id),
            StoreResponse { sequence, rejected, arrival: self.response_count },
        );
    }

    pub(super) fn region_count(&self) -> usize {
        self.regions.len()
    }

    /// Confirms the latest round without responses, if every region `has_lease` in the term of that round.
    pub(super) fn confirm_by_leases(&mut self, has_lease: impl Fn(&Region, u64) -> bool) {
        if self.regions.values().all(|led| has_lease(led.region(), led.latest.term)) {
            self.leased_sequence = Some(self.sequence);
        }
    }

    /// Returns a store's response to the latest round, if it has arrived.
    fn current_response(&self, store: StoreId) -> Option<&StoreResponse> {
        self.responses.get(&store).filter(|response| response.sequence == self.sequence)
    }

    /// Returns the regions whose leadership the latest round has not confirmed, some of them twice.
    pub(super) fn unconfirmed(&self, local_store: StoreId) -> impl Iterator<Item = RegionId> {
        let needs_responses = self.leased_sequence != Some(self.sequence);
        needs_responses.then(|| self.without_majority(local_store)).into_iter().flatten()
    }

    /// Returns the regions that have no majority in the latest round, some of them twice.
    fn without_majority(&self, local_store: StoreId) -> impl Iterator<Item = RegionId> {
        // Whole groups of regions lack a majority if too few of their stores have responded.
        let has_responded =
            move |store| store == local_store || self.current_response(store).is_some();
        let lacking_responses = self
            .by_members
            .iter()
            .filter(move |(members, _)| !has_majority(members, has_responded))
            .flat_map(|(_, ids)| ids);

        // Only the regions that some store has rejected need to be checked individually.
        let responses =
            self.responses.keys().filter_map(move |store| self.current_response(*store));
        let rejected = responses.flat_map(|response| &response.rejected).filter(move |id| {
            let confirms = |store| {
                store == local_store
                    || self
                        .current_response(store)
                        .is_some_and(|response| !response.rejected.contains(id))
            };
            self.regions.get(id).is_some_and(|led| !has_majority(&led.members(), confirms))
        });

        lacking_responses.chain(rejected).copied()
    }

    /// Ends round `sequence`: adopts the confirmed read states, and raises the store's timestamp. Returns the ranges
    /// whose resolved timestamp may have advanced without a new log entry, or `None` if a later round has begun.
    pub(super) fn finish_round(
        &mut self,
        local_store: StoreId,
        sequence: u64,
    ) -> Option<Vec<KeyRange>> {
        if sequence != self.sequence {
            return None;
        }

        // Even an idle region must be visited if it has no majority, or it would follow the store's new timestamp.
        let unconfirmed: BTreeSet<_> = self.unconfirmed(local_store).collect();
        self.pending.extend(unconfirmed.iter().map(|id| (*id, Limits::default())));

        let mut advanced = Vec::new();
        self.sequence += 1;
        self.pending.retain(|id, limits| {
            let led = self.regions.get_mut(id).expect("a pending region is led");
            let confirmed = if unconfirmed.contains(id) {
                // Keep the old state, capped at the last timestamp for which it was confirmed.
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
                led.set_confirmed(confirmed, self.sequence);
            }

            // These limits can end without any change to the leader, so the next round must visit the region again.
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
            self.region().peers.iter().map(|peer| (peer.store(), peer.role())).collect();
        members.sort_unstable();
        members
    }

    /// Replaces the confirmed state, as the change with number `sequence`.
    fn set_confirmed(&mut self, confirmed: Option<(Arc<PublishedLeader>, Limits)>, sequence: u64) {
        let previous_write = self.last_write_if_following();
        self.confirmed = confirmed;
        self.sequence = sequence;

        // Without a new transactional write, the index in the followers' claim still covers all commits.
        if previous_write.is_none() || previous_write != self.last_write_if_following() {
            self.claim_sequence = sequence;
        }
    }

    /// Returns the index of the last confirmed transactional write, if the region follows its store.
    fn last_write_if_following(&self) -> Option<u64> {
        let (leader, limits) = self.confirmed.as_ref()?;
        let follows_store = is_lock_free(leader) && *limits == Limits::default();
        follows_store.then_some(leader.applied.written[Space::Transactional as usize])
    }

    /// Returns the ranges that something other than a stored lock holds back.
    fn held_ranges(&self) -> Vec<KeyRange> {
        match &self.confirmed {
            Some((leader, Limits { memory_locks, ts_max: None })) if leader.locks.is_some() => {
                let keys = memory_locks.iter().filter_map(|(key, _)| region_key(key));
                keys.map(|key| KeyRange::new(key.to_vec(), [key, &[0]].concat())).collect()
            }
            // The whole region is held back if it is unconfirmed or capped, or if its locks are unknown.
            _ => {
                vec![KeyRange::new(self.region().start_key.clone(), self.region().end_key.clone())]
            }
        }
    }

    /// Builds the claim that followers receive. `store_ts` is the timestamp of the latest finished round.
    fn leader_info(&self, store_ts: Ts) -> LeaderInfo {
        let (applied_index, limit) = match &self.confirmed {
            Some((leader, limits)) => {
                let lock_limit = lock_ts(leader, limits, KeyBounds::ALL);
                (leader.applied.index, lock_limit.into_iter().chain(limits.ts_max).min())
            }
            None => (0, Some(Ts::ZERO)),
        };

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

    /// Builds the state that a watch of `range` receives, or `None` if the region is outside it or was never confirmed.
    fn region_state(&self, space: Space, range: KeyBounds<'_>) -> Option<RegionState> {
        let (leader, limits) = self.confirmed.as_ref()?;
        let region = self.region();
        let overlap = region.bounds().clamp(&range)?;

        Some(RegionState {
            start: Bytes::copy_from_slice(overlap.start),
            end: Bytes::copy_from_slice(overlap.end),
            position: Some(Position::new(region, leader.applied.index)),
            term: leader.term,
            stores: region.peers.iter().map(|peer| peer.store_id).collect(),
            ts_max: limits.ts_max.map(Ts::get),
            lock_ts: lock_ts(leader, limits, overlap)
                .filter(|_| space == Space::Transactional)
                .map(Ts::get),
            written_index: leader.applied.written[space as usize],
            newest_commit: leader.applied.newest_commit,
        })
    }
}

/// Whether a leader is known to have no stored lock that limits its resolved timestamp.
fn is_lock_free(leader: &PublishedLeader) -> bool {
    leader.locks.as_ref().is_some_and(|locks| locks.is_empty())
}

/// Returns the highest timestamp at which no lock in `range` can commit: `None` without locks, 0 if they are unknown.
fn lock_ts(leader: &PublishedLeader, limits: &Limits, range: KeyBounds<'_>) -> Option<Ts> {
    let Some(stored) = &leader.locks else { return Some(Ts::ZERO) };
    let locks = stored.iter().chain(&limits.memory_locks);
    locks
        .filter(|(key, _)| region_key(key).is_some_and(|key| range.contains(key)))
        .map(|(_, ts)| *ts)
        .min()
}

/// Whether a majority of the voters confirms. Joint consensus needs a majority of both the old and the new voters.
fn has_majority(members: &Members, confirms: impl Fn(StoreId) -> bool) -> bool {
    planted_bug!(ResolvedUnconfirmed, return true);
    [PeerRole::DemotingVoter, PeerRole::IncomingVoter].into_iter().all(|joint_role| {
        let voters =
            members.iter().filter(|(_, role)| [PeerRole::Voter, joint_role].contains(role));
        let confirmations = voters.clone().filter(|(store, _)| confirms(*store)).count();
        2 * confirmations > voters.count()
    })
}
