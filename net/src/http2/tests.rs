//! A real [`HttpServer`] against a client that writes frames by hand. They meet in memory, and the clock is paused.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use hyper::{Request, Response, StatusCode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::time::{sleep, timeout};
use tonic::body::Body;

use super::authority::{encode_string, repair};
use crate::admission::{Admission, admit_body, take_body};
use crate::connection::{Connection, ServerState};
use crate::frames::{FrameHeader, HEADER_BYTES, code, flag, kind};
use crate::{HttpServer, Peer, Protocol, Security, SecurityConfig};

const ACK: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
const SECOND: Duration = Duration::from_secs(1);
/// Larger than the ids of all other streams.
const LAST_STREAM: u32 = 9_999_999;

pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&FrameHeader { length: payload.len(), kind, flags, stream }.encode()[..], payload].concat()
}

pub(super) fn cancel(stream: u32) -> Vec<u8> {
    frame(kind::RST_STREAM, 0, stream, &code::CANCEL.to_be_bytes())
}

/// Opens a POST to `path`. `authority` is that field as HPACK encodes it.
fn open_at(stream: u32, path: &str, authority: &[u8]) -> Vec<u8> {
    let mut block = b"\x83\x86\x04".to_vec();
    encode_string(path, &mut block);
    block.extend(authority);
    frame(kind::HEADERS, END_HEADERS, stream, &block)
}

fn open(stream: u32, path: &str) -> Vec<u8> {
    open_at(stream, path, b"\x01\x04host")
}

fn on_streams(count: u32, frames: impl Fn(u32) -> Vec<u8>) -> Vec<u8> {
    (0..count).flat_map(|number| frames(2 * number + 1)).collect()
}

async fn respond(mut request: Request<Body>, peer: Peer) -> Response<Body> {
    let mut status = StatusCode::OK;
    let text = match request.uri().path() {
        "/wait" => pending().await,
        "/host" => request.uri().authority().unwrap().to_string(),
        "/lookup" => {
            let _unadmitted = peer.admission_client().pending_call_guard();
            sleep(SECOND / 10).await;
            request.into_body().frame().await;
            String::new()
        }
        "/length" => {
            sleep(SECOND).await;
            request.into_body().collect().await.unwrap().to_bytes().len().to_string()
        }
        "/etcdserverpb.Lease/LeaseKeepAlive" => {
            let admission = Admission::new(1 << 20, 1 << 30, "a setting");
            let call =
                admission.admit(peer.admission_client(), request.uri(), request.headers()).unwrap();
            let method = skerry_proto::method::Method::from_path(request.uri().path());
            let requests = take_body(&call, method, &mut request);
            admit_body(requests, &mut request).await.unwrap();
            while request.uri().query() == Some("slowly")
                && request.body_mut().frame().await.is_some()
            {
                sleep(SECOND / 10).await;
            }
            pending().await
        }
        _ => {
            status = StatusCode::NOT_FOUND;
            "no such page".to_string()
        }
    };
    Response::builder().status(status).body(Body::new(text)).unwrap()
}

struct Client {
    pipe: DuplexStream,
    peer: Peer,
    /// The largest number of requests that the server has held at a time.
    requests_peak: Arc<AtomicUsize>,
}

