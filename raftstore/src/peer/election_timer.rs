//! Staggers election timeouts, so that the members of a region take turns to campaign.
//!
//! The span from the shortest election timeout to twice that is divided into one slot per member. Slots are reassigned
//! every term, and a member picks a random point in the first half of its slot. So split votes are rare, and no member
//! is always first. The assignment derives from the region id and the term, so it needs no messages.
//!
//! The first slot starts one tick late. A voter ignores candidates for the shortest timeout after it last heard from
//! the leader, and its ticks may trail the candidate's by almost a whole one.

use skerry_base::time::splitmix64;
use skerry_proto::metapb::Region;

/// Returns the election timeout of peer `member` in ticks, from `ticks_min` to less than twice that. `random` chooses
/// the point within the member's slot.
pub(super) fn election_timeout(
    region: &Region,
    member: u64,
    term: u64,
    random: u64,
    ticks_min: usize,
) -> usize {
    // All members compute the same rotation, so each gets a different slot.
    let rank = region.peers.iter().filter(|peer| peer.id < member).count() as u64;
    let members = region.peers.len().max(1) as u64;
    let rotation = splitmix64(splitmix64(region.id) ^ term) % members;
    let slot = (rank + rotation) % members;

    let span = u64::try_from(ticks_min).expect("a tick count fits in u64");
    let slot_start = 1 + slot * span / members;
    let half_slot = (span / members / 2).max(1);
    let delay = (slot_start + random % half_slot).min(span - 1);
    ticks_min + usize::try_from(delay).expect("the delay is less than ticks_min")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use skerry_proto::metapb::Peer;

    use super::*;

    const SHORTEST: usize = 10;

    fn timeouts(members: u64, term: u64) -> Vec<usize> {
        let peers = (1..=members).map(|id| Peer { id, store_id: id, ..Peer::default() }).collect();
        let region = Region { id: 7, peers, ..Region::default() };
        let timeout = |id: u64| {
            let random = splitmix64(id ^ term << 8);
            election_timeout(&region, id, term, random, SHORTEST)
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
