//! A replica's side of snapshots: requesting one for a follower, and accepting one from a leader.
//!
//! Accepting takes five steps:
//!
//! 1. Before raft sees the snapshot, its region must list this replica, its range must be free, and its files must be
//!    here. The range is reserved in the [store's meta](crate::shared::meta), which also protects the files from
//!    removal.
//! 2. Raft accepts the snapshot, or finds that it already has the entries, in which case the range is released.
//! 3. Once no write or apply is in flight, the state *applying* and a copy of the raft state are synced to the data
//!    engine. Then the log is replaced and synced.
//! 4. The files are loaded in the background, and the state becomes *normal*.
//! 5. The replica resumes, and only now acknowledges the snapshot. Until then its leader reports it as pending, so the
//!    scheduler does not count on it.
//!
//! **Invariants.** Until step 5 no Ready is taken and no read is served. After a crash past step 3, recovery repeats
//! step 4; after a crash within step 3, it resets the log from the copy of the raft state. Checked by
//! `a_snapshot_that_was_accepted_before_a_power_loss_is_installed_by_the_start` and
//! `a_crash_inside_the_acceptance_of_a_snapshot_leaves_a_raft_state_to_begin_with`.

use std::sync::Arc;

use prost::Message as _;
use raft::eraftpb::Message;
use raft::{Ready, SnapshotStatus};
use skerry_proto::raft_serverpb::{
    PeerState, RaftApplyState, RaftSnapshotData, RaftTruncatedState, RegionLocalState,
};
use skerry_proto::types::PeerId;
use skerry_proto::{mergepb, metapb};
use slog::{info, warn};

use super::Peer;
use super::apply_progress::ApplyProgress;
use super::full_disk::is_receiving_snapshot;
use super::ready::is_append_response;
use crate::engine::log::LogOperation;
use crate::engine::{ColumnFamily, WriteBatch, keys};
use crate::message::effects::Effects;
use crate::message::{ApplyMessage, BackgroundTask, StoreMessage, WorkerMessage};
use crate::planted::planted_bug;
use crate::region::state::{
    conf_state, local_state, normal_state, put_region_state, region_gone_state,
};
use crate::snapshot::{BuildError, Side, SnapshotId};

/// An accepted snapshot on its way into the data engine.
#[derive(Debug)]
pub(super) struct InstallingSnapshot {
    /// The task that makes the acceptance durable.
    task: u64,
    id: SnapshotId,
    region: Arc<metapb::Region>,
    merge: Option<mergepb::Step>,
    state: RaftApplyState,
    /// Responses to the leader, which are sent when the installation is done.
    acknowledgements: Vec<Message>,
}

/// Decodes the region from a snapshot message.
fn region_of(message: &Message) -> Option<metapb::Region> {
    RaftSnapshotData::decode(message.get_snapshot().data.clone()).ok()?.region
}

/// Whether the snapshot's term, range and members are such as a correct leader would send. The log and the installation
/// rely on that.
fn is_consistent(message: &Message, region: &metapb::Region) -> bool {
    let metadata = message.get_snapshot().get_metadata();
    metadata.term <= message.term
        && !region.bounds().is_empty()
        && *metadata.get_conf_state() == conf_state(region)
}

impl Peer {
    /// Requests a snapshot if raft wants one. The request queues after all entries handed to the apply worker.
    pub(super) fn request_snapshot_build(&mut self, effects: &mut Effects) {
        if self.raft_group.store().outgoing.is_requested() {
            self.check_snapshot_space(effects);
        }
        if self.raft_group.store().outgoing.start_build() {
            self.log_retention.on_snapshot_requested(self.store_context.liveness.ticks());
            effects
                .apply
                .push(ApplyMessage::Snapshot { region_id: self.region_id(), serial: self.serial });
        }
    }

