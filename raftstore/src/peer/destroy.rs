//! Destroying a replica.
//!
//! 1. The replica stops: it refuses reads, replies *unknown* to proposals, and asks the apply worker to stop.
//! 2. Once the apply worker has stopped and no log write or snapshot installation is in flight, a tombstone is synced
//!    to the data engine. Then the log is deleted and synced.
//! 3. The store forgets the replica, and deletes its data in the background.
//!
//! **Invariants.** Once the tombstone is written, no late message can recreate the replica: the tombstone holds its id
//! and the newest epoch it knew. A crash between writing the tombstone and deleting the log is repaired at startup.
//! Checked by `in_the_place_of_a_replica_that_was_removed_only_a_newer_one_begins` and
//! `nothing_is_left_of_a_replica_that_goes_whenever_its_store_loses_power`.
//!
//! A replica may also have missed its own removal. If it has had no leader for `stale-peer-timeout`, it asks its peers
//! whether it is still a member. Eventually it asks the scheduler, because all the stores it knows may be gone.

use std::sync::Arc;

use skerry_proto::metapb;
use skerry_proto::raft_serverpb::ExtraMessageType;
use skerry_proto::types::PeerId;
use slog::info;

use super::Peer;
use crate::engine::log::LogOperation;
use crate::engine::{ColumnFamily, WriteBatch, keys};
use crate::message::effects::{Effects, OrphanedPeer};
use crate::message::{ApplyMessage, BackgroundTask, LogTask};
use crate::planted::planted_bug;
use crate::region::state::{put_new_region, put_region_state, region_gone_state, tombstone_state};

/// How many times a replica asks its peers about its membership before it asks the scheduler.
const PEER_CHECKS_MAX: u64 = 3;

/// The number of the log task that deletes the log; higher than any other.
const DESTROY_TASK: u64 = u64::MAX;

/// How far a replica's destruction has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lifecycle {
    Alive,
    /// Waiting for the apply worker, log writes and any snapshot installation to finish.
    Stopping {
        applier_stopped: bool,
    },
    /// The tombstone is being written and the log deleted.
    Destroying,
    /// The raft worker may drop the replica.
    Destroyed,
}

/// What a replica leaves behind, apart from its tombstone.
#[derive(Debug, Default)]
pub(super) struct DestroyPlan {
    /// Whether the whole region no longer exists, so that its other replicas must be destroyed too.
    pub(super) is_region_gone: bool,
    /// New regions that take over parts of the replica's data ([`super::replace`]).
    pub(super) successors: Vec<Arc<metapb::Region>>,
    /// Writes that only the log has. They are stored in one batch with the tombstone and the successors.
    pub(super) writes: WriteBatch,
}

impl Peer {
    /// Starts destroying the replica: responds to all pending requests and stops its applier (step 1).
    pub(super) fn start_destroy(&mut self, reason: &'static str, effects: &mut Effects) {
        if self.lifecycle != Lifecycle::Alive {
            return;
        }
        info!(self.store_context.logger, "destroying replica"; "region" => self.region().id, "peer" => self.peer.id,
            "reason" => reason);

        self.drop_delegate();
        self.store_context.lag_tracker.remove(self.region_id());
        self.refuse_unproposed_writes();
        self.refuse_pending_reads();
        for proposal in std::mem::take(&mut self.proposals) {
            proposal.waiters.unknown("the replica was removed before the command was decided");
        }

        // An uninitialised replica was never registered with the apply worker.
        let applier_stopped = !self.is_initialised();
        if !applier_stopped {
            effects
                .apply
                .push(ApplyMessage::Remove { region_id: self.region_id(), serial: self.serial });
        }
        self.lifecycle = Lifecycle::Stopping { applier_stopped };
        self.recheck_snapshot_space();
        self.continue_destroy(effects);
    }

    /// Refuses all pending requests, because another replica of the region takes this uninitialised one's place.
    pub fn on_replaced(&mut self) {
        assert!(!self.is_initialised(), "replacing an initialised replica of {}", self.region());
        self.refuse_unproposed_writes();
        self.refuse_pending_reads();
        self.lifecycle = Lifecycle::Destroyed;
    }

    /// Replies to all pending requests, because the store is stopping.
    pub fn stop(&mut self) {
        self.set_published_role(None);
        self.refuse_unproposed_writes();
        self.refuse_pending_reads();
        for proposal in std::mem::take(&mut self.proposals) {
            proposal.waiters.unknown("the store stopped before the command was decided");
        }
    }

    /// Handles another replica's claim that this one was removed.
    pub(super) fn handle_tombstone(&mut self, epoch: &metapb::RegionEpoch, effects: &mut Effects) {
        // Accept the claim only if its configuration is newer than any in which this replica is known to be a member.
        // Do not adopt its epoch: a region's epoch and peers must match, even in the tombstone.
        let known_conf_ver = self.region().epoch().conf_ver.max(self.member_conf_ver);
        if epoch.conf_ver <= known_conf_ver {
            return;
        }
        self.start_destroy("another replica says that it was removed", effects);
    }

