//! Region merges: a *source* gives its range to a neighbour on the same stores, the *target*.
//!
//! 1. The source commits **freeze**, which names the target and its epoch. A frozen replica serves nothing.
//! 2. Each frozen replica waits until the target on its store is at that epoch. From then on its messages say so.
//! 3. Once **every** replica has said so, the source's leader asks the target, through its own store.
//! 4. The target commits **absorb**. Each store gives it the range and ends its source, without moving any data.
//!
//! If a replica stays silent, the source's leader asks the target to commit **decline** instead, which only raises its
//! version. When the target has left the named epoch in any way but by the absorb, the source commits **thaw**.
//!
//! So the target's log alone decides, and no replica ever needs the log of another region.
//!
//! A store that misses the absorb gets a snapshot of the target instead. If that reaches into the source, it ends the
//! source ([`super::snapshot`]). Otherwise the source hears from another store that its region is gone.
//!
//! **Invariants.**
//!
//! 1. While the target on a store can still apply the absorb, the frozen source there keeps its data untouched.
//! 2. An absorbed source never thaws. A store may see a later target without having seen the absorb, and propose a
//!    thaw. But the target does not change again until a majority has ended the source, so that thaw cannot commit.
//!
//! Checked by `a_merge_without_its_frozen_source_stops_the_store` and `merge_seeds_hold`.
//!
//! What it does not do: it does not choose regions or bring them to the same stores. The scheduler does.

use std::collections::BTreeMap;
use std::sync::Arc;

use skerry_proto::mergepb::Step;
use skerry_proto::mergepb::step::Kind;
use skerry_proto::metapb::{self, Region, RegionEpoch};
use skerry_proto::raft_cmdpb::admin_request;
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, PeerState};
use skerry_proto::types::PeerId;
use slog::info;

use super::{Peer, epoch_not_match};
use crate::message::effects::Effects;
use crate::message::reply::{Refusal, Reply};
use crate::message::{AdminResult, Waiters, WorkerMessage};
use crate::planted::planted;
use crate::region::check_merge;
use crate::region::size::SizeEstimate;
use crate::region::state::region_state;

/// How many entries a replica may lag when its region is frozen. Clients wait until it has caught up.
const LAG_MAX: u64 = 128;

/// A replica's part in a merge.
#[derive(Debug, Default)]
pub(super) struct MergeState {
    /// The region's latest change, if that was a freeze or an absorb.
    pub(super) step: Option<Step>,
    /// The tick at which that step was adopted.
    since: u64,
    /// Whether this replica has done all that the step needs.
    is_done: bool,
    /// The highest version at which each other member has said that.
    done_versions: BTreeMap<PeerId, u64>,
    /// The tick and the kind of the latest request to the target.
    last_request: Option<(u64, Kind)>,
}

/// A frozen source's view of the target on its own store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TargetState {
    /// It has not reached the named epoch yet.
    Behind,
    /// It is at that epoch.
    Ready,
    /// It has taken over the source's range.
    HasAbsorbed,
    /// It has left that epoch, or this store, without the source's range.
    MovedOn,
}

impl Peer {
    // ---- The source ---------------------------------------------------------------------------------

