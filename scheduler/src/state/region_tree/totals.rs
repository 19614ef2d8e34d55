//! Per-store totals, maintained incrementally so that scoring a store or picking one of its regions at random is cheap
//! however many regions there are. Owned by the tree.
//!
//! **Invariant.** The totals are those of the regions in the tree: every change is one `TotalsByStore::remove` of the
//! old record and one `TotalsByStore::add` of the new one.
//! Checked by `every_key_has_at_most_one_region_and_its_version_never_falls`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use skerry_proto::types::{RegionId, StoreId};

use super::RegionRecord;

/// Bytes per second at which a region counts as hot.
pub const HOT_RATE: u64 = 256 << 10;

/// The totals of one store.
#[derive(Debug, Default)]
pub struct StoreTotals {
    /// The regions with a replica on this store.
    pub replicas: RegionSet,
    /// The regions that this store leads.
    pub leaders: RegionSet,
    /// The size of all replicas, where each counts as at least 1 MiB.
    pub size_mib: u64,
    /// The size of all replicas as reported, where an unknown size counts as 0.
    pub reported_mib: u64,
    /// The number of replicas with the smallest known size, 1 MiB, which is that of an empty region.
    pub empty_count: usize,
    /// The reported size of the regions that this store leads.
    pub leader_mib: u64,
    /// The regions whose replica on this store still needs a snapshot.
    pub pending: BTreeSet<RegionId>,
    /// The size of the `pending` regions.
    pub pending_mib: u64,
    /// Bytes per second read and written in the regions that this store leads.
    pub rate: u64,
    /// The led regions whose rate is at least [`HOT_RATE`], ordered by that rate.
    pub hot_leaders: BTreeSet<(u64, RegionId)>,
    /// Bytes per second written to this store's replicas of hot regions.
    pub write_rate: u64,
    /// The replicas whose write rate is at least [`HOT_RATE`], ordered by that rate.
    pub write_hot_replicas: BTreeSet<(u64, RegionId)>,
}

impl StoreTotals {
    /// The number of replicas whose size is not known.
    pub fn unmeasured_count(&self) -> u64 {
        self.size_mib - self.reported_mib
    }

    fn is_empty(&self) -> bool {
        self.replicas.is_empty() && self.leaders.is_empty() && self.pending.is_empty()
    }
}

/// The totals of all stores that have replicas.
#[derive(Debug, Default)]
pub(crate) struct TotalsByStore {
    by_store: BTreeMap<StoreId, StoreTotals>,
    /// Returned for a store that has no replicas.
    empty: StoreTotals,
}

impl TotalsByStore {
    pub(crate) fn get(&self, store: StoreId) -> &StoreTotals {
        self.by_store.get(&store).unwrap_or(&self.empty)
    }

    /// Adds a region to the totals of each of its stores.
    pub(super) fn add(&mut self, record: &RegionRecord) {
        let id = record.id();
        for peer in &record.region.peers {
            let totals = self.by_store.entry(peer.store()).or_default();
            totals.replicas.insert(id);
            totals.size_mib += record.weight();
            totals.reported_mib += record.size_mib;
            totals.empty_count += usize::from(record.size_mib == 1);
            totals.write_rate += record.write_rate();
            if record.write_rate() >= HOT_RATE {
                totals.write_hot_replicas.insert((record.write_rate(), id));
            }
        }

        for peer in &record.pending_peers {
            let totals = self.by_store.entry(peer.store()).or_default();
            totals.pending.insert(id);
            totals.pending_mib += record.weight();
        }

        if let Some(leader) = record.leader {
            let totals = self.by_store.entry(leader.store()).or_default();
            totals.leaders.insert(id);
            totals.leader_mib += record.size_mib;
            totals.rate += record.rate();
            if record.rate() >= HOT_RATE {
                totals.hot_leaders.insert((record.rate(), id));
            }
        }
    }

    /// Reverses `add` for the same record.
    pub(super) fn remove(&mut self, record: &RegionRecord) {
        const HAS_TOTALS: &str = "adding the region created totals for each of its stores";
        let id = record.id();

        for peer in &record.pending_peers {
            let totals = self.by_store.get_mut(&peer.store()).expect(HAS_TOTALS);
            totals.pending.remove(&id);
            totals.pending_mib -= record.weight();
        }

        if let Some(leader) = record.leader {
            let totals = self.by_store.get_mut(&leader.store()).expect(HAS_TOTALS);
            totals.leaders.remove(id);
            totals.leader_mib -= record.size_mib;
            totals.rate -= record.rate();
            totals.hot_leaders.remove(&(record.rate(), id));
        }

        for peer in &record.region.peers {
            let totals = self.by_store.get_mut(&peer.store()).expect(HAS_TOTALS);
            totals.replicas.remove(id);
            totals.size_mib -= record.weight();
            totals.reported_mib -= record.size_mib;
            totals.empty_count -= usize::from(record.size_mib == 1);
            totals.write_rate -= record.write_rate();
            totals.write_hot_replicas.remove(&(record.write_rate(), id));
        }

        // Forget the stores that have nothing left.
        let peers = record.region.peers.iter().chain(&record.pending_peers).chain(&record.leader);
        for peer in peers {
            if self.by_store.get(&peer.store()).is_some_and(|totals| totals.is_empty()) {
                self.by_store.remove(&peer.store());
            }
        }
    }
}

/// A set of regions with constant-time random selection.
#[derive(Debug, Default)]
pub struct RegionSet {
    items: Vec<RegionId>,
    /// The index of each region in `items`.
    positions: BTreeMap<RegionId, usize>,
}

impl RegionSet {
    pub fn len(&self) -> usize {
        self.items.len()
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns the region that the number `random` selects, or `None` if the set is empty.
    pub fn pick(&self, random: u64) -> Option<RegionId> {
        let count = u64::try_from(self.items.len()).expect("a length fits in a u64");
        let index = random.checked_rem(count)?;
        self.items.get(usize::try_from(index).expect("the index is less than a length")).copied()
    }

    /// Iterates in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = RegionId> {
        self.items.iter().copied()
    }

    /// Iterates over the ids that are greater than `id`, in ascending order.
    pub fn iter_after(&self, id: RegionId) -> impl Iterator<Item = RegionId> {
        self.positions.range((Excluded(id), Unbounded)).map(|(id, _)| *id)
    }

    fn insert(&mut self, id: RegionId) {
        if let Entry::Vacant(entry) = self.positions.entry(id) {
            entry.insert(self.items.len());
            self.items.push(id);
        }
    }

    /// Removes a region. The last region fills the gap, so that no other has to move.
    fn remove(&mut self, id: RegionId) {
        let Some(index) = self.positions.remove(&id) else { return };
        self.items.swap_remove(index);
        if let Some(moved) = self.items.get(index) {
            self.positions.insert(*moved, index);
        }
    }
}
