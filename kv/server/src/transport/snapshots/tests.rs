//! Tests snapshot transfers: which rate limits they are charged to, and what an interrupted one leaves behind. The
//! stores are real and run on threads; the network is a channel that the test controls.

use std::path::Path;
use std::thread::JoinHandle;

use prost::Message as _;
use protobuf::Message as _;
use skerry_base::time::spawn;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::RaftSnapshotData;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_proto::tikvpb::tikv_server::{Tikv, TikvServer};
use skerry_raftstore::engine::keys::data_key;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, WriteBatch};
use skerry_raftstore::snapshot::SnapshotId;
use skerry_raftstore::store::threads::RunningStore;
use tempfile::TempDir;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request};

use super::*;
use crate::fixtures::{PausedTime, bind_free_port, discard_logger, empty_store, wait_until};

const ID: SnapshotId = SnapshotId { region_id: 7, term: 6, index: 120 };
/// Bytes per second: one byte per microsecond.
const RATE: u64 = 1_000_000;
/// Bytes that pass without waiting at that rate.
const BURST: u64 = RATE / 10;

/// Builds a snapshot of about 20 KiB. At startup, a store removes snapshots of regions that it does not have.
fn build(home: &Path) -> RaftSnapshotData {
    let engine = MemoryEngine::new();
    let mut batch = WriteBatch::new();
    for number in 0..20 {
        batch.put(ColumnFamily::Raw, data_key(&[number]), vec![number; 1_000]);
    }
    engine.write(batch, Durability::Synced).expect("memory does not fail");
    let region = metapb::Region {
        id: ID.region_id,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![metapb::Peer { id: 71, store_id: 1, ..Default::default() }],
        ..Default::default()
    };
    let built = snapshot::build(home, ID, &*engine.view(), &region, &engine, &mut |_| {});
    built.expect("it is built")
}

fn home() -> TempDir {
    tempfile::tempdir().expect("a temporary directory can be made")
}

fn first() -> SnapshotChunk {
    SnapshotChunk { message: Some(RaftMessage::default()), data: Bytes::new() }
}

/// The whole stream, in pieces of 1,000 bytes.
fn pieces(home: &Path) -> Vec<Bytes> {
    let mut outgoing = SnapshotReader::open(home, ID).expect("it was built");
    let mut pieces = Vec::new();
    while let Some(chunk) = outgoing.next_chunk().expect("it is whole") {
        pieces.extend(chunk.chunks(1_000).map(Bytes::copy_from_slice));
    }
    pieces
}

/// The sending end of the network, and the receiver's thread.
type Receiving = (mpsc::Sender<Bytes>, JoinHandle<skerry_raftstore::Result<()>>);

/// Starts a receiver for the bytes that the test sends.
fn receiving(home: &Path, store: &RunningStore, data: &RaftSnapshotData) -> Receiving {
    let incoming = SnapshotWriter::begin(home, ID, data).expect("it is acceptable");
    let (bytes, arriving) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let handle = store.handle();
    (bytes, spawn("receives", move || write_chunks(incoming, &handle, arriving, false)))
}

fn send(bytes: &mpsc::Sender<Bytes>, pieces: &[Bytes]) {
    for piece in pieces {
        bytes.blocking_send(piece.clone()).expect("it is taken");
    }
}

/// Whether the snapshot may be handed to raft: its file list is written last.
fn is_complete(home: &Path) -> bool {
    names(home).iter().any(|name| name.starts_with("rev_") && name.ends_with(".meta"))
}

/// Lists the files in a receiver's directory.
fn names(home: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(home).expect("a directory");
    let name = |entry: std::fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    entries.map(|entry| name(entry.expect("an entry"))).collect()
}

/// Regression test: building, sending and receiving shared one limit, so a receiving store could not send.
#[test]
fn sending_and_receiving_are_charged_to_separate_rate_limits() {
    let (from, to) = (home(), home());
    let (sender, receiver) = (empty_store(from.path(), RATE), empty_store(to.path(), RATE));
    let data = build(from.path());
    let (bytes, writing) = receiving(to.path(), &receiver, &data);
    let (chunks, mut stream) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let (outgoing, handle) =
        (SnapshotReader::open(from.path(), ID).expect("built"), sender.handle());
    let reading = spawn("sends", move || {
        let moved = AtomicU64::new(0);
        read_chunks(outgoing, first(), &handle, &chunks, &moved)
            .map(|()| moved.load(Ordering::Relaxed))
    });
    let mut size = 0;
    while let Some(chunk) = stream.blocking_recv() {
        size += chunk.data.len() as u64;
        send(&bytes, &[chunk.data]);
    }
    drop(bytes);
    let moved = reading.join().expect("no panic").expect("it is sent");
    assert!(moved >= 2, "the stall check sees progress");
    writing.join().expect("no panic").expect("it is received");
    assert!(is_complete(to.path()) && (20_000..BURST).contains(&size));

    // Taking the burst now has to wait for the bytes charged earlier.
    let owed = |store: &RunningStore| {
        let rates = store.handle().snapshot_rates();
        [&rates.building, &rates.sending, &rates.receiving].map(|limit| rates.take(limit, BURST))
    };
    let (nothing, all) = (Duration::ZERO, Duration::from_micros(size));
    assert_eq!(owed(&sender), [nothing, all, nothing]);
    assert_eq!(owed(&receiver), [nothing, nothing, all]);
    sender.stop();
    receiver.stop();
}

