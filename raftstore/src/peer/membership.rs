//! Membership changes and leader transfer.
//!
//! A single change takes effect directly. Several at once enter a joint configuration, and an empty request leaves it.
//! Raft's configuration change and the region's new peer list derive from the same request; raft is updated after the
//! apply worker has stored the list.
//!
//! **Invariants.** At most one change is in progress, and a joint configuration can only be left. After each change,
//! raft's configuration equals the region's. A leader that removes itself first broadcasts its commit index.
//! Asserted in `assert_same_configuration`. Checked by
//! `an_admin_command_is_refused_until_the_previous_one_is_applied` and
//! `one_change_is_made_at_once_and_several_go_through_the_joint_configuration`.

use std::sync::Arc;

use raft::ProgressState;
use raft::eraftpb::ConfChangeV2;
use skerry_proto::metapb::{self, PeerRole};
use skerry_proto::raft_cmdpb::{ChangePeerV2Request, TransferLeaderRequest, admin_request};
use skerry_proto::raft_serverpb::CheckState;
use slog::info;

use super::{Peer, assert_same_configuration, epoch_not_match};
use crate::message::effects::Effects;
use crate::message::reply::{Refusal, Reply};
use crate::message::{AdminResult, Waiters};
use crate::planted::planted_bug;
use crate::region::state::to_conf_change;
use crate::region::{are_changes_supported, change_peers};

/// How many entries the target of a leader transfer may lag.
const TRANSFER_LAG_MAX: u64 = 128;

impl Peer {
    /// Validates and proposes a membership change.
    pub(super) fn propose_membership(
        &mut self,
        epoch: &metapb::RegionEpoch,
        request: ChangePeerV2Request,
        reply: Reply<AdminResult>,
    ) {
        if let Err(refusal) = self.check_membership(epoch, &request) {
            return reply.refuse(refusal);
        }

        self.propose_writes();
        let change = to_conf_change(&request);
        let data = self.encode_admin(admin_request::Command::ChangePeerV2(request));
        match self.raft_group.propose_conf_change(data, change) {
            Ok(()) => {
                self.track_proposal(Waiters::Admin(Some(reply)));
                self.proposals.on_change_proposed(self.raft_group.raft.raft_log.last_index());
            }
            Err(_) => reply.refuse(self.dropped_proposal_refusal()),
        }
    }

    /// Checks that a change is valid now, and that the group can still commit afterwards.
    fn check_membership(
        &self,
        epoch: &metapb::RegionEpoch,
        request: &ChangePeerV2Request,
    ) -> Result<(), Refusal> {
        if epoch.conf_ver != self.region().epoch().conf_ver {
            return Err(epoch_not_match(self.region()));
        }
        self.check_region_change_allowed()?;
        if !are_changes_supported(request) {
            // No replica of this version could apply it.
            return Err(Refusal::Admin("unknown kind of membership change".to_string()));
        }
        if self.raft_group.raft.has_pending_conf() {
            return Err(Refusal::Busy("another membership change is in progress"));
        }

        let new_region = change_peers(self.region(), request)?;
        let new_role = new_region.peer_by_id(self.peer.peer_id()).map(metapb::Peer::role);
        let remains_voter = matches!(
            new_role,
            Some(PeerRole::Voter | PeerRole::IncomingVoter | PeerRole::DemotingVoter)
        );

        // Leaving the joint configuration must always be possible: a leader that it demotes steps down.
        if !remains_voter && !request.changes.is_empty() {
            let reason =
                "the leader must transfer leadership before it is removed or demoted".to_string();
            return Err(Refusal::Admin(reason));
        }
        self.check_promoted(&new_region)?;
        self.check_quorum_after(&new_region)
    }

