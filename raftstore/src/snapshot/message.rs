//! Raft messages that carry a snapshot. The message goes to raft; the files are transferred separately.

use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use skerry_proto::raft_serverpb::{RaftMessage, RaftSnapshotData};

use super::SnapshotId;

/// Whether a message carries a snapshot. Cheap: it reads only the first encoded field, the type.
pub fn is_snapshot(message: &RaftMessage) -> bool {
    // The protobuf tag of field 1, `msg_type`, as a varint.
    const TYPE_TAG: u8 = 1 << 3;
    message.message.starts_with(&[TYPE_TAG, MessageType::MsgSnapshot as u8])
}

/// Returns the id and file list of a message's snapshot, if it has one.
pub fn from_message(message: &RaftMessage) -> Option<(SnapshotId, RaftSnapshotData)> {
    let parsed = Message::parse_from_bytes(&message.message).ok()?;
    if parsed.get_msg_type() != MessageType::MsgSnapshot {
        return None;
    }

    let snapshot = parsed.get_snapshot();
    let metadata = snapshot.get_metadata();
    let id =
        SnapshotId { region_id: message.region_id, term: metadata.term, index: metadata.index };
    let data = RaftSnapshotData::decode(snapshot.data.clone()).ok()?;
    Some((id, data))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_snapshot_message_is_recognized_as_one() {
        let all = (0..=u8::MAX).filter_map(|number| {
            <MessageType as protobuf::ProtobufEnum>::from_i32(i32::from(number))
        });

        let mut seen = 0;
        for kind in all {
            let mut message = Message::default();
            message.set_msg_type(kind);
            message.to = 7;
            let message = message.write_to_bytes().expect("the message can be encoded").into();
            let message = RaftMessage { message, ..RaftMessage::default() };

            assert_eq!(is_snapshot(&message), kind == MessageType::MsgSnapshot, "{kind:?}");
            seen += 1;
        }

        assert!(seen > 15, "{seen} types");
        assert!(!is_snapshot(&RaftMessage::default()));
    }
}
