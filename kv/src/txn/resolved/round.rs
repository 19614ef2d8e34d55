//! One round of advancing resolved timestamps on a leader. It acts as a read of whole regions at `now`, and follows the
//! same steps as any other read ([`crate::txn::timestamps::concurrency`]).
//!
//! | a transaction that has not committed in the view | commits above the resolved timestamp, because |
//! | --- | --- |
//! | has a lock in memory or in the view | the timestamp is kept below that lock |
//! | locks later, in two phases | it fetches its commit timestamp after `now` |
//! | locks later, with async or one-phase commit | `max_ts` was raised to `now` |
//! | locks at a newer leader | a majority confirms that there is none yet, and a new one refreshes its `max_ts` |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skerry_proto::kvrpcpb::{LeaderInfo, ReadState};
use skerry_proto::metapb::{PeerRole, Region};
use skerry_proto::types::{RegionId, StoreId, Ts};
use skerry_raftstore::engine::keys::data_range;
use skerry_raftstore::engine::{ColumnFamily, KeyRange, View};
use skerry_raftstore::store::stored::StoredReplica;

use super::{ResolvedTs, Result};
use crate::mvcc::Lock;
use crate::planted::planted;

/// The most locks to examine per region. A region with more does not advance: it is part of a large transaction, which
/// would hold it back anyway.
pub(super) const LOCKS_MAX: usize = 8_192;

/// The read states of one round, awaiting confirmation.
pub struct Round {
    /// The request to send to each other store.
    pub questions: BTreeMap<StoreId, Vec<LeaderInfo>>,
    candidates: BTreeMap<RegionId, Candidate>,
}

/// A read state that becomes valid once a majority confirms the leader.
struct Candidate {
    region: Arc<Region>,
    state: ReadState,
    confirmed_by: BTreeSet<StoreId>,
}

impl Round {
    pub(super) fn begin(store: &ResolvedTs, regions: &[Arc<Region>], now: Ts) -> Result<Round> {
        store.concurrency.raise_max_ts(now);
        let mut round = Round { questions: BTreeMap::new(), candidates: BTreeMap::new() };
        for region in regions.iter().filter(|region| store.replicas.leads(region.region_id())) {
            round.add(store, region, now)?;
        }
        Ok(round)
    }

    fn add(&mut self, store: &ResolvedTs, region: &Region, now: Ts) -> Result<()> {
        let (start, end) = data_range(&region.start_key, &region.end_key);
        let (region_id, range) = (region.region_id(), KeyRange { start, end });
        // Check memory before taking the view: a lock leaves memory only once new views contain it.
        let in_memory = store.concurrency.locks_in(&range);
        let is_as_listed = |it: &StoredReplica| it.view.region.bounds() == region.bounds();
        let Some(replica) =
            store.replicas.replica(region_id)?.filter(|it| it.leads && is_as_listed(it))
        else {
            return Ok(());
        };
        let ts = in_memory.iter().map(|(_, lock)| below(lock)).fold(now, Ts::min);
        let ts = ts.min(below_all(&*replica.view.view, &range)?);
        let region = replica.view.region;
        let leader = LeaderInfo {
            region_id: region.id,
            term: replica.view.term.get(),
            region_epoch: region.region_epoch,
            read_state: Some(store.reached(region_id, region.epoch().version)),
        };
        for peer in region.peers.iter().filter(|peer| peer.store() != store.store_id) {
            self.questions.entry(peer.store()).or_default().push(leader);
        }
        let state = ReadState { applied_index: replica.applied_index, safe_ts: ts.get() };
        let confirmed_by = BTreeSet::from([store.store_id]);
        self.candidates.insert(region_id, Candidate { region, state, confirmed_by });
        Ok(())
    }

    /// Records that a store has confirmed our leadership of `regions`.
    pub fn answered(&mut self, store_id: StoreId, regions: &[u64]) {
        for region_id in regions {
            if let Some(candidate) = self.candidates.get_mut(&RegionId::new(*region_id)) {
                candidate.confirmed_by.insert(store_id);
            }
        }
    }

    /// Returns the read states that a majority has confirmed.
    pub(super) fn confirmed(self) -> impl Iterator<Item = (Arc<Region>, ReadState)> {
        self.candidates
            .into_values()
            .filter(Candidate::has_majority)
            .map(|it| (it.region, it.state))
    }
}

impl Candidate {
    /// Joint consensus needs a majority of both the old and the new voters.
    fn has_majority(&self) -> bool {
        planted!(ResolvedUnconfirmed, return true);
        [PeerRole::DemotingVoter, PeerRole::IncomingVoter].into_iter().all(|side| {
            let peers = self.region.peers.iter();
            let voters = peers.filter(|peer| [PeerRole::Voter, side].contains(&peer.role()));
            let confirming = voters.clone().filter(|it| self.confirmed_by.contains(&it.store()));
            2 * confirming.count() > voters.count()
        })
    }
}

/// Returns the highest timestamp at which the lock's owner cannot commit a change.
fn below(lock: &Lock) -> Ts {
    match lock.changes_data() {
        true => lock.start_ts.next().max(lock.min_commit_ts).previous(),
        false => Ts::MAX,
    }
}

/// Returns the minimum of [`below`] over the locks in a range, or 0 if there are too many.
fn below_all(view: &dyn View, range: &KeyRange) -> Result<Ts> {
    planted!(ResolvedPastLocks, return Ok(Ts::MAX));
    let mut cursor = view.cursor(ColumnFamily::Lock, range)?;
    let (mut valid, mut lowest) = (cursor.seek_to_first()?, Ts::MAX);
    for _ in 0..=LOCKS_MAX {
        if !valid {
            return Ok(lowest);
        }
        lowest = lowest.min(below(&Lock::decode(cursor.value())?));
        valid = cursor.next()?;
    }
    Ok(Ts::ZERO)
}
