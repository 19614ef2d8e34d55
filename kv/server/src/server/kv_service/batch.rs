//! `BatchCommands`: a stream of commands, each answered when it finishes, in any order.
//!
//! 1. A *frame* arrives: a list of commands, each with a client-chosen id. Admission has reserved memory for them.
//! 2. Its commands start, at most [`COMMANDS_MAX`] per stream at a time. Each runs like the unary call
//!    ([`super::commands`]): same code, same permits, same errors.
//! 3. Responses that are ready together are sent in one frame. No response waits for another.
//!
//! One task drives a stream and all its commands, and polls a command only when it is woken. The task keeps polling
//! even if the client does not read: a stalled command that holds a permit or latch would block other clients.
//!
//! # Failures
//!
//! * The server stops reading from a client that does not read its responses or has [`COMMANDS_MAX`] commands in
//!   flight. HTTP/2 flow control keeps the rest at the client.
//! * A frame that cannot be decoded, or whose id count differs from its command count, fails the stream. So does
//!   shutdown, after the running commands are answered.
//! * If the client disconnects, its reads are dropped and its accepted writes still take effect.
//! * Where a unary call would fail with a gRPC status, the command's response carries a region error.
//! * A write with an unknown outcome gets no response and fails the stream. The other commands have [`GRACE_PERIOD`] to
//!   finish. The client retries unanswered commands on a new stream.
//!
//! **Invariant.** Every command of a frame that was read is answered exactly once, unless the stream ends first.
//! Checked by `a_thousand_commands_on_one_stream_are_each_answered_once`.
//!
//! What it does not do: commands are not ordered, and the stream has no deadline (each command has its own).

use std::collections::VecDeque;
use std::future::poll_fn;
use std::iter::Zip;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use std::vec::IntoIter;

use futures_util::future::OptionFuture;
use futures_util::stream::{BoxStream, FuturesUnordered};
use prost::Message as _;
use skerry_net::admission::{AdmittedCall, ReceivedMessage, Reservation, UNACCOUNTED_BYTES_MAX};
use skerry_proto::grpc::decode_commands;
use skerry_proto::shape::COMMAND_BYTES;
use skerry_proto::tikvpb::batch_commands_request::Request as Command;
use skerry_proto::tikvpb::batch_commands_response::Response as Answer;
use skerry_proto::tikvpb::batch_commands_response::response::Cmd::GetHealthFeedback;
use skerry_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream as _, StreamExt as _};
use tonic::Status;

use super::KvService;
use super::commands::{self, UnknownOutcome};
use crate::server::memory_retry;

/// Commands per stream that are running or have an unsent response.
pub(super) const COMMANDS_MAX: usize = 4_096;
/// Commands started in a row before yielding to other tasks.
const STARTS_PER_YIELD: usize = 128;
/// Responses per frame.
const FRAME_RESPONSES_MAX: usize = 128;
/// No further response joins a frame of this size.
const FRAME_BYTES: usize = 1 << 20;
/// Response frames queued between a stream's task and its connection.
const QUEUED_FRAMES_MAX: usize = 2;
/// How long the remaining commands of a failing stream may run. Meanwhile the stream is not read, so all the client's
/// requests to this store wait.
const GRACE_PERIOD: Duration = Duration::from_millis(100);
type Inbound = BoxStream<'static, Result<ReceivedMessage, Status>>;

/// What a response keeps until it is sent: its own memory, and its request's, which has capacity for a small response.
type CommandMemory = (Reservation, ReceivedMessage);

/// A response frame, or the end of the stream.
pub(crate) type ResponseFrame = Result<(BatchCommandsResponse, Vec<CommandMemory>), Status>;

/// A finished command: its id and its response.
type FinishedCommand = (u64, Answer, CommandMemory);

/// Serves the commands of `inbound`.
pub(crate) fn serve(
    service: KvService,
    call: Arc<AdmittedCall>,
    inbound: Inbound,
) -> ReceiverStream<ResponseFrame> {
    let (outbound, answers) = mpsc::channel(QUEUED_FRAMES_MAX);
    tokio::spawn(async move {
        call.time_slices().run(pin!(drive(service, &call, inbound, outbound))).await
    });
    ReceiverStream::new(answers)
}