    /// Called once the apply worker will no longer touch the region.
    pub(super) fn on_applier_stopped(&mut self, effects: &mut Effects) {
        if let Lifecycle::Stopping { applier_stopped } = &mut self.lifecycle {
            *applier_stopped = true;
        }
        self.continue_destroy(effects);
    }

    /// Writes the tombstone and then deletes the log (step 2), once the replica is stopping and has nothing in flight.
    pub(super) fn continue_destroy(&mut self, effects: &mut Effects) {
        let Lifecycle::Stopping { applier_stopped: true } = self.lifecycle else { return };
        if !self.unpersisted.is_empty() || self.installing.is_some() {
            return;
        }
        self.lifecycle = Lifecycle::Destroying;

        let region_id = self.region_id();
        let state = if self.destroy_plan.is_region_gone {
            region_gone_state(self.region())
        } else {
            tombstone_state(self.region(), self.peer)
        };
        let id = region_id.get();
        let mut batch = std::mem::take(&mut self.destroy_plan.writes);
        for region in &self.destroy_plan.successors {
            put_new_region(&mut batch, region, None);
        }
        put_region_state(&mut batch, &state);
        planted_bug!(TombstoneForgotten, batch = super::planted::delete_state(id));
        batch.delete(ColumnFamily::Raft, keys::apply_state(id));
        batch.delete(ColumnFamily::Raft, keys::snapshot_raft_state(id));

        let task =
            LogTask::new(region_id, self.serial, DESTROY_TASK, vec![LogOperation::Clean(id)]);
        effects.apply.push(ApplyMessage::SyncDataThenLog { data: batch, task });
    }

    /// Called when a split has created the region on disk while this replica was being destroyed. Repeats step 2 so
    /// that the tombstone is written last; step 3 then releases the split's range and deletes its data.
    pub fn on_split_during_destroy(&mut self, effects: &mut Effects) {
        assert!(
            !self.is_initialised() && self.is_destroying(),
            "the replica of {} must be uninitialised and stopping",
            self.region()
        );
        if matches!(self.lifecycle, Lifecycle::Destroying | Lifecycle::Destroyed) {
            self.lifecycle = Lifecycle::Stopping { applier_stopped: true };
        }
        self.continue_destroy(effects);
    }

    /// Whether log task `number` is the one that completes the destruction.
    pub(super) fn is_destroy_task(&self, number: u64) -> bool {
        number == DESTROY_TASK && self.lifecycle == Lifecycle::Destroying
    }

    /// Removes the replica from the [store's meta](crate::shared::meta), starts its successors, and schedules the
    /// deletion of its data (step 3).
    pub(super) fn finish_destroy(&mut self, effects: &mut Effects) {
        self.lifecycle = Lifecycle::Destroyed;

        let mut meta = self.store_context.meta.lock();
        let former_region = meta.region(self.region_id()).cloned();
        meta.remove(self.region_id(), self.peer.peer_id());

        // Register the successors under the same lock, so that no cleanup mistakes their data for a leftover.
        for region in std::mem::take(&mut self.destroy_plan.successors) {
            meta.set_region(region.clone(), region.peers[0].peer_id());
            effects.workers.push(super::replace::create_peer_message(region));
        }
        drop(meta);

        if let Some(region) = former_region {
            effects.background.push(BackgroundTask::CleanRange { range: region.bounds().into() });
        }
    }

    pub fn is_destroyed(&self) -> bool {
        self.lifecycle == Lifecycle::Destroyed
    }

    /// Whether destruction has started.
    pub fn is_destroying(&self) -> bool {
        self.lifecycle != Lifecycle::Alive
    }

    /// Whether a leader was heard from recently. `leader_id` is not enough: a learner keeps its last leader's forever.
    pub(super) fn has_recent_leader(&self) -> bool {
        let leader = PeerId::new(self.raft_group.raft.leader_id);
        self.is_leader() || self.is_recently_active(leader)
    }

    /// Asks whether this replica is still a member, if it has had no leader for `stale-peer-timeout`.
    pub(super) fn tick_stale_peer_check(&mut self, effects: &mut Effects) {
        self.leaderless_ticks =
            if self.has_recent_leader() { 0 } else { self.leaderless_ticks + 1 };
        let timeout = self.store_context.config.stale_peer_ticks;
        if self.leaderless_ticks == 0 || !self.leaderless_ticks.is_multiple_of(timeout) {
            return;
        }

        let members = self.region().peers.iter().copied();
        let others: Vec<metapb::Peer> = members
            .chain(self.peer_cache.values().copied())
            .filter(|peer| peer.store() != self.store_context.store_id)
            .collect();
        for other in others {
            self.send_extra(other, ExtraMessageType::MsgCheckStalePeer, effects);
        }

        if self.leaderless_ticks.is_multiple_of(PEER_CHECKS_MAX * timeout) {
            effects.orphaned.push(OrphanedPeer { region_id: self.region_id(), peer: self.peer });
        }
    }
}
