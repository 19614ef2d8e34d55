//! Tests that a store learns from incoming streams, rejects invalid ones, and does not wait for them at shutdown. The
//! store has no regions: raft's message handling is tested elsewhere.

use futures_util::StreamExt as _;
use skerry_net::{Dialer, Security};
use skerry_proto::metapb::{DiskUsage, Peer};
use skerry_proto::raft_serverpb::SnapshotChunk;
use skerry_raftstore::store::threads::RunningStore;
use skerry_storage::storage::DiskSpace;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::*;
use crate::fixtures::{
    CLUSTER_ID, bind_free_port, discard_logger, empty_store, unreachable_scheduler, wait_until,
};
use crate::node::registration::is_store_running;
use crate::transport::framing::{self, Ack, PREFACE};
use crate::transport::resolver::AddressResolver;

const OWN: StoreId = StoreId::new(1);
const OTHER: StoreId = StoreId::new(8);

/// A store that accepts raft connections.
struct World {
    store: RunningStore,
    resolver: Arc<AddressResolver>,
    space: Arc<DiskSpace>,
    stop: watch::Sender<bool>,
    address: String,
    _directory: TempDir,
}

impl World {
    async fn new() -> World {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let store = empty_store(directory.path(), 0);
        let resolver = Arc::new(AddressResolver::new(unreachable_scheduler()));
        let space = DiskSpace::new(OWN);
        let (stop, stopping) = watch::channel(false);

        let transport = RaftTransport::new(
            CLUSTER_ID,
            OWN,
            "a:1",
            resolver.clone(),
            Dialer::default(),
            space.clone(),
            discard_logger(),
        );
        let receiver = RaftReceiver::new(&transport, store.handle(), stopping);

        let (listener, address) = bind_free_port().await;
        let incoming = Security::default().accept(listener);
        let incoming = divert_raft_connections(incoming, 4_000, move || Some(receiver.clone()));
        tokio::spawn(incoming.count());
        World { store, resolver, space, stop, address, _directory: directory }
    }

    /// Sends `bytes` on a new connection, and returns all answers.
    async fn answers_to(&self, bytes: &[u8]) -> String {
        let mut socket = self.send(bytes).await;
        let mut responses = String::new();
        socket.shutdown().await.expect("it is open");
        socket.read_to_string(&mut responses).await.expect("it is closed in order");
        responses
    }

    async fn send(&self, bytes: &[u8]) -> TcpStream {
        let mut socket = TcpStream::connect(&self.address).await.expect("it listens");
        socket.write_all(bytes).await.expect("it reads");
        socket
    }

    /// Whether the other store is believed to have disk space.
    fn has_space(&self) -> bool {
        self.space.usage_of(OTHER) < DiskUsage::Full
    }
}

/// The handshake of a connection that carries a snapshot, from the other store's new address.
fn snapshot_handshake() -> Vec<u8> {
    format!("{PREFACE}\n{CLUSTER_ID} 8 127.0.0.1:88 snapshot\n").into_bytes()
}

fn batch(disk_usage: DiskUsage) -> BatchRaftMessage {
    let on = |store: StoreId| Some(Peer { id: 5, store_id: store.get(), ..Peer::default() });
    let message = RaftMessage { from_peer: on(OTHER), to_peer: on(OWN), ..Default::default() };
    BatchRaftMessage { msgs: vec![message], disk_usage: disk_usage.into() }
}

#[tokio::test]
async fn the_address_and_disk_usage_of_a_sender_are_learned_without_the_scheduler() {
    let world = World::new().await;
    world.resolver.set_address(OTHER, "127.0.0.1:1");
    for (space, is_enough) in [(DiskUsage::Full, false), (DiskUsage::Enough, true)] {
        world.answers_to(&connection_with(CLUSTER_ID, &batch(space))).await;
        assert_eq!(world.has_space(), is_enough, "{space:?}");
    }
    let address = world.resolver.address(OTHER).await.expect("the store has sent its address");
    assert_eq!(address, "127.0.0.1:88");
    world.store.stop();
}

#[tokio::test]
async fn a_store_whose_disk_is_full_to_the_last_takes_no_snapshot() {
    let world = World::new().await;
    let mut last_chunk = Vec::new();
    framing::encode(&SnapshotChunk::default(), &mut last_chunk);
    let empty_snapshot = [snapshot_handshake(), last_chunk].concat();

    for (space, refusal) in [
        (DiskUsage::Full, SnapshotRefusal::NoSnapshot),
        (DiskUsage::Exhausted, SnapshotRefusal::NoSpace),
    ] {
        world.space.set_local_usage(space);
        let responses = world.answers_to(&empty_snapshot).await;
        assert!(responses.ends_with(&format!("refused: {refusal}\n")), "{space:?}: {responses}");
    }
    world.store.stop();
}