impl Client {
    /// Each direction of the connection buffers `pipe_bytes`.
    async fn connect_with(streams_max: u32, pipe_bytes: usize) -> Client {
        let config = SecurityConfig::default();
        let peer = Peer::from_name("skerry-client", &config).unwrap();
        let limiter = Security::default().0.limiter.clone();
        let slot = limiter
            .try_acquire(peer.ip(), crate::limits::Identity::Plain, &Default::default())
            .unwrap();
        let accepted = ServerState::new(peer.clone(), slot.into(), &config);
        let (pipe, far) = duplex(pipe_bytes);
        // As after a TLS handshake that names no protocol, which must not evade the policy.
        let connection = Connection::new(Box::new(far), Protocol::Http1, None, accepted);
        let mut client = Client { pipe, peer: peer.clone(), requests_peak: Arc::default() };

        let peak = client.requests_peak.clone();
        let handler = move |request| {
            let held = peak.clone();
            held.fetch_max(Arc::strong_count(&held), SeqCst);
            let response = respond(request, peer.clone());
            async move {
                let _held = held;
                Ok(response.await)
            }
        };
        let incoming = stream::iter([Ok(connection)]).chain(stream::pending());
        let server = HttpServer { streams_max, ..HttpServer::default() };
        tokio::spawn(server.serve_with(incoming, move |_| handler.clone(), pending()));

        client.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        client.send(&frame(kind::SETTINGS, 0, 0, &[])).await;
        client.send(&frame(kind::SETTINGS, ACK, 0, &[])).await;
        client.send(&frame(kind::WINDOW_UPDATE, 0, 0, &[1, 0, 0, 0])).await;
        client
    }

    async fn connect() -> Client {
        Client::connect_with(16_384, 64 << 20).await
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.pipe.write_all(bytes).await.unwrap();
    }

    /// Returns the next frame of this kind, or `None` once the server has closed the connection or is idle.
    async fn next(&mut self, kind: u8) -> Option<(FrameHeader, String)> {
        loop {
            let mut header = [0; HEADER_BYTES];
            timeout(5 * SECOND, self.pipe.read_exact(&mut header)).await.ok()?.ok()?;
            let header = FrameHeader::parse(&header).unwrap();
            let mut payload = vec![0; header.length];
            self.pipe.read_exact(&mut payload).await.unwrap();
            if header.kind == kind {
                return Some((header, String::from_utf8_lossy(&payload).into_owned()));
            }
        }
    }

    async fn next_body(&mut self) -> String {
        self.next(kind::DATA).await.expect("a response").1
    }

    async fn assert_is_served(&mut self) {
        self.send(&open(LAST_STREAM, "/host")).await;
        assert_eq!(self.next_body().await, "host");
        assert_eq!(self.refusals("http2"), 0);
    }

    fn refusals(&self, reason: &str) -> u64 {
        crate::counters::metric_value(
            &self.peer.0.counters.metrics(Default::default(), None),
            reason,
        )
    }
}

