//! Committed entries that a replica cannot apply: they are refused, or stop the store with an error that names them.

use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{Entry, EntryType, MessageType};
use skerry_proto::mergepb::Step;
use skerry_proto::mergepb::step::Kind;
use skerry_proto::raft_cmdpb::{
    AdminRequest, CompactLogRequest, PutRequest, RaftCmdRequest, RaftRequestHeader, Request,
    request,
};

use super::*;
use crate::CorruptionKind;
use crate::engine::KEYS_END;

/// Has a follower apply the entry that `make` builds from an empty command. Returns its truncated index.
fn apply(make: impl FnOnce(RaftCmdRequest) -> Entry) -> Result<u64> {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.run(5);
    let follower = cluster.leader(1).0 % 3 + 1;

    let (envelope, mut append) = messages::heartbeat_to(&cluster, follower);
    let store = &mut cluster.machine(follower).store;
    let own = store.peer_statuses().remove(0);
    let header = RaftRequestHeader { region_epoch: own.region.region_epoch, ..Default::default() };
    let entry = make(RaftCmdRequest { header: Some(header), ..Default::default() });

    append.set_msg_type(MessageType::MsgAppend);
    (append.index, append.log_term, append.commit) = (own.last_index, own.term, own.last_index + 1);
    append.entries.push(Entry { index: own.last_index + 1, term: own.term, ..entry });
    let message = append.write_to_bytes().expect("no required fields").into();
    store.receive(RaftMessage { message, ..envelope });
    turn_all(store)?;

    // A tick delivers the deferred results.
    cluster.cut_off_only(&[follower]);
    cluster.run(ELECTION_TICKS);
    let after = cluster.machine(follower).store.peer_statuses().remove(0);
    assert_eq!(after.applied, own.last_index + 1);
    Ok(after.truncated)
}

fn normal(command: RaftCmdRequest) -> Entry {
    Entry { data: command.encode_to_vec().into(), ..Entry::default() }
}

fn apply_admin(command: admin_request::Command) -> Result<u64> {
    let admin_request = Some(AdminRequest { command: Some(command) });
    apply(|empty| normal(RaftCmdRequest { admin_request, ..empty }))
}

fn assert_stops(result: Result<u64>, case: &str) {
    let error = result.expect_err(case);
    let expected = CorruptionKind::RaftLog { region_id: 1 };
    assert_eq!(error.corruption_kind(), Some(&expected), "{case}: {error}");
}

#[test]
fn a_malformed_entry_stops_the_store() {
    let put = |key: &'static [u8], empty| {
        let put = PutRequest { key: key.into(), ..Default::default() };
        let requests = vec![Request { command: Some(request::Command::Put(put)) }];
        normal(RaftCmdRequest { requests, ..empty })
    };

    assert_stops(apply(|_| put(b"zk", RaftCmdRequest::default())), "no header");
    assert_stops(apply(|empty| put(KEYS_END, empty)), "reserved key");

    let change = Entry { entry_type: EntryType::EntryConfChangeV2, ..Entry::default() };
    assert_stops(apply(|_| change), "without a request");

    let contradictory = |empty| {
        let mut request = skerry_proto::raft_cmdpb::ChangePeerV2Request::default();
        request.changes.push(Default::default());
        let admin_request =
            Some(AdminRequest { command: Some(admin_request::Command::ChangePeerV2(request)) });
        let context = normal(RaftCmdRequest { admin_request, ..empty }).data;
        Entry { entry_type: EntryType::EntryConfChangeV2, context, ..Entry::default() }
    };
    assert_stops(apply(contradictory), "contradicts");

    let transfer = admin_request::Command::TransferLeader(Default::default());
    assert_stops(apply_admin(transfer), "not valid in a normal entry");
}

#[test]
fn a_merge_without_its_frozen_source_stops_the_store() {
    for (kind, reason) in [(Kind::Absorb, "not frozen here"), (Kind::Thaw, "cannot take")] {
        let other = Some(metapb::Region { id: 2, ..Default::default() });
        let step = Step { kind: kind.into(), other };
        assert_stops(apply_admin(admin_request::Command::Merge(step)), reason);
    }
}

#[test]
fn unapplied_entries_are_not_truncated() {
    let request = CompactLogRequest { compact_index: 1_000, compact_term: 6 };
    let truncated = apply_admin(admin_request::Command::CompactLog(request));
    assert!(truncated.expect("the entry is only refused") < 1_000);
}