#[test]
fn a_sender_that_pauses_in_the_middle_is_waited_for() {
    let (from, to) = (home(), home());
    let data = build(from.path());
    let receiver = empty_store(to.path(), 0);
    let (bytes, writing) = receiving(to.path(), &receiver, &data);
    let pieces = pieces(from.path());
    let (one_half, other_half) = pieces.split_at(pieces.len() / 2);
    send(&bytes, one_half);
    assert!(!is_complete(to.path()) && !writing.is_finished(), "half a snapshot is none");
    send(&bytes, other_half);
    drop(bytes);
    writing.join().expect("no panic").expect("nothing was lost by it");
    assert!(is_complete(to.path()));
    receiver.stop();
}

#[test]
fn a_sender_that_goes_in_the_middle_leaves_nothing_and_the_next_one_begins_anew() {
    let (from, to) = (home(), home());
    let data = build(from.path());
    let receiver = empty_store(to.path(), 0);
    let pieces = pieces(from.path());
    for gone_after in [0, 1, pieces.len() / 2, pieces.len() - 1] {
        let (bytes, writing) = receiving(to.path(), &receiver, &data);
        send(&bytes, &pieces[..gone_after]);
        drop(bytes);
        let refused = writing.join().expect("no panic").expect_err("it is not whole");
        assert!(refused.to_string().contains("the stream ended"), "{refused}");
        assert_eq!(names(to.path()), Vec::<String>::new(), "after {gone_after} pieces");
    }
    let (bytes, writing) = receiving(to.path(), &receiver, &data);
    send(&bytes, &pieces);
    drop(bytes);
    writing.join().expect("no panic").expect("it is whole");
    assert!(is_complete(to.path()));
    receiver.stop();
}

/// The store stops while the receiver faces hours of waiting for its rate limit.
#[test]
fn a_receiver_that_stops_in_the_middle_refuses_and_its_next_life_begins_anew() {
    let (from, to) = (home(), home());
    let data = build(from.path());
    let pieces = pieces(from.path());
    let receiver = empty_store(to.path(), 1);
    let (bytes, writing) = receiving(to.path(), &receiver, &data);
    send(&bytes, &pieces[..1]);
    receiver.stop();
    let refused = writing.join().expect("no panic").expect_err("it is not whole");
    assert!(refused.to_string().contains("the stream ended"), "{refused}");
    assert!(bytes.is_closed(), "the sender hears of it");
    assert_eq!(names(to.path()), Vec::<String>::new());

    let receiver = empty_store(to.path(), 0);
    let (bytes, writing) = receiving(to.path(), &receiver, &data);
    send(&bytes, &pieces);
    drop(bytes);
    writing.join().expect("no panic").expect("it is whole");
    assert!(is_complete(to.path()));
    receiver.stop();
}

/// Raft sends the replica nothing else until it gets this result.
#[test]
fn a_sender_that_stops_in_the_middle_says_that_it_has_failed() {
    let from = home();
    let sender = empty_store(from.path(), 1);
    build(from.path());
    let (outgoing, handle) =
        (SnapshotReader::open(from.path(), ID).expect("built"), sender.handle());
    let (chunks, mut stream) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let reading = spawn("sends", move || {
        read_chunks(outgoing, first(), &handle, &chunks, &AtomicU64::new(0))
    });
    assert!(stream.blocking_recv().expect("it has begun").message.is_some());
    sender.stop();
    assert_eq!(reading.join().expect("no panic"), Err("the store stops".to_string()));
    assert!(stream.blocking_recv().is_none(), "nothing more comes");
}

