//! Every port closes a connection that floods it with HTTP/2 frames, but tolerates extreme legitimate traffic.

use skerry_proto::health::HealthCheckRequest;
use skerry_proto::health::health_client::HealthClient;
use tokio::net::TcpStream;

use super::*;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Returns the frames that a flood sends for one stream id.
type Flood = fn(u32) -> Vec<u8>;

const FLOODS: [(&str, Flood); 10] = [
    ("rapid resets", |id| [open(id), frame(3, 0, id, b"\0\0\0\x08")].concat()),
    ("provoked resets", |id| [open(id), frame(8, 0, id, b"\x7f\xff\xff\xff")].concat()),
    ("malformed headers", |id| frame(1, 5, id, b"\x83")),
    ("PING", |_| frame(6, 0, 0, &[0; 8])),
    ("SETTINGS", |_| frame(4, 0, 0, &[])),
    ("PRIORITY", |id| frame(2, 0, id, &[0; 5])),
    ("WINDOW_UPDATE", |_| frame(8, 0, 0, b"\0\0\0\x01")),
    ("empty DATA", |id| if id == 1 { open(1) } else { frame(0, 0, 1, &[]) }),
    ("CONTINUATION", |id| if id == 1 { frame(1, 0, 1, b"\x83") } else { frame(9, 0, 1, &[]) }),
    ("unknown frames", |_| frame(99, 0, 0, &[])),
];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Opens a call that waits for its request at every gRPC port.
fn open(stream: u32) -> Vec<u8> {
    let head = b"\x83\x86\x04\x1c/grpc.health.v1.Health/Check\x01\x01a\x0f\x10\x10application/grpc";
    frame(1, 4, stream, head)
}

/// Returns when the server has closed the connection.
async fn flood_until_closed(address: SocketAddr, flood: Flood) {
    let mut socket = TcpStream::connect(address).await.expect("it listens");
    socket.write_all(PREFACE).await.expect("it reads");
    let (mut reader, mut writer) = socket.split();

    let sending = async {
        for first in (1..).step_by(1_000) {
            let frames: Vec<_> = (first..first + 1_000).step_by(2).flat_map(flood).collect();
            if writer.write_all(&frames).await.is_err() {
                return;
            }
        }
    };

    let mut discarded = tokio::io::sink();
    tokio::select! {
        () = sending => {}
        _ = tokio::io::copy(&mut reader, &mut discarded) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_streams_share_a_connection_and_can_be_cancelled_at_once() {
    let site = Site::start("").await;
    let store = site.store.addresses();
    let scheduler = site.scheduler.addresses().scheduler;
    // The etcd port has the same server, but only a little memory for health checks.
    for port in [store.store, scheduler] {
        let mut health = HealthClient::new(client::channel(port));
        let watches: JoinSet<_> = (0..3_000)
            .map(|_| {
                let mut health = health.clone();
                async move { health.watch(HealthCheckRequest::default()).await.expect("a stream") }
            })
            .collect();
        let watches =
            tokio::time::timeout(WAIT_TIMEOUT, watches.join_all()).await.expect("none waits");
        health.check(HealthCheckRequest::default()).await.expect("a call beside them");

        drop(watches);
        health.check(HealthCheckRequest::default()).await.expect("a call after them");
    }
    for metrics in [store.status, scheduler] {
        assert_eq!(refusals(&Dialer::default(), metrics, "http2").await, 0);
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn floods_of_frames_end_their_connections_at_every_port() {
        let site = Site::start("").await;
        let store = site.store.addresses();
        let scheduler = site.scheduler.addresses().scheduler;
        let plain = Dialer::default();

        for (port, metrics) in [
            (store.store, store.status),
            (store.status, store.status),
            (site.store.etcd_address(), store.status),
            (scheduler, scheduler),
        ] {
            for (name, flood) in FLOODS {
                let before = refusals(&plain, metrics, "http2").await;
                let flooding = tokio::time::timeout(WAIT_TIMEOUT, flood_until_closed(port, flood));
                let (closed, ()) = tokio::join!(flooding, site.assert_friend_is_served());
                assert!(closed.is_ok(), "{name} at {port}");
                assert_eq!(
                    refusals(&plain, metrics, "http2").await,
                    before + 1,
                    "{name} at {port}"
                );
            }
        }

        for process in [&site.store, &site.scheduler] {
            assert!(peak_mib(process) < 256, "{} MiB", peak_mib(process));
        }
    }
}