    /// Handles the result of a snapshot build.
    pub fn on_snapshot_built(&mut self, result: Result<Box<raft::eraftpb::Snapshot>, BuildError>) {
        if let Err(reason) = &result {
            warn!(self.store_context.logger, "a snapshot could not be built";
                "region" => self.region().id, "reason" => %reason);
        }
        let succeeded = result.is_ok();
        if let Ok(snapshot) = &result {
            self.raft_group.mut_store().outgoing.stored_index = Some(snapshot.get_metadata().index);
        }
        let storage = self.raft_group.store();
        storage.outgoing.on_built(result.ok().filter(|snapshot| storage.can_send(snapshot)));

        if succeeded && self.is_active() {
            // Raft takes the snapshot when the follower responds, so prompt it now. A failed build waits for the next
            // regular heartbeat, since an immediate retry would fail again.
            self.raft_group.ping();
        }
    }

    /// Handles the result of a snapshot transfer.
    pub fn on_snapshot_sent(&mut self, to: PeerId, arrived: bool) {
        // For a paused follower this is the late result of an earlier transfer, which must not end the pause.
        if self.is_active() && !self.is_follower_paused(to.get()) {
            if arrived && let Some(leader) = self.role.leader_mut() {
                leader.followers.restart_stall(to, self.store_context.config.election_ticks);
                self.retain_log_for(to);
            }
            let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
            self.raft_group.report_snapshot(to.get(), status);
        }

        // Retry with the same files if possible, to avoid another build.
        if !arrived {
            let region_id = self.region_id().get();
            let snapshots = &self.store_context.snapshots;
            let storage = self.raft_group.store();
            storage.outgoing.offer_again(self.log_limit_factor() > 1, |snapshot| {
                let metadata = snapshot.get_metadata();
                let id = SnapshotId { region_id, term: metadata.term, index: metadata.index };
                storage.can_send(snapshot) && snapshots.contains(id, Side::Sender)
            });
        }
    }

    /// Schedules the removal of built snapshots once no follower waits for one. A store from which many replicas are
    /// moved would otherwise keep a second copy of each.
    pub(super) fn tick_outgoing_snapshot(&mut self, effects: &mut Effects) {
        let outgoing = &self.raft_group.store().outgoing;
        let Some(index) = outgoing.stored_index else { return };
        if !self.is_leader() {
            outgoing.discard();
        }

        let is_being_sent =
            self.raft_group.raft.prs().iter().any(|(_, progress)| is_receiving_snapshot(progress));
        if !outgoing.is_pending() && !is_being_sent {
            self.raft_group.mut_store().outgoing.stored_index = None;
            let region_id = self.region_id();
            effects.background.push(BackgroundTask::RemoveSnapshots { region_id, index });
        }
    }

    /// Returns whether raft may see this snapshot, and reserves its range unless it is stale (step 1).
    pub(super) fn check_and_reserve_snapshot(
        &mut self,
        message: &Message,
        effects: &mut Effects,
    ) -> bool {
        let metadata = message.get_snapshot().get_metadata();
        let Some(region) = region_of(message) else { return false };
        let is_stale = metadata.index <= self.raft_group.raft.raft_log.committed
            || message.term < self.raft_group.raft.term;
        if is_stale {
            // Let raft respond with its current position, unless the snapshot contradicts the committed entry.
            let log = &self.raft_group.raft.raft_log;
            return metadata.index != log.committed
                || log.match_term(metadata.index, metadata.term)
                || message.term < self.raft_group.raft.term;
        }

        if !is_consistent(message, &region) {
            return false;
        }
        let lists_this_replica = region.peer_by_id(self.peer.peer_id()).is_some();
        let has_pending_snapshot = self.raft_group.snap().is_some() || self.installing.is_some();
        if !lists_this_replica || region.id != self.region().id || has_pending_snapshot {
            return false;
        }
        if region.epoch().version <= self.region().epoch().version && self.may_be_absorbed_here() {
            // The target could take over the range, and write to it, in the middle of the installation.
            return false;
        }

        let mut meta = self.store_context.meta.lock();
        let region_id = self.region_id();
        let region_exists =
            meta.region(region_id).is_some() || meta.reserved_child(region_id).is_some();
        if region_exists && !self.is_initialised() {
            // A split applied here has created the region, and its replica is about to replace this one.
            return false;
        }

        let conflict = meta.snapshot_conflict(&region);
        planted_bug!(SnapshotOverRegion, let conflict = None);
        if let Some(other) = conflict {
            drop(meta);
            info!(self.store_context.logger, "a snapshot has to wait for its range";
                "region" => region.id, "held by" => %other);
            effects.store.push(StoreMessage::Unpark(region.region_id()));

            // The overlapping replica may be stale. Wake it so that it checks its membership.
            effects.workers.push(WorkerMessage::Wake { region_id: other.region_id() });
            return false;
        }

        let id = SnapshotId { region_id: region.id, term: metadata.term, index: metadata.index };
        meta.accept_snapshot(Arc::new(region));
        drop(meta);

        // The reservation protects the files from now on. If they were already removed, raft resends them.
        let has_files = self.store_context.snapshots.contains(id, Side::Receiver);
        if !has_files {
            info!(self.store_context.logger, "the files of a snapshot are gone"; "snapshot" => %id);
            self.store_context.meta.lock().release_snapshot(self.region_id());
        }
        has_files
    }

