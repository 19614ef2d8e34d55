//! Ids of stores, regions and peers: one sequence that never repeats, even after a crash.
//! The cluster hands them out; their upper bound is made durable in batches, not one by one.

use crate::planted::planted_bug;

/// The highest plausible id. No cluster gets this far, and rejecting higher ids keeps the sequence from overflowing.
pub(crate) const ID_MAX: u64 = 1 << 63;

/// Allocates ids in ascending order, starting at 1.
///
/// **Invariant.** Every id that has left the process is at most the durable bound, and a restart continues above that
/// bound. A crash wastes the rest of the batch. Checked by `replicas_restart`.
#[derive(Debug)]
pub(crate) struct IdAllocator {
    /// The last id that was allocated.
    last: u64,
    /// The saved upper bound. Ids up to this one can be handed out without a write.
    durable_bound: u64,
    /// How many ids one durable write reserves.
    batch_size: u64,
}

/// Allocated ids, and the bound to persist before handing them out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AllocatedIds {
    /// The largest of the consecutive ids.
    pub last: u64,
    /// The bound to be made durable first, unless the old one suffices.
    pub bound: Option<u64>,
}

impl IdAllocator {
    pub(crate) fn new(batch_size: u64) -> IdAllocator {
        assert!(batch_size > 0, "ids are reserved in batches of at least one");
        IdAllocator { last: 0, durable_bound: 0, batch_size }
    }

    /// Allocates `count` consecutive ids. They are used up even if the bound never becomes durable.
    pub(crate) fn allocate(&mut self, count: u64) -> AllocatedIds {
        assert!(count > 0, "cannot allocate zero ids");
        self.last = self.last.checked_add(count).expect("2^64 ids outlast every cluster");

        let exceeds_bound = self.last > self.durable_bound;
        planted_bug!(IdBoundNotSaved if self.durable_bound > 0, let exceeds_bound = false);
        // Reserve a batch ahead, so that most requests need no write.
        let bound = exceeds_bound.then(|| self.last.saturating_add(self.batch_size));
        AllocatedIds { last: self.last, bound }
    }

    /// Records that `bound` was saved, by this process or by an earlier one.
    pub(crate) fn on_bound_saved(&mut self, bound: u64) {
        assert!(
            bound >= self.durable_bound,
            "id bound goes back from {} to {bound}",
            self.durable_bound
        );
        self.durable_bound = bound;
    }

    pub(crate) fn bound(&self) -> u64 {
        self.durable_bound
    }

    /// Skips all ids up to `id`, and returns the bound to be made durable.
    pub(crate) fn skip_to(&mut self, id: u64) -> u64 {
        self.last = self.last.max(self.durable_bound).max(id);
        self.last
    }
}
