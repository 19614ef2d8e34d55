//! Replaces a replica whose region has lost its majority by new regions, each with this store as its only voter.
//!
//! The successors have new ids and start with an empty log, like the children of a split. So no vote, term or entry of
//! the old raft group can ever reach them. `scheduler/src/recovery/majority.rs` decides which replica provides which
//! keys.
//!
//! **Invariant.** The tombstone, the writes that only the log had, and the successors are stored in one batch.
//! Checked by `recovery_seeds_hold`.

use std::sync::Arc;

use skerry_proto::metapb::Region;
use skerry_proto::repairpb::{Replacement, Replica};
use slog::warn;

use super::Peer;
use super::destroy::DestroyPlan;
use crate::Result;
use crate::apply::extract_writes;
use crate::engine::WriteBatch;
use crate::message::effects::Effects;
use crate::region::next_version;

impl Peer {
    /// Destroys this replica and creates the successors in `order`. Does nothing if the replica has changed since the
    /// scheduler took its inventory (the list of this store's replicas), or if the successors are invalid.
    pub fn replace(&mut self, order: Replacement, effects: &mut Effects) -> Result<()> {
        let Replacement { replica, successors } = order;
        if !self.matches_inventory(&replica.unwrap_or_default())
            || !self.are_valid_successors(&successors)
        {
            return Ok(());
        }

        // The lost majority may have committed the unapplied entries, so the successors get their writes too.
        let mut writes = WriteBatch::new();
        if !successors.is_empty() {
            let log = &self.raft_group.store().log;
            let first = self.apply.applied_index() + 1;
            let end = log.last_index() + 1;
            let tail = if first < end { log.entries(first, end, usize::MAX) } else { Vec::new() };
            writes = extract_writes(self.region(), &tail)?;
        }

        // A leader that is alive after all must not keep a lease that rests on this replica's promise.
        if self.is_bound()
            && let Some(store) = self.following.leader_store()
        {
            self.store_context.liveness.withdraw_support(store);
        }

        for successor in &successors {
            warn!(self.store_context.logger, "rebuilding a region that has lost its majority";
                "region" => self.region().id, "as" => %successor);
        }
        let regions = successors.into_iter().map(Arc::new).collect();
        let plan = DestroyPlan::Successors { regions, writes };
        self.start_destroy_with(plan, "its region has lost its majority", effects);
        Ok(())
    }

    /// Whether this replica is idle, and its log is exactly as the scheduler's inventory lists it.
    fn matches_inventory(&self, inventory: &Replica) -> bool {
        let log = &self.raft_group.raft.raft_log;
        self.is_active()
            && self.is_idle()
            && self.raft_group.snap().is_none()
            && log.committed == self.apply.applied_index()
            && inventory.peer.is_some_and(|peer| peer.id == self.peer.id)
            && (inventory.applied_index, inventory.last_index) == (log.committed, log.last_index())
    }

    /// Whether `successors` are newer regions of this store alone, in order and within the replica's range.
    fn are_valid_successors(&self, successors: &[Region]) -> bool {
        let next = next_version(self.region());
        let store_id = self.store_context.store_id;
        let meta = self.store_context.meta.lock();
        let is_valid = |region: &Region| {
            self.is_initialised()
                && crate::region::has_sole_voter_on(region, store_id)
                && next.bounds().encloses(&region.bounds())
                && region.epoch().version >= next.epoch().version
                && meta.peer(region.region_id()).is_none()
        };
        let is_ascending =
            |pair: &[Region]| !pair[0].end_key.is_empty() && pair[0].end_key <= pair[1].start_key;
        successors.iter().all(is_valid) && successors.windows(2).all(is_ascending)
    }
}
