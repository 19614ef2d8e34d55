//! Fuzzers for the inputs of a store: raft connections, snapshots, and the records of its engine.

use std::fs;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use skerry_proto::metapb::Region;
use skerry_proto::raft_serverpb::{RaftMessage, RaftSnapshotData, SnapshotCfFile, SnapshotMeta};
use skerry_proto::tikvpb::BatchRaftMessage;
use skerry_raftstore::snapshot::{
    SnapshotId, SnapshotReader, SnapshotWriter, VERSION, from_message,
};
use skerry_server::transport::framing;
use skerry_storage::mvcc::key::split_version;
use skerry_storage::mvcc::{Key, Lock, LockKind, RecordRef};
use skerry_storage::raw::value::StoredValue;

const ID: SnapshotId = SnapshotId { region_id: 1, term: 2, index: 3 };
const TABLE: &[u8] = b"table";

fn sample_list() -> RaftSnapshotData {
    let size = TABLE.len() as u64;
    let checksum = crc32fast::hash(TABLE);
    let cf_files = ["default", "raw_2"].map(|cf| SnapshotCfFile { cf: cf.into(), size, checksum });
    RaftSnapshotData {
        region: Some(Region { id: ID.region_id, ..Default::default() }),
        file_size: 2 * size,
        version: VERSION,
        meta: Some(SnapshotMeta { cf_files: cf_files.into(), ..Default::default() }),
        ..Default::default()
    }
}

pub(crate) fn sample_batch() -> Vec<u8> {
    let mut message = Message { msg_type: MessageType::MsgSnapshot, ..Default::default() };
    message.entries.push(Entry { index: 1, data: TABLE.into(), ..Default::default() });
    message.mut_snapshot().data = sample_list().encode_to_vec().into();
    message.mut_snapshot().mut_metadata().mut_conf_state().voters = vec![1, 2];
    let message = message.write_to_bytes().expect("no field is required").into();
    let msgs = vec![RaftMessage { message, ..Default::default() }];
    BatchRaftMessage { msgs, ..Default::default() }.encode_to_vec()
}

/// Takes the input as a compressed batch, as a plain batch, and as the bytes of a connection.
pub(crate) fn raft_connection(input: &[u8]) -> Option<()> {
    let decode = |header: &[u8]| {
        let mut received = BytesMut::from(&[header, input].concat()[..]);
        framing::decode::<BatchRaftMessage>(&mut received, 64 << 20)
    };
    let header = |flags: u32| {
        [input.len() as u32 | flags, crc32c::crc32c(input) ^ flags].map(u32::to_be_bytes).concat()
    };
    let _ = decode(&[]);
    let _ = decode(&header(framing::COMPRESSED));

    let batch = decode(&header(0)).ok()?.expect("the frame is complete").message;
    // This parses raft's message, whatever its type.
    batch.msgs.iter().try_for_each(|message| from_message(message).map(drop))
}

pub(crate) fn sample_snapshot() -> Vec<u8> {
    [&sample_list().encode_length_delimited_to_vec(), TABLE, TABLE].concat()
}

/// Receives a list and its tables. If they are accepted, the files must give the same back.
pub(crate) fn snapshot(mut input: &[u8]) -> Option<()> {
    let list = RaftSnapshotData::decode_length_delimited(&mut input).ok()?;
    let directory = Path::new("snapshots");
    let _ = fs::remove_dir_all(directory);
    fs::create_dir(directory).expect("the directory is ours");

    let mut incoming = SnapshotWriter::begin(directory, ID, &list).ok()?;
    input.chunks(7).try_for_each(|chunk| incoming.write(chunk)).ok()?;
    incoming.finish().ok()?;

    for file in fs::read_dir(directory).expect("it was made").flatten().collect::<Vec<_>>() {
        let as_built = file.file_name().to_string_lossy().replace("rev_", "gen_");
        fs::rename(file.path(), directory.join(as_built)).expect("the directory is ours");
    }

    let mut outgoing = SnapshotReader::open(directory, ID).expect("the list was accepted");
    let chunks = std::iter::from_fn(|| outgoing.next_chunk().expect("the table was accepted"));
    assert_eq!(chunks.collect::<Vec<_>>().concat(), input);
    Some(())
}

pub(crate) fn sample_lock() -> Vec<u8> {
    Lock::new(LockKind::Put, "primary".into(), 7.into(), 3_000).encode().into()
}

/// Takes the input as each kind of key and value. One that is accepted must survive being written again.
pub(crate) fn record(input: &[u8]) -> Option<()> {
    let _ = split_version(input).map(|(key, _)| Key::from_encoded(key).user_key());
    if let Ok(value) = StoredValue::decode(Bytes::copy_from_slice(input)) {
        assert_eq!(value.encode(), input);
    }
    if let Ok(record) = RecordRef::decode(input) {
        assert_eq!(RecordRef::decode(&record.to_owned().encode()).ok(), Some(record));
    }
    for lock in Lock::decode_all(input).ok()? {
        assert_eq!(Lock::decode(&lock.encode()).ok(), Some(lock));
    }
    Some(())
}
