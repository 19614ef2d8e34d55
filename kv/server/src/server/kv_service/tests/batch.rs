//! Tests command streams: response timing, stream termination, and that clients cannot block each other.
//!
//! The runtime has one thread and the tests do not sleep: [`settle`] runs every task until it blocks.

use futures_util::stream::BoxStream;
use skerry_net::admission::{Admission, AdmissionClient, RequestReader};
use skerry_proto::method::StoreMethod;
use skerry_proto::tikvpb::batch_commands_request::Request as Sent;
use skerry_proto::tikvpb::batch_commands_request::request::Cmd as Command;
use skerry_proto::tikvpb::batch_commands_response::response::Cmd as Answer;
use skerry_proto::tikvpb::{
    BatchCommandsEmptyRequest, BatchCommandsEmptyResponse, BatchCommandsRequest,
    BatchCommandsResponse,
};
use skerry_storage::storage::Storage;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use super::*;
use crate::server::encoding::Encoding;
use crate::server::kv_service::batch;

type Frames = mpsc::Sender<Result<BatchCommandsRequest, Status>>;

/// The client's side of a stream.
struct TestStream {
    frames: Frames,
    answers: BoxStream<'static, Result<BatchCommandsResponse, Status>>,
}

impl TestStream {
    fn open(service: &KvService) -> TestStream {
        TestStream::of("a", service, &Admission::new(1 << 20, 64 << 20, "a setting"))
    }

    fn of(group: &str, service: &KvService, admission: &Arc<Admission>) -> TestStream {
        let (frames, inbound): (Frames, _) = mpsc::channel(100);
        let encoding =
            Encoding::negotiate(crate::config::ResponseCompression::Gzip, &Default::default());
        let inbound = ReceiverStream::new(inbound)
            .map(move |frame| frame.map(|frame| encoding.encode(&frame)));
        let body = tonic::body::Body::new(axum::body::Body::from_stream(inbound));
        let call = admission
            .admit(&AdmissionClient::new(Some(group)), &Default::default(), &Default::default())
            .expect("there is capacity");
        let shape = StoreMethod::BatchCommands.descriptor().shape;
        let requests =
            Box::pin(RequestReader::new(&call, shape, &Default::default(), body).into_stream());
        let answers =
            Box::pin(batch::serve(service.clone(), call, requests).map(|frame| Ok(frame?.0)));
        TestStream { frames, answers }
    }

    async fn send(&self, commands: impl IntoIterator<Item = (u64, Option<Command>)>) {
        let (request_ids, requests) =
            commands.into_iter().map(|(id, cmd)| (id, Sent { cmd })).unzip();
        let frame = BatchCommandsRequest { requests, request_ids, ..Default::default() };
        self.frames.send(Ok(frame)).await.expect("the stream is open");
    }

    /// Returns the ids and responses of the next frame.
    async fn next(&mut self) -> Vec<(u64, Option<Answer>)> {
        let frame = self.answers.next().await.expect("a frame").expect("answers");
        assert_eq!(frame.request_ids.len(), frame.responses.len());
        let answers = frame.responses.into_iter().map(|response| response.cmd);
        frame.request_ids.into_iter().zip(answers).collect()
    }

    async fn end(&mut self) -> Option<Status> {
        self.answers.next().await.map(|frame| frame.expect_err("the end"))
    }
}

/// Runs all tasks until they block.
async fn settle() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

fn raw_put(key: &'static str, value: &'static str) -> Option<Command> {
    Some(Command::RawPut(Box::new(put(key, value).into_inner())))
}

fn raw_get(key: &'static str) -> Option<Command> {
    Some(Command::RawGet(Box::new(get(key).into_inner())))
}

fn nothing(test_id: u64) -> Option<Command> {
    Some(Command::Empty(Box::new(BatchCommandsEmptyRequest { test_id, delay_time: 0 })))
}

fn lock(start_version: u64) -> Option<Command> {
    let mutation =
        Mutation { op: Op::PessimisticLock.into(), key: "k".into(), ..Default::default() };
    Some(Command::PessimisticLock(Box::new(PessimisticLockRequest {
        context: context(),
        mutations: vec![mutation],
        primary_lock: "k".into(),
        start_version,
        for_update_ts: start_version,
        wait_timeout: 60_000,
        ..Default::default()
    })))
}

