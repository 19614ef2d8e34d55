//! Nested groups in raft's messages, on which some versions of `protobuf` overflow the stack (RUSTSEC-2024-0437).
//!
//! Ours skips a group without recursion, and refuses one inside another. `.cargo/audit.toml` relies on these tests.

use std::sync::atomic::Ordering;

use raft::eraftpb::{ConfChange, ConfChangeV2, Entry, HardState, Message};

use super::messages::heartbeat_to;
use super::*;

/// More than a thread's stack has space for, at any size of a frame.
const DEEP: usize = 1_000_000;
/// The numbers of the fields that lead to each part of a message: itself, an entry, the snapshot, its metadata, and its
/// configuration.
const PARTS: [&[u32]; 5] = [&[], &[7], &[9], &[9, 2], &[9, 2, 1]];

/// Encodes `depth` groups inside each other, as an unknown field of the message that `path` leads to.
fn groups(path: &[u32], depth: usize) -> Vec<u8> {
    // The tags that begin and end a group with the field number 32.
    let groups = [[0x83, 2].repeat(depth), [0x84, 2].repeat(depth)].concat();
    path.iter().rfold(groups, |inner, field| {
        let mut outer = Vec::new();
        prost::encoding::bytes::encode(*field, &inner, &mut outer);
        outer
    })
}

#[track_caller]
fn assert_no_nesting<M: protobuf::Message>(path: &[u32]) {
    let is_parsed = |depth| M::parse_from_bytes(&groups(path, depth)).is_ok();
    assert_eq!([1, 2, DEEP].map(is_parsed), [true, false, false], "{path:?}");
}

#[test]
fn one_group_is_skipped_and_nested_ones_are_refused() {
    for part in PARTS {
        assert_no_nesting::<Message>(part);
    }
    assert_no_nesting::<Entry>(&[]);
    assert_no_nesting::<HardState>(&[]);
    assert_no_nesting::<ConfChange>(&[]);
    assert_no_nesting::<ConfChangeV2>(&[]);
    assert_no_nesting::<ConfChangeV2>(&[2]);
}

#[test]
fn a_store_drops_a_message_with_nested_groups() {
    let mut cluster = Cluster::with_leader(3, 3);
    let follower = if cluster.leader(1).0 == 1 { 2 } else { 1 };
    let (envelope, _) = heartbeat_to(&cluster, follower);
    let store = &mut cluster.machine(follower).store;
    let refused =
        |store: &Store| store.handle().counters().messages_refused.load(Ordering::Relaxed);

    for path in PARTS {
        let before = refused(store);
        let message = [&envelope.message[..], &groups(path, DEEP)].concat().into();
        store.receive(RaftMessage { message, ..envelope.clone() });
        turn_all(store).expect("it goes on");
        assert_eq!(refused(store), before + 1, "{path:?}");
    }

    done(cluster.put(1, "a", "1"));
}
