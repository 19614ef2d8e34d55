//! Raft's election timer, which no other file touches (`tests/quick/tests/tidy/style.rs` checks that).
//!
//! In plain raft, the timer counts the ticks since the leader was last heard from. Here a follower hears nothing from
//! an idle leader, and a hibernating replica gets no ticks. So [`ElectionTimer`] also sets the timer to what raft would
//! have counted. That affects only when elections happen: leases rest on promises, not on this timer.
//!
//! # Timeouts
//!
//! Timeouts are staggered, so that the members of a region take turns to campaign.
//!
//! The span from the shortest election timeout to twice that is divided into one slot per member. Slots are reassigned
//! every term, and a member picks a random point in the first half of its slot. So split votes are rare, and no member
//! is always first. The assignment derives from the region id and the term, so it needs no messages. The leader and the
//! learners will not campaign, so the other voters get the first slots.
//!
//! The first slot starts one tick late. A voter ignores candidates for the shortest timeout after it last heard from
//! the leader, and its ticks may trail the candidate's by almost a whole one.

use raft::Raft;
use skerry_base::time::splitmix64;
use skerry_proto::metapb::Region;

use super::Peer;
use super::peer_storage::PeerStorage;

/// The election timer of one replica.
///
/// Once it has reached the shortest timeout, raft stops ignoring candidates. Once it has reached the replica's own
/// timeout, which is longer, the replica campaigns. A leader checks for a quorum at the shortest timeout.
pub(super) struct ElectionTimer<'a> {
    raft: &'a mut Raft<PeerStorage>,
    shortest_timeout: usize,
}

impl ElectionTimer<'_> {
    /// Gives the other replicas a whole timeout from now.
    pub(super) fn restart(&mut self) {
        self.raft.election_elapsed = 0;
    }

    /// Lets `ticks` pass, but stops just before the shortest timeout. This is for a replica that may not vote yet, and
    /// should do so without further delay once it may.
    pub(super) fn advance_short_of_timeout(&mut self, ticks: u64) {
        let ticks_left = (self.shortest_timeout - 1).saturating_sub(self.raft.election_elapsed);
        self.raft.election_elapsed += usize::try_from(ticks).unwrap_or(usize::MAX).min(ticks_left);
    }

    /// Lets `ticks` pass that the replica has missed, up to one timeout, which is enough for it to campaign.
    pub(super) fn advance(&mut self, ticks: u64) {
        let ticks = usize::try_from(ticks).unwrap_or(usize::MAX);
        self.raft.election_elapsed += ticks.min(self.shortest_timeout);
    }

    /// Makes raft stop ignoring candidates, because its leader is known to be gone.
    pub(super) fn skip_to_timeout(&mut self) {
        self.raft.election_elapsed = self.raft.election_elapsed.max(self.shortest_timeout);
    }

    /// Replaces raft's random timeout with one in this replica's slot, which depends only on `seed`.
    fn seed_timeout(&mut self, seed: u64) {
        let raft = &mut *self.raft;
        let random = [raft.id, raft.term, raft.state as u64]
            .iter()
            .fold(splitmix64(seed), |mixed, part| splitmix64(mixed ^ part));
        let region = raft.store().region();
        let slot = election_slot(region, raft.id, raft.leader_id, raft.term);
        let timeout = election_timeout(region, slot, random, self.shortest_timeout);
        raft.set_randomized_election_timeout(timeout);
    }
}

impl Peer {
    pub(super) fn election_timer(&mut self) -> ElectionTimer<'_> {
        let shortest_timeout = self.store_context.config.election_ticks;
        ElectionTimer { raft: &mut self.raft_group.raft, shortest_timeout }
    }

    /// Whether the timer has reached the shortest timeout.
    pub(super) fn has_leader_timed_out(&self) -> bool {
        self.raft_group.raft.election_elapsed >= self.store_context.config.election_ticks
    }

    /// Keeps runs reproducible. Must follow every call in which raft may have drawn a new timeout.
    pub(super) fn seed_election_timeout(&mut self) {
        let seed = self.store_context.seed;
        self.election_timer().seed_timeout(seed);
    }
}

/// Returns the position of peer `member` in the order in which the followers of `leader` campaign.
fn election_slot(region: &Region, member: u64, leader: u64, term: u64) -> u64 {
    let candidates = region.peers.iter().filter(|peer| peer.id != leader && !peer.is_learner());
    let rank = candidates.clone().filter(|peer| peer.id < member).count() as u64;
    let count = candidates.count().max(1) as u64;

    // All members compute the same rotation, so each gets a different slot.
    let rotation = splitmix64(splitmix64(region.id) ^ term) % count;
    (rank + rotation) % count
}

/// Returns an election timeout in ticks, from `ticks_min` to less than twice that. `random` chooses the point within
/// the slot.
fn election_timeout(region: &Region, slot: u64, random: u64, ticks_min: usize) -> usize {
    let members = region.peers.len().max(1) as u64;
    let span = u64::try_from(ticks_min).expect("a tick count fits in u64");
    let slot_start = 1 + slot * span / members;
    let half_slot = (span / members / 2).max(1);
    let delay = (slot_start + random % half_slot).min(span - 1);
    ticks_min + usize::try_from(delay).expect("the delay is less than ticks_min")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use skerry_proto::metapb;

    use super::*;

    const SHORTEST: usize = 10;

    fn timeouts(members: u64, term: u64) -> Vec<usize> {
        let peers = (1..=members)
            .map(|id| metapb::Peer { id, store_id: id, ..Default::default() })
            .collect();
        let region = Region { id: 7, peers, ..Region::default() };
        let timeout = |id: u64| {
            let random = splitmix64(id ^ term << 8);
            let slot = election_slot(&region, id, raft::INVALID_ID, term);
            election_timeout(&region, slot, random, SHORTEST)
        };
        (1..=members).map(timeout).collect()
    }

    #[test]
    fn no_two_members_stand_at_once() {
        for (members, term) in (1..=7).flat_map(|members| (1..200).map(move |term| (members, term)))
        {
            let mut timeouts = timeouts(members, term);
            assert!(timeouts.iter().all(|ticks| (SHORTEST + 1..2 * SHORTEST).contains(ticks)));
            timeouts.sort_unstable();
            timeouts.dedup();
            assert_eq!(timeouts.len() as u64, members, "term {term}: {timeouts:?}");
        }
    }

    #[test]
    fn every_replica_is_first_about_equally_often() {
        let mut firsts: BTreeMap<usize, usize> = BTreeMap::new();
        for term in 1..=3_000 {
            let timeouts = timeouts(3, term);
            let first = (0..3).min_by_key(|member| timeouts[*member]).expect("three members");
            *firsts.entry(first).or_default() += 1;
        }
        assert!(firsts.values().all(|count| (900..1_100).contains(count)), "{firsts:?}");
    }
}
