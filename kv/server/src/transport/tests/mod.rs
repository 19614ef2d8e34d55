//! Tests how messages to other stores are queued and delivered, and how losses are reported to raft. The tests control
//! the receivers and, where it matters, time.

use std::time::Duration;

use futures_util::FutureExt as _;
use skerry_proto::metapb::{self, DiskUsage};
use skerry_proto::tikvpb::BatchRaftMessage;
use skerry_raftstore::transport::QUEUE_MESSAGES_MAX;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;

use self::connections::Receiver;
use super::*;
use crate::fixtures::{
    CLUSTER_ID, FakeScheduler, PausedTime, bind_free_port, discard_logger, empty_store,
    unreachable_scheduler, wait_until,
};
use crate::scheduler_client::SchedulerClient;
use crate::transport::framing::Ack;

mod connections;

const OTHER: StoreId = StoreId::new(2);

/// The region and peer ids reported as unreachable.
type Losses = Arc<Mutex<Vec<(u64, u64)>>>;

/// Returns a transport whose peers are all unreachable, and its loss reports. Its tasks run only when the test awaits;
/// until then, messages stay queued.
fn transport() -> (Arc<RaftTransport>, Losses) {
    transport_with_scheduler(unreachable_scheduler())
}

/// Like `transport`, but resolves addresses through `scheduler`.
fn transport_with_scheduler(scheduler: Arc<SchedulerClient>) -> (Arc<RaftTransport>, Losses) {
    let transport = RaftTransport::new(
        CLUSTER_ID,
        StoreId::new(1),
        "a:1",
        Arc::new(AddressResolver::new(scheduler)),
        Dialer::default(),
        DiskSpace::new(StoreId::new(1)),
        discard_logger(),
    );
    let losses = Losses::default();
    let unreachable = Arc::clone(&losses);
    transport.shared.set_unreachable_callback(Box::new(move |region_id, peer_id| {
        let mut losses = unreachable.lock();
        losses.push((region_id.get(), peer_id.get()));
    }));
    (transport, losses)
}

fn messages(count: usize, region_id: u64, to_store: u64, bytes: usize) -> Vec<RaftMessage> {
    let to_peer = metapb::Peer { id: 10 * to_store, store_id: to_store, ..Default::default() };
    let message = vec![0; bytes].into();
    let message = RaftMessage { region_id, to_peer: Some(to_peer), message, ..Default::default() };
    vec![message; count]
}

fn taken(losses: &Losses) -> Vec<(u64, u64)> {
    std::mem::take(&mut losses.lock())
}

#[tokio::test]
async fn a_full_queue_drops_exactly_what_does_not_fit_and_reports_each_replica_to_raft_once() {
    let (transport, losses) = transport();

    transport.send(messages(QUEUE_MESSAGES_MAX - 1, 1, 2, 0));
    assert_eq!(
        (transport.dropped_messages(), taken(&losses)),
        (0, vec![]),
        "there is space for one more"
    );

    // Of these five the first fits.
    transport.send([messages(3, 1, 2, 0), messages(2, 4, 2, 0)].concat());
    assert_eq!((transport.dropped_messages(), taken(&losses)), (4, vec![(1, 20), (4, 20)]));

    transport.send(messages(9, 1, 2, 0));
    assert_eq!((transport.dropped_messages(), taken(&losses)), (13, vec![(1, 20)]));

    // Each store has its own queue.
    transport.send(messages(5, 1, 3, 0));
    assert_eq!((transport.dropped_messages(), taken(&losses)), (13, vec![]));
}

#[tokio::test]
async fn messages_to_all_stores_are_counted_as_sent() {
    let (transport, _) = transport();
    transport.send([messages(3, 1, 2, 0), messages(2, 1, 3, 0)].concat());

    let sent: u64 = transport.sent_messages().by_label().map(|(_, count)| count).sum();
    assert_eq!(sent, 5);
}

/// Returns a message of the data class for [`OTHER`].
fn append(region_id: u64, bytes: usize) -> Vec<RaftMessage> {
    let mut payload = vec![0; bytes];
    payload[..2].copy_from_slice(&[0x08, raft::eraftpb::MessageType::MsgAppend as u8]);
    vec![RaftMessage { message: payload.into(), ..messages(1, region_id, 2, 0).remove(0) }]
}

#[tokio::test]
async fn control_messages_are_not_dropped_with_data() {
    let (transport, losses) = transport();
    transport.send(vec![append(1, 10); QUEUE_MESSAGES_MAX + 1].concat());
    transport.send(messages(1, 4, 2, 10));
    assert_eq!((transport.dropped_messages(), taken(&losses)), (1, vec![(1, 20)]));
}

/// Without the report, the leader would wait for its follower forever.
#[tokio::test]
async fn an_unsent_snapshot_is_reported_to_raft() {
    let (transport, _) = transport();
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let store = empty_store(directory.path(), 0);
    let message = messages(1, 1, 2, 0).remove(0);
    let results = Mutex::new(Vec::new());
    let report = |arrived| results.lock().push(arrived);
    snapshots::send_and_report(&transport.shared, &store.handle(), message, report).await;
    assert_eq!(results.into_inner(), [false]);
    store.stop();
}

/// A region whose messages end the connection on which they come.
const GOODBYE: u64 = 666;

/// Plays the receiving store, and forwards its batches to the test.
fn listen(listener: TcpListener) -> mpsc::Receiver<BatchRaftMessage> {
    let (received, batches) = mpsc::channel(1_000);
    tokio::spawn(async move {
        loop {
            let mut connection = Receiver::accept(&listener, Ack::Ok).await;
            loop {
                let batch = connection.batch().await;
                if batch.msgs.iter().any(|message| message.region_id == GOODBYE) {
                    break;
                }
                connection.socket.write_all(b"ok\n").await.expect("it is open");
                if !batch.msgs.is_empty() {
                    received.send(batch).await.expect("the test listens");
                }
            }
        }
    });
    batches
}

