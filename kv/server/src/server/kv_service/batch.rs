//! `BatchCommands`: a stream of commands. Each gets its response when it finishes, in any order.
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
//! Commands are not ordered, and the stream has no deadline (each command has its own).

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
use skerry_proto::tikvpb::batch_commands_response::Response as CommandResponse;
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
/// Once a frame has reached this size, no further response is added to it.
const FRAME_BYTES: usize = 1 << 20;
/// Response frames queued between a stream's task and its connection.
const QUEUED_FRAMES_MAX: usize = 2;
/// How long the remaining commands of a failing stream may run. Meanwhile the stream is not read, so all the client's
/// requests to this store wait.
const GRACE_PERIOD: Duration = Duration::from_millis(100);

/// The request frames of a stream, not yet decoded.
type Inbound = BoxStream<'static, Result<ReceivedMessage, Status>>;

/// The memory that a command holds until its response is sent.
pub(crate) struct CommandMemory {
    response: Reservation,
    /// The request's frame, whose reservation also covers a small response.
    _request: ReceivedMessage,
}

/// A response frame with the memory of its commands, or the error that ends the stream.
pub(crate) type ResponseFrame = Result<(BatchCommandsResponse, Vec<CommandMemory>), Status>;

/// A command whose response has not been sent yet.
struct FinishedCommand {
    id: u64,
    response: CommandResponse,
    memory: CommandMemory,
}

/// Spawns a task that serves the commands of `inbound`, and returns the stream of response frames.
pub(crate) fn serve(
    service: KvService,
    call: Arc<AdmittedCall>,
    inbound: Inbound,
) -> ReceiverStream<ResponseFrame> {
    let (outbound, responses) = mpsc::channel(QUEUED_FRAMES_MAX);
    tokio::spawn(async move {
        call.time_slices().run(pin!(drive(service, &call, inbound, outbound))).await
    });
    ReceiverStream::new(responses)
}

/// Runs a stream until it ends.
async fn drive(
    service: KvService,
    call: &AdmittedCall,
    inbound: Inbound,
    outbound: mpsc::Sender<ResponseFrame>,
) {
    let mut stop = pin!(service.handlers.store.stopped());
    let mut grace_period = pin!(OptionFuture::<Sleep>::from(None));
    let mut disconnected = pin!(outbound.closed());
    let mut reader = CommandReader::new(Some(inbound));
    let mut running = FuturesUnordered::new();
    let mut finished = VecDeque::new();
    // Slow scores begin at 1, so the first frame always carries health feedback.
    let mut last_score = 0;
    let mut final_status = None;

    loop {
        // Unsent responses count against the limit, which throttles a client that does not read.
        let capacity = COMMANDS_MAX - running.len() - finished.len();
        for ((command, id), frame) in reader.by_ref().take(capacity.min(STARTS_PER_YIELD)) {
            running.push(run_command(&service, call, id, command, frame));
        }
        if reader.is_finished() && running.is_empty() && finished.is_empty() {
            break;
        }

        let has_capacity = running.len() + finished.len() < COMMANDS_MAX;
        // The branches are in order of priority: finish and send existing work before accepting more.
        tokio::select! {
            biased;
            () = &mut disconnected => return,
            result = collect_finished(&mut running, &mut finished), if !running.is_empty() => {
                // Only a broken stream can signal an unknown outcome. Let the other commands finish first.
                if result == Err(UnknownOutcome) && final_status.is_none() {
                    reader.close();
                    final_status = Some(Status::unavailable("the outcome of a write is unknown"));
                    grace_period.set(Some(sleep(GRACE_PERIOD)).into());
                }
            }
            permit = outbound.reserve(), if !finished.is_empty() => match permit {
                Ok(permit) => permit.send(Ok(build_frame(&service, &mut finished, &mut last_score))),
                Err(_closed) => return,
            },
            Some(()) = &mut grace_period, if !running.is_empty() => running.clear(),
            () = &mut stop, if final_status.is_none() => {
                reader.close();
                final_status = Some(Status::unavailable("the store is stopping"));
            }
            // The frame has more commands to start, but other tasks run first.
            () = tokio::task::yield_now(), if has_capacity && reader.has_next() => {}
            read = reader.read(), if has_capacity && reader.can_read() => if let Err(status) = read {
                final_status = Some(status);
                break;
            },
        }
    }

    // Commands that are no longer polled must release their permits and latches.
    drop(running);
    if let Some(status) = final_status {
        // The client may have disconnected.
        let _ = outbound.send(Err(status)).await;
    }
}