#[tokio::test]
async fn ready_responses_are_batched_and_do_not_wait_for_slow_commands() {
    let mut world = World::new();
    world.put("k", "v").await;
    let mut stream = TestStream::open(&world.service);

    // The writer is not driven, so the put waits.
    stream.send([(7, raw_put("slow", "w")), (8, raw_get("k")), (9, nothing(5)), (10, None)]).await;

    let mut answers = stream.next().await;
    answers.sort_by_key(|(id, _)| *id);
    let [(8, Some(Answer::RawGet(got))), (9, Some(empty)), (10, None)] = &answers[..] else {
        panic!("{answers:?}")
    };
    assert_eq!(got.value, "v");
    assert_eq!(*empty, Answer::Empty(Box::new(BatchCommandsEmptyResponse { test_id: 5 })));

    assert!(world.writer.flush());
    let answers = stream.next().await;
    assert_eq!(answers, [(7, Some(Answer::RawPut(Box::default())))]);

    drop(stream.frames);
    assert!(stream.answers.next().await.is_none(), "all is answered, and no more will be sent");
}

#[tokio::test]
async fn a_client_that_has_closed_its_side_of_the_stream_still_gets_its_responses() {
    let mut world = World::new();
    let mut stream = TestStream::open(&world.service);
    stream.send([(1, raw_put("k", "v"))]).await;
    stream.frames = mpsc::channel(1).0;
    settle().await;
    assert!(world.writer.flush());
    assert_eq!(stream.next().await.len(), 1);
    assert!(stream.answers.next().await.is_none());
}

#[tokio::test]
async fn a_region_error_is_returned_in_the_response_of_its_own_command() {
    let world = World::new();
    let mut stream = TestStream::open(&world.service);
    let lost =
        RawGetRequest { context: other_store_context(), key: "k".into(), ..Default::default() };
    stream.send([(1, Some(Command::RawGet(Box::new(lost)))), (2, raw_get("k"))]).await;
    let mut responses = stream.next().await;
    responses.sort_by_key(|(id, _)| *id);
    let [(1, Some(Answer::RawGet(lost))), (2, Some(Answer::RawGet(got)))] = &responses[..] else {
        panic!("{responses:?}")
    };
    assert!(lost.region_error.as_ref().is_some_and(|error| error.store_not_match.is_some()));
    assert!(got.not_found && got.region_error.is_none());
}

#[tokio::test]
async fn a_malformed_frame_ends_only_its_own_stream() {
    let world = World::new();
    let mut broken = TestStream::open(&world.service);
    let mut other = TestStream::open(&world.service);
    let frame = BatchCommandsRequest { request_ids: vec![1], ..Default::default() };
    broken.frames.send(Ok(frame)).await.expect("open");
    let end = broken.end().await.expect("an error");
    assert_eq!(end.code(), Code::InvalidArgument);
    assert!(end.message().contains("0 commands but 1"), "{end}");
    assert!(broken.answers.next().await.is_none());

    let mut unreadable = TestStream::open(&world.service);
    unreadable.frames.send(Err(Status::internal("no protobuf"))).await.expect("open");
    assert_eq!(unreadable.end().await.expect("an error").code(), Code::Internal);
    other.send([(3, nothing(1))]).await;
    assert_eq!(other.next().await.len(), 1);
}

/// A thousand commands wait for the only permit. A client that does not read gets no more responses, but that must not
/// make it hold the permit longer.
#[tokio::test]
async fn a_client_that_does_not_read_blocks_no_other_client() {
    let mut world = World::new();
    let mut silent = TestStream::open(&world.service);
    silent.send((0..1_000).map(|id| (id, raw_put("k", "v")))).await;
    settle().await;

    let service = world.service.clone();
    let mut friend = std::pin::pin!(service.raw_put(put("other", "w")));
    let reply = loop {
        tokio::select! {
            biased;
            reply = &mut friend => break reply,
            () = settle() => assert!(world.writer.flush()),
        }
    };

    assert_eq!(reply.expect("a reply").into_inner(), RawPutResponse::default());
    assert!(world.storage.permits().waiter_count() > 900, "it has not waited for the backlog");

    settle().await;
    while world.writer.flush() {
        settle().await;
    }
    assert_eq!(world.storage.permits().waiter_count(), 0);

    let mut ids = Vec::new();
    while ids.len() < 1_000 {
        ids.extend(silent.next().await.into_iter().map(|(id, _)| id));
    }
    ids.sort_unstable();
    assert_eq!(ids, (0..1_000).collect::<Vec<_>>(), "each is answered once");
}