/// Runs a stream until it ends.
async fn drive(
    service: KvService,
    call: &AdmittedCall,
    inbound: Inbound,
    outbound: mpsc::Sender<ResponseFrame>,
) {
    let mut stop = pin!(service.store.stopped());
    let mut grace_period = pin!(OptionFuture::<Sleep>::from(None));
    let mut gone = pin!(outbound.closed());
    let mut intake = CommandReader::new(Some(inbound));
    let mut running = FuturesUnordered::new();
    let mut done = VecDeque::new();
    let mut last_score = 0;
    let mut end = None;
    loop {
        // Unsent responses count against the limit, which throttles a client that does not read.
        let capacity = COMMANDS_MAX - running.len() - done.len();
        for ((command, id), frame) in intake.by_ref().take(capacity.min(STARTS_PER_YIELD)) {
            running.push(run(&service, call, id, command, frame));
        }
        if intake.is_finished() && running.is_empty() && done.is_empty() {
            break;
        }
        let has_capacity = running.len() + done.len() < COMMANDS_MAX;
        tokio::select! {
            biased;
            () = &mut gone => return,
            ended = collect_finished(&mut running, &mut done), if !running.is_empty() => {
                // Only a broken stream can signal an unknown outcome. Let the other commands finish first.
                if ended == Err(UnknownOutcome) && end.is_none() {
                    intake.close();
                    end = Some(Status::unavailable("the outcome of a write is unknown"));
                    grace_period.set(Some(sleep(GRACE_PERIOD)).into());
                }
            }
            place = outbound.reserve(), if !done.is_empty() => match place {
                Ok(place) => place.send(Ok(build_frame(&service, &mut done, &mut last_score))),
                Err(_closed) => return,
            },
            Some(()) = &mut grace_period, if !running.is_empty() => running.clear(),
            () = &mut stop, if end.is_none() => {
                intake.close();
                end = Some(Status::unavailable("the store is stopping"));
            }
            // The frame has more commands to start, but other tasks run first.
            () = tokio::task::yield_now(), if has_capacity && intake.has_next() => {}
            read = intake.read(), if has_capacity && intake.can_read() => if let Err(status) = read {
                end = Some(status);
                break;
            },
        }
    }
    // Commands that are no longer polled must release their permits and latches.
    drop(running);
    if let Some(status) = end {
        // The client may have disconnected.
        let _ = outbound.send(Err(status)).await;
    }
}

async fn run(
    service: &KvService,
    call: &AdmittedCall,
    id: u64,
    command: Command,
    frame: ReceivedMessage,
) -> Result<FinishedCommand, UnknownOutcome> {
    // Unsupported command. Clients recognize the empty response.
    let Some(command) = command.cmd else {
        return Ok((id, Answer { cmd: None }, (call.response_memory(), frame)));
    };
    let attempt = || commands::run(service, command.clone());
    let (answer, mut memory) = memory_retry::run(
        call.response_memory(),
        service.reply_bytes_max(),
        frame.decoded_bytes,
        attempt,
    )
    .await;
    let answer = answer?;
    // Errors repeat keys without a charge. Without memory for them the client learns nothing, as if it were cut off.
    let bytes = answer.encoded_len();
    if bytes > UNACCOUNTED_BYTES_MAX.max(memory.bytes()) && !memory.try_resize(bytes) {
        return Err(UnknownOutcome);
    }
    Ok((id, answer, (memory, frame)))
}

