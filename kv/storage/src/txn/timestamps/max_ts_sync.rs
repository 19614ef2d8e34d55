//! Tracks whether this store's `max_ts` is above all reads that other stores have served for a region.
//!
//! Async and one-phase commits choose their timestamp above `max_ts`, which covers only this store's reads
//! ([`super::concurrency`]). But another store may have led the region, or some of its keys, before. So:
//!
//! 1. The command takes a view. A leader provides one only when no earlier leader can still serve reads.
//! 2. If this term and region version are not marked synced, the store raises `max_ts` to a new timestamp from the
//!    scheduler, which is above those of all earlier reads.
//! 3. The command starts over. If its next view has another term or version, the steps repeat.
//!
//! This is done lazily, because most regions never see such a command.
//!
//! The store never returns *max timestamp not synced*, which clients pass on to the application. If the
//! scheduler is unreachable, the request waits until its deadline.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use skerry_proto::types::Term;

use crate::storage::RegionView;

/// The table is cleared at this size, which costs each region one new timestamp. A store leads fewer regions.
const REGIONS_MAX: usize = 65_536;

/// The regions for which `max_ts` covers the reads of all earlier leaders. One per store.
#[derive(Default)]
pub(crate) struct MaxTsSync {
    /// The term in which each region was last synced, by region id. Never held across an await.
    synced: Mutex<BTreeMap<u64, LeaderTerm>>,
}

/// One leader's term over one key range. The region version identifies the range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LeaderTerm {
    region_id: u64,
    term: Term,
    version: u64,
}

impl LeaderTerm {
    /// Returns the term in which `view` was taken.
    pub(crate) fn from_view(view: &RegionView) -> LeaderTerm {
        let version = view.region.region_epoch.unwrap_or_default().version;
        LeaderTerm { region_id: view.region.id, term: view.term, version }
    }
}

impl MaxTsSync {
    /// Whether `max_ts` is above all reads served before `leader_term`.
    pub(crate) fn is_synced(&self, leader_term: LeaderTerm) -> bool {
        self.synced.lock().get(&leader_term.region_id) == Some(&leader_term)
    }

    /// Records that `max_ts` was raised to a timestamp requested after `leader_term` began.
    pub(crate) fn mark_synced(&self, leader_term: LeaderTerm) {
        let mut synced = self.synced.lock();
        if synced.len() >= REGIONS_MAX {
            synced.clear();
        }
        synced.insert(leader_term.region_id, leader_term);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skerry_proto::metapb::{Region, RegionEpoch};
    use skerry_raftstore::engine::Engine;
    use skerry_raftstore::engine::memory::MemoryEngine;

    use super::*;

    fn leader_term(id: u64, term: u64, version: u64) -> LeaderTerm {
        let region_epoch = Some(RegionEpoch { conf_ver: 1, version });
        let region = Arc::new(Region { id, region_epoch, ..Region::default() });
        let view = MemoryEngine::new().view();
        let term = Term::new(term);
        LeaderTerm::from_view(&RegionView {
            data: view,
            region,
            term,
            reads: Arc::default(),
            pessimistic_locks: None,
        })
    }

    #[test]
    fn a_max_ts_sync_is_valid_for_one_term_of_one_range() {
        let max_ts_sync = MaxTsSync::default();
        max_ts_sync.mark_synced(leader_term(1, 6, 3));
        assert!(max_ts_sync.is_synced(leader_term(1, 6, 3)));
        for (other, why) in [
            (leader_term(1, 8, 3), "another store has led it meanwhile, and answered reads"),
            (leader_term(1, 6, 4), "it has keys that another store may have led"),
            (leader_term(2, 6, 3), "it is another region"),
        ] {
            assert!(!max_ts_sync.is_synced(other), "{why}");
        }
    }

    #[test]
    fn the_sync_state_of_removed_regions_is_eventually_forgotten() {
        let max_ts_sync = MaxTsSync::default();
        let one = leader_term(0, 6, 1);
        for region_id in 0..100_000 {
            max_ts_sync.mark_synced(LeaderTerm { region_id, ..one });
        }
        assert!(max_ts_sync.is_synced(LeaderTerm { region_id: 99_999, ..one }));
        assert!(max_ts_sync.synced.lock().len() < 100_000);
    }
}
