//! Decodes a log entry into its command.
//!
//! All replicas must apply an entry identically, even when their stores run different versions of Skerry. A version
//! that skipped unknown fields would diverge from the others permanently, so it exits with an error that names the
//! entry.

use bytes::Bytes;
use prost::Message as _;
use skerry_proto::mergepb::step::Kind;
use skerry_proto::raft_cmdpb::{ColumnFamily, RaftCmdRequest, Request, admin_request, request};

use super::Region;
use crate::engine::KEYS_END;
use crate::region::are_changes_supported;
use crate::{CorruptionKind, Error, Result};

/// Decodes entry `index`. Fails unless this version understands all of it.
pub(super) fn decode(region: &Region, index: u64, data: &Bytes) -> Result<RaftCmdRequest> {
    let command =
        RaftCmdRequest::decode(data.clone()).map_err(|error| corrupted(region, index, error))?;

    // Prost drops unknown fields, and nothing else can make the re-encoded command shorter.
    let is_known = command.encoded_len() == data.len()
        && command.requests.iter().all(has_known_family)
        && changes_are_known(&command);
    if !is_known {
        return Err(Error::NewerVersion { what: entry_name(region, index) });
    }

    if command.requests.iter().any(puts_reserved_key) {
        return Err(corrupted(region, index, "it puts a reserved key"));
    }
    Ok(command)
}

/// Returns the error for an entry that this replica cannot apply.
pub(super) fn corrupted(region: &Region, index: u64, reason: impl ToString) -> Error {
    Error::corrupted(
        CorruptionKind::RaftLog { region_id: region.id },
        entry_name(region, index),
        reason.to_string(),
    )
}

fn entry_name(region: &Region, index: u64) -> String {
    format!("entry {index} in the raft log of {}", region.region_id())
}

fn puts_reserved_key(request: &Request) -> bool {
    matches!(&request.command, Some(request::Command::Put(put)) if put.key.starts_with(KEYS_END))
}

/// Whether this version knows both the request's command and its column family.
fn has_known_family(request: &Request) -> bool {
    let family = match &request.command {
        Some(request::Command::Put(put)) => put.column_family,
        Some(request::Command::Delete(delete)) => delete.column_family,
        Some(request::Command::DeleteRange(delete)) => delete.column_family,
        None => return false,
    };
    ColumnFamily::try_from(family).is_ok()
}

/// Whether this version knows the kind of membership change or merge step in `command`, if it has one.
fn changes_are_known(command: &RaftCmdRequest) -> bool {
    match command.admin_request.as_ref().and_then(|request| request.command.as_ref()) {
        Some(admin_request::Command::ChangePeerV2(request)) => are_changes_supported(request),
        Some(admin_request::Command::Merge(step)) => Kind::try_from(step.kind).is_ok(),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skerry_proto::metapb;
    use skerry_proto::raft_cmdpb::{
        AdminRequest, ChangePeerRequest, ChangePeerV2Request, PutRequest, RaftRequestHeader,
    };

    use super::*;

    fn decoded(data: Vec<u8>) -> Result<RaftCmdRequest> {
        let region = metapb::Region { id: 1, ..metapb::Region::default() };
        decode(&Arc::new(region), 7, &data.into())
    }

    fn write(column_family: i32) -> RaftCmdRequest {
        let put = PutRequest { column_family, key: "zk".into(), value: "v".into() };
        RaftCmdRequest {
            header: Some(RaftRequestHeader { region_id: 1, term: 6, ..Default::default() }),
            requests: vec![Request { command: Some(request::Command::Put(put)) }],
            admin_request: None,
        }
    }

    fn change(change_type: i32) -> RaftCmdRequest {
        let change = ChangePeerRequest { change_type, peer: Some(metapb::Peer::default()) };
        let change = ChangePeerV2Request { changes: vec![change] };
        let command = Some(admin_request::Command::ChangePeerV2(change));
        RaftCmdRequest { admin_request: Some(AdminRequest { command }), ..write(0) }
    }

    #[test]
    fn every_command_that_this_version_writes_is_decoded() {
        for command in [write(0), write(3), change(0), change(2), RaftCmdRequest::default()] {
            assert_eq!(decoded(command.encode_to_vec()).expect("it is known"), command);
        }
    }

    /// Regression: an unknown admin command was applied as an empty write, and an unknown family as the first one.
    #[test]
    fn a_command_of_a_newer_version_is_refused_with_its_entry_and_region() {
        let with = |field: &[u8]| [&write(0).encode_to_vec()[..], field].concat();
        let newer = [
            ("an administrator's command", with(&[3 << 3 | 2, 2, 12 << 3 | 2, 0])),
            ("a change of data", with(&[2 << 3 | 2, 2, 9 << 3 | 2, 0])),
            ("a field", with(&[4 << 3 | 2, 0])),
            ("a family", write(4).encode_to_vec()),
            ("a change of peers", change(3).encode_to_vec()),
        ];

        for (what, data) in newer {
            let refused = decoded(data).expect_err(what).to_string();
            assert!(refused.contains("entry 7 in the raft log of region 1"), "{what}: {refused}");
            assert!(refused.contains("newer version"), "{what}: {refused}");
        }
    }
}
