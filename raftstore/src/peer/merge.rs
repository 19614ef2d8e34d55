//! Region merges: a *source* gives its range to a neighbour on the same stores, the *target*.
//!
//! 1. The source commits **freeze**, which names the target and its epoch. A frozen replica serves nothing.
//! 2. Each frozen replica waits until the target on its store is at that epoch. From then on its messages confirm that.
//! 3. Once **every** replica has confirmed, the source's leader sends a request to the target on its own store.
//! 4. The target commits **absorb**. Each store gives it the range and destroys the source, without moving any data.
//!
//! If a replica stays silent, the source's leader asks the target to commit **decline** instead, which only raises its
//! version. When the target has left the named epoch in any way but by the absorb, the source commits **thaw**.
//!
//! So the target's log alone decides, and no replica ever needs the log of another region.
//!
//! A store that misses the absorb gets a snapshot of the target instead. If the snapshot overlaps the source, it
//! destroys the source ([`super::snapshot`]). Otherwise the source learns from another store that its region is gone.
//!
//! **Invariants.**
//!
//! 1. While the target on a store can still apply the absorb, the frozen source there keeps its data untouched.
//! 2. An absorbed source never thaws. A store may see a later target without having seen the absorb, and propose a
//!    thaw. But the target does not change again until a majority has destroyed the source, so that thaw cannot commit.
//!
//! Checked by `a_merge_without_its_frozen_source_stops_the_store` and `swarm_seeds_hold`.
//!
//! The scheduler chooses the regions to merge, and moves them to the same stores beforehand.

use std::collections::BTreeMap;
use std::sync::Arc;

use skerry_proto::mergepb::Step;
use skerry_proto::mergepb::step::Kind;
use skerry_proto::metapb::{self, Region, RegionEpoch};
use skerry_proto::raft_cmdpb::admin_request;
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, PeerState};
use skerry_proto::types::PeerId;
use slog::info;

use super::destroy::DestroyPlan;
use super::{Peer, epoch_not_match};
use crate::message::effects::Effects;
use crate::message::reply::{Refusal, Reply};
use crate::message::{AdminResult, Waiters, WorkerMessage};
use crate::planted::planted_bug;
use crate::region::check_merge;
use crate::region::size::SizeEstimate;
use crate::region::state::region_state;

/// How many entries a replica may lag when its region is frozen. Clients wait until it has caught up.
const LAG_MAX: u64 = 128;

/// A replica's part in a merge.
#[derive(Debug, Default)]
pub(super) struct MergeState {
    /// The region's latest change, if that was a freeze or an absorb.
    step: Option<Step>,
    /// The tick at which `step` was adopted.
    since: u64,
    /// Whether this replica has completed its part of `step`.
    is_done: bool,
    /// For each other member, the highest region version at which it has reported a completed step.
    done_versions: BTreeMap<PeerId, u64>,
    /// The tick and the kind of the latest request to the target.
    last_request: Option<(u64, Kind)>,
}

impl MergeState {
    /// The step that is stored with the region.
    pub(super) fn step(&self) -> Option<Step> {
        self.step.clone()
    }
}

/// A frozen source's view of the target on its own store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TargetState {
    /// The target has not reached the epoch that the freeze names.
    Behind,
    /// The target is at the epoch that the freeze names.
    Ready,
    /// The target has taken over the source's range.
    HasAbsorbed,
    /// The target has left the named epoch, or this store, without taking the source's range.
    MovedOn,
}

impl Peer {
    // ---- The source ---------------------------------------------------------------------------------

    /// Validates and proposes the freeze that the scheduler has requested (step 1).
    pub(super) fn begin_merge(
        &mut self,
        epoch: &RegionEpoch,
        step: Step,
        reply: Reply<AdminResult>,
    ) {
        match self.check_freeze(epoch, &step) {
            Ok(()) => self.propose_merge_step(step, Some(reply)),
            Err(refusal) => reply.refuse(refusal),
        }
    }

