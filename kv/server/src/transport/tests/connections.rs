//! The sending end of raft connections, against a receiver that the test plays by hand.

use bytes::BytesMut;
use skerry_raftstore::transport::Reassembler;
use tokio::io::{AsyncReadExt as _, BufReader};

use super::*;
use crate::transport::check::Responder;
use crate::transport::framing::{self, Frame, PREFACE, Upgrade, read_line};

pub(super) struct Receiver {
    pub(super) socket: BufReader<TcpStream>,
    received: BytesMut,
}

impl Receiver {
    /// Accepts a connection, checks its handshake, and answers it.
    pub(super) async fn accept(listener: &TcpListener, answer: Ack) -> Receiver {
        let mut socket = BufReader::new(listener.accept().await.expect("it comes").0);
        assert_eq!(read_line(&mut socket).await.as_deref(), Some(PREFACE));
        let handshake = read_line(&mut socket).await.expect("it is open");
        assert_eq!(Upgrade::split(&handshake).0, format!("{CLUSTER_ID} 1 a:1"));
        socket.write_all(answer.encode().as_bytes()).await.expect("it reads");
        Receiver { socket, received: BytesMut::new() }
    }

    pub(super) async fn batch(&mut self) -> BatchRaftMessage {
        self.frame().await.message
    }

    async fn frame(&mut self) -> Frame<BatchRaftMessage> {
        loop {
            if let Some(frame) =
                framing::decode(&mut self.received, usize::MAX).expect("it is valid")
            {
                return frame;
            }
            assert_ne!(self.socket.read_buf(&mut self.received).await.expect("it is open"), 0);
        }
    }
}

/// Returns a transport with an open connection that has carried one message.
async fn open() -> (Arc<RaftTransport>, TcpListener, Receiver) {
    let (transport, _) = transport();
    let (listener, address) = bind_free_port().await;
    transport.shared.resolver.set_address(OTHER, &address);
    transport.send(messages(1, 1, 2, 0));
    let mut receiver = Receiver::accept(&listener, Ack::Ok).await;
    assert_eq!(receiver.batch().await.msgs.len(), 1);
    (transport, listener, receiver)
}

#[tokio::test]
async fn a_message_is_on_the_wire_when_send_returns() {
    let (transport, _listener, receiver) = open().await;
    transport.shared.disk_space.set_local_usage(DiskUsage::Full);
    // No task runs from here on.
    let mut socket = receiver.socket.into_inner().into_std().expect("a socket");
    socket.set_nonblocking(false).expect("it can block");
    socket.set_read_timeout(Some(Duration::from_secs(10))).expect("it can time out");
    transport.send(messages(2, 4, 2, 10));
    let mut bytes = [0; 1_000];
    let count = std::io::Read::read(&mut socket, &mut bytes).expect("it has been written");
    let frame = framing::decode(&mut bytes[..count].into(), 1_000).expect("valid").expect("whole");
    let batch: BatchRaftMessage = frame.message;
    assert_eq!((batch.disk_usage(), batch.msgs), (DiskUsage::Full, messages(2, 4, 2, 10)));
}

#[tokio::test]
async fn a_receiver_that_does_not_read_blocks_no_sender_and_later_gets_what_was_kept_in_order() {
    let (transport, _listener, mut receiver) = open().await;
    for region in 0..100 {
        transport.send(messages(1, region, 2, 1 << 20));
    }
    let kept = 100 - transport.dropped_messages();
    assert!((64..100).contains(&kept), "{kept} MiB are in the queue and the socket");
    let mut arrived = Vec::new();
    while arrived.len() < kept as usize {
        arrived.extend(receiver.batch().await.msgs.iter().map(|message| message.region_id));
    }
    assert_eq!(arrived, (0..kept).collect::<Vec<_>>());
}

