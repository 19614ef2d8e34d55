//! A leader's record of *absent* members: those that it has not heard from since their store went silent.
//!
//! A hibernating leader sends no heartbeats and its ticks are paused, so it cannot notice by itself that a member is
//! down. The raft worker tells it when a store goes silent or returns.
//!
//! An absent member is reported as down, is no target for a leader transfer, and counts for neither a merge nor a
//! membership change. While its store is silent, the region may hibernate without it ([`super::hibernate`]).
//!
//! **Invariant.** Within a term, only a message from the member itself ends its absence. Once its store has returned,
//! the region does not hibernate again before the member has caught up. Checked by
//! `a_region_stays_awake_for_an_absent_member_whose_store_has_returned`.

use skerry_base::time::MonotonicTime;
use skerry_proto::types::{PeerId, StoreId};

use super::Peer;
use crate::region::has_quorum;

/// What a leader knows about an absent member.
#[derive(Debug)]
pub(super) struct Absence {
    noticed_at: MonotonicTime,
    /// For how many ticks the member had been silent at `noticed_at`.
    earlier_ticks: u64,
    /// Whether the member's store is still silent.
    is_store_silent: bool,
}

impl Peer {
    /// On a leader, marks the member on a silent store as absent, unless it still responds to raft's heartbeats.
    pub fn on_store_silent(&mut self, store: StoreId) {
        if !self.is_active() || !self.is_leader() {
            return;
        }
        let Some(member) = self.member_on(store) else { return };
        assert_ne!(member, self.peer.peer_id(), "a store does not track its own liveness");

        if let Some(absence) = self.absent.get_mut(&member) {
            absence.is_store_silent = true;
            return;
        }
        if !self.is_hibernating() && self.is_recently_active(member) {
            return;
        }

        let timeout = self.store_context.config.election_ticks as u64;
        let awake_ticks = self.last_heard.get(&member).map_or(0, |tick| self.ticks - tick);
        let absence = Absence {
            noticed_at: self.store_context.clock.monotonic(),
            earlier_ticks: awake_ticks.max(timeout + 1),
            is_store_silent: true,
        };
        self.absent.insert(member, absence);

        // Raft clears this flag only after an election timeout awake, and would request snapshots for the member.
        if let Some(progress) = self.raft_group.raft.mut_prs().get_mut(member.get()) {
            progress.recent_active = false;
        }
    }

    /// Notes that a store is no longer silent, so that the region waits for its member before it next hibernates.
    pub fn on_store_returned(&mut self, store: StoreId) {
        if let Some(member) = self.member_on(store)
            && let Some(absence) = self.absent.get_mut(&member)
        {
            absence.is_store_silent = false;
        }
    }

    /// Ends a member's absence, because a message from it has arrived.
    pub(super) fn end_absence(&mut self, member: PeerId) {
        if self.absent.remove(&member).is_some() {
            // A request in flight does not wait for this member's confirmation.
            self.cancel_hibernate_request();
        }
    }

    pub fn is_absent(&self, member: PeerId) -> bool {
        self.absent.contains_key(&member)
    }

    pub fn has_absent_members(&self) -> bool {
        !self.absent.is_empty()
    }

    /// Whether the members that are not absent form a quorum.
    pub fn has_present_quorum(&self) -> bool {
        has_quorum(self.region(), |peer| !self.is_absent(peer.peer_id()))
    }

    /// Whether the member is absent and its store is still silent.
    pub(super) fn may_hibernate_without(&self, member: PeerId) -> bool {
        self.absent.get(&member).is_some_and(|absence| absence.is_store_silent)
    }

    /// Returns for how many ticks an absent member has been silent, including the time spent in hibernation.
    pub(super) fn absent_ticks(&self, member: PeerId) -> Option<u64> {
        let absence = self.absent.get(&member)?;
        let elapsed = self.store_context.clock.monotonic().saturating_sub(absence.noticed_at);
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        Some(absence.earlier_ticks + elapsed_ms / self.store_context.config.tick_ms)
    }

    /// Returns the id of the region's member on `store`, if it has one.
    pub(super) fn member_on(&self, store: StoreId) -> Option<PeerId> {
        Some(self.region().peer_on_store(store)?.peer_id())
    }
}
