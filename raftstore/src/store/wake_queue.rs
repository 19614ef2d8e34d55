//! Decides which hibernating replicas wake when [store liveness](crate::shared::liveness) changes.
//!
//! Those whose regions may need a new leader wake at once. Leaders that only have to contact a member wake a few per
//! tick: a store's return concerns thousands of them, and waking all would stall client requests.

use std::collections::{BTreeSet, VecDeque};

use skerry_proto::types::RegionId;

use super::peer_table::PeerTable;
use crate::peer::WakeUrgency;
use crate::shared::store_context::StoreContext;

/// How many leaders a worker wakes per tick.
pub(super) const WAKES_PER_TICK: usize = 64;
/// The same, while the disk or the catch-up of other members is at its limit.
const WAKES_PER_BUSY_TICK: usize = 8;

/// One raft worker's leaders that wait for their turn to wake.
#[derive(Default)]
pub(super) struct WakeQueue {
    /// The version of store liveness that the hibernating replicas have seen.
    version: u64,
    waiting: VecDeque<RegionId>,
}

impl WakeQueue {
    /// Returns the regions to wake at this tick.
    pub(super) fn tick(
        &mut self,
        peers: &mut PeerTable,
        store_context: &StoreContext,
    ) -> Vec<RegionId> {
        // The version is read first, so that a change during the scan causes another.
        let version = store_context.liveness.version();
        let has_changed = std::mem::replace(&mut self.version, version) != version;
        let mut due = if has_changed { self.scan(peers) } else { Vec::new() };

        let credits = &store_context.credits;
        let is_busy = !credits.has_capacity() || !credits.may_catch_up();
        let count = if is_busy { WAKES_PER_BUSY_TICK } else { WAKES_PER_TICK };
        due.extend(self.waiting.drain(..count.min(self.waiting.len())));
        due
    }

    /// Adds to the queue, and returns the regions that cannot wait.
    fn scan(&mut self, peers: &mut PeerTable) -> Vec<RegionId> {
        // Regions keep their places, or a store that keeps changing would starve those at the end.
        let queued: BTreeSet<RegionId> = self.waiting.iter().copied().collect();
        let mut urgent = Vec::new();
        for peer in peers.values_mut().filter(|peer| peer.is_hibernating()) {
            match peer.on_liveness_change() {
                Some(WakeUrgency::Now) => urgent.push(peer.region_id()),
                Some(WakeUrgency::Paced) if queued.contains(&peer.region_id()) => {}
                // Clients use the followers of such a region directly.
                Some(WakeUrgency::Paced) if peer.policy().publishes_replicas => {
                    self.waiting.push_front(peer.region_id());
                }
                Some(WakeUrgency::Paced) => self.waiting.push_back(peer.region_id()),
                None => {}
            }
        }
        urgent
    }
}