#[test]
fn a_transfer_is_given_up_when_it_stands_still_and_not_while_it_moves() {
    let mut seen = LastProgress::default();
    assert!(seen.has_advanced(0), "it has just begun");
    assert!((1..10).all(|chunks| seen.has_advanced(chunks)), "it moves, however slowly");
    assert!(!seen.has_advanced(9));
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_takes_nothing_is_left_within_minutes_and_a_slow_one_is_not() {
    let moved = AtomicU64::new(3);
    timeout(Duration::from_secs(150), wait_for_stall(&moved))
        .await
        .expect("the stall is detected in time");
    let moves = async {
        for _ in 0..100 {
            tokio::time::sleep(Duration::from_secs(50)).await;
            moved.fetch_add(1, Ordering::Relaxed);
        }
    };
    tokio::select! {
        () = wait_for_stall(&moved) => panic!("it moves all the time"),
        () = moves => {}
    }
}

/// A store that takes snapshots and nothing else.
struct Service(StoreHandle);

#[tonic::async_trait]
impl Tikv for Service {
    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<Done>, Status> {
        receive(StoreId::new(1), &self.0, &discard_logger(), request.into_inner()).await
    }
}

/// The message that brings the snapshot with these files.
fn offered(data: &RaftSnapshotData) -> RaftMessage {
    let mut message = raft::eraftpb::Message::default();
    message.set_msg_type(raft::eraftpb::MessageType::MsgSnapshot);
    let snapshot = message.mut_snapshot();
    snapshot.data = data.encode_to_vec().into();
    snapshot.mut_metadata().term = ID.term;
    snapshot.mut_metadata().index = ID.index;
    RaftMessage {
        region_id: ID.region_id,
        to_peer: Some(metapb::Peer { id: 71, store_id: 1, ..Default::default() }),
        message: message.write_to_bytes().expect("a message has a form").into(),
        ..Default::default()
    }
}

/// Transfer slots are few, and a connection can live forever.
#[tokio::test]
async fn a_sender_that_falls_silent_loses_its_place() {
    let (from, to) = (home(), home());
    let data = build(from.path());
    let receiver = empty_store(to.path(), 0);
    let (listener, address) = bind_free_port().await;
    let service = Server::builder().add_service(TikvServer::new(Service(receiver.handle())));
    tokio::spawn(service.serve_with_incoming(TcpIncoming::from(listener)));
    let mut client = TikvClient::connect(format!("http://{address}")).await.expect("it listens");

    let (chunks, stream) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let first = SnapshotChunk { message: Some(offered(&data)), data: Bytes::new() };
    chunks.try_send(first).expect("there is space for one");
    let answer = tokio::spawn(async move { client.snapshot(ReceiverStream::new(stream)).await });
    let manager = receiver.handle().snapshots();
    wait_until("it has a place", || manager.counts().receiving == 1).await;
    let time = PausedTime::new();
    time.advance(Duration::from_secs(30)).await;
    assert_eq!(manager.counts().receiving, 1, "it may be slow");
    time.advance(Duration::from_secs(120)).await;
    wait_until("it has none", || manager.counts().receiving == 0).await;
    let refused = answer.await.expect("no panic").expect_err("it was not sent");
    assert_eq!(refused.code(), Code::DeadlineExceeded);
    drop(chunks);
    receiver.stop();
}

#[tokio::test]
async fn a_snapshot_is_refused_if_it_does_not_fit_and_aborted_if_space_runs_out() {
    let from = home();
    let to = home();
    let data = build(from.path());
    let receiver = empty_store(to.path(), 0);
    let space = receiver.handle().disk_space().clone();
    let (listener, address) = bind_free_port().await;
    let service = Server::builder().add_service(TikvServer::new(Service(receiver.handle())));
    tokio::spawn(service.serve_with_incoming(TcpIncoming::from(listener)));
    let mut client = TikvClient::connect(format!("http://{address}")).await.expect("it listens");
    let first = SnapshotChunk { message: Some(offered(&data)), data: Bytes::new() };

    space.set_snapshot_bytes_max(data.file_size - 1);
    let refused = client.snapshot(tokio_stream::once(first.clone())).await;
    assert_eq!(refused.expect_err("it does not fit").code(), Code::ResourceExhausted);

    space.set_snapshot_bytes_max(data.file_size);
    let (chunks, stream) = mpsc::channel(QUEUED_CHUNKS_MAX);
    chunks.send(first).await.expect("it is open");
    let answer = tokio::spawn(async move { client.snapshot(ReceiverStream::new(stream)).await });
    let manager = receiver.handle().snapshots();
    wait_until("it has begun", || manager.counts().receiving == 1).await;

    space.set_snapshot_bytes_max(0);
    let piece = SnapshotChunk { message: None, data: pieces(from.path()).remove(0) };
    chunks.send(piece).await.expect("it is open");
    drop(chunks);
    let aborted = answer.await.expect("no panic").expect_err("the space is gone");
    assert_eq!(aborted.code(), Code::ResourceExhausted);
    wait_until("its files are gone", || names(to.path()).is_empty()).await;
    receiver.stop();
}
