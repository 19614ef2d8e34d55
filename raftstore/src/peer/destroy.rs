//! Destroying a replica.
//!
//! 1. The replica stops: it refuses reads, replies *unknown* to proposals, and asks the apply worker to stop.
//! 2. Once the apply worker has stopped and no log write or snapshot installation is in flight, a tombstone is synced
//!    to the data engine. Then the log is deleted and synced.
//! 3. The store forgets the replica, and deletes its data in the background.
//!
//! **Invariants.** Once the tombstone is written, no late message can recreate the replica: the tombstone holds its id
//! and the newest epoch it knew. A crash between writing the tombstone and deleting the log is repaired at startup.
//! Checked by `only_a_newer_replica_is_created_in_place_of_a_removed_one` and
//! `a_removed_replica_leaves_nothing_whenever_its_store_loses_power`.
//!
//! A replica may also have missed its own removal. If it has had no leader for `stale_peer_ticks`, it asks its peers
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
use crate::message::{ApplyMessage, BackgroundTask, LogTask, NewPeer, PeerOrigin, WorkerMessage};
use crate::planted::planted_bug;
use crate::region::size::SizeEstimate;
use crate::region::state::{put_new_region, put_region_state, region_gone_state, tombstone_state};

/// How many times a replica asks its peers about its membership before it asks the scheduler.
const PEER_CHECKS_MAX: u64 = 3;

/// The number of the log task that deletes the log; higher than any other.
const DESTROY_TASK: u64 = u64::MAX;

/// Whether a replica is being destroyed, and to what end.
#[derive(Debug, Default)]
pub(super) struct Lifecycle {
    stage: Stage,
    plan: DestroyPlan,
}

/// How far a replica's destruction has progressed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Alive,
    /// Waiting for the apply worker, log writes and any snapshot installation to finish.
    Stopping { applier_stopped: bool },
    /// The tombstone is being written and the log deleted.
    Destroying,
    /// The raft worker may drop the replica.
    Destroyed,
}

/// What a destroyed replica leaves behind.
#[derive(Debug, Default)]
pub(super) enum DestroyPlan {
    /// Only its own tombstone.
    #[default]
    Tombstone,
    /// A tombstone for the whole region, which makes the other replicas destroy themselves too.
    RegionGone,
    /// Its tombstone, and new regions that take over parts of its data ([`super::replace`]).
    Successors {
        regions: Vec<Arc<metapb::Region>>,
        /// Writes that only the log has. They are stored in one batch with the tombstone and the new regions.
        writes: WriteBatch,
    },
}

impl Peer {
    /// Starts destroying a replica that leaves only its tombstone.
    pub(super) fn start_destroy(&mut self, reason: &'static str, effects: &mut Effects) {
        self.start_destroy_with(DestroyPlan::Tombstone, reason, effects);
    }

    /// Starts destroying the replica: responds to all pending requests and stops its applier (step 1).
    pub(super) fn start_destroy_with(
        &mut self,
        plan: DestroyPlan,
        reason: &'static str,
        effects: &mut Effects,
    ) {
        if self.is_destroying() {
            return;
        }
        info!(self.store_context.logger, "destroying replica"; "region" => self.region().id, "peer" => self.peer.id,
            "reason" => reason);

        self.drop_delegate();
        self.store_context.lag_tracker.remove(self.region_id());
        self.refuse_unproposed_writes();
        self.refuse_pending_reads();
        self.proposals.abandon_all("the replica was removed before the command was decided");

        // An uninitialised replica was never registered with the apply worker.
        let applier_stopped = !self.is_initialised();
        if !applier_stopped {
            effects
                .apply
                .push(ApplyMessage::Remove { region_id: self.region_id(), serial: self.serial });
        }
        self.lifecycle = Lifecycle { stage: Stage::Stopping { applier_stopped }, plan };
        self.forget_snapshot_space();
        self.continue_destroy(effects);
    }

    /// Refuses all pending requests, because another replica of the region takes this uninitialised one's place.
    pub fn on_replaced(&mut self) {
        assert!(!self.is_initialised(), "replacing an initialised replica of {}", self.region());
        self.refuse_unproposed_writes();
        self.refuse_pending_reads();
        self.lifecycle.stage = Stage::Destroyed;
    }

    /// Replies to all pending requests, because the store is stopping.
    pub fn stop(&mut self) {
        self.set_published_role(None);
        self.refuse_unproposed_writes();
        self.refuse_pending_reads();
        self.proposals.abandon_all("the store stopped before the command was decided");
    }

