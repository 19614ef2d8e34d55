//! A split's child elects a leader at the first attempt, even if vote requests arrive before it exists elsewhere.

use super::*;

#[test]
fn a_split_child_gets_a_leader_at_once_even_if_other_stores_have_not_started_its_replicas() {
    let mut cluster = Cluster::with_leader(3, 3);
    let split =
        SplitRequest { split_key: "m".into(), new_region_id: 2, new_peer_ids: vec![21, 22, 23] };
    let request = BatchSplitRequest { requests: vec![split], right_derive: true };
    let outcome = cluster.admin(1, admin_request::Command::Splits(request));
    assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
    // Far less than an election timeout. Followers apply the split and get the vote request in the same round.
    cluster.run(1);
    let children = cluster.machines.values().flat_map(|machine| machine.store.peer_statuses());
    let leaders = children.filter(|status| status.region.id == 2 && status.is_leader).count();
    assert_eq!(leaders, 1, "the candidate's first messages were lost");
}