#[tokio::test]
async fn the_lock_waits_of_a_disconnected_client_end() {
    let mut world = World::new();
    let mut stream = TestStream::open(&world.service);

    stream.send([(1, lock(10))]).await;
    settle().await;
    assert!(world.writer.flush());
    assert!(matches!(&stream.next().await[..], [(1, Some(Answer::PessimisticLock(_)))]));

    stream.send([(2, lock(11)), (3, lock(12))]).await;
    settle().await;
    let waits = async || {
        let reply = world.service.get_lock_wait_info(Request::new(Default::default())).await;
        reply.expect("edges").into_inner().entries
    };
    let waiting = waits().await;
    assert_eq!(waiting.len(), 2);
    assert_eq!((waiting[0].txn, waiting[0].wait_for_txn, &waiting[0].key[..]), (11, 10, &b"k"[..]));
    let history = async || {
        let reply = world.service.get_lock_wait_history(Request::new(Default::default())).await;
        let waits = reply.expect("a list").into_inner().entries;
        waits.iter().map(|wait| (wait.txn, wait.wait_for_txn)).collect::<Vec<_>>()
    };
    assert!(history().await.is_empty(), "they still wait");
    drop(stream.answers);
    settle().await;
    assert!(waits().await.is_empty());
    let mut ended = history().await;
    ended.sort_unstable();
    assert_eq!(ended, [(11, 10), (12, 10)]);
}

#[tokio::test]
async fn frames_wait_for_the_capacity_of_their_own_group_and_for_no_more_than_that() {
    let world = World::new();
    let admission = Admission::new(1 << 20, 1 << 20, "a setting");
    let [first, mut second, mut other] =
        ["a", "a", "b"].map(|group| TestStream::of(group, &world.service, &admission));

    first.send((0..99).map(|id| (id, raw_put("k", "v")))).await;
    settle().await;

    second.send((0..80).map(|id| (id, nothing(id)))).await;
    other.send((0..80).map(|id| (id, nothing(id)))).await;
    assert_eq!(other.next().await.len(), 80);

    settle().await;
    let soon = tokio::time::timeout(Default::default(), second.next()).await;
    assert!(soon.is_err(), "there is no capacity for both");

    drop(first);
    assert_eq!(second.next().await.len(), 80);
    assert_eq!(world.storage.permits().waiter_count(), 0);
}

/// Clients keep their streams open for days.
#[tokio::test]
async fn a_stream_with_no_pending_responses_holds_no_capacity() {
    let world = World::new();
    let admission = Admission::new(1 << 20, 1 << 20, "a setting");
    let [mut idle, mut second] =
        ["a"; 2].map(|group| TestStream::of(group, &world.service, &admission));

    idle.send((0..99).map(|id| (id, nothing(id)))).await;
    let mut answered = 0;
    while answered < 99 {
        answered += idle.next().await.len();
    }

    second.send((0..99).map(|id| (id, nothing(id)))).await;
    settle().await;
    let soon = tokio::time::timeout(Default::default(), second.next()).await;
    assert!(soon.is_ok(), "there is capacity for it");
}