    /// Step 1, as the scheduler requests it.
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
        let only_freeze = || Refusal::Admin("a merge begins with a freeze".to_string());
        let target = step.target().ok_or_else(only_freeze)?;
        if *epoch != self.region().epoch() {
            return Err(epoch_not_match(self.region()));
        }
        self.check_region_change_allowed()?;
        check_merge(self.region(), target)?;
        self.check_policy_allows_merge(self.region())?;
        self.check_policy_allows_merge(target)?;
        let meta = self.environment.meta.lock();
        let here = meta.region(target.region_id());
        if here.is_none_or(|here| **here != *target) || meta.is_frozen(target.region_id()) {
            return Err(Refusal::Busy("the target of the merge is changing"));
        }
        if self.region().peers.iter().all(|peer| self.is_caught_up_for_merge(peer)) {
            Ok(())
        } else {
            Err(Refusal::Busy("a merge needs every replica, and one lags or is not responding"))
        }
    }

    fn is_caught_up_for_merge(&self, peer: &metapb::Peer) -> bool {
        let raft = &self.raft_group.raft;
        let is_alive = self.is_recently_active(peer.peer_id());
        let truncated = self.raft_group.store().log.truncated().index;
        let needed = raft.raft_log.last_index().saturating_sub(LAG_MAX).max(truncated);
        peer.id == self.peer.id
            || is_alive
                && !self.is_follower_paused(peer.id)
                && raft.prs().get(peer.id).is_some_and(|progress| progress.matched >= needed)
    }

    /// Steps 2 and 3, and the thaw. Runs in every round of a frozen replica, which never sleeps.
    pub(super) fn drive_merge(&mut self, effects: &mut Effects) {
        if !self.is_frozen() || !self.is_active() || self.installing.is_some() {
            return;
        }
        let target = self.merge_target().expect("it is frozen").clone();
        let patience = self.environment.config.election_ticks as u64;
        let is_overdue = self.ticks - self.merge.since.max(self.leader_since) > patience;
        let seen = self.local_target_state(&target);
        planted!(ThawUnasked if is_overdue && seen == TargetState::Ready, let seen = TargetState::MovedOn);
        match seen {
            TargetState::HasAbsorbed => self.destroy_with_region("its region was merged", effects),
            TargetState::Ready if self.is_leader() => {
                self.merge.is_done = true;
                let all_are_done =
                    self.region().peers.iter().all(|peer| self.is_merge_step_done_by(peer));
                planted!(AbsorbBeforeAll, let all_are_done = self.is_merge_step_done_by_majority());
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
        let meta = self.environment.meta.lock();
        if meta.region(self.region_id()).is_none() {
            return TargetState::HasAbsorbed;
        }
        match meta.region(target.region_id()).map(|here| here.epoch()) {
            Some(here) if here == target.epoch() => return TargetState::Ready,
            Some(here) if here.is_stale(&target.epoch()) => return TargetState::Behind,
            Some(_) => return TargetState::MovedOn,
            None => drop(meta),
        }
        // The target is not here: either not yet, or not any more.
        let state = region_state(&*self.environment.engine, target.region_id());
        let state = state
            .unwrap_or_else(|error| crate::corruption::exit_on_error(&error))
            .unwrap_or_default();
        let peer_here =
            |region: &Region| region.peer_on_store(self.environment.store_id).map(|it| it.id);
        let has_left = state.region.as_ref().and_then(peer_here) >= peer_here(target);
        if state.is_region_gone || state.state() == PeerState::Tombstone && has_left {
            TargetState::MovedOn
        } else {
            TargetState::Behind
        }
    }

    /// Repeats a request once per tick: it may be lost, or find the target without a leader.
    fn request_target_step(&mut self, target: Region, kind: Kind, effects: &mut Effects) {
        if self.merge.last_request.replace((self.ticks, kind)) != Some((self.ticks, kind)) {
            let step = Step::new(kind, Region::clone(self.region()));
            effects.workers.push(WorkerMessage::Merge { target: Box::new(target), step });
        }
    }

    /// Whether the target on this store may yet apply the absorb of this replica (invariant 1).
    pub(super) fn may_be_absorbed_here(&self) -> bool {
        self.merge_target()
            .is_some_and(|target| self.local_target_state(target) != TargetState::MovedOn)
    }

    /// Handles the news that the region no longer exists. The sender repeats it whenever this replica speaks.
    pub(super) fn on_region_gone(&mut self, from: metapb::Peer, effects: &mut Effects) {
        let must_stay = self.may_be_absorbed_here();
        planted!(SourceDroppedEarly, let must_stay = false);
        match from.id {
            _ if must_stay => {}
            // The scheduler sees only that other regions have these keys. After a merge and a split the region may live
            // on elsewhere, so this must not become a tombstone that ends other replicas.
            0 => self.start_destroy("other regions have all its keys", effects),
            _ => self.destroy_with_region("its region no longer exists", effects),
        }
    }

    fn destroy_with_region(&mut self, reason: &'static str, effects: &mut Effects) {
        self.destroy_plan.is_region_gone = true;
        self.start_destroy(reason, effects);
    }

    fn merge_target(&self) -> Option<&Region> {
        self.merge.step.as_ref()?.target()
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.merge_target().is_some()
    }

    /// A frozen replica must not: the target may already take writes for its range on another store.
    pub(super) fn may_serve_reads(&self) -> bool {
        planted!(FrozenServesReads, return true);
        !self.is_frozen()
    }

    /// Makes a client look up the key again, after a short pause. *Busy* would make it wait for seconds.
    pub(super) fn frozen_refusal(&self) -> Refusal {
        Refusal::RegionNotFound(self.region_id())
    }

    // ---- The target ---------------------------------------------------------------------------------

    /// Handles a request from the frozen source on this store, which is meant for the target at `epoch`.
    pub fn on_merge_request(&mut self, epoch: RegionEpoch, step: Step, effects: &mut Effects) {
        if self.is_leader() {
            return self.decide_merge(epoch, step);
        }
        if let Some(leader) =
            self.leader().filter(|_| self.is_active() && epoch == self.region().epoch())
        {
            let kind = ExtraMessageType::MsgMerge.into();
            let extra = ExtraMessage { r#type: kind, merge: Some(step), ..ExtraMessage::default() };
            self.send_extra_message(leader, extra, effects);
        }
    }

    /// Step 4, or the decline. A request that cannot be granted now is dropped, since the source repeats it.
    pub(super) fn decide_merge(&mut self, epoch: RegionEpoch, step: Step) {
        let is_current = epoch == self.region().epoch();
        planted!(AbsorbAtAnyEpoch, let is_current = true);
        let is_sound = matches!(step.kind(), Kind::Absorb | Kind::Decline)
            && step.other.as_ref().is_some_and(|source| check_merge(source, self.region()).is_ok());
        if self.is_active()
            && self.is_leader()
            && is_current
            && is_sound
            && self.check_region_change_allowed().is_ok()
        {
            self.propose_merge_step(step, None);
        }
    }

    // ---- Both ---------------------------------------------------------------------------------------

    /// Refuses region changes of a frozen source, and of a target whose source could still thaw (invariant 2).
    pub(super) fn check_not_merging(&self) -> Result<(), Refusal> {
        if self.is_frozen() || self.merge.step.is_some() && !self.is_merge_step_done_by_majority() {
            Err(Refusal::Busy("the region is being merged"))
        } else {
            Ok(())
        }
    }

    fn propose_merge_step(&mut self, step: Step, reply: Option<Reply<AdminResult>>) {
        self.propose_writes();
        let data = self.encode_admin(admin_request::Command::Merge(step));
        if self.propose(data, Waiters::Admin(reply)) {
            self.proposed_change_index = self.raft_group.raft.raft_log.last_index();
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
        info!(self.environment.logger, "a merge has taken a step"; "step" => ?kind, "region" => region.id,
            "other" => %other);
        self.raft_group.mut_store().set_region(region.clone());
        self.environment.meta.lock().set_merged_region(region, self.peer.peer_id());
        self.set_merge(matches!(kind, Kind::Freeze | Kind::Absorb).then_some(step));
        // The other region acts on what it sees of this one.
        effects.workers.push(WorkerMessage::Wake { region_id: other.region_id() });
        if !self.is_active() {
            return;
        }
        if kind == Kind::Absorb {
            self.size = SizeEstimate { is_upper_bound: false, is_known: false, ..self.size };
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
        // A follower may have said that it is done before this replica has applied the step.
        let done_versions = std::mem::take(&mut self.merge.done_versions);
        let is_done = step.as_ref().is_some_and(|step| step.kind() == Kind::Absorb);
        self.merge =
            MergeState { step, since: self.ticks, is_done, done_versions, last_request: None };
        let target = self.merge_target().map(Region::region_id);
        self.environment.meta.lock().set_frozen(self.region_id(), target);
        if !self.may_serve_reads() {
            self.lease.expire();
            self.drop_delegate();
        }
    }

    /// Step 2 on a follower. Does not wait for the next heartbeat, because clients are waiting too.
    fn finish_merge_step(&mut self, effects: &mut Effects) {
        let was_done = std::mem::replace(&mut self.merge.is_done, true);
        if let Some(leader) = self.leader().filter(|_| !was_done) {
            self.send_extra(leader, ExtraMessageType::MsgRegionWakeUp, None, effects);
        }
    }

    /// The `merge_version` of outgoing messages. A replica whose data is about to be replaced can promise nothing.
    pub(super) fn merge_version(&self) -> u64 {
        let is_done =
            self.merge.is_done && self.installing.is_none() && self.raft_group.snap().is_none();
        if is_done { self.region().epoch().version } else { 0 }
    }

    pub(super) fn record_merge_version(&mut self, from: metapb::Peer, version: u64) {
        if version > 0 {
            let region = self.raft_group.store().region();
            let known = self.merge.done_versions.entry(from.peer_id()).or_default();
            *known = version.max(*known);
            self.merge.done_versions.retain(|id, _| region.peer_by_id(*id).is_some());
        }
    }

    fn is_merge_step_done_by(&self, peer: &metapb::Peer) -> bool {
        let version = self.merge.done_versions.get(&peer.peer_id()).copied();
        peer.id == self.peer.id || version == Some(self.region().epoch().version)
    }

    fn is_merge_step_done_by_majority(&self) -> bool {
        let voters = self.region().peers.iter().filter(|peer| !peer.is_learner());
        2 * voters.clone().filter(|peer| self.is_merge_step_done_by(peer)).count() > voters.count()
    }
}
