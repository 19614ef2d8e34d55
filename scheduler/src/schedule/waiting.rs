//! The queue of throttled repairs. Regions with the fewest live replicas come first.
//!
//! Concurrent repairs are limited, overall and per store. After a store dies these limits stay saturated for hours. If
//! each free slot went to whichever region was checked next, a region down to one replica could wait behind all others.
//!
//! 1. The patrol queues a region if only such a limit blocks its repair.
//! 2. Each tick first walks the front of the queue ([`RepairQueue::round`]) and starts the repairs it can. A region
//!    that is still blocked reserves the store's next slot: until the next tick, no less urgent region gets it
//!    ([`RepairQueue::kept_for`]).
//! 3. A region leaves the queue when it is healthy again, or when waiting cannot help and it would only block others.
//!
//! Balancing has the lowest urgency. Some slots are closed to regions whose replicas are all alive, since emptying a
//! store may occupy all the others for a long time.

use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::types::{RegionId, StoreId};

/// A region's urgency: the number of its live replicas, so lower is more urgent.
pub(crate) type Need = usize;

/// The urgency of optional moves, such as balancing.
pub(crate) const NOT_URGENT: Need = Need::MAX;

/// Queued regions checked per tick.
const LOOKS_MAX: usize = 256;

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

/// See the module docs.
#[derive(Debug, Default)]
pub struct RepairQueue {
    order: BTreeSet<(Need, RegionId)>,
    needs: BTreeMap<RegionId, Need>,
    /// The most urgent reservation of each slot.
    kept: BTreeMap<Slot, Need>,
}

impl RepairQueue {
    /// Queues a region, or updates its urgency.
    pub fn put(&mut self, region: RegionId, need: Need) {
        self.remove(region);
        self.needs.insert(region, need);
        self.order.insert((need, region));
    }

    pub fn remove(&mut self, region: RegionId) {
        if let Some(need) = self.needs.remove(&region) {
            self.order.remove(&(need, region));
        }
    }

    /// Clears all reservations and returns the front of the queue, most urgent first.
    pub fn round(&mut self) -> Vec<RegionId> {
        self.kept.clear();
        self.order.iter().map(|(_, region)| *region).take(LOOKS_MAX).collect()
    }

    /// Reserves the slot for regions at least this urgent.
    pub fn keep(&mut self, slot: Slot, need: Need) {
        let kept = self.kept.entry(slot).or_insert(need);
        *kept = need.min(*kept);
    }

    /// The urgency for which the slot is reserved, if any.
    pub fn kept_for(&self, slot: Slot) -> Option<Need> {
        self.kept.get(&slot).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_region_with_the_fewest_replicas_is_first_and_its_place_is_kept() {
        let mut waiting = RepairQueue::default();
        let [calm, worse, worst] = [7, 8, 9].map(RegionId::new);
        waiting.put(calm, 3);
        waiting.put(worst, 2);
        waiting.put(worse, 2);
        waiting.put(worst, 1);
        assert_eq!(waiting.round(), [worst, worse, calm]);
        let slot = Slot::Receiver(StoreId::new(4));
        waiting.keep(slot, 2);
        waiting.keep(slot, 1);
        waiting.keep(slot, 3);
        assert_eq!(waiting.kept_for(slot), Some(1));
        assert_eq!(waiting.kept_for(Slot::Sender(StoreId::new(4))), None);
        waiting.remove(worst);
        assert_eq!(waiting.round(), [worse, calm]);
        assert_eq!(waiting.kept_for(slot), None, "only until the next round");
    }
}
