//! What a leader sends to its followers apart from entries: commit indexes, and heartbeats where they are needed.
//!
//! Store liveness *covers* a follower that has promised in the current epoch ([`crate::lease`]), and that either has
//! the whole log, keeps acknowledging entries, or is not being sent any. Such a follower counts as active, and gets no
//! periodic heartbeats. Any other is left to plain raft, whose heartbeats request its promise and repair lost appends.
//!
//! Followers learn the commit index from the next append. If none has followed by the leader's next tick, which may be
//! [late](super::steady), it sends `MsgCommit`. That has no response: a follower that misses it asks
//! ([`super::promise`]).
//!
//! Lag is measured in *rounds*, as in section 4.2.1 of the raft dissertation. A round ends when the follower has what
//! was committed at its start. A busy follower always lacks some entries, but its rounds are short.
//!
//! **Invariant.** A follower that lacks entries gets heartbeats until it responds, its store is unreachable, or it is
//! [stalled](super::stalled). Checked by `a_lost_append_is_repaired_without_another_write`.

use std::collections::BTreeMap;

use raft::eraftpb::MessageType;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType};
use skerry_proto::types::PeerId;

use super::Peer;
use crate::message::effects::Effects;
use crate::planted::planted_bug;
use crate::region::has_quorum;
use crate::shared::liveness::StoreStatus;

/// After this many election timeouts without progress, a failure to send means that entries cannot reach a follower.
const STALL_TIMEOUTS_MAX: u64 = 5;
/// A follower falls behind when a round lasts this many election timeouts. It has caught up after a round of one.
const ROUND_TIMEOUTS_MAX: u64 = 3;

/// A leader's knowledge of its followers, beyond raft's.
#[derive(Debug, Default)]
pub(super) struct Followers {
    /// What each follower has done since the leader last woke, or since it last made progress.
    activity: BTreeMap<PeerId, Activity>,
    /// The highest index that was sent with `MsgCommit`.
    announced_commit: u64,
}

#[derive(Debug, Default)]
struct Activity {
    /// The tick of the follower's last response.
    responded_at: Option<u64>,
    /// Its matched index at the last tick.
    matched: u64,
    /// Consecutive ticks at which it lacked entries and had acknowledged no more.
    stalled_ticks: u64,
    /// Whether it responds to heartbeats, but entries cannot be sent to it. They use another connection.
    is_blocked: bool,
    /// Whether it needs no periodic heartbeats.
    skips_heartbeats: bool,
    round: Round,
}

/// A follower's current round of replication.
#[derive(Clone, Copy, Debug, Default)]
struct Round {
    /// The commit index at the start of the round, or 0 before the first.
    target: u64,
    ticks: u64,
    /// Whether the previous round took at most an election timeout, and this one has not taken longer yet.
    is_keeping_up: bool,
}

impl Round {
    fn tick(&mut self, matched: u64, committed: u64, election_ticks: u64) {
        self.ticks += 1;
        let is_short = self.target > 0 && self.ticks <= election_ticks;
        if matched >= self.target {
            *self = Round { target: committed, ticks: 0, is_keeping_up: is_short };
        } else {
            self.is_keeping_up &= is_short;
        }
    }
}

impl Followers {
    pub(super) fn record_response(&mut self, follower: PeerId, tick: u64) {
        self.activity.entry(follower).or_default().responded_at = Some(tick);
    }

    pub(super) fn responded_at(&self, follower: PeerId) -> Option<u64> {
        self.activity.get(&follower)?.responded_at
    }

    fn is_blocked(&self, follower: PeerId) -> bool {
        self.activity.get(&follower).is_some_and(|activity| activity.is_blocked)
    }

    fn skips_heartbeats(&self, follower: PeerId) -> bool {
        self.activity.get(&follower).is_some_and(|activity| activity.skips_heartbeats)
    }

    /// Lets the leader wait for a follower again, because it has new reason to expect progress. `overdue_ticks` keeps
    /// its heartbeats going.
    pub(super) fn restart_stall(&mut self, follower: PeerId, overdue_ticks: usize) {
        if let Some(activity) = self.activity.get_mut(&follower) {
            activity.stalled_ticks = activity.stalled_ticks.min(overdue_ticks as u64);
        }
    }

