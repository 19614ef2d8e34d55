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

/// Returns the member's election timeout in ticks. `own` is the member's own random number.
pub(super) fn election_timeout(
    region: &Region,
    member: u64,
    term: u64,
    own: u64,
    shortest: usize,
) -> usize {
    let before = region.peers.iter().filter(|peer| peer.id < member).count() as u64;
    let members = region.peers.len().max(1) as u64;
    let shared = splitmix64(splitmix64(region.id) ^ term);
    let turn = (before + shared % members) % members;
    let spread = u64::try_from(shortest).expect("a small number");
    let more = (1 + turn * spread / members + own % (spread / members / 2).max(1)).min(spread - 1);
    shortest + usize::try_from(more).expect("below the shortest")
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
        let of = |id: u64| {
            let own = splitmix64(id ^ term << 8);
            election_timeout(&region, id, term, own, SHORTEST)
        };
        (1..=members).map(of).collect()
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