    /// Releases the reserved range if raft ignored the snapshot (step 2).
    pub(super) fn release_refused_snapshot(&mut self) {
        // Raft also ignores a duplicate of the snapshot being installed, whose range must stay reserved.
        if self.raft_group.snap().is_none() && self.installing.is_none() {
            self.store_context.meta.lock().release_snapshot(self.region_id());
        }
    }

    /// Replaces the log and the region with those of the Ready's snapshot (step 3). Returns the log operations, and the
    /// data engine batch that must be durable before them.
    pub(super) fn accept_snapshot(
        &mut self,
        ready: &Ready,
        task: u64,
    ) -> (Vec<LogOperation>, Option<WriteBatch>) {
        assert!(self.installing.is_none(), "a Ready was taken during a snapshot installation");
        assert!(self.unpersisted.is_empty(), "a snapshot was accepted with log writes in flight");

        let snapshot = ready.snapshot();
        let metadata = snapshot.get_metadata();
        let data = RaftSnapshotData::decode(snapshot.data.clone())
            .expect("the snapshot was decoded on receipt");
        let region = Arc::new(data.region.expect("the region was checked on receipt"));
        let index = metadata.index;
        let term = metadata.term;
        assert!(
            index > self.apply.applied_index(),
            "snapshot of {region} is not ahead of the applied index"
        );

        let state = RaftApplyState {
            applied_index: index,
            truncated_state: Some(RaftTruncatedState { index, term }),
            commit_index: index,
            commit_term: term,
            newest_commit: data.newest_commit,
            gc: data.gc,
        };

        let storage = self.raft_group.mut_store();
        let operations =
            storage.restore(region.clone(), RaftTruncatedState { index, term }, ready.hs());
        let raft_state = local_state(storage.log.hard_state(), index).encode_to_vec();

        let mut batch = WriteBatch::new();
        let region_state = RegionLocalState {
            state: PeerState::Applying.into(),
            ..normal_state(&region, data.merge.clone())
        };
        put_region_state(&mut batch, &region_state);

        // The snapshot overwrites the data of neighbours that were absorbed meanwhile, so they must never start again.
        let absorbed = self.store_context.meta.lock().absorbed_by(&region);
        planted_bug!(SourceSurvivesSnapshot, let absorbed = None);
        for source in absorbed.iter() {
            put_region_state(&mut batch, &region_gone_state(source));
        }

        // With these states, recovery can reset the log and repeat the installation after a crash.
        batch.put(ColumnFamily::Raft, keys::apply_state(region.id), state.encode_to_vec());
        batch.put(ColumnFamily::Raft, keys::snapshot_raft_state(region.id), raft_state);

        let id = SnapshotId { region_id: region.id, term, index };
        self.drop_delegate();

        // The snapshot may or may not include these proposals, and their entries will never be applied here.
        let reason = "its entry was superseded by a snapshot";
        self.proposals.abandon_while(|proposal| proposal.index <= index, reason);
        self.installing = Some(InstallingSnapshot {
            task,
            id,
            region,
            merge: data.merge,
            state,
            acknowledgements: Vec::new(),
        });
        (operations, Some(batch))
    }

