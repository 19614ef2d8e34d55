//! A leader's record of *absent* members: those that it has not heard from since their store went silent, or since
//! they [stalled](super::stalled).
//!
//! A hibernating leader sends no heartbeats and its ticks are paused, so it cannot notice by itself that a member is
//! down. It relies on [store liveness](crate::shared::liveness) instead.
//!
//! An absent member is reported as down, is no target for a leader transfer, and counts for neither a merge nor a
//! membership change. While its store is silent, the region may hibernate without it ([`super::hibernate`]).
//!
//! **Invariant.** Within a term, only a message from the member itself ends its absence. Once its store has returned,
//! the region does not hibernate again before the member has caught up or has stalled. Checked by
//! `a_region_stays_awake_for_an_absent_member_whose_store_has_returned`.

use std::collections::BTreeMap;

use skerry_base::time::MonotonicTime;
use skerry_proto::metapb::{self, Region};
use skerry_proto::types::PeerId;

use super::Peer;
use crate::region::has_quorum;

/// A leader's absent members.
#[derive(Debug, Default)]
pub(super) struct Absences(BTreeMap<PeerId, Absence>);

impl Absences {
    /// Ends the absence of a member that has sent a message.
    pub(super) fn on_message(&mut self, sender: PeerId) {
        self.0.remove(&sender);
    }

    pub(super) fn on_members_changed(&mut self, region: &Region) {
        self.0.retain(|id, _| region.peer_by_id(*id).is_some());
    }
}

/// What a leader knows about an absent member.
#[derive(Debug)]
struct Absence {
    noticed_at: MonotonicTime,
    /// For how many ticks the member had been silent at `noticed_at`.
    earlier_ticks: u64,
    /// Whether the member's store is still silent.
    is_store_silent: bool,
}

impl Peer {
    /// Marks members as absent if their stores are unreachable, or they are stalled and silent. Notes which stores
    /// have returned.
    pub(super) fn update_absences(&mut self) {
        let region = self.region().clone();
        let own_id = self.peer.id;
        for member in region.peers.iter().filter(|member| member.id != own_id) {
            let is_store_silent = self.store_context.liveness.status(member.store()).is_unreachable;
            let Some(leader) = self.role.leader_mut() else { return };
            if let Some(absence) = leader.absences.0.get_mut(&member.peer_id()) {
                absence.is_store_silent = is_store_silent;
            } else if is_store_silent
                || (self.is_stalled(member) && !self.is_recently_active(member.peer_id()))
            {
                self.mark_absent(member.peer_id(), is_store_silent);
            }
        }
    }

    /// Marks a member as absent, unless it still responds to raft's messages.
    fn mark_absent(&mut self, member: PeerId, is_store_silent: bool) {
        let Some(leader) = self.role.leader_mut() else { return };
        let timeout = self.store_context.config.election_ticks as u64;
        if leader.followers.responded_at(member).is_some_and(|tick| self.ticks <= tick + timeout) {
            return;
        }

        // Ticks pause during hibernation, but an unreachable store has been silent for more than a timeout.
        let awake_ticks = self.contacts.last_heard(member).map_or(0, |tick| self.ticks - tick);
        let absence = Absence {
            noticed_at: self.store_context.clock.monotonic(),
            earlier_ticks: awake_ticks.max(timeout + 1),
            is_store_silent,
        };
        leader.absences.0.insert(member, absence);

        // Raft clears this flag only after an election timeout awake, and would request snapshots for the member.
        if let Some(progress) = self.raft_group.raft.mut_prs().get_mut(member.get()) {
            progress.recent_active = false;
        }
    }

    fn absence(&self, member: PeerId) -> Option<&Absence> {
        self.role.leader()?.absences.0.get(&member)
    }

    pub fn is_absent(&self, member: PeerId) -> bool {
        self.absence(member).is_some()
    }

    pub(super) fn absent_members(&self) -> impl Iterator<Item = PeerId> {
        self.role.leader().into_iter().flat_map(|leader| leader.absences.0.keys().copied())
    }

    pub fn has_absent_members(&self) -> bool {
        self.absent_members().next().is_some()
    }

    /// Whether a member's absence is new, or a third of its duration has passed since the last report. A store that
    /// stays down would otherwise make all its regions report at every request.
    pub fn has_absence_to_report(&self) -> bool {
        let Some(leader) = self.role.leader() else { return false };
        let ticks_since_report = self.ticks_since(leader.reports.reported_at());
        self.absent_members().any(|member| {
            let absent_ticks = self.absent_ticks(member).unwrap_or(0);
            !leader.reports.unhealthy().contains(&member) || ticks_since_report >= absent_ticks / 3
        })
    }

    /// Whether the members that are neither absent nor overdue form a quorum.
    pub fn has_present_quorum(&self) -> bool {
        has_quorum(self.region(), |peer| {
            !self.is_absent(peer.peer_id()) && !self.is_overdue(peer.peer_id())
        })
    }

    /// Whether the member is absent and its store is still silent.
    pub(super) fn is_on_silent_store(&self, member: PeerId) -> bool {
        self.absence(member).is_some_and(|absence| absence.is_store_silent)
    }

    /// Whether the leader can do nothing for a member now. A stalled one that responds must have promised, or it would
    /// keep waking the leader.
    pub(super) fn may_hibernate_without(&self, member: &metapb::Peer) -> bool {
        let id = member.peer_id();
        let has_promised =
            || self.has_promised(id, &self.store_context.liveness.status(member.store()));
        self.is_on_silent_store(id)
            || (self.is_stalled(member) && (self.is_absent(id) || has_promised()))
    }

    /// Returns for how many ticks an absent member has been silent, including the time spent in hibernation.
    pub(super) fn absent_ticks(&self, member: PeerId) -> Option<u64> {
        let absence = self.absence(member)?;
        Some(absence.earlier_ticks + self.ticks_since(absence.noticed_at))
    }

    /// Returns the time since `start` in ticks, whether or not the replica was ticked.
    fn ticks_since(&self, start: MonotonicTime) -> u64 {
        let elapsed = self.store_context.clock.monotonic().saturating_sub(start);
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        elapsed_ms / self.store_context.config.tick_ms
    }
}
