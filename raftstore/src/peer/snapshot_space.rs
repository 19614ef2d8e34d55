//! Snapshots that do not fit on a disk. A snapshot is a second copy of its region on both the leader's disk and the
//! follower's, so it may be too large for a disk that is not full.
//!
//! 1. Each store says in its liveness heartbeats how much space it has for a snapshot.
//! 2. A leader compares sizes before it builds a snapshot. A follower whose snapshot does not fit is
//!    [paused](super::full_disk), and the region's writes are admitted as if that follower's disk were full.
//! 3. The leader compares again periodically, until the region has shrunk or the disk has space.
//!
//! **Invariant.** No write waits for a follower whose snapshot does not fit while a full one could commit it. Checked
//! by `a_follower_without_space_for_its_snapshot_counts_as_full`.

use skerry_proto::metapb;
use skerry_proto::types::PeerId;
use slog::warn;

use super::Peer;
use super::full_disk::is_receiving_snapshot;
use crate::engine::keys;
use crate::message::effects::Effects;
use crate::region::has_quorum;
use crate::{Result, snapshot};

impl Peer {
    /// Whether a follower is paused because its snapshot does not fit.
    pub(super) fn lacks_snapshot_space(&self, peer_id: u64) -> bool {
        let Some(leader) = self.role.leader() else { return false };
        leader.full_disks.without_snapshot_space.contains(&peer_id)
    }

    /// Records in this leader and its store whether a follower's snapshot does not fit.
    fn set_lacks_snapshot_space(&mut self, peer_id: u64, lacks_space: bool) {
        let Some(leader) = self.role.leader_mut() else { return };
        if lacks_space {
            leader.full_disks.without_snapshot_space.insert(peer_id);
        } else {
            leader.full_disks.without_snapshot_space.remove(&peer_id);
        }
        self.store_context.disk_space.set_lacks_snapshot_space(PeerId::new(peer_id), lacks_space);
    }

    /// Pauses the followers for which a snapshot would be built in vain. That cancels the build if no other needs it.
    pub(super) fn check_snapshot_space(&mut self, effects: &mut Effects) {
        let region = self.region().clone();
        for member in &region.peers {
            if self.is_follower_paused(member.id) || !self.needs_oversized_snapshot(member) {
                continue;
            }

            warn!(self.store_context.logger, "a snapshot has to wait for disk space on its sender or receiver";
                "region" => region.id, "store" => member.store_id);
            self.set_lacks_snapshot_space(member.id, true);
            self.update_paused_followers();

            // The estimate counts overwrites as growth, so the snapshot may fit after all.
            self.measure(effects);
        }
    }

    /// Lets the followers resume whose snapshots fit by now.
    pub(super) fn recheck_snapshot_space(&mut self) {
        let Some(leader) = self.role.leader() else { return };
        for id in leader.full_disks.without_snapshot_space.clone() {
            let member = self.region().peer_by_id(PeerId::new(id));
            if !member.is_some_and(|member| self.needs_oversized_snapshot(member)) {
                self.set_lacks_snapshot_space(id, false);
            }
        }
    }

    /// Withdraws what a leader has recorded in its store about followers, before it steps down or is destroyed.
    pub(super) fn forget_snapshot_space(&mut self) {
        let Some(leader) = self.role.leader() else { return };
        for id in leader.full_disks.without_snapshot_space.clone() {
            self.set_lacks_snapshot_space(id, false);
        }
    }

    /// Whether a follower waits for a snapshot from this replica that does not fit on one of their disks.
    fn needs_oversized_snapshot(&self, member: &metapb::Peer) -> bool {
        if !self.is_active() || !self.is_leader() || !self.is_recently_active(member.peer_id()) {
            return false;
        }
        let Some(progress) = self.raft_group.raft.prs().get(member.id) else { return false };
        let is_in_log = progress.next_idx > self.raft_group.store().log.truncated().index;
        if is_in_log || is_receiving_snapshot(progress) {
            return false;
        }

        let mut local_bytes = self.store_context.disk_space.build_bytes_max();
        let mut table_bytes_max = u64::MAX;
        if self.policy().has_large_snapshots {
            local_bytes = snapshot::large_bytes_max(local_bytes);
            table_bytes_max = self.store_context.config.snapshot_table_size.bytes();
        }

        // A follower that the quorum needs must not wait for the space to compact its old copy away as well.
        let is_other_present =
            |peer: &metapb::Peer| peer.id != member.id && !self.is_absent(peer.peer_id());
        let is_needed = !member.is_learner() && !has_quorum(self.region(), is_other_present);
        let remote_space = self.store_context.liveness.snapshot_space(member.store());
        let remote_bytes = if is_needed {
            remote_space.free_bytes
        } else {
            remote_space.bytes_max(table_bytes_max)
        };
        !self.snapshot_fits(local_bytes.min(remote_bytes))
    }

    /// Whether a snapshot of the region is within `bytes_max`. The region's size ignores compression, and its table
    /// files include deleted data, so it is enough if either fits.
    fn snapshot_fits(&self, bytes_max: u64) -> bool {
        let is_unlimited = bytes_max == u64::MAX;
        if is_unlimited || (self.size.estimate.is_upper_bound && self.size.bytes() <= bytes_max) {
            return true;
        }

        match self.table_bytes() {
            // Add an eighth for the data in write buffers.
            Ok(bytes) => bytes + bytes / 8 <= bytes_max,
            // The build reads the same files, and reports the error.
            Err(_) => true,
        }
    }

    /// Returns the region's size in table files. This reads only their indexes.
    fn table_bytes(&self) -> Result<u64> {
        let region = self.region();
        let mut bytes = 0;
        for (family, range) in keys::all_data_ranges(&region.start_key, &region.end_key) {
            bytes += self.store_context.engine.table_size(family, &range)?;
        }
        Ok(bytes)
    }
}