    /// Takes the acknowledgements of a snapshot that was just accepted out of `messages`, and keeps them for step 5.
    ///
    /// The snapshot is durable sooner, but the replica can neither vote nor append until it is installed. If it seemed
    /// to have caught up, the scheduler would remove the voter that it replaces, or let another store restart.
    pub(super) fn hold_snapshot_acknowledgements(&mut self, messages: &mut Vec<Message>) {
        planted_bug!(AcknowledgeBeforeInstall, return);
        if let Some(installing) = &mut self.installing {
            let held = messages.extract_if(.., |message| is_append_response(message));
            installing.acknowledgements.extend(held);
        }
    }

    /// Starts loading the snapshot's files (step 4), if `task` is the one that made its acceptance durable.
    pub(super) fn on_snapshot_persisted(&mut self, task: u64, effects: &mut Effects) {
        let Some(installing) = &self.installing else { return };
        if installing.task != task {
            return;
        }

        effects.background.push(BackgroundTask::InstallSnapshot {
            id: installing.id,
            region: installing.region.clone(),
            serial: self.serial,
            step: 0,
        });
    }

    /// Restarts an installation that a shutdown interrupted (step 4), if the store's recovery has left it to the
    /// replica.
    pub(super) fn resume_installation(&mut self, effects: &mut Effects) {
        if !self.store_context.meta.lock().has_accepted_snapshot(self.region_id()) {
            return;
        }

        let region = self.region().clone();
        let RaftTruncatedState { index, term } =
            self.apply.state().truncated_state.unwrap_or_default();
        // The acceptance is already durable, so it gets the number 0, which no task of this replica has.
        self.installing = Some(InstallingSnapshot {
            task: 0,
            id: SnapshotId { region_id: region.id, term, index },
            region,
            merge: self.merge.step(),
            state: self.apply.state(),
            acknowledgements: Vec::new(),
        });
        self.on_snapshot_persisted(0, effects);
    }

    /// Resumes the replica from the state of the installed snapshot (step 5).
    pub fn on_snapshot_installed(&mut self, effects: &mut Effects) {
        let installing = self.installing.take().expect("an installation was in progress");
        let InstallingSnapshot { region, merge, state, acknowledgements, .. } = installing;
        info!(self.store_context.logger, "snapshot installed"; "region" => region.id, "index" => state.applied_index);

        let mut meta = self.store_context.meta.lock();
        let former = meta.region(region.region_id()).cloned();
        meta.release_snapshot(region.region_id());
        let absorbed = meta.set_merged_region(region.clone(), self.peer.peer_id());
        drop(meta);

        // The region may have shrunk. Clear the parts of its old range that no region here owns.
        for former in former.iter().chain(&absorbed) {
            effects.background.push(BackgroundTask::CleanRange { range: former.bounds().into() });
        }

        self.set_merge(merge);
        self.apply = ApplyProgress::new(state, state.commit_term);
        self.size.forget();
        self.peer =
            *region.peer_by_id(self.peer.peer_id()).expect("the snapshot lists this replica");
        effects.store.push(StoreMessage::Unpark(region.region_id()));

        if self.is_destroying() {
            return self.continue_destroy(effects);
        }
        if self.policy().installs_snapshots_in_background {
            // Drop the heartbeat responses that accumulated during the installation: each would make the leader send
            // entries.
            self.raft_group.raft.msgs.clear();
        }

        self.register_applier(effects);
        self.raft_group.advance_apply_to(state.applied_index);
        self.send_all(acknowledgements, effects);
        super::assert_same_configuration(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_that_no_leader_can_have_made_is_inconsistent() {
        let peers = vec![metapb::Peer { id: 11, ..Default::default() }];
        let region = metapb::Region { peers, end_key: "m".into(), ..Default::default() };
        let mut message = Message { term: 6, ..Message::default() };
        assert!(!is_consistent(&message, &region), "it has other members");
        message.mut_snapshot().mut_metadata().set_conf_state(conf_state(&region));
        assert!(is_consistent(&message, &region));
        let empty = metapb::Region { start_key: "m".into(), ..region.clone() };
        assert!(!is_consistent(&message, &empty));
        message.mut_snapshot().mut_metadata().term = 7;
        assert!(!is_consistent(&message, &region));
    }
}