/// Waits for a command to finish, then collects all finished ones. Fails if any has an unknown outcome.
async fn collect_finished<F>(
    running: &mut FuturesUnordered<F>,
    done: &mut VecDeque<FinishedCommand>,
) -> Result<(), UnknownOutcome>
where
    F: Future<Output = Result<FinishedCommand, UnknownOutcome>>,
{
    poll_fn(|context| {
        let before = done.len();
        let mut all = Ok(());
        while let Poll::Ready(Some(ended)) = Pin::new(&mut *running).poll_next(context) {
            match ended {
                Ok(answer) => done.push_back(answer),
                Err(UnknownOutcome) => all = Err(UnknownOutcome),
            }
        }
        let is_any = done.len() > before || all.is_err();
        if is_any { Poll::Ready(all) } else { Poll::Pending }
    })
    .await
}

/// Builds the next response frame. Includes health feedback if the slow score has changed, or if a command asked for
/// it: the Go client reads the frame's feedback and ignores the response's.
fn build_frame(
    service: &KvService,
    done: &mut VecDeque<FinishedCommand>,
    last_score: &mut i32,
) -> (BatchCommandsResponse, Vec<CommandMemory>) {
    let mut bytes = 0;
    let fits = |(_, _, (memory, _)): &&FinishedCommand| {
        bytes += memory.bytes();
        bytes - memory.bytes() < FRAME_BYTES
    };
    let count = done.iter().take(FRAME_RESPONSES_MAX).take_while(fits).count();
    let (request_ids, responses, memory): (_, Vec<_>, _) = done.drain(..count).collect();
    if done.is_empty() {
        // An idle stream has no reservation for the queue of its largest burst.
        *done = VecDeque::new();
    }
    let feedback = service.store.health_feedback();
    let is_news = feedback.slow_score != std::mem::replace(last_score, feedback.slow_score);
    let is_asked = responses.iter().any(|answer| matches!(answer.cmd, Some(GetHealthFeedback(_))));
    let health_feedback = (is_news || is_asked).then_some(feedback);
    (
        BatchCommandsResponse { responses, request_ids, health_feedback, ..Default::default() },
        memory,
    )
}

/// Reads commands from the stream, one frame at a time.
struct CommandReader {
    /// `None` once reading has stopped.
    inbound: Option<Inbound>,
    /// The last frame's commands that have not started, each with its id.
    commands: Zip<IntoIter<Command>, IntoIter<u64>>,
    frame: Option<ReceivedMessage>,
}

impl CommandReader {
    fn new(inbound: Option<Inbound>) -> CommandReader {
        CommandReader { inbound, commands: Vec::new().into_iter().zip(Vec::new()), frame: None }
    }

    /// Stops reading, and discards commands that have not started.
    fn close(&mut self) {
        *self = CommandReader::new(None);
    }

    /// Whether the last frame has commands that have not started.
    fn has_next(&self) -> bool {
        self.commands.len() > 0
    }

    fn can_read(&self) -> bool {
        self.inbound.is_some() && !self.has_next()
    }

    fn is_finished(&self) -> bool {
        self.inbound.is_none() && !self.has_next()
    }

    /// Reads a frame. Call only after all earlier commands have started. Cancel-safe.
    async fn read(&mut self) -> Result<(), Status> {
        // The next frame may need the memory of the last one.
        *self = CommandReader::new(self.inbound.take());
        let next = OptionFuture::from(self.inbound.as_mut().map(|inbound| inbound.next()));
        let Some(mut frame) = next.await.flatten().transpose()? else {
            self.close();
            return Ok(());
        };
        let BatchCommandsRequest { requests, request_ids, .. } =
            decode_commands(frame.bytes.clone())?;
        let commands = requests.len();
        let ids = request_ids.len();
        if commands != ids {
            let reason = format!("a frame of {commands} commands names {ids} request_ids");
            return Err(Status::invalid_argument(reason));
        }
        // Many small commands are not one large one.
        frame.decoded_bytes =
            frame.decoded_bytes.saturating_sub(commands.min(COMMANDS_MAX) * 2 * COMMAND_BYTES);
        (self.commands, self.frame) = (requests.into_iter().zip(request_ids), Some(frame));
        Ok(())
    }
}

impl Iterator for CommandReader {
    type Item = ((Command, u64), ReceivedMessage);

    fn next(&mut self) -> Option<Self::Item> {
        self.commands.next().zip(self.frame.clone())
    }
}