    /// Handles another replica's claim that this one was removed.
    pub(super) fn handle_tombstone(&mut self, epoch: &metapb::RegionEpoch, effects: &mut Effects) {
        // Accept the claim only if its configuration is newer than any in which this replica is known to be a member.
        // Do not adopt its epoch: a region's epoch and peers must match, even in the tombstone.
        let known_conf_ver = self.region().epoch().conf_ver.max(self.contacts.member_conf_ver());
        if epoch.conf_ver <= known_conf_ver {
            return;
        }
        self.start_destroy("another replica says that it was removed", effects);
    }

    /// Called once the apply worker will no longer touch the region.
    pub(super) fn on_applier_stopped(&mut self, effects: &mut Effects) {
        if let Stage::Stopping { applier_stopped } = &mut self.lifecycle.stage {
            *applier_stopped = true;
        }
        self.continue_destroy(effects);
    }

    /// Writes the tombstone and then deletes the log (step 2), once the replica is stopping and has nothing in flight.
    pub(super) fn continue_destroy(&mut self, effects: &mut Effects) {
        let Stage::Stopping { applier_stopped: true } = self.lifecycle.stage else { return };
        if !self.unpersisted.is_empty() || self.installing.is_some() {
            return;
        }
        self.lifecycle.stage = Stage::Destroying;

        let region_id = self.region_id();
        let state = if matches!(self.lifecycle.plan, DestroyPlan::RegionGone) {
            region_gone_state(self.region())
        } else {
            tombstone_state(self.region(), self.peer)
        };
        let id = region_id.get();
        let mut batch = WriteBatch::new();
        if let DestroyPlan::Successors { regions, writes } = &mut self.lifecycle.plan {
            batch = std::mem::take(writes);
            for region in regions {
                put_new_region(&mut batch, region, &Default::default());
            }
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
        if matches!(self.lifecycle.stage, Stage::Destroying | Stage::Destroyed) {
            self.lifecycle.stage = Stage::Stopping { applier_stopped: true };
        }
        self.continue_destroy(effects);
    }

    /// Whether log task `number` is the one that completes the destruction.
    pub(super) fn is_destroy_task(&self, number: u64) -> bool {
        number == DESTROY_TASK && self.lifecycle.stage == Stage::Destroying
    }

    /// Removes the replica from the [store's meta](crate::shared::meta), starts its successors, and schedules the
    /// deletion of its data (step 3).
    pub(super) fn finish_destroy(&mut self, effects: &mut Effects) {
        self.lifecycle.stage = Stage::Destroyed;

        let mut meta = self.store_context.meta.lock();
        let former_region = meta.region(self.region_id()).cloned();
        meta.remove(self.region_id(), self.peer.peer_id());

        // Register the successors under the same lock, so that no cleanup mistakes their data for a leftover.
        if let DestroyPlan::Successors { regions, .. } = &mut self.lifecycle.plan {
            for region in std::mem::take(regions) {
                let peer = region.peers[0];
                meta.set_region(region.clone(), peer.peer_id());
                let origin = PeerOrigin::Split { campaign: true, size: SizeEstimate::default() };
                let new_peer = NewPeer::new(region, peer, origin);
                effects.workers.push(WorkerMessage::Create(Box::new(new_peer)));
            }
        }
        drop(meta);

        if let Some(region) = former_region {
            effects.background.push(BackgroundTask::CleanRange { range: region.bounds().into() });
        }
    }

    pub fn is_destroyed(&self) -> bool {
        self.lifecycle.stage == Stage::Destroyed
    }

    /// Whether destruction has started.
    pub fn is_destroying(&self) -> bool {
        self.lifecycle.stage != Stage::Alive
    }

    /// Whether a leader was heard from recently. `leader_id` is not enough: a learner keeps its last leader's forever.
    pub(super) fn has_recent_leader(&self) -> bool {
        let leader = PeerId::new(self.raft_group.raft.leader_id);
        self.is_leader() || self.is_recently_active(leader)
    }

    /// Asks whether this replica is still a member, if it has had no leader for `stale_peer_ticks`.
    pub(super) fn tick_stale_peer_check(&mut self, effects: &mut Effects) {
        let has_leader = self.has_recent_leader();
        let leaderless_ticks = self.contacts.tick_leaderless(has_leader);
        let timeout = self.store_context.config.stale_peer_ticks;
        if leaderless_ticks == 0 || !leaderless_ticks.is_multiple_of(timeout) {
            return;
        }

        let members = self.region().peers.iter().copied();
        let others: Vec<metapb::Peer> = members
            .chain(self.contacts.senders())
            .filter(|peer| peer.store() != self.store_context.store_id)
            .collect();
        for other in others {
            self.send_extra(other, ExtraMessageType::MsgCheckStalePeer, effects);
        }

        if leaderless_ticks.is_multiple_of(PEER_CHECKS_MAX * timeout) {
            effects.orphaned.push(OrphanedPeer { region_id: self.region_id(), peer: self.peer });
        }
    }
}