#[tokio::test(start_paused = true)]
async fn every_flood_closes_its_connection() {
    let repeated = |frame: Vec<u8>| [open(1, "/wait"), frame.repeat(3_000)].concat();
    let overflow = |id| frame(kind::WINDOW_UPDATE, 0, id, b"\x7f\xff\xff\xff");
    let data = |id| frame(kind::DATA, 0, id, b"x");
    let endless_head =
        [frame(kind::HEADERS, 0, 1, b"\x83"), frame(kind::CONTINUATION, 0, 1, &[]).repeat(99)];
    let floods = [
        ("as soon as", on_streams(21_000, |id| [open(id, "/wait"), cancel(id)].concat())),
        ("cancelled", on_streams(101_000, |id| [open(id, "/wait"), data(id), cancel(id)].concat())),
        ("stream errors", on_streams(9_000, |id| [open(id, "/wait"), overflow(id)].concat())),
        ("malformed", on_streams(9_000, |id| frame(kind::HEADERS, 5, id, b"\x83"))),
        ("closed", [open(LAST_STREAM, "/wait"), on_streams(30_000, data)].concat()),
        ("RST_STREAM", repeated(cancel(1))),
        ("PING", repeated(frame(kind::PING, 0, 0, &[0; 8]))),
        ("SETTINGS", repeated(frame(kind::SETTINGS, 0, 0, &[]))),
        ("PRIORITY", repeated(frame(kind::PRIORITY, 0, 1, &[0; 5]))),
        ("WINDOW_UPDATE", repeated(frame(kind::WINDOW_UPDATE, 0, 0, &[0, 0, 0, 1]))),
        ("empty DATA", repeated(frame(kind::DATA, 0, 1, &[]))),
        ("unknown", repeated(frame(99, 0, 0, b"x"))),
        ("continuations", endless_head.concat()),
        ("larger than", frame(99, 0, 0, &[0; 20_000])),
    ];
    for (words, flood) in floods {
        let mut client = Client::connect().await;
        client.send(&flood).await;

        let (_, reason) = client.next(kind::GOAWAY).await.expect(words);
        assert!(reason.contains(words), "{words}: {reason}");
        timeout(SECOND, client.pipe.read_to_end(&mut Vec::new())).await.expect(words).unwrap();
        assert_eq!(client.refusals("http2"), 1, "{words}");
        assert!(client.requests_peak.load(SeqCst) < 300, "{words}: {:?}", client.requests_peak);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_nothing_cannot_make_the_server_queue_replies() {
    let mut client = Client::connect_with(16_384, 1_000).await;
    let flood = on_streams(20_000, |id| open(id, "/host"));
    let mut rest = &flood[..];
    timeout(SECOND, client.pipe.write_all_buf(&mut rest)).await.unwrap_err();
    assert!(rest.len() > flood.len() / 2, "{} of {} bytes are left", rest.len(), flood.len());

    // The server goes on as soon as the client reads.
    let (mut reader, mut writer) = tokio::io::split(client.pipe);
    tokio::spawn(async move { tokio::io::copy(&mut reader, &mut tokio::io::sink()).await });
    timeout(SECOND, writer.write_all(rest)).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn bursts_of_cancelled_calls_leave_the_connection_open() {
    let one_by_one = on_streams(10_000, |id| [open(id, "/wait"), cancel(id)].concat());
    let all_at_once = [on_streams(16_000, |id| open(id, "/wait")), on_streams(16_000, cancel)];
    for burst in [one_by_one, all_at_once.concat()] {
        let mut client = Client::connect().await;
        client.send(&burst).await;
        client.assert_is_served().await;
    }
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_the_limit_get_an_error_and_the_connection_stays() {
    let mut client = Client::connect_with(3_000, 1 << 20).await;
    client.send(&on_streams(3_010, |id| open(id, "/wait"))).await;
    for _ in 0..10 {
        assert!(client.next_body().await.contains("has 3000 open requests"));
    }
    assert_eq!(client.refusals("streams"), 10);

    client.send(&cancel(1)).await;
    sleep(SECOND).await;
    client.assert_is_served().await;
}

#[tokio::test(start_paused = true)]
async fn only_a_limited_number_of_error_bodies_wait_for_a_closed_window() {
    let mut client = Client::connect().await;
    client.send(&frame(kind::SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0])).await;
    client.send(&on_streams(3_000, |id| open(id, "/missing"))).await;

    let mut waiting = 0;
    while let Some((header, _)) = client.next(kind::HEADERS).await {
        waiting += usize::from(!header.has_flag(flag::END_STREAM));
    }
    assert_eq!(waiting, 1_024);
}

#[tokio::test(start_paused = true)]
async fn thousands_of_small_and_empty_frames_reach_a_slow_handler() {
    let mut client = Client::connect().await;
    client.send(&open(1, "/length")).await;
    client.send(&frame(kind::DATA, 0, 1, &[7; 10]).repeat(50_000)).await;
    client.send(&frame(kind::DATA, flag::PADDED, 1, &[2, 7, 0, 0])).await;
    client.send(&frame(kind::DATA, 0, 1, &[]).repeat(500)).await;
    client.send(&frame(kind::DATA, flag::END_STREAM, 1, &[])).await;
    assert_eq!(client.next_body().await, "500001");
}

#[tokio::test(start_paused = true)]
async fn small_frames_that_arrive_one_by_one_for_a_stalled_handler_are_slowed_down() {
    let mut client = Client::connect().await;
    client.send(&open(1, "/etcdserverpb.Lease/LeaseKeepAlive")).await;
    for _ in 0..10_000 {
        client.send(&frame(kind::DATA, 0, 1, &[0; 15])).await;
        sleep(Duration::from_millis(1)).await;
    }
    client.assert_is_served().await;
}

#[tokio::test(start_paused = true)]
async fn small_messages_on_many_streams_are_read_only_as_fast_as_they_are_served() {
    let mut client = Client::connect().await;
    client.send(&on_streams(200, |id| open(id, "/etcdserverpb.Lease/LeaseKeepAlive?slowly"))).await;
    client.send(&on_streams(200, |id| frame(kind::DATA, 0, id, &[0; 5])).repeat(100)).await;
    sleep(20 * SECOND).await;
    client.assert_is_served().await;
}

#[tokio::test(start_paused = true)]
async fn small_frames_that_cross_a_refusal_do_not_add_up_over_the_life_of_a_connection() {
    let mut client = Client::connect().await;
    for stream in (1..80).step_by(2) {
        client.send(&open(stream, "/missing")).await;
        client.next_body().await;
        client.next(kind::RST_STREAM).await.unwrap();
        for _ in 0..100 {
            client.send(&frame(kind::DATA, 0, stream, b"x")).await;
            sleep(Duration::from_millis(1)).await;
        }
    }
    client.assert_is_served().await;
}

#[tokio::test(start_paused = true)]
async fn thousands_of_new_streams_wait_at_the_client_while_their_admission_is_slow() {
    let mut client = Client::connect().await;
    client
        .send(&on_streams(5_000, |id| {
            [open(id, "/lookup"), frame(kind::DATA, 0, id, b"x")].concat()
        }))
        .await;
    client.assert_is_served().await;
}

#[tokio::test(start_paused = true)]
async fn a_url_or_a_list_as_the_authority_becomes_its_first_address() {
    let long_host = "h".repeat(300);
    let mut cases = vec![(HUFFMAN_FIELD.to_vec(), "shop.localhost:20200")];
    for (sent, seen) in [
        ("a.example:1", "a.example:1"),
        ("10.0.0.1:1,10.0.0.2:2", "10.0.0.1:1"),
        ("10.0.0.1:1%2C10.0.0.2:2", "10.0.0.1:1"),
        ("[::1]:1,[::2]:2", "[::1]:1"),
        ("https://shop.etcd.example:1/", "shop.etcd.example:1"),
        ("#initially=[[::1]:1]", "[::1]:1"),
        (&format!("http://{long_host}"), &long_host),
    ] {
        // The name is an index, or is spelled out. Either way the field enters the table.
        for name in [&b"\x41"[..], b"\x40\x0a:authority"] {
            let mut field = name.to_vec();
            encode_string(sent, &mut field);
            cases.push((field, seen));
        }
    }

    let mut client = Client::connect().await;
    // Often enough to evict entries from the table.
    for ((field, seen), stream) in cases.iter().cycle().zip((1..1_000).step_by(4)) {
        client.send(&open_at(stream, "/host", field)).await;
        assert_eq!(client.next_body().await, *seen);
        client.send(&open_at(stream + 2, "/host", b"\xbe")).await;
        assert_eq!(client.next_body().await, *seen, "by reference to the newest entry");
    }
}

/// The authority `#initially=[http://shop.localhost:20200;b:2]` with Huffman coding.
const HUFFMAN_FIELD: &[u8] = b"\x41\xa2\xff\xa3\x54\x64\x98\x74\x51\xea\x0f\xfd\xce\x94\xd7\x71\
    \x86\x11\x39\xeb\x5e\x83\x90\x74\x4e\x74\x26\xe0\x80\x20\x03\xee\x3b\x82\xff\xe7";

#[test]
fn a_damaged_header_block_never_panics() {
    for position in 0..HUFFMAN_FIELD.len() {
        for byte in 0..=u8::MAX {
            let mut block = HUFFMAN_FIELD.to_vec();
            block[position] = byte;
            for (length, flags) in [(block.len(), 0), (position, 0), (position, byte)] {
                repair(
                    FrameHeader { length, kind: kind::HEADERS, flags, stream: 1 },
                    &block[..length],
                );
            }
        }
    }
}