    fn check_freeze(&self, epoch: &RegionEpoch, step: &Step) -> Result<(), Refusal> {
        let Some(target) = step.target() else {
            return Err(Refusal::Admin("a merge begins with a freeze".to_string()));
        };
        if *epoch != self.region().epoch() {
            return Err(epoch_not_match(self.region()));
        }
        self.check_region_change_allowed()?;
        check_merge(self.region(), target)?;
        self.check_policy_allows_merge(self.region())?;
        self.check_policy_allows_merge(target)?;

        let meta = self.store_context.meta.lock();
        let is_current = meta.region(target.region_id()).is_some_and(|local| **local == *target);
        if !is_current || meta.is_frozen(target.region_id()) {
            return Err(Refusal::Busy("the target of the merge is changing"));
        }

        if self.region().peers.iter().all(|peer| self.is_caught_up_for_merge(peer)) {
            Ok(())
        } else {
            Err(Refusal::Busy("a merge needs every replica, and one lags or is not responding"))
        }
    }

    fn is_caught_up_for_merge(&self, peer: &metapb::Peer) -> bool {
        if peer.id == self.peer.id {
            return true;
        }

        let raft = &self.raft_group.raft;
        let is_alive = self.is_recently_active(peer.peer_id());
        let truncated = self.raft_group.store().log.truncated().index;
        let matched_min = raft.raft_log.last_index().saturating_sub(LAG_MAX).max(truncated);
        is_alive
            && !self.is_follower_paused(peer.id)
            && raft.prs().get(peer.id).is_some_and(|progress| progress.matched >= matched_min)
    }

    /// Advances the merge of a frozen source according to the state of the local target: confirms the freeze, requests
    /// the target's decision (steps 2 and 3), or thaws. Runs in every round; a frozen replica never hibernates.
    pub(super) fn drive_merge(&mut self, effects: &mut Effects) {
        if !self.is_frozen() || !self.is_active() || self.installing.is_some() {
            return;
        }

        let target = self.merge_target().expect("a frozen replica has a target").clone();
        let timeout = self.store_context.config.election_ticks as u64;
        let leader_since = self.role.leader().map_or(0, |leader| leader.since);
        let is_overdue = self.ticks - self.merge.since.max(leader_since) > timeout;
        let state = self.local_target_state(&target);
        planted_bug!(ThawUnasked if is_overdue && state == TargetState::Ready, let state = TargetState::MovedOn);

        match state {
            TargetState::HasAbsorbed => {
                self.start_destroy_with(DestroyPlan::RegionGone, "its region was merged", effects)
            }
            TargetState::Ready if self.is_leader() => {
                self.merge.is_done = true;
                let all_are_done =
                    self.region().peers.iter().all(|peer| self.is_merge_step_done_by(peer));
                planted_bug!(AbsorbBeforeAll, let all_are_done = self.is_merge_step_done_by_majority());
                if all_are_done {
                    self.request_target_step(target, Kind::Absorb, effects);
                } else if is_overdue {
                    self.request_target_step(target, Kind::Decline, effects);
                }
            }
            TargetState::Ready => self.finish_merge_step(effects),
            TargetState::MovedOn if self.is_leader() && self.check_no_pending_change().is_ok() => {
                self.propose_merge_step(Step::new(Kind::Thaw, target), None);
            }
            // The target may never arrive here, while other stores can see what became of it.
            TargetState::Behind if self.is_leader() && is_overdue => {
                self.merge.since = self.ticks;
                let members = self.region().peers.clone();
                self.try_transfer_leader(&members, "the target of its merge lags on this store");
            }
            TargetState::MovedOn | TargetState::Behind => {}
        }
    }

    fn local_target_state(&self, target: &Region) -> TargetState {
        let meta = self.store_context.meta.lock();
        // An absorb removes the source from the store's meta.
        if meta.region(self.region_id()).is_none() {
            return TargetState::HasAbsorbed;
        }

        match meta.region(target.region_id()).map(|region| region.epoch()) {
            Some(epoch) if epoch == target.epoch() => return TargetState::Ready,
            Some(epoch) if epoch.is_stale(&target.epoch()) => return TargetState::Behind,
            Some(_) => return TargetState::MovedOn,
            None => drop(meta),
        }

        // This store has no replica of the target. The stored state shows whether it is yet to come or was removed.
        let state = region_state(&*self.store_context.engine, target.region_id());
        let state = state
            .unwrap_or_else(|error| crate::corruption::exit_on_error(&error))
            .unwrap_or_default();
        let local_peer_id =
            |region: &Region| region.peer_on_store(self.store_context.store_id).map(|peer| peer.id);
        let has_left = state.region.as_ref().and_then(local_peer_id) >= local_peer_id(target);
        if state.is_region_gone || (state.state() == PeerState::Tombstone && has_left) {
            TargetState::MovedOn
        } else {
            TargetState::Behind
        }
    }

