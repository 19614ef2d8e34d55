//! Each limit of admission, with bodies in memory.

use std::future::poll_fn;
use std::io::Write as _;
use std::pin::{Pin, pin};

use futures_util::{FutureExt as _, StreamExt as _, stream};
use hyper::body::{Body as _, Frame};
use hyper::{Request, Response};
use skerry_proto::method::StoreMethod;
use tonic::Code;
use tonic::body::Body;

use super::*;

const MIB: usize = 1 << 20;

/// A resource group has capacity for two messages of 1 MiB.
fn admission() -> Arc<Admission> {
    Admission::new(MIB + 10, 4 * MIB, "the setting")
}

fn open(admission: &Arc<Admission>, name: &str) -> Arc<AdmittedCall> {
    admission.admit(&AdmissionClient::new(Some(name)), &Uri::default(), &HeaderMap::new()).unwrap()
}

fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
    [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

/// A message with one unknown field.
fn padding(length: usize) -> Vec<u8> {
    let mut message = Vec::new();
    prost::encoding::bytes::encode(99, &vec![7; length], &mut message);
    message
}

fn pairs(count: usize) -> Vec<u8> {
    b"\x12\0".repeat(count)
}

fn gzip(message: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(message).unwrap();
    framed(1, &encoder.finish().unwrap())
}

fn body(bytes: &[u8], chunk_bytes: usize, stalls: bool) -> Body {
    let chunks: Vec<_> =
        bytes.chunks(chunk_bytes).map(|chunk| Ok::<_, Status>(chunk.to_vec())).collect();
    Body::new(axum::body::Body::from_stream(
        stream::iter(chunks).chain(stream::pending().take(stalls.into())),
    ))
}

fn requests(call: &Arc<AdmittedCall>, body: Body) -> RequestReader {
    let headers =
        [("grpc-encoding".parse().unwrap(), "gzip".parse().unwrap())].into_iter().collect();
    RequestReader::new(call, StoreMethod::RawBatchPut.descriptor().shape, &headers, body)
}

async fn read(call: &Arc<AdmittedCall>, bytes: &[u8]) -> Result<Bytes, Code> {
    let read = requests(call, body(bytes, 16 << 10, false)).read_unary().await;
    read.map(|message| message.bytes).map_err(|status| status.code())
}

async fn next_frame(body: &mut Body) -> Result<Frame<Bytes>, Status> {
    poll_fn(|task| Pin::new(&mut *body).poll_frame(task)).await.unwrap()
}

#[tokio::test]
async fn admission_does_not_depend_on_how_a_body_is_split_into_chunks() {
    let sent = [padding(3), Vec::new(), padding(2 * UNACCOUNTED_BYTES_MAX), pairs(100)];
    let bytes =
        sent.each_ref().map(|message| [framed(0, message), gzip(message)].concat()).concat();
    for chunk_bytes in [1, 4, 5, 6, 1_000, MIB] {
        let all =
            requests(&open(&admission(), "a"), body(&bytes, chunk_bytes, false)).into_stream();
        let read: Vec<_> = all.map(|message| message.unwrap().bytes).collect().await;
        let expected = sent.iter().flat_map(|message| [message, message]);
        assert!(read.iter().eq(expected), "chunks of {chunk_bytes} bytes");
    }
}

#[tokio::test]
async fn a_request_beyond_a_limit_is_refused() {
    let mut understated = gzip(&pairs(100));
    *understated.last_chunk_mut().unwrap() = 2_u32.to_le_bytes();

    for (bytes, code, why) in [
        (framed(0, &padding(MIB + 10)), Code::OutOfRange, "too long"),
        (gzip(&padding(MIB + 10)), Code::OutOfRange, "too long once it is unpacked"),
        (framed(0, &pairs(5_000)), Code::OutOfRange, "too many pairs"),
        (gzip(&pairs(5_000)), Code::OutOfRange, "too many pairs once it is unpacked"),
        (understated, Code::Internal, "longer than it says"),
        (framed(1, b""), Code::Internal, "not gzip"),
        (framed(2, b""), Code::Unimplemented, "an unknown compression"),
        (framed(0, b"\x13"), Code::Internal, "not protobuf"),
        (framed(0, b"").repeat(2), Code::Internal, "two messages"),
        (framed(0, &pairs(2))[..7].to_vec(), Code::Internal, "half a message"),
        (Vec::new(), Code::Internal, "no message"),
    ] {
        assert_eq!(read(&open(&admission(), "a"), &bytes).await, Err(code), "{why}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_waits_for_the_last_slice_of_earlier_ones_of_its_own_group() {
    for bytes in [
        framed(0, &padding(MIB)),
        gzip(&padding(MIB)),
        framed(0, &pairs(2_000)),
        gzip(&pairs(2_000)),
    ] {
        let admission = admission();
        let [first, second, other] = ["a", "a", "b"].map(|name| open(&admission, name));

        let slice = read(&first, &bytes).await.unwrap().slice(..1);
        let _whole = read(&first, &bytes).await.unwrap();

        let mut third = pin!(read(&second, &bytes));
        assert!(tokio::time::timeout(std::time::Duration::from_secs(1), &mut third).await.is_err());
        read(&other, &bytes).await.unwrap();

        drop(slice);
        third.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_stalls_loses_its_memory_and_none_waits_behind_it_on_its_connection() {
    let bytes = framed(0, &padding(MIB));
    let call = open(&admission(), "a");
    let mut stalled = [GRPC_HEADER_BYTES, bytes.len()]
        .map(|sent| requests(&call, body(&bytes[..sent], MIB, true)).read_unary().boxed());
    assert!(stalled.iter_mut().all(|request| request.now_or_never().is_none()));
    assert_eq!(read(&call, &bytes).await, Err(Code::ResourceExhausted));
    for request in stalled {
        assert_eq!(request.await.unwrap_err().code(), Code::DeadlineExceeded);
    }
    read(&call, &bytes).await.unwrap();
}

#[test]
fn open_calls_are_counted_but_not_those_of_nodes() {
    let admission = admission();
    let count = |path_bytes: usize, fields: usize| {
        let uri = "/".repeat(path_bytes).parse().unwrap();
        let headers =
            (0..fields).map(|index| (format!("h{index}").parse().unwrap(), 1.into())).collect();
        let call = |_| admission.admit(&AdmissionClient::new(Some("a")), &uri, &headers).ok();
        let calls: Vec<_> = (0..1_000).map_while(call).collect();
        open(&admission, "b");
        calls.len()
    };
    assert_eq!([count(30, 8), count(16_000, 0), count(30, 440)], [362, 147, 16]);
    assert!(!Admission::applies_to(Method::Store(StoreMethod::CheckLeader)));
}

#[tokio::test]
async fn a_response_is_reserved_until_it_is_sent_and_its_stream_has_ended() {
    let call = open(&admission(), "a");
    let respond = async || {
        let response = Response::builder().header("content-type", "application/grpc");
        let response = response.body(body(&vec![0; MIB], MIB, true)).unwrap();
        let mut body = call.clone().track_response(response, call.response_memory()).into_body();
        (next_frame(&mut body).await.unwrap(), body)
    };

    let unsent = respond().await.0;
    let _open = respond().await.1;

    let refusal = Status::from_header_map(respond().await.0.trailers_ref().unwrap()).unwrap();
    assert!(refusal.code() == Code::ResourceExhausted && refusal.message().contains("the setting"));

    drop(unsent);
    assert!(respond().await.0.is_data());
}

#[tokio::test]
async fn the_layer_passes_large_messages_one_by_one_and_counts_the_buffers_of_streams() {
    let call = open(&admission(), "a");
    let bytes = framed(0, &padding(MIB)).repeat(2);
    let admitted = async |method, path| {
        let mut request =
            Request::builder().method(method).uri(path).body(body(&bytes, MIB, true)).unwrap();
        admit_body(take_body(&call, Method::from_path(path), &mut request), &mut request)
            .await
            .unwrap();
        request.into_body()
    };

    assert!(admitted("GET", "/metrics").await.is_end_stream());

    let mut idle = admitted("POST", "/pdpb.PD/Tso").await;
    let ready = [(); 7].map(|()| next_frame(&mut idle).now_or_never().is_some());
    assert_eq!(ready, [true, true, false, true, true, false, false]);

    let second = next_frame(&mut admitted("POST", "/pdpb.PD/Tso").await).await;
    assert_eq!(second.unwrap_err().code(), Code::ResourceExhausted);
}

/// A message of empty blocks, for each of which the decoder builds its tables.
fn slow_gzip(bytes: usize) -> Vec<u8> {
    let blocks = b"\x02\x08\x20\x80\0".repeat(bytes / 5);
    framed(1, &[&b"\x1f\x8b\x08"[..], &[0; 7], &blocks, b"\x03\0", &[0; 8]].concat())
}

#[tokio::test]
async fn neither_long_work_nor_much_work_of_a_group_keeps_the_thread() {
    for (calls, bytes) in [(1, 500_000), (500, 100)] {
        let admission = Admission::new(MIB, 256 * MIB, "");
        let mut slow = tokio::task::JoinSet::new();
        for call in (0..calls).map(|_| open(&admission, "a")) {
            slow.spawn(async move { read(&call, &slow_gzip(bytes)).await.unwrap() });
        }
        let other = open(&admission, "b");
        tokio::spawn(async move { read(&other, &gzip(b"")).await.unwrap() }).await.unwrap();
        let before = std::iter::from_fn(|| slow.try_join_next()).count();
        assert!(before <= calls / 2, "{before} of {calls} came first");
    }
}

fn http2_frame(kind: u8, stream: u8, length: usize) -> Vec<u8> {
    [&(length as u32).to_be_bytes()[1..], &[kind, 0, 0, 0, 0, stream], &vec![1; length]].concat()
}

#[test]
fn trailers_are_found_however_the_bytes_are_cut() {
    let frames =
        [vec![1; 24], http2_frame(1, 1, 30), http2_frame(0, 1, 300), http2_frame(1, 3, 0)].concat();
    for chunk_bytes in [1, 8, 9, 10, 1_000] {
        let mut backlog = Backlog::new(AdmissionClient::new(None));
        frames.chunks(chunk_bytes).try_for_each(|chunk| backlog.receive(chunk)).unwrap();
        http2_frame(1, 3, 0)
            .chunks(chunk_bytes)
            .try_for_each(|chunk| backlog.receive(chunk))
            .unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_reserved_only_while_a_reader_leaves_it() {
    // Whether the reader gets the frame, whether it takes it, and the connections that stay open.
    for (is_delivered, is_taken, expected) in
        [(true, false, 42), (true, true, 50), (false, false, 50)]
    {
        let admission = admission();
        let mut connections = Vec::new();

        for _ in 0..50 {
            let client = open(&admission, "a").client.clone();
            let (frames, body) = tokio::sync::oneshot::channel::<Vec<u8>>();
            let mut frames = Some(frames);
            let body = Body::new(axum::body::Body::from_stream(stream::once(body)));
            let mut reader = body_reader::BodyReader::new(&client, body);
            let mut backlog = Backlog::new(client);

            assert!(reader.next().now_or_never().is_none());
            backlog.receive(&[vec![0; 24], http2_frame(0, 1, MIB)].concat()).unwrap();
            let task = &mut std::task::Context::from_waker(std::task::Waker::noop());
            backlog.check(task).unwrap();

            if let Some(frames) = frames.take_if(|_| is_delivered) {
                frames.send(vec![0; MIB]).unwrap();
            }
            if is_taken {
                reader.next().await.unwrap();
            }

            tokio::time::sleep(2 * backlog::CHECK_INTERVAL).await;
            connections.extend(backlog.check(task).map(|()| (backlog, reader, frames)));
        }

        assert_eq!(connections.len(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn unread_frames_are_charged_for_what_lies_between_them() {
    let small = http2_frame(0, 1, 1);
    let other_kind = http2_frame(99, 0, 16_000);
    let other_stream = http2_frame(0, 3, 16_000);
    let task = &mut std::task::Context::from_waker(std::task::Waker::noop());

    // The last is a client that retries large requests while one waits.
    let large = http2_frame(0, 1, 16_000);
    let nothing = Vec::new();

    for (frame, filler, is_kept) in [
        (&small, &nothing, true),
        (&small, &other_kind, false),
        (&small, &other_stream, false),
        (&large, &other_stream, true),
    ] {
        let client = open(&admission(), "a").client.clone();
        let mut backlog = Backlog::new(client.clone());

        // What came before the call does not count.
        backlog.receive(&[vec![0; 24], other_kind.repeat(2_200)].concat()).unwrap();
        backlog.check(task).unwrap();
        let _reader = body_reader::BodyReader::new(&client, body(b"", 1, true));
        backlog.receive(&[&frame[..], filler].concat().repeat(2_200)).unwrap();
        backlog.check(task).unwrap();

        tokio::time::sleep(2 * backlog::CHECK_INTERVAL).await;
        assert_eq!(backlog.check(task).is_ok(), is_kept);
    }
}

#[tokio::test]
async fn a_small_message_does_not_keep_its_read_buffer() {
    let buffer = Bytes::from(framed(0, &pairs(1)));
    let body = Body::new(axum::body::Body::from(buffer.clone()));
    let _message = requests(&open(&admission(), "a"), body).read_unary().await.unwrap();
    assert!(buffer.is_unique());
}

#[tokio::test(start_paused = true)]
async fn even_an_empty_message_waits_for_the_memory_of_its_decoder() {
    let admission = admission();
    let call = open(&admission, "a");
    let more = || {
        admission
            .decoded
            .empty_reservation(call.client.holder.clone())
            .resize(8 << 10)
            .now_or_never()
    };
    let _all: Vec<_> = std::iter::from_fn(more).collect();
    assert!(tokio::time::timeout(backlog::CHECK_INTERVAL, read(&call, &gzip(b""))).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn while_a_group_yields_its_last_thread_none_of_its_tasks_runs() {
    let time = TimeSlices::new();
    time.run(pin!(tokio::time::advance(backlog::CHECK_INTERVAL))).now_or_never();
    let work = pin!(async {});
    let mut yielding = pin!(time.run(work));
    assert!((&mut yielding).now_or_never().is_none());
    assert!(time.run(pin!(async {})).now_or_never().is_none());
    yielding.await;
    assert!(time.run(pin!(async {})).now_or_never().is_some());
}