    /// Checks that every new voter is a learner that needs no snapshot; otherwise the group might be unable to commit
    /// for a long time. An uninitialised replica must not vote either: its vote can be lost when a split initialises
    /// it, or when a restart finds an earlier replica's tombstone.
    fn check_promoted(&self, new_region: &metapb::Region) -> Result<(), Refusal> {
        let raft = &self.raft_group.raft;
        for peer in new_region.peers.iter().filter(|peer| !peer.is_learner()) {
            let Some(member) = self.region().peer_by_id(peer.peer_id()) else {
                return Err(Refusal::Admin(format!("{peer} must be added as a learner first")));
            };
            if !member.is_learner() {
                continue;
            }

            if self.is_follower_paused(peer.id) {
                return Err(Refusal::Admin(format!("{peer} lags because its disk is full")));
            }
            let truncated = self.raft_group.store().log.truncated().index;
            if raft.prs().get(peer.id).is_none_or(|progress| progress.matched < truncated) {
                return Err(Refusal::Admin(format!("{peer} still needs a snapshot")));
            }
        }
        Ok(())
    }

    /// Checks that a majority of the resulting voters has been heard from recently.
    fn check_quorum_after(&self, new_region: &metapb::Region) -> Result<(), Refusal> {
        let timeout = 2 * self.store_context.config.election_ticks as u64;
        let voters = new_region
            .peers
            .iter()
            .filter(|peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter));

        // Messages from before this replica became leader do not show that their sender follows it.
        let leader_since = self.role.leader().map_or(0, |leader| leader.since);
        let is_recent = |tick: u64| tick > leader_since && tick + timeout >= self.ticks;
        let is_alive = |peer: &&metapb::Peer| {
            peer.id == self.peer.id
                || self.region().peer_by_id(peer.peer_id()).is_none()
                || (!self.is_absent(peer.peer_id())
                    && self.contacts.last_heard(peer.peer_id()).is_some_and(is_recent))
        };