/// This is how the receiver learns the sender's address, and whether the sender can take more data.
#[tokio::test]
async fn messages_arrive_in_their_order_with_the_name_of_their_sender_and_the_space_on_its_disk() {
    let (transport, _) = transport();
    let (listener, address) = bind_free_port().await;
    let mut received = listen(listener);
    transport.shared.resolver.set_address(OTHER, &address);
    transport.shared.disk_space.set_local_usage(DiskUsage::Full);

    let sent: Vec<u64> = (1_000..3_000).collect();
    for region in sent.iter() {
        transport.send(messages(1, *region, 2, 0));
    }

    let mut arrived = Vec::new();
    while arrived.len() < sent.len() {
        let batch = received.recv().await.expect("the handshake is right");
        assert_eq!(batch.disk_usage(), DiskUsage::Full);
        arrived.extend(batch.msgs.iter().map(|message| message.region_id));
    }
    assert_eq!(arrived, sent);
}

/// Raft sends less to an unreachable peer, and must resume soon after the peer is back.
#[tokio::test]
async fn an_unreachable_store_is_reported_to_raft_and_reached_soon_after_it_returns() {
    let (transport, losses) = transport();
    transport.shared.resolver.set_address(OTHER, "127.0.0.1:1");
    let time = PausedTime::new();
    transport.send(messages(3, 1, 2, 0));
    wait_until("the connection fails", || transport.dropped_messages() == 3).await;
    transport.send(messages(2, 4, 2, 0));
    wait_until("nothing waits for the next attempt", || transport.dropped_messages() == 5).await;
    assert_eq!(taken(&losses), [(1, 20), (4, 20)]);
    for _ in 0..40 {
        transport.send(messages(1, 1, 2, 0));
        time.advance(Duration::from_millis(200)).await;
    }
    wait_until("none of them waits", || transport.dropped_messages() == 45).await;
    assert!(taken(&losses).len() > 20, "losses are reported all the time");

    let (listener, address) = bind_free_port().await;
    let mut received = listen(listener);
    transport.shared.resolver.set_address(OTHER, &address);
    // Counts the sends, ten per second, until one arrives.
    let mut tries_until_received = async || {
        while received.try_recv().is_ok() {}
        for tries in 1..100 {
            transport.send(messages(1, 1, 2, 0));
            time.advance(Duration::from_millis(100)).await;
            if received.try_recv().is_ok() {
                return tries;
            }
        }
        panic!("no message arrived in ten seconds");
    };
    let tries = tries_until_received().await;
    assert!(tries <= 12, "{tries}: it had been away for long");
    assert!(tries_until_received().await <= 2, "the connection is open");
    transport.send(messages(1, GOODBYE, 2, 0));
    time.advance(Duration::from_millis(20)).await;
    let tries = tries_until_received().await;
    assert!(tries <= 5, "{tries}: it had been there until now");
}

/// The connection dies without being closed.
#[tokio::test]
async fn a_store_that_vanishes_silently_is_looked_up_again_within_seconds() {
    let (transport, _) = transport();
    let (listener, address) = bind_free_port().await;
    transport.shared.resolver.set_address(OTHER, &address);
    transport.send(messages(1, 1, 2, 0));
    let _silent = listener.accept().await.expect("it comes");
    let time = PausedTime::new();
    time.advance(Duration::from_secs(6)).await;
    transport.send(messages(1, 1, 2, 0));
    time.advance(Duration::from_millis(100)).await;
    wait_until("it comes again", || listener.accept().now_or_never().is_some()).await;
}

/// A dead machine does not refuse connections, so connecting hangs.
#[tokio::test]
async fn messages_for_an_unreachable_machine_are_dropped_within_seconds() {
    let (transport, losses) = transport();

    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
    // The backlog holds one connection, which is never accepted. Further attempts hang.
    let listener = socket.listen(0).expect("it listens");
    let address = listener.local_addr().expect("it is bound");
    let _only = TcpStream::connect(address).await.expect("there is space for one");
    transport.shared.resolver.set_address(OTHER, &address.to_string());

    let time = PausedTime::new();
    transport.send(messages(3, 1, 2, 0));
    time.advance(Duration::from_millis(500)).await;
    assert_eq!(transport.dropped_messages(), 0, "it may come");

    time.advance(Duration::from_secs(4)).await;
    assert_eq!((transport.dropped_messages(), taken(&losses)), (3, vec![(1, 20)]));
}

/// Stores have changed their ports, and another one answers where this one was.
#[tokio::test]
async fn a_connection_to_the_wrong_store_is_redirected_to_the_right_one() {
    let scheduler = FakeScheduler::default();
    let (transport, _) = transport_with_scheduler(scheduler.client().await);
    let (listener, before) = bind_free_port().await;
    tokio::spawn(async move {
        loop {
            let mut wrong_store = Receiver::accept(&listener, Ack::Ok).await;
            wrong_store.batch().await;
            wrong_store.socket.write_all(b"refused: this is store 3\n").await.expect("it is open");
        }
    });

    transport.shared.resolver.set_address(OTHER, &before);
    let (listener, address) = bind_free_port().await;
    let mut received = listen(listener);
    let store = metapb::Store { id: OTHER.get(), address, ..Default::default() };
    scheduler.state().stores.insert(store.id, store);

    wait_until("the right store receives it", || {
        transport.send(messages(1, 1, 2, 0));
        received.try_recv().is_ok()
    })
    .await;
}