#[tokio::test]
async fn a_store_that_stops_does_not_wait_for_an_incoming_snapshot() {
    let world = World::new().await;
    let mut socket = BufReader::new(world.send(&snapshot_handshake()).await);
    assert_eq!(Ack::read(&mut socket).await, Some(Ack::Upgraded));

    world.stop.send_replace(true);
    let mut responses = String::new();
    socket.read_to_string(&mut responses).await.expect("it is closed in order");
    assert!(responses.ends_with("stopping\n"), "{responses}");
    world.store.stop();
}

#[tokio::test]
async fn a_store_is_found_running_only_by_its_own_id_and_cluster() {
    let world = World::new().await;
    let dialer = Dialer::default();
    let probe =
        |cluster_id, id: StoreId| is_store_running(&dialer, cluster_id, id.get(), &world.address);
    let found =
        tokio::join!(probe(CLUSTER_ID, OWN), probe(CLUSTER_ID, OTHER), probe(CLUSTER_ID + 1, OWN));
    assert_eq!(found, (true, false, false));
    world.stop.send_replace(true);
    assert!(probe(CLUSTER_ID, OWN).await, "it has not ended yet");
    world.store.stop();
}

/// The bytes of a raft connection from the other store's new address, with one batch.
fn connection_with(cluster_id: u64, batch: &BatchRaftMessage) -> Vec<u8> {
    let mut frame = Vec::new();
    framing::encode(batch, &mut frame);
    [format!("{PREFACE}\n{cluster_id} 8 127.0.0.1:88\n").into_bytes(), frame].concat()
}

#[tokio::test]
async fn a_connection_brings_the_address_and_the_disk_of_its_sender_and_ends_with_the_store() {
    let world = World::new().await;
    let mut socket = world.send(&connection_with(CLUSTER_ID, &batch(DiskUsage::Full))).await;
    wait_until("the batch has arrived", || !world.has_space()).await;
    assert_eq!(world.resolver.address(OTHER).await.expect("the store has sent it"), "127.0.0.1:88");
    world.stop.send_replace(true);
    let mut responses = String::new();
    socket.read_to_string(&mut responses).await.expect("it is closed in order");
    assert_eq!(responses, "ok\nstopping\n");
    world.store.stop();
}

#[tokio::test]
async fn a_bad_connection_is_refused_with_a_reason_and_delivers_nothing() {
    let world = World::new().await;
    let good = batch(DiskUsage::Full);
    let mut misdirected = batch(DiskUsage::Full);
    let mut large = batch(DiskUsage::Full);
    misdirected.msgs[0].to_peer = misdirected.msgs[0].from_peer;
    large.msgs[0].message = vec![0; 4_000].into();

    let mut flipped = connection_with(CLUSTER_ID, &good);
    *flipped.iter_mut().nth_back(3).expect("it has bytes") ^= 1;

    for (bytes, reason) in [
        (connection_with(CLUSTER_ID + 1, &good), "belongs to cluster 7, not 8"),
        (connection_with(CLUSTER_ID, &misdirected), "this is store 1"),
        (connection_with(CLUSTER_ID, &large), "the limit is 4000"),
        (flipped, "checksum"),
        (b"skerry raft messages v2\n7 8 a:1\n".to_vec(), "begins with"),
        (vec![b's'; 100_000], "begins with"),
    ] {
        let responses = world.answers_to(&bytes).await;
        let last = responses.lines().last().unwrap_or_default();
        assert!(last.starts_with("refused: ") && last.contains(reason), "{reason}: {responses}");
        assert!(world.has_space(), "{reason}");
    }
    world.store.stop();
}

#[tokio::test]
async fn a_data_connection_is_upgraded_and_confirms_a_compressed_batch() {
    let world = World::new().await;
    let mut sent = batch(DiskUsage::Full);
    sent.msgs[0].message = vec![0; 3_000].into();
    let mut frame = Vec::new();
    framing::encode(&sent, &mut frame);
    framing::compress(&mut frame);
    framing::request_receipt(&mut frame);

    let handshake = format!("{PREFACE}\n{CLUSTER_ID} 8 127.0.0.1:88 data\n");
    let responses = world.answers_to(&[handshake.into_bytes(), frame].concat()).await;
    assert!(responses.starts_with("upgraded\n") && responses.contains("receipt\n"), "{responses}");
    assert!(!world.has_space(), "the batch was delivered");
    world.store.stop();
}