        let voter_count = voters.clone().count();
        let alive_count = voters.filter(is_alive).count();
        if alive_count > voter_count / 2 {
            Ok(())
        } else {
            // Retryable: a new leader has not heard from its followers yet, but soon will.
            Err(Refusal::Busy("too few responsive voters would be left"))
        }
    }

    /// Adopts an applied membership change.
    pub(super) fn on_membership_changed(
        &mut self,
        region: Arc<metapb::Region>,
        change: &ConfChangeV2,
        effects: &mut Effects,
    ) {
        info!(self.store_context.logger, "peers have changed: {}", region);
        let Some(local_peer) = region.peer_by_id(self.peer.peer_id()).copied() else {
            return self.on_removed(region, effects);
        };
        self.peer = local_peer;
        self.hibernation.on_members_changed(self.ticks);

        let is_new = |peer: &metapb::Peer| self.region().peer_by_id(peer.peer_id()).is_none();
        let has_new_member = region.peers.iter().any(is_new);
        self.contacts.on_members_changed(&region, self.ticks);
        if let Some(leader) = self.role.leader_mut() {
            leader.absences.on_members_changed(&region);
        }

        self.raft_group.mut_store().set_region(region.clone());

        // A pending snapshot has already given raft a configuration newer than this change.
        if self.raft_group.snap().is_none() {
            self.apply_conf_change(change);
        }
        if has_new_member {
            // The first heartbeat creates the new replica, so send it now.
            self.raft_group.ping();
        }
        self.step_down_if_demoted();
        self.handle_role_change(effects);

        self.store_context.meta.lock().set_region(region, local_peer.peer_id());

        self.update_delegate();
        self.report(effects);
    }

    /// Updates raft's configuration to match the region, which already includes `change`.
    fn apply_conf_change(&mut self, change: &ConfChangeV2) {
        self.raft_group.apply_conf_change(change).expect("the apply worker validated the change");
        planted_bug!(JointLeftEarly if change.changes.len() > 1, super::planted::leave_joint(self));
        assert_same_configuration(self);
    }

    /// Makes a leader that became a learner step down. Raft would let it keep leading, and no other would ever be
    /// elected.
    fn step_down_if_demoted(&mut self) {
        if self.is_leader() && self.peer.is_learner() {
            let term = self.raft_group.raft.term;
            self.raft_group.raft.become_follower(term, raft::INVALID_ID);
            self.seed_election_timeout();
        }
    }

    /// Destroys this replica after it has applied its own removal.
    fn on_removed(&mut self, region: Arc<metapb::Region>, effects: &mut Effects) {
        if self.is_leader() {
            // The followers must learn that the removal is committed. No further Ready is taken, so send the heartbeats
            // directly.
            self.raft_group.ping();
            let messages = std::mem::take(&mut self.raft_group.raft.msgs);
            self.send_all(messages, effects);
        }
        self.raft_group.mut_store().set_region(region);
        self.start_destroy("it was removed from the region", effects);
    }

    /// Transfers leadership to the requested peer, or to the best of several.
    pub(super) fn transfer_leader(
        &mut self,
        request: &TransferLeaderRequest,
        reply: Reply<AdminResult>,
    ) {
        let candidates =
            if request.peers.is_empty() { request.peer.as_slice() } else { &request.peers[..] };
        match self.best_transferee(candidates) {
            Some(transferee) => {
                self.write_out_locks();
                self.begin_transfer(transferee);
                self.mark_transfer_as_planned();
                reply.done(AdminResult { regions: vec![self.region().clone()] });
            }
            None => {
                let reason = "none of the named peers can lead now: the target must be a caught-up voter with disk space";
                reply.refuse(Refusal::Admin(reason.to_string()));
            }
        }
    }

    /// Returns the eligible candidate with the longest matching log, preferring those that still respond. A silent one
    /// may be gone: a leader whose disk hangs can commit a removal, but not apply it.
    pub(super) fn best_transferee(&self, candidates: &[metapb::Peer]) -> Option<metapb::Peer> {
        let matched = |peer: &&metapb::Peer| {
            self.raft_group.raft.prs().get(peer.id).map_or(0, |progress| progress.matched)
        };
        let others = candidates.iter().filter(|peer| peer.id != self.peer.id);
        others
            .filter(|peer| self.is_eligible_transferee(peer))
            .max_by_key(|peer| (self.is_recently_active(peer.peer_id()), matched(peer)))
            .copied()
    }

    pub(super) fn begin_transfer(&mut self, transferee: metapb::Peer) {
        let Some(leader) = self.role.leader_mut() else { return };
        leader.transfer_started_at = self.ticks;
        self.raft_group.transfer_leader(transferee.id);
    }

    /// Whether `peer` is a voter on a store that is neither evicted nor fuller than this one, and has the latest region
    /// change and nearly the whole log.
    fn is_eligible_transferee(&self, peer: &metapb::Peer) -> bool {
        let raft = &self.raft_group.raft;
        let member = self.region().peer_by_id(peer.peer_id());
        let is_voter = member.is_some_and(|member| {
            matches!(member.role(), PeerRole::Voter | PeerRole::IncomingVoter)
        });
        let last_index = raft.raft_log.last_index();
        let matched_min =
            self.proposals.change_index().max(last_index.saturating_sub(TRANSFER_LAG_MAX));

        is_voter
            && !self.is_absent(peer.peer_id())
            && self.store_context.checks.state_of(peer.store()) != CheckState::Evicted
            && !self.has_fuller_disk(peer)
            && !self.is_follower_paused(peer.id)
            && raft.prs().get(peer.id).is_some_and(|progress| {
                let is_replicating = progress.state == ProgressState::Replicate;

                // A follower that was unreachable stays in the probe state until the next write, which an idle region
                // may never get.
                let is_caught_up = progress.recent_active && progress.matched == last_index;
                progress.matched >= matched_min && (is_replicating || is_caught_up)
            })
    }
}