#[tokio::test]
async fn health_feedback_is_sent_when_it_changes_or_on_request() {
    let world = World::new();
    let mut stream = TestStream::open(&world.service);
    let feedback = async |stream: &mut TestStream, id| {
        stream.send([(id, nothing(id))]).await;
        stream.answers.next().await.expect("a frame").expect("answers").health_feedback
    };

    let first = feedback(&mut stream, 1).await.expect("the first response has feedback");
    assert_eq!((first.store_id, first.slow_score), (1, 1));
    assert!(feedback(&mut stream, 2).await.is_none(), "nothing has changed");

    // One has the only permit, another waits.
    stream.send([(3, raw_put("a", "v")), (4, raw_put("b", "v"))]).await;
    settle().await;
    let slow = feedback(&mut stream, 5).await.expect("it has become slow");
    assert!(slow.slow_score == 100 && slow.feedback_seq_no > first.feedback_seq_no, "{slow:?}");

    stream.send([(6, Some(Command::GetHealthFeedback(Box::default())))]).await;
    let asked = stream.answers.next().await.expect("a frame").expect("answers").health_feedback;
    assert_eq!(asked.expect("it was asked for").slow_score, 100);
}

#[tokio::test]
async fn a_stopping_store_completes_commands_in_flight_and_reports_that_it_stops() {
    let mut world = World::new();
    let (stop, stopping) = tokio::sync::watch::channel(false);
    world.service = world.service_in(|store| store.stopping = stopping);
    let mut stream = TestStream::open(&world.service);
    stream.send([(1, raw_put("k", "v"))]).await;
    settle().await;
    stop.send_replace(true);
    settle().await;
    assert!(stream.frames.is_closed(), "nothing more is read");
    assert!(world.writer.flush());
    assert!(matches!(&stream.next().await[..], [(1, Some(Answer::RawPut(_)))]));
    assert_eq!(stream.end().await.expect("an error").code(), Code::Unavailable);
}

/// A write with a 1 ms deadline. The writer is not driven, so the outcome is unknown.
fn late_put() -> Option<Command> {
    let mut late = put("late", "v").into_inner();
    late.context.get_or_insert_default().max_execution_duration_ms = 1;
    Some(Command::RawPut(Box::new(late)))
}

/// Clients retry the unanswered commands of a broken stream, and so learn their outcome. A region error that says
/// *unknown* would make them give up.
#[tokio::test]
async fn a_write_with_an_unknown_outcome_ends_its_stream_after_the_other_responses() {
    let mut world = World::new();
    world.put("k", "v").await;
    let mut stream = TestStream::open(&world.service);
    stream.send([(1, late_put()), (2, raw_get("k"))]).await;
    let answers = stream.next().await;
    assert!(matches!(&answers[..], [(2, Some(Answer::RawGet(_)))]), "{answers:?}");
    let end = stream.end().await.expect("an error");
    assert_eq!(end.code(), Code::Unavailable);
    assert!(end.message().contains("outcome of a write is unknown"), "{end}");
    assert!(stream.answers.next().await.is_none());
}

/// Other commands may wait long for a lock, and meanwhile the stream is not read.
#[tokio::test(start_paused = true)]
async fn a_stream_that_must_end_does_not_wait_for_long() {
    let mut world = World::new();
    let mut stream = TestStream::open(&world.service);
    stream.send([(1, lock(10))]).await;
    settle().await;
    assert!(world.writer.flush());
    assert!(matches!(&stream.next().await[..], [(1, Some(Answer::PessimisticLock(_)))]));
    stream.send([(2, lock(11)), (3, late_put())]).await;
    let end = tokio::time::timeout(Duration::from_millis(500), stream.end()).await;
    let end = end.expect("the lock is waited for for a minute").expect("an error");
    assert_eq!(end.code(), Code::Unavailable);
}

/// Unread commands stay at the client and use no server memory.
#[tokio::test]
async fn a_client_with_too_many_commands_in_flight_is_not_read_from() {
    let mut world = World::new();
    let mut stream = TestStream::open(&world.service);
    let many = batch::COMMANDS_MAX as u64;

    stream.send((1..=many).map(|id| (id, raw_put("k", "v")))).await;
    stream.send([(0, nothing(1))]).await;

    settle().await;
    let soon = tokio::time::timeout(Duration::ZERO, stream.next()).await;
    assert!(soon.is_err(), "all wait, and nothing else has begun");

    assert!(world.writer.flush());
    let mut ids = Vec::new();
    while ids.len() < 2 {
        ids.extend(stream.next().await.into_iter().map(|(id, _)| id));
    }
    assert!(ids.contains(&0), "one is done, and there is capacity for the next");
}
