//! Admits or rejects writes based on the disk space of this store and its peers.
//!
//! | disk state | writes that add data | others: deletes, commits, rollbacks |
//! | --- | --- | --- |
//! | enough, short | allowed | allowed |
//! | full | rejected | allowed: they need little space and free a lot |
//! | exhausted | rejected | rejected, until the store has reclaimed space itself |
//!
//! 1. The store's disk monitor determines the local state ([`DiskSpace::set_own`]).
//! 2. Stores send their state with every batch of raft messages ([`DiskSpace::on_report`]), several times a second even
//!    while all regions sleep. A report expires after `REPORT_TTL`, so a dead store does not block writes.
//! 3. The leader rejects a write before proposing it if any store with a replica of the region lacks space, since all
//!    of them must store it. A replica that is not the leader returns a different error.
//!
//! **Invariant.** A rejected write has certainly not happened. Checked by
//! `a_leader_with_a_full_disk_refuses_new_data_without_proposing_it`.
//!
//! What it does not do: it does not limit raft. Snapshots, replicated entries and the store's internal writes use the
//! remaining space.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_proto::metapb::{DiskUsage, Region};
use skerry_proto::types::StoreId;

use crate::error::{Error, Result};

/// How long another store's report is valid.
const REPORT_TTL: Duration = Duration::from_secs(10);

/// The disk states of this store and its peers.
pub struct DiskSpace {
    store_id: StoreId,
    /// A [`DiskUsage`].
    own: AtomicI32,
    /// Whether `others` is non-empty. Lets almost all writes skip the mutex.
    others_lack: AtomicBool,
    /// Stores that lack space, and when they reported it.
    others: Mutex<BTreeMap<StoreId, (DiskUsage, Duration)>>,
    refused: AtomicU64,
    clock: Arc<dyn Clock>,
}

impl DiskSpace {
    /// Assumes enough space until the disk is first checked.
    pub fn new(store_id: StoreId) -> Arc<DiskSpace> {
        DiskSpace::with_clock(store_id, Arc::new(SystemClock))
    }

    fn with_clock(store_id: StoreId, clock: Arc<dyn Clock>) -> Arc<DiskSpace> {
        Arc::new(DiskSpace {
            store_id,
            own: AtomicI32::new(DiskUsage::Enough.into()),
            others_lack: AtomicBool::new(false),
            others: Mutex::default(),
            refused: AtomicU64::new(0),
            clock,
        })
    }

    /// The state of this store's disk.
    pub fn own(&self) -> DiskUsage {
        DiskUsage::try_from(self.own.load(Ordering::Relaxed)).unwrap_or_default()
    }

    /// Records the state of this store's disk.
    pub fn set_own(&self, space: DiskUsage) {
        self.own.store(space.into(), Ordering::Relaxed);
    }

    /// Records the state that another store reported.
    pub fn on_report(&self, store_id: StoreId, space: DiskUsage) {
        let lacks = space >= DiskUsage::Full;
        if !lacks && !self.others_lack.load(Ordering::Relaxed) {
            return;
        }
        let mut others = self.lock();
        match lacks {
            true => others.insert(store_id, (space, self.clock.monotonic())),
            false => others.remove(&store_id),
        };
        self.others_lack.store(!others.is_empty(), Ordering::Relaxed);
    }

    /// How many writes were refused.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Rejects a write if a replica's disk is `refused_from` or worse. `region` returns the write's region if this
    /// store leads it.
    pub fn admit(
        &self,
        refused_from: DiskUsage,
        region: impl FnOnce() -> Option<Arc<Region>>,
    ) -> Result<()> {
        let (own_lacks, others_lack) =
            (self.own() >= refused_from, self.others_lack.load(Ordering::Relaxed));
        if !own_lacks && !others_lack {
            return Ok(());
        }
        let Some(region) = region() else { return Ok(()) };
        let mut stores = if own_lacks { vec![self.store_id.get()] } else { Vec::new() };
        if others_lack {
            stores.extend(self.others_without(&region, refused_from));
        }
        if stores.is_empty() {
            return Ok(());
        }
        self.refused.fetch_add(1, Ordering::Relaxed);
        Err(Error::DiskFull { stores })
    }

    /// Returns the region's other stores that recently reported `refused_from` or worse.
    fn others_without(&self, region: &Region, refused_from: DiskUsage) -> Vec<u64> {
        let now = self.clock.monotonic();
        let mut others = self.lock();
        others.retain(|_, (_, at)| now.saturating_sub(*at) < REPORT_TTL);
        self.others_lack.store(!others.is_empty(), Ordering::Relaxed);
        let lacks = |store: &u64| {
            others.get(&StoreId::new(*store)).is_some_and(|(space, _)| *space >= refused_from)
        };
        region.peers.iter().map(|peer| peer.store_id).filter(lacks).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<StoreId, (DiskUsage, Duration)>> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use skerry_base::time::ManualClock;
    use skerry_proto::metapb::Peer;

    use super::*;

    fn region(stores: &[u64]) -> Arc<Region> {
        let peer = |&store_id: &u64| Peer { id: 100 + store_id, store_id, ..Peer::default() };
        Arc::new(Region { id: 1, peers: stores.iter().map(peer).collect(), ..Region::default() })
    }

    /// Returns the stores that block a write; empty if it is allowed.
    fn refusing(space: &DiskSpace, from: DiskUsage, stores: &[u64]) -> Vec<u64> {
        match space.admit(from, || Some(region(stores))) {
            Ok(()) => Vec::new(),
            Err(Error::DiskFull { stores }) => stores,
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn what_adds_data_is_refused_first_and_the_rest_only_when_nothing_is_left() {
        let space = DiskSpace::new(StoreId::new(4));
        let all = [4, 5, 6];
        let limits = [DiskUsage::Full, DiskUsage::Exhausted];
        let cases = [
            (DiskUsage::Enough, [vec![], vec![]]),
            (DiskUsage::Short, [vec![], vec![]]),
            (DiskUsage::Full, [vec![4], vec![]]),
            (DiskUsage::Exhausted, [vec![4], vec![4]]),
            (DiskUsage::Enough, [vec![], vec![]]),
        ];
        for (own, expected) in cases {
            space.set_own(own);
            assert_eq!(limits.map(|from| refusing(&space, from, &all)), expected, "{own:?}");
        }
        assert_eq!(space.refused(), 3);
        space.set_own(DiskUsage::Full);
        space.admit(DiskUsage::Full, || None).expect("another store leads, and says so");
    }

    #[test]
    fn another_store_counts_where_it_has_a_replica_and_for_as_long_as_it_says_so() {
        let clock = Arc::new(ManualClock::default());
        let space = DiskSpace::with_clock(StoreId::new(4), clock.clone());
        let (own, other) = (StoreId::new(5), StoreId::new(7));
        space.on_report(own, DiskUsage::Full);
        space.on_report(other, DiskUsage::Exhausted);
        assert_eq!(refusing(&space, DiskUsage::Full, &[4, 5, 6]), [5]);
        assert_eq!(refusing(&space, DiskUsage::Exhausted, &[4, 5, 7]), [7]);
        assert_eq!(refusing(&space, DiskUsage::Full, &[4, 6, 8]), Vec::<u64>::new());
        space.on_report(own, DiskUsage::Short);
        assert_eq!(refusing(&space, DiskUsage::Full, &[4, 5, 6]), Vec::<u64>::new());
        clock.advance_ms(10_000);
        assert_eq!(
            refusing(&space, DiskUsage::Full, &[4, 5, 7]),
            Vec::<u64>::new(),
            "it may be dead"
        );
    }
}