/// Runs one command of `frame` within the stream's memory budget.
async fn run_command(
    service: &KvService,
    call: &AdmittedCall,
    id: u64,
    command: Command,
    frame: ReceivedMessage,
) -> Result<FinishedCommand, UnknownOutcome> {
    // Unsupported command. Clients recognize the empty response.
    let Some(command) = command.cmd else {
        let memory = CommandMemory { response: call.response_memory(), _request: frame };
        return Ok(FinishedCommand { id, response: CommandResponse { cmd: None }, memory });
    };

    let attempt = || commands::run(service, command.clone());
    let (response, mut memory) = memory_retry::run(
        call.response_memory(),
        service.reply_bytes_max(),
        frame.decoded_bytes,
        attempt,
    )
    .await;
    let response = response?;

    // An error can repeat keys that were never charged to the request. If there is no memory for them, the client gets
    // no response, as if it had been disconnected.
    let bytes = response.encoded_len();
    if bytes > UNACCOUNTED_BYTES_MAX.max(memory.bytes()) && !memory.resize_or_reclaim(bytes) {
        return Err(UnknownOutcome);
    }

    let memory = CommandMemory { response: memory, _request: frame };
    Ok(FinishedCommand { id, response, memory })
}

/// Waits for a command to finish, then collects all finished ones. Fails if any has an unknown outcome.
async fn collect_finished<F>(
    running: &mut FuturesUnordered<F>,
    finished: &mut VecDeque<FinishedCommand>,
) -> Result<(), UnknownOutcome>
where
    F: Future<Output = Result<FinishedCommand, UnknownOutcome>>,
{
    poll_fn(|context| {
        let count_before = finished.len();
        let mut outcome = Ok(());
        while let Poll::Ready(Some(result)) = Pin::new(&mut *running).poll_next(context) {
            match result {
                Ok(command) => finished.push_back(command),
                Err(UnknownOutcome) => outcome = Err(UnknownOutcome),
            }
        }

        let has_progress = finished.len() > count_before || outcome.is_err();
        if has_progress { Poll::Ready(outcome) } else { Poll::Pending }
    })
    .await
}

/// Builds the next response frame. Includes health feedback if the slow score has changed, or if a command asked for
/// it: the Go client reads the frame's feedback and ignores the response's.
fn build_frame(
    service: &KvService,
    finished: &mut VecDeque<FinishedCommand>,
    last_score: &mut i32,
) -> (BatchCommandsResponse, Vec<CommandMemory>) {
    let mut count = 0;
    let mut bytes = 0;
    while count < finished.len().min(FRAME_RESPONSES_MAX) && bytes < FRAME_BYTES {
        bytes += finished[count].memory.response.bytes();
        count += 1;
    }

    let (request_ids, responses, memory): (_, Vec<_>, _) = finished
        .drain(..count)
        .map(|command| (command.id, command.response, command.memory))
        .collect();
    if finished.is_empty() {
        // Free the queue's buffer: an idle stream has no reservation for the capacity that its largest burst needed.
        *finished = VecDeque::new();
    }

    let feedback = service.handlers.health_feedback();
    let has_changed = feedback.slow_score != *last_score;
    *last_score = feedback.slow_score;
    let is_requested =
        responses.iter().any(|response| matches!(response.cmd, Some(GetHealthFeedback(_))));
    let health_feedback = (has_changed || is_requested).then_some(feedback);

    let frame =
        BatchCommandsResponse { responses, request_ids, health_feedback, ..Default::default() };
    (frame, memory)
}

/// Reads commands from the stream, one frame at a time.
struct CommandReader {
    /// `None` once reading has stopped.
    inbound: Option<Inbound>,
    /// The last frame's commands that have not started, each with its id.
    commands: Zip<IntoIter<Command>, IntoIter<u64>>,
    /// The last frame. Each of its commands holds a clone, which keeps the frame's memory reserved.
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
        assert!(!self.has_next(), "reading a frame would discard commands that have not started");

        // Release the last frame first, because the next one may need its memory.
        *self = CommandReader::new(self.inbound.take());
        let Some(inbound) = &mut self.inbound else { return Ok(()) };
        let Some(mut frame) = inbound.next().await.transpose()? else {
            self.close();
            return Ok(());
        };

        let BatchCommandsRequest { requests, request_ids, .. } =
            decode_commands(frame.bytes.clone())?;
        let command_count = requests.len();
        let id_count = request_ids.len();
        if command_count != id_count {
            let reason =
                format!("the frame has {command_count} commands but {id_count} request_ids");
            return Err(Status::invalid_argument(reason));
        }

        // Subtract the overhead per command, so that `memory_retry` does not treat many small commands as a large one.
        frame.decoded_bytes =
            frame.decoded_bytes.saturating_sub(command_count.min(COMMANDS_MAX) * 2 * COMMAND_BYTES);
        self.commands = requests.into_iter().zip(request_ids);
        self.frame = Some(frame);
        Ok(())
    }
}

impl Iterator for CommandReader {
    type Item = ((Command, u64), ReceivedMessage);

    fn next(&mut self) -> Option<Self::Item> {
        self.commands.next().zip(self.frame.clone())
    }
}