    /// Requests an absorb or a decline from the target. The request is repeated once per tick, because it may be lost
    /// or find the target without a leader.
    fn request_target_step(&mut self, target: Region, kind: Kind, effects: &mut Effects) {
        let request = Some((self.ticks, kind));
        if self.merge.last_request != request {
            self.merge.last_request = request;
            let step = Step::new(kind, Region::clone(self.region()));
            effects.workers.push(WorkerMessage::Merge { target: Box::new(target), step });
        }
    }

    /// Whether the target on this store may yet apply the absorb of this replica (invariant 1).
    pub(super) fn may_be_absorbed_here(&self) -> bool {
        self.merge_target()
            .is_some_and(|target| self.local_target_state(target) != TargetState::MovedOn)
    }

    /// Handles a notification that the region no longer exists. The sender repeats it in response to every message from
    /// this replica.
    pub(super) fn on_region_gone(&mut self, from: metapb::Peer, effects: &mut Effects) {
        let must_stay = self.may_be_absorbed_here();
        planted_bug!(SourceDroppedEarly, let must_stay = false);
        if must_stay {
            return;
        }

        let is_from_scheduler = from.id == raft::INVALID_ID;
        if is_from_scheduler {
            // The scheduler sees only that other regions have these keys. After a merge and a split the region may
            // still exist elsewhere, so this must not become a tombstone that destroys other replicas.
            self.start_destroy("other regions have all its keys", effects);
        } else {
            let reason = "its region no longer exists";
            self.start_destroy_with(DestroyPlan::RegionGone, reason, effects);
        }
    }

    fn merge_target(&self) -> Option<&Region> {
        self.merge.step.as_ref()?.target()
    }

    /// Whether this replica is the source of a merge in progress.
    pub(super) fn is_frozen(&self) -> bool {
        self.merge_target().is_some()
    }

    /// Whether merges allow reads. A frozen replica serves none, because the target may already accept writes for its
    /// range on another store.
    pub(super) fn may_serve_reads(&self) -> bool {
        planted_bug!(FrozenServesReads, return true);
        !self.is_frozen()
    }

    /// Returns a frozen replica's refusal. It makes a client look up the key again after a short pause, whereas *busy*
    /// would make it wait for seconds.
    pub(super) fn frozen_refusal(&self) -> Refusal {
        Refusal::RegionNotFound(self.region_id())
    }

    // ---- The target ---------------------------------------------------------------------------------

    /// Handles a request from the frozen source on this store, which is meant for the target at `epoch`.
    pub fn on_merge_request(&mut self, epoch: RegionEpoch, step: Step, effects: &mut Effects) {
        if self.is_leader() {
            return self.decide_merge(epoch, step);
        }

        // A follower forwards the request to its leader.
        if let Some(leader) = self.leader()
            && self.is_active()
            && epoch == self.region().epoch()
        {
            let extra = ExtraMessage {
                r#type: ExtraMessageType::MsgMerge.into(),
                merge: Some(Box::new(step)),
                ..ExtraMessage::default()
            };
            self.send_extra_message(leader, extra, effects);
        }
    }

    /// Proposes the requested absorb (step 4) or decline. A request that cannot be granted now is dropped, since the
    /// source repeats it.
    pub(super) fn decide_merge(&mut self, epoch: RegionEpoch, step: Step) {
        let is_current = epoch == self.region().epoch();
        planted_bug!(AbsorbAtAnyEpoch, let is_current = true);
        let is_valid = matches!(step.kind(), Kind::Absorb | Kind::Decline)
            && step.other.as_ref().is_some_and(|source| check_merge(source, self.region()).is_ok());

        if self.is_active()
            && self.is_leader()
            && is_current
            && is_valid
            && self.check_region_change_allowed().is_ok()
        {
            self.propose_merge_step(step, None);
        }
    }

    // ---- Both ---------------------------------------------------------------------------------------