    /// Forgets all that is measured in ticks, which stop during hibernation. Only a stall lasts.
    pub(super) fn on_hibernate(&mut self) {
        self.activity.retain(|_, activity| {
            activity.responded_at = None;
            activity.is_blocked = false;
            activity.stalled_ticks > 0
        });
    }
}

impl Peer {
    /// Decides which followers need heartbeats, and announces the commit index if no append is going to.
    pub(super) fn tick_followers(&mut self, effects: &mut Effects) {
        self.update_absences();

        let needs_all_responses = self.needs_responses_from_all();
        let region = self.region().clone();
        let own_id = self.peer.id;
        for member in region.peers.iter().filter(|member| member.id != own_id) {
            let id = member.peer_id();
            let status = self.store_context.liveness.status(member.store());
            let is_late = self.tick_stall_check(member);
            let is_stalled = self.is_stalled(member);
            let needs_repair = is_late && !(is_stalled && self.is_replication_suspended(member));
            let is_covered =
                !needs_all_responses && !needs_repair && self.has_promised(id, &status);
            if is_covered && let Some(progress) = self.raft_group.raft.mut_prs().get_mut(member.id)
            {
                // Stand in for the response to a heartbeat.
                progress.recent_active = true;
                self.contacts.record_alive(id, self.ticks);
            }

            let skips_heartbeats =
                is_covered || (!needs_all_responses && self.is_on_silent_store(id));
            if let Some(leader) = self.role.leader_mut() {
                leader.followers.activity.entry(id).or_default().skips_heartbeats =
                    skips_heartbeats;
            }
        }

        let log = &self.raft_group.raft.raft_log;
        if log.committed == log.last_index() {
            self.announce_commit(effects);
        }
    }

    /// Ticks a leader's raft state machine, and drops the periodic heartbeats that are not needed.
    pub(super) fn tick_raft_as_leader(&mut self) {
        let Some(leader) = self.role.leader() else { return };
        let followers = &leader.followers;
        if !has_quorum(self.region(), |member| !followers.is_blocked(member.peer_id())) {
            // Raft would keep leading because heartbeats are acknowledged, and commit nothing.
            let term = self.raft_group.raft.term;
            return self.raft_group.raft.become_follower(term, raft::INVALID_ID);
        }

        // Filter only the heartbeats of this tick. Earlier ones were requested, for example to confirm a read.
        let first_new = self.raft_group.raft.msgs.len();
        self.raft_group.tick();

        let messages = &mut self.raft_group.raft.msgs;
        for message in messages.split_off(first_new) {
            let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat;
            if !is_heartbeat || !followers.skips_heartbeats(PeerId::new(message.to)) {
                messages.push(message);
            }
        }
    }

    /// Notes that the transport could not send a message to `follower`.
    pub(super) fn on_send_failed(&mut self, follower: PeerId) {
        let stalled_ticks_max =
            STALL_TIMEOUTS_MAX * self.store_context.config.election_ticks as u64;
        if let Some(leader) = self.role.leader_mut()
            && let Some(activity) = leader.followers.activity.get_mut(&follower)
        {
            activity.is_blocked = activity.stalled_ticks >= stalled_ticks_max;
        }
    }

    /// Whether a member is reachable, and has promised in the epoch in which its store supports this one.
    pub(super) fn has_promised(&self, member: PeerId, store: &StoreStatus) -> bool {
        !store.is_unreachable
            && !self.is_absent(member)
            && store.granted.is_some()
            && self.promise_of(member) == store.granted
    }

    /// Whether the leader must hear from the followers themselves, whatever is known about their stores.
    pub(super) fn needs_responses_from_all(&self) -> bool {
        let raft = &self.raft_group.raft;
        self.store_context.config.hibernate_after_ticks == 0
            // A transfer overrides promises.
            || raft.lead_transferee.is_some()
            || self.is_lease_revoked()
            // Responses confirm reads without a lease, and the steps of a merge.
            || raft.pending_read_count() > 0
            || self.check_not_merging().is_err()
            // Only the liveness heartbeats may be getting lost.
            || !self.has_present_quorum()
    }

