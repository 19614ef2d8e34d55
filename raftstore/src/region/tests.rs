//! Unit tests of `region`.

use skerry_proto::raft_cmdpb::SplitRequest;

use super::*;

fn region() -> metapb::Region {
    let peer = |id, store_id| metapb::Peer { id, store_id, ..metapb::Peer::default() };
    metapb::Region {
        id: 1,
        start_key: "b".into(),
        end_key: "y".into(),
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 3, version: 7 }),
        peers: vec![peer(11, 1), peer(12, 2), peer(13, 3)],
    }
}

fn split_request(keys: &[&'static str], right_derive: bool) -> BatchSplitRequest {
    let split = |(number, key): (usize, &&'static str)| SplitRequest {
        split_key: (*key).into(),
        new_region_id: 100 + number as u64,
        new_peer_ids: (0..3).map(|peer| 200 + 10 * number as u64 + peer).collect(),
    };
    BatchSplitRequest { requests: keys.iter().enumerate().map(split).collect(), right_derive }
}

fn describe(parts: &[metapb::Region]) -> Vec<String> {
    parts.iter().map(|part| format!("{part:#} {}", part.bounds())).collect()
}

#[test]
fn the_parts_tile_the_region_and_either_end_keeps_the_id() {
    let right = split(&region(), &split_request(&["f", "m"], true));
    assert_eq!(
        describe(&right),
        [
            "r100 c3v9 {p200@s1 p201@s2 p202@s3} [b, f)",
            "r101 c3v9 {p210@s1 p211@s2 p212@s3} [f, m)",
            "r1 c3v9 {p11@s1 p12@s2 p13@s3} [m, y)",
        ]
    );

    let left = split(&region(), &split_request(&["f", "m"], false));
    assert_eq!(left[0].id, 1);
    assert_eq!((left[1].id, left[2].id), (100, 101));
    assert_eq!(left[0].start_key, "b");
    assert_eq!(left[2].end_key, "y");
}

#[test]
fn split_keys_outside_the_region_or_out_of_order_are_refused() {
    for keys in [&["b"][..], &["y"], &["z"], &["a"], &["m", "f"], &["m", "m"], &[]] {
        assert!(check_split(&region(), &split_request(keys, true)).is_err(), "{keys:?}");
    }

    assert_eq!(check_split(&region(), &split_request(&["bb", "x"], true)), Ok(()));

    let corruptions: [fn(&mut SplitRequest); 3] = [
        |split| split.new_peer_ids.truncate(2),
        |split| split.new_peer_ids.push(9),
        |split| split.new_region_id = 0,
    ];
    for corrupt in corruptions {
        let mut request = split_request(&["f", "m"], true);
        corrupt(&mut request.requests[1]);
        assert!(check_split(&region(), &request).is_err(), "{request:?}");
    }
}

#[test]
fn only_neighbours_on_the_same_stores_merge_and_either_may_keep_its_id() {
    let parts = split(&region(), &split_request(&["f", "m"], true));
    let [left, middle, right] = &parts[..] else { panic!("three parts") };
    let middle = &next_version(middle);

    assert_eq!(
        describe(&[merge(middle, left), merge(middle, right)]),
        ["r100 c3v11 {p200@s1 p201@s2 p202@s3} [b, m)", "r1 c3v11 {p11@s1 p12@s2 p13@s3} [f, y)"]
    );
    assert_eq!((check_merge(middle, left), check_merge(middle, right)), (Ok(()), Ok(())));
    assert!(check_merge(left, right).is_err() && check_merge(left, left).is_err());

    let corruptions: [fn(&mut metapb::Region); 3] = [
        |region| region.peers.truncate(2),
        |region| region.peers[0].store_id = 4,
        |region| region.peers[0].set_role(PeerRole::Learner),
    ];
    for corrupt in corruptions {
        let mut other = left.clone();
        corrupt(&mut other);
        assert!(check_merge(middle, &other).is_err() && check_merge(&other, middle).is_err());
    }
}

fn change(kind: ConfChangeType, id: u64, store_id: u64) -> ChangePeerRequest {
    let peer = Some(metapb::Peer { id, store_id, ..metapb::Peer::default() });
    ChangePeerRequest { change_type: kind.into(), peer }
}

fn changed(
    region: &metapb::Region,
    changes: &[ChangePeerRequest],
) -> Result<String, InvalidChange> {
    let request = ChangePeerV2Request { changes: changes.to_vec() };
    change_peers(region, &request).map(|region| format!("{region:#}"))
}

#[test]
fn one_change_is_made_at_once_and_several_go_through_the_joint_configuration() {
    use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
    let learner = changed(&region(), &[change(AddLearnerNode, 14, 4)]).expect("a learner");
    assert_eq!(learner, "r1 c4v7 {p11@s1 p12@s2 p13@s3 p14@s4(learner)}");
    let removed = changed(&region(), &[change(RemoveNode, 12, 2)]).expect("one less");
    assert_eq!(removed, "r1 c4v7 {p11@s1 p13@s3}");

    let both = [change(AddNode, 14, 4), change(AddLearnerNode, 11, 1)];
    let request = ChangePeerV2Request { changes: both.to_vec() };
    let joint = change_peers(&region(), &request).expect("a swap");
    assert_eq!(format!("{joint:#}"), "r1 c5v7 {p11@s1(demoting) p12@s2 p13@s3 p14@s4(incoming)}");
    assert!(is_joint(&joint));
    assert!(changed(&joint, &[change(RemoveNode, 12, 2)]).is_err(), "while joint, only leaving");
    assert!(check_split(&joint, &split_request(&["f"], true)).is_err());
    let left = changed(&joint, &[]).expect("leaving");
    assert_eq!(left, "r1 c7v7 {p11@s1(learner) p12@s2 p13@s3 p14@s4}");
}

#[test]
fn invalid_membership_changes_are_refused() {
    use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
    for changes in [
        &[change(AddNode, 11, 1)][..],
        &[change(AddNode, 99, 1)],
        &[change(RemoveNode, 14, 4)],
        &[change(AddLearnerNode, 14, 4), change(RemoveNode, 14, 4)],
        &[change(RemoveNode, 11, 1), change(AddNode, 14, 4)],
        &[change(AddLearnerNode, 14, 4), change(AddLearnerNode, 15, 5)],
        &[],
    ] {
        assert!(changed(&region(), changes).is_err(), "{changes:?}");
    }

    let mut alone = region();
    alone.peers.truncate(1);
    let demote = change(AddLearnerNode, 11, 1);
    for changes in
        [&[change(RemoveNode, 11, 1)][..], &[demote], &[demote, change(AddLearnerNode, 14, 4)]]
    {
        assert_eq!(changed(&alone, changes), Err(InvalidChange::NoVoterLeft), "{changes:?}");
    }
}
