//! Floods of connections stay within their limits, while good clients work. `SKERRY_FLOOD=10000` sets the limit of
//! connections, and prints the rates and the memory.

use std::time::Duration;

use skerry_tests::number_from_environment;
use skerry_tests::workload::Workload;
use tokio::net::{TcpSocket, TcpStream};

use super::*;

/// More than a port lets wait for their handshakes.
const HALF_HANDSHAKES: u64 = 1_200;
/// HTTP/2's preface and empty settings: the server now holds a whole connection.
const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Returns the rounds per second, if the test is measuring.
fn rate(load: &Workload) -> Option<u64> {
    load.wait_for_writes(1);
    number_from_environment("SKERRY_FLOOD")?;
    Some(load.rate_over(Duration::from_secs(4)) as u64)
}

async fn from_elsewhere(address: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 2], 0).into()).expect("all of 127.0.0.0/8 is local");
    socket.connect(address).await.expect("it listens")
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn idle_connections_and_half_handshakes_are_bounded_and_harm_no_other_client() {
        let limit = number_from_environment("SKERRY_FLOOD").unwrap_or(200);
        if skerry_server::node::limits::raise_open_files_limit() < (2 * limit).max(4_096) {
            return skerry_tests::report_skipped(
                "floods of connections",
                "too few files may be open",
            );
        }
        let env = TestEnv::new();
        let certs = Certs::create(&env, "certs");
        let config = format!(
            "[security]\nhandshake-timeout = '10m'\n\
         connections-max = {limit}\nconnections-per-address-max = {limit}\n"
        );
        let process = certs.secure(env.playground(), &config).start();
        let skerry_tests::process::Addresses { scheduler, store, status } = process.addresses();
        let client = certs.dialer("client");
        let node = certs.dialer("node");
        let load = start_load(scheduler, connect(scheduler, client.clone()).await);
        let report = |when: &str| {
            let mib = skerry_base::metrics::process::resident_bytes_of(process.id())
                .map(|bytes| bytes >> 20);
            println!("{when}: {:?} rounds a second, {mib:?} MiB", rate(&load));
        };
        report("before");

        // A slow but honest handshake of another address outlives the flood.
        let mut honest = TcpStream::connect(store).await.expect("it listens");
        let mut halves = Vec::new();
        for _ in 0..HALF_HANDSHAKES {
            halves.push(from_elsewhere(store).await);
            halves
                .last_mut()
                .expect("just added")
                .write_all(&[0x16, 3, 1, 0x40, 0])
                .await
                .expect("it reads");
        }
        assert!(halves[600].read_u8().await.is_err(), "the oldest of the newer half are displaced");
        honest.write_all(b"GET / HTTP/1.0\r\n\r\n").await.expect("it is still open");
        assert_eq!(honest.read_u8().await.expect("the server responds that TLS is required"), b'H');
        let displaced = refusals(&node, status, "too-many").await;
        report("with unfinished handshakes");

        let mut idle = Vec::new();
        for _ in 0..limit + limit / 10 {
            let mut connection =
                client.connect_http(&store.to_string()).await.expect("the handshake works");
            if connection.write_all(OPENING).await.is_ok() && connection.read_u8().await.is_ok() {
                idle.push(connection);
            }
        }
        let held = idle.len() as u64;
        assert!((limit - 20..limit).contains(&held), "the cluster has a few of its own: {held}");
        assert!(refusals(&node, status, "too-many").await >= displaced + limit / 10);
        report(&format!("with {held} idle connections too"));
        drop((idle, halves));
        let is_free = async || {
            (metric(&node, status, "skerry_connections{kind=\"tls\"}").await < 20).then_some(())
        };
        until_async("the places are free again", is_free).await;
        report("after");
        load.finish();
    }
}
