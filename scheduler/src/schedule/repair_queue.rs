//! The queue of throttled repairs. Regions with the fewest live replicas come first.
//!
//! Concurrent repairs are limited, overall and per store. After a store dies these limits stay saturated for hours. If
//! each free slot went to whichever region was checked next, a region down to one replica could wait behind all others.
//!
//! 1. The patrol, the periodic sweep over all regions, queues a region if only such a limit blocks its repair.
//! 2. Each tick first walks the front of the queue ([`RepairQueue::begin_round`]) and starts the repairs it can. A
//!    region that is still blocked reserves the store's next slot: until the next tick, no less urgent region gets it
//!    ([`RepairQueue::reserved_for`]).
//! 3. A region leaves the queue when it is healthy again, or when waiting cannot help and it would only block others.
//!
//! Balancing has the lowest urgency. Some slots are closed to regions whose replicas are all alive, since emptying a
//! store may occupy all the others for a long time.

use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::types::{RegionId, StoreId};

/// A region's urgency: the number of its live replicas, so lower is more urgent.
pub(crate) type RepairRank = usize;

/// The urgency of optional moves, such as balancing.
pub(crate) const NOT_URGENT: RepairRank = RepairRank::MAX;

/// The maximum number of queued regions that one tick checks.
const REGIONS_PER_TICK_MAX: usize = 256;

/// A limited resource that can be reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slot {
    /// One of the concurrent repairs.
    Repair,
    /// One of the replicas that this store may receive.
    Receiver(StoreId),
    /// One of the snapshots that this store may send.
    Sender(StoreId),
}

/// The regions whose repair waits for a limit, and the slots that they have reserved.
#[derive(Debug, Default)]
pub struct RepairQueue {
    /// The queued regions, most urgent first.
    order: BTreeSet<(RepairRank, RegionId)>,
    /// The rank of each queued region, by which it is found in `order`.
    ranks: BTreeMap<RegionId, RepairRank>,
    /// The most urgent reservation of each slot.
    reservations: BTreeMap<Slot, RepairRank>,
}

impl RepairQueue {
    /// Queues a region, or updates its urgency.
    pub fn put(&mut self, region: RegionId, rank: RepairRank) {
        self.remove(region);
        self.ranks.insert(region, rank);
        self.order.insert((rank, region));
        assert_eq!(self.order.len(), self.ranks.len(), "each region is queued exactly once");
    }

    pub fn remove(&mut self, region: RegionId) {
        if let Some(rank) = self.ranks.remove(&region) {
            self.order.remove(&(rank, region));
        }
    }

    /// Clears all reservations and returns the front of the queue, most urgent first.
    pub fn begin_round(&mut self) -> Vec<RegionId> {
        self.reservations.clear();
        self.order.iter().map(|(_, region)| *region).take(REGIONS_PER_TICK_MAX).collect()
    }

    /// Reserves the slot for regions at least this urgent.
    pub fn reserve(&mut self, slot: Slot, rank: RepairRank) {
        let reserved_rank = self.reservations.entry(slot).or_insert(rank);
        *reserved_rank = rank.min(*reserved_rank);
    }

    /// The urgency for which the slot is reserved, if any.
    pub fn reserved_for(&self, slot: Slot) -> Option<RepairRank> {
        self.reservations.get(&slot).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_region_with_the_fewest_replicas_is_first_and_its_place_is_kept() {
        let mut queue = RepairQueue::default();
        let [calm, worse, worst] = [7, 8, 9].map(RegionId::new);

        queue.put(calm, 3);
        queue.put(worst, 2);
        queue.put(worse, 2);
        queue.put(worst, 1);
        assert_eq!(queue.begin_round(), [worst, worse, calm]);

        let slot = Slot::Receiver(StoreId::new(4));
        queue.reserve(slot, 2);
        queue.reserve(slot, 1);
        queue.reserve(slot, 3);
        assert_eq!(queue.reserved_for(slot), Some(1));
        assert_eq!(queue.reserved_for(Slot::Sender(StoreId::new(4))), None);

        queue.remove(worst);
        assert_eq!(queue.begin_round(), [worse, calm]);
        assert_eq!(queue.reserved_for(slot), None, "only until the next round");
    }
}
