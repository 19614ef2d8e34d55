//! Runs in which stores know that their disks are full, and act on it as in production.
//!
//! * In a run with a [long fault](crate::long_faults), one disk is full or exhausted for the rest of the fault phase.
//!   No write may be refused because of it, clients must be served as promptly as ever, and the other stores must stay
//!   within their budgets. Then the clients pause: the cluster must become idle, and wake once the disk has space.
//! * In other runs, any number of disks fill up and are emptied, in addition to the usual faults.
//!
//! Disk usage is set directly and not computed from the data, as if another program filled the disks. Deletes therefore
//! free no space.

use std::collections::BTreeMap;

use skerry_base::random::Rng;
use skerry_proto::metapb::DiskUsage;
use skerry_raftstore::region::is_joint;
use skerry_raftstore::shared::disk_space::NoSpace;

use crate::checker::Action;
use crate::clients::Request;
use crate::invariants::{
    FULL_MINORITY_STOPS_NOTHING, FULL_STORE_LAGS, InvariantViolation, WAKES_ON_SPACE, ensure,
};
use crate::queue::Event;
use crate::trace::{Moment, SECOND};
use crate::world::World;

/// How long a leader may hibernate after the disk of a follower has space again. A sweep takes longer.
const WAKE_DELAY_MAX: Moment = SECOND;

/// The state for injecting and checking full disks.
pub(super) struct FullDisks {
    rng: Rng,
    /// By peer id, the last log index that each replica on the full store of a long fault had at its first check.
    last_indexes: BTreeMap<u64, u64>,
}

impl FullDisks {
    pub(super) fn from_seed(seed: u64) -> FullDisks {
        FullDisks { rng: Rng::for_purpose(seed, "full disks"), last_indexes: BTreeMap::new() }
    }
}

impl World {
    /// Gives a random disk a random state, and schedules the next change.
    pub(super) fn change_disk_usage(&mut self) -> Result<(), InvariantViolation> {
        if !self.is_fault_phase {
            return Ok(());
        }

        let rng = &mut self.full_disks.rng;
        self.queue.schedule(self.now + rng.between(SECOND / 10, 2 * SECOND), Event::DiskUsage);

        let node = &mut self.nodes[rng.index(self.settings.stores)];
        let usage = match rng.below(10) {
            // An exhausted disk also refuses deletes, which the etcd model does not expect.
            0 if !self.settings.etcd => DiskUsage::Exhausted,
            0..3 => DiskUsage::Full,
            _ => DiskUsage::Enough,
        };
        node.set_disk_usage(usage);
        self.trace.log(self.now, "!", || format!("the disk of {} is {usage:?}", node.id));
        Ok(())
    }

    /// Reports the disk usage of the store `sender` to `node`, as the transport does with every batch.
    pub(super) fn report_disk_usage(&mut self, node: usize, sender: u64) {
        if !self.settings.full_disks {
            return;
        }
        let Some(sender) = self.node_of(sender) else { return };

        self.nodes[node].advance_clock(self.now);
        if let Some(store) = &self.nodes[node].store {
            let sender = &self.nodes[sender];
            store.handle().disk_space().on_report(sender.id, sender.disk_usage);
        }
    }

    /// Returns whether a store admits a request, by the check that servers make before they propose a write.
    pub(super) fn has_space_for(
        &mut self,
        node: usize,
        request: &Request,
    ) -> Result<bool, InvariantViolation> {
        let refusal_threshold = match request.action {
            Action::Get => return Ok(true),
            Action::Put(_) => DiskUsage::Full,
            _ => DiskUsage::Exhausted,
        };

        let Some(store) = &self.nodes[node].store else { return Ok(true) };
        let region = || store.handle().reader().region(request.region.region_id());
        let Err(refusal) = store.handle().disk_space().admit(refusal_threshold, region) else {
            return Ok(true);
        };

        if let NoSpace::InMajority { full, silent } = &refusal {
            self.trace.count("write refused for full disks");

            // One full disk must not stop writes, unless the quorum depends on that voter. It may if there are only
            // two voters, in a joint configuration, or if another fault has made a second store unreachable.
            let region = region().expect("only a leader refuses");
            let voters = region.peers.iter().filter(|peer| !peer.is_learner()).count();
            let is_one_of_many = full.len() == 1 && voters >= 3 && !is_joint(&region);
            let has_other_fault = !self.settings.long_fault && !silent.is_empty();
            ensure(!is_one_of_many || has_other_fault, FULL_MINORITY_STOPS_NOTHING, || {
                format!("{region:#}: {refusal:?}")
            })?;
        }
        Ok(false)
    }

    /// Checks that a cluster without requests is idle although a store is full, and that no leader goes on hibernating
    /// without a responsive follower once that store has space.
    pub(super) fn must_hibernate_beside_full_store(
        &mut self,
        node: usize,
    ) -> Result<(), InvariantViolation> {
        self.is_fault_phase = false;
        self.has_active_clients = false;
        self.must_become_idle()?;

        self.nodes[node].set_disk_usage(DiskUsage::Enough);
        self.run_until(self.now + WAKE_DELAY_MAX)?;
        for number in 0..self.nodes.len() {
            for status in self.invariants.statuses(number).filter(|status| status.is_hibernating) {
                let is_forgotten = status.overdue.iter().any(|id| !status.absent.contains(id));
                ensure(!is_forgotten, WAKES_ON_SPACE, || format!("{status:?}"))?;
            }
        }

        self.has_active_clients = true;
        for client in 0..self.clients.len() {
            self.queue.schedule(self.now, Event::ClientSend { client });
        }
        Ok(())
    }

    /// Checks that the full store of a long fault has no leaders, and that its logs do not grow if it is exhausted.
    pub(super) fn check_full_store_lags(&mut self, node: usize) -> Result<(), InvariantViolation> {
        let is_exhausted = self.nodes[node].disk_usage == DiskUsage::Exhausted;
        for status in self.invariants.statuses(node) {
            let initial_index =
                *self.full_disks.last_indexes.entry(status.peer.id).or_insert(status.last_index);
            let has_grown = is_exhausted && status.last_index > initial_index;
            ensure(!status.is_leader && !has_grown, FULL_STORE_LAGS, || {
                format!("the last index was {initial_index} at the first check: {status:?}")
            })?;
        }
        Ok(())
    }
}