    /// Refuses region changes of a frozen source, and of a target whose source could still thaw (invariant 2).
    pub(super) fn check_not_merging(&self) -> Result<(), Refusal> {
        if self.is_frozen() || (self.merge.step.is_some() && !self.is_merge_step_done_by_majority())
        {
            Err(Refusal::Busy("the region is being merged"))
        } else {
            Ok(())
        }
    }

    fn propose_merge_step(&mut self, step: Step, reply: Option<Reply<AdminResult>>) {
        self.propose_writes();
        self.write_out_locks();
        let data = self.encode_admin(admin_request::Command::Merge(step));
        if self.propose(data, Waiters::Admin(reply)) {
            self.proposals.on_change_proposed(self.raft_group.raft.raft_log.last_index());
        }
    }

    /// Adopts an applied step.
    pub(super) fn on_merge_applied(
        &mut self,
        region: Arc<Region>,
        step: Step,
        effects: &mut Effects,
    ) {
        let kind = step.kind();
        let other = step.other.clone().unwrap_or_default();
        info!(self.store_context.logger, "merge step applied"; "step" => ?kind, "region" => region.id,
            "other" => %other);

        self.raft_group.mut_store().set_region(region.clone());
        self.store_context.meta.lock().set_merged_region(region, self.peer.peer_id());
        self.set_merge(matches!(kind, Kind::Freeze | Kind::Absorb).then_some(step));

        // Wake the other region, because its next step depends on the state of this one.
        effects.workers.push(WorkerMessage::Wake { region_id: other.region_id() });
        if !self.is_active() {
            return;
        }

        if kind == Kind::Absorb {
            self.size.estimate =
                SizeEstimate { is_upper_bound: false, is_known: false, ..self.size.estimate };
            self.measure_if_due(effects);
        }
        self.update_delegate();
        self.report(effects);
    }

    /// Adopts the step that is stored with the region.
    pub(super) fn set_merge(&mut self, step: Option<Step>) {
        if step.is_none() && self.merge.step.is_none() {
            return;
        }

        // Keep the confirmations: a follower may have completed the step before this replica applied it.
        let done_versions = std::mem::take(&mut self.merge.done_versions);
        let is_done = step.as_ref().is_some_and(|step| step.kind() == Kind::Absorb);
        self.merge =
            MergeState { step, since: self.ticks, is_done, done_versions, last_request: None };

        let target = self.merge_target().map(Region::region_id);
        self.store_context.meta.lock().set_frozen(self.region_id(), target);
        if !self.may_serve_reads() {
            self.drop_delegate();
        }
    }

    /// Confirms a follower's freeze to its leader (step 2). Does not wait for the next heartbeat, because clients are
    /// blocked.
    fn finish_merge_step(&mut self, effects: &mut Effects) {
        let was_done = std::mem::replace(&mut self.merge.is_done, true);
        if !was_done && let Some(leader) = self.leader() {
            self.send_extra(leader, ExtraMessageType::MsgRegionWakeUp, effects);
        }
    }

    /// Returns the `merge_version` of outgoing messages: the region's version if the merge step is completed here, or
    /// else 0. A replica whose data is about to be replaced by a snapshot confirms nothing.
    pub(super) fn merge_version(&self) -> u64 {
        let is_done =
            self.merge.is_done && self.installing.is_none() && self.raft_group.snap().is_none();
        if is_done { self.region().epoch().version } else { 0 }
    }

    /// Records the `merge_version` of an incoming message.
    pub(super) fn record_merge_version(&mut self, from: metapb::Peer, version: u64) {
        if version > 0 {
            let region = self.raft_group.store().region();
            let highest = self.merge.done_versions.entry(from.peer_id()).or_default();
            *highest = version.max(*highest);
            self.merge.done_versions.retain(|id, _| region.peer_by_id(*id).is_some());
        }
    }

    fn is_merge_step_done_by(&self, peer: &metapb::Peer) -> bool {
        let version = self.merge.done_versions.get(&peer.peer_id()).copied();
        peer.id == self.peer.id || version == Some(self.region().epoch().version)
    }

    fn is_merge_step_done_by_majority(&self) -> bool {
        let voters = self.region().peers.iter().filter(|peer| !peer.is_learner());
        let done_count = voters.clone().filter(|peer| self.is_merge_step_done_by(peer)).count();
        2 * done_count > voters.count()
    }
}
