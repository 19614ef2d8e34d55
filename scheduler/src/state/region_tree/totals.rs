//! Per-store totals, maintained incrementally so that scoring a store or picking one of its regions at random is cheap
//! however many regions there are. Owned by the tree.
//!
//! **Invariant.** The tallies are those of the regions in the tree: every change is one `TotalsByStore::remove` of the old
//! record and one `TotalsByStore::add` of the new one.
//! Checked by `every_key_has_at_most_one_region_and_its_version_never_falls`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::types::{RegionId, StoreId};

use super::RegionRecord;

/// Bytes per second at which a region counts as hot.
pub const HOT_RATE: u64 = 256 << 10;

/// The totals of one store.
#[derive(Debug, Default)]
pub struct StoreTotals {
    /// Regions with a replica here.
    pub replicas: RegionSet,
    /// Those of them that are led from here.
    pub leaders: RegionSet,
    /// MiB of all replicas; each counts for at least one.
    pub size_mib: u64,
    /// MiB of all replicas as reported, without that minimum.
    pub reported_mib: u64,
    /// The part of `reported_mib` that is led from here.
    pub leader_mib: u64,
    /// Regions whose replica here needs a snapshot first.
    pub pending: BTreeSet<RegionId>,
    /// MiB of these.
    pub pending_mib: u64,
    /// Bytes per second read and written in the regions led from here.
    pub rate: u64,
    /// The busiest of them, by rate.
    pub hot_leaders: BTreeSet<(u64, RegionId)>,
    /// Bytes a second that are written to the replicas of hot regions here.
    pub write_rate: u64,
    /// The most written of these, by that rate.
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

/// The tallies of all stores that have replicas.
#[derive(Debug, Default)]
pub(crate) struct TotalsByStore {
    by_store: BTreeMap<StoreId, StoreTotals>,
    empty: StoreTotals,
}

impl TotalsByStore {
    pub(crate) fn get(&self, store: StoreId) -> &StoreTotals {
        self.by_store.get(&store).unwrap_or(&self.empty)
    }

    /// Counts a region.
    pub(super) fn add(&mut self, record: &RegionRecord) {
        let id = record.id();
        for peer in &record.region.peers {
            let tally = self.by_store.entry(peer.store()).or_default();
            tally.replicas.insert(id);
            tally.size_mib += record.weight();
            tally.reported_mib += record.size_mib;
            tally.write_rate += record.write_rate();
            if record.write_rate() >= HOT_RATE {
                tally.write_hot_replicas.insert((record.write_rate(), id));
            }
        }
        for peer in &record.pending_peers {
            let tally = self.by_store.entry(peer.store()).or_default();
            tally.pending.insert(id);
            tally.pending_mib += record.weight();
        }
        if let Some(leader) = record.leader {
            let tally = self.by_store.entry(leader.store()).or_default();
            tally.leaders.insert(id);
            tally.leader_mib += record.size_mib;
            tally.rate += record.rate();
            if record.rate() >= HOT_RATE {
                tally.hot_leaders.insert((record.rate(), id));
            }
        }
    }

    /// Reverses `add` for the same record.
    pub(super) fn remove(&mut self, record: &RegionRecord) {
        const COUNTED: &str = "it was counted when it was added";
        let id = record.id();
        for peer in &record.pending_peers {
            let tally = self.by_store.get_mut(&peer.store()).expect(COUNTED);
            tally.pending.remove(&id);
            tally.pending_mib -= record.weight();
        }
        if let Some(leader) = record.leader {
            let tally = self.by_store.get_mut(&leader.store()).expect(COUNTED);
            tally.leaders.remove(id);
            tally.leader_mib -= record.size_mib;
            tally.rate -= record.rate();
            tally.hot_leaders.remove(&(record.rate(), id));
        }
        for peer in &record.region.peers {
            let tally = self.by_store.get_mut(&peer.store()).expect(COUNTED);
            tally.replicas.remove(id);
            tally.size_mib -= record.weight();
            tally.reported_mib -= record.size_mib;
            tally.write_rate -= record.write_rate();
            tally.write_hot_replicas.remove(&(record.write_rate(), id));
        }
        let touched = record.region.peers.iter().chain(&record.pending_peers).chain(&record.leader);
        for peer in touched {
            if self.by_store.get(&peer.store()).is_some_and(|tally| tally.is_empty()) {
                self.by_store.remove(&peer.store());
            }
        }
    }
}

/// A set of regions with constant-time random selection.
#[derive(Debug, Default)]
pub struct RegionSet {
    items: Vec<RegionId>,
    positions: BTreeMap<RegionId, usize>,
}

impl RegionSet {
    pub fn len(&self) -> usize {
        self.items.len()
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// The region that a random number points at.
    pub fn pick(&self, random: u64) -> Option<RegionId> {
        let count = u64::try_from(self.items.len()).expect("a count fits");
        let place = random.checked_rem(count)?;
        self.items.get(usize::try_from(place).expect("below a count")).copied()
    }

    /// Iterates in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = RegionId> {
        self.items.iter().copied()
    }

    fn insert(&mut self, id: RegionId) {
        if let Entry::Vacant(place) = self.positions.entry(id) {
            place.insert(self.items.len());
            self.items.push(id);
        }
    }

    /// Takes a region out; the last one moves to its place.
    fn remove(&mut self, id: RegionId) {
        let Some(place) = self.positions.remove(&id) else { return };
        self.items.swap_remove(place);
        if let Some(moved) = self.items.get(place) {
            self.positions.insert(*moved, place);
        }
    }
}