#[tokio::test]
async fn control_messages_and_other_regions_overtake_a_large_entry() {
    let (transport, listener, mut control) = open().await;
    transport.send(append(1, 8 << 20));
    let mut data = Receiver::accept(&listener, Ack::Upgraded).await;
    let mut frame = data.frame().await;

    transport.send([messages(1, 1, 2, 10), append(4, 10)].concat());
    assert_eq!(control.batch().await.msgs, messages(1, 1, 2, 10));

    let mut reassembler = Reassembler::new(usize::MAX);
    let mut arrived = Vec::new();
    loop {
        reassembler.reassemble(&mut frame.message.msgs).expect("there is no limit");
        arrived.extend(frame.message.msgs);
        if arrived.len() == 2 {
            break;
        }
        if frame.wants_receipt {
            data.socket.write_all(b"receipt\n").await.expect("it is open");
        }
        frame = data.frame().await;
    }
    assert!(arrived == [append(4, 10), append(1, 8 << 20)].concat());
}

#[tokio::test]
async fn a_silent_receiver_is_pinged_and_then_given_up() {
    let (_transport, _listener, mut receiver) = open().await;
    let time = PausedTime::new();
    for _ in 0..3 {
        time.advance(Duration::from_millis(2_100)).await;
        assert_eq!(receiver.batch().await, BatchRaftMessage::default());
        receiver.socket.write_all(b"ok\n").await.expect("it is open");
    }
    time.advance(Duration::from_millis(4_500)).await;
    let mut rest = Vec::new();
    receiver.socket.read_to_end(&mut rest).await.expect("it is closed");
    assert_eq!(rest, [0; 8], "one more empty batch");
}

#[tokio::test]
async fn a_refusal_loses_the_messages_and_the_connection_is_opened_again() {
    let (transport, losses) = transport();
    let (listener, address) = bind_free_port().await;
    transport.shared.resolver.set_address(OTHER, &address);

    transport.send(messages(3, 1, 2, 0));
    Receiver::accept(&listener, Ack::Refused("another cluster".to_string())).await;
    wait_until("they are dropped", || transport.dropped_messages() == 3).await;
    assert_eq!(taken(&losses), [(1, 20)]);

    let sending = async {
        loop {
            transport.send(messages(1, 1, 2, 0));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        _ = Receiver::accept(&listener, Ack::Ok) => {}
        () = sending => {}
    }
}

#[tokio::test]
async fn a_link_that_loses_large_packets_carries_nothing_until_it_passes_a_check() {
    let (transport, losses) = transport();
    let (listener, address) = bind_free_port().await;
    transport.shared.resolver.set_address(OTHER, &address);
    let time = PausedTime::new();

    // Neither the entry nor the padding of the first check is acknowledged.
    for timeout_ms in [5_500, 3_500] {
        transport.send(append(1, 10));
        let _receiver = Receiver::accept(&listener, Ack::Upgraded).await;
        time.advance(Duration::from_millis(timeout_ms)).await;
    }
    transport.send(messages(1, 4, 2, 0));
    assert!(taken(&losses).contains(&(4, 20)));

    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let store = empty_store(directory.path(), 0);
    let mut checked = Receiver::accept(&listener, Ack::Upgraded).await;
    Responder::default().respond(&mut checked.socket, &store.handle()).await.expect("it passes");

    let mut receiver = Receiver::accept(&listener, Ack::Upgraded).await;
    wait_until("the link is used again", || transport.queues(OTHER).data.is_connected()).await;
    transport.send(append(1, 10));
    assert_eq!(receiver.batch().await.msgs, append(1, 10));
    store.stop();
}

/// With TLS, large packets are lost before the receiver can respond to the handshake.
#[tokio::test]
async fn a_link_on_which_only_an_open_control_connection_works_is_blocked() {
    let (transport, _listener, mut control) = open().await;
    let time = PausedTime::new();

    for _ in 0..8 {
        transport.send(append(1, 10));
        control.socket.write_all(b"ok\n").await.expect("it is open");
        time.advance(Duration::from_secs(1)).await;
    }
    assert!(transport.queues(OTHER).is_blocked.load(Ordering::Relaxed));
}