    /// Whether a follower lacks committed entries that it cannot be expected to have in a moment.
    pub(super) fn is_behind(&self, follower: PeerId, matched: u64) -> bool {
        let Some(leader) = self.role.leader() else { return false };
        if matched >= self.raft_group.raft.raft_log.committed {
            return false;
        }

        let activity = leader.followers.activity.get(&follower);
        let round = activity.map(|activity| activity.round).unwrap_or_default();
        let ticks_max = ROUND_TIMEOUTS_MAX * self.store_context.config.election_ticks as u64;
        // The first response of a follower that returns, or that has a new leader, does not show that it has caught up.
        let is_recovering = leader.reports.unhealthy().contains(&follower) && !round.is_keeping_up;
        self.is_absent(follower) || is_recovering || round.ticks > ticks_max
    }

    /// For how many ticks awake a member has been paused, or has acknowledged none of the entries that it lacks.
    pub(super) fn stalled_ticks(&self, member: PeerId) -> u64 {
        let activity = self.role.leader().and_then(|leader| leader.followers.activity.get(&member));
        activity.map_or(0, |activity| activity.stalled_ticks)
    }

    /// Counts a tick, and returns whether a member's acknowledgement is late.
    fn tick_stall_check(&mut self, member: &metapb::Peer) -> bool {
        planted_bug!(LostAppendIgnored, return false);
        let is_store_silent = self.is_on_silent_store(member.peer_id());
        let is_paused = self.is_follower_paused(member.id);
        let Some(leader) = self.role.leader_mut() else { return false };

        let raft = &self.raft_group.raft;
        let matched = raft.prs().get(member.id).map_or(0, |progress| progress.matched);
        let activity = leader.followers.activity.entry(member.peer_id()).or_default();
        let has_advanced = matched > activity.matched;
        activity.matched = matched;
        let election_ticks = self.store_context.config.election_ticks as u64;
        activity.round.tick(matched, raft.raft_log.committed, election_ticks);

        let is_current = matched == raft.raft_log.last_index() && !is_paused;
        if has_advanced || is_store_silent || is_current {
            activity.stalled_ticks = 0;
            activity.is_blocked = false;
            return false;
        }

        // No acknowledgement can arrive sooner than a round trip, so a distant follower gets that much longer.
        activity.stalled_ticks += 1;
        let round_trip = self.store_context.liveness.round_trip_ticks(member.store());
        activity.stalled_ticks >= self.store_context.config.heartbeat_ticks as u64 + round_trip
    }

    /// Whether all members that are present have promised in this term, and so get `MsgCommit`.
    pub(super) fn can_announce_commits(&self) -> bool {
        let mut members = self.other_members().map(metapb::Peer::peer_id);
        members.all(|id| self.is_absent(id) || self.promise_of(id).is_some())
    }

    /// On a leader, sends a new commit index to the followers that have promised. The others get heartbeats.
    pub(super) fn announce_commit(&mut self, effects: &mut Effects) {
        let Some(leader) = self.role.leader_mut() else { return };
        let committed = self.raft_group.raft.raft_log.committed;
        if committed <= leader.followers.announced_commit {
            return;
        }
        leader.followers.announced_commit = committed;

        let region = self.region().clone();
        for member in &region.peers {
            let id = member.peer_id();
            let receives_entries = !self.is_absent(id) && !self.is_follower_paused(member.id);
            if receives_entries && self.promise_of(id).is_some() {
                self.send_commit(*member, effects);
            }
        }
    }

    pub(super) fn send_commit(&mut self, to: metapb::Peer, effects: &mut Effects) {
        // The follower may apply and serve these entries first.
        self.update_read_floor();

        let raft = &self.raft_group.raft;
        let commit = ExtraMessage {
            r#type: ExtraMessageType::MsgCommit.into(),
            term: raft.term,
            commit_index: raft.raft_log.committed,
            ..ExtraMessage::default()
        };
        self.send_extra_message(to, commit, effects);
    }
}
